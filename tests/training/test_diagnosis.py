"""Faults that are planted in data, in code and in the learning rate must be named by the error of their step."""

import cProfile
import inspect
import math
import random
import re
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Diverged, Learner, StepTrainer, Trainer, data, models, nn, optim, virtual
from mpitrain.data import Batch
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel.mesh import sides_of

COUNT, ROWS, WIDTH = 23, 6, 4
ADVICE = "smaller learning rate"


@pytest.fixture(autouse=True, params=["cpu", pytest.param("emulated", marks=pytest.mark.thorough)])
def device(request, monkeypatch):
    """Puts the trainers of this file on a device. There no arithmetic reports what it makes."""
    device = find(request.param)

    def trainer(kind, world, *arguments, **options):
        return kind(reach_devices(world, device), *arguments, device=device, **options)

    if request.param != "cpu":
        for kind in (Trainer, StepTrainer):
            monkeypatch.setitem(globals(), kind.__name__, partial(trainer, kind))
    return device


class Fields:
    """Sequences of positive numbers; the last `5` are held out."""

    count, test_count = COUNT, 5

    def __init__(self):
        self.x = np.random.default_rng(0).uniform(0.5, 1.5, (COUNT + 5, ROWS, WIDTH)).astype(np.float32)
        self.y = self.x[..., :2] - 1

    def batch(self, indices):
        return Batch(self.x[:COUNT][indices], self.y[:COUNT][indices])

    def test_batch(self, indices):
        return Batch(self.x[COUNT:][indices], self.y[COUNT:][indices])


def line_of(owner, words):
    lines, first = inspect.getsourcelines(owner)
    return f"test_diagnosis.py:{first + next(at for at, line in enumerate(lines) if words in line)}"


class Gate(nn.Module):
    """Fails where a channel has a mark. On the way it makes NaN and inf that do no harm."""

    positionwise = True

    def __call__(self, x):
        marks = nn.stop_gradient(x)
        harmless = np.where(marks > 9, np.log(marks - 9), 0) + np.exp(np.where(marks > 9, 0, -np.inf))
        root = np.sqrt(x[..., :1] + 5)
        return x + 0.01 * (harmless + root + 1 / (x[..., 1:2] + 6))


class Logarithm(nn.Layer):
    positionwise = True

    def forward(self, x, call):
        return x + 0.01 * np.log(x[..., 2:3] + 7), x

    def backward_input(self, x, dy):
        return dy + np.sqrt(np.where(x[..., 3:] < -7, -1, 0)).astype(dy.dtype)


class Block(nn.Module):
    positionwise = True

    def __init__(self):
        self.gate, self.log, self.mix = Gate(), Logarithm(), nn.Linear(WIDTH, WIDTH)

    def __call__(self, x):
        return self.mix(self.log(self.gate(x)))


class Shift(nn.Module):
    """Has a weight before the block, and passes the marks on exactly."""

    positionwise = True

    def __init__(self):
        self.shift = nn.Weight(np.zeros(WIDTH))

    def __call__(self, x):
        return x + self.shift * (nn.stop_gradient(x) > 0)


def model(attends=False):
    pair = {"up": nn.Linear(WIDTH, 64), "relu": nn.ReLU(), "down": nn.Linear(64, WIDTH)}
    return nn.Sequential(
        shift=Shift(),
        block=Block(),
        attend=nn.Attention(WIDTH, 2) if attends else nn.Identity(),
        **pair,
        head=nn.Linear(WIDTH, 2),
    )


def named(kind, where, owner, code):
    return f"{kind} first in the {where}, at {line_of(owner, code)} ({code}), from {{sample}}"


FAULTS = {
    "input": ("x", 2, np.nan, "NaN first in the data: {sample}, column 2 of its inputs"),
    "target": ("y", 1, np.inf, "inf first in the data: {sample}, column 1 of its targets"),
    "fill value": ("x", 3, 9.97e36, ": {sample}, column 3 of its inputs"),
    "forward": ("x", 0, -6, named("NaN", "forward of block.gate", Gate, "np.sqrt")),
    "operator": ("x", 1, -6, named("inf", "forward of block.gate", Gate, "1 / (x[..., 1:2] + 6)")),
    "backward": ("x", 0, -5, named("inf", "backward of block.gate", Gate, "np.sqrt")),
    "layer": ("x", 2, -8, named("NaN", "forward of block.log", Logarithm, "np.log")),
    "its backward": ("x", 3, -8, named("NaN", "backward of block.log", Logarithm, "np.sqrt")),
    "divergence": None,
}

