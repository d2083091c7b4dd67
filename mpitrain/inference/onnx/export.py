"""Record the whole function of a network, from raw inputs to results in their own units; run it; and write it."""

import json
import os
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain import __version__
from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs, mapped_files
from mpitrain.base.graph import Graph
from mpitrain.base.messages.sizes import format_size
from mpitrain.data.loading.extras import library
from mpitrain.data.samples.forecast import Forecast
from mpitrain.data.samples.normalise import HUGE, Statistics
from mpitrain.data.samples.protocols import Form
from mpitrain.data.samples.scaling import Scaling
from mpitrain.errors import UsageError
from mpitrain.inference.onnx import functions as functions  # which fills the table
from mpitrain.inference.onnx.array import Recorded, value_of
from mpitrain.inference.onnx.graph import RECORDED_SIZES, TYPE_NUMBERS, TYPES, Node, OnnxGraph, model_of
from mpitrain.inference.onnx.layers import through
from mpitrain.models import Pretrained
from mpitrain.models.forecast import unrolled
from mpitrain.nn.container import descendants, joined, leaves
from mpitrain.nn.layer import Layer
from mpitrain.nn.notes import annotate, notes_on
from mpitrain.nn.predict import checked_inputs, pixels_in, prepared_rows, samples_at_once, some_parameter
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.training.store.export_metadata import metadata_of

CHECKED_SIZES = (1, 5, 67)
"""The batch sizes with which an export is checked. The last is left out for large samples."""

EXAMPLES = 6
TOLERANCE = 1e-4
"""The largest difference from `predict`, as a share of the largest output before it gets its unit."""

INSIDE = ("mean", "deviation", "target_mean", "target_deviation")
"""The metadata of weights that an ONNX file omits, since it normalises by itself."""

PRETRAINED = (
    "a pretrained model, expected a built-in one or your own for ONNX; export it with --layout transformers or "
    "save_pretrained, and convert that folder with Hugging Face's Optimum"
)


class WrongFile(UsageError):
    """Refuses a file that has failed its check."""

    def __init__(self, why: str):
        super().__init__(
            f"no ONNX file is written: {' '.join(why.split())}, expected the same results to {TOLERANCE:g}; does the "
            f"model keep a state between calls, or compute with the size of its batch?"
        )


class Exported(NamedTuple):
    """What `export_onnx` has written. As text, it is a line that says so.

    Attributes:
        inputs: The shape of each input by its name, with "batch" for the samples.
        outputs: The same of each output.
        nbytes: The size of the file.
        difference: The largest difference from `predict` in the check, as a share of the largest output.
        floats: The type of the inputs that are no integers: "float32", or "float64" where that loses too many digits.
    """

    inputs: Mapping[str, tuple[int | str, ...]]
    outputs: Mapping[str, tuple[int | str, ...]]
    nbytes: int
    difference: float
    floats: str

    def __str__(self) -> str:
        given, found = (
            ", ".join(f"{name} ({', '.join(map(str, shape))})" for name, shape in shapes.items()) for shapes in self[:2]
        )
        checked = f"in ONNX Runtime it differs from predict by {self.difference:.0e}"
        return f"{given}{' in float64' * (self.floats == 'float64')} -> {found}, {format_size(self.nbytes)}; {checked}"


def export_onnx(model: Layer, inputs: Any, path: str | Path) -> Exported:
    """Write what `model.predict` computes as an ONNX file, for batches of any size. It needs the extra `onnx`.

    The file takes raw inputs, and gives logits or numbers in their own units: the normalisation is inside. A
    forecast has all steps of its rollout. The file is written only after ONNX Runtime has given the results of
    `predict`, for other samples than were recorded.

    Args:
        model: A model with its weights in float32 on the CPU, as from `mpitrain.load` or a `Trainer`.
        inputs: Two or more real samples, as for `predict`: an array or a tuple. They fix all sides but the first.
        path: The file, such as "network.onnx".

    Returns:
        The names and shapes of the file's inputs and outputs, its size, and the result of the check.

    Raises:
        UsageError: The model has a step that ONNX lacks, or branches on its data; or the check fails.
    """
    if not isinstance(model, Layer):
        raise UsageError(f"export_onnx: found a {type(model).__name__}, expected a model; call load without world=")
    runtime, scaling = library("onnxruntime", "ONNX"), notes_on(model).scaling or Scaling()
    path = Path(os.path.expanduser(path))
    check_outputs({"path": path}, mapped_files(flattened(inputs)[0]))
    examples, model = _examples(model, inputs, scaling), unrolled(model, scaling.forecast)
    annotate(model, scaling=notes_on(model).scaling or scaling)
    try:
        proto, worst = _checked(runtime, model, scaling, examples, np.float32)
    except WrongFile:  # raw numbers such as times since 1970 lose what matters in float32
        if scaling.of_inputs is None or getattr(examples, "dtype", None) != np.float64:
            raise
        proto, worst = _checked(runtime, model, scaling, examples, np.float64)
    write_asked("path", path, [content := proto.SerializeToString()])
    shapes = (
        {
            one.name: tuple(side.dim_value or side.dim_param or "?" for side in one.type.tensor_type.shape.dim)
            for one in ends
        }
        for ends in (proto.graph.input, proto.graph.output)
    )
    is_double = proto.graph.input[0].type.tensor_type.elem_type == TYPE_NUMBERS["float64"]
    return Exported(next(shapes), next(shapes), len(content), worst, "float64" if is_double else "float32")


