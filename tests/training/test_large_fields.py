"""Large fields: an evaluation needs no more memory than a step, and metrics may ask for them whole."""

import pickle
import tracemalloc

import numpy as np
import pytest

from mpitrain import Trainer, nn, virtual
from mpitrain.data import IGNORED, Batch, Images, Stream, from_dataset
from mpitrain.data.samples.scaling import Scaling
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, NUMBERS, Metric
from mpitrain.nn.layer import Call
from mpitrain.training.scoring import tallies


class Watching(nn.Layer):
    """Notes how many samples each forward has."""

    def __init__(self):
        self.seen = []

    def forward(self, x, call):
        self.seen.append(len(x))
        return x, None

    def backward_input(self, context, dy):
        return dy


def fields(count, side=192):
    return np.ones((count, side, side, 1), np.float32)


def regression(count):
    return from_dataset(*[list(zip(fields(count), fields(count), strict=True))] * 2), NUMBERS, ()


def classification(count):
    images, labels = fields(count), np.arange(count) % 2
    return Images("clouds", 2, images, labels, images, labels), CLASSES, (nn.GlobalAveragePool(), nn.Linear(1, 2))


def stream(count):
    return Stream(lambda step: (fields(1), fields(1)), 1, held_out=(fields(count), fields(count))), NUMBERS, ()


@pytest.mark.thorough(except_for=["classification-4"])
@pytest.mark.parametrize(
    ("data", "batch", "ranks", "at_once"),
    [(regression, 1, 1, 1), (regression, 5, 2, 3), (classification, 4, 2, 2), (stream, None, 1, 1)],
)
def test_a_forward_takes_no_more_fields_than_in_a_step(data, batch, ranks, at_once):
    def main(world):
        samples, task, head = data(7)
        model = nn.Sequential(watching := Watching(), nn.Linear(1, 1), *head)
        with Trainer(world, model, task, samples, lr=0.1, global_batch=batch) as trainer:
            found = []
            for use, inputs in [
                (lambda _: trainer.evaluate(), None),
                (trainer.predict, fields(7)),
                (trainer.predict, fields(3, 400)),
                (model.predict, fields(3)),
                (model.predict, fields(300, 32)),
                (lambda x: model.predict(x, batch=3), fields(4)),
            ]:
                watching.seen.clear()
                use(inputs)
                found.append(max(watching.seen))
            return found

    assert virtual.run(main, ranks).results[-1] == [at_once, at_once, 1, 1, 256, 3]


@pytest.mark.parametrize("task", [NUMBERS, CLASSES], ids=["numbers", "classes"])
def test_a_tally_copies_only_a_piece_of_a_field(task, monkeypatch):
    monkeypatch.setattr(tallies, "AT_ONCE", 1 << 11)
    monkeypatch.setattr(tallies, "MOST_CELLS", 1 << 11)
    output = np.zeros((1, 256, 256, 3), np.float32)
    targets = output if task is NUMBERS else np.zeros((1, 256, 256), np.int64)
    found = tallies.Tallies(task, Scaling())
    tracemalloc.start()
    found.add(output, Batch(None, targets), Call(False, samples=np.arange(1)), 0)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < output.nbytes and np.max(found.total(SoloWorld()).counts) == 256 * 256


class Given:
    """Samples that are not normalised. All of them are held out, too."""

    def __init__(self, *arrays):
        self.all = Batch(*arrays)
        self.count = self.test_count = len(self.all.targets)

    def batch(self, indices):
        return self.all.rows(indices)

    test_batch = batch


def evaluated(samples, task, ranks, model=lambda: nn.Linear(2, 2), **options):
    def main(world):
        with Trainer(world, model(), task, samples, lr=0.1, global_batch=2, **options) as trainer:
            held_out = trainer.evaluate()
            return held_out.metrics, held_out.details(trainer), trainer.predict(samples.all.inputs)

    return virtual.run(main, ranks).results[0]


GENERATOR = np.random.default_rng(0)
INPUTS, TRUTH = GENERATOR.normal(size=(2, 5, 7, 3, 2)).astype(np.float32)
COUNTED = GENERATOR.random((5, 7, 3)) < 0.8


@pytest.mark.parametrize("at_once", [1, 13, 90])
def test_pieces_of_fields_give_the_details_of_whole_ones(at_once, monkeypatch):
    whole = evaluated(Given(INPUTS, TRUTH), NUMBERS, 1)[1]
    monkeypatch.setattr(tallies, "AT_ONCE", at_once)
    found = evaluated(Given(INPUTS, TRUTH), NUMBERS, 2)[1]
    assert found["guess"] == pytest.approx(np.sqrt(TRUTH.var(axis=0).mean()))
    assert (found["mae"], found["r2"]) == pytest.approx((whole["mae"], whole["r2"]))
    np.testing.assert_allclose(found["points"], whole["points"], atol=1e-6)


@pytest.mark.parametrize("ranks", [1, 3, pytest.param(8, marks=pytest.mark.thorough)])
def test_a_metric_gets_rows_or_whole_fields(ranks):
    def worst_pixels(outputs, targets):
        return np.nanmax(abs(outputs - targets), axis=(1, 2, 3)).sum(), len(targets)

    whole = Metric("worst", worst_pixels, lambda total: total[0] / total[1], whole=True)
    rows = Metric("rows", lambda outputs, targets: outputs.shape, lambda total: total[0])
    metrics, _, outputs = evaluated(Given(INPUTS, TRUTH, None, COUNTED), NUMBERS.with_metrics(whole, rows), ranks)
    assert metrics["rows"] == COUNTED.sum()
    worst = [abs(errors[counted]).max() for errors, counted in zip(outputs - TRUTH, COUNTED, strict=True)]
    assert metrics["worst"] == pytest.approx(np.mean(worst))


def test_whole_labels_that_do_not_count_are_ignored():
    gaps = Metric("gaps", lambda logits, labels: (labels == IGNORED).sum(axis=0), np.max, whole=True)
    samples = Given(INPUTS, np.ones((5, 7, 3), np.uint8), None, COUNTED)
    assert evaluated(samples, CLASSES.with_metrics(gaps), 2)[0]["gaps"] == (~COUNTED).sum(axis=0).max()


def test_sequence_ranks_have_no_whole_fields():
    task = NUMBERS.with_metrics(Metric("count", lambda *_: 1, float, whole=True))
    with pytest.raises(UsageError, match="sequence: a metric needs whole sequences, expected a mesh without sequence"):
        evaluated(
            Given(INPUTS[:, :, 0], TRUTH[:, :, 0]),
            task,
            2,
            lambda: nn.Sequential(nn.Attention(2, 1)),
            mesh="sequence=2",
        )


def test_a_metric_stays_a_tuple_of_four_and_keeps_its_trait():
    metric = Metric("largest", max, float, False, whole=True)
    assert tuple(metric) == ("largest", max, float, False) and not Metric(*metric).whole
    assert metric._replace(name="other").whole and pickle.loads(pickle.dumps(metric)).whole
