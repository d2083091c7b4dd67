"""The planner's exchanges on networks with routes, beside those of virtual ranks."""

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.interconnect import Cable, Network
from mpitrain.parallel.planning.job import Sides
from mpitrain.parallel.planning.machine import Machine

pytestmark = pytest.mark.thorough

NBYTES = 1 << 20


@pytest.mark.parametrize("tensor", [1, 4])
@pytest.mark.parametrize(
    "network",
    [
        Network.torus((4, 4), 1e-6, 1e-10, 2e-11, ports="links"),
        Network.torus((4, 4), 1e-6, 1e-10, 2e-11, links=[Cable(0, 1, beta=3e-10)]),
        Network.fat_tree((4,), 1e-6, 1e-10, 2e-11, (2,)),
        Network.dragonfly((4, 2, 2), 5e-7, 1e-10, 2e-11),
        Network.nodes(4, (5e-7, 2e-11), (2e-6, 1e-10), 2e-11, rails=2),
    ],
    ids=["torus", "slow link", "fat tree", "dragonfly", "rails"],
)
def test_all_replicas_exchange_at_once(network, tensor):
    def main(world):
        replicas = world.split(world.rank % tensor)
        world.barrier()
        begun = world.now()
        replicas.allreduce(np.zeros(NBYTES, np.uint8))
        return world.now() - begun

    machine = Machine(network)
    group = machine.group(Sides(data=16 // tensor, tensor=tensor), ("data",))
    planned = machine.price("allreduce", group, NBYTES).duration.seconds
    assert planned == pytest.approx(max(virtual.run(main, 16, network).results), rel=0.25)
