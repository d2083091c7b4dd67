"""What `auto` takes: complete, honest about its reason, only of ways that exist, and by the sources in their order."""

from itertools import product

import pytest

from mpitrain.analysis.price.quick import terms
from mpitrain.collectives.algorithm import Opaque
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.errors import ScheduleError
from mpitrain.tuning import Candidate, JobShape, Measured, Tuning, choose
from mpitrain.tuning.cheapest import UNKNOWN
from mpitrain.tuning.defaults import A_CORE_EACH, IN_RANK_ORDER, MORE_RANKS_THAN_CORES

QUIET = JobShape("Some MPI 1", ranks=4, nodes=1, ranks_per_node=4, crowded=False)
CROWDED = QUIET._replace(crowded=True)
APART = QUIET._replace(nodes=2, ranks_per_node=2)


@pytest.mark.parametrize("table", [A_CORE_EACH, MORE_RANKS_THAN_CORES])
def test_every_collective_and_every_size_has_a_choice(table):
    assert table.keys() <= CATALOGUE.keys() - {"gossip"}
    for collective, rows in table.items():
        bounds = [row.up_to for row in rows]
        assert bounds[-1] is None
        assert None not in bounds[:-1]
        assert bounds[:-1] == sorted(bounds[:-1])
        for row in rows:
            assert len(set(row.ways)) == len(row.ways) >= 2
            for engine, name in row.ways:
                assert engine in ("shared", "mpi")
                find(collective, name)


@pytest.mark.parametrize("place", [QUIET, CROWDED, APART])
@pytest.mark.parametrize("library", [False, True])
@pytest.mark.parametrize("engines", [("shared", "mpi"), ("shared",), ("mpi",)])
def test_a_choice_is_possible_wherever_one_is(engines, library, place):
    if place is APART:
        engines = ("mpi",)
    for collective, nbytes in product(CATALOGUE.keys() - {"gossip"}, (0, 1 << 15, 1 << 19, 1 << 30)):
        choice = choose(collective, nbytes, Tuning(place), engines=engines, library=library)
        assert choice.engine in engines
        assert library or choice.algorithm != "library"
        assert choice.runner_up != str(choice.way)


@pytest.mark.parametrize("engines", [("shared", "mpi"), ("mpi",)])
def test_operations_that_do_not_commute_get_an_ordered_algorithm(engines):
    for collective, place in product(IN_RANK_ORDER, (QUIET, APART)):
        if place is APART and engines != ("mpi",):
            continue
        choice = choose(collective, 1 << 30, Tuning(place), engines=engines, library=False, commutative=False)
        found = find(collective, choice.algorithm)
        assert not isinstance(found, Opaque)
        assert found.ordered
        assert choice.engine == engines[0]


@pytest.mark.parametrize(
    ("nbytes", "place", "engines", "way", "reason", "runner_up"),
    [
        (9, QUIET, ("mpi",), "mpi recursive_doubling", "up to 2 KiB, a core for each rank", "library"),
        (1 << 30, QUIET, ("shared", "mpi"), "shared direct", "above 1 MiB, a core for each rank", "mpi ring"),
        (1 << 30, QUIET, ("mpi",), "mpi ring", "above 1 MiB, a core for each rank", "library"),
        (1 << 20, CROWDED, ("mpi",), "mpi direct", "above 64 KiB, more ranks than cores", "library"),
    ],
)  # fmt: skip
def test_the_reason_is_in_words(nbytes, place, engines, way, reason, runner_up):
    choice = choose("allreduce", nbytes, Tuning(place), engines=engines)
    assert str(choice) == f"{way}: built-in table: {reason}; next best: {runner_up}"


def test_the_reason_of_a_table_without_bounds():
    assert choose("barrier", 1, Tuning(QUIET)).reason == "built-in table: a core for each rank"


# What was measured.

MEASURED = Measured(
    (1024, 16384, 65536),
    {
        Candidate("mpi", "library"): (1e-6, 16e-6, 64e-6),
        Candidate("shared", "direct"): (4e-6, 4e-6, 4e-6),
        Candidate("mpi", "ring"): (8e-6, 128e-6, 256e-6),
    },
)
HERE = Tuning(QUIET, {"allreduce": MEASURED})


@pytest.mark.parametrize(
    ("nbytes", "library_us"),
    [(1024, 1.0), (4096, 4.0), (2048, 2.0), (16384, 16.0), (32768, 32.0), (65536, 64.0)],
)
def test_times_between_two_sizes_lie_on_a_straight_line_of_logarithms(nbytes, library_us):
    """The library's times here are proportional to the bytes."""
    assert MEASURED.predict(Candidate("mpi", "library"), nbytes) == pytest.approx(library_us * 1e-6)
    assert MEASURED.predict(Candidate("shared", "direct"), nbytes) == pytest.approx(4e-6)


def test_logarithms_not_numbers():
    """The ring's times grow with the root of the bytes from 16 to 64 KiB."""
    assert MEASURED.predict(Candidate("mpi", "ring"), 32768) == pytest.approx(128e-6 * 2**0.5)


