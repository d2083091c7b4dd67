"""A graph network finds the nodes within three edges of a marked one: mpitrain run -n 3 examples/graph_network.py"""

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.data import from_dataset
from mpitrain.models import CLASSES

NODES, EDGES, WIDTH = 30, 60, 16


class MessagePassing(nn.Module):
    """Each node sums the messages that come along its edges (Gilmer et al. 2017)."""

    def __init__(self):
        self.message, self.update = nn.Linear(2 * WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH, nn.initialise.normal(0.1))

    def __call__(self, nodes, senders, receivers):
        messages = np.maximum(self.message(np.concatenate([nodes[senders], nodes[receivers]], axis=1)), 0)
        return nodes + np.tanh(self.update(nn.segment_sum(messages, receivers, len(nodes))))


class GraphNetwork(nn.Module):
    def __init__(self):
        self.embed = nn.Embedding(2, WIDTH, nn.initialise.normal(1))
        self.layers = [MessagePassing() for _ in range(3)]
        self.head = nn.Linear(WIDTH, 2)

    def __call__(self, marks, edges):  # (graphs, NODES) and (graphs, EDGES, 2): a batch becomes one large graph
        senders, receivers = (edges + NODES * np.arange(len(edges))[:, None, None]).reshape(len(edges) * EDGES, 2).T
        nodes = self.embed(marks.ravel())
        for layer in self.layers:
            nodes = layer(nodes, senders, receivers)
        return self.head(nodes).reshape(len(marks), NODES, 2)


def graph(seed):
    edges = np.random.default_rng(seed).integers(0, NODES, (EDGES, 2))
    marks, reached = np.arange(NODES) == 0, np.arange(NODES) == 0
    for _ in range(3):
        reached[edges[reached[edges[:, 0]], 1]] = True
    return (marks.astype(np.int64), edges), reached.astype(np.int64)


samples = from_dataset([graph(seed) for seed in range(600)], [graph(seed) for seed in range(600, 700)])
with mpitrain.init() as world:
    trainer = mpitrain.Trainer(world, GraphNetwork(), CLASSES, samples, "adamw", lr=0.01, global_batch=30, epochs=10)
    mpitrain.fit(trainer, "runs/graph")
    accuracy = trainer.evaluate().score

if world.rank == 0:
    print(f"nodes of new graphs that are judged rightly: {accuracy:.2%}")
