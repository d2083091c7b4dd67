"""Check that a model's vectors and its activations of fields fit into memory, before a trainer allocates them.

Each rank finds its memory limits. Rank 0 adds up the needs of the ranks that share a limit, such as those of a node.
Activations count only if built-in layers keep them for large fields. Scratch memory does not count, and neither does
memory that the system can reclaim: so nothing is refused that would fit.
"""

import gc
import math
import shutil
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.messages.sizes import format_size
from mpitrain.base.process.resource_limits import Limit, memory_limits
from mpitrain.device import Device
from mpitrain.engines.agreement import first_rank, from_rank_0, gathered_values, text_of
from mpitrain.engines.shared import arena
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.nn.container import has_custom_code
from mpitrain.nn.layer import Layer
from mpitrain.ops.cublas import WORKSPACE
from mpitrain.ops.tape.traced import flattened
from mpitrain.optim import Optimiser
from mpitrain.parallel import SHARDED, SharedWeights
from mpitrain.parallel.footprint import footprint, snapshot_bytes, snapshots_on_a_node, state_numbers
from mpitrain.parallel.frozen import Types, are_constant, division_of, needs_copy, node_among_replicas
from mpitrain.parallel.frozen_shards import Blocks, frozen_blocks
from mpitrain.parallel.mesh import REPLICAS, Mesh, ReplicaSides, shown
from mpitrain.parallel.partition import ModelPartition
from mpitrain.parallel.strategies.hybrid import Hybrid, halves_of
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import wide
from mpitrain.training.description.options import Options
from mpitrain.training.description.precision import PRECISIONS
from mpitrain.training.description.run import Exchange
from mpitrain.world import World

CHECKED_FROM = 1 << 21
"""The fewest parameters for which memory is checked. A smaller model needs less memory than the interpreter."""

LARGE_FIELDS = 1 << 20
"""The fewest input elements in a microbatch for which activations are counted."""

USABLE = 0.85
"""The share of the free memory that a chosen mesh may fill: the predicted need can be 15 % too low."""

HEADROOM = 1.25
"""The safety factor for advice: an option is suggested only if this multiple of its memory need would fit."""


class Need(NamedTuple):
    """The bytes that a rank is about to allocate, and those that its host's keeper will hold for its `snapshots`."""

    private: int
    shared: int
    snapshots: int = 0

    def under(self, limit: Limit) -> int:
        """Return the bytes of this need that count against `limit`."""
        return self.private * limit.private + self.shared * limit.shared + self.snapshots * limit.others


