"""Chats, and pairs of prompt and answer, as samples whose loss is that of the answers alone.

    tokens    <user> Hi <end> <assistant> Hello <end>
    inputs    <user> Hi <end> <assistant> Hello  pad  pad
    targets     -     -   -      Hello    <end>   -    -

`chat_records.py` knows how they are stored, `chat_checks.py` fits them to the model's template, and `chat_template.py`
turns them into tokens. The cache has the tokens of all samples in a row, uncut, with the highest bit set in those of
answers.
"""

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np

from mpitrain.base.files.unpack_limit import check_room
from mpitrain.data.editions.chats import OldChats
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.batch import IGNORED, Batch
from mpitrain.data.samples.preprocessing import Preprocessing, for_schema
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.chat_checks import checked
from mpitrain.data.text.chat_records import ChatColumns, as_in_json, chat_of, with_plain_line_ends
from mpitrain.data.text.chat_template import Chat, ChatTemplate, Remark, Sample, plain_sample
from mpitrain.data.text.corpus import identity_of, join_scratch
from mpitrain.data.text.sandbox import BadChat, reason_of
from mpitrain.data.text.sequences import MOST_REMARKS, Sequences, columns_in_options, split
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_for
from mpitrain.data.text.whole_text import longest_text
from mpitrain.data.wording import counted, find_name, listed
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.source import TableFile
    from mpitrain.data.readers.tables.table import Table

LONGEST = 1024  # tokens of a sample, unless --sequence asks for another length
ANSWER = 1 << 31
LOOKED_AT = 20  # rows, to see whether a column holds messages
WHOLE_CHATS = "whole chats"  # the spelling of answers in a schema: one that is a chat may repeat the prompt
FORESEEN_BY = 32  # samples, which show whether a template adds more text to all chats than the cache may take
TOKENIZING = 100  # bytes of memory that a tokenizer needs for a character


@dataclass(frozen=True, eq=False)
class Chats(Sequences):
    """Samples of the kind text. Each is one sequence, whose tokens of answers have the bit `ANSWER`."""

    def _batch(self, spans: np.ndarray) -> Batch:
        rows = self._padded(spans, self.padding, self.length + 1)
        ids, answers = rows % ANSWER, rows[:, 1:] >= ANSWER
        mask = np.arange(self.shape[0]) < spans[:, 1:] - spans[:, :1] - 1
        return Batch(np.where(mask, ids[:, :-1], self.padding), np.where(answers, ids[:, 1:], IGNORED), mask, answers)


def chat_columns(table: "Table") -> ChatColumns | None:
    """Return the columns of a table that make chats or pairs; None if it is to be read as documents."""
    request, schema = table.request, table.request.schema
    if schema is not None and not schema.dialogue:
        return None
    inputs, targets, ignored = columns_in_options(table)
    if schema is not None and not inputs and not targets:
        known = schema.column_names, list(schema.targets)
        if all(table.has(name) for names in known for name in names):
            inputs, targets = ([find_name(name, table.names) or name for name in names] for names in known)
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
    if not (columns.chat or columns.prompt or inputs) and request.rules.tokenizes_as_transformers:
        chosen = find_name("chosen", names)  # of preferences whose prompt is part of each chat
        if chosen and request.once(lambda: _holds_lists(table.source, chosen)):
            columns = ChatColumns.among(names, chat=chosen)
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
    request, tokenizer = table.request, tokenizer_for(table.request)
    assert isinstance(tokenizer, ModelTokenizer)
    what = "chats" if columns.chat else "pairs"
    request.format = f"{what if columns.chat else 'pairs of prompt and answer'} in {request.format}"
    most = longest_text(request, LONGEST)
    preprocessing = for_chats(request, tokenizer, most)
    files = [
        [str(source.path.relative_to(request.path)), source.format, source.names, held] for source, held in table.files
    ]
    options = request.options.encoding, request.options.header
    templates = preprocessing.template, preprocessing.tool_template, tokenizer.named
    identity = ["chats", files, columns, identity_of(tokenizer), templates, options, _spelling(request)]
    entry = request.prepared(identity, lambda draft: _tokenize(table, columns, preprocessing, tokenizer, draft))
    to_train, is_answered = entry.about
    inputs = [name for name in columns if name != columns.answer]
    table.account(inputs, [columns.answer] * is_answered, f"the {what} are in other columns")
    spans, kept = _fitting(request, entry.arrays["lengths"].reshape(-1, 2), most, tokenizer.longest)
    train, test, how = split(request, [identity, most], spans[kept], int(kept[:to_train].sum()))
    length = int((spans[kept, 1] - spans[kept, 0]).max()) - 1
    schema = request.schema or Schema(
        kind="text",
        shape=(length,),
        columns=tuple(Column(name, "text") for name in ([columns.chat] if columns.chat else columns[1:3]) if name),
        targets=() if columns.chat else (columns.answer,),
        target_spelling=_spelling(request),
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(preprocessing),
        dialogue=what,
        edition=request.rules.edition,
    )
    length, tokens = max(length, schema.shape[0]), entry.arrays["tokens"]
    return Chats(request.name, tokens, train, test, length, tokenizer.padding, schema, request.report(how))


