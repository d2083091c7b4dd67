"""A trainer goes on from the weights that its model has, whoever has given them to it."""

import gc
import pickle
from contextlib import nullcontext
from copy import deepcopy
from functools import partial
from itertools import cycle

import numpy as np
import pytest
from traffic import on_nodes

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged
from mpitrain.models import NUMBERS, Task
from mpitrain.optim import SGD
from mpitrain.parallel import frozen

POINTS = np.random.default_rng(0).standard_normal((48, 4)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS[..., :2], POINTS, POINTS[..., :2])

WAYS = {
    "alone": (1, {}),
    "bf16": (2, {"precision": "bf16"}),
    "fp16, frozen": (1, {"precision": "fp16", "freeze": "up"}),
    "fp64": (3, {"precision": "fp64", "shard": "parameters"}),
    "sharded bf16": (3, {"shard": "optimiser", "precision": "bf16", "freeze": "norm"}),
    "sharded parameters": (5, {"shard": "parameters", "precision": "bf16", "freeze": "up"}),
    "hybrid": (8, {"mesh": "data=2,shard=4", "shard": "gradients", "precision": "bf16"}),
    "hybrid parameters": (4, {"mesh": "data=2,shard=2", "shard": "parameters"}),
    "tensor": (2, {"mesh": "tensor=2", "precision": "bf16"}),
    "pipeline": (3, {"mesh": "pipeline=3", "freeze": "up"}),
    "all sides": (8, {"mesh": "data=2,pipeline=2,tensor=2", "shard": "optimiser", "precision": "bf16"}),
    "experts": (2, {"mesh": "expert=2"}),
    "shared": (3, {"weights": "shared"}),
    "shared bf16": (3, {"weights": "shared", "precision": "bf16"}),
    "shared in groups": (4, {"mesh": "data=2,shard=2", "weights": "shared", "precision": "bf16"}),
    "local": (3, {"strategy": "local(every=5)", "precision": "bf16"}),
    "local pipeline": (4, {"strategy": "local(every=5)", "mesh": "data=2,pipeline=2"}),
    "gossip": (5, {"strategy": "sgp"}),
    "diloco": (2, {"strategy": "diloco(every=2)"}),
    "diloco shards": (4, {"strategy": "diloco(every=2)", "mesh": "data=2,shard=2", "shard": "optimiser"}),
}


class AsSequence(nn.Layer):
    def forward(self, x, call):
        return x[:, np.newaxis], None

    def backward_input(self, context, dy):
        return dy[:, 0]


def build():
    return nn.Sequential(
        {"again.weight": "middle.weight"},
        up=nn.Linear(4, 8),
        norm=nn.BatchNorm(8),
        middle=nn.Linear(8, 8, activation="tanh"),
        long=AsSequence(),
        experts=nn.MixtureOfExperts(8, 8, 2, per_token=1),
        flat=nn.Flatten(),
        again=nn.Linear(8, 8),
        head=nn.Sequential(a=nn.Linear(8, 8, activation="tanh"), b=nn.Linear(8, 2)),
    )


def trainer_of(world, model, lr=0.05, **options):
    options = {"global_batch": 24, "epochs": 20} | options
    return Trainer(world, model, NUMBERS, SAMPLES, partial(SGD, momentum=0), lr=lr, **options)


def stepped(trainer, steps=3):
    for _ in range(steps):
        trainer.step()
    return trainer


def assert_same(found, expected, **tolerance):
    assert found.keys() == expected.keys()
    for name in expected:
        np.testing.assert_allclose(found[name], expected[name], err_msg=name, **{"rtol": 0} | tolerance)


