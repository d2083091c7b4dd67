"""Two towers that match queries with items, by InfoNCE: mpitrain run -n 3 examples/two_towers.py

Each query has all other items of the global batch as negatives, whichever rank has them.
So the result is the same on any number of ranks.
"""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import Stream, share
from mpitrain.models import Task

BATCH = 128
TO_QUERY, TO_ITEM = np.random.default_rng(0).normal(0, 0.4, (2, 8, 24))


def pairs(seed, count):
    """Return queries and items: two noisy views of the same hidden topics."""
    rng = np.random.default_rng(seed)
    topics, noise = rng.standard_normal((count, 8)), rng.normal(0, 0.2, (2, count, 24))
    return np.tanh(topics @ TO_QUERY) + noise[0], np.sin(topics @ TO_ITEM) + noise[1]


class TwoTowers(nn.Module):
    def __init__(self):
        self.towers = [nn.Sequential(nn.Linear(24, 64), nn.ReLU(), nn.Linear(64, 16)) for _ in range(2)]

    def __call__(self, queries, items):
        vectors = self.towers[0](queries), self.towers[1](items)
        return tuple(one / np.linalg.norm(one, axis=1, keepdims=True) for one in vectors)


def info_nce(outputs, targets):
    queries, items = outputs
    return nn.logsumexp(queries @ items.T / 0.1, axis=1) - (queries * items).sum(axis=1) / 0.1


def recall(outputs, targets):
    """Whether each query ranks its own item first."""
    queries, items = outputs
    return (queries @ items.T).argmax(axis=1) == np.arange(len(queries))


with mpitrain.init() as world:

    def next_batch(step):
        own = share(BATCH, world.rank, world.size)
        return tuple(view[own] for view in pairs([2, step], BATCH)), None

    samples = Stream(next_batch, steps=50, held_out=(pairs(1, 500), None), name="pairs")
    task = Task.from_function(info_nce, score=recall).with_whole_batch()
    trainer = mpitrain.Trainer(world, TwoTowers(), task, samples, "adamw", lr=0.005, epochs=3)
    summary = mpitrain.fit(trainer, "runs/two_towers")
    if world.rank == 0:
        print(f"recall@1 among 500 items: {summary['test_recall']:.1%}; loss: {summary['test_loss']:.3f}")
