"""`mpitrain eval RUN`: loss and score of a trained network on held-out data, its own or others."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from mpitrain.cli.options import configuration, options_of
from mpitrain.data import NAMES, Form, Samples
from mpitrain.errors import UsageError
from mpitrain.training.run_folder import RunFolder


def eval(
    run: Path,
    *,
    data: Annotated[str | None, Parameter(choices=NAMES)] = None,
    data_dir: Path | None = None,
) -> int:
    """Evaluate the newest checkpoint of a run, on all ranks: mpitrain run -n 8 eval RUN

    Parameters
    ----------
    run
        Folder of a run.
    data
        Other data than those of the run, of the same shape. They are normalised like those of the training.
    data_dir
        Folder or file of the data.
    """
    import numpy as np

    from mpitrain.data.labelled import Labelled
    from mpitrain.data.normalise import Statistics
    from mpitrain.engines.agreement import agreed
    from mpitrain.engines.init import init
    from mpitrain.training.build import build
    from mpitrain.training.checkpoint import Weights, newest

    folder = RunFolder(run)
    options = options_of(run)
    kept = {key: value for key, value in options.items() if key in KEPT and not (data and key == "data-dir")}
    given = {"data": data, "data-dir": data_dir}
    config = configuration(kept | {key: value for key, value in given.items() if value is not None}, folder.config)
    with init() as world:
        found = newest(world, folder)
        if found is None:
            raise UsageError(f"{run}: no checkpoint there, expected a run that has saved itself", agreed=True)
        samples = agreed(world, config.load)
        form = found.origin.samples or agreed(world, lambda: _own_form(run, options, samples))
        if samples.shape != form.shape:
            raise UsageError(
                f"--data {samples.name}: {samples.shape}, expected {form.shape} as in the run", agreed=True
            )
        if isinstance(samples, Labelled):
            samples = samples.normalised_by(Statistics(np.array(form.mean), np.array(form.deviation)))
        trainer = build(world, replace(config, global_batch=world.size), samples, initial=Weights(found))
        held_out, score = trainer.evaluate(), trainer.task.score
        if world.rank == 0:
            print(
                f"{samples.name}, {samples.test_count:,} held-out samples: loss {held_out.loss:.4f}, {score.label} "
                f"{score.shown(held_out.score)}  (step {found.origin.step:,})"
            )
        trainer.close()
    return 0


def _own_form(run: Path, options: dict[str, Any], given: Samples) -> Form:
    """Return the form of the data of a run whose checkpoint lacks it; that of the `given` data if they are gone."""
    try:
        return Form.of(configuration(options, RunFolder(run).config).load())
    except UsageError as error:
        print(f"{error}: the given data are normalised by their own mean and deviation instead")
        return Form.of(given)


KEPT = frozenset((
    "model", "hidden", "channels", "size", "sequence", "dropout", "batch-norm", "data", "data-dir",
))  # fmt: skip
"""Options of the run that say what its network is."""
