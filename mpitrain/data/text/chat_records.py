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

from mpitrain.data.text.chat_template import REASONING, Chat, Message, Remark
from mpitrain.data.text.sandbox import BadChat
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

CALLING = ("function_call", "tool_call")  # roles of ShareGPT, whose content spells the call
ROLES = {
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai", *CALLING), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "function_response", "tool_response"), "tool"),
}
ROLE_KEYS = ("role", "from", "speaker", "author")
CONTENT_KEYS = ("content", "value", "text", "message", "parts")
PART_KEYS = ("text", "value", "content")
PARTS = "keys of the parts"
"""Under this key a message lists, for each part of its content, what the part has beside its type and its text."""

EXAMPLE = '{"role": "user", "content": "Hi"}'


class ChatColumns(NamedTuple):
    """The columns of a table that make a chat; "" for one that it lacks."""

    chat: str = ""  # all turns
    prompt: str = ""
    context: str = ""  # follows the prompt, after an empty line
    answer: str = ""  # also to a chat that ends without one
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
            given |= {"prompt": "", "context": "", "history": ""} | ({} if given["chat"] else {"answer": ""})
        return cls(**given)


def chat_of(
    record: Mapping[str, Any],
    columns: ChatColumns,
    remark: Remark,
    has_lists: bool,
    as_released: bool = False,
    whole_chats: bool = True,
) -> Chat:
    """Return the chat in a row, with all answers that it might teach. Raise `BadChat` if it is none.

    `has_lists`: the file's format can store a list, so it need not spell one in a text.
    `as_released`: as in release 0.3.0, a chat never gets the column of answers, and a part is only its text.
    `whole_chats`: an answer that is a chat with the prompt in it stands alone, whatever comes before that prompt.
    """
    cells = {field: record.get(name) if name else None for field, name in columns._asdict().items()}
    unspelt = partial(_unspelt, has_lists=has_lists, remark=remark)
    if cells["chat"] not in (None, ""):
        before, learnt = [], _messages(cells["chat"], columns.chat)
        if not as_released and learnt and learnt[-1]["role"] != "assistant" and cells["answer"] not in (None, ""):
            answer = unspelt(cells["answer"], columns.answer, may_be_turns=True)
            before, learnt = learnt, _turns(answer, columns.answer, "assistant")
    else:
        prompt = unspelt(cells["prompt"], columns.prompt, may_be_turns=True)
        answer = unspelt(cells["answer"], columns.answer, may_be_turns=not isinstance(prompt, str))
        before = _history(cells["history"], columns.history) + _turns(prompt, columns.prompt, "user")
        learnt = _turns(answer, columns.answer, "assistant")
        if before and (context := _text(cells["context"], columns.context)).strip():
            before[-1]["content"] = "\n\n".join(filter(None, (before[-1]["content"], context)))
        if not any(message["content"].strip() for message in before):
            return Chat([], [])
    if as_released:
        for message in before + learnt:
            message.pop(PARTS, None)
    if learnt[: len(before)] == before:  # the answer repeats the prompt, as in some sets of preferences
        learnt = learnt[len(before) :]
    elif whole_chats and before and any(message["role"] == "user" for message in learnt[:-1]):
        if (end := _end_of_prompt(before[-1], learnt)) is not None:
            first = [one for one in before[:1] if one["role"] == "system" != learnt[0]["role"]]
            before, learnt = first + learnt[:end], learnt[end:]
        elif learnt[0]["role"] != "assistant":
            other = columns.prompt or columns.chat
            remark(f"whose {columns.answer} asks a second question after {other}; --ignore {other} omits the first")
    system = _text(cells["system"], columns.system)
    if system.strip() and not any(message["role"] == "system" for message in before + learnt):
        before.insert(0, {"role": "system", "content": system})
    messages = before + learnt
    answers = [place for place in range(max(1, len(before)), len(messages)) if messages[place]["role"] == "assistant"]
    return Chat(messages, answers, parsed(cells["tools"]) or None)


