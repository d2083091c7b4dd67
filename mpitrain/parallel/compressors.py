"""To send less of a vector: fewer bits, fewer numbers, or two thin matrices. The rest is for `error_feedback`.

| name                  | sends, of n numbers                        | paper                                          |
| --------------------- | ------------------------------------------ | ---------------------------------------------- |
| bf16, fp16            | 2 n bytes                                  |                                                |
| topk(share=0.01)      | the largest: 8 bytes each                  | Lin et al., Deep gradient compression, 2018    |
| qsgd                  | n bytes, and 4 for each 1024               | Alistarh et al., QSGD, 2017                    |
| sign                  | n / 8 bytes, and 4 for each parameter      | Zheng, Huang and Kwok 2019 (block-wise)        |
| powersgd(rank=4)      | 4 rank (rows + columns) bytes for a matrix | Vogels, Karimireddy and Jaggi, PowerSGD, 2019  |
"""

from collections.abc import Callable, Iterator
from math import prod

import numpy as np

from mpitrain.base.array import Array, assign, namespace, to_host
from mpitrain.base.memory import empty
from mpitrain.base.scalars import NativeArguments
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.cast import cast, widened
from mpitrain.ops.compress import Quantised, Signs, dequantise, pack_signs, quantise, top_k, unpack_signs
from mpitrain.ops.dropout import philox_key
from mpitrain.ops.flat import TILE, add_scaled
from mpitrain.ops.matmul import matmul, reproducible_product
from mpitrain.parallel.pieces import ShardLayout
from mpitrain.parallel.wide_sums import sum_type
from mpitrain.world import World

CHUNK = 4096
"""Numbers among which `ChunkedTopK` chooses."""

SPARSE_SHARE = 1 / 32
"""The share of each chunk that `ChunkedTopK` sends by default."""

ROW = 4
"""Bytes of which each rank's message is a multiple: a GPU reads a float32 only at such an address."""


