"""Networks of every kind with seeded numbers, and calls of any collective on their virtual ranks."""

from itertools import pairwise
from math import prod

import numpy as np

from mpitrain import virtual
from mpitrain.interconnect import Cable, Network

KINDS = ("flat", "nodes", "rails", "torus", "broken torus", "fat tree", "dragonfly", "direct dragonfly", "graph")


def random_network(kind, random, ports="one", eager=None):
    """Return a network of this kind, and a number of ranks that fits it."""

    def wire():
        return random.choice([0, 1e-6, random.uniform(0, 3e-6)]), random.choice([1e-9, random.uniform(2e-10, 4e-9)])

    (alpha, beta), hop = wire(), random.choice([0, 0, random.uniform(0, 2e-6)])
    others = {"gamma": random.choice([0, 3e-10]), "ports": ports, "eager": eager, "rendezvous": 2e-6}
    ranks = random.choice([2, 3, 5, 8, 8, 12, 13, 16, 16])
    if kind == "flat":
        network = Network.flat(alpha, beta, **others)
    elif kind in ("nodes", "rails"):
        rails = 1 if kind == "nodes" else random.choice([2, 4])
        port = random.choice([None, wire()[1]])
        network = Network.nodes(random.choice([2, 4]), wire(), wire(), port=port, rails=rails, **others)
    elif kind in ("torus", "broken torus"):
        shape = random.choice([(5,), (8,), (16,), (3, 3), (4, 4), (2, 4), (3, 4), (2, 2, 3)])
        links = [Cable(0, 1, broken=True), Cable(2, 3 % shape[-1] + 3 // shape[-1] * shape[-1], beta=3 * beta)]
        network = Network.torus(shape, alpha, beta, hop=hop, links=links if kind != "torus" else (), **others)
        ranks = prod(shape) - random.choice([0, 0, 0, 1])
    elif kind == "fat tree":
        radix, over = random.choice([((4,), (2,)), ((2, 2), (1, 2)), ((2, 3), (3, 1))])
        network = Network.fat_tree(radix, alpha, beta, oversubscription=over, hop=hop, **others)
    elif kind in ("dragonfly", "direct dragonfly"):
        shape = random.choice([(3, 2, 2), (4, 2, 2), (2, 2, 1)] if kind == "dragonfly" else [(4, 4), (5, 2), (2, 3)])
        network = Network.dragonfly(shape, alpha, beta, far=random.choice([None, wire()]), **others)
        ranks = prod(shape) - random.choice([0, 0, 0, 1])
    else:
        vertices = [*range(ranks), "a", "b"]
        random.shuffle(vertices)
        ends = {frozenset(pair): pair for pair in pairwise(vertices)}
        ends |= {frozenset(pair): pair for pair in (random.sample(vertices, 2) for _ in range(ranks // 2))}
        network = Network.graph(ranks, [Cable(*pair, *wire()) for pair in ends.values()], switches=["a", "b"], **others)
    return network, ranks


def virtual_seconds(collective, algorithm, ranks, nbytes, network, seed=0):
    """Return the virtual time of one call on real arrays, with `nbytes` in the whole buffer."""

    def main(world):
        whole, share = np.zeros(nbytes, np.uint8), np.zeros(nbytes // ranks, np.uint8)
        if collective == "barrier":
            world.barrier(algorithm=algorithm)
        elif collective == "gather":
            world.gather(share, algorithm=algorithm)
        elif collective == "scatter":
            world.scatter(whole if world.rank == 0 else None, share, algorithm=algorithm)
        elif collective == "gossip":
            world.gossip(whole.view(np.float32), algorithm=algorithm)
        else:
            getattr(world, collective)(whole, algorithm=algorithm)

    return virtual.run(main, ranks, network, seed).seconds
