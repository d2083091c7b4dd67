"""What a program writes into weights between two steps is trained on, evaluated and stored, as in plain float32."""

from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import WrongBits
from mpitrain.models import NUMBERS
from mpitrain.ops import changes, emulated
from mpitrain.ops.changes import checksum
from mpitrain.optim import SGD
from mpitrain.parallel import frozen
from mpitrain.training.weights import write_watch

POINTS = np.random.default_rng(0).standard_normal((24, 5)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS[:, :2], POINTS, POINTS[:, :2])

WAYS = {
    "plain bf16": (2, {"precision": "bf16"}),
    "sharded optimiser": (3, {"shard": "optimiser"}),
    "fp16 alone": (1, {"precision": "fp16"}),
    "sharded gradients in bf16": (5, {"shard": "gradients", "precision": "bf16"}),
    "hybrid": (4, {"mesh": "data=2,shard=2", "shard": "optimiser"}),
    "hybrid in bf16": (8, {"mesh": "data=2,shard=4", "shard": "gradients", "precision": "bf16"}),
    "shared in bf16": (3, {"weights": "shared", "precision": "bf16"}),
    "shared in groups": (4, {"mesh": "data=2,shard=2", "weights": "shared"}),
    "local in bf16": (3, {"strategy": "local(every=2)", "precision": "bf16"}),
    "gossip in bf16": (3, {"strategy": "sgp", "precision": "bf16"}),
}
every_way = pytest.mark.parametrize("way", WAYS)


def build():
    return nn.Sequential(up=nn.Linear(5, 7), bend=nn.Tanh(), head=nn.Linear(7, 2))


def trainer_of(world, **options):
    optimiser = partial(SGD, momentum=0)
    return Trainer(world, build(), NUMBERS, SAMPLES, optimiser, lr=0.1, global_batch=12, epochs=2, **options)


def prune(trainer):
    trainer.model.layers["up"].values["weight"][1::2] = 0


def calling(hook, act):
    return type("Acting", (Callback,), {hook: lambda self, run, *_: act(run.trainer)})()


def on_ranks(way, program, **more):
    ranks, options = WAYS[way]
    return virtual.run(lambda world: program(trainer_of(world, **options | more)), ranks, network="cluster").results[0]


def world_of(device):
    return nullcontext(SoloWorld()) if device.on_host else reach_devices(SoloWorld(), device)


def fitted(folder, *callbacks):
    def program(trainer):
        fit(trainer, folder, callbacks=callbacks, progress="none")
        return dict(trainer.weights())

    return program


@pytest.mark.thorough(except_for=["plain bf16-after_step"], one_in=3)
@pytest.mark.parametrize("hook", ["on_start", "after_step", "after_evaluation"])
@every_way
def test_a_pruned_model_is_stored_as_in_plain_float32(tmp_path, way, hook, caplog):
    ranks, options = WAYS[way]
    on_ranks(way, fitted(tmp_path / "run", calling(hook, prune)))
    plain = {"strategy": options["strategy"]} if "strategy" in options else {}
    program = fitted(tmp_path / "plain", calling(hook, prune))
    expected = virtual.run(lambda world: program(trainer_of(world, **plain)), ranks).results[0]["up.weight"]
    stored = mpitrain.load(tmp_path / "run", build()).layers["up"].values["weight"]
    if options.get("precision") != "fp16":  # which skips its first steps
        np.testing.assert_allclose(stored, expected, atol=5e-3 if "precision" in options else 1e-6)
    assert np.abs(stored[1::2]).max() <= (0.2 if hook == "on_start" else 0)
    assert "write" not in caplog.text


@pytest.mark.thorough
@every_way
def test_a_callback_that_writes_nothing_changes_no_bit(tmp_path, way):
    watched = on_ranks(way, fitted(tmp_path / "watched", calling("after_step", Trainer.evaluate)), average=0.5)
    np.testing.assert_equal(watched, on_ranks(way, fitted(tmp_path / "plain"), average=0.5))


def test_a_run_without_a_callback_of_the_program_pays_nothing_in_its_steps(tmp_path, monkeypatch):
    counted = []
    monkeypatch.setattr(write_watch, "checksum", lambda arrays: counted.append(1) or 0)

    def count(epochs):
        counted.clear()
        trainer = Trainer(
            SoloWorld(), build(), NUMBERS, SAMPLES, lr=0.1, global_batch=6, epochs=epochs, precision="bf16"
        )
        fit(trainer, tmp_path / str(epochs), callbacks=[KeepBest()], progress="none")
        return len(counted)

    assert count(1) == count(3)


@pytest.mark.thorough(except_for=["sharded optimiser"])
@every_way
def test_a_write_in_a_loop_of_the_program_lasts(way):
    def program(trainer):
        weight = trainer.model.layers["up"].values["weight"]
        trainer.step()
        weight[...] = 30  # the tanh passes on next to no gradient
        trainer.step()
        return dict(trainer.weights())["up.weight"]

    np.testing.assert_allclose(on_ranks(way, program), 30, atol=0.5)


