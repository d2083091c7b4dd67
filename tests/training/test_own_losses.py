"""Tasks from functions, terms that modules add, and losses that couple samples: closed forms, and one rank."""

import json
from functools import cache, partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, UsageError, nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Batch, Stream
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged
from mpitrain.models import CLASSES, Metric, Task
from mpitrain.models.task import NEXT_TOKEN
from mpitrain.nn.loss import Scored
from mpitrain.parallel import ShardedGradients, ShardedOptimiser, ShardedParameters

thorough = pytest.mark.thorough
rng = np.random.default_rng(0)
POINTS, LABELS = rng.standard_normal((36, 6)).astype(np.float32), rng.integers(0, 3, 36)
HELD_OUT, BATCH = 13, 11  # 23 samples to train on: the last step of an epoch has one


class Rows:
    """Samples in memory, with any targets and masks."""

    count, test_count = len(POINTS) - HELD_OUT, HELD_OUT

    def __init__(self, *batch):
        self.whole = batch

    def _rows(self, rows):
        def take(part):
            if isinstance(part, dict):
                return {key: take(one) for key, one in part.items()}
            return tuple(map(take, part)) if isinstance(part, tuple) else None if part is None else part[rows]

        return Batch(*take(self.whole))

    def batch(self, indices):
        return self._rows(np.arange(HELD_OUT, len(POINTS))[indices])

    def test_batch(self, indices):
        return self._rows(np.arange(HELD_OUT)[indices])


def trained(ranks, network, task, samples, steps=4, **options):
    """Return the steps, the evaluation, the weights and the predictions, as the first rank has them."""

    def program(world):
        settings = {"lr": 0.1, "global_batch": BATCH, "epochs": 2} | options
        with Trainer(world, network(), task, samples, **settings) as trainer:
            done = [trainer.step() for _ in range(steps)]
            inputs = samples.test_batch(slice(None)).inputs
            return done, trainer.evaluate(), dict(trainer.weights()), trainer.predict(inputs)

    return virtual.run(program, ranks).results[0]


def assert_same(found, expected, tolerance=2e-5):
    close = partial(pytest.approx, rel=tolerance, abs=tolerance)
    for step, other in zip(found[0], expected[0], strict=True):
        assert (step.loss, step.score) == close((other.loss, other.score))
        assert step.terms == close(other.terms)
    assert found[1].metrics == close(expected[1].metrics)
    for name, weight in expected[2].items():
        np.testing.assert_allclose(found[2][name], weight, rtol=tolerance, atol=tolerance, err_msg=name)


def cross_entropy(logits, labels):
    return -np.take_along_axis(nn.log_softmax(logits), labels[..., None], axis=-1)[..., 0]


def accuracy(logits, labels):
    return logits.argmax(axis=-1) == labels


def perceptron():
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


# A task from a function

SEQUENCES, TAGS = rng.standard_normal((36, 5, 6)).astype(np.float32), rng.integers(0, 3, (36, 5))
DATA = {
    "plain": Rows(POINTS, LABELS),
    "ignored": Rows(POINTS, np.where(np.arange(36) % 3, LABELS, -100)),
    "sequences": Rows(SEQUENCES, TAGS),
    "padded": Rows(SEQUENCES, np.where(TAGS == 2, -100, TAGS), np.arange(5) < rng.integers(1, 6, (36, 1))),
}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("data", "ranks", "options"),
    [
        ("plain", 1, {}),
        ("ignored", 3, {}),
        ("sequences", 2, {"mesh": "pipeline=2", "microbatches": 3}),
        ("padded", 2, {}),
        pytest.param("padded", 8, {}, marks=thorough),
        pytest.param("plain", 2, {"precision": "bf16"}, marks=thorough),
        pytest.param("ignored", 2, {"precision": "fp16"}, marks=thorough),
    ],
)
def test_a_function_trains_as_the_loss_with_a_gradient_by_hand(data, ranks, options):
    found = trained(ranks, perceptron, Task.from_function(cross_entropy, accuracy), DATA[data], **options)
    precision = options.get("precision", "fp32")
    expected = trained(1, perceptron, CLASSES, DATA[data], precision=precision)
    assert_same(found, expected, 2e-5 if precision == "fp32" else 2e-2)


