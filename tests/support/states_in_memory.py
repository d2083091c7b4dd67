"""Load the states that `state_of` has returned, without a checkpoint."""

from mpitrain.training.store.saved_state import SavedState
from mpitrain.training.trainer.state import load_saved


def load_state(trainer, *states):
    """Do as `load_saved`, given the states of all ranks, rank 0's first."""
    left = load_saved(trainer, SavedState(states))
    for one in trainer.bound_learners.values():
        if one.writes.is_open:  # a stored state is no write of the program
            one.writes.begin()
    return left
