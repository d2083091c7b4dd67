"""benchmarks/every_call.py leaves out no public call that communicates, and both sides of a case do the same."""

import call_cases
import every_call
import pytest
from mpi4py import MPI

import mpitrain
from mpitrain.engines.communicator import Cartesian, Topology
from mpitrain.world import Plan, Window, World

CASES = call_cases.cases()

NOT_TIMED = {
    "world": "observe explain empty reach note_transfer now sleep until compute move_on wait_for_compute background "
    "abort",  # mpi4py has nothing like them
    "window": "reach",
    "comm": "explain empty set_up free "  # the first three are only ours, and `free` is `Free`
    "Shrink Ishrink Revoke Disconnect Create_intercomm",  # these need failures, or a second job or group
}


def test_every_public_call_has_a_case():
    kinds = {"world": [World], "plan": [Plan], "window": [Window], "comm": [mpitrain.Communicator, Topology, Cartesian]}
    public = {
        f"{owner}.{name}"
        for owner, classes in kinds.items()
        for kind in classes
        for name, method in vars(kind).items()
        if callable(method) and not name.startswith("_") and name not in NOT_TIMED.get(owner, "").split()
    }
    timed = {method for case in CASES for method in case.name.split()[0].rstrip(",").split("+")}
    assert {"world.start_gossip", "comm.Ialltoallv", "comm.Neighbor_alltoall", "comm.Sub"} <= public
    assert public - timed == set()


@pytest.fixture(scope="module")
def comm():
    with call_cases.freed(mpitrain.Communicator(MPI.COMM_WORLD.Dup())) as made:
        yield made


@pytest.mark.thorough
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_both_sides_have_the_same_result(world, comm, case):
    with every_call.new_sides(world, comm, case) as sides:
        every_call.check(world, case, sides, block=13)


def test_a_different_result_is_refused(world):
    ways = call_cases.Way(lambda c, d: c.allreduce(d.x)), call_cases.Way(lambda c, d: d.x.fill(-1))
    with pytest.raises(RuntimeError, match=r"^wrong of \d+ bytes: our result differs from mpi4py's$"):
        every_call.check(world, call_cases.Case("", "wrong", *ways), (world, MPI.COMM_WORLD), block=3)
