"""The programs in examples/ run, and learn what they promise."""

import importlib
import re

import pytest
from example_promises import PROMISED
from page_reader import shell
from page_steps import ROOT

pytestmark = pytest.mark.docs

ELSEWHERE = {
    "exported_weights.py", "gan.py", "jax_training.py", "optuna_search.py", "pytorch_loop.py", "ring.py",
    "shallow_water.py",
}  # fmt: skip
"""ring.py is a deadlock. The guide to simulations, tests/training and the frameworks' suites have the others."""

LONGER = {"heat_surrogate.py": 64, "molecules.py": 76}
"""The lines of those that compute their data from a physical model."""

IN_THE_GATE = ("two_towers.py",)


@pytest.mark.docs(one_in=2)
@pytest.mark.parametrize(
    ("launcher", "example"),
    [
        pytest.param(launcher, example, marks=[pytest.mark.gate] if launcher and example in IN_THE_GATE else [])
        for example in PROMISED
        for launcher in ("", "mpirun -n 3 ")
    ],
)
def test_the_examples_of_the_library_learn(tmp_path, launcher, example):
    pattern, least, most = PROMISED[example]
    printed = shell(f"{launcher}python {ROOT / 'examples' / example}", tmp_path)
    assert least <= float(re.search(pattern, printed, re.DOTALL)[1]) <= most


@pytest.mark.gate
@pytest.mark.parametrize("example", PROMISED)
def test_they_are_short_and_use_public_names(example):
    text = (ROOT / "examples" / example).read_text()
    assert len(text.splitlines()) <= LONGER.get(example, 60) and not re.search(r"\._[a-z]", text)
    used = [(module, names.split(", ")) for module, names in re.findall(r"from (mpitrain\S*) import (.*)", text)]
    for module, names in [*used, ("mpitrain", re.findall(r"\bmpitrain\.(\w+)\(", text))]:
        assert set(names) - {"nn"} <= set(importlib.import_module(module).__all__)


EXAMPLES = sorted({path.name for path in (ROOT / "examples").glob("*.py")} - ELSEWHERE - PROMISED.keys())


@pytest.mark.docs(one_in=2)
@pytest.mark.parametrize("launcher", ["", "mpirun -n 3 "])
@pytest.mark.parametrize("example", EXAMPLES)
def test_the_examples(tmp_path, launcher, example):
    if launcher and example == "virtual_ranks.py":
        pytest.skip("its ranks are virtual")
    assert shell(f"{launcher}python {ROOT / 'examples' / example}", tmp_path)
