"""Match the weights of a run to new data, so that the model starts with the predictions that it made in that run.

Each data set numbers its columns, categories, ids and classes separately. So the rows of the first layers and the
outputs of the last layers move to the new positions of their names. The samples get the run's normalisation in their
schema, so the new run stores it and continues with it. Data that cannot be matched are refused, unless the affected
layers do not start from the run's weights.
"""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.editions import EDITION
from mpitrain.data.loading.fitting import FAR, NARROW, numbers_of
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError
from mpitrain.models.dlrm import DLRM
from mpitrain.nn.container import joined, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.convolution import Convolution
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.lora import A, B
from mpitrain.training.weights.outer_layers import OuterLayers, outer_layers

NEW = -1
"""The index that marks a name which the earlier run did not have."""

SLIGHT = 0.1
"""A normalisation that shifts and scales by less than this limit counts as no normalisation."""

AS_THEY_ARE = "to take the weights as they are, give a copy of the run's weights.safetensors in another folder"


class Matching:
    """The `weights` of a run, whose data had the schema `before`, matched to a model for new `samples`.

    Attributes:
        changed: The parameters that start from other values than those in `weights`.
        drawn: The parameters that must be initialised again, since none of their values can be used.
        samples: The samples, normalised as the run's were.
        notes: Messages that tell the user which changes were made.
        warnings: Advice on data that have another range than the run's.

    Raises:
        UsageError: A layer starts from weights that belong to other inputs or outputs, and cannot be matched.
    """

    def __init__(self, model: Layer, weights: Mapping[str, Array], before: Schema, samples: Any):
        self._model, self._weights, self._before, self.samples = model, weights, before, samples
        self.changed: dict[str, np.ndarray] = {}
        self.drawn: set[str] = set()
        self.notes: list[str] = []
        self.warnings: list[str] = []
        now = schema_in(samples)
        if now is not None:
            self._check_tokenizer(now)
        if isinstance(samples, Labelled):
            now = now or replace(Schema.of_form(Form.of(samples)), edition=EDITION)
            self._check_axes(now)
            self._normalise_inputs(now, self._match_inputs(now))
            self._match_outputs(now)
        elif now is not None and now.task and now.classes:
            self._match_outputs(now)
        elif now is not None and now.kind == before.kind == "table":
            self._match_ratings(now)
        elif before.mean:
            self._check_custom_samples(now)

    @cached_property
    def _first(self) -> OuterLayers:
        """The layers that take the inputs."""
        samples = self.samples
        sides = getattr(samples, "cardinalities", None) or getattr(samples, "shape", None) or (len(self._before.mean),)
        count = samples.classes if getattr(samples, "kind", "") == "text" else sides[-1]
        return outer_layers(self._model, samples, count, last=False)

    def _check_tokenizer(self, now: Schema) -> None:
        """Refuse token ids that mean other tokens than in the run. Added tokens are allowed."""
        before = self._before
        if now.tokenizer == before.tokenizer or not {now.kind, before.kind} <= {"text", "texts"}:
            return
        if now.preprocessing is not None and not before.tokenizer:  # it was too long for the metadata of an export
            return
        tokens, known = now.tokens(), before.tokens()
        other = min(
            (number for number in tokens.keys() & known.keys() if tokens[number] != known[number]), default=None
        )
        if other is None:
            return
        layers = dict(self._first.layers)
        if now.kind == "text":
            layers |= outer_layers(self._model, self.samples, self.samples.classes or 0, last=True).layers
        found = f"with another tokenizer: id {other} was {known[other]!r}, and is {tokens[other]!r}"
        self._refuse(layers, found, "the run's tokenizer")

    def _check_axes(self, now: Schema) -> None:
        """Refuse fields that are transposed or mirrored."""
        ours, theirs = (
            {one.name: one.rises for one in schema.known_axes.with_role("space")} for schema in (now, self._before)
        )
        mirrored = [name for name, rises in ours.items() if {rises, theirs.get(name)} == {True, False}]
        if len(ours) == len(theirs) and _have_moved(list(ours), list(theirs)):
            found = f"on the axes {listed(theirs)}, and these data have {listed(ours)}"
            self._refuse(self._first.layers, found, "data that are transposed to that order")
        if mirrored:
            found = f"on data in which {listed(mirrored)} ran the other way"
            self._refuse(self._first.layers, found, "data that are sorted as those")

    def _check_custom_samples(self, now: Schema | None) -> None:
        """Refuse custom samples that lack the run's normalisation. Scaling by the program cannot be detected."""
        run = _statistics(self._before)
        own = _statistics(now) if now is not None and now.mean else getattr(self.samples, "statistics", None)
        if not (_is_slight(run) or (isinstance(own, Statistics) and np.array_equal(own, run))):
            found = f"on inputs that were normalised by {_described(run)}"
            self._refuse(self._first.layers, found, "Features, Images or Series, which get that normalisation")

    def _match_inputs(self, now: Schema) -> np.ndarray | None:
        """Reorder the first layers' rows. Return each input's index in the run; None if names give no new order."""
        before = self._before
        if not (now.kind == before.kind == "features" and now.columns and before.columns):
            return self._match_channels(now)
        inputs, known = now.feature_keys(), before.feature_keys()
        places = _places([key for key, _ in inputs], [key for key, _ in known])
        if _is_identity(places, len(known)):
            return None
        if (places == NEW).all() and len(inputs) == len(known):
            self.notes.append("the starting weights know none of these columns by name: they are taken in their order")
            return None
        self._move_inputs([name for _, name in inputs], [name for _, name in known], places)
        return places

    def _match_channels(self, now: Schema) -> np.ndarray | None:
        """Reorder the first layers' rows for arrays with named channels. Return the same as `_match_inputs`."""
        before = self._before
        names, known = (one.known_axes.entries_of(one.inputs) for one in (now, before))
        if not _have_moved(names, known):
            return None
        if now.forecast is not None and len(names) == len(known):
            # A variable would get one scale as an input, and another as a target.
            raise UsageError(
                f"the starting weights have the inputs {listed(known)}, expected them in that order; give it"
            )
        if now.forecast is not None or (len(names), len(known)) != (len(now.mean), len(before.mean)):
            self._refuse(self._first.layers, f"on the inputs {listed(known, 5)}", "them in that order")
            return np.full(len(now.mean), NEW)
        places = _places_or_free_ones(names, known)
        self._move_inputs(names, known, places)
        return places

    def _move_inputs(self, names: Sequence[str], known: Sequence[str], places: np.ndarray) -> None:
        """Give each of the first layers the rows at `places`; after `Flatten`, those of each position."""
        layers = self._starting(self._first.layers)
        for path, layer in layers.items():
            positions, rest = divmod(getattr(layer, "inputs", 0), len(places))
            starts = len(known) * np.arange(positions)[:, np.newaxis]
            rows = np.where(places == NEW, NEW, starts + places).ravel()
            may_move = self._first.is_direct and not rest
            if not (may_move and self._move(path, _input_axes(layer), rows, positions * len(known), mean=False)):
                found = f"on the inputs {listed(known, 5)}, which cannot be matched to {listed(names, 5)}"
                self._refuse(layers, found, "those, or a model that gives its inputs to an untied Linear layer")
        if layers:
            self._note_names("inputs", names, known, places)

    def _normalise_inputs(self, now: Schema, places: np.ndarray | None) -> None:
        """Give the samples the run's mean and deviation. New inputs keep the statistics of the new data."""
        before, own = self._before, self.samples.statistics
        if own is None:
            return
        if not before.mean:
            is_chosen = self.samples.normalisation is not None or now.preprocessing is not None
            if not (is_chosen or _is_slight(own)):
                found = f"on a program's samples as they were, and these are normalised by {_described(own)}"
                self._refuse(self._first.layers, found, "samples.normalised_by(the statistics that those had)")
            return
        if places is None and len(own.mean) != len(before.mean):
            return
        places = np.arange(len(own.mean)) if places is None else places
        factor = _pixel_factor(before, now)
        mean, deviation = (
            np.where(places == NEW, ours, theirs[places] * factor)
            for ours, theirs in zip(own, _statistics(before), strict=True)
        )
        schema = schema_in(self.samples)
        if schema is not None:
            schema = replace(schema, mean=tuple(mean.tolist()), deviation=tuple(deviation.tolist()))
        self.samples = replace(self.samples, normalisation=Statistics(mean, deviation), schema=schema)
        self._warn_if_far("inputs", own, Statistics(mean, deviation))

    def _match_outputs(self, now: Schema) -> None:
        """Reorder the outputs of the last layers, and scale regression targets as the run did."""
        before = self._before
        names, known = _outputs_of(now, before), _outputs_of(before, now)
        if not (names and known):
            return
        what, same_kind = "classes" if now.classes else "targets", bool(now.classes) == bool(before.classes)
        if not same_kind:
            places = np.full(len(names), NEW)
        elif names == known:
            places = np.arange(len(names))
        else:
            places = numbers_of(names, known) if now.classes or now.columns else _places_or_free_ones(names, known)
        is_same, unknown = _is_identity(places, len(known)), (places == NEW).all()
        is_whole = all(parameter.name in self._weights for parameter in self._model.parameters())
        if is_same and (now.classes or is_whole):  # which needs no trial
            if not now.classes:
                self._scale_targets(now, places)
            return
        last = outer_layers(self._model, self.samples, len(names), last=True)
        layers = self._starting(last.layers)
        is_embedding = bool(now.classes) and 0 < last.width < min(len(names), len(known)) - 1
        if not layers or is_embedding:
            return
        nameless = _is_numbered(names) or _is_numbered(known)
        axes = {path: _output_axes(layer) if last.is_direct else {} for path, layer in layers.items()}
        may_move = all(self._moved(path, axes[path], len(known)) for path in layers)
        if unknown and same_kind and len(names) == len(known) and (nameless or not now.classes):
            self.notes.append(f"the starting weights' {what} {listed(known, 5)} are taken for {listed(names, 5)}")
        elif unknown and may_move:
            self.drawn |= {joined(path, one.name) for path, layer in layers.items() for one in layer.parameters()}
            drawn = listed(path or "the layer" for path in layers)
            self.notes.append(f"the starting weights know none of these {what}: {drawn} is drawn anew")
        elif not is_same and may_move and last.width >= len(places):
            padded = np.append(places, [NEW] * (last.width - len(places))).astype(int)
            for path in layers:
                self._move(path, axes[path], padded, len(known), mean=bool(now.classes))
            self._note_names(what, names, known, places)
        elif not is_same and not (same_kind and _is_numbered(names) and _is_numbered(known)):
            found = f"to predict {listed(known, 5)}, which cannot be matched to {listed(names, 5)}"
            self._refuse(
                layers, found, "those, or a model that ends with an untied Linear layer with an output for each"
            )
        if not now.classes and not unknown:
            self._scale_targets(now, places)

    def _scale_targets(self, now: Schema, places: np.ndarray) -> None:
        own = Statistics(np.array(now.target_mean), np.array(now.target_deviation))
        run = Statistics(np.array(self._before.target_mean), np.array(self._before.target_deviation))
        mean, deviation = (np.where(places == NEW, ours, theirs[places]) for ours, theirs in zip(own, run, strict=True))
        if np.array_equal(own, (mean, deviation)):
            return
        if (schema := schema_in(self.samples)) is None:
            schema = replace(now, mean=(), deviation=())  # the samples' `statistics` have those
        else:
            self._warn_if_far("targets", own, Statistics(mean, deviation))
        schema = replace(schema, target_mean=tuple(mean.tolist()), target_deviation=tuple(deviation.tolist()))
        self.samples = replace(self.samples, schema=schema)

    def _match_ratings(self, now: Schema) -> None:
        """Move the rows of DLRM's tables to the new indices of their ids; adapt DLRM to the new normalisation."""
        before, model = self._before, self._model
        if not before.columns or (now.columns, now.mean) == (before.columns, before.mean):
            return  # a run of 0.2.0 has stored no ids
        ids, known = ([column for column in one.columns if column.values] for one in (now, before))
        columns, old_columns = (one.column_names for one in (now, before))
        is_alike = now.shape == before.shape and not _have_moved(columns, old_columns)
        if not (is_alike and isinstance(model, DLRM) and len(model.tables) == len(ids)):
            found = "on other ratings, whose ids cannot be matched by name"
            self._refuse(self._first.layers, found, f"DLRM, and the columns {listed(old_columns, 5)}")
            return
        for table, column, old in zip(model.tables, ids, known, strict=True):
            names, old_names = list(map(str, column.values)), list(map(str, old.values))
            places = _places(names, old_names)
            # Row 0 is for ids that the model does not know. New ids start from that row.
            fits = model.layers[table].parameters()[0].shape[0] == 1 + len(names)
            if fits and self._move(table, {"weight": 0}, np.append(0, places + 1), 1 + len(old_names), mean=False):
                self._note_names(f"ids of {column.name}", names, old_names, places)
            elif names != old_names[: len(names)] and old_names != names[: len(old_names)]:
                found = f"on other ids of {column.name}"
                self._refuse({table: model.layers[table]}, found, "a table with a row for each id, and one more")
        if "bottom.fc1.weight" in self._weights and "bottom.fc1.bias" in self._weights:
            # Their reader has already normalised the ratings, so the first layer makes up for the difference.
            weight, bias = (np.asarray(self._weights[f"bottom.fc1.{name}"]) for name in ("weight", "bias"))
            own, run = _statistics(now), _statistics(before)
            if weight.shape == (len(own.mean), *bias.shape):
                self.changed["bottom.fc1.weight"] = weight * (own.deviation / run.deviation)[:, np.newaxis]
                self.changed["bottom.fc1.bias"] = bias + (own.mean - run.mean) / run.deviation @ weight

    def _starting(self, layers: Mapping[str, Layer]) -> dict[str, Layer]:
        """Return the `layers` that start from the run's weights, by path."""
        owners = owners_of(self._model)
        names = {path: [joined(path, one.name) for one in layer.parameters()] for path, layer in layers.items()}
        return {
            path: layer
            for path, layer in layers.items()
            if any(owners.get(name, name) in self._weights for name in names[path])
        }

    def _refuse(self, layers: Mapping[str, Layer], found: str, expected: str) -> None:
        """Raise `UsageError` if any of `layers` starts from the run's weights. `found` describes their training."""
        if paths := [path or "*" for path in self._starting(layers)]:
            raise UsageError(
                f"the starting weights were trained {found}: expected {expected}; or name {', '.join(paths)} in "
                f"reinitialise; {AS_THEY_ARE}"
            )

    def _moved(self, path: str, axes: Mapping[str, int], known: int) -> dict[str, int]:
        """Return the axis of each parameter of a layer that has one entry for each of the run's `known` names.

        Return {} unless all parameters in `axes` that the run has are `known` long on their axis, and none is tied.
        """
        owners = owners_of(self._model)
        paths = {joined(path, name): axis for name, axis in axes.items()}
        found = {name: axis for name, axis in paths.items() if name in self._weights}
        fit = all(self._weights[name].shape[axis:][:1] == (known,) for name, axis in found.items())
        return found if fit and paths.keys().isdisjoint({*owners, *owners.values()}) else {}

    def _move(self, path: str, axes: Mapping[str, int], places: np.ndarray, known: int, mean: bool) -> bool:
        """Reorder a layer's parameters along `axes` by the indices `places`. Return False if none can be moved.

        New inputs and targets get zeros. New classes get the `mean` of the run's, whose logit is never the highest.
        """
        moved = self._moved(path, axes, known)
        for name, axis in moved.items():
            array = np.asarray(self.changed.get(name, self._weights[name]))
            new = array.mean(axis, keepdims=True) if mean else np.zeros_like(array.take([0], axis))
            self.changed[name] = np.concatenate([array, new], axis).take(places, axis)
        return bool(moved)

    def _note_names(self, what: str, names: Sequence[str], known: Sequence[str], places: np.ndarray) -> None:
        kept = set(places.tolist())
        new = dict.fromkeys(name for name, place in zip(names, places, strict=True) if place == NEW)
        gone = dict.fromkeys(name for place, name in enumerate(known) if place not in kept)
        told = "".join(f"; {word}: {listed(some, 5)}" for word, some in (("new", new), ("left out", gone)) if some)
        self.notes.append(f"the {what} of the starting weights are matched by name{told}")

    def _warn_if_far(self, what: str, own: Statistics, used: Statistics) -> None:
        varied = (own.deviation != 1) & (used.deviation != 1)  # 1 stands for a constant
        far = abs(own.mean - used.mean) > FAR * used.deviation
        far |= varied & (abs(np.log(own.deviation / used.deviation)) > np.log(NARROW))
        if far.any():
            at = int(far.argmax())
            self.warnings.append(
                f"the {what} are normalised as those of the starting weights, but have another range: mean "
                f"{own.mean[at]:.4g} and deviation {own.deviation[at]:.4g}, where that run had {used.mean[at]:.4g} and "
                f"{used.deviation[at]:.4g}; is the unit the same?"
            )


