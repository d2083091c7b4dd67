"""A check of hand-written backward passes: against central differences, and against the rules of `layer.py`.

For a random dy, the backward must give the gradient g of the number sum(y dy). Along a random direction v of one array,

    sum(g v) = sum((y(+h v) - y(-h v)) dy) / 2h

up to rounding. That costs two forward passes, however large the array is. If a kink (ReLU, max pooling) lies within the
step h, or rounding spoils the difference, another step agrees. A wrong gradient agrees at no step.

Each layer of a container is first checked alone, on the input that it gets there. So the layer that is named is the one
at fault, and not one that only receives a wrong dy.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.nn.container import descendants, joined, put_off
from mpitrain.nn.hooks import drop_own_forwards, hooked
from mpitrain.nn.layer import BOUND_ARRAYS, Call, Later, Layer
from mpitrain.nn.layout import Layout
from mpitrain.nn.modules.outline import Inlined
from mpitrain.nn.notes import annotate
from mpitrain.ops.cast import is_half
from mpitrain.ops.tape.traced import flattened, mapped

STEPS = (1e-6, 1e-8, 1e-4, 1e-7, 1e-9, 1e-3, 1e-10)
"""The steps h in the order in which they are tried, relative to the size of the array's elements."""
ROUNDING = 1e-9
"""Differences below this share of the numbers involved count as rounding."""


def check_gradients(layer: Layer, x: Any, *, mask: Array | None = None, seed: int = 0, tolerance: float = 1e-4) -> None:
    """Check the backward pass of a layer, or of a model and of each layer in it.

    The gradients of all parameters and of the input must agree with central differences in float64. The layer must
    also follow the rules that microbatches, tied weights, pipelines and ranks rely on:

    - It overwrites each gradient, unless it must accumulate or the parameter is tied.
    - It keeps nothing on `self` between forward and backward, and repeats its result for the same `Call`.
    - It changes neither `x` nor `dy`, and the two halves of its backward work in either order.
    - It takes a batch of no samples.
    - Its result and the gradient of its input have the input's dtype.

    The check runs on the CPU, in training mode, on a copy of the layer with random parameters near their initial
    values. It sees only the branches of the code that `x` reaches. A gradient that is meant to differ from the true
    one, such as a straight-through estimator, is reported as wrong.

    Args:
        layer: Any layer or container. It need not be bound, and it stays as it is.
        x: A batch of a few samples, or a tuple of such arrays. Integers get no gradient. For a tuple, the backward may
            return None, or a tuple with a gradient or None for each array.
        mask: For padded sequences, (samples, length): True at the real positions.
        seed: Seeds the parameters, the directions and dropout.
        tolerance: The largest error that passes, relative to the norm of each gradient.

    Raises:
        AssertionError: For the first fault. It names the layer, the parameter or the input, and the remedy.
        TypeError: If `layer` is not a `Layer`.
        ValueError: If `x` has no samples, or `mask` has another number of them.
    """
    if not isinstance(layer, Layer):
        raise TypeError(f"check_gradients: expected a layer, such as Linear(4, 3), found {layer!r}")
    x = _map(to_host, np.asarray(x) if isinstance(x, list) else x)
    mask = None if mask is None else to_host(mask).astype(bool)
    first = _arrays(x)[0]
    if not first.ndim or not len(first):
        raise ValueError(f"check_gradients: x has shape {first.shape}, expected a batch of one sample or more")
    if mask is not None and mask.shape[:1] != first.shape[:1]:
        raise ValueError(
            f"check_gradients: mask has shape {mask.shape}, expected a row for each of {len(first)} samples"
        )
    halves = [array.dtype for array in _arrays(x) if is_half(array.dtype)]
    dtypes = [*halves[:1], np.float32, np.float64]  # the last one stays bound
    model, generator = _unbound_copy(layer), np.random.default_rng(seed)
    _Bound(model, "", generator)
    call = Call(True, seed, samples=np.arange(len(first)), mask=mask)
    for path, part, its_x, its_call in _record_inputs(model, _cast(x, np.float64), call):
        for dtype in dtypes:
            bound = _Bound(part, path, generator, dtype)
            bound.check_result(_cast(its_x, dtype), its_call)
        _LayerCheck(bound, its_x, its_call, generator).run(tolerance)


