"""Names that people type in Python who know PyTorch, mpi4py or Horovod, and what to write here instead.

For the command line, see cli/guesses.py.
"""

from collections.abc import Iterable
from typing import NoReturn

LOSS = "a trainer takes its loss from a task: mpitrain.models.CLASSES, NUMBERS, or Task.from_function"

CURES = {
    "mpitrain": {
        "allreduce all_reduce bcast broadcast allgather barrier rank size COMM_WORLD": (
            "it belongs to a world: world = mpitrain.init(), then world.allreduce(array), world.rank and so on"
        ),
        "train DataParallel DistributedDataParallel": "use mpitrain.fit(mpitrain.Trainer(world, model, task, ...))",
    },
    "mpitrain.nn": {
        "CrossEntropyLoss NLLLoss": f"{LOSS}; the function is nn.softmax_cross_entropy",
        "MSELoss": f"{LOSS}; the function is nn.mean_squared_error",
        "BCELoss BCEWithLogitsLoss": f"{LOSS}; the function is nn.binary_cross_entropy",
        "BatchNorm1d BatchNorm2d BatchNorm3d": "nn.BatchNorm takes any number of axes",
        "Dense": "use nn.Linear",
        "ModuleList ModuleDict": "a module finds the layers in its lists and dicts",
        "functional": "use NumPy's functions in a module, and those of nn, such as nn.softmax",
    },
    "mpitrain.optim": {"lr_scheduler": "give the trainer schedule='cosine', or a function as lr"},
    "mpitrain.data": {"Dataset DataLoader": "a trainer makes the batches; give it data.from_dataset(dataset)"},
}
"""For each module: names with spaces between them, and their cure."""

RATE = "a trainer makes the optimiser, and gives it the rate: Trainer(..., optimiser={name!r}, lr=...)"


def missing_name(module: str, name: str, known: Iterable[str]) -> AttributeError:
    """Return the error for a `name` that a `module` lacks. It names the cure, or a `known` name in another case."""
    cures = [cure for names, cure in CURES.get(module, {}).items() if name in names.split()]
    cures += [f"use {module}.{one}" for one in known if one.lower() == name.lower()]
    return AttributeError(": ".join([f"module {module!r} has no attribute {name!r}", *cures[:1]]))


class Cure:
    """An attribute that a class lacks, with what to write instead. Unlike `__getattr__`, it slows no other down."""

    def __init__(self, cure: str):
        self._cure = cure

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, thing: object, kind: type) -> NoReturn:
        raise AttributeError(f"{kind.__name__!r} object has no attribute {self._name!r}: {self._cure}")


class WorldGuesses:
    """What people look for in a `World`."""

    __slots__ = ()

    Get_rank = Cure("use world.rank")
    Get_size = Cure("use world.size")
    Barrier = Cure("use world.barrier()")
    Bcast = Cure("use world.bcast(array)")
    Allreduce = Cure("use world.allreduce(array), which sums in place")
    all_reduce = Cure("use world.allreduce(array)")
