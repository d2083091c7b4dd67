"""The exchange of halos gives each rank the rows that NumPy's indexing gives, and its backward is its transpose."""

import numpy as np
import pytest

import mpitrain
from mpitrain.parallel.space.slabs import Segment, Slabs, padded, route_of
from mpitrain.virtual import run


def rows_of(segments):
    return [None if first is None else first + at * step for count, first, step in segments for at in range(count)]


@pytest.mark.parametrize("mode", ["wrap", "reflect", "symmetric", "edge"])
def test_padding_has_the_rows_of_numpy(mode):
    for length in (1, 2, 3, 7):
        for widths in ((0, 0), (1, 2), (9, 0), (5, 16)):
            assert rows_of(padded(length, *widths, mode)) == np.pad(np.arange(length), widths, mode).tolist()


def drawn_segments(generator, length):
    found = [Segment(int(generator.integers(3)), None)]
    for _ in range(3):
        rows = range(length)[slice(*generator.integers(-length, length + 1, 2), generator.choice([1, 1, -1, 2, -3]))]
        found.append(Segment(len(rows), rows.start, rows.step))
    return (*found, *padded(length, 2, 3, "reflect"))


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_ranks_get_their_rows_and_owners_their_gradients(size):
    def check(world):
        slabs, generator = Slabs(world), np.random.default_rng(size)
        for length in (1, 2, 7, 13):
            segments, whole = drawn_segments(generator, length), generator.normal(size=(2, length, 3))
            rows = [length if row is None else row for row in rows_of(segments)]
            dy, expected = generator.normal(size=(2, len(rows), 3)), np.zeros((2, length + 1, 3))
            np.add.at(expected, (slice(None), rows), dy)
            route, own = slabs.route(length, segments), slabs.own(length)

            def loss(x, route=route, dy=dy):
                y = slabs.fetch(x, 1, route, fill=9)
                return (y * dy[:, route.wanted]).sum(), y

            dx, y = mpitrain.grad(loss, has_aux=True)(whole[:, own])
            assert np.array_equal(y, np.insert(whole, length, 9, axis=1)[:, rows][:, slabs.own(len(rows))])
            assert np.allclose(dx, expected[:, own])

    run(check, size)


def test_one_of_4096_ranks_talks_to_its_two_neighbours():
    def needs(starts, stops):
        return starts, stops + 2

    route = route_of(0, 4096, 10**9, padded(10**9, 1, 1, "wrap"), 10**9, needs)
    assert {(move.peer, move.rows) for move in (*route.sent, *route.received) if move.peer} == {(1, 1), (4095, 1)}
