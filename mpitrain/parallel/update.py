"""From gradients to new parameters: unscale, clip, step, average. All ranks do the same, or none does it.

A rank updates all parameters, or only its own part; then norms are summed over the ranks.
"""

import inspect
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import groupby, pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.memory import empty
from mpitrain.base.process.ownership import is_ours
from mpitrain.data import share
from mpitrain.engines.cores import check_same_products
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Slot
from mpitrain.ops.norm import clip_factor, square_bins, sum_of_bins, sum_of_squares
from mpitrain.optim import SGD, Adagrad, Adam, AdamW, Average, Clipped, Lion, LossScale, Optimiser, clip_norm
from mpitrain.optim.groups import GroupedOptimiser, Segment
from mpitrain.optim.optimiser import Needs, needs_of
from mpitrain.parallel.copies import Copies
from mpitrain.parallel.optimiser_checks import HALF, CustomSteps, SeededSteps, optimisers_in, serve
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.pieces import Shard
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.optim.lbfgs import Evaluate, Searched
    from mpitrain.parallel.idle import IdleParameters
    from mpitrain.parallel.undeclared_state import CustomAttributes


class GroupSettings(NamedTuple):
    """What the groups of a parameter set for it. A weight decay of None is the optimiser's."""

    lr_scale: float = 1.0
    weight_decay: float | None = None