def _unbound_copy(layer: Layer) -> Layer:
    """Return a deep copy without the arrays that are bound to it, which may be large, sharded or on a device."""
    bound = (getattr(part, name) for _, part in descendants(layer) for name in BOUND_ARRAYS)
    return deepcopy(layer, {id(arrays): Layer.values for arrays in bound})


def _record_inputs(model: Layer, x: Any, call: Call) -> list[tuple[str, Layer, Any, Call]]:
    """Run a forward. Return the path, layer, input and call of all that worked, each container after its layers."""
    records: dict[int, tuple[str, Layer, Any, Call]] = {}
    layers = dict(descendants(model))

    def forward(path: str, method: Any, x: Any, call: Call) -> Any:
        layer = layers[path]
        record = (path, layer, _copy(x), call)
        result = method(x, call)
        if not (isinstance(result, tuple) and len(result) == 2):
            raise AssertionError(f"{_label(path, layer)}: forward does not return a pair: return y, context")
        records.setdefault(id(layer), record)
        return result

    drop_own_forwards(layers.values())
    with hooked(layers.items(), forward=forward):
        model.forward(x, call)
    return list(records.values())


class _Batch(NamedTuple):
    """An input, the call of its forward, and a gradient of its result."""

    x: Any
    call: Call
    dy: Any


class _Gradients(NamedTuple):
    """Copies of what a backward has given."""

    input: Any
    parameters: Mapping[str, np.ndarray]


class _Bound:
    """A layer, bound to random parameters of its own. Its passes get copies of their inputs."""

    def __init__(self, layer: Layer, path: str, generator: np.random.Generator, dtype: Any = np.float64):
        self.layer = layer
        self.path = path
        self.layout = Layout.of(layer)
        layer.place(path)
        start = np.empty(self.layout.count)
        self.layout.initialise(start, int(generator.integers(1 << 32)))
        for array in self.layout.named(start).values():
            # Gains of one and biases of zero would hide a missing factor or term. Signs stay: a layer may need them.
            noise = generator.uniform(-0.5, 0.5, array.shape)
            array[...] = np.where(array == 0, noise / math.sqrt(math.prod(array.shape[:-1])), array * (1 + noise))
        self.vector = start.astype(dtype)
        gradients = np.zeros_like(self.vector)
        self.running = np.empty(self.layout.buffer_count, np.float32)
        self.layout.initialise_buffers(self.running)
        self.layout.bind(layer, self.vector, gradients, self.running)
        self.values = self.layout.named(self.vector)
        self.gradients = self.layout.named(gradients)

    def fail(self, fault: str) -> NoReturn:
        raise AssertionError(f"{_label(self.path, self.layer)}: {fault}")

    @contextmanager
    def failing_as(self, fault: str, remedy: str) -> Iterator[None]:
        """Report an exception of the layer as this fault."""
        try:
            yield
        except Exception as error:
            message = f"{fault} ({type(error).__name__}): {remedy}"
            raise AssertionError(f"{_label(self.path, self.layer)}: {message}") from error

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        self.layout.initialise_buffers(self.running)
        return self.layer.forward(_copy(x), call)

    def backward(self, context: Any, dy: Any, accumulate: bool = False, later: Later | None = None) -> Any:
        return _copy(self.layer.backward(context, _copy(dy), accumulate, None, True, **put_off(self.layer, later)))

    def fill_gradients(self, starts: Mapping[str, float] | None = None) -> None:
        for name, gradient in self.gradients.items():
            gradient[...] = 0 if starts is None else starts[name]

    def read_gradients(self, dx: Any) -> _Gradients:
        return _Gradients(dx, {name: gradient.copy() for name, gradient in self.gradients.items()})

    def run(self, batch: _Batch, starts: Mapping[str, float] | None = None, accumulate: bool = False) -> _Gradients:
        """Run a forward and a backward, on gradients that hold `starts` before, or zeros."""
        self.fill_gradients(starts)
        return self.read_gradients(self.backward(self.forward(batch.x, batch.call)[1], batch.dy, accumulate))

    def check_result(self, x: Any, call: Call) -> None:
        """Check the dtypes of the result and of the input's gradient, and the shape of that gradient."""
        y, context = self.forward(x, call)
        if self.vector.size or _floats(x):  # else nothing tells the layer which dtype is wanted
            self._check_dtype("the result", y)
        dx = self.backward(context, _map(np.ones_like, y))
        if isinstance(x, tuple) and dx is not None and len(_arrays(dx)) != len(_arrays(x)):
            self.fail(
                f"the gradient of the input has {len(_arrays(dx))} parts, expected {len(_arrays(x))}: return a tuple "
                f"with a gradient or None for each array of x"
            )
        for name, array, gradient in _input_gradients(x, dx):
            if gradient is not None and np.shape(gradient) != array.shape:
                self.fail(
                    f"the gradient of {name} has shape {np.shape(gradient)}, expected {array.shape}: return an array "
                    f"of the input's shape"
                )
            self._check_dtype(f"the gradient of {name}", gradient)

    def _check_dtype(self, what: str, found: Any) -> None:
        for array in _floats(found):
            if array.dtype != self.vector.dtype:
                self.fail(
                    f"{what} is {array.dtype} in a model of {self.vector.dtype}, expected the same dtype: convert it "
                    f"with astype"
                )


