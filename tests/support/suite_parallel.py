"""Buckets on any world: they go out as soon as backward is past them."""

from functools import partial

import numpy as np
import pytest
from fields import Fields, mixed_network

from mpitrain.data import Features, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, MODELS, NUMBERS, mlp
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import Size
from mpitrain.nn.container import Sequential
from mpitrain.nn.layer import Call
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layout import Layout
from mpitrain.optim import LAMB, LARS, SGD, Adagrad, Adam, AdamW, Lion, Muon
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import Mesh, meshes
from mpitrain.parallel.partition import ModelPartition, fits
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.sharded import ShardedGradients, ShardedOptimiser, ShardedParameters
from mpitrain.parallel.strategies.shared_weights import SharedWeights
from mpitrain.parallel.update import Update
from mpitrain.training.loop.summary import replicas_alike
from mpitrain.training.trainer import Trainer


class LoggingWorld:
    """Any world; writes down when its plans start."""

    def __init__(self, world):
        self._world, self.log, self.made = world, [], 0

    def __getattr__(self, name):
        return getattr(self._world, name)

    def plan(self, collective, buffer, **options):
        number, self.made = self.made, self.made + 1
        plan, log = self._world.plan(collective, buffer, **options), self.log
        start = plan.start

        def logged():
            log.append(f"bucket {number} goes out")
            return start()

        plan.start = logged
        return plan


def whole(world, model):
    """All of it on each rank."""
    return ModelPartition(model, Mesh(world), "1f1b", None, np.empty)


def after_forward(world, model):
    """Data parallelism of a small model, a bucket for each layer, once forward is done; and what backward takes."""
    layout = Layout.of(model)
    strategy = DataParallel(world, layout, partial(Update, world, whole(world, model), optimiser=SGD), bucket_bytes=1)
    layout.bind(model, strategy.values, strategy.gradients)
    logits, context = model.forward(np.ones((2, 6), np.float32), Call(True))
    strategy.scored(1.5, 2)
    return strategy, context, np.ones_like(logits)


def test_a_bucket_goes_out_while_backward_still_runs(world):
    world = LoggingWorld(world)
    model = mlp(6, 3, (5, 4))
    strategy, context, dy = after_forward(world, model)

    def finished(unit):
        world.log.append(f"{unit} is finished")
        strategy.finished(unit)

    model.backward(context, dy, finished=finished, input_gradient=False)
    assert world.log == [
        "fc3 is finished", "bucket 0 goes out",
        "fc2 is finished", "bucket 1 goes out",
        "fc1 is finished", "bucket 2 goes out",
    ]  # fmt: skip
    exchanged = strategy.finish()
    size = world.size
    assert (exchanged.loss_sum, exchanged.score_sum) == (1.5 * size, 2 * size)
    strategy.close()


def test_a_layer_that_does_not_say_that_it_has_finished_is_named(world):
    class Silent(Linear):
        def backward(self, context, dy, accumulate=False, finished=None, input_gradient=True):
            return super().backward(context, dy, accumulate, None, input_gradient)

    model = Sequential(fc1=Linear(6, 5), fc2=Silent(5, 3))
    strategy, context, dy = after_forward(world, model)
    model.backward(context, dy, finished=strategy.finished, input_gradient=False)
    with pytest.raises(RuntimeError, match=r"^the gradients of fc2 were not summed over the ranks: .*finished"):
        strategy.finish()
    strategy.close()


OPTIMISERS = {
    "sgd": (SGD, {}), "adamw": (AdamW, {"decays": "weights"}), "lamb": (LAMB, {"decays": "weights", "clip": 0.1}),
    "lars": (LARS, {"average": 0.9}), "adagrad": (Adagrad, {"microbatches": 2}), "lion": (Lion, {}),
    "muon": (Muon, {"decays": "weights"}),
}  # fmt: skip
POINTS = np.random.default_rng(0).uniform(-1, 1, (300, 2)).astype(np.float32)
INSIDE = (np.hypot(*POINTS.T) < 0.8).astype(np.int64)


def trained(world, strategy, optimiser=SGD, steps=5, **options):
    """A small network after some steps."""
    samples = Features("disc", 2, POINTS[60:], INSIDE[60:], POINTS[:60], INSIDE[:60])
    trainer = Trainer(
        world, mlp(2, 2, (33, 7)), CLASSES, samples, optimiser, strategy, lr=0.01, global_batch=50, **options
    )
    for _ in range(steps):
        trainer.step()
    return trainer


def parted(world):
    """The strategies by which each rank updates a part, where these ranks can; with a bucket for each layer."""
    buckets = [partial(kind, bucket_bytes=1) for kind in (ShardedOptimiser, ShardedGradients, ShardedParameters)]
    return [*buckets, *([SharedWeights] if world.node_size == world.size else [])]


@pytest.mark.thorough
@pytest.mark.parametrize("optimiser", OPTIMISERS)
def test_ranks_that_update_a_part_each_do_what_one_does(world, optimiser):
    """With each optimiser, decay of weights alone, clipping by the norm of all, averages and microbatches."""
    kind, options = OPTIMISERS[optimiser]
    alone = trained(SoloWorld(), DataParallel, kind, **options)
    for strategy in parted(world):
        trainer = trained(world, strategy, kind, **options)
        np.testing.assert_allclose(trainer.values, alone.values, rtol=1e-4, atol=1e-6, err_msg=str(strategy))
        assert replicas_alike(trainer)
        assert trainer.evaluate().loss == pytest.approx(alone.evaluate().loss, rel=1e-4)
        trainer.close()


