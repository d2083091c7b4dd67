"""The comparison with a release can fail: it sees what is more than rounding, and accepts only what is listed."""

import math
import subprocess
import sys

import pytest
import sides
from accepted import Accepted, reason_for
from deadlines import LIMIT
from differences import differences
from observations import Observations, with_imported_code


def found(old, new, exit_code=0):
    before = Observations(0, old, "", None)
    after = Observations(exit_code, new, "mpitrain: refused\n  at program.py:3", None)
    return list(differences("stored", before, after))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ([2.0, 0.0], [2.00001, 1e-6]),
        ([math.nan, math.inf], [math.nan, math.inf]),
        ("loss 0.4999 after 3 steps", "loss 0.5000 after 3 steps"),
    ],
)
def test_rounding_is_no_difference(old, new):
    assert found({"seen": [old]}, {"seen": [new]}) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ([2.0, 0.0], [2.0, 0.01]),
        ([1e-9], [2e-9]),
        ([1.0], [math.nan]),
        ([math.inf, 1.0], [math.inf, 2.0]),
        ([1.0, 1.0], [1.0]),
        ([100_000], [100_001]),
        ("(4, 8)", "(4, 8, 1)"),
        ("loss 0.47", "loss 0.42"),
        ("step 3", "step 4"),
    ],
)
def test_more_than_rounding_is_a_difference(old, new):
    assert [one.observation for one in found({"seen": [old]}, {"seen": [new]})] == ["stored: seen"]


def test_what_only_one_side_observes_is_a_difference():
    assert [one.observation for one in found({"old": [1]}, {"new": [1]})] == ["stored: old", "stored: new"]


def test_a_failure_is_reported_with_its_error():
    expected = [("stored: exit code before losses", "0 -> 2, with: mpitrain: refused")]
    assert found({"split": [1], "losses": [1.0]}, {"split": [1]}, exit_code=2) == expected


def test_an_entry_accepts_only_its_observation_of_its_programs(monkeypatch):
    monkeypatch.setattr("accepted.ACCEPTED", [Accepted("masks-.*_holes", "fresh: .*", "It was wrong.")])
    assert reason_for("masks-lstm_with_holes", "fresh: fit's losses") == "It was wrong."
    assert not reason_for("masks-lstm_with_holes", "stored: loaded predictions")
    assert not reason_for("masks-lstm_with_holes_on_a_pipeline", "fresh: fit's losses")


def test_kept_results_depend_on_the_code_that_a_program_imports():
    code = with_imported_code("import masks")
    assert "class Arrays" in code and "def observed(" in code and "class _Diary" not in code


def test_a_side_takes_no_module_from_the_installed_mpitrain(tmp_path):
    (tmp_path / "mpitrain").mkdir()
    (tmp_path / "mpitrain/__init__.py").touch()
    environment = sides.Side().environment() | {"SOURCE_OF_SIDE": str(tmp_path)}
    command = [sys.executable, "-c", "import mpitrain.errors"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT)
    assert "No module named 'mpitrain.errors'" in done.stderr


def test_without_git_the_error_names_the_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(sides, "ROOT", tmp_path)
    with pytest.raises(sides.MissingHistory, match="needs git and its history: run it in a `git clone`"):
        sides.Side(sides.LAST)
