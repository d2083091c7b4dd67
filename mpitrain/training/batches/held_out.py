"""Checks that no held-out sample was used to train the weights, in this run or in an earlier run."""

import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.graph import Graph, arrays_of
from mpitrain.data import Stream
from mpitrain.data.samples.adapters import DatasetSamples
from mpitrain.data.samples.batch import as_batch
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.report import Report
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.nn.program_state import Generators, reachable
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches import name_of
from mpitrain.training.batches.same_data import LARGE_FIELD, with_middle_rows
from mpitrain.world import World

SAMPLES, COLUMNS = 16, 8

COMPARED, COMPARED_NUMBERS = 1 << 16, 1 << 22
"""The most held-out samples of a file, and numbers in them, that a checksum covers."""

MARKS = 256
"""The most training samples whose checksums a run stores."""

GROUPS, GROUPED = 4, 32
"""A table's first `GROUPED` numeric columns also get checksums, in `GROUPS` groups: columns may be added or removed."""

EARLIER = 256
"""The most splits of earlier runs, and of the sites of a joined one, that a run stores."""

SEARCHED = 4096
"""The most samples of arrays whose checksums are made at once."""


def _is_loaded(samples: Any) -> bool:
    """Return whether `load` has made the samples. Then the same files give the same bits."""
    report = vars(samples).get("report") if hasattr(samples, "__dict__") else None  # not that of wrapped samples
    return isinstance(report, Report) and bool(report.reader)


def _is_split_by_us(samples: Any) -> bool:
    """Return whether `load` or `from_dataset` chose the held-out samples. A custom split is the program's concern."""
    return _is_loaded(samples) or (isinstance(samples, DatasetSamples) and samples.holds_out_a_share)