def check_needs_no_matching(model: Layer, weights: Mapping[str, Array], before: Schema, samples: Any) -> None:
    """Raise `UsageError` unless a run's `weights` fit the unchanged samples, which a custom step receives."""
    matched = Matching(model, weights, before, samples)
    is_scaled = isinstance(samples, Labelled) and _scales_of(samples) != _scales_of(matched.samples)
    if is_scaled or matched.changed or matched.drawn:
        other = "another normalisation" if is_scaled else "other inputs or outputs"
        raise UsageError(
            f"its weights were trained on data with {other}, and a custom step gets the samples as they are: expected "
            f"those of load(path, schema=) or normalised_by(), with the schema or statistics of that run's samples; "
            f"{AS_THEY_ARE}"
        )


def _scales_of(samples: Labelled) -> list[list[float]]:
    """Return the means and the deviations by which the inputs and the targets of some samples are normalised."""
    schema = schema_in(samples)
    targets = () if schema is None else (schema.target_mean, schema.target_deviation)
    return [list(numbers) for numbers in (*(samples.statistics or ()), *targets)]


def scaled_as(samples: Any, schema: Schema) -> Any:
    """Return the samples with exactly the normalisation in `schema`; None if they have it already or cannot use it."""
    own = schema_in(samples)
    if not isinstance(samples, Labelled) or own is None or samples.statistics is None:
        return None
    found, wanted = ((one.target_mean, one.target_deviation) for one in (own, schema))
    if (len(samples.statistics.mean), len(own.target_mean)) != (len(schema.mean), len(schema.target_mean)):
        return None
    if found == wanted and np.array_equal(samples.statistics, _statistics(schema)):
        return None
    own = replace(own, mean=schema.mean, deviation=schema.deviation, target_mean=wanted[0], target_deviation=wanted[1])
    return replace(samples, normalisation=_statistics(schema), schema=own)


