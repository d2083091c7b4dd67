"""Tables by ranges, as thousands of ranks get them: results against NumPy, and bits against virtual ranks."""

import numpy as np
import pytest
from cases import EVERY, case, contributions
from many_nodes import FAST, Job, geometry_of

from mpitrain import virtual
from mpitrain.analysis.consensus import mixed
from mpitrain.collectives.catalogue import find
from mpitrain.engines.call import Call
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.wire import outbox, tables


def results_of(collective, algorithm, node_sizes, data, link=FAST, op="sum"):
    """Return each rank's call, once it is made, and what NumPy expects of it."""
    size = sum(node_sizes)
    algorithm = algorithm.fitted(ranks_per_node=node_sizes)
    cases = [case(collective, data, rank, size // 2, collective == "alltoall") for rank in range(size)]
    calls = [
        Call(collective, rank, size, None if given is None else given.copy(), op, **named,
             received=None if room is None else np.full(room, -7.0))
        for rank, (given, room, named, _) in enumerate(cases)
    ]  # fmt: skip
    Job(calls, [shape_of(call, algorithm, False) for call in calls], geometry_of(node_sizes, link)).run()
    return zip(calls, cases, strict=True)


@pytest.mark.thorough(except_for=["exscan-linear-3+2", "allgather-hierarchical-3+2"])
@pytest.mark.parametrize("nodes", ["1", "1+1", "2+1", "3+2", "4+4", "3+3+3", "2+4+1+3"])
@pytest.mark.parametrize(("collective", "name"), EVERY)
def test_every_algorithm_gives_numpys_result(monkeypatch, collective, name, nodes):
    """Frames of 5 numbers cut chunks and messages."""
    monkeypatch.setattr(tables, "MANY_CHUNKS", 0)
    node_sizes, algorithm = tuple(map(int, nodes.split("+"))), find(collective, name)
    size = sum(node_sizes)
    for count in (0, 1, size + 1, 103):
        data = contributions(size, count)
        for call, (given, *_, wanted) in results_of(collective, algorithm, node_sizes, data, FAST._replace(frame=44)):
            if collective == "gossip":
                wanted = mixed(algorithm.schedule(size))[call.rank].astype(float) @ data
            if wanted is not None:
                np.testing.assert_allclose(call.result, wanted, rtol=0, atol=1e-9)
            elif collective == "reduce":
                assert np.array_equal(call.array, given)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("collective", "name"),
    [
        ("allreduce", "hierarchical(outer=circulant)"),
        ("allreduce", "halving_doubling"),
        ("reduce_scatter", "hierarchical(outer=circulant)"),
    ],
)
@pytest.mark.parametrize("node_sizes", [(8,) * 16, (16,) * 8 + (5,)], ids=["even", "partial"])
def test_a_mean_has_the_bits_of_virtual_ranks(node_sizes, collective, name):
    size, algorithm = sum(node_sizes), find(collective, name)
    algorithm = algorithm.with_given(ranks_per_node=node_sizes) if algorithm.parameters else algorithm
    data = np.random.default_rng(0).standard_normal((size, 1009))

    def mean(world):
        return getattr(world, collective)(data[world.rank].copy(), "mean", algorithm=algorithm)

    wanted = virtual.run(mean, size)
    for call, _ in results_of(collective, algorithm, node_sizes, data, op="mean"):
        assert call.result.tobytes() == wanted.results[call.rank].tobytes()


@pytest.mark.thorough(except_for=["allgather-circulant-node_sizes3", "allgather-recursive_doubling-node_sizes1"])
@pytest.mark.parametrize("node_sizes", [(2, 2), (3, 3, 3), (5, 5, 2), (1, 4, 4, 3)])
@pytest.mark.parametrize("outer", ["ring", "circulant", "recursive_doubling"])
@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
def test_a_ranks_own_program_tells_the_same_cells_as_its_senders_programs(collective, outer, node_sizes):
    outer = "recursive_halving" if (collective, outer) == ("reduce_scatter", "recursive_doubling") else outer
    algorithm = find(collective, f"hierarchical(outer={outer})").fitted(ranks_per_node=node_sizes)
    job = algorithm, sum(node_sizes), 0
    for node in geometry_of(node_sizes).nodes:
        boxes = {rank: outbox.outbox_of(*job, rank, node) for rank in node}
        for rank in node:
            found = {sender: [*cells] for sender, cells in outbox.inbox_of(*job, rank, node).items()}
            assert found == {sender: boxes[sender].handed[rank] for sender in node if sender != rank}
            assert outbox.shared_cells(*job, rank, node) == max(box.cells for box in boxes.values())
