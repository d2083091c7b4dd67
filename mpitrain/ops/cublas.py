"""Matrix products on a GPU: cuBLAS, called with a handle and a workspace of our own.

CuPy's `matmul` will not do. It is refused while a graph is recorded, takes no stacks of bfloat16, copies stacks that
are transposed, and has no public switch for TF32. cuBLAS can be recorded if its workspace is the caller's.

cuBLAS reads matrices by columns, so it sees each of ours as its transpose: out = a b is asked for as out' = b' a'.

    NVIDIA, cuBLAS documentation: cublasGemmStridedBatchedEx, cublasSetWorkspace and "CUDA Graphs Support"
"""

import ctypes
import threading
from ctypes import c_int, c_longlong, c_size_t, c_void_p
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import WITH_TF32, Array, namespace
from mpitrain.errors import UsageError
from mpitrain.memory import empty

TYPES = {"float32": 0, "float64": 1, "float16": 2, "bfloat16": 14}
"""cudaDataType."""

IN_FLOAT32, IN_FLOAT64, IN_TF32 = 68, 70, 77
"""cublasComputeType_t."""

ANY_ALGORITHM = -1
SUMS_STAY_WIDE = 16  # cublasMath_t: partial sums of half types are not rounded
WORKSPACE = 32 << 20  # bytes, as NVIDIA recommends for Hopper


class Operand(NamedTuple):
    """A stack of matrices as cuBLAS takes it. Steps count elements: from row to row, and from matrix to matrix."""

    array: Array
    transposed: bool  # it is stored by columns, and `leading` goes from column to column
    leading: int
    stride: int


def product(a: Array, b: Array, out: Array, accumulate: bool) -> None:
    """Set out = a @ b, or out += a @ b, on the current stream. Shapes are as for NumPy's `matmul`."""
    xp = namespace(out)
    if b.ndim == 1:
        b, out = b[:, None], out[..., None]
    if a.ndim == 1:
        a, out = a[None], out[..., None, :]
    stacks = np.broadcast_shapes(a.shape[:-2], b.shape[:-2]) if a.ndim + b.ndim > 4 else ()
    if a.shape[-1] != b.shape[-2] or out.shape != (*stacks, a.shape[-2], b.shape[-1]):
        raise ValueError(f"matmul: shapes {a.shape} and {b.shape} do not give {out.shape}")
    if not out.size or not a.shape[-1]:
        if not accumulate:
            out[...] = 0
    elif out.ndim > 3:
        for at in np.ndindex(stacks[:-1]):
            left, right = (xp.broadcast_to(x, (*stacks, *x.shape[-2:]))[at] for x in (a, b))
            product(left, right, out[at], accumulate)
    elif (result := _in_place(out)) is None or result.transposed or not a.dtype == b.dtype == out.dtype:
        kind = np.result_type(a.dtype, b.dtype)
        product(a.astype(kind, copy=False), b.astype(kind, copy=False), found := empty(out.shape, kind, xp), False)
        out[...] = out + found if accumulate else found
    else:
        compute = IN_FLOAT64 if out.itemsize == 8 else IN_FLOAT32
        if out.itemsize == 4 and out.device.id in WITH_TF32:
            compute = IN_TF32
        sizes = out.shape[-1], out.shape[-2], a.shape[-1], len(out) if stacks else 1
        _blas(xp).gemm(_operand(b), _operand(a), result, sizes, accumulate, compute)


