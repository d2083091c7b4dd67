"""The example in which Optuna chooses the trials of a program."""

import json
import re
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.frameworks

EXAMPLE = str(Path(__file__).parents[2] / "examples" / "optuna_search.py")


@pytest.mark.parametrize("ranks", [0, 3])
def test_optuna_finds_the_best_of_its_runs_and_trains_none_twice(tmp_path, launch, ranks):
    def best():
        process = launch(ranks, EXAMPLE)
        out, err = process.communicate(timeout=LIMIT)
        assert process.returncode == 0, err
        return re.search(r"^best of 16 trials: accuracy ([\d.]+)% with .*", out, re.MULTILINE)

    first = best()
    written = {path: path.stat().st_mtime_ns for path in tmp_path.glob("runs/optuna/*/summary.json")}
    scores = [100 * json.loads(path.read_text())["test_accuracy"] for path in written]
    assert len(scores) == 16 and float(first[1]) == pytest.approx(max(scores))
    assert min(scores) < 80 < 95 < max(scores)
    assert best()[0] == first[0]
    assert {path: path.stat().st_mtime_ns for path in tmp_path.glob("runs/optuna/*/summary.json")} == written
