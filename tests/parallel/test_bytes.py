"""What ranks send in a step is what the papers say, to the byte."""

from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.data import Features, load
from mpitrain.models import CLASSES, MODELS
from mpitrain.models.gpt import gpt
from mpitrain.models.mlp import mlp
from mpitrain.models.recipe import Size
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import Mesh
from mpitrain.training.trainer import Trainer

RANKS, FLOAT = 4, 4
POINTS = np.random.default_rng(0).standard_normal((64, 64)).astype(np.float32)
CLASS = np.arange(64)


def sent(model, samples, task, ranks, sides, **options):
    """Bytes of all ranks in the second step."""

    def steps(count):
        def main(world):
            trainer = Trainer(world, model(), task, samples, mesh=Mesh(world, **sides), lr=0.01, **options)
            for _ in range(count):
                trainer.step()

        return virtual.run(main, ranks).nbytes

    return steps(2) - steps(1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("shard", "vectors"), [(None, 2), ("optimiser", 2), ("gradients", 2), ("parameters", 3 - 2 / 4)]
)
def test_sharded_ranks_send_what_zero_says(shard, vectors):
    """Rajbhandari et al., section 7: 2 vectors of parameters, 3 if those are sharded, too. Of these the backward finds
    two layers of four where the forward has left them."""

    def strategy(world, layout, updating, **options):
        return SHARDED[shard](world, layout, updating, algorithm="ring", bucket_bytes=1, **options)

    def bytes_of(width):
        model = partial(mlp, width, width, (width,) * 3)
        points = np.resize(POINTS, (64, width))
        samples = Features("points", width, points, CLASS % width, points, CLASS % width)
        return sent(model, samples, CLASSES, RANKS, {}, strategy=strategy, global_batch=8)

    parameters = 4 * (128 * 128 + 128) - 4 * (64 * 64 + 64)
    assert bytes_of(128) - bytes_of(64) == vectors * (RANKS - 1) * FLOAT * parameters  # without losses and norms


@pytest.mark.thorough
def test_tensor_ranks_send_what_megatron_says():
    """Shoeybi et al., section 3: each block exchanges its activations four times, forward and backward together."""
    batch, length, width = 4, 16, 24
    samples = load(MODELS["gpt"].recipe.data, sequence=length)

    def bytes_of(blocks):
        model = partial(gpt, Size(blocks, width, 4, length), 256)
        return sent(model, samples, MODELS["gpt"].task, 2, {"tensor": 2}, global_batch=batch)

    activations = 4 * 2 * batch * length * width  # an allreduce sends each number once from each of two ranks
    alike = 2 * (4 * width + 2 * width)  # gradients of two norms and two biases, which both ranks have
    assert bytes_of(3) - bytes_of(2) == FLOAT * (activations + alike)


def test_tensor_ranks_do_the_operations_of_one_rank_together():
    samples = load(MODELS["gpt"].recipe.data, sequence=16)

    def main(world):
        trainer = Trainer(
            world, gpt(Size(1, 24, 4, 16)), MODELS["gpt"].task, samples, lr=0.1, global_batch=4, mesh=f"tp={world.size}"
        )
        return trainer.replica.costs[0].forward

    assert virtual.run(main, 4).results == virtual.run(main, 1).results * 4  # of each of its own samples
