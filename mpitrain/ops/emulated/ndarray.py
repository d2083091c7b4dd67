"""The emulated device's array: a NumPy array that nobody gets at except by asking for a copy.

It has the face of CuPy's: it refuses NumPy arrays and silent conversion with CuPy's words, reductions give arrays of no
dimension, and new memory is not zero but full of NaN.
"""

import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from mpitrain.ops.emulated import capture, lacking
from mpitrain.ops.emulated._limits import played, pool_bytes
from mpitrain.ops.emulated.cuda import Device

# How much memory emulated arrays hold: the figures of CuPy's memory pool.

_owners: dict[int, weakref.ref[Any]] = {}  # by id, so that two arrays over one memory count once


def count(array: np.ndarray[Any, Any]) -> None:
    """Count an array's memory until it is freed. Raise MemoryError if the device has too little."""
    owner = array
    base: Any = array
    while (base := getattr(base, "base", None)) is not None:  # `as_strided` puts another object between two arrays
        if isinstance(base, np.ndarray):
            owner = base
    key, nbytes = id(owner), owner.nbytes
    if key in _owners:
        return
    if pool_bytes["used"] + nbytes > played().memory:
        raise MemoryError(
            f"{nbytes:,} bytes on the emulated device, which has {played().memory - pool_bytes['used']:,} left"
        )

    def gone(_: Any) -> None:
        del _owners[key]
        pool_bytes["used"] -= nbytes

    _owners[key] = weakref.ref(owner, gone)
    pool_bytes["used"] += nbytes
    pool_bytes["most"] = max(pool_bytes["most"], pool_bytes["used"])


class MemoryPool:
    """What there is of CuPy's pool, which keeps what was freed: `total_bytes` is the most that was used at once."""

    def used_bytes(self) -> int:
        """Bytes that arrays hold now."""
        return pool_bytes["used"]

    def total_bytes(self) -> int:
        """Bytes taken from the device."""
        return pool_bytes["most"]

    def free_bytes(self) -> int:
        """Return the bytes that it keeps, and no array holds."""
        return pool_bytes["most"] - pool_bytes["used"]

    def free_all_blocks(self) -> None:
        """Gives back what no array holds."""
        pool_bytes["most"] = pool_bytes["used"]


_pool = MemoryPool()


def get_default_memory_pool() -> MemoryPool:
    """The one pool of this process."""
    return _pool


def bytes_at(address: int, nbytes: int) -> np.ndarray[Any, Any]:
    """The memory of the device there, for what is told an address. ValueError where no array holds all of it."""
    for owner in map(weakref.ref.__call__, _owners.copy().values()):  # the garbage collector may remove some meanwhile
        if owner is not None and owner.flags.c_contiguous:
            start = address - owner.ctypes.data
            if start >= 0 and start + nbytes <= owner.nbytes:
                return owner.reshape(-1).view(np.uint8)[start : start + nbytes]
    raise ValueError(f"{nbytes} bytes at {address:#x} are not in the device's memory")


SAME = ("dtype", "shape", "ndim", "size", "nbytes", "itemsize", "strides", "flags")
VIEWS = ("T", "real", "imag")
READS = ("__float__", "__int__", "__bool__", "item", "tolist", "tobytes")  # they bring numbers to the host
METHODS = """
    all any argmax argmin argsort astype clip conj copy cumprod cumsum diagonal dot flatten max mean min nonzero
    partition prod ravel repeat reshape round searchsorted squeeze std sum swapaxes take trace transpose var view
""".split()  # noqa: SIM905

# How often this process waited for a number of the device to arrive on the host.
synchronisations = 0


def _waits() -> None:
    global synchronisations
    capture.check_host_apart()
    synchronisations += 1