@thorough
@pytest.mark.parametrize("mesh", ["sequence=2", "expert=2"])
def test_a_function_on_ranks_that_share_a_sequence_or_experts(mesh):
    def network():
        return nn.Sequential(nn.Attention(6, 1), nn.MixtureOfExperts(6, 4, 2), nn.Linear(6, 3))

    samples = Rows(*(array[:, :4] for array in DATA["padded"].whole))
    task = Task.from_function(cross_entropy, accuracy, positionwise=True)
    assert_same(trained(4, network, task, samples, mesh=mesh), trained(1, network, CLASSES, samples), 1e-4)


def test_the_loss_is_the_mean_of_what_the_function_returns():
    fields = Rows(SEQUENCES, SEQUENCES[..., :3])
    for axes in ((1, 2), (2,), ()):
        task = Task.from_function(lambda output, targets, axes=axes: ((output - targets) ** 2).sum(axis=axes))
        _, evaluation, _, output = trained(2, perceptron, task, fields, steps=1)
        assert evaluation.loss == pytest.approx(((output - SEQUENCES[:HELD_OUT, :, :3]) ** 2).sum(axes).mean(), 1e-5)


def test_targets_that_do_not_count_may_be_nan():
    known = rng.random((36, 3)) < 0.6
    samples = Rows(POINTS, np.where(known, POINTS[:, :3], np.nan), None, known)
    _, evaluation, _, output = trained(2, perceptron, Task.from_function(lambda y, t: (y - t) ** 2), samples)
    assert evaluation.loss == pytest.approx(((output - POINTS[:HELD_OUT, :3]) ** 2)[known[:HELD_OUT]].mean(), 1e-5)


@pytest.mark.parametrize(
    ("loss", "data", "words"),
    [
        (lambda y, t: cross_entropy(y, t).mean(), "plain", r"of shape \(\), expected .* \(11,\); leave out the mean"),
        (lambda y, t: y**2, "plain", r"of shape \(11, 3\), expected a real number for each sample, \(11,\); sum over"),
        (lambda y, t: None, "plain", "returns a NoneType, expected a real number for each sample"),
        (lambda y, t: cross_entropy(y, t).sum(axis=1), "padded", r"expected a number for each target, \(\d+, 5\)"),
    ],
)
def test_a_result_of_a_wrong_shape_is_refused(loss, data, words):
    with pytest.raises(UsageError, match=words):
        trained(1, perceptron, Task.from_function(loss), DATA[data])


class Heads(nn.Module):
    def __init__(self, named=False):
        self.classes, self.number, self.named = nn.Linear(6, 3), nn.Linear(6, 1), named

    def __call__(self, x):
        logits, number = self.classes(x), self.number(x)[:, 0]
        return {"logits": logits, "number": number} if self.named else (logits, number, logits.argmax(axis=1))


def of_heads(outputs, targets):
    logits, number, *_ = outputs.values() if isinstance(outputs, dict) else outputs
    return cross_entropy(logits, targets["label"]) + (number - targets["size"]) ** 2


@pytest.mark.thorough
@pytest.mark.parametrize("named", [False, True])
def test_several_outputs_and_targets(named):
    samples = Rows(POINTS, {"label": LABELS, "size": POINTS.sum(axis=1)})
    error = Metric("error", lambda y, t: np.abs(y["number" if named else 1] - t["size"]).sum(), float)
    task = Task.from_function(of_heads).with_metrics(error)

    def network():
        return nn.Sequential(nn.Linear(6, 6), Heads(named))

    _, evaluation, weights, outputs = found = trained(4, network, task, samples, mesh="pipeline=2")
    assert_same(found, trained(1, network, task, samples))
    targets, key = samples.test_batch(slice(None)).targets, "number" if named else 1
    assert evaluation.loss == pytest.approx(of_heads(outputs, targets).mean(), 1e-5)
    assert evaluation.metrics["error"] == pytest.approx(np.abs(outputs[key] - targets["size"]).sum(), 1e-5)
    nn.load_weights(model := network(), weights)
    np.testing.assert_allclose(model.predict(POINTS[:HELD_OUT], batch=5)[key], outputs[key], atol=1e-5)


