"""Loops whose gradients travel during the backward, each beside the same in one process. Start it on several nodes."""

from functools import partial

import numpy as np
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import mpitrain.torch
from mpitrain.engines.solo import SoloWorld
from mpitrain.torch.engine import WORLD
from mpitrain.torch.loop import overlap

overlap.BUCKET_BYTES = 64
torch.set_default_dtype(torch.float64)
POINTS = torch.randn(23, 4, generator=torch.Generator().manual_seed(0))


def plain(model, x, step):
    return model[:3](x)


def recomputed(model, x, step):
    """Each call of the shared layer adds to its gradient in a backward of its own."""
    x = model[0](x)
    for _ in range(2):
        x = checkpoint(model[2], x, use_reentrant=True)
    return x


def sometimes(model, x, step):
    return model[3](model[:3](x)) if step.number in (2, 5) else model[:2](x)


def by_sample(model, x, step):
    chosen = x[:, 0] > 1
    return torch.cat([layer(x[mask]) for layer, mask in ((model[0], ~chosen), (model[3], chosen)) if mask.any()])


def masked(model, x, step):
    """A hook changes a gradient that has been sent, and leaves its version as it is."""

    def mask(_):
        model[2].weight.grad.data[:2] = 0

    hidden = model[0](x)
    hidden.register_hook(mask)
    return model[2](model[1](hidden))


def thawing(model, x, step):
    return model(x)


def train(forward, folder, world, epochs=2, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 4))
    model[3].requires_grad_(forward is not thawing)
    optimiser = torch.optim.AdamW(model.parameters(), 0.05)
    state = mpitrain.torch.State(folder, world=world, progress="none", model=model, optimiser=optimiser)
    for step in state.steps(POINTS, global_batch=11, epochs=epochs, **options):  # the last batch has one sample
        if step.number == 2:
            model[3].requires_grad_(True)
        optimiser.zero_grad()
        for x in step:
            if (used := x[:, 1] > -0.3).any():
                step.backward(forward(model, x[used], step).square().mean(), used.sum())
                if forward is plain and step.number == 2 and world is None:
                    assert state._run.passes.exchange.strategy._under_way or not state._run.passes._open.is_last
            if step.number % 3:
                state.world.allreduce(np.ones(3))
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        optimiser.step()
    return torch.cat([one.ravel() for one in (*model.state_dict().values(), model[0].bias.grad)])


for case in plain, recomputed, sometimes, by_sample, masked, thawing:
    expected = train(case, f"alone/{case.__name__}{WORLD.rank}", SoloWorld())
    for microbatches in (1, 2) if WORLD.size == 2 else (1,):
        run, name = partial(train, case, world=None, microbatches=microbatches), f"{case.__name__}{microbatches}"
        whole = run(f"whole/{name}")
        torch.testing.assert_close(whole, expected, rtol=0, atol=1e-11)
        run(name, epochs=1)
        assert torch.equal(run(name), whole), name