def _statistics(schema: Schema) -> Statistics:
    return Statistics(np.array(schema.mean), np.array(schema.deviation))


def _is_slight(statistics: Statistics) -> bool:
    return bool((abs(statistics.mean) < SLIGHT).all() and (abs(statistics.deviation - 1) < SLIGHT).all())


def _described(statistics: Statistics) -> str:
    mean, deviation = (listed((f"{number:.4g}" for number in numbers), 5) for numbers in statistics)
    return f"the mean {mean} and the deviation {deviation}"


def _pixel_factor(before: Schema, now: Schema) -> float:
    """Return the factor from the run's pixel range to the new one: 1/255, 255, or 1 if no conversion applies."""
    if not (now.may_be_pixels and before.may_be_pixels and now.value_range and before.value_range):
        return 1
    (was_low, was_high), (low, high) = before.value_range, now.value_range
    if min(low, was_low) < 0 or max(high, was_high) > 255:
        return 1
    return 1 / 255 if high <= 1 and was_high > 8 else 255 if was_high <= 1 and high > 8 else 1


def _outputs_of(schema: Schema, other: Schema) -> tuple[str, ...]:
    """Return the names of the classes or targets. Array targets are only numbered, unless their order has changed."""
    if schema.classes:
        return schema.classes
    if schema.columns and other.columns:
        return schema.targets
    are_named = all(len(one.target_names) == len(one.target_mean) for one in (schema, other))
    if are_named and _have_moved(schema.target_names, other.target_names):
        return schema.target_names
    return tuple(map(str, range(len(schema.target_mean))))


