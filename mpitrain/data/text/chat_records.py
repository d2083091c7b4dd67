"""The ways in which people store chats and pairs of prompt and answer, all turned into one list of messages.

{"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}
{"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello"}]}
{"prompt": "Hi", "completion": "Hello"}
{"instruction": "Translate", "input": "Hallo", "output": "Hello"}
"""

import ast
import json
import warnings
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from mpitrain.data.text.chat_template import BadChat, Chat, Message
from mpitrain.data.wording import folded, shortened

USUAL = {
    "chat": ("messages", "conversations", "conversation", "chat", "dialogue", "dialog", "turns"),
    "prompt": ("prompt", "instruction", "question", "query", "problem", "user", "human", "input", "inputs"),
    "context": ("input", "context"),
    "answer": (
        *("completion", "response", "output", "answer", "assistant", "reply"),
        *("solution", "chosen", "outputs", "target", "targets"),
    ),
    "system": ("system", "system_prompt", "system_message"),
    "history": ("history",),
    "tools": ("tools",),
}
"""The usual names of the columns, for each field of `ChatColumns`. The first that a table has is taken."""

ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython"), "tool"),
}
ROLE_KEYS = ("role", "from", "speaker", "author")
CONTENT_KEYS = ("content", "value", "text", "message", "parts")
EXAMPLE = '{"role": "user", "content": "Hi"}'


class ChatColumns(NamedTuple):
    """The columns of a table that make a chat; "" for one that it lacks."""

    chat: str = ""  # all turns
    prompt: str = ""
    context: str = ""  # follows the prompt, after an empty line
    answer: str = ""
    system: str = ""
    history: str = ""  # earlier pairs of prompt and answer
    tools: str = ""

    @classmethod
    def among(cls, names: Iterable[str], **given: str) -> "ChatColumns":
        """Return the `given` columns, and for the other fields those of `names` that have a usual name."""
        free = {folded(name): name for name in names if name not in given.values()}
        for field, usual in USUAL.items():
            if field not in given:
                given[field] = next((free.pop(name) for name in usual if name in free), "")
        if not (given["prompt"] and given["answer"]):
            given |= {"prompt": "", "context": "", "answer": "", "history": ""}
        return cls(**given)


def chat_of(record: Mapping[str, Any], columns: ChatColumns, calls_tools: bool) -> Chat:
    """Return the chat in a row. Raise `BadChat` if it is none. `calls_tools`: the template shows calls of tools."""
    cells = {field: record.get(name) if name else None for field, name in columns._asdict().items()}
    if cells["chat"] not in (None, ""):
        before, learnt = [], _messages(cells["chat"], columns.chat)
    else:
        before = _history(cells["history"], columns.history) + _turns(cells["prompt"], columns.prompt, "user")
        learnt = _turns(cells["answer"], columns.answer, "assistant")
        if before and (context := _text(cells["context"], columns.context)).strip():
            before[-1]["content"] = "\n\n".join(filter(None, (before[-1]["content"], context)))
        if not any(message["content"].strip() for message in before):
            return Chat([], [])
        if learnt[: len(before)] == before:  # the answer repeats the prompt, as in some sets of preferences
            learnt = learnt[len(before) :]
    system = _text(cells["system"], columns.system)
    if system.strip() and not any(message["role"] == "system" for message in before + learnt):
        before.insert(0, {"role": "system", "content": system})
    messages = before + learnt
    answers = [
        place
        for place, message in enumerate(messages)
        if place >= max(1, len(before))
        and message["role"] == "assistant"
        and message.get("weight") != 0
        and (message["content"].strip() or (calls_tools and message.get("tool_calls")))
    ]
    return Chat(messages, answers, _parsed(cells["tools"]) or None)


def _parsed(cell: Any) -> Any:
    """Return the list that a cell spells in JSON, or in Python as pandas writes it; any other cell as it is."""
    if isinstance(cell, str) and cell.lstrip().startswith("["):
        for parse in (partial(json.loads, strict=False), _literal):
            try:
                with warnings.catch_warnings(action="ignore"):  # of odd backslashes
                    return parse(cell.strip())
            except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                continue
    return cell


def _literal(text: str) -> Any:
    return ast.literal_eval(text.replace("}\n {", "}, {"))  # NumPy prints an array of objects without commas


def _has_messages(cell: Any) -> bool:
    """Return whether a cell holds a list of messages, or spells one. An answer may well be JSON of another kind."""
    found = _parsed(cell)
    return isinstance(found, list) and any(isinstance(one, dict) and _role(one) for one in found)


def _role(message: Mapping[Any, Any]) -> str | None:
    return ROLES.get(folded(str(message.get(_key(message, ROLE_KEYS)))))


def _key(message: Mapping[Any, Any], usual: Sequence[str]) -> Any:
    keys = {str(key).strip().lower(): key for key, value in message.items() if value is not None}
    return next((keys[name] for name in usual if name in keys), None)


def _shown(value: Any) -> str:
    return shortened(json.dumps(value, ensure_ascii=False, default=str), 50)


def _turns(cell: Any, name: str, role: str) -> list[Message]:
    """Return the messages in the cell of a prompt or an answer: those that it lists, or its text as one."""
    if isinstance(cell, dict) and _key(cell, ROLE_KEYS):
        cell = [cell]
    if _has_messages(cell):
        return _messages(cell, name)
    return [{"role": role, "content": _text(cell, name)}]


def _history(cell: Any, name: str) -> list[Message]:
    pairs = _parsed(cell) or []
    if _has_messages(pairs):
        return _messages(pairs, name)
    if not isinstance(pairs, list) or not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
        raise BadChat(f"{name} is {_shown(cell)}, expected a list of [prompt, answer]")
    roles = ("user", "assistant")
    return [{"role": role, "content": _text(pair[at], name)} for pair in pairs for at, role in enumerate(roles)]


def _messages(cell: Any, name: str) -> list[Message]:
    found = _parsed(cell)
    if not isinstance(found, list):
        raise BadChat(f"{name} is {_shown(cell)}, expected a list of messages such as {EXAMPLE}")
    return [_message(one, f"message {number} of {name}") for number, one in enumerate(found, 1)]


def _message(found: Any, name: str) -> Message:
    if not isinstance(found, dict) or not (role_key := _key(found, ROLE_KEYS)):
        raise BadChat(f"{name} is {_shown(found)}, expected one with a role, such as {EXAMPLE}")
    role, content_key = _role(found), _key(found, CONTENT_KEYS)
    if role is None:
        raise BadChat(f"{name} has the role {_shown(found[role_key])}, expected system, user, assistant or tool")
    if content_key is None and not found.keys() & {"tool_calls", *CONTENT_KEYS}:
        raise BadChat(f"{name} is {_shown(found)}, expected one with a content, such as {EXAMPLE}")
    others = {key: value for key, value in found.items() if key not in (role_key, content_key) and value is not None}
    return others | {"role": role, "content": _text(found.get(content_key), name)}


def _text(cell: Any, name: str) -> str:
    """Return a cell as text: also a number, or a list of parts that are all text. Windows' line ends become plain."""
    if isinstance(cell, list):
        parts = [part.get("text") if isinstance(part, dict) else part for part in cell]
        if all(isinstance(part, str) for part in parts) and (len(cell) < 2 or isinstance(cell[0], dict)):
            cell = "".join(map(str, parts))
    if isinstance(cell, list | dict | bytes):
        raise BadChat(f"{name} holds {_shown(cell)}, expected one text")
    return "" if cell is None or cell != cell else str(cell).replace("\r\n", "\n")