MESHES = [
    "data=1", "data=2", "data=3", "data=5", "data=8", "pipeline=2", "data=2,pipeline=3", "tensor=2", "data=2,tensor=2",
    "pipeline=2,tensor=2", "sequence=2", "data=2,sequence=3", "space=2", "data=2,space=3", "shard=2", "data=2,shard=2",
]  # fmt: skip


def error_of(folder, fields, mesh="data=1", network=model, *given, **options):
    def program(world):
        settings = {"lr": 1e-4, "global_batch": 11, "mesh": mesh} | options
        with np.errstate(all="ignore"):
            mpitrain.fit(Trainer(world, network(), models.NUMBERS, fields, *given, **settings), folder, progress="none")

    with pytest.raises(Diverged) as caught:
        virtual.run(program, math.prod(sides_of(mesh).values()))
    return str(caught.value)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("seed", [f"seed{number}" for number in range(45)])
def test_planted_faults_are_named_on_random_meshes(tmp_path, seed, device):
    draw, name = random.Random(seed), list(FAULTS)[int(seed[4:]) % len(FAULTS)]
    mesh, fields = draw.choice(MESHES), Fields()
    network = partial(model, "space" not in mesh)
    options = {"microbatches": draw.choice([1, 2, 3]), "recompute": draw.random() < 0.3, "epochs": 2}
    if "pipeline" in mesh:
        options["pipeline"] = draw.choice(["1f1b", "gpipe", "zero_bubble"])
    elif set(sides_of(mesh)) == {"data"}:
        options |= draw.choice([{"shard": "parameters"}, {"strategy": "local(every=2)"}, {"reproducible": True}])
        options["reproducible"] = "reproducible" in options and device.name == "cpu"
    if name == "divergence":
        text = error_of(tmp_path, fields, mesh, network, lr=1e9, **options)
        assert f"{ADVICE} (lr=)" in text and "--" not in text, (mesh, options, text)
        return
    array, column, value, expected = FAULTS[name]
    accepted = [expected]
    if name == "fill value" and "sequence" in mesh and device.name != "cpu":
        accepted.append("from {sample}")  # the first overflow may be on a rank that has other positions
    sample = draw.randrange(1, COUNT + 5 * ("backward" not in name and name != "fill value"))
    getattr(fields, array)[sample + (sample == COUNT), draw.randrange(ROWS), column] = value
    sample = f"sample {sample}" if sample < COUNT else f"held-out sample {sample - COUNT or 1}"
    text = error_of(tmp_path, fields, mesh, network, **options)
    patterns = (rf"{re.escape(one.format(sample=sample))}(;|$)" for one in accepted)
    assert any(re.search(pattern, text) for pattern in patterns), (mesh, options, text)
    assert ADVICE not in text


@pytest.mark.thorough(except_for=["cpu-3"])
@pytest.mark.parametrize("ranks", [3, 5])
def test_the_rank_is_that_of_the_sample_though_batch_norm_spreads_its_nan(tmp_path, ranks):
    fields = Fields()
    last = data.epoch_order(COUNT, 0, 0)[10]
    fields.x[last, 0, 0] = -6

    def network():
        return nn.Sequential(block=Block(), norm=nn.SyncBatchNorm(WIDTH), head=nn.Linear(WIDTH, 2))

    text = error_of(tmp_path, fields, f"data={ranks}", network)
    assert (
        text.startswith(f"step 1, rank {ranks - 1}: NaN first in the forward of block.gate")
        and f"sample {last}" in text
    )


def test_a_data_set_is_not_asked_again_for_a_sample_that_was_nan_once():
    class Flaky(Fields):
        asked = 0

        def batch(self, indices):
            self.asked += trainer is not None
            found = super().batch(indices)
            return found._replace(inputs=found.inputs * (np.nan if self.asked == 2 else 1))

    trainer = None
    trainer = Trainer(SoloWorld(), model(), models.NUMBERS, fields := Flaky(), lr=1e-4, global_batch=11)
    with pytest.raises(Diverged, match=r"^step 2: NaN first in the data"), np.errstate(all="ignore"):
        trainer.step(), trainer.step()
    assert fields.asked == 2


