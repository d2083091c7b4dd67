"""`python -m mpitrain`."""

import signal
import sys

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])  # until a run can answer it, which then hears of it

if __name__ == "__main__":
    try:
        from mpitrain.launch.lifeline import connected

        with connected():
            try:
                from mpitrain.cli import main

                main()
            except Exception as error:
                from mpitrain.launch.machine_faults import report_error

                report_error(error)
                raise
    except KeyboardInterrupt:  # while it loads
        sys.exit(130)
