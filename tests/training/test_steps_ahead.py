"""`fit` on a device runs ahead of its results, and has the bits, lines and errors of plain steps."""

import itertools
import json
from functools import partial

import numpy as np
import pytest

from mpitrain import Diverged, Trainer, UsageError, data, fit, nn
from mpitrain.callbacks import Callback
from mpitrain.data import Batch, epoch_order
from mpitrain.device import find
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NUMBERS, Task
from mpitrain.optim import ParameterGroup
from mpitrain.parallel import update
from mpitrain.training.batches.feed import Feed
from mpitrain.training.checks.coupling_probes import CouplingProbe
from mpitrain.training.loop.life import RunLife
from mpitrain.training.trainer import graphs
from mpitrain.training.trainer.steps_ahead import StepsAhead

pytestmark = pytest.mark.kernels

RANDOM = np.random.default_rng(0)
PIXELS, LABELS = RANDOM.integers(256, size=(42, 9, 8, 2), dtype=np.uint8), RANDOM.integers(3, size=42)
POINTS = RANDOM.standard_normal((42, 6)).astype(np.float32)


def images(pixels=PIXELS, **options):
    return data.Images("images", 3, pixels.copy(), LABELS, pixels[:4], LABELS[:4], **options)


def points():
    return data.Features("points", 3, POINTS.copy(), LABELS, POINTS[:4], LABELS[:4])


class Rows:
    """Any arrays, which count as samples of ours."""

    __module__ = "mpitrain.data"
    count, test_count, predictions = 42, 1, 1

    def __init__(self, inputs, targets=LABELS):
        self.batch = self.test_batch = Batch(inputs, targets).rows


class ProgramsRows(Rows):
    """A program's own samples."""


def perceptron(width=6):
    return nn.Sequential(nn.Flatten(), nn.Linear(width, 8), nn.BatchNorm(8), nn.Dropout(0.3), nn.Linear(8, 3))


def weights_of(trainer):
    return np.concatenate([weight.ravel() for _, weight in trainer.weights()]).tobytes()


@pytest.fixture(autouse=True)
def overflows_again_and_again(monkeypatch):
    monkeypatch.setattr(update, "LossScale", partial(update.LossScale, growth=8.0, interval=3))


@pytest.fixture
def ahead(monkeypatch):
    """For each step that is read late: the number of later ones that were launched by then."""
    found, read = [], StepsAhead.results
    monkeypatch.setattr(StepsAhead, "results", lambda self, t: found.append(len(self.launched) - 1) or read(self, t))
    return found


@pytest.fixture
def fitted(tmp_path):
    """Fits for 2 epochs of 11 steps, of which the last is smaller. Gives the weights, the lines, and any error."""
    numbers = itertools.count()

    def run(model, samples, task=CLASSES, fitting=(), **options):
        options = {"lr": 0.05, "global_batch": 4, "epochs": 2, "schedule": "cosine", "device": "emulated"} | options
        trainer, folder, error = (
            Trainer(SoloWorld(), model(), task, samples(), **options),
            tmp_path / f"{next(numbers)}",
            None,
        )
        run.trainer, run.folder = trainer, folder
        try:
            fit(trainer, folder, progress="none", **dict(fitting))
        except (Diverged, UsageError, KeyboardInterrupt) as raised:
            error = type(raised), str(raised).replace(str(folder), "")
        lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
        kept = [{name: one for name, one in line.items() if "second" not in name} for line in lines]
        return weights_of(trainer), kept, trainer.done, error

    return run


@pytest.mark.thorough(except_for=["options0", "options6"])
@pytest.mark.parametrize(
    ("model", "samples", "options"),
    [
        (partial(perceptron, 144), partial(images, augment=True), {"optimiser": "adamw"}),
        (partial(perceptron, 144), partial(images, PIXELS.astype(np.float64), augment=True), {"precision": "bf16"}),
        (perceptron, points, {"clip": 0.5, "average": 0.9, "nesterov": True}),
        (perceptron, points, {"optimiser": "adam", "groups": [ParameterGroup("1.*", lr_scale=0.1)]}),
        (perceptron, points, {"optimiser": "lion", "lr": 0.001, "microbatches": 3, "precision": "bf16"}),
        (perceptron, points, {"optimiser": "adagrad", "weight_decay": 0.1, "microbatches": 2}),
        (perceptron, points, {"optimiser": "adam", "precision": "fp16", "average": 0.9}),
        (perceptron, partial(Rows, POINTS, POINTS[:, :3].copy()), {"task": NUMBERS}),
    ],
)
def test_steps_ahead_have_the_bits_and_lines_of_plain_steps(fitted, ahead, model, samples, options):
    found = fitted(model, samples, **options)
    assert max(ahead) == 2 and (fitted.trainer.update.skipped > 1) == (options.get("precision") == "fp16")
    assert found == fitted(model, samples, graphs=False, **options) and found[2:] == (22, None)


