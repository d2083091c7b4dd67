"""Train a PyTorch model under `mpitrain.torch.State`: python torch_loop.py .../NAME, where NAME is one of `WAYS`."""

import sys
from pathlib import Path

import numpy as np
import torch
from torch import nn

import mpitrain.torch

WAYS = {
    "plain": {},
    "reproducible": {"reproducible": True, "microbatches": 2},
    "compressed": {"compress": "powersgd(rank=1)"},
    "diloco": {"strategy": "diloco(every=3)"},
}
POINTS = torch.from_numpy(np.random.RandomState(0).randn(48, 4).astype(np.float32))


class Seen:
    """Counts the steps, and keeps that in the checkpoints."""

    steps = 0

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def train(folder, world=None):
    """Train to the end. Return the model's state, with the count of steps and the last learning rate."""
    model = nn.Sequential(nn.Linear(4, 6), nn.LayerNorm(6), nn.Tanh(), nn.Linear(6, 4))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.arange(parameter.numel()).square().sin().reshape(parameter.shape) / 2)
    optimiser, seen = torch.optim.AdamW(model.parameters(), lr=0.02), Seen()
    scheduler = torch.optim.lr_scheduler.StepLR(optimiser, 3, 0.5)
    objects = {"model": model, "optimiser": optimiser, "scheduler": scheduler, "seen": seen}
    state = mpitrain.torch.State(folder, world=world, save_every=5, progress="none", **objects)
    for step in state.steps(POINTS, global_batch=12, epochs=3, **WAYS[Path(folder).name]):
        optimiser.zero_grad()
        for x in step:
            step.backward((model(x) - x).square().mean())
        optimiser.step()
        scheduler.step()
        seen.steps += 1
    return model.state_dict() | {"steps": torch.tensor(seen.steps), "lr": torch.tensor(scheduler.get_last_lr())}


if __name__ == "__main__":
    train(sys.argv[1])
