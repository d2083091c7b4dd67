"""The table at the end of a run."""

import io
import json

import pytest

from mpitrain.cli import main
from mpitrain.console import Console
from mpitrain.models import CLASSES
from mpitrain.training.loop.summary import show


@pytest.mark.thorough(except_for=["1234.0"])
@pytest.mark.parametrize("rate", [1234.0, 0.0])
def test_rank_0_of_an_asynchronous_run_may_have_taken_no_step(tmp_path, rate):
    """The others were faster; or, after a resume, none had a step left."""
    training = ["--virtual", "2", "--strategy", "adpsgd", "--hidden", "8", "--steps", "1"]
    with pytest.raises(SystemExit, match="0"):
        main([*training, "--folder", str(tmp_path / "run"), "--progress", "none"])
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    screen = io.StringIO()
    show(Console(file=screen, width=200), summary | {"step_seconds": None, "samples_per_second": rate}, "run", CLASSES)
    assert "median" not in screen.getvalue() and "held-out accuracy" in screen.getvalue()
    assert ("samples/s" in screen.getvalue()) == ("1,234" in screen.getvalue()) == bool(rate)