def _end_of_prompt(prompt: Message, chat: Sequence[Message]) -> int | None:
    """Return the place after the first message of a chat that repeats the last one of a `prompt`; None if none does."""
    same = (one["role"] == prompt["role"] and one["content"].strip() == prompt["content"].strip() for one in chat)
    return next((place for place, is_same in enumerate(same, 1) if is_same), None)


def with_plain_line_ends(chat: Chat) -> Chat:
    """Return a chat without the carriage returns that Windows puts into the cells of a table."""
    messages = [message | {"content": message["content"].replace("\r\n", "\n")} for message in chat.messages]
    return chat._replace(messages=messages)


def as_in_json(cell: Any) -> Any:
    """Return a cell of Parquet as it was in JSON: without the nulls that give each object the keys of all others."""
    if isinstance(cell, list) and cell and all(isinstance(pair, tuple) for pair in cell):  # a map
        cell = dict(cell)
    if isinstance(cell, dict):
        return {key: as_in_json(value) for key, value in cell.items() if value is not None}
    if isinstance(cell, list):
        return [as_in_json(value) for value in cell]
    return cell if cell is None or isinstance(cell, str | bytes | int | float) else str(cell)


def parsed(cell: Any, begins: str | tuple[str, ...] = "[") -> Any:
    """Return the list that a cell spells in JSON, or in Python as pandas writes it; any other cell as it is.

    With "{" among `begins`, it may spell an object.
    """
    if isinstance(cell, str) and cell.lstrip().startswith(begins):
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
    return isinstance(cell, list) and any(isinstance(one, dict) and _role(one) for one in cell)


def _unspelt(cell: Any, name: str, may_be_turns: bool, has_lists: bool, remark: Remark) -> Any:
    """Return the messages that the text of a prompt or an answer spells, if they are meant as such; else the cell.

    A model may well be taught to read or write JSON. So in a format that `has_lists`, a text stays text unless all its
    messages have the standard keys and `may_be_turns` holds. A choice that may be wrong gets a remark.
    """
    if not isinstance(cell, str) or not _has_messages(found := parsed(cell)):
        return cell
    is_standard = all(
        isinstance(one, dict)
        and _role(one)
        and any(one.keys() >= keys for keys in ({"role", "content"}, {"role", "tool_calls"}, {"from", "value"}))
        for one in found
    )
    if has_lists and not (is_standard and may_be_turns):
        if is_standard:
            remark(f"whose {name} spells messages, but is taken as text; store a list if messages are meant")
        return cell
    if has_lists or not is_standard:
        remark(f"whose {name} is a text that spells messages, and is read as these messages")
    return found


def _role(message: Mapping[Any, Any]) -> str | None:
    return ROLES.get(folded(str(message.get(_key(message, ROLE_KEYS)))))


def _key(message: Mapping[Any, Any], usual: Sequence[str]) -> Any:
    keys = {str(key).strip().lower(): key for key, value in message.items() if value is not None}
    return next((keys[name] for name in usual if name in keys), None)


def shown(value: Any) -> str:
    """Return the beginning of a value in JSON, for a message."""
    return shortened(json.dumps(value, ensure_ascii=False, default=str), 50)


def _turns(cell: Any, name: str, role: str) -> list[Message]:
    """Return the messages in the cell of a prompt or an answer: those that it lists, or its text as one."""
    if isinstance(cell, dict) and _key(cell, ROLE_KEYS):
        cell = [cell]
    if _has_messages(cell):
        return _messages(cell, name)
    return [{"role": role, "content": _text(cell, name)} | _keys_of_parts(cell)]


