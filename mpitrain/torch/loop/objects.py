"""The user's objects that a `State` keeps: what kind each is, what it holds, and how a stored run knows it."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import cause_of
from mpitrain.torch.loop.contents import contents, is_loader
from mpitrain.torch.loop.fingerprint import differ, sketch_of
from mpitrain.torch.loop.values import Section, array_of, crc_of, is_dense, local_part
from mpitrain.torch.loop.wrappers import layers_of, plain_path, plain_state, unwrapped
from mpitrain.training.description.changes import Change, component_changes


class Objects:
    """The objects that are `given` by keyword. Raise `UsageError` for one that cannot be stored.

    Attributes:
        by_name: All of them, without wrappers.
        modules: Those that are modules.
        optimisers: Those that have groups of parameters.
        schedulers: Those that have `step`, and hold an optimiser.
        first_parameters: The parameters that the modules had at the start.
        device: That of the first parameter that is not on the CPU, if there is one.
        description: What they were before any step, by which a stored run knows them.
    """

    def __init__(self, given: Mapping[str, Any]):
        if not given:
            raise UsageError("State: nothing to keep, expected keywords such as model=model, optimiser=optimiser")
        for name, one in given.items():
            if isinstance(one, DataLoader) and not is_loader(one):
                raise UsageError(
                    f"State: {name}= is a plain DataLoader, which would begin again at a resume; expected torchdata's "
                    f"StatefulDataLoader, or give the data set to state.steps"
                )
            if not all(callable(getattr(one, method, None)) for method in ("state_dict", "load_state_dict")):
                raise UsageError(
                    f"State: {name}= is of type {type(one).__name__}, expected an object with state_dict and "
                    f"load_state_dict; give it these methods, or omit it"
                )
        self.given = given
        self.by_name = {name: unwrapped(one) for name, one in sorted(given.items())}
        self.modules = {name: one for name, one in self.by_name.items() if isinstance(one, torch.nn.Module)}
        self.optimisers = {name: one for name, one in self.by_name.items() if hasattr(one, "param_groups")}
        self.schedulers = {name: one for name, one in self.by_name.items() if self._is_scheduler(one)}
        self.first_parameters = set(self.parameters().values())
        self.device = next((one.device for one in self.parameters().values() if not one.is_cpu), None)
        for name, layer in self.layers():
            if type(layer).__name__ == "FullyShardedDataParallel":
                raise UsageError(f"State: {name} is of FSDP1, expected FSDP2: use torch.distributed.fsdp.fully_shard")
        self.sections(self.modules)  # not yet the others: a loader would begin to read
        self.groups()
        self.description = {name: _describe(one) for name, one in self.by_name.items()}

    def _is_scheduler(self, one: Any) -> bool:
        if isinstance(one, torch.nn.Module) or hasattr(one, "param_groups") or is_loader(one):
            return False
        return isinstance(one, LRScheduler) or (hasattr(one, "step") and bool(self.optimisers_of(one)))

    def optimisers_of(self, scheduler: Any) -> list[str]:
        """Return the names of the optimisers that a scheduler holds."""
        held = contents(scheduler, stop=lambda part: isinstance(part, torch.nn.Module) or hasattr(part, "param_groups"))
        groups = {id(part.param_groups) for _, part in held if hasattr(part, "param_groups")}
        return [name for name, one in self.optimisers.items() if id(one.param_groups) in groups]

    def layers(self) -> Iterator[tuple[str, torch.nn.Module]]:
        """Yield all modules and their parts, with their paths."""
        for name, module in self.modules.items():
            yield from ((f"{name}.{path}".rstrip("."), layer) for path, layer in layers_of(module).items())

    def parameters(self) -> dict[str, torch.Tensor]:
        """Return the parameters of all modules by their paths; a tied one only once."""
        found: dict[torch.Tensor, str] = {}
        for name, module in self.modules.items():
            for path, parameter in module.named_parameters():
                found.setdefault(parameter, f"{name}.{plain_path(module, path)}")
        return {path: parameter for parameter, path in found.items()}

    def optimised(self) -> set[torch.Tensor]:
        """Return the parameters that an optimiser has; all of them, if there is none."""
        found = {parameter for one in self.optimisers.values() for parameter in parameters_of(one)}
        return found or set(self.parameters().values())

    def rate(self) -> float | None:
        """Return the learning rate of the first group of parameters, if it has one."""
        rate = next((one.param_groups[0].get("lr") for one in self.optimisers.values()), None)
        return None if rate is None else float(rate)

    def trained(self) -> list[str]:
        """Return the names of the modules that learn, and of the optimisers and their schedulers."""
        optimised = self.optimised()
        modules = [name for name, one in self.modules.items() if not optimised.isdisjoint(one.parameters())]
        schedulers = [name for name, one in self.schedulers.items() if isinstance(one, LRScheduler)]
        return [*modules, *self.optimisers, *schedulers]

    def groups(self) -> dict[str, list[list[str]]]:
        """Return the paths of the parameters in each group of each optimiser. Raise if one is in no module."""
        paths = {parameter: path for path, parameter in self.parameters().items()}
        for name, one in self.optimisers.items():
            for parameter in (parameter for parameter in parameters_of(one) if parameter not in paths):
                raise UsageError(
                    f"State: {name} has a parameter of shape {tuple(parameter.shape)} that would not be saved, "
                    f"expected it in a module; give that module to State, too, or a torch.nn.ParameterList"
                )
        groups = {name: one.param_groups for name, one in self.optimisers.items()}
        return {name: [[paths[one] for one in group["params"]] for group in some] for name, some in groups.items()}

    def has_optimiser(self, optimiser: Any) -> bool:
        """Return whether an optimiser is among the objects, perhaps in a wrapper."""
        return any(one.param_groups is optimiser.param_groups for one in self.optimisers.values())

    def hashes(self, paths: Iterable[str] | None = None) -> dict[str, int]:
        """Return a hash of this rank's part of each parameter, or of those with some `paths`."""
        parameters = self.parameters()
        return {
            path: crc_of(array_of(local_part(parameters[path]))) for path in (parameters if paths is None else paths)
        }

    def switches(self) -> dict[str, tuple[Any, str]]:
        """Return the owner and the name of each flag that a loop may set, and that no `state_dict` has."""
        modes = {path: (layer, "training") for path, layer in self.layers()}
        return modes | {path: (one, "requires_grad") for path, one in self.parameters().items()}

    def sections(self, names: Iterable[str]) -> dict[str, Section]:
        """Return the present state of some objects, by the keys of training/store/torch_state.py."""
        values = {}
        for name in names:
            values[f"state.{name}"] = state = call(name, self.by_name[name].state_dict)
            if name in self.modules:
                state = {plain_path(self.modules[name], key): one for key, one in state.items()}
                learnt = {id(one.untyped_storage()) for one in self.modules[name].parameters() if is_dense(one)}
                own = {key for key, one in state.items() if is_dense(one) and id(one.untyped_storage()) in learnt}
                values[f"state.{name}"] = {key: one for key, one in state.items() if key in own}
                values[f"buffers.{name}"] = {key: one for key, one in state.items() if key not in own}
        return {key: Section(key, value, names_code=key.startswith("buffers.")) for key, value in values.items()}

    def check_names(self) -> None:
        """Raise `UsageError` if a module has gained or lost a tensor: a new start of the program could not load it."""
        for name, module in self.modules.items():
            keys = {key for key, one in plain_state(module).items() if isinstance(one, torch.Tensor)}
            for key in sorted(keys ^ self.description[name]["shapes"].keys()):
                raise UsageError(
                    f"State: {name}.{key} is {'new' if key in keys else 'gone'}, expected the tensors that the module "
                    f"had at first; change the module before State"
                )

    def lasting_description(self) -> dict[str, Any]:
        """Return the `description` without the unsaved tensors that have changed since, as caches do."""
        found = dict(self.description)
        for name, module in self.modules.items():
            first, now = found[name]["unsaved"], dict(_unsaved(module))
            lasting = {key: one for key, one in first.items() if key in now and _sketched(now[key]) == one}
            found[name] = found[name] | {"unsaved": lasting}
        return found

    def changes(self, old: Mapping[str, Any], groups: Mapping[str, Any]) -> Iterator[Change]:
        """Yield what differs from another `description` and its `groups`."""
        new = self.description
        for name in sorted(old.keys() ^ new.keys()):
            was, now = (f"{name}=" if name in one else f"no {name}=" for one in (old, new))
            yield Change(was, now, allowed=not {**old, **new}[name]["is_needed"])
        for name in sorted(old.keys() & new.keys()):
            yield from component_changes(name, old[name], new[name])
            for key, was in old[name]["noted"].items():
                if (now := new[name]["noted"].get(key, was)) != was:
                    yield Change(f"{key}={was} in {name}", now, allowed=True)
            for key in _changed(old[name].get("unsaved", {}), new[name].get("unsaved", {})):
                yield Change(f"a tensor {name}.{key} that no state_dict has", "other values in it, as without a seed")
        for name, own in self.groups().items():
            if own != groups.get(name, own)[: len(own)]:
                yield Change(f"one list of parameters in {name}", "other parameters, or another order, as from a set")


