"""The table at the end of a run."""

import io
import json
import re

import pytest

from mpitrain.base.messages.console import Console
from mpitrain.cli import main
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.models import CLASSES
from mpitrain.tools.pages.report import report_page
from mpitrain.tools.pages.run_data import RunData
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


@pytest.mark.thorough(except_for=["sync"])
@pytest.mark.parametrize("strategy", ["sync", "gossip"])
def test_ranks_that_share_cores_are_not_blamed(here, monkeypatch, tmp_path, strategy):
    def printed(folder):
        options = ["--virtual", 3, "--strategy", strategy, "--slow", "1:9", "--hidden", 64, "--batch", 500]
        code, out, _ = here(*options, "--epochs", 1, "--folder", folder)
        assert code == 0
        return out, report_page([RunData.of_run(tmp_path / folder, {}, "finished")])

    out, page = printed("apart")
    assert "  comm " in out and re.search("(mostly for|least on) rank 1", out) and "Rank 1 was the slowest" in page
    assert "share cores" not in out + page
    monkeypatch.setattr(ScheduledWorld, "crowded", True)
    out, page = printed("crowded")
    assert "  comm " not in out and "rank 1" not in out and "Rank 1 was" not in page
    assert "samples/s  ranks share cores" in out and "Ranks share cores" in page
    assert re.search(r"not computing +│ \S+ s \(\d+%\); ranks share cores", out)