def _history(cell: Any, name: str) -> list[Message]:
    pairs = parsed(cell) or []
    if _has_messages(pairs):
        return _messages(pairs, name)
    if not isinstance(pairs, list) or not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
        raise BadChat(f"{name} is {shown(cell)}, expected a list of [prompt, answer]")
    roles = ("user", "assistant")
    return [{"role": role, "content": _text(pair[at], name)} for pair in pairs for at, role in enumerate(roles)]


def _messages(cell: Any, name: str) -> list[Message]:
    found = parsed(cell)
    if not isinstance(found, list):
        raise BadChat(f"{name} is {shown(cell)}, expected a list of messages such as {EXAMPLE}")
    return [_message(one, f"message {number} of {name}") for number, one in enumerate(found, 1)]


def _message(found: Any, name: str) -> Message:
    is_plain = isinstance(found, dict) and len(found) == 2 and isinstance(found.get("content"), str)
    if is_plain and found.get("role") in ("user", "assistant", "system"):  # most are, and this is quick
        return {"role": found["role"], "content": found["content"]}
    if not isinstance(found, dict) or not (role_key := _key(found, ROLE_KEYS)):
        raise BadChat(f"{name} is {shown(found)}, expected one with a role, such as {EXAMPLE}")
    role, content_key = _role(found), _key(found, CONTENT_KEYS)
    if role is None:
        raise BadChat(f"{name} has the role {shown(found[role_key])}, expected system, user, assistant or tool")
    if content_key is None and not found.keys() & {"tool_calls", "function_call", *REASONING, *CONTENT_KEYS}:
        raise BadChat(f"{name} is {shown(found)}, expected one with a content, such as {EXAMPLE}")
    others = {key: value for key, value in found.items() if key not in (role_key, content_key) and value is not None}
    content = found.get(content_key)
    others.pop(PARTS, None)
    others |= _keys_of_parts(content)
    if folded(str(found[role_key])) in CALLING:
        others["function_call"] = True
        content = json.dumps(content, ensure_ascii=False, default=str) if isinstance(content, dict) else content
    elif isinstance(content, list) and (thoughts := [part for part in content if _is_reasoning(part)]):
        content = [part for part in content if not _is_reasoning(part)]
        others[REASONING[0]] = "".join(str(part.get(_key(part, (*REASONING, *PART_KEYS)), "")) for part in thoughts)
    elif role == "tool" and isinstance(content, dict):
        content = json.dumps(content, ensure_ascii=False, default=str)
    return others | {"role": role, "content": _text(content, name)}


def _keys_of_parts(content: Any) -> Message:
    """Return the entry `PARTS` of a message with this content; {} if no part has more than a type and a text."""
    found = []
    for part in content if isinstance(content, list) else ():
        keys = part if isinstance(part, dict) else {}
        read = "type", _key(keys, (*REASONING, *PART_KEYS) if _is_reasoning(part) else PART_KEYS)
        found.append({key: value for key, value in keys.items() if key not in read and value is not None})
    return {PARTS: found} if any(found) else {}


def _is_reasoning(part: Any) -> bool:
    """Return whether a part of a content is reasoning. One under the key "text" counts as text."""
    return isinstance(part, dict) and part.get("type") in REASONING and part.get("text") is None


def _part(part: Any) -> Any:
    """Return the text in a part of a content; something else if it has none."""
    if not isinstance(part, dict):
        return part
    is_text = part.get("text") is not None or str(part.get("type") or "text").endswith("text")
    return part.get(_key(part, PART_KEYS)) if is_text else None


def _text(cell: Any, name: str) -> str:
    """Return a cell as text: also a number, or a list of parts that are all text."""
    if isinstance(cell, list):
        parts = [_part(part) for part in cell]
        if all(isinstance(part, str) for part in parts) and (len(cell) < 2 or isinstance(cell[0], dict)):
            cell = "".join(map(str, parts))
    if isinstance(cell, list | dict | bytes):
        raise BadChat(f"{name} holds {shown(cell)}, expected one text")
    return "" if cell is None or cell != cell else str(cell)