def test_a_write_outlasts_an_evaluation_in_the_same_callback(tmp_path):
    def act(trainer):
        prune(trainer)
        trainer.evaluate()

    trainer = trainer_of(SoloWorld(), precision="bf16", average=0.5)
    fit(trainer, tmp_path, callbacks=[calling("after_step", act)], progress="none")
    assert not dict(trainer.parameters())["up.weight"][1::2].any()


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_an_array_in_the_place_of_a_weight_is_a_write(tmp_path, precision):
    def clip(trainer):
        values = trainer.model.layers["up"].values
        values["weight"] = np.clip(values["weight"], -0.125, 0.125).astype(values["weight"].dtype)

    trainer = trainer_of(SoloWorld(), precision=precision)
    fit(trainer, tmp_path, callbacks=[calling("after_step", clip)], progress="none")
    assert np.abs(mpitrain.load(tmp_path, build()).layers["up"].values["weight"]).max() < 0.126


@pytest.mark.thorough(except_for=["True"])
@pytest.mark.parametrize("swaps", [False, True])
def test_weights_that_are_changed_for_an_evaluation_and_put_back_keep_their_bits(tmp_path, swaps):
    def probe(trainer):
        values = trainer.model.layers["up"].values
        kept = values["weight"] if swaps else values["weight"].copy()
        if swaps:
            values["weight"] = np.zeros_like(kept)
        values["weight"][...] = 0
        trainer.evaluate()
        if not swaps:
            values["weight"][...] = kept
        else:
            values["weight"] = kept

    probed = on_ranks("plain bf16", fitted(tmp_path / "probed", calling("after_step", probe)))
    np.testing.assert_equal(probed, on_ranks("plain bf16", fitted(tmp_path / "plain")))