def _is_numbered(names: Sequence[str]) -> bool:
    return all(name == str(number) for number, name in enumerate(names))


def _places(names: Sequence[Hashable], known: Sequence[Hashable]) -> np.ndarray:
    places = {name: place for place, name in enumerate(known)}
    return np.array([places.get(name, NEW) for name in names], int)


def _places_or_free_ones(names: Sequence[str], known: Sequence[str]) -> np.ndarray:
    """Return each name's index in `known`. If both lists are equally long, unknown names get the unused indices."""
    places = _places(names, known)
    if len(names) == len(known):
        places[places == NEW] = np.setdiff1d(np.arange(len(known)), places)[: (places == NEW).sum()]
    return places


def _have_moved(names: Sequence[str], known: Sequence[str]) -> bool:
    """Return whether any of the `names` occurs in `known` at a different index."""
    return any(name in known and tuple(known[place : place + 1]) != (name,) for place, name in enumerate(names))


def _is_identity(places: np.ndarray, known: int) -> bool:
    return np.array_equal(places, np.arange(known))


def _input_axes(layer: Layer) -> dict[str, int]:
    """Return the input axis of a layer's parameters, by name; empty if the layer's type is not supported."""
    if isinstance(layer, Linear):
        return {"weight": int(layer.transposed), A: 0}
    return {"weight": -2} if isinstance(layer, Convolution) and layer.groups == 1 else {}


def _output_axes(layer: Layer) -> dict[str, int]:
    """Return the output axis of a layer's parameters, by name; empty if the layer's type is not supported."""
    if isinstance(layer, Linear):
        return {"weight": 0 if layer.transposed else 1, "bias": 0, B: 1}
    return {"weight": -1, "bias": 0} if isinstance(layer, Convolution) and layer.groups == 1 else {}
