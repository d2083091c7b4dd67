"""Give a user's objects their stored states. Tensors pass through the host, so no other device than theirs is used."""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

import torch

from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.torch.loop.contents import contents, is_loader
from mpitrain.torch.loop.objects import Objects, call, parameters_of
from mpitrain.torch.loop.sections import SavedSections
from mpitrain.torch.loop.values import Place, Placements, is_dense, is_distributed
from mpitrain.torch.loop.wrappers import plain_path
from mpitrain.training.loop.start import OpenFolder

HOST = torch.device("cpu")


class StoredObjects:
    """The states of some `objects` in a checkpoint that is `saved`.

    Attributes:
        notes: The plain values of the checkpoint, with the paths that they have today.
    """

    def __init__(self, objects: Objects, saved: SavedSections):
        self._objects = objects
        self._saved = saved
        self._has_wrappers = "settings" not in saved.origin.description  # in its names, before format 15
        self._strides: dict[str, tuple[int, ...]] = {}  # of the stored tensors of the modules
        self.notes: dict[str, Any] = saved.notes | {
            "switched": {self._path(path): flag for path, flag in saved.notes["switched"].items()},
            "exchanged": list(map(self._path, saved.notes["exchanged"])),
            "groups": {
                name: [list(map(self._path, group)) for group in groups]
                for name, groups in saved.notes["groups"].items()
            },
        }

    def _key(self, name: str, key: str) -> str:
        """Return a stored path within the module of a `name` as it is today."""
        return plain_path(self._objects.modules.get(name), key) if self._has_wrappers else key

    def _path(self, path: str) -> str:
        name, _, key = path.partition(".")
        return f"{name}.{self._key(name, key)}".rstrip(".")

    def _description(self) -> dict[str, Any]:
        found = dict(self._saved.origin.description["objects"])
        for name in self._objects.modules.keys() & found.keys() if self._has_wrappers else ():
            tables = {part: table for part, table in found[name].items() if isinstance(table, dict)}
            plain = {part: {self._key(name, key): one for key, one in table.items()} for part, table in tables.items()}
            if found[name]["kind"] in ("CheckpointWrapper", "OffloadWrapper"):
                plain["kind"] = self._objects.description[name]["kind"]
            found[name] = found[name] | plain
        return found

    def resume(self, folder: OpenFolder) -> list[str]:
        """Load all objects. Return a sentence for each change; raise if it is another run. Collective."""
        objects, saved, old = self._objects, self._saved, self._description()
        world, ranks = saved.world, saved.origin.ranks
        found = agreed(world, lambda: folder.allowed(objects.changes(old, self.notes["groups"])))
        names = [name for name in objects.by_name if name in old]
        for name in names if ranks != world.size else ():
            if name in self.notes["per_rank"] or is_loader(objects.by_name[name]):
                remedy = "" if old[name]["is_needed"] else f", or give it another keyword than {name}= to begin it anew"
                raise UsageError(
                    f"{saved.folder}: {name} has a state for each of {ranks} ranks, found {world.size} ranks; continue "
                    f"on {ranks}{remedy}",
                    agreed=True,
                )
        self.load(sorted(names, key=lambda name: (name not in objects.modules, name in objects.optimisers)))
        return found

    def load(self, names: Iterable[str], joined: bool = False) -> None:
        """Load some objects; if they are to be `joined`, with the same state on all ranks. Collective."""
        for name in names:
            one = self._objects.by_name[name]
            if name in self._objects.modules:
                state = self._module_state(name, joined)
            else:
                state = self._saved.read(f"state.{name}", self._like(name), joined)
            agreed(self._saved.world, partial(call, name, one.load_state_dict, state))
            if getattr(type(one), "load_state_dict", None) is torch.optim.Optimizer.load_state_dict:
                _undo_casts(one, state["state"])

    def _module_state(self, name: str, joined: bool) -> dict[str, Any]:
        """Return the stored state of a module, with the keys that its present wrappers expect."""
        module = self._objects.modules[name]
        present = module.state_dict()
        keys = {plain_path(module, key): key for key in present}

        def like(place: Place) -> Any:
            found = _on_way(present, (keys.get(self._key(name, place[0])), *place[1:]))
            is_copied = len(place) == 1 and is_dense(found) and not place[0].endswith("_extra_state")
            return HOST if is_copied else found

        stored = self._saved.read(f"state.{name}", like, joined) | self._saved.read(f"buffers.{name}", like, joined)
        stored = {self._key(name, key): one for key, one in stored.items()}
        self._strides |= {f"{name}.{key}": _strides_of(one) for key, one in stored.items() if is_dense(one)}
        for path, buffer in module.named_buffers():
            if (key := plain_path(module, path)) in stored and buffer.shape != stored[key].shape:
                buffer.data = buffer.new_empty(stored[key].shape)  # it has grown in the run
        state = OrderedDict((keys.get(key, key), one) for key, one in stored.items())
        vars(state).update(getattr(present, "__dict__", {}))  # the versions of the layers
        return state

    def _like(self, name: str) -> Any:
        """Return what tells `value_of` the device and the shards for each tensor of an object that is no module."""
        objects, one = self._objects, self._objects.by_name[name]
        if name in objects.optimisers:
            parameters = objects.parameters()
            for paths in self.notes["groups"][name][len(one.param_groups) :]:
                one.add_param_group({"params": [parameters[path] for path in paths]})
            present = {"state": parameters_of(one)}
        else:
            held = [part for _, part in contents(one)]
            is_placed = any(
                isinstance(part, torch.Tensor) and (is_distributed(part) or not part.is_cpu) for part in held
            )
            if not is_placed or is_loader(one) or any(map(is_loader, held)):
                tensors = (*objects.parameters().values(), *held)
                placements = Placements({tuple(it.shape): it for it in tensors if is_distributed(it)}, objects.device)
                return lambda place: placements
            present = one.state_dict()
        return lambda place: objects.device if (found := _on_way(present, place)) is None else found

    def follow_memory_format(self) -> str:
        """Give the optimisers' tensors the strides that their parameters have now: fused kernels assume that.

        Return the path of a parameter whose strides have changed, as by `channels_last`; "" if there is none.
        """
        parameters = {path: one for path, one in self._objects.parameters().items() if is_dense(one)}
        changed = [path for path, one in parameters.items() if self._strides.get(path) not in (None, _strides_of(one))]
        for path in changed:
            parameter = parameters[path]
            for optimiser in self._objects.optimisers.values():
                own = getattr(optimiser, "state", {}).get(parameter, {})
                for key, one in own.items():
                    if is_dense(one) and one.shape == parameter.shape and _strides_of(one) == self._strides[path]:
                        own[key] = torch.empty_like(parameter, dtype=one.dtype, device=one.device).copy_(one)
        return next(iter(changed), "")


def _strides_of(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the strides of a tensor without gaps, but for those of dimensions that have one element."""
    like = torch.empty_like(tensor, device="meta")
    return tuple(stride for stride, length in zip(like.stride(), like.shape, strict=True) if length > 1)


def _on_way(value: Any, place: Place) -> Any:
    """Return the first tensor on the way to a `place` in a state, or else what is there; None if nothing is."""
    for key in place:
        try:
            value = value[key]
        except (LookupError, TypeError):
            return None
        if isinstance(value, torch.Tensor):
            break
    return value


def _undo_casts(optimiser: Any, state: Mapping[Any, Any]) -> None:
    """Give an optimiser the tensors of a `state` that its `load_state_dict` has rounded to the parameters' type."""
    for number, parameter in enumerate(parameters_of(optimiser)):
        for key, stored in state.get(number, {}).items():
            own = optimiser.state[parameter]
            if isinstance(stored, str):  # which it takes for a sequence
                own[key] = stored
            elif isinstance(stored, torch.Tensor) and own[key].dtype != stored.dtype:
                own[key] = stored.to(own[key].device)
