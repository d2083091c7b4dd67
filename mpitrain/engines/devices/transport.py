"""How data on devices reach other ranks: chosen once, alike on all ranks, with the reason.

    device      one rank: nothing travels
    nccl        NCCL, between the devices
    cuda_aware  messages of an MPI library that takes addresses of devices
    staged      through pinned memory of the host, where any MPI library will do

`auto` takes the first that is possible. MPITRAIN_TRANSPORT insists on one of them.
"""

import os
import platform
from collections.abc import Mapping
from functools import partial
from types import ModuleType
from typing import Any

from mpitrain.device import Device, check_sharing
from mpitrain.engines.agreement import texts
from mpitrain.engines.devices import cuda_probe
from mpitrain.engines.devices.nccl import NCCL, NcclWorld, bindings
from mpitrain.engines.devices.pinned import STAGED, PinnedWorld
from mpitrain.engines.devices.streams import DEVICE, StreamWorld
from mpitrain.engines.devices.world import DeviceWorld, ForDevices
from mpitrain.engines.progress import RANK_GPU
from mpitrain.engines.scheduled_world import ScheduledWorld
from mpitrain.errors import UsageError
from mpitrain.world import World

# Several ranks on one GPU, for tests: what NCCL must be told, which refuses it otherwise.
#
# Up to NCCL 2.29 two ranks are "duplicate" if both their hosts and their GPUs are the same, so that each poses as a
# host of its own; from 2.30 there is a switch. All traffic then goes by sockets of the loopback interface: right, and
# slow. One block a rank, and the plainest algorithm and protocol, since the ranks' kernels wait for each other on one
# device.

SWITCH_SINCE = 23000
"""2.30.0, as NCCL numbers its versions."""


def environment(rank: int, version: int) -> Mapping[str, str]:
    """To be set before NCCL starts (its unique id included), where the user has not set it otherwise."""
    sharing = (
        {"NCCL_MULTI_RANK_GPU_ENABLE": "1"} if version >= SWITCH_SINCE else {"NCCL_HOSTID": f"mpitrain-rank{rank}"}
    )
    return sharing | {
        "NCCL_SOCKET_IFNAME": "lo",
        "NCCL_IB_DISABLE": "1",
        "NCCL_MAX_CTAS": "1",
        "NCCL_NVLS_ENABLE": "0",
        "NCCL_MNNVL_ENABLE": "0",
        "NCCL_RAS_ENABLE": "0",
        "NCCL_ALGO": "Ring",
        "NCCL_PROTO": "Simple",
    }


CUDA_AWARE = "cuda_aware"

TRANSPORTS = (DEVICE, NCCL, CUDA_AWARE, STAGED)
"""The best first."""


def reach_devices(host: World, device: Device, transport: str = "auto", piece_bytes: int | None = None) -> DeviceWorld:
    """A world for arrays of the ranks' devices, and for those of the host. Collective; every rank has one `device`.

    `piece_bytes`: the size of the pieces that go through the host; by default 4 MiB. `UsageError`, alike on all ranks,
    for two ranks on one GPU (`check_sharing`), and if the transport that was asked for is not possible.
    """
    if device.on_host:
        raise ValueError(f"device {device.name}: its arrays are in host memory and need no transport")
    RANK_GPU.select = device.xp.cuda.Device(device.index).use
    asked = texts(host, os.environ.get("MPITRAIN_TRANSPORT") or transport)[0]  # rank 0's, if launchers lose variables
    if asked not in ("auto", *TRANSPORTS):
        raise UsageError(f"transport {asked}: expected auto, {', '.join(TRANSPORTS)}", agreed=True)
    if device.name == "cuda":
        _allow_sharing(host, device)
    name, why = _chosen(host, device, asked)
    return DeviceWorld(host, device.xp, partial(_made, name, device.xp, piece_bytes), why)


def obstacle(name: str, host: World, device: Device) -> str | None:
    """Why this rank cannot take that transport; None if it can."""
    if name == DEVICE:
        return None if host.size == 1 else f"there are {host.size} ranks"
    if name == NCCL and device.name == "cuda":
        try:
            bindings()
        except (ImportError, RuntimeError) as error:
            return f"CuPy finds no NCCL: {error}"
    if name == CUDA_AWARE:
        if host.engine == "solo":
            return "no MPI was started"
        if device.name == "cuda" and host.node_rank == 0:  # of a node one asks for all
            return cuda_probe.obstacle()
    return None


def _chosen(host: World, device: Device, asked: str) -> tuple[str, str]:
    """The transport, and why. Collective."""
    passed = []
    for name in TRANSPORTS if asked == "auto" else (asked,):
        found = next(filter(None, texts(host, obstacle(name, host, device) or "")), None)
        if found is None:
            break
        passed.append((name, found))
    else:
        raise UsageError(f"transport {asked}: {found}", agreed=True)
    if asked != "auto":
        return name, "requested"
    missed = "; ".join(f"no {other}: {obstacle}" for other, obstacle in passed if other != DEVICE)
    return name, missed or ("NCCL is available" if name == NCCL else "one rank: nothing is sent")


def _made(name: str, xp: ModuleType, piece_bytes: int | None, own: ScheduledWorld) -> ForDevices:
    """`own` becomes its."""
    if name == NCCL:
        return NcclWorld(own, xp, _nccl(own, xp))
    if name == CUDA_AWARE:
        from mpitrain.engines.devices.cuda_aware import AwareWorld  # here, since it starts MPI
        from mpitrain.engines.mpi.world import MPIWorld

        assert isinstance(own, MPIWorld)
        return AwareWorld(own, xp)
    return StreamWorld(own, xp) if name == DEVICE else PinnedWorld(own, xp, piece_bytes)


def _nccl(own: ScheduledWorld, xp: ModuleType) -> Any:
    """NCCL, or what stands in for it on a device that is none."""
    if xp.__name__ == "cupy":
        return bindings()
    from mpitrain.ops.emulated.nccl import Nccl
    from mpitrain.ops.emulated.ndarray import bytes_at

    part = own.split(0)
    assert part is not None
    return Nccl(part, bytes_at)


def _allow_sharing(host: World, device: Device) -> None:
    """Prepare NCCL for several ranks on one GPU, where the user allows it; else `UsageError`."""
    places = [tuple(text.split("\n")) for text in texts(host, f"{platform.node()}\n{device.identity()}")]
    check_sharing([(node, identity) for node, identity in places])
    if len(set(places)) < len(places) and obstacle(NCCL, host, device) is None:
        for variable, value in environment(host.rank, bindings().get_version()).items():
            os.environ.setdefault(variable, value)