def test_a_function_as_the_loss(fitted, ahead):
    task = Task.from_function(lambda outputs, targets: np.abs(outputs - targets).sum(axis=1))
    given = perceptron, partial(Rows, POINTS, POINTS[:, :3].copy()), task
    assert fitted(*given, graphs=True) == fitted(*given) and max(ahead) == 2


@pytest.mark.thorough
@pytest.mark.parametrize("large", [1, graphs.LARGE])
@pytest.mark.parametrize("in_file", [False, True])
def test_bytes_that_do_not_stay_on_the_gpu_travel_as_they_are(fitted, monkeypatch, tmp_path, large, in_file):
    np.save(tmp_path / "pixels.npy", PIXELS)
    pixels, sent, send = np.load(tmp_path / "pixels.npy", "r" if in_file else None), set(), graphs.Uploads.send
    samples = partial(data.Images, "images", 3, pixels, LABELS, PIXELS[:4], LABELS[:4], augment=True)
    monkeypatch.setattr(graphs, "LARGE", large)
    monkeypatch.setattr("mpitrain.training.batches.feed.SHARE", float(in_file))
    monkeypatch.setattr(graphs.Uploads, "send", lambda *given: sent.add(given[1][0].dtype) or send(*given))
    assert fitted(partial(perceptron, 144), samples) == fitted(partial(perceptron, 144), samples, graphs=False)
    assert sent == {np.dtype(np.uint8)}


def test_samples_that_fit_stay_on_the_gpu_while_fit_runs(fitted, monkeypatch):
    kept, take = [], Feed.take
    monkeypatch.setattr(Feed, "take", lambda self, *place: kept.append(self.keeps_all) or take(self, *place))
    fitted(perceptron, points, steps=20)
    fitted.trainer.step()
    assert kept == [False, *[True] * 19, False]


def spoilt(array, step, value):
    """Return a copy with this value in the first sample of a step, from 1."""
    copy = array.copy()
    copy[epoch_order(42, 0, 0)[4 * (step - 1)]] = value
    return copy


@pytest.mark.parametrize(
    ("model", "samples", "sign"),
    [
        (perceptron, partial(Rows, spoilt(POINTS, 7, np.nan)), "step 7: "),
        (partial(nn.Embedding, 5, 3), partial(Rows, spoilt(LABELS, 7, 9)), "index 9 is out of range"),
        (partial(nn.Linear, 6, 3), partial(Rows, POINTS, spoilt(LABELS, 7, 3)), "labels must be 0 to 2, found 3"),
    ],
)
def test_nothing_behind_a_failure_reaches_the_weights(fitted, ahead, model, samples, sign):
    options = {"optimiser": "adam", "average": 0.9, "fitting": {"save_every": 5}}
    found = fitted(model, samples, **options)
    assert max(ahead) == 2 and found[2] == 6 and sign in found[3][1] and fitted.trainer.update.optimiser.steps == 6
    assert found == fitted(model, samples, graphs=False, **options)


def test_data_that_are_corrected_after_a_divergence_are_read_again(fitted, tmp_path):
    def retried(graphs):
        rows = spoilt(spoilt(POINTS, 7, np.nan), 8, np.nan)
        assert fitted(perceptron, partial(Rows, rows), graphs=graphs)[3][0] is Diverged
        rows[...] = POINTS / 2
        for _ in range(4):
            fitted.trainer.step()
        return weights_of(fitted.trainer)

    assert retried(None) == retried(False)


def test_a_programs_samples_see_the_trainer_at_their_step(fitted):
    rows, seen = ProgramsRows(POINTS), []
    take, fitted.trainer = rows.batch, None
    rows.batch = lambda indices: seen.append(fitted.trainer and fitted.trainer.done) or take(indices)
    fitted(perceptron, lambda: rows)
    assert seen[-21:] == list(range(1, 22))


def test_after_other_samples_the_update_of_plain_passes_reports_its_results(fitted):
    """Ignored labels keep the passes plain, so the update is a graph of its own."""
    labels = np.where(np.arange(42) % 7, LABELS, data.IGNORED)

    def samples(points=POINTS):
        return data.from_dataset(items := list(zip(points, labels, strict=True)), items[:4])

    class Swap(Callback):
        def after_evaluation(self, run, results):
            run.trainer.use(samples(POINTS / 2))

    found, expected = (fitted(perceptron, samples, fitting={"callbacks": [Swap()]}, graphs=g) for g in (None, False))
    assert found == expected and found[2:] == (22, None)