class Activations(NamedTuple):
    """The bytes of activations for `each` whole sample, with a rank's `samples` and `microbatches` in a step."""

    each: int = 0
    samples: int = 0
    microbatches: int = 1

    def of_rank(self, slabs: int) -> int:
        """Return the bytes of a microbatch's activations on one rank, if `slabs` space ranks share each field."""
        return self.each * (self.samples // self.microbatches) // slabs


def activations_of(
    network: Layer, sample: Any, mesh: Mesh, options: Options, samples: int, device: Device
) -> Activations:
    """Return the activations in a step of `samples` samples; 0 bytes if their size is uncertain.

    They count only for large fields, or if virtual ranks share a GPU.
    """
    found = Activations(0, samples // mesh.size(("data", "shard")), options.parts or options.microbatches or 1)
    numbers = sum(math.prod(one.shape) for one in flattened(sample)[0] if getattr(one, "ndim", 0) > 2)
    is_plain = mesh.size(("data", "shard", "space")) == mesh.world.size and not (options.recompute or options.balance)
    least = LARGE_FIELDS if device.on_host or mesh.world.engine != "virtual" else 0
    if not is_plain or found._replace(each=numbers).of_rank(1) < least:
        return found._replace(samples=0)
    if has_custom_code(network):
        return found._replace(samples=0)
    itemsize = np.dtype(PRECISIONS[options.precision].dtype).itemsize
    from mpitrain.parallel.survey import survey

    return found._replace(each=sum(layer.kept for layer in survey(network, sample, itemsize)))


def limits() -> list[Limit]:
    """Return the memory limits of this process, and that of the shared-memory folder if the ranks need one."""
    host, found = socket.gethostname(), memory_limits()
    if (folder := arena.backing_folder()) is not None:
        with suppress(OSError):
            found.append(
                Limit(f"{host} {folder}", f"in {folder} on {host}", shutil.disk_usage(folder).free, False, others=False)
            )
    return found


def free_for_each_rank(world: World) -> tuple[float, str]:
    """Return the bytes that all ranks can each allocate at once, and a description of that limit. Collective."""
    every = [Limit(*one) for found in gathered_values(world, limits()) for one in found]
    sharing = Counter(limit.key for limit in every)
    shares = [(max(0, one.free) / sharing[one.key], f"that is free {one.what}") for one in every if one.private]
    free, what = from_rank_0(world, lambda: min(shares, default=(math.inf, "")))
    return free, what


def memory_for_each_rank(world: World, device: Device | None) -> tuple[float, str]:
    """Return `free_for_each_rank` on CPUs; else a rank's share of the smallest GPU, and words for it. Collective."""
    if device is None or device.on_host:
        return free_for_each_rank(world)
    from mpitrain.engines.devices.sharing import sharing_of

    own, most = (
        device.xp.cuda.runtime.getDeviceProperties(device.index)["totalGlobalMem"],
        sharing_of(world, device).most,
    )
    where = "on the GPU" if most == 1 else f"for each of {most} ranks on a GPU"
    return float(world.allreduce(np.array([own]), "min")[0]) / most, where


class Account(NamedTuple):
    """A rank's memory limits, and its needs by option. The key "" stands for the current options."""

    limits: Sequence[Limit]
    needs: dict[str, Need]


class Shortage(NamedTuple):
    """An exceeded memory `limit`, with the number of `ranks` that share it and the bytes `needed` by all of them."""

    limit: Limit
    ranks: int
    needed: int


def shortage(accounts: Sequence[Account], option: str = "", times: float = 1.0) -> Shortage | None:
    """Return the limit that the ranks exceed by the largest factor with `option`, after their needs are multiplied
    by `times`. Return None if they exceed no limit."""
    sums: dict[str, Shortage] = {}
    for account in accounts:
        for limit in account.limits:
            seen, ranks, needed = sums.get(limit.key, (limit, 0, 0))
            most = max(seen, limit, key=lambda one: one.free)
            sums[limit.key] = Shortage(most, ranks + 1, needed + account.needs[option].under(limit))
    short = [one for one in sums.values() if one.needed * times > max(0, one.limit.free)]
    return max(short, key=lambda one: one.needed / max(1, one.limit.free), default=None)


FEWER = "train fewer parameters (--lora, --freeze)"


def check_memory(
    mesh: Mesh,
    partition: ModelPartition,
    strategy: Maker,
    optimiser: Callable[..., Optimiser],
    dtype: Any,
    average: bool,
    frozen: Types,
    fields: Activations = Activations(),  # noqa: B008
) -> None:
    """Raise `UsageError` on all ranks if vectors and `fields` cannot fit into the memory of their hosts. Collective."""
    if partition.whole.size < CHECKED_FROM and not fields.each:
        return
    state = state_numbers(optimiser) + average

    def refusal() -> str:
        needs = _needs(mesh, partition, strategy, state, np.dtype(dtype), frozen)
        own = Account(limits(), _with_fields(needs, fields, mesh))
        accounts = [
            Account([Limit(*one) for one in found], {option: Need(*need) for option, need in needs.items()})
            for found, needs in gathered_values(mesh.world, own)
        ]
        return text_of(mesh.world, _refusal(accounts, partition.whole.size, fields.of_rank(mesh.sides["space"])))

    if refusal():
        gc.collect()  # an earlier trainer may be left in a cycle
        if text := refusal():
            raise UsageError(text, agreed=True)


def check_virtual_ranks(
    mesh: Mesh, partition: ModelPartition, strategy: Maker, state: int, dtype: Any, fields: Activations
) -> None:
    """Raise `UsageError` if the virtual ranks cannot fit into their GPU. Their optimiser has `state` vectors."""
    sharding, free = mesh.size(ReplicaSides.of(mesh.sides["shard"]).summing), mesh.world.gpu_bytes  # type: ignore[attr-defined]
    each = footprint(partition.layout, sharding, strategy, state, dtype).total + fields.of_rank(mesh.sides["space"])
    each += partition.frozen.size * 2 // sharding  # at least: they may be stored in a half type, and be sharded
    if mesh.sides["pipeline"] == 1 and (size := mesh.world.size) * each > free:  # stages differ in their needs
        fitting = int(USABLE * free) // (each + WORKSPACE)
        batch = f" with --batch {fields.samples}" if fields.each else ""
        remedy = f"at most {fitting} ranks{batch}" if fitting else "a smaller batch, or a smaller model"
        raise UsageError(
            f"{size} virtual ranks need at least {format_size(size * each)} on the GPU, and {format_size(free)} are "
            f"free: expected {remedy}",
            agreed=True,
        )


def fits_virtual_graphs(world: Any, parameters: int, fields: Activations) -> bool:
    """Return whether all virtual ranks of a GPU can have graphs, which keep a pass's temporary arrays, too."""
    each = 2 * fields.of_rank(1) + WORKSPACE + 32 * parameters  # eight vectors of float32
    return bool(world.size * each <= USABLE * world.gpu_bytes)


def lack_for_snapshots(world: World, nbytes: int) -> str:
    """Return why snapshots of `nbytes` bytes on this rank do not fit into memory; "" if they fit. Collective."""
    if (attempt := current_attempt()) is None or first_rank(world, nbytes >= CHECKED_FROM) is None:
        return ""
    kept = snapshots_on_a_node(world.node_size < world.size) * nbytes // min(2, attempt.number)
    every = gathered_values(world, (limits(), kept))
    short = shortage([Account([Limit(*one) for one in found], {"": Need(0, 0, own)}) for found, own in every])
    if short is None:
        return text_of(world, "")
    free = f"{format_size(max(0, short.limit.free))} are free {short.limit.what}"
    return text_of(world, f"the snapshots of --survive need {format_size(short.needed)}, and {free}")


def _refusal(accounts: Sequence[Account], parameters: int, kept: int = 0) -> str:
    """Return the error text if the ranks exceed a limit, else "". `kept` is a rank's bytes of activations."""
    if (short := shortage(accounts)) is None:
        return ""
    who = "a rank needs" if short.ranks == 1 else f"{short.ranks} ranks need"
    has_snapshots = accounts[0].needs[""].snapshots and short.limit.others
    held = (
        "gradients, the optimiser's state and the snapshots of --survive"
        if has_snapshots
        else "gradients and the optimiser's state"
    )
    free = f"{format_size(max(0, short.limit.free))} are free {short.limit.what}; {_remedy(accounts, short.ranks)}"
    if 2 * kept * short.ranks > short.needed:
        return f"too little memory for these fields: {who} at least {format_size(short.needed)} in a step, and {free}"
    held += ", with the activations" * (kept > 0)
    return (
        f"too little memory for {parameters:,} parameters: {who} {format_size(short.needed)} for them, their {held}, "
        f"and {free}"
    )


def _with_fields(needs: dict[str, Need], fields: Activations, mesh: Mesh) -> dict[str, Need]:
    """Add the activations to the `needs` of the vectors. Also return the needs of options that reduce activations."""
    slabs = mesh.sides["space"]
    kept = dict.fromkeys(needs, fields.of_rank(slabs))
    if fields.each:
        kept[f"--microbatches {fields.samples}"] = fields._replace(microbatches=fields.samples).of_rank(slabs)
        for times in (2**power for power in range(1, 11)):
            kept[f"-n {mesh.world.size * times} --mesh space={slabs * times}"] = fields.of_rank(slabs * times)
    found = {option: needs.get(option, needs[""]) for option in kept}
    return {option: need._replace(private=need.private + kept[option]) for option, need in found.items()}


def _needs(
    mesh: Mesh, partition: ModelPartition, strategy: Maker, state: int, dtype: np.dtype, types: Types
) -> dict[str, Need]:
    """Return this rank's memory need now (key "") and with each remedy. Remedies with more ranks begin with -n."""
    layout, ranks, master = (
        partition.layout,
        mesh.size(ReplicaSides.of(mesh.sides["shard"]).summing),
        wide(dtype).itemsize,
    )
    nodes = node_among_replicas(mesh)[1] if types else 1
    blocks = frozen_blocks(partition.model, partition.frozen) if types else {}
    frozen = cache(partial(_frozen_need, mesh, partition, blocks, types, dtype))
    each_frozen = master + (dtype.itemsize if dtype.itemsize < master else 0)
    in_arena = arena.position_of(mesh[REPLICAS].empty(1)) is not None
    used, taken = arena.figures()
    attempt = current_attempt()

    outer = halves_of(strategy)[1]
    is_alike = getattr(outer.kind, "alike", True)

    def need(strategy: Maker, sharding: int = ranks, times: int = 1) -> Need:
        found = footprint(layout, sharding, strategy, state, dtype)
        shared = found.exchanged if in_arena else 0
        own = frozen(1 if getattr(halves_of(strategy)[0].kind, "keeps_values", True) else nodes * times)
        kept = snapshot_bytes(
            layout,
            mesh.size(REPLICAS) * times if is_alike else sharding,
            state,
            dtype,
            mesh.world.node_size < mesh.world.size,
        )
        kept = 0 if attempt is None else kept // min(2, attempt.number)  # after a failure, one is there already
        return Need(found.total - shared + own.private, max(0, shared - (taken - used)) + own.shared, kept)

    stages = ["optimiser"] if mesh.sides["pipeline"] > 1 else ["optimiser", "gradients", "parameters"]
    needs, more = {"": need(strategy)}, [2**power for power in range(1, 11)]
    if strategy.kind in (*SHARDED.values(), SharedWeights) or Exchange.of(outer).own_pace:
        needs |= {f"--shard {stage}": need(Maker(SHARDED[stage])) for stage in stages if ranks > 1}
        for times in more:
            needs[f"-n {mesh.world.size * times} --shard {stages[-1]}"] = need(
                Maker(SHARDED[stages[-1]]), ranks * times, times
            )
    else:
        hybrid = Maker(Hybrid, {"inner": Maker(SHARDED[stages[-1]]), "outer": outer})
        data, shard, within = mesh.sides["data"], mesh.sides["shard"], mesh.size(REPLICAS[1:])
        for fewer in (one for one in range(1, data + 1) if data % one == 0 and shard * one > 1):
            sides = shown({**mesh.sides, "data": data // fewer, "shard": shard * fewer})
            needs[f"--mesh {sides} --shard {stages[-1]}"] = need(hybrid, within * fewer)
        for times in more:
            sides = shown({**mesh.sides, "shard": shard * times})
            needs[f"-n {mesh.world.size * times} --mesh {sides} --shard {stages[-1]}"] = need(
                hybrid, within * times, times
            )
    return needs | {FEWER: Need(layout.count * each_frozen + frozen(1).private, frozen(1).shared)}


def _frozen_need(
    mesh: Mesh, partition: ModelPartition, blocks: Blocks, types: Types, dtype: np.dtype, nodes: int
) -> Need:
    """Return the memory for this rank's share of the frozen weights, divided over `nodes`, and its rounded copies."""
    sizes = [(math.prod(slot.shape), types[slot.name]) for slot in partition.frozen.slots]
    kept = sum(size * kind.itemsize for size, kind in sizes)
    copies = sum(size * dtype.itemsize for size, kind in sizes if needs_copy(kind, dtype, on_host=True))
    is_constant = are_constant(partition.whole, types)
    if is_constant and nodes > 1:
        division = division_of(blocks, partition.frozen, types, dtype, nodes)
        kept -= 0 if division is None else division.saved
    if mesh.world.node_size == 1 or not is_constant:
        return Need(kept + copies, 0)
    share = kept // min(mesh.world.node_size, mesh.size(REPLICAS))
    return Need(copies, share) if arena.backing_folder() is None else Need(copies + share, 0)  # a full one is not used


def _remedy(accounts: Sequence[Account], ranks: int) -> str:
    """Return advice that names the first options with which the run would fit. `ranks` share the exceeded limit."""
    fitting = [option for option in accounts[0].needs if option and shortage(accounts, option, HEADROOM) is None]
    remedies = [f"use {option}" for option in fitting if option.startswith("--")]
    more = (option for option in fitting if option.startswith("-n"))
    remedies += [f"use {option} on enough nodes to give each rank as much memory as now" for option in more]
    if not remedies:
        fewer = ", or fewer ranks on a node" if ranks > 1 else ""
        remedies = [f"split the model over more nodes (--mesh pipeline=N or tensor=N), or use more memory{fewer}"]
    return ", or ".join([remedies[0], *(option for option in fitting if option == FEWER)])