def _blocks(samples: Any, count: int, most: int) -> list[slice]:
    """Return evenly spaced slices of `count` samples, with about `most` samples in total; fewer if they are large."""
    most = max(4, min(most, COMPARED_NUMBERS // _numbers_in(samples)))
    length, blocks = -(-min(count, most) // SAMPLES), min(SAMPLES, count, most)
    starts = np.linspace(0, count - length, blocks).astype(int).tolist()
    return [slice(start, start + length) for start in starts]


def _numbers_in(samples: Any) -> int:
    """Return how many numbers `_inputs` reads of one sample."""
    shape = samples._sources[2].shape[1:] if isinstance(samples, Labelled) else getattr(samples, "shape", ())
    return max(1, math.prod(shape))


def _inputs(samples: Any, part: slice, is_held_out: bool = True) -> np.ndarray:
    """Return the inputs of the samples in `part`, a row each: of arrays without normalisation, of graphs a checksum."""
    if isinstance(samples, Labelled):
        rows = np.asarray(samples._sources[2 * is_held_out][part])
    else:
        read = samples.test_batch if is_held_out else samples.batch
        batch = as_batch(read(np.arange(part.start, part.stop)), name_of(samples))
        if isinstance(batch.inputs, Graph):
            graphs = (arrays_of(batch.rows(slice(at, at + 1)).inputs) for at in range(part.stop - part.start))
            return np.array([[zlib.crc32(b"".join(map(np.ndarray.tobytes, flattened(one)[0])))] for one in graphs])
        rows = np.column_stack([array.reshape(len(array), -1) for array in flattened(batch.inputs)[0]])
    rows = rows.reshape(len(rows), -1)
    if _is_text(samples):
        return rows.astype(np.int64)
    rows = rows.view(rows.real.dtype) if rows.dtype.kind == "c" else rows
    with np.errstate(over="ignore"):  # a file that is saved again may have another type, or other last digits
        return np.nan_to_num(rows.astype(np.float32), nan=np.inf) + np.float32(0)


def _is_text(samples: Any) -> bool:
    return getattr(samples, "kind", None) in ("text", "texts")


def held_out_checksum(samples: Any, count: int | None = None) -> str:
    """Return a checksum of the inputs of the first `count` held-out samples; by default, of all.

    A program may round or scale its samples differently next time. So for custom samples the checksum covers only how
    neighbouring samples compare in some columns. It is "" for a stream, for huge samples, and for random samples.
    """
    if isinstance(samples, Stream) or not samples.test_count:
        return ""
    count = samples.test_count if count is None else min(count, samples.test_count)
    if _is_loaded(samples):
        samples = with_middle_rows(samples)
        marks = {mark for part in _blocks(samples, count, COMPARED) for mark in _marks(samples, part, True)}
        return f"{sum(marks) % 2**32:08x}"  # in any order, as of a test.csv that was sorted
    if getattr(samples, "streamed", False) and np.prod(getattr(samples, "shape", 1)) > LARGE_FIELD:
        return ""

    def read(part: slice) -> int:
        inputs = as_batch(samples.test_batch(part), name_of(samples)).inputs
        found = 0
        for array in flattened(arrays_of(inputs) if isinstance(inputs, Graph) else inputs)[0]:
            if array.size and array.dtype.kind in "biuf":
                rows = array.reshape(len(array), -1)
                some = rows[:, np.linspace(0, rows.shape[1], COLUMNS + 2)[1:-1].astype(int)]
                found = zlib.crc32((some[1:] > some[:-1]).tobytes(), found)
        return found

    length = min(SAMPLES, count)
    parts = [slice(start, start + length) for start in np.unique(np.linspace(0, count - length, 4, dtype=int)).tolist()]
    generators = Generators(reachable(samples, through_all=True))
    sums = list(map(read, parts))
    is_steady = sums[0] == read(parts[0]) and not generators.have_drawn()
    generators.put_back()
    return f"{zlib.crc32(str(sums).encode()):08x}" if is_steady else ""


def split_of(samples: Any, earlier: Sequence[Mapping[str, Any]] = ()) -> dict[str, Any]:
    """Return the split that a run stores: sample counts, the `held_out_checksum`, and perhaps `marks_of(samples)`.

    `earlier` has the splits of the runs that have trained this run's weights before.
    Raise `UsageError` for held-out samples that the first evaluation would refuse.
    """
    if isinstance(samples, Labelled):
        samples._check_steady_inputs(with_middle_rows(samples)._sources[2])
    if not (held_out := held_out_checksum(samples)):
        return {}
    marks = marks_of(samples) if _is_split_by_us(samples) else {}
    split = {"held_out": held_out, "count": int(samples.count), "test_count": int(samples.test_count), **marks}
    if marks and (places := _places_of_numbers(samples)):
        groups = (list(places)[at:GROUPED:GROUPS] for at in range(min(GROUPS, len(places))))
        split["groups"] = [
            {"columns": names, **marks_of(samples, [places[name] for name in names])} for names in groups
        ]
        split["features"] = _features(samples)
    others = [one for one in earlier if one.get("marks") and one != split][:EARLIER]
    return split | ({"earlier": others} if others else {})


def with_earlier(split: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return a list of a run's `split` and the splits of the earlier runs that it records."""
    return [{key: one for key, one in split.items() if key != "earlier"}, *split.get("earlier", ())]


def _names_of_features(samples: Any) -> list[str]:
    """Return the names of a table's input features; an empty list for other samples."""
    schema = samples.schema if isinstance(samples, Labelled) else None
    names = schema.feature_names() if schema is not None and schema.kind == "features" else []
    return names if names and samples._sources[2].shape[1:] == (len(names),) else []


def _features(samples: Any) -> int:
    return zlib.crc32(repr(_names_of_features(samples)).encode())


def _places_of_numbers(samples: Any) -> dict[str, int]:
    """Return the index of each numeric column of a table among the input features, by column name."""
    places = {name: at for at, name in enumerate(_names_of_features(samples))}
    return {one.name: places[one.name] for one in (samples.schema.columns if places else ()) if one.kind == "number"}


def holds_out_others(samples: Any, split: Mapping[str, Any], have_changed: bool) -> bool:
    """Return whether the held-out samples may include training samples of the run that stored `split`.

    `have_changed` says whether the data have another fingerprint. Up to 0.7.0, a run stored only the fingerprint.
    """
    is_loaded = _is_loaded(samples)
    if not split:
        return is_loaded and have_changed
    if not (is_loaded or have_changed):
        return False
    has_taken_from_training = samples.test_count > split["test_count"] and samples.count < split["count"]
    return has_taken_from_training or held_out_checksum(samples, split["test_count"]) != split["held_out"]


def _marks(samples: Any, part: slice, is_held_out: bool, columns: Any = slice(None)) -> Iterator[int]:
    """Yield a checksum of the input `columns` of each sample in `part`, without the padding of a text."""
    is_text = _is_text(samples)
    for row in _inputs(samples, part, is_held_out)[:, columns]:
        end = np.flatnonzero(row != row[-1]).max(initial=-1) + 1 if is_text else len(row)
        yield zlib.crc32(row[:end].tobytes())


def marks_of(samples: Any, columns: Any = slice(None)) -> dict[str, Any]:
    """Return the checksums of some training samples, and the chance that two samples are equal.

    If many samples repeat, the held-out ones show how often samples match by chance. If often, return no checksums.
    """
    samples = with_middle_rows(samples)
    most = SEARCHED if isinstance(samples, Labelled) else MARKS
    parts = _blocks(samples, samples.count, most)
    found = {at: mark for part in parts for at, mark in enumerate(_marks(samples, part, False, columns), part.start)}
    marks, counts = np.unique(list(found.values()), return_counts=True)
    unique = marks[counts == 1]  # sorted by their checksums, and so in no order of the file
    chance = 2 * int(np.count_nonzero(counts == 2)) / max(1, len(found)) ** 2
    if len(unique) > 0.8 * len(found):
        return {"marks": unique[:MARKS].tolist(), "chance": chance}
    parts = _blocks(samples, samples.test_count, most) if samples.test_count else []
    held = [mark for part in parts for mark in _marks(samples, part, True, columns)]
    shared = float(np.isin(held, marks).mean()) if held else 1.0
    return {"marks": marks[:MARKS].tolist() if shared < 0.2 else [], "chance": shared / max(1, len(marks))}


def has_trained_on(world: World, samples: Any, split: Mapping[str, Any]) -> bool:
    """Return whether the run that stored `split` has trained on many of the held-out `samples`. Collective.

    If a table's features have changed, every stored group of columns that the table still has must match.
    """
    if not split.get("groups") or split["features"] == _features(samples):
        return _has_marks(world, samples, split)
    places = _places_of_numbers(samples)
    groups = [one for one in split["groups"] if one["marks"] and places.keys() >= set(one["columns"])]
    columns = ([places[name] for name in one["columns"]] for one in groups)
    return bool(groups) and all(map(partial(_has_marks, world, samples), ({**split, **one} for one in groups), columns))


def _has_marks(world: World, samples: Any, split: Mapping[str, Any], columns: Any = slice(None)) -> bool:
    if not (marks := split.get("marks")):
        return False
    samples, count = with_middle_rows(samples), samples.test_count
    step = max(1, min(SEARCHED, COMPARED_NUMBERS // _numbers_in(samples), -(-count // world.size)))

    def search() -> np.ndarray:
        found = np.zeros(len(marks), np.int64)
        for start in range(world.rank * step, count, world.size * step):
            found |= np.isin(marks, list(_marks(samples, slice(start, min(start + step, count)), True, columns)))
        return found

    hits = world.allreduce(agreed(world, search), "max").sum()
    if_all_were_trained = len(marks) * min(1, count / split["count"])
    by_chance = len(marks) * count * (10 / 2**32 + 2 * split.get("chance", 0))
    return bool(hits >= max(min(3, count, len(marks)), if_all_were_trained / 4, by_chance))


def held_out_marks(samples: Any) -> list[int]:
    """Return the checksums of some held-out samples, by which another site of a joined run finds them among its own."""
    samples = with_middle_rows(samples)
    return sorted(
        {mark for part in _blocks(samples, samples.test_count, MARKS) for mark in _marks(samples, part, True)}
    )


def trains_on_held_out(samples: Any, splits: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether many of the "held_out_marks" of any of some `splits` are among the training `samples`."""
    splits = [one for one in splits if one.get("held_out_marks")]
    if not (splits and _is_split_by_us(samples)):
        return False
    samples = with_middle_rows(samples)
    own = {mark for part in _blocks(samples, samples.count, COMPARED) for mark in _marks(samples, part, False)}
    searched = min(1, COMPARED / samples.count, COMPARED_NUMBERS / _numbers_in(samples) / samples.count)

    def is_found(marks: Sequence[int], chance: float) -> bool:
        by_chance = len(marks) * len(own) * (10 / 2**32 + 2 * chance)
        return len(own.intersection(marks)) >= max(min(3, len(marks)), len(marks) * searched / 4, by_chance)

    return any(is_found(one["held_out_marks"], one["chance"]) for one in splits)


def holds_out_trained(world: World, samples: Any, splits: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether mpitrain holds out many `samples` that were trained on under any of some `splits`. Collective."""

    def is_seen(one: Mapping[str, Any]) -> bool:
        return from_rank_0(world, lambda: holds_out_others(samples, one, True)) and has_trained_on(world, samples, one)

    return _is_split_by_us(samples) and any(is_seen(one) for one in splits if one.get("marks"))


def refuse_trained_on(world: World, samples: Any, split: Mapping[str, Any]) -> None:
    """Raise `UsageError` if mpitrain holds out many samples that the initial weights were trained on. Collective.

    `split` is the stored split of the run that gave these weights.
    """
    if holds_out_trained(world, samples, with_earlier(split)):
        raise UsageError(
            f"{name_of(samples)}: the run that gives the first weights has trained on many samples that are now held "
            f"out, expected none; keep its data in their old order, with new samples at the end; to accept "
            f"scores that are too good, start from the file of `mpitrain checkpoint export RUN --layout mpitrain`",
            agreed=True,
        )
