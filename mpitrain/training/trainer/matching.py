"""Match the weights of a run to other data, so that the network starts with the answers that it gave in that run.

Each data set numbers its own columns, categories, ids and classes. So the rows of the first layer and the outputs of
the last one are moved to the places that their names have now. The samples get the run's normalisation. They carry it
in their schema, so the new run stores it and continues with it.
"""

from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.data.editions import EDITION
from mpitrain.data.loading.fitting import FAR, NARROW, numbers_of
from mpitrain.data.samples.axes import FieldAxes
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.data.wording import folded, listed
from mpitrain.errors import UsageError
from mpitrain.models.dlrm import DLRM
from mpitrain.nn.container import Sequential, joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.convolution import Conv2d
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.lora import A, B
from mpitrain.nn.layers.shape import Flatten

NEW = -1
"""The place in the run of a name that it did not have."""


class Matching:
    """Matches the `weights` of a run, whose data had the schema `before`, to a network for these `samples`.

    Attributes:
        changed: The parameters that start from other values than those in `weights`.
        drawn: The parameters of which nothing can be used.
        samples: The samples, normalised as the run's were.
        notes: What was done, for the user.
        warnings: What could not be done, or may be a mistake.
    """

    def __init__(self, model: Layer, weights: Mapping[str, Array], before: Schema, samples: Any):
        self._model, self._weights, self._before, self.samples = model, weights, before, samples
        self.changed: dict[str, np.ndarray] = {}
        self.drawn: set[str] = set()
        self.notes: list[str] = []
        self.warnings: list[str] = []
        now = schema_in(samples)
        if now is not None and now.kind == before.kind and now.tokenizer != before.tokenizer:
            self.warnings.append("the starting weights were trained with another tokenizer: its ids mean other tokens")
        if isinstance(samples, Labelled):
            now = now or replace(Schema.of_form(Form.of(samples)), edition=EDITION)
            self._normalise_inputs(now, self._match_inputs(now))
            self._match_outputs(now)
        elif now is not None and now.task and now.classes:
            self._match_outputs(now)
        elif now is not None and now.kind == before.kind == "table":
            self._match_ratings(now)
        elif before.mean:
            mean, deviation = (np.array2string(one, precision=4, threshold=8) for one in _statistics(before))
            self.warnings.append(
                f"the starting weights were trained on inputs with the mean {mean} and the deviation {deviation}, "
                f"normalised; these samples are not: do that yourself, or use Features, Images or Series"
            )

    def _match_inputs(self, now: Schema) -> np.ndarray | None:
        """Move the rows of the first layer. Return the run's place of each input; None if no names tell that."""
        before = self._before
        if now.inputs != before.inputs and sorted(now.inputs) == sorted(before.inputs):
            order = listed(before.inputs)
            if now.forecast is not None:  # a variable would get one scale as an input, and another as a target
                raise UsageError(f"the starting weights have the inputs {order}, expected them in that order; give it")
            self.warnings.append(f"the starting weights were trained on these inputs in another order: {order}")
        ours, theirs = (
            [(one.name, one.rises) for one in (schema.field_axes or FieldAxes()).with_role("space")]
            for schema in (now, before)
        )
        if (
            ours != theirs
            and dict(ours).keys() == dict(theirs).keys()
            and None not in (*dict(ours).values(), *dict(theirs).values())
        ):
            self.warnings.append("the starting weights were trained on these axes in another order or direction")
        if not (now.kind == before.kind == "features" and now.columns and before.columns):
            return None
        inputs, known = _inputs_of(now), _inputs_of(before)
        places = _places([key for key, _ in inputs], [key for key, _ in known])
        if _is_identity(places, len(known)):
            return None
        if (places == NEW).all() and len(inputs) == len(known):
            self.notes.append("the starting weights know none of these columns by name: they are taken in their order")
            return None
        path, layer = _outermost(self._model, last=False)
        axes = {"weight": int(layer.transposed), A: 0} if isinstance(layer, Linear) else {}
        if not self._starts(*next(pair for pair in leaves(self._model) if pair[1].parameters())):
            return places
        if getattr(layer, "inputs", 0) != len(places) or not self._move(path, axes, places, len(known), mean=False):
            self.warnings.append(
                "the starting weights were trained on other columns or categories, which cannot be matched by name: "
                "expected a Sequential that begins with a Linear layer of its own, with one input for each"
            )
            return places
        self._note_names("inputs", [name for _, name in inputs], [name for _, name in known], places)
        return places

    def _normalise_inputs(self, now: Schema, places: np.ndarray | None) -> None:
        """Give the samples the run's mean and deviation. Inputs that are new keep their own."""
        before, own = self._before, self.samples.statistics
        if own is None or not before.mean or (places is None and len(own.mean) != len(before.mean)):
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
        """Move the outputs of the last layer, and scale the numbers to predict as the run did."""
        before, (path, layer) = self._before, _outermost(self._model, last=True)
        names, known = _outputs_of(now, before), _outputs_of(before, now)
        *_, last = (pair for pair in leaves(self._model) if pair[1].parameters())
        if not (names and known and self._starts(*last)):
            return
        what, same_kind = "classes" if now.classes else "targets", bool(now.classes) == bool(before.classes)
        places = np.arange(len(names)) if names == known else numbers_of(names, known)
        if not same_kind:
            places[:] = NEW
        axes, outputs = _output_axes(layer), getattr(layer, "outputs", 0)
        unknown, nameless = (places == NEW).all(), _is_numbered(names) or _is_numbered(known)
        if unknown and same_kind and len(names) == len(known) and (nameless or not now.classes):
            self.notes.append(f"the starting weights' {what} {listed(known, 5)} are taken for {listed(names, 5)}")
        elif unknown and axes and self._moved(path, axes, len(known)):
            self.drawn |= {joined(path, parameter.name) for parameter in layer.parameters()}
            self.notes.append(f"the starting weights know none of these {what}: {path or 'the layer'} is drawn anew")
        elif not _is_identity(places, len(known)):
            padded = np.append(places, [NEW] * (outputs - len(places))).astype(int)
            if outputs >= len(places) and self._move(path, axes, padded, len(known), mean=bool(now.classes)):
                self._note_names(what, names, known, places)
            elif not (_is_numbered(names) and _is_numbered(known)):
                self.warnings.append(
                    f"the starting weights were trained on the {what} {listed(known, 5)}, which cannot be matched to "
                    f"{listed(names, 5)}: expected a Sequential that ends with a Linear layer of its own, with one "
                    f"output for each"
                )
                return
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
        """Move the rows of DLRM's tables to the new numbers of their ids, and let it take the new normalisation."""
        before, model = self._before, self._model
        if not before.columns or (now.columns, now.mean) == (before.columns, before.mean):
            return  # a run of 0.2.0 has stored no ids
        ids, known = ([column for column in one.columns if column.values] for one in (now, before))
        if not isinstance(model, DLRM) or now.shape != before.shape or len(model.tables) != len(ids):
            self.warnings.append(
                "the starting weights were trained on other ratings, whose ids cannot be matched by name: expected "
                "DLRM, and the same columns"
            )
            return
        for table, column, old in zip(model.tables, ids, known, strict=True):
            names, old_names = list(map(str, column.values)), list(map(str, old.values))
            places = _places(names, old_names)
            # Row 0 is for ids that the network does not know. New ones start as that.
            fits = model.layers[table].parameters()[0].shape[0] == 1 + len(names)
            if fits and self._move(table, {"weight": 0}, np.append(0, places + 1), 1 + len(old_names), mean=False):
                self._note_names(f"ids of {column.name}", names, old_names, places)
        if "bottom.fc1.weight" in self._weights and "bottom.fc1.bias" in self._weights:
            # Their reader has already normalised the ratings, so the first layer makes up for the difference.
            weight, bias = (np.asarray(self._weights[f"bottom.fc1.{name}"]) for name in ("weight", "bias"))
            own, run = _statistics(now), _statistics(before)
            if weight.shape == (len(own.mean), *bias.shape):
                self.changed["bottom.fc1.weight"] = weight * (own.deviation / run.deviation)[:, np.newaxis]
                self.changed["bottom.fc1.bias"] = bias + (own.mean - run.mean) / run.deviation @ weight

    def _starts(self, path: str, layer: Layer) -> bool:
        """Return whether a layer starts from the run's weights."""
        owners = owners_of(self._model)
        names = (joined(path, parameter.name) for parameter in layer.parameters())
        return any(owners.get(name, name) in self._weights for name in names)

    def _moved(self, path: str, axes: Mapping[str, int], known: int) -> dict[str, int]:
        """Return the parameters of a layer that have a place for each of `known` names, with that axis.

        There are none unless all of `axes` that the run has are of that length, and belong to this layer alone.
        """
        owners = owners_of(self._model)
        paths = {joined(path, name): axis for name, axis in axes.items()}
        found = {name: axis for name, axis in paths.items() if name in self._weights}
        fit = all(self._weights[name].shape[axis:][:1] == (known,) for name, axis in found.items())
        return found if fit and paths.keys().isdisjoint({*owners, *owners.values()}) else {}

    def _move(self, path: str, axes: Mapping[str, int], places: np.ndarray, known: int, mean: bool) -> bool:
        """Take the slices at `places` along the `axes` of a layer's parameters. Return False if it has no such axes.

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


def scaled_as(samples: Any, schema: Schema) -> Any:
    """Return the samples with exactly the normalisation in a `schema`; None if they have it, or cannot take it."""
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


def _pixel_factor(before: Schema, now: Schema) -> float:
    """Return what turns the run's pixels of 0 to 255 into these of 0 to 1, or the other way; else 1."""
    if not (now._may_be_pixels and before._may_be_pixels and now.value_range and before.value_range):
        return 1
    (was_low, was_high), (low, high) = before.value_range, now.value_range
    if min(low, was_low) < 0 or max(high, was_high) > 255:
        return 1
    return 1 / 255 if high <= 1 and was_high > 8 else 255 if was_high <= 1 and high > 8 else 1


