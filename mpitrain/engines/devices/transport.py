"""How data on devices reach other ranks: chosen once, alike on all ranks, with the reason.

    device      one rank: nothing travels
    nccl        NCCL, between the devices
    cuda_aware  messages of an MPI library that takes addresses of devices
    staged      through pinned memory of the host, where any MPI library will do

`auto` takes the first that is possible, and `staged` for ranks that share a GPU: their processes take turns on it, so a
kernel that waits for another rank costs milliseconds. MPITRAIN_TRANSPORT insists on one of them. Virtual ranks need
none, since all their arrays are in one process.
"""

import os
from collections.abc import Mapping
from functools import partial
from types import ModuleType
from typing import Any

from mpitrain.base.messages.log import logger
from mpitrain.device import Device, visible_gpus
from mpitrain.engines.agreement import combined, first_text, text_of, texts
from mpitrain.engines.devices import cuda_probe
from mpitrain.engines.devices.nccl import NCCL, NcclWorld, bindings, try_nccl
from mpitrain.engines.devices.pinned import STAGED, PinnedWorld
from mpitrain.engines.devices.sharing import Sharing, sharing_of
from mpitrain.engines.devices.streams import DEVICE, StreamWorld
from mpitrain.engines.devices.world import DeviceWorld, ForDevices
from mpitrain.engines.progress import RANK_GPU
from mpitrain.engines.scheduled_world import PLAIN, ScheduledWorld
from mpitrain.errors import UsageError
from mpitrain.world import World

# If NCCL is forced on ranks that share a GPU, as in tests: its settings, without which it refuses them.
#
# Up to NCCL 2.29 two ranks are "duplicate" if both their hosts and their GPUs are the same, so that each poses as a
# host of its own; from 2.30 there is a switch. All traffic then goes by sockets: right, and slow. One block a rank,
# and the plainest algorithm and protocol, since the ranks' kernels wait for each other on one device.

SWITCH_SINCE = 23000
"""2.30.0, as NCCL numbers its versions."""

MIG_SINCE = 23100
"""Earlier versions take two MIG instances of one card for one GPU, and refuse them."""


def environment(rank: int, version: int, one_node: bool = True) -> Mapping[str, str]:
    """To be set before NCCL starts (its unique id included), where the user has not set it otherwise."""
    sharing = (
        {"NCCL_MULTI_RANK_GPU_ENABLE": "1"} if version >= SWITCH_SINCE else {"NCCL_HOSTID": f"mpitrain-rank{rank}"}
    )
    loopback = {"NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"} if one_node else {}
    return {
        **sharing,
        **loopback,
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


def reach_devices(host: World, device: Device, transport: str = "auto", piece_bytes: int | None = None) -> Any:
    """Return a world for arrays of the ranks' devices, and for those of the host. Collective.

    Args:
        host: The ranks.
        device: This rank's device. Ranks may share one.
        transport: "auto", or the name of the one to take.
        piece_bytes: The size of the pieces that go through the host; by default 4 MiB.

    Raises:
        UsageError: On all ranks, if the transport that was asked for is not possible.
    """
    if device.on_host:
        raise ValueError(f"device {device.name}: its arrays are in host memory and need no transport")
    RANK_GPU.take(device)
    if host.engine == "virtual":
        return host.on_device(device.xp)  # type: ignore[attr-defined]
    asked = texts(host, os.environ.get("MPITRAIN_TRANSPORT") or transport)[0]  # rank 0's, if launchers lose variables
    if asked not in ("auto", *TRANSPORTS):
        raise UsageError(f"transport {asked}: expected auto, {', '.join(TRANSPORTS)}", agreed=True)
    started: list[Any] = []  # the communicator of NCCL's trial, for the first world that needs one
    name, why = _chosen(host, device, asked, sharing := sharing_of(host, device), started)
    world = DeviceWorld(host, device.xp, partial(_made, name, device.xp, piece_bytes, started), why)
    world.shared_gpus = str(sharing) if sharing.most > 1 else ""
    return world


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


def _chosen(host: World, device: Device, asked: str, sharing: Sharing, started: list[Any]) -> tuple[str, str]:
    """Return the transport, and why it is taken. Collective."""
    if sharing.most > 1 and asked == "auto":
        return STAGED, str(sharing)
    if host.engine == PLAIN and host.size > 1 and asked == "auto":
        return STAGED, "engine plain moves memory of the host"
    passed = []
    for name in TRANSPORTS if asked == "auto" else (asked,):
        found = first_text(host, obstacle(name, host, device) or "")
        if not found and name == NCCL and device.name == "cuda":
            found = _start_nccl(host, device, sharing, started)
            if found and asked == "auto" and host.rank == 0:
                logger.warning("the ranks take a slower transport than NCCL, since %s", found)
        if not found:
            break
        passed.append((name, found))
    else:
        raise UsageError(f"transport {asked}: {found}", agreed=True)
    if asked != "auto":
        return name, "requested"
    missed = "; ".join(f"no {other}: {obstacle}" for other, obstacle in passed if other != DEVICE)
    return name, missed or ("NCCL is available" if name == NCCL else "one rank: nothing is sent")


def _start_nccl(host: World, device: Device, sharing: Sharing, started: list[Any]) -> str:
    """Add a working communicator to `started`; or return why there is none, and the cure. Collective."""
    module = bindings()
    version = combined(host, module.get_version(), "min")
    if sharing.most > 1:
        for variable, value in environment(host.rank, version, host.node_size == host.size).items():
            os.environ.setdefault(variable, value)
    elif sharing.has_mig and version < MIG_SINCE:
        return "it refuses two MIG instances of one GPU; install NCCL 2.31 or later, or take whole GPUs"
    comm, fault = try_nccl(host, device, module)
    if not fault:
        started.append(comm)
        return ""
    is_bound = "SLURM_JOB_ID" in os.environ and len(visible_gpus()) < host.node_size
    cure = "let each rank see all GPUs of its node, by --gpus-per-node" if is_bound else "NCCL_DEBUG=WARN shows why"
    return text_of(host, f"it does not start ({fault}); {cure}")


def _made(name: str, xp: ModuleType, piece_bytes: int | None, started: list[Any], own: ScheduledWorld) -> ForDevices:
    """Return the world of this transport, which takes over the world `own`."""
    if name == NCCL:
        return NcclWorld(own, xp, _nccl(own, xp), started.pop() if started else None)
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