def _checked(runtime: Any, model: Layer, scaling: Scaling, examples: Any, floats: Any) -> tuple[Any, float]:
    """Return the `onnx.ModelProto` for inputs in these `floats`, and its difference from `predict`."""

    def typed(inputs: Any) -> Any:
        return mapped(lambda one: one.astype(floats) if one.dtype.kind == "f" else one, inputs)

    recordings = [_record(model, scaling, typed(_rows(examples, [0] * size))) for size in RECORDED_SIZES]
    (small, given, found), (large, more_given, more_found) = recordings
    proto = model_of(
        small,
        large,
        {name: (given[name], more_given[name]) for name in given},
        {name: (value, (example, more_found[name][1])) for name, (value, example) in found.items()},
        {joined(place, name): one.values[name] for place, one in leaves(model) for name in one.values},
    )
    proto.producer_name, proto.producer_version = "mpitrain", __version__
    for key, text in _metadata(scaling).items():
        proto.metadata_props.add(key=key, value=text)
    session, order = (
        _session(runtime, proto.SerializeToString()),
        np.roll(np.arange(len(flattened(examples)[0][0])), -1),
    )
    most = max(CHECKED_SIZES[1], samples_at_once(CHECKED_SIZES[-1], pixels_in(examples)))
    batches = (_rows(examples, np.resize(order, size)) for size in CHECKED_SIZES if size <= most)
    worst = max(_difference(session, model, scaling, batch, typed(batch)) for batch in batches)
    return proto, worst


def random_samples(form: Form, forecast: Forecast | None = None) -> Any:
    """Return some random samples of this `form`, in the range of the data; for a `forecast`, with all its forcings."""
    generator, shape = np.random.default_rng(0), (EXAMPLES, *form.shape)
    if form.kind in ("text", "texts"):
        return generator.integers(form.cardinalities[0] if form.cardinalities else form.outputs, size=shape)
    if form.kind == "table":
        ids = generator.integers(form.cardinalities, size=(shape[0], len(form.cardinalities)))
        return generator.standard_normal(shape[:2], np.float32), ids
    samples = generator.standard_normal(shape) * (form.deviation or 1) + (form.mean or 0)
    return samples if forecast is None else samples[..., forecast.rollout_channels]


def _examples(model: Layer, inputs: Any, scaling: Scaling) -> Any:
    """Return the first samples; of raw ones, with all their digits. Raise `UsageError` for what cannot be exported."""
    inputs, _, count = checked_inputs(inputs, None)
    if any(isinstance(layer, Pretrained) for _, layer in descendants(model)):
        raise UsageError(f"export_onnx: {PRETRAINED}")
    if isinstance(inputs, Graph):
        raise UsageError("export_onnx: graphs of different sizes, expected arrays with a row for each sample")
    if count < 2:
        raise UsageError("export_onnx: expected 2 or more samples as inputs: one to record with, and others to check")
    if not isinstance(like := some_parameter(model), np.ndarray) or like.dtype != np.float32:
        raise UsageError("export_onnx: expected weights in float32 on the CPU; take the model from mpitrain.load")
    inputs = _rows(inputs, slice(EXAMPLES))
    if all((one == one[0]).all() for one in flattened(inputs)[0]):
        raise UsageError("export_onnx: the first samples are all equal, expected real ones, with which it is checked")
    if unknown := [one.dtype for one in flattened(inputs)[0] if one.dtype.kind not in TYPES]:
        raise UsageError(f"export_onnx: inputs of {unknown[0]}, expected real numbers; split complex ones into parts")
    if isinstance(inputs, tuple):
        return tuple(one.astype(TYPES[one.dtype.kind]) for one in inputs)
    if inputs.dtype == np.float64 and scaling.of_inputs is not None:
        return inputs
    return inputs.astype(TYPES[prepared_rows(model, inputs, slice(1), scaling, np.float32).dtype.kind])


def _rows(inputs: Any, rows: Any) -> Any:
    return mapped(lambda array: array[rows], inputs)


def _named(stem: str, tree: Any) -> dict[str, Any]:
    """Return the arrays of some inputs or outputs by their names in the file."""
    arrays = flattened(tree, local=False)[0]
    if isinstance(tree, dict) and len(tree) == len(arrays):
        return {str(key): array for key, array in zip(tree, arrays, strict=True)}
    return {f"{stem}_{at}" if len(arrays) > 1 else stem: array for at, array in enumerate(arrays, 1)}


