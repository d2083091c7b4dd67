"""A Fourier operator learns Burgers' equation, on any grid: mpitrain run -n 3 examples/fourier_operator.py"""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import Series
from mpitrain.models import Task

WIDTH, MODES, VISCOSITY = 16, 10, 0.1


class FourierLayer(nn.Module):
    """Mixes the channels of the lowest frequencies, and those of each point (Li et al. 2021)."""

    def __init__(self):
        self.spectral = nn.Weight((2, MODES, WIDTH, WIDTH), nn.initialise.normal(1 / WIDTH))
        self.local, self.gelu = nn.Linear(WIDTH, WIDTH, nn.initialise.lecun_normal), nn.GELU()

    def __call__(self, x):  # (batch, points, channels)
        low = np.fft.rfft(x, axis=1)[:, :MODES]
        mixed = np.einsum("bki,kio->bko", low, self.spectral[0] + 1j * self.spectral[1])
        return self.gelu(np.fft.irfft(mixed, x.shape[1], axis=1) + self.local(x))


def waves(seed, count, points):
    """Return periodic waves, and what has become of them at t = 1, by the Cole-Hopf transform."""
    spectrum = np.random.default_rng(seed).normal(0, 0.2, (count, 4, 2)) @ [1, 1j] * [0, 1, 1 / 2, 1 / 4]
    k = np.arange(points // 2 + 1)
    start, potential = (np.fft.irfft(spectrum * by, points, norm="forward") for by in (1j * k[:4], 1))
    heat = np.fft.rfft(np.exp(-potential / (2 * VISCOSITY))) * np.exp(-VISCOSITY * k**2)
    end = -2 * VISCOSITY * np.fft.irfft(1j * k * heat) / np.fft.irfft(heat)
    return start[..., None].astype(np.float32), end[..., None].astype(np.float32)


def relative_error(output, targets):
    return np.linalg.norm(output - targets, axis=(1, 2)) / np.linalg.norm(targets, axis=(1, 2))


samples = Series("burgers", None, *waves(0, 600, 64), *waves(1, 100, 64))
model = nn.Sequential(nn.Linear(1, WIDTH), FourierLayer(), FourierLayer(), FourierLayer(), nn.Linear(WIDTH, 1))
with mpitrain.init() as world:
    schedule = {"lr": 0.01, "schedule": "linear", "global_batch": 30, "epochs": 20}
    mpitrain.fit(
        mpitrain.Trainer(world, model, Task.from_function(relative_error), samples, "adamw", **schedule), "runs/fourier"
    )

if world.rank == 0:
    start, end = waves(2, 100, 256)
    print(f"relative error on a grid four times as fine: {relative_error(model.predict(start), end).mean():.2%}")
