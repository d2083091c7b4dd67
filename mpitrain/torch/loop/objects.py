"""The user's objects that a `State` keeps: how they are recognised, made equal at the start, and loaded."""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from mpitrain.engines.agreement import agreed, first_text, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.launch.machine_faults import cause_of
from mpitrain.log import logger
from mpitrain.torch.loop.sections import SavedSections
from mpitrain.torch.loop.values import Place, Section, array_of, is_distributed, local_part, tensor_of
from mpitrain.training.description.changes import Change, component_changes
from mpitrain.training.description.network import settings_of
from mpitrain.training.loop.start import OpenFolder
from mpitrain.training.trainer.hardware import hash_of
from mpitrain.world import World


def unwrapped(one: Any) -> Any:
    """Return the module inside DistributedDataParallel and `torch.compile`; any other object as it is."""
    if isinstance(one, torch.nn.parallel.DistributedDataParallel | torch.nn.DataParallel):
        return unwrapped(one.module)
    return unwrapped(one._orig_mod) if type(one).__name__ == "OptimizedModule" else one


class Objects:
    """The objects that are `given` by keyword. Raise `UsageError` for one that cannot be stored.

    Attributes:
        by_name: All of them, without wrappers.
        modules: Those that are modules.
        optimisers: Those that have groups of parameters.
        description: What they were before any step, by which a stored run knows them.
    """

    def __init__(self, given: Mapping[str, Any]):
        if not given:
            raise UsageError("State: nothing to keep, expected keywords such as model=model, optimiser=optimiser")
        for name, one in given.items():
            if not all(callable(getattr(one, method, None)) for method in ("state_dict", "load_state_dict")):
                raise UsageError(
                    f"State: {name}= is of type {type(one).__name__}, expected an object with state_dict and "
                    f"load_state_dict; give it these methods, or omit it"
                )
        self.given = given
        self.by_name = {name: unwrapped(one) for name, one in sorted(given.items())}
        self.modules = {name: one for name, one in self.by_name.items() if isinstance(one, torch.nn.Module)}
        self.optimisers = {name: one for name, one in self.by_name.items() if hasattr(one, "param_groups")}
        for name, layer in self.layers():
            if type(layer).__name__ == "FullyShardedDataParallel":
                raise UsageError(f"State: {name} is of FSDP1, expected FSDP2: use torch.distributed.fsdp.fully_shard")
        self.sections(self.modules)  # not yet the others: a loader would begin to read
        self.groups()
        self.description = {name: _describe(one) for name, one in self.by_name.items()}

    def layers(self) -> Iterator[tuple[str, torch.nn.Module]]:
        """Yield all modules and their parts, with their paths."""
        return (pair for name, module in self.modules.items() for pair in module.named_modules(prefix=name))

    def parameters(self) -> dict[str, torch.Tensor]:
        """Return the parameters of all modules by their paths; a tied one only once."""
        found: dict[torch.Tensor, str] = {}
        for name, module in self.modules.items():
            for path, parameter in module.named_parameters(name):
                found.setdefault(parameter, path)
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
        return [*modules, *self.optimisers, *(name for name, one in self.by_name.items() if _is_scheduler(one))]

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

    def omission(self, optimiser: Any) -> str:
        """Return a warning if an optimiser of these modules, or its scheduler, seems not to be here; else ""."""
        known = torch.nn.Module, torch.amp.GradScaler, DataLoader
        others = [one for name, one in self.by_name.items() if not (isinstance(one, known) or name in self.optimisers)]
        if set(self.parameters().values()).isdisjoint(parameters_of(optimiser)):
            return ""
        if not any(one.param_groups is optimiser.param_groups for one in self.optimisers.values()):
            is_held = any(one is optimiser for kept in others for one in getattr(kept, "__dict__", {}).values())
            name = type(optimiser).__name__
            return "" if is_held else f"State does not have the {name} that steps, so a resume loses its state; add it"
        if "initial_lr" in optimiser.param_groups[0] and not any(hasattr(one, "step") for one in others):
            return "State has no scheduler, so a resume would begin the optimiser's schedule again; add scheduler="
        return ""

    def hashes(self) -> dict[str, int]:
        """Return a hash of this rank's part of each parameter."""
        return {name: hash_of([array_of(local_part(one))]) for name, one in self.parameters().items()}

    def switches(self) -> dict[str, tuple[Any, str]]:
        """Return the owner and the name of each flag that a loop may set, and that no `state_dict` has."""
        modes = {path: (layer, "training") for path, layer in self.layers()}
        return modes | {path: (one, "requires_grad") for path, one in self.parameters().items()}

    def sections(self, names: Iterable[str]) -> dict[str, Section]:
        """Return the present state of some objects, by the keys of training/store/torch_state.py."""
        values = {}
        for name in names:
            values[f"state.{name}"] = state = _call(name, self.by_name[name].state_dict)
            if name in self.modules:
                learnt = {id(one.untyped_storage()) for one in self.modules[name].parameters() if _is_dense(one)}
                own = {key for key, one in state.items() if _is_dense(one) and id(one.untyped_storage()) in learnt}
                values[f"state.{name}"] = {key: one for key, one in state.items() if key in own}
                values[f"buffers.{name}"] = {key: one for key, one in state.items() if key not in own}
        return {key: Section(key, value) for key, value in values.items()}

    def check_names(self) -> None:
        """Raise `UsageError` if a module has gained or lost a tensor: a new start of the program could not load it."""
        for name, module in self.modules.items():
            keys = {key for key, one in module.state_dict().items() if isinstance(one, torch.Tensor)}
            for key in sorted(keys ^ self.description[name]["shapes"].keys()):
                raise UsageError(
                    f"State: {name}.{key} is {'new' if key in keys else 'gone'}, expected the tensors that the module "
                    f"had at first; change the module before State"
                )

    def follow_rank_0(self, world: World) -> None:
        """Give all ranks the parameters and buffers of rank 0, unless they are sharded. Collective."""
        first, groups = from_rank_0(world, lambda: (self.description, self.groups()))

        def compare() -> None:
            found = [Change.of(", ".join(one) for one in (first, self.by_name))] * (list(first) != list(self.by_name))
            for was, now, _ in (one for one in found or self._changes(first, groups) if not one.allowed):
                raise UsageError(f"State: rank 0 has {was}, found {now}, expected the same on all ranks")

        agreed(world, compare)
        noted = (f"{was}, and rank {world.rank} has {now}" for was, now, _ in self._changes(first, groups))
        if (line := first_text(world, next(noted, ""))) and world.rank == 0:
            logger.warning("State: rank 0 has %s; make them the same, as by one seed", line)
        buffers = [one for module in self.modules.values() for one in module.buffers()]
        for tensor in filter(_is_dense, (*self.parameters().values(), *buffers)):
            own = array_of(tensor)
            sent = own.copy()
            world.bcast(sent.reshape(-1).view("u1"))
            if sent.tobytes() != own.tobytes():  # a constant may be an expanded view, which takes no writes
                tensor.detach().copy_(tensor_of(sent, tensor.is_complex()))

    def _changes(self, old: Mapping[str, Any], groups: Mapping[str, Any]) -> Iterator[Change]:
        """Yield what differs from another `description` and its `groups`."""
        new = self.description
        for name in sorted(old.keys() ^ new.keys()):
            was, now = (f"{name}=" if name in one else f"no {name}=" for one in (old, new))
            yield Change(was, now, allowed=not {**old, **new}[name]["is_needed"])
        for name in sorted(old.keys() & new.keys()):
            yield from component_changes(name, old[name], new[name])
            for key, was in old[name]["noted"].items():
                if (now := new[name]["noted"].get(key, was)) != was:
                    remark = " (but its saved state is loaded, with the old value)" * (name not in self.modules)
                    yield Change(f"{key}={was} in {name}", now + remark, allowed=True)
        for name, own in self.groups().items():
            if own != groups.get(name, own)[: len(own)]:
                yield Change(f"one list of parameters in {name}", "other parameters, or another order, as from a set")

    def resume(self, saved: SavedSections, folder: OpenFolder) -> list[str]:
        """Load a stored run. Return a sentence for each change; raise if it is another run. Collective."""
        world, old, ranks = saved.world, saved.origin.description["objects"], saved.origin.ranks
        found = agreed(world, lambda: folder.allowed(self._changes(old, saved.notes["groups"])))
        names = [name for name in self.by_name if name in old]
        for name in names if ranks != world.size else ():
            if name in saved.notes["per_rank"]:
                remedy = "" if old[name]["is_needed"] else f", or give it another keyword than {name}= to begin it anew"
                raise UsageError(
                    f"{saved.folder}: {name} has a state for each of {ranks} ranks, found {world.size} ranks; continue "
                    f"on {ranks}{remedy}",
                    agreed=True,
                )
            if isinstance(self.by_name[name], Iterable) and name not in self.modules:
                found.append(f"{name} has the state of {ranks} ranks, and may skip or repeat samples on {world.size}")
        self.load(saved, sorted(names, key=lambda name: (name not in self.modules, name in self.optimisers)))
        return found

    def load(self, saved: SavedSections, names: Iterable[str], joined: bool = False) -> None:
        """Give some objects their stored states; if they are to be `joined`, the same on all ranks. Collective."""
        for name in names:
            one, load = self.by_name[name], self.by_name[name].load_state_dict
            if name in self.optimisers:
                parameters = self.parameters()
                for paths in saved.notes["groups"][name][len(one.param_groups) :]:
                    one.add_param_group({"params": [parameters[path] for path in paths]})
                present = {"state": parameters_of(one)}
            else:
                present = {} if isinstance(one, DataLoader) else one.state_dict()
            read = partial(saved.read, like=partial(_tensor_on_way, present), joined=joined)
            state = read(f"state.{name}")
            if name in self.modules:
                state = OrderedDict(state | read(f"buffers.{name}"))
                vars(state).update(getattr(present, "__dict__", {}))  # the versions of the layers
                for key, buffer in one.named_buffers():
                    if key in state and buffer.shape != state[key].shape:  # it has grown in the run
                        buffer.data = buffer.new_empty(state[key].shape)
            agreed(saved.world, partial(_call, name, load, state))
            if type(one).load_state_dict is torch.optim.Optimizer.load_state_dict:
                _undo_casts(one, state["state"])