class Compressor(NativeArguments):
    """Of float32 vectors of a layout. A subclass says how one is packed, and what a packed one stands for."""

    of_updates = False
    """It is made for what an optimiser did, not for gradients."""

    def __init__(self, layout: Layout, rank: int):
        """`rank` makes the random numbers of ranks differ, where there are any."""
        self.layout = layout

    def pack(self, vector: Array) -> Array:
        """As uint8, equally many for each vector."""
        raise NotImplementedError

    def add(self, packed: Array, out: Array, factor: float) -> None:
        """Add `factor` times what `packed` stands for to `out`."""
        raise NotImplementedError

    def mean(self, world: World, vector: Array, out: Array, factor: float) -> None:
        """Write `factor` times the mean of what all ranks send into `out`. Collective.

        What this rank does not send stays in `vector`.
        """
        packed = self.pack(vector)
        table = empty((world.size, -(-packed.size // ROW) * ROW), np.uint8, namespace(vector))
        table[world.rank, : packed.size] = packed
        table[world.rank, packed.size :] = 0
        self._unpack_all(world.allgather(table)[:, : packed.size], world.rank, vector, out, factor / world.size)

    def _unpack_all(self, table: Array, rank: int, vector: Array, out: Array, factor: float) -> None:
        """Set `out` to `factor` times the sum of the packed rows, and subtract this `rank`'s row from `vector`."""
        self.add(table[rank], vector, -1.0)
        out[...] = 0
        for packed in table:
            self.add(packed, out, factor)

    def state(self) -> dict[str, Array]:
        """What it remembers from one vector to the next."""
        return {}


class SharedExactly(Compressor):
    """Another compressor for a tensor rank. What all such ranks repeat, mostly norms and biases, goes as float32."""

    def __init__(self, inner: Compressor):
        self.inner, self.layout = inner, inner.layout
        self.spans = [slot.span for slot in inner.layout.slots if slot.cut is None]
        self.count = sum(span.stop - span.start for span in self.spans)

    def pack(self, vector: Array) -> Array:
        rest = vector.copy()
        for span in self.spans:
            rest[span] = 0
        exact = (vector[span].astype(np.float32, copy=False).view(np.uint8) for span in self.spans)
        return np.concatenate([*exact, self.inner.pack(rest)])

    def add(self, packed: Array, out: Array, factor: float) -> None:
        shared = np.concatenate([out[span] for span in self.spans])
        shared += np.float32(factor) * packed[: 4 * self.count].view(np.float32)
        self.inner.add(packed[4 * self.count :], out, factor)
        for span in self.spans:
            out[span], shared = shared[: span.stop - span.start], shared[span.stop - span.start :]

    def state(self) -> dict[str, Array]:
        return self.inner.state()


def compressor_for(make: Callable[[Layout, int], Compressor], layout: Layout, rank: int) -> Compressor:
    """Make a replica's compressor. Those with a `mean` of their own treat each parameter by itself anyway."""
    made, cut = make(layout, rank), {slot.cut is not None for slot in layout.slots}
    return SharedExactly(made) if len(cut) == 2 and type(made).mean is Compressor.mean else made


def without_later_copies(vector: Array, layout: Layout) -> Array:
    """Set to zero what an earlier rank of the replica compresses (copies.py), and return the `vector`."""
    for slot in layout.slots:
        if slot.name in layout._later_copies:
            vector[slot.span][...] = 0
    return vector


class Half(Compressor):
    """Rounded to a half type, which is also how few ranks sum them. Of many, each sums a block in float32."""

    kind = "bfloat16"

    def __init__(self, layout: Layout, rank: int):
        import ml_dtypes  # noqa: F401  (NumPy knows bfloat16 from it)

        super().__init__(layout, rank)

    def pack(self, vector: Array) -> Array:
        return cast(vector, empty(vector.shape, self.kind, namespace(vector))).view(np.uint8)

    def add(self, packed: Array, out: Array, factor: float) -> None:
        add_scaled(out, factor, packed.view(self.kind))

    def mean(self, world: World, vector: Array, out: Array, factor: float) -> None:
        packed = self.pack(vector)
        self.add(packed, vector, -1.0)
        sent = packed.view(self.kind)
        if sum_type(sent.dtype, world.size) == sent.dtype:
            world.allreduce(sent, "mean")
        else:
            blocks = namespace(sent).zeros((world.size, -(-sent.size // world.size)), sent.dtype)
            blocks.reshape(-1)[: sent.size] = sent
            cast(widened(world.alltoall(blocks)).reshape(blocks.shape).mean(axis=0), blocks[world.rank])
            sent = world.allgather(blocks).reshape(-1)[: sent.size]
        cast(sent, out)
        out *= factor


class Float16(Half):
    kind = "float16"


class TopK(Compressor):
    """Only the numbers that are furthest from 0, and where they are."""

    def __init__(self, layout: Layout, rank: int, share: float = 0.01):
        super().__init__(layout, rank)
        self.kept = max(1, round(share * layout.size))

    def pack(self, vector: Array) -> Array:
        places, numbers = top_k(vector, self.kept)
        return np.concatenate([places.view(np.uint8), numbers.view(np.uint8)])

    def add(self, packed: Array, out: Array, factor: float) -> None:
        places, numbers = packed[: 4 * self.kept].view(np.int32), packed[4 * self.kept :].view(np.float32)
        out[places] += np.float32(factor) * numbers


class ChunkedTopK(Compressor):
    """The numbers of each chunk that are furthest from 0, in 14 bits each: 12 for the place, the sign, and the size.

    A size is small or large: at most the mean of those that the chunk sends, or above. Both stand for their own mean.
    """

    def __init__(self, layout: Layout, rank: int, share: float = SPARSE_SHARE):
        super().__init__(layout, rank)
        self.kept = min(max(1, round(share * CHUNK)), layout.count)

    def pack(self, vector: Array) -> Array:
        xp = namespace(vector)
        tiles = (self._encode(vector[start : start + TILE * 16]) for start in range(0, len(vector), TILE * 16))
        levels, codes = map(xp.concatenate, zip(*tiles, strict=True))
        fours = _in_rows(codes.ravel(), 4)
        high = fours >> 8  # 6 bits each, so that the fourth fits into what the others leave
        shared = high[:, :3] << 2 | high[:, 3:] >> xp.arange(0, 6, 2) & 3
        parts = (part.astype(np.uint8).ravel() for part in (fours & 255, shared))
        return xp.concatenate([levels.ravel().view(np.uint8), *parts])

    def _encode(self, vector: Array) -> tuple[Array, Array]:
        """Return the two sizes of each chunk of a vector, (chunks, 2), and the 14 bits of its numbers."""
        xp, rows = namespace(vector), _in_rows(vector, CHUNK)
        each = xp.arange(len(rows))[:, np.newaxis]
        places = xp.sort(xp.argpartition(abs(rows), CHUNK - self.kept, axis=1)[:, CHUNK - self.kept :], axis=1)
        sizes = abs(rows[each, places])
        is_sent = sizes != 0
        middle = _mean_where(sizes, is_sent)[:, np.newaxis]
        levels = xp.stack([_mean_where(sizes, is_sent & ~(sizes > middle)), _mean_where(sizes, sizes > middle)], axis=1)
        places = xp.where(is_sent, places, abs(rows).argmax(axis=1)[:, np.newaxis])  # no size is 0: repeat another one
        numbers = rows[each, places]
        return levels.astype(np.float32), places * 4 + (numbers < 0) * 2 + (abs(numbers) > middle)

    def add(self, packed: Array, out: Array, factor: float) -> None:
        xp, chunks = namespace(out), -(-len(out) // CHUNK)
        levels, bits = packed[: 8 * chunks].view(np.float32).reshape(chunks, 2), packed[8 * chunks :].astype(np.int64)
        low, shared = (part.reshape(len(bits) // 7, -1) for part in xp.split(bits, [len(bits) // 7 * 4]))
        fourth = ((shared & 3) << xp.arange(0, 6, 2)).sum(axis=1, keepdims=True)
        codes = (xp.concatenate([shared >> 2, fourth], axis=1) << 8 | low).ravel()
        codes, each = codes[: chunks * self.kept].reshape(chunks, -1), xp.arange(chunks)[:, np.newaxis]
        sizes = np.float32(factor) * levels[each, codes & 1]
        places = each * CHUNK + (codes >> 2)
        out[places] = out[places] + xp.where(codes & 2 != 0, -sizes, sizes)  # a repeated place counts once


def _in_rows(vector: Array, length: int) -> Array:
    """Return a copy of a vector in rows of some `length`, filled up with zeros."""
    rows = namespace(vector).zeros((-(-len(vector) // length), length), vector.dtype)
    rows.reshape(-1)[: len(vector)] = vector
    return rows


def _mean_where(rows: Array, is_chosen: Array) -> Array:
    """Return the mean of the chosen numbers of each row; 0 if there are none."""
    return (rows * is_chosen).sum(axis=1) / is_chosen.sum(axis=1).clip(1, None)


class Tiled(Compressor):
    """Sends a few bits of every number. They are unpacked tile by tile, so that the numbers stay in a CPU's cache."""

    def _tiles(self, out: Array) -> Iterator[tuple[slice, slice, slice]]:
        """Yield each tile's range in the vector `out`, and the ranges of its codes and scales in a packed vector."""
        raise NotImplementedError

    def _unpack(self, codes: Array, scales: Array, out: Array) -> Array:
        """Write the numbers of a tile into `out`, and return it. The `codes` and `scales` are bytes."""
        raise NotImplementedError

    def add(self, packed: Array, out: Array, factor: float) -> None:
        for span, codes, scales in self._tiles(out):
            part = out[span]
            numbers = self._unpack(packed[codes], packed[scales], np.empty_like(part))
            numbers *= np.float32(factor)
            part += numbers

    def _unpack_all(self, table: Array, rank: int, vector: Array, out: Array, factor: float) -> None:
        if type(self).add is not Tiled.add:  # a subclass says what a packed vector stands for
            super()._unpack_all(table, rank, vector, out, factor)
            return
        if self.layout.size < len(out):  # it has gaps between parameters
            out[...] = 0
        for span, codes, scales in self._tiles(out):
            total, rest = out[span], vector[span]
            scratch = np.empty_like(total)
            for sender, packed in enumerate(table):
                numbers = self._unpack(packed[codes], packed[scales], scratch if sender else total)
                if sender == rank:
                    rest -= numbers
                if sender:
                    total += numbers
            if factor != 1:
                total *= factor


def _cuts(vector: Array) -> Iterator[tuple[int, int]]:
    """Yield where each tile of a vector starts and stops. On a GPU all of it is one tile."""
    count = len(vector)
    step = TILE if namespace(vector) is np else max(count, 1)
    return ((start, min(start + step, count)) for start in range(0, count, step))


class QSGD(Tiled):
    """8 bits for each number, rounded up or down by chance, so that the mean of many is right."""

    def __init__(self, layout: Layout, rank: int):
        super().__init__(layout, rank)
        self._key, self._sent = philox_key(rank, "qsgd"), np.zeros((), np.int64)

    def pack(self, vector: Array) -> Array:
        packed = quantise(vector, key=self._key, step=int(self._sent))
        self._sent += 1
        return np.concatenate([packed.scales.view(np.uint8), packed.codes.view(np.uint8)])

    def _tiles(self, out: Array) -> Iterator[tuple[slice, slice, slice]]:
        first_code = 4 * -(-len(out) // 1024)
        for start, stop in _cuts(out):
            scales = slice(4 * (start // 1024), 4 * -(-stop // 1024))
            yield slice(start, stop), slice(first_code + start, first_code + stop), scales

    def _unpack(self, codes: Array, scales: Array, out: Array) -> Array:
        return dequantise(Quantised(codes.view(np.int8), scales.view(np.float32)), out)

    def state(self) -> dict[str, Array]:
        return {"draws": self._sent}


class Sign(Tiled):
    """One bit for each number, and one scale for each parameter. Of updates: the scale then knows the learning rate."""

    of_updates = True

    def pack(self, vector: Array) -> Array:
        parts = [part for slot in self.layout.slots for part in pack_signs(vector[slot.span])]
        return np.concatenate([part.view(np.uint8) for part in parts])

    def _tiles(self, out: Array) -> Iterator[tuple[slice, slice, slice]]:
        first_bits = 0
        for slot in self.layout.slots:
            part = out[slot.span]
            scale = first_bits + -(-len(part) // 8)
            for start, stop in _cuts(part):
                bits = slice(first_bits + start // 8, first_bits + -(-stop // 8))
                yield slice(slot.offset + start, slot.offset + stop), bits, slice(scale, scale + 4)
            first_bits = scale + 4

    def _unpack(self, codes: Array, scales: Array, out: Array) -> Array:
        return unpack_signs(Signs(codes, scales.copy().view(np.float32)), out)


def orthonormal(matrix: Array) -> Array:
    """Return Q of the QR decomposition of a tall matrix, by Householder's reflections, in float64.

    Every replica computes it for itself. So it uses no LAPACK, whose last bits depend on the processor.
    """
    columns, normals = np.array(matrix.T, np.float64, order="C"), []

    def reflect(rows: Array, normal: Array) -> None:
        rows -= 2 * (rows * normal).sum(axis=1, keepdims=True) * normal

    for start in range(len(columns)):
        normal = columns[start, start:].copy()
        if normal[1:].any():
            normal[0] += np.copysign(np.sqrt((normal * normal).sum()), normal[0])
            normal /= np.sqrt((normal * normal).sum())
            reflect(columns[start + 1 :, start:], normal)
            normals.append((start, normal))
    basis = np.eye(*columns.shape)
    for start, normal in reversed(normals):
        reflect(basis[start:, start:], normal)
    return basis.T


class PowerSGD(Compressor):
    """Each matrix as the product of two thin ones, left (rows, rank) and right (columns, rank), by one step of power
    iteration that begins where the last one ended. What is no matrix is sent as it is."""

    def __init__(self, layout: Layout, _: int, rank: int = 4):
        super().__init__(layout, 0)
        if isinstance(layout, ShardLayout):
            raise UsageError(f"{type(self).__name__} needs whole matrices: expected a mesh without shard", agreed=True)
        random = np.random.default_rng(0)
        self.matrices = list[tuple[slice, tuple[int, int]]]()
        self.others = list[slice]()
        for slot in layout.slots:
            rows = prod(slot.shape[:1])
            columns = prod(slot.shape) // max(rows, 1)
            if len(slot.shape) > 1 and rank * (rows + columns) < rows * columns:
                self.matrices.append((slot.span, (rows, columns)))
            else:
                self.others.append(slot.span)
        self.rank = rank
        self.rights = random.standard_normal(sum(rank * columns for _, (_, columns) in self.matrices), np.float32)
        self._first_rights = self.rights.copy()

    def pack(self, vector: Array) -> Array:
        return (
            np.concatenate(self._factors(vector, lambda factor: factor)).astype(np.float32, copy=False).view(np.uint8)
        )

    def add(self, packed: Array, out: Array, factor: float) -> None:
        numbers = packed.view(np.float32)
        lefts, rights = numbers[: numbers.size - self.rights.size], numbers[numbers.size - self.rights.size :]
        for (span, _), left, right in zip(self.matrices, self._cut(lefts, 0), self._cut(rights, 1), strict=True):
            out[span] += np.float32(factor) * reproducible_product(left, right.T).ravel()
        for span, sent in self._as_they_are(lefts):
            out[span] += np.float32(factor) * sent

    def mean(self, world: World, vector: Array, out: Array, factor: float) -> None:
        """Take the mean of the factors. What this rank sends is as much as all: the error is what the mean lacks."""
        lefts, rights = self._factors(vector, lambda thin: world.allreduce(thin, "mean"))
        if self.layout.size < len(out):  # it has gaps between parameters
            out[...] = 0
        for (span, shape), left, right in zip(self.matrices, self._cut(lefts, 0), self._cut(rights, 1), strict=True):
            product, rest = out[span].reshape(shape), vector[span].reshape(shape)
            rows = max(1, TILE // shape[1]) if namespace(vector) is np else shape[0]  # so many stay in a CPU's cache
            for start in range(0, shape[0], rows):
                part = slice(start, start + rows)
                matmul(left[part], right.T, product[part], reproducible=True)
                rest[part] -= product[part]
                product[part] *= factor
        for span, sent in self._as_they_are(lefts):
            out[span], vector[span] = factor * sent, 0

    def _factors(self, vector: Array, combined: Callable[[Array], Array]) -> tuple[Array, Array]:
        """All left ones, with what is no matrix behind them, and all right ones."""
        self.rights, self._first_rights = map(namespace(vector).asarray, (self.rights, self._first_rights))
        for right, first in zip(self._cut(self.rights, 1), self._cut(self._first_rights, 1), strict=True):
            right += first * ~right.any(axis=0)  # a gradient of 0 leaves zeros, from which the iteration finds nothing
        pairs = [vector[span].reshape(shape) for span, shape in self.matrices]
        lefts = [
            reproducible_product(matrix, right) for matrix, right in zip(pairs, self._cut(self.rights, 1), strict=True)
        ]
        flat = combined(np.concatenate([*(left.ravel() for left in lefts), *(vector[span] for span in self.others)]))
        for left in self._cut(flat, 0):
            assign(left, orthonormal(to_host(left)))
        rights = [reproducible_product(matrix.T, left) for matrix, left in zip(pairs, self._cut(flat, 0), strict=True)]
        joined = combined(np.concatenate([right.ravel() for right in rights]) if rights else self.rights)
        self.rights = joined.astype(np.float32, copy=False)  # a resume reads them into this type
        return flat, joined

    def _cut(self, factors: Array, side: int) -> Iterator[Array]:
        """The factors of each matrix."""
        for _, shape in self.matrices:
            count = shape[side] * self.rank
            yield factors[:count].reshape(shape[side], self.rank)
            factors = factors[count:]

    def _as_they_are(self, lefts: Array) -> Iterator[tuple[slice, Array]]:
        """What is no matrix."""
        rest = lefts[sum(self.rank * rows for _, (rows, _) in self.matrices) :]
        for span in self.others:
            yield span, rest[: span.stop - span.start]
            rest = rest[span.stop - span.start :]

    def state(self) -> dict[str, Array]:
        return {"rights": self.rights}
