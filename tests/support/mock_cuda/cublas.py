"""cuBLAS's products, by NumPy. Methods have NVIDIA's names. Matrices are stored by columns."""

from ctypes import c_int
from typing import NamedTuple

import numpy as np
from ml_dtypes import bfloat16

from mock_cuda.gpu import Refused, as_int, put

TYPES = {0: np.float32, 1: np.float64, 2: np.float16, 4: np.complex64, 5: np.complex128, 14: bfloat16}  # cudaDataType
IN_FLOAT32, IN_FLOAT64, IN_TF32 = 68, 70, 77  # cublasComputeType_t
CONJUGATED = 2  # cublasOperation_t
VERSION = 130100


class Product(NamedTuple):
    """The arguments of c = a b. Each tuple has one number for a, b and, but for `transposed`, for c."""

    transposed: tuple
    sizes: tuple  # m, n, k, and the number of matrices
    leading: tuple
    strides: tuple
    types: tuple
    compute: int
    addresses: tuple

    @property
    def stored_shapes(self):
        m, n, k, _ = self.sizes
        return (k, m) if self.transposed[0] else (m, k), (n, k) if self.transposed[1] else (k, n), (m, n)

    @property
    def itemsizes(self):
        return tuple(np.dtype(TYPES[kind]).itemsize for kind in self.types)

    @property
    def is_aligned(self):
        """Whether it meets the conditions for the fastest kernels, in "Tensor Core Usage" of cuBLAS's manual."""
        operands = zip(self.stored_shapes, self.leading, self.itemsizes, self.addresses, strict=True)
        return not any(rows * size % 16 or lead * size % 16 or at % 16 for (rows, _), lead, size, at in operands)


class Cublas:
    def __init__(self, gpus):
        self._gpus, self._streams, self._workspaces = gpus, {}, {}

    def cublasCreate_v2(self, out):
        self._streams[self._gpus.new_handle(out)] = 0

    def cublasDestroy_v2(self, handle):
        del self._streams[handle]

    def cublasGetProperty(self, kind, out):
        put(out, (VERSION // 10000, VERSION // 100 % 100, VERSION % 100)[as_int(kind)], c_int)

    def cublasSetStream_v2(self, handle, stream):
        self._streams[handle] = stream
        self._workspaces.pop(handle, None)

    def cublasSetWorkspace_v2(self, handle, address, nbytes):
        self._gpus.memory.check_range(address, nbytes)
        self._workspaces[handle] = address

    def cublasSetMathMode(self, handle, mode):
        self._gpus.check_current(handle)

    def cublasGetMathMode(self, handle, out):
        put(out, 0, c_int)

    def cublasGetStatusString(self, status):
        return self._gpus.text(b"an invalid argument")

    def cublasGemmStridedBatchedEx(
        self, handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, stride_a, b, type_b, lead_b, stride_b, beta,
        c, type_c, lead_c, stride_c, count, compute, algorithm,
    ):  # fmt: skip
        integers = (turn_a, turn_b), (m, n, k, count), (lead_a, lead_b, lead_c), (type_a, type_b, type_c)
        transposed, sizes, leading, types = (tuple(map(as_int, group)) for group in integers)
        product = Product(transposed, sizes, leading, (stride_a, stride_b, stride_c), types, as_int(compute), (a, b, c))
        self._check(product, handle)
        wide = np.result_type(np.float32, TYPES[types[2]])
        alpha, beta = (self._gpus.memory.view(address, (), wide)[()] for address in (alpha, beta))
        self._gpus.products.append(product)
        self._gpus.give("product", self._streams[handle], lambda: self._multiply(product, alpha, beta))

    def cublasGemmEx(
        self, handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, b, type_b, lead_b, beta, c, type_c, lead_c,
        compute, algorithm,
    ):  # fmt: skip
        self.cublasGemmStridedBatchedEx(
            handle, turn_a, turn_b, m, n, k, alpha, a, type_a, lead_a, 0, b, type_b, lead_b, 0, beta,
            c, type_c, lead_c, 0, 1, compute, algorithm,
        )  # fmt: skip

    def _check(self, product, handle):
        self._gpus.check_current(handle)
        type_a, type_b, type_c = (np.dtype(TYPES[kind]) for kind in product.types)
        if type_a != type_b or not (type_c == type_a or (type_c == np.float32 and type_a.itemsize == 2)):
            raise Refused(f"{product}: cuBLAS has no product of these types")
        if (product.compute in (IN_FLOAT64, 1, 5)) != (type_c in (np.float64, np.complex128)):  # also as cudaDataType
            raise Refused(f"{product}: the type of the sums")
        operands = zip(product.addresses, product.stored_shapes, product.leading, product.strides, strict=True)
        for (address, (rows, columns), lead, stride), size in zip(operands, product.itemsizes, strict=True):
            if lead < rows or address % size:
                raise Refused(f"{product}: a leading dimension or an address")
            last = (product.sizes[3] - 1) * stride + (columns - 1) * lead + rows
            self._gpus.memory.check_range(address, last * size)
        if self._streams[handle] in self._gpus.streams.captures and handle not in self._workspaces:
            raise Refused("cuBLAS in a graph, without a workspace of the caller's")
        if handle in self._workspaces and not self._gpus.memory.is_allocated(self._workspaces[handle]):
            raise Refused("the workspace of cuBLAS is freed")

    def _multiply(self, product, alpha, beta):
        def stack(at):
            size, shape = product.itemsizes[at], (product.sizes[3], *product.stored_shapes[at])
            strides = product.strides[at] * size, size, product.leading[at] * size
            return self._gpus.memory.view(product.addresses[at], shape, TYPES[product.types[at]], strides)

        def factor(at):
            x = stack(at).astype(alpha.dtype)
            if product.compute == IN_TF32:  # 10 bits behind the point
                x = (x.view(np.uint32) + 0x1000 & 0xFFFFE000).view(np.float32)
            x = x.swapaxes(1, 2) if product.transposed[at] else x
            return x.conj() if product.transposed[at] == CONJUGATED else x

        with np.errstate(all="ignore"):
            out, found = stack(2), alpha * (factor(0) @ factor(1))
            out[...] = found + beta * out.astype(beta.dtype) if beta else found