def for_chats(request: Request, tokenizer: ModelTokenizer, most: int) -> Preprocessing:
    """Return the preprocessing of chats that are cut after `most` tokens, and name the tokenizer's special ones."""
    preprocessing = request.preprocessing
    assert preprocessing is not None
    if not request.rules.tokenizes_as_transformers:
        return preprocessing.as_released()
    if request.schema is None:
        preprocessing = replace(preprocessing, cut=request.options.sequence or max(most, preprocessing.longest))
        if request.options.tokenizer is not None:  # one file, without settings that name its special tokens
            tokenizer.named |= tokenizer.special
            preprocessing = replace(preprocessing, special_tokens=tuple(tokenizer.named.items()))
    return preprocessing


def _spelling(request: Request) -> str:
    """Return how answers are read: as the run has stored it, if there is one."""
    new = WHOLE_CHATS if request.rules.tokenizes_as_transformers else ""
    return new if request.schema is None else request.schema.target_spelling


class ChatEncoder:
    """Turns the rows of a table into samples, by the rules of a request."""

    def __init__(self, request: Request, preprocessing: Preprocessing, tokenizer: ModelTokenizer):
        self._request, self._tokenizer, self._has_template = request, tokenizer, bool(preprocessing.template)
        self._old = None if request.rules.tokenizes_as_transformers else OldChats(preprocessing.template, tokenizer)
        self.spelling = _spelling(request)
        sources = ("", "") if self._old else (preprocessing.template, preprocessing.tool_template)
        self._template, self._for_tools = (ChatTemplate(text, tokenizer) if text else None for text in sources)

    def chat(self, record: dict[str, Any], columns: ChatColumns, format: str, remark: Remark) -> Chat:
        """Return the chat in a row of a file of this `format`."""
        if format == "Parquet" and not self._old:
            record = {name: as_in_json(cell) for name, cell in record.items()}
        has_lists = not self._old and format.startswith(("JSON", "Parquet"))
        chat = chat_of(record, columns, remark, has_lists, bool(self._old), self.spelling == WHOLE_CHATS)
        if not self._has_template and (
            record.get(columns.chat) or sum(one["role"] != "system" for one in chat.messages) > 2
        ):
            raise UsageError(
                f"{self._request.path}: chats, but the model has no chat template; expected pairs such as "
                f'{{"prompt": ..., "completion": ...}}, or a model for chats, whose name often ends in Instruct'
            )
        return chat if has_lists else with_plain_line_ends(chat)

    def samples(self, chat: Chat, remark: Remark) -> Iterable[Sample]:
        """Return the samples of a chat."""
        if self._old:
            return self._old.samples(chat)
        template = (chat.tools and self._for_tools) or self._template
        chat = checked(chat, template, remark)
        if not chat.answers:
            return []
        if template is not None:
            return template.samples(chat, remark, self._check)
        self._check("".join(message["content"] for message in chat.messages))
        return [plain_sample(chat, self._tokenizer)]

    def _check(self, text: str) -> None:
        if len(text) > 1 << 16:
            check_room(self._request.path, TOKENIZING * len(text), what="the text of a chat")


