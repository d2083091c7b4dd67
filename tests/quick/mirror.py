"""Which test files mirror a changed file, and how closely."""

import ast
from pathlib import PurePosixPath

ITSELF, SAME_NAME, IMPORTS_IT, SAME_FOLDER = range(4)
"""How a test file mirrors a changed file, from the closest to the loosest."""

OTHER_FOLDERS = {
    "mpitrain/engines": ("tests/mpi", "tests/virtual"),
    "mpitrain/ops": ("tests/kernels",),
    "mpitrain/world.py": ("tests/mpi", "tests/virtual"),
    "docs": ("tests/test_docs.py", "tests/test_reference.py"),
}
"""The tests of some files and folders, besides those in the folder of the same name below tests/."""


def module_of(path):
    """Return the name by which tests import a file. Files outside the package are found by their last name alone."""
    parts = path.with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__") if parts[0] == "mpitrain" else parts[-1]


def imports_in(file):
    """Return the modules that a file imports, and `module.name` for each name that it takes from one."""
    found = set()
    for node in ast.walk(ast.parse(file.read_bytes(), str(file))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return found


def folders_of(root, path):
    """Return the folders of tests that mirror the folder of `path`. tests/ itself mirrors only the package's top."""
    inner = path.parent.parts[1:] if path.parts[0] in ("mpitrain", "tests") else path.parent.parts
    candidates = [PurePosixPath("tests", *inner[:depth]) for depth in range(len(inner), 0, -1)]
    nearest = [folder for folder in candidates if any((root / folder).glob("test_*.py"))][:1]
    others = [name for source, names in OTHER_FOLDERS.items() if path.is_relative_to(source) for name in names]
    return [*nearest, *map(PurePosixPath, others)]


def mirrors(root, changed, tests):
    """Return how closely each of the files `tests` mirrors the `changed` files, if at all. Paths start at `root`."""
    support = {file.stem: imports_in(file) for file in root.glob("tests/support/*.py")}
    sources = [(path, module_of(path), folders_of(root, path)) for path in map(PurePosixPath, changed)]
    found = {}
    for test in map(PurePosixPath, tests):
        imported = imports_in(root / test)
        imported |= {name for module in imported for name in support.get(module, ())}
        for path, module, folders in sources:
            imports_it = path.suffix == ".py" and module in imported
            is_beside = any(test.is_relative_to(folder) for folder in folders)
            is_namesake = test.stem.removeprefix("test_").removesuffix("_kernel") in (path.stem, path.parent.name)
            ways = {
                ITSELF: test == path,
                SAME_NAME: is_namesake and (is_beside or imports_it or len(test.parts) == 2),
                IMPORTS_IT: imports_it,
                SAME_FOLDER: is_beside and not path.match("test_*.py"),
            }
            for way in (way for way, holds in ways.items() if holds):
                found[str(test)] = min(way, found.get(str(test), way))
    return found
