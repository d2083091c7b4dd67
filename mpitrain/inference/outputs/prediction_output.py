"""What `predict` makes of a network's outputs: lines, a table, NetCDF or an array."""

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, groupby, product
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files import write_asked
from mpitrain.base.messages.escaping import one_line
from mpitrain.data.samples.protocols import sides_of
from mpitrain.data.samples.report import Grid, Keys, OutputArray, Predictions
from mpitrain.data.samples.schema import Schema
from mpitrain.data.tasks import function_named
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError
from mpitrain.inference.outputs import netcdf_output
from mpitrain.inference.outputs.coordinate_columns import with_coordinates
from mpitrain.inference.outputs.table_output import WRITERS, OutputTable, write_table
from mpitrain.inference.prediction import npy_parts
from mpitrain.nn import softmax

AXES = ((), ("step",), ("row", "column"), ("layer", "row", "column"))
"""The names of the axes of a sample's predictions, by their number."""

Blocks = Iterable[np.ndarray]


class Answers(NamedTuple):
    """What outputs say, for data of a `schema`.

    If they are of an `ensemble`, their last axis has the means of numbers or probabilities, and then their spreads.
    """

    schema: Schema
    ensemble: bool

    @property
    def has_class(self) -> bool:
        """Whether the first answer is a class."""
        return bool(self.schema.classes) and self.schema.kind != "table"

    def combined(self, outputs: Sequence[np.ndarray]) -> np.ndarray:
        """Return the outputs of the one network, or of the ensemble, given those of each network."""
        if not self.ensemble:
            return outputs[0]
        every = np.stack(outputs)
        if self.schema.kind == "table":
            every = _liked(every)[..., np.newaxis]
        elif self.has_class:
            every = softmax(every)
        return np.concatenate([every.mean(axis=0), every.std(axis=0, ddof=1)], axis=-1)

    def names(self) -> list[str]:
        """Return the names of the answers for one prediction; none if only the outputs tell how many there are."""
        schema, names = self.schema, list(self.schema.targets)
        if schema.kind == "table":
            names = ["probability_liked"]
        elif schema.classes:
            names = [names[0] if schema.columns else "class", "probability"]
        elif len(names) != len(schema.target_mean) and not schema.task:
            names = [f"{names[0] if names else 'value'}_{number}" for number in range(1, len(schema.target_mean) + 1)]
        return names + [f"{name}_spread" for name in names[self.has_class :]] * self.ensemble

    def columns(self, outputs: np.ndarray) -> list[np.ndarray]:
        """Return an array for each answer: the number of the likeliest class and its probability, or the numbers."""
        if self.schema.kind == "table" and not self.ensemble:
            return [_liked(outputs)]
        if not self.has_class:
            return list(np.moveaxis(outputs, -1, 0))
        if not self.ensemble:
            return [outputs.argmax(axis=-1), 1 / np.exp(outputs - outputs.max(axis=-1, keepdims=True)).sum(axis=-1)]
        means, spreads = np.split(outputs, 2, axis=-1)
        best = means.argmax(axis=-1, keepdims=True)
        return [
            one[..., 0] for one in (best, np.take_along_axis(means, best, -1), np.take_along_axis(spreads, best, -1))
        ]

    def texts(self, outputs: np.ndarray) -> Iterator[tuple[str, ...]]:
        """Yield the answers for each prediction, as text."""
        are_probabilities = self.has_class or self.schema.kind == "table"
        form = ".4f" if are_probabilities else ".6g" if outputs.dtype == np.float32 else ".9g"
        columns = [column.ravel().tolist() for column in self.columns(outputs)]
        classes = [[self.schema.classes[best] for best in columns.pop(0)]] if self.has_class else []
        return zip(*classes, *([format(number, form) for number in column] for column in columns), strict=True)

    def line(self, answer: Sequence[str]) -> str:
        """Return the answers for one prediction as they are printed. One network's class stands alone."""
        return one_line(" ".join(answer[: 1 if self.has_class and not self.ensemble else None]))


def _liked(logits: np.ndarray) -> np.ndarray:
    return 0.5 + 0.5 * np.tanh(logits.astype(np.float64) / 2)


def check_format(output: Path, schema: Schema) -> None:
    """Raise `UsageError` if the predictions for data of a `schema` cannot have the format that a name asks for."""
    ending = output.suffix.lower()
    if schema.task_record and schema.task_record.predictions and ending not in WRITERS:
        raise UsageError(f"--output {output}: expected a table for {schema.task}: {', '.join(WRITERS)}")
    if ending in netcdf_output.ENDINGS and (schema.task or schema.kind == "table"):
        raise UsageError(f"--output {output}: expected a table or .npy for this run, since NetCDF is for fields")
    if ending == ".onnx":
        raise UsageError(
            f"--output {output}: expected a table, .nc or .npy; for the model itself use mpitrain checkpoint export"
        )


def show(answers: Answers, samples: Any, blocks: Blocks, output: Path | None, names_files: bool) -> None:
    """Print the predictions for some samples, or write them to `output`. A line `names_files` of a folder."""
    schema, keys = answers.schema, samples.report.keys
    if schema.task_record and schema.task_record.predictions:
        found = function_named(schema.task_record.predictions)(schema, samples, chain.from_iterable(blocks))
        _show_sequences(keys, found, output)
        return
    positions = samples.shape[:-1] if schema.per_position else ()
    rollout = () if schema.rollout == 1 else (schema.rollout,)
    if output is None and positions:
        for sample in chain.from_iterable(blocks):
            print(" ".join(map(answers.line, answers.texts(sample))))
    elif output is None:
        named = names_files and keys is not None and keys.names == ("file",)
        for key, answer in _rows(answers, keys if named else None, blocks):
            print(f"{one_line(key[0])}\t{answers.line(answer)}" if named else answers.line(answer))
    elif output.suffix.lower() in WRITERS:
        table = _table(answers, keys, blocks, samples.test_count, positions, rollout)
        if samples.report.grid is not None:
            table = with_coordinates(table, samples.report.grid(), samples.test_count, positions, rollout)
        write_table(output, table)
        print(f"{output}: {counted(table.row_count, 'row')}")
    elif output.suffix.lower() in netcdf_output.ENDINGS:
        _write_netcdf(output, answers, samples, blocks, (samples.test_count, *rollout, *positions))
    else:
        write_asked("--output", output, npy_parts(samples.test_count, blocks))


