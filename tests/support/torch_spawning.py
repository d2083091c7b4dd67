"""A script that starts its own ranks, as tutorials do, and knows nothing of mpitrain: torch_spawning.py HOW RANKS"""

import atexit
import os
import socket
import sys

import torch
import torch.distributed as dist
import torch.multiprocessing as mp

CALLS = []


def learn(rank, size, secret, results, shared):
    dist.init_process_group("gloo", rank=rank, world_size=size)
    total = torch.tensor([rank + secret])
    dist.all_reduce(total)
    loader = torch.utils.data.DataLoader(
        range(3), 3, num_workers=1, multiprocessing_context="spawn" if rank else "fork"
    )
    shared[rank] = total.item() + next(iter(loader)).sum()
    CALLS.append(rank)
    if rank == size - 1:
        results.put((type(dist.group.WORLD).__name__, dist.get_backend(), os.environ.get("LESSON"), CALLS))


def fail(rank):
    return 1 / (1 - rank)


def main(how, size):
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free.getsockname()[1]), LESSON="first")
    secret, results, shared = os.getpid(), mp.get_context("spawn").SimpleQueue(), torch.zeros(size, dtype=torch.int64)
    arguments = size, secret, results, shared.share_memory_()
    if how == "size":
        learn(0 if os.environ["RANK"] == "0" else 1, *arguments)
    elif how == "fail":
        mp.spawn(fail, nprocs=size)
    elif how.startswith("process"):
        children = [mp.get_context(how.split()[1]).Process(target=learn, args=(rank, *arguments)) for rank in (0, 1)]
        for child in children:
            child.start()
        for child in children:
            child.join()
    else:
        print("set up")
        atexit.register(print, "cleaned up")
        mp.spawn(learn, arguments, nprocs=size)
        print(results.get(), (shared - size * secret).tolist())
        del os.environ["LESSON"]
        started = mp.spawn(learn, arguments, nprocs=size, join=False)
        print(results.get())
        while not started.join():
            pass
    print("done")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
