"""The commands by which the manual has measured its figures. They take minutes each, so they need FULL=1."""

import pytest
from page_reader import shell
from page_steps import ROOT, commands_of
from suites import FULL

pytestmark = [pytest.mark.published, pytest.mark.skipif(not FULL, reason="needs FULL=1")]

# No environment of the tests has JAX beside PyTorch, or mpi4jax.
COMMANDS = [command for command in commands_of("benchmarks") if "jax" not in command]


@pytest.mark.parametrize(
    "command",
    [pytest.param(one, marks=[pytest.mark.cuda] if "gpu" in one else []) for one in COMMANDS],
)
def test_a_benchmark_prints_figures(command):
    assert any(map(str.isdigit, shell(command, ROOT)))
