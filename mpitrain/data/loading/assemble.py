"""Turn the arrays that a reader has found into samples.

For training, this holds a part out, measures the inputs and makes the schema. If a run's schema is given, the arrays
are fitted to it instead.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from mpitrain.data.loading.cache import SMALL
from mpitrain.data.loading.chunked import Chunked, chunked_in
from mpitrain.data.loading.copies import split_with_copies, tenth_of_each_class
from mpitrain.data.loading.fitting import check_kind, fitted_classes, fitted_inputs
from mpitrain.data.loading.found import Found, Part
from mpitrain.data.loading.holdout import (
    BLOCKS,
    Chosen,
    Split,
    Subset,
    all_dates_are_shared,
    by_class,
    class_counts,
    first_held_date,
    tenth_is_fair,
)
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED
from mpitrain.data.samples.labelled import Features, Images, Labelled, Series, Sounds, Texts, Volumes, WholeTexts
from mpitrain.data.samples.normalise import LOOKED_AT, Statistics, missing_together, spread
from mpitrain.data.samples.preprocessing import LONGEST_TEXT, PROCESSOR, for_schema
from mpitrain.data.samples.protocols import Converted, Joined, Picked, Rows, Stacked, bands, bytes_of, bytes_per_row
from mpitrain.data.samples.report import ReadColumn
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.shuffle import order_by_chunks
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

CLASSES_OF: dict[str, type[Images | Series | Texts]] = {
    "images": Images,
    "series": Series,
    "features": Features,
    "texts": Texts,
}
FOR_PUBLISHED: dict[str, type[Images | Series | Texts]] = {"images": Images, "series": Sounds, "texts": WholeTexts}
FEWEST = 10  # samples, where some are to be held out
MEASURED = 1 << 16  # samples, at most, from which the statistics of a path come


def assemble(request: Request, found: Found) -> Labelled:
    """Return the samples of what a reader has found. Raise `UsageError` if they do not fit the request's schema."""
    found = _for_model(request, found)
    parts, schema = list(found.parts), request.schema
    if schema is not None:
        parts = [
            part._replace(inputs=inputs) for part, inputs in zip(parts, fitted_inputs(request, found), strict=True)
        ]
    if request.purpose == "predict":
        assert schema is not None
        shape: tuple[int, ...] = () if schema.classes else (len(schema.target_mean),)
        shape = (*parts[0].inputs.shape[1:-1], *shape) if schema.per_position else shape
        parts = [Part(part.inputs, np.broadcast_to(np.int8(0), (len(part.inputs), *shape))) for part in parts]
        return _all_held_out(request, found, parts, ())
    parts, counts = _with_classes(request, found, parts)
    if request.purpose == "score":
        return _all_held_out(request, found, parts, counts)
    chunked, bounds = chunked_in(parts[0].inputs), None
    if len(parts) == 1:
        split, how = _split(request, found, parts[0], counts)
        if found.cells is not None and request.rules.keeps_copies_together:
            targets = _both(parts[0])[1]
            choose = partial(tenth_of_each_class, targets, len(counts))
            together, judged = split_with_copies(request, found.identity, found.cells, targets, choose)
            found = found._replace(schema=replace(found.schema, judged_rows=judged))
            if together is not None:
                split, how = together, f"{how}; copies of a row stay together"
        if (dates := _varying_dates(request, parts)) is not None:
            trained, held_out = split.train(np.arange(split.train_count)), split.test(np.arange(split.test_count))
            if np.isin(dates[held_out], dates[trained]).any():
                split, how = Chosen.at(len(dates), np.flatnonzero(dates >= first_held_date(dates))), "the last dates"
        train, test = (_subset(parts[0], split, held) for held in (False, True))
        if chunked is not None:
            bounds = split.train_before(chunked.bounds)
            test = test._replace(inputs=_copied(request, found, test.inputs, chunked))
    else:
        (train, test), how = parts, "as the data come"
        bounds = None if chunked is None else chunked.bounds
        if (dates := _varying_dates(request, parts)) is not None:
            own, held = np.split(dates, [len(train.inputs)])
            if (is_unused := np.isin(own, held)).mean() > 0.5:
                is_unused, is_late = own >= (first := first_held_date(held)), held >= first
                test = _subset(test, Chosen.at(len(held), np.flatnonzero(is_late)), True)
                how = "the last dates of the held-out files"
            if is_unused.all():
                raise all_dates_are_shared(request)
            if is_unused.any():
                split, how = Chosen.at(len(own), np.flatnonzero(is_unused)), f"{how}; their dates are not trained on"
                train, bounds = _subset(train, split, False), None if bounds is None else split.train_before(bounds)
    if schema is None:
        schema = _measured(request, found, train, test.inputs, bounds)
    order = None if chunked is None or bounds is None else partial(order_by_chunks, bounds, chunked.lanes)
    return _class_of(schema)(
        request.name,
        len(schema.classes) or None,
        *_both(train),
        *_both(test),
        schema=schema,
        report=request.report(how, counts, found.keys)._replace(
            column=found.column and partial(_of_training, found.column, train.targets)
        ),
        own_order=order,
        from_path=request.rules.computes_order,
        unlabelled=found.has_gaps or _some_unlabelled(parts, counts),
    )