def test_what_a_task_cannot_take_is_refused():
    with pytest.raises(UsageError, match="the model has several outputs, expected one for this task"):
        trained(1, Heads, CLASSES, DATA["plain"])
    with pytest.raises(UsageError, match="a batch has no single array of targets"):
        trained(1, perceptron, CLASSES, Rows(POINTS, None))
    with pytest.raises(UsageError, match="expected a dict for several targets"):
        trained(1, Heads, Task.from_function(of_heads), Rows(POINTS, (LABELS, LABELS)))
    with pytest.raises(UsageError, match="score is a Score, expected a function"):
        Task.from_function(cross_entropy, CLASSES.score)
    with pytest.raises(UsageError, match="loss takes other arguments, expected a function of outputs and targets"):
        Task.from_function(CLASSES.loss)
    with pytest.raises(UsageError, match=r"Task\(cross_entropy\): expected .* use Task.from_function"):
        trained(1, perceptron, Task(cross_entropy), DATA["plain"])


# Terms


class Penalised(nn.Module):
    """Adds a term for all samples, and one that only some samples give rise to."""

    def __init__(self, name="size"):
        self.linear, self.term = nn.Linear(6, 6), name

    def __call__(self, x):
        y = np.tanh(self.linear(x))
        self.add_loss(self.term, (y**2).mean(axis=1))
        if (x[:, 0] > 1).any():
            self.add_loss("rare", np.where(x[:, 0] > 1, y[:, 0] ** 2, 0))
        return y


def penalised():
    return nn.Sequential(Penalised(), Penalised(), Penalised("other"), Penalised(), *perceptron().layers.values())


@cache
def penalised_alone(**options):
    return trained(1, penalised, CLASSES, DATA["ignored"], **options)


def test_terms_are_part_of_the_loss_but_not_of_a_perplexity():
    def network():
        return nn.Sequential(nn.Sequential(Penalised()), nn.Linear(6, 3))

    done, evaluation, weights, logits = trained(3, network, NEXT_TOKEN, DATA["plain"])
    weight, bias = (next(array for name, array in weights.items() if end in name) for end in ("r.weight", "r.bias"))
    x = POINTS[:HELD_OUT]
    y = np.tanh(x @ weight + bias)
    terms = {"size": (y**2).mean(), "rare": (y[:, 0] ** 2 * (x[:, 0] > 1)).mean()}
    own = cross_entropy(logits, LABELS[:HELD_OUT]).mean()
    assert terms["rare"] > 0
    assert evaluation.metrics == pytest.approx(
        {"loss": own + sum(terms.values()), "perplexity": np.exp(own), **terms}, 1e-5
    )
    assert done[0].loss == pytest.approx(np.log(done[0].score) + sum(done[0].terms.values()))


MESHES = [
    (5, {}),
    (4, {"mesh": "pipeline=2", "microbatches": 3, "recompute": True}),
    pytest.param(8, {}, marks=thorough),
    pytest.param(1, {"microbatches": 5}, marks=thorough),
    pytest.param(2, {"mesh": "pipeline=2"}, marks=thorough),
    pytest.param(4, {"mesh": "pipeline=2", "pipeline": "interleaved", "microbatches": 4}, marks=thorough),
    pytest.param(3, {"mesh": "pipeline=3", "pipeline": "zero_bubble", "microbatches": 4}, marks=thorough),
    pytest.param(2, {"mesh": "tensor=2"}, marks=thorough),
    pytest.param(3, {"balance": True}, marks=thorough),
    *(
        pytest.param(3, {"strategy": partial(kind, bucket_bytes=1), "microbatches": count}, marks=thorough)
        for kind in (ShardedOptimiser, ShardedGradients, ShardedParameters)
        for count in (1, 2)
    ),
]
REPRODUCIBLE = [
    (3, {}),
    pytest.param(4, {"mesh": "pipeline=2"}, marks=thorough),
    pytest.param(5, {"strategy": ShardedParameters}, marks=thorough),
    pytest.param(8, {}, marks=thorough),
]


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(("ranks", "options"), MESHES)
def test_terms_are_those_of_one_rank(ranks, options):
    assert_same(trained(ranks, penalised, CLASSES, DATA["ignored"], **options), penalised_alone())


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(("ranks", "options"), REPRODUCIBLE)
def test_reproducible_terms_have_the_same_bits(ranks, options):
    found = trained(ranks, penalised, CLASSES, DATA["ignored"], reproducible=True, **options)
    assert_same(found, penalised_alone(reproducible=True), 0)


