"""A training with replays has the bits of one without, or says why it cannot replay."""

import json
import re
import sys
import tracemalloc
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from every_layer import IDS, LAYERS

import mpitrain
from mpitrain import UsageError, grad, nn, optim, parallel, virtual
from mpitrain.base import memory, native
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NUMBERS, Task, mlp

SQUARES = Task.from_function(lambda output, targets: ((output - targets) ** 2).sum(axis=-1))
GENERATOR = np.random.default_rng(0)


class Rows:
    predictions = 1

    def __init__(self, shape=(4,), count=31, labels=False):
        draw = np.random.default_rng(1)
        self.inputs = draw.standard_normal((count, *shape), np.float32)
        self.targets = draw.integers(3, size=count) if labels else draw.standard_normal((count, 3), np.float32)
        self.count = self.test_count = count

    def batch(self, indices):
        return self.inputs[indices], self.targets[indices]

    test_batch = batch


class Around(nn.Module):
    """Any `code(self, x)` between two layers."""

    static = True

    def __init__(self, code, width=4, **attributes):
        self.code, self.first = code, nn.Linear(4, width)
        vars(self).update(attributes)
        self.head = nn.Linear(width, 3)

    def __call__(self, x):
        return self.head(self.code(self, self.first(x)))


@nn.custom_gradient
def rounded(x):
    signs = np.array([1.0 if number > 0 else 0.5 for number in x.flat], x.dtype).reshape(x.shape)
    return np.round(x), lambda dy: dy * signs


class Physics(nn.Module):
    """A derivative in a term of the loss, noise, dropout, running statistics, a shared layer and a custom gradient."""

    static = True

    def __init__(self):
        self.body = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 4, activation="gelu_exact"))
        self.norm, self.spread = nn.BatchNorm(4, local=True), nn.Weight(np.full(4, -2.0))
        self.head = nn.Linear(4, 3)

    def __call__(self, x):
        self.add_loss("smooth", (grad(lambda at: self.body(at).sum())(x) ** 2).mean(axis=1) / 10)
        noisy = x + np.exp(self.spread) * self.random.normal(x.shape)
        both = self.body(np.concatenate([noisy, x]))
        return self.head(self.norm(both[: len(x)]) + rounded(both[len(x) :]) * self.norm.values["gain"])


def layers():
    body = nn.Sequential(nn.LayerNorm(8), nn.Linear(8, 8, activation="silu"), nn.Dropout(0.3))
    return nn.Sequential(
        nn.Linear(4, 8), nn.ReLU(in_place=True), nn.Residual(body), nn.BatchNorm(8, local=True), nn.Linear(8, 3)
    )


def trainer_of(model, task=SQUARES, samples=None, world=None, **options):
    options = {"lr": 0.01, "global_batch": 8, "epochs": 999, "graphs": True} | options
    return mpitrain.Trainer(world or SoloWorld(), model, task, samples or Rows(), **options)


def outcome(trainer, steps, between=lambda trainer: None):
    results = []
    for _ in range(steps):
        done = trainer.step()
        results.append((done.loss, done.score, done.terms))
        between(trainer)
    return results, {name: array.tobytes() for name, array in trainer.weights()}


def assert_same_bits(build, task=SQUARES, samples=None, ranks=1, steps=7, **options):
    def program(graphs, world):
        with trainer_of(build(), task, samples, world, graphs=graphs, **options) as trainer:
            found = outcome(trainer, steps), trainer.flops, world.now()  # the time shows when buckets have left
            return found, graphs and trainer.passes.replay.is_on and trainer.passes.replay.replayed

    plain, replayed = (virtual.run(partial(program, graphs), ranks).results for graphs in (False, True))
    assert [found for found, _ in replayed] == [found for found, _ in plain]
    assert all(count for _, count in replayed)


