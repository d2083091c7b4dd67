"""The job's store beside PyTorch's own, and what a rank listens on, as JSON: mpirun -n 3 python torch_store.py"""

import json
import os
import random
import time
from datetime import timedelta

import psutil
import torch
import torch.distributed as dist
from mpi4py import MPI
from torch.distributed import init_process_group as imported_early
from torch.distributed.device_mesh import init_device_mesh

import mpitrain

world, comm = mpitrain.init(), MPI.COMM_WORLD


def listening():
    return {one.laddr for one in psutil.Process().net_connections() if one.status == psutil.CONN_LISTEN}


before, found = listening(), {"new ports": []}

import mpitrain.torch  # noqa: E402 - after the ports of MPI are known


def note_ports(how, are_gloos=False):
    """Gloo's own connections listen, on the interface that the test names."""
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total == dist.get_world_size(), how
    found["new ports"] += [(how, *one) for one in listening() - before if not (are_gloos and one.ip == "127.0.0.1")]
    dist.destroy_process_group()


def outcomes(store, seed):
    """Return the results of random calls."""
    draw, results = random.Random(seed), []
    store = dist.PrefixStore(str(seed), store)
    for _ in range(100):
        key, one, other = draw.choice("abc"), str(draw.randrange(3)), str(draw.randrange(3))
        calls = [("set", key, one), ("check", [key, "a"]), ("compare_set", key, one, other), ("delete_key", key)]
        calls += [("add", key, 2), ("append", "text", one), ("multi_set", [key, "b"], [one, other])]
        calls += [("queue_push", "jobs", one), ("queue_len", "jobs")]
        if store.queue_len("jobs"):
            calls += [("queue_pop", "jobs"), ("queue_pop", "jobs", False), ("wait", ["jobs"])]
        if store.check([key]):
            calls += [("get", key), ("multi_get", [key]), ("wait", [key], timedelta(milliseconds=1))]
        name, *arguments = draw.choice(calls)
        results.append(getattr(store, name)(*arguments))
    return results, sorted(store.list_keys())


dist.init_process_group("mpitrain")
note_ports("ours")
imported_early("mpitrain")
note_ports("imported early")
dist.init_process_group("gloo")
note_ports("env", are_gloos=True)
dist.init_process_group("gloo", f"tcp://127.0.0.1:{os.environ['MASTER_PORT']}", rank=world.rank, world_size=world.size)
note_ports("tcp", are_gloos=True)
dist.init_process_group("gloo", rank=0, world_size=1)
note_ports("alone", are_gloos=True)
init_device_mesh("cpu", (world.size,))
note_ports("mesh", are_gloos=True)

dist.init_process_group("mpitrain")
store = dist.distributed_c10d._get_default_store()
assert outcomes(store, world.rank) == outcomes(dist.HashStore(), world.rank)
assert store.num_keys() > 0
try:
    store.wait(["never"], timedelta(milliseconds=50))
except dist.DistStoreError as error:
    found["late"] = str(error)
try:
    store.queue_pop("empty", block=False)
except dist.QueueEmptyError:
    found["empty"] = True
if world.rank == 0:
    time.sleep(0.1)  # the others wait meanwhile
    for number in range(world.size):
        store.queue_push("work", str(number))
found["work"] = sorted(comm.allgather(int(store.queue_pop("work"))))
if world.rank:
    tickets = [store.add("tickets", 1) for _ in range(20)]
    comm.send(tickets, 0)
    tickets = []
else:
    while not all(comm.Iprobe(rank) for rank in range(1, world.size)):
        sum(range(100_000))  # rank 0 computes meanwhile
    found["tickets"] = sorted(ticket for rank in range(1, world.size) for ticket in comm.recv(source=rank))
found["winners"] = len(set(comm.allgather(store.compare_set("first", "", str(world.rank)))))
found["new ports"] = comm.reduce(found["new ports"])
if world.rank == 0:
    print(json.dumps(found))
else:  # the store outlives the program of rank 0
    time.sleep(0.5 * world.rank)
    store.set(f"last {world.rank}", "word")
    assert store.get(f"last {world.size - 1}") == b"word"