def test_inputs_that_the_model_fills_in_are_not_blamed(tmp_path):
    class Filling(Block):
        def __call__(self, x):
            return super().__call__(np.where(np.isnan(x), 1, x))[..., :2]

    fields = Fields()
    fields.x[:, 1, 1], fields.x[7, 0, 0] = np.nan, -6
    assert "(np.sqrt), from sample 7" in error_of(tmp_path, fields, "data=1", Filling)


class Computing(nn.Module):
    def __init__(self, function):
        self.function, self.mix, self.head = function, nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 2)

    def __call__(self, x):
        return self.head(self.function(x, self.mix))


class InPlace(nn.Layer):
    def forward(self, x, call):
        return np.log(x, out=x), None

    def backward_input(self, context, dy):
        return dy


MASK = np.float32([0, 0, 0, -np.inf])
BESIDE_HARMLESS = {
    "mask": (1, -1, lambda x, mix: nn.softmax((mix(x) + MASK) + np.log(x)), r"\(np.log\), from sample 7"),
    "masked by where": (1, -1, lambda x, mix: nn.softmax(np.where(MASK == 0, mix(x), -np.inf) + np.log(x)), r"np.log"),
    "log of 0": (1, 0, lambda x, mix: nn.softmax(mix(x) + MASK) + np.log(x), r"inf first .* \(np.log\), from sample 7"),
    "filled after": (np.nan, -1, lambda x, mix: np.where(np.isnan(x), 0, np.log(x)), r"\(np.log\), from sample 7"),
    "filled after a power": (np.nan, -1, lambda x, mix: np.where(np.isnan(x), 0, x**0.5), r"forward .* from sample 7"),
    "filled after a quotient": (np.nan, 0, lambda x, mix: np.where(np.isnan(x), 0, 1 / x), r"forward .* from sample 7"),
    "spread, then filled": (
        1,
        np.nan,
        lambda x, mix: np.where(np.isnan(x), 0, np.tanh(x - x.mean(axis=1, keepdims=True))),
        "data: sample 7, column 2 ",
    ),
    "filled, not inf": (np.nan, np.inf, lambda x, mix: np.where(np.isnan(x), 0, x), "data: sample 7, column 2 "),
    "time stamps": (1.7e9, 200, lambda x, mix: np.exp(x * np.float32([1e-9, 1, 1, 1])), r"\(np.exp\), from sample 7"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [1, 3])
@pytest.mark.parametrize("name", BESIDE_HARMLESS)
def test_a_fault_is_found_beside_numbers_that_only_look_like_one(tmp_path, name, ranks):
    usual, value, function, expected = BESIDE_HARMLESS[name]
    fields = Fields()
    fields.x[:, 1, 0], fields.x[7, 3, 2] = usual, value
    text = error_of(tmp_path, fields, f"data={ranks}", partial(Computing, function))
    assert re.search(expected, text) and ADVICE not in text


@pytest.mark.thorough
def test_a_layer_that_writes_into_its_inputs_and_a_mask_on_another_stage_are_not_mistaken(tmp_path):
    fields = Fields()
    fields.x[7, 3, 2] = -1
    text = error_of(tmp_path / "a", fields, "data=2", lambda: nn.Sequential(log=InPlace(), head=nn.Linear(WIDTH, 2)))
    assert re.search(r"NaN first in the forward of log, .*, from sample 7", text)

    class Apply(nn.Module):
        def __init__(self, function):
            self.function = function

        def __call__(self, x):
            return self.function(x)

    def stages():
        last = Computing(lambda x, mix: np.log(nn.softmax(x) - 2))
        return nn.Sequential(first=nn.Sequential(nn.Linear(WIDTH, WIDTH), Apply(lambda x: x + MASK)), last=last)

    assert "NaN first in the forward of last" in error_of(tmp_path / "b", Fields(), "pipeline=2", stages)


@pytest.mark.thorough
def test_a_divergence_is_known_by_the_course_of_the_training(tmp_path):
    def squared(outputs, targets):
        return np.square(outputs - targets).sum(axis=(1, 2))

    def error(name, fields, function, *given, **options):
        task, network = models.Task.from_function(squared), Computing(function)
        trainer = Trainer(SoloWorld(), network, task, fields, *given, global_batch=11, epochs=30, **options)
        with pytest.raises(Diverged) as caught, np.errstate(all="ignore"):
            mpitrain.fit(trainer, tmp_path / name, eval_every=80, progress="none")
        return str(caught.value)

    stamped, far = Fields(), Fields()
    stamped.x[..., 0] *= 1.7e9
    assert ADVICE in error("stamps", stamped, lambda x, mix: mix(x * np.float32([1e-9, 1, 1, 1])), lr=10)
    assert ADVICE in error("jump", Fields(), lambda x, mix: np.exp(4 * abs(mix(x))), optim.Adam, lr=9)
    far.y, far.x[COUNT + 2, 0, 0] = far.y + 500, 200
    text = error("far", far, lambda x, mix: np.exp(x), optim.Adam, lr=1)
    assert "(np.exp), from held-out sample 2" in text and ADVICE not in text


def test_a_loss_an_optimiser_and_initial_weights_are_named(tmp_path):
    def loss(outputs, targets):
        return np.log(outputs - 99).sum(axis=-1)

    class Careless(optim.SGD):
        def step(self, gradients, lr, scale=1.0, copy=None):
            self.values[0] = np.nan

    trainer = Trainer(SoloWorld(), model(), models.Task.from_function(loss), Fields(), lr=0.1, global_batch=11)
    with pytest.raises(Diverged, match=rf"^step 1: NaN first in the loss, at {line_of(loss, 'log')} \(np.log\)$"):
        mpitrain.fit(trainer, tmp_path / "loss", progress="none")
    text = error_of(tmp_path / "update", Fields(), "data=1", model, Careless)
    assert text.startswith("step 2: NaN first in head.weight, after the update of step 1, whose gradients were finite")
    weights = dict(Trainer(SoloWorld(), model(), models.NUMBERS, Fields(), lr=0.1, global_batch=1).weights())
    weights["up.bias"][3] = np.nan
    assert "NaN first in up.bias, with which the run began" in error_of(tmp_path / "a", Fields(), initial=weights)
    assert "since up.bias is not finite" in error_of(tmp_path / "b", Fields(), initial=weights, freeze=["up"])


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_search_that_fails_or_finds_nothing_still_gives_the_first_error(tmp_path, ranks):
    class Once(nn.Module):
        def __init__(self, raises):
            self.head, self.calls, self.raises = nn.Linear(WIDTH, 2), 0, raises

        def __call__(self, x):
            self.calls += self.training
            if self.calls == 2 and self.raises:
                raise KeyError("twice")
            return self.head(x) * (np.nan if self.calls == 1 else 1)

    text = error_of(tmp_path / "a", Fields(), f"data={ranks}", partial(Once, True))
    assert "the loss is nan; the search for its source has failed: KeyError: 'twice'" in text
    text = error_of(tmp_path / "b", Fields(), f"data={ranks}", partial(Once, False))
    assert text.startswith("step 1: the loss is nan, but the repeated passes showed no source") and ADVICE not in text


def test_a_profiler_keeps_its_hook(tmp_path):
    fields = Fields()
    fields.x[3] = np.nan
    with cProfile.Profile() as profile:
        assert re.match(r"step \d: (the loss is nan|NaN first in the data)", error_of(tmp_path, fields))
        line_of(Gate, "sqrt")
    assert any(getattr(one.code, "co_name", "") == "line_of" for one in profile.getstats())


def test_a_profiler_on_one_rank_leaves_all_with_the_same_error(monkeypatch):
    from mpitrain.engines.watch.debugger import VIRTUAL_RANK

    def program(world):
        trainer = Trainer(world, nn.Linear(WIDTH, 2), models.NUMBERS, fields, lr=0.1, global_batch=COUNT)
        with pytest.raises(Diverged) as caught, np.errstate(all="ignore"):
            trainer.step()
        return str(caught.value), caught.value.agreed

    fields = Fields()
    fields.x[3] = np.nan
    monkeypatch.setattr("mpitrain.training.checks.diagnosis.is_profiled", lambda: VIRTUAL_RANK.get() == 1)
    expected = "step 1: the loss is nan; its source cannot be searched under a profiler", True
    assert list(virtual.run(program, 2).results) == [expected] * 2


def test_graphs_and_a_step_of_the_program_are_searched(tmp_path):
    class Pool(nn.Module):
        def __init__(self):
            self.head = nn.Linear(1, 2)

        def __call__(self, graph):
            return self.head(nn.segment_sum(graph.nodes, graph.batch, len(graph)))

    items = [(data.Graph(np.ones((n, 1), np.float32), []), np.float32([[1, 0]])) for n in range(1, 7)]
    items[4][0].nodes[2] = np.nan
    text = error_of(tmp_path / "graphs", data.from_dataset(items, items[:2]), "data=2", Pool)
    assert "NaN first in the data: sample 4, column 0 of its inputs" in text

    fields, net = Fields(), Block()
    fields.x[9, 0, 0] = -6
    learner = Learner(net, optim.SGD, lr=0.01)

    def step(batch):
        learner.learn(lambda x: net(x).sum(axis=(1, 2)), batch.inputs)

    with pytest.raises(Diverged, match=r"^net, step \d: NaN first in the forward of net.gate, .* from sample 9"):
        mpitrain.fit(StepTrainer(SoloWorld(), {"net": learner}, step, fields, global_batch=11), tmp_path / "own")


@pytest.mark.thorough(except_for=["on the tape-data=1-cpu"])
@pytest.mark.parametrize("device", ["cpu"], indirect=True)
@pytest.mark.parametrize("mesh", ["data=1", "space=2"])
@pytest.mark.parametrize(("column", "value"), [(0, -6), (2, -8)], ids=["on the tape", "in a layer"])
def test_seterr_holds_for_the_users_code_alone(tmp_path, mesh, column, value):
    class Strict(Block):
        def __call__(self, x):
            return self.mix(self.log(x + np.sqrt(x[..., :1] + 5)) * 0 + 1e-30)[..., :2]

    def program(folder, world):
        trainer = Trainer(world, Strict(), models.NUMBERS, fields, optim.Adam, lr=0.1, global_batch=11, mesh=mesh)
        with np.errstate(all="raise"):  # the squares of the gradients underflow
            mpitrain.fit(trainer, tmp_path / folder, progress="none")

    fields, ranks = Fields(), math.prod(sides_of(mesh).values())
    virtual.run(partial(program, "healthy"), ranks)
    fields.x[5, 0, column] = value * 2
    with pytest.raises(FloatingPointError, match=f"^invalid value encountered in {'log' if column else 'sqrt'}"):
        virtual.run(partial(program, "faulty"), ranks)


class MaskedRoot(nn.Module):
    """Its result is finite, and its gradient is NaN at any scale of the loss."""

    def __init__(self):
        self.up = nn.Linear(WIDTH, 2)

    def __call__(self, x):
        h = self.up(x - 1)
        return np.where(h > 0, np.sqrt(h), 0)


def in_float16(world, model, epochs, **options):
    trainer = Trainer(
        world, model, models.NUMBERS, Fields(), lr=0.01, global_batch=COUNT, epochs=epochs, precision="fp16", **options
    )
    with np.errstate(all="ignore"):
        for _ in range(epochs):
            trainer.step()
    return trainer.update.skipped


@pytest.mark.thorough(except_for=["1-sync-99-41", "1-sync-2-2"])
@pytest.mark.parametrize(
    ("ranks", "strategy", "epochs", "step"),
    [(1, "sync", 99, 41), (1, "sync", 2, 2), (3, "sync", 99, 41), (3, "sync", 2, 2), (2, "local", 99, 41)],
)
def test_a_nan_at_any_scale_of_the_loss_ends_a_run_in_float16(ranks, strategy, epochs, step):
    with pytest.raises(Diverged, match=rf"^step {step}\b.*{line_of(MaskedRoot, 'np.sqrt')}"):  # 2**16 / 2**41 < 2**-24
        virtual.run(lambda world: in_float16(world, MaskedRoot(), epochs, strategy=strategy), ranks)


def test_a_loop_that_is_too_short_for_its_scale_to_fall_is_not_evaluated():
    model = nn.Linear(WIDTH, 2, nn.initialise.normal(30.0))
    trainer = Trainer(SoloWorld(), model, models.NUMBERS, Fields(), lr=0.01, global_batch=COUNT, precision="fp16")
    trainer.step()
    with pytest.raises(Diverged, match="each step was skipped"):
        trainer.evaluate()
    assert 0 < in_float16(SoloWorld(), model, epochs=20) < 20
