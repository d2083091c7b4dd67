"""The description of a run: its options, and what is known of its networks, its data and its ranks.

    command line, config.toml --> Trainer(...) --> `Description` --+--> rules.py     what goes together
                                                                   +--> changes.py   what a checkpoint stores

A description grows as more becomes known: before a job starts it has only options. Rules about the rest wait for it.
"""

import inspect
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mpitrain.base.messages.spelling import spelled
from mpitrain.base.process.assignments import parameters_of
from mpitrain.base.process.ownership import is_ours
from mpitrain.data.samples.schema import schema_in
from mpitrain.models import CLASSES, NUMBERS
from mpitrain.models.task import Task
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import Traits
from mpitrain.training.description.network import Component, Network
from mpitrain.training.description.options import Options

FOLLOWING_THE_MESH = ("weights", "reduce", "gathered", "matrices")
"""The arguments that `Update` gives to an optimiser."""


class LearnerDescription(NamedTuple):
    """One network with its optimiser. A run with a step of its own may have several.

    Attributes:
        network: Its layers.
        optimiser: The optimiser's class and settings.
        frozen: The names of the parameters that do not learn, sorted.
        groups: For each group of parameters: its patterns, the factor of its learning rate, and its weight decay.
        decays: Which parameters decay: "all", or "weights".
        class_weights: Whether its loss weighs the classes. The weights may follow the data, and so change.
        whole_matrices: Whether its optimiser needs them.
        repeated_passes: Whether its optimiser needs these.
        loss: The name of its loss, if that is one of those for regression; else empty.
        name: What a run with a step of its own calls it; else empty.
        options: In such a run, the options that it has for itself, such as `lr`.
        start: A checksum of the weights that a program has given it to start from; else empty.
    """

    network: Network
    optimiser: Component
    frozen: tuple[str, ...] = ()
    groups: tuple[tuple[Any, ...], ...] = ()
    decays: str = "all"
    class_weights: bool = False
    whole_matrices: bool = False
    repeated_passes: bool = False
    loss: str = ""
    name: str = ""
    options: Mapping[str, Any] = {}
    start: str = ""


class Exchange(NamedTuple):
    """What the rules must know of a strategy. `Strategy` explains the attributes that have the same names there."""

    kind: str = "DataParallel"
    one_model: bool = True  # it is `alike`, and not `of_own_samples`
    own_pace: bool = False
    keeps_gradients: bool = True
    takes_algorithm: bool = True
    keeps_values: bool = True
    elementwise: bool = True  # it is ours, or says so; a function may hide that until it is made
    takes_graph: bool = False
    mixes_statistics: bool = False

    @classmethod
    def of(cls, making: Maker, made: object = None) -> "Exchange":
        """Describe the strategy that `making` makes. Once it is `made`, its own attributes count."""
        kind, arguments = making.kind, making.arguments
        known = kind if made is None else made
        parameters = inspect.signature(kind).parameters
        passes_on = "algorithm" in arguments and any(one.kind is one.VAR_KEYWORD for one in parameters.values())
        return cls(
            getattr(kind if made is None else type(made), "__name__", type(kind).__name__),
            getattr(known, "alike", True) and not getattr(known, "of_own_samples", False),
            bool(getattr(known, "own_pace", False)),
            bool(getattr(known, "keeps_gradients", True)),
            "algorithm" in parameters_of(kind) or passes_on,
            bool(getattr(known, "keeps_values", True)),
            (made is None and not isinstance(kind, type))
            or is_ours(known)
            or bool(getattr(known, "elementwise", False)),
            "graph" in parameters_of(kind),
            getattr(known, "traits", Traits()).mixes_statistics,
        )


class TaskTraits(NamedTuple):
    """What the rules must know of what a run learns. The defaults break no rule.

    Attributes:
        name: What a message calls its targets.
        has_classes: Class weights can be applied.
        has_numbers: It is a regression, whose loss can be chosen.
        has_reference: The network is compared with a frozen copy of a pretrained one.
        samples_in_row: Its samples belong together in rows of so many.
        global_batch: The samples of a step, once they are cut to the number of all; 0 if that is not known.
        positionwise: Its loss is a sum over the positions of a sequence.
        whole_batch: Its loss couples samples, and sees the whole global batch.
        rollout: The network runs so many times on each sample, on its own predictions.
    """

    name: str = ""
    has_classes: bool = True
    has_numbers: bool = True
    has_reference: bool = False
    samples_in_row: int = 0
    global_batch: int = 0
    positionwise: bool = True
    whole_batch: bool = False
    rollout: int = 1

    @classmethod
    def of(cls, task: Task, samples: Any, global_batch: int, has_reference: bool) -> "TaskTraits":
        """Describe a task on some samples."""
        loss, schema = task.objective, schema_in(samples)
        name = getattr(samples, "name", type(samples).__name__)
        kind = (schema and schema.task) or ("text" if getattr(samples, "kind", "") == "text" else "numbers")
        is_custom = not (loss.is_built_in or (schema and schema.task))  # the task of a schema brings its loss
        return cls(
            f"a custom loss on {name}" if is_custom else f"{kind} in {name}",
            has_classes=loss.takes_labels and task.score is CLASSES.score,
            has_numbers=task.score is NUMBERS.score,
            has_reference=has_reference,
            samples_in_row=loss.samples_in_row,
            global_batch=min(global_batch, int(getattr(samples, "count", 0))),
            positionwise=task.positionwise or loss.is_built_in,
            whole_batch=loss.sees_whole_batch,
            rollout=schema.rollout if schema else 1,
        )


class Ranks(NamedTuple):
    """How many ranks train, and whether they are on more than one node."""

    size: int
    several_nodes: bool = False


@dataclass(frozen=True, kw_only=True)
class Description:
    """A run in plain values.

    Attributes:
        options: Its options.
        exchange: Its strategy.
        own_algorithm: The name of its allreduce, if that is given as an object; else empty.
        learners: Its networks; none until they are built.
        ranks: Its ranks; None until they are known.
        steps: The steps of all its epochs; None until its data are read.
        own_step: Whether a program has written its step.
        torch_loop: Whether its model and its optimiser are PyTorch's.
        stream: Whether each rank brings batches of its own.
        graph_samples: Whether its samples are `Graph`s; False until one is read.
        task: What it learns.
    """

    options: Options
    exchange: Exchange = field(default_factory=Exchange)
    own_algorithm: str = ""
    learners: tuple[LearnerDescription, ...] = ()
    ranks: Ranks | None = None
    steps: int | None = None
    own_step: bool = False
    torch_loop: bool = False
    stream: bool = False
    graph_samples: bool = False
    task: TaskTraits = field(default_factory=TaskTraits)

    def given(self, name: str) -> str:
        """Return an option with the value that it has here, for a message."""
        return spelled(name, getattr(self.options, name))
