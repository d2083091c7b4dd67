"""Begin all ranks with rank 0's modules, as DistributedDataParallel does; and with the copies that others have of them.

A moving average copies the model before `State` is made. On an unseeded model, it would stay each rank's own.
"""

from collections.abc import Mapping

import numpy as np
import torch

from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.settings import Settings
from mpitrain.torch.loop.values import array_of, crc_of, is_dense, is_storable, tensor_of
from mpitrain.training.description.changes import Change
from mpitrain.world import World


def follow_rank_0(world: World, objects: Objects, settings: Settings) -> None:
    """Give all ranks the parameters and buffers of rank 0, unless they are sharded. Collective."""
    _compare(world, objects, settings)
    buffers = [one for module in objects.modules.values() for one in module.buffers()]
    tensors = list(filter(is_dense, (*objects.parameters().values(), *buffers)))
    copies = _copies_on_all_ranks(world, objects, tensors)
    for number, tensor in enumerate(tensors):
        own = array_of(tensor)
        sent = own.copy()
        world.bcast(sent.reshape(-1).view("u1"))
        if sent.tobytes() != own.tobytes():  # a constant may be an expanded view, which takes no writes
            for one in (tensor, *copies.get(number, ())):
                one.detach().copy_(tensor_of(sent, tensor.is_complex()))


def _compare(world: World, objects: Objects, settings: Settings) -> None:
    """Raise `UsageError` if a rank has other objects or settings than rank 0. Collective."""
    updating = tuple(f"{name}." for name in (*objects.optimisers, *objects.schedulers))
    own = {path: text for path, text in settings.items() if path.startswith(updating)}
    first, groups, first_settings = from_rank_0(world, lambda: (objects.description, objects.groups(), own))

    def compare() -> None:
        is_same = list(first) == list(objects.by_name)
        found = (
            list(objects.changes(first, groups)) if is_same else [Change.of(map(", ".join, (first, objects.by_name)))]
        )
        others = (path for path, text in first_settings.items() if own.get(path, text) != text)
        for was, now, _ in found + [Change(f"{path}={first_settings[path]}", own[path]) for path in others]:
            raise UsageError(
                f"State: rank 0 has {was}, found {now}, expected the same on all ranks; make it with one seed, or set "
                f"after State what is meant to differ"
            )

    agreed(world, compare)


def _copies_on_all_ranks(
    world: World, objects: Objects, tensors: list[torch.Tensor]
) -> Mapping[int, list[torch.Tensor]]:
    """Return, by the number of one of the `tensors`, those of other objects that equal it on every rank. Collective."""
    known, shapes = set(map(id, tensors)), {one.shape for one in tensors}
    others = {
        path: one
        for name, kept in objects.by_name.items()
        if name not in objects.modules
        for path, one in contents(kept, name)
        if is_storable(one) and id(one) not in known and one.shape in shapes
    }

    def match() -> dict[str, int]:
        kinds = {(one.shape, one.dtype) for one in others.values()}
        dtypes = {dtype for _, dtype in kinds}
        pairs = ((one, number, dtype) for number, one in enumerate(tensors) for dtype in dtypes)
        numbers = {_key(one, dtype): number for one, number, dtype in pairs if (one.shape, dtype) in kinds}
        return {path: numbers[key] for path, one in others.items() if (key := _key(one, one.dtype)) in numbers}

    matches, found = from_rank_0(world, match), dict[int, list[torch.Tensor]]()
    equal = [
        path in others and _key(others[path], dtype := others[path].dtype) == _key(tensors[number], dtype)
        for path, number in matches.items()
    ]
    for path, is_equal in zip(matches, world.allreduce(np.array(equal, int), "min") if equal else (), strict=True):
        if is_equal:
            found.setdefault(matches[path], []).append(others[path])
    return found


def _key(tensor: torch.Tensor, dtype: torch.dtype) -> tuple[object, ...]:
    """Return what a tensor has in common with its copy in a `dtype`, which may differ only in precision."""
    values = tensor.detach().to(dtype) if tensor.is_floating_point() and dtype.is_floating_point else tensor
    return values.shape, values.dtype, crc_of(array_of(values))
