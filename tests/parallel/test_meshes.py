"""Ranks that share the work on any mesh compute what one rank does; and mistakes are noticed."""

import copy
import re
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
from states_in_memory import load_state

from mpitrain import virtual
from mpitrain.data import Features, Form, load
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, MODELS, mlp
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import Size
from mpitrain.nn import BatchNorm, Dropout, Embedding, Layer, Linear, ReLU, Sequential, SyncBatchNorm
from mpitrain.nn.container import Container
from mpitrain.nn.layer import Call
from mpitrain.optim import LAMB, LARS, AdamW, Muon
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import Mesh, sides_of
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pipeline import cuts
from mpitrain.parallel.strategies.data_parallel import DataParallel
from mpitrain.parallel.strategies.sharded import ShardedOptimiser
from mpitrain.testing import assert_equals_serial
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.replica import Replica
from mpitrain.training.trainer import Trainer
from mpitrain.training.trainer.state import state_of

pytestmark = pytest.mark.thorough

POINTS = np.random.default_rng(0).standard_normal((60, 6)).astype(np.float32)
LABELS = (POINTS[:, 0] > POINTS[:, 1]) * 1


def samples():
    return Features("signs", 6, POINTS[20:], LABELS[20:], POINTS[:20], LABELS[:20])


def network(name):
    """A small one of each kind, with data for it."""
    options = {"mlp": {"hidden": (24, 17)}, "cnn": {"channels": (4, 8), "hidden": (16,)}}.get(name, {})
    config = Config(model=name, **options).completed()
    data = load(config.recipe.data, sequence=16)
    model = gpt(Size(2, 24, 4, 16), 256, 0.1) if name == "gpt" else MODELS[name].build(Form.of(data), config.recipe)
    return model, data, MODELS[name].task


MESHES = ("data=3", "tensor=3", "pipeline=3", "data=2,tensor=4", "data=2,pipeline=2,tensor=2")


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("name", ["mlp", "cnn", "gpt", "dlrm"])
def test_every_mesh_computes_what_one_rank_does(name, mesh):
    """The gpt with tied weights and dropout; adaptive steps and clipping count each parameter once."""
    if name == "dlrm" and "pipeline" in mesh:
        pytest.skip("is no row of layers")
    model, data, task = network(name)
    assert_equals_serial(model, data, task, mesh=mesh, microbatches=3, steps=3)
    options = {"optimiser": AdamW, "decays": "weights", "clip": 0.1, "strategy": ShardedOptimiser}
    assert_equals_serial(model, data, task, mesh=mesh, microbatches=2, pipeline="zero_bubble", steps=3, **options)


@pytest.mark.parametrize("shard", ["gradients", "parameters"])
@pytest.mark.parametrize("name", ["cnn", "gpt", "dlrm"])
def test_what_is_gathered_when_it_is_needed_is_the_same(name, shard):
    """And what is computed a second time, with the same numbers dropped."""
    model, data, task = network(name)
    options = {"optimiser": AdamW, "clip": 0.1, "strategy": SHARDED[shard], "recompute": True, "steps": 3}
    assert_equals_serial(model, data, task, mesh="data=2,tensor=2", microbatches=2, **options)


def test_a_table_that_two_stages_share_stays_one():
    """Muon takes matrices, but no embeddings; the last stage has its copy of one in a linear layer."""
    model, data, task = network("gpt")
    assert_equals_serial(model, data, task, mesh="pipeline=2", optimiser=Muon, steps=3)


def test_weights_that_are_computed_later_are_exchanged_later():
    """Norms have their gradients at once; those of the layers before them are put off by `zero_bubble`."""
    model = Sequential(first=Linear(6, 8), norm=SyncBatchNorm(8), second=Linear(8, 2))
    assert_equals_serial(model, samples(), mesh="data=2,pipeline=2", pipeline="zero_bubble")
    model, data, task = network("gpt")
    assert_equals_serial(model, data, task, mesh="data=2,pipeline=3", microbatches=4, pipeline="zero_bubble", steps=2)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("optimiser", [LARS, LAMB])
def test_the_norm_of_a_layer_is_that_of_all_its_parts(optimiser):
    (model, data, task), mesh = network("gpt"), "data=2,pipeline=2,tensor=2"
    for strategy in (DataParallel, ShardedOptimiser):
        assert_equals_serial(model, data, task, mesh=mesh, optimiser=optimiser, clip=0.1, strategy=strategy, steps=3)


def test_batch_statistics_are_those_of_all_ranks():
    model, data, task = network("resnet20")
    assert_equals_serial(model, data, task, mesh="data=2,pipeline=2", steps=2, global_batch=4)


def test_statistics_that_ranks_keep_for_themselves_stay_with_their_layers():
    """One stage may have none."""
    normed = {
        "fc1": Linear(6, 8),
        "norm": BatchNorm(8, local=True),
        "relu": ReLU(),
        "fc2": Linear(8, 8),
        "out": Linear(8, 2),
    }
    for mesh in ("pipeline=2", "pipeline=3"):
        assert_equals_serial(Sequential(**normed), samples(), mesh=mesh)


