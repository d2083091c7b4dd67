"""Which columns of a table have its texts, and their samples: for classes, for embeddings, or as one long text."""

import re
import shlex

from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.found import Found
from mpitrain.data.readers.tables.cells import FEW_CLASSES
from mpitrain.data.readers.tables.columns import Profile
from mpitrain.data.readers.tables.doubts import quantities_of
from mpitrain.data.readers.tables.prepare import Conversion
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.readers.tables.targets import (
    column_reader,
    parts_of,
    prepare_with_targets,
    target_columns,
    target_names,
)
from mpitrain.data.samples.protocols import DescribedSamples, Rows
from mpitrain.data.samples.schema import Schema
from mpitrain.data.text.corpus import padded, windows
from mpitrain.data.text.matching_texts import read_matching_texts
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_for
from mpitrain.data.text.whole_text import framed
from mpitrain.data.text.windows import Tokens
from mpitrain.data.wording import counted, folded, listed
from mpitrain.errors import UsageError

TEXT_NAMES = ("text", "content", "sentence", "review", "body", "document", "message", "comment", "tweet")
PAIRS = (
    *(
        (f"{name}{one}", f"{name}{two}")
        for name in ("sentence", "question", "text")
        for one, two in ("12", ("_a", "_b"))
    ),
    ("premise", "hypothesis"),
    ("question", "sentence"),
    ("text", "text_pair"),
)
"""The usual names of two columns whose texts belong together."""

ANCHORS, POSITIVES = ("anchor", "query", "question"), ("positive", "pos", "passage", "document", "answer")
"""The usual names of two columns whose texts are to get similar vectors."""

PROSE = 4  # words in a cell, on average


def read_for_embeddings(table: Table, is_wanted: bool) -> DescribedSamples | None:
    """Read the texts of a table that belong together; None if it is for another task."""
    names = _matching_columns(table, is_wanted)
    return read_matching_texts(table, names) if names else None


def read_texts(table: Table) -> DescribedSamples | None:
    """Read the text of a table, or its pairs of texts with a label; None if its samples are rows of features."""
    if table.request.takes == "whole text" and (pair := _pair_of_texts(table)):
        return _read_texts(table, pair)
    name = _text_column(table)
    return None if name is None else _read_texts(table, [name])


def _matching_columns(table: Table, is_wanted: bool) -> list[str]:
    """Return the columns of texts that belong together, for embeddings; none if the table is for another task."""
    request, schema = table.request, table.request.schema
    chosen = table.resolved("--inputs", request.options.inputs)
    ignored = table.resolved("--ignore", request.options.ignore)
    names = [name for name in table.names if name not in ignored and not table.is_index(name)]
    by_name = {folded(name): name for name in names}
    if schema is not None:
        known = schema.column_names
        if request.purpose != "predict":
            if len(chosen or known) != len(known):
                raise UsageError(f"--inputs {listed(chosen)}: expected {len(known)} columns of text, as in the run")
            return chosen or known
        usual = [by_name[name] for name in ("text", *map(folded, known), *TEXT_NAMES) if name in by_name]
        if not usual and len(names) != 1:
            raise UsageError(f"{table.source.path}: the columns {listed(names)}, expected one with the name text")
        if len(names) > 1:
            request.note(f"the vectors are those of the column {usual[0]}; to choose another one, name it text")
        return (usual or names)[:1]
    if target_names(table) or chosen:
        return [] if target_names(table) or len(chosen) < 2 else chosen
    texts = {name: table.profile(name) for name in names if table.profile(name).kind == "category"}
    found = [next((by_name[name] for name in usual if name in by_name), "") for usual in (ANCHORS, POSITIVES)]
    if all(found):
        found += [by_name[name] for name in by_name if re.fullmatch(r"(hard_)?neg(ative)?_?\d*", name)]
    else:
        found = [name for name in names if not table.profile(name).counts_rows]
        if len(found) != 2 or not all(name in texts and texts[name].words >= 2 for name in found):
            return []
    if len(_likely_texts(texts)) == 1 and not is_wanted and folded(found[1]) != POSITIVES[0]:
        request.note(f"one column of text trains masked words; --inputs {' '.join(found)} trains embeddings")
        return []
    return found


def _pair_of_texts(table: Table) -> list[str]:
    """Return the two columns whose texts are one sample with a label; none if there is no such pair."""
    request, schema = table.request, table.request.schema
    chosen = table.resolved("--inputs", request.options.inputs)
    if schema is not None:
        if chosen and len(chosen) != max(1, len(schema.columns)):
            expected = counted(max(1, len(schema.columns)), "column")
            raise UsageError(f"--inputs {listed(chosen)}: expected {expected} of text, as in the run")
        return (chosen or schema.column_names) if len(schema.columns) == 2 else []
    if not target_names(table):
        return []
    if len(chosen) > 2:
        raise UsageError(f"--inputs {listed(chosen)}: expected one column of text, or two that are a pair")
    if chosen:
        return chosen if len(chosen) == 2 else []
    left_out = [*target_names(table), *table.resolved("--ignore", request.options.ignore)]
    names = [name for name in table.names if name not in left_out and not table.is_index(name)]
    by_name = {folded(name): name for name in names}
    usual = ([by_name[name] for name in pair] for pair in PAIRS if by_name.keys() >= set(pair))
    pair = next(usual, [name for name in names if table.profile(name).words >= PROSE])
    if len(pair) != 2:
        return []
    request.note(f"the texts are pairs of {pair[0]} and {pair[1]}; --inputs chooses other columns")
    return pair