def _inputs_of(schema: Schema) -> list[tuple[Hashable, str]]:
    """Return what each feature of a table means, and its name for people. `FeatureEncoder` has them in this order."""
    names = [column.name for column in schema.columns]
    inputs: list[tuple[Hashable, str]] = []
    for column, key in zip(schema.columns, _keys(names), strict=True):
        if column.kind == "category":
            values = zip(_keys(column.values), column.values, strict=True)
            inputs += [((key, "category", own), f"{column.name}={value}") for own, value in values]
            continue
        inputs += [((key, column.kind, part), column.name) for part in range(7 if column.kind == "date" else 1)]
        inputs += [((key, "gaps"), f"whether {column.name} is missing")] * column.gaps
    return inputs


def _keys(names: Sequence[str]) -> list[str]:
    """Return names without their case, but for those that differ in nothing else."""
    counts = Counter(map(folded, names))
    return [folded(name) if counts[folded(name)] == 1 else name for name in names]


def _outputs_of(schema: Schema, other: Schema) -> tuple[str, ...]:
    """Return the names of the classes or targets. Targets are only numbered unless both schemas are of tables."""
    if schema.classes:
        return schema.classes
    return schema.targets if schema.columns and other.columns else tuple(map(str, range(len(schema.target_mean))))


def _is_numbered(names: Sequence[str]) -> bool:
    return all(name == str(number) for number, name in enumerate(names))


