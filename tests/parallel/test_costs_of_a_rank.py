"""No rank pays for the whole model: in memory at the start, in bytes at the end, in Muon's products, or in rounding."""

import hashlib
import json
import math
import tracemalloc
from collections import Counter
from functools import partial

import ml_dtypes
import numpy as np
import pytest
from combination_models import MODELS, Drawn
from safetensors.numpy import load_file
from traffic import on_nodes, traffic

import mpitrain
from mpitrain import Trainer, nn, optim, virtual
from mpitrain.callbacks import KeepBest
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NEXT_TOKEN, Pretrained, mlp
from mpitrain.models.published.source import Published
from mpitrain.nn.cost import cost
from mpitrain.parallel import SHARDED, SharedWeights
from mpitrain.parallel.compressors import Half
from mpitrain.parallel.matrix_owners import MatrixOwners
from mpitrain.parallel.mesh import sides_of
from mpitrain.parallel.survey import stage_costs
from mpitrain.parallel.wide_sums import sum_type

pytestmark = pytest.mark.thorough

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
POINTS = np.random.default_rng(0).standard_normal((4, 5)).astype(np.float32)
SAMPLES = Features("signs", 2, POINTS, np.arange(4) % 2, POINTS, np.arange(4) % 2)


@pytest.fixture
def llama_8b(tmp_path):
    sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "vocab_size": 128256}
    config = sizes | {"model_type": "llama", "num_attention_heads": 32, "num_key_value_heads": 8}
    (tmp_path / "config.json").write_text(json.dumps(config))
    return Pretrained(Published(tmp_path))


def test_the_stages_of_an_8b_llama_are_balanced_without_its_parameters(llama_8b):
    tracemalloc.start()
    try:
        flops = stage_costs(llama_8b, np.zeros((1, 128), np.int64), SoloWorld())
        assert tracemalloc.get_traced_memory()[1] < 1 << 26
    finally:
        tracemalloc.stop()
    assert sum(flops.values()) == pytest.approx(2 * 128 * (8.03e9 - 128256 * 4096), rel=0.01)


@pytest.mark.parametrize("name", MODELS)
def test_these_costs_are_those_of_a_real_sample(name):
    model, sample = MODELS[name].build(True), Drawn(MODELS[name].data, False).test_batch(slice(1)).inputs
    sample = sample.astype(np.float32) if sample.dtype.kind == "f" else sample
    found = stage_costs(model, sample, SoloWorld())
    nn.init_weights(model)
    assert found == cost(model, sample).layers


def test_one_stage_computes_a_layer_that_is_custom():
    class Counted(nn.Linear):
        def forward(self, x, call):
            calls.append((len(x), call.training))
            return super().forward(x, call)

    calls = []
    found = virtual.run(lambda world: stage_costs(nn.Sequential(a=Counted(5, 3, bias=False)), POINTS[:1], world), 5)
    assert list(found.results) == [{"a": 2 * 5 * 3}] * 5 and calls == [(1, False)]


@pytest.mark.parametrize("mesh", ["data=3", "data=2,shard=2", "data=2,pipeline=2", "shard=2,tensor=2"])
def test_only_rank_0_receives_the_best_weights_and_those_of_the_hash(tmp_path, mesh):
    class Count(KeepBest):
        def after_evaluation(self, run, results):
            run.world.barrier()
            sent.clear()
            run.world.barrier()
            super().after_evaluation(run, results)

    def program(world):
        options = {"mesh": mesh, "shard": "optimiser", "lr": 0.1, "global_batch": 4}
        trainer = Trainer(world, model(), CLASSES, SAMPLES, **options)
        return mpitrain.fit(trainer, tmp_path, callbacks=[Count()], progress="none")["parameters_sha256"]

    model, ranks = partial(mlp, 5, 2, (256,) * 5), math.prod(sides_of(mesh).values())
    with traffic() as sent:
        (digest,) = set(virtual.run(program, ranks).results)
    layout, best = nn.Layout.of(model()), load_file(tmp_path / "best.safetensors")
    first, *others = (
        sum(sent[source, target] for source in range(ranks)) / (8 * layout.count) for target in range(ranks)
    )
    assert 0.49 < first < 1 and sum(others) < 0.4  # the first rank of a stage passes its shards on
    assert digest == hashlib.sha256(b"".join(best[slot.name].tobytes() for slot in layout.slots)).hexdigest()


