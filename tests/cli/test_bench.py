"""`mpitrain bench` on collectives: what its numbers mean, what it prints and writes."""

import json
import math

import numpy as np
import pytest

from mpitrain.cli.bench import check_room, line, side_by_side, summary
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.tools.measure.contenders import (
    BENCHED,
    Contender,
    Given,
    Memory,
    algorithm_bandwidth,
    bus_bandwidth,
    check,
)

pytestmark = pytest.mark.thorough

QUICK = ("--rounds", "2", "--nbytes", "1003,64K")


def test_too_much_for_the_memory():
    with pytest.raises(
        UsageError, match=r"^--nbytes 107373108658176: expected at most \d+, since 1 ranks need 3 times "
    ):
        check_room(SoloWorld(), 99999 << 30)


def test_bandwidths_are_those_of_nccl_tests():
    """4 GB in 0.5 s on 4 ranks, with the factors of doc/PERFORMANCE.md worked out by hand."""
    assert algorithm_bandwidth(4_000_000_000, 0.5) == 8.0
    by_hand = {"allreduce": 12.0, "reduce_scatter": 6.0, "allgather": 6.0, "bcast": 8.0, "reduce": 8.0,
               "gather": 6.0, "scatter": 6.0, "alltoall": 6.0, "scan": 8.0, "exscan": 8.0, "barrier": None}  # fmt: skip
    assert {name: bus_bandwidth(name, 4, 4_000_000_000, 0.5) for name in BENCHED} == by_hand
    assert bus_bandwidth("allreduce", 2, 1000, 1e-6) == pytest.approx(1.0)
    assert bus_bandwidth("allreduce", 8, 1000, 1e-6) == pytest.approx(1.75)
    assert bus_bandwidth("allgather", 8, 1000, 1e-6) == pytest.approx(0.875)


def test_a_way_that_is_wrong_is_not_timed():
    world = SoloWorld()
    buffer = np.empty(1000, np.float32)

    def way(run):
        return Contender("broken", "solo", "", run, Memory(buffer, None, 1000, buffer.dtype), buffer, lambda: None)

    check(world, "allreduce", way(lambda: None), seed=0)
    assert not buffer.any()
    with pytest.raises(RuntimeError, match=r"^bcast of 4000 bytes by solo broken: element 700 is 99\.0, expected "):
        check(world, "bcast", way(lambda: buffer.__setitem__(700, 99)), seed=0)


def record(nbytes, ratio, why_not=None):
    return {"nbytes": nbytes, "ratio": ratio, "why_no_ratio": why_not}


def test_the_last_word_counts_from_64_kib():
    records = [record(1024, 0.5), record(65536, 2.0), record(1 << 20, 8.0)]
    assert summary(records) == (
        "library / ours over 2 sizes from 64 KiB on: geometric mean 4.00, smallest 2.00 (at 65,536 bytes)"
    )
    assert summary(records[:1]) == "library / ours: no size of 64 KiB or more"
    assert summary([record(65536, None, why_not="one rank")]) == "nothing to compare with: one rank"


def test_all_ways_stand_side_by_side():
    """The best of each size is marked, the library's own call among them."""
    records = [
        {"nbytes": n, "engine": engine, "algorithm": name, "median_us": us, "library_median_us": library}
        for n, library, times in ((1024, 5.0, (7.25, 6.0)), (65536, 2000.0, (12.0, 3000.5)))
        for (engine, name), us in zip((("shared", "ring"), ("mpi", "torus(rows=2)")), times, strict=True)
    ]
    assert side_by_side(records) == (
        "median us, * the best              1,024      65,536\n"
        "shared ring                         7.2        12.0*\n"
        "mpi torus(rows=2)                   6.0     3,000.5 \n"
        "the library's own call              5.0*    2,000.0 "
    )


def test_what_ranks_must_get():
    """3 ranks that bring 0 1 2 3, 10 11 12 13 and 20 21 22 23, in blocks of 1, 1 and 2 elements."""
    numbers = np.resize(np.arange(4), (3, 4)) + [[0], [10], [20]]
    wanted = {
        "allreduce": ([30, 33, 36, 39],) * 3,
        "reduce_scatter": ([30], [33], [36, 39]),
        "allgather": ([0, 11, 22, 23],) * 3,
        "bcast": ([0, 1, 2, 3],) * 3,
        "reduce": ([30, 33, 36, 39], None, None),
        "gather": ([0, 11, 22, 23], None, None),
        "scatter": ([0], [1], [2, 3]),
        "scan": ([0, 1, 2, 3], [10, 12, 14, 16], [30, 33, 36, 39]),
        "exscan": (None, [0, 1, 2, 3], [10, 12, 14, 16]),
        "barrier": (None, None, None),
    }
    for collective, of_ranks in wanted.items():
        for rank, expected in enumerate(of_ranks):
            found = BENCHED[collective].wanted(Given(rank, 4, numbers))
            assert (None if found is None else found.tolist()) == expected, (collective, rank)
    both = np.array([[0, 1, 2, 3], [10, 11, 12, 13]])
    assert [BENCHED["alltoall"].wanted(Given(rank, 4, both)).tolist() for rank in (0, 1)] == [
        [0, 1, 10, 11],
        [2, 3, 12, 13],
    ]
    assert [BENCHED["alltoall"].elements(1000, 4, ranks) for ranks in (1, 3, 7)] == [250, 252, 252]
    assert BENCHED["bcast"].elements(1003, 4, 3) == 250