class ndarray(NDArrayOperatorsMixin):
    """An array on the emulated device. Made by `asarray`, `empty` and the like; `get` copies it to the host."""

    __slots__ = ("__weakref__", "_host")
    __hash__ = None  # type: ignore[assignment]
    _host: np.ndarray[Any, Any]
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def __init__(self, shape: Any, dtype: Any = float, order: Any = "C"):
        host = np.empty(shape, dtype, order)
        count(host)
        host.reshape(-1, order="A").view(np.uint8)[...] = 0xFF  # NaN, or -1: who reads it unwritten shall see
        self._host = host

    @classmethod
    def _of(cls, host: np.ndarray[Any, Any]) -> "ndarray":
        """Over the same memory."""
        if host.size and not host.flags.aligned:
            raise RuntimeError(f"cudaErrorMisalignedAddress: a view of {host.dtype} that begins between two of them")
        array = cls.__new__(cls)
        array._host = host
        count(host)
        return array

    # To the host and back

    def get(self, stream: Any = None, order: str = "C", out: Any = None, blocking: bool = True) -> Any:
        """A copy on the host; or `out`, of the same shape and dtype, with these numbers."""
        if blocking:
            _waits()
        if out is None:
            return np.array(self._host, order=order)  # type: ignore[call-overload]
        if out.dtype != self.dtype or out.shape != self.shape:
            raise ValueError(f"out is {out.dtype} {out.shape}, the array {self.dtype} {self.shape}")
        out[...] = self._host
        return out

    def set(self, arr: Any, stream: Any = None) -> None:
        """Takes the numbers of a host array of the same shape and dtype."""
        if not isinstance(arr, np.ndarray):
            raise TypeError("Only numpy.ndarray can be set to cupy.ndarray")
        if arr.dtype != self.dtype or arr.shape != self.shape:
            raise ValueError(f"the host array is {arr.dtype} {arr.shape}, the array {self.dtype} {self.shape}")
        capture.check_host_apart()
        self._host[...] = arr

    def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
        raise TypeError(
            "Implicit conversion to a NumPy array is not allowed. "
            "Please use `.get()` to construct a NumPy array explicitly."
        )

    # What it is

    @property
    def data(self) -> Any:
        """`data.ptr` is the address of the first number."""
        return SimpleNamespace(ptr=self._host.ctypes.data, mem=self._host, device=self.device, device_id=0)

    @property
    def device(self) -> Any:
        """The one emulated device."""
        return Device(0)

    @property
    def base(self) -> Any:
        """The array whose memory this one shows, or None."""
        return None if self._host.base is None else ndarray._of(self._host.base)

    def __len__(self) -> int:
        return len(self._host)

    def __repr__(self) -> str:
        return repr(self._host)

    # Parts

    def __getitem__(self, index: Any) -> "ndarray":
        host, where = self._host, self._index(index)
        part = np.asarray(host[where])
        capture.record_result(part, lambda: host[where], (host,))
        return ndarray._of(part)

    def __setitem__(self, index: Any, value: Any) -> None:
        if isinstance(value, list | tuple):
            raise TypeError(f"Unsupported type {type(value)}")
        host, where, numbers = self._host, self._index(index), unwrap(value)
        host[where] = numbers
        capture.record(lambda: host.__setitem__(where, numbers))

    def __iter__(self) -> Any:
        return map(self.__getitem__, range(len(self)))

    def _index(self, index: Any) -> Any:
        parts = index if isinstance(index, tuple) else (index,)
        if any(isinstance(part, ndarray) and part.dtype == bool for part in parts):
            _waits()  # how many there are, the device must tell
        # Unlike its arithmetic, CuPy's indexing takes host arrays of positions, and sends them to the device.
        return tuple(part if isinstance(part, np.ndarray) else unwrap(part) for part in parts)

    def fill(self, value: Any) -> None:
        """Every number becomes this one."""
        self[...] = value

    def sort(self, axis: int = -1, kind: Any = None) -> None:
        """In place."""
        lacking.check_types("sort", (self._host,))
        self._host.sort(axis, kind)
        capture.record(lambda: self._host.sort(axis, kind))

    # NumPy's functions and operators come here

    def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, **options: Any) -> Any:
        if any(_is_foreign(type(x)) for x in inputs):
            return NotImplemented
        for x in inputs:
            if not isinstance(x, ndarray | np.generic | bool | int | float | complex):
                raise TypeError(f"Unsupported type {type(x)}")
        return call(getattr(ufunc, method), ufunc.__name__, inputs, options)

    def __array_function__(self, function: Any, types: Any, args: Any, options: Any) -> Any:
        return NotImplemented if any(map(_is_foreign, types)) else call(function, function.__name__, args, options)


def _is_foreign(kind: type) -> bool:
    """Return whether arrays of this type take over NumPy's functions themselves. CuPy leaves the call to them."""
    return hasattr(kind, "__array_ufunc__") and not issubclass(kind, ndarray | np.ndarray)


