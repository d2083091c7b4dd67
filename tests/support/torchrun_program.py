"""A script written for torchrun and gloo, which knows nothing of mpitrain."""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

torch.set_num_threads(1)
dist.init_process_group("gloo")
rank = int(os.environ["LOCAL_RANK"])
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 2))
optimiser = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(rank)
for step in range(5):
    if sys.argv[1:] == ["late"] and rank == 1 and step == 2:
        time.sleep(3600)
    optimiser.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimiser.step()
dist.monitored_barrier()
if rank == 0:
    print(dist.get_backend(), [round(one.sum().item(), 5) for one in model.parameters()])
dist.destroy_process_group()
