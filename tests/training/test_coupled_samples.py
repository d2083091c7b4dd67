"""Code that couples samples is refused wherever the batch is cut. Other code trains as if nobody had tried it."""

import itertools
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, nn, parallel, virtual
from mpitrain.data import Features, Graph, Stream
from mpitrain.models import CLASSES, NUMBERS, Task
from mpitrain.training.checks import coupling_probes

POINTS = np.random.default_rng(0).standard_normal((48, 4)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("points", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])


def centred(x):
    return x - x.sum(axis=0) / max(1, len(x))


class Between(nn.Module):
    """Any `code(self, hidden)` between two layers."""

    def __init__(self, code, **attributes):
        self.code, self.up, self.head = code, nn.Linear(4, 8), nn.Linear(8, 2)
        vars(self).update(attributes)

    def __call__(self, x):
        return self.head(self.code(self, np.tanh(self.up(x))))


class Centring(nn.Layer):
    def forward(self, x, call):
        return centred(x), None

    def backward_input(self, context, dy):
        return centred(dy)


def trained(ranks, build, task=CLASSES, samples=SAMPLES, steps=1, **options):
    """Return each rank's weights, or the text of its refusal. `build` takes the world."""

    def program(world):
        given = {"lr": 0.1, "global_batch": 8, "epochs": 9} if not isinstance(samples, Stream) else {"lr": 0.1}
        trainer = Trainer(world, build(world), task, samples, **given | options)
        try:
            for _ in range(steps):
                trainer.step()
        except UsageError as error:
            return str(error)
        return np.concatenate([weight.ravel() for _, weight in trainer.weights()])

    return virtual.run(program, ranks).results


def are_refused(results, words="couples samples"):
    return all(isinstance(one, str) and words in one for one in results)


def are_trained(results):
    return all(isinstance(one, np.ndarray) for one in results)


def running(self, x, lag=False):
    before = self.mean
    if self.training and len(x):
        self.mean = 0.9 * self.mean + 0.1 * nn.stop_gradient(x).mean(axis=0)
    return x - (before if lag else self.mean)


def standardised(self, x):
    running(self, x)
    return centred(x) if self.training else x - self.mean


def penalised(self, x):
    self.add_loss("spread", (centred(x) ** 2).sum(axis=1))
    return x


def sometimes_penalised(self, x):
    for column in x.T[:3]:
        if (column > 0.5).any():
            self.add_loss("large", np.maximum(column - 0.5, 0))
    return x


def attributes():
    return {"mean": np.zeros(8, np.float32), "generator": np.random.default_rng(1)}


COUPLED = {
    "a mean": lambda self, x: centred(x),
    "a constant mean": lambda self, x: x + nn.stop_gradient(centred(x)) / 10,
    "a maximum": lambda self, x: x / abs(x).max() if len(x) else x,
    "a deviation": lambda self, x: x / x.std(axis=0) if self.training and len(x) else x,
    "a neighbour": lambda self, x: x * np.roll(x, 1, axis=0),
    "the size": lambda self, x: x / max(1, len(x)),
    "a term": penalised,
    "beside a running mean": standardised,
    "beside noise": lambda self, x: centred(x) + np.random.normal(size=x.shape).astype(np.float32),
    "beside our noise": lambda self, x: centred(x) + self.random.normal(x.shape),
}
HEALTHY = {
    "our noise": lambda self, x: x + self.random.normal(x.shape),
    "shared noise": lambda self, x: x + self.random.shared().normal(size=x.shape).astype(np.float32),
    "global noise": lambda self, x: x + np.random.normal(size=x.shape).astype(np.float32),
    "a generator": lambda self, x: x + self.generator.random(x.shape, np.float32),
    "unseeded noise": lambda self, x: x + np.random.default_rng().random(x.shape, np.float32) * self.training,
    "a running mean": running,
    "an earlier mean": partial(running, lag=True),
    "a term of some samples": sometimes_penalised,
    "a choice": lambda self, x: np.where(x == x.max(axis=1, keepdims=True), x, 0),
    "no batch of one": lambda self, x: x * np.squeeze(x).sum(axis=1, keepdims=True) if self.training else x,
}
CUTS = [
    (2, {}),
    (8, {}),
    (1, {"microbatches": 2}),
    (1, {"microbatches": 8}),
    (1, {"reproducible": True}),
    (3, {"precision": "bf16"}),
    (5, {"global_batch": 3}),
    (2, {"shard": "parameters"}),
    (2, {"strategy": "median"}),
    (2, {"strategy": "local", "microbatches": 2}),
    (2, {"optimiser": "lbfgs"}),
    (2, {"recompute": True, "balance": True}),
]