def _tokenize(
    table: "Table", columns: ChatColumns, preprocessing: Preprocessing, tokenizer: ModelTokenizer, draft: Draft
) -> tuple[int, bool]:
    """Write the tokens of all samples, and for each its length and that of its first prompt.

    Return how many samples are from files to train on, and whether the column of answers has been used.
    """
    request, encoder = table.request, ChatEncoder(table.request, preprocessing, tokenizer)
    tasks = [(source, task, held) for source, held in table.files for task in range(source.tasks)]
    unanswered = "without a prompt and its answer left out"

    def encode(number: int) -> dict[str, Any]:
        source, task, _ = tasks[number]
        own = _columns_in(table, source, columns)
        found: dict[str, Any] = {"tokens": 0, "samples": 0, "remarks": {}, "answered": False}
        with draft.writing():
            tokens, lengths = ((draft.scratch / f"{number}{ending}").open("wb") for ending in ("", ".lengths"))
        added = math.inf  # the fewest tokens that the template has added to a chat
        with tokens, lengths:
            for record, place in source.records(task, [name for name in own if name]):
                remarks, before = dict[str, None](), found["samples"]
                try:
                    chat = encoder.chat(record, own, source.format, remarks.setdefault)
                    for ids, answers in encoder.samples(chat, remarks.setdefault):
                        if answers[1:].any():
                            with draft.writing():
                                tokens.write((ids | answers.astype(np.uint32) * np.uint32(ANSWER)).tobytes())
                                lengths.write(np.array([len(ids), 1 + answers[1:].argmax()], np.int64).tobytes())
                            found["tokens"] += len(ids)
                            found["samples"] += 1
                            added = min(added, len(ids) - sum(len(one["content"]) for one in chat.messages))
                except (BadChat, RecursionError) as fault:
                    raise UsageError(f"{source.path}: {place()}: {reason_of(fault)}; fix or remove it") from None
                if before < FORESEEN_BY <= found["samples"] and added > 4 * LONGEST:
                    rows = sum(source.most_rows(task) for source, task, _ in tasks)
                    check_room(request.path, 4 * int(added) * rows, on_disk=True, what="the text of the chats")
                if own.chat and own.answer and not (own.prompt or found["answered"]):
                    without = own._replace(answer="")
                    found["answered"] = chat != encoder.chat(record, without, source.format, remarks.setdefault)
                for remark in [*remarks, *([unanswered] if found["samples"] == before else [])]:
                    if remark in found["remarks"]:
                        found["remarks"][remark][0] += 1
                    elif len(found["remarks"]) < MOST_REMARKS or remark == unanswered:
                        found["remarks"][remark] = [1, f"{place()} of {source.path.name}"]
        return found

    found = request.team.map("encoding the chats", encode, range(len(tasks)))
    if not any(one["samples"] for one in found):
        expected = 'a message of the role "assistant" after a prompt' if columns.chat else f"text in {columns.answer}"
        why = "".join(f"; there are rows {remark}" for remark in found[0]["remarks"] if remark != unanswered)
        raise UsageError(f"{request.path}: no prompt has an answer, expected {expected}{why}")
    for remark in islice({remark: None for one in found for remark in one["remarks"]}, 2 * MOST_REMARKS):
        some = [one["remarks"][remark] for one in found if remark in one["remarks"]]
        request.note(f"{counted(sum(count for count, _ in some), 'row')} {remark}; the first is {some[0][1]}")
    join_scratch(draft, "tokens", np.uint32, [one["tokens"] for one in found])
    join_scratch(draft, "lengths", np.int64, [2 * one["samples"] for one in found], ".lengths")
    to_train = sum(one["samples"] for one, (_, _, held) in zip(found, tasks, strict=True) if not held)
    return to_train, bool(columns.prompt) or any(one["answered"] for one in found)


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