OPTIONS = {
    "plain": {},
    "microbatches": {"microbatches": 3, "global_batch": 7},
    "reproducible": {"reproducible": True, "reproducible_parts": 4, "ranks": 3},
    "buckets": {"strategy": partial(parallel.DataParallel, bucket_bytes=1), "ranks": 2},
    "five": {"ranks": 5, "global_batch": 31},
    "eight": {"ranks": 8, "global_batch": 31, "clip": 0.1, "average": 0.5},
    "sharded": {"shard": "optimiser", "optimiser": optim.AdamW, "ranks": 3},
    "hybrid": {"mesh": "data=2,shard=2", "shard": "optimiser", "strategy": "diloco(every=2)", "ranks": 4},
    "lbfgs": {"optimiser": optim.LBFGS, "lr": 1.0, "global_batch": 31, "ranks": 2, "steps": 4},
    "recompute": {"recompute": True},
    "frozen": {"freeze": ["*bias"]},
    "balance": {"balance": True, "ranks": 2},
    "compressed": {"strategy": parallel.strategy_named("sync", "topk(share=0.2)"), "ranks": 2},
    **{name: {"precision": name, "microbatches": 2, "steps": 16} for name in ("fp64", "bf16", "fp16")},
    **{name: {"strategy": name, "ranks": 3} for name in ("local", "dpsgd", "sgp", "median", "trimmed_mean")},
}


@pytest.mark.thorough(except_for=["microbatches-Physics", "buckets-layers"], one_in=2)
@pytest.mark.filterwarnings("ignore::RuntimeWarning")  # float16 overflows until its scale has fallen
@pytest.mark.parametrize("build", [layers, Physics])
@pytest.mark.parametrize("name", OPTIONS)
def test_replays_have_the_bits_and_the_modelled_times_of_plain_steps(name, build):
    assert_same_bits(build, *((CLASSES, Rows(labels=True)) if build is layers else ()), **OPTIONS[name])


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["adpsgd", "server"])
def test_ranks_at_their_own_pace_replay(strategy, tmp_path):
    def program(graphs, world):
        trainer = trainer_of(Physics(), world=world, strategy=strategy, graphs=graphs, epochs=4, global_batch=6)
        summary = mpitrain.fit(trainer, tmp_path / str(graphs), progress="none")
        return summary["parameters_sha256"], summary.get("replayed_microbatches")

    plain, replayed = (virtual.run(partial(program, graphs), 3).results[0] for graphs in (False, True))
    assert replayed[0] == plain[0] and replayed[1] and not plain[1]


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("name", LAYERS)
def test_every_layer_replays_alone_and_inside_a_derivative(name, precision, monkeypatch):
    make, shape = LAYERS[name]
    monkeypatch.setattr(nn.Module, "static", True)
    samples = Rows(shape[1:], 16)
    if shape is IDS:
        samples.inputs = (abs(samples.inputs) * 2).astype(int) % 5

    class Derivative(nn.Module):
        def __init__(self):
            self.gain, self.layer = nn.Weight(np.ones(())), make()

        def __call__(self, x):
            if shape is IDS:
                return self.layer(x) * self.gain
            slope = nn.stop_gradient(grad(lambda at: np.sin(self.layer(at)).sum())(x))
            return self.layer(x * self.gain + slope / 10)

    task = Task.from_function(lambda y, targets: np.sin(y).reshape(len(y), -1).mean(axis=1))
    assert_same_bits(Derivative, task, samples, steps=5, precision=precision)
    before = (lambda: nn.Identity()) if shape is IDS else partial(nn.Linear, shape[-1], shape[-1])
    assert_same_bits(lambda: nn.Sequential(before(), make()), task, samples, steps=5, precision=precision)


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["fp32", "int16"])
def test_large_products_choose_their_kernel_in_each_replay(precision):
    samples = Rows((130,), 640, labels=True)
    samples.inputs *= np.random.default_rng(0).random((640, 130)) < np.linspace(0, 0.85, 640)[:, None]
    assert_same_bits(lambda: mlp(130, 3, (400, 390)), CLASSES, samples, steps=20, global_batch=128, precision=precision)


def overwritten(self, x):
    scratch = np.ones((9999, 1, 4), np.float32)
    x = x + scratch
    scratch *= 2
    return x[0]


def retried(self, x):
    try:
        return x @ np.linalg.cholesky(-x.T @ x)
    except np.linalg.LinAlgError:
        return x


