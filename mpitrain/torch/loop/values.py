"""The content of a `state_dict` as JSON and named arrays, and back. Nothing is pickled.

What JSON has stays as it is. All else becomes an object with a "type", such as

    {"type": "dict", "items": [[0, {"type": "tensor", "key": "state.optimiser/0"}]]}
"""

import inspect
import json
import math
import zlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch

from mpitrain.base.files.tensor_files import KINDS
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Cut
from mpitrain.parallel.pieces import EvenShare, LazyArray, Piece
from mpitrain.torch.tensors import flat, numbers_of
from mpitrain.training.checks.hardware import hash_of

MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
COLLECTIONS: dict[str, Any] = {kind.__name__: kind for kind in (tuple, set, frozenset, torch.Size)}

Place = tuple[Any, ...]
"""The keys that lead to a value."""


def is_distributed(tensor: object) -> bool:
    """Return whether something is a `DTensor`, without the import of that class, which is slow."""
    return isinstance(tensor, torch.Tensor) and hasattr(tensor, "placements")


def is_dense(one: Any) -> bool:
    """Return whether something is a tensor with strides that is neither sharded nor lazy."""
    is_plain = isinstance(one, torch.Tensor) and not is_distributed(one) and not torch.nn.parameter.is_lazy(one)
    return is_plain and one.layout == torch.strided


def is_storable(one: Any) -> bool:
    """Return whether something is a plain dense tensor of a type that a checkpoint can hold."""
    is_plain = type(one) in (torch.Tensor, torch.nn.Parameter) and is_dense(one) and not one.is_meta
    return is_plain and str(as_real(one).dtype).removeprefix("torch.") in KINDS


def local_part(tensor: Any) -> torch.Tensor:
    """Return what this rank has of a tensor, without its history."""
    return tensor.detach().to_local() if is_distributed(tensor) else tensor.detach()


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor; a complex one as a view of pairs."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def crc_of(array: np.ndarray) -> int:
    """Return the checksum of a contiguous array. Unlike the faster `hash_of`, it sees numbers that change places."""
    return zlib.crc32(array.reshape(-1).view(np.uint8).data)


def array_of(tensor: torch.Tensor) -> np.ndarray:
    """Return a tensor as a contiguous array on the host: a view if possible. Complex numbers become pairs."""
    tensor = as_real(tensor.detach().cpu())
    values = torch.from_dlpack(flat(tensor))  # `numpy` would forbid the program to resize its own tensor, for good
    return (values.numpy() if values.dtype == torch.bool else numbers_of(values)).reshape(tensor.shape)


def tensor_of(array: np.ndarray, is_complex: bool = False) -> torch.Tensor:
    """Return a view of an array as a tensor: the reverse of `array_of`."""
    if array.dtype.name == "bfloat16":
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.view_as_complex(torch.from_numpy(array)) if is_complex else torch.from_numpy(array)


