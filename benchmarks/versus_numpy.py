"""A step of training on the compiled kernels beside the same step in NumPy, in turns, on one core.

    python benchmarks/versus_numpy.py

The jobs have sizes that no other benchmark has, most of them odd, and every kind of layer.
"""

import os
from functools import partial
from pathlib import Path

import cyclopts
import numpy as np

import mpitrain
from mpitrain.base.files import write_json
from mpitrain.base.native import VARIABLE, kernel_path
from mpitrain.cli.bench_step import lasting
from mpitrain.engines.cores import limit_threads
from mpitrain.tools.measure.alternating import take_turns
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config
from mpitrain.training.trainer import Trainer

JOBS = {
    "mlp 784-128-10, batch 32": Config(model="mlp", batch=32),
    "mlp 784-601-307-10, batch 101, LAMB": Config(model="mlp", hidden=(601, 307), batch=101, optimiser="lamb", lr=1e-3),
    "cnn, channels 13 and 37, batch 19": Config(model="cnn", channels=(13, 37), batch=19),
    "resnet56, batch 7": Config(model="resnet56", batch=7),
    "gpt nano, batch 3 x 211, dropout": Config(model="gpt", sequence=211, batch=3, dropout=0.1),
    "gpt nano, batch 3 x 211, bf16": Config(model="gpt", sequence=211, batch=3, precision="bf16"),
    "wav": Config(model="wav"),
    "dlrm": Config(model="dlrm"),
    "drive": Config(model="drive"),
}
ROUNDS, TURN = 13, 2


def step_on(path: str, trainer: Trainer) -> None:
    if os.environ.get(VARIABLE) != path:
        os.environ[VARIABLE] = path
        kernel_path.cache_clear()
    trainer.step()


def main(*, json: Path | None = None) -> None:
    """Measure, and print a line for each job."""
    measured = {}
    with mpitrain.init() as world:
        limit_threads(1)
        for name, job in JOBS.items():
            config = lasting(job, 2 * (1 + ROUNDS) * (1 + TURN))
            # A trainer for each path, since a replay keeps the kernels with which it was recorded.
            ways = [partial(step_on, path, build(world, config, config.load())) for path in ("auto", "numpy")]
            ours, numpy = np.median(take_turns(world, ways, ROUNDS, TURN, uncounted=1), axis=0).tolist()
            measured[name] = {"compiled": ours, "numpy": numpy, "ratio": numpy / ours}
            print(f"{name:40}{1e3 * ours:9.2f} ms, NumPy {1e3 * numpy:9.2f} ms, ratio {numpy / ours:.2f}")
    if json is not None:
        write_json(json, measured)


if __name__ == "__main__":
    cyclopts.run(main)