REFUSED = [
    (lambda self, x: x if x.sum() > 0 else -x, "`if x` reads numbers"),
    (lambda self, x: x / float(nn.stop_gradient(x).std()), r"float\(x\) reads numbers"),
    (lambda self, x: x * nn.stop_gradient(x).max().item(), "x.item reads numbers"),
    (lambda self, x: x + np.eye(4)[x.argmax(axis=1)], r"np.asarray\(x\), plain\[x\]"),
    (lambda self, x: x + x[x > 0].sum(), r"the shape of x\[mask\]"),
    (lambda self, x: x * len(np.unique(x > 0)), r"the shape of np.unique"),
    (lambda self, x: x + self.random.shared().normal(), "a replay cannot follow random.shared"),
    (retried, "an exception from here is caught"),
    (overwritten, "a plain array is changed after this use"),
]


@pytest.mark.parametrize(("code", "words"), REFUSED, ids=range(len(REFUSED)))
def test_code_that_no_replay_could_follow_is_refused_with_its_line(code, words):
    trainer = trainer_of(Around(code), NUMBERS)
    line = code.__code__.co_firstlineno + 2 * (code in (overwritten, retried))
    with pytest.raises(UsageError, match=rf"^{re.escape(__file__)}:{line}: graphs: {words}.*omit graphs$"):
        outcome(trainer, 2)


def test_a_draw_from_a_generator_that_the_code_names_is_refused():
    with pytest.raises(UsageError, match=r"each pass changes GENERATOR, expected no side effects"):
        outcome(trainer_of(Around(lambda self, x: x + GENERATOR.normal(size=4)), NUMBERS), 2)


@pytest.mark.parametrize("code", [lambda self, x: self.seen.append(1), lambda self, x: setattr(self, "seen", x)])
def test_a_pass_with_side_effects_is_refused(code):
    with pytest.raises(UsageError, match=r"each pass changes Around\.seen"):
        outcome(trainer_of(Around(lambda self, x: code(self, x) or x, seen=[]), NUMBERS), 2)


def test_a_layer_of_the_users_may_seed_a_generator_by_its_call():
    class Noisy(nn.Identity):
        def forward(self, x, call):
            return x + np.random.default_rng([call.seed, call.step]).random(x.shape, np.float32), None

    assert_same_bits(lambda: nn.Sequential(nn.Linear(4, 3), Noisy()), steps=6)


def test_a_generator_that_the_pass_seeds_is_a_constant():
    assert_same_bits(lambda: Around(lambda self, x: x + np.random.default_rng(3).normal(size=4)), steps=6)


def test_a_loop_may_change_its_constants_and_index_rows_by_data():
    def code(self, x):
        time = np.zeros((len(x), 1), np.float32)
        for _ in range(3):
            x = x + self.message(x[x.argsort(axis=0).ravel()])[: len(x)] / 9 + time
            time += 0.5
        return x

    assert_same_bits(lambda: Around(code, message=nn.Linear(4, 4)), steps=6)


def test_a_custom_gradient_may_change_its_strides_but_not_between_none_and_an_array():
    @nn.custom_gradient
    def mirrored(x):
        return x[:, ::-1] if x[0, 0] > 0 else x, lambda dy: dy

    @nn.custom_gradient
    def hinge(x):
        return x, lambda dy: dy if x.max() > 50 else None

    assert_same_bits(lambda: Around(lambda self, x: mirrored(x)), steps=12)
    trainer = trainer_of(Around(lambda self, x: x + hinge(x)), NUMBERS)
    with pytest.raises(UsageError, match=r"a result is float32 of shape .*, expected None"):
        outcome(trainer, 6, lambda one: one.done == 5 and one.model.first.values["bias"].fill(99))


