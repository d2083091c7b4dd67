"""A PyTorch loop that can be killed and resized, and still ends with the same bits. It needs PyTorch.

python examples/pytorch_loop.py
mpitrain run --survive -n 3 examples/pytorch_loop.py
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import mpitrain.torch


def spirals(count: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return points on three spirals, and the number of each point's spiral."""
    labels, radii = torch.arange(count) % 3, 0.2 + torch.rand(count)
    angles = 4 * radii + 2.1 * labels + 0.2 * torch.randn(count)
    return torch.stack([radii * angles.cos(), radii * angles.sin()], dim=1), labels


torch.manual_seed(0)
dataset = TensorDataset(*spirals(2000))
test_points, test_labels = spirals(500)
model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 3))
optimiser = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.7)

state = mpitrain.torch.State("runs/spirals", model=model, optimiser=optimiser, scheduler=scheduler)
for step in state.steps(dataset, global_batch=64, epochs=5, reproducible=True):
    optimiser.zero_grad()
    for points, labels in step:
        step.backward(nn.functional.cross_entropy(model(points), labels))
    optimiser.step()
    if step.ends_epoch:
        scheduler.step()
        model.eval()
        with torch.no_grad():
            state.log(test_accuracy=(model(test_points).argmax(dim=1) == test_labels).float().mean())
        model.train()
