"""The table: what becomes of the split axis in each function. What is not in it is refused.

Most of the tape's rules are composed of a few primitives. So those primitives have a rule here, and such a function
keeps the tape's: `np.var` is two sums and some arithmetic, and `np.fft.rfft2` is two transforms.

A rule never branches on this rank's slab, only on whole shapes. So all ranks record the same entries on their tapes,
and their backwards exchange in one order.
"""

from operator import attrgetter
from typing import Any, NoReturn

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from mpitrain.ops.tape import functions, traced
from mpitrain.ops.tape import rules as tape
from mpitrain.ops.tape.primitive import Function
from mpitrain.parallel.space.array import RULES, Split, SplitError
from mpitrain.parallel.space.rules import indexing, matching, reductions, shapes


def _numpy(names: str) -> list[Any]:
    return [attrgetter(name)(np) for name in names.split() if hasattr(np, name.partition(".")[0])]


def _composed(function: Any, *arguments: Any, **options: Any) -> Any:
    """Call the tape's rule, which comes back here for each of its steps."""
    return traced.FUNCTIONS[function](*arguments, **options)


def _of_shape(function: Function, *arguments: Any, **options: Any) -> Any:
    """Call a function that reads only shapes and types."""
    hollow = [np.broadcast_to(np.zeros((), x.dtype), x.shape) if isinstance(x, Split) else x for x in arguments]
    return function(*hollow, **options)


def _custom_gradient(function: Function) -> NoReturn:
    raise SplitError(
        "would see only a slab, expected whole arrays; for a straight-through estimator write "
        "x + nn.stop_gradient(f(x) - x)",
        "a function with nn.custom_gradient",
    )


_TABLE: dict[Function, list[Any]] = {
    matching.elementwise: [
        np.ufunc,  # stands for all that work on single elements
        *_numpy("angle around astype clip copy fix imag isclose isneginf isposinf nan_to_num real round sinc"),
        *tape.elementwise.UFUNCS,
        *attrgetter("_astype", "_copy", "_imag", "_real", "_where", "logistic", "relu")(tape.elementwise),
        tape.reductions._root,
    ],
    _composed: [
        *_numpy("""
            select take delete diagonal diag tril triu
            reshape ravel squeeze expand_dims atleast_1d atleast_2d atleast_3d broadcast_to broadcast_arrays
            transpose swapaxes moveaxis matrix_transpose linalg.matrix_transpose flip flipud fliplr rot90
            roll repeat tile diff gradient
            concatenate append stack hstack vstack dstack column_stack split array_split hsplit vsplit unstack
            sum mean average nansum nanmean var std max amax min amin ptp trapezoid trace linalg.norm
            dot vdot vecdot inner outer cross tensordot einsum
            fft.fft fft.ifft fft.rfft fft.irfft fft.fft2 fft.ifft2 fft.rfft2 fft.irfft2
            fft.fftn fft.ifftn fft.rfftn fft.irfftn fft.fftshift fft.ifftshift
        """),
        *((ufunc, "reduce") for ufunc in (np.add, np.maximum, np.minimum)),
    ],
    _of_shape: _numpy("shape ndim size result_type iscomplexobj isrealobj"),
    matching.looked_up: [np.isin, np.digitize],
    matching.where: [np.where],
    matching.matmul: [np.matmul, np.linalg.matmul],
    matching.tensordot: [tape.products.tensordot],
    matching.contract: [tape.products.contract],
    matching.of_matrices: _numpy("linalg.solve linalg.inv linalg.det linalg.slogdet linalg.cholesky"),
    matching.take_along_axis: [np.take_along_axis],
    indexing.getitem: [tape.indexing.getitem],
    indexing.setitem: [tape.indexing.setitem],
    indexing.overwrite: [traced.overwrite],
    shapes.transpose: [tape.shapes._transpose],
    shapes.reshape: [tape.shapes._reshape],
    shapes.broadcast: [tape.shapes._broadcast],
    shapes.concatenate: [tape.shapes._concatenate],
    shapes.roll: [tape.shapes._roll],
    shapes.pad: [np.pad],
    shapes.windows: [sliding_window_view],
    shapes.filled_like: [np.zeros_like, np.ones_like, np.empty_like],
    shapes.full_like: [np.full_like],
    shapes.transform: [tape.fourier._transform],
    reductions.total: [tape.reductions._sum],
    reductions.extreme: [tape.reductions._extreme],
    reductions.position: [np.argmax, np.argmin],
    reductions.counted: [np.any, np.all, np.count_nonzero],
    reductions.product: [np.prod, (np.multiply, "reduce")],
    reductions.vector_norm: [np.linalg.vector_norm],
    reductions.exponential: [functions._softmax, functions._log_softmax, functions._logsumexp],
    reductions.segment_sum: [tape.indexing.scatter],
    reductions.on_other_axes(-1): [np.sort, np.argsort],
    reductions.on_other_axes(None): [
        *_numpy("cumsum cumprod median nanmax nanmin nanstd nanvar"),
        *((ufunc, "accumulate") for ufunc in (np.add, np.multiply)),
    ],
    _custom_gradient: [functions.custom_gradient],
}
RULES.update((function, rule) for rule, listed in _TABLE.items() for function in listed)
