"""The hierarchical all-to-all sends one message from each node to each other node."""

from collections import Counter
from itertools import permutations

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.analysis import card
from mpitrain.analysis.price.quick import terms
from mpitrain.analysis.prove import prove
from mpitrain.collectives import hierarchical
from mpitrain.collectives.steps import chunk_count, scratch_chunks

NODES = [(4,), (1, 1, 1), (2, 2), (4, 4, 4), (2,) * 6, (3, 3, 2), (1, 5), (5, 1, 2), (2, 1, 3, 1, 3, 2, 1)]


def on(nodes):
    return hierarchical.alltoall.schedule(sum(nodes), ranks_per_node=nodes)


@pytest.mark.parametrize("nodes", NODES, ids=str)
def test_each_ordered_pair_of_nodes_has_one_message_with_just_its_blocks(nodes):
    schedule, node_of = on(nodes), np.repeat(range(len(nodes)), nodes).tolist()
    card.check(schedule, prove(schedule))
    far = [
        (rank, node_of[message[0].peer], chunk_count(message))
        for rank, program in enumerate(schedule.programs)
        for step in program
        for message in step.outgoing
        if node_of[message[0].peer] != node_of[rank]
    ]
    pairs = permutations(range(len(nodes)), 2)
    assert sorted((node_of[rank], *rest) for rank, *rest in far) == [(a, b, nodes[a] * nodes[b]) for a, b in pairs]
    sent = Counter(rank for rank, _, _ in far)
    for node in hierarchical.nodes_of(sum(nodes), nodes):
        assert max(sent[rank] for rank in node) - min(sent[rank] for rank in node) <= 1, "the ranks share the work"


def test_scratch_holds_one_message_however_many_nodes_there_are():
    for width, count, blocks in ((1, 5, 0), (4, 1, 0), (4, 4, 16), (4, 6, 16), (4, 12, 16), (4, 2, 24)):
        assert max(map(scratch_chunks, on((width,) * count).programs)) == blocks


def test_it_transposes_on_unequal_nodes():
    blocks = np.arange(8 * 8 * 3).reshape(8, 8, 3)

    def main(world):
        return world.alltoall(blocks[world.rank].ravel(), algorithm="hierarchical(ranks_per_node=5+1+2)")

    np.testing.assert_array_equal(np.reshape(virtual.run(main, 8).results, (8, 8, 3)), blocks.transpose(1, 0, 2))


@pytest.mark.parametrize("count", [2, 3, 12])
def test_the_quick_price_counts_all_that_leaves_a_node(count):
    """Each of 8 ranks has (m - 1) / m of its data for other nodes."""
    [found] = [one for one in terms("alltoall", 8 * count, (8,) * count) if one.algorithm == "hierarchical"]
    assert max(port.far for port in found.ports) >= 8 * (count - 1) / count * (1 - 1e-9)