@pytest.mark.thorough(except_for=["a mean", "the size", "a term", "beside noise"])
@pytest.mark.parametrize("name", COUPLED)
def test_a_module_that_couples_samples_is_refused_on_all_ranks_and_trains_on_one(name):
    def build(world):
        return Between(COUPLED[name], **attributes())

    assert are_refused(trained(2, build), "Between couples samples") and are_trained(trained(1, build))


@pytest.mark.parametrize("name", HEALTHY)
def test_random_numbers_and_running_means_are_no_coupling(name):
    assert are_trained(trained(2, lambda world: Between(HEALTHY[name], **attributes())))


@pytest.mark.thorough(except_for=["1-options3"])
@pytest.mark.parametrize(("ranks", "options"), CUTS)
def test_any_cut_of_the_batch_counts(ranks, options):
    def healthy(world):
        layers = {"norm": nn.BatchNorm(8), "drop": nn.Dropout(0.5), "mix": nn.MixtureOfExperts(8, 8, 4)}
        if options.get("optimiser") or options.get("reproducible"):
            layers["mix"] = nn.Identity()
        return Between(lambda self, x: self.mix(self.drop(self.norm(x))[:, None])[:, 0], **layers)

    assert are_refused(trained(ranks, lambda world: Between(COUPLED["a mean"]), **options))
    assert are_trained(trained(ranks, healthy, steps=11, **options))


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "mesh"), [(4, "data=2,pipeline=2"), (2, "tensor=2"), (4, "data=2,shard=2")])
def test_a_custom_layer_in_any_stage_is_refused_on_all_ranks(ranks, mesh):
    def build(layer, world):
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), layer(), nn.Linear(8, 2))

    class Passing(nn.Identity):
        pass

    assert are_refused(trained(ranks, partial(build, Centring), mesh=mesh), "Centring couples samples")
    assert are_trained(trained(ranks, partial(build, Passing), mesh=mesh))


def test_a_coupling_behind_weights_that_begin_as_zeros_is_found_later():
    def build(world):
        return Between(lambda self, x: x + self.gate * centred(x), gate=nn.Weight(np.zeros(8)))

    assert are_refused(trained(2, build, steps=11))


def test_a_stream_without_held_out_samples_is_tried_on_its_batch():
    def program(world):
        own = slice(3 * world.rank, 3 * world.rank + 3)
        stream = Stream(lambda step: (POINTS[own], LABELS[own]), 2, example=POINTS[:1])
        with pytest.raises(UsageError, match="couples samples"):
            Trainer(world, Between(COUPLED["a mean"]), CLASSES, stream, lr=0.1).step()

    virtual.run(program, 2)


def test_the_remedies_work():
    def summing(world):
        def code(self, x):
            count = parallel.allreduce(world, np.full(1, len(x), np.float32))
            return x - parallel.allreduce(world, x.sum(axis=0)) / count

        return Between(code)

    class Local(Between):
        local_batch = True

    np.testing.assert_allclose(trained(3, summing, steps=3)[0], trained(1, summing, steps=3)[0], atol=1e-5)
    assert are_trained(trained(1, summing, microbatches=2))
    assert are_trained(trained(2, lambda world: Local(COUPLED["a mean"])))
    assert are_trained(trained(2, lambda world: Between(COUPLED["a mean"]), strategy="local"))


