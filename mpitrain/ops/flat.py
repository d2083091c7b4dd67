"""What the steps of all optimisers share: their vectors are checked alike, and go through the cache in tiles.

On a device a kernel does all of a step; kernels/flat.cuh is what they share. For float32 on the CPU the kernels are in
kernels/native/optimisers.c; they give the same bits as NumPy.

Each line of a formula is a pass over memory if NumPy is left to itself. Here a tile of all vectors goes through all
lines while it is in the cache.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled, extension
from mpitrain.ops.cast import for_kernel, widened
from mpitrain.ops.launch import NULL, PACK, THREADS, blocks, launch, type_name
from mpitrain.ops.norm import sum_of_squares

# Parts of a flat vector, given as slices: for NumPy the pieces of a tile, for a kernel one bit an element.


class Spans:
    """Ascending, disjoint parts of a vector of `count` elements, some perhaps empty; None is all of it.

    `given` are the parts as they came; in `pieces` neighbours have become one. Raises ValueError if the slices overlap,
    go back, take steps or leave the vector.
    """

    def __init__(self, spans: Sequence[slice] | None, count: int):
        self.count = count
        self.given = [slice(0, count)] if spans is None else list(spans)
        self.pieces: list[slice] = []
        end = 0
        for span in self.given:
            if span.step not in (None, 1) or not end <= span.start <= span.stop <= count:
                raise ValueError(f"spans must be ascending, disjoint parts of a vector of {count}, found {span}")
            end = span.stop
            if self.pieces and self.pieces[-1].stop == span.start:
                self.pieces[-1] = slice(self.pieces[-1].start, span.stop)
            elif span.start < span.stop:
                self.pieces.append(span)
        self.whole = count == 0 or self.pieces == [slice(0, count)]
        self._ends = [piece.stop for piece in self.pieces]
        self._bits: dict[ModuleType, Array] = {}

    def within(self, tile: slice) -> Iterator[slice]:
        """The pieces in `tile`, counted from where the tile starts."""
        for piece in self.pieces[bisect_right(self._ends, tile.start) :]:
            if piece.start >= tile.stop:
                return
            yield slice(max(piece.start, tile.start) - tile.start, min(piece.stop, tile.stop) - tile.start)

    def cover(self) -> Iterator[tuple[slice, bool]]:
        """Yield all of the vector, part by part, and whether each part is inside the spans."""
        end = 0
        for piece in self.pieces:
            if end < piece.start:
                yield slice(end, piece.start), False
            yield piece, True
            end = piece.stop
        if end < self.count:
            yield slice(end, self.count), False

    def bits(self, xp: ModuleType) -> Array:
        """uint8 (ceil(count / 8),): element i is bit i % 8 of byte i // 8, set inside the spans."""
        if xp not in self._bits:
            inside = np.zeros(self.count, np.uint8)
            for piece in self.pieces:
                inside[piece] = 1
            self._bits[xp] = xp.asarray(np.packbits(inside, bitorder="little"))
        return self._bits[xp]


# A flat vector in chunks, each of one layer, for steps that want a norm of every layer.
#
# A chunk goes through the cache of a core, or to a block of a GPU; a layer's sum is that of its chunks, in their
# order.

Reduce = Callable[[Array], Array]

OUTSIDE = -1  # of all layers
DEVICE_CHUNK = 1 << 14  # elements that a block does; a thread takes 16 bytes of them 16 times


class Chunk(NamedTuple):
    at: slice
    layer: int


class Table(NamedTuple):
    """The chunks on a device, and of each layer which they are."""

    edges: Array  # int64 (chunks, 2): first element, and the one behind the last
    layer: Array  # int32 (chunks,)
    ranges: Array  # int64 (layers, 2): first chunk, and the one behind the last


