"""A module is a layer: every option of a trainer and every side of a mesh works with it, or is refused by its name."""

import gc
import re
import sys
import tracemalloc
from functools import partial

import numpy as np
import pytest
from random_modules import POINTS, SAMPLES, WIDTH, assert_same, linear, tangled, trained
from sequences import WORDS, Sequences
from suites import FULL

import mpitrain
from mpitrain import UsageError, nn, virtual
from mpitrain.base import memory
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, Task
from mpitrain.nn.initialise import normal
from mpitrain.nn.torch_export import in_torch
from mpitrain.optim import LAMB, SGD, AdamW, Muon
from mpitrain.optim.groups import ParameterGroup
from mpitrain.parallel import SHARDED, DataParallel, ShardedParameters
from mpitrain.parallel.mesh import sides_of
from mpitrain.parallel.strategies.catalogue import STRATEGIES, strategy_named
from mpitrain.testing import assert_equals_serial, check_gradients

thorough = partial(pytest.param, marks=pytest.mark.thorough)


def on(mesh, work):
    return virtual.run(work, int(np.prod(list(sides_of(mesh).values())))).results


def trainer_of(world, model, samples=SAMPLES, **options):
    return mpitrain.Trainer(world, model, CLASSES, samples, **{"lr": 0.01, "global_batch": 7} | options)


class Gated(nn.Module):
    """It has a matrix, a vector and a single number of its own."""

    def __init__(self):
        self.matrix, self.gain = nn.Weight((WIDTH, WIDTH), normal(0.5)), nn.Weight(np.ones(WIDTH))
        self.temperature, self.linear, self.drop = nn.Weight(2.0), linear(), nn.Dropout(0.2)

    def __call__(self, x):
        self.add_loss("size", (x**2).mean(axis=1) / 10)
        return x + self.gain * np.tanh(x @ self.matrix / self.temperature) * self.drop(self.linear(x))


class Gates(nn.Module):
    def __init__(self):
        self.blocks, self.head = [Gated() for _ in range(3)], nn.Linear(WIDTH, 3)
        self.ties = {"blocks.2.matrix": "blocks.0.matrix"}

    def __call__(self, x):
        for number in (1, 0, 2, 1):
            x = self.blocks[number](x)
        return self.head(x)


def gates_in_turn():
    ties = {"d.matrix": "a.matrix", "c.matrix": "b.linear.weight"}
    return nn.Sequential(ties, a=Gated(), b=Gated(), c=Gated(), d=Gated(), head=nn.Linear(WIDTH, 3))


# Options of a trainer


def test_weights_are_frozen_grouped_and_decayed_by_their_names():
    groups = [ParameterGroup("*.temperature", lr_scale=3), ParameterGroup("blocks.2.gain", weight_decay=0.5)]
    options = {"optimiser": partial(SGD, momentum=0, weight_decay=0.1), "decays": "weights", "precision": "fp64"}
    trainer = trainer_of(SoloWorld(), Gates(), freeze=["blocks.1.gain"], groups=groups, **options)
    before = {name: array.copy() for name, array in trainer.weights()}
    trainer.step()
    gradients, after = trainer.gradients(), dict(trainer.weights())
    np.testing.assert_array_equal(after["blocks.1.gain"], before["blocks.1.gain"])
    settings = {"0.temperature": (0.03, 0), "0.gain": (0.01, 0), "2.gain": (0.01, 0.5), "0.matrix": (0.01, 0.1)}
    for name, (lr, decay) in ((f"blocks.{name}", setting) for name, setting in settings.items()):
        np.testing.assert_allclose(after[name], before[name] - lr * (gradients[name] + decay * before[name]))


@pytest.mark.thorough
@pytest.mark.parametrize("build", [Gates, gates_in_turn])
def test_tied_weights_have_the_sum_of_their_gradients(build):
    check_gradients(build(), POINTS[:3])


@pytest.mark.thorough
@pytest.mark.parametrize("pipeline", ["zero_bubble", thorough("interleaved"), thorough("gpipe")])
def test_weights_are_tied_across_stages(pipeline):
    assert_equals_serial(gates_in_turn(), SAMPLES, mesh="pipeline=2", microbatches=4, pipeline=pipeline, steps=2)