def test_a_layer_that_sums_by_its_call_is_not_refused():
    class Summing(Centring):
        def forward(self, x, call):
            total = x.sum(axis=0)
            return x - (total if call.reduce is None else call.reduce(total)) / 8, None

    assert are_trained(trained(2, lambda world: nn.Sequential(nn.Linear(4, 2), Summing())))


def test_dropout_on_rows_of_unknown_samples_is_refused_only_in_a_reproducible_run():
    def build(world):
        return Between(lambda self, x: self.drop(x.T).T, drop=nn.Dropout(0.5))

    options = {"reproducible": True, "reproducible_parts": 2}
    assert are_refused(trained(2, build, **options), "cannot tell the sample of each row")
    with pytest.warns(UserWarning, match="cannot tell the sample of each row"):
        assert are_trained(trained(2, build))
    assert are_trained(trained(2, lambda _: Between(lambda self, x: self.drop(x), drop=nn.Dropout(0.5)), **options))


CALLS = 0


def test_a_trial_leaves_no_trace(monkeypatch):
    def loss(output, targets, scale):
        global CALLS
        CALLS += 1
        error = output - np.random.normal(size=output.shape).astype(output.dtype) / CALLS
        return nn.Scored(float((error**2).sum()), 0.0, 2 * scale * error)

    def code(self, x):
        self.seen.append(len(x))
        return self.norm(running(self, x) + self.generator.random(x.shape, np.float32))

    def outcome():
        global CALLS
        CALLS = 0
        np.random.seed(0)
        model = Between(code, seen=[], norm=nn.BatchNorm(8), **attributes())
        (weights,) = trained(1, lambda world: model, Task(loss), steps=12, microbatches=2)
        return weights.tobytes(), model.mean.tobytes(), model.seen, CALLS, np.random.random()

    tried = outcome()
    monkeypatch.setattr(coupling_probes, "DUE", (-1,))
    assert tried == outcome()


def test_a_loss_that_counts_by_an_iterator_is_called_once_for_each_microbatch():
    def loss(output, targets, scale):
        next(calls)
        return nn.Scored(float((output**2).sum()), 0.0, 2 * scale * output)

    calls = itertools.count()
    assert are_trained(trained(1, lambda world: nn.Linear(4, 2), Task(loss), microbatches=2)) and next(calls) == 2


def spread(output, targets, scale):
    return nn.Scored(float((centred(output) ** 2).sum()), 0.0, 2 * scale * centred(output))


class CountedSpread:
    calls = 0

    def __call__(self, output, targets, scale):
        self.calls += 1
        return spread(output, targets, scale)


def mean_of_squares(output, targets, scale):
    return nn.Scored(float((output**2).sum()) / max(1, len(output)), 0.0, 2 * scale * output)


@pytest.mark.parametrize("loss", [spread, CountedSpread(), mean_of_squares], ids=["function", "object", "mean"])
def test_a_loss_with_its_own_gradient_is_refused_where_its_batch_is_cut(loss):
    def local(*arguments):
        return loss(*arguments)

    local.local_batch = True
    run = partial(trained, build=lambda world: nn.Linear(4, 2))
    assert are_refused(run(3, task=Task(loss)), "task.with_whole_batch()")
    assert are_refused(run(1, task=Task(loss), microbatches=8))
    assert are_trained(run(1, task=Task(loss)) + run(2, task=Task(local)) + run(2, task=Task(loss).with_whole_batch()))


def test_a_loss_that_communicates_is_not_refused():
    def program(world):
        def loss(output, targets, scale):
            apart = output - world.allreduce(output.sum(axis=0)) / world.allreduce(np.array([len(output)]))[0]
            return nn.Scored(float((apart**2).sum()), 0.0, (2 * scale * apart).astype(output.dtype))

        return Trainer(world, nn.Linear(4, 2), Task(loss), SAMPLES, lr=0.1, global_batch=8).step().loss

    assert virtual.run(program, 3).results == pytest.approx(virtual.run(program, 1).results * 3)


