"""Random modules with random options on random meshes, against one rank without options and finite differences."""

from functools import partial

import numpy as np
import pytest
from random_modules import POINTS, assert_same, tangled, trained

from mpitrain import virtual
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel import SHARDED
from mpitrain.testing import check_gradients


def seeds(plain, count):
    return [*range(plain), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(plain, count))]


def drawn(seed):
    """A function that builds a network, what it is trained with on any mesh, the ranks, and how they share the work."""
    generator = np.random.default_rng([1, seed])

    def one_of(*choices):
        return choices[generator.integers(len(choices))]

    stages = one_of(1, 1, 2)
    replicas = one_of(2, 3, 5, 8) if stages == 1 else one_of(1, 2, 3)
    shard = one_of(*SHARDED) if stages == 1 else one_of(None, "optimiser")
    traits = ["norms"] * one_of(0, 1) + ["routes"] * (shard != "parameters")
    build = partial(tangled, seed, traits, in_turn=stages > 1 or one_of(False, True))
    names = [parameter.name for parameter in build().parameters()][1:]
    frozen = one_of([], names[: len(names) // 2], [name for name in names if generator.random() < 0.4])
    recipe = {"microbatches": 2 if stages > 1 else one_of(1, 2, 3), "freeze": frozen}
    sharing = {
        "mesh": f"data={replicas},pipeline={stages}",
        "strategy": partial(SHARDED[shard], bucket_bytes=one_of(1, 400)),
        "recompute": one_of(False, True),
    }
    if stages > 1:
        sharing["pipeline"] = one_of("gpipe", "1f1b", "zero_bubble", "interleaved")
    return build, recipe, replicas * stages, sharing


@pytest.mark.parametrize("seed", seeds(3, 60))
def test_a_mesh_computes_what_one_rank_computes(seed):
    build, recipe, ranks, sharing = drawn(seed)
    expected = trained(build(), SoloWorld(), **recipe)
    for found in virtual.run(lambda world: trained(build(), world, **recipe, **sharing), ranks).results:
        assert_same(found, expected)


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_the_gradients_are_finite_differences(seed):
    check_gradients(tangled(seed, ["exact", "norms", "routes"], in_turn=seed % 2), POINTS[:4])
