"""Weights are read slice by slice: a rank asks for what it holds, and a checkpoint gives any slice."""

import tracemalloc

import numpy as np
import pytest
from ml_dtypes import bfloat16

import mpitrain
from mpitrain import Trainer, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential, boxes, layout
from mpitrain.nn.boxes import read_part
from mpitrain.nn.initialise import he_normal, normal, ones, uniform
from mpitrain.nn.layer import Cut, Parameter
from mpitrain.nn.layout import Layout
from mpitrain.parallel.pieces import Joined, Piece
from mpitrain.parallel.strategies.sharded import ShardedParameters
from mpitrain.training.store.checkpoint import Weights, newest_in

POINTS = np.random.default_rng(0).normal(size=(60, 7)).astype(np.float32)
SAMPLES = Features("points", 3, POINTS, np.arange(60) % 3, POINTS[:9], np.arange(9) % 3)
CUTS = [None, Cut(0, 2, 5), Cut(0, 1, 2, groups=3), Cut(1, 1, 3, groups=3), Cut(2, 0, 2)]


class Recorded:
    """A lazy array, stored transposed, that counts how often each of its elements is read."""

    def __init__(self, array):
        self.shape, self.dtype, self._stored = array.shape, array.dtype, np.ascontiguousarray(array.T)
        self.reads, self.largest = np.zeros(array.shape, int), 0

    def __getitem__(self, box):
        assert len(box) == len(self.shape) and all(type(side) is slice and side.step is None for side in box)
        self.reads[box] += 1
        self.largest = max(self.largest, self.reads[box].size)
        return self._stored.T[box]


def network():
    return Sequential(a=Linear(7, 30, activation="tanh"), b=Linear(30, 30), c=Linear(30, 3))


def trainer(world, **options):
    return Trainer(world, network(), CLASSES, SAMPLES, lr=0.1, global_batch=30, **options)


@pytest.mark.thorough(except_for=["1000"])
@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("block", [1, 4, 17, 1000])
@pytest.mark.parametrize("dtype", [np.float32, np.float16, bfloat16])
def test_a_part_is_read_once_and_nothing_else(monkeypatch, cut, block, dtype):
    for module in (layout, boxes):
        monkeypatch.setattr(module, "BLOCK", block)
    monkeypatch.setattr(boxes, "TILE", 2)
    whole = np.random.default_rng(0).normal(size=(6, 9, 5)).astype(dtype)
    held = (whole if cut is None else cut.of(whole)).ravel()
    for start, stop in (0, held.size), (7, 8), (3, held.size - 11):
        lazy, part = Recorded(whole), np.empty(stop - start, np.float32)
        read_part(lazy, part, cut, start)
        np.testing.assert_array_equal(part, held[start:stop].astype(np.float32))
        assert (lazy.reads.sum(), lazy.reads.max()) == (part.size, 1) and lazy.largest <= block


@pytest.mark.parametrize("cut", CUTS)
@pytest.mark.parametrize("initialise", [normal(0.02), uniform(2), ones, he_normal])
def test_drawn_parts_have_the_bits_of_the_whole(monkeypatch, cut, initialise):
    parameters = Layout((), {"w": Parameter("w", (6, 9, 5), initialise, cut)})
    size = np.prod(parameters.parameters["w"].held)
    parameters.initialise_part("w", whole := np.empty(size), seed=3)
    for block in 4, 50, 100:
        for module in (layout, boxes):
            monkeypatch.setattr(module, "BLOCK", block)
        for start in 0, 53:
            parameters.initialise_part("w", part := np.empty(size - start), 3, start)
            np.testing.assert_array_equal(part, whole[start:])


def test_a_large_table_is_drawn_in_blocks(monkeypatch):
    for module in (layout, boxes):
        monkeypatch.setattr(module, "BLOCK", 10_000)
    parameters, part = Layout((), {"w": Parameter("w", (5000, 100), normal(1))}), np.empty(100_000, np.float32)
    tracemalloc.start()
    parameters.initialise_part("w", part, 0, start=400_000)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 500_000  # the whole has 4 MB


@pytest.mark.parametrize(("ranks", "mesh"), [(1, "data=1"), (3, "data=3"), (5, "data=5"), (4, "data=2,tensor=2")])
def test_all_ranks_together_read_a_weight_once(ranks, mesh):
    weights = dict(trainer(mpitrain.init("solo"), seed=5).weights())
    lazy = {name: Recorded(array) for name, array in weights.items()}

    def program(world):
        return dict(trainer(world, initial=lazy, mesh=mesh, strategy=ShardedParameters).weights())

    np.testing.assert_equal(virtual.run(program, ranks).results[-1], weights)
    assert (lazy["a.weight"].reads == 1).all() and (lazy["b.weight"].reads == 1).all()


def test_any_box_of_pieces():
    whole, pieces = np.arange(6 * 12).reshape(6, 12), []
    for cut in Cut(1, 0, 1, groups=3), Cut(1, 1, 4, groups=3):
        held = cut.of(whole).ravel()
        pieces += [Piece(held[:7], whole.shape, cut), Piece(held[7:], whole.shape, cut, 7)]
    for box in np.s_[:, :], np.s_[1:4, 3:10], np.s_[5:6, 5:7], np.s_[2:2, :]:
        np.testing.assert_array_equal(Joined(pieces)[box], whole[box], strict=True)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "options"),
    [(1, {}), (3, {"strategy": "local"}), (4, {"mesh": "data=2,tensor=2", "strategy": ShardedParameters})],
)
def test_a_checkpoint_gives_slices(tmp_path, ranks, options):
    def program(world):
        mpitrain.fit(trained := trainer(world, **options), tmp_path, progress="none")
        return dict(trained.weights())

    expected = virtual.run(program, ranks).results[0]
    weights = Weights(newest_in(tmp_path))
    assert weights.shapes == {name: array.shape for name, array in expected.items()}
    for name, lazy in weights.lazy().items():
        box = tuple(slice(1, side - 1) for side in lazy.shape)
        np.testing.assert_allclose(lazy[box], expected[name][box], atol=1e-6)
        np.testing.assert_array_equal(np.asarray(lazy), weights[name], strict=True)