def _rows_of(tensor: Any) -> tuple[Cut, int, int] | None:
    """Return this rank's part of a `DTensor`, its number, and how many there are. None if it has all."""
    mesh = tensor.device_mesh
    for side, placement in enumerate(tensor.placements):
        if not placement.is_replicate():
            length, number, count = tensor.shape[placement.dim], mesh.get_local_rank(side), mesh.size(side)
            start, stop = (min(length, at * -(-length // count)) for at in (number, number + 1))  # as `torch.chunk`
            return Cut(placement.dim, start, stop), number, count
    return None


class Section:
    """A `value` that is to be stored under a `key`. Raise `UsageError` for a part that cannot be.

    If it `names_code`, it stores the name of a function or a class. The program must make the same at a resume.

    Attributes:
        arrays: Its JSON under that key, and its tensors below. They may be views of the value's memory.
        shards: What this rank is to write of its `DTensor`s.
        sharded: The keys of these, also of those that only other ranks write.
    """

    def __init__(self, key: str, value: Any, names_code: bool = False):
        self._key = key
        self._names_code = names_code
        self.arrays: dict[str, np.ndarray] = {}
        self.shards: dict[str, Piece] = {}
        self.sharded: set[str] = set()
        self._tied: dict[tuple[Any, ...], Any] = {}
        self._structure = self._node(value, ())
        self._encode()

    def _encode(self) -> None:
        text = json.dumps(self._structure).encode()
        # Few lengths, since a manifest has an index for each kind of file.
        self.arrays[self._key] = np.frombuffer(text.ljust(1 << len(text).bit_length()), np.uint8)

    def refer_to(self, moved: Mapping[str, str]) -> None:
        """Omit some tensors of a module's state, which are stored elsewhere: `moved` has their other keys."""
        if moved.keys().isdisjoint({*self.arrays, *self.sharded}):
            return
        for _, node in self._structure["items"]:
            if isinstance(node, dict) and (key := node.get("key", "")) in moved:
                node["key"] = moved[key]
                self.arrays.pop(key, None)
                self.shards.pop(key, None)
        self._encode()

    def hashes(self) -> tuple[int, int]:
        """Return a hash of the plain values, and one of all but the shards."""
        return hash_of([self.arrays[self._key]]), hash_of(self.arrays.values())

    def _node(self, value: Any, place: Place) -> Any:
        kind = type(value)
        if value is None or kind in (bool, int, str) or (kind is float and math.isfinite(value)):
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value, place)
        if kind in (float, torch.dtype, torch.device, bytes):
            return {"type": kind.__name__, "text": value.hex() if kind is bytes else str(value)}
        if (kind is np.ndarray or isinstance(value, np.generic)) and _is_stored(value.dtype):
            self.arrays[key := self._key_of(place)] = np.asarray(value)
            return {"type": "array" if kind is np.ndarray else "scalar", "key": key}
        if kind in MAPPINGS.values():
            pairs = [[self._node(name, place), self._node(one, (*place, name))] for name, one in value.items()]
            return {"type": kind.__name__, "items": pairs}
        if kind is range:
            return {"type": "range", "items": [value.start, value.stop, value.step]}
        if self._names_code and (name := _name_of_code(value)):
            return {"type": "code", "text": name}
        if kind not in (list, deque, *COLLECTIONS.values()):
            self._refuse(place, f"of type {getattr(value, 'dtype', kind.__name__)}")
        ordered = sorted(value, key=repr) if kind in (set, frozenset) else value
        items = [self._node(one, (*place, number)) for number, one in enumerate(ordered)]
        limit = {"maxlen": value.maxlen} if kind is deque else {}
        return items if kind is list else {"type": kind.__name__, "items": items} | limit

    def _tensor(self, tensor: Any, place: Place) -> Any:
        if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
            self._refuse(place, "not initialised", "a tensor with values; call a lazy module once before")
        local = local_part(tensor)
        if type(local) is not torch.Tensor or local.layout != torch.strided:
            self._refuse(place, f"a {type(local).__name__} with the layout {local.layout}", "a plain dense tensor")
        if str(as_real(local).dtype).removeprefix("torch.") not in KINDS:
            self._refuse(place, f"of type {local.dtype}", "integers, or floats of 16 bits or more")
        node = {"type": "tensor", "key": self._key_of(place), "device": local.device.type}
        node |= {"complex": True} if local.is_complex() else {}
        if is_distributed(tensor) and not all(one.is_replicate() for one in tensor.placements):
            self._add_shard(node["key"], tensor, array_of(local), place)
            self.sharded.add(node["key"])
            return node | {"sharded": True}
        node |= {} if local.is_contiguous() else {"strides": torch.empty_like(local, device="meta").stride()}
        memory = local.data_ptr(), local.shape, local.stride(), local.dtype, local.is_conj()
        if self._tied.setdefault(memory, node) is node:
            self.arrays[node["key"]] = array_of(local)
        return self._tied[memory]

    def _add_shard(self, key: str, tensor: Any, array: np.ndarray, place: Place) -> None:
        """Add this rank's part of a `DTensor`, unless an earlier replica has the same."""
        mesh, kinds = tensor.device_mesh, [type(one).__name__ for one in tensor.placements]
        if [kind for kind in kinds if kind != "Replicate"] != ["Shard"] or (rows := _rows_of(tensor)) is None:
            self._refuse(place, f"placed as {tensor.placements}", "shards along one dimension of the mesh, as by FSDP2")
        cut, number, count = rows
        shape = (*tensor.shape, *array.shape[tensor.ndim :])
        if mesh.size() != torch.distributed.get_world_size() or array.shape != cut.shape(shape):
            self._refuse(place, f"a shard {array.shape} of {shape} on {mesh.size()} ranks", "even shards on all ranks")
        if any(mesh.get_local_rank(side) for side, kind in enumerate(kinds) if kind == "Replicate"):
            return
        row = math.prod(shape[1:])
        if cut.axis == 0:
            even = EvenShare(0, -(-shape[0] // count) * count * row, number, count)
            self.shards[key] = Piece(array.ravel(), shape, None, cut.start * row, even)
        elif array.size:
            self.shards[key] = Piece(array.ravel(), shape, cut)

    def _key_of(self, place: Place) -> str:
        key = f"{self._key}/{'/'.join(map(str, place))}"
        while key in self.arrays:  # such as for the keys 0 and "0"
            key += "'"
        return key

    def _refuse(self, place: Place, found: str, expected: str = "") -> NoReturn:
        where = f"{self._key.partition('.')[2] or self._key}.state_dict()" + "".join(f"[{one!r}]" for one in place)
        plain = "tensors, arrays, numbers, text, or lists and dicts of them: nothing is pickled; convert it there"
        raise UsageError(f"State: {where} is {found}, expected {expected or plain}")


def _name_of_code(value: Any) -> str:
    """Return the name of a function, of a class, or of a layer without a state; "" for any other value."""
    if isinstance(value, torch.nn.Module) and not value.state_dict():
        return f"{type(value).__name__}()"
    if isinstance(value, partial) and (name := _name_of_code(value.func)):
        return f"partial({name})"
    return value.__name__ if inspect.isroutine(value) or inspect.isclass(value) else ""


def _is_stored(dtype: np.dtype) -> bool:
    return dtype.name in KINDS and dtype.isnative and dtype.kind != "c"


class Placements(NamedTuple):
    """Where an object's tensors go if it cannot be asked: as its `sharded` one of that shape, or to a `device`."""

    sharded: Mapping[tuple[int, ...], torch.Tensor]
    device: torch.device | None

    def with_shape(self, shape: tuple[int, ...], node: Mapping[str, Any]) -> Any:
        """Return what a stored tensor is to be like."""
        return self.sharded.get(shape, self.device) if node.get("sharded") else self.device


def value_of(node: Any, read: Callable[[Any], Any], like: Callable[[Place], Any], place: Place = ()) -> Any:
    """Return the value that some JSON of a `Section` stands for.

    Args:
        read: Returns the array of a node, which may be lazy.
        like: Returns what the program has at a place, if that is known. A tensor follows its shards and its device.
    """
    if isinstance(node, list):
        return [value_of(one, read, like, (*place, number)) for number, one in enumerate(node)]
    if not isinstance(node, dict):
        return node
    match kind := node["type"]:
        case "tensor":
            return _tensor_of(node, read(node), like(place))
        case "array" | "scalar":
            return np.array(read(node)) if kind == "array" else np.array(read(node))[()]
        case "dtype":
            return getattr(torch, node["text"].removeprefix("torch."))
        case "float" | "device" | "bytes":
            return {"float": float, "device": torch.device, "bytes": bytes.fromhex}[kind](node["text"])
        case "code":
            if (now := _name_of_code(like(place))) != node["text"]:
                where = "".join(f"[{one!r}]" for one in place)
                raise UsageError(
                    f"State: state_dict(){where} was {node['text']}, found {now or None}; undo that change"
                )
            return like(place)
        case "range":
            return range(*node["items"])
    if kind in MAPPINGS:
        pairs = ((value_of(name, read, like), one) for name, one in node["items"])
        return MAPPINGS[kind]({name: value_of(one, read, like, (*place, name)) for name, one in pairs})
    items = value_of(node["items"], read, like, place)
    return deque(items, node["maxlen"]) if kind == "deque" else COLLECTIONS[kind](items)


def _tensor_of(node: Any, array: LazyArray | np.ndarray, like: Any) -> torch.Tensor:
    """Return a new tensor. If `like` is a `DTensor` of its shape, only this rank's shard of the `array` is read."""
    is_complex, box = bool(node.get("complex")), [slice(None)] * len(array.shape)
    shape = array.shape[: len(box) - is_complex]
    like = like.with_shape(shape, node) if isinstance(like, Placements) else like
    follows = is_distributed(like) and tuple(like.shape) == shape
    if follows and (rows := _rows_of(like)) is not None:
        box[rows[0].axis] = slice(rows[0].start, rows[0].stop)
    values = tensor_of(np.asarray(array[tuple(box)]), is_complex)
    if follows:
        local = values.to(like.device, copy=True)
        return type(like).from_local(local, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
    if node["device"] == "cpu":
        device = "cpu"
    elif isinstance(like, torch.Tensor | torch.device):
        device = like if isinstance(like, torch.device) else like.device
    else:
        device = node["device"] if torch.get_device_module(node["device"]).is_available() else "cpu"
    # Fused optimisers expect the strides of the parameter. And bits may depend on PyTorch's alignment of memory.
    strides = node.get("strides", values.stride())
    return torch.empty_strided(values.shape, strides, dtype=values.dtype, device=device).copy_(values)
