"""The protocol of shared memory, with all ranks in one process: they take turns at random, and get what NumPy says."""

import random

import numpy as np
import pytest
from cases import EVERY
from kernel_paths import forced
from one_node import BUFFER_BYTES, WAYS, channels, parts

from mpitrain.base import native
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.engines.call import Call
from mpitrain.engines.executor.channel import Run, announcement_of
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.executor.rows import COPY
from mpitrain.engines.shared import lockstep, protocol, tables
from mpitrain.engines.shared.tables import ANNOUNCING, MEETING
from mpitrain.engines.watch.signature import Signature
from mpitrain.errors import CollectiveFailed, CollectiveMismatch


@pytest.fixture(params=["compiled", "interpreted"])
def executor(request, monkeypatch):
    """The interpreter also stops at random between any two rows, and the shortest chunks are transferred."""
    monkeypatch.setattr(tables, "TRANSFERRED_FROM", 8)
    monkeypatch.setattr(tables, "STREAMED_FROM", 20_000)
    monkeypatch.setattr(tables, "TILE", 4096)
    if request.param == "interpreted":
        chance, do = random.Random(0), protocol.Interpreter._do
        monkeypatch.setattr(
            protocol.Interpreter, "_do", lambda *all: protocol.WAITING if chance.random() < 0.3 else do(*all)
        )
    with forced(native.kernel_path().name if request.param == "compiled" else "numpy"):
        yield request.param


def play(ends, calls, seed=0, ended=lambda part: None):
    """Let each rank make its calls, one after the other; some ranks are much faster than others."""
    chance, left = random.Random(seed), [[call[rank] for call in calls] for rank in range(len(ends))]
    speeds = [chance.random() ** 3 + 0.02 for _ in ends]
    for _ in range(1_000_000):
        if not (busy := [rank for rank, own in enumerate(left) if own]):
            return
        (rank,) = chance.choices(busy, [speeds[rank] for rank in busy])
        run = getattr(left[rank][0], "run", left[rank][0])
        if not ends[rank].queue:
            ends[rank].queue.append(run)
        if ends[rank].advance(run, 0):
            ended(left[rank].pop(0))
    raise AssertionError("the ranks wait for each other")


def check_and_overwrite(part):
    """As a caller may, as soon as its call has returned."""
    assert part.run.error is None and part.is_right
    part.run.input[:] = part.run.output[:] = np.nan


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("size", [2, 3, 5, pytest.param(8, marks=pytest.mark.thorough)])
@pytest.mark.parametrize(("collective", "algorithm"), EVERY)
def test_every_algorithm_in_any_order_of_the_ranks(executor, collective, algorithm, size):
    if algorithm == "neighbour_exchange" and size % 2:
        size += 1
    if algorithm == "random_matching":  # whose 32 rounds take too many turns on more
        size = min(size, 3)
    cases = [(count, way) for count in (0, 1, size + 1, 1103) for way in WAYS if count > 1 or way == "staged"]
    random.Random(size).shuffle(cases)
    calls = [parts(collective, algorithm, size, count, way, seed) for seed, (count, way) in enumerate(cases)]
    play(channels(size), calls, size, check_and_overwrite)


@pytest.fixture
def in_lockstep(monkeypatch):
    """Lower as on a wide node, at every size."""
    kept = tables._staged_listing, tables._in_place_listing
    monkeypatch.setattr(lockstep, "WALKED", 1)
    for listings in kept:
        listings.cache_clear()
    yield
    for listings in kept:
        listings.cache_clear()


@pytest.mark.thorough(except_for=["compiled-direct.allreduce-3", "interpreted-pairwise.alltoall-3"], one_in=3)
@pytest.mark.parametrize("size", [2, 3, 5, 8, 17])
@pytest.mark.parametrize("name", sorted(lockstep.LOCKSTEP - {"direct.barrier"}))
def test_in_lockstep_in_any_order_of_the_ranks(executor, in_lockstep, name, size):
    algorithm, collective = name.split(".")
    cases = [(count, way) for count in (0, 1, size + 1, 1103) for way in WAYS if count > 1 or way == "staged"]
    calls = [parts(collective, algorithm, size, count, way, seed) for seed, (count, way) in enumerate(cases)]
    play(channels(size), calls, size, check_and_overwrite)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(6))
