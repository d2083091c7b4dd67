"""Save and load the state of a trainer: its counters, and each learner's arrays as weights/saving.py names them."""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.array import to_host
from mpitrain.base.messages.spelling import named
from mpitrain.errors import UsageError
from mpitrain.nn.marks import copy_marks, take_marks
from mpitrain.training.store.checkpoint import (
    EVALUATED,
    FROZEN,
    MODEL_WEIGHTS,
    STATISTICS_WEIGHTS,
)
from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.base import BaseTrainer
from mpitrain.training.weights.loading import OLDER, State, load_learner
from mpitrain.training.weights.saving import DEAL, OF_THE_RUN, first_held, state_of_learner


def state_of(trainer: BaseTrainer) -> dict[str, Any]:
    """Return this rank's share of all that the next step depends on: arrays, and `Piece`s of arrays. Collective.

    What several ranks have, the first of them returns.
    """
    state: dict[str, Any] = {}
    if trainer.world.rank == 0:
        state = {"done": np.array(trainer.done), "last_loss": np.array(trainer.last_loss)}
        state |= {DEAL: np.array(trainer.batches.deal, np.int64)} if trainer.batches.deal else {}
        if (shares := (between := trainer.strategy.between_replicas).weights_of_replicas) is not None:
            state |= {STATISTICS_WEIGHTS: shares} | ({MODEL_WEIGHTS: shares} if between.weighs == "exchange" else {})
    for name, one in trainer.bound_learners.items():
        own = one.attributes.state(one.shapes, partial(one.take_outputs, trainer.done))
        own = state_of_learner(one, trainer._statistics_differ_in(one)) | own
        state |= {f"{key}/of {name}" if name and "/" not in key else key: array for key, array in own.items()}
    if type(trainer).consensus is not BaseTrainer.consensus:
        learning = {name for one in trainer.bound_learners.values() for name in one.partition.whole.parameters}
        weights = {f"{EVALUATED}/{name}": one for name, one in trainer.weights() if name in learning - trainer.frozen}
        state |= weights if trainer.world.rank == 0 else {}
    return state


def constant_names(trainer: BaseTrainer) -> frozenset[str]:
    """Return the names of the frozen parameters that a run stores only once; the same on all ranks."""
    frozen = (one.replica.frozen for one in trainer.bound_learners.values())
    return frozenset(name for one in frozen if one.is_constant for name in one.types)


def constant_state(trainer: BaseTrainer) -> dict[str, Any]:
    """Return those parameters, as this rank has them in `state_of`. Collective."""
    state: dict[str, Any] = {}
    for one in trainer.bound_learners.values():
        if one.replica.frozen.is_constant:
            state |= first_held(one, FROZEN, one.replica.frozen.first_pieces())
    return state


def load_saved(
    trainer: BaseTrainer,
    saved: SavedState,
    marks: Iterable[str] = (),
    with_constants: bool = True,
    run: State | None = None,
) -> list[str]:
    """Let the trainer continue from a state of any mesh and strategy. Collective.

    Return the names of what has no place here. Raise `UsageError` if something is missing. What this strategy keeps
    and none has saved stays as it is, except that a copy of the initial weights becomes one of the saved weights.
    `marks` are the names of those that its checkpoint has: see `Weights.marks`. `run` is its description.
    """
    numbers = saved.broadcast(trainer.world, (*OF_THE_RUN, DEAL))
    left = set[str]()
    for name in OF_THE_RUN:
        if numbers.get(name, np.empty(0)).shape != ():
            raise UsageError(f"the saved state has no {name}; {OLDER}", agreed=True)
    if DEAL in numbers and trainer.batches.deal and numbers["done"] < trainer.batches.last and with_constants:
        _check_deal(trainer, *numbers[DEAL].tolist())
    weights = {key.partition("/")[2] for key in saved.keys}.union(marks)
    for name, one in trainer.bound_learners.items():
        own = _of_learner(name, saved) if name else saved
        left.update(load_learner(one, own, numbers["done"].item(), with_constants, run or {}))
        one.attributes.load(own, numbers["done"].item())
        take_marks(one.model, weights)
        copy_marks(one.model, one.partition.model)
    trainer.done = numbers["done"].item()
    trainer.last_loss = numbers["last_loss"].item()
    return sorted(left)


def _check_deal(trainer: BaseTrainer, replicas: int, checksum: int) -> None:
    """Raise `UsageError` unless each replica has the samples that it had in a run with so many `replicas`."""
    if (now := trainer.batches.deal) != (replicas, checksum):
        found = "other samples" if now[0] == replicas else f"{now[0]} replicas"
        raise UsageError(
            f"{trainer.description.given('non_iid')} has dealt the samples to {replicas} replicas, expected the same "
            f"deal, found {found}; continue as before, or start a new run with this one as {named('init_weights')}",
            agreed=True,
        )


@contextmanager
def loaded_on_trial(trainer: BaseTrainer, saved: SavedState) -> Iterator[None]:
    """Let the trainer have a saved state while this lasts, but its own constant weights. Collective."""
    with undone(trainer):
        load_saved(trainer, saved, with_constants=False)
        yield


@contextmanager
def undone(trainer: BaseTrainer) -> Iterator[None]:
    """Give the trainer its present state again at the end. Collective."""
    with ExitStack() as undo:
        for name in ("done", "last_loss"):
            undo.callback(setattr, trainer, name, getattr(trainer, name))
        for one in trainer.bound_learners.values():
            kept = {
                name: np.array(to_host(array))
                for name, array in (one.strategy.state() | one.strategy.own_state()).items()
            }
            undo.callback(one.passes.continue_at, trainer.done)
            undo.callback(one.strategy.load_state, kept)
            undo.enter_context(one.statistics_kept())
            undo.enter_context(one.attributes.put_back())
            undo.enter_context(one.replica.frozen.kept())
        yield


def _of_learner(name: str, saved: SavedState) -> SavedState:
    """Return the part of a state that is one learner's, as it has given it."""
    keys = {key: key for key in saved.keys if key.partition("/")[2].partition(".")[0] == name}
    keys |= {key.partition("/")[0]: key for key in saved.keys if key.partition("/")[2] == f"of {name}"}
    return saved.renamed(keys | {key: key for key in saved.keys if key == STATISTICS_WEIGHTS})