@pytest.mark.thorough
@pytest.mark.parametrize("optimiser", [AdamW, LAMB, Muon])
def test_optimisers_with_a_rate_for_each_layer_take_weights(optimiser):
    strategy = partial(ShardedParameters, bucket_bytes=1)
    assert_equals_serial(Gates(), SAMPLES, mesh="data=3", optimiser=optimiser, strategy=strategy, clip=0.1, steps=2)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("precision", "shard"), [("bf16", "parameters"), thorough("fp16", None), thorough("bf16", None)]
)
def test_half_types_come_near_float64(precision, shard):
    options = {"precision": precision, "strategy": SHARDED[shard], "microbatches": 2, "recompute": True}
    train = partial(trained, lr=1e-5, steps=6 if precision == "fp16" else 2)  # which skips steps to find its scale

    def program(world):
        with np.errstate(over="ignore", invalid="ignore"):
            return train(Gates(), world, **options)

    found, expected = on("data=2", program)[0], train(Gates(), SoloWorld())
    gradients = [name for name in found if name.startswith("gradient")]
    scale = 2 ** np.round(np.log2(np.abs(found[gradients[0]]).sum(dtype=float) / np.abs(expected[gradients[0]]).sum()))
    assert scale == 1 or precision == "fp16"
    found |= {name: found[name].astype(float) / scale for name in gradients}
    assert_same(found, expected, tolerance=0.05 if precision == "bf16" else 0.01)


@pytest.mark.kernels
@pytest.mark.parametrize(
    ("build", "options"), [(Gates, {"strategy": ShardedParameters, "recompute": True}), (gates_in_turn, {})]
)
def test_the_emulated_device_computes_what_the_host_computes(build, options):
    device = find("emulated")
    with reach_devices(SoloWorld(), device) as world:
        found = trained(build(), world, precision="fp32", device=device, microbatches=2, **options)
    assert_same(found, trained(build(), SoloWorld()), tolerance=1e-4)


@pytest.mark.parametrize("shard", ["parameters", thorough("gradients")])
def test_a_list_of_plain_layers_is_recomputed_as_a_whole_and_still_sharded_by_its_items(shard):
    class Listed(nn.Module):
        def __init__(self):
            self.layers = [linear() for _ in range(4)]

        def __call__(self, x):
            return sum(np.tanh(layer(x)) for layer in self.layers)

    def build():
        return nn.Sequential(Listed(), Listed(), nn.Linear(WIDTH, 3))

    options = {"strategy": partial(SHARDED[shard], bucket_bytes=1), "recompute": True}
    assert_same(trained(build(), SoloWorld(), **options), trained(build(), SoloWorld()))


def test_a_recomputed_block_cannot_change_a_list_of_its_caller():
    class Skips(Gates):
        def __call__(self, x):
            skips = [x]
            return self.head(self.blocks[0](x, skips) + sum(skips))

    model = Skips()
    model.blocks[0] = type("Own", (Gated,), {"__call__": lambda self, x, skips: skips.append(self.linear(x)) or x})()
    with pytest.raises(UsageError, match=rf"{__file__}:\d+: recompute: this block changes a list"):
        trainer_of(SoloWorld(), model, recompute=True).step()