def _same(name: str) -> property:
    return property(lambda self: getattr(self._host, name))


def _view(name: str) -> property:
    return property(lambda self: ndarray._of(getattr(self._host, name)))


def _read(name: str) -> Any:
    def method(self: ndarray, *args: Any) -> Any:
        _waits()
        return getattr(self._host, name)(*args)

    return method


def _method(name: str) -> Any:
    function = getattr(np.ndarray, name)

    def method(self: ndarray, *args: Any, **options: Any) -> Any:
        return call(function, name, (self, *args), options)

    method.__name__ = name
    return method


for _name in SAME:
    setattr(ndarray, _name, _same(_name))
for _name in VIEWS:
    setattr(ndarray, _name, _view(_name))
for _name in READS:
    setattr(ndarray, _name, _read(_name))
for _name in METHODS:
    setattr(ndarray, _name, _method(_name))


# Between emulated arrays and NumPy's: everything executes in NumPy, but nothing crosses unasked.
#
#     unwrap: emulated arrays, and lists of them, become the NumPy arrays inside; NumPy arrays are refused
#     wrap:   what NumPy returns, arrays and scalars, becomes an emulated array
#
# CuPy's reductions return arrays of no dimension, whose numbers stay on the device; so do these.

NARROW = ("float16", "bfloat16")
# Summed in float32 and rounded once, as CuPy does.
SUMS = frozenset(("dot", "matmul", "tensordot", "einsum", "inner", "sum", "mean", "var", "std", "prod", "cumsum"))


def unwrap(x: Any) -> Any:
    """TypeError for a NumPy array, wherever it stands."""
    if isinstance(x, ndarray):
        return x._host
    if isinstance(x, np.ndarray):
        raise TypeError(f"Unsupported type {type(x)}")
    if isinstance(x, list | tuple) and any(isinstance(item, ndarray | np.ndarray | list | tuple) for item in x):
        return type(x)(map(unwrap, x))
    return x


def wrap(x: Any) -> Any:
    """Arrays, also in tuples and lists; a dtype, a shape or whatever else stays as it is."""
    if isinstance(x, np.ndarray):
        return ndarray._of(x)
    if isinstance(x, np.generic):
        return ndarray._of(np.asarray(x))
    if isinstance(x, list | tuple) and any(isinstance(item, np.ndarray | np.generic) for item in x):
        return type(x)(map(wrap, x)) if type(x) in (list, tuple) else type(x)(*map(wrap, x))
    return x


def call(function: Callable[..., Any], name: str, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Runs NumPy's function on what is inside; `out` is returned as it was given."""
    for option in lacking.keywords(name):
        if option in options:
            raise TypeError(f"{name}() got an unexpected keyword argument '{option}'")
    given = options.get("out")
    out = given[0] if isinstance(given, tuple) and len(given) == 1 else given
    host_args = tuple(map(unwrap, args))
    lacking.check_types(name, host_args)
    if name in lacking.NOT_IN_GRAPHS and capture.is_recording():
        raise NotImplementedError(
            f"calling {lacking.NOT_IN_GRAPHS[name]} API during stream capture is currently unsupported"
        )
    host_options = {option: unwrap(value) for option, value in options.items()}
    wide = name in SUMS and any(_narrow(arg) for arg in host_args)

    def work() -> Any:
        return _in_float32(function, host_args, dict(host_options)) if wide else function(*host_args, **host_options)

    with np.errstate(all="ignore"):  # a device warns of nothing
        result = work()
    if isinstance(result, np.generic):
        result = np.asarray(result)
    if out is None and result is not None:  # else it has written into an argument, as `maximum.at` does
        capture.record_result(result, work, host_args)
    else:
        capture.record(work)
    return wrap(result) if out is None or isinstance(out, tuple) else out


def _narrow(x: Any) -> bool:
    return isinstance(x, np.ndarray) and x.dtype.name in NARROW


def _in_float32(function: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]) -> Any:
    arrays = [arg for arg in args if isinstance(arg, np.ndarray)]
    wide = [arg.astype(np.float32) if _narrow(arg) else arg for arg in args]
    out, dtype = options.pop("out", None), options.pop("dtype", None)
    result = function(*wide, **options)
    if isinstance(out, tuple):
        (out,) = out
    if out is None:
        return np.asarray(result).astype(dtype or np.result_type(*arrays))
    out[...] = result
    return out
