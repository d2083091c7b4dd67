"""Fine-tuning: a trainer starts from the weights of a run, with that run's normalisation, and a new head."""

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, UsageError, init, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import BatchNorm, Linear, Sequential

POINTS = np.random.default_rng(0).normal(100, 10, (90, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 100) * 1
OTHERS = Features("others", 2, POINTS[LABELS == 1], LABELS[LABELS == 1], POINTS, LABELS)  # with another mean


def network(classes=2, activation="tanh"):
    encoder = Sequential(a=Linear(2, 4, activation=activation), norm=BatchNorm(4))
    return Sequential(encoder=encoder, head=Linear(4, classes))


def trainer(model, samples=OTHERS, world=None, **options):
    return Trainer(world or init("solo"), model, CLASSES, samples, lr=0.1, global_batch=30, seed=1, **options)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    first = trainer(network(), Features("all", 2, POINTS, LABELS, POINTS, LABELS), epochs=3)
    folder = tmp_path_factory.mktemp("run")
    mpitrain.fit(first, folder, progress="none")
    return folder, first


@pytest.mark.thorough(except_for=["data=2-file"])
@pytest.mark.parametrize("way", ["load", "folder", "file"])
@pytest.mark.parametrize("mesh", ["data=2", "pipeline=2"])
def test_it_starts_where_the_run_ended(run, way, mesh):
    folder, first = run

    def program(world):
        model = mpitrain.load(folder, network()) if way == "load" else network()
        initial = {"folder": str(folder), "file": folder / "weights.safetensors"}.get(way)
        second = trainer(model, world=world, initial=initial, mesh=mesh, strategy="sync", freeze="encoder")
        return second.evaluate().loss

    assert virtual.run(program, 2).results[0] == pytest.approx(first.evaluate().loss, rel=1e-5)


@pytest.mark.parametrize("way", ["layers", "reinitialise"])
def test_a_new_head(run, way):
    folder, first = run
    if way == "layers":
        second = trainer(Sequential(encoder=mpitrain.load(folder, network()).layers["encoder"], head=Linear(4, 3)))
    else:
        second = trainer(network(3), initial=folder, reinitialise="head")
    expected = dict(first.weights()) | {name: array for name, array in trainer(network(3)).weights() if "head" in name}
    np.testing.assert_equal(dict(second.weights()), expected)


def test_load_names_the_setting_that_differs(run):
    with pytest.raises(UsageError, match=r"activation='tanh' in layer encoder\.a, found activation='relu' in layer"):
        mpitrain.load(run[0], network(activation="relu"))


def test_rows_in_another_order_on_each_rank_are_refused():
    def program(world):
        order = np.random.default_rng(world.rank).permutation(90)
        trainer(network(), Features("x", 2, POINTS[order], LABELS[order], POINTS, LABELS), world)

    with pytest.raises(UsageError, match=r"^x: rank 1 has other samples than rank 0"):
        virtual.run(program, 2)
