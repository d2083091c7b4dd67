"""Make the ranks of a world known to each other as PyTorch's, over gloo."""

import os
import socket

import numpy as np
from torch import distributed

from mpitrain.world import World


def join(world: World) -> None:
    """Start PyTorch's default process group, on one host or on those of `hosts/hosts.py`. Collective."""
    one_host, first = world.node_size == world.size, world.rank == 0
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo" if one_host else "eth0")
    own = "127.0.0.1" if one_host else socket.gethostbyname(socket.gethostname())
    address = socket.inet_ntoa(world.bcast(np.frombuffer(socket.inet_aton(own), np.uint8).copy()).tobytes())
    store = distributed.TCPStore(address, 0, world.size, is_master=True, wait_for_workers=False) if first else None
    port = int(world.bcast(np.array([store.port if store else 0]))[0])
    store = store or distributed.TCPStore(address, port, world.size, is_master=False)
    distributed.init_process_group("gloo", store=store, rank=world.rank, world_size=world.size)
