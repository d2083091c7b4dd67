"""`mpitrain predict RUN FILE`: what a trained network, or the trials of a sweep, say of new samples."""

import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
from cyclopts import Parameter

from mpitrain.base.files.output_checks import check_nothing_lost, check_outputs
from mpitrain.cli.inputs import files_in
from mpitrain.cli.launched import ranks_of_command
from mpitrain.cli.options import with_other_data
from mpitrain.data.catalogue import NAMES, notes_of
from mpitrain.data.samples.batch import Batch, without_spare_padding
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import counted
from mpitrain.device import Device
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.inference.frozen_network import FrozenNetwork, in_precision, placement_of
from mpitrain.inference.outputs.prediction_output import Answers, check_format, show
from mpitrain.inference.trained import SavedNetwork, saved_network, sides_of_run
from mpitrain.launch.environment import stdout_terminal
from mpitrain.models import Pretrained
from mpitrain.models.forecast import check_resolution, unrolled
from mpitrain.nn.predict import check_precision, pixels_in, samples_at_once
from mpitrain.ops.product_precision import enough_samples
from mpitrain.parallel.mesh import Mesh
from mpitrain.tools.sweeps.folder import SweepFolder
from mpitrain.training.command.flags import DeviceName, FileFlags, MeshSides, PrecisionName
from mpitrain.training.command.reading import samples_for, schema_of
from mpitrain.training.scoring.prediction import Member, predict_all
from mpitrain.training.trainer.assembly import warn_without_integers
from mpitrain.training.trainer.devices import on_device
from mpitrain.world import World

DEFAULTS = FileFlags()

AT_ONCE = 64
"""Samples; fewer if each has many predictions, of which then `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1 << 16


def predict(
    run: Annotated[Path | None, Parameter(negative="")] = None,
    file: Annotated[Path | None, Parameter(negative="")] = None,
    *,
    output: Annotated[Path | None, Parameter(name=["--output", "-o"], negative="")] = None,
    best: Annotated[bool, Parameter(negative="")] = False,
    device: DeviceName = "cpu",
    precision: PrecisionName = "fp32",
    mesh: MeshSides = None,
    options: Annotated[FileFlags, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Predict classes or numbers for new samples, on all ranks: mpitrain run -n 8 predict RUN FILE -o results.csv

    Without --output it prints a line for each sample: the name of its class, or the numbers in their own unit. For a
    folder of images, audio or texts, each line begins with the file and a tab. For ratings it is the probability that
    the user likes the item. With a target for each pixel or step, a line has them all, row by row.

    After a training on tags it prints each word with its tag; on pairs of texts, each text's vector; on preferences,
    log(model / reference) of both answers; on transcripts, the text of each sound.

    After a training with --lead it forecasts from each step of the inputs, --rollout times in a row.

    Parameters
    ----------
    run
        Folder of a run. Or that of a sweep: then its finished trials are an ensemble, whose mean and spread are given.
    file
        File, folder or pattern of samples, in any format that training takes. They need no classes or targets. If it
        is omitted, --inputs names it.
    output
        Write to this file instead. A .csv, .tsv, .xlsx, .parquet or .jsonl gets a table, with a row for each sample,
        pixel or step, and the probability of each predicted class; a .nc gets NetCDF, with the coordinates of the
        inputs; any other name a .npy array of the model's outputs: for classes, one number for each.
    best
        Use the weights of the run's best evaluation, not its last ones.
    device
        Where to compute, whichever device has trained the run. cuda (or gpu): the GPUs of the nodes.
    precision
        On CPUs, bf16 computes in bfloat16, and int16 computes large products on 16-bit integers. The run may have been
        trained in any precision.
    """
    check_precision(precision, on_host=device == "cpu", takes_bf16=True)
    run, file, options = _run_and_file(run, file, options)
    with ranks_of_command() as hosts, on_device(hosts, device) as (world, own_device):
        if output is not None:
            from_rank_0(world, lambda: check_outputs({"--output": output}, [file]))
        readings = _readings(world, _runs_in(world, run), best, file, options)
        answers, samples = Answers(readings[0].schema, ensemble=len(readings) > 1), readings[0].samples
        agreed(world, lambda: _check_ensemble(readings))
        if output is not None:
            trained_on = [one.saved.config.data for one in readings if one.saved.config]
            inputs = chain(trained_on, files_in(file, samples))
            from_rank_0(world, lambda: check_nothing_lost({"--output": output}, inputs))
            agreed(world, lambda: check_format(output, answers.schema))
        for note in notes_of(samples) if world.rank == 0 else ():
            print(note, file=sys.stderr)
        warn_without_integers(world, precision)
        weights = [array for one in readings for array in in_precision(one.saved.weights, precision).values()]
        sides, sharded = placement_of(world, weights, own_device, mesh, sides_of_run(readings[0].saved.config))
        ranks = Mesh(world, **sides)
        members = [_member(one, ranks, sharded, own_device, precision) for one in readings]

        def consume(blocks: Iterator[list[np.ndarray]]) -> None:
            show(answers, samples, map(answers.combined, blocks), output, file.is_dir())

        progress = "none" if output is None and stdout_terminal(os.environ) else "auto"
        predict_all(members, samples.test_count, _at_once(readings[0], own_device, precision), consume, progress)
        for member in members:
            member.network.close()
    return 0