def parameters_of(optimiser: Any) -> list[torch.Tensor]:
    """Return the parameters of all groups of an optimiser."""
    return [parameter for group in optimiser.param_groups for parameter in group["params"]]


def call(name: str, method: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a method of an object. Raise `UsageError` with its `name` if PyTorch refuses."""
    try:
        return method(*arguments)
    except (RuntimeError, ValueError) as error:
        if cause_of(error):
            raise
        text = " ".join(str(error).split())
        raise UsageError(f"State: {name}.{'load_' * len(arguments)}state_dict has failed: {text}") from error


def _describe(one: Any) -> dict[str, Any]:
    """Return an object's kind, settings and shapes, which a resume must have, and what is only `noted`."""
    found = {"kind": _kind_of(one), "is_needed": isinstance(one, torch.nn.Module) or hasattr(one, "param_groups")}
    if not isinstance(one, torch.nn.Module):
        phases = ", ".join(map(_kind_of, getattr(one, "_schedulers", ())))
        return found | {"noted": {}} | ({"settings": {"phases": phases}} if phases else {})
    tensors = {key: tensor for key, tensor in plain_state(one).items() if isinstance(tensor, torch.Tensor)}
    layers = {path: layer for path, layer in layers_of(one).items() if path and hasattr(torch.nn, _kind_of(layer))}
    types = {key: str(tensor.dtype) for key, tensor in tensors.items()}
    return found | {
        "shapes": {key: list(tensor.shape) for key, tensor in tensors.items()},
        "settings": types | {path: _kind_of(layer) for path, layer in layers.items()},
        "noted": {path: f"({layer.extra_repr()})" for path, layer in layers.items() if layer.extra_repr()},
        "unsaved": {path: _sketched(tensor) for path, tensor in _unsaved(one)},
    }


def _unsaved(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield each tensor that no `state_dict` has, with its path. It may be random."""
    for path, layer in layers_of(module).items():
        for name in (*vars(layer), *layer._non_persistent_buffers_set):
            tensor = getattr(layer, name, None)
            if (
                isinstance(tensor, torch.Tensor)
                and is_dense(tensor)
                and not (tensor.requires_grad or tensor.is_meta)
                and not any(hasattr(layer, name + end) for end in ("_orig", "_g"))  # each forward computes it anew
            ):
                yield f"{path}.{name}".lstrip("."), tensor


def _sketched(tensor: torch.Tensor) -> tuple[list[int], list[float]]:
    return list(tensor.shape), sketch_of(array_of(tensor))


def _changed(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the paths of the unsaved tensors that have their old shape, and other values."""
    return [
        key for key, (shape, was) in old.items() if key in new and shape == new[key][0] and differ(was, new[key][1])
    ]


def _kind_of(one: object) -> str:
    return type(one).__name__.removeprefix("FSDP")  # `fully_shard` makes a subclass
