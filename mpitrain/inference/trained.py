"""A trained network, ready to be used: built from a run's folder alone, without the data that it has learnt from.

Only a checkpoint of format 1 needs the data, for their shape and their normalisation.
"""

from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, overload

import numpy as np

from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import Schema
from mpitrain.device import Device, find
from mpitrain.engines.agreement import agreed, path_of_rank_0
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.inference.frozen_network import check_finite
from mpitrain.inference.prediction import Predictor
from mpitrain.inference.same_function import Comparison
from mpitrain.models.forecast import unrolled
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Layer
from mpitrain.nn.layout import ON_DEVICES, Layout, adapt_network, load_weights
from mpitrain.nn.marks import take_marks
from mpitrain.nn.notes import annotate
from mpitrain.nn.predict import check_precision, predict
from mpitrain.nn.state_in_weights import attribute_names, take_attributes
from mpitrain.parallel.planning.job import Arrangement
from mpitrain.training.command.config import Config
from mpitrain.training.command.config_file import model_configuration
from mpitrain.training.command.pretrained import with_model_of
from mpitrain.training.description.changes import StoredRun, learners_of
from mpitrain.training.store.checkpoint import (
    Checkpoint,
    Weights,
    below,
    newest_in,
    open_weights,
    read_schema,
    run_notes,
    stored_split,
)
from mpitrain.training.store.run_folder import RunFolder, about_best
from mpitrain.training.store.torch_state import refuse_torch
from mpitrain.training.trainer.assembly import warn_without_integers
from mpitrain.training.upgrade.tables import other_sizes
from mpitrain.training.upgrade.weights import with_marks
from mpitrain.training.weights.initial import schema_of_run
from mpitrain.world import World

HOST = find("cpu")


@overload
def load(
    path: str | Path,
    model: Layer | None = None,
    *,
    best: bool = False,
    name: str | None = None,
    precision: str = "fp32",
) -> Layer: ...
@overload
def load(path: str | Path, model: Layer | None = None, *, world: World, **options: Any) -> Predictor: ...
def load(  # type: ignore[misc]
    path: str | Path,
    model: Layer | None = None,
    *,
    best: bool = False,
    name: str | None = None,
    precision: str = "fp32",
    world: World | None = None,
    mesh: str | None = None,
) -> Layer | Predictor:
    """Load the weights of a run into a model, for `predict`. It needs no MPI, whatever the mesh was.

    Args:
        path: The folder of a run, finished or not; or one of its checkpoints, such as RUN/checkpoints/24.
        model: The model, built as it was for the training. Omit it for a run of the command line.
        best: Take the weights of the best evaluation, which `KeepBest` has kept, instead of the last ones.
        name: Which model to load, if a `StepTrainer` has trained several.
        precision: With "int16", `predict` computes large products on 16-bit integers, however the run was trained.
        world: Ranks that load the model together, and share the samples of each `predict`.
        mesh: How those also share the model, such as "tensor=2" or "space=4".

    Returns:
        The model. Its `predict` scales inputs and outputs as the training did. A `Trainer` of it, or of a
        model with some of its layers, starts from these weights. With a `world`, a `Predictor`.

    Raises:
        UsageError: The folder has no such weights, or the model computes something else with them than the run's did.
    """
    check_precision(precision, on_host=True)
    if world is None and mesh is not None:
        raise UsageError(f"mesh={mesh!r}: expected world= with it, the ranks that share the model")
    ranks = world or SoloWorld()
    warn_without_integers(ranks, precision)
    read = partial(saved_network, ranks, path_of_rank_0(ranks, path), model, name=name, tries=True)
    saved = read(best=best)
    if (comparison := saved.comparison) is not None and comparison.needs_trial:
        last = read(best=False) if best else saved  # a run stores the outputs of its last weights
        comparison.judge(ranks, partial(last.outputs, world, mesh))
        saved = read(best=True) if best else saved
    if world is not None:
        return Predictor(world, saved.model, saved.weights, Scaling.of(saved.form, saved.schema), mesh, precision)
    model, schema, split = saved.bound(), saved.schema, stored_split(saved.checkpoint)
    for _, layer in descendants(model):
        annotate(layer, schema=schema, split=split)
    annotate(model, scaling=Scaling.of(saved.form, schema), precision=precision)
    return model


class SavedNetwork(NamedTuple):
    """The network of a run, and lazy `weights` that fit it.

    Only a run of the command line has a `config`, and only that of a program a `comparison` that is yet to be tried.
    """

    model: Layer
    weights: Mapping[str, Any]
    checkpoint: Checkpoint
    form: Form | None
    config: Config | None
    comparison: Comparison | None

    @property
    def schema(self) -> Schema:
        """What is known of the run's data."""
        return schema_of_run(self.checkpoint, self.form)

    def bound(self, device: Device = HOST) -> Layer:
        """Return the network with all its weights in float32, in this process. Raise if some are not finite."""
        model, arrays = self.model, self.weights
        for array in arrays.values():
            check_finite(array)
        if device.on_host:
            load_weights(model, arrays)
            return model
        layout = Layout.of(model).starting(arrays).aligned(ON_DEVICES)
        values = device.xp.empty(layout.count, np.float32)
        layout.initialise(values, 0)
        layout.bind(model, values, values)  # no backward runs, so gradients need no memory of their own
        return model

    def outputs(self, world: World | None, mesh: str | None, inputs: Any, mask: np.ndarray | None) -> Any:
        """Return the outputs for some normalised inputs: in this process, or on a `mesh` of the ranks of a `world`."""
        model = unrolled(self.model, self.schema.forecast)
        if world is None:
            annotate(self.bound(), scaling=None, precision="fp32")
            return predict(model, inputs, mask, None)
        with closing(Predictor(world, model, self.weights, Scaling(), mesh, "fp32")) as predictor:
            return predictor.predict(inputs, mask)


