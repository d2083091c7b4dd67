"""Check the arguments of `State.steps`, compare them with a stored run, and build the passes of a PyTorch loop."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import compress
from numbers import Integral
from typing import Any

import numpy as np
import torch

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import full_name
from mpitrain.engines.agreement import agreed, different_texts, first_rank, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.parallel import strategy_named
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.parallel.strategies.strategy import drifting_algorithm
from mpitrain.torch.loop.arithmetic import Arithmetic
from mpitrain.torch.loop.batches import DatasetBatches, PartReader
from mpitrain.torch.loop.exchange import Allreduce
from mpitrain.torch.loop.fingerprint import Fingerprint, differ
from mpitrain.torch.loop.objects import Objects
from mpitrain.torch.loop.passes import TorchPasses
from mpitrain.torch.loop.run import TorchRun
from mpitrain.torch.loop.splits import columns_of, is_other_split
from mpitrain.torch.loop.values import is_distributed
from mpitrain.training.description import rules
from mpitrain.training.description.misplaced import EXCHANGING, check_placed, put_in_place
from mpitrain.training.description.options import Options
from mpitrain.training.description.run import Description, Exchange
from mpitrain.training.description.words import check_algorithm
from mpitrain.training.trainer.ingredients import ranks_of, shield
from mpitrain.world import World

FEW_FOR_STATISTICS = 4
"""Batch norm on fewer samples gets a warning."""


def check_whole(name: str, value: Any, least: int) -> None:
    """Raise `UsageError` unless an argument is a whole number, and at `least` so large."""
    if not isinstance(value, Integral) or isinstance(value, bool) or int(value) < least:
        raise UsageError(f"state.steps: {name}={value!r}: expected a whole number, {least} or more")


def assemble(
    run: TorchRun,
    dataset: Any,
    options: Options,
    graph: Algorithm | None,
    collate: Callable[[Any], Any] | None,
    drop_last: bool,
    workers: int,
    seed: int | None,
    threads: int | None,
    sync_steps: int,
) -> TorchPasses:
    """Make the passes of a run; the arguments are those of `State.steps`. Collective."""
    world, stored = run.world, run.stored_options
    shield(world, stops="a PyTorch loop cannot go on after faults; mpitrain.Trainer can")
    numbers = {
        "workers": (workers, 0),
        "seed": (seed or 0, 0),
        "threads": (1 if threads is None else threads, 1),
        "sync_steps": (sync_steps, 0),
    }
    agreed(world, lambda: PartReader(dataset, collate, 0))
    moved, notes = put_in_place({name: getattr(options, name) for name in EXCHANGING}, "torch")
    options = replace(options, **dict[str, Any](moved))
    run.warn(*notes)
    making = agreed(world, lambda: _checked_strategy(world, run.objects, options, numbers))
    making = making.with_fitting(graph=graph)
    global_batch = int(options.global_batch or 0)
    if seed is None:
        seed = stored.get("seed", from_rank_0(world, torch.initial_seed))
    options = replace(options, seed=int(seed), algorithm=full_name(options.algorithm))
    if threads is None and options.reproducible:
        threads = stored.get("threads") or 1
    fixed = {
        **{name: getattr(options, name) for name in ("seed", "reproducible", "strategy", "topology", "compress")},
        "global_batch": global_batch,
        "len(dataset)": len(dataset),
        "drop_last": bool(drop_last),
        "reproducible_parts": options.parts and int(options.parts),
        "sync_steps": int(sync_steps) or None,
    }
    free = {"epochs": int(options.epochs or 1), "microbatches": int(options.microbatches or 1)}
    run.take_options(fixed, free | {"threads": threads and int(threads)})
    if len(dataset) < (least := global_batch if drop_last else 1):
        raise UsageError(f"state.steps: the data set has {len(dataset)} samples, expected {least} or more", agreed=True)
    if options.reproducible:
        _check_arithmetic(run, threads)
    reader = PartReader(dataset, collate, options.seed)
    _check_data(run, reader, options, workers)
    if options.reproducible and options.microbatches != 1:
        run.warn(f"microbatches= is not used: each of the {options.parts} reproducible_parts is a microbatch")
    deal = partial(DatasetBatches, reader, global_batch, int(options.epochs or 1), drop_last, workers)
    passes = TorchPasses(world, run.objects, options, making, deal, set(run.notes.get("exchanged", ())))
    if name := drifting_algorithm(passes.exchange.strategy):
        raise UsageError(
            f"algorithm {name} adds in different orders on its ranks, so their models would drift apart: expected an "
            f"allreduce for which `mpitrain prove` says `alike yes`",
            agreed=True,
        )
    if sync_steps and run.step <= sync_steps:
        passes.stay_synchronous(sync_steps)
    run.warn(*_doubts_of_model(run.objects, options, world.size, passes.has_one_model))
    return passes


def _check_arithmetic(run: TorchRun, threads: int | None) -> None:
    """Raise `UsageError` if the ranks compute different bits. Warn if they may. Collective."""
    first, *others = map(Arithmetic.parse, different_texts(run.world, str(Arithmetic.here(threads))))
    for other in sorted(others, key=first.differs_from)[-1:]:
        line = f"reproducible=True: ranks have {first} and {other}"
        if first.differs_from(other) == "will":
            raise UsageError(f"{line}, expected nodes of one kind", agreed=True)
        run.warn(f"{line}: their bits may differ")


def _checked_strategy(
    world: World, objects: Objects, options: Options, numbers: Mapping[str, tuple[Any, int]]
) -> Maker:
    """Return what makes the strategy. Raise `UsageError` for wrong arguments; `numbers` come with their least value."""
    counts = {name: (getattr(options, name), 1) for name in ("global_batch", "epochs", "microbatches")}
    for name, (value, least) in {**counts, **numbers, "reproducible_parts": (options.parts or 1, 1)}.items():
        check_whole(name, value, least)
    for name in ("algorithm", "strategy", "compress"):
        if not isinstance(value := getattr(options, name), str) and value != getattr(Options, name):
            raise UsageError(f"state.steps: {name}={value!r:.40}: expected a name or a file, as --{name} takes it")
        check_placed({name: value}, "torch")
    is_plain = (options.strategy, options.compress) == ("sync", None)
    named = Maker.of(Allreduce if is_plain else strategy_named(options.strategy, options.compress))
    making = named.with_fitting(algorithm=options.algorithm)
    run = Description(options=options, torch_loop=True, exchange=Exchange.of(making), ranks=ranks_of(world))
    rules.check_ranges(options)
    check_algorithm(options.algorithm, named.kind.collectives, run.ranks)
    rules.check(run)
    _check_objects(objects, options)
    return making


def _check_objects(objects: Objects, options: Options) -> None:
    """Raise `UsageError` for an object that does not go with our passes."""
    for name in objects.modules:
        module = objects.given[name]
        has_ddp = any(isinstance(one, torch.nn.parallel.DistributedDataParallel) for one in module.modules())
        if has_ddp or any(map(is_distributed, module.parameters())):
            raise UsageError(
                f"state.steps: {name} is under DistributedDataParallel or FSDP, expected the plain model with a data "
                f"set; or keep your loader, too, and give the number of steps"
            )
        if options.reproducible and not all(one.is_cpu for one in module.parameters()):
            raise UsageError(f"reproducible=True: expected {name} on the CPU: no order of the sums is fixed on GPUs")
    for name, one in objects.by_name.items():
        if options.compress and isinstance(one, torch.amp.GradScaler) and one.is_enabled():
            raise UsageError(f"compress=: expected none with {name}, whose overflows would stay in the error feedback")


def _check_data(run: TorchRun, reader: PartReader, options: Options, workers: int) -> None:
    """Give the run the data's fingerprint. Raise `UsageError` if the ranks have different data sets. Collective."""
    world = run.world
    columns = columns_of(reader.dataset)  # before a cache can fill
    hashes, found, again = reader.fingerprints(workers)
    first, first_columns = from_rank_0(world, lambda: (found, columns))
    flags = [
        (differ(found.get(field, one), again.get(field, one)), differ(one, found.get(field, one)))
        for field, one in first.items()
    ]
    is_random, is_other = world.allreduce(np.array(flags, int), "max").T
    line = "the data set gives other samples each time, though the global generators are seeded"
    remedy = "draw from torch, random or np.random, and not from a generator of your own"
    if is_random.any() and not first_columns:
        raise UsageError(
            f"state.steps: {line}, so another split would not show; {remedy}, or give Subset(all_samples, indices)",
            agreed=True,
        )
    steady = dict(compress(first.items(), is_random == 0))
    if first_rank(world, is_other_split(steady, first_columns, found, columns)) is not None:
        raise UsageError(
            "state.steps: the ranks have different data sets, so one may train on what another holds out; expected the "
            "same on all: seed what splits or makes it. If they are meant to differ, give range(len(dataset)), and "
            "look up the samples of these indices in the loop",
            agreed=True,
        )
    is_random |= is_other  # an augmentation may be rare
    if is_random.any():
        if options.reproducible:
            raise UsageError(f"reproducible=True: {line}, expected the same; {remedy}", agreed=True)
        run.warn(f"{line}: a resume will have other bits; {remedy}")
    steady = dict(compress(first.items(), is_random == 0))
    run.take_data(Fingerprint() if is_random.any() else hashes, steady, first_columns)


def _doubts_of_model(objects: Objects, options: Options, ranks: int, has_one_model: bool) -> Iterator[str]:
    """Yield warnings about what does not behave as in one process."""
    parts = options.parts or ranks * (options.microbatches or 1)
    if parts == 1:
        return
    samples = max(1, (options.global_batch or 0) // parts)
    norms = [path for path, layer in objects.layers() if isinstance(layer, torch.nn.modules.batchnorm._BatchNorm)]
    if norms and samples < FEW_FOR_STATISTICS:
        fewer = "reproducible_parts" if options.reproducible else "ranks or microbatches"
        yield f"{norms[0]} takes the statistics of microbatches of {samples}; use a larger batch, or fewer {fewer}"
    for name in [name for name, one in objects.parameters().items() if one._backward_hooks][:1]:
        yield f"the hook of {name} sees a multiple of each microbatch's gradient; to clip, change .grad after them"
    for name in () if has_one_model else sorted(objects.modules.keys() - objects.trained()):
        yield f"{name} ends as the mean of all ranks' copies; if it changes, update it on each rank"
