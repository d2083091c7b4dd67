"""Padding changes nothing: the loss is the mean over the real targets, however they fall on ranks and microbatches."""

import math
from functools import partial

import numpy as np
import pytest
from padded import HELD_OUT, LENGTH, TASK, TRAIN, samples, tagger

from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.data import IGNORED, Batch, Stream, from_dataset
from mpitrain.models import CLASSES, NUMBERS, Metric, Task
from mpitrain.nn import Embedding, Linear, Sequential, initialise, mean_squared_error, softmax_cross_entropy
from mpitrain.parallel import Mesh
from mpitrain.testing import assert_equals_serial


def trainer(data, world=None, model=None, task=TASK, **options):
    options = {"lr": 0.1, "precision": "fp64"} | ({} if isinstance(data, Stream) else {"global_batch": 29}) | options
    return Trainer(world or init("solo"), model or tagger(), task, data, **options)


def loss_without_padding(model, items):
    """Each sentence goes through the network by itself."""
    losses = []
    for ids, labels in items:
        logits = model.predict(ids[None])[0]
        each = np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(ids)), labels % 3]
        losses += each[labels != IGNORED].tolist()
    return np.mean(losses), len(losses)


def own_loss(output, targets, scale):
    return softmax_cross_entropy(output, targets, scale)


@pytest.mark.thorough
@pytest.mark.parametrize("task", [TASK, Task(own_loss)], ids=["ours", "own"])
@pytest.mark.parametrize(("ranks", "microbatches"), [(1, 1), (2, 3), (3, 1), (5, 7), (8, 4)])
def test_the_loss_is_the_mean_over_the_real_targets(task, ranks, microbatches):
    def program(world):
        training = trainer(samples(), world, task=task, microbatches=microbatches)
        expected = *loss_without_padding(training.model, TRAIN), loss_without_padding(training.model, HELD_OUT)[0]
        held_out, step = training.evaluate(), training.step()
        assert (step.loss, step.targets, held_out.loss) == pytest.approx(expected, rel=1e-12)
        return training.gradients()

    longer = trainer(samples(2 * LENGTH))
    longer.step()
    for name, gradient in virtual.run(program, ranks).results[-1].items():
        np.testing.assert_allclose(gradient, longer.gradients()[name], atol=1e-12)


class Quarter:
    """Samples with all attributes of the older protocol. Three of four targets are padding."""

    name, count, test_count, predictions, streamed = "quarter", 6, 6, 4, False

    def __init__(self, padding):
        self.ids = np.ones((6, 4), np.int64)
        self.labels = np.where(np.arange(4) > 0, padding, self.ids)

    def batch(self, indices):
        return self.ids[indices], self.labels[indices]

    test_batch = batch


def uniform():
    return Sequential(Embedding(2, 4), Linear(4, 256, initialise.zeros))


@pytest.mark.parametrize(
    ("padding", "task"),
    [
        (IGNORED, CLASSES),
        (0, CLASSES._replace(ignored=0)),
        (0, CLASSES._replace(loss=partial(softmax_cross_entropy, ignore=0))),
    ],
)
def test_a_uniform_guess_among_256_has_the_loss_log_256(padding, task):
    training = trainer(Quarter(padding), model=uniform(), task=task)
    assert (training.evaluate().loss, training.step().loss) == pytest.approx([math.log(256)] * 2)


def test_an_ignored_label_that_the_first_batch_did_not_show():
    data = Quarter(1)
    training = trainer(data, model=uniform(), task=CLASSES)
    data.labels[3, 3] = IGNORED
    with pytest.raises(UsageError, match=r"ignored label -100, expected none: .* set that attribute to None$"):
        training.step()


def test_a_step_without_any_target_has_no_gradient():
    training = trainer(from_dataset([(ids, 0 * ids + IGNORED) for ids, _ in TRAIN], HELD_OUT, length=LENGTH))
    assert training.step().loss == 0 and not any(array.any() for array in training.gradients().values())


def test_a_target_mask_for_numbers_leaves_out_what_is_missing():
    inputs = np.random.default_rng(0).standard_normal((9, 3))
    targets = np.where(inputs[:, :2] > 0, inputs[:, 1:], np.nan)
    batch = Batch(inputs, targets, target_mask=~np.isnan(targets))
    task = NUMBERS._replace(loss=mean_squared_error)
    training = trainer(Stream(lambda step: batch, 1, held_out=batch), model=Linear(3, 2), task=task)
    errors = training.model.predict(inputs) - targets
    assert training.step().loss == pytest.approx(2 * np.nanmean(errors**2))  # two numbers in a prediction
    expected = 4 * inputs.T @ np.nan_to_num(errors) / batch.target_mask.sum()
    np.testing.assert_allclose(training.gradients()["weight"], expected)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8, 17])