class Plain(nn.Module):
    def __init__(self, **layers):
        vars(self).update(layers)

    def __call__(self, x):
        return self.c(np.tanh(self.a(x)))


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("name", "compress"),
    [*((name, None) for name in STRATEGIES), ("sync", "powersgd"), ("sync", "topk"), ("dpsgd", "topk")],
)
def test_every_strategy_trains_a_module_as_it_trains_a_sequential(name, compress):
    precision = "fp32" if compress else "fp64"

    def train(build, world):
        trainer = trainer_of(world, build(), strategy=strategy_named(name, compress), precision=precision, epochs=3)
        for _ in range(9):
            trainer.step()
        return dict(trainer.weights())

    def layers():
        return {"a": linear(), "b": nn.Tanh(), "c": nn.Linear(WIDTH, 3)}

    module, explicit, gates = (
        on("data=3", partial(train, build))[0]
        for build in (lambda: Plain(**layers()), lambda: nn.Sequential(**layers()), Gates)
    )
    if name not in ("adpsgd", "server"):  # whose ranks go at the pace of their operations
        assert_same(module, explicit, 1e-5 if compress else 1e-9)
    assert all(np.isfinite(array).all() for array in gates.values())
    assert compress == "topk" or gates["blocks.0.temperature"] != 2


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("build", "mesh", "options"),
    [
        (Gates, "data=3", {"strategy": partial(ShardedParameters, bucket_bytes=1), "recompute": True}),
        thorough(Gates, "data=2", {}),
        thorough(gates_in_turn, "data=3,pipeline=2", {"pipeline": "zero_bubble"}),
        thorough(gates_in_turn, "pipeline=3", {}),
        *(thorough(partial(tangled, seed, ["routes"]), "data=3", {"recompute": True}) for seed in range(4)),
        *(thorough(partial(tangled, seed), "data=2", {"strategy": SHARDED["gradients"]}) for seed in range(4)),
    ],
)
def test_a_reproducible_run_has_the_same_bits(build, mesh, options):
    train = partial(trained, precision="fp32", reproducible=True, reproducible_parts=4)
    expected = train(build(), SoloWorld())
    assert_same(on(mesh, lambda world: train(build(), world, mesh=mesh, **options))[-1], expected, tolerance=0)


@pytest.mark.thorough
def test_a_run_resumes_on_another_mesh_and_is_loaded(tmp_path):
    def fit(folder, mesh, steps, shard, world):
        options = {"mesh": mesh, "strategy": SHARDED[shard], "optimiser": AdamW, "epochs": 2, "precision": "fp64"}
        trainer = trainer_of(world, gates_in_turn(), steps=steps, **options)
        mpitrain.fit(trainer, tmp_path / folder, progress="none")
        return dict(trainer.weights()), trainer.predict(POINTS)

    expected, outputs = fit("alone", "data=1", 6, None, SoloWorld())
    for steps, mesh, shard in ((2, "data=3", "parameters"), (4, "data=2,pipeline=2", "optimiser"), (6, "data=2", None)):
        found = on(mesh, partial(fit, "moved", mesh, steps, shard))[0][0]
    assert_same(found, expected)
    np.testing.assert_allclose(mpitrain.load(tmp_path / "moved", gates_in_turn()).predict(POINTS), outputs, atol=1e-4)
    again = dict(trainer_of(SoloWorld(), gates_in_turn(), initial=tmp_path / "moved", reinitialise="b.gain").weights())
    np.testing.assert_array_equal(again.pop("b.gain"), 1)
    assert_same(again, {name: expected[name] for name in again}, tolerance=1e-6)


def test_weights_keep_their_names_and_shapes_in_an_export():
    trainer = trainer_of(SoloWorld(), Gates())
    weights = dict(trainer.weights())
    exported = dict(in_torch(trainer.model, weights))
    np.testing.assert_array_equal(exported["blocks.2.matrix"], weights["blocks.0.matrix"])
    np.testing.assert_array_equal(exported["head.weight"], weights["head.weight"].T)
    assert exported["blocks.1.temperature"].shape == ()


# The inner sides of a mesh


class Block(nn.Module):
    positionwise = True

    def __init__(self, experts):
        self.norm, self.attend = nn.LayerNorm(8), nn.Attention(8, 2, causal=True)
        self.gain = nn.Weight(np.ones(8))
        pair = nn.Sequential(nn.Linear(8, 6), nn.GELU(), nn.Linear(6, 8))
        self.feed = nn.MixtureOfExperts(8, 6, experts) if experts else pair

    def __call__(self, x):
        x = x + self.attend(self.norm(x)) * self.gain
        return x + self.feed(x) + self.random.normal(x.shape) / 10 * self.training