def lines_of(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["sync", *(pytest.param(name, marks=thorough) for name in ("local", "adpsgd"))])
def test_fit_logs_terms_and_keeps_their_sums_in_a_checkpoint(strategy, tmp_path, capsys):
    def program(world, steps, seen):
        class Watch(Callback):
            def after_evaluation(self, run, results):
                seen.update(results)

        trainer = Trainer(
            world, penalised(), CLASSES, DATA["plain"], strategy=strategy, lr=0.1, global_batch=BATCH, steps=steps
        )
        return mpitrain.fit(trainer, tmp_path, callbacks=[Watch()], progress="plain")

    seen = {}
    virtual.run(partial(program, steps=1, seen={}), 2)
    summary = virtual.run(partial(program, steps=None, seen=seen), 2).results[0]
    steps, (epoch,) = ([line for line in lines_of(tmp_path) if line["kind"] == kind] for kind in ("step", "epoch"))
    assert summary["test_size"] == epoch["test_size"] == pytest.approx(seen["size"])
    assert 0 < epoch["train_size"] < epoch["train_loss"]
    assert "of which size" in capsys.readouterr().out
    if strategy == "sync":
        assert epoch["train_size"] == pytest.approx(sum(one["size"] * one["samples"] for one in steps) / Rows.count)


@pytest.mark.parametrize("name", ["loss", "accuracy", "lr", "test_it"])
def test_a_term_cannot_take_the_name_of_another_result(name):
    with pytest.raises(UsageError, match=f"add_loss\\('{name}', ...\\): another result of the run has this name"):
        trained(1, partial(Penalised, name), CLASSES, DATA["plain"])


def test_a_term_that_is_not_finite_is_named():
    class Infinite(Penalised):
        def __call__(self, x):
            self.add_loss("barrier", np.full(len(x), np.inf))
            return self.linear(x)

    with pytest.raises(Diverged, match="step 1, rank 0: inf first in the term barrier of the forward of Infinite"):
        trained(2, Infinite, CLASSES, DATA["plain"])


# Losses that couple samples


class Halves(nn.Module):
    def __call__(self, x):
        return x[:, :3], x[:, 3:]


def towers():
    first = nn.Sequential(nn.ReLU(in_place=True), nn.Linear(6, 6))
    return nn.Sequential(first, Penalised(), nn.Dropout(0.2), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), Halves())


def info_nce(outputs, targets):
    """With a part that depends on the order of the samples."""
    left, right = outputs
    neighbours = (left * np.roll(right, 1, axis=0)).mean(axis=1) ** 2
    return cross_entropy(left @ right.T, np.arange(len(left))) + neighbours


def hits(outputs, targets):
    return [((outputs[0] @ outputs[1].T).argmax(axis=1) == np.arange(len(outputs[0]))).sum()]


PAIRS = Rows(POINTS, None)
CONTRAST = Task.from_function(info_nce).with_whole_batch().with_metrics(Metric("hits", hits, lambda total: total[0]))


@cache
def towers_alone(**options):
    return trained(1, towers, CONTRAST, PAIRS, **options)


@pytest.mark.thorough(except_for=["4-options1"])
@pytest.mark.parametrize(("ranks", "options"), MESHES)
def test_a_loss_of_the_whole_batch_is_that_of_one_rank(ranks, options):
    assert_same(trained(ranks, towers, CONTRAST, PAIRS, **options), towers_alone())


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "options"), REPRODUCIBLE)
def test_a_reproducible_loss_of_the_whole_batch_has_the_same_bits(ranks, options):
    found = trained(ranks, towers, CONTRAST, PAIRS, reproducible=True, **options)
    assert_same(found, towers_alone(reproducible=True), 0)
    assert_same(found, towers_alone())


@thorough
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_a_loss_of_the_whole_batch_in_half_precision(precision):
    task = Task.from_function(lambda outputs, targets: info_nce(outputs, targets) / 20).with_whole_batch()
    with np.errstate(over="ignore", invalid="ignore"):
        found = trained(3, towers, task, PAIRS, steps=2, precision=precision, microbatches=2)
    assert_same(found, trained(1, towers, task, PAIRS, steps=2), 2e-2)


@thorough
def test_the_forward_before_the_loss_moves_no_running_statistics():
    def network():
        return nn.Sequential(nn.Linear(6, 6), nn.SyncBatchNorm(6), nn.Linear(6, 3))

    run = partial(trained, 3, network, samples=DATA["plain"], steps=2, microbatches=2)
    assert_same(run(task=CLASSES.with_whole_batch()), run(task=CLASSES))