class Doubled(Layer):
    """A layer of one's own, as in the documentation: it knows nothing of gradients that are put off."""

    def forward(self, x, call):
        return 2 * x, None

    def backward(self, context, dy, accumulate=False, finished=None, input_gradient=True):
        return 2 * dy


class Two(Container):
    """A container of one's own, which calls its layers by attributes."""

    def __init__(self):
        self.first, self.second = Linear(8, 8), Linear(8, 8)
        super().__init__({"first": self.first, "second": Sequential(a=self.second, b=ReLU(), c=Linear(8, 8))})
        self.second = self.layers["second"]

    def forward(self, x, call):
        y, first = self.first.forward(x, call)
        z, second = self.second.forward(y, call)
        return z, [first, second]

    def backward(self, context, dy, accumulate=False, finished=None, input_gradient=True, later=None):
        first, second = context
        dy = self.second.backward(second, dy, accumulate, self._reports(finished, "second"))
        return self.first.backward(first, dy, accumulate, self._reports(finished, "first"), input_gradient)


def test_layers_of_ones_own():
    model = Sequential(fc1=Linear(6, 8), mine=Doubled(), two=Two(), relu=ReLU(), fc2=Linear(8, 2))
    for mesh in ("pipeline=2", "tensor=2"):
        assert_equals_serial(model, samples(), mesh=mesh, pipeline="zero_bubble", microbatches=2, recompute=True)


def test_a_network_is_left_as_it_was_given():
    """Its layers know of their ties after a run in which others had them."""
    model = Sequential({"c.weight": "a.weight"}, a=Linear(8, 8), b=ReLU(), c=Linear(8, 8), d=Linear(8, 2))
    other, points = copy.deepcopy(model), np.resize(POINTS, (60, 8))
    data = Features("signs", 8, points[20:], LABELS[20:], points[:20], LABELS[:20])

    def losses(world, **sides):
        own, mesh = other if world.rank else model, Mesh(world, **sides)
        trainer = Trainer(world, own, CLASSES, data, lr=0.1, global_batch=20, mesh=mesh, reinitialise="*")
        return [trainer.step().loss for _ in range(3)]

    before = virtual.run(losses, 1).results[0]
    virtual.run(partial(losses, pipeline=2), 2)
    assert virtual.run(losses, 1).results[0] == before


def test_interleaved_stages_too():
    model, data, task = network("gpt")
    assert_equals_serial(model, data, task, mesh="data=2,pipeline=2,tensor=2", microbatches=4, pipeline="interleaved")


@pytest.mark.gate
def test_a_state_is_continued_on_any_mesh():
    """Also running statistics, which each stage has of its own, and an optimiser's vectors, cut in parts."""

    def trained(steps, states, sides, strategy=DataParallel):
        def main(world):
            model = Sequential(
                fc1=Linear(6, 8), relu=ReLU(), fc2=Linear(8, 8), norm=SyncBatchNorm(8), out=Linear(8, 2),
            )  # fmt: skip
            mesh = Mesh(world, **sides) if sides else None
            options = {"lr": 0.01, "global_batch": 12, "precision": "fp64", "mesh": mesh}
            trainer = Trainer(world, model, CLASSES, samples(), AdamW, strategy, **options)
            if states:
                load_state(trainer, *states)
            losses = [trainer.step().loss for _ in range(steps)]
            return losses, dict(trainer.weights()), deepcopy(state_of(trainer))

        return list(zip(*virtual.run(main, int(np.prod(list(sides.values())))).results, strict=True))

    *_, half = trained(3, (), {"data": 2, "pipeline": 2, "tensor": 2}, ShardedOptimiser)
    (expected, *_), (through, *_), _ = trained(5, (), {})
    for sides in ({}, {"data": 3}, {"pipeline": 2}, {"data": 2, "tensor": 2}):
        (losses, *_), (weights, *_), _ = trained(2, half, sides)
        np.testing.assert_allclose(losses, expected[3:], rtol=1e-10)
        assert weights.keys() == through.keys()
        for name, array in through.items():
            np.testing.assert_allclose(weights[name], array, rtol=1e-6, atol=1e-7, err_msg=name)


def forgotten(monkeypatch):
    """Gradients of norms and biases are not summed over the ranks that share layers."""
    monkeypatch.setattr(ModelPartition, "sum_gradients", lambda self, units, gradients: None)


def wrong_scale(monkeypatch):
    """Each gradient is divided by the samples of one rank."""
    loss = Replica.loss

    def wrong(self, output, batch, scale, **options):
        return loss(self, output, batch, scale * self.partition.group.size, **options)

    monkeypatch.setattr(Replica, "loss", wrong)