def _show_sequences(keys: Keys, found: Predictions, output: Path | None) -> None:
    """Print predictions that have no one shape, such as the tag of each word; or write them as a table."""
    rows, types = zip(keys.rows(), found.answers, strict=True), found.types
    if output is not None:
        total = sum(1 for _ in keys.rows())
        write_table(output, OutputTable([*types], [*types.values()], ([*key, *one] for key, one in rows), total))
        print(f"{output}: {counted(total, 'row')}")
        return
    for _, some in groupby(rows, lambda row: row[0][:-1]):  # an empty line ends a sentence, as in CoNLL
        for key, answer in some:
            print(f"{one_line(key[-1])}\t{one_line(answer[0])}")
        print(end="\n" * (len(keys.names) > 1))


def _keys_of_positions(samples: int, sides: tuple[int, ...], rollout: tuple[int, ...]) -> Keys:
    """Return keys that number the samples, their steps or pixels, and the predictions of a `rollout`, from 1."""
    names, within = ("sample", *AXES[len(sides)], *["lead"] * len(rollout)), [range(1, n + 1) for n in sides + rollout]
    return Keys(names, lambda: ((sample, *at) for sample in range(1, samples + 1) for at in product(*within)))


def _rows(answers: Answers, keys: Keys | None, blocks: Blocks) -> Iterator[tuple[Sequence[Any], Sequence[str]]]:
    """Yield for each sample what names it, by default its number from 1, and the answer."""
    texts = chain.from_iterable(map(answers.texts, blocks))
    return zip(keys.rows() if keys else ([number] for number in count(1)), texts, strict=keys is not None)


def _table(
    answers: Answers,
    keys: Keys | None,
    blocks: Blocks,
    samples: int,
    positions: tuple[int, ...],
    rollout: tuple[int, ...],
) -> OutputTable:
    """Return the table of predictions: a row for each sample, or for each of its `positions`, that begins with keys."""
    key_type = str if keys and not positions else int
    if positions:
        keys, blocks = _keys_of_positions(samples, positions, rollout), chain.from_iterable(blocks)
    names = answers.names()
    if answers.schema.task and not names:
        first = next(rest := iter(blocks))
        names, blocks = [f"value_{number}" for number in range(1, first.shape[1] + 1)], chain([first], rest)
    key_names = [name or "index" for name in (keys.names if keys else ["row"])]
    types = [key_type] * len(key_names) + [str] * answers.has_class + [float] * (len(names) - answers.has_class)
    rows = ([*key, *answer] for key, answer in _rows(answers, keys, blocks))
    return OutputTable([*key_names, *names], types, rows, samples * math.prod(positions + rollout))


def _write_netcdf(path: Path, answers: Answers, samples: Any, blocks: Blocks, shape: tuple[int, ...]) -> None:
    """Write a variable of this `shape` for each answer."""
    schema, names = answers.schema, answers.names()
    forecast, grid = schema.forecast, samples.report.grid() if samples.report.grid else Grid(())
    grid = grid if grid.axes else Grid(("sample", *AXES[len(shape) - 1]))
    target = next(iter(grid.arrays), OutputArray(""))
    if forecast is not None:
        arrays = list(grid.arrays)
        arrays += [
            one._replace(name=f"{one.name}_spread", attributes=_of_spread(one)) for one in arrays
        ] * answers.ensemble
    elif schema.classes:
        meanings = " ".join("_".join(name.split()) for name in schema.classes)
        flags = {"flag_values": np.arange(len(schema.classes), dtype=np.int32), "flag_meanings": meanings}
        arrays = [OutputArray(names[0], flags), *map(OutputArray, names[1:])]
    else:
        arrays = [OutputArray(name, _of_spread(target)) for name in names]
        for place, entry in enumerate(
            schema.target_names if len(schema.target_names) == len(schema.target_mean) else ()
        ):
            own = {"long_name": entry} if entry != names[place] else {}
            arrays[place] = OutputArray(names[place], {**target.attributes, **own})
    if forecast is None:
        arrays = [one._replace(scalars=target.scalars) for one in arrays]
    ends = np.cumsum([math.prod(one.channels.values()) for one in arrays])[:-1]

    def variables(outputs: np.ndarray) -> list[np.ndarray]:
        outputs = np.moveaxis(outputs, -2, 1) if forecast is not None and forecast.rollout > 1 else outputs
        columns = (
            [one[..., np.newaxis] for one in answers.columns(outputs)]
            if forecast is None
            else np.split(outputs, ends, -1)
        )
        return [one.astype(np.int32 if one.dtype.kind == "i" else np.float32) for one in columns]

    space = len(samples.shape) - 1 if schema.per_position else 0
    netcdf_output.write_netcdf(path, grid, shape, space, arrays, map(variables, blocks))
    print(one_line(f"{path}: {listed(one.name for one in arrays)} of {sides_of(shape)} ({', '.join(grid.axes)})"))


def _of_spread(array: OutputArray) -> dict[str, Any]:
    """Return the attributes that the spread of an array shares with it."""
    return {key: value for key, value in array.attributes.items() if key == "units"}