def measured(tmp_path, out):
    """(environment, records) of the file, once the printed table tells the same."""
    content = json.loads((tmp_path / "x.json").read_text())
    rows = [row for row in out.splitlines() if row[:11].strip().replace(",", "").isdigit()]
    assert rows == [line(record) for record in content["records"]]
    # On a busy machine, a ratio or a time may outgrow its column.
    calm = [line(one | {name: 1.0 for name in one if isinstance(one[name], float)}) for one in content["records"]]
    assert all(len(row) <= 100 for row in (*calm, *set(out.splitlines()) - set(rows)))
    return content["environment"], content["records"]


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("collective", ["allreduce", "scan", "gather", "barrier"])  # other tests run the others
def test_a_real_run_prints_once_and_writes_every_number(mpitrain, tmp_path, collective):
    code, out, err = mpitrain("bench", collective, *QUICK, "--json", "x.json", ranks=3)
    assert (code, err) == (0, "")
    environment, records = measured(tmp_path, out)
    assert environment.keys() == {
        "ranks", "ranks_on_node", "cores", "cpu", "mpi_library", "python", "numpy", "blas", "mpitrain"
    }  # fmt: skip
    assert (environment["ranks"], environment["numpy"]) == (3, np.__version__)
    assert environment["mpi_library"].split()[0] in ("Open", "MPICH")
    sizes = [(1000, 250, 100), (65536, 16384, 100)]
    if collective == "barrier":
        sizes = [(0, 0, 100)]
    if collective == "gather":  # in blocks of equal length
        sizes = [(1008, 252, 100), (65544, 16386, 100)]
    assert [(r["nbytes"], r["count"], r["calls"]) for r in records] == 2 * sizes
    ways = [("foreign", "adhoc")] * len(sizes) + [("window", "plan")] * len(sizes)
    assert [(r["memory"], r["call"]) for r in records] == ways
    assert f"library / ours over {len(sizes)} size{'s' * (len(sizes) > 1)}: geometric mean " in out
    for r in records:
        assert (r["collective"], r["ranks"], r["dtype"], r["rounds"]) == (collective, 3, "float32", 2)
        assert (r["engine"], r["why_no_ratio"]) == ("shared", None)
        assert r["why"].startswith("built-in table: " if r["call"] == "plan" else "a call without a plan")
        assert r["min_us"] <= r["median_us"] <= r["max_us"]
        assert r["library_min_us"] <= r["library_median_us"] <= r["library_max_us"]
        assert r["ratio"] == r["library_median_us"] / r["median_us"]
        assert math.isclose(r["algbw"], r["nbytes"] / r["median_us"] / 1000)
    last = "no size of 64 KiB or more" if collective == "barrier" else "over 1 size from 64 KiB on: geometric mean "
    assert f"library / ours{':' if collective == 'barrier' else ''} {last}" in out.splitlines()[-1]


def test_every_algorithm_on_every_engine(mpitrain, tmp_path):
    arguments = ("bench", "bcast", "--algorithm", "all", "--nbytes", "64K", "--rounds", 1, "--json", "x.json")
    code, out, err = mpitrain(*arguments, ranks=2)
    assert (code, err) == (0, "")
    _, records = measured(tmp_path, out)
    names = tuple(CATALOGUE["bcast"])
    assert [(r["engine"], r["algorithm"]) for r in records] == [
        *(("shared", name) for name in names), *(("mpi", name) for name in names), ("mpi", "library"),
    ]  # fmt: skip
    assert "\nthe library's own call " in out


@pytest.mark.parametrize(
    ("flag", "way"), [("--call=adhoc", ("window", "adhoc")), ("--memory=foreign", ("foreign", "plan"))]
)
def test_one_of_call_and_memory_gives_one_table(mpitrain, tmp_path, flag, way):
    _, out, _ = mpitrain("bench", "allreduce", *QUICK, flag, "--json", "x.json", ranks=2)
    assert [(r["memory"], r["call"]) for r in measured(tmp_path, out)[1]] == [way] * 2


def test_calls_without_a_plan_in_ordinary_memory(mpitrain, tmp_path):
    options = ("--call", "adhoc", "--memory", "foreign", "--engine", "mpi", "--algorithm", "ring", "--dtype", "int8")
    code, out, err = mpitrain("bench", "reduce_scatter", *QUICK, *options, "--json", "x.json", ranks=2)
    assert (code, err) == (0, "")
    assert out.startswith("reduce_scatter of int8, 2 ranks, ")
    assert "ours: world.reduce_scatter(buffer) in ordinary arrays; " in out
    _, records = measured(tmp_path, out)
    assert [(r["engine"], r["algorithm"], r["count"]) for r in records] == [
        ("mpi", "ring", 1003), ("mpi", "ring", 65536)
    ]  # fmt: skip


def test_what_cannot_be_compared_is_said(mpitrain, tmp_path):
    code, out, err = mpitrain("bench", *QUICK, "--json", "x.json")
    assert (code, err) == (0, "")
    environment, records = measured(tmp_path, out)
    assert environment["mpi_library"] is None
    assert [r["ratio"] for r in records] == [None] * 4
    assert out.splitlines()[-1] == (
        "nothing to compare with: one rank alone sends nothing; start more, with mpitrain run -n 2"
    )
    code, out, err = mpitrain("bench", *QUICK, "--dtype", "bfloat16", ranks=2)
    assert (code, err) == (0, "")
    assert out.splitlines()[-1] == "nothing to compare with: the MPI library cannot reduce bfloat16"