def saved_network(
    world: World,
    run: Path,
    model: Layer | None = None,
    best: bool = False,
    name: str | None = None,
    tries: bool = False,
) -> SavedNetwork:
    """Return the network of a run. The arguments are those of `load`. Collective.

    A model with other layers than the run's is refused, unless the caller `tries` whether it computes the same.
    """

    def options() -> Config | None:
        if run.is_file():
            raise UsageError(
                f"{run}: a file, expected the folder of a run; for a file of weights, use "
                f"nn.load_weights(model, safetensors.numpy.load_file({str(run)!r}))"
            )
        if world.rank == 0:
            refuse_torch(run)
        is_of_program = not RunFolder(run).config.exists() and (model is not None or RunFolder(run).saved_steps)
        if is_of_program and model is None:
            raise UsageError(
                f"{run}: a run of a model of your own, expected that model: load(folder, model) in Python, or "
                "generate(folder, prompts, model=model)"
            )
        return None if is_of_program else with_model_of(model_configuration(run), run)

    config, checkpoint = agreed(world, options), newest_in(run, world)
    saved = agreed(world, lambda: _with_weights(run, checkpoint, config, model, best, name))
    if saved.comparison is not None and not (tries and saved.comparison.needs_trial):
        agreed(world, saved.comparison.refuse_other_layers)
    return saved


def _with_weights(
    run: Path, checkpoint: Checkpoint, config: Config | None, model: Layer | None, best: bool, name: str | None
) -> SavedNetwork:
    form, schema = checkpoint.origin.samples, read_schema(checkpoint)
    name = _network_named(name, {} if config else checkpoint.origin.description, run)
    weights = weights_of(run, checkpoint, best)[0]
    weights = dict(below(name, weights) if name else weights)
    if config is not None:
        form = form or Form.of(config.load(edition=1))
        model = model or config.build_network(form, schema)
    assert model is not None
    if (
        config is None
        and schema is not None
        and other_sizes(model, {key: np.shape(weights[key]) for key in weights}, schema)
    ):
        raise UsageError(
            f"{run}: its table was read with other inputs or classes than the model has, expected the run's; build the "
            f"model for data.load(..., edition={schema.edition}), which reads the table by the run's rules"
        )
    adapt_network(model, weights)
    Layout.of(model).check(weights, str(run if config is None else checkpoint.path))
    take_marks(model, weights)
    take_attributes(model, weights)
    for key in attribute_names(weights):
        del weights[key]
    comparison = Comparison(model, name, checkpoint, run, best) if config is None else None
    if not name:
        annotate(model, input_shapes=run_notes(checkpoint.state.find("run")).get("inputs", ()))
    return SavedNetwork(model, weights, checkpoint, form, config, comparison)


def _network_named(name: str | None, stored: StoredRun, run: Path) -> str:
    """Return the name of the network to load; "" if the run has no step of its own. Raise if it has no such network."""
    names = [own for own in learners_of(stored) if own]
    if name is None and len(names) < 2:
        return "".join(names)
    if name not in names:
        expected = f"name= with one of {', '.join(names)}" if names else "no name: the run has one model"
        raise UsageError(f"{run}: name={name!r}, expected {expected}")
    return str(name)


def weights_of(run: Path, checkpoint: Checkpoint, best: bool) -> tuple[Mapping[str, np.ndarray], int]:
    """Return the weights of a run's checkpoint, or its `best` ones, and their step. The arrays may be lazy."""
    if not best:
        return Weights(checkpoint).lazy(), checkpoint.origin.step
    file = RunFolder(run).best
    if RunFolder(run).step is not None:
        raise UsageError(f"{run}: one checkpoint, expected the folder of its run for the best weights; or omit best")
    if not file.exists():
        raise UsageError(f"{run}: no {file.name} there, expected a run that keeps its best weights; use the last ones")
    weights = open_weights(file)
    if not (about := about_best(file)):
        raise UsageError(f"{file}: it does not say of which step it is, expected the best weights that a run has kept")
    return with_marks(weights, Weights(checkpoint).marks), about["step"]


def saved_run(run: Path) -> tuple[Config, Checkpoint]:
    """Return the options of a run of the command line, and its newest checkpoint."""
    config, checkpoint = model_configuration(run), newest_in(run)
    return with_model_of(config, run), checkpoint


def sides_of_run(config: Config | None) -> Mapping[str, int]:
    """Return the dimensions of the mesh on which a run of the command line was trained."""
    if config is None or config.chosen is None:
        return {} if config is None else config.sides
    return Arrangement.of(config.chosen).sides._asdict()
