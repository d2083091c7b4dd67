"""`mpitrain data PATH`: what training would read, and how."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from cyclopts import Parameter

from mpitrain.base.messages.escaping import one_line
from mpitrain.base.messages.spelling import as_flags
from mpitrain.data import DescribedSamples
from mpitrain.data.account import account_of
from mpitrain.data.catalogue import notes_of
from mpitrain.data.samples.forecast import Forecast, Variable, duration_text
from mpitrain.data.samples.protocols import sides_of
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import DataFlags, Whole

DEFAULTS = DataFlags()
MOST_COLUMNS = 40
USUAL_REPLICAS, MOST_REPLICAS = 8, 32


def data(
    path: str,
    *,
    data_dir: Path | None = None,
    model: str = "auto",
    run_dir: Path = Path("runs"),
    non_iid: str | None = None,
    replicas: Annotated[Whole | None, Parameter(alias="--virtual")] = None,
    seed: Whole = 0,
    options: Annotated[DataFlags, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Show what training would read from a file or folder, and how: mpitrain data plants.csv --target species

    Nothing is trained. What is prepared stays in the cache; many ranks prepare faster: mpitrain run -n 8 data PATH

    Parameters
    ----------
    path
        File, folder or pattern, or a name that --data takes.
    data_dir
        Folder or file, if the data are given by a name.
    model
        The model that the data are for. It settles what a file leaves open; a pretrained one brings its
        tokenizer or its preprocessing.
    run_dir
        Folder for all runs. The cache is in it.
    non_iid
        Show which samples each replica gets in a training with this option, such as "dirichlet(0.1)".
    replicas
        The replicas of that training. Default: the ranks of this job, or 8 if it has only one.
    seed
        The seed of that training.
    """
    from mpitrain.engines.agreement import agreed
    from mpitrain.engines.init import init
    from mpitrain.training.command.pretrained import with_model
    from mpitrain.training.command.reading import samples_for

    config = Config(data=path, data_dir=data_dir, model=model, run_dir=run_dir, **vars(options))
    config = replace(config, non_iid=non_iid, seed=seed).completed()
    if replicas is not None and (replicas < 1 or non_iid is None):
        raise UsageError(f'--replicas {replicas}: expected 1 or more, with --non-iid, such as "dirichlet(0.1)"')
    with init() as world:
        config = with_model(world, replace(config, from_scratch=config.is_published or None))  # without the weights
        samples = samples_for(world, config)
        count = replicas or (world.size if world.size > 1 else USUAL_REPLICAS)
        deal = agreed(world, lambda: _deal(samples, config, count) if world.rank == 0 else [])
        if world.rank == 0:
            lines = [
                *describe(samples),
                *(line for line in account_of(samples) if line[0] not in ("input", "target")),
                ("model", config.suited(samples).model),
                *deal,
                *(("note", note) for note in notes_of(samples)),
            ]
            print("\n".join(f"{label:<9} {one_line(text)}".rstrip() for label, text in lines))
    return 0


def describe(samples: DescribedSamples) -> list[tuple[str, str]]:
    """Return a label and a line for each fact about samples that `load` has read."""
    loaded: Any = samples
    schema, report = loaded.schema, loaded.report
    lines = [
        ("data", f"{samples.name}: {report.format}"),
        ("samples", f"{samples.count:,} to train on, {samples.test_count:,} held out ({report.split})"),
        ("inputs", _inputs(schema)),
    ]
    if schema.forecast is not None:
        return [*lines[:2], *_forecast(schema, schema.forecast)]
    if schema.kind in ("features", "table"):
        shown = schema.columns[:MOST_COLUMNS]
        width = max((len(column.name) for column in shown), default=0)
        lines += [("", f"  {column.name:<{width}}  {_column(column, schema)}") for column in shown]
        lines += [("", f"  and {len(schema.columns) - len(shown):,} more")] * (len(schema.columns) > len(shown))
    name = f"{', '.join(schema.targets)}: " * bool(schema.targets)
    name += f"for each {schema.labelled}, " * (schema.labelled != "sample")
    if schema.task_record and schema.task_record.learnt:
        letters = f"; letters: {' '.join(schema.classes)}" * bool(schema.classes)
        lines.append(("target", f"{name}{schema.task_record.learnt}{letters}"))
    elif schema.classes:
        counts = listed(
            (f"{one} ({count:,})" for one, count in zip(schema.classes, report.class_counts, strict=True)), 20
        )
        lines.append(("target", f"{name}{counted(len(schema.classes), 'class')}: {counts}"))
    elif schema.target_mean:
        scales = zip(schema.target_mean, schema.target_deviation, strict=True)
        lines.append(
            (
                "target",
                f"{name}numbers, scaled by {listed((f'mean {m:.6g} and deviation {d:.6g}' for m, d in scales), 4)}",
            )
        )
    else:
        lines.append(("target", f"{name}liked or not" if schema.kind == "table" else _of_text(schema)))
    return lines