@pytest.mark.parametrize("mistake", [forgotten, wrong_scale])
def test_a_mistake_is_noticed(monkeypatch, mistake):
    model, data, task = network("mlp")
    assert_equals_serial(model, data, task, mesh="tensor=2", clip=0.1)
    mistake(monkeypatch)
    with pytest.raises(AssertionError, match="differs from one rank's by"):
        assert_equals_serial(model, data, task, mesh="tensor=2", clip=0.1)


def test_what_cannot_be_shared_is_refused_with_what_can():
    single, text = Sequential(fc=Linear(6, 2)), network("gpt")[1]
    nearest = "; the nearest mesh that fits is "
    for mesh, model, data, expected in (
        (
            "tensor=2", single, samples(), "tensor: this model has no layer to share: expected attention, an "
            f"embedding, or two linear layers with only an activation between them{nearest}data=2",
        ),
        (
            "tensor=4", mlp(6, 2, (3,)), samples(), "tensor: this model has no layer to share: expected attention, "
            f"an embedding, or two linear layers with only an activation between them{nearest}data=2,tensor=2",
        ),
        (
            "data=2,tensor=3", gpt(Size(1, 8, 2, 16), 256), text,
            f"tensor: 3 ranks cannot share 2 heads{nearest}data=3,tensor=2",
        ),
        (
            "pipeline=2", single, samples(), "pipeline: 2 parts need a Sequential of as many layers or more, found "
            f"Sequential of 1{nearest}data=2",
        ),
    ):  # fmt: skip
        with pytest.raises(UsageError, match=f"^{re.escape(expected)}(\n|$)"):
            assert_equals_serial(model, data, mesh=mesh)
    wrong = (
        r"mesh data=1,tensor=2: expected 2 ranks, found 6; start 2 \(mpitrain run -n 2\), or use mesh data=3,tensor=2"
    )
    with pytest.raises(UsageError, match=f"^{wrong}\n"):
        virtual.run(lambda world: Mesh(world, tensor=2, data=1), 6)
    for text in ("tensor", "data=0", "rows=2", "data=2,data=2"):
        with pytest.raises(UsageError, match=f"^--mesh {text}: expected sizes such as "):
            sides_of(text)


def test_dropout_between_two_layers_keeps_them_apart():
    """Its mask depends on which numbers of a sample these are."""
    model = Sequential(fc1=Linear(6, 8), drop=Dropout(0.5), fc2=Linear(8, 2))
    with pytest.raises(UsageError, match=r"^tensor: this model has no layer to share"):
        assert_equals_serial(model, samples(), mesh="tensor=2")


def test_an_id_outside_of_a_shared_table_is_named():
    def main(world):
        partition = ModelPartition(Sequential(table=Embedding(256, 8)), Mesh(world, tensor=2), "1f1b", None, np.empty)
        partition.model.forward(np.full((1, 16), 300), Call(False, counts=(1, 1)))

    with pytest.raises(ValueError, match=r"^id 300 at place \(0, 0\): expected 0 to 255, for a table of 256 rows"):
        virtual.run(main, 2)


def test_sides_may_be_short():
    assert sides_of("dp=2,tp=4") == {"data": 2, "tensor": 4}


def test_stages_cost_as_much_as_each_other():
    assert cuts([1, 1, 1, 1], 2) == [0, 2, 4]
    assert cuts([4, 1, 1, 1, 1], 2) == [0, 1, 5]
    assert cuts([1, 5, 1, 1], 3) == [0, 1, 2, 4]


@pytest.mark.parametrize(
    ("model", "expected"),
    [(mlp(64, 8, (128,)), (64 * 128 + 128 + 128 * 8) // 4 + 8), (Sequential(table=Embedding(256, 8)), 256 * 8 // 4)],
)
def test_a_rank_holds_its_part_alone(model, expected):
    """Megatron-LM: each rank has 1 / t of the weights of two linear layers, and of the rows of a table."""

    def count(world):
        return ModelPartition(model, Mesh(world, tensor=4), "1f1b", None, np.empty).layout.count

    assert virtual.run(count, 4).results == [expected] * 4


@pytest.mark.parametrize(
    ("strategy", "compress"),
    [("sync", "topk"), ("sync", "qsgd"), ("sync", "powersgd"), ("local(every=2)", "sign"), ("dpsgd", "topk")],
)
def test_compression_keeps_what_a_tensor_group_shares_identical(strategy, compress):
    config = Config(hidden=(40, 30, 20), mesh="data=2,tensor=2", strategy=strategy, compress=compress).completed()
    data = config.load()

    def main(world):
        trainer = build(world, config, data)
        for _ in range(4):
            trainer.step()
        shared = [trainer.strategy.masters[slot.span] for slot in trainer.layout.slots if slot.cut is None]
        return trainer.mesh.at["data"], np.concatenate(shared).tobytes()

    found = virtual.run(main, ranks=4).results
    assert len(set(found)) == 2