class Layers:
    """The layers of a vector of `count` elements, slices as in `Spans`; None is one layer of all."""

    def __init__(self, spans: Sequence[slice] | None, count: int):
        self.slices, self.count = Spans(spans, count).given, count
        self._tables: dict[ModuleType, Table] = {}

    def __len__(self) -> int:
        return len(self.slices)

    def chunks(self, size: int) -> Iterator[Chunk]:
        """Of at most `size` elements, ascending; what lies between the layers is `OUTSIDE`."""
        end = 0
        for number, layer in enumerate(self.slices):
            yield from _cut(end, layer.start, size, OUTSIDE)
            yield from _cut(layer.start, layer.stop, size, number)
            end = layer.stop
        yield from _cut(end, self.count, size, OUTSIDE)

    def whole(self) -> Iterator[Chunk]:
        """Yield each layer as one chunk, and each gap between two."""
        return self.chunks(max(1, self.count))

    def table(self, xp: ModuleType) -> Table:
        """The same on a device, made once."""
        if xp not in self._tables:
            chunks = list(self.chunks(DEVICE_CHUNK))
            edges = np.array([(chunk.at.start, chunk.at.stop) for chunk in chunks], np.int64).reshape(-1, 2)
            layer = np.array([chunk.layer for chunk in chunks], np.int32)
            ranges = np.zeros((len(self), 2), np.int64)
            for number in range(len(self)):
                own = np.flatnonzero(layer == number)
                ranges[number] = (own[0], own[-1] + 1) if len(own) else 0
            self._tables[xp] = Table(xp.asarray(edges), xp.asarray(layer), xp.asarray(ranges))
        return self._tables[xp]


def _cut(start: int, stop: int, size: int, layer: int) -> Iterator[Chunk]:
    for begin in range(start, stop, size):
        yield Chunk(slice(begin, min(begin + size, stop)), layer)


def summed(sums: Array, reduce: Reduce | None) -> Array:
    """Of sums of squares on this rank, those on all ranks together that hold parts of the vector."""
    return sums if reduce is None else reduce(sums)


def summed_whole(pairs: Iterable[tuple[Array, Array]], whole: Callable[[Array, int], Array]) -> np.ndarray:
    """Return the sums of squares (2, layers) of two vectors for each layer, which `whole` gathers from the ranks."""
    sums = [[sum_of_squares(whole(own, layer))[0] for own in pair] for layer, pair in enumerate(pairs)]
    return np.array(sums, np.float64).reshape(-1, 2).T


def ratios(above: Array, below: Array) -> Array:
    """above / below, and 1 where either is 0: a layer that is or goes nowhere has no scale of its own yet."""
    plain = (above == 0) | (below == 0)
    return np.where(plain, 1.0, above / np.where(plain, 1.0, below))


# Elements. Smaller tiles pay more for the calls, larger ones leave a core's second-level cache: four vectors and two
# scratches of float32 are 1.5 MiB.
TILE = 1 << 16
LINE = 64  # elements
PARTS = 4  # of a vector at least, so that scratch is small beside it

MASTERS = ("float32", "float64")
HALVES = ("float16", "bfloat16")
FLOATS = MASTERS + HALVES
_ADDED_TYPES = ({"float64"}, {"float32"}, {"float32", "float16"}, {"float32", "bfloat16"})
_FLOAT32 = np.dtype(np.float32)


def check_vectors(values: Array, gradients: Array, copy: Array | None) -> None:
    """Raises ValueError unless the vectors of a step fit together.

    `values` are a contiguous vector of float32 or float64; the gradients are like them, or of a half type where the
    values are float32; `copy` is of a half type then, the gradients' if these are of one.
    """
    is_usual = copy is None and values.dtype is gradients.dtype is _FLOAT32 and values.shape == gradients.shape
    if is_usual and values.strides == gradients.strides == (4,):
        return
    check_vector("values", values, MASTERS)
    _check_like("gradients", gradients, FLOATS, values)
    if copy is not None:
        _check_like("copy", copy, HALVES, values)
        if gradients.itemsize == 2 and copy.dtype != gradients.dtype:
            raise ValueError(f"copy must be of the gradients' type, {gradients.dtype}, found {copy.dtype}")


def check_vector(name: str, vector: Array, dtypes: tuple[str, ...] = FLOATS) -> None:
    """Raises ValueError unless it is a contiguous vector of one of these types."""
    if vector.ndim != 1 or not vector.flags.c_contiguous or vector.dtype.type.__name__ not in dtypes:
        raise ValueError(
            f"{name} must be a contiguous vector of {', '.join(dtypes[:-1])} or {dtypes[-1]}, found shape "
            f"{vector.shape}, strides {vector.strides}, {vector.dtype}"
        )