@as_flags()
def _deal(samples: Any, config: Config, replicas: int) -> list[tuple[str, str]]:
    """Return the lines that show how many samples of each class or site the replicas get by --non-iid."""
    from mpitrain.data.non_iid import NonIID

    if config.non_iid in (None, "none"):
        return []
    rule = NonIID.parse(config.non_iid)
    if rule.kind == "by":
        groups, names = rule.column(samples, samples.name)
    else:
        groups, names = rule.labels(samples, samples.name, range(samples.count)), samples.schema.classes
    owners = rule.owners(groups, replicas, config.seed)
    sizes = np.bincount(owners)
    spread = f"{sizes.min():,} to {sizes.max():,} samples each"
    lines = [("deal", f"{rule.text} for {counted(replicas, 'replica')}, seed {config.seed}: {spread}")]
    for replica, size in enumerate(sizes[:MOST_REPLICAS]):
        counts = Counter(groups[owners == replica].tolist()).most_common()
        held = listed((f"{names[group] if names else group} ({count:,})" for group, count in counts), 6)
        lines.append(("", f"  replica {replica:<2}  {size:>{len(f'{sizes.max():,}')},}: {held}"))
    if replicas > MOST_REPLICAS:
        lines.append(("", f"  and {replicas - MOST_REPLICAS:,} more"))
    return lines


def _forecast(schema: Schema, forecast: Forecast) -> list[tuple[str, str]]:
    """Return the lines on the grid, the steps and the variables of a forecast."""

    def names(variables: Sequence[Variable]) -> str:
        return listed((one.name for one in variables), MOST_COLUMNS)

    history = f"{forecast.history} steps, {forecast.lead_time()} apart" if forecast.history > 1 else "one step"
    constants = f"; constant: {names(forecast.constants)}" * bool(forecast.constants)
    rollout = f", and on to {forecast.lead_time(forecast.rollout)} in {forecast.rollout} predictions"
    step = duration_text(forecast.step, forecast.step_unit)
    lines = [
        ("grid", f"{sides_of(schema.shape[:-1])} ({', '.join(schema.axes)})"),
        ("time step", "unknown: the files have no times" if forecast.step_unit == "steps" else step),
        ("inputs", f"{names(forecast.varying)} at {history}{constants}"),
        ("target", f"{names(forecast.targets)} after {forecast.lead_time()}{rollout * (forecast.rollout > 1)}"),
    ]
    scales = zip(schema.mean + schema.target_mean, schema.deviation + schema.target_deviation, strict=True)
    shown = list(dict(zip(forecast.channels + forecast.targets, scales, strict=True)).items())[:MOST_COLUMNS]
    width = max(len(one.name) for one, _ in shown)
    for one, (mean, deviation) in shown:
        unit = f", in {one.unit}" * bool(one.unit)
        lines.append(("", f"  {one.name:<{width}}  mean {mean:.6g}, deviation {deviation:.6g}{unit}"))
    return lines


def _of_text(schema: Schema) -> str:
    if schema.preprocessing is not None and schema.preprocessing.takes == "whole text":
        return "the masked words"
    return "the tokens of the answers" if schema.dialogue else "what comes next"


def _inputs(schema: Schema) -> str:
    name, shape = f"{', '.join(schema.inputs)}: " * bool(schema.inputs), schema.shape
    within = ", from {:.6g} to {:.6g}".format(*schema.value_range) if schema.value_range else ""
    if schema.kind == "images" and len(shape) > 3:
        return f"{name}volumes of {sides_of(shape[:-1])} with {counted(shape[-1], 'channel')}{within}"
    if schema.kind == "images":
        return f"{name}images of {shape[0]} x {shape[1]} pixels with {counted(shape[2], 'colour')}{within}"
    if schema.kind == "series":
        what = f"sounds at {schema.rate:,} Hz" if schema.rate else "series"
        return f"{name}{what} of {counted(shape[0], 'step')} with {counted(shape[1], 'channel')}{within}"
    if schema.kind == "features":
        origin = f" from {counted(len(schema.columns), 'column')}" if schema.columns else within
        return f"{name}{counted(shape[0], 'feature')}{origin}"
    if schema.kind == "table":
        return f"ratings, with {counted(shape[0], 'feature')} and {counted(shape[1], 'column')} of ids"
    unit = f"tokens, of {schema.vocabulary:,} different ones" if schema.vocabulary else "bytes"
    name = f"{', '.join(column.name for column in schema.columns)}: " * bool(schema.columns)
    what = schema.dialogue or ("windows of text" if schema.kind == "text" else "texts")
    return f"{name}{what} of {shape[0]:,} {unit}"


def _column(column: Column, schema: Schema) -> str:
    if column.values:
        return f"{len(column.values):,} {'ids' if schema.kind == 'table' else 'categories'}: {listed(column.values, 6)}"
    spelled = {",": ", with a decimal comma", "dmy": ", day first", "mdy": ", month first"}.get(column.spelling, "")
    return f"{column.kind}{spelled}{f', in {column.unit}' * bool(column.unit)}{', some missing' * column.gaps}"