def _is_scheduler(one: object) -> bool:
    return isinstance(one, LRScheduler)


def _is_dense(one: Any) -> bool:
    is_plain = isinstance(one, torch.Tensor) and not is_distributed(one) and not torch.nn.parameter.is_lazy(one)
    return is_plain and one.layout == torch.strided


def parameters_of(optimiser: Any) -> list[torch.Tensor]:
    """Return the parameters of all groups of an optimiser."""
    return [parameter for group in optimiser.param_groups for parameter in group["params"]]


def _call(name: str, method: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a method of an object. Raise `UsageError` with its `name` if PyTorch refuses."""
    try:
        return method(*arguments)
    except (RuntimeError, ValueError) as error:
        if cause_of(error):
            raise
        text = " ".join(str(error).split())
        raise UsageError(f"State: {name}.{'load_' * len(arguments)}state_dict has failed: {text}") from error


def _tensor_on_way(value: Any, place: Place) -> Any:
    """Return the first tensor on the way to a `place` in a state; None if there is none."""
    for key in place:
        try:
            value = value[key]
        except (LookupError, TypeError):
            return None
        if isinstance(value, torch.Tensor):
            return value
    return None


def _undo_casts(optimiser: Any, state: Mapping[Any, Any]) -> None:
    """Give an optimiser the tensors of a `state` that its `load_state_dict` has rounded to the parameters' type."""
    for number, parameter in enumerate(parameters_of(optimiser)):
        for key, stored in state.get(number, {}).items():
            own = optimiser.state[parameter]
            if isinstance(stored, str):  # which it takes for a sequence
                own[key] = stored
            elif isinstance(stored, torch.Tensor) and own[key].dtype != stored.dtype:
                own[key] = stored.to(own[key].device)


def _describe(one: Any) -> dict[str, Any]:
    """Return an object's kind, settings and shapes, which a resume must have, and what is only `noted`."""
    found = {"kind": _kind_of(one), "is_needed": isinstance(one, torch.nn.Module) or hasattr(one, "param_groups")}
    if not isinstance(one, torch.nn.Module):
        noted = settings_of(one) if _is_scheduler(one) else getattr(one, "defaults", {}) if found["is_needed"] else {}
        plain = {key: value for key, value in noted.items() if isinstance(value, int | float | str | tuple)}
        return found | {"noted": {key: repr(value) for key, value in plain.items() if key != "last_epoch"}}
    tensors = {key: tensor for key, tensor in one.state_dict().items() if isinstance(tensor, torch.Tensor)}
    layers = {path: layer for path, layer in one.named_modules() if path and hasattr(torch.nn, _kind_of(layer))}
    types = {key: str(tensor.dtype) for key, tensor in tensors.items()}
    return found | {
        "shapes": {key: list(tensor.shape) for key, tensor in tensors.items()},
        "settings": types | {path: _kind_of(layer) for path, layer in layers.items()},
        "noted": {path: f"({layer.extra_repr()})" for path, layer in layers.items() if layer.extra_repr()}
        | dict(_unsaved(one)),
    }


def _unsaved(module: torch.nn.Module) -> Iterator[tuple[str, str]]:
    """Yield the path and a hash of each constant tensor that no `state_dict` has. It may be random."""
    for path, layer in module.named_modules():
        for name in (*vars(layer), *layer._non_persistent_buffers_set):
            tensor = getattr(layer, name, None)
            if (
                isinstance(tensor, torch.Tensor)
                and _is_dense(tensor)
                and not (tensor.requires_grad or tensor.is_meta or hasattr(layer, f"{name}_orig"))
            ):
                yield f"{path}.{name}".lstrip("."), f"(a tensor that is not saved, {hash_of([array_of(tensor)]):x})"


def _kind_of(one: object) -> str:
    return type(one).__name__.removeprefix("FSDP")  # `fully_shard` makes a subclass
