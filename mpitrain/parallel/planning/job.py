"""What the planner is asked: a training, and the ways in which ranks might share it."""

import math
import re
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import OWN_SAMPLES, SIDES, ReplicaSides, shown, sides_of
from mpitrain.parallel.pipeline_schedules import SCHEDULES


@dataclass(frozen=True, kw_only=True, eq=False)
class Job:
    """A training, as far as its time and memory depend on it.

    Attributes:
        network: The whole network. It needs no weights.
        inputs: A batch of inputs, of which only the shapes and types are read.
        global_batch: The samples of a step.
        dtype: The type in which the network computes.
        state: The numbers that the optimiser and the strategy keep for each parameter.
        one_model: Whether all replicas have the same state.
        frozen: The names of the parameters that do not learn.
        published_type: The type in which its matrices are published, if they are going to be loaded.
        on_host: Whether the ranks compute on CPUs.
        bucket_bytes: The size of the buckets of gradients.
        algorithm: The algorithm that exchanges them.
        parts: The parts of a reproducible run's batch, which are its microbatches. None for other runs.
        survives: Under --survive, "host" if the job has one, and "hosts" if it has several; else "".
    """

    network: Layer
    inputs: Any
    global_batch: int
    dtype: np.dtype[Any]
    state: int = 2
    one_model: bool = True
    frozen: frozenset[str] = frozenset()
    published_type: np.dtype[Any] | None = None
    on_host: bool = True
    bucket_bytes: int = 1 << 20
    algorithm: str = "auto"
    parts: int | None = None
    survives: str = ""

    def algorithm_on(self, sides: "Sides") -> str:
        """Return the algorithm of the ranks that shard, or could. With the side `shard`, the job's is for replicas."""
        return "auto" if sides.shard > 1 else self.algorithm

    def most_samples(self, arrangement: "Arrangement") -> int:
        """Return the samples of the largest microbatch on the rank that has most."""
        return math.ceil(
            self.global_batch / (self.parts or arrangement.microbatches * arrangement.sides.size(OWN_SAMPLES))
        )

    def mean_samples(self, arrangement: "Arrangement") -> float:
        """Return the mean samples of a microbatch on the rank that has most."""
        if self.parts is not None:
            return self.global_batch / self.parts
        count, ranks = arrangement.microbatches, arrangement.sides.size(OWN_SAMPLES)
        each, larger = divmod(self.global_batch, count)
        return (larger * math.ceil((each + 1) / ranks) + (count - larger) * math.ceil(each / ranks)) / count


class Sides(NamedTuple):
    """The sizes of a mesh's sides."""

    data: int = 1
    pipeline: int = 1
    shard: int = 1
    expert: int = 1
    sequence: int = 1
    tensor: int = 1
    space: int = 1

    def size(self, sides: tuple[str, ...] = SIDES) -> int:
        """Return the number of ranks that differ only along these `sides`."""
        return math.prod(getattr(self, side) for side in sides)

    @property
    def sharding(self) -> tuple[str, ...]:
        """The sides whose ranks divide what is sharded."""
        return ReplicaSides.of(self.shard).summing

    def __str__(self) -> str:
        return shown(self._asdict())


class Arrangement(NamedTuple):
    """One way to share a training: a mesh, and the options of the same names."""

    sides: Sides
    shard: str | None = None
    microbatches: int = 1
    recompute: bool = False
    pipeline: str = "1f1b"

    @property
    def options(self) -> str:
        """The options of `mpitrain train` that ask for it."""
        return " ".join(
            [
                f"--mesh {self.sides}",
                *[f"--shard {self.shard}"] * (self.shard is not None),
                f"--microbatches {self.microbatches}",
                *[f"--pipeline {self.pipeline}"] * (self.pipeline != "1f1b"),
                *["--recompute"] * self.recompute,
            ]
        )

    @classmethod
    def of(cls, text: str) -> "Arrangement":
        """Return the arrangement whose `options` are this text. Raise `UsageError` for any other text."""
        found = re.fullmatch(
            rf"--mesh (\S+)(?: --shard ({'|'.join(filter(None, SHARDED))}))? --microbatches ([1-9]\d{{0,8}})"
            rf"(?: --pipeline ({'|'.join(SCHEDULES)}))?( --recompute)?",
            text,
        )
        if found is None:
            raise UsageError(f"chosen = {text!r}: expected options as --mesh auto stores them; omit it")
        return cls(Sides(**sides_of(found[1])), found[2], int(found[3]), bool(found[5]), found[4] or "1f1b")
