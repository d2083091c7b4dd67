"""`mpitrain predict RUN INPUTS`: what a trained network says of new samples."""

import io
import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count, groupby, product
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter

from mpitrain.cli import netcdf_output
from mpitrain.cli.options import with_other_data
from mpitrain.cli.table_output import WRITERS, OutputTable, write_table
from mpitrain.data.catalogue import NAMES, notes_of
from mpitrain.data.loading.folders import STORES, ending, stores_in
from mpitrain.data.samples.protocols import sides_of
from mpitrain.data.samples.report import Grid, Keys, Predictions, likeliest
from mpitrain.data.samples.schema import Schema
from mpitrain.data.tasks import function_named
from mpitrain.data.wording import counted, listed
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.escaping import one_line
from mpitrain.files import check_writable, write_asked
from mpitrain.training.command.flags import DeviceName, FileFlags, PrecisionName

DEFAULTS = FileFlags()
AXES = ((), ("step",), ("row", "column"), ("layer", "row", "column"))
"""The names of the axes of a sample's predictions, by their number."""


def predict(
    run: Path,
    inputs: Path,
    *,
    output: Annotated[Path | None, Parameter(name=["--output", "-o"], negative="")] = None,
    best: Annotated[bool, Parameter(negative="")] = False,
    device: DeviceName = "cpu",
    precision: PrecisionName = "fp32",
    options: Annotated[FileFlags, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Print a line for each sample: the name of its class, or the predicted numbers in their own unit.

    For a folder of images, sounds or texts, each line begins with the file and a tab. For ratings it is the probability
    that the user likes the item. With a target for each pixel or step, a line has them all, row by row.

    After a training on tags it prints each word with its tag; on pairs of texts, each text's vector; on preferences,
    log(model / reference) of both answers; on transcripts, the text of each sound.

    After a training with --lead it forecasts from each step of the inputs, --rollout times in a row.

    Parameters
    ----------
    run
        Folder of a run.
    inputs
        File, folder or pattern of samples, in any format that training takes. They need no classes or targets.
    output
        Write to this file instead. A .csv, .tsv, .xlsx, .parquet or .jsonl gets a table, with a row for each sample,
        pixel or step, and the probability of each predicted class; a .nc gets NetCDF, with the coordinates of the
        inputs; any other name a .npy array of the network's outputs: for classes, one number for each.
    best
        Use the weights of the run's best evaluation, not its last ones.
    device
        Where to compute, in float32, whichever device has trained the run. cuda (or gpu): on a GPU.
    precision
        int16 computes large products on 16-bit integers, on CPUs. The run may have been trained in any precision.
    """
    from mpitrain.nn.predict import check_precision
    from mpitrain.training.command.reading import samples_for, schema_of
    from mpitrain.training.command.trained import trained

    check_precision(precision, on_host=device == "cpu")
    if output is not None:
        check_writable("--output", output)
        sources = [inputs, *(stores_in(inputs) if ending(output) in STORES else ())]
        if output.exists() and any(one.exists() and output.samefile(one) for one in sources):
            raise UsageError(f"--output {output}: expected another file than the inputs, which would be lost")
    network, world = trained(run, best, device=device), SoloWorld()
    schema = schema_of(world, network.config, run, network.checkpoint) or Schema.of_form(network.form)
    if network.form.kind == "text" and not schema.task:
        raise UsageError(
            f"{run}: a run that continues text, expected one that predicts classes or numbers; use `mpitrain generate`"
        )
    config = with_other_data(
        network.config, str(inputs.absolute()) if str(inputs) in NAMES else str(inputs), None, options
    )
    samples: Any = samples_for(world, config, run, schema, "predict")
    for note in notes_of(samples):
        print(note, file=sys.stderr)
    if schema.forecast is not None:
        schema = samples.schema  # with the rollout that is asked for
    blocks = (_in_own_unit(schema, outputs) for outputs in _outputs(network, samples, inputs, precision))
    blocks = blocks if schema.forecast is None else samples.masked(blocks)
    keys = samples.report.keys
    if schema._task and schema._task.predictions:
        found = function_named(schema._task.predictions)(schema, samples, chain.from_iterable(blocks))
        _show_sequences(schema, keys, found, output)
        return 0
    positions = samples.shape[:-1] if schema.per_position else ()
    rollout = () if schema.forecast is None or schema.forecast.rollout == 1 else (schema.forecast.rollout,)
    if output is None and positions:
        for sample in chain.from_iterable(blocks):
            answers = _answers(schema, sample)
            print(" ".join(one_line(answer[0]) if schema.classes else " ".join(answer) for answer in answers))
    elif output is None:
        named = keys is not None and keys.names == ("file",) and inputs.is_dir()
        for key, answer in _rows(schema, keys if named else None, blocks):
            shown = one_line(answer[0]) if schema.classes else " ".join(answer)
            print(f"{one_line(key[0])}\t{shown}" if named else shown)
    elif output.suffix.lower() in WRITERS:
        table = _table(schema, keys, blocks, samples.test_count, positions, rollout)
        write_table(output, table)
        print(f"{output}: {counted(table.row_count, 'row')}")
    elif output.suffix.lower() in netcdf_output.ENDINGS:
        _write_netcdf(output, schema, samples, blocks, (samples.test_count, *rollout, *positions))
    else:
        write_asked("--output", output, _npy(samples.test_count, blocks))
    return 0


def _show_sequences(schema: Schema, keys: Keys, found: Predictions, output: Path | None) -> None:
    """Print predictions that have no one shape, such as the tag of each word; or write them as a table."""
    if output is not None and output.suffix.lower() not in WRITERS:
        raise UsageError(f"--output {output}: expected a table for {schema.task}: {', '.join(WRITERS)}")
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


def _outputs(network: Any, samples: Any, path: Path, precision: str) -> Iterator[np.ndarray]:
    try:
        yield from network.outputs(samples, precision)
    except UsageError as error:
        raise UsageError(str(error) if str(path) in str(error) else f"{path}: {error}") from None


def _in_own_unit(schema: Schema, outputs: np.ndarray) -> np.ndarray:
    scaled = any(schema.target_mean) or any(deviation != 1 for deviation in schema.target_deviation)
    return outputs * np.array(schema.target_deviation) + np.array(schema.target_mean) if scaled else outputs


def _keys_of_positions(samples: int, sides: tuple[int, ...], rollout: tuple[int, ...]) -> Keys:
    """Return keys that number the samples, their steps or pixels, and the predictions of a `rollout`, from 1."""
    names = ("sample", *AXES[len(sides)], *["lead"] * len(rollout))
    return Keys(names, lambda: product(*(range(1, side + 1) for side in (samples, *sides, *rollout))))


def _answers(schema: Schema, outputs: np.ndarray) -> list[list[str]]:
    """Return for each prediction its class and the probability of that, or its numbers, as text."""
    if schema.kind == "table":
        return [[f"{0.5 + 0.5 * np.tanh(logit / 2):.4f}"] for logit in outputs.tolist()]
    outputs = outputs.reshape(-1, outputs.shape[-1])
    if not schema.classes:
        digits = 6 if outputs.dtype == np.float32 else 9
        return [[f"{number:.{digits}g}" for number in row] for row in outputs.tolist()]
    return likeliest(schema.classes, outputs)


def _rows(schema: Schema, keys: Keys | None, blocks: Iterable[np.ndarray]) -> Iterator[tuple[Sequence[Any], list[str]]]:
    """Yield for each sample what names it, by default its number from 1, and the answer."""
    answers = (answer for outputs in blocks for answer in _answers(schema, outputs))
    return zip(keys.rows() if keys else ([number] for number in count(1)), answers, strict=keys is not None)


def _table(
    schema: Schema,
    keys: Keys | None,
    blocks: Iterable[np.ndarray],
    samples: int,
    positions: tuple[int, ...],
    rollout: tuple[int, ...] = (),
) -> OutputTable:
    """Return the table of predictions: a row for each sample, or for each of its `positions`, that begins with keys."""
    key_type = str if keys and not positions else int
    if positions:
        keys, blocks = _keys_of_positions(samples, positions, rollout), chain.from_iterable(blocks)
    names = _names(schema)
    if schema.task and not names:
        first = next(rest := iter(blocks))
        names, blocks = [f"value_{number}" for number in range(1, first.shape[1] + 1)], chain([first], rest)
    types: list[type] = [str, float] if schema.classes and schema.kind != "table" else [float] * len(names)
    key_names = [name or "index" for name in (keys.names if keys else ["row"])]
    rows = ([*key, *answer] for key, answer in _rows(schema, keys, blocks))
    return OutputTable(
        [*key_names, *names], [key_type] * len(key_names) + types, rows, samples * math.prod(positions + rollout)
    )


def _names(schema: Schema) -> list[str]:
    """Return the names of the answers for one prediction; none if only the outputs tell how many there are."""
    names = list(schema.targets)
    if schema.kind == "table":
        return ["probability_liked"]
    if schema.classes:
        return [names[0] if schema.columns else "class", "probability"]
    if len(names) == len(schema.target_mean) or schema.task:
        return names
    return [f"{names[0] if names else 'value'}_{number}" for number in range(1, len(schema.target_mean) + 1)]


def _write_netcdf(
    path: Path, schema: Schema, samples: Any, blocks: Iterable[np.ndarray], shape: tuple[int, ...]
) -> None:
    """Write a variable of this `shape` for each target; for classes, the likeliest one and its probability."""
    if schema.task or schema.kind == "table":
        raise UsageError(f"--output {path}: expected a table or .npy for this run, since NetCDF is for fields")
    forecast, grid = schema.forecast, samples.report.grid() if samples.report.grid else Grid(())
    attributes: list[dict[str, Any]] = [{} for _ in _names(schema)]
    if forecast is not None:
        attributes = [{"units": one.unit} if one.unit else {} for one in forecast.targets]
    elif schema.classes:
        meanings = " ".join("_".join(name.split()) for name in schema.classes)
        attributes[0] = {"flag_values": np.arange(len(schema.classes), dtype=np.int32), "flag_meanings": meanings}

    def answers(outputs: np.ndarray) -> list[np.ndarray]:
        if schema.classes:
            probability = 1 / np.exp(outputs - outputs.max(axis=-1, keepdims=True)).sum(axis=-1)
            return [outputs.argmax(axis=-1).astype(np.int32), probability]
        outputs = np.moveaxis(outputs, -2, 1) if forecast is not None and forecast.rollout > 1 else outputs
        return list(np.moveaxis(outputs, -1, 0).astype(np.float32))

    grid = grid if grid.axes else Grid(("sample", *AXES[len(shape) - 1]))
    variables = list(zip(_names(schema), attributes, strict=True))
    netcdf_output.write_netcdf(path, grid, shape, variables, map(answers, blocks))
    print(one_line(f"{path}: {listed(_names(schema))} of {sides_of(shape)} ({', '.join(grid.axes)})"))


def _npy(samples: int, blocks: Iterable[np.ndarray]) -> Iterator[bytes]:
    for number, outputs in enumerate(blocks):
        if number == 0:
            header = io.BytesIO()
            about = {"descr": outputs.dtype.str, "fortran_order": False, "shape": (samples, *outputs.shape[1:])}
            np.lib.format.write_array_header_1_0(header, about)
            yield header.getvalue()
        yield outputs.tobytes()
