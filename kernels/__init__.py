"""CUDA C++ sources, installed as `mpitrain.kernels` and read by `importlib.resources`; `mpitrain/ops` launches them."""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

# Python that is started in a checkout finds this folder as `kernels`, and transformers needs a package of that name.
if __name__ == "kernels":
    _elsewhere = [entry for entry in sys.path if Path(entry).resolve() != Path(__file__).resolve().parent.parent]
    if (_spec := PathFinder.find_spec(__name__, _elsewhere)) and _spec.loader:
        sys.modules[__name__] = module_from_spec(_spec)
        _spec.loader.exec_module(sys.modules[__name__])
