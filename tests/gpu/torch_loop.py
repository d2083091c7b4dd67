"""A PyTorch loop with `State`: python torch_loop.py FOLDER DEVICE EPOCHS [WORD ...]

The words: `nccl` makes a process group, `ddp` lets DistributedDataParallel use it, and `destroy` ends it. `dropout`
draws from the device's generator. Rank 0 prints the weights, and ends long before the others.
"""

import json
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

import mpitrain.torch
from mpitrain.engines.devices.transport import environment

folder, device, epochs, *words = sys.argv[1:]
if "nccl" in words:
    major, minor, _ = torch.cuda.nccl.version()
    os.environ |= environment(int(os.environ["RANK"]), 10_000 * major + 100 * minor)  # the ranks share a GPU
    dist.init_process_group("nccl")
torch.manual_seed(0)
points = torch.randn(192, 8)
model = nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.2 if "dropout" in words else 0), nn.LayerNorm(8)).to(device)
if "ddp" in words:
    model = nn.parallel.DistributedDataParallel(model)
optimiser = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
state = mpitrain.torch.State(folder, model=model, optimiser=optimiser)


def loss_of(x):
    return (model(x := x.to(device)) - x).square().mean()


if "ddp" in words:
    for _ in state.steps(int(epochs)):
        optimiser.zero_grad()
        loss_of(points[state.world.rank :: state.world.size]).backward()
        optimiser.step()
else:
    for step in state.steps(points, global_batch=len(points), epochs=int(epochs)):
        optimiser.zero_grad()
        for x in step:
            step.backward(loss_of(x))
        optimiser.step()

if state.world.rank == 0:
    print(json.dumps(torch.cat([one.ravel() for one in model.parameters()]).tolist()), flush=True)
else:
    time.sleep(2.5)  # NCCL's group may ask rank 0's store once a second
if "destroy" in words:
    dist.destroy_process_group()