def _of_training(read: ReadColumn, targets: Rows | None, option: str, name: str) -> tuple[np.ndarray, Sequence[str]]:
    """Return a column as `read` does, but only of the rows whose `targets` are trained on."""
    codes, values = read(option, name)
    return (Subset(codes, targets.split, False)[:] if isinstance(targets, Subset) else codes), values


def _subset(part: Part, split: Split | Chosen, held_out: bool) -> Part:
    inputs, targets = _both(part)
    return Part(Subset(inputs, split, held_out), Subset(targets, split, held_out))


def _varying_dates(request: Request, parts: Sequence[Part]) -> np.ndarray | None:
    """Return the dates of all parts' samples, if held-out ones must not be trained on; None if all have one date."""
    dates = [part.dates for part in parts if part.dates is not None]
    if not request.rules.holds_out_dates or len(dates) < len(parts):
        return None
    return joined if np.ptp(joined := np.concatenate(dates)) else None


def _class_of(schema: Schema) -> type[Labelled]:
    if schema.kind == "images" and len(schema.shape) == len(Volumes.axes):
        return Volumes
    return (CLASSES_OF if schema.preprocessing is None else FOR_PUBLISHED)[schema.kind]


def _for_model(request: Request, found: Found) -> Found:
    """Return the arrays as a published model expects them, with what it says of them in the schema."""
    preprocessing, schema = request.preprocessing, found.schema
    if preprocessing is None:
        return found
    check_kind(request, schema.kind)
    if schema.per_position:
        raise UsageError(
            f"{request.path}: a target for each {schema.labelled}, expected one for each sample for a pretrained "
            f"model; use --model unet"
        )
    if preprocessing.assumed and request.schema is None:
        usual = "ImageNet's usual scaling" if schema.kind == "images" else "wav2vec's usual rate and normalisation"
        request.note(f"the model has no {PROCESSOR}, so its inputs get {usual}")
    if schema.kind == "images":
        schema = replace(schema, mean=preprocessing.mean, deviation=preprocessing.deviation, value_range=(0, 255))
        if not found.resized:
            from mpitrain.data.loading.resize import resized_arrays

            images = resized_arrays(request, preprocessing, [part.inputs for part in found.parts])
            parts = [part._replace(inputs=rows) for part, rows in zip(found.parts, images, strict=True)]
            found = found._replace(parts=parts, identity=[found.identity, preprocessing.to_dict()])
    elif schema.kind == "series" and not schema.rate:
        if (channels := found.parts[0].inputs.shape[-1]) != 1:
            raise UsageError(f"{request.path}: series of {channels} channels, expected sounds of one for this model")
        request.note(f"the series have no sample rate, and are taken for sounds at {preprocessing.rate:,} Hz")
        schema = replace(schema, rate=preprocessing.rate)
    elif schema.kind == "texts" and not request.rules.tokenizes_as_transformers:
        preprocessing = preprocessing.as_released()
    elif schema.kind == "texts" and request.schema is None:
        preprocessing = replace(preprocessing, cut=request.sequence(preprocessing.longest or LONGEST_TEXT))
    return found._replace(schema=replace(schema, preprocessing=for_schema(preprocessing)))


def _both(part: Part) -> tuple[Rows, Rows]:
    assert part.targets is not None
    return part.inputs, part.targets


