"""A variational autoencoder (Kingma and Welling 2014) that draws blobs: mpitrain run -n 3 examples/vae.py

Only the forward is written. The network adds the KL divergence to the loss, and the run logs it as "kl".
"""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import Stream
from mpitrain.models import Task

SIDE, LATENT, BATCH = 12, 4, 120


def blobs(seed, count):
    """Return flat images, each with a disc in a random place."""
    x, y = np.random.default_rng(seed).uniform(3, SIDE - 4, (2, count, 1))
    rows, columns = np.divmod(np.arange(SIDE * SIDE), SIDE)
    return (np.hypot(rows - y, columns - x) < 3).astype(np.float32)


class VAE(nn.Module):
    def __init__(self):
        self.encoder = nn.Sequential(nn.Linear(SIDE * SIDE, 64), nn.ReLU(), nn.Linear(64, 2 * LATENT))
        self.decoder = nn.Sequential(nn.Linear(LATENT, 64), nn.ReLU(), nn.Linear(64, SIDE * SIDE))

    def __call__(self, images):
        mean, log_variance = np.split(self.encoder(images), 2, axis=1)
        self.add_loss("kl", (mean**2 + np.exp(log_variance) - log_variance - 1).sum(axis=1) / 2)
        code = mean + np.exp(log_variance / 2) * self.random.normal(mean.shape)
        return self.decoder(code)


def reconstruction(logits, images):
    """The negative log-likelihood of each image."""
    return (np.logaddexp(0, logits) - images * logits).sum(axis=1)


def right_pixels(logits, images):
    return ((logits > 0) == (images > 0.5)).mean(axis=1)


with mpitrain.init() as world:

    def next_batch(step):
        images = blobs([1, step], BATCH)[world.rank :: world.size]
        return images, images

    held_out = blobs(0, 500)
    samples = Stream(next_batch, steps=100, held_out=(held_out, held_out), name="blobs")
    task = Task.from_function(reconstruction, score=right_pixels)
    trainer = mpitrain.Trainer(world, VAE(), task, samples, "adamw", lr=0.005, epochs=3)
    summary = mpitrain.fit(trainer, "runs/vae")
    if world.rank == 0:
        print(f"negative ELBO: {summary['test_loss']:.1f} nats, of which KL: {summary['test_kl']:.1f}")
