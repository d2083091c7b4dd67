"""How the steps of Python grow with the job, that a rank takes to choose and to lower its first call of a kind."""

import sys
from functools import _lru_cache_wrapper
from itertools import pairwise
from pathlib import Path
from runpy import run_path

import pytest
from python_steps import steps_of_python

from mpitrain.analysis import sum_tree as trees
from mpitrain.base.messages.sizes import KIB, MIB
from mpitrain.collectives.catalogue import CATALOGUE

first_call = run_path(str(Path(__file__).parents[2] / "benchmarks/first_call.py"))["first_call"]


@pytest.fixture(scope="module")
def steps_of():
    """Return what counts the lines of Python that a call runs through, with nothing kept from earlier calls."""
    modules = [module for name, module in sys.modules.items() if name.startswith("mpitrain.")]
    caches = {one for module in modules for one in vars(module).values() if isinstance(one, _lru_cache_wrapper)}
    ours = [one for one in caches if one.cache_parameters()["maxsize"] and one.__name__ != "in_family"]

    def steps_of(function, *arguments):
        for cache in ours:
            cache.cache_clear()
        return steps_of_python(lambda: function(*arguments))

    return steps_of


def steps_for_each_rank(counts, ranks):
    """Return by how many steps each further rank makes the count grow, from size to size."""
    return [(b - a) / (q - p) for (a, b), (p, q) in zip(pairwise(counts), pairwise(ranks), strict=True)]


@pytest.mark.thorough(except_for=["allreduce-80-65536", "scatter-5-8"])
@pytest.mark.parametrize("nbytes", [8, 64 * KIB, 4 * MIB])
@pytest.mark.parametrize(
    ("collective", "most"),
    [
        ("gather", 5),
        ("scatter", 5),
        ("scan", 5),
        ("barrier", 5),
        ("allreduce", 80),
        ("bcast", 80),
        ("reduce", 80),
    ],
)
def test_between_nodes_a_further_rank_costs_next_to_nothing(steps_of, collective, most, nbytes):
    """What is left is the table of the two trees of `double_tree`. To write out a ring takes 200 steps a rank."""
    nodes = (128, 256, 512) if nbytes < MIB else (1024, 2048, 4096)
    counts = [steps_of(first_call, collective, nbytes, each, 8) for each in nodes]
    assert max(steps_for_each_rank(counts, [8 * each for each in nodes])) <= most


@pytest.mark.thorough
@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather", "alltoall"])
@pytest.mark.parametrize(
    "shapes", [((64, 8), (128, 8), (256, 8)), ((16, 32), (16, 64), (16, 128))], ids=["more", "wider"]
)
def test_with_a_block_for_each_rank_the_steps_grow_as_the_blocks_do(steps_of, collective, shapes):
    counts = [steps_of(first_call, collective, 64 * nodes * width, nodes, width) for nodes, width in shapes]
    most = (
        4.2 if collective == "alltoall" and shapes[0][1] > 8 else 2.2
    )  # one rank forwards all blocks between two nodes
    assert all(larger < most * smaller for smaller, larger in pairwise(counts))


@pytest.mark.thorough(except_for=["allreduce-1048576"])
@pytest.mark.parametrize("nbytes", [8, MIB])
@pytest.mark.parametrize("collective", [name for name in CATALOGUE if name != "gossip"])
def test_on_one_node_the_steps_grow_as_the_neighbours_do(steps_of, collective, nbytes):
    """Twice the ranks would take four times the steps if a rank walked the programs of all."""
    counts = [steps_of(first_call, collective, nbytes, 1, width) for width in (32, 64, 128)]
    assert all(larger < 3 * smaller for smaller, larger in pairwise(counts))


@pytest.mark.thorough(except_for=["11"])
@pytest.mark.parametrize("size", [11, 16, 19, 33, 48, 64])
def test_the_formulas_of_the_trees_of_sums_say_what_a_walk_finds(monkeypatch, size):
    for algorithm in (*CATALOGUE["allreduce"].values(), *CATALOGUE["reduce_scatter"].values()):
        found = []
        for walked in (0, size) if not algorithm.parameters else ():
            monkeypatch.setattr(trees, "WALKED", walked)
            found.append(trees.sum_tree.__wrapped__(algorithm, size))
        assert found[:1] == found[1:], algorithm


def test_the_tree_of_a_sum_is_found_in_steps_linear_in_the_ranks(steps_of):
    for ranks in (64, 1024, 32768):
        assert steps_of(trees.sum_tree, CATALOGUE["allreduce"]["halving_doubling"], ranks) < 200 + ranks