def _all_held_out(request: Request, found: Found, parts: Sequence[Part], counts: Sequence[int]) -> Labelled:
    schema = request.schema
    assert schema is not None
    inputs, targets = _both(parts[0]) if len(parts) == 1 else map(Joined, zip(*map(_both, parts), strict=True))
    report = request.report("all", counts, found.keys)
    return _class_of(schema)(
        request.name,
        len(schema.classes) or None,
        inputs,
        targets,
        inputs,
        targets,
        schema=schema,
        report=report,
        from_path=request.rules.computes_order,
        unlabelled=found.has_gaps or _some_unlabelled(parts, counts),
    )


def _some_unlabelled(parts: Sequence[Part], counts: Sequence[int]) -> bool:
    """Return whether the parts have more labels than their classes have `counts`: the others are `IGNORED`."""
    return 0 < sum(counts) < sum(math.prod(_both(part)[1].shape) for part in parts)


def _with_classes(request: Request, found: Found, parts: list[Part]) -> tuple[list[Part], list[int]]:
    """Return the parts with classes as the network numbers them, and how many labels each class has."""
    classes, schema = found.schema.classes, request.schema
    if schema is not None:
        ours, theirs = ("classes" if one.classes else "numbers" for one in (schema, found.schema))
        if not classes and not schema.classes:
            ours, theirs = (counted(n, "number") for n in (len(schema.target_mean), _both(parts[0])[1].shape[-1]))
        if schema.per_position or found.schema.per_position:
            ours, theirs = f"{ours} for each {schema.labelled}", f"{theirs} for each {found.schema.labelled}"
        if ours != theirs:
            raise UsageError(f"{request.path}: {theirs} to predict, expected {ours} as in the run")
    if not classes:
        return parts, []
    each = np.array(request.once(lambda: [class_counts(_both(part)[1], len(classes)).tolist() for part in parts]))
    counts = each.sum(axis=0)
    if schema is None:
        if request.rules.checks_classes:
            _check_classes(request, classes, each)
        return parts, counts.tolist()
    numbers = fitted_classes(request, classes, counts)

    def renumbered(codes: np.ndarray) -> np.ndarray:
        return np.where(codes == IGNORED, IGNORED, numbers[np.maximum(codes, 0)])

    parts = [part._replace(targets=Converted(_both(part)[1], renumbered, shift=0)) for part in parts]
    return parts, np.bincount(numbers, counts, len(schema.classes)).astype(int).tolist()


