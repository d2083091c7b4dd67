"""What ranks learn from an agreement, and what they pay for it."""

import numpy as np
import pytest

from mpitrain import UsageError, virtual
from mpitrain.engines.agreement import FIRST_BYTES, agreed, different_texts, texts, vector_from

SAID = {
    "nothing": lambda rank, size: "",
    "the same": lambda rank, size: "größe",
    "the first": lambda rank, size: "a\udcff" * (rank == 0),
    "the last": lambda rank, size: "end" * (rank == size - 1),
    "all but one": lambda rank, size: "yes" * (rank != 1),
    "each its own": lambda rank, size: "x" * rank,
}


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
@pytest.mark.parametrize("case", SAID)
def test_every_rank_learns_every_text(size, case):
    said = [SAID[case](rank, size) for rank in range(size)]
    assert list(virtual.run(lambda world: texts(world, said[world.rank]), size).results) == [said] * size


def test_different_texts_are_in_the_order_of_their_first_ranks():
    assert virtual.run(lambda world: different_texts(world, "babbc"[world.rank]), 5).results[3] == ["b", "a", "c"]


@pytest.mark.parametrize(
    ("failing", "where"), [([3], " (on rank 3 of 5)"), ([1, 4], " (on ranks 1, 4 of 5)"), (range(5), "")]
)
def test_a_fault_is_raised_on_all_ranks(failing, where):
    def program(world):
        def action():
            if world.rank in failing:
                raise UsageError("no file")

        with pytest.raises(UsageError) as raised:
            agreed(world, action)
        return str(raised.value)

    assert set(virtual.run(program, 5).results) == {f"no file{where}"}


class Counting:
    """Rank 0 of a world whose other ranks say the same, or nothing. It notes the bytes of each call."""

    rank, node_size = 0, 1

    def __init__(self, size, others_are_silent=False):
        self.size, self.silent, self.calls = size, others_are_silent, []

    def allreduce(self, array, op, algorithm):
        self.calls.append(array.nbytes)
        if self.silent:
            array[:] = np.abs(array) + (np.arange(array.size) == 0)

    def bcast(self, array, root):
        self.calls.append(array.nbytes)
        return array


@pytest.mark.parametrize("size", [8, 1024, 32768])
def test_ranks_that_agree_send_40_bytes_and_one_speaker_its_text(size):
    world = Counting(size)
    assert agreed(world, lambda: 7) == 7
    assert texts(world, "same") == ["same"] * size
    assert world.calls == [40, 40]
    world = Counting(size, others_are_silent=True)
    assert texts(world, "runs/a")[:2] == ["runs/a", ""]
    assert world.calls == [40, 6]


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
@pytest.mark.parametrize("count", [0, 1, FIRST_BYTES // 8, FIRST_BYTES // 8 + 1, 1003])
def test_a_vector_reaches_all_ranks_in_one_broadcast_if_it_is_short(size, count):
    given = np.random.default_rng(count).standard_normal(count)
    done = virtual.run(
        lambda world: vector_from(world, given if world.rank == size - 1 else np.ones(3), size - 1), size
    )
    for found in done.results:
        np.testing.assert_array_equal(found, given, strict=True)
    assert done.messages == (size - 1) * (1 if given.nbytes <= FIRST_BYTES else 2)


@pytest.mark.parametrize("size", [2, 3, 5, 8, 64])
def test_an_agreement_between_nodes_goes_once_up_and_down_a_tree(size):
    assert virtual.run(lambda world: agreed(world, int), size).messages == 2 * (size - 1)