class Speaker(nn.Module):
    positionwise = True

    def __init__(self, experts=0):
        self.embed, self.blocks = nn.Embedding(WORDS, 8), [Block(experts) for _ in range(2)]
        self.head = nn.Linear(8, WORDS)

    def __call__(self, ids):
        x = self.embed(ids)
        for number in (1, 0, 1):
            x = self.blocks[number](x)
        return self.head(x)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("mesh", "experts", "options"),
    [
        ("tensor=2", 0, {}),
        ("expert=3", 3, {"global_batch": 2}),
        thorough("sequence=2", 0, {}),
        thorough("data=2,tensor=2", 0, {"strategy": ShardedParameters, "recompute": True, "global_batch": 3}),
        thorough("data=2,expert=2", 3, {"strategy": partial(SHARDED["gradients"], bucket_bytes=1), "recompute": True}),
        thorough("expert=2,sequence=2,tensor=2", 3, {"microbatches": 2, "freeze": ["embed", "blocks.1.norm"]}),
        thorough("data=2,sequence=3", 0, {"strategy": ShardedParameters, "recompute": True}),
    ],
)
def test_the_inner_sides_compute_what_one_rank_computes(mesh, experts, options):
    assert_equals_serial(Speaker(experts), Sequences(padded=True), mesh=mesh, steps=2, **options)


def speaker_with(code, **attributes):
    return type("Own", (Speaker,), {"__call__": code, **attributes})()


def error_of(mesh, build, samples=SAMPLES, work=mpitrain.Trainer.step, **options):
    with pytest.raises(UsageError) as caught:
        on(mesh, lambda world: work(trainer_of(world, build(world), samples, mesh=mesh, **options)))
    return str(caught.value)


def with_term(self, ids):
    x = self.embed(ids)
    self.add_loss("size", (x**2).sum(axis=(1, 2)))
    return self.head(x)


@pytest.mark.parametrize(
    ("mesh", "code", "attributes", "words"),
    [
        ("sequence=2", Speaker.__call__, {"positionwise": False}, "Own, which may mix positions.*positionwise = True"),
        ("sequence=2", with_term, {}, "add_loss.'size'. of Own sees only a part.*without sequence"),
        ("tensor=2", lambda self, ids: self.embed.values["weight"][ids], {}, "Own reads embed.weight.*without tensor"),
        ("tensor=2", lambda self, ids: self.embed(ids.ravel()), {}, "Own calls embed, .* rows.*without tensor"),
        (
            "tensor=2",
            lambda self, ids: self.blocks[0].feed.layers["0"](ids),
            {},
            "Own calls blocks.0.feed.0.*Sequential",
        ),
    ],
)
def test_what_inner_ranks_cannot_do_is_refused_by_name(mesh, code, attributes, words):
    assert re.search(words, error_of(mesh, lambda world: speaker_with(code, **attributes), Sequences()))


def test_tensor_ranks_name_a_module_that_has_nothing_to_share():
    assert "the code of Gates cannot be shared, so put such pairs" in error_of("tensor=2", lambda world: Gates())


@pytest.mark.parametrize(
    "layer", [nn.Attention(4, 2), nn.GlobalAveragePool(), nn.MixtureOfExperts(4, 4, 2), nn.GRU(4, 4, last=True)]
)
def test_a_layer_whose_input_does_not_fit_the_mask_is_refused(layer):
    model = type("Own", (nn.Module,), {"__call__": lambda self, x: self.inner(x[:, ::2], **self.options)})()
    model.inner, model.options, x, mask = layer, {}, np.ones((2, 6, 4)), np.arange(6) < [[6], [4]]
    nn.init_weights(model)
    np.testing.assert_array_equal(model.predict(x, mask | True), model.predict(x))
    with pytest.raises(UsageError, match=r"inner \(\w+\) gets an input of shape \(2, 3, 4\), .* mask, \(2, 6\)"):
        model.predict(x, mask)
    model.options = {"mask": mask[:, ::2]}
    np.testing.assert_allclose(model.predict(x, mask)[0], model.predict(x)[0], atol=1e-6)


# Ranks that call different layers


class Skipping(nn.Module):
    def __init__(self, layer, skips, in_training=True):
        self.first, self.some = linear(), [layer]
        self.skips, self.in_training, self.is_armed = skips, in_training, False

    def __call__(self, x):
        x = self.first(x)[:, np.newaxis]
        return (x if self.skips and self.is_armed and self.training == self.in_training else self.some[0](x))[:, 0]


