"""Memory, and what gloo does not answer, as JSON: mpirun -n 3 python torch_limits.py"""

import atexit
import gc
import json
import resource
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import mpitrain.torch  # noqa: F401 - makes the backend known

torch.set_num_threads(1)
dist.init_process_group("mpitrain")
rank, found = dist.get_rank(), {}

gradient = torch.sparse_coo_tensor([[rank]], torch.zeros(1, 32), (5_000_000, 32), check_invariants=True)
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
dist.all_reduce(gradient)
found["MiB for the table of 610"] = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) / 1024
found["rows of a large table"] = gradient.indices()[0].tolist()

numbers, levels = torch.zeros(1_000_000), []
for turn in range(36):
    group = dist.new_group([0, 1, 2] if turn % 2 else [0, 2])
    if group != dist.GroupMember.NON_GROUP_MEMBER:
        dist.all_reduce(numbers, group=group)
    dist.destroy_process_group(group)
    if turn in (5, 35):
        gc.collect()
        levels.append(int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() / 2**20)
found["MiB for 30 destroyed groups"] = levels[1] - levels[0]
group.allreduce(ones := torch.ones(1)).wait()
found["a destroyed group that is still held"] = ones.item()

found["means"] = {}
for name, values in {
    "int64": [rank**2, -(rank**2), 2**40 + rank],
    "uint8": [200 + rank],
    "int8": [-100 - rank],
}.items():
    dist.all_reduce(mean := torch.tensor(values, dtype=getattr(torch, name)), dist.ReduceOp.AVG)
    found["means"][name] = mean.tolist()


def hinge(rows, wrap):
    """Rows whose margin is met have a gradient of 0, and SparseAdam still moves them."""
    torch.manual_seed(0)
    table = torch.nn.Embedding(6, 2, sparse=True)
    model, optimiser = wrap(table), torch.optim.SparseAdam(list(table.parameters()), lr=0.3)
    for _ in range(15):
        optimiser.zero_grad()
        torch.relu(2 - model(torch.tensor(rows)).sum(1)).mean().backward()
        optimiser.step()
    return table.weight.flatten().tolist()


found["SparseAdam"] = hinge([rank], torch.nn.parallel.DistributedDataParallel)
found["SparseAdam in one process"] = hinge([0, 1, 2], lambda table: table)

time.sleep(0.3 * (rank == 1))  # rank 0 makes a group while its sum has not come to its second step
work = dist.all_reduce(sparse := torch.eye(2).to_sparse(), async_op=True)
if rank == 1:
    work.wait()
short = dist.new_group(timeout=timedelta(seconds=0.5))
work.wait()
found["sparse, beside a new group"] = sparse.to_dense().tolist()

if rank < 2:
    work = dist.irecv(ones, 1, short) if rank == 0 else None
    time.sleep(1)
    dist.send(torch.tensor([7.0]), 0, short) if work is None else work.wait()
found["a receive that was posted long before"] = ones.item()


@atexit.register
def report():
    time.sleep(0.1 * rank)
    dist.all_reduce(last := torch.ones(1))
    if rank == 0:
        print(json.dumps(found | {"at exit": last.item()}))
