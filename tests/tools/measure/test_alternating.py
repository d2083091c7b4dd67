"""Collectives are timed on arrays that were just written, and the writing is not timed."""

import mmap

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.tools.measure.alternating import take_turns


@pytest.mark.parametrize("ranks", [1, 2, 3])
def test_only_the_counted_calls_of_the_slowest_rank_are_timed(ranks):
    def program(world):
        lengths = iter([100, 1, 3] * 3)
        data = np.arange(7.0)
        ways = [lambda: world.sleep(next(lengths) * (world.rank + 1))]
        seconds = take_turns(world, ways, rounds=2, calls=2, uncounted=1, written=[[data, data[:0]]])
        np.testing.assert_allclose(seconds, [[2 * ranks]] * 2, rtol=1e-9)  # virtual time
        assert data.tolist() == list(range(7))

    virtual.run(program, ranks)


def test_the_arrays_are_written_before_every_call(tmp_path):
    """A private mapping follows its file only until it is written."""
    (tmp_path / "file").write_bytes(b"\0")
    with (tmp_path / "file").open("r+b", buffering=0) as file:
        mapping = mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_COPY)
        data = np.frombuffer(mapping, np.uint8)
        seen = []

        def call():
            file.seek(0)
            file.write(bytes([len(seen) + 1]))
            seen.append(int(data[0]))
            mapping.madvise(mmap.MADV_DONTNEED)  # it follows the file again

        virtual.run(lambda world: take_turns(world, [call], rounds=1, calls=3, written=[[data]]), 1)
    assert seen == list(range(6))
