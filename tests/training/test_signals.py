"""A signal ends a run at any time: in an evaluation, in a callback, and while the run is prepared."""

import json
import os
import shutil
import signal
from functools import partial

import numpy as np
import pytest
from deadlines import LIMIT
from safetensors.numpy import load_file

import mpitrain
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged
from mpitrain.models import CLASSES
from mpitrain.nn import BatchNorm, Linear, ReLU, Sequential
from mpitrain.optim import AdamW
from mpitrain.parallel import ShardedParameters
from mpitrain.training.loop import Interrupted, steps
from mpitrain.training.loop.signals import Signals
from mpitrain.training.loop.start import open_folder
from mpitrain.training.store.checkpoint import Writer, newest_in
from mpitrain.training.store.run_folder import RunFolder

HELD_OUT = 64 * 3 * 8
POINTS = np.random.default_rng(0).standard_normal((HELD_OUT + 120, 2)).astype(np.float32)
LABELS = (POINTS.prod(axis=1) > 0) * 1
TIMES = ("seconds", "samples_per_second", "slowest_rank")


class Watched:
    """Samples that call `reading` before each held-out batch. An epoch has 5 steps."""

    count, test_count = 120, HELD_OUT

    def __init__(self):
        self.reading = lambda: None

    def batch(self, indices):
        return POINTS[HELD_OUT:][indices], LABELS[HELD_OUT:][indices]

    def test_batch(self, indices):
        self.reading()
        return POINTS[:HELD_OUT][indices], LABELS[:HELD_OUT][indices]


class History(Callback):
    """Keeps the step and the loss of each evaluation."""

    def __init__(self):
        self._seen = []

    def after_evaluation(self, run, results):
        self._seen.append([run.step, results["loss"]])
        run.log(evaluations=len(self._seen))

    def state(self):
        return {"seen": self._seen}

    def load_state(self, state):
        self._seen = state["seen"]


def train(world, path, signal_at=None, eval_every=None, more=(), keep=2, **options):
    """Train for 3 epochs; the last rank hears SIGUSR1 in the evaluation after the step `signal_at`.

    Return the summary, or else the exit code and the number of batches that this rank has read in that evaluation.
    """
    samples, signals, read = Watched(), Signals(), []
    model = Sequential(a=Linear(2, 8), norm=BatchNorm(8, local=True), relu=ReLU(), b=Linear(8, 8), c=Linear(8, 2))
    trainer = mpitrain.Trainer(world, model, CLASSES, samples, AdamW, lr=0.05, global_batch=24, epochs=3, **options)

    def reading():
        if trainer.done == signal_at:
            read.append(True)
            signals.ending = signal.SIGUSR1 if world.rank == world.size - 1 else 0

    samples.reading = reading
    folder = open_folder(world, partial(RunFolder.at, path))
    folder.signals = signals
    callbacks = [History(), EarlyStopping(patience=9), KeepBest(), *more]
    try:
        return mpitrain.fit(trainer, folder, callbacks=callbacks, eval_every=eval_every, keep=keep, progress="none")
    except Interrupted as interrupted:
        return interrupted.code, len(read)


def results(path):
    """Return all that a run has stored, without its times."""
    lines = [json.loads(line) for line in (path / "metrics.jsonl").read_text().splitlines()]
    found = {"metrics": [{key: value for key, value in line.items() if not key.endswith(TIMES)} for line in lines]}
    found["state"] = json.loads(newest_in(path).states[0]["run"].tobytes()) | {"seconds": 0}
    found["checkpoints"] = sorted(one.name for one in path.glob("checkpoints/*"))
    for file in ("weights.safetensors", "best.safetensors"):
        found[file] = {name: array.tobytes() for name, array in load_file(path / file).items()}
    return found


