"""A matrix laid out once for many products with few rows, as in generation. The twin is kernels/native/panels.c.

`matmul` packs its right factor in every call, which takes longer than the arithmetic of a few rows. Panels are packed
already, and keep the matrix's type: a product reads each number once, and widens it in a register.
"""

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.memory import ALIGNMENT, empty
from mpitrain.base.native import compiled
from mpitrain.ops.bias_activation import activation_number, bias_activation
from mpitrain.ops.cast import for_kernel
from mpitrain.ops.matmul import matmul
from mpitrain.ops.product_precision import tiles_for

WIDEST = 32
"""The columns of a panel on any path divide this number. Tiles also pack the depth in such steps."""


class Panels:
    """A finite `matrix` (depth, columns) of float32 or a half type, on the host. Without kernels it stays as it is.

    With `on_tiles`, it must be bfloat16. If the processor has tiles for that type, products round their rows to it.
    """

    def __init__(self, matrix: np.ndarray, on_tiles: bool = False):
        self.depth, self.columns = matrix.shape
        self._kernels = compiled()
        self._tiles = tiles_for(matrix) if on_tiles else 0
        self.numbers: Array = matrix
        if self._kernels is not None:
            depth = -(-self.depth // WIDEST) * WIDEST if self._tiles else self.depth
            self.numbers = for_kernel(_empty_aligned(depth * -(-self.columns // WIDEST) * WIDEST, matrix.dtype))
            self.numbers[depth * (self.columns // WIDEST * WIDEST) :] = 0  # the panels that are not full
            self._kernels.to_panels(for_kernel(matrix), self.numbers, self._tiles)

    def product(
        self,
        x: np.ndarray,
        bias: np.ndarray | None = None,
        activation: str = "identity",
        onto: np.ndarray | None = None,
    ) -> np.ndarray:
        """Return activation(x @ matrix + onto + bias) for contiguous rows `x` of float32. It overwrites `onto`.

        With the kernel, the bits of a row do not depend on the other rows.
        """
        y = empty((len(x), self.columns), np.float32) if onto is None else onto
        if self._kernels is None:
            bias_activation(matmul(x, self.numbers, y, onto is not None), bias, activation, y)
        else:
            self._kernels.panel_product(
                x, self.numbers, bias, y, activation_number(activation), onto is not None, self._tiles
            )
        return y


def _empty_aligned(count: int, dtype: np.dtype) -> np.ndarray:
    """Return a new vector that begins on a cache line."""
    spare = empty((count + ALIGNMENT // dtype.itemsize,), dtype)
    return spare[-spare.ctypes.data % ALIGNMENT // dtype.itemsize :][:count]
