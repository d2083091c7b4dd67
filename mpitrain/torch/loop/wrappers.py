"""Wrappers are no part of a name: blocks.0._orig_mod.weight is stored as blocks.0.weight.

So a run resumes with and without `torch.compile`, activation checkpointing and DistributedDataParallel, at any depth.
"""

import gc
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

PRIVATE_NAMES = "_orig_mod", "_checkpoint_wrapped_module"
"""What `torch.compile` and `checkpoint_wrapper` call the module inside them."""


def _children(one: Any) -> Mapping[str, Any]:
    """Return the parts of a module by name; none for any other object. Those of TorchScript are in no dict."""
    children = one._modules if isinstance(one, torch.nn.Module) else {}
    return children if isinstance(children, dict) else dict(children.items())


def _inner_name(one: Any) -> str:
    """Return the name of the module inside a wrapper; "" for any other object."""
    if isinstance(one, DistributedDataParallel | torch.nn.DataParallel):
        return "module"
    children = list(_children(one))
    return children[0] if len(children) == 1 and children[0] in PRIVATE_NAMES else ""


def unwrapped(one: Any) -> Any:
    """Return the module inside all wrappers; any other object as it is."""
    return unwrapped(one._modules[name]) if (name := _inner_name(one)) else one


def plain_path(module: Any, path: str) -> str:
    """Return a dotted `path` within a module without the names that wrappers have added to it."""
    words = []
    for word in path.split("."):
        if word in PRIVATE_NAMES:
            continue
        while (inner := _inner_name(module)) in PRIVATE_NAMES:
            module = module._modules[inner]
        if word != inner:
            words.append(word)
            module = unwrapped(module)
        module = _children(module).get(word)
    return ".".join(words)


def layers_of(module: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Return a module and its parts by their plain paths, without the wrappers."""
    return {plain_path(module, path): layer for path, layer in module.named_modules() if not _inner_name(layer)}


def plain_state(module: torch.nn.Module) -> dict[str, Any]:
    """Return a module's `state_dict` with plain paths as its keys."""
    return {plain_path(module, key): value for key, value in module.state_dict().items()}


def hidden_wrappers(parameters: Iterable[torch.Tensor]) -> list[DistributedDataParallel]:
    """Return the objects of DistributedDataParallel around some parameters, of which `State` got only the `.module`.

    A module does not know its wrapper, so this looks at all of Python's objects.
    """
    if not torch.distributed.is_initialized() or torch.distributed.get_world_size() == 1:
        return []
    known = set(map(id, parameters))
    wrappers = (one for one in gc.get_objects() if issubclass(type(one), DistributedDataParallel))
    return [one for one in wrappers if not known.isdisjoint(map(id, one.parameters()))]


def sums_gradients(wrapper: DistributedDataParallel) -> bool:
    """Return whether a wrapper that the program calls would average the gradients of the next backward."""
    return bool(wrapper.require_backward_grad_sync and getattr(wrapper, "_lazy_init_ran", True))
