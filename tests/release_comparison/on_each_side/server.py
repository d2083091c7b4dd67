"""Start each program of one side in a fork of this process: to import the libraries takes longer than most programs.

    python server.py SECONDS

It reads a line with a folder and a phase, and answers with the exit code. A program is killed after so many seconds.
"""

import gc
import json
import os
import signal
import sys
from contextlib import suppress
from importlib import import_module

import observing

LIBRARIES = ("cyclopts", "h5py", "netCDF4", "rich.progress", "rich.table", "xarray", "zarr")
PACKAGES = ("callbacks", "cli", "data", "kernels._native", "models", "nn", "optim", "parallel", "virtual")
PRIVATE = ("cli.train", "cli.predict")
"""These save time, too, but a side need not have them."""


def fork_for_each_request():
    """Return the folder and the phase of a request, in its child process. The server itself exits when they end."""
    while request := sys.stdin.readline():
        child = os.fork()
        if child == 0:
            return json.loads(request)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
    sys.exit()


if __name__ == "__main__":
    for name in (*LIBRARIES, *(f"mpitrain.{package}" for package in PACKAGES)):
        import_module(name)
    for package in PRIVATE:
        with suppress(ModuleNotFoundError):
            import_module(f"mpitrain.{package}")
    observing.watch_trainings()
    observing.assert_imports_of_side()
    gc.freeze()  # else each child would copy all memory when it collects garbage

    folder, os.environ["PHASE"] = fork_for_each_request()
    signal.alarm(int(sys.argv[1]))
    os.chdir(folder)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    output = os.open("output.txt", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    os.dup2(output, 1)
    os.dup2(output, 2)
    observing.run_program("program.py")
