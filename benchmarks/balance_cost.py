"""What --balance costs on equal ranks: mpirun -n 2 python benchmarks/balance_cost.py

Two trainers, with and without the option, take turns in one job. Whole trainings differ from each other by more than
the option costs.

The option costs about 1 %.
"""

from dataclasses import replace

import cyclopts

import mpitrain
from mpitrain.cli.bench_step import lasting
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import Whole

TURN = 16  # steps: the replicas compare their speeds twice


def main(*, model: str = "cnn", rounds: Whole = 80) -> None:
    """Measure, and print the time of a step without and with the option."""
    config = lasting(Config(model=model), (1 + rounds) * TURN)
    with mpitrain.init() as world:
        samples = config.load()
        steps = [build(world, replace(config, balance=balance), samples).step for balance in (False, True)]
        even, balanced = take_turns(world, steps, rounds, TURN).mean(axis=0)
        if world.rank == 0:
            print(f"{world.size} ranks: {1e3 * even:.2f} -> {1e3 * balanced:.2f} ms a step, {balanced / even - 1:+.1%}")


if __name__ == "__main__":
    cyclopts.run(main)