class _LayerCheck:
    """The checks of one layer in float64. Faults that also spoil the values come first, to get their own names."""

    def __init__(self, bound: _Bound, x: Any, call: Call, generator: np.random.Generator):
        self.bound = bound
        self.generator = generator
        self.batch = self._make_batch(self._jitter(x, 0.01), call)
        # A container may give its layers other rows than samples. Then only the container sees other batch sizes.
        count = len(_arrays(x)[0])
        self.has_samples = call.samples is not None and len(call.samples) == count
        if self.has_samples:
            x, call = _take_samples(x, call, np.array([*reversed(range(count)), 0]))
        self.other = self._make_batch(self._jitter(x, 0.5), call)

    def run(self, tolerance: float) -> None:
        self._check_forward()
        self._check_arguments_stay()
        expected = self.bound.run(self.batch)
        self._check_finite(expected)
        self._check_halves(expected)
        self._check_in_flight(expected)
        self._check_accumulation(expected)
        self._check_values(expected, tolerance)
        if self.has_samples:
            self._check_no_samples()

    def _jitter(self, x: Any, share: float) -> Any:
        """Return `x` in float64, moved off ties and zeros, where kinks lie. Elements shrink, and zeros grow."""

        def move(array: np.ndarray) -> np.ndarray:
            noise = self.generator.uniform(0.1 * share, share, array.shape)
            return np.where(array == 0, noise * _size(array), array * (1 - noise))

        return _map(lambda array: move(array) if _is_float(array) else array, _cast(x, np.float64))

    def _make_batch(self, x: Any, call: Call) -> _Batch:
        y, _ = self.bound.forward(x, call)
        return _Batch(x, call, _map(lambda array: self.generator.standard_normal(array.shape), y))

    def _result(self) -> Any:
        return _copy(self.bound.forward(self.batch.x, self.batch.call)[0])

    def _name(self, parameter: str) -> str:
        return joined(self.bound.path, parameter)

    def _check_forward(self) -> None:
        values = self.bound.vector.copy()
        y = self._result()
        if not all(np.isfinite(array).all() for array in _floats(y)):
            self.bound.fail("the result has NaN or infinity: correct forward, or give an x for which it is finite")
        if not (_close(self._result(), y) and _close(self.bound.vector, values)):
            self.bound.fail(
                "a second forward of the same batch gives another result: keep nothing on self, leave self.values as "
                "they are, and seed random numbers with call.seed, call.step and call.samples"
            )

    def _check_arguments_stay(self) -> None:
        bound, remedy = self.bound, "compute into a new array, since others still need this one"
        x, dy = _copy(self.batch.x), _copy(self.batch.dy)
        y, context = bound.layer.forward(x, self.batch.call)
        if not (_close(x, self.batch.x) or _works_in_place(bound.layer)):
            bound.fail(f"forward changes the input in place: {remedy}")
        watched = {"the input": x, "dy": dy, "the result of forward": y}
        watched |= {self._name(name): array for name, array in bound.values.items()}
        before = {name: _copy(array) for name, array in watched.items()}
        bound.layer.backward(context, dy)
        for name, array in watched.items():
            if not _close(array, before[name]):
                bound.fail(f"backward changes {name} in place: {remedy}")

    def _check_finite(self, found: _Gradients) -> None:
        for name, gradient in self._named(found).items():
            if not all(np.isfinite(array).all() for array in _floats(gradient)):
                self.bound.fail(
                    f"the gradient of {name} has NaN or infinity, expected finite numbers: {self._mend(name)}"
                )

    def _check_halves(self, expected: _Gradients) -> None:
        bound, batch = self.bound, self.batch
        remedy = "leave the context as it is, and do the work that both halves need in prepare_backward"
        bound.run(self.other)  # so that nothing which is left on the layer fits this batch
        bound.fill_gradients()
        later: Later = []
        with bound.failing_as("backward fails if backward_input runs before backward_weights", remedy):
            dx = bound.backward(bound.forward(batch.x, batch.call)[1], batch.dy, later=later)
            for work in later:
                work()
        # Without `later` nothing has changed order, and a difference is one of state between calls.
        if later and (name := self._first_difference(bound.read_gradients(dx), expected)):
            bound.fail(f"the gradient of {name} changes if backward_input runs before backward_weights: {remedy}")

    def _check_in_flight(self, expected: _Gradients) -> None:
        bound, batch, other = self.bound, self.batch, self.other
        remedy = "keep nothing on self, and return what backward needs in the context"
        bound.fill_gradients()
        later: Later = []
        with bound.failing_as("backward fails with two microbatches in flight", remedy):
            y, context = bound.forward(batch.x, batch.call)
            before = _copy(y)
            _, other_context = bound.forward(other.x, other.call)
            overwritten = not _close(y, before)
            dx = bound.backward(context, batch.dy, later=later)
            at_once = bound.read_gradients(dx)
            bound.backward(other_context, other.dy, later=[])
            for name, gradient in at_once.parameters.items():  # a container need not put off any work, or all of it
                bound.gradients[name][...] = gradient
            for work in later:
                work()
        if overwritten:
            bound.fail("the next forward overwrites the result: keep nothing on self, and return a new array")
        if differing := self._first_difference(bound.read_gradients(dx), expected):
            bound.fail(f"the gradient of {differing} changes with two microbatches in flight: {remedy}")

    def _check_accumulation(self, expected: _Gradients) -> None:
        bound, layer = self.bound, self.bound.layer
        starts = {name: 1 + float(np.abs(array).max(initial=0)) for name, array in expected.parameters.items()}
        overwritten = bound.run(self.batch, starts).parameters
        accumulated = bound.run(self.batch, starts, accumulate=True).parameters
        for name, gradient in expected.parameters.items():
            total = starts[name] + gradient
            if not _close(overwritten[name], gradient, starts[name]):
                if (overwritten[name] == starts[name]).all():
                    self._fail_to_store(name, "is never written")
                if _close(overwritten[name], total):
                    self._fail_to_store(name, "is added to although accumulate=False")
                self._fail_to_store(name, "is only partly overwritten although accumulate=False")
            if not _close(accumulated[name], total):
                found = (
                    "overwritten" if _close(accumulated[name], gradient, starts[name]) else "not the sum of old and new"
                )
                self._fail_to_store(name, f"is {found} although accumulate=True")
            if not layer.children():
                annotate(layer, shared=frozenset({name}))
                tied = bound.run(self.batch, starts).parameters[name]
                annotate(layer, shared=frozenset())
                if not _close(tied, total):
                    self._fail_to_store(name, "is overwritten although another layer shares it (tied weights)")

    def _fail_to_store(self, name: str, fault: str) -> NoReturn:
        remedy = f'call self.store_gradient("{name}", gradient, accumulate) in backward_weights'
        if self.bound.layer.children():
            remedy = "call the backward of each of its layers once, and pass accumulate on"
        self.bound.fail(f"the gradient of {self._name(name)} {fault}: {remedy}")

    def _check_values(self, found: _Gradients, tolerance: float) -> None:
        bound = self.bound
        terms = [y * dy for y, dy in zip(_arrays(self._result()), _arrays(self.batch.dy), strict=True)]
        rounding = ROUNDING * math.hypot(*(float(np.linalg.norm(term.ravel())) for term in terms))
        arrays = [(self._name(name), array, found.parameters[name]) for name, array in bound.values.items()]
        directions = 3
        if bound.layer.children():
            # Its layers have passed. One stricter look at all parameters together saves two passes for each of them.
            directions = 1
            together = np.concatenate([np.empty(0), *(gradient.ravel() for gradient in found.parameters.values())])
            if self._compare(bound.vector, together, tolerance / 100, rounding) is None:
                arrays = []
        for name, array, gradient in arrays + _input_gradients(self.batch.x, found.input):
            if gradient is None and isinstance(self.batch.x, tuple):
                continue
            for _ in range(directions):
                if fault := self._compare(array, gradient, tolerance, rounding):
                    bound.fail(f"the gradient of {name} {fault}: {self._mend(name)}")

    def _compare(self, array: np.ndarray, gradient: np.ndarray | None, tolerance: float, rounding: float) -> str | None:
        """Compare a gradient with central differences along a random direction. Return what is wrong, or None."""
        size = _size(array)
        direction = size * self.generator.standard_normal(array.shape)
        found = 0.0 if gradient is None else float(np.vdot(gradient, direction))
        # The norm, not `found`, which may be near zero by chance.
        allowed = rounding + (0.0 if gradient is None else tolerance * size * float(np.linalg.norm(gradient.ravel())))
        slopes = []
        for step in STEPS:
            slopes.append(self._central_difference(array, direction, step))
            if abs(slopes[-1] - found) <= allowed:
                return None
        slope = float(np.nanmedian(slopes))
        if gradient is None:
            return "is None, although the result depends on it"
        if abs(slope) <= rounding:
            return "is not zero, although the result does not depend on it"
        return f"is wrong, {found / slope + 0.0:.5g} times the central difference along a random direction"

    def _central_difference(self, array: np.ndarray, direction: np.ndarray, step: float) -> float:
        """Return the slope of sum(y dy) along a direction of `array`, which is a parameter or an input."""
        centre, results = array.copy(), []
        with np.errstate(all="ignore"):  # a large step may leave the layer's domain; then another one decides
            for signed in (step, -step):
                array[...] = centre + signed * direction
                results.append(_arrays(_cast(self._result(), np.float64)))
            array[...] = centre
            parts = zip(*results, _arrays(self.batch.dy), strict=True)
            return sum(float(np.vdot(up - down, dy)) for up, down, dy in parts if _is_float(up)) / (2 * step)

    def _mend(self, name: str) -> str:
        """Return the remedy for a wrong gradient of the input, or of the parameter with this path."""
        layer = self.bound.layer
        if isinstance(layer, Inlined):
            return "in its code and that of its modules, check each rule of custom_gradient, and each stop_gradient"
        if layer.children():
            suspect = ", or remove in_place=True where the input is still needed" if _works_in_place(layer) else ""
            return f"its layers are right on their own, so correct how it connects them{suspect}"
        if type(layer).backward is not Layer.backward:
            return "correct backward"
        half = "backward_input" if name.startswith("the input") else "backward_weights"
        shares = type(layer).prepare_backward is not Layer.prepare_backward
        return f"correct {half} or prepare_backward" if shares else f"correct {half}"

    def _check_no_samples(self) -> None:
        bound = self.bound
        remedy = "a rank may get such a batch, so avoid reshape(-1), and means and maxima over the samples"
        x, call = _take_samples(self.batch.x, self.batch.call, np.arange(0))
        bound.fill_gradients(dict.fromkeys(bound.gradients, 1.0))
        with bound.failing_as("a batch of no samples fails", remedy), np.errstate(all="ignore"):
            y, context = bound.forward(x, call)
            dx = bound.backward(context, _map(np.ones_like, y))
        shapes = [
            ("the result", np.shape(found), (0, *full.shape[1:]))
            for found, full in zip(_arrays(y), _arrays(self.batch.dy), strict=True)
            if full.shape[:1] == _arrays(self.batch.x)[0].shape[:1]
        ]
        shapes += [
            (f"the gradient of {name}", gradient.shape, array.shape)
            for name, array, gradient in _input_gradients(x, dx)
            if gradient is not None
        ]
        for what, found, expected in shapes:
            if found != expected:
                bound.fail(f"{what} has shape {found} for a batch of no samples, expected {expected}: keep all axes")
        for name, gradient in bound.gradients.items():
            if gradient.any():
                bound.fail(
                    f"the gradient of {self._name(name)} is not zero for a batch of no samples: a rank may get such a "
                    f"batch, so store the sum over the samples then too"
                )
        for name, buffer in bound.layout.named_buffers(bound.running).items():
            if np.isnan(buffer).any():
                bound.fail(f"{self._name(name)} is NaN after a batch of no samples: leave buffers as they are then")

    def _named(self, found: _Gradients) -> dict[str, Any]:
        return {self._name(name): array for name, array in found.parameters.items()} | {"the input": found.input}

    def _first_difference(self, found: _Gradients, expected: _Gradients) -> str | None:
        """Return the name of the first gradient that differs, if one does."""
        others = self._named(expected)
        return next((name for name, array in self._named(found).items() if not _close(array, others[name])), None)