def on(ranks, function, *arguments, **options):
    """Return the results of a function on one real rank, or on several virtual ones."""
    if ranks == 1:
        return [function(SoloWorld(), *arguments, **options)]
    return mpitrain.virtual.run(lambda world: function(world, *arguments, **options), ranks).results


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("ranks", "step", "options"),
    [
        (1, 5, {}),  # saved before the evaluation
        (1, 10, {}),
        (1, 15, {}),
        (1, 4, {"eval_every": 2}),
        (1, 7, {"steps": 7}),  # no evaluation is due, but the run ends
        (3, 10, {}),  # each rank has statistics of its own, and an evaluation averages them
        pytest.param(3, 5, {"mesh": "pipeline=3", "microbatches": 2}, marks=pytest.mark.thorough),
        pytest.param(3, 10, {"strategy": "sgp"}, marks=pytest.mark.thorough),
        pytest.param(2, 15, {"strategy": "local", "average": 0.5}, marks=pytest.mark.thorough),
        pytest.param(3, 10, {"strategy": ShardedParameters}, marks=pytest.mark.thorough),
    ],
)
def test_an_evaluation_is_cut_short_and_done_when_the_run_continues(tmp_path, ranks, step, options):
    on(ranks, train, tmp_path / "straight", **options)
    ended = on(ranks, train, tmp_path / "stopped", step, **options)
    assert all(code == 75 and read <= ranks for code, read in ended), ended
    assert newest_in(tmp_path / "stopped").origin.step == step
    assert not (tmp_path / "stopped/summary.json").exists()
    on(ranks, train, tmp_path / "stopped", **options)
    assert results(tmp_path / "stopped") == results(tmp_path / "straight")


class Acting(Callback):
    def __init__(self, action):
        self._action = action

    def after_evaluation(self, run, results):
        self._action(run)


@pytest.mark.thorough
def test_a_run_is_saved_before_its_first_evaluation_and_after_a_long_one(tmp_path, monkeypatch):
    def saved_before(name):
        found = []
        train(SoloWorld(), tmp_path / name, more=[Acting(lambda run: found.append(run.step in run.files.saved))])
        return found

    monkeypatch.setattr(steps, "LONG_EVALUATION", np.inf)
    assert saved_before("quick") == [True, False, False]
    monkeypatch.setattr(steps, "LONG_EVALUATION", 0)
    monkeypatch.setattr(steps, "SAVING_FIRST", np.inf)
    assert saved_before("long") == [True, True, True]
    assert results(tmp_path / "long") == results(tmp_path / "quick")
    assert len(list(tmp_path.glob("long/checkpoints/15/*.safetensors"))) == 1


@pytest.mark.thorough
def test_a_callback_is_cut_short_where_it_predicts(tmp_path):
    predicted = []

    def predict(run):
        run._signals.ending = signal.SIGTERM
        predicted.append(run.trainer.predict(POINTS))

    assert train(SoloWorld(), tmp_path / "stopped", more=[Acting(predict)]) == (143, 0)
    assert predicted == []
    for name in ("stopped", "straight"):
        train(SoloWorld(), tmp_path / name)
    assert results(tmp_path / "stopped") == results(tmp_path / "straight")


@pytest.mark.thorough
def test_a_kill_while_a_checkpoint_is_replaced_loses_nothing(tmp_path, monkeypatch):
    """The line of the evaluation is written by then, and so are the best weights and the new files."""
    seal = Writer._seal

    def copy_first(writer, origin, *rest):
        if origin.step == 5 and (tmp_path / "straight/best.safetensors").exists():
            shutil.copytree(tmp_path / "straight", tmp_path / "killed", ignore=shutil.ignore_patterns("*lock*"))
        seal(writer, origin, *rest)

    with monkeypatch.context() as patch:
        patch.setattr(Writer, "_seal", copy_first)
        train(SoloWorld(), tmp_path / "straight", keep=1)
    assert train(SoloWorld(), tmp_path / "killed", keep=1)["resumed_at"] == 5
    assert results(tmp_path / "killed") == results(tmp_path / "straight")


def test_weights_that_diverge_in_their_evaluation_replace_no_checkpoint(tmp_path, monkeypatch):
    train(SoloWorld(), tmp_path, keep=1, steps=3)
    monkeypatch.setattr(mpitrain.Trainer, "evaluate", lambda trainer: steps.Evaluation(np.nan, 0.0))
    with pytest.raises(Diverged, match=r"after step 5: the held-out loss is nan, .* the last checkpoint is in"):
        train(SoloWorld(), tmp_path, keep=1)
    assert [path.name for path in tmp_path.glob("checkpoints/*")] == ["3"]


