"""The whole interface at once, on every mesh and strategy: masks, frozen parameters, groups, a metric, callbacks, a
resume, `predict` and `load`."""

import json
import math
from functools import cache, partial

import numpy as np
import pytest
from padded import LENGTH, TASK, samples, tagger

import mpitrain
from mpitrain import virtual
from mpitrain.callbacks import EarlyStopping, KeepBest
from mpitrain.nn import Layout
from mpitrain.optim import LAMB, LARS, SGD, Adagrad, AdamW, Lion, Muon, ParameterGroup
from mpitrain.parallel import SHARDED, Mesh, SharedWeights, strategy_named
from mpitrain.parallel.mesh import meshes, shown, sides_of
from mpitrain.testing import assert_equals_serial

SAME = {name or "sync": partial(kind, bucket_bytes=300) for name, kind in SHARDED.items()} | {"shared": SharedWeights}
"""Strategies whose numbers are those of one rank."""

OTHERS = {
    "local": strategy_named("local(every=2)"),
    "diloco": strategy_named("diloco(every=2, fragments=2)"),
    "dpsgd": strategy_named("dpsgd"),
    "sgp": strategy_named("sgp"),
    "median": strategy_named("median"),
    "trimmed_mean": strategy_named("trimmed_mean"),
    "topk": strategy_named("sync", "topk(share=0.5)"),
    "powersgd": strategy_named("sync", "powersgd(rank=2)"),
    "choco": strategy_named("dpsgd", "qsgd"),
}
ONE_NODE = "cluster"
FREEZE = ["encoder.*", "second.mlp.body.up.weight", "norm.bias"]
GROUPS = [ParameterGroup("head", lr_scale=2), ParameterGroup("*.bias", weight_decay=0)]
INPUTS, _, MASK, _ = samples().test_batch(slice(None))


def fitted(folder, mesh="data=1", strategy="sync", steps=None, **options):
    """Return what each rank has at the end: the summary, the weights, and its outputs."""
    sides = sides_of(mesh)
    options = {"microbatches": 2, "precision": "fp64", "freeze": FREEZE, "groups": GROUPS, "clip": 1.0} | options
    if strategy in ("topk", "powersgd", "choco"):
        options["precision"] = "fp32"

    def program(world):
        making = (SAME | OTHERS)[strategy]
        trainer = mpitrain.Trainer(
            world, tagger(), TASK, samples(), AdamW, making, lr=0.01, global_batch=11, epochs=3, steps=steps,
            mesh=Mesh(world, **sides), **options,
        )  # fmt: skip
        callbacks = [EarlyStopping("f1", patience=3), KeepBest("f1")]
        summary = mpitrain.fit(trainer, folder, callbacks=callbacks, progress="none")
        return summary, dict(trainer.weights()), trainer.predict(INPUTS, MASK)

    return virtual.run(program, math.prod(sides.values()), ONE_NODE if strategy == "shared" else "flat").results


def epochs(folder):
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [[line[key] for key in ("train_loss", "test_loss", "test_f1")] for line in lines if line["kind"] == "epoch"]


@pytest.fixture(scope="module")
def serial(tmp_path_factory):
    folder = tmp_path_factory.mktemp("serial")
    return *fitted(folder, microbatches=1)[0], epochs(folder)


@cache
def initial():
    layout = Layout.of(tagger())
    layout.initialise(values := np.empty(layout.count), 0)
    return layout.named(values)


QUICK = {
    ("data=3", "sync"), ("data=3", "parameters"), ("data=2,pipeline=2", "optimiser"), ("data=3", "shared"),
    ("data=3", "local"), ("data=3", "median"), ("data=2,tensor=2", "powersgd"),
}  # fmt: skip


def cases():
    plain = [
        sides
        for sides in (*meshes(3), *meshes(4))
        if sides["expert"] == sides["sequence"] == sides["space"] == sides["shard"] == 1
    ]
    for strategy in (*SAME, "topk"):
        yield pytest.param("data=2,sequence=2", strategy, marks=pytest.mark.thorough)
    for sides in [*plain, meshes(5)[0], sides_of("data=2,pipeline=2,tensor=2")]:
        for strategy in SAME | OTHERS:
            refused = strategy in ("gradients", "parameters") and sides["pipeline"] > 1
            if not refused:
                case = shown(sides), strategy
                yield pytest.param(*case, marks=() if case in QUICK else pytest.mark.thorough)