CHANGES = {
    "Around.factor": lambda model: setattr(model, "factor", 2.0),
    "Around.weights": lambda model: model.weights.fill(2),
    "Around.config.betas[0]": lambda model: model.config.betas.reverse(),
    "first.activation": lambda model: setattr(model.first, "activation", "tanh"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_changed_attribute_ends_the_replays_before_a_stale_step(name, caplog):
    def code(self, x):
        return x * self.factor * self.weights / self.config.betas[0]

    def trained(graphs):
        settings = {"factor": 1.0, "weights": np.ones(4), "config": SimpleNamespace(betas=[1, 2])}
        model = Around(code, **settings)
        return outcome(trainer_of(model, NUMBERS, graphs=graphs), 7, lambda one: one.done == 5 and CHANGES[name](model))

    assert trained(True) == trained(False)
    assert caplog.messages == [f"graphs: {name} has changed, so from step 6 on the passes are not replayed"]


class Counting(nn.Linear):
    calls = 0

    def forward(self, x, call):
        self.calls += call.training
        return super().forward(x, call)


def test_unasked_only_built_in_passes_are_replayed_and_they_follow_changes(caplog):
    def trained(graphs):
        trainer = trainer_of(model := mlp(4, 3, (5,)), NUMBERS, Rows(count=32), graphs=graphs)
        return trainer, outcome(
            trainer, 26, lambda one: one.done == 12 and vars(model.at("fc1")).update(activation="tanh")
        )

    (unasked, found), (plain, expected) = trained(None), trained(False)
    assert found == expected and not caplog.records
    assert unasked.passes.replay.replayed == 5 and plain.passes.replay is None
    trainer = trainer_of(nn.Sequential(layer := Counting(4, 3)), NUMBERS, graphs=None)
    before = layer.calls
    outcome(trainer, 16)
    assert layer.calls - before == 16 and not trainer.passes.replay.replayed


def test_unasked_a_patched_class_is_called_in_every_step(monkeypatch):
    calls, forward = [], nn.ReLU.forward
    trainer = trainer_of(mlp(4, 3, (5,)), NUMBERS, Rows(count=32), graphs=None)
    outcome(trainer, 11)
    monkeypatch.setattr(nn.ReLU, "forward", lambda *given: calls.append(1) or forward(*given))
    outcome(trainer, 14)
    assert len(calls) == 14 and trainer.passes.replay.replayed == 1


def test_a_layer_may_have_no_name_as_in_the_rollout_of_a_forecast():
    class Unnamed(nn.Module):
        static = True

        def __init__(self):
            setattr(self, "", nn.Linear(4, 3))

        def __call__(self, x):
            return getattr(self, "")(x)

    assert_same_bits(Unnamed, steps=6)


@pytest.mark.thorough
def test_a_resume_may_switch_it(tmp_path):
    def trained(folder, steps, graphs):
        return mpitrain.fit(trainer_of(Physics(), steps=steps, graphs=graphs), tmp_path / folder, progress="none")

    for steps, graphs in ((9, True), (11, False), (20, True)):
        switched = trained("switched", steps, graphs)
    assert switched["resumed_at"] == 11 and switched["replayed_microbatches"]
    assert switched["parameters_sha256"] == trained("plain", 20, False)["parameters_sha256"]


def test_an_observer_of_a_lone_process_hears_an_allreduce_in_each_step():
    trainer, events = trainer_of(layers()), []
    outcome(trainer, 3)
    trainer.world.observe(events.append)
    for _ in range(4):
        trainer.step()
    assert [event.operation.collective for event in events] == ["allreduce"] * 4


@pytest.mark.thorough
def test_a_profile_has_the_layers_of_plain_steps(tmp_path):
    with_replays, plain = (
        mpitrain.fit(trainer_of(layers(), steps=40, graphs=on), tmp_path / str(on), profile=True, progress="none")
        for on in (True, False)
    )
    assert with_replays["parameters_sha256"] == plain["parameters_sha256"]
    stages = [json.loads((tmp_path / f"{on}/mpitrain.json").read_text())["profile"][0] for on in (True, False)]
    counted = [{path: flops for path, _, _, _, flops, _ in rows if flops} for rows in stages]
    assert counted[0] == counted[1] != {}


def test_the_search_for_a_nan_names_the_same_place():
    def message(graphs):
        trainer = trainer_of(Around(lambda self, x: np.log(x + 99)), NUMBERS, graphs=graphs)
        outcome(trainer, 5)
        trainer.model.first.values["bias"][...] = -999
        with pytest.raises(mpitrain.Diverged) as error, np.errstate(all="ignore"):
            trainer.step()
        return str(error.value)

    assert len(set(map(message, (True, False)))) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("middle", [nn.Tanh, partial(nn.LayerNorm, 256)])
def test_memory_is_at_most_a_fifth_more_however_many_shapes_come(middle, monkeypatch):
    class Growing(Rows):
        length, predictions = 200, None

        def batch(self, indices):
            return self.inputs[indices, : self.length], self.targets[indices]

    def code(self, x):
        for _ in range(8):
            x = self.middle(np.sin(x) + np.tri(*x.shape[1:])) / 4 + x
        return x.mean(axis=1)

    def peak(graphs):
        monkeypatch.setattr(memory.PoolLoan.__init__, "__defaults__", (pool := memory.Pool(),))
        samples = Growing((200, 4), 32)
        trainer = trainer_of(Around(code, 256, middle=middle()), NUMBERS, samples, graphs=graphs, lr=1e-5)
        tracemalloc.start()
        try:
            for samples.length in range(200, 190, -1):
                outcome(trainer, 4)
            assert not graphs or trainer.passes.replay.replayed
            return pool.figures().total + tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(True) <= 1.2 * peak(False)


@pytest.mark.thorough
def test_the_summary_names_the_option_only_where_it_is_allowed_and_unset(tmp_path, monkeypatch):
    monkeypatch.setattr("mpitrain.training.loop.speed_hints._seconds_of_an_entry", lambda: 1.0)
    monkeypatch.setattr(Around, "static", False)

    def hint(task=SQUARES, graphs=None):
        trainer = trainer_of(Around(lambda self, x: np.sin(x)), task, graphs=graphs, steps=12)
        return mpitrain.fit(trainer, tmp_path / str(len([*tmp_path.iterdir()])), progress="none").get("gain_by_graphs")

    assert hint() == {"option": "graphs=True", "needs_static": "Around"}
    assert hint(graphs=False) is hint(SQUARES.with_whole_batch()) is None
    monkeypatch.setattr("mpitrain.training.loop.speed_hints._seconds_of_an_entry", lambda: 0.0)
    assert hint() is None


@pytest.mark.thorough
def test_the_summary_names_the_schedule_that_virtual_stages_find_faster(tmp_path):
    def program(schedule, world):
        model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(8)), nn.Linear(256, 3))
        options = {"mesh": "pipeline=2", "pipeline": schedule, "microbatches": 3, "global_batch": 600, "steps": 10}
        trainer = trainer_of(model, NUMBERS, Rows((256,), 600), world, graphs=None, lr=1e-5, **options)
        return mpitrain.fit(trainer, tmp_path / schedule, progress="none")

    usual, best = (
        virtual.run(partial(program, one), 2, network="cluster").results[0] for one in ("1f1b", "zero_bubble")
    )
    assert usual["gain_by_schedule"]["option"] == "pipeline='zero_bubble'" and "gain_by_schedule" not in best
    assert usual["gain_by_schedule"]["faster"] == pytest.approx(usual["step_seconds"] / best["step_seconds"], abs=0.04)


