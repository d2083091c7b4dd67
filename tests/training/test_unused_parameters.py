"""A parameter for which no rank has a gradient in a step is not updated, as in PyTorch."""

from functools import partial

import numpy as np
import pytest
from traffic import on_nodes

from mpitrain import Learner, StepTrainer, Trainer, fit, nn, optim, virtual
from mpitrain.data import Features, Stream
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS, Task

X = np.random.default_rng(0).standard_normal((24, 4)).astype(np.float32)
SAMPLES = Features("points", None, X, X[:, :2], X, X[:, :2])
ADAMW = partial(optim.AdamW, weight_decay=0.5)


class WithSpare(nn.Module):
    static = True

    def __init__(self):
        self.first, self.spare, self.last = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 4)

    def __call__(self, x):
        return self.last(np.tanh(self.first(x)))


class Shrinking(optim.Optimiser):
    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * (gradients + self.values)


WAYS = {
    "plain": (1, {}),
    "shards": (3, {"shard": "parameters", "precision": "bf16"}),
    "microbatches": (2, {"microbatches": 2, "recompute": True}),
    "replays": (2, {"graphs": True}),
    "reproducible": (3, {"reproducible": True}),
    "pipeline": (2, {"mesh": "pipeline=2", "microbatches": 2}),
    "tensor": (2, {"mesh": "tensor=2"}),
    "hybrid": (4, {"mesh": "data=2,shard=2"}),
    "shared": (2, {"weights": "shared"}),
    "groups": (1, {"groups": [optim.ParameterGroup("body.spare.bias", lr_scale=2)], "freeze": "body.first.bias"}),
    "sign": (2, {"compress": "sign"}),
    **{name: (2, {"strategy": name}) for name in ("local(every=2)", "diloco(every=2)", "dpsgd", "server", "median")},
    **{
        kind.__name__: (2, {"optimiser": partial(kind, weight_decay=0.5), "shard": "optimiser"})
        for kind in (optim.SGD, optim.Lion, optim.Adagrad, optim.LAMB, optim.LARS, optim.Muon, optim.LBFGS)
    },
    "custom": (1, {"optimiser": Shrinking}),
}


@pytest.mark.thorough(except_for=["plain"], one_in=3)
@pytest.mark.parametrize("way", WAYS)
def test_a_layer_that_is_never_called_keeps_its_weights(way):
    ranks, options = WAYS[way]

    def program(world):
        model = nn.Sequential(body=WithSpare(), up=nn.Linear(4, 4), bend=nn.Tanh(), head=nn.Linear(4, 2))
        trainer = Trainer(
            world, model, NUMBERS, SAMPLES, **{"optimiser": ADAMW} | options, lr=0.05, global_batch=8, epochs=2
        )
        before = dict(trainer.weights())
        fit(trainer, progress="none")
        return {name for name, array in trainer.weights() if np.array_equal(array, before[name])} - trainer.frozen

    assert on_nodes(program, ranks, 2 if way == "hybrid" else ranks).results[0] == {
        "body.spare.weight",
        "body.spare.bias",
    }


class Routed(nn.Module):
    """It adds `rare` to the rows whose first input is positive, and reads that only if there are any."""

    def __init__(self):
        self.always, self.rare = nn.Weight(np.ones(2)), nn.Weight(np.ones(2))

    def __call__(self, x):
        y = x * self.always
        return y + (x[:, :1] > 0) * self.rare if (x[:, 0] > 0).any() else y


def batch_of(step):
    """Return 6 rows, of which one is routed in steps 1, 4 and 5."""
    x = -np.abs(X[step : step + 6, :2]).astype(np.float64)
    x[step % 6] *= -1 if step in (1, 4, 5) else 1
    return x, np.zeros((6, 2))


def like_pytorch(steps):
    """Return the weights of `Routed` after AdamW's steps, with a count and moments for each parameter."""
    found = {name: [np.ones(2), 0, 0.0, 0.0] for name in ("always", "rare")}
    for x, _ in map(batch_of, range(steps)):
        routed = x[:, :1] > 0
        dy = 2 * (x * found["always"][0] + routed * found["rare"][0]) / len(x)
        for name, gradient in [("always", (dy * x).sum(axis=0)), ("rare", (dy * routed).sum(axis=0))][
            : 1 + routed.any()
        ]:
            value, count, mean, square = found[name]
            count, mean, square = count + 1, 0.9 * mean + 0.1 * gradient, 0.999 * square + 0.001 * gradient**2
            move = mean / (1 - 0.9**count) / (np.sqrt(square / (1 - 0.999**count)) + 1e-8)
            found[name] = [value * (1 - 0.1 * 0.5) - 0.1 * move, count, mean, square]
    return {name: one[0] for name, one in found.items()}


