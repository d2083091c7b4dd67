"""The memory of whatever mpi4py takes for a buffer, as bytes, and of which type its elements are."""

import ctypes
from collections.abc import Sequence
from functools import cache, cached_property, partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.communicator.datatypes import Form, convert
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.reductions import Action

# The type of a DLPack tensor's elements, read from its header: NumPy itself refuses some, such as long doubles.
#
# DLTensor:  data, 8 bytes | device, 8 | number of axes, 4 | kind, 1 | bits, 1 | lanes, 2 | ...

DLPACK_KINDS = {0: "i", 1: "u", 2: "f", 5: "c", 6: "b"}
"""DLDataTypeCode, and NumPy's character for it."""

FLOAT = 2

KIND = 20
"""Where in the header it stands."""

_pointer_in = ctypes.pythonapi.PyCapsule_GetPointer
_pointer_in.argtypes, _pointer_in.restype = (ctypes.py_object, ctypes.c_char_p), ctypes.c_void_p


def dtype_of(tensor: Any, on_host: bool) -> np.dtype:
    """`BufferError` for a type that NumPy has not."""
    capsule = tensor.__dlpack__() if on_host else tensor.__dlpack__(stream=-1)
    header = _pointer_in(capsule, b"dltensor")
    kind, bits, lanes = *ctypes.string_at(header + KIND, 2), ctypes.c_uint16.from_address(header + KIND + 2).value
    if kind == FLOAT and lanes == 2:  # a complex number, before DLPack had those
        return np.dtype(f"c{bits // 4}")
    if kind not in DLPACK_KINDS or lanes != 1:
        raise BufferError(f"dlpack: elements of kind {kind}, {bits} bits and {lanes} lanes: expected plain numbers")
    return np.dtype(f"{DLPACK_KINDS[kind]}{bits // 8}")


# Memory of a CUDA device, through the driver alone: whether an address lies there, and copies to and from the host.
#
# mpi4py hands such addresses to the MPI library, which must then be built for CUDA. Our schedules run on the host:
# what lies on a device is copied there before a call, and back after it.

MEMORY_TYPE = 2  # CU_POINTER_ATTRIBUTE_MEMORY_TYPE
ON_DEVICE = 2  # CU_MEMORYTYPE_DEVICE


@cache
def driver() -> ctypes.CDLL | None:
    """CUDA's driver; None where there is none, and so no device."""
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def on_device(address: int) -> bool:
    """Whether the host cannot reach this address, which some array with `__cuda_array_interface__` gave."""
    cuda, found = driver(), ctypes.c_uint(0)
    if cuda is None or not address:
        return False
    status = cuda.cuPointerGetAttribute(ctypes.byref(found), MEMORY_TYPE, ctypes.c_uint64(address))
    return status == 0 and found.value == ON_DEVICE


def to_host(address: int, target: np.ndarray) -> None:
    """Copy as many bytes as `target` has."""
    _copy("cuMemcpyDtoH_v2", ctypes.c_void_p(target.ctypes.data), ctypes.c_uint64(address), target.nbytes)


def to_device(source: np.ndarray, address: int) -> None:
    _copy("cuMemcpyHtoD_v2", ctypes.c_uint64(address), ctypes.c_void_p(source.ctypes.data), source.nbytes)


def _copy(name: str, target: object, source: object, nbytes: int) -> None:
    status = getattr(driver(), name)(target, source, ctypes.c_size_t(nbytes))
    if status != 0:
        raise BufferError(f"{name} failed with CUDA's error {status}: expected an array of this process's device")


class Memory(NamedTuple):
    """`bytes` of the host, flat; None for memory at absolute addresses (MPI.BOTTOM). `device` is where they lie if the
    host cannot reach them, and `bytes` then is room for a copy. `code` is the elements' type, as NumPy's character or
    type; None if nobody asked.
    """

    bytes: np.ndarray | None
    code: str | np.dtype | None = None
    device: int | None = None


BOTTOM = Memory(None)


def memory_of(thing: Any, written: bool, typed: bool) -> Memory:
    """`typed`: its type is wanted too. Raises what mpi4py raises: TypeError, ValueError or BufferError."""
    if isinstance(thing, np.ndarray):
        return _of_array(thing, written)
    try:
        view = memoryview(thing)
    except (TypeError, ValueError, BufferError):
        if hasattr(thing, "__dlpack__") or hasattr(thing, "__cuda_array_interface__"):
            return _of_interface(thing, written, typed)
        raise
    if not view.contiguous:
        raise BufferError("message: expected a contiguous buffer")
    if written and view.readonly:
        raise BufferError("Object is not writable.")
    code = view.format.lstrip("@=<") if typed and view.format else None
    if not view.nbytes:
        return Memory(np.empty(0, np.uint8), code)
    flat = view if view.c_contiguous else np.asarray(view).T.data
    return Memory(np.frombuffer(flat.cast("B"), np.uint8), code)


def _of_array(array: np.ndarray, written: bool) -> Memory:
    if not array.flags.c_contiguous:
        if not array.flags.f_contiguous:
            raise ValueError("ndarray is not contiguous")
        array = array.T
    if written and not array.flags.writeable:
        raise ValueError("buffer source array is read-only")
    if not array.dtype.isnative:
        raise BufferError(f"format string {array.dtype.str!r} with non-native byte order")
    return Memory(array.reshape(-1).view(np.uint8) if array.size else np.empty(0, np.uint8), array.dtype)