class Update:
    """Moves `values`, float32: all parameters of the layout, or this rank's `part` of them. `copy` are the network's
    own, of a half type (None: it works on the values).

    `world` are the ranks that have the same `partition` of the network.
    `optimiser` is called with the values and with what its `Needs` say. `weights` are the parameters of two dimensions
    or more, which alone decay if `decays` says so, and have their own rate where an optimiser has one for each layer.
    Gradients whose norm is longer than `clip` are shortened to it. `average` is the decay of a moving average of the
    values, 0 for none. `scaled`: losses are, since the network's type would lose small gradients.
    `reproducible`: norms do not depend on how the ranks share the parameters.
    """

    attributes: "CustomAttributes | None"
    idle: "IdleParameters | None"
    is_taken = False
    """Whether the optimiser has already stepped when the strategy calls `apply`, as in a PyTorch loop."""

    def __init__(
        self,
        world: World,
        partition: ModelPartition,
        values: Array,
        optimiser: Callable[..., Optimiser],
        copy: Array | None = None,
        part: Shard | None = None,
        decays: str = "all",
        clip: float = math.inf,
        average: float = 0.0,
        scaled: bool = False,
        gathered: Callable[[Array, slice], Array] | None = None,
        settings: Mapping[str, GroupSettings] | None = None,
        reproducible: bool = False,
        peers: World | None = None,
    ):
        """`gathered`, for a `part`: a range of the layout's vector, of which each rank has its part. `settings`: by
        name, for the parameters that belong to a group. `peers`: ranks that apply the same gradients to the same
        `part`. Collective."""
        self._peers = peers if peers is not None and peers.size > 1 else None
        self.world, self.copy, self.part, self.clip = world, copy, part, clip
        self._partition, self._values, self._gathered = partition, values, gathered
        self._reproducible = reproducible
        group, owners, slots = partition.group, partition.owners, partition.layout.slots
        self.group, self.within = group if group.size > 1 else None, None if owners is None else owners.world
        shares = [] if owners is None else [(owners.shares[slot.name], slot) for slot in slots]
        self._repeated = [(1 - share, self._own(slot.span)) for share, slot in shares if share < 1]  # others have them
        self.least_lr_scale = min([1.0, *(own.lr_scale for own in (settings or {}).values())])
        self._needs = needs_of(optimiser)
        make = partial(self._optimiser_for, optimiser, decays)
        if not settings:
            self.optimiser = self.plain = make(slots, slice(0, len(values)))
            self.segments = [Segment(slice(0, len(values)), 1.0, self.plain)]
        else:
            self.plain = make((), slice(0, 0))  # it shows the settings outside of groups
            self.segments = [
                Segment(span, own.lr_scale, make(some, span, own.weight_decay))
                for own, some, span in self._segments(settings)
            ]
            self.optimiser = GroupedOptimiser(values, self.segments) if self.segments else self.plain
        for one in optimisers_in(self.plain):  # what they have been given, although nobody has asked for it
            has_matrices = one._needs.owned_matrices and not self._needs.owned_matrices
            self._needs = self._needs._replace(
                norms=self._needs.norms or one._needs.norms, whole_matrices=self._needs.whole_matrices or has_matrices
            )
        if self._needs.whole_matrices and self.group is not None:
            raise UsageError(
                f"{type(self.plain).__name__} needs whole matrices, which tensor ranks do not have: expected Muon "
                f"itself or a partial of it, or a mesh without tensor",
                agreed=True,
            )
        if self._needs.owned_matrices and (part is not None or self.group is not None):
            self._assign_owners()
        if self._needs.whole_matrices or self._needs.owned_matrices:
            check_same_products(self._peers or world, f"the optimiser {type(self.plain).__name__}", namespace(values))
        self.repeats_passes = getattr(self.plain, "_needs", self._needs).repeated_passes
        if self.repeats_passes:
            from mpitrain.parallel.products import sum_products

            vars(self.plain)["_sum"] = partial(
                sum_products, world, is_sharded=part is not None, exact=reproducible, peers=self._peers
            )
        self._custom: CustomSteps | None = None
        self.attributes = None
        if self.segments and not is_ours(type(self.plain)):
            self._custom = CustomSteps([part.optimiser for part in self.segments], values)
            from mpitrain.parallel.undeclared_state import CustomAttributes, holder_of_optimiser

            self.attributes = CustomAttributes(
                [holder_of_optimiser(one, span) for span, _, one in self.segments], values
            )
        self.seeded_steps = self._tried(optimiser, decays)
        self.idle = None
        self.average = Average(values, average) if average else None
        self.loss_scale = LossScale() if scaled else None
        self.skipped = 0
        self.norm: float | None = None  # of the last gradient
        self.has_refused = False  # the last gradient, since it was not finite
        self.copies: Copies | None = None  # whose gradients may differ after the exchange; a trainer sets it

    def _tried(self, optimiser: Callable[..., Optimiser], decays: str) -> SeededSteps | None:
        """Return the trial of a custom optimiser without needs. Refuse one that would need other ranks' values."""
        needs = self._needs
        has_needs = needs.norms or needs.whole_matrices or needs.owned_matrices or self.repeats_passes
        if is_ours(type(self.plain)) or has_needs:
            return None
        has_weights = needs.weights and decays == "weights"
        cuts_parameters = (self.part is not None and self.world.size > 1) or self.group is not None
        if cuts_parameters or self.within is not None:
            length = 2 * HALF if cuts_parameters else HALF
            steps = SeededSteps(optimiser, self._values, length if has_weights else None)
            steps.refuse_coupling(type(self.plain).__name__)
        return SeededSteps(optimiser, self._values, HALF if has_weights else None)

    def _own(self, span: slice, start: int = 0) -> slice:
        """Return where this rank's share of a range of the layout lies in its values, counted from `start`."""
        own = span if self.part is None else self.part.of(span)
        return slice(own.start - start, own.stop - start)

    def _segments(self, settings: Mapping[str, GroupSettings]) -> Iterator[tuple[GroupSettings, list[Slot], slice]]:
        """Yield each row of parameters with equal settings, and its range of the values. All ranks have the same
        rows."""
        layout = self._partition.layout
        rows = [(own, list(row)) for own, row in groupby(layout.slots, lambda s: settings.get(s.name, GroupSettings()))]
        edges = [*(row[0].offset for _, row in rows), layout.count]
        for (own, row), (start, stop) in zip(rows, pairwise(edges), strict=True):
            yield own, row, self._own(slice(start, stop))

    def _optimiser_for(
        self,
        optimiser: Callable[..., Optimiser],
        decays: str,
        slots: Sequence[Slot],
        span: slice,
        weight_decay: float | None = None,
    ) -> Optimiser:
        """Make the optimiser of the range `span` of the values, in which the parameters of these `slots` lie."""
        weights, options = [slot for slot in slots if len(slot.shape) > 1], dict[str, Any]()
        if weight_decay is not None:
            options["weight_decay"], decays = weight_decay, "all"
        arguments = partial(self._arguments, decays, weights, span.start)
        values = self._values if span == slice(0, len(self._values)) else self._values[span]
        made, options = _made(optimiser, values, options | arguments(self._needs))
        name, built_in = type(made).__name__, [one for one in optimisers_in(made) if one._needs.weights]
        for one in built_in:
            serve(one, arguments(one._needs), values, name)
        if decays == "weights" and not (self._needs.weights or built_in) and getattr(made, "weight_decay", None):
            raise UsageError(
                f"decays='weights': {name} does not learn which parameters these are, expected a constructor that "
                f"takes `weights`; add that, or omit decays",
                agreed=True,
            )
        if self._reproducible:
            with_norms = [one for one in built_in if one._needs.exact_norms and vars(one).get("reduce")]
            if "reduce" in options and not with_norms:
                raise UsageError(
                    f"--reproducible: the norms of {name} depend on the shards, expected no --shard", agreed=True
                )
            for one in with_norms:
                vars(one)["whole"] = partial(self._whole, weights)
        return made

    def _arguments(self, decays: str, weights: Sequence[Slot], start: int, needs: Needs) -> dict[str, Any]:
        """Return the arguments for an optimiser with these `needs`, whose values begin at `start`."""
        options = dict[str, Any]()
        if needs.norms and (self.part is not None or self.group is not None):
            held = np.array([1.0 if slot.cut else 1 / self._partition.group.size for slot in weights])
            options["reduce"] = partial(self._summed, held)
        if needs.weights and (decays == "weights" or needs.norms):
            options["weights"] = [self._own(slot.span, start) for slot in weights]
        if needs.whole_matrices or needs.owned_matrices:
            options |= self._matrices(self._hidden(weights), start)
        return options

    def watch_idle(self, names: Sequence[str], is_noisy: bool) -> "IdleParameters":
        """Let steps skip the parameters that the result is told of. The arguments are those of `IdleParameters`."""
        spans = {slot.name: self._own(slot.span) for slot in self._partition.layout.slots}
        from mpitrain.parallel.idle import IdleParameters

        self.idle = IdleParameters(names, spans, self.segments, is_noisy)
        return self.idle

    def _whole(self, slots: Sequence[Slot], own: Array, number: int) -> Array:
        """Return the parameter of one of the `slots`, given each rank's `own` part of it. Collective."""
        assert self.part is not None and self._gathered is not None
        vector = empty((self.part.size,), own.dtype, namespace(own))
        vector[self._own(slots[number].span)] = own
        return self._gathered(vector, slots[number].span)

    def _assign_owners(self) -> None:
        """Let one rank orthogonalise each of Muon's matrices. Collective."""
        layout = self._partition.layout
        if not (slots := self._hidden([slot for slot in layout.slots if len(slot.shape) > 1])):
            return
        shards = SoloWorld() if self.part is None else self.world
        lengths = [len(self._values[self._own(slot.span)]) for slot in slots]
        from mpitrain.parallel.matrix_owners import MatrixOwners

        owners = MatrixOwners(shards, self._partition.group, [layout.parameters[slot.name] for slot in slots], lengths)
        if isinstance(self.optimiser, GroupedOptimiser):
            from mpitrain.optim.muon import GroupedMuon

            self.optimiser = GroupedMuon(self._values, self.optimiser.segments, owners)
        else:
            vars(self.optimiser)["_owners"] = owners

    def _hidden(self, weights: Sequence[Slot]) -> list[Slot]:
        """Return the hidden matrices among `weights`: not embeddings, nor the last layer."""
        partition = self._partition
        last = partition.whole.slots[0].unit if partition.whole.slots else ""
        return [s for s in weights if s.unit != last and s.name.rpartition(".")[0] not in partition.embeddings]

    def _matrices(self, slots: Sequence[Slot], start: int) -> dict[str, Any]:
        """Return the arguments by which an optimiser whose values begin at `start` knows these matrices."""
        part, matrices = self.part, []
        for slot in slots:
            first = 0
            if part is not None:
                first = next((max(0, p.start - slot.offset) for p in part.pieces if p.stop > slot.offset), 0)
            shape = self._partition.layout.parameters[slot.name].shape
            from mpitrain.optim.muon import Matrix

            matrices.append(Matrix(self._own(slot.span, start), first, (shape[0], math.prod(shape[1:]))))
        return {"matrices": matrices} | ({} if part is None else {"gathered": partial(self._whole, slots)})

    def _summed(self, held: np.ndarray, sums: Array) -> Array:
        """Add up `sums`, one for each layer on the last axis, over all ranks that have parts of the layers."""
        if self.group is not None:
            sums = self.group.allreduce(sums * namespace(sums).asarray(held))
        return sums if self.part is None else self._of_first_peer(self.world.allreduce(sums))

    def _of_first_peer(self, sums: Array) -> Array:
        """Return the first replica's `sums` over its shards: other processors or groups may round differently."""
        return sums if self._peers is None else self._peers.bcast(sums)

    @property
    def scale(self) -> float:
        """By which losses are to be multiplied, so that their gradients fit a half type."""
        return 1.0 if self.loss_scale is None else self.loss_scale.scale

    @property
    def is_elementwise(self) -> bool:
        """Whether a step is known to treat each value alone: it takes no norm, and no matrix."""
        needs = self._needs
        needs_others = needs.norms or needs.whole_matrices or needs.owned_matrices or self.repeats_passes
        return self._custom is None and not needs_others and self.clip == math.inf

    def apply(self, gradients: Array, lr: float) -> bool:
        """One step down the gradients; False, and no change, if they are not finite. Collective."""
        if (clipped := self.measure(gradients)) is None:
            return False
        self.move(gradients, lr, clipped.scale)
        return True

    def measure(self, gradients: Array, known: Clipped | None = None) -> Clipped | None:
        """Return the norm and the factor of the gradients, or None if they are not finite. Collective.

        The scale of the loss follows that answer. `known` is what `clipped` has given, if the host has read that.
        """
        if self.copies is not None:
            self.copies.unify(gradients)
        clipped = known or self.clipped(gradients)
        finite = self._note_norm(clipped)
        if self.loss_scale is not None:
            finite = bool(self.world.allreduce(np.array([int(finite)]), "min")[0])
            self.loss_scale = self.loss_scale.after(finite)
            self.skipped += not finite
        self.has_refused = not finite
        return clipped if finite else None

    def rest(self) -> None:
        """Let a step pass without gradients. Only the moving average moves."""
        self.norm = None
        if self.average is not None:
            self.average.update()

    def move(self, gradients: Array, lr: float, scale: float | Array) -> None:
        """Take a step of the optimiser down `scale` times the gradients, and update the moving average."""
        has_idle = self.idle is not None and self.idle.count_step(gradients)
        if has_idle or self._custom is not None:
            step = self.optimiser.step if self._custom is None else partial(self._custom.step, self.optimiser)
            with self._stepping(has_idle):
                step(gradients, lr, scale, self.copy)
        else:
            self.optimiser.step(gradients, lr, scale, self.copy)
        if self.average is not None:
            self.average.update()

    @property
    def normalises(self) -> bool:
        """Whether larger gradients do not make the optimiser's steps longer."""
        return self.plain.normalises

    @property
    def is_adam(self) -> bool:
        """Whether the optimiser is our Adam or AdamW, with a first moment."""
        return type(self.plain) in (Adam, AdamW) and cast(Adam, self.plain).betas[0] > 0

    def norm_of(self, vector: Array) -> float:
        """Return the norm of a vector like the values, over the whole model. Collective for the ranks of a replica."""
        return math.sqrt(to_host(self._everyones(vector, sum_of_squares(vector))).item())

    @property
    def can_be_postponed(self) -> bool:
        """Whether `move` may run within a `Postponed`: on a device, each segment then has one kernel."""
        return type(self.plain) in (SGD, Adam, AdamW, Lion, Adagrad) and self.copies is None

    @property
    def is_one_kernel(self) -> bool:
        """Whether this step's `move` only calls compiled kernels that treat each element alone; see `OnePass`."""
        return type(self.plain) in (SGD, Adam, AdamW, Lion, Adagrad) and not self.has_had_idle

    @property
    def has_had_idle(self) -> bool:
        """Whether any parameter is without a gradient in this step, or was in an earlier one."""
        return self.idle is not None and bool(self.idle.now or self.idle.counts[:-1].any())

    def counters(self) -> list[np.ndarray]:
        """Return the arrays of the host that `move` changes, if the values are on a device."""
        owners = [*(part.optimiser for part in self.segments), self.average]
        arrays = [one for owner in filter(None, owners) for one in vars(owner).values() if type(one) is np.ndarray]
        return arrays if self.idle is None else [*arrays, self.idle.counts]

    @contextmanager
    def _stepping(self, has_idle: bool) -> Iterator[None]:
        """Let the step within the block skip the idle parameters, and check what a custom optimiser keeps."""
        if self.attributes is not None:
            self.attributes.begin()
        with self.idle.skipped(self.copy) if self.idle and has_idle else nullcontext():
            yield
        if self.attributes is not None:
            self.attributes.count_step()

    def _note_norm(self, clipped: Clipped) -> bool:
        """Keep the `norm` of a step's gradient for the metrics. Return whether it is finite."""
        norm = clipped.norm if type(clipped.norm) is float else float(np.ravel(to_host(clipped.norm))[0])
        self.norm = norm if math.isfinite(norm) else None
        return self.norm is not None

    def are_finite(self, gradients: Array) -> bool:
        """Return whether all gradients of this replica are finite. Collective for its ranks."""
        squares = sum_of_squares(gradients)
        for ranks in filter(None, (self.within, self.part and self.world)):
            ranks.allreduce(squares)
        return bool(np.isfinite(to_host(squares)).all())

    def search(self, loss: float, gradients: Array, evaluate: "Evaluate", lr: float) -> "Searched":
        """Take the step of an optimiser that `repeats_passes`; see `LBFGS.search`. Collective."""
        self._note_norm(self.clipped(gradients))
        with self._stepping(self.idle is not None and self.idle.count_step(gradients)):
            searched: Searched = self.optimiser.search(loss, gradients, evaluate, lr)  # type: ignore[attr-defined]
        if self.average is not None and math.isfinite(searched.loss):
            self.average.update()
        return searched

    def clipped(self, gradients: Array, allreduce: Callable[[Array], Array] | None = None) -> Clipped:
        """Take the norm. If it clips, each rank sums a share: that is quicker, and GPUs sum in another order."""
        world, scale = self.world, 1 / self.scale
        if self._reproducible and self.clip < math.inf:
            return Clipped(*clip_factor(self._exact_squares(gradients), self.clip, scale))
        if self.part is not None or self.within is not None:
            return clip_norm(gradients, self.clip, scale, partial(self._everyones, gradients))
        if self.clip == math.inf or world.size == 1:
            return clip_norm(gradients, self.clip, scale)
        own = share(len(gradients), world.rank, world.size)
        return clip_norm(gradients[own.start : own.stop], self.clip, scale, allreduce or world.allreduce)

    def _exact_squares(self, gradients: Array) -> Array:
        """Return the sum of the squares of all gradients, with the same bits however the ranks share them."""
        own = range(len(gradients)) if self.part else share(len(gradients), self.world.rank, self.world.size)
        bins, owners = square_bins(gradients[own.start : own.stop]), self._partition.owners
        for slot in self._partition.layout.slots if owners else ():
            if owners and not owners.first[slot.name]:  # another stage counts it
                span = self._own(slot.span)
                bins -= square_bins(gradients[max(span.start, own.start) : min(span.stop, own.stop)])
        self.world.allreduce(bins)
        return sum_of_bins(bins if self.within is None else self.within.allreduce(bins))

    def _everyones(self, gradients: Array, squares: Array) -> Array:
        """The sum of the squares of all parameters, each counted once, from that of the gradients that are here."""
        if self.within is not None:
            for rest, span in self._repeated:
                squares = squares - rest * sum_of_squares(gradients[span])
            squares = self.within.allreduce(squares)
        squares = squares if self.part is None else self.world.allreduce(squares)
        return squares if self.clip == math.inf else self._of_first_peer(squares)

    def state(self) -> dict[str, Array]:
        """By part and name; what a checkpoint keeps."""
        parts = {"optimiser": self.optimiser, "average": self.average, "loss_scale": self.loss_scale}
        numbers = {"skipped": np.array(self.skipped)} | ({} if self.idle is None else {"idle": self.idle.counts})
        return numbers | {
            f"{part}.{name}": array
            for part, owner in parts.items()
            if owner is not None
            for name, array in owner.state().items()
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        self.skipped = int(state["skipped"])
        self.optimiser.load_state(_below("optimiser", state))
        if self.idle is not None:
            self.idle.counts[...] = state["idle"]
        if self.average is not None:
            self.average.load_state(_below("average", state))
        if self.loss_scale is not None:
            self.loss_scale = self.loss_scale.from_state(_below("loss_scale", state))


def _made(making: Callable[..., Optimiser], values: Array, options: dict[str, Any]) -> tuple[Optimiser, dict[str, Any]]:
    """Return an optimiser, and the `options` that it has got.

    A subclass with **keywords may give its base `weights` itself. Then it gets only the options that it names.
    """
    try:
        return making(values, **options), options
    except TypeError:
        parameters = inspect.signature(making).parameters
        named = {*parameters, "weight_decay"}
        if options.keys() <= named or not any(one.kind is one.VAR_KEYWORD for one in parameters.values()):
            raise
    options = {name: one for name, one in options.items() if name in named}
    return making(values, **options), options


def _below(part: str, state: Mapping[str, Array]) -> dict[str, Array]:
    prefix = f"{part}."
    return {name.removeprefix(prefix): array for name, array in state.items() if name.startswith(prefix)}