def _check_like(name: str, vector: Array, dtypes: tuple[str, ...], values: Array) -> None:
    check_vector(name, vector, dtypes)
    beside = vector.dtype.type.__name__ in HALVES and values.dtype == np.float32
    if vector.shape != values.shape or not (vector.dtype == values.dtype or beside):
        raise ValueError(
            f"{name} must have the shape and type of values, {values.shape} {values.dtype}, found {vector.shape} "
            f"{vector.dtype}"
        )


def tiles(count: int) -> Iterator[slice]:
    """The elements of a vector of so many, a tile at a time."""
    step = tile_of(count)
    for begin in range(0, count, step):
        yield slice(begin, min(begin + step, count))


def tile_of(count: int) -> int:
    """Elements of a tile of a vector of so many, in whole cache lines."""
    return min(TILE, LINE * max(1, -(-count // (PARTS * LINE))))


def tiles_of(vector: Array) -> Iterable[slice]:
    """Return the parts in which to work through a vector: tiles that fit the cache, or all of it on a GPU."""
    return tiles(len(vector)) if namespace(vector) is np else [slice(None)]


def add_scaled(target: Array, factor: float, vector: Array, keep: float = 1.0) -> None:
    """Set `target` to `keep * target + factor * vector`, in one pass. Half types are multiplied as float32."""
    if step := compiled_step(target, vector, float(factor), None, target):
        step.run("add_scaled", slice(None), (keep,))
        return
    if namespace(target) is not np and _has_kernel(target, vector):
        launch_or_note(partial(_launch_add_scaled, target, vector, keep, factor), (keep, factor))
        return
    for tile in tiles_of(target):
        if keep != 1:
            target[tile] *= float(keep)
        target[tile] += (float(factor) * widened(vector[tile])).astype(target.dtype, copy=False)


def _has_kernel(target: Array, vector: Array) -> bool:
    """Return whether kernels/add_scaled.cu serves these arrays of a device."""
    are_flat = target.shape == vector.shape and target.flags.c_contiguous and vector.flags.c_contiguous
    return are_flat and {type_name(target.dtype), type_name(vector.dtype)} in _ADDED_TYPES


def _launch_add_scaled(
    target: Array, vector: Array, keep: float, factor: float, _: Array = NULL, live: Array = NULL
) -> None:
    wide = max(target.dtype, vector.dtype, key=lambda one: one.itemsize)
    name = f"add_scaled_{type_name(target.dtype)}_{type_name(vector.dtype)}"
    args = target, vector, wide.type(keep), wide.type(factor), live, np.int64(target.size)
    launch(namespace(target), "add_scaled.cu", name, blocks(-(-target.size * wide.itemsize // PACK)), THREADS, args)


def accumulate(state: Array, vector: Array) -> None:
    """Add `vector` to `state`, and drop the tiny numbers of the sum, in one pass."""
    if step := compiled_step(state, vector, 1.0, None, state):
        step.run("sgd", slice(None), (0, 0, 1, 0))  # at the rate 0 and the momentum 1, the velocity is this sum
        return
    for tile in tiles_of(state):
        state[tile] += widened(vector[tile])
        drop_tiny(state[tile])


def walk(
    values: Array, gradients: Array, scale: float | Array, copy: Array | None, spares: int = 2
) -> Iterator[tuple[slice, Array, Array, tuple[Array, ...]]]:
    """For a step on the host, tile by tile: where it is, its values, `scale` times its gradients, and room for as many
    numbers `spares` times, the first of which may hold the gradients. Then the new values are rounded to `copy`."""
    (factor,) = scalars(values.dtype, scale)
    scratch = empty((spares, tile_of(len(values))), values.dtype)
    for tile in tiles(len(values)):
        value = values[tile]
        room = tuple(scratch[:, : len(value)])
        yield tile, value, read(gradients[tile], factor, room[0]), room
        if copy is not None:
            copy[tile] = value


def scalars(dtype: Any, *numbers: float) -> list[Array]:
    """Arrays of no dimension, which are not converted anew in every call: that costs more than a small tile."""
    return [np.asarray(number, dtype).reshape(()) for number in numbers]


TINY = 2.0**-100
"""A state of float32 that decays is 0 below this. It would become subnormal, which is slow on many processors."""

HELD = 2.0**-120


def drop_tiny(state: Array, least: float = TINY) -> None:
    """Set the numbers of a `state` to 0 that are below `least`. Only float32 on the host needs that."""
    if isinstance(state, np.ndarray) and state.dtype == np.float32:
        np.multiply(state, np.abs(state) >= least, out=state)


def hold_tiny(state: Array, unless: Array | None = None) -> None:
    """Keep the numbers of a `state` that are not 0 from falling below `HELD`, except where `unless` is not 0.

    That is for a divisor, and for a state of which only the sign counts.
    """
    if isinstance(state, np.ndarray) and state.dtype == np.float32:
        is_held = state != 0 if unless is None else (state != 0) & (unless == 0)
        np.copysign(np.maximum(np.abs(state), is_held * np.float32(HELD)), state, out=state)


def read(gradient: Array, scale: Array, out: Array) -> Array:
    """A tile's gradient times `scale` in the type of `out`: in `out`, or the gradient itself where it is that."""
    if gradient.dtype != out.dtype:
        np.copyto(out, gradient)  # the conversion alone is fast, within a multiplication it is not
        gradient = out
    return gradient if scale == 1 else np.multiply(gradient, scale, out=out)


def add_decay(slope: Array, value: Array, decay: Array, decayed: Spans, tile: slice, out: Array, spare: Array) -> Array:
    """`slope` + `decay` * `value` where the tile is decayed, `slope` elsewhere, in `out`."""
    if slope is not out:
        if decayed.whole:
            np.multiply(value, decay, out=out)
            return np.add(slope, out, out=out)
        np.copyto(out, slope)
    for piece in decayed.within(tile):
        np.multiply(value[piece], decay, out=spare[piece])
        np.add(out[piece], spare[piece], out=out[piece])
    return out


class CompiledStep(NamedTuple):
    """The vectors of a step for a compiled kernel. `first` and `second` are those that the optimiser keeps."""

    kernels: Any
    scale: float
    values: Array
    gradients: Array
    copy: Array | None
    first: Array
    second: Array | None

    def run(self, kernel: str, part: slice, numbers: Sequence[float], sums: Array | None = None) -> None:
        """Step a part of the vectors; kernels/native/optimisers.c says which `numbers` each kernel takes."""
        kernels, scale, values, gradients, copy, first, second = self
        if part.start or part.stop not in (None, len(values)):
            values, gradients, copy, first, second = [None if one is None else one[part] for one in self[2:]]
        if np.ndarray in map(type, numbers):
            numbers = [number.item() if isinstance(number, np.ndarray) else number for number in numbers]
        arguments = values, gradients, copy, scale, first, second, np.array(numbers, np.float32), sums
        if (noted := _NOTED.get()) is None:
            getattr(kernels, kernel)(*arguments)
        else:
            noted.append((getattr(kernels, kernel).__self__, *arguments))


_NOTED: ContextVar[list[tuple[Any, ...]] | None] = ContextVar("steps of one pass", default=None)


class OnePass:
    """A context whose steps go through memory together: all of them on one piece of the vectors, then on the next.

    They run when the block ends, and give the bits that they would give one after the other. So the block must not read
    or write its vectors in any other way than by `add_scaled` and by steps of one kernel. The values or the gradients
    of each step must be a range of one of the `vectors`, which have one length. Unless it `is_allowed` and compiled
    kernels serve these vectors, each step runs at once.
    """

    def __init__(self, is_allowed: bool, *vectors: Array | None):
        self._vectors = vectors
        self._calls: list[tuple[Any, ...]] | None = None
        if is_allowed and compiled(vectors[0], halves=vectors[1:]):
            self._calls = []

    def __enter__(self) -> None:
        self._token = _NOTED.set(self._calls)

    def __exit__(self, *_: object) -> None:
        _NOTED.reset(self._token)
        if self._calls and (module := extension()) is not None:
            module.run_together([for_kernel(one) for one in self._vectors if one is not None], self._calls)


def compiled_step(
    values: Array, gradients: Array, scale: float | Array, copy: Array | None, first: Array, second: Array | None = None
) -> CompiledStep | None:
    """Return the step if the compiled kernels serve its vectors, else None."""
    kernels = compiled(values, first, second, halves=(gradients, copy))
    if kernels is None:
        return None
    factor = scale if type(scale) is float else np.asarray(scale).item()  # which the kernel rounds to float32
    return CompiledStep(kernels, factor, values, for_kernel(gradients), for_kernel(copy), first, second)


class Postponed:
    """A context in which steps on a device note their kernels, instead of launching them.

    A CUDA graph can hold these, since `launch` lets them read their numbers and the scale from memory. The block must
    use the device only by `add_scaled`, by steps of one kernel, and by the functions that it notes.

    Attributes:
        numbers: Those of all kernels.
        scale: The factor on the gradients, which must be the same for all steps of optimisers in the block.
    """

    def __init__(self) -> None:
        self.numbers: list[float] = []
        self.scale: float | Array = 1.0
        self._kernels: list[tuple[partial[None], int]] = []

    def __enter__(self) -> "Postponed":
        self._token = POSTPONED.set(self)
        return self

    def __exit__(self, *_: object) -> None:
        POSTPONED.reset(self._token)

    @property
    def kind(self) -> tuple[Any, ...]:
        """What must be the same for one graph: the functions, and the addresses of the arrays that they are given."""
        return tuple(
            (kernel.func, *[one.data.ptr for one in kernel.args if namespace(one) is not np])
            for kernel, _ in self._kernels
        )

    def add(self, kernel: partial[None], numbers: Sequence[float] = ()) -> None:
        """Note a function that launches a kernel, given the scale and its `numbers` on the device."""
        self._kernels.append((kernel, len(self.numbers)))
        self.numbers += numbers

    def launch(self, scale: Array, numbers: Array) -> None:
        """Launch the kernels. `numbers` is a float64 copy of all. If the `scale` is NaN, they change nothing."""
        for kernel, start in self._kernels:
            kernel(scale, numbers[start:])


POSTPONED: ContextVar[Postponed | None] = ContextVar("postponed kernels", default=None)
"""The `Postponed` whose block runs now."""


def launch_or_note(kernel: partial[None], numbers: Sequence[float]) -> None:
    """Call a function that launches a kernel with these `numbers`; or note it, within a `Postponed`."""
    if (postponed := POSTPONED.get()) is None:
        kernel()
    else:
        postponed.add(kernel, numbers)


def launch_step(
    name: str,
    values: Array,
    gradients: Array,
    own: tuple[Array, ...],
    copy: Array | None,
    decayed: Spans | None,
    numbers: tuple[Any, ...],
    scale: float | Array,
    live: Array = NULL,
) -> None:
    """Take a whole step by the kernel `name` in the file of that name. Python's numbers become the values' type.

    It takes: values, gradients, the optimiser's own vectors, copy, bits of what decays, numbers, scale, live, count.
    If `live` is given, it reads the numbers there; see `Postponed`.
    """
    if (postponed := POSTPONED.get()) is not None:
        postponed.scale = scale
        postponed.add(partial(launch_step, name, values, gradients, own, copy, decayed, numbers), numbers)
        return
    count = len(values)
    xp, each = namespace(values), PACK // values.dtype.itemsize
    bits = NULL if decayed is None or decayed.whole else decayed.bits(xp)
    args = (values, gradients, *own, NULL if copy is None else copy, bits, *typed(values.dtype, *numbers))
    args += (*scale_arguments(values.dtype, scale), live, np.int64(count))
    launch(xp, f"{name}.cu", f"{name}_{types(gradients, copy)}", blocks(-(-count // each)), THREADS, args)


def types(gradients: Array, copy: Array | None) -> str:
    """The end of a kernel's name."""
    return f"{type_name(gradients.dtype)}_{gradients.dtype.name if copy is None else copy.dtype.name}"


def typed(dtype: Any, *numbers: Any) -> tuple[Any, ...]:
    """A kernel's scalars; those that are NumPy's already stay what they are."""
    return tuple(number if isinstance(number, np.integer) else dtype.type(number) for number in numbers)


def scale_arguments(dtype: Any, scale: float | Array) -> tuple[Any, Any]:
    """A scale that the host knows, or one that the device keeps and nobody has to wait for."""
    on_host = isinstance(scale, int | float | np.generic)
    return (dtype.type(scale), NULL) if on_host else (dtype.type(0), scale)
