"""The parameters of mpi4py's functions and methods, read from the stubs that it installs."""

import ast
from pathlib import Path

import mpi4py

_BODY = ast.parse(Path(mpi4py.__file__).with_name("MPI.pyi").read_text()).body


def _signatures(body):
    """Return the parameters of each function, in their order, each with whether it is optional."""
    found = {}
    for function in (node for node in body if isinstance(node, ast.FunctionDef)):
        names = [argument.arg for argument in (*function.args.posonlyargs, *function.args.args)]
        required = len(names) - len(function.args.defaults)
        found[function.name] = [(name, at >= required) for at, name in enumerate(names) if name not in ("self", "cls")]
    return found


FUNCTIONS = _signatures(_BODY)

CLASSES = {node.name: _signatures(node.body) for node in _BODY if isinstance(node, ast.ClassDef)}


def methods_of(kind):
    """Return the signatures of the public methods that a class inherits from mpi4py's classes."""
    stubs = (CLASSES.get(base.__name__, {}) for base in reversed(kind.__mro__))
    return {name: parameters for stub in stubs for name, parameters in stub.items() if not name.startswith("_")}
