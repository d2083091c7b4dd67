"""A chat is checked, and fitted to what the model's template reads, before the template gets it.

A template passes over what it does not know, and prints what has the wrong type. So calls of tools and reasoning get
the form that it takes, and whatever it would leave out is named.
"""

import json
from collections.abc import Set
from typing import Any

from mpitrain.data.text.chat_records import PARTS, parsed, shown
from mpitrain.data.text.chat_template import CALLS_LEFT_OUT, REASONING, Chat, ChatTemplate, Message, Remark
from mpitrain.data.text.sandbox import BadChat
from mpitrain.data.wording import folded, shortened

SWITCHES = {
    **dict.fromkeys(("weight", "loss_weight", "loss", "loss_mask", "step_loss_mask", "learn"), True),
    **dict.fromkeys(("train", "training", "trainable", "train_on_turn"), True),
    "masked": False,
}
"""The keys with which trainers say whether an answer has a loss, and the value for which it has."""

TRUTHS = {"true": 1.0, "yes": 1.0, "false": 0.0, "no": 0.0}
KNOWN = {"role", "content", "name", "id", "tool_call_id", "tool_calls", *REASONING}
"""Keys that need no note, even if the template does not read them."""

KNOWN_IN_CALLS = {"id", "index", "type", "function", "name", "arguments"}


def checked(chat: Chat, template: ChatTemplate | None, remark: Remark) -> Chat:
    """Return a chat as `template` takes it, with only the answers that have a loss. Raise `BadChat` for a fault."""
    names: Set[Any] = template.names if template else set()
    messages, answers, wanted = [], [], set(chat.answers)
    tools = _tools(chat.tools)
    for place, message in enumerate(chat.messages):
        learnt = place in wanted
        if len(message) > 2:
            parts, message = message.get(PARTS, []), {key: one for key, one in message.items() if key != PARTS}
            message = _with_calls(message, place, template, remark)
            message = _with_shown_calls(message, template, tools, remark)
            message = _with_reasoning(message, template, tools, remark)
            learnt = _has_loss(message, parts, place, learnt, names, remark)
        if template and message["role"] in ("system", "tool") and not template.shows_role(message["role"]):
            remark(f"with a message of the role {message['role']}, which the model's chat template leaves out")
        said = message["content"].strip() or message.get("tool_calls") or any(map(message.get, REASONING))
        if not said and message["role"] == "user":
            remark("with an empty message of the user")
        answers += [place] if learnt and said else []
        messages.append(message)
    if tools and "tools" not in names:
        remark("with tools, which the model's chat template leaves out")
    return Chat(messages, answers, tools)


def _has_loss(
    message: Message, parts: list[dict[str, Any]], place: int, is_answer: bool, names: Set[Any], remark: Remark
) -> bool:
    """Return whether a message has a loss. Its keys may switch that off, and so may those of its parts and calls."""
    own = _switch(message, KNOWN | names, "a message", is_answer, remark)
    calls = message.get("tool_calls", ())
    parts = parts or ([{}] if message["content"].strip() else [])
    said = [_switch(part, set(), "a part of a message", is_answer, remark) for part in parts]
    said += [_switch(call, KNOWN_IN_CALLS | names, "a call", is_answer, remark) for call in calls]
    found = {own is not False if one is None else one for one in said} | ({False} if own is False else set())
    if is_answer and len(found) > 1:
        raise BadChat(f"message {place + 1} has a loss for only some of its parts, expected one for all or for none")
    return is_answer and False not in found


def as_number(value: Any) -> float | None:
    """Return the number that a switch such as 0, "1", False or "yes" stands for; None for another value."""
    try:
        return float(TRUTHS.get(folded(value), value) if isinstance(value, str) else value)
    except (TypeError, ValueError, OverflowError):
        return None


def _switch(keys: dict[str, Any], read: Set[Any], where: str, is_answer: bool, remark: Remark) -> bool | None:
    """Return whether some keys switch the loss on or off; None if they do neither. Name those that nothing reads."""
    learnt = None
    for key, value in keys.items():
        wanted = SWITCHES.get(folded(str(key)))
        if wanted is None:
            if key not in read and value not in ("", [], {}):
                hint = (
                    " on the loss; train: false switches that off" if is_answer and as_number(value) in (0, 1) else ""
                )
                remark(f"with the key {shown(key)} in {where}, which is not understood and has no effect{hint}")
            continue
        if (number := as_number(value)) is None:
            raise BadChat(f"{where} has {key} {shown(value)}, expected true or false")
        learnt = learnt is not False and bool(number) == wanted
        if number not in (0, 1):
            remark(f"with a {shortened(key)} other than 0 or 1 in {where}, which counts as 1")
    return learnt