def learnt(ranks, loss, *arguments, global_batch=8):
    """Return each rank's loss in a `StepTrainer`, or the text of its refusal."""

    def program(world):
        learner = Learner(
            nn.Sequential(nn.Linear(4, 4), nn.BatchNorm(4), nn.Dropout(0.3), nn.Linear(4, 2)), "sgd", lr=0.1
        )

        def step(batch):
            learner.learn(partial(loss, world, learner.network), batch, batch.inputs, *arguments)

        try:
            return StepTrainer(world, {"net": learner}, step, SAMPLES, global_batch=global_batch).step().loss
        except UsageError as error:
            return str(error)

    return virtual.run(program, ranks).results


@pytest.mark.thorough(except_for=["2"])
@pytest.mark.parametrize("ranks", [2, 8])
def test_a_loss_of_a_step_trainer_must_take_each_sample_alone_or_gather_them(ranks):
    def coupled(world, net, batch, x):
        return (centred(net(x)) ** 2).sum(axis=1)

    def gathering(world, net, batch, x):
        return ((net(x) - parallel.allgather(world, net(x)).mean(axis=0)) ** 2).sum(axis=1)

    def weighted(world, net, batch, x, table):
        return (net(x) ** 2).sum(axis=1) * np.take_along_axis(table, batch.targets % len(table), 0)

    assert are_refused(learnt(ranks, coupled), "net.learn: the loss coupled")
    assert learnt(ranks, gathering)[0] == pytest.approx(learnt(1, gathering)[0], 1e-4)
    table = np.arange(1.0, 4, dtype=np.float32)  # as long as a rank's share
    assert isinstance(learnt(ranks, weighted, table, global_batch=3 * ranks)[0], float)
    coupled.local_batch = True
    assert isinstance(learnt(ranks, coupled)[0], float)


class OnNodes(nn.Module):
    def __init__(self, code):
        self.code, self.linear = code, nn.Linear(4, 1)

    def __call__(self, graph):
        return self.code(self.linear(graph.nodes)[:, 0])


@pytest.mark.thorough(except_for=["model"])
@pytest.mark.parametrize("coupled", ["", "model", "loss"])
def test_graphs_are_cut_graph_by_graph(coupled):
    def graph(at):
        nodes = POINTS[at : at + 2 + at % 3]
        return Graph(nodes, [[0], [1]]), {"charge": nodes[:, 0]}

    def loss(output, targets):
        return {"charge": ((centred if coupled == "loss" else np.sin)(output) - targets["charge"]) ** 2}

    samples = mpitrain.data.from_dataset([graph(at) for at in range(40)])
    run = partial(trained, build=lambda _: OnNodes(centred if coupled == "model" else np.sin), samples=samples)
    assert (are_refused if coupled else are_trained)(run(3, task=Task.from_function(loss)))
    assert are_trained(run(1, task=Task.from_function(loss)))


@pytest.mark.thorough
def test_fields_in_slabs_are_tried_too(tmp_path):
    class Field(nn.Module):
        def __init__(self, code):
            self.code, self.norm, self.mix = code, nn.BatchNorm(2), nn.Conv2d(2, 2, 3, padding=1)

        def __call__(self, x):
            return self.code(self.norm(self.mix(x)))

    fields = np.random.default_rng(0).standard_normal((24, 6, 4, 2)).astype(np.float32)
    np.savez(tmp_path / "fields.npz", x=fields, y=fields)
    samples = mpitrain.data.load(tmp_path / "fields.npz")
    run = partial(trained, 4, task=NUMBERS, samples=samples, mesh="data=2,space=2")
    assert are_refused(run(lambda _: Field(centred))) and are_trained(run(lambda _: Field(np.sin)))