@pytest.mark.parametrize(
    ("mesh", "layer", "in_training", "options"),
    [
        ("data=3", linear, False, {"strategy": ShardedParameters}),
        ("expert=2", partial(nn.MixtureOfExperts, WIDTH, 4, 2), True, {}),
        thorough("expert=2", partial(nn.MixtureOfExperts, WIDTH, 4, 2), False, {}),
        ("data=2,pipeline=2", partial(nn.SyncBatchNorm, WIDTH), True, {"microbatches": 2}),
        thorough("data=2,pipeline=2,expert=2", partial(nn.MixtureOfExperts, WIDTH, 4, 2), False, {}),
        thorough("data=3", partial(nn.SyncBatchNorm, WIDTH), True, {"recompute": True}),
    ],
)
def test_a_layer_that_some_ranks_skip_is_named(mesh, layer, in_training, options):
    def build(world):
        return nn.Sequential(a=Skipping(layer(), world.rank == 0, in_training), b=linear(), c=nn.Linear(WIDTH, 3))

    def work(trainer):
        trainer.model.layers["a"].is_armed = True
        trainer.step()
        trainer.evaluate()

    error = error_of(mesh, build, work=work, **options)
    assert error.startswith("the ranks call different layers: rank 0 at the end of a, rank") and "at a.some.0;" in error


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", ["tensor=2", "sequence=2"])
def test_attention_that_inner_ranks_call_in_another_order_is_named(mesh):
    def code(self, ids):
        x = self.embed(ids)
        for block in self.blocks[:: -1 if self.rank else 1]:
            x = block(x)
        return self.head(x)

    error = error_of(mesh, lambda world: speaker_with(code, rank=world.rank), Sequences())
    assert "rank 0 at blocks.0.attend, rank 1 at blocks.1.attend;" in error


def test_experts_that_a_rank_skips_from_the_start_are_named():
    def build(world):
        model = Skipping(nn.MixtureOfExperts(WIDTH, 4, 2), world.rank == 0, in_training=False)
        model.is_armed = True
        return model

    assert "rank 0 at the end of the model, rank 1 at some.0;" in error_of("expert=2", build)


# Several arrays between stages


class Fork(nn.Module):
    def __init__(self):
        self.left, self.right = linear(), linear()

    def __call__(self, x):
        return self.left(x), (x.argmax(axis=1), x > 0), self.right(x)[:, :2]


class Mix(nn.Module):
    def __init__(self):
        self.table, self.linear = nn.Weight((WIDTH, WIDTH), normal(1)), linear()

    def __call__(self, x, marks, narrow):
        return np.tanh(self.linear(x)) * marks[1] + self.table[marks[0]], marks, narrow


class Heads(Mix):
    def __call__(self, x, marks, narrow):
        return super().__call__(x, marks, narrow)[0], narrow


def two_losses(outputs, labels):
    return -nn.log_softmax(outputs[0])[np.arange(len(labels)), labels] + (outputs[1] ** 2).sum(axis=1)


def forked():
    return nn.Sequential(Fork(), Mix(), Mix(), Heads())


def test_the_gradients_of_tuples_are_finite_differences():
    check_gradients(forked(), POINTS[:3])


@pytest.mark.parametrize(
    ("mesh", "options"),
    [
        ("pipeline=3", {}),
        thorough("data=3,pipeline=2", {"pipeline": "interleaved", "recompute": True, "global_batch": 4}),
        thorough("pipeline=4", {"pipeline": "zero_bubble", "freeze": ["0"]}),
    ],
)
def test_tuples_travel_between_stages_and_to_the_loss(mesh, options):
    assert_equals_serial(forked(), SAMPLES, Task.from_function(two_losses), mesh=mesh, microbatches=2, **options)


@pytest.mark.parametrize(
    ("code", "found"),
    [
        (lambda self, x: (x, x.sum()), "layer 0 makes stage 0 send a single number, expected an array with a row"),
        (lambda self, x: {0: x}, "layer 0 makes stage 0 send a dict, expected"),
        (lambda self, x: (x, x[:, : 1 + self.training]), r"\(float32 of shape \(7, 5\), float32 of shape \(7, 2\)\)"),
    ],
)
def test_what_cannot_travel_is_named(code, found):
    def build(world):
        first = type("First", (nn.Module,), {"__call__": code})()
        return nn.Sequential(first, type("Last", (Fork,), {"__call__": lambda self, x: self.left(x[0])})())

    assert re.search(found, error_of("pipeline=2", build))