def _with_reasoning(message: Message, template: ChatTemplate | None, tools: Any, remark: Remark) -> Message:
    """Return a message with its reasoning under the key that the template reads, or else in <think> tags."""
    keys = [key for key in REASONING if isinstance(message.get(key), str) and message[key].strip()]
    read = [key for key in REASONING if template and key in template.names]
    if not keys or {*keys} & {*read}:
        return message
    reasoning, others = message[keys[0]], {key: value for key, value in message.items() if key not in keys}
    if read:
        return others | {read[0]: reasoning}
    if template and template.knows_thinking and "</think>" not in message["content"]:
        tagged = others | {"content": f"<think>\n{reasoning.strip()}\n</think>\n\n{message['content']}"}
        if "tool_calls" not in tagged or template.count_shown_calls(tagged, tools):
            return tagged
        remark(f"with {keys[0]} beside a call of a tool, which the model's chat template leaves out")
        return others
    remark(f"with {keys[0]} that is not learnt: the model has no chat template that shows it; put it into the content")
    return others


def _with_calls(message: Message, place: int, template: ChatTemplate | None, remark: Remark) -> Message:
    """Return a message with its calls of tools as the template takes them."""
    if not message.keys() & {"tool_calls", "function_call"}:
        return message
    others = {key: value for key, value in message.items() if key not in ("tool_calls", "function_call")}
    given = message.get("tool_calls") or message.get("function_call")
    calls = _objects(given)
    if template is None or not template.reads_calls:
        if given is not True and calls != []:
            remark(CALLS_LEFT_OUT)
        return others
    if given is True:  # a turn of ShareGPT's role function_call, whose content may spell the calls
        calls = _objects(message["content"])
        if not calls or not all("name" in call or "function" in call for call in calls):
            return others
        others["content"] = ""
    if calls is None:
        raise BadChat(f"message {place + 1} has the tool_calls {shown(given)}, expected a list of objects")
    return others | {"tool_calls": [_call(call, place, template) for call in calls]} if calls else others


def _with_shown_calls(message: Message, template: ChatTemplate | None, tools: Any, remark: Remark) -> Message:
    """Return a message without its calls if the template shows none, so that no empty answer is learnt for them."""
    if template is None or not (calls := message.get("tool_calls")):
        return message
    count = template.count_shown_calls(message, tools)
    if count < len(calls):
        remark(CALLS_LEFT_OUT)
    return message if count else {key: value for key, value in message.items() if key != "tool_calls"}


def _call(call: dict[str, Any], place: int, template: ChatTemplate) -> dict[str, Any]:
    call = {key: value for key, value in call.items() if value is not None}
    function = call.get("function", call)
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise BadChat(f"message {place + 1} has the call {shown(call)}, expected one with a name and arguments")
    arguments = function.get("arguments", function.get("parameters"))
    arguments = {} if arguments in (None, "") else arguments
    if isinstance(arguments, str):
        if not template.takes_text_arguments:
            if not isinstance(found := parsed(arguments, "{"), dict):
                raise BadChat(f"message {place + 1} has the arguments {shown(arguments)}, expected an object of JSON")
            arguments = found
    elif template.takes_text_arguments and not template.takes_object_arguments:
        arguments = json.dumps(arguments, ensure_ascii=False, default=str)
    function = {key: value for key, value in function.items() if key != "parameters"} | {"arguments": arguments}
    if "function" not in template.names:
        return function
    if "function" in call:
        return call | {"function": function} | ({"type": "function"} if "type" not in call else {})
    own = {key: function.pop(key) for key in ("id", "type") if key in function}
    return {"type": "function"} | own | {"function": function}


def _tools(cell: Any) -> list[dict[str, Any]] | None:
    tools = _objects(cell)
    if tools is None:
        raise BadChat(f"the tools are {shown(cell)}, expected a list of objects")
    return [_without_null_properties(tool) for tool in tools] or None


def _without_null_properties(value: Any, key: str = "") -> Any:
    """Return a tool without the parameters that are null: those of other tools, in a file that was made of Parquet."""
    if not isinstance(value, dict):
        return value
    kept = {name: one for name, one in value.items() if one is not None or key != "properties"}
    return {name: _without_null_properties(one, name) for name, one in kept.items()}


def _objects(cell: Any) -> list[dict[str, Any]] | None:
    """Return the objects in a cell, which may be one or a list, and each spelt in JSON. None if it has others."""
    found = parsed(cell, ("[", "{"))
    if not found or (isinstance(found, str) and not found.strip()):
        return []
    objects = [parsed(one, "{") for one in (found if isinstance(found, list) else [found])]
    return objects if all(isinstance(one, dict) for one in objects) else None
