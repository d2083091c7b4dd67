"""examples/gan.py on real ranks: it learns the circle, and a run that is stopped and continued has the same bits."""

import json
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.docs

EXAMPLE = Path(__file__).parents[2] / "examples" / "gan.py"


def started(folder, ranks):
    folder.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "mpitrain", "run", "-n", str(ranks), str(EXAMPLE)]
    return subprocess.Popen(command, cwd=folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def finished(folder, ranks):
    """Run the example to its end. Return what it prints, and its summary."""
    with started(folder, ranks) as job:
        printed = job.communicate()[0]
    assert job.returncode == 0, printed
    return printed, json.loads((folder / "runs/gan/summary.json").read_text())


@pytest.mark.docs(one_in=2)
@pytest.mark.parametrize("ranks", [1, 3])
def test_it_learns_the_circle_and_continues_after_a_signal(tmp_path, ranks):
    printed, straight = finished(tmp_path / "straight", ranks)
    distance, least = re.search(r"from the circle: ([\d.]+); its emptiest eighth has ([\d.]+)%", printed).groups()
    assert float(distance) < 0.22 and float(least) > 6  # normal points of the same variance are 0.55 away

    with started(tmp_path / "stopped", ranks) as job:
        assert any(line.startswith("epoch  2/") for line in job.stdout)
        job.send_signal(signal.SIGTERM)
        assert "saved at step" in job.communicate()[0]
    _, continued = finished(tmp_path / "stopped", ranks)
    assert 100 <= continued["resumed_at"] < 500
    assert continued["parameters_sha256"] == straight["parameters_sha256"]
    assert continued["test_distance"] == straight["test_distance"]
