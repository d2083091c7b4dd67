"""Train blocks in wrappers, of which one is frozen, under `mpitrain.torch.State`: python torch_wrapped.py FOLDER."""

import sys

import numpy as np
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.optim.lr_scheduler import LinearLR, SequentialLR

import mpitrain.torch

POINTS = torch.from_numpy(np.random.RandomState(0).randn(12, 4).astype(np.float32))


def train(folder, wrap=lambda layer: torch.compile(checkpoint_wrapper(layer), backend="eager"), epochs=3):
    """Train to the end, and return the state of the model without its wrappers."""
    plain = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 6), nn.Dropout(0.5), nn.Linear(6, 4).requires_grad_(False))
    with torch.no_grad():
        for parameter in plain.parameters():
            parameter.copy_(torch.arange(parameter.numel()).square().sin().reshape(parameter.shape) / 2)
    model = nn.Sequential(*map(wrap, plain))
    optimiser = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = SequentialLR(
        optimiser, [LinearLR(optimiser, 0.1, 1, 2), LinearLR(optimiser, 1, 0, 3 * epochs - 2)], [2]
    )
    state = mpitrain.torch.State(folder, progress="none", model=model, optimiser=optimiser, scheduler=scheduler)
    for step in state.steps(POINTS, global_batch=4, epochs=epochs, seed=0, reproducible=True, reproducible_parts=2):
        if step.number == 1:
            plain[2].eval()
        optimiser.zero_grad()
        for x in step:
            step.backward((model(x) - x).square().mean())
        optimiser.step()
        scheduler.step()
        if step.number == 2:
            plain[1].requires_grad_(False)
    return plain.state_dict()


if __name__ == "__main__":
    torch.compiler.set_stance("force_eager")
    train(sys.argv[1])