@pytest.mark.parametrize("mesh", ["data=5", "tensor=3", "shard=2,tensor=2"])
@pytest.mark.parametrize("name", ["llama", "experts"])
def test_each_matrix_of_muon_is_orthogonalised_once(monkeypatch, name, mesh):
    def program(mesh, world):
        options = {"mesh": mesh, "shard": "gradients", "precision": "fp64", "lr": 0.1, "global_batch": 5}
        trainer = Trainer(world, MODELS[name].build(True), NEXT_TOKEN, Drawn("text", False), optim.Muon, **options)
        trainer.step()
        return trainer.values

    shapes, orthogonal = Counter(), optim.muon.orthogonal
    monkeypatch.setattr(optim.muon, "orthogonal", lambda matrix: shapes.update([matrix.shape]) or orthogonal(matrix))
    expected, once = program(None, SoloWorld()), shapes.copy()
    found = virtual.run(partial(program, mesh), math.prod(sides_of(mesh).values())).results[-1]
    np.testing.assert_allclose(found, expected, atol=1e-7)
    assert once and shapes == once + once


@pytest.mark.parametrize("ranks", [5, 8])
def test_the_ranks_share_muons_work_on_an_8b_llama(monkeypatch, llama_8b, ranks):
    def program(world):
        owners = MatrixOwners(world, SoloWorld(), matrices, [1] * len(matrices))  # a number stands for a shard
        assert len([*owners(lambda number: np.zeros(1), world.rank)]) == 32 * 4

    parameters = nn.Layout.of(llama_8b).parameters.values()
    matrices = [one for one in parameters if one.name.startswith("block") and len(one.shape) > 1]
    sizes, owned = [math.prod(one.shape) for one in matrices], [[] for _ in range(ranks)]
    monkeypatch.setattr(MatrixOwners, "_apply", lambda own, number, joined, rank: owned[rank].append(number))
    virtual.run(program, ranks)
    assert sorted(number for numbers in owned for number in numbers) == [*range(32 * 4)]
    assert max(sum(sizes[number] for number in numbers) for numbers in owned) < 1.05 * sum(sizes) / ranks


def test_the_ranks_own_as_many_matrices_with_groups(monkeypatch):
    def program(world):
        options = {"groups": [optim.ParameterGroup("fc[135].weight", 0.5)], "precision": "fp64", "shard": "optimiser"}
        trainer = Trainer(world, mlp(5, 2, (7,) * 6), CLASSES, SAMPLES, optim.Muon, lr=0.1, global_batch=4, **options)
        plain = Trainer(
            SoloWorld(),
            mlp(5, 2, (7,) * 6),
            CLASSES,
            SAMPLES,
            optim.Muon,
            lr=0.1,
            global_batch=4,
            **options | {"shard": None},
        )
        for one in trainer, plain:
            one.step()
        np.testing.assert_allclose(trainer.values, plain.values, atol=1e-9)

    owners, apply = Counter(), MatrixOwners._apply
    monkeypatch.setattr(MatrixOwners, "_apply", lambda own, *given: owners.update([own]) or apply(own, *given))
    virtual.run(program, 3)
    assert list(owners.values()) == [2, 2, 2]


def error_of(found, gradients):
    exact = gradients.astype(float).sum(axis=0)
    return np.linalg.norm(found.astype(float) - exact) / np.linalg.norm(exact)


@pytest.mark.parametrize("ranks", [2, 3, 5, 8, 9, 128, 4096])
@pytest.mark.parametrize("mean", [0, 1])
def test_even_a_chain_of_additions_stays_below_0_4_percent(ranks, mean):
    gradients = (np.random.default_rng(0).normal(mean, size=(ranks, 1009)) * np.linspace(1, 2, 1009)).astype(BFLOAT16)
    assert error_of(sum(gradients.astype(sum_type(BFLOAT16, ranks))).astype(BFLOAT16), gradients) < 0.004


@pytest.mark.parametrize("kind", [*SHARDED.values(), SharedWeights, Half])
def test_many_ranks_round_a_sum_of_bfloat16_once(kind):
    layout, ranks = nn.Layout.of(mlp(5, 2, (17, 3, 31, 9))), 19
    gradients = np.random.default_rng(0).standard_normal((ranks, layout.count)).astype(BFLOAT16)

    def program(world):
        if kind is Half:
            total = np.empty(layout.count, np.float32)
            Half(layout, 0).mean(world, gradients[world.rank].astype(np.float32), total, ranks)
            return total
        strategy = kind(world, layout, dict, dtype=BFLOAT16, **({} if kind is SharedWeights else {"bucket_bytes": 1}))
        strategy.scored(0, 0)
        for unit, span in layout.units.items():
            strategy.gradients[span][...] = gradients[world.rank, span]
            strategy.finished(unit)
        strategy.exchange_gradients()
        return strategy.whole(strategy.summed(), slice(0, layout.count))

    assert error_of(on_nodes(program, ranks, ranks).results[-1], gradients) < 0.002
