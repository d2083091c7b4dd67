"""`mpitrain mesh` says what ranks hold."""

from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.cli.mesh import mesh
from mpitrain.data import Features
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, mlp
from mpitrain.optim import Adam
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import footprint
from mpitrain.parallel.strategies.sharded import BucketBuffers
from mpitrain.training.trainer import Trainer

POINTS = np.random.default_rng(0).standard_normal((40, 64)).astype(np.float32)
SAMPLES = Features("points", 64, POINTS, np.arange(40) % 8, POINTS, np.arange(40) % 8)


@pytest.mark.parametrize("shard", SHARDED)
def test_a_rank_holds_what_the_list_says(shard):
    """Four ranks that share a network by each strategy."""

    def numbers(array):
        return sum(room.size for room in array.rooms.values()) if isinstance(array, BucketBuffers) else array.size

    strategy = partial(SHARDED[shard], bucket_bytes=1)

    def main(world):
        model = mlp(64, 8, (64, 64, 64))
        trainer = Trainer(world, model, CLASSES, SAMPLES, Adam, strategy, lr=0.1, global_batch=8)
        trainer.step()
        kept = trainer.strategy
        own = 0 if shard is None else kept.masters.size
        sums = 0 if kept.keeps_gradients else kept.own_gradients.size
        state = sum(array.size for array in trainer.update.optimiser.own.values() if array.ndim)
        return trainer.layout, (own + numbers(kept.values), sums + numbers(kept.gradients), state)

    for layout, found in virtual.run(main, 4).results:
        np.testing.assert_allclose(found, np.divide(footprint(layout, 4, strategy, 2)[:3], 4), atol=8)


def test_meshes_that_fit_are_listed(capsys):
    mesh(model="gpt", ranks=2)
    listed = capsys.readouterr().out
    assert "gpt on 2 ranks, adamw" in listed
    for row in ("data=2 ", "data=1,tensor=2 ", "data=1,pipeline=2 "):
        assert f"│ {row}" in listed
    mesh(model="dlrm", ranks=2)
    assert "pipeline" not in capsys.readouterr().out


def test_a_mesh_is_drawn(capsys):
    mesh(mesh="pipeline=2,tensor=2")
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in capsys.readouterr().out.splitlines()]
    drawn = {row[0]: row[1:] for row in rows if len(row) == 5}
    assert drawn["block1"] == ["50", "50", "", ""]
    assert drawn["block4"] == ["", "", "50", "50"]
    assert drawn["embed"] == ["100"] * 4  # whose table is that of the last layer, too
    with pytest.raises(UsageError, match=r"^tensor: 5 ranks cannot share 4 heads$"):
        mesh(mesh="tensor=5")
