"""Open MPI's launcher without its time limit for a rank that saves itself.

On Ctrl-C or SIGTERM it sends its ranks SIGCONT, then SIGTERM, and after half a second SIGKILL. No setting changes that.
"""

import subprocess
from contextlib import contextmanager

SOURCE = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

int kill(pid_t process, int number) {
    if (number == SIGKILL && strstr("mpirun mpiexec prterun prted orterun orted", program_invocation_short_name))
        while (access(HOLD, F_OK) == 0) usleep(10000);
    return syscall(SYS_kill, process, number);
}
"""


@contextmanager
def patient_launcher(folder):
    """Give the variables of a launcher that holds back its SIGKILL until the block has ended."""
    hold, library = folder / "hold-kill", folder / "hold-kill.so"
    command = ["gcc", "-shared", "-fPIC", f'-DHOLD="{hold}"', "-o", library, "-x", "c", "-"]
    subprocess.run(command, input=SOURCE, text=True, check=True)
    hold.touch()
    try:
        yield {"LD_PRELOAD": str(library)}
    finally:
        hold.unlink()