def squares(outputs, targets):
    return ((outputs - targets) ** 2).sum(axis=1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "options"), [(1, {}), (3, {"microbatches": 2}), (3, {"shard": "gradients"}), (2, "own_step")], ids=str
)
def test_a_parameter_that_some_steps_and_ranks_use_learns_as_in_pytorch_also_across_a_resume(tmp_path, ranks, options):
    def program(world, steps):
        stream = Stream(lambda step: tuple(one[world.rank :: ranks] for one in batch_of(step)), 7, example=X[:, :2])
        if options == "own_step":
            net = Learner(Routed(), ADAMW, lr=0.1)

            def step(batch):
                net.learn(lambda: squares(net(batch.inputs), batch.targets))

            trainer = StepTrainer(world, {"net": net}, step, stream, steps=steps)
        else:
            trainer = Trainer(
                world, Routed(), Task.from_function(squares), stream, ADAMW, lr=0.1, steps=steps, **options
            )
        fit(trainer, tmp_path, progress="none")
        return {name.removeprefix("net."): array for name, array in trainer.weights()}

    for steps in (3, 7):
        found = virtual.run(partial(program, steps=steps), ranks).results[-1]
        for name, expected in like_pytorch(steps).items():
            np.testing.assert_allclose(found[name], expected, atol=1e-5)


class TwoOutputs(nn.Module):
    def __init__(self):
        self.read, self.unread, self.silent = nn.Linear(4, 2), nn.Linear(4, 2), nn.Linear(4, 2)

    def __call__(self, x):
        return self.read(x) + 0 * self.silent(x), self.unread(x)


@pytest.mark.parametrize(("ranks", "is_whole"), [(1, False), (4, False), (4, True)])
def test_an_output_that_the_loss_does_not_read_has_no_gradient_but_one_of_zero_decays(ranks, is_whole):
    task = Task.from_function(lambda outputs, targets: squares(outputs[0], targets))
    task = task.with_whole_batch() if is_whole else task

    def program(world):
        trainer = Trainer(world, TwoOutputs(), task, SAMPLES, ADAMW, lr=0.1, global_batch=3)
        before = dict(trainer.weights())
        trainer.step()
        return before, dict(trainer.weights())

    before, after = virtual.run(program, ranks).results[0]
    assert np.array_equal(after["unread.weight"], before["unread.weight"])
    np.testing.assert_allclose(after["silent.weight"], 0.95 * before["silent.weight"], rtol=1e-6)


@pytest.mark.parametrize("mesh", [None, "pipeline=2"])
@pytest.mark.parametrize("ties", [{"body.spare.weight": "up.weight"}, {"wide.weight": "body.spare.weight"}], ids=str)
def test_a_tied_parameter_learns_if_any_of_its_layers_is_called(ties, mesh):
    def program(world):
        model = nn.Sequential(ties, up=nn.Linear(4, 4), body=WithSpare(), wide=nn.Linear(4, 4), head=nn.Linear(4, 2))
        trainer = Trainer(world, model, NUMBERS, SAMPLES, optim.Adam, lr=0.1, global_batch=8, mesh=mesh)
        before = dict(trainer.weights())
        trainer.step()
        return {name for name, array in trainer.weights() if np.array_equal(array, before[name])}

    assert virtual.run(program, 2).results[0] == {"body.spare.bias"}


class Borrowing(nn.Module):
    """It reads a weight that the module which has it does not use."""

    def __init__(self):
        self.block, self.head = nn.Residual(WithSpare()), nn.Linear(4, 2)

    def __call__(self, x):
        return self.head(self.block(x) @ self.block.layers["body"].spare.values["weight"])


@pytest.mark.parametrize("recompute", [False, True])
def test_a_parameter_learns_if_only_an_outer_module_reads_it(recompute):
    trainer = Trainer(SoloWorld(), Borrowing(), NUMBERS, SAMPLES, ADAMW, lr=0.1, global_batch=8, recompute=recompute)
    before = dict(trainer.weights())
    trainer.step()
    unchanged = [name for name, array in trainer.weights() if np.array_equal(array, before[name])]
    assert len(unchanged) == 1 and unchanged[0].endswith("spare.bias")
