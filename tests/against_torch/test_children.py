"""Pools, programs and threads behave as in plain Python in a PyTorch loop, and change no training."""

from pathlib import Path

import forking
import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("ranks", [0, 2])
def test_children_in_each_place_leave_the_training_as_it_is(launch, tmp_path, ranks):
    found = []
    for way in "plain", "children":
        process = launch(ranks, str(Path(forking.__file__).with_name("forking_torch.py")), way)
        out, err = process.communicate(timeout=LIMIT)
        assert process.returncode == 0, err
        found.append(out)
    assert found[0] == found[1]
    assert [path.read_text() for path in tmp_path.glob("visited/*")] == ["passed"] * 2 * (ranks or 1)
