"""A surrogate that learns beside a running simulation: mpitrain run -n 4 examples/heat_surrogate.py

Half of the ranks solve the heat equation on rods, with plain mpi4py. The others train on what they send, and learn to
jump over 200 time steps at once. Nothing goes through files. A single rank does both in turn.
"""

import numpy as np
from mpi4py import MPI

import mpitrain
from mpitrain.data import Stream
from mpitrain.models import NUMBERS
from mpitrain.nn import Linear, Sequential, initialise

CELLS, RODS, JUMP = 32, 32, 200


def simulate(seed):
    """Yield the temperatures of some rods before and after a jump, for ever. Each jump begins with new heat."""
    generator, u = np.random.default_rng(seed), np.zeros((RODS, CELLS + 2), np.float32)  # both ends stay at 0
    while True:
        centre, width = generator.uniform(0, CELLS, (RODS, 1)), generator.uniform(1, 4, (RODS, 1))
        u[:, 1:-1] += np.exp(-(((np.arange(CELLS) - centre) / width) ** 2))
        before = u[:, 1:-1].copy()
        for _ in range(JUMP):
            u[:, 1:-1] += 0.25 * (u[:, :-2] - 2 * u[:, 1:-1] + u[:, 2:])
        yield before, u[:, 1:-1].copy()


comm = MPI.COMM_WORLD
learners = (comm.size + 1) // 2  # the first ranks; rank learners + r simulates for rank r
partner = comm.rank + learners if comm.rank < learners else comm.rank - learners
simulation = simulate(comm.rank + 1)


def receive(step):
    """Return the next batch of this rank's partner, which computes the one after it meanwhile."""
    if partner >= comm.size:  # an odd number of ranks leaves one without a partner
        return next(simulation)
    comm.send("more", partner)
    return comm.recv(source=partner)


with mpitrain.init() as world:
    training = world.split(0 if comm.rank < learners else None)
    if training is None:
        for batch in simulation:
            if comm.recv(source=partner) == "enough":
                break
            comm.send(batch, partner)
    else:
        before, after = held_out = next(simulate(0))
        model = Sequential(squeeze=Linear(CELLS, 8, initialise.normal(0.05)), expand=Linear(8, CELLS, initialise.zeros))
        samples = Stream(receive, steps=100, held_out=held_out, name="rods")
        trainer = mpitrain.Trainer(training, model, NUMBERS, samples, "adam", lr=0.01, schedule="linear", epochs=5)
        mpitrain.fit(trainer, "runs/heat")
        if partner < comm.size:
            comm.send("enough", partner)
        error = np.linalg.norm(trainer.predict(before) - after) / np.linalg.norm(after)
        if training.rank == 0:
            print(f"error of the surrogate: {error:.1%}")
