"""Prompts for a trained language model: from a file or a program, to the tokens that the model is to continue.

Why is the sky blue?                                                   a line of text
{"id": 7, "prompt": "Why is the sky blue?"}                            or JSON Lines, with the keys of chat_records.py
{"messages": [{"role": "user", "content": "Why is the sky blue?"}]}
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from mpitrain.base.files import FAULTS, parsing
from mpitrain.base.files.access import note_source
from mpitrain.data.editions import rules_of
from mpitrain.data.editions.chats import OldChats
from mpitrain.data.loading.request import Options, Request
from mpitrain.data.parsing.text_files import head_of, is_text, lines_of
from mpitrain.data.samples.schema import Schema
from mpitrain.data.text.chat_checks import checked
from mpitrain.data.text.chat_records import EXAMPLE, ChatColumns, chat_of, shown
from mpitrain.data.text.chat_template import Chat, ChatTemplate, Remark, plain_prompt, turn
from mpitrain.data.text.sandbox import BadChat, reason_of
from mpitrain.data.text.tokenizer import Bytes, ModelTokenizer, Tokenizer, definition_of, tokenizer_of
from mpitrain.data.wording import find_name
from mpitrain.errors import UsageError

Record = Mapping[str, Any]

JSON_ENDINGS = {".jsonl", ".ndjson", ".json"}
TABLE_ENDINGS = {".csv", ".tsv", ".parquet", ".xlsx"}
EXPECTED = "expected a text file with a prompt in each line, or JSON Lines of prompts or chats"
NO_KEY = "\0"


def record_of(prompt: Any) -> Record:
    """Return a text, or a list of messages, as an object with the usual key. An object stays as it is."""
    if isinstance(prompt, Mapping):
        return prompt
    return {"messages": list(prompt)} if isinstance(prompt, list | tuple) else {"prompt": prompt}


def read_prompts(path: Path, encoding: str | None, notes: list[str]) -> Iterator[tuple[str, Record]]:
    """Yield the place and the record of each line that is not blank. Add to the `notes` what was decided."""
    if path.exists() and not (path.is_file() or path.is_dir()):
        raise UsageError(f"{path}: a pipe or a device, expected a file, which all ranks can read; save the prompts")
    note_source(path)
    endings = {ending.lower() for ending in path.suffixes[-1 if path.suffix == ".txt" else -2 :]}
    if endings & TABLE_ENDINGS or not is_text(head_of(path), encoding):
        raise UsageError(f"{path}: a table or a binary file, {EXPECTED}")
    request = Request(path.name, path, None, Options(encoding=encoding), notes=notes)  # type: ignore[arg-type]
    is_json: bool | None = None
    for number, line in enumerate(lines_of(request, path), 1):
        if not (line := line.removeprefix("\ufeff")).strip():  # files that were joined have several marks
            continue
        if is_json is None:
            is_json = bool(endings & JSON_ENDINGS) or _is_object(line)
        where = f"{path}: line {number:,}"
        with parsing(f"{where} is no JSON", "expected one object in each line, or plain text in a .txt file"):
            yield where, record_of(json.loads(line) if is_json else line)
    if is_json is None:
        raise UsageError(f"{path}: no prompts, {EXPECTED}")


def _is_object(line: str) -> bool:
    with suppress(*FAULTS):
        return isinstance(json.loads(line), dict)
    return False


class Prompting:
    """Turns prompts into tokens and tokens into answers, as for the data of a `schema`.

    After a training on chats or pairs, a text is a user's turn. Otherwise it is continued, and only a chat gets the
    model's template. `tokenizer` names that of a run on token files. Raise `UsageError` if there is none.
    """

    def __init__(self, schema: Schema, tokenizer: str | None = None):
        self.schema, self.tokenizer = schema, Bytes()
        if schema.tokenizer:
            self.tokenizer = tokenizer_of(schema)
        elif schema.vocabulary and tokenizer is None:
            raise UsageError("a run on token files, expected --tokenizer with the one that has made them")
        elif schema.vocabulary:
            self.tokenizer = Tokenizer(definition_of(str(tokenizer)), f"--tokenizer {tokenizer}")

    def ids(self, record: Record, where: str, remark: Remark = lambda text: None) -> list[int]:
        """Return the tokens of a prompt. Raise `UsageError`, which begins with `where`, if it is none."""
        try:
            ids = self._ids(record, remark)
        except (BadChat, RecursionError) as fault:
            raise UsageError(f"{where}: {reason_of(fault)}") from None
        except UsageError as error:
            raise UsageError(f"{where}: {error}") from None
        if not ids or 0 < self.schema.vocabulary <= max(ids):
            raise UsageError(
                f"{where}: expected a text of tokens that the run knows: those below {self.schema.vocabulary:,}"
            )
        return ids

    def _ids(self, record: Record, remark: Remark) -> list[int]:
        chat, is_text = _chat_in(record, remark)
        template = None if is_text and not self.schema.dialogue else self._template
        if isinstance(template, OldChats):
            return list(template.prompt(chat.messages).tolist())
        if template is not None:
            template = (chat.tools and self._tool_template) or template
            chat = checked(chat, template, remark)
            return list(template.prompt(chat.messages, chat.tools).tolist())
        if not is_text and (not self.schema.dialogue or sum(one["role"] != "system" for one in chat.messages) > 1):
            raise BadChat("a chat, but the model has no chat template; expected a text")
        return [*self.tokenizer.begin.tolist(), *self.tokenizer.encode([plain_prompt(chat.messages)])[0].tolist()]

    def ends(self) -> set[int]:
        """Return the tokens with which a pretrained model ends a text or an answer."""
        tokenizer, template = self.tokenizer, self._template if self.schema.dialogue else None
        is_plain_pair = self.schema.dialogue and not template
        has_end = isinstance(tokenizer, ModelTokenizer) and (tokenizer.end_text or is_plain_pair)
        try:
            return {*(tokenizer.end[-1:].tolist() if has_end else ()), *(template.end_ids() if template else ())}
        except BadChat as fault:
            raise UsageError(f"the chat template of the run: {fault}") from None

    def answer(self, prompt: Sequence[int], drawn: Sequence[int]) -> str:
        """Return the text that some `drawn` tokens add to a `prompt`. Alone, the first one might lose its space."""
        if not isinstance(self.tokenizer, Tokenizer):
            return bytes(drawn).decode(errors="replace")
        return self.tokenizer.decode([*prompt, *drawn])[len(self.tokenizer.decode(prompt)) :]

    @cached_property
    def _template(self) -> ChatTemplate | OldChats | None:
        schema, tokenizer = self.schema, self.tokenizer
        if schema.preprocessing is None or not isinstance(tokenizer, ModelTokenizer):
            return None
        if schema.dialogue and not rules_of(schema.edition, by_name=False).tokenizes_as_transformers:
            return OldChats(schema.preprocessing.template, tokenizer)
        return ChatTemplate(schema.preprocessing.template, tokenizer) if schema.preprocessing.template else None

    @cached_property
    def _tool_template(self) -> ChatTemplate | None:
        assert self.schema.preprocessing is not None and isinstance(self.tokenizer, ModelTokenizer)
        source = self.schema.preprocessing.tool_template
        return ChatTemplate(source, self.tokenizer) if source else None


def _chat_in(record: Record, remark: Remark) -> tuple[Chat, bool]:
    """Return the turns before the answer that a record asks for, and whether they are one plain text."""
    if record.keys() == {"prompt"} and isinstance(text := record["prompt"], str) and text:
        return Chat([turn("user", text)], []), True
    columns = ChatColumns.among(map(str, record), answer=NO_KEY)
    if not (columns.chat or columns.prompt):
        columns = ChatColumns(prompt=find_name("text", list(map(str, record))) or NO_KEY)
    chat = chat_of(record, columns, remark, has_lists=True)
    messages = list(chat.messages)
    if messages and messages[-1]["role"] == "assistant" and messages.pop()["content"]:
        remark("with an answer at the end, which the model does not see")
    if not messages:
        raise BadChat(f'found {shown(record)}, expected a text, {{"prompt": "Hi"}} or {{"messages": [{EXAMPLE}]}}')
    is_text = len(messages) == 1 and not record.get(columns.chat) and not isinstance(record[columns.prompt], list)
    return chat._replace(messages=messages, answers=[]), is_text