def _places(names: Sequence[Hashable], known: Sequence[Hashable]) -> np.ndarray:
    places = {name: place for place, name in enumerate(known)}
    return np.array([places.get(name, NEW) for name in names], int)


def _is_identity(places: np.ndarray, known: int) -> bool:
    return np.array_equal(places, np.arange(known))


def _outermost(model: Layer, last: bool) -> tuple[str, Layer]:
    """Return the path and the layer that takes the network's inputs, or the `last` one that has parameters.

    Of any other container than a `Sequential` it is not known what it does with its layers: it is returned itself.
    """
    path = ""
    while isinstance(model, Sequential):
        if last:
            found = [(name, layer) for name, layer in reversed(model.layers.items()) if layer.parameters()]
        else:
            found = [pair for pair in model.layers.items() if not isinstance(pair[1], Flatten | Dropout)]
        if not found:
            break
        path, model = joined(path, found[0][0]), found[0][1]
    return path, model


def _output_axes(layer: Layer) -> dict[str, int]:
    """Return the axis of each parameter that has a place for each output; none if the layer is of an unknown kind."""
    if isinstance(layer, Linear):
        return {"weight": 0 if layer.transposed else 1, "bias": 0, B: 1}
    return {"weight": 3, "bias": 0} if isinstance(layer, Conv2d) and layer.groups == 1 else {}