def test_a_requeued_job_that_comes_no_further_is_not_requeued_again(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert [train(SoloWorld(), tmp_path, step)[0] for step in (5, 5, 10)] == [75, 138, 75]


# Real signals, to real ranks. Whatever they interrupt would hang, or fail, if it went on.

SIGNALLED = """
import os, signal, sys, time

ending, whom, where = signal.Signals[sys.argv[1]], sys.argv[2], sys.argv[3]
rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("PMI_RANK", 0)))
sent = []

def dawdle(seconds):
    if whom in ("all", str(rank)) and not sent:
        sent.append(os.kill(os.getpid(), ending))
    time.sleep(seconds)
"""

PROGRAM = f"""{SIGNALLED}
import itertools
import numpy as np
import mpitrain
from mpitrain.callbacks import Callback
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential

points = np.random.default_rng(0).standard_normal((12_800, 2)).astype(np.float32)
labels = (points[:, 0] > 0) * 1
batches = itertools.count()

class Samples:
    count, test_count = 80, len(points)

    def batch(self, indices):
        return points[indices], labels[indices]

    def test_batch(self, indices):
        if trainer is not None and where == f"evaluation {{trainer.done}}":
            assert next(batches) < 50, "the evaluation goes on"
            dawdle(1)
        return points[indices], labels[indices]

class Starting(Callback):
    def on_start(self, run):
        if where == "start":
            dawdle(3600)

trainer = None
with mpitrain.init() as world:
    model, mesh = Sequential(a=Linear(2, 2), b=Linear(2, 2)), sys.argv[4] or None
    trainer = mpitrain.Trainer(world, model, CLASSES, Samples(), lr=0.1, global_batch=8, epochs=2, mesh=mesh)
    mpitrain.fit(trainer, "run", callbacks=[Starting()], progress="plain")
"""

COMMAND = f"""{SIGNALLED}
from mpitrain.cli import main
from mpitrain.data.loading.cache import Draft
from mpitrain.training.command import train as command

if where == "data":
    Draft.write = lambda *arguments: dawdle(3600)
if where == "model":
    command.build = lambda *arguments: dawdle(3600)
main(["--data", "plants.csv", "--target", "species", "--epochs", "1", "--folder", "run", *sys.argv[4:]])
"""


def ending(launch, ranks, *arguments):
    job = launch(ranks, *arguments)
    out, err = job.communicate(timeout=LIMIT)
    return job.returncode, out + err


@pytest.mark.jobs
@pytest.mark.parametrize(
    ("ranks", "name", "whom", "step", "mesh", "code"),
    [(0, "SIGTERM", "all", 10, "", 143), (2, "SIGUSR1", "1", 20, "", 75), (2, "SIGUSR1", "0", 10, "pipeline=2", 75)],
)
def test_a_signal_in_an_evaluation_saves_and_ends_the_job(launch, tmp_path, ranks, name, whom, step, mesh, code):
    (tmp_path / "program.py").write_text(PROGRAM)
    found, said = ending(launch, ranks, "program.py", name, whom, f"evaluation {step}", mesh)
    assert found == code and f"mpitrain: saved at step {step}; " in said, said
    found, said = ending(launch, ranks, "program.py", name, "none", "", mesh)
    assert found == 0 and f"epoch {step // 10}/2  step {step}" in said, said


@pytest.mark.jobs
@pytest.mark.parametrize(("ranks", "name", "whom", "code"), [(0, "SIGTERM", "all", 143), (2, "SIGUSR1", "1", 75)])
def test_a_signal_ends_fit_before_its_first_step(launch, tmp_path, ranks, name, whom, code):
    (tmp_path / "program.py").write_text(PROGRAM)
    found, said = ending(launch, ranks, "program.py", name, whom, "start", "")
    assert found == code and "mpitrain: interrupted while the run was prepared\n" in said, said


@pytest.mark.jobs
@pytest.mark.parametrize(
    ("ranks", "name", "whom", "where", "more", "code"),
    [
        (0, "SIGUSR1", "all", "data", (), 75),
        (2, "SIGUSR1", "0", "data", (), 75),
        (2, "SIGTERM", "all", "data", (), 143),
        (2, "SIGUSR1", "all", "model", (), 75),
        (0, "SIGTERM", "all", "model", (), 143),
        (0, "SIGUSR1", "all", "data", ("--virtual", "2"), 75),
    ],
)
def test_a_signal_ends_the_preparation(launch, tmp_path, ranks, name, whom, where, more, code):
    (tmp_path / "command.py").write_text(COMMAND)
    shutil.copy(os.path.join(os.path.dirname(__file__), "../released/inputs/plants.csv"), tmp_path)
    found, said = ending(launch, ranks, "command.py", name, whom, where, *more)
    assert found == code and "mpitrain: interrupted while " in said and "Traceback" not in said, said
    assert not list(tmp_path.rglob("*.unfinished-*"))
    found, said = ending(launch, ranks, "command.py", name, "none", "", *more)
    assert found == 0 and (tmp_path / "run/summary.json").exists(), said