def test_the_least_of_the_predicted_times_wins():
    choice = choose("allreduce", 2048, HERE)
    assert (choice.way, choice.runner_up) == (Candidate("mpi", "library"), "shared direct")
    assert (choice.seconds, choice.runner_up_seconds) == (pytest.approx(2e-6), pytest.approx(4e-6))
    assert str(choice) == (
        "library (2.0 us): measured between 1 KiB and 16 KiB, 4 ranks on 1 node, a core for each rank, Some MPI 1; "
        "next best: shared direct (4.0 us)"
    )
    choice = choose("allreduce", 16384, HERE)
    assert (choice.way, choice.runner_up, choice.elsewhere) == (Candidate("shared", "direct"), "library", None)
    assert choice.reason.startswith("measured at 16 KiB, ")


def test_only_what_is_possible_takes_part():
    assert choose("allreduce", 2048, HERE, engines=("mpi",), library=False).way == Candidate("mpi", "ring")
    choice = choose("allreduce", 2048, HERE, engines=("shared",))
    assert (choice.way, choice.runner_up, choice.runner_up_seconds) == (Candidate("shared", "direct"), "none", None)
    assert choose("allreduce", 65536, HERE, library=False, commutative=False).way == Candidate("shared", "direct")


@pytest.mark.parametrize("nbytes", [0, 1023, 65537])
def test_beyond_what_was_measured_the_default_tables_stand(nbytes):
    assert choose("allreduce", nbytes, HERE) == choose("allreduce", nbytes, Tuning(QUIET))
    assert choose("bcast", 2048, HERE) == choose("bcast", 2048, Tuning(QUIET))


def test_small_calls_without_a_plan_take_shared_memory_whatever_was_measured():
    assert choose("allreduce", 2048, HERE).way == Candidate("mpi", "library")
    assert choose("allreduce", 2048, HERE, once=True) == choose("allreduce", 2048, Tuning(QUIET))
    assert choose("allreduce", 2048, HERE, once=True, engines=("mpi",)).reason.startswith("measured")


# Prices on a network, where nothing was measured.


def test_several_nodes_are_priced():
    choice = choose("allreduce", 1 << 26, Tuning(APART, node_sizes=(2, 2)), engines=("mpi",), library=False)
    network = "10 us a message, 1.25 GB/s between nodes"
    assert choice.reason == f"cost model: 4 ranks on 2 nodes, {network}, nothing measured here"
    found = terms("allreduce", 4, (2, 2))
    assert choice.seconds == pytest.approx(min(of.steps * 1e-6 + of.seconds(1 << 26, UNKNOWN) for of in found))


def test_algorithms_of_nodes_are_for_ranks_that_follow_each_other():
    measured = {
        "allreduce": Measured((8,), {Candidate("mpi", "hierarchical"): (1e-6,), Candidate("mpi", "ring"): (2e-6,)})
    }
    for node_sizes, algorithm in (((2, 2), "hierarchical"), (None, "ring")):
        tuning = Tuning(APART, measured, (), node_sizes)
        assert choose("allreduce", 8, tuning, engines=("mpi",)).algorithm == algorithm


def test_the_model_takes_few_steps_for_small_data_and_few_bytes_for_large():
    sixty_four = Tuning(JobShape("Some MPI 1", ranks=64, nodes=16, ranks_per_node=4, crowded=False))
    small, large = (choose("allreduce", n, sixty_four, engines=("mpi",), library=False) for n in (8, 1 << 28))
    by_name = {of.algorithm: of for of in terms("allreduce", 64)}
    assert by_name[small.algorithm].steps <= 6  # log2 of the ranks
    assert max(port.far for port in by_name[large.algorithm].ports) <= 2 * 63 / 64  # Patarasuk and Yuan's bound
    assert choose("allreduce", 8, sixty_four, engines=("mpi",)) == small  # the library would need a comparison first


@pytest.mark.parametrize("nodes", [3, 6, 12])
def test_the_model_moves_no_large_data_within_a_rank_for_nothing(nodes):
    """Bruck's alltoall rotates its blocks twice. On 3 ranks that saves no message."""
    tuning = Tuning(JobShape("Some MPI 1", nodes, nodes, 1, crowded=False), node_sizes=(1,) * nodes)
    assert choose("alltoall", 16 << 20, tuning, engines=("mpi",)).algorithm == "pairwise"


def test_the_model_serves_thousands_of_ranks():
    many = Tuning(JobShape("Some MPI 1", ranks=4096, nodes=64, ranks_per_node=64, crowded=False))
    assert choose("allreduce", 1 << 20, many, engines=("mpi",)).seconds > 0


@pytest.mark.parametrize("place", [QUIET, APART])
def test_what_no_algorithm_serves_is_said(place):
    with pytest.raises(ScheduleError, match=r"^no choice for 'allsum': "):
        choose("allsum", 8, Tuning(place))


def test_no_algorithm_of_equal_blocks_for_an_alltoall_of_given_counts():
    """Bruck's may be the fastest that was measured, and is out of the question where blocks differ."""
    seconds = {Candidate("mpi", "bruck"): (1.0, 1.0), Candidate("mpi", "pairwise"): (2.0, 2.0)}
    tuning = Tuning(QUIET, {"alltoall": Measured((1, 1 << 20), seconds)})
    assert choose("alltoall", 8, tuning, engines=("mpi",)).algorithm == "bruck"
    assert choose("alltoall", 8, tuning, engines=("mpi",), equal_blocks=False).algorithm == "pairwise"
