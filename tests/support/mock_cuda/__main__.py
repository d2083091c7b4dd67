"""Run Python over the mock: `python -m mock_cuda PROGRAM ...`, or with `-m MODULE` or `-c TEXT` for the program.

The processes that it starts by `sys.executable` run over the mock, too.
"""

import os
import runpy
import sys
from pathlib import Path

import mock_cuda

mock_cuda.install()
os.environ["MOCK_CUDA_PYTHON"], sys.executable = sys.executable, str(Path(__file__).with_name("python"))
try:
    if sys.argv[1] == "-m":
        sys.argv = sys.argv[2:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    elif sys.argv[1] == "-c":
        text, sys.argv = sys.argv[2], ["-c", *sys.argv[3:]]
        exec(text, {"__name__": "__main__"})
    else:
        sys.argv = sys.argv[1:]
        sys.path.insert(0, str(Path(sys.argv[0]).parent))
        runpy.run_path(sys.argv[0], run_name="__main__")
except SystemExit as ending:
    if isinstance(ending.code, str):
        print(ending.code, file=sys.stderr)
    mock_cuda.leave(1 if isinstance(ending.code, str) else int(ending.code or 0))
except BaseException:
    try:
        sys.excepthook(*sys.exc_info())  # mpitrain's ends the other ranks, too
    except SystemExit as ending:
        mock_cuda.leave(ending.code)
    mock_cuda.leave(1)
mock_cuda.leave()
