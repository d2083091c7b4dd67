"""Energies of molecules of different sizes, and forces as their gradients: mpitrain run -n 3 examples/molecules.py"""

import numpy as np

import mpitrain
from mpitrain import grad, nn
from mpitrain.data import Graph, from_dataset
from mpitrain.models import Task

WIDTH, CENTRES = 16, np.linspace(0.6, 3.6, 12)
RADII = np.array([0.5, 0.6, 0.7])  # of the three elements


class Potential(nn.Module):
    """Atoms send each other messages, through filters that depend on their distance (SchNet; Schütt et al. 2017)."""

    def __init__(self):
        self.embed = nn.Embedding(len(RADII), WIDTH, nn.initialise.normal(1))
        self.filter, self.norm = nn.Linear(len(CENTRES), WIDTH), nn.LayerNorm(WIDTH)
        self.head = nn.Linear(WIDTH, 1, nn.initialise.normal(0.1))

    def energies(self, positions, graph):  # a batch is one graph: a row for each atom, and a column for each pair
        senders, receivers = graph.edge_index
        atoms = self.norm(self.embed(graph.nodes["element"]))
        distances = np.linalg.norm(positions[senders] - positions[receivers], axis=1, keepdims=True)
        filters = self.filter(np.exp(-6 * (distances - CENTRES) ** 2))
        messages = nn.segment_sum(np.tanh(filters * atoms[senders]), receivers, len(atoms))
        return nn.segment_sum(self.head(atoms * messages)[:, 0], graph.batch, len(graph))

    def __call__(self, graph):
        def total(positions):  # no molecule depends on another, so the gradient of their sum has all forces
            energies = self.energies(positions, graph)
            return energies.sum(), energies

        slopes, energies = grad(total, has_aux=True)(graph.nodes["position"])
        return {"energy": energies, "forces": -slopes}


def molecule(seed):
    """Return 2 to 8 atoms near the corners of a cube, with the energy and the forces of a Morse potential."""
    generator = np.random.default_rng(seed)
    count = generator.integers(2, 9)
    corners = generator.permutation(8)[:count, None] >> np.arange(3) & 1
    positions, elements = 1.4 * corners + generator.uniform(-0.15, 0.15, (count, 3)), generator.integers(0, 3, count)
    senders, receivers = np.nonzero(~np.eye(count, dtype=bool))
    apart = positions[receivers] - positions[senders]
    distances = np.linalg.norm(apart, axis=1)
    decay = np.exp(RADII[elements[senders]] + RADII[elements[receivers]] - distances)
    forces = nn.segment_sum((2 * (decay**2 - decay) / distances)[:, None] * apart, receivers, count)
    graph = Graph({"element": elements, "position": positions}, [senders, receivers])
    return graph, {"energy": (decay**2 - 2 * decay).sum() / 2, "forces": forces}


def loss(output, targets):  # the mean over the molecules of the global batch, plus that over its atoms
    return {
        "energy": 0.1 * (output["energy"] - targets["energy"]) ** 2,
        "forces": ((output["forces"] - targets["forces"]) ** 2).sum(axis=1),
    }


held_out = [molecule(seed) for seed in range(400, 500)]
samples = from_dataset([molecule(seed) for seed in range(400)], held_out)
model, task = Potential(), Task.from_function(loss)
with mpitrain.init() as world:
    trainer = mpitrain.Trainer(
        world, model, task, samples, "adamw", lr=0.03, schedule="linear", global_batch=20, epochs=6
    )
    mpitrain.fit(trainer, "runs/molecules")
    predicted = trainer.predict([graph for graph, _ in held_out])

if world.rank == 0:
    for name, join in (("energy", np.stack), ("forces", np.concatenate)):
        exact = join([targets[name] for _, targets in held_out])
        error = np.sqrt(np.mean((predicted[name] - exact) ** 2)) / exact.std()
        print(f"{name} of new molecules, RMSE over the standard deviation: {error:.1%}")
