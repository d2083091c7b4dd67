"""The limits for the start of MPI, which are read before the parser is loaded."""

import math

import pytest

from mpitrain.cli.early_start import early_start
from mpitrain.engines.watch import starting
from mpitrain.launch.environment import LaunchedRank


@pytest.mark.parametrize(
    ("line", "limits"),
    [
        ("--steps 3", (30, math.inf)),
        ("--stall-abort 9 --stall-warn=2 --stall-abort 4.5", (2, 4.5)),
        ("--stall-abort soon --stall-warn -1 --config missing.toml --resume", (30, math.inf)),
        ("--resume lr=0.1", (5, 6)),
        ("--resume=lr=0.1", (5, 6)),
        ("--folder lr=0.1 --config own.toml", (5, 7)),
        ("--config own.toml --stall-abort 8", (30, 8)),
        ("--config broken.toml", (30, math.inf)),
        ("--config deep.toml", (30, math.inf)),
        ("--config huge.toml", (30, math.inf)),
    ],
)
def test_limits_come_from_the_command_line_and_then_from_its_files(tmp_path, monkeypatch, line, limits):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(starting, "asked", [])
    (tmp_path / "lr=0.1").mkdir()
    (tmp_path / "lr=0.1/config.toml").write_text("stall-warn = 5.0\nstall-abort = 6.0\n")
    (tmp_path / "own.toml").write_text("stall-abort = 7\n")
    (tmp_path / "broken.toml").write_bytes(b"\xff = [")
    (tmp_path / "deep.toml").write_text("a = " + "[" * 5000)
    (tmp_path / "huge.toml").write_text("stall-abort = " + "9" * 400)
    early_start(LaunchedRank(1, 2, "mpirun"), "train", line.split())  # MPI starts only when the block is entered
    assert starting.asked == [limits]
