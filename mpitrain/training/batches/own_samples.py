"""non_iid="own": a program gives each replica its own samples. This makes them the data of one run.

The samples to train on stay where they are. All else is common, as in any run: the schema, the normalisation, the class
weights and the held-out samples. The ranks of a replica have the same samples, so a sum over all ranks counts each
replica equally often.
"""

import copy
import zlib
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import pack_arrays, unpack_arrays
from mpitrain.data import Stream
from mpitrain.data.catalogue import reader_of
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.normalise import Statistics, parts_of
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.engines.agreement import agreed, combined, different_texts, differs, first_rank, rows, text_of
from mpitrain.errors import UsageError
from mpitrain.models.task import count_labels, weights_for_counts
from mpitrain.training.batches import name_of
from mpitrain.world import World


def for_one_run(world: World, samples: Any) -> Any:
    """Return this rank's `samples` with the schema, normalisation and held-out samples of the run. Collective."""
    if isinstance(samples, Stream):  # the rules refuse it
        return samples
    if (rank := first_rank(world, samples.count < 1)) is not None:
        raise UsageError(f"{name_of(samples)}: rank {rank} has no samples to train on, expected some", agreed=True)
    samples = _with_schema_of_largest(world, samples)
    names = ("shape", "classes") if isinstance(samples, Labelled) else ("shape", "classes", "predictions")
    forms = different_texts(world, ", ".join(f"{name} {getattr(samples, name, None)}" for name in names))
    if len(forms) > 1:
        raise UsageError(f"{name_of(samples)}: ranks have {forms[0]}, and {forms[1]}; expected the same", agreed=True)
    if not isinstance(samples, Labelled):
        return samples
    common: dict[str, Any] = {"unlabelled": first_rank(world, samples.predictions is None) is not None}
    is_measured = type(samples).statistics is not None and samples.schema is None and samples.normalisation is None
    if first_rank(world, not is_measured) is None:
        common["normalisation"] = _pooled_statistics(world, samples)
    common |= _pooled_held_out(world, samples)
    samples = copy.copy(samples)
    for cached in ("_sources", "statistics", "predictions"):
        vars(samples).pop(cached, None)
    vars(samples).update(common)
    return samples


def _with_schema_of_largest(world: World, samples: Any) -> Any:
    """Read the files of `samples` by the columns, classes and scales of the replica that has the most. Collective."""
    own = "" if (schema := schema_in(samples)) is None else schema.to_json()
    largest = first_rank(world, samples.count == combined(world, samples.count, "max")) or 0
    text = text_of(world, own, largest)

    def read() -> Any:
        if text == own:
            return samples
        if not text or (found := reader_of(samples)) is None:
            raise UsageError(
                f"{name_of(samples)}: its schema differs from that of rank {largest}, expected what mpitrain.data.load "
                f"returns on all ranks, or on none"
            )
        return found[0](schema=Schema.from_json(text))

    return agreed(world, read)


def _pooled_statistics(world: World, samples: Labelled) -> Statistics:
    """Return the mean and the deviation of the inputs of all replicas. Collective."""
    inputs = samples.train_inputs

    def mean_of_power(centre: np.ndarray, power: int) -> np.ndarray:
        sums, seen = np.zeros((2, len(centre))), 0
        for part in parts_of(inputs):
            sums += np.nansum((part - centre) ** power, axis=0), np.count_nonzero(~np.isnan(part), axis=0)
            seen += len(part)
        total, count = world.allreduce(sums * (len(inputs) / seen))  # of large files only some rows are seen
        return np.asarray(total / np.where(count, count, 1))

    agreed(world, lambda: samples.statistics)  # which refuses infinite numbers
    mean = mean_of_power(np.zeros(inputs.shape[-1]), 1)
    variance = mean_of_power(mean, 2)
    tamed = Statistics(mean, np.sqrt(np.where(variance > 0, variance, 1.0))).for_inputs(inputs, samples.test_inputs)
    return Statistics(mean, world.allreduce(tamed.deviation.copy(), "max"))


def _pooled_held_out(world: World, samples: Labelled) -> dict[str, np.ndarray]:
    """Return the held-out arrays of all replicas by their names; nothing if all have the same. Collective."""
    arrays = {name: np.ascontiguousarray(getattr(samples, name)[:]) for name in ("test_inputs", "test_targets")}
    checksum = zlib.crc32(arrays["test_inputs"].tobytes(), zlib.crc32(arrays["test_targets"].tobytes()))
    if not differs(world, checksum):
        return {}
    own = pack_arrays(arrays) if samples.test_count else np.empty(0, np.uint8)
    checksums, sizes = rows(world, np.array([checksum, len(own)])).T
    counts = np.zeros_like(sizes)
    holders = np.unique(checksums, return_index=True)[1]  # samples that several ranks have count once
    counts[holders] = sizes[holders]
    blocks = np.split(packed := np.empty(counts.sum(), np.uint8), np.cumsum(counts)[:-1])
    blocks[world.rank][...] = own[: counts[world.rank]]
    world.allgather(packed, counts.tolist())
    found = [unpack_arrays(block) for block in blocks if block.size]
    return {name: np.concatenate([one[name] for one in found]) for name in arrays if found}


def pooled_class_weights(world: World, samples: Any) -> np.ndarray:
    """Return the balanced class weights of the samples of all replicas. Collective."""
    counts = agreed(world, lambda: count_labels(samples))
    return weights_for_counts(world.allreduce(np.pad(counts, (0, combined(world, len(counts), "max") - len(counts)))))
