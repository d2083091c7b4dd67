"""The examples learn what they promise with `device="cuda"` among the arguments of their trainers."""

import re
from pathlib import Path

import pytest
from example_promises import PROMISED

pytestmark = pytest.mark.gpu

EXAMPLES = Path(__file__).parents[2] / "examples"
EVERY = PROMISED | {
    "gan.py": (r"mean distance from the circle: ([\d.]+)", 0, 0.22),
    "own_network.py": (r"accuracy +│ +([\d.]+)%", 97, 100),
}

ON_THE_GPU = """
import runpy, sys
from functools import partial
import mpitrain

mpitrain.Trainer = partial(mpitrain.Trainer, device="cuda")
mpitrain.StepTrainer = partial(mpitrain.StepTrainer, device="cuda")
runpy.run_path(sys.argv.pop(), run_name="__main__")
assert sys.modules["cupy"].get_default_memory_pool().total_bytes()
"""


@pytest.mark.parametrize("example", EVERY)
def test_an_example_learns(python, example):
    pattern, least, most = EVERY[example]
    code, out, errors = python(1, "-c", ON_THE_GPU, EXAMPLES / example)
    assert code == 0, out[-2000:] + errors
    found = re.search(pattern, errors + out, re.DOTALL)
    assert found and least <= float(found[1]) <= most, out[-3000:]