class Meddling(Callback):
    """Looks at the weights after each step; then changes them, a layer, and the samples."""

    def after_step(self, run, step):
        trainer = run.trainer
        run.log(largest=float(abs(trainer.values).max()), counted=trainer.done)
        trainer.model.layers["1"].values["bias"][...] *= 0.5
        trainer.model.layers["3"].p = 0.1 if step.step > 8 else 0.3
        trainer.samples.train_inputs[step.step] *= 2


def test_a_callback_that_looks_in_each_step_sees_and_changes_that_step(fitted, ahead):
    found, expected = (fitted(perceptron, points, fitting={"callbacks": [Meddling()]}, graphs=g) for g in (None, False))
    assert found == expected and found[2:] == (22, None) and set(ahead) == {0}


def test_a_programs_schedule_is_asked_after_the_passes_of_its_step(fitted):
    def rate(step, steps):
        return 0.05 / (1 + float(abs(fitted.trainer.strategy.gradients).max()))

    assert fitted(perceptron, points, lr=rate, schedule=None) == fitted(
        perceptron, points, lr=rate, schedule=None, graphs=False
    )


@pytest.mark.parametrize("device", ["cpu", "emulated"])
def test_the_steps_that_try_a_model_for_coupled_samples_are_plain(fitted, monkeypatch, device):
    tried = []
    monkeypatch.setattr(CouplingProbe, "try_model", lambda probe, batches, call: tried.append(call.step))
    monkeypatch.setattr(
        CouplingProbe, "__init__", lambda probe, *given, make=CouplingProbe.__init__: make(probe, *given[:-1], True)
    )
    fitted(Later, points, device=device, graphs=True)
    assert tried == [0, 10]


def test_a_checkpoint_that_is_asked_for_has_all_launched_steps(fitted, monkeypatch, ahead):
    saved, ask, save, asks = {}, RunLife.ask, RunLife.save, itertools.count(1)
    monkeypatch.setattr(RunLife, "ask", lambda self: ask(self)._replace(to_save=next(asks) == 4))

    def note(self, *arguments):
        saved[fitted.trainer.done] = weights_of(fitted.trainer)
        save(self, *arguments)

    monkeypatch.setattr(RunLife, "save", note)
    fitted(perceptron, points)
    assert min(saved) == 6 and saved[6] == fitted(perceptron, points, steps=6, graphs=False)[0]


def test_after_an_interrupt_the_trainer_has_counted_all_its_steps(fitted, monkeypatch):
    def interrupt(self, asked, steps_ahead):
        if fitted.trainer.done == 5:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(RunLife, "hear", interrupt)
        weights, _, done, _ = fitted(perceptron, points)
    assert done == 7 and weights == fitted(perceptron, points, steps=7, graphs=False)[0]


@pytest.mark.parametrize("error", [MemoryError(), UsageError("cannot be recorded")])
def test_graphs_that_nobody_has_asked_for_give_way_to_plain_passes(fitted, monkeypatch, ahead, error):
    def fail(*arguments):
        raise error

    monkeypatch.setattr(graphs, "Inputs", fail)
    assert fitted(perceptron, points) == fitted(perceptron, points, graphs=False) and max(ahead) == 2


def test_graphs_leave_a_nearly_full_gpu_to_plain_passes(fitted, monkeypatch, caplog):
    monkeypatch.setattr(find("emulated").xp.cuda.runtime, "memGetInfo", lambda: (1000, 1 << 30))
    monkeypatch.setattr(graphs, "Inputs", None)
    assert fitted(perceptron, points) == fitted(perceptron, points, graphs=False)
    assert caplog.text.count("memory is nearly full, so from step 3 on the passes run plainly") == 1


def test_a_graph_that_differs_from_its_pass_ends_the_run_unasked(fitted, monkeypatch):
    send = graphs.Uploads.send
    monkeypatch.setattr(graphs.Uploads, "send", lambda self, arrays, to: send(self, [arrays[0] * 2, *arrays[1:]], to))
    with pytest.raises(UsageError, match="after step 11 the recorded pass differs from a plain one"):
        fitted(perceptron, partial(Rows, POINTS, LABELS * 0), epochs=1)


class Later(nn.Module):
    static = True

    def __init__(self):
        self.first, self.penalty = nn.Linear(6, 3), 0.0

    def __call__(self, x):
        y = self.first(x)
        if self.penalty:
            self.add_loss("size", self.penalty * (y * y).sum(axis=1))
        return y


def test_a_term_that_begins_later_is_logged(fitted, ahead):
    class Penalise(Callback):
        def after_evaluation(self, run, results):
            run.trainer.model.penalty = 0.1

    found, expected = (fitted(Later, points, fitting={"callbacks": [Penalise()]}, graphs=g) for g in (True, False))
    assert found == expected and max(ahead) == 2 and "size" in found[1][12]
