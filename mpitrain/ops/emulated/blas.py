"""What stands in for cuBLAS: a product that knows its matrices only by address, leading dimension and stride."""

from typing import Any

import numpy as np

from mpitrain.ops.emulated import capture


def gemm(gemm: Any, a: Any, b: Any, c: Any, scale: float, accumulate: bool) -> None:
    """Do what `mpitrain.ops.cublas.Handle.gemm` does. Half types are summed in float32, and rounded once."""
    rows, columns, inner, count = gemm.sizes
    shapes = (count, rows, inner), (count, inner, columns), (count, rows, columns)
    left, right, out = map(_read, (a, b, c), (gemm.a, gemm.b, gemm.c), gemm.offsets, shapes)
    wide = out.dtype if out.itemsize >= 8 else np.float32

    def work() -> None:
        with np.errstate(all="ignore"):
            found = scale * np.matmul(left.astype(wide), right.astype(wide))
            out[...] = found + out.astype(wide) if accumulate else found

    work()
    capture.record(work)


def _read(array: Any, operand: Any, offset: int, shape: tuple[int, int, int]) -> np.ndarray:
    """Return a view of the matrices as cuBLAS reads them: by columns, unless they are transposed."""
    if operand.leading < shape[2 if operand.transposed else 1]:
        raise RuntimeError("CUBLAS_STATUS_INVALID_VALUE: a leading dimension is too small")
    host = array._host[..., offset // array._host.strides[-1] :] if offset else array._host
    steps = (operand.leading, 1) if operand.transposed else (1, operand.leading)
    bits = host.view(np.uint16) if host.itemsize == 2 else host  # as_strided loses bfloat16
    strides = [step * host.itemsize for step in (operand.stride, *steps)]
    return np.lib.stride_tricks.as_strided(bits, shape, strides).view(host.dtype)
