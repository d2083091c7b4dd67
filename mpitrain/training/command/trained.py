"""A trained network, ready to be used: built from a run's folder alone, without the data that it has learnt from.

Only a checkpoint of format 1 needs the data, for their shape and their normalisation.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from mpitrain.compat.run_texts import is_network_of
from mpitrain.compat.tables import resize
from mpitrain.data.samples.batch import Batch, without_spare_padding
from mpitrain.data.samples.protocols import DescribedSamples, Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.samples.schema import schema_in
from mpitrain.device import Device, find
from mpitrain.errors import UsageError
from mpitrain.log import logger
from mpitrain.models import Pretrained
from mpitrain.models.forecast import unrolled
from mpitrain.nn.container import descendants
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layout import ON_DEVICES, Layout, adapt_network, load_weights
from mpitrain.nn.notes import annotate
from mpitrain.nn.predict import check_precision, pixels_in, samples_at_once, widened_copy
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import Products, enough_samples, lack_of_integers, warn_of_lack
from mpitrain.training.command.config import Config
from mpitrain.training.command.config_file import configuration, options_of
from mpitrain.training.command.published import with_model_of
from mpitrain.training.description.changes import StoredRun, learners_of, network_changes, stored_network
from mpitrain.training.description.network import describe_network
from mpitrain.training.store.checkpoint import Checkpoint, Weights, below, newest_in, open_weights, read_schema
from mpitrain.training.store.run_folder import RunFolder, about_best
from mpitrain.training.trainer.initial import schema_of_run
from mpitrain.training.trainer.replica import placed

AT_ONCE = 64
"""Samples; fewer if each has many predictions, of which then `PREDICTED_AT_ONCE`."""

PREDICTED_AT_ONCE = 1 << 16

HOST = find("cpu")


def load(
    path: str | Path,
    model: Layer | None = None,
    *,
    best: bool = False,
    name: str | None = None,
    precision: str = "fp32",
) -> Layer:
    """Load the weights of a run into a network, for `predict`. It needs no MPI, whatever the mesh was.

    Args:
        path: The folder of a run, finished or not.
        model: The network, built as it was for the training. Omit it for a run of the command line.
        best: Take the weights of the best evaluation, which `KeepBest` has kept, instead of the last ones.
        name: Which network to load, if a `StepTrainer` has trained several.
        precision: With "int16", `predict` computes large products on 16-bit integers, however the run was trained.

    Returns:
        The network. Its `predict` scales inputs and outputs as the training did. A `Trainer` of it, or of a
        network with some of its layers, starts from these weights.

    Raises:
        UsageError: The folder has no such weights, or they belong to another network.
    """
    path = Path(path)
    check_precision(precision, on_host=True)
    warn_of_lack(lack_of_integers() if precision == "int16" else "")
    if path.is_file():
        raise UsageError(f"{path}: a file, expected the folder of a run; for a file of weights, use nn.load_weights")
    if model is None or RunFolder(path).config.exists():
        if not RunFolder(path).config.exists():
            newest_in(path)  # says so if there is no run
            raise UsageError(f"{path}: a run of a network of your own, expected that network: load(folder, model)")
        _network_named(name, {}, path)
        found = trained(path, best, model)
        model, checkpoint = found.model, found.checkpoint
        form: Form | None = found.form
    else:
        checkpoint = newest_in(path)
        form = checkpoint.origin.samples
        name = _network_named(name, checkpoint.origin.description, path)
        weights = weights_of(path, checkpoint, best)[0]
        weights = below(name, weights) if name else weights
        read = read_schema(checkpoint)
        if read is not None and resize(model, {key: np.shape(array) for key, array in weights.items()}, read):
            logger.warning(
                "%s: the network gets the run's numbers of inputs and classes in the place of its own; an earlier "
                "release may have read the table otherwise, and load(..., edition=%d) reads it by the run's rules",
                path,
                read.edition,
            )
        _bind(model, weights, path)
        _warn_of_other_layers(model, name, checkpoint, path)
    schema = schema_of_run(checkpoint, form)
    for _, layer in descendants(model):
        annotate(layer, schema=schema)
    annotate(model, scaling=Scaling.of(form, schema), precision=precision)
    return model


def _network_named(name: str | None, stored: StoredRun, run: Path) -> str:
    """Return the name of the network to load; "" if the run has no step of its own. Raise if it has no such network."""
    names = [own for own in learners_of(stored) if own]
    if name is None and len(names) < 2:
        return "".join(names)
    if name not in names:
        expected = f"name= with one of {', '.join(names)}" if names else "no name: the run has one network"
        raise UsageError(f"{run}: name={name!r}, expected {expected}")
    return str(name)


def _warn_of_other_layers(model: Layer, name: str, checkpoint: Checkpoint, run: Path) -> None:
    """Say so if the network, whose weights fit, differs from the one that the run has trained."""
    stored, how = checkpoint.origin.description, None
    if "text" in stored and not is_network_of(stored["text"], model):
        how = ""
    if (learner := learners_of(stored).get(name)) is not None:
        found = network_changes(learner["network"], stored_network(describe_network(model)))
        how = next((f": it was saved with {was}, found {now}" for was, now, _ in found), None)
    if how is not None:
        logger.warning(
            "%s: the weights fit, but the network's layers or their settings differ from the run's%s", run, how
        )


def weights_of(run: Path, checkpoint: Checkpoint, best: bool) -> tuple[Mapping[str, np.ndarray], int]:
    """Return the weights of a run's checkpoint, or its `best` ones, and their step. The arrays may be lazy."""
    if not best:
        return Weights(checkpoint).lazy(), checkpoint.origin.step
    file = RunFolder(run).best
    if not file.exists():
        raise UsageError(f"{run}: no {file.name} there, expected a run that keeps its best weights; use the last ones")
    weights = open_weights(file)
    if not (about := about_best(file)):
        raise UsageError(f"{file}: it does not say of which step it is, expected the best weights that a run has kept")
    return weights, about["step"]