def _label(path: str, layer: Layer) -> str:
    return f"{path} ({type(layer).__name__})" if path else type(layer).__name__


def _works_in_place(layer: Layer) -> bool:
    return any(getattr(part, "in_place", False) for _, part in descendants(layer))


def _take_samples(x: Any, call: Call, rows: np.ndarray) -> tuple[Any, Call]:
    """Return the input and the call for these rows of a batch."""
    count = _arrays(x)[0].shape[:1]
    x, mask = _map(lambda array: array[rows] if array.shape[:1] == count else array, (x, call.mask))
    return x, call._replace(samples=np.arange(len(rows)), mask=mask)


def _input_gradients(x: Any, dx: Any) -> list[tuple[str, np.ndarray, Any]]:
    """Return the name, the array and the gradient (or None) of each floating-point part of the input."""
    if not isinstance(x, tuple):
        return [("the input", x, dx)] if _is_float(x) else []
    arrays = _arrays(x)
    pairs = enumerate(zip(arrays, [None] * len(arrays) if dx is None else _arrays(dx), strict=True))
    return [(f"the input x[{number}]", array, gradient) for number, (array, gradient) in pairs if _is_float(array)]


# Inputs, results and their gradients are arrays, None, or tuples, lists and dicts of these.


def _arrays(nested: Any) -> list[Any]:
    return flattened(nested)[0]