@pytest.mark.thorough(except_for=["alone-open"], one_in=3)
@pytest.mark.parametrize(("way", "end"), [*zip(WAYS, cycle(["open", "closed", "dropped"]))])
def test_a_second_trainer_starts_with_the_numbers_of_the_first(way, end):
    ranks, options = WAYS[way]

    def program(world):
        model = build()
        first = stepped(trainer_of(world, model, **options), 6)
        expected = dict(first.weights())
        if end == "closed":
            first.close()
        if end == "dropped":
            del first
            gc.collect(0)
        precision = {"precision": "fp64"} if way == "fp64" else {}
        for again in (precision, options, precision):
            found = dict(trainer_of(world, model, seed=5, **again).weights())
            assert_same(found, expected, atol=1e-6 if "strategy" in options else 0)

    virtual.run(program, ranks, network="cluster")


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("way", WAYS)
def test_weights_that_are_loaded_are_trained_on_as_by_a_new_trainer(way):
    ranks, options = WAYS[way]
    other = dict(trainer_of(SoloWorld(), build(), seed=7).weights())

    def program(world):
        loaded = stepped(trainer_of(world, build(), **options), 2)
        loaded.evaluate()
        nn.load_weights(loaded.model, other)
        fresh = trainer_of(world, build(), initial=other, **options)
        assert loaded.evaluate().loss == pytest.approx(fresh.evaluate().loss, rel=1e-5)
        assert_same(dict(loaded.weights()), dict(fresh.weights()), atol=1e-6)

        loaded = trainer_of(world, build(), **options)
        nn.load_weights(loaded.model, other)
        assert_same(dict(stepped(loaded, 4).weights()), dict(stepped(fresh, 4).weights()), atol=1e-6)

    virtual.run(program, ranks, network="cluster")


@pytest.mark.thorough(except_for=["{'average': 0.5}"])
@pytest.mark.parametrize(
    "options", [{"average": 0.5}, {"strategy": "local(every=3)"}, {"shard": "parameters"}], ids=str
)
def test_to_load_the_evaluated_weights_on_one_rank_changes_no_bit(options):
    def program(world, loads):
        trainer = trainer_of(world, build(), **options)
        for _ in range(4):
            weights = dict(stepped(trainer, 1).weights())
            if loads and world.rank == 0:
                nn.load_weights(trainer.model, weights)
                trainer.model.predict(POINTS)
            trainer.evaluate()
        return dict(trainer.weights())

    assert_same(*(virtual.run(partial(program, loads=loads), 2).results[0] for loads in (True, False)))


@pytest.mark.parametrize(
    ("layer", "arrays", "name"),
    [("middle", "values", "weight"), ("up", "values", "weight"), ("norm", "running", "mean")],
)
def test_a_loop_undoes_a_write_by_loading_the_weights_that_it_has_taken(layer, arrays, name):
    trainer = stepped(trainer_of(SoloWorld(), build(), freeze="up", average=0.5), 1)
    kept = dict(trainer.weights())
    getattr(trainer.model.layers[layer], arrays)[name][...] = 0
    nn.load_weights(trainer.model, kept)
    assert_same(dict(trainer.weights()), kept)


@pytest.mark.thorough
def test_a_callback_rolls_a_run_back_to_weights_that_it_has_taken(tmp_path):
    class Rollback(Callback):
        def after_step(self, run, step):
            kept = dict(run.trainer.weights())
            run.trainer.model.layers["up"].values["weight"][...] = 0
            nn.load_weights(run.trainer.model, kept)

    for name, callbacks in ("plain", []), ("back", [Rollback()]):
        fit(trainer_of(SoloWorld(), build(), epochs=1), tmp_path / name, callbacks=callbacks, progress="none")
    plain, back = (mpitrain.load(tmp_path / name, build()).predict(POINTS) for name in ("plain", "back"))
    np.testing.assert_array_equal(back, plain)


@pytest.mark.thorough
def test_the_weights_of_a_run_on_other_data_are_not_loaded_into_a_training(tmp_path):
    fit(trainer_of(SoloWorld(), build(), epochs=1), tmp_path, progress="none")
    same = trainer_of(SoloWorld(), build(), lr=0)
    far = Features("far", None, 9 * POINTS, POINTS[..., :2], POINTS, POINTS[..., :2])
    other = Trainer(SoloWorld(), build(), NUMBERS, far, lr=0, global_batch=24)
    expected = mpitrain.load(tmp_path, same.model).predict(POINTS)
    np.testing.assert_allclose(same.predict(POINTS), expected, atol=1e-6)
    mpitrain.load(tmp_path, other.model)
    with pytest.raises(UsageError, match=r"another normalisation.* make a new trainer"):
        other.step()
    again = Trainer(SoloWorld(), other.model, NUMBERS, far, lr=0, global_batch=24)
    np.testing.assert_allclose(again.predict(POINTS), expected, atol=1e-5)


