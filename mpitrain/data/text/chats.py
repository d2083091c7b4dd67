"""Chats, and pairs of prompt and answer, as samples whose loss is that of the answers alone.

    tokens    <user> Hi <end> <assistant> Hello <end>
    inputs    <user> Hi <end> <assistant> Hello  pad  pad
    targets     -     -   -      Hello    <end>   -    -

`chat_records.py` knows how they are stored, and `chat_template.py` how they become tokens. The cache has the tokens of
all samples in a row, uncut, with the highest bit set in those of answers.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.holdout import Chosen, Subset, by_class
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.preprocessing import for_schema
from mpitrain.data.samples.protocols import Indices, Rows, SampleKind, in_files
from mpitrain.data.samples.report import Report
from mpitrain.data.samples.schema import Column, Schema
from mpitrain.data.text.chat_records import ChatColumns, chat_of
from mpitrain.data.text.chat_template import BadChat, Chat, ChatTemplate, Sample
from mpitrain.data.text.corpus import identity_of, join_scratch
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_for, tokenizer_of
from mpitrain.data.wording import counted, find_name, listed
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.source import TableFile
    from mpitrain.data.readers.tables.table import Table

LONGEST = 1024  # tokens of a sample, unless --sequence asks for another length
ANSWER = 1 << 31
LOOKED_AT = 20  # rows, to see whether a column holds messages


@dataclass(frozen=True, eq=False)
class Chats:
    """Samples of the kind text, padded on the right. `train` and `test` (n, 2) say where each is in `tokens`."""

    name: str
    tokens: np.ndarray
    train: Rows
    test: Rows
    padding: int
    schema: Schema
    report: Report

    kind: ClassVar[SampleKind] = "text"
    trimmable: ClassVar[bool] = True  # a batch may lose the padding that all its samples have

    @property
    def shape(self) -> tuple[int, ...]:
        """The number of tokens in a sample, with its padding."""
        return self.schema.shape

    @property
    def classes(self) -> int:
        """The number of different tokens."""
        return self.schema.vocabulary

    @property
    def predictions(self) -> int:
        """The targets of a sample, of which only some count."""
        return self.shape[0]

    @property
    def count(self) -> int:
        """The number of samples to train on."""
        return len(self.train)

    @property
    def test_count(self) -> int:
        """The number of held-out samples."""
        return len(self.test)

    @property
    def streamed(self) -> bool:
        """Whether the tokens are read from a file when a batch asks."""
        return in_files(self.tokens)

    def batch(self, indices: Indices) -> Batch:
        """Return these samples to train on."""
        return self._batch(self.train[indices])

    def test_batch(self, indices: Indices) -> Batch:
        """Return these held-out samples."""
        return self._batch(self.test[indices])

    def _batch(self, spans: np.ndarray) -> Batch:
        rows = np.full((len(spans), self.shape[0] + 1), self.padding, np.int64)
        for row, (start, stop) in zip(rows, spans.tolist(), strict=True):
            row[: stop - start] = self.tokens[start:stop]
        ids, answers = rows % ANSWER, rows[:, 1:] >= ANSWER
        mask = np.arange(self.shape[0]) < spans[:, 1:] - spans[:, :1] - 1
        return Batch(np.where(mask, ids[:, :-1], self.padding), np.where(answers, ids[:, 1:], IGNORED), mask, answers)


def chat_columns(table: "Table") -> ChatColumns | None:
    """Return the columns of a table that make chats or pairs; None if it is to be read as documents."""
    request, schema = table.request, table.request.schema
    if schema is not None and not schema.dialogue:
        return None
    inputs, targets = (
        table.resolved("--inputs", request.options.inputs),
        table.resolved("--target", request.options.target),
    )
    if schema is not None and not inputs and not targets:
        known = [column.name for column in schema.columns], list(schema.targets)
        if all(table.has(name) for names in known for name in names):
            inputs, targets = ([find_name(name, table.names) or name for name in names] for names in known)
    ignored = table.resolved("--ignore", request.options.ignore)
    names = [name for name in table.names if name and name not in ignored]
    if len(targets) > 1 or len(inputs) > 1 + len(targets):
        raise UsageError(
            f"{table.source.path}: the columns {listed([*inputs, *targets])}, expected one of text or chats; or "
            f"--inputs with a prompt and perhaps its context, and --target with one answer"
        )
    if targets:
        given = dict(zip(("prompt", "context"), [*inputs, ""], strict=False)) if inputs else {}
        others = [name for name in names if name not in targets and not table.is_index(name)]
        given = {"prompt": others[0]} if len(others) == 1 and not inputs else given
        columns = ChatColumns.among(names, chat="", answer=targets[0], **given)
        if not columns.prompt:
            raise UsageError(
                f"{table.source.path}: answers in {targets[0]}, expected prompts for them in one of the other columns "
                f"({listed(others) or 'none'}); name it with --inputs"
            )
        return columns
    given = {"chat": inputs[0]} if inputs else {}
    columns = ChatColumns.among(names, **given | ({"prompt": ""} if request.options.inputs else {}))
    if columns.chat and not request.once(lambda: _holds_lists(table.source, columns.chat)):
        columns = ChatColumns() if inputs else ChatColumns.among(names, chat="")
    if columns.chat or columns.prompt:
        return columns
    if schema is not None:
        raise UsageError(
            f"{table.source.path}: the columns {listed(names)}, expected chats or pairs as in the run; name their "
            f"columns with --inputs and --target"
        )
    return None


def _holds_lists(source: "TableFile", name: str) -> bool:
    if source.names.index(name) in source.nested:
        return True
    rows = (row for task in range(min(1, source.tasks)) for row, _ in source.records(task, [name]))
    return any(re.match(r"\s*\[\s*\{", str(row[name])) for row in islice(rows, LOOKED_AT))


def read_chats(table: "Table", columns: ChatColumns) -> Chats:
    """Read the chats or pairs in these columns of a table."""
    request, preprocessing, tokenizer = table.request, table.request.preprocessing, tokenizer_for(table.request)
    assert preprocessing is not None and isinstance(tokenizer, ModelTokenizer)
    what = "chats" if columns.chat else "pairs"
    request.format = f"{what if columns.chat else 'pairs of prompt and answer'} in {request.format}"
    most = request.schema.shape[0] if request.schema else request.sequence(LONGEST)
    if unused := [name for name in table.names if name not in columns and not table.is_index(name)]:
        request.note(
            f"the {what} are in {listed(filter(None, columns))}; not used: {listed(unused)}; --inputs and --target "
            f"choose other columns"
        )
    files = [
        [str(source.path.relative_to(request.path)), source.format, source.names, held] for source, held in table.files
    ]
    options = request.options.encoding, request.options.header
    identity = ["chats", files, columns, identity_of(tokenizer), preprocessing.template, options]
    entry = request.prepared(identity, lambda draft: _tokenize(table, columns, tokenizer, draft))
    spans, kept = _fitting(request, entry.arrays["lengths"].reshape(-1, 2), most, tokenizer.longest)
    train, test, how = _split(request, [identity, most], spans[kept], int(kept[: entry.about].sum()))
    schema = request.schema or Schema(
        kind="text",
        shape=(int((spans[kept, 1] - spans[kept, 0]).max()) - 1,),
        columns=tuple(Column(name, "text") for name in ([columns.chat] if columns.chat else columns[1:3]) if name),
        targets=() if columns.chat else (columns.answer,),
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(preprocessing),
        dialogue=what,
    )
    return Chats(request.name, entry.arrays["tokens"], train, test, tokenizer.padding, schema, request.report(how))


def _tokenize(table: "Table", columns: ChatColumns, tokenizer: ModelTokenizer, draft: Draft) -> int:
    """Write the tokens of all samples, and for each its length and that of its first prompt.

    Return how many samples are from files to train on.
    """
    request = table.request
    assert request.preprocessing is not None
    text = request.preprocessing.template
    template = ChatTemplate(text, tokenizer)
    tasks = [(source, task, held) for source, held in table.files for task in range(source.tasks)]

    def samples_of(record: dict[str, Any], own: ChatColumns) -> list[Sample]:
        chat = chat_of(record, own, "tool_calls" in text)
        if not text and (record.get(own.chat) or sum(one["role"] != "system" for one in chat.messages) > 2):
            raise UsageError(
                f"{request.path}: chats, but the model has no chat template; expected pairs such as "
                f'{{"prompt": ..., "completion": ...}}, or a model for chats, whose name often ends in Instruct'
            )
        return [one for one in template.samples(chat) if one.answers[1:].any()] if chat.answers else []

    def encode(number: int) -> dict[str, Any]:
        source, task, _ = tasks[number]
        own = _columns_in(table, source, columns)
        found: dict[str, Any] = {"tokens": 0, "samples": 0, "unanswered": 0, "first": ""}
        with draft.writing():
            tokens, lengths = ((draft.scratch / f"{number}{ending}").open("wb") for ending in ("", ".lengths"))
        with tokens, lengths:
            for record, place in source.records(task, [name for name in own if name]):
                try:
                    samples = samples_of(record, own)
                except BadChat as fault:
                    raise UsageError(f"{source.path}: {place()}: {fault}; mend or remove it") from None
                if not samples:
                    found["unanswered"] += 1
                    found["first"] = found["first"] or f"{place()} of {source.path.name}"
                for ids, answers in samples:
                    with draft.writing():
                        tokens.write((ids | answers.astype(np.uint32) * np.uint32(ANSWER)).tobytes())
                        lengths.write(np.array([len(ids), 1 + answers[1:].argmax()], np.int64).tobytes())
                    found["tokens"] += len(ids)
                    found["samples"] += 1
        return found

    found = request.team.map("encoding the chats", encode, range(len(tasks)))
    if not any(one["samples"] for one in found):
        expected = 'a message of the role "assistant" after a prompt' if columns.chat else f"text in {columns.answer}"
        raise UsageError(f"{request.path}: no prompt has an answer, expected {expected}")
    if unanswered := sum(one["unanswered"] for one in found):
        first = next(one["first"] for one in found if one["first"])
        request.note(f"{counted(unanswered, 'row')} without a prompt and its answer left out; the first is {first}")
    join_scratch(draft, "tokens", np.uint32, [one["tokens"] for one in found])
    join_scratch(draft, "lengths", np.int64, [2 * one["samples"] for one in found], ".lengths")
    return sum(one["samples"] for one, (_, _, held) in zip(found, tasks, strict=True) if not held)


def _columns_in(table: "Table", source: "TableFile", columns: ChatColumns) -> ChatColumns:
    """Return the columns as another file of the table names them. It may store its chats in another usual way."""
    own = ChatColumns(*((name and find_name(name, source.names)) or "" for name in columns))
    if not own.chat and not (own.prompt and own.answer):
        own = ChatColumns.among(source.names)
    if not own.chat and not own.prompt:
        raise UsageError(
            f"{source.path}: the columns {listed(source.names)}, expected {listed(filter(None, columns))} as in "
            f"{table.source.path.name}"
        )
    return own


def _fitting(request: Request, lengths: np.ndarray, most: int, longest: int) -> tuple[np.ndarray, np.ndarray]:
    """Return where each sample begins and ends if it is cut after `most` inputs, and which keep some of an answer."""
    whole, prompts = lengths.T
    starts, kept = np.cumsum(whole) - whole, prompts <= most
    remedy = "" if request.schema or most == longest else "; --sequence sets the length"
    if not kept.any():
        raise UsageError(
            f"{request.path}: the shortest prompt has {prompts.min():,} tokens, expected some of at most "
            f"{most:,}{remedy}"
        )
    if not kept.all():
        request.note(
            f"{counted(int((~kept).sum()), 'sample')} left out: no answer begins within {most:,} tokens{remedy}"
        )
    if cut := int((kept & (whole > most + 1)).sum()):
        request.note(f"{counted(cut, 'sample')} cut after {most:,} tokens (the longest has {whole.max():,}){remedy}")
    return np.stack([starts, starts + np.minimum(whole, most + 1)], axis=1), kept


def _split(request: Request, identity: Sequence[Any], spans: np.ndarray, train: int) -> tuple[Rows, Rows, str]:
    """Return the samples to train on, those held out, and the rule in words. The first `train` are from such files."""
    count = len(spans)
    if request.purpose != "train":
        return spans, spans, "all"
    if 0 < train < count:
        return spans[:train], spans[train:], "as the data come"
    if count < 2:
        raise UsageError(f"{request.path}: 1 sample, expected at least 2, since some are held out")
    labels = np.broadcast_to(np.uint8(0), (count,))
    split = Chosen.of(request, ["split", identity], count, lambda: by_class(labels, [count]))
    return Subset(spans, split, False), Subset(spans, split, True), "a tenth, by a hash"


def is_dialogue(schema: Schema) -> bool:
    """Return whether a run was trained on chats or on pairs of prompt and answer."""
    return bool(schema.dialogue)


def prompt_ids(schema: Schema, prompt: str) -> list[int]:
    """Return the tokens that a run's model is to continue.

    After training on chats or pairs, the prompt is a user's turn, and what follows is the answer. Otherwise it is
    plain text, after the token that begins a text if the tokenizer adds one. Raise `UsageError` without a tokenizer.
    """
    tokenizer = tokenizer_of(schema)
    if not is_dialogue(schema):
        return [*tokenizer.begin.tolist(), *tokenizer.encode([prompt])[0].tolist()]
    try:
        return list(_template_of(schema, tokenizer).prompt([{"role": "user", "content": prompt}]).tolist())
    except BadChat as fault:
        raise UsageError(f"--prompt: {fault}") from None


def end_ids(schema: Schema) -> set[int]:
    """Return the tokens with which a run's model ends a text or an answer."""
    tokenizer = tokenizer_of(schema)
    ends = (
        {int(tokenizer.end[-1])}
        if isinstance(tokenizer, ModelTokenizer) and "eos_token" in tokenizer.special
        else set()
    )
    if is_dialogue(schema):
        chat = Chat([{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}], [1])
        try:
            ends |= {int(sample.ids[-1]) for sample in _template_of(schema, tokenizer).samples(chat)}
        except BadChat as fault:
            raise UsageError(f"--prompt: {fault}") from None
    return ends


def _template_of(schema: Schema, tokenizer: object) -> ChatTemplate:
    assert schema.preprocessing is not None and isinstance(tokenizer, ModelTokenizer)
    return ChatTemplate(schema.preprocessing.template, tokenizer)