class WithSpare(Around):
    def __init__(self):
        super().__init__(lambda self, x: np.tanh(x), spare=nn.Linear(2, 2))


@pytest.mark.skipif(native.kernel_path().kernels is None, reason="the definitions of the kernels make calls, too")
@pytest.mark.parametrize(
    ("build", "task", "optimiser", "most"),
    [(partial(mlp, 4, 3, (8,)), CLASSES, "sgd", 240), (WithSpare, SQUARES, "adamw", 330)],
)
def test_a_replayed_step_makes_few_calls_in_python(build, task, optimiser, most):
    samples, events = Rows(count=64, labels=task is CLASSES), []
    with mpitrain.Trainer(SoloWorld(), build(), task, samples, optimiser, lr=0.1, global_batch=2, graphs=True) as made:
        for _ in range(20):
            made.step()
        sys.setprofile(lambda frame, event, _: events.append(event))
        try:
            made.step()
        finally:
            sys.setprofile(None)
    assert 0 < events.count("call") < most


@pytest.mark.thorough
def test_the_ways_of_large_arrays_are_replayed_with_the_same_bits():
    def code(self, x):
        chosen = np.where(x > 0, x, -x) + np.where(x > 1, 0, x) + self.shift
        return chosen / (chosen**2).sum(1, keepdims=True) + x.max(1, keepdims=True) + np.sum(x[:, :1] * x[:1, :8], 0)[0]

    def losses(graphs):
        model = Around(code, 130, shift=nn.Weight(np.ones(130)))
        with mpitrain.Trainer(
            SoloWorld(), model, SQUARES, Rows(count=2400), lr=1e-7, global_batch=300, graphs=graphs
        ) as made:
            found = [made.step().loss for _ in range(8)]
            assert not graphs or made.passes.replay.replayed
            return found, made.values.tobytes()

    assert losses(True) == losses(False)