def _in_place(x: Array) -> Operand | None:
    """Describe `x` where it is; None if neither its rows nor its columns are without gaps."""
    rows, columns = x.shape[-2:]
    *between, down, across = (step // x.itemsize for step in x.strides)
    stride = between[0] if between and len(x) > 1 else 0
    if stride >= 0 and (across == 1 or columns == 1) and (down >= columns or rows == 1):
        return Operand(x, False, down if rows > 1 else columns, stride)
    if stride >= 0 and (down == 1 or rows == 1) and (across >= rows or columns == 1):
        return Operand(x, True, across if columns > 1 else rows, stride)
    return None


def _operand(x: Array) -> Operand:
    found = _in_place(x) or _in_place(namespace(x).ascontiguousarray(x))
    assert found is not None
    return found


_of_thread = threading.local()


def _blas(xp: ModuleType) -> Any:
    """Return this thread's handle for the current GPU, or the emulated device's stand-in for one."""
    if xp.__name__ != "cupy":
        return xp.blas
    handles, device = vars(_of_thread), xp.cuda.runtime.getDevice()
    if device not in handles:
        handles[device] = Handle(xp)
    return handles[device]


@cache
def library() -> ctypes.CDLL:
    """Load cuBLAS from where CuPy would. `UsageError` if there is none."""
    finder = import_module("cuda.pathfinder")
    try:
        found = ctypes.CDLL(finder.load_nvidia_dynamic_lib("cublas").abs_path)
    except finder.DynamicLibNotFoundError:
        raise UsageError(
            "device cuda finds no cuBLAS: load the cluster's CUDA module, or install CuPy with its extra [ctk]"
        ) from None
    matrices = (c_void_p, c_int, c_int, c_longlong)  # address, type, leading dimension, stride
    found.cublasGemmStridedBatchedEx.argtypes = (
        c_void_p, *[c_int] * 5, c_void_p, *matrices, *matrices, c_void_p, *matrices, c_int, c_int, c_int,
    )  # fmt: skip
    found.cublasSetMathMode.argtypes = c_void_p, c_int
    found.cublasSetStream_v2.argtypes = c_void_p, c_void_p
    found.cublasSetWorkspace_v2.argtypes = c_void_p, c_void_p, c_size_t
    found.cublasGetStatusString.restype = ctypes.c_char_p
    return found


class Handle:
    """cuBLAS on the current GPU. Each stream has a workspace, since streams may run at the same time."""

    def __init__(self, xp: ModuleType):
        self._xp, self._library, self._handle = xp, library(), c_void_p()
        self._call("cublasCreate_v2", ctypes.byref(self._handle))
        self._call("cublasSetMathMode", self._handle, SUMS_STAY_WIDE)
        self._stream: int | None = None
        self._workspaces: dict[int, Array] = {}

    def gemm(
        self, a: Operand, b: Operand, c: Operand, sizes: tuple[int, int, int, int], accumulate: bool, compute: int
    ) -> None:
        """Set c = a b, or c += a b, read by columns. `sizes`: c's rows and columns, the inner side, the stack's."""
        if c.array.dtype.name not in TYPES:
            raise TypeError(f"matmul of {c.array.dtype} on a GPU: expected {', '.join(TYPES)}")
        self._follow_stream()
        number = ctypes.c_double if compute == IN_FLOAT64 else ctypes.c_float
        alpha, beta = ctypes.byref(number(1)), ctypes.byref(number(accumulate))
        first, second, third = ((x.array.data.ptr, TYPES[x.array.dtype.name], x.leading, x.stride) for x in (a, b, c))
        self._call(
            "cublasGemmStridedBatchedEx", self._handle, a.transposed, b.transposed, *sizes[:3],
            alpha, *first, *second, beta, *third, sizes[3], compute, ANY_ALGORITHM,
        )  # fmt: skip

    def _follow_stream(self) -> None:
        stream = self._xp.cuda.get_current_stream().ptr
        if stream != self._stream:
            if stream not in self._workspaces:
                self._workspaces[stream] = self._xp.empty(WORKSPACE, np.uint8)
            self._call("cublasSetStream_v2", self._handle, stream)  # which forgets the workspace
            self._call("cublasSetWorkspace_v2", self._handle, self._workspaces[stream].data.ptr, WORKSPACE)
            self._stream = stream

    def _call(self, name: str, *arguments: Any) -> None:
        if status := getattr(self._library, name)(*arguments):
            raise RuntimeError(f"{name}: {self._library.cublasGetStatusString(status).decode()}")
