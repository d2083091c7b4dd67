"""`python -m mpitrain`."""

import atexit
import signal
import sys

from mpitrain.base.process.signal_handlers import keep, take_signal

if __name__ == "__main__":
    take_signal(signal.SIGUSR1, keep)  # until a run can answer it, which then hears of it
    signal.siginterrupt(signal.SIGUSR1, False)
    atexit.register(signal.signal, signal.SIGUSR1, signal.SIG_IGN)  # Python's end would remove the handler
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
