"""Run a Python program over the mock: `python -m mock_cuda PROGRAM ...`, or `python -m mock_cuda -m MODULE ...`."""

import runpy
import sys
import traceback
from pathlib import Path

import mock_cuda

mock_cuda.install()
try:
    if sys.argv[1] == "-m":
        sys.argv = sys.argv[2:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = sys.argv[1:]
        sys.path.insert(0, str(Path(sys.argv[0]).parent))
        runpy.run_path(sys.argv[0], run_name="__main__")
except SystemExit as ending:
    if isinstance(ending.code, str):
        print(ending.code, file=sys.stderr)
    mock_cuda.leave(1 if isinstance(ending.code, str) else int(ending.code or 0))
except BaseException:
    traceback.print_exc()
    mock_cuda.leave(1)
mock_cuda.leave()