def test_a_second_stage_on_other_data_begins_with_the_function_of_the_first():
    first = stepped(trainer_of(SoloWorld(), build()))
    far = Features("far", None, 9 * POINTS + 1, POINTS[..., :2], POINTS, POINTS[..., :2])
    second = Trainer(SoloWorld(), first.model, NUMBERS, far, lr=0, global_batch=24)
    np.testing.assert_allclose(second.predict(POINTS), first.predict(POINTS), atol=1e-5)


def test_two_trainers_move_one_model_in_turn_and_each_evaluates_what_it_has_left():
    model, alone = build(), stepped(trainer_of(SoloWorld(), build(), global_batch=48), 3)
    first, second = (trainer_of(SoloWorld(), model, global_batch=48) for _ in range(2))
    left = stepped(first, 1).evaluate()
    outputs = stepped(second, 1).predict(POINTS)
    assert first.evaluate() == left
    np.testing.assert_allclose(model.predict(POINTS), outputs, atol=1e-6)
    assert_same(dict(stepped(first, 1).weights()), dict(alone.weights()), atol=1e-6)


@pytest.mark.parametrize("way", ["alone", pytest.param("all sides", marks=pytest.mark.thorough)])
def test_a_trained_body_keeps_its_weights_under_a_new_head(way):
    ranks, options = WAYS[way]

    def program(world):
        first = stepped(trainer_of(world, build(), **options))
        body = nn.Sequential(up=first.model.layers["up"], norm=first.model.layers["norm"])
        expected = dict(trainer_of(world, nn.Sequential(out=nn.Linear(4, 8), last=nn.Linear(8, 2))).weights())
        expected = {name: array for name, array in expected.items() if name.startswith("last")}
        expected |= {f"body.{name}": array for name, array in first.weights() if name.startswith(("up", "norm"))}
        assert_same(dict(trainer_of(world, nn.Sequential(body=body, last=nn.Linear(8, 2))).weights()), expected)

    virtual.run(program, ranks)


class Centring(nn.Layer):
    def __init__(self):
        self.mean = np.zeros(4, np.float32)

    def forward(self, x, call):
        if call.training:
            self.mean = (self.mean + x.mean(axis=0)) / 2
        return (x if call.training else x - self.mean), None

    def backward_input(self, context, dy):
        return dy


@pytest.mark.thorough(except_for=["data=3"])
@pytest.mark.parametrize("mesh", ["data=3", "pipeline=3", "data=2,pipeline=3"])
def test_what_a_custom_layer_keeps_reaches_the_next_trainer(mesh):
    def program(world):
        def trained():
            model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), Centring(), nn.Linear(4, 2))
            return stepped(trainer_of(world, model, mesh=mesh))

        found = trainer_of(world, trained().model).predict(POINTS)
        np.testing.assert_allclose(found, trained().predict(POINTS), atol=1e-6)

    virtual.run(program, 6 if "," in mesh else 3)


@pytest.mark.thorough
def test_given_weights_and_a_stored_run_win_and_reinitialise_draws_anew(tmp_path):
    drawn, model = dict(trainer_of(SoloWorld(), build()).weights()), build()
    fit(stored := trainer_of(SoloWorld(), build(), epochs=1), tmp_path, progress="none")
    for options in {"initial": drawn}, {"reinitialise": "*"}:
        stepped(trainer_of(SoloWorld(), model))
        assert_same(dict(trainer_of(SoloWorld(), model, **options).weights()), drawn)
    resumed = trainer_of(SoloWorld(), model, epochs=1)
    nn.init_weights(model, seed=3)
    fit(resumed, tmp_path, progress="none")
    assert_same(dict(trainer_of(SoloWorld(), model).weights()), dict(stored.weights()))


