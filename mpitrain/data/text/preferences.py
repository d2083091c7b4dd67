"""Preferences: a prompt with a chosen and a rejected answer. Each answer is read as the end of a chat (chats.py).

    inputs    <user> Hi <end> <assistant> Hello      labels    - - - Hello <end>     chosen
              <user> Hi <end> <assistant> No                   - - - No    <end>     rejected

The labels are inputs of the network, too: it gives one number for each answer.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from mpitrain.data.samples.batch import IGNORED, Batch, packed_targets
from mpitrain.data.samples.preprocessing import for_schema
from mpitrain.data.samples.schema import Schema
from mpitrain.data.samples.table_keys import Column
from mpitrain.data.text.chat_records import ChatColumns
from mpitrain.data.text.chats import LONGEST, ChatEncoder, for_chats
from mpitrain.data.text.corpus import identity_of
from mpitrain.data.text.sandbox import BadChat, reason_of
from mpitrain.data.text.sequences import (
    BadRow,
    Remark,
    Sequences,
    columns_in_options,
    identity_of_table,
    pieces_of,
    spans_of,
    split,
    write_sequences,
)
from mpitrain.data.text.tokenizer import ModelTokenizer, tokenizer_for
from mpitrain.data.text.whole_text import longest_text
from mpitrain.data.wording import find_name, listed
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.data.readers.tables.table import Table


@dataclass(frozen=True, eq=False)
class Preferences(Sequences):
    """Samples of the kind text, without targets. Their inputs are ids and labels, each (2, length)."""

    trimmable: ClassVar[bool] = False  # a batch has the length of its longest text already

    @property
    def predictions(self) -> int:
        """One comparison for each sample."""
        return 1

    def _batch(self, spans: np.ndarray) -> Batch:
        length = int((spans[..., 1] - spans[..., 0]).max(initial=1))
        ids, labels = (
            self._padded(spans[:, first::2].reshape(-1, 2), padding, length).reshape(-1, 2, length)
            for first, padding in enumerate((self.padding, IGNORED))
        )
        return Batch((ids, labels), packed_targets(None, ids, self.name))


def _preference_columns(table: "Table", wanted: bool) -> list[ChatColumns]:
    """Return the columns that make the chosen chats, and the rejected ones; none unless preferences are asked for.

    Two targets ask for them, or a run or a network for that task. Without those, the chosen answers alone are learnt.
    """
    request, schema = table.request, table.request.schema
    if request.task and not wanted:
        return []
    inputs, answers, ignored = columns_in_options(table)
    names = [name for name in table.names if name and name not in ignored]
    for usual in (schema.targets if schema else (), ("chosen", "rejected")):
        if not answers and all(found := [find_name(name, names) for name in usual]):
            answers = list(filter(None, found))
    if len(answers) == 2 and not (wanted or request.options.target):
        request.note(f"{answers[1]} has no effect; --target {','.join(answers)} trains preferences (DPO)")
        return []
    if len(answers) != 2 and wanted:
        raise UsageError(f"{table.source.path}: the columns {listed(names)}, expected chosen and rejected among them")
    if len(answers) != 2:
        return []
    if schema is not None and not inputs:
        inputs = [own for column in schema.columns if (own := find_name(column.name, names))]
    others = [name for name in names if name not in answers]
    given = dict(zip(("prompt", "context"), [*inputs, ""], strict=False)) if inputs else {}
    columns = ChatColumns.among(others, answer=answers[0], **given)
    if columns.prompt:
        return [columns._replace(chat="", answer=answer) for answer in answers]
    if columns.chat:
        return [columns._replace(answer=answer) for answer in answers]
    return [columns._replace(chat=answer, answer="") for answer in answers]


def read_preferences(table: "Table", is_wanted: bool) -> Preferences | None:
    """Read the preferences of a table; None if it has none, or none are asked for."""
    if not (sides := _preference_columns(table, is_wanted)):
        return None
    request, tokenizer = table.request, tokenizer_for(table.request)
    assert isinstance(tokenizer, ModelTokenizer)
    request.format, most = f"preferences in {request.format}", longest_text(request, LONGEST)
    preprocessing = for_chats(request, tokenizer, most)
    encoder, names = ChatEncoder(request, preprocessing, tokenizer), list(dict.fromkeys(filter(None, sum(sides, ()))))
    answers = [side.answer or side.chat for side in sides]

    def samples_of(cells: list[Any], remark: Remark) -> Iterable[Sequence[np.ndarray]]:
        record, found = dict(zip(names, cells, strict=True)), list[tuple[np.ndarray, np.ndarray]]()
        try:
            chats = [encoder.chat(record, side, table.source.format, remark) for side in sides]
            if chats[0].messages[:-1] != chats[1].messages[:-1] and all(chat.answers for chat in chats):
                remark("whose two chats differ before their last answers")
            for chat in chats:
                found += list(encoder.samples(chat._replace(answers=chat.answers[-1:]), remark))[-1:]
        except (BadChat, RecursionError) as fault:
            raise BadRow(f"{reason_of(fault)}; fix or remove it") from None
        if len(found) < 2 or not all(learnt[1:].any() for _, learnt in found):
            remark("without a prompt and two answers left out")
            return
        if max(len(ids) for ids, _ in found) > most + 1:
            remark(f"cut after {most:,} tokens (--sequence)")
        found = [(ids[: most + 1].astype(np.int64), learnt[: most + 1]) for ids, learnt in found]
        if np.array_equal(found[0][0], found[1][0]) or not all(learnt[1:].any() for _, learnt in found):
            remark(f"left out: no two different answers begin within {most:,} tokens")
            return
        yield [one for ids, learnt in found for one in (ids[:-1], np.where(learnt, ids, IGNORED)[1:])]

    table.account([name for name in names if name not in answers], answers, "preferences are a prompt and two answers")
    if request.schema is None:
        request.note(f"preferences: {answers[0]} is to be more likely than {answers[1]}")
    templates = preprocessing.template, preprocessing.tool_template, tokenizer.named
    identity = [
        "preferences",
        identity_of_table(table),
        sides,
        identity_of(tokenizer),
        templates,
        most,
        encoder.spelling,
    ]
    pieces = pieces_of(table, names)
    entry = request.prepared(identity, lambda draft: write_sequences(request, draft, pieces, samples_of))
    train, test, how = split(request, identity, spans_of(entry.arrays["lengths"], 4), entry.about)
    length = int(entry.arrays["lengths"].max())
    schema = request.schema or Schema(
        kind="text",
        task="preferences",
        shape=(length,),
        columns=tuple(Column(name, "text") for name in sides[0][1:3] if name),
        targets=tuple(answers),
        target_spelling=encoder.spelling,
        vocabulary=tokenizer.vocabulary,
        tokenizer=tokenizer.definition,
        preprocessing=for_schema(preprocessing),
        dialogue="chats" if sides[0].chat else "pairs",
    )
    tokens, report = entry.arrays["tokens"], request.report(how)
    return Preferences(request.name, tokens, train, test, length, tokenizer.padding, schema, report)