@pytest.mark.thorough(one_in=8)
@pytest.mark.parametrize(("mesh", "strategy"), list(cases()))
def test_it_trains_resumes_and_predicts(tmp_path, serial, mesh, strategy):
    straight = fitted(tmp_path / "straight", mesh, strategy)
    fitted(tmp_path / "run", mesh, strategy, steps=4)
    summary, weights, outputs = fitted(tmp_path / "run", mesh, strategy)[-1]
    assert summary["resumed_at"] == 4 and summary["parameters_sha256"] == straight[0][0]["parameters_sha256"]
    assert epochs(tmp_path / "run") == pytest.approx(np.array(epochs(tmp_path / "straight")), rel=1e-12)
    for name, array in weights.items():
        assert np.array_equal(array, initial()[name].astype(array.dtype)) == (
            name.startswith("encoder.") or name in FREEZE
        ), name
    for _, _, others in straight:
        np.testing.assert_array_equal(others, outputs)
    loaded = mpitrain.load(tmp_path / "run", tagger())
    np.testing.assert_allclose(loaded.predict(INPUTS, MASK), outputs, atol=1e-4)
    best = mpitrain.load(tmp_path / "straight", tagger(), best=True).predict(INPUTS, MASK)
    labels = samples().test_batch(slice(None)).targets
    counted = MASK & (labels >= 0)
    (f1,) = TASK.metrics
    assert f1.value(f1.sums(best[counted], labels[counted])) == max(f1 for *_, f1 in epochs(tmp_path / "straight"))
    if strategy in SAME:
        np.testing.assert_allclose(outputs, serial[2], atol=1e-9)
        np.testing.assert_allclose(epochs(tmp_path / "run"), serial[3], rtol=1e-10)


@pytest.mark.thorough
def test_it_resumes_on_another_mesh(tmp_path, serial):
    fitted(tmp_path, "data=2,tensor=2", "parameters", steps=2)
    fitted(tmp_path, "pipeline=3", steps=5)
    np.testing.assert_allclose(fitted(tmp_path, "data=3", "optimiser")[0][2], serial[2], atol=1e-9)


@pytest.mark.thorough
@pytest.mark.parametrize("pipeline", ["gpipe", "1f1b", "interleaved", "zero_bubble"])
@pytest.mark.parametrize("freeze", [["!head"], ["encoder", "first"], ["!encoder"], ["!first.mlp"], []], ids=str)
def test_stages_below_the_lowest_learning_layer_have_no_backward(pipeline, freeze):
    options = {"freeze": freeze, "pipeline": pipeline, "microbatches": 2, "recompute": bool(freeze), "steps": 2}
    assert_equals_serial(tagger(), samples(), TASK, mesh="pipeline=2,tensor=2", **options)


@pytest.mark.thorough(except_for=["Muon"])
@pytest.mark.parametrize("optimiser", [SGD, Adagrad, Lion, LAMB, LARS, Muon], ids=lambda kind: kind.__name__)
def test_groups_with_every_optimiser_in_shards(optimiser):
    options = {"freeze": FREEZE, "groups": [*GROUPS, ParameterGroup("first.mlp", 0.5, 0.2)], "steps": 3}
    mesh = "data=3" if optimiser is Muon else "data=3,tensor=2"
    assert_equals_serial(
        tagger(), samples(), TASK, mesh=mesh, optimiser=optimiser, strategy=SAME["parameters"], **options
    )


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_frozen_parameters_keep_all_their_digits_in_half_precision(tmp_path, precision):
    fitted(tmp_path, "data=2", "optimiser", precision=precision, steps=4)
    _, weights, outputs = fitted(tmp_path, "data=2", "optimiser", precision=precision)[0]
    name = "encoder.embed.weight"
    np.testing.assert_array_equal(weights[name], initial()[name].astype(np.float32))
    assert outputs.dtype == np.float32 and outputs.shape == (13, LENGTH, 3)
    np.testing.assert_allclose(mpitrain.load(tmp_path, tagger()).predict(INPUTS, MASK), outputs, atol=0.15)


def test_options_in_groups_are_those_given_one_by_one():
    def loss(**options):
        trainer = mpitrain.Trainer(mpitrain.init("solo"), tagger(), TASK, samples(), lr=1, global_batch=9, **options)
        return [trainer.step().loss for _ in range(3)]

    grouped = loss(
        optimisation=mpitrain.Optimisation(clip=5, freeze="first"),
        computation=mpitrain.Computation(precision="fp64"),
        clip=0.1,
    )
    assert grouped == loss(clip=0.1, freeze="first", precision="fp64") != loss(clip=0.1, precision="fp64")
    with pytest.raises(TypeError, match=r"^Trainer\(\) got an unexpected keyword argument 'frezze'; did you mean 'fre"):
        loss(frezze="first")