def test_ranks_that_only_send_run_ahead_and_overwrite_nothing(executor, seed):
    chance = random.Random(seed)
    kinds = [
        ("bcast", "linear"),
        ("reduce", "linear"),
        ("scatter", "linear"),
        ("scan", "linear"),
        ("allreduce", "direct"),
    ]
    calls = [parts(*chance.choice(kinds), 3, chance.choice((3, 600, 1500)), "staged", n // 9) for n in range(45)]
    play(channels(3, depth=4), calls, seed, check_and_overwrite)


@pytest.mark.thorough
@pytest.mark.parametrize(("collective", "algorithm"), EVERY)
def test_staging_memory_and_tables_do_not_grow_with_the_data(collective, algorithm):
    small, large = (parts(collective, algorithm, 4, count, "staged")[1].run.table for count in (4000, 40_000))
    assert large.staged <= BUFFER_BYTES
    assert len(large.rows) <= len(small.rows) + 2


def test_a_sum_goes_back_into_the_cell_that_it_came_from():
    """So every number is staged once, and the sum is fused with its copy."""
    rows = parts("allreduce", "direct", 2, 1000, "staged")[0].run.table.rows
    copy_in, combine, copy_out = (row for row in rows if row.does >= COPY)
    assert (combine.also, copy_out.left) == (combine.right, copy_in.target)


def announced(size, table, *signatures):
    return [Run(table, announcement_of(each, size), b"line %d" % rank) for rank, each in enumerate(signatures)]


A, B = Signature("a", {}), Signature("b", {})


@pytest.mark.parametrize("seed", range(5))
def test_ranks_that_differ_touch_nothing_and_go_on(executor, seed):
    ends, odd = channels(3), [parts("allreduce", "ring", 3, 3000 + (rank == 2), "staged")[rank] for rank in range(3)]
    before = [part.run.input.copy() for part in odd]
    later = parts("allreduce", "ring", 3, 3000, "staged")
    play(ends, [odd, later], seed)
    for part, given in zip(odd, before, strict=True):
        assert str(part.run.error).splitlines()[1:] == [
            "  ranks 0, 1: allreduce 3000() at here",
            "  rank 2: allreduce 3001() at here",
        ]
        assert np.array_equal(part.run.input, given)
    assert all(part.is_right for part in later)


def test_a_sender_that_waits_for_its_buffer_still_notices_that_another_has_differed(executor):
    """Rank 2 makes its three calls before the others come, and then no other."""
    ends = channels(3, depth=4)
    large, small, last, odd = (parts("reduce", "linear", 3, count, "staged") for count in (600, 2, 600, 2))
    play(ends[2:], [[large[2]], [small[2]], [odd[2]]])
    play(ends[:2], [large, small, last])
    assert all(isinstance(part.run.error, CollectiveMismatch) for part in last[:2])


@pytest.mark.parametrize("seed", range(12))
def test_of_ranks_that_do_not_wait_those_that_go_on_agree_and_all_hear_of_it(executor, seed):
    ends, signatures = channels(3, depth=4), (A, B, A)
    first, odd = announced(3, ANNOUNCING, A, A, A), announced(3, ANNOUNCING, *signatures)
    play(ends, [first, odd, meeting := announced(3, MEETING, A, A, A)], seed)
    assert len({signature.call for signature, run in zip(signatures, odd, strict=True) if run.error is None}) <= 1
    for end, run in zip(ends, odd, strict=True):
        (error,) = filter(None, (run.error, *end.errors))
        assert isinstance(error, CollectiveMismatch) and "rank 1: b() at line 1" in str(error)
    assert not any(run.error for run in (*first, *meeting))


@pytest.mark.parametrize(
    ("elements", "differ"), [(("float32", None, "float32"), False), (("float32", None, "int32"), True)]
)
def test_bytes_match_every_type(executor, elements, differ):
    runs = announced(3, MEETING, *(Signature("bcast", {}, element=element) for element in elements))
    play(channels(3), [runs])
    assert [run.error is not None for run in runs] == [differ] * 3


@pytest.mark.parametrize(
    ("wanted", "error"), [([5, 7], None), ([7, 5], "received_counts=7 from rank 0, which gives 5")]
)
def test_counts_that_are_sent_must_be_those_that_are_expected(executor, wanted, error):
    counts = ([1, 5], [1, 2]), ([2, 7], wanted)
    runs = announced(2, MEETING, *(Signature("a", {}, exchanged=each, rank=r) for r, each in enumerate(counts)))
    play(channels(2), [runs])
    assert all(run.error is None if error is None else error in str(run.error) for run in runs)


def test_a_rank_that_gives_up_fails_the_others_and_the_next_call_is_right(executor):
    ends, broken = channels(3), parts("allreduce", "direct", 3, 5000, "staged")
    ends[1].queue.append(broken[1].run)
    while not ends[1].state.entered:
        assert not ends[1].advance(broken[1].run, 0)
    ends[1].give_up(broken[1].run)
    play([ends[0], ends[2]], [[broken[0], broken[2]]])
    assert all(isinstance(broken[rank].run.error, CollectiveFailed) for rank in (0, 2))
    play(ends, [parts("allreduce", "direct", 3, 5000, "staged")], ended=check_and_overwrite)


def test_a_long_text_is_cut_to_fit_its_slot(executor):
    runs = announced(2, MEETING, A, Signature("a", {"counts": "9" * 50_000}, error="\N{SNOWMAN}" * 9000))
    runs[1].site = b"x" * 9000 + b".py:3"
    play(channels(2), [runs])
    assert str(runs[0].error).endswith("x.py:3")


def test_arrays_that_are_too_short_are_refused():
    (end, _), (part, _) = channels(2), parts("allreduce", "direct", 2, 100, "staged")
    part.run.input = part.run.input[:99]
    end.queue.append(part.run)
    with pytest.raises(ValueError, match="the table is for larger arrays"):
        end.advance(part.run, 0)


@pytest.mark.parametrize(("size", "intel", "writes"), [(2, False, 1), (2, True, 0), (3, False, 0)])
def test_only_the_sole_reader_of_a_cell_writes_back_to_it(size, intel, writes):
    shape = shape_of(Call("bcast", 1, size, np.zeros(100)), CATALOGUE["bcast"]["linear"], meets=False)
    rows = tables.ordinary_table(shape, tables.Limits(BUFFER_BYTES, intel=intel)).rows
    assert sum(row.target is not None and row.target.rank == 0 for row in rows) == writes


@pytest.mark.parametrize(("intel", "kib"), [(False, 32), (True, 192)])
def test_from_which_size_the_operating_system_copies_a_block(intel, kib):
    def is_staged(nbytes):
        call = Call("alltoall", 0, 2, np.zeros(2 * nbytes, np.uint8), received=np.zeros(2 * nbytes, np.uint8))
        shape = shape_of(call, CATALOGUE["alltoall"]["linear"], meets=False)
        table = tables.ordinary_table(shape, tables.Limits(BUFFER_BYTES, transfer=True, intel=intel))
        return table == tables.staged_table(shape, BUFFER_BYTES, writes_back=not intel)

    assert is_staged(1024 * kib - 1) and not is_staged(1024 * kib)
