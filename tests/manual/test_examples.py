"""The programs in examples/ run, and learn what they promise."""

import importlib
import re

import pytest
from page_reader import shell
from page_steps import ROOT

pytestmark = pytest.mark.docs

ELSEWHERE = {
    "exported_weights.py", "gan.py", "jax_training.py", "optuna_search.py", "pytorch_loop.py", "ring.py",
    "shallow_water.py",
}  # fmt: skip
"""ring.py is a deadlock. The guide to simulations, tests/training and the frameworks' suites have the others."""

PROMISED = {
    "gated_layer.py": (r"f1 has not improved in 5 evaluations.*F1 of the best weights: ([\d.]+)", 0.9, 1),
    "cart_pole.py": (r"the pole stays up for (\d+) of 200 ticks", 196, 200),
    "knowledge_graph.py": (r"hits@10: ([\d.]+)%; by chance: 1.7%", 85, 100),
    "heat_surrogate.py": (r"error of the surrogate: ([\d.]+)%", 0, 3),
    "vae.py": (r"negative ELBO: ([\d.]+) nats, of which KL: [67]\.", 11.4, 12.4),
    "two_towers.py": (r"recall@1 among 500 items: ([\d.]+)%; loss: (1\.9|2\.0)", 72, 75),
    "fourier_operator.py": (r"relative error on a grid four times as fine: ([\d.]+)%", 0, 2),
    "graph_network.py": (r"nodes of new graphs that are judged rightly: ([\d.]+)%", 99.5, 100),
    "molecules.py": (r"forces of new molecules, RMSE over the standard deviation: ([\d.]+)%", 0, 10),
    "heat_physics.py": (r"after adam: 0\.[2-9].*after lbfgs: ([\d.]+)%", 0, 0.1),
}
"""What the examples of the library print, and between which numbers that lies."""

LONGER = {"heat_surrogate.py": 64, "molecules.py": 76}
"""The lines of those that compute their data from a physical model."""

IN_THE_GATE = ("gated_layer.py", "two_towers.py")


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