def test_a_rank_keeps_the_state_of_its_part_alone(world):
    """Rajbhandari et al., section 5.1: Adam's two moments and the masters, divided by the number of ranks."""
    for strategy in parted(world):
        trainer = trained(world, strategy, Adam, steps=1)
        arrays = [trainer.strategy.masters, *(array for array in trainer.update.optimiser.own.values() if array.ndim)]
        assert len(arrays) == 3
        count, buckets = trainer.layout.count, len(trainer.layout.units)
        for array in arrays:
            assert abs(array.size - count / world.size) <= buckets
            assert world.allreduce(np.array([array.size]))[0] == count
        trainer.close()


@pytest.mark.thorough
def test_they_give_the_bits_of_plain_data_parallelism(world):
    """Where sums have the same order: two numbers have but one, and in bfloat16 both cut the data alike."""
    how = {"algorithm": "direct", "bucket_bytes": 1}
    precision = "bf16" if world.size > 2 else "fp32"
    plain = trained(world, partial(DataParallel, **how), precision=precision)
    for strategy in [ShardedOptimiser, *([] if world.size > 2 else parted(world))]:
        trainer = trained(world, Maker.of(strategy).with_fitting(**how), precision=precision)
        assert np.array_equal(plain.values, trainer.values), strategy
        trainer.close()
    plain.close()


@pytest.mark.thorough
@pytest.mark.parametrize("side", ["pipeline", "tensor", "sequence", "expert"])
def test_ranks_that_share_a_network_do_what_one_does(world, side):
    """On the mesh with as many sides as these ranks can have, that one among them."""
    model = partial(gpt, Size(2, 24, 4, 16), 256, 0.1, 8 if side == "expert" else None)
    samples = load(MODELS["gpt"].recipe.data, sequence=16)
    possible = [sides for sides in meshes(world.size) if sides["space"] == sides["shard"] == 1 and fits(model(), sides)]
    sides = max(possible, key=lambda sides: (sides[side] > 1, sum(size > 1 for size in sides.values())))

    def trained(mesh):
        options = {"lr": 0.01, "global_batch": 11, "microbatches": 2, "clip": 0.1, "precision": "fp64", "mesh": mesh}
        trainer = Trainer(mesh.world, model(), MODELS["gpt"].task, samples, AdamW, ShardedOptimiser, **options)
        losses = [trainer.step().loss for _ in range(3)]
        return losses, dict(trainer.weights())

    (losses, weights), (expected, alone) = trained(Mesh(world, **sides)), trained(Mesh(SoloWorld()))
    np.testing.assert_allclose(losses, expected, rtol=1e-10)
    for name, array in alone.items():
        np.testing.assert_allclose(weights[name], array, atol=1e-9, err_msg=f"{name} on {sides}")


@pytest.mark.thorough
@pytest.mark.parametrize("rows", [7, 137], ids=["thin slabs", "thick slabs"])
def test_ranks_that_share_a_field_do_what_one_does(world, rows):
    samples = Fields((rows, 5, 2), (rows, 5, 2)).as_arrays()

    def results(mesh):
        options = {"lr": 0.01, "global_batch": 3, "precision": "fp64", "mesh": mesh}
        with Trainer(mesh.world, mixed_network(), NUMBERS, samples, strategy=ShardedOptimiser, **options) as trainer:
            losses = [trainer.step().loss for _ in range(2)]
            return [*losses, *trainer.evaluate(), *trainer.predict(samples.test_inputs[:1]).ravel()]

    mesh = Mesh(world, space=world.size // 2 if world.size in (4, 8) else world.size)
    np.testing.assert_allclose(results(mesh), results(Mesh(SoloWorld())), atol=1e-10)
    mesh.close()


@pytest.mark.thorough
@pytest.mark.parametrize(("shard", "precision"), [(None, "fp32"), ("optimiser", "bf16"), ("parameters", "fp32")])
def test_a_reproducible_run_has_the_bits_of_one_rank(world, shard, precision):
    samples = load(MODELS["gpt"].recipe.data, sequence=16)

    def trained(world, shard):
        model, strategy = gpt(Size(1, 24, 4, 16), 256, 0.1), partial(SHARDED[shard], bucket_bytes=4000)
        options = {"lr": 0.01, "global_batch": 11, "clip": 0.1, "precision": precision, "reproducible": True}
        with Trainer(world, model, MODELS["gpt"].task, samples, AdamW, strategy, **options) as trainer:
            return [trainer.step().loss for _ in range(3)], trainer.values.tobytes()

    assert trained(world, shard) == trained(SoloWorld(), None)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "strategy", [partial(DataParallel, bucket_bytes=1), "local(every=2)", "diloco(every=2)", "dpsgd", "sgp", "median"]
)
def test_groups_do_what_plain_replicas_do(world, strategy):
    shards = world.size if world.size % 2 else 2
    run = partial(trained, strategy=strategy, optimiser=Muon, clip=0.1, precision="fp64", microbatches=2)
    with world.split(world.rank % shards) as peers, run(peers) as plain:
        expected = plain.values
    places = [{"shard": "optimiser"}, {}, *[{"weights": "shared"}] * (world.node_size == world.size)]
    for place in places if shards > 1 else [{}]:
        with run(world, mesh=f"shard={shards}", **place) as trainer:
            np.testing.assert_allclose(trainer.values, expected, atol=1e-9, err_msg=str(place))