def _text_column(table: Table) -> str | None:
    """Return the column whose texts are the samples; None if the samples are rows of features."""
    request, schema = table.request, table.request.schema
    demanded = bool(request.kinds) and set(request.kinds) <= {"text", "texts"}
    if request.kinds and not demanded:
        return None
    chosen = table.resolved("--inputs", request.options.inputs)
    if schema is not None and schema.columns and not chosen:
        return schema.columns[0].name
    left_out = [*target_names(table), *table.resolved("--ignore", request.options.ignore)]
    left_out += table.resolved("--categories", request.options.categories)
    names = chosen or [name for name in table.names if name not in left_out]
    profiles = {name: table.profile(name) for name in names if not table.is_index(name)}
    texts = [name for name, profile in profiles.items() if profile.kind == "category"]
    if len(chosen) == 1 and (
        demanded or (texts and (profiles[texts[0]].all_different or profiles[texts[0]].words >= PROSE))
    ):
        return chosen[0]
    usable = [name for name, one in profiles.items() if one.filled and not one.counts_rows and not one.all_different]
    if request.rules.checks_task and not demanded and not chosen:
        texts = [name for name in texts if not (_is_remark(name, profiles[name]) and usable not in ([], [name]))]
    found = _likely_texts({name: profiles[name] for name in texts})
    others = [name for name in usable if name not in found]
    if (
        not demanded
        and target_names(table)
        and others
        and found[:1] != ["text"]
        and not any(folded(name) in TEXT_NAMES and profiles[name].words >= PROSE for name in found)
    ):
        return None
    if demanded and not found:
        table.check_plain()
    if len(found) > 1 or (demanded and not found):
        raise UsageError(
            f"{table.source.path}: {'the columns of text' if found else 'no text among'} {listed(found or names)}, "
            f"expected one column with the text; name it with --inputs"
        )
    numbers = [name for name in others if profiles[name].kind == "number"]
    is_declared = any(  # a Text that repeats describes groups of rows, as the wording of a poll does
        name == "text" or not request.rules.refuses_doubts or profiles[name].all_different
        for name in found
        if folded(name) == "text"
    )
    if found and numbers and target_names(table) and request.rules.checks_task and not demanded and not is_declared:
        name = shlex.quote(found[0])
        raise UsageError(
            f"{table.source.path}: text in {found[0]} and numbers in {listed(numbers, 5)}, expected one of both; "
            f"--inputs {name} trains on the text, and --ignore {name} on the other columns"
        )
    return found[0] if found else None


def _likely_texts(columns: dict[str, Profile]) -> list[str]:
    """Return those of these columns of words that are most likely the table's text, by their names and their prose."""
    prose = [name for name, profile in columns.items() if profile.words >= PROSE]
    named = [name for name in columns if folded(name) in TEXT_NAMES]
    return (
        [name for name in named if folded(name) == "text"]
        or [name for name in named if name in prose]
        or prose
        or named
    )


def _is_remark(name: str, profile: Profile) -> bool:
    """Return whether a column of text is too sparse or too uniform to be the samples of a table with other columns."""
    uniform = profile.distinct <= FEW_CLASSES and 10 * profile.distinct <= profile.filled
    return 2 * profile.filled < profile.rows or (uniform and folded(name) != "text")


def _read_texts(table: Table, names: list[str]) -> DescribedSamples:
    """Return one long text of a column's cells; with a target, each cell, or each pair of two columns, as a sample."""
    request, tokenizer = table.request, tokenizer_for(table.request)
    labelled = request.kinds == ("texts",) or (request.kinds != ("text",) and bool(target_names(table)))
    if request.options.target and not labelled:
        raise UsageError(f"--target {request.options.target[0]}: expected none for a model that continues text")
    columns, targets = tuple(table.column(name, "text") for name in names), target_columns(table) if labelled else []
    if both := [target.name for target in targets if target.name in names]:
        raise UsageError(f"--target {both[0]}: expected another column than those of --inputs")
    table.account(names, [target.name for target in targets], f"the text is in {listed(names)}", is_plain_text=True)
    conversion = Conversion(len(targets), tokenizer, ends=not labelled, pair=len(names) == 2)
    prepared = prepare_with_targets(table, columns, targets, conversion)
    for name, missing in zip(names, prepared.missing, strict=False):
        if missing:
            request.note(f"{counted(missing, 'row')} with no text in {name}")
    if not labelled:
        held = len(prepared.ids) - int(prepared.parts[1][0, 0]) if prepared.parts[1:] else None
        return windows(request, Tokens(prepared.ids), tokenizer, held, columns=columns)
    spans: list[Rows] = [cells[:, : 2 * len(names)] for cells in prepared.parts]
    if isinstance(tokenizer, ModelTokenizer):
        texts = iter(framed(request, prepared.ids, spans, tokenizer))
    else:
        texts = iter([padded(request, prepared.ids, part, tokenizer, prepared.longest) for part in spans])
    parts, classes = parts_of(prepared, targets, lambda _: next(texts))
    numbering = [name for name, profile in zip(table.names, table.profiles, strict=True) if profile.counts_rows]
    schema = Schema(
        kind="texts",
        columns=columns,
        header=tuple(table.names),
        identifiers=tuple(numbering),
        targets=tuple(target.name for target in targets),
        target_spelling=targets[0].spelling if targets else "",
        quantities=quantities_of(table, [*columns, *targets], prepared),
        classes=classes,
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
    )
    keys, column = table.keys((request.schema or schema).identifiers), column_reader(request, targets)
    return assemble(request, Found(schema, parts, prepared.identity, keys=keys, column=column, cells=parts[0].inputs))
