"""Random modules with random options on random meshes, against one rank without options and finite differences."""

from functools import partial
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT
from random_modules import POINTS, assert_same, tangled, trained

from mpitrain import virtual
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel import SHARDED
from mpitrain.testing import check_gradients


def seeds(plain, count):
    return [seed if seed == plain else pytest.param(seed, marks=pytest.mark.thorough) for seed in range(count)]


def drawn(seed):
    """A function that builds a network, what it is trained with on any mesh, the ranks, and how they share the work."""
    generator = np.random.default_rng([1, seed])

    def one_of(*choices):
        return choices[generator.integers(len(choices))]

    stages = one_of(1, 1, 2)
    side = one_of("", "", "expert", "tensor")
    replicas = one_of(2, 3, 5, 8) if stages == 1 and not side else one_of(1, 2, 3)
    shard = one_of(*SHARDED) if stages == 1 else one_of(None, "optimiser")
    traits = ["norms"] * one_of(0, 1) + ["routes"] * (shard != "parameters" and side != "tensor")
    traits += {"expert": ["experts"], "tensor": ["tensor"]}.get(side, [])
    build = partial(tangled, seed, traits, in_turn=stages > 1 or one_of(False, True))
    names = [parameter.name for parameter in build().parameters() if "mixture" not in parameter.name][1:]
    frozen = one_of([], names[: len(names) // 2], [name for name in names if generator.random() < 0.4])
    recipe = {"microbatches": 2 if stages > 1 else one_of(1, 2, 3), "freeze": frozen}
    sharing = {
        "mesh": f"data={replicas},pipeline={stages}" + f",{side}=2" * bool(side),
        "strategy": partial(SHARDED[shard], bucket_bytes=one_of(1, 400)),
        "recompute": one_of(False, True),
    }
    if stages > 1:
        sharing["pipeline"] = one_of("gpipe", "1f1b", "zero_bubble", "interleaved")
    return build, recipe, replicas * stages * (2 if side else 1), sharing


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("seed", seeds(1, 30))
def test_a_mesh_computes_what_one_rank_computes(seed):
    build, recipe, ranks, sharing = drawn(seed)
    expected = trained(build(), SoloWorld(), **recipe)
    for found in virtual.run(lambda world: trained(build(), world, **recipe, **sharing), ranks).results:
        assert_same(found, expected)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", seeds(0, 8))
def test_the_gradients_are_finite_differences(seed):
    check_gradients(tangled(seed, ["exact", "norms", "routes"], in_turn=seed % 2), POINTS[:4])


ON_REAL_RANKS = """
import sys
from functools import partial
sys.path.insert(0, sys.argv[2])
import mpitrain
from mpitrain import nn
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel import SHARDED
from random_modules import WIDTH, assert_same, linear, tangled, trained

class Alone(nn.Module):
    def __init__(self, rank):
        self.norm, self.rank = nn.SyncBatchNorm(WIDTH), rank

    def __call__(self, x):
        return self.norm(x) if self.rank == 0 else x

with mpitrain.init() as world:
    if sys.argv[1] == "differ":
        model = nn.Sequential(a=Alone(world.rank), b=linear(), c=nn.Linear(WIDTH, 3))
        trained(model, world, mesh="data=2,pipeline=2")
    for seed, (shard, mesh) in enumerate([*((shard, "data=3") for shard in SHARDED), (None, "pipeline=3")]):
        traits = ["norms"] + ["routes"] * (shard != "parameters")
        options = dict(mesh=mesh, strategy=partial(SHARDED[shard], bucket_bytes=1))
        found = trained(tangled(seed, traits, mesh != "data=3"), world, microbatches=2, recompute=True, **options)
        assert_same(found, trained(tangled(seed, traits, mesh != "data=3"), SoloWorld(), microbatches=2))
"""
SUPPORT = str(Path(__file__).parents[1] / "support")


@pytest.mark.jobs
def test_real_ranks_compute_what_one_rank_computes(launch):
    process = launch(3, "-c", ON_REAL_RANKS, "agree", SUPPORT)
    assert (process.communicate(timeout=LIMIT)[1], process.returncode) == ("", 0)


@pytest.mark.jobs
def test_a_stage_whose_ranks_differ_ends_the_whole_job(launch):
    process = launch(4, "-c", ON_REAL_RANKS, "differ", SUPPORT)
    assert "(they differ in a.rank), expected one model" in process.communicate(timeout=LIMIT)[1]
    assert process.returncode
