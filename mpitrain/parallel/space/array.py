"""An array that knows that it is split: this rank's slab, the axis, and the length of the whole axis.

It takes part in NumPy as a traced array does. Each call is looked up in `RULES`, and refused if it is not there.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import numpy as np

from mpitrain.base.array import Array
from mpitrain.errors import UsageError
from mpitrain.ops.tape.primitive import Function
from mpitrain.ops.tape.refusals import users_line
from mpitrain.ops.tape.rules.indexing import _getitem, along
from mpitrain.ops.tape.rules.shapes import as_operand
from mpitrain.ops.tape.tape import OPEN, Parts
from mpitrain.ops.tape.traced import Distributed, any_traced
from mpitrain.parallel.collectives import AgreedCall, _allgather, _allreduce, _alltoall
from mpitrain.parallel.space.slabs import Segment, Slabs, with_length

RULES: dict[Any, Callable[..., Any]] = {}
"""For a function of NumPy or of the tape: what is called instead, with that function first. rules/ fills it."""

LISTED = (
    "expected a function that docs/reference/automatic-differentiation.md lists under 'Split arrays'; "
    "reduce that axis first"
)


class SplitError(UsageError):
    """Refuses a call that the slabs cannot compute. The `reason` follows the `name` of the call, and has a remedy."""

    def __init__(self, reason: str, name: str = "this operation"):
        super().__init__(f"{users_line()}: {name} {reason}, or train without space in the mesh")
        self.reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        return UsageError, self.args


class Split(Distributed):
    """An array of which this rank has the slab `local`, plain or traced: the rows `slabs.own(length)` along `axis`."""

    __slots__ = ("axis", "length", "slabs")

    def __init__(self, local: Array, axis: int, length: int, slabs: Slabs):
        self.local, self.axis, self.length, self.slabs = local, axis, length, slabs
        for tape in OPEN.get():
            tape.parts = tape.parts or parts_of(slabs)

    @classmethod
    def of(cls, whole: Array, axis: int, slabs: Slabs) -> "Split":
        """Cut this rank's slab out of an array that all ranks hold. The slab is a view."""
        axis %= whole.ndim
        return cls(rows_of(whole, axis, slabs.own(whole.shape[axis])), axis, whole.shape[axis], slabs)

    def whole(self) -> Array:
        """Gather the whole array on every rank. Collective."""
        return collectively(_allgather, self.slabs, self.local, axis=self.axis, counts=self.slabs.counts(self.length))

    def like(self, local: Array, axis: int | None = None) -> "Split":
        """Return a split array of the same length with another slab, in which the split axis may be another `axis`."""
        return Split(local, self.axis if axis is None else axis, self.length, self.slabs)

    def rearranged(self, segments: tuple[Segment, ...], fill: Any = 0) -> "Split":
        """Return the array whose split axis consists of these `segments` of the present one. Collective."""
        local = self.slabs.fetch(self.local, self.axis, self.slabs.route(self.length, segments), fill)
        return Split(local, self.axis, sum(one.rows for one in segments), self.slabs)

    def split_along(self, axis: int) -> "Split":
        """Return the same array, split along this `axis`. Collective: an alltoall, unless it is the present one."""
        if axis == self.axis:
            return self
        slabs, length = self.slabs, self.shape[axis]
        axes = {"split": (axis, slabs.counts(length)), "concat": (self.axis, slabs.counts(self.length))}
        return Split(collectively(_alltoall, slabs, self.local, is_even=False, **axes), axis, length, slabs)

    @property
    def shape(self) -> tuple[int, ...]:  # type: ignore[override]
        """The shape of the whole array."""
        return with_length(self.local.shape, self.axis, self.length)

    size = property(lambda x: math.prod(x.shape))
    nbytes = property(lambda x: x.size * x.itemsize)
    dtype = property(lambda x: x.local.dtype)
    ndim = property(lambda x: x.local.ndim)
    itemsize = property(lambda x: x.local.itemsize)
    device = property(lambda x: x.local.device)

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Any:
        if self.axis == 0:
            raise SplitError("goes along the split axis, expected another axis; use slices such as x[1:]", "a loop")
        return (self[row] for row in range(len(self)))  # type: ignore[index]

    def __repr__(self) -> str:
        return f"Split(shape={self.shape}, axis={self.axis}, rows={self.slabs.own(self.length)}, local={self.local!r})"

    def __copy__(self) -> Array:
        return np.copy(self)

    def __reduce__(self) -> NoReturn:
        self.resolved()

    def resolved(self) -> NoReturn:
        raise SplitError(f"needs all numbers of an array that is split along axis {self.axis}, {LISTED}")

    def apply(self, function: Any, /, *arguments: Any, **options: Any) -> Any:
        try:
            if options.pop("out", None) is not None:
                raise SplitError(
                    "with out=, or plain += x, writes into a whole array, expected a result; write y = y + x"
                )
            if (rule := RULES.get(np.ufunc if _is_elementwise(function) else function)) is None:
                raise SplitError(f"does not take an array that is split along axis {self.axis}, {LISTED}")
            return rule(function, *arguments, **options)
        except SplitError as error:
            if (name := _name_of(function)) is None:
                raise
            raise SplitError(error.reason, name) from None
        except TypeError as error:
            if (name := _name_of(function)) is None:
                raise
            raise SplitError(f"does not take these arguments with a split array ({error}), {LISTED}", name) from error

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        if method == "__call__":
            return self.apply(ufunc, *operands, **options)
        if method == "outer" and not options:
            a, b = map(as_operand, operands)
            return ufunc(a[(..., *(None,) * b.ndim)], b)
        return self.apply((ufunc, method), *operands, **{"axis": 0} | options)


def _is_elementwise(function: Any) -> bool:
    return isinstance(function, np.ufunc) and function.signature is None


def _name_of(function: Any) -> str | None:
    """Return the name by which users know a function of NumPy. None for the tape's own."""
    if isinstance(function, tuple):
        return f"np.{function[0].__name__}.{function[1]}"
    module = getattr(function, "__module__", None) or "numpy"
    return f"{module.replace('numpy', 'np')}.{function.__name__}" if module.startswith("numpy") else None


def rows_of(x: Array, axis: int, rows: range) -> Array:
    """Return some consecutive rows of a plain or traced array."""
    return _getitem(x, index=along(axis, slice(rows.start, rows.stop)))


def collectively(collective: Function, slabs: Slabs, x: Array, **options: Any) -> Array:
    """Run a collective primitive on the ranks of the `slabs`. It is recorded only if `x` has a gradient."""
    return AgreedCall(slabs.world, x, [], any_traced(x)).run(collective, algorithm="auto", **options)


def summed(slabs: Slabs, x: Array) -> Array:
    """Return the sum of a plain or traced array over all ranks of the `slabs`. Collective."""
    return collectively(_allreduce, slabs, x, op="sum")


def parts_of(slabs: Slabs) -> Parts:
    """Return how the ranks of the `slabs` share the gradient of an array that is not split."""
    return Parts(slabs.rank == 0, partial(summed, slabs))
