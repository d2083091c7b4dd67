"""From the name of a device to a world whose collectives take that device's arrays."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import numpy as np

from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed
from mpitrain.training.description.misplaced import check_placed
from mpitrain.training.trainer.cleanup import close_unused
from mpitrain.world import World


def reach(world: World, asked: Device | str | None) -> tuple[World, Device]:
    """Return a world that takes the arrays of this rank's device, and that device. Collective.

    The ranks of a node take turns at its GPUs, also those of different parts of a job. The caller closes the world,
    unless it is the given one.
    """
    if asked in (None, "cpu") or (isinstance(asked, Device) and asked.on_host):
        return world, find("cpu")
    from mpitrain.engines.devices.transport import reach_devices
    from mpitrain.engines.devices.world import DeviceWorld

    def own() -> Device:
        if isinstance(asked, Device):
            return asked
        check_placed({"device": asked}, "program")
        index = world.node_rank if world._node_rank_in_job is None else world._node_rank_in_job
        if isinstance(world, DeviceWorld):
            index = world.xp.cuda.Device().id
        return find("cuda" if asked == "gpu" else str(asked), index)

    device = agreed(world, own)
    if isinstance(world, DeviceWorld):
        return world, device
    close_unused(world)  # earlier trainers, with the worlds that they have made
    return reach_devices(world, device), device


@contextmanager
def on_device(world: World, name: str) -> Iterator[tuple[World, Device]]:
    """Yield what `reach` returns, and close that world at the end. Collective."""
    with np.errstate(over="ignore", invalid="ignore"):  # as in `fit`
        reaching, device = reach(world, name)
        with nullcontext() if reaching is world else reaching:
            yield reaching, device