class Reading(NamedTuple):
    """The `saved` network of a `run`, and the `samples` in a `file` as that run reads them."""

    run: Path
    saved: SavedNetwork
    file: Path
    schema: Schema
    samples: Any

    @property
    def task(self) -> Any:
        """The record of a pretrained model's task; None for other networks."""
        return self.saved.model._task if isinstance(self.saved.model, Pretrained) else None

    def batch(self, part: slice, may_trim: bool = False) -> Batch:
        """Return some of the samples; perhaps without the padding that they all have."""
        try:
            batch = Batch(*self.samples.test_batch(part))
        except UsageError as error:
            raise UsageError(str(error) if str(self.file) in str(error) else f"{self.file}: {error}") from None
        return without_spare_padding(batch) if may_trim and self.task and self.task.trims_padding else batch

    def in_own_unit(self, outputs: np.ndarray, part: slice) -> np.ndarray:
        """Return the network's outputs for some of the samples as predictions."""
        outputs = Scaling.of(None, self.schema).outputs(outputs)
        if self.schema.mask_channels:
            outputs = self.schema.masked(self.samples.test_inputs[part], outputs)
        return np.flip(outputs, self.samples.report.turned) if self.schema.per_position else outputs


def _run_and_file(run: Path | None, file: Path | None, options: FileFlags) -> tuple[Path, Path, FileFlags]:
    """Return the run, the file, and the other options. If no file stands by position, --inputs names it."""
    if run is not None and file is not None:
        return run, file, options
    words = [*map(Path, options.inputs or ()), *filter(None, [run])]  # in `--inputs FILE RUN` the option has both
    if len(words) != 2:
        raise UsageError("predict: expected a run and a file or folder of samples, as in predict RUN new.csv")
    return words[1], words[0], replace(options, inputs=None)


def _runs_in(world: World, path: Path) -> list[Path]:
    """Return the finished trials if the path is a sweep's folder, and else the path alone. Collective."""

    def finished() -> list[str]:
        if not os.path.exists((sweep := SweepFolder(path)).record):
            return [""]
        trials = sweep.read().trials
        found = [name for name in trials if sweep.ending(name) == "finished"]
        if len(found) < 2:
            raise UsageError(
                f"{path}: a sweep with {counted(len(found), 'finished trial')}, expected 2 or more for an ensemble; "
                f"continue it, or name the folder of one trial"
            )
        print(f"mean and spread of {len(found)} finished trials, of {len(trials)}", file=sys.stderr)
        return found

    return [path / name for name in from_rank_0(world, finished)]


def _readings(world: World, runs: Sequence[Path], best: bool, file: Path, options: FileFlags) -> list[Reading]:
    """Return the networks of some runs with their samples. Runs that read the file alike share these. Collective."""
    readings, read = list[Reading](), list[tuple[Schema, Any]]()
    for run in runs:
        saved = saved_network(world, run, best=best)
        assert saved.config is not None and saved.form is not None
        schema = schema_of(world, saved.config, run, saved.checkpoint) or Schema.of_form(saved.form)
        if saved.form.kind == "text" and not schema.task:
            raise UsageError(
                f"{run}: a run that continues text, expected one that predicts classes or numbers; use "
                f"`mpitrain generate`",
                agreed=True,
            )
        samples: Any = next((samples for other, samples in read if other == schema), None)
        if samples is None:
            config = with_other_data(saved.config, str(file.absolute() if str(file) in NAMES else file), None, options)
            read.append((schema, samples := samples_for(world, config, run, schema, "predict")))
        # A forecast gets the rollout that is asked for.
        readings.append(Reading(run, saved, file, schema if schema.forecast is None else samples.schema, samples))
    return readings


def _check_ensemble(readings: Sequence[Reading]) -> None:
    """Raise `UsageError` unless the outputs of these runs have a mean."""

    def predicted(one: Reading) -> Any:
        schema, samples = one.schema, one.samples
        sides = schema.per_position and samples.shape[:-1]
        forecast = schema.forecast and replace(schema.forecast, changes=())
        return schema.classes, schema.targets, forecast, sides, samples.test_count

    first = readings[0]
    for other in readings[1:]:
        if first.schema.task:
            raise UsageError(f"{first.run.parent}: {first.schema.task} have no mean, expected the folder of one trial")
        if predicted(other) != predicted(first):
            raise UsageError(
                f"{other.run}: it predicts other classes, targets or steps than {first.run.name}, expected the same "
                f"in an ensemble; name the folder of one trial"
            )


def _member(reading: Reading, mesh: Mesh, sharded: bool, device: Device, precision: str) -> Member:
    """Put the network of a reading on the mesh. Collective."""
    read = partial(reading.batch, may_trim=mesh.sides["data"] == mesh.world.size)  # other ranks expect one length
    model = unrolled(reading.saved.model, reading.schema.forecast)
    example = agreed(mesh.world, lambda: read(slice(0, 1)))
    agreed(mesh.world, lambda: check_resolution(reading.schema.forecast, precision))
    weights = in_precision(reading.saved.weights, precision)
    network = FrozenNetwork(model, weights, example.inputs, mesh, sharded, device, precision)
    return Member(network, read, reading.in_own_unit)


def _at_once(reading: Reading, device: Device, precision: str) -> int:
    """Return the samples of a block."""
    most = max(1, min(enough_samples(precision, AT_ONCE), PREDICTED_AT_ONCE // (reading.samples.predictions or 1)))
    fitting = samples_at_once(most, pixels_in(reading.batch(slice(0, 1)).inputs), device.on_host)
    return (reading.task and reading.task.predicted_at_once) or fitting