@pytest.mark.parametrize("twin", [lambda model: model, deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
@pytest.mark.parametrize("way", ["alone", "sharded bf16"])
def test_writes_into_a_trained_model_or_its_copy_reach_the_next_trainer(way, twin):
    def program(world):
        model = nn.Sequential(up=nn.Linear(4, 8), norm=nn.LayerNorm(8), head=nn.Linear(8, 2))
        with stepped(trainer_of(world, model, **WAYS[way][1])) as first:
            expected = dict(first.weights())
        model = twin(model)
        model.layers["up"].values["weight"][1] = expected["up.weight"][1] = 0.3
        model.layers["head"].values["bias"] = expected["head.bias"] = np.full(2, 0.7, np.float32)
        assert_same(dict(trainer_of(world, model).weights()), expected)

    virtual.run(program, WAYS[way][0])


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options", [{"precision": "bf16"}, {"shard": "parameters"}, {"mesh": "data=2,tensor=2"}], ids=str
)
def test_constant_weights_are_kept(monkeypatch, options):
    monkeypatch.setattr(frozen, "CONSTANT_FROM", 1)

    def program(world):
        first = stepped(trainer_of(world, build(), freeze=["up", "head"], **options))
        assert_same(dict(trainer_of(world, first.model, seed=1).weights()), dict(first.weights()))

    on_nodes(program, 4, 2)


def test_a_trainer_that_is_refused_leaves_the_model_as_it_was():
    model = nn.Sequential(up=nn.Linear(4, 8), head=nn.Linear(8, 2))
    nn.init_weights(model, seed=2)
    expected = model.layers["up"].values["weight"].copy()
    wide = Features("wide", None, np.tile(POINTS, 2), POINTS, np.tile(POINTS, 2), POINTS)
    with pytest.raises(UsageError, match="does not take"):
        Trainer(SoloWorld(), model, NUMBERS, wide, lr=0, global_batch=8, precision="bf16")
    np.testing.assert_array_equal(dict(trainer_of(SoloWorld(), model).weights())["up.weight"], expected)


@pytest.mark.thorough(except_for=["(0, 0, 1)"])
@pytest.mark.parametrize("seeds", [(0, 0, 1), (None, 0, 0), (0, None, None)], ids=str)
def test_ranks_with_different_weights_are_refused(seeds):
    def program(world):
        model = build()
        if seeds[world.rank] is not None:
            nn.init_weights(model, seeds[world.rank])
        with pytest.raises(UsageError, match=r"^the ranks' models have different weights in up.weight \(first on rank"):
            trainer_of(world, model)
        trainer_of(world, model, reinitialise="*").step()

    virtual.run(program, 3)


def test_a_model_whose_other_parts_are_on_other_ranks_is_refused():
    model = virtual.run(lambda world: trainer_of(world, build(), mesh="tensor=2").model, 2).results[0]
    with pytest.raises(UsageError, match="parts of this weight on ranks that are not here"):
        trainer_of(SoloWorld(), model)
    trainer_of(SoloWorld(), model, reinitialise="*").step()


def step_trainer_of(world, model, act=lambda: None, lr=0.05, **options):
    learner = Learner(model, partial(SGD, momentum=0), lr=lr)

    def step(batch):
        learner.learn(lambda x: (learner(x) ** 2).sum(axis=1), batch.inputs)
        return act()

    return StepTrainer(world, {"own": learner}, step, SAMPLES, global_batch=24, epochs=30, **options)


def test_the_learners_of_a_step_keep_their_weights():
    def program(world):
        model = nn.Sequential(up=nn.Linear(4, 8), head=nn.Linear(8, 2))
        first = dict(stepped(trainer_of(world, model, mesh="pipeline=2")).weights())
        second = step_trainer_of(world, model, precision="bf16", shard="optimiser")
        assert_same({name[4:]: array for name, array in second.weights()}, first)
        trained = {name[4:]: array for name, array in stepped(second).weights()}
        assert_same(dict(trainer_of(world, model).weights()), trained)

    virtual.run(program, 2)


SMALL = ["bf16", "fp16, frozen", "sharded bf16", "hybrid", "shared bf16", "shared in groups", "local"]


@pytest.mark.thorough(except_for=["shared bf16-kept"], one_in=3)
@pytest.mark.parametrize("how", ["loop", "kept", "assigned", "callback"])
@pytest.mark.parametrize("way", SMALL)
def test_small_writes_add_up_in_half_precision(tmp_path, way, how):
    ranks, options = WAYS[way]

    def program(world):
        trainer = trainer_of(world, build(), lr=0, epochs=10, **options)
        layer, before = trainer.model.layers["up"], dict(trainer.weights())["up.weight"]
        kept = layer.values["weight"] if how == "kept" else None

        def shrink(*_):
            weight = layer.values["weight"] if kept is None else kept
            if how == "assigned" and "frozen" not in way:
                layer.values["weight"] = weight * 0.999
            else:
                weight *= 0.999

        if how == "callback":
            callbacks = [type("Shrink", (Callback,), {"after_step": shrink})()]
            fit(trainer, tmp_path, callbacks=callbacks, progress="none", eval_every=10, save_every=10)
        while trainer.done < 20:
            trainer.step()
            shrink()
        np.testing.assert_allclose(dict(trainer.weights())["up.weight"], before * 0.999**20, rtol=2e-4)

    virtual.run(program, ranks, network="cluster")


@pytest.mark.parametrize("shard", ["none", pytest.param("optimiser", marks=pytest.mark.thorough)])
def test_small_writes_of_a_step_add_up_and_large_ones_show_at_once(shard):
    def program(world):
        model = nn.Sequential(up=nn.Linear(4, 8), head=nn.Linear(8, 2))

        def act():
            model.layers["up"].values["weight"] *= 0.999
            model.layers["head"].values["weight"][...] = 0
            model.layers["head"].values["bias"][...] = trainer.done
            assert (model(POINTS) == trainer.done).all()

        trainer = step_trainer_of(world, model, act, lr=0, precision="bf16", shard=shard)
        before = dict(trainer.weights())["own.up.weight"]
        np.testing.assert_allclose(dict(stepped(trainer, 20).weights())["own.up.weight"], before * 0.999**20, rtol=2e-4)

    virtual.run(program, 2)


@pytest.mark.thorough
def test_one_rank_of_a_node_may_make_a_small_write_into_shared_weights():
    def program(world):
        trainer = trainer_of(world, build(), lr=0, weights="shared", precision="bf16")
        before = dict(trainer.weights())["up.weight"]
        for _ in range(10):
            if world.rank == 1:
                trainer.model.layers["up"].values["weight"] *= 0.999
            trainer.step()
        np.testing.assert_allclose(dict(trainer.weights())["up.weight"], before * 0.999**10, rtol=2e-4)

    virtual.run(program, 3, network="cluster")


@pytest.mark.parametrize("change", ["write", "load"])
def test_a_parameter_server_refuses_other_weights_at_the_next_step(change):
    def program(world):
        trainer = trainer_of(world, build(), strategy="server")
        if change == "load":
            nn.init_weights(trainer.model, seed=1)
        else:
            trainer.model.layers["up"].values["weight"][0] = 0
        with pytest.raises(UsageError, match="change them before you make the trainer"):
            trainer.step()

    virtual.run(program, 2)


class Net(nn.Module):
    def __init__(self):
        self.blocks, self.head, self.gain = [nn.Linear(4, 8)], nn.Linear(8, 2), nn.Weight(np.ones(2))

    def __call__(self, x):
        return self.head(self.blocks[0](x)) * self.gain


def test_a_new_head_needs_a_new_trainer(tmp_path):
    model = Net()
    first = stepped(trainer_of(SoloWorld(), model))
    with pytest.raises(UsageError, match=r"^Net.head = ... has no effect: .* call trainer.close\(\) first"):
        model.head = nn.Linear(8, 2)
    first.close()
    model.head = nn.Linear(8, 2)
    second = trainer_of(SoloWorld(), model, epochs=1)
    np.testing.assert_array_equal(*(dict(one.weights())["blocks.0.weight"] for one in (first, second)))
    fit(second, tmp_path, progress="none")
    model.head = nn.Linear(8, 2)
    with pytest.raises(UsageError, match=r"^the model has other layers than when the trainer was made"):
        second.evaluate()


@pytest.mark.parametrize("kind", [Net, build])
def test_a_layer_that_is_replaced_in_a_list_or_a_dict_ends_the_next_step(kind):
    trainer = stepped(trainer_of(SoloWorld(), model := kind()), 1)
    layers, key = (model.blocks, 0) if kind is Net else (model.layers, "up")
    layers[key] = nn.Linear(4, 8)
    with pytest.raises(UsageError, match="has other layers than when the trainer was made"):
        trainer.step()


@pytest.mark.parametrize(
    ("thing", "name", "value", "remedy"),
    [
        *((thing, "requires_grad", False, "freeze=") for thing in (nn.Linear(2, 2), Net(), Net().gain)),
        (nn.Linear(2, 2), "trainable", False, "freeze="),
        (nn.Linear(2, 2), "weight", np.ones((2, 2)), r'values\["weight"\]'),
        (nn.Linear(2, 2), "bias", np.ones(2), r'values\["bias"\]'),
        (nn.Linear(2, 2), "bias", nn.Weight(np.ones(2)), r'values\["bias"\]'),
        (nn.LayerNorm(2), "gain", np.ones(2), r'values\["gain"\]'),
        (nn.BatchNorm(2), "running_mean", np.ones(2), r'running\["mean"\]'),
        (nn.BatchNorm(2), "running_var", np.ones(2), "running"),
        (nn.LayerNorm(2), "weight", np.ones(2), r'values\["gain"\]'),
        (Net().gain, "data", np.ones(2), r'values\[""\]'),
        (build(), "head", nn.Linear(8, 3), r'layers\["head"\]'),
        (build(), "last", nn.Linear(2, 3), "build a new Sequential"),
        (Learner(Net()), "freeze", "head", "make a new Learner"),
    ],
)
def test_the_habits_of_other_libraries_raise_in_their_line(thing, name, value, remedy):
    with pytest.raises(UsageError, match=rf"\.{name} = \.\.\. has no effect: .*{remedy}"):
        setattr(thing, name, value)


def test_a_program_may_keep_its_own_attributes_on_layers():
    class Own(nn.Linear):
        def __init__(self):
            super().__init__(2, 2)
            self.trainable = True

    layer, module = Own(), Net()
    layer.trainable, layer.mask, module.table = False, np.ones(2), np.ones(2)
    module.head.label, module.head.mask, module.head.requires_grad = "last", np.ones(2), True
    assert (layer.trainable, module.head.label) == (False, "last")


@pytest.mark.parametrize("copies", [False, True])
def test_a_loss_may_write_only_into_a_copy_of_a_frozen_weight(copies):
    model = Net()

    def loss(outputs, targets):
        bias = model.head.values["bias"].copy() if copies else model.head.values["bias"]
        bias += 1
        return ((outputs + bias - targets) ** 2).sum(axis=1)

    with nullcontext() if copies else pytest.raises(UsageError, match=r"a write into head.bias in a module or a loss"):
        Trainer(SoloWorld(), model, Task.from_function(loss), SAMPLES, lr=0.1, global_batch=24, freeze="head").step()


class Silenced(nn.Linear):
    def __call__(self, x):
        return 0 * super().__call__(x)


def patched():
    layer = nn.Linear(4, 2)
    layer.forward = lambda x, call: (0 * x[..., :2], None)
    return nn.Sequential(layer)


@pytest.mark.parametrize("make", [lambda: Silenced(4, 2), lambda: nn.Sequential(Silenced(4, 2)), patched])
def test_code_that_no_pass_would_run_is_refused(make):
    nn.init_weights(model := make())
    for use in model.predict, lambda _: trainer_of(SoloWorld(), model):
        with pytest.raises(UsageError, match=r"overrides __call__, but here only|forward is set on the object"):
            use(POINTS)


def test_a_module_and_a_step_use_the_call_of_a_subclass():
    model = Net()
    model.head = Silenced(8, 2)
    assert not trainer_of(SoloWorld(), model).predict(POINTS).std(axis=0).any()
    assert step_trainer_of(SoloWorld(), Silenced(4, 2)).step().loss == 0


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("stop_at", [pytest.param(None, marks=pytest.mark.thorough), 2])
@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=pytest.mark.thorough)])
def test_a_run_that_has_skipped_every_step_does_not_end_well(tmp_path, ranks, stop_at):
    task = Task.from_function(lambda outputs, targets: 1e3 * (outputs**2).sum(axis=1))

    class Stop(Callback):
        def after_step(self, run, step):
            if run.step == stop_at:
                run.stop("enough")

    def program(world, folder, epochs, callbacks=()):
        trainer = Trainer(world, Net(), task, SAMPLES, lr=1e-8, global_batch=24, epochs=epochs, precision="fp16")
        fit(trainer, folder, callbacks=callbacks, progress="none")

    for _ in range(2):
        with pytest.raises(Diverged, match="fp16: each step was skipped"):
            virtual.run(partial(program, folder=tmp_path / "short", epochs=2, callbacks=[Stop()]), ranks)
    assert not (tmp_path / "short" / "summary.json").exists()
    virtual.run(partial(program, folder=tmp_path / "long", epochs=12), ranks)
