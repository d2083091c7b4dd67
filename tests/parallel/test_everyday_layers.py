"""A network with Conv3d, Upsample, LeakyReLU and CrossAttention trains on meshes and in CUDA graphs as on one CPU."""

import numpy as np
import pytest

import mpitrain
from mpitrain import nn
from mpitrain.data import from_dataset
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.parallel import ShardedParameters
from mpitrain.testing import assert_equals_serial

VOLUMES = np.random.default_rng(0).standard_normal((23, 3, 2, 2, 1)).astype(np.float32)
SAMPLES = from_dataset([(volume, number % 3) for number, volume in enumerate(VOLUMES)], held_out=0.2, name="volumes")


class Pooled(nn.Module):
    """The first two voxels attend to all whose first feature is positive."""

    static = True

    def __init__(self):
        self.cross = nn.CrossAttention(4, 2)

    def __call__(self, x):
        voxels = x.reshape(len(x), 32, 4)
        return self.cross(voxels[:, :2], voxels, mask=voxels[:, :, 0] > 0).mean(axis=1)


def network():
    volumes = nn.Sequential(nn.Conv3d(1, 4, 2, padding=(0, 1, 0)), nn.Conv3d(4, 4, (1, 2, 1)), nn.Upsample(2, "linear"))
    return nn.Sequential(volumes, Pooled(), nn.Sequential(nn.Linear(4, 5), nn.LeakyReLU(0.2), nn.Linear(5, 3)))


@pytest.mark.thorough(except_for=["data=3"])
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": "data=5", "global_batch": 3},
        {"mesh": "data=3", "strategy": ShardedParameters, "recompute": True},
        {"mesh": "pipeline=3", "microbatches": 3, "pipeline": "zero_bubble"},
        {"mesh": "tensor=2"},
    ],
    ids=lambda options: options["mesh"],
)
def test_a_mesh_equals_one_rank(options):
    assert_equals_serial(network(), SAMPLES, steps=2, **options)


@pytest.mark.thorough
def test_graphs_on_a_device_give_the_losses_of_the_cpu():
    def losses(world, **options):
        trainer = mpitrain.Trainer(world, network(), CLASSES, SAMPLES, lr=0.1, global_batch=3, **options)
        return [trainer.step().loss for _ in range(5)]

    device = find("emulated")
    with reach_devices(SoloWorld(), device) as world:
        np.testing.assert_allclose(losses(world, device=device, graphs=True), losses(SoloWorld()), rtol=1e-4)
