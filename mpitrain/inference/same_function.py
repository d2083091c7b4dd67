"""Refuse to load a run's weights into a model that computes something else with them."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.engines.agreement import first_rank
from mpitrain.errors import FAILURES, UsageError
from mpitrain.nn.container import descendants, has_custom_code
from mpitrain.nn.layer import Layer
from mpitrain.nn.program_state import reachable, state_put_back
from mpitrain.training.checks.readings import Reading, is_same, seeded_inputs
from mpitrain.training.checks.trial import worlds_among
from mpitrain.training.description.changes import (
    component_changes,
    learners_of,
    network_changes,
    stored_network,
)
from mpitrain.training.description.network import describe_network
from mpitrain.training.store.checkpoint import Checkpoint, run_notes
from mpitrain.training.upgrade.run_texts import is_network_of
from mpitrain.world import World

OF_TRAINING = ("dropout", "momentum", "initialise", "local", "balance")
"""The settings of built-in layers on which no prediction depends."""


class Comparison:
    """A program's `model` beside the learner of this `name` in a `checkpoint` of a `run`, whose weights fit it.

    Attributes:
        needs_trial: Whether outputs are to say if the two are the same. Else their layers do.
    """

    def __init__(self, model: Layer, name: str, checkpoint: Checkpoint, run: Path, best: bool):
        self._model, self._run = model, run
        notes, description = run_notes(checkpoint.state.find("run")), checkpoint.origin.description
        self._trial = notes.get("trials", {}).get(name, {})
        self._difference, is_certain = "", False
        if "text" in description and not is_network_of(description["text"], model):
            self._difference = "its layers or their settings differ"
        if (learner := learners_of(description).get(name)) is not None:
            last = notes.get("last_settings", {}).get(name, {})
            trained = {path: _as_trained(one, last.get(path, {}), best) for path, one in learner["network"].items()}
            now = {path: _as_trained(one, {}, best) for path, one in stored_network(describe_network(model)).items()}
            # A trial may miss a setting such as a window, which matters only for other inputs.
            certain = [
                change
                for path, layer in descendants(model)
                if is_ours(type(layer))
                and not layer.children()
                and trained.get(path, {}).get("kind") == now[path]["kind"]
                for change in component_changes(f"layer {path}" if path else "the model", trained[path], now[path])
            ]
            found, is_certain = [*certain, *network_changes(trained, now)], bool(certain)
            self._difference = next((f"it was saved with {was}, found {now}" for was, now, _ in found), "")
        reading = self._trial.get("last", {}).get("outputs")
        has_reading = reading is not None and not Reading(*reading).conditions
        is_in_doubt = not is_certain and (has_custom_code(model) or bool(self._difference))
        # A model that may communicate would wait for ranks that do not load it.
        self.needs_trial = has_reading and is_in_doubt and not worlds_among(reachable(model))

    def refuse_other_layers(self) -> None:
        """Raise `UsageError` if the model has other layers or settings than the run's."""
        if self._difference:
            raise self._error(self._difference)

    def judge(self, world: World, outputs: Callable[[Any, np.ndarray | None], Any]) -> None:
        """Raise `UsageError` unless the model's `outputs` for inputs and their mask are the stored ones. Collective."""
        with state_put_back(self._model) as state, np.errstate(all="ignore"):
            try:
                found = outputs(*seeded_inputs(self._trial["inputs"]))
            except FAILURES:  # as by a new assertion about the inputs
                found = None
            has_reading = found is not None and not state.generators.have_drawn()
        if first_rank(world, not has_reading) is not None:
            return self.refuse_other_layers()
        own = Reading.of(found, None, "fp32")
        if first_rank(world, not is_same(self._trial["last"]["outputs"], own)) is not None:
            raise self._error(self._difference or "it computes other outputs with them", agreed=True)

    def _error(self, difference: str, agreed: bool = False) -> UsageError:
        return UsageError(
            f"{self._run}: the weights fit, but the model is not the run's: {difference}; build it as it was trained, "
            f"and change it after the load; or give it the weights by nn.load_weights",
            agreed,
        )


def _as_trained(layer: Mapping[str, Any], last: Mapping[str, Any], best: bool) -> dict[str, Any]:
    """Return a stored layer with the settings that matter for a prediction, as callbacks have left them at `last`.

    Nobody knows which of the changed ones the `best` weights had.
    """
    first = {} if layer["kind"] == "Dropout" else layer.get("settings", {})
    unknown = {name for name in first if name in OF_TRAINING or (best and last.get(name, first[name]) != first[name])}
    settings = {name: last.get(name, value) for name, value in first.items() if name not in unknown}
    return {**layer, "settings": settings | ({"p": 0} if layer["kind"] == "Dropout" else {})}