def _record(model: Layer, scaling: Scaling, inputs: Any) -> tuple[OnnxGraph, dict[str, Any], dict[str, Any]]:
    """Return the graph of a forward, its inputs by name, and the value and the example of each output."""
    graph, given = OnnxGraph(), _named("input", inputs)
    x = raw = flattened(inputs)[1](Recorded(graph, name, array) for name, array in given.items())
    if scaling.of_inputs is not None and not isinstance(raw, tuple):
        mean, deviation = scaling.for_channels(inputs.shape[-1])
        graph.nodes.append(Node("Sub", ["input", mean.astype(inputs.dtype)], ["centred"], {}, ""))
        raw = Recorded(
            graph, graph.add("Cast", "centred", to=TYPE_NUMBERS["float32"]), (inputs - mean).astype(np.float32)
        )
        x = np.where(np.isnan(raw), 0, raw / deviation)
        x = x if scaling.forecast is None else scaling.forecast.marked(raw, x)
    found = _named("output", scaling.masked(raw, scaling.outputs(through(model, x))))
    if scaling.of_inputs is not None and not isinstance(raw, tuple):
        found = _without_unreliable(found, raw, scaling.for_channels(inputs.shape[-1]))
    if graph.refusal is not None:  # the network's code has caught it
        raise graph.refusal
    if given.keys() & found.keys():
        raise UsageError(f"export_onnx: outputs named {', '.join(found)}, expected other names than the inputs have")
    if not all(isinstance(y, Recorded) and y.dtype.kind in TYPES for y in found.values()):
        raise UsageError("export_onnx: an output is complex or does not depend on the inputs, expected neither")
    return graph, given, {name: (value_of(y, TYPES[y.dtype.kind]), y.local) for name, y in found.items()}


def _without_unreliable(outputs: dict[str, Any], centred: Any, statistics: Statistics) -> dict[str, Any]:
    """Return the outputs with NaN for each sample that `Statistics.check` refuses: a file cannot raise an error."""
    limits, deviation = statistics.limits(), statistics.deviation
    if not np.isfinite(limits).any():
        return outputs
    off = np.where(np.isnan(centred), 0, abs(centred))
    positions, nan, zero = tuple(range(1, centred.ndim - 1)), np.float32(np.nan), np.float32(0)
    highest = np.where(np.isfinite(limits), HUGE * deviation, np.inf).astype(np.float32)
    marks = np.where(off > highest, nan, zero).sum(axis=(*positions, centred.ndim - 1))
    usual = off.mean(axis=positions) if positions else off
    marks = marks + np.where(usual > (limits * deviation).astype(np.float32), nan, zero).sum(axis=1)
    return {
        name: y + marks[(slice(None), *[None] * (y.ndim - 1))] if y.dtype.kind == "f" else y
        for name, y in outputs.items()
    }


def _metadata(scaling: Scaling) -> dict[str, str]:
    if (schema := scaling.schema) is None:
        return {}
    about = {key: text for key, text in metadata_of(schema).items() if key not in INSIDE}
    names = schema.feature_names() if schema.kind == "features" and schema.columns else schema.input_names
    more = {"inputs": names, "axes": schema.axes, "forecast": schema.forecast and asdict(schema.forecast)}
    return about | {key: json.dumps(value) for key, value in more.items()}


def _session(runtime: Any, content: bytes) -> Any:
    options = runtime.SessionOptions()
    options.log_severity_level, options.intra_op_num_threads = 4, 1  # its own threads would ignore a job's cores
    try:
        return runtime.InferenceSession(content, options, providers=["CPUExecutionProvider"])
    except Exception as fault:  # its errors have no class in common
        raise WrongFile(f"ONNX Runtime refuses the graph ({fault})") from None


def _difference(session: Any, model: Layer, scaling: Scaling, inputs: Any, typed: Any) -> float:
    """Return how far ONNX Runtime, given the inputs `typed` for it, is from `predict`. Raise if too far."""
    count, worst = len(flattened(inputs)[0][0]), 0.0
    expected = _named("output", scaling.masked(inputs, model.predict(inputs, batch=count)))
    try:
        found = session.run(list(expected), _named("input", typed))
    except Exception as fault:
        raise WrongFile(f"ONNX Runtime fails on a batch of {count} ({fault})") from None
    for number, ((name, ours), theirs) in enumerate(zip(expected.items(), found, strict=True)):
        is_scaled = scaling.of_targets is not None and not number and ours.dtype == np.float64
        mean, unit = scaling.of_targets if is_scaled and scaling.of_targets else (0.0, 1.0)
        ours, is_finite = ours.astype(np.float64), np.isfinite(ours)
        if ours.shape != theirs.shape or not np.array_equal(ours[~is_finite], theirs[~is_finite], equal_nan=True):
            raise WrongFile(f"for a batch of {count}, {name} has another shape or other NaN than in predict")
        with np.errstate(invalid="ignore"):
            beyond_rounding = (abs(ours - theirs) - abs(ours) * 2.0**-23) / unit
        size = abs((ours - mean) / unit).max(initial=1e-30, where=is_finite)
        if not (share := float(beyond_rounding.max(initial=0, where=is_finite) / size)) <= TOLERANCE:
            raise WrongFile(f"for a batch of {count}, {name} differs from predict by {share:.1e} of its size")
        worst = max(worst, share)
    return worst
