"""A program with its own loader, under DistributedDataParallel or FSDP2: torch_own_exchange.py WAY FOLDER STEPS."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch_loops import disturb
from torchdata.stateful_dataloader import StatefulDataLoader

import mpitrain.torch

way, folder, steps = sys.argv[1:]
dist.init_process_group("gloo" if way == "ddp" else "mpitrain")
rank, size = dist.get_rank(), dist.get_world_size()
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
points = torch.randn(24, 4)[rank::size]
model, loader = nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 1)), None
if way == "ddp":
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(0.2), model))
    torch.manual_seed(rank)
    loader = StatefulDataLoader(points.repeat(9, 1), batch_size=5, shuffle=True)
elif way == "fsdp":
    fully_shard(model, mesh=init_device_mesh("cpu", (size,)))
elif way == "hsdp":
    fully_shard(model, mesh=init_device_mesh("cpu", (2, size // 2), mesh_dim_names=("replicate", "shard")))
optimiser = torch.optim.AdamW(model.parameters(), 0.05)
state = mpitrain.torch.State(folder, save_every=2, model=model, optimiser=optimiser, loader=loader)
if way == "fsdp":
    with torch.no_grad():
        model(points)  # an evaluation leaves the parameters gathered
batches = None if loader is None else iter(loader)
for step in state.steps(int(steps)):
    optimiser.zero_grad()
    (model(points if batches is None else next(batches)) - 1).square().mean().backward()
    optimiser.step()
    disturb(Path(f"fault-{folder}-{step.number}"), state.world)
dist.destroy_process_group()
