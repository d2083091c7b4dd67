"""A run stays in the folder that its program has named, or ends with a line that says what became of that."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT

import mpitrain
from mpitrain import nn
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.cli import main
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES

POINTS = np.random.default_rng(0).normal(size=(40, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


class AtStep(Callback):
    def __init__(self, step, action):
        self.step, self.action = step, action

    def after_step(self, run, results):
        if run.step == self.step:
            self.action()


def train(folder, action=lambda: None, epochs=3, at=3, **options):
    trainer = mpitrain.Trainer(SoloWorld(), nn.Linear(2, 2), CLASSES, SAMPLES, lr=0.1, global_batch=16, epochs=epochs)
    return mpitrain.fit(trainer, folder, callbacks=[AtStep(at, action), KeepBest()], progress="none", **options)


def test_a_tilde_is_the_home_in_a_program(home):
    train("~/a", epochs=1)
    train("~/b", start="~/a")
    mpitrain.load("~/b", nn.Linear(2, 2), world=SoloWorld()).predict(POINTS, output="~/c.npy")
    assert sorted(os.listdir(home)) == ["a", "b", "c.npy"] and not os.listdir()


@pytest.mark.thorough
def test_a_tilde_is_the_home_in_all_paths_of_commands(home):
    (home / "options.toml").write_text("hidden = [2]\n")
    for line in (
        "--config=~/options.toml --folder=~/a --steps 1",
        "--folder=~/a --steps 2",
        "--resume=~/a --folder=~/b --steps 3",
        "--hidden 2 --steps 1 --run-dir=~/runs --virtual 2 --trace=~/trace.json --init-weights=~/b",
        "report ~/a --out=~/report.html",
        "checkpoint export ~/a --output=~/a.safetensors",
        "price --json=~/price.json",
    ):
        with pytest.raises(SystemExit, match=r"^0$"):
            main(line.split())
    assert len(os.listdir(home)) == 8 and not os.listdir()


def test_a_program_may_change_its_directory(home):
    moving, staying = train("a", lambda: os.chdir(home)), train(home.parent / "work/b")
    assert moving["parameters_sha256"] == staying["parameters_sha256"] and not os.listdir(home)
    assert sorted(os.listdir(moving["folder"])) == sorted(os.listdir(staying["folder"]))


@pytest.mark.parametrize(
    ("action", "words"),
    [
        (lambda: os.rename("runs/a", "runs/b"), "moved to runs/b during the run; continue it in its new place"),
        (lambda: os.rename("runs", "old"), "moved to old/a during the run"),
        (lambda: (os.rename("runs/a", "b"), os.mkdir("runs/a")), "moved to b during the run"),
        (lambda: shutil.rmtree("runs/a"), "removed during the run; start a new run"),
    ],
)
def test_a_folder_that_is_moved_is_named_as_the_cause(action, words):
    with pytest.raises(UsageError, match=f"^cannot write runs/a: the folder was {words}"):
        train("runs/a", action, at=1)
    assert not list(Path().glob("runs/a/*"))


def test_a_run_that_was_moved_continues_in_its_new_place():
    with pytest.raises(UsageError):
        train("a", lambda: os.rename("a", "b"))
    assert train("b")["parameters_sha256"] == train("c")["parameters_sha256"]


ELSEWHERE = """
import os, sys
sys.path.insert(0, {tests!r})
from test_paths import *

world = mpitrain.init()
os.makedirs(own := f"outputs/{{world.rank}}")
os.chdir(own)
for folder, epochs, start in ("a", 1, None), ("a", 2, None), ("b", 3, "a"), (None, 1, None):
    options = dict(lr=0.1, global_batch=16, epochs=epochs, strategy="local")
    trainer = mpitrain.Trainer(world, nn.Linear(2, 2), CLASSES, SAMPLES, **options)
    mpitrain.fit(trainer, folder, start=start, progress="none")
assert mpitrain.load("b", nn.Linear(2, 2), world=world).predict(POINTS).shape == (40, 2)
assert bool(os.listdir()) == (world.rank == 0)
"""


@pytest.mark.jobs
def test_ranks_in_different_directories_share_the_runs_of_rank_0():
    Path("program.py").write_text(ELSEWHERE.format(tests=str(Path(__file__).parent)))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-m", "mpitrain", "run", "-n", "3", "program.py"]
    subprocess.run(command, env=environment, timeout=LIMIT, check=True)
    assert len(list(Path("outputs/0/b/checkpoints/6").glob("*.safetensors"))) == 3