def _bind(model: Layer, weights: Mapping[str, np.ndarray], where: Path, device: Device = HOST) -> None:
    """Let the network compute with these weights. Raise `UsageError` if they are another's, or not finite."""
    arrays = dict(weights)
    adapt_network(model, arrays)
    Layout.of(model).check(arrays, str(where))
    if not all(np.isfinite(array).all() for array in arrays.values()):
        raise UsageError(f"{where}: some weights are infinite or NaN, expected finite ones: train again")
    if device.on_host:
        load_weights(model, arrays)
        return
    layout = Layout.of(model).starting(arrays).aligned(ON_DEVICES)
    values = device.xp.empty(layout.count, np.float32)
    layout.initialise(values, 0)
    layout.bind(model, values, values)  # no backward runs, so gradients need no memory of their own


def trained(run: Path, best: bool = False, model: Layer | None = None, device: str = "cpu") -> "Trained":
    """Return the network of a run of the command line, with its last or its `best` weights, on a `device`."""
    found = find("cuda" if device == "gpu" else device)
    config, checkpoint = saved_run(run)
    return Trained(config, checkpoint, weights_of(run, checkpoint, best)[0], model, found)


def saved_run(run: Path) -> tuple[Config, Checkpoint]:
    """Return the options of a run of the command line, and its newest checkpoint."""
    config, checkpoint = configuration(options_of(run), RunFolder(run).config), newest_in(run)
    return with_model_of(config, run), checkpoint


class Trained:
    """A network with the `weights` of a run. Unless a `model` is given, it is built from the run's configuration."""

    def __init__(
        self,
        config: Config,
        checkpoint: Checkpoint,
        weights: Mapping[str, np.ndarray],
        model: Layer | None = None,
        device: Device = HOST,
    ):
        self.device = device
        self.config, self.checkpoint, self.weights = config, checkpoint, weights
        self.form = checkpoint.origin.samples or Form.of(config.load(edition=1))
        self.model = model or config.build_network(self.form, read_schema(checkpoint))
        _bind(self.model, weights, checkpoint.path, device)

    def outputs(self, samples: DescribedSamples, precision: str = "fp32") -> Iterator[np.ndarray]:
        """Yield the network's outputs for the held-out samples, some at a time; of a forecast, its whole rollout."""
        schema, products = schema_in(samples), Products(precision)
        warn_of_lack(lack_of_integers() if precision == "int16" else "")
        network = unrolled(self.model, None if schema is None else schema.forecast)
        at_once = max(1, min(enough_samples(precision, AT_ONCE), PREDICTED_AT_ONCE // (samples.predictions or 1)))
        if samples.test_count:
            at_once = samples_at_once(at_once, pixels_in(samples.test_batch(slice(0, 1))[0]), self.device.on_host)
        task = self.model._task if isinstance(self.model, Pretrained) else None
        at_once = (task and task.predicted_at_once) or at_once
        for start in range(0, samples.test_count, at_once):
            batch = Batch(*samples.test_batch(slice(start, start + at_once)))
            batch = without_spare_padding(batch) if task and task.trims_padding else batch
            inputs, mask = batch.inputs, batch.mask
            if not self.device.on_host:
                inputs = placed(self.device, inputs, np.dtype(np.float32))
                mask = None if mask is None else self.device.array(np.ascontiguousarray(mask))
            call = Call(False, samples=start + np.arange(len(batch.targets)), forgetting=True, mask=mask)
            with products:
                outputs = widened_copy(network.forward(inputs, call)[0])
            raise_bad_index()
            yield outputs
