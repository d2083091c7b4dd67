"""All that the last release's manual names is still there, also in the code that test_release.py cannot run."""

import ast
import re
import runpy
from types import SimpleNamespace

import pytest
from accepted import GONE
from mpi4py import MPI
from sides import LAST, MissingHistory, Side

from mpitrain import Communicator

pytestmark = pytest.mark.release

OF_OTHER_PROGRAMS = set()
"""The options of benchmarks, pytest, sbatch and llama.cpp that the last release's manual showed."""

NO_LONGER_NEEDED = set()
"""A program may still set these. The changelog names each."""


@pytest.fixture(scope="module")
def release():
    try:
        side = Side(LAST)
    except MissingHistory as error:
        pytest.skip(str(error))  # test_release.py fails for that
    side.build()
    return side


def reader_of(side):
    """Return the functions with which a side makes its reference from its source."""
    return SimpleNamespace(**runpy.run_path(str(side.source / "docs/site/public_names.py")))


def in_reference(side):
    """Yield each name of a side's reference, each member of its classes, and each of their parameters."""
    names = reader_of(side)
    for module in names.public_modules():
        for name, definition in names.exported(module).items():
            found = {name: definition}
            for kind in names.lineage(definition) if isinstance(definition.node, ast.ClassDef) else ():
                found = {f"{name}.{key}": one for key, one in names.members(kind).items() if key[0] != "_"} | found
            for path, one in found.items():
                yield f"{module}.{path}"
                if isinstance(one.node, ast.ClassDef | ast.FunctionDef):
                    yield from (f"{module}.{path}({parameter}=)" for parameter in names.parameter_names(one))


def is_of_mpi4py(name):
    """The reference says that `Communicator` has all methods of mpi4py's class, and does not list each."""
    method = re.match(r"mpitrain\.Communicator\.(\w+)", name)
    return bool(method) and hasattr(MPI.Intracomm, method[1]) and hasattr(Communicator, method[1])


def test_the_reference_has_lost_only_what_the_changelog_names(release):
    old = set(in_reference(release))
    lost = [name for name in old - set(in_reference(Side())) if not is_of_mpi4py(name)]
    assert len(old) > 1000 and sorted(lost) == sorted(GONE)


def test_what_the_manual_imports_is_there(release):
    files = release.files(r"README\.md|docs/.*\.(md|ipynb)|(docs/course|examples)/.*\.py")
    lines = re.findall(r"from (mpitrain[\w.]*) import (\w+(?:, \w+)*)", "\n".join(map(release.read, files)))
    imported = {(module, name) for module, some in lines for name in some.split(", ")}
    names = reader_of(Side())
    assert len(imported) > 50
    assert [one for one in sorted(imported) if not names.file_of(one[0]).exists() or names.find(*one) is None] == []


def test_the_manual_still_shows_each_option_and_variable(release):
    """The site's page of commands counts, which is made from their help."""
    pattern, pages = r"(?<![\w-])--[a-z][a-z-]*[a-z]\b|MPITRAIN_\w+", r"docs/(guides|reference|start)/.*\.md"
    old = set(re.findall(pattern, "\n".join(map(release.read, release.files(pages)))))
    root = Side().source
    texts = [path.read_text("utf-8") for path in root.glob("docs/*/*.md")]
    texts.append(runpy.run_path(str(root / "docs/site/generated_pages.py"))["commands_page"]())
    assert len(old) > 150 and old - set(re.findall(pattern, "\n".join(texts))) == OF_OTHER_PROGRAMS | NO_LONGER_NEEDED
