"""Algorithms from a file of one's own: `--algorithm my_ring.py`, or `my_ring.py:my_allreduce` if it has several.

A file whose name ends in .xml is MSCCL's, and holds one algorithm for one number of ranks.
"""

import ast
import os
import runpy
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path

from mpitrain.collectives.algorithm import Algorithm, home
from mpitrain.collectives.source_lines import in_words, line_raised, seen, spot
from mpitrain.errors import ScheduleError


def in_file(path: str, collective: str, name: str | None = None) -> Algorithm:
    """The file's algorithm for a collective. `ScheduleError` if there is none, or several and no `name`."""
    found, path = algorithms_in(path), seen(path)
    fitting = {key: algorithm for key, algorithm in found.items() if algorithm.collective == collective}
    if name is None and len(fitting) == 1:
        return next(iter(fitting.values()))
    if name is not None and name in fitting:
        return fitting[name]
    if _is_msccl(path) and not fitting:
        (other,) = found.values()
        raise ScheduleError(f"{path} is for {other.collective}: expected one for {collective}")
    if name is not None and name in found:
        raise ScheduleError(f"{path}:{name} is for {found[name].collective}: expected one for {collective}")
    names = " or ".join(f"{path}:{key}" for key in fitting)
    if name is not None:
        raise ScheduleError(f"{path} has no algorithm {name!r}: expected {names or how(collective)}")
    if fitting:
        raise ScheduleError(f"{path} has {len(fitting)} algorithms for {collective}: expected {names}")
    others = ", ".join(dict.fromkeys(algorithm.collective for algorithm in found.values()))
    raise ScheduleError(
        f"{path} has no algorithm for {collective}{others and f', but for {others}'}: expected {how(collective)}"
    )


def how(collective: str) -> str:
    return f'a function of (rank, size) below a line @collective("{collective}", chunks=...)'


@lru_cache(maxsize=64)
def algorithms_in(path: str) -> Mapping[str, Algorithm]:
    """All that are written there, by the names of their functions. Read once: each is one object in all calls."""
    path = os.path.expanduser(path)
    if _is_msccl(path):
        from mpitrain.collectives.formats.msccl_import import read_msccl

        return {Path(path).stem: read_msccl(path).algorithm}
    name = f"own.{Path(path).stem}"
    try:
        with _importing_from(Path(path).resolve().parent):
            content = runpy.run_path(path, run_name=name)
        tree = ast.parse(Path(path).read_bytes(), path)
    except OSError as error:
        raise ScheduleError(f"cannot read {seen(path)}: {error.strerror}") from None
    except SyntaxError as error:
        raise ScheduleError(f"{spot(error.filename or path, error.lineno or 1)}: {error.msg}") from None
    except Exception as error:
        where = line_raised(error.__traceback__, path) or seen(path)
        raise ScheduleError(f"{where}: {in_words(error)}") from error
    _check_imports(path, tree)
    return {
        key: found for key, found in content.items()
        if isinstance(found, Algorithm) and home(found.steps) == name
    }  # fmt: skip


def is_program(path: str) -> bool:
    """Return whether a file is a program in Python, and no file of algorithms. This does not run it.

    A file of algorithms imports or calls their vocabulary; or it has a generator, and does not start MPI.
    """
    try:
        nodes = list(ast.walk(ast.parse(Path(path).read_bytes(), path))) if path.endswith(".py") else []
    except (OSError, SyntaxError, ValueError):  # `algorithms_in` says what is wrong
        return False
    names = {node.name for node in nodes if isinstance(node, ast.alias)}
    names |= {ast.unparse(node.func).rpartition(".")[2] for node in nodes if isinstance(node, ast.Call)}
    names -= {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    yields = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in nodes)
    starts_mpi = not names.isdisjoint(("MPI", "mpi4py", "mpi4py.MPI", "COMM_WORLD", "init"))
    return bool(nodes) and names.isdisjoint(("collective", "Algorithm", "Step")) and (starts_mpi or not yields)


def _is_msccl(path: str) -> bool:
    return path.lower().endswith(".xml")


@contextmanager
def _importing_from(folder: Path) -> Iterator[None]:
    """Let a file import the modules beside it, as a script can.

    Afterwards the folder is not searched and its modules are forgotten: the next algorithm may have others of the same
    names.
    """
    known = set(sys.modules)
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        for name in sys.modules.keys() - known:
            top = name.partition(".")[0]
            file = Path(getattr(sys.modules[name], "__file__", None) or "")
            if top not in known and (file == folder / f"{top}.py" or file.is_relative_to(folder / top)):
                del sys.modules[name]


def _check_imports(path: str, tree: ast.AST) -> None:
    """Raise `ScheduleError` if an import names a module beside the file, but gets another one of that name."""
    folder = Path(path).resolve().parent
    late = {node for function in ast.walk(tree) if isinstance(function, ast.FunctionDef) for node in ast.walk(function)}
    for node in ast.walk(tree):
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        names = [one.name for one in node.names] if isinstance(node, ast.Import) else [node.module or ""]
        for name in {one.partition(".")[0] for one in names} - {"", "mpitrain", *sys.stdlib_module_names}:
            own = [file.resolve() for file in (folder / f"{name}.py", folder / name / "__init__.py") if file.is_file()]
            if name in sys.modules:
                other, remedy = getattr(sys.modules[name], "__file__", None), "rename one of them"
            else:
                spec = find_spec(name) if own and node in late else None
                other, remedy = spec.origin if spec else None, "import it at the top of the file"
            if own and other and Path(other).resolve() not in own:
                found = f"{name} is {seen(other)} here, expected {seen(str(own[-1]))}"
                raise ScheduleError(f"{spot(path, node.lineno)}: {found}: {remedy}")
