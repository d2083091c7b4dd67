"""Pages that are made from the code are as the code is; examples in docstrings do what they say."""

import doctest
import inspect
import re
import runpy
from configparser import ConfigParser
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

import mpitrain
from mpitrain.collectives import ring
from mpitrain.world import World

DOCS = Path(__file__).parents[1] / "docs"


def test_the_page_of_algorithms_shows_their_cards():
    page = runpy.run_path(str(DOCS / "site/algorithms_page.py"))["page"]
    assert (DOCS / "reference/algorithms.md").read_text(encoding="utf-8") == page(), (
        "make it anew: python docs/site/algorithms_page.py"
    )


def test_the_table_of_a_worlds_calls_has_them_all():
    table = (
        (DOCS / "start/concepts.md").read_text(encoding="utf-8").partition("## A world")[2].partition("## Glossary")[0]
    )
    calls = {name for name in (*vars(World), *World.__annotations__) if not name.startswith(("_", "start_"))}
    assert set(re.findall(r"`(\w+)`", table)) - {"auto", "start_"} == calls


@pytest.mark.thorough(except_for=["on_ranks"])
@pytest.mark.parametrize("name", sorted({*mpitrain.__all__} - {"Communicator"}))  # which needs MPI
def test_what_is_exported_has_an_example(name):
    thing = getattr(mpitrain, name)
    assert "\n    " in inspect.getdoc(thing)
    names = {"mpitrain": mpitrain, "np": np, "ring": ring}
    options = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    runner = doctest.DocTestRunner(optionflags=options)
    for example in doctest.DocTestFinder(recurse=False).find(thing, name, globs=names):
        assert runner.run(example).failed == 0


def test_the_table_of_variables_has_them_all():
    sources = "".join(path.read_text(encoding="utf-8") for path in Path(mpitrain.__file__).parent.rglob("*.py"))
    page = (DOCS / "reference/environment-variables.md").read_text(encoding="utf-8")
    assert set(re.findall(r"MPITRAIN_\w+", page)) == set(re.findall(r"MPITRAIN_\w+", sources))


def test_the_links_of_the_manual_show_titles():
    pages = {path: path.read_text(encoding="utf-8") for path in DOCS.glob("**/*.md")}
    assert [path.name for path, text in pages.items() if re.search(r"\[[\w/.-]*\.md\]\(|\[\]\(", text)] == []


def test_the_links_of_the_manual_lead_to_files():
    """`make docs` also checks their anchors, but takes minutes."""
    links = [
        (page, link)
        for page in (*DOCS.parent.glob("*.md"), *DOCS.glob("**/*.md"))
        for link in re.findall(r"\]\(([^)#:\s]+)[)#]", re.sub(r"(?s)```.*?```|`[^`]*`", "", page.read_text("utf-8")))
    ]
    assert links and [(page.name, link) for page, link in links if not (page.parent / link).exists()] == []


def test_each_page_is_named_by_its_title_in_the_folder_of_its_group():
    _, *groups = re.split(r"(?m)^\*\*(\w+)\*\*$", (DOCS / "README.md").read_text("utf-8"))
    listed = set()
    for group, text in zip(groups[::2], groups[1::2], strict=True):
        for shown, link in re.findall(r"\[(.*?)\]\(((?!course|\.\.).*?)\)", text):
            title = (DOCS / link).read_text("utf-8").partition("\n")[0].removeprefix("# ")
            name = "-".join(re.findall(r"\w+", title.partition(":")[0].lower()))
            assert (shown, link) == (title, f"{group.lower()}/{name}.md")
            listed.add(DOCS / link)
    assert listed == {*DOCS.glob("*.md"), *DOCS.glob("*/*.md")} - {DOCS / "README.md", DOCS / "course/README.md"}


def test_the_pages_that_messages_and_docstrings_name_exist():
    files = [DOCS.parent / "Makefile", *DOCS.glob("course/*/*.ipynb"), *DOCS.parent.glob("scripts/*.sbatch")]
    for folder in ("mpitrain", "examples", "benchmarks", "docs"):
        files += (DOCS.parent / folder).rglob("*.py")
    named = {(file.name, page) for file in files for page in re.findall(r"docs/[\w/-]+\.md", file.read_text("utf-8"))}
    assert ("errors.py", "docs/guides/bring-your-pytorch-training.md") in named
    assert [(name, page) for name, page in named if not (DOCS.parent / page).exists()] == []


def test_the_map_has_every_package_in_the_order_of_the_import_contracts():
    page = (DOCS / "explanation/architecture.md").read_text(encoding="utf-8")
    lines = page.partition("## The map")[2].split("```")[1].splitlines()
    rows = {Path(name).stem: row for row, line in enumerate(lines) for name in line[13:52].split()}
    packages = {path.parent.name for path in DOCS.parent.glob("mpitrain/*/__init__.py")}
    assert packages - {"course", "kernels"} <= rows.keys()
    setup = ConfigParser()
    setup.read(DOCS.parent / "setup.cfg", encoding="utf-8")
    levels = [re.findall(r"\w+", line) for line in setup["importlinter:contract:layers"]["layers"].splitlines()]
    shown = [[rows[name] for name in level if name in rows] for level in levels]
    for upper, lower in pairwise(filter(None, shown)):
        assert max(upper) < min(lower), (lines[max(upper)], lines[min(lower)])


def test_the_files_to_open_exist():
    page = (DOCS / "explanation/architecture.md").read_text(encoding="utf-8")
    table = page.partition("| to change | open |\n")[2].partition("\n\n")[0]
    paths = [path for row in table.splitlines() for path in re.findall(r"`(.*?)`", row.split("|")[2])]
    paths += re.findall(r"(?m)^\d+\. `(.*?)`", page)
    assert paths and [path for path in paths if not (DOCS.parent / "mpitrain" / path).exists()] == []
