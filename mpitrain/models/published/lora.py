"""LoRA for a published model: which of its modules get an adapter, and the adapters in the names and layouts of PEFT.

The table of names says it all. A `Linear` of ours holds one module of theirs or several, and each is a projection:

    our A (inputs, rank), our B (rank, outputs)   <--transpose, and reorder as the weight-->   their lora_A, lora_B

Experts and their router are no `Linear` layers. They get no adapters, and stay frozen.
"""

import math
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from mpitrain.base.messages.escaping import one_line
from mpitrain.errors import UsageError
from mpitrain.models.published.adapter import Factors, Training
from mpitrain.models.published.names import look_up
from mpitrain.models.published.reference import is_reference
from mpitrain.nn.layers.experts import MixtureOfExperts
from mpitrain.nn.layers.linear import Linear, VocabularyHead
from mpitrain.nn.layers.lora import USUAL_SCALE, A, Adapter, B, layers_and_parts

if TYPE_CHECKING:
    from mpitrain.models.published.model import Pretrained

LORA_LR = 5e-4

ALL_LINEAR = "all-linear"

MERGE = "omit --lora to merge it and train all weights"


class Projection(NamedTuple):
    """A linear `module` of theirs, with the number of their row for each of our `outputs` and `inputs`."""

    module: str
    outputs: np.ndarray
    inputs: np.ndarray


class Projections(NamedTuple):
    """A `layer` of ours at its `path`, and `each` of the projections that its weight holds side by side."""

    path: str
    layer: Linear
    each: list[Projection]

    def adapted(self) -> Iterator[tuple[Projection, slice]]:
        """Yield each projection that has an adapter, and the columns of its A. In stored runs they share these."""
        adapter = self.layer.adapter
        if adapter is not None and len(adapter.shares) < len(self.each):
            yield from ((one, slice(None)) for one in self.each)
        elif adapter is not None:
            for number, columns in zip(adapter.adapted, adapter.columns(self.layer.outputs), strict=True):
                yield self.each[number], columns.a


def projections_of(model: "Pretrained") -> Iterator[Projections]:
    """Yield the layers that can have adapters: those that are linear in transformers, but for the last one."""
    published, last = model.published, list(model.layers)[-1]
    for path, _, layer in layers_and_parts(model):
        if not isinstance(layer, Linear) or isinstance(layer, VocabularyHead) or path == last or is_reference(path):
            continue
        stored = look_up(published.names, f"{path}.weight")
        modules = [one.removesuffix(".weight") for name in stored.names for one in published.family.in_memory(name)]
        if stored.axes != (1, 0) and not re.fullmatch(published.family.inputs_first, modules[0]):
            continue
        shares = stored.shares or (1,) * len(modules)
        ends = np.cumsum(shares) * layer.outputs // sum(shares)
        outputs = np.split(np.arange(layer.outputs) if stored.outputs is None else stored.outputs, ends[:-1])
        assert all(rows.max() < end for rows, end in zip(outputs, ends, strict=True)), "names must have our order"
        inputs = np.arange(layer.inputs) if stored.inputs is None else stored.inputs
        each = [Projection(module, rows - rows.min(), inputs) for module, rows in zip(modules, outputs, strict=True)]
        yield Projections(path, layer, each)


