"""The objects of which a trainer is made, beside the plain values of its description."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from mpitrain.device import Device
from mpitrain.models.task import Task
from mpitrain.nn.layer import Layer
from mpitrain.optim import Optimiser
from mpitrain.optim.groups import ParameterGroup
from mpitrain.parallel.mesh import Mesh
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.description.run import (
    Ranks,
)
from mpitrain.training.weights.initial import Initial
from mpitrain.training.weights.start import Start
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.engines.virtual.job import Job


class Ingredients(NamedTuple):
    """What a trainer needs besides the plain values of its description. `Trainer` explains these.

    If there is no `mesh`, it is made from the options. `slowdown` is this rank's own. `frozen` names the
    parameters that do not learn, in the place of the option `freeze` and of what the network declares. `as_given` has
    the keywords that a strategy's class may stand for, as the program wrote them.
    """

    model: Layer
    task: Task
    samples: Any
    optimiser: Callable[..., Optimiser]
    strategy: Maker
    lr: float | Callable[[int, int], float]
    device: Device
    mesh: Mesh | None = None
    initial: Initial | Start = None
    reinitialise: str | Sequence[str] = ()
    groups: Sequence[ParameterGroup] = ()
    decays: str = "all"
    slowdown: float = 1.0
    frozen: frozenset[str] | None = None
    as_given: Mapping[str, Any] = {}


def ranks_of(world: World) -> Ranks:
    """Return what the rules must know of a world."""
    return Ranks(world.size, several_nodes=world.node_size < world.size)


def shield(world: World, stops: str = "") -> "Job | None":
    """Call `Job.shield` and return the job, if the world has virtual ranks with faults; else return None."""
    job = getattr(getattr(world, "host", world), "faulty_job", None)
    if job is not None:
        job.shield(stops)
    return job