def test_a_write_after_an_interrupted_step_is_adopted(tmp_path, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    trainer = trainer_of(SoloWorld(), precision="bf16")
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(trainer.passes, "forward_and_backward", interrupt)
        fit(trainer, tmp_path, progress="none")
    prune(trainer)
    assert not dict(trainer.weights())["up.weight"][1::2].any()


@pytest.mark.parametrize("writers", [(0, 1), (1,)])
def test_tensor_ranks_must_all_write_a_frozen_weight_that_each_has(tmp_path, writers):
    def act(trainer):
        if trainer.world.rank in writers:
            trainer.model.layers["norm"].values["gain"][...] = 0.25

    def program(world):
        model = nn.Sequential(up=nn.Linear(5, 8), norm=nn.LayerNorm(8), mid=nn.Linear(8, 8), head=nn.Linear(8, 2))
        trainer = Trainer(world, model, NUMBERS, SAMPLES, lr=0.1, global_batch=12, mesh="tensor=2", freeze="norm")
        fit(trainer, tmp_path, callbacks=[calling("after_step", act)], progress="none")

    with nullcontext() if len(writers) == 2 else pytest.raises(UsageError, match="the same write on all ranks"):
        virtual.run(program, 2)


def test_a_hook_that_is_set_on_an_object_may_write(tmp_path):
    callback = Callback()
    callback.after_step = lambda run, _: prune(run.trainer)
    assert not on_ranks("plain bf16", fitted(tmp_path, callback))["up.weight"][1::2].any()


@pytest.mark.parametrize("best_is_first", [False, True])
def test_the_results_are_those_of_the_stored_weights_after_a_write_behind_an_evaluation(tmp_path, best_is_first):
    callbacks = [calling("after_evaluation", prune), KeepBest()][:: -1 if best_is_first else 1]
    summary = fit(trainer_of(SoloWorld()), tmp_path, callbacks=callbacks, progress="none")
    stored = Trainer(SoloWorld(), mpitrain.load(tmp_path, build()), NUMBERS, SAMPLES, lr=0, global_batch=12)
    assert summary["test_loss"] == pytest.approx(stored.evaluate().loss)


def test_a_loop_over_the_weights_of_a_pipeline_is_refused():
    def program(world):
        layers = trainer_of(world, mesh="pipeline=2").model.layers
        return [name for layer in layers.values() for name in layer.values]

    with pytest.raises(UsageError, match="cannot be written while it trains"):
        virtual.run(program, 2)


def test_a_write_into_the_masters_is_not_undone(tmp_path):
    callback = calling("after_step", lambda trainer: trainer.strategy.masters.fill(1 / 3))
    assert np.all(on_ranks("plain bf16", fitted(tmp_path, callback))["up.weight"] == np.float32(1 / 3))


@pytest.mark.parametrize("device", ["cpu", pytest.param("emulated", marks=pytest.mark.kernels)])
def test_a_frozen_weight_is_stored_as_it_was_written_and_else_keeps_its_bits(tmp_path, device):
    with world_of(found := find(device)) as world:
        trainer = trainer_of(world, precision="bf16", freeze="up", device=found)
        expected = dict(trainer.weights())["up.weight"]
        fit(trainer, tmp_path, callbacks=[calling("after_step", prune)], progress="none")
    expected[1::2] = 0
    np.testing.assert_array_equal(mpitrain.load(tmp_path, build()).layers["up"].values["weight"], expected)


@pytest.mark.parametrize(
    ("device", "error", "words"),
    [("cpu", ValueError, "read-only"), pytest.param("emulated", UsageError, "are constant", marks=pytest.mark.kernels)],
)
def test_a_write_into_the_copy_of_a_constant_weight_is_refused(tmp_path, monkeypatch, device, error, words):
    monkeypatch.setattr(frozen, "CONSTANT_FROM", 1)
    with world_of(found := find(device)) as world, pytest.raises(error, match=words):
        trainer = trainer_of(world, precision="bf16", freeze="up", device=found)
        fit(trainer, tmp_path, callbacks=[calling("after_step", prune)], progress="none")


def test_a_callback_writes_into_each_learner_of_a_step(tmp_path):
    student, teacher = Learner(build(), SGD, lr=0.1, freeze="head"), Learner(build())

    def write(trainer):
        for layer in student.network.layers["up"], student.network.layers["head"], teacher.network.layers["up"]:
            layer.values["bias"][...] = 0.25

    def step(batch):
        student.learn(lambda x: ((student(x) - teacher(x)) ** 2).sum(axis=1), batch.inputs)

    learners = {"student": student, "teacher": teacher}
    trainer = StepTrainer(SoloWorld(), learners, step, SAMPLES, global_batch=12, precision="bf16")
    fit(trainer, tmp_path, callbacks=[calling("after_step", write)], progress="none")
    weights = dict(trainer.weights())
    assert all(np.all(weights[f"{name}.bias"] == 0.25) for name in ("student.up", "student.head", "teacher.up"))


def prune_on(rank):
    return lambda trainer: prune(trainer) if trainer.world.rank == rank else None


@pytest.mark.thorough(except_for=["sharded optimiser-0"])
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("way", ["sharded optimiser", "hybrid", "sharded gradients in bf16"])
def test_a_write_of_one_shard_alone_is_refused_before_it_is_saved(tmp_path, way, rank):
    with pytest.raises(UsageError, match=r"^step 2: ranks that shard one model have written different .* all ranks"):
        on_ranks(way, fitted(tmp_path, calling("after_step", prune_on(rank))))
    assert not list(tmp_path.rglob("*.safetensors"))


@pytest.mark.parametrize(("precision", "error"), [("bf16", UsageError), ("fp32", WrongBits)])
def test_a_write_of_one_replica_after_the_last_evaluation_ends_the_run(tmp_path, precision, error):
    with pytest.raises(error, match=r"the same write on all ranks|code that changes them on some ranks"):
        on_ranks("plain bf16", fitted(tmp_path, calling("after_evaluation", prune_on(1))), precision=precision, steps=2)


@pytest.mark.parametrize("options", [{}, {"precision": "fp32"}, {"strategy": "local(every=2)", "freeze": "up"}])
def test_a_write_of_one_replica_in_a_loop_is_refused(options):
    def program(trainer):
        trainer.step()
        prune(trainer)
        trainer.evaluate()
        trainer.step()
        if trainer.world.rank == 1:
            trainer.model.layers["up"].values["bias"][...] = 1
        with pytest.raises(UsageError, match=r"^step 2: the replicas differ after a write into their weights"):
            trainer.evaluate()

    on_ranks("plain bf16", program, **options)


@pytest.mark.parametrize("writes", [False, True])
def test_a_parameter_server_refuses_a_write(tmp_path, writes):
    callback = calling("after_step", prune_on(1 if writes else None))
    with pytest.raises(UsageError, match="fetches them from the servers") if writes else nullcontext():
        on_ranks("plain bf16", fitted(tmp_path, callback), strategy="server", precision="fp32")


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize("rows", [2, 101, 1024])
def test_the_checksum_sees_a_swap_a_sign_and_one_bit(dtype, rows):
    weight = np.random.default_rng(rows).standard_normal((rows, 64)).astype(dtype)
    nudged = weight.copy()
    nudged[-1, -1] = np.nextafter(weight[-1, -1], 9)
    changed = weight, weight[[1, 0, *range(2, rows)]], -weight, nudged, weight[:0]
    assert len({checksum([one]) for one in changed}) == len(changed)
    assert checksum([weight.copy()]) == checksum([weight])


@pytest.mark.parametrize("rows", [3, 4, 7])
def test_a_device_has_the_checksum_of_the_host(rows, monkeypatch):
    monkeypatch.setattr(changes, "ROWS_AS_ONE", 2)
    vector = np.random.default_rng(rows).standard_normal(rows * changes.COLUMNS + 5)
    assert checksum([emulated.asarray(vector)]) == checksum([vector])