def add_adapters(
    model: "Pretrained", rank: int, alpha: float | None, modules: Sequence[str] | None, also_trained: Sequence[str]
) -> float:
    """Give the chosen projections adapters, and return their alpha. Only those will learn, and `also_trained`.

    Without a choice, the `modules` are those of the blocks, and `alpha` is twice the `rank`. If the model came with an
    adapter of PEFT, they are that adapter's.
    """
    published, given = model.published, model.published.training
    if given is not None:
        also_trained = _trained_with(model, given, also_trained)
    layers = [one for one in projections_of(model) if not _is_in(f"{one.path}.weight", also_trained)]
    usual = {projection.module for one in layers if one.path.startswith("block") for projection in one.each}
    if not usual:
        raise UsageError(
            f"--lora {rank}: expected a transformer, found a {published.family.title}; to train only its "
            f"head, use --freeze '!head'"
        )
    width = next(one.layer.inputs for one in layers if one.each[0].module in usual)
    if not 1 <= rank <= width:
        raise UsageError(f"--lora {rank}: expected a rank from 1 to {width}, the width of the model")
    if alpha is not None and not 0 < alpha < math.inf:
        raise UsageError(f"--lora-alpha {alpha:g}: expected a finite number above 0")
    known = [projection.module for one in layers for projection in one.each]
    chosen = usual if modules is None else _chosen(modules, known)
    if given is not None:
        _check_continued(published.name, given, known, rank, alpha, None if modules is None else chosen)
        alpha, chosen = given.alpha, set(given.modules)
    alpha = USUAL_SCALE * rank if alpha is None else float(alpha)
    for _, layer, each in layers:
        if adapted := tuple(number for number, one in enumerate(each) if one.module in chosen):
            widths = [len(one.outputs) for one in each]
            layer.adapter = Adapter(rank, alpha / rank, tuple(one // math.gcd(*widths) for one in widths), adapted)
    if _has_experts(model):
        model.notes.append("the experts and their routers get no adapters, and stay frozen")
    model.always_frozen = ("*", f"!*.{A}", f"!*.{B}", *(f"!{name}" for name in also_trained))
    return alpha


def is_adapter(name: str) -> bool:
    """Return whether a parameter belongs to an adapter, and so to no published file."""
    return name.endswith((A, B))


def _has_experts(model: "Pretrained") -> bool:
    return any(isinstance(layer, MixtureOfExperts) for _, _, layer in layers_and_parts(model))


def _is_in(name: str, paths: Collection[str]) -> bool:
    """Return whether a `name` is one of the `paths`, or below one."""
    return any(f"{name}.".startswith(f"{path}.") for path in paths)


def _is_called(module: str, name: str) -> bool:
    """Return whether a `name` among PEFT's `target_modules` means this `module`."""
    return f".{module}".endswith(f".{name}")


def _chosen(names: Sequence[str], known: Sequence[str]) -> set[str]:
    """Return the `known` modules that the user's `names` mean. Raise `UsageError` if one means none."""
    chosen: set[str] = set()
    for name in [part.strip() for given in names for part in given.split(",")] or [""]:
        if not (found := [module for module in known if name == ALL_LINEAR or _is_called(module, name)]):
            short = ", ".join(dict.fromkeys(module.rpartition(".")[2] for module in known))
            raise UsageError(
                f"--lora-modules {one_line(name) or repr(name)}: no such module can have an adapter here, expected "
                f"{ALL_LINEAR}, or some of {short}"
            )
        chosen.update(found)
    return chosen


def _trained_with(model: "Pretrained", given: Training, usual: Sequence[str]) -> list[str]:
    """Return what learns beside the `given` adapter: what it has whole, and the `usual` layers that it leaves open."""
    family, whole, adapted = model.published.family, list[str](), list[str]()
    for name, _, stored in model.in_files():
        theirs = [part for one in stored.names for part in family.in_memory(one)]
        if any(one in given.whole or dict(family.twins).get(one) in given.whole for one in theirs):
            whole.append(name)
        if any(one.removesuffix(".weight") in given.modules for one in theirs):
            adapted.append(name.partition(".")[0])
    last = list(model.layers)[-1]
    left = family.head if f"{last}.weight" in whole else set(adapted) - {last}
    return [*whole, *(name for name in usual if name not in left)]


def _check_continued(
    name: str, given: Training, known: Collection[str], rank: int, alpha: float | None, chosen: set[str] | None
) -> None:
    """Raise `UsageError` if the `given` adapter cannot go on learning, or if the user's options describe another."""
    other = [module for module in given.modules if module not in known]
    if obstacle := given.obstacle or (f"an adapter of {one_line(other[0])}" if other else ""):
        raise UsageError(f"{name}: {obstacle} cannot be trained here; {MERGE}")
    if rank != given.rank:
        raise UsageError(f"--lora {rank}: expected {given.rank}, to go on training the adapter of {name}; or {MERGE}")
    if alpha is not None and not math.isclose(alpha, given.alpha):
        raise UsageError(f"--lora-alpha {alpha:g}: expected none, or {given.alpha:g} as in the adapter of {name}")
    if chosen is not None and chosen != set(given.modules):
        raise UsageError(f"--lora-modules: expected none, or the modules that the adapter of {name} has")


def from_peft(model: "Pretrained", factors: Mapping[str, Factors]) -> dict[str, np.ndarray]:
    """Return the parameters of the model's adapters, given PEFT's `factors` of each module."""
    arrays = {}
    for one in projections_of(model):
        if each := [projection for projection, _ in one.adapted()]:
            arrays[f"{one.path}.{A}"] = np.hstack([factors[own.module].a.T[own.inputs] for own in each])
            arrays[f"{one.path}.{B}"] = np.hstack([factors[own.module].b[own.outputs].T for own in each])
    return arrays


def to_peft(model: "Pretrained", weights: Mapping[str, Any]) -> dict[str, Factors]:
    """Return PEFT's factors of each adapted module, given the model's `weights`."""
    factors = {}
    for one in projections_of(model):
        start = 0
        for own, columns in one.adapted():
            a, b = (np.asarray(weights[f"{one.path}.{name}"], np.float32) for name in (A, B))
            b = b[:, start : start + len(own.outputs)]
            factors[own.module] = Factors(a[np.argsort(own.inputs), columns].T, b.T[np.argsort(own.outputs)])
            start += len(own.outputs)
    return factors


def target_modules(model: "Pretrained", adapted: Collection[str], saved: Collection[str]) -> list[str]:
    """Return PEFT's setting that means the `adapted` modules: short names, unless those mean others, too.

    PEFT gives no adapter to what is in the `saved` modules. It takes the short names of an mlp for the experts', too.
    """
    own = {name.rpartition(".")[0] for _, _, stored in model.in_files() for name in stored.names}
    own |= {name for stored in model.published.names.values() for name in stored.names if "{}" not in name}
    own = {part for name in own for part in model.published.family.in_memory(name)}
    short = {module.rpartition(".")[2] for module in adapted}
    meant = {module for module in own if module.rpartition(".")[2] in short and not _is_in(module, saved)}
    return sorted(short if meant == set(adapted) and not _has_experts(model) else adapted)


def modules_to_save(tensors: Collection[str]) -> list[str]:
    """Return the outermost modules that hold these `tensors`. For classes, PEFT always takes `classifier` as one."""
    modules = {"classifier" if name.startswith("classifier.") else name.rpartition(".")[0] for name in tensors}
    return sorted(module for module in modules if not _is_in(module, modules - {module}))
