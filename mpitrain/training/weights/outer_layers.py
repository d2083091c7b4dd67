"""Find a model's first and last layers, whose weights belong to individual inputs or to individual outputs.

A `Sequential` of built-in layers shows them by its order. A module's code may do anything, so a copy of it runs on
one sample, and its layers with weights return seeded numbers. A change of the inputs then reaches only the first
layers, and only the results of the last ones reach the outputs.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.samples.batch import as_batch
from mpitrain.errors import FAILURES
from mpitrain.nn.container import Sequential, descendants, joined, leaves
from mpitrain.nn.cost import explicit_layers
from mpitrain.nn.declaration import declaration_of, is_pretrained
from mpitrain.nn.hooks import drop_own_forwards, hooked
from mpitrain.nn.layer import INFERENCE, Call, Layer
from mpitrain.nn.layers.convolution import Convolution
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.shape import Flatten
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.probe import probe_of
from mpitrain.nn.program_state import state_put_back
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.world import World


class OuterLayers(NamedTuple):
    """The layers with weights at one end of a model.

    Attributes:
        layers: The layers, by their paths.
        is_direct: Whether permuting their channels permutes the model's inputs or outputs, and changes nothing else.
        width: The number of the model's outputs; 0 if it is not known, and for the first layers.
    """

    layers: Mapping[str, Layer]
    is_direct: bool = False
    width: int = 0


def outer_layers(model: Layer, samples: Any, count: int, last: bool) -> OuterLayers:
    """Return the layers that take the model's inputs, or the `last` ones, which give its outputs.

    `count` is the number of the channels or tokens that the samples have at that end. If no trial run is possible,
    the result is its first or last layer with weights.
    """
    path, layer = _outermost(model, last)
    if isinstance(layer, Linear | Convolution) and is_built_in(layer):
        return OuterLayers({path: layer}, True, layer.outputs if last else 0)
    layers = {path: layer for path, layer in leaves(model) if layer.parameters()}
    found = None if is_pretrained(model) else _tried(model, samples, count, last)
    if found is not None and found.layers:
        return found._replace(layers={path: layers[path] for path in found.layers})
    path = list(layers)[-1 if last else 0]
    return OuterLayers({path: layers[path]})


def _outermost(model: Layer, last: bool) -> tuple[str, Layer]:
    """Return the path and the first or `last` relevant layer, looking only into built-in `Sequential`s."""
    path = ""
    while isinstance(model, Sequential) and is_built_in(model):
        layers = list(model.layers.items())
        if last:
            found = [(name, one) for name, one in reversed(layers) if one.parameters() or not _is_plain(one)]
        else:
            found = [(name, one) for name, one in layers if type(one) not in (Flatten, Dropout)]
        if not found:
            break
        path, model = joined(path, found[0][0]), found[0][1]
    return path, model


def _is_plain(layer: Layer) -> bool:
    return is_built_in(layer) and not layer.children()


def _tried(model: Layer, samples: Any, count: int, last: bool) -> OuterLayers | None:
    """Find the outer layers by running a copy of the model; None if it holds a `World`, or fails on random inputs."""
    if any(isinstance(value, World) for _, layer in descendants(model) for value in vars(layer).values()):
        return None
    try:
        with state_put_back(model, samples), np.errstate(all="ignore"):
            batch = as_batch(samples.test_batch(slice(0, 1)), "samples") if samples.test_count else None
            trial = _Trial(model, *((samples.example, None) if batch is None else (batch.inputs, batch.mask)))
            return trial.last_layers(count) if last else trial.first_layers(count)
    except FAILURES:  # a user's code may fail in any way; if it fails on real samples, too, the trainer says so
        return None


class _Forward(NamedTuple):
    """The path and the input of each call of a layer with weights, and the outputs of the model."""

    calls: list[tuple[str, np.ndarray]]
    outputs: list[np.ndarray]


class _Trial:
    """Forward passes of a copy of a model, on seeded random inputs with the shape of `x`."""

    def __init__(self, model: Layer, x: Any, mask: np.ndarray | None):
        units = {path for path, layer in leaves(model) if declaration_of(layer).role == "weight"}
        probe = self._probe = probe_of(model, units.__contains__, np.float32)
        layers = {path: layer for path, layer in explicit_layers(probe).items() if layer.parameters()}
        self._weights = {path: layer for path, layer in layers.items() if path in units}
        self._layers = {path: layer for path, layer in layers.items() if path not in units}
        drop_own_forwards(self._layers.values())
        self._call = INFERENCE._replace(samples=np.arange(1), mask=mask)
        self._generator = np.random.default_rng(0)
        self._results: dict[int, Any] = {}  # of each call; None for a layer that only scales its input
        self._x = mapped(partial(self._drawn, token=1), x)
        self._plain = self._run(self._x)

    def first_layers(self, count: int) -> OuterLayers:
        """Return the layers that get the inputs, which have `count` channels or tokens."""
        reached = self._changed_calls(self._run(mapped(partial(self._drawn, token=2), self._x)))

        def follows(order: np.ndarray) -> bool:
            run = self._run(_reordered(self._x, order))
            expected = [_reordered(x, order) if at in reached else x for at, (_, x) in enumerate(self._plain.calls)]
            return _are_close([x for _, x in run.calls] + run.outputs, expected + self._plain.outputs)

        has_channels = isinstance(self._x, np.ndarray) and self._x.dtype.kind == "f" and self._x.shape[-1] == count
        return self._found(reached, count, has_channels and all(map(follows, _orders(count))))

    def last_layers(self, count: int) -> OuterLayers:
        """Return the layers that give the outputs, of which `count` are expected."""
        widths = [one.shape[-1] for one in self._plain.outputs]
        width = count if count in widths else widths[0]

        def outputs(run: _Forward) -> list[np.ndarray]:
            return [one for one in run.outputs if one.shape[-1] == width]

        plain, inputs = outputs(self._plain), [x for _, x in self._plain.calls]
        giving = [
            at for at in self._results if not _are_close(outputs(self._run(self._x, {at: self._drawn})), plain)
        ]  # fmt: skip
        giving = [at for at in giving if self._width_of(at) == width] or giving

        def follows(order: np.ndarray) -> bool:
            run = self._run(self._x, dict.fromkeys(giving, partial(_reordered, order=order)))
            expected = [_reordered(one, order) for one in plain]
            return _are_close([x for _, x in run.calls] + outputs(run), inputs + expected)

        return self._found(giving, width, all(map(follows, _orders(width))))._replace(width=width)

    def _found(self, calls: list[int], count: int, is_direct: bool) -> OuterLayers:
        """Return the layers of `calls`. Unless they are direct, add each `Weight` with an axis of length `count`."""
        paths = [self._plain.calls[at][0] for at in calls]
        layers = {path: self._layers[path] for path in paths}
        if is_direct and len(paths) == sum(path in layers for path, _ in self._plain.calls):  # none has another use
            return OuterLayers(layers, True)
        weights = {path: one for path, one in self._weights.items() if count in one.parameters()[0].shape}
        return OuterLayers(layers | weights)

    def _changed_calls(self, run: _Forward) -> list[int]:
        pairs = zip(run.calls, self._plain.calls, strict=True)
        return [at for at, ((_, x), (_, plain)) in enumerate(pairs) if not _are_close([x], [plain])]

    def _width_of(self, call: int) -> int:
        result = self._results[call]
        return int((self._plain.calls[call][1] if result is None else flattened(result)[0][0]).shape[-1])

    def _drawn(self, like: np.ndarray, token: int = 0) -> np.ndarray:
        """Return an array like `like`: random numbers for floats, and `token` for ids. Token 0 keeps the ids."""
        if like.dtype.kind == "f":
            return self._generator.uniform(0.1, 0.9, like.shape).astype(np.float32)
        return np.full_like(like, token) if token else like

    def _run(self, x: Any, changes: Mapping[int, Callable[[np.ndarray], np.ndarray]] | None = None) -> _Forward:
        """Run the model. `changes` maps the index of a layer call to a function that alters the call's result."""
        calls: list[tuple[str, np.ndarray]] = []

        def forward(path: str, method: Callable[..., Any], x: Any, call: Call) -> tuple[Any, None]:
            at = len(calls)
            calls.append((path, np.array(flattened(x)[0][0])))
            if at not in self._results:
                y = method(x, call)[0]
                has_vectors = all(len(one.shape) == 1 for one in self._layers[path].parameters())
                only_scales = has_vectors and getattr(y, "shape", None) == calls[at][1].shape
                self._results[at] = None if only_scales else mapped(self._drawn, y)
            result = x if self._results[at] is None else self._results[at]
            return mapped((changes or {}).get(at, np.copy), result), None

        with hooked(self._layers.items(), forward=forward):
            y = self._probe.forward(mapped(np.copy, x), self._call)[0]
        return _Forward(calls, [np.array(one, ndmin=1) for one in flattened(y)[0]])


def _orders(count: int) -> Iterator[np.ndarray]:
    """Yield a rotation and a swap of `count` indices. These two generate every permutation."""
    yield np.roll(np.arange(count), 1)
    yield np.concatenate([np.arange(count)[1::-1], np.arange(2, count)])


def _reordered(array: np.ndarray, order: np.ndarray) -> np.ndarray:
    """Return `array`, which may be flattened, with its channels in `order`; unchanged if their count does not fit."""
    if array.shape[-1] % len(order):
        return array
    return array.reshape(-1, len(order))[:, order].reshape(array.shape)


def _are_close(found: list[np.ndarray], expected: list[np.ndarray]) -> bool:
    pairs = zip(found, expected, strict=True)
    return all(a.shape == b.shape and np.allclose(a, b, rtol=1e-5, atol=1e-6, equal_nan=True) for a, b in pairs)
