"""What people do wrong with PyTorch on two ranks: mpirun -n 2 python torch_faults.py FAULT"""

import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from deadlines import LIMIT
from torch import nn

import mpitrain.torch  # noqa: F401 - makes the backend known

torch.set_num_threads(1)
fault = sys.argv[1]
dist.init_process_group("mpitrain", timeout=timedelta(seconds=3 if fault == "late" else LIMIT))
rank = dist.get_rank()
model = nn.parallel.DistributedDataParallel(nn.Linear(9, 9))


def learn():
    model(torch.ones(2, 9)).sum().backward()


if fault == "differ":
    dist.barrier() if rank else learn()
if fault == "late":
    time.sleep(3600 * rank)
    learn()
if fault == "ended" and rank == 0:
    learn()
if fault == "uneven":
    dist.all_gather_into_tensor(torch.zeros(5), torch.ones(2))
if fault == "cut":
    dist.all_to_all_single(torch.zeros(3), torch.ones(3))
if fault == "none":  # a new group while something is under way, a sparse gradient, and a message that never comes
    value = torch.ones(1)
    time.sleep(rank)
    work = dist.all_reduce(value, async_op=True)
    if rank:
        work.wait()
    dist.new_group([0, 1])
    work.wait()
    table = nn.parallel.DistributedDataParallel(nn.Embedding(5, 2, sparse=True))
    table(torch.tensor([rank])).sum().backward()
    gradient = table.module.weight.grad.to_dense()
    dist.irecv(torch.zeros(1), 1 - rank)
    if rank == 0:
        print(value.item(), gradient[:, 0].tolist())
