"""Each case of the benchmark of layers gives PyTorch's results, and the comparison notices wrong ones."""

import pytest

pytestmark = pytest.mark.torch

pytest.importorskip("torch")

import layers  # noqa: E402


@pytest.mark.parametrize("group", layers.TOLERANCES)
def test_both_sides_agree(group):
    for case in (case for case in layers.cases() if case.group == group):
        layers.check(case, sides := case.make())
    ours, theirs = sides.results[-1]
    with pytest.raises(SystemExit, match="differs from PyTorch's"):
        layers.check(case, sides._replace(results=[(ours, 1.1 * theirs)]))
