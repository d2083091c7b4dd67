"""The options of a `Trainer`, in three groups. Each option may also be given by itself, as a keyword."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from difflib import get_close_matches
from typing import Any

from mpitrain.device import Device
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Layer
from mpitrain.nn.selection import select
from mpitrain.optim.groups import ParameterGroup
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.update import GroupSettings


@dataclass(frozen=True, kw_only=True)
class Optimisation:
    """The options of a `Trainer` that say which parameters learn, and how gradients move them.

    Attributes:
        freeze: Patterns of the parameters that do not learn: a layer's path such as "encoder", or wildcards such as
            "*.bias". A pattern that begins with "!" makes an exception. Frozen parameters get no gradient, have no
            state in the optimiser, and are never sent.
        groups: Parameters with a learning rate or a weight decay of their own.
        clip: The limit for the norm of the gradient; a larger one is scaled down to it.
        average: The decay of a moving average of the weights, which is what is evaluated and saved; 0 for none.
        decays: "all", or "weights" to leave parameters of one dimension, such as biases, out of the weight decay.
    """

    freeze: str | Sequence[str] = ()
    groups: Sequence[ParameterGroup] = ()
    clip: float = math.inf
    average: float = 0.0
    decays: str = "all"


@dataclass(frozen=True, kw_only=True)
class Parallelism:
    """The options of a `Trainer` that say how the ranks share the work.

    Attributes:
        mesh: A `Mesh`, or its sides such as "pipeline=2,tensor=2". Default: all ranks are data parallel.
        pipeline: The schedule of the pipeline's stages, such as "1f1b" or "gpipe".
        microbatches: Into how many parts each rank's samples are cut; their gradients are added.
        recompute: Keep only the input of each block for the backward, and compute the rest again.
        slowdown: Make this rank take so many times as long, to try what the others do then.
        reproducible: Compute the same bits on any number of ranks. It limits BLAS to one thread in this process.
        reproducible_parts: Into how many parts such a run cuts its global batch: the most data parallel ranks that it
            can use. Each part is a microbatch.
    """

    mesh: Mesh | str | None = None
    pipeline: str = "1f1b"
    microbatches: int = 1
    recompute: bool = False
    slowdown: float = 1.0
    reproducible: bool = False
    reproducible_parts: int = 8


@dataclass(frozen=True, kw_only=True)
class Computation:
    """The options of a `Trainer` that say where it computes, and with which numbers.

    Attributes:
        device: The CPU by default. For another device, the trainer's world must give memory of that device.
        precision: The type of the network's numbers: "fp32", "tf32", "bf16", "fp16" or "fp64".
        graphs: Record the pass over a batch as one CUDA graph.
    """

    device: Device | None = None
    precision: str = "fp32"
    graphs: bool = False


def with_keywords(groups: Sequence[Any], keywords: Mapping[str, Any]) -> list[Any]:
    """Return the groups of options with the `keywords` filled in. Raise `TypeError` for one that no group has."""
    names = [[field.name for field in fields(group)] for group in groups]
    known = [name for some in names for name in some]
    for name in keywords.keys() - known:
        meant = "".join(f"; did you mean {near!r}?" for near in get_close_matches(name, known, 1))
        raise TypeError(f"Trainer() got an unexpected keyword argument {name!r}{meant}")
    return [
        replace(group, **{name: keywords[name] for name in some if name in keywords})
        for group, some in zip(groups, names, strict=True)
    ]


def frozen_parameters(model: Layer, optimisation: Optimisation) -> frozenset[str]:
    """Return the names of the frozen parameters. Raise `UsageError` if nothing is left to learn."""
    given = [optimisation.freeze] if isinstance(optimisation.freeze, str) else optimisation.freeze
    if not (patterns := [*model.always_frozen, *(given if optimisation.freeze else ())]):
        return frozenset()
    frozen = select(model, patterns, "freeze")
    if len(frozen) == len(model.parameters()):
        last = model.parameters()[-1].name.partition(".")[0]
        raise UsageError(
            f"freeze: all parameters are frozen, expected some that learn; add an exception, such as '!{last}'",
            agreed=True,
        )
    return frozen


def group_settings(model: Layer, optimisation: Optimisation) -> dict[str, GroupSettings]:
    """Return the settings of each parameter that belongs to a group."""
    settings: dict[str, GroupSettings] = {}
    for group in optimisation.groups:
        if not isinstance(group, ParameterGroup):
            raise TypeError(f"groups: found {group!r}, expected a list of mpitrain.optim.ParameterGroup")
        given = {name: value for name in GroupSettings._fields if (value := getattr(group, name)) is not None}
        for name, value in given.items():
            if not 0 <= value < math.inf:
                raise UsageError(f"groups {group.patterns}: {name} {value}: expected 0 or more", agreed=True)
        for name in select(model, group.patterns, "groups"):
            settings[name] = settings.get(name, GroupSettings())._replace(**given)
    return settings
