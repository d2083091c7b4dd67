"""The training jobs whose steps the benchmarks measure."""

from typing import Literal, NamedTuple

from mpitrain.cli.bench_step import MEASURED
from mpitrain.training.command.config import Config


class Job(NamedTuple):
    config: Config
    steps: int  # that are counted, of each side
    turn: int  # steps of a side before the next has its turn


JobName = Literal["mlp-small", "mlp", "cnn", "resnet20", "gpt", "gpt-small"]

JOBS = {
    "mlp-small": Job(Config(model="mlp", batch=32), 200, 10),
    "mlp": Job(MEASURED["mlp"], 200, 10),
    "cnn": Job(MEASURED["cnn"], 200, 10),
    "resnet20": Job(Config(model="resnet20", batch=64, batch_norm="local"), 30, 2),
    "gpt": Job(Config(model="gpt", size="nano", batch=16), 30, 2),
    "gpt-small": Job(Config(model="gpt", size="small", sequence=256, batch=2), 6, 1),
}
