"""Random programs on real ranks, one seed after the other: mpirun -n 3 python tests/soak/soak_ranks.py --seconds 20

`--disagree`: one seed, in which one rank differs from the others in one call. Exit code 0 then is a fault, and so is a
wrong result.
"""

import argparse
import os
import sys
import time
from functools import partial
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).parent.parent / "support"))

import numpy as np
from soak_program import Player, named, program, spoilt

import mpitrain
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY

LENGTH = 40  # steps of a program


def pause(random: Random) -> None:
    """Mostly short, and now and then so long that the others grow suspicious."""
    time.sleep(1.3 if random.random() < 0.003 else random.random() ** 4 * 0.01)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--engine", default="auto")
    parser.add_argument("--seed", type=int, default=0, help="the first one")
    parser.add_argument("--seconds", type=float, default=0.0, help="go on with the next seeds for so long")
    parser.add_argument("--disagree", action="store_true")
    given = parser.parse_args()
    checked = os.environ.get("MPITRAIN_CHECK") == "1"
    library = (LIBRARY,) if given.engine != "shared" else ()
    with mpitrain.init(given.engine) as world:
        seed, began, time_left = given.seed, time.monotonic(), True
        while time_left:
            steps = program(seed, world.size, LENGTH, lambda name: (*CATALOGUE[name], *library), 150_000)
            if given.disagree and not checked and given.engine == "mpi":
                steps = named(steps)
            if given.disagree and world.rank == seed % world.size:
                steps, how = spoilt(steps, world.size, seed)
                print(f"seed {seed}: rank {world.rank}: {how}", flush=True)
            elif world.rank == 0:
                print(f"seed {seed}", flush=True)
            random = Random(f"rank {world.rank} of {seed}")
            with world.split(0) as base:
                Player(base, random, partial(pause, random)).play(steps)
            seed += 1
            time_left = world.bcast(np.array([time.monotonic() - began < given.seconds]))[0]


if __name__ == "__main__":
    main()