# Memory and overlap


class Wide(nn.Module):
    def __init__(self):
        self.first = nn.Linear(WIDTH, 256)
        self.blocks = [Plain(a=nn.Linear(256, 256), c=nn.Linear(256, 256)) for _ in range(8)]
        self.head = nn.Linear(256, 3)

    def __call__(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = x + block(x)
        return self.head(x)


def test_sharded_parameters_are_gathered_block_by_block():
    def program(world):
        trainer = trainer_of(world, Wide(), strategy=partial(ShardedParameters, bucket_bytes=1))
        trainer.step()
        gathered = []
        trainer.strategy.world.observe(lambda event: gathered.append(event.operation))
        trainer.step()
        return trainer.strategy.values.nbytes, [one.nbytes for one in gathered if one.collective == "allgather"]

    block = 4 * 2 * 257 * 256
    held, gathered = on("data=2", program)[0]
    assert held == 2 * block
    assert max(gathered) == block and gathered.count(block) == 8 + 7  # the last one is still there in the backward


def test_buckets_start_during_the_backward():
    def program(world):
        events = []

        class Seen(nn.Linear):
            def backward_weights(self, *arguments):
                events.append(self.path)
                super().backward_weights(*arguments)

        class Told(DataParallel):
            def finished(self, unit):
                super().finished(unit)
                events.append(len(self._under_way))

        model = Plain(a=Seen(WIDTH, WIDTH), c=Seen(WIDTH, 3))
        trainer_of(world, model, strategy=partial(Told, bucket_bytes=1)).step()
        return events

    assert on("data=2", program)[0][:3] == ["c", 1, "a"]


class Physical(nn.Module):
    def __init__(self):
        self.blocks, self.head = [Gated()], nn.Linear(WIDTH, 3)

    def __call__(self, x):
        return self.head(self.blocks[0](x) + mpitrain.grad(lambda at: np.tanh(self.head(at)).sum())(x))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("steps", "options"),
    [(20, {"recompute": True}), thorough(1000, {"recompute": True}), thorough(10_000 if FULL else 1000, {})],
)
def test_memory_is_flat_without_the_garbage_collector(steps, options):
    samples = Features("points", 3, POINTS, np.zeros(47, int), POINTS[:7], np.zeros(7, int))
    trainer = trainer_of(SoloWorld(), Physical(), samples, lr=1e-4, epochs=steps, **options)
    for _ in range(12):  # a whole epoch, so that each size of a batch has come
        trainer.step()
    trainer.evaluate()
    gc.collect()
    gc.disable()
    try:
        before = sys.getallocatedblocks()
        for _ in range(steps):
            trainer.step()
        trainer.evaluate()
        trainer.model.forward(POINTS, nn.Call(True))  # whose backward never comes
        garbage = gc.collect()  # which also empties Python's lists of free objects
        grown = sys.getallocatedblocks() - before
    finally:
        gc.enable()
    assert grown < 200 and garbage == 0


def test_the_backward_frees_as_it_goes_and_an_evaluation_keeps_nothing(monkeypatch):
    monkeypatch.setattr(memory, "SMALLEST", 1 << 60)  # without the pool, tracemalloc hears of every array
    model, x = Wide(), np.ones((512, WIDTH), np.float32)
    nn.init_weights(model)
    model.predict(x)
    array, held = 512 * 256 * 4, []
    tracemalloc.start()
    try:
        model.forward(x, nn.Call(False, forgetting=True))
        assert tracemalloc.get_traced_memory()[1] < 5 * array
        y, context = model.forward(x, nn.Call(True))
        assert round(tracemalloc.get_traced_memory()[0] / array) == 2 * 8 + 1  # the input of each product
        model.backward(context, y, finished=lambda unit: held.append(tracemalloc.get_traced_memory()[0] / array))
    finally:
        tracemalloc.stop()
    assert held[8] < 12 and held[-1] < 1