def test_an_evaluation_takes_batches_as_large_as_the_global_batch():
    _, evaluation, _, outputs = towers_alone()
    batches = [[one[start : start + BATCH] for one in outputs] for start in (0, BATCH)]
    own = np.concatenate([info_nce(batch, None) for batch in batches]).mean()
    assert evaluation.loss - sum(evaluation.terms.values()) == pytest.approx(own, 1e-5)
    assert evaluation.metrics["hits"] == sum(hits(batch, None)[0] for batch in batches)


def test_the_gradient_of_a_whole_batch_is_that_of_its_mean_loss():
    def program(world):
        own = slice(*[0, 4, 4, 11][world.rank : world.rank + 2])
        stream = Stream(lambda step: (POINTS[own], None), 1, held_out=(POINTS, None))
        model = nn.Sequential(mix=nn.Linear(6, 6), halves=Halves())
        with Trainer(world, model, CONTRAST, stream, lr=0.1, microbatches=2) as trainer:
            return dict(trainer.weights()), trainer.step().loss, trainer.gradients()["mix.weight"]

    weights, loss, gradient = virtual.run(program, 3).results[1]

    def mean_loss(weight):
        y = POINTS[:11] @ weight + weights["mix.bias"]
        return info_nce((y[:, :3], y[:, 3:]), None).mean()

    expected = mpitrain.value_and_grad(mean_loss)(weights["mix.weight"])
    assert loss == pytest.approx(expected[0], 1e-5)
    np.testing.assert_allclose(gradient, expected[1], atol=1e-5)


def centred(output, targets, scale):
    """Draw each output to the mean of its batch."""
    apart = output - output.mean(axis=0) if len(output) else output
    return Scored(float((apart**2).sum()), 0.0, 2 * scale * apart)


@pytest.mark.parametrize("data", ["plain", "ignored"])
def test_a_loss_with_its_own_gradient_can_see_the_whole_batch(data):
    run = partial(trained, network=perceptron, task=Task(centred).with_whole_batch(), samples=DATA[data])
    assert_same(run(3), run(1))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "options"),
    [(1, {}), (3, {"global_batch": 3, "precision": "bf16"}), (4, {"global_batch": 2, "mesh": "pipeline=2"})],
)
def test_a_function_that_couples_samples_without_saying_so_is_refused(ranks, options):
    with pytest.raises(UsageError, match=r"the loss info_nce couples samples: .* task.with_whole_batch\(\)"):
        trained(ranks, towers, Task.from_function(info_nce), PAIRS, steps=1, **options)


def test_coupling_through_the_targets_alone_is_noticed():
    task = Task.from_function(lambda y, t: cross_entropy(y, t) / (t == t[:, None]).sum(axis=1))
    with pytest.raises(UsageError, match="couples samples"):
        trained(2, perceptron, task, DATA["plain"], steps=1)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"strategy": "local"}, "expected sync with a loss of the whole batch"),
        ({"mesh": "sequence=2"}, "expected a mesh without sequence with a loss of the whole batch"),
    ],
)
def test_what_cannot_see_the_whole_batch_is_refused(options, words):
    with pytest.raises(UsageError, match=words):
        trained(2, towers, CONTRAST, PAIRS, **options)


# Devices


class Static(nn.Module):
    static = True

    def __init__(self):
        self.linear = nn.Linear(6, 3)

    def __call__(self, x):
        y = self.linear(x)
        self.add_loss("size", (y * y).sum(axis=1))
        return y


@pytest.mark.kernels
@pytest.mark.parametrize(
    ("network", "task", "samples", "options"),
    [
        (perceptron, Task.from_function(cross_entropy, accuracy), DATA["padded"], {}),
        (Heads, Task.from_function(of_heads), Rows(POINTS, {"label": LABELS, "size": POINTS[:, 0]}), {}),
        (
            lambda: nn.Sequential(nn.Linear(6, 6), Halves()),
            Task.from_function(info_nce).with_whole_batch(),
            PAIRS,
            {"microbatches": 2},
        ),
        (Static, CLASSES, DATA["plain"], {"graphs": True}),
    ],
)
def test_a_device_gives_the_results_of_the_host(network, task, samples, options):
    device = find("emulated")
    with (
        reach_devices(SoloWorld(), device) as world,
        Trainer(world, network(), task, samples, lr=0.1, global_batch=BATCH, epochs=2, device=device, **options) as one,
    ):
        found = [one.step() for _ in range(6)], one.evaluate(), dict(one.weights())
    assert_same(found, trained(1, network, task, samples, steps=6), 1e-4)