def _check_classes(request: Request, classes: Sequence[str], each: np.ndarray) -> None:
    """Refuse classes that cannot be learnt. `each` has their counts, in a row for each part."""
    if len(classes) < 2:
        raise UsageError(f"{request.path}: only the class {classes[0]!r}, expected two classes or more")
    if len(classes) > max(FEWEST, each.sum() // 2):
        raise UsageError(
            f"{request.path}: {len(classes):,} classes in {each.sum():,} samples ({listed(classes, 3)}), expected "
            f"classes that repeat; choose another --target"
        )
    if untrained := [name for name, count in zip(classes, each[0], strict=True) if count == 0]:
        request.note(f"nothing to train on for {counted(len(untrained), 'class')}: {listed(untrained, 5)}")
    if untested := [name for name, count in zip(classes, each[-1], strict=True) if count == 0 and len(each) > 1]:
        request.note(f"nothing is held out of {counted(len(untested), 'class')}: {listed(untested, 5)}")


def _split(request: Request, found: Found, part: Part, counts: Sequence[int]) -> tuple[Split | Chosen, str]:
    """Return which samples are held out, and that in words."""
    count, labels = len(part.inputs), _both(part)[1]
    if count < FEWEST:
        raise UsageError(
            f"{request.path}: {counted(count, 'sample')}, expected at least {FEWEST}, since a tenth is held out; give "
            f"more, or split them into files named train and val"
        )
    if found.schema.per_position:  # a sample has no one class; and stretches of a few would give more than a tenth
        counts, found = (), found._replace(recorded=count >= BLOCKS * 10)
    if not counts and found.recorded:
        blocks = Split.blocks(count)
        return blocks, f"the last {blocks.held:,} of every {blocks.period:,}"
    tenth = request.rules.holds_out_every_tenth if counts else "never"
    if tenth == "always" or (tenth == "if fair" and request.once(lambda: tenth_is_fair(labels, counts))):
        return Split.every_tenth(count), "every tenth"
    if not counts:
        labels = np.broadcast_to(np.uint8(0), (count,))
    held = partial(by_class, labels, counts or [count])
    split = Chosen.of(request, ["split", found.identity, list(counts)], count, held)
    if split.test_count == 0:
        raise UsageError(f"{request.path}: every class has one sample, expected more: none can be held out")
    return split, "a tenth of each class, by a hash" if counts else "a tenth, by a hash"


def _copied(request: Request, found: Found, held_out: Rows, chunked: Chunked) -> Rows:
    """Return a copy of the held-out inputs of a chunked file: else each evaluation would read all chunks again."""
    step = max(1, SMALL // bytes_per_row(held_out), chunked.rows)
    what = ["held out", found.identity, held_out.shape]
    return request.copied(what, "inputs", "copying the held-out samples", held_out, step)


def _measured(request: Request, found: Found, train: Part, held_out: Rows, bounds: np.ndarray | None) -> Schema:
    """Return the reader's schema with the statistics of the part to train on. `bounds` are those of its chunks."""
    inputs, targets = _both(train)

    def measure() -> dict[str, list[Any]]:
        measured: dict[str, list[Any]] = {}
        if found.schema.kind != "texts" and found.schema.preprocessing is None:
            some = sampled(inputs, bounds) if request.rules.samples_statistics else inputs
            statistics = Statistics.of(some, f"{request.path}: ")
            if request.rules.tames_constants:
                is_quick = bounds is None and len(inputs.shape) == 2  # to look at all rows, of which one may be odd
                trained, others = (inputs, held_out) if is_quick else (some, sampled(held_out, None))
                statistics = statistics.for_inputs(trained, others)
            may_be_missing = found.schema.kind == "images" and request.rules.computes_order
            if may_be_missing and any(np.isnan(band[:1]).any() for band in bands(some)):
                request.note("the images have NaN: these pixels count as missing, and become the mean")
            plain = np.array([not name for name in found.channels] or False)
            mean, deviation = np.where(plain, 0, statistics.mean), np.where(plain, 1, statistics.deviation)
            if request.rules.tames_constants:
                Statistics(mean, deviation).check_all(others, f"{request.path}, held out", found.channels)
            measured |= {"mean": mean.tolist(), "deviation": deviation.tolist(), "value_range": spread(some)}
        if not found.schema.classes and request.rules.scales_targets:
            mean, deviation = Statistics.of(sampled(targets, None), f"{request.path}: ")
            measured |= {"target_mean": mean.tolist(), "target_deviation": deviation.tolist()}
        elif not found.schema.classes:
            measured |= {"target_mean": [0.0] * targets.shape[-1], "target_deviation": [1.0] * targets.shape[-1]}
        if found.has_gaps:
            both, width = sampled(Stacked([inputs, targets], len(inputs.shape) - 1), bounds), inputs.shape[-1]
            measured["missing_with"] = missing_together(both, width, range(width))
        return measured

    once = partial(request.once, measure, "measuring the samples")
    cheap = not request.rules.samples_statistics or bytes_of(inputs) <= SMALL
    cheap = cheap or found.schema.preprocessing is not None  # the inputs are not measured
    numbers = (
        once()
        if cheap
        else request.prepared(["statistics", found.identity, found.schema.targets], lambda draft: once()).about
    )
    fields: dict[str, Any] = {name: tuple(values) for name, values in numbers.items()}
    return replace(found.schema, shape=tuple(inputs.shape[1:]), edition=request.rules.edition, **fields)


def sampled(rows: Rows, bounds: np.ndarray | None) -> Rows:
    """Return evenly spaced rows; of a chunked file, the rows of evenly spaced chunks."""
    most = max(1, min(len(rows), MEASURED, LOOKED_AT // bytes_per_row(rows)))
    chosen = np.arange(most) * len(rows) // most
    if bounds is not None and most < len(rows):
        chunks = len(bounds) - 1
        few = min(chunks, max(64, chunks * most // len(rows)))
        starts = np.arange(few) * chunks // few
        chosen = np.concatenate([np.arange(bounds[c], min(bounds[c + 1], bounds[c] + 1 + most // few)) for c in starts])
    return Picked(rows, chosen)