def test_metrics_are_those_of_all_samples(ranks):
    def confusions(logits, labels):
        return np.bincount(3 * labels + logits.argmax(axis=1), minlength=9).reshape(3, 3)

    def program(world):
        task = CLASSES.with_metrics(Metric("recall", confusions, lambda total: total[2, 2] / total[2].sum()))
        training = trainer(samples(), world, task=task)
        found = [training.model.predict(ids[None])[0].argmax(axis=1)[labels == 2] for ids, labels in HELD_OUT]
        assert training.evaluate().metrics["recall"] == np.mean(np.concatenate(found) == 2)

    virtual.run(program, ranks)


def test_a_metric_that_does_not_sum_is_refused():
    task = CLASSES.with_metrics(Metric("right", lambda logits, labels: logits.argmax(axis=1) == labels, np.mean))
    with pytest.raises(UsageError, match=r"^metric right: its sums have the shapes .*; sum over the samples"):
        virtual.run(lambda world: trainer(samples(), world, task=task).evaluate(), 3)


@pytest.mark.thorough
@pytest.mark.parametrize("sides", [{"data": 3}, {"pipeline": 2, "tensor": 2}, {"data": 2, "pipeline": 2}], ids=str)
def test_the_batches_of_a_stream_are_one_global_batch(sides):
    """The first rank that has samples of its own brings none."""
    whole, sharing = samples().batch(slice(None)), math.prod(sides.values()) // sides.get("pipeline", 1)
    edges = [0, 0, 4, 29] if sharing == 3 else [0, 0, 29]

    def program(world):
        mesh = Mesh(world, **sides)
        place = mesh.at["data"] + mesh.at["tensor"]
        stream = Stream(lambda step: whole.rows(slice(*edges[place : place + 2])), 5, example=whole.inputs)
        training = trainer(stream, world, mesh=mesh, microbatches=2)
        return [training.step().loss for _ in range(3)]

    alone = trainer(samples(), epochs=3)
    expected = [alone.step().loss for _ in range(3)]
    assert virtual.run(program, math.prod(sides.values())).results[0] == pytest.approx(expected, rel=1e-12)


def test_a_stream_that_cannot_work_is_refused():
    whole = samples().batch(slice(None))

    def program(world, **options):
        stream = Stream(lambda step: whole.rows(slice(world.rank + 1)), 5, example=whole.inputs)
        trainer(stream, world, mesh=Mesh(world, pipeline=options.pop("stages")), **options).step()

    with pytest.raises(UsageError, match=r"^stream: the stages of a pipeline have different batches in step 1"):
        virtual.run(partial(program, stages=2), 2)
    with pytest.raises(UsageError, match=r"^strategy='server': expected a synchronous strategy for a Stream"):
        virtual.run(partial(program, stages=1, strategy="server"), 2)


def regression(batch):
    """Return the first step of a network that predicts zeros."""
    model = Linear(batch.inputs.shape[1], batch.targets.shape[1], initialise.zeros)
    task = NUMBERS._replace(loss=mean_squared_error)
    return trainer(Stream(lambda step: batch, 1, held_out=batch), model=model, task=task).step()


def test_floats_in_the_shape_of_the_mask_are_one_for_each_position():
    mask = np.array([[1, 1, 0], [1, 0, 0]], bool)
    assert regression(Batch(np.ones((2, 3)), np.where(mask, 2.0, 99.0), mask)).loss == 4
    items = [(np.ones(length), [1.0, 2.0, 3.0]) for length in (1, 2)]  # three numbers, and by chance a length of three
    assert regression(from_dataset(items, items, length=3).batch(slice(None))).loss == 14


def test_a_mask_of_all_targets_changes_nothing():
    batch = Batch(np.ones((2, 3)), np.arange(6.0).reshape(2, 3))
    assert regression(batch).loss == regression(batch._replace(target_mask=np.ones((2, 3), bool))).loss == 55 / 2


def test_a_number_to_predict_may_be_minus_100():
    assert regression(Batch(np.ones((2, 3)), np.array([[IGNORED], [0]]))).loss == 100**2 / 2


@pytest.mark.thorough
def test_tensor_ranks_of_which_only_some_have_a_mask():
    def collate(items):
        batch = from_dataset(items, items, length=LENGTH).batch(slice(None))
        return batch._replace(mask=None) if batch.mask.all() else batch

    items = [item for item in TRAIN if len(item[0]) == LENGTH][:3] + TRAIN[:3]
    assert_equals_serial(
        tagger(), from_dataset(items, items, collate=collate), mesh="tensor=4", global_batch=4, epochs=3
    )
