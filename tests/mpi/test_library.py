"""Masks, frozen parameters, groups, metrics and `predict` on real ranks, on the CPU and on the emulated device."""

from contextlib import nullcontext

import numpy as np
import pytest
from padded import TASK, samples, tagger

from mpitrain import Trainer
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import Task
from mpitrain.nn import softmax_cross_entropy
from mpitrain.optim import SGD, ParameterGroup
from mpitrain.parallel import SHARDED, Mesh

pytestmark = pytest.mark.mpi

OWN = Task(lambda *given: softmax_cross_entropy(*given), metrics=TASK.metrics)


def trained(world, task, **options):
    options |= {"freeze": ["encoder", "norm.gain"], "groups": [ParameterGroup("*.bias", 2, 0.1)], "microbatches": 2}
    with Trainer(world, tagger(), task, samples(), SGD, lr=0.1, global_batch=11, **options) as trainer:
        losses = [trainer.step().loss for _ in range(3)]
        inputs, _, mask, _ = samples().test_batch(slice(None))
        return [*losses, *trainer.evaluate().metrics.values()], trainer.predict(inputs, mask)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "task"), [("cpu", TASK), ("emulated", TASK), ("emulated", OWN)])
@pytest.mark.parametrize("side", ["data", "pipeline", "tensor"])
def test_the_numbers_are_those_of_one_rank(world, side, name, task):
    device, size = find(name), world.size if world.size <= 4 else 1
    with nullcontext(world) if device.on_host else reach_devices(world, device) as reaching:
        mesh = Mesh(reaching, **({} if side == "data" else {side: size}))
        strategy = SHARDED["optimiser" if side == "pipeline" else "parameters"]
        found = trained(reaching, task, mesh=mesh, device=device, strategy=strategy)
        mesh.close()
    for one, expected in zip(found, trained(SoloWorld(), task), strict=True):
        np.testing.assert_allclose(one, expected, atol=2e-4)
