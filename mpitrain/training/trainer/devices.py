"""Open the device that a trainer names, and a world whose collectives take that device's arrays."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed
from mpitrain.training.description.misplaced import check_placed
from mpitrain.world import World


def reach(world: World, asked: Device | str | None) -> tuple[World, Device]:
    """Return a world that takes the arrays of this rank's device, and that device. Collective.

    All trainers of a `world` share that one. It stays open, so that a closed trainer can still gather its weights.
    """
    device = _device_of(world, asked)
    if device.on_host:
        return world, device
    from mpitrain.engines.devices.transport import reach_devices
    from mpitrain.engines.devices.world import DeviceWorld

    if isinstance(world, DeviceWorld):
        return world, device
    reaching: dict[str, World] = vars(world).setdefault("_reaching_devices", {})
    if device.name not in reaching:
        reaching[device.name] = reach_devices(world, device)
    return reaching[device.name], device


@contextmanager
def on_device(world: World, name: str) -> Iterator[tuple[World, Device]]:
    """Yield a new world that takes the arrays of this rank's device of this `name`, and the device. Collective."""
    with np.errstate(over="ignore", invalid="ignore"):  # as in `fit`
        if (device := _device_of(world, name)).on_host:
            yield world, device
            return
        from mpitrain.engines.devices.transport import reach_devices

        with reach_devices(world, device) as reaching:
            yield reaching, device


def _device_of(world: World, asked: Device | str | None) -> Device:
    """Return this rank's device. The ranks of a node take turns at its GPUs, also across the parts of a job."""
    if isinstance(asked, Device):
        return asked
    if asked in (None, "cpu"):
        return find("cpu")

    def own() -> Device:
        check_placed({"device": asked}, "program")
        index = world.node_rank if world._node_rank_in_job is None else world._node_rank_in_job
        if (xp := getattr(world, "xp", None)) is not None:  # a world of devices has its GPU
            index = xp.cuda.Device().id
        return find("cuda" if asked == "gpu" else str(asked), index)

    return agreed(world, own)