def _of_interface(thing: Any, written: bool, typed: bool) -> Memory:
    """Of DLPack, or of the CUDA array interface, whose memory may be the host's too."""
    buffer = MPI.buffer.frombuffer(thing, readonly=not written)  # checks that it may be written, and has no gaps
    away, code = on_device(buffer.address), None
    if typed:
        described = getattr(thing, "__cuda_array_interface__", None)
        code = np.dtype(described["typestr"]) if described is not None else dtype_of(thing, on_host=not away)
        if not code.isnative:
            raise BufferError(f"typestr {code.str!r} with non-native byte order")
    if away:
        return Memory(np.empty(buffer.nbytes, np.uint8), code, buffer.address)
    return Memory(np.asarray(buffer), code)


# Elements in a caller's memory, and that memory as the flat array that our engines work on.


class Worked(NamedTuple):
    """A flat array to work on, and what to do `before` and `after` for the caller's memory to have part in it."""

    array: np.ndarray
    before: Sequence[Action] = ()
    after: Sequence[Action] = ()


class Region:
    """Some `pieces`, (where it begins in bytes, how many elements), of a memory that holds elements of one datatype."""

    def __init__(self, memory: Memory, datatype: MPI.Datatype | None, form: Form, pieces: Sequence[tuple[int, int]]):
        self.memory, self.datatype, self.form, self.pieces = memory, datatype, form, pieces

    @cached_property
    def sizes(self) -> list[int]:
        """Bytes of data in each piece."""
        return [count * self.form.size for _, count in self.pieces]

    @cached_property
    def nbytes(self) -> int:
        return sum(self.sizes)

    def worked(self, read: bool, written: bool, writeable: bool = False) -> Worked:
        """As bytes of data. `read`: what is there matters; `written`: the caller wants what comes of it.

        `writeable`: it must be possible to write there, even if the caller did not allow it.
        """
        return self._on(self._dense(), np.dtype(np.uint8), read, written, writeable)

    def elements(self, dtype: np.dtype, read: bool, written: bool, writeable: bool = False) -> Worked:
        """As elements to combine: `dtype` covers their extent, or their packed data if they are of a derived type."""
        dense = self._slice(self.form.extent) if self.form.dtype is not None else None
        return self._on(dense, dtype, read, written, writeable)

    def flat(self, dtype: np.dtype | None) -> np.ndarray | None:
        """Return the bytes that `worked` gives, or `elements` of that type; None unless they are the caller's own."""
        if self.memory.device is not None or (dtype is not None and self.form.dtype is None):
            return None
        found = self._dense() if dtype is None else self._slice(self.form.extent)
        return found if found is None or dtype is None or found.view(dtype).flags.aligned else None

    def block(self, number: int) -> "Region":
        return Region(self.memory, self.datatype, self.form, [self.pieces[number]])

    def _on(self, dense: np.ndarray | None, dtype: np.dtype, read: bool, written: bool, writeable: bool) -> Worked:
        before: list[Action] = []
        after: list[Action] = []
        bytes_, device = self.memory.bytes, self.memory.device
        if device is not None and bytes_ is not None:
            before.append(partial(to_host, device, bytes_))
        if dense is None:
            packed = np.empty(self.nbytes, np.uint8)
            if read:
                before.append(partial(self._read, packed))
            if written:
                after.append(partial(self._write, packed))
        else:
            packed = dense
            if (writeable and not dense.flags.writeable) or not dense.view(dtype).flags.aligned:
                packed = np.empty(dense.size, np.uint8)
                before.append(partial(np.copyto, packed, dense))
                if written and dense.flags.writeable:
                    after.append(partial(np.copyto, dense, packed))
        if device is not None and bytes_ is not None and written:
            after.append(partial(to_device, bytes_, device))
        return Worked(packed.view(dtype), before, after)

    def _dense(self) -> np.ndarray | None:
        """The bytes themselves, if they lie one after the other."""
        return self._slice(self.form.size) if self.form.dense else None

    def _slice(self, extent: int) -> np.ndarray | None:
        if self.memory.bytes is None:
            return None
        start = stop = self.pieces[0][0] if self.pieces else 0
        for begin, count in self.pieces:
            if count and begin != stop:
                return None
            stop += count * extent
        if stop > self.memory.bytes.size:
            raise ValueError(f"message: buffer of {self.memory.bytes.size} bytes: expected at least {stop}")
        return self.memory.bytes[start:stop]

    def _read(self, target: np.ndarray) -> None:
        """Pack all elements."""
        for piece, packed in self._parts(target):
            convert(piece, packed)

    def _write(self, source: np.ndarray) -> None:
        """Unpack all elements."""
        for piece, packed in self._parts(source):
            convert(packed, piece)

    def _parts(self, data: np.ndarray) -> list[tuple[list, list]]:
        """Each piece and its packed data, as message specifications."""
        found, at = [], 0
        bytes_ = self.memory.bytes
        for (begin, count), size in zip(self.pieces, self.sizes, strict=True):
            if size:
                where = [MPI.BOTTOM if bytes_ is None else bytes_[begin:], count, self.datatype]
                found.append((where, [data[at : at + size], MPI.PACKED]))
            at += size
        return found