def _floats(nested: Any) -> list[np.ndarray]:
    return [array for array in _arrays(nested) if _is_float(array)]


def _map(function: Callable[[Any], Any], nested: Any) -> Any:
    return mapped(lambda array: None if array is None else function(array), nested)


def _copy(nested: Any) -> Any:
    return _map(partial(np.array, order="C"), nested)


def _cast(nested: Any, dtype: Any) -> Any:
    return _map(lambda array: array.astype(dtype) if _is_float(array) else array.copy(), nested)


def _is_float(array: Any) -> bool:
    return isinstance(array, np.ndarray) and (array.dtype.kind == "f" or is_half(array.dtype))


def _size(array: np.ndarray) -> float:
    """Return the root mean square of the elements, or 1 if all are zero."""
    return float(np.sqrt(np.mean(np.square(array)))) if array.any() else 1.0


def _close(found: Any, expected: Any, scale: float = 0.0) -> bool:
    """Return whether the arrays are equal up to rounding, relative to the largest one expected, or to `scale`."""
    for one, other in zip(_arrays(found), _arrays(expected), strict=True):
        if _is_float(other) and np.shape(one) == other.shape:
            if not np.abs(one - other).max(initial=0) <= ROUNDING * np.abs(other).max(initial=scale):
                return False
        elif not np.array_equal(one, other):
            return False
    return True
