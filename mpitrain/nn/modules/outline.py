"""What a recording must know of the layers in a module, and what a trainer asks of it.

A trainer never changes a user's module. It runs a copy, which may have other layers and `Conditions`, while the code
and its attributes stay those of the original. The `Outline` leads from each layer that the code calls to the one that
works in its place.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

from mpitrain.base.array import Array
from mpitrain.errors import UsageError
from mpitrain.nn.container import Container, Sequential, descendants, joined, leaves, put_off, with_layers
from mpitrain.nn.declaration import Scope, declaration_of
from mpitrain.nn.layer import Layer
from mpitrain.ops.tape.tape import Parts


class Lockstep(Protocol):
    """The ranks that must call the layers that communicate in one order; see parallel/lockstep.py."""

    def expect(self, path: str) -> None:
        """Raise `UsageError` unless all ranks are about to call the layer at this `path`. Collective."""

    def expect_end(self, path: str) -> None:
        """Raise `UsageError` unless the forward of the module at this `path` has ended on all ranks. Collective."""

    def highest(self, numbers: list[int]) -> list[int]:
        """Return the highest of each number over all ranks. Collective."""


class Conditions(NamedTuple):
    """What a trainer asks of a module. Paths are those in the whole network.

    Attributes:
        input_gradient: False if no layer before it learns. Its inputs are constants then.
        lockstep: The other ranks that have its layers, if there are any.
        gather: If parameters are sharded: takes the path of a layer and the direction, -1 in the forward and 1 in the
            backward, and holds that layer's parameters while it lasts.
        bucket_of: If only one bucket of gradients has memory at a time: gives the bucket of a unit, None if it is in
            none.
        recomputed: The blocks that keep only their inputs, and run again in the backward.
        log: Is told the name of each term that is added to the loss, and its sum over the samples.
        missed: For the path of each module, the trainable parameters that no backward of the step has reached.
        warns: Whether this rank gives the warnings that all ranks would give.
        is_reproducible: Whether random numbers that may depend on the ranks are refused.
        lend: Takes the name and the array of a parameter that the root's code reads, and does as `LentWeights.lend`.
        beside: Other networks that its code may call. Gradients pass through them, but their parameters get none.
        resting: Layers that compute as in an evaluation, with all layers in them, such as a teacher.
        watch: Is called in place of the code of each module, with the module's path, the tape, the code and its input.
        adapt: Takes a layer that the code calls, and returns the one that computes in its place: for split arrays.
        parts: How the ranks that share those add up their parts of a gradient.
        row_kinds: For batches of graphs: whether each draw of random numbers is for nodes, edges or graphs.
    """

    input_gradient: bool = True
    lockstep: Lockstep | None = None
    gather: Callable[[str, int], AbstractContextManager[Any]] | None = None
    bucket_of: Callable[[str], int | None] | None = None
    recomputed: frozenset[str] = frozenset()
    log: Callable[[str, Array], None] | None = None
    missed: dict[str, set[str]] | None = None
    warns: bool = True
    lend: Callable[[str, Array], tuple[Array, Callable[[], None] | None]] | None = None
    beside: tuple[Layer, ...] = ()
    resting: frozenset[str] = frozenset()
    watch: Callable[[str, Any, Callable[[Any], Any], Any], Any] | None = None
    adapt: Callable[[Layer], Layer] | None = None
    parts: Parts | None = None
    row_kinds: dict[Any, set[str]] | None = None
    is_reproducible: bool = False

    @property
    def concern_calls(self) -> bool:
        """Whether anything is to be done when the code calls a module."""
        return bool(self.recomputed or self.watch or self.lend)


class Inlined(Container):
    """A container whose own code calls its layers on a tape. `Module` is its only subclass."""

    _conditions: Conditions
    _runs_on_tape = True

    @property
    def _source(self) -> "Inlined":
        raise NotImplementedError

    def _attributes(self) -> dict[str, Layer]:
        raise NotImplementedError

    def _apply(self, x: Any) -> Any:
        raise NotImplementedError


class Group(Container):
    """The layers of one list, tuple or dict of a module. It only gives them names."""

    positionwise = True


Holder = tuple[Layer, str]
"""A layer that is bound to a parameter, and the name that it has there."""


class Member(NamedTuple):
    """A layer that a module's code may call.

    Attributes:
        layer: The layer that works.
        definition: Its forward in functions of the tape, if that also gives its gradients.
        holders: Its parameters, at any depth.
        is_chain: It is a `Sequential` whose layers are called one by one.
        overwrites: It may overwrite its input.
        knows_later: All layers in it can put off the gradients of their parameters.
        talkers: The layers in it that may communicate.
        is_cut: Tensor ranks share a parameter of it.
        reads_mask: It reads the padding mask of its input.
        drops: It has a dropout, whose random numbers depend on the sample of each row.
        adds_terms: It may add a term to the loss, so its backward matters even if nobody uses its result.
        is_own: It belongs to the network that learns in this forward.
        is_inner: It lies in a `Sequential` that tensor ranks share, and cannot work alone.
    """

    layer: Layer
    definition: Callable[[Any, Scope], Any] | None
    holders: tuple[Holder, ...]
    is_chain: bool
    overwrites: bool
    knows_later: bool
    talkers: tuple[Layer, ...]
    is_cut: bool
    reads_mask: bool
    drops: bool
    adds_terms: bool
    is_own: bool
    is_inner: bool

    @classmethod
    def of(cls, layer: Layer, is_own: bool = False, is_inner: bool = False) -> "Member":
        """Describe a layer."""
        inside = [one for _, one in descendants(layer)]
        declared = [declaration_of(one) for one in inside]
        return cls(
            layer,
            declared[0].definition if declared[0].is_differentiable else None,
            tuple((one, name) for one in inside for name in own_parameters(one)),
            is_chain(layer),
            _overwrites_input(layer),
            all(put_off(one, []) for one in inside),
            tuple(one for one in inside if type(one).communicates is not Layer.communicates),
            any(parameter.cut is not None for parameter in layer.parameters()),
            declared[0].reads_mask,
            any(one.drops for one in declared),
            any(isinstance(one, Inlined) for one in inside) or any(one.role == "experts" for one in declared),
            is_own,
            is_inner,
        )


def own_parameters(layer: Layer) -> list[str]:
    """Return the names of the parameters that a layer has itself, not through a layer in it."""
    if type(layer).parameters is Container.parameters:
        return []
    return [one.name for one in layer.parameters() if one.name.partition(".")[0] not in layer.children()]


def is_chain(layer: Layer) -> bool:
    """Return whether a module calls the layers of this one itself. Pairs that tensor ranks share stay together."""
    declared = declaration_of(layer)
    if declared.joins != "chain" or "backward" in declared.overridden:
        return False
    direct = (child for child in layer.children().values() if not child.children())
    return not any(parameter.cut is not None for child in direct for parameter in child.parameters())


def _overwrites_input(layer: Layer) -> bool:
    for _, leaf in leaves(layer):
        if getattr(leaf, "in_place", False):
            return True
        if leaf.parameters():
            break
    return False


def check_in_place(network: Layer) -> None:
    """Raise `UsageError` if a layer would overwrite the result of a module, which its tape may still need."""
    if isinstance(network, Inlined):  # in it, such a layer gets a copy
        return
    layers = list(network.children().values())
    for last, layer in pairwise(layers if isinstance(network, Sequential) else ()):
        while isinstance(last, Sequential) and last.layers:
            *_, last = last.layers.values()
        if isinstance(last, Inlined) and _overwrites_input(layer):
            raise UsageError(
                f"layer {layer.path} works in place on the result of the module {last.path}, whose backward may need "
                f"that result: expected in_place=False"
            )
    for layer in layers:
        check_in_place(layer)


class Outline:
    """The layers of a `root`, by the addresses under which a module's code may know them.

    Attributes:
        whole: The root as a member.
        units: The name and the parameters of each unit, in the order in which they are to be reported.
        holding: The layers that have parameters of their own.
        learning: What module_backward.py has found out about their gradients.
        entries: The length of the tape at its last backward.
    """

    def __init__(self, root: Layer, is_own: bool = True):
        self.root, self._is_own = root, is_own
        self.entries = 0
        self._beside: dict[int, Outline] = {}
        self.members: dict[int, Member] = {}
        self._known: list[Layer] = []  # so that no other object gets one of those addresses
        self._enter(root, [], {}, is_inner=False)
        self.whole = self.members[id(root)]
        holders = {joined(path, name): (one, name) for path, one in descendants(root) for name in own_parameters(one)}
        self.holding = list({id(one): one for one, _ in self.whole.holders}.values())
        self.learning: Any = None
        self.units = [(unit, [holders[one.name] for one in parameters]) for unit, parameters in root.units()]

    def beside(self, networks: Sequence[Layer]) -> list["Outline"]:
        """Return the outlines of other networks that the code may call, and whose parameters get no gradient here."""
        for network in networks:
            if id(network) not in self._beside:
                self._beside[id(network)] = Outline(network, is_own=False)
        return [self._beside[id(network)] for network in networks]

    def _enter(self, layer: Layer, others: Sequence[Layer], attributes: dict[str, Layer], is_inner: bool) -> None:
        """Enter a layer that works in the place of some `others`, and all layers in it.

        `attributes` are what the code of the module around it has, by their paths from here. A layer that shares
        something with an earlier one is there itself, but among the children only as a copy.
        """
        member = Member.of(layer, self._is_own, is_inner)
        known = {id(one): one for one in (layer, *others, attributes.get("", layer))}
        if isinstance(layer, Inlined):
            known[id(layer._source)], attributes = layer._source, layer._source._attributes()
        for address, one in known.items():
            self.members.setdefault(address, member)
            self._known.append(one)
        is_inner = is_inner or (isinstance(layer, Sequential) and member.is_cut and not member.is_chain)
        originals = [one.children() for one in known.values() if one is not layer]
        below: dict[str, dict[str, Layer]] = defaultdict(dict)
        for path, attribute in attributes.items():
            name, _, rest = path.partition(".")
            below[name][rest] = attribute
        for name, child in layer.children().items():
            self._enter(child, [children[name] for children in originals if name in children], below[name], is_inner)


# Blocks: the parts of a module that are gathered, or recomputed, as a whole.


def has_blocks(layer: Layer) -> bool:
    """Return whether this is a module with a list of layers, or a `Sequential` of containers, also in its modules."""
    return isinstance(layer, Inlined) and any(
        isinstance(child, Group)
        or has_blocks(child)
        or (is_chain(child) and any(part.children() for part in child.children().values()))
        for child in layer.children().values()
    )


def blocks_of(layer: Layer, path: str = "") -> Iterator[tuple[str, Layer]]:
    """Yield the blocks of a module with their paths: each item of its outermost lists, and each of its other layers."""
    for name, child in layer.children().items():
        is_item = not isinstance(layer, Inlined)
        is_whole = not name and isinstance(child, Inlined)  # a layer without a name stands for the module around it
        if isinstance(child, Group) or is_whole or (not is_item and (is_chain(child) or has_blocks(child))):
            yield from blocks_of(child, joined(path, name))
        else:
            yield joined(path, name), child


def divided_modules(network: Layer) -> dict[str, Inlined]:
    """Return by path the modules that are divided into blocks: the network, or layers of its first level."""
    if isinstance(network, Inlined):
        return {"": network}
    layers: Any = network.children() if isinstance(network, Sequential) else {}
    return {name: layer for name, layer in layers.items() if has_blocks(layer)}


def with_conditions(module: Inlined, **changes: Any) -> Any:
    """Return a copy of a module with these fields of its `Conditions` changed."""
    found = with_layers(module, module.children())
    found._conditions = module._conditions._replace(**changes)
    return found


def all_with_conditions(network: Layer, **changes: Any) -> Layer:
    """Return the network with these `Conditions` changed in all its modules. Without any it stays as it is."""
    if not isinstance(network, Container):
        return network
    layers = {name: all_with_conditions(child, **changes) for name, child in network.children().items()}
    if any(layer is not network.children()[name] for name, layer in layers.items()):
        network = with_layers(network, layers)
    return with_conditions(network, **changes) if isinstance(network, Inlined) else network
