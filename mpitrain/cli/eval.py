"""`mpitrain eval RUN`: the results of a trained network on held-out data, its own or others."""

import sys
from dataclasses import fields, replace
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from mpitrain.base.messages.spelling import as_flags
from mpitrain.cli.options import with_other_data
from mpitrain.data.catalogue import notes_of
from mpitrain.errors import UsageError
from mpitrain.training.command.config_file import configuration, model_configuration, options_of
from mpitrain.training.command.flags import DeviceName, FileFlags, MeshSides, PrecisionName, Whole
from mpitrain.training.description.options import DataOptions
from mpitrain.training.store.run_folder import RunFolder

DEFAULTS = FileFlags()


@as_flags()
def eval(
    run: Path | None = None,
    *,
    data: str | None = None,
    data_dir: Path | None = None,
    best: Annotated[bool, Parameter(negative="")] = False,
    eval_samples: Whole | None = None,
    device: DeviceName = "cpu",
    precision: PrecisionName = "fp32",
    mesh: MeshSides = None,
    options: Annotated[FileFlags, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Evaluate the newest checkpoint of a run, on all ranks: mpitrain run -n 8 eval RUN --data next_year.csv

    It prints loss and score, and the baseline. For classes: precision, recall and F1 of each, the confusion
    matrix, and for two the AUC. For numbers: the mean absolute error, R squared, and predictions against truth. For
    tags also the F1 of entities, and for transcription the word error rate (wer).

    Parameters
    ----------
    run
        Folder of a run. Default: the newest in runs/.
    data
        A file or folder, all of whose samples are scored; or a name, whose held-out samples are. They are read through
        the schema of the run. Of the run's own data, which are the default, only the held-out samples are scored.
    data_dir
        Folder or file, if the data are given by a name.
    best
        Use the weights of the run's best evaluation, not its last ones.
    eval_samples
        Score only this many samples; 0: all. Default: as the run did, and of other data all.
    device
        Where to compute, whichever device has trained the run. cuda (or gpu): the GPUs of the nodes.
    precision
        On CPUs, bf16 computes in bfloat16, and int16 computes large products on 16-bit integers. The run may have been
        trained in any precision.
    """
    from mpitrain.cli.runs import newest_run
    from mpitrain.engines.agreement import agreed
    from mpitrain.engines.init import init
    from mpitrain.inference.frozen_network import in_precision, placement_of
    from mpitrain.inference.trained import sides_of_run, weights_of
    from mpitrain.models.task import with_digits
    from mpitrain.nn.predict import check_precision
    from mpitrain.parallel.mesh import shown as shown_mesh
    from mpitrain.training.command.build import build
    from mpitrain.training.command.pretrained import with_model
    from mpitrain.training.command.reading import schema_of
    from mpitrain.training.command.unseen import unseen_samples
    from mpitrain.training.store.checkpoint import newest
    from mpitrain.training.trainer.devices import on_device

    check_precision(precision, on_host=device == "cpu", takes_bf16=True)
    run = run or newest_run()
    folder = RunFolder(run)
    stored = options_of(run)
    was_sharded = stored.get("shard") == "parameters" or "--shard parameters" in stored.get("chosen", "")
    trained_on = sides_of_run(model_configuration(run))
    own = configuration(
        {key: value for key, value in stored.items() if key in KEPT} | {"device": device, "precision": precision},
        folder.config,
    )
    config = with_other_data(own, data, data_dir, options)
    moved = own if data is None else replace(own, data=data, data_dir=None)
    as_own = with_other_data(moved, None, data_dir, options)
    with init() as hosts, on_device(hosts, device) as (world, own_device):
        found = newest(world, folder)
        if found is None:
            raise UsageError(f"{run}: no checkpoint there, expected a run that has saved itself", agreed=True)
        own, config = with_model(world, own, run), with_model(world, config, run)
        other_data = config.toml() != own.toml()
        schema = schema_of(world, own, run, found)
        if schema is None and other_data:
            print("the run's own data are gone: the given data are normalised by their own mean and deviation instead")
        as_own = config if data is None else with_model(world, as_own, run)
        config, samples = unseen_samples(world, run, found, schema, own, config, as_own)
        for note in notes_of(samples) if other_data and world.rank == 0 else ():
            print(note, file=sys.stderr)
        weights, step = agreed(world, lambda: weights_of(run, found, best))
        weights = in_precision(weights, precision)
        couples = schema is not None and schema.samples_in_row > 0  # then the score depends on the batch
        batch = found.origin.global_batch if couples else world.size
        sides, sharded = placement_of(world, weights.values(), own_device, mesh, trained_on)
        if learns := was_sharded and mesh is None and not own_device.on_host:  # GPUs shard only what could learn
            sides, sharded = {}, True
        config = replace(config, mesh=shown_mesh(sides) or None, shard="parameters" if sharded else None, non_iid=None)
        config = replace(
            config, global_batch=batch, optimiser="sgd", momentum=0.0, microbatches=1 if config.stages > 1 else None
        )
        if eval_samples is None and not other_data:
            eval_samples = stored.get("eval-samples")
        config = replace(config, eval_samples=eval_samples)
        trainer = build(world, config, samples, own_device, weights, learns)
        held_out, score = trainer.evaluate(), trainer.task.score
        details = held_out.details(trainer)
        if world.rank == 0:
            results = {"loss": with_digits(held_out.loss)}
            results.setdefault(score.label, score.shown(held_out.score))
            results |= {metric.name: with_digits(held_out.metrics[metric.name]) for metric in trainer.task.metrics}
            shown = ", ".join(f"{name} {value}" for name, value in results.items())
            print(f"{samples.name}, {trainer.held_out_count:,} held-out samples: {shown}  (step {step:,})")
            _show(details and details | {"class_weights": "class-weights" in stored})
        trainer.close()
    return 0


def _show(details: dict[str, Any] | None) -> None:
    """Print what the score is worth, and the tables of the classes or targets."""
    from mpitrain.base.messages.console import styled
    from mpitrain.base.messages.escaping import one_line
    from mpitrain.training.loop.display import print_listing, terminal
    from mpitrain.training.loop.results import beside_guessing, listings

    console = terminal("auto")
    for name, text in beside_guessing(details).items():
        console.print(styled(f"{name}: {one_line(text)}", "bold yellow" if name == "warning" else ""), soft_wrap=True)
    for listing in listings(details):
        print_listing(console, listing)


KEPT = frozenset((
    "model", "lora", "hidden", "channels", "size", "experts", "experts-per-token", "dropout", "batch-norm", "data",
    "data-dir", "lora-alpha", "lora-modules", "loss", "layers", "width", "heads",
    *(field.name.replace("_", "-") for field in fields(DataOptions)),
))  # fmt: skip
"""Options of the run that say what its network, its loss and its data are."""
