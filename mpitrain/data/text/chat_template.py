"""A chat as the tokens that a model gets when it is served, and which of them are answers.

    <|im_start|>user  Hi <|im_end|>  <|im_start|>assistant  Hello <|im_end|>
    the template's text of all turns before, and its prompt | the answer, up to its end token

An answer is never searched for. It is what the template adds to its own prompt when it gets one more message, or what
it marks as `generation`. What a template writes around a content is learnt from chats that have placeholders in it.
"""

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.text.sandbox import BadChat, Rendered, Template
from mpitrain.data.text.tokenizer import ModelTokenizer

Message = dict[str, Any]
"""One turn: its `role`, its `content`, and whatever else the file says of it."""

Remark = Callable[[str], None]
"""Takes what the user must hear of a chat, in words that follow "3 rows"."""

ASKED, ANSWERED, NEXT = "7013580001", "7013580002", "7013580003"
"""Placeholders for contents. Digits stay the same in capitals and in JSON."""

REASONING = ("reasoning_content", "reasoning", "thinking", "thought")
"""The keys under which a message may have its reasoning."""

CALLS_LEFT_OUT = "with calls of tools, which the model's chat template leaves out"

Span = tuple[int, int]


class Chat(NamedTuple):
    """Some turns, and the places of those that are to be learnt. `tools` describe what the model may call."""

    messages: list[Message]
    answers: list[int]
    tools: Any = None


class Sample(NamedTuple):
    """Token ids (n,), and for each whether it belongs to an answer."""

    ids: np.ndarray
    answers: np.ndarray


class Ending(NamedTuple):
    """How a template ends an answer."""

    surplus: str  # follows the end token, and is not learnt: a line end, or the header of the next answer
    missing: str  # the model's end token, if the template writes none


def _ignore(text: str) -> None:
    """Do nothing with a text. This is the default for the callbacks of `ChatTemplate.samples`."""


def turn(role: str, content: str, **more: Any) -> Message:
    """Return a message."""
    return {"role": role, "content": content, **more}


class ChatTemplate:
    """Turns chats into tokens by a template. `names` are the words in its code, such as the keys that it reads."""

    def __init__(self, source: str, tokenizer: ModelTokenizer):
        self.tokenizer, self._template = tokenizer, Template(source)
        self.names = self._template.names
        self.knows_thinking = "</think>" in source or "<think>" in source
        self._shown: dict[str, bool] = {}
        self._no_text: str | None = ""  # the content of a message that only calls tools
        if "tool_calls" in self.names and not self._shows_a_call():
            self._no_text = None  # as in OpenAI's format
            self._no_text = None if self._shows_a_call() else ""

    def _render(self, messages: Sequence[Message], tools: Any = None, prompt: bool = False) -> Rendered:
        messages = [
            one | {"content": self._no_text} if "tool_calls" in one and not one["content"] else one for one in messages
        ]
        given = {"messages": messages, "tools": tools, "documents": None, "add_generation_prompt": prompt}
        return self._template.render(self.tokenizer.named | given)

    # What the template does, found by chats with placeholders.

    def _probe(self, *later: Message, prompt: bool = False) -> str:
        """Return the text of a question and the `later` turns; "" if the template refuses them, even with tools."""
        for tools in (None, list[Any]()):
            with suppress(BadChat):
                return self._render([turn("user", ASKED), *later], tools, prompt).text
        return ""

    def _call(self, arguments: Any) -> Message:
        call = {"id": "a1b2c3d4e", "type": "function", "function": {"name": ANSWERED, "arguments": arguments}}
        return turn("assistant", "", tool_calls=[call if "function" in self.names else call["function"]])

    def _shows_a_call(self) -> bool:
        return any(ANSWERED in self._probe(self._call(arguments)) for arguments in (dict[str, Any](), "{}"))

    @cached_property
    def reads_calls(self) -> bool:
        """Whether the template looks at the calls of tools. It may still leave some out."""
        return "tool_calls" in self.names or self._shows_a_call()

    def count_shown_calls(self, message: Message, tools: Any) -> int:
        """Return how many of a message's calls become text. Some templates show only one, or none beside a content."""
        names = [f"{ANSWERED}{number}{NEXT}" for number in range(len(message["tool_calls"]))]
        calls = [
            call | ({"function": call["function"] | {"name": name}} if "function" in call else {"name": name})
            for call, name in zip(message["tool_calls"], names, strict=True)
        ]
        try:
            text = self._render([turn("user", ASKED), message | {"tool_calls": calls}], tools).text
        except BadChat:  # the user hears of it, if the template refuses the real chat, too
            return len(names)
        return sum(name in text for name in names)

    @cached_property
    def takes_text_arguments(self) -> bool:
        """Whether the arguments of a call may be JSON in a string."""
        text = json.dumps({"a": NEXT})
        return text in self._probe(self._call(text))

    @cached_property
    def takes_object_arguments(self) -> bool:
        """Whether they may be an object."""
        return NEXT in self._probe(self._call({"a": NEXT}))

    def shows_role(self, role: str) -> bool:
        """Return False if the template leaves the messages of a role out."""
        if role not in self._shown:
            messages = [turn(role, NEXT), turn("user", ASKED)]
            if role != "system":
                messages = [turn("user", ASKED), self._call({}), turn(role, NEXT, tool_call_id="a1b2c3d4e")]
            try:
                self._shown[role] = NEXT in self._render(messages, prompt=True).text
            except BadChat:  # the user hears of it, if the template refuses the real chat, too
                self._shown[role] = True
        return self._shown[role]

    @cached_property
    def _header(self) -> str:
        """What follows the user's words in a prompt."""
        return self._probe(prompt=True).rpartition(ASKED)[2]

    @cached_property
    def _openings(self) -> tuple[str, str]:
        """What the prompt has at its end, and what stands before a stored answer, without what both begin with."""
        prompt = self._header
        stored = self._probe(turn("assistant", ANSWERED)).rpartition(ASKED)[2].partition(ANSWERED)[0]
        shared = _shared_tags(prompt, stored)
        return prompt[len(shared) :], stored[len(shared) :]

    @cached_property
    def _ending(self) -> Ending:
        answer, tokenizer = turn("assistant", ANSWERED), self.tokenizer
        head, _, last = self._probe(answer).rpartition(ANSWERED)
        last = last if head else ""
        between = self._probe(answer, turn("user", NEXT), prompt=True).rpartition(ANSWERED)[2].partition(NEXT)[0]
        always = _shared(last, between) if between else last  # whether a turn follows or not
        header = head.rpartition(ASKED)[2]
        for text, tokens in (
            (always, [tokenizer.end_text]),
            (always, tokenizer.special_texts),
            (last, [tokenizer.end_text]),
            (last, [token for token in tokenizer.special_texts if token not in header]),
        ):
            if found := [(text.index(token), -len(token)) for token in tokens if token.strip() and token in text]:
                stop = min(found)[0] - min(found)[1]
                return Ending(last[stop:], "")
        if always != last:
            always = re.sub(r"\S+\s*\Z", "", always)  # such as the "### " of the next header
        if always.rstrip().endswith(tokenizer.added_texts):
            return Ending(last[len(always.rstrip()) :], "")
        return Ending(last[len(always) :], tokenizer.end_text)

    @cached_property
    def _added(self) -> list[tuple[str, int]]:
        """The added tokens that stand around turns, with their ids."""
        text = self._probe(turn("assistant", ANSWERED))
        return [(one, number) for number, one in self.tokenizer.added_ids.items() if one in text]

    def end_ids(self) -> set[int]:
        """Return the tokens that end an answer, and a call of a tool."""
        ends = set[int]()
        for answer in (turn("assistant", ANSWERED), *([self._call({})] if self.reads_calls else [])):
            with suppress(BadChat):
                chat = Chat([turn("user", ASKED), answer], [1])
                for ids, answers in self.samples(chat):  # marks may go on to a line end
                    ends |= {*[one for one in ids[answers].tolist() if one in self.tokenizer.added_ids][-1:]}
        return ends

    # Prompts and samples.

    def prompt(self, messages: Sequence[Message], tools: Any = None) -> np.ndarray:
        """Return the ids that stand before the answer to these turns in a sample.

        A space at the prompt's end is omitted if the tokenizer joins it to the next word: the answer begins with it.
        """
        text = self._prompt_text(messages, tools)
        if not text[-1:].isspace():
            return self._encode(text)
        ids = self._encode(f"{text}the")
        return ids[: self._tokens_in(text, ids)[0]]

    def _prompt_text(self, messages: Sequence[Message], tools: Any) -> str:
        """Return the template's prompt, without words of an answer that it has begun: another cannot follow them."""
        text, (opened, _) = self._render(messages, tools, prompt=True).text, self._openings
        return text.removesuffix(opened) if opened[-1:].isalnum() else text

    def samples(self, chat: Chat, remark: Remark = _ignore, check: Callable[[str], None] = _ignore) -> Iterator[Sample]:
        """Yield a chat as one sample, which ends with its last answer. `check` sees each text before the tokenizer.

        Some templates rewrite earlier turns when one more follows, to drop their reasoning for example. Then there is
        a sample for each answer, so that the model learns it after the text that it will really see.
        """
        text, spans = "", list[Span]()
        for place in chat.answers:
            longer, more = self._with_answer(chat, place, remark)
            check(longer)
            if spans and not longer.startswith(text[: spans[-1][1]]):
                yield self._sample(text, spans)
                spans = []
            text = longer
            spans += more
        yield self._sample(text, spans)

    def _with_answer(self, chat: Chat, place: int, remark: Remark) -> tuple[str, list[Span]]:
        """Return the prompt for the answer at `place`, followed by that answer; and the parts that have a loss."""
        before, message = chat.messages[:place], chat.messages[place]
        prompt = self._prompt_text(before, chat.tools)
        text, marks = self._render([*before, message], chat.tools)
        if not text.startswith(prompt):
            shared = _shared_tags(prompt, text)
            is_filled = not self._openings[0] or _fills(prompt[len(shared) :], text[len(shared) :], message)
            if is_filled and len(prompt) - len(shared) < len(self._header):  # reasoning in the prompt's <think></think>
                prompt = shared
        answer, content = text[len(prompt) :], _squeezed(_after(prompt, message["content"]))
        if not (text.startswith(prompt) and content in _squeezed(answer)):
            rebuilt = self._rebuilt(chat, place, prompt, text, remark)
            answer, marks = rebuilt, marks if prompt + rebuilt == text else []
        if not answer.strip():
            raise BadChat(f"the model's chat template leaves out message {place + 1}, expected it to show each answer")
        surplus, missing = self._ending
        ended = prompt + (answer.removesuffix(surplus) if answer.endswith(surplus) else answer.rstrip())
        if missing and not ended.endswith(missing):
            ended += missing
        spans = [(start, stop) for start, stop in marks if stop > len(prompt)] or [(len(prompt), len(ended))]
        if len(message) > 2 or marks:
            _name_unlearnt(message, answer, "".join((prompt + answer)[start:stop] for start, stop in spans), remark)
        if spans[-1][1] > len(ended) and not missing:
            return text, spans
        return ended, [*spans[:-1], (spans[-1][0], len(ended))]  # also if the marks forget the end token

    def _rebuilt(self, chat: Chat, place: int, prompt: str, text: str, remark: Remark) -> str:
        """Return an answer, where `text` does not continue the prompt with all of it. Some templates drop reasoning."""
        message, (opened, stored) = chat.messages[place], self._openings
        blank = self._render([*chat.messages[:place], message | {"content": ANSWERED}], chat.tools).text
        head, shows_content, tail = blank.rpartition(ANSWERED)
        if not shows_content:
            if not (message.get("tool_calls") and text.startswith(prompt.removesuffix(opened))):
                return ""
            if message["content"].strip():
                remark("with text beside a call of a tool, which the model's chat template leaves out")
            return text[len(prompt if text.startswith(prompt) else prompt.removesuffix(opened)) :]
        whole, start = _squeezed(message["content"]), len(_shared(text, head))
        shown = _squeezed(text[start:].removesuffix(tail))
        begin, header = start, head  # of the answer, which may have reasoning and calls before its content
        if len(message) > 2:
            bare = self._render([*chat.messages[:place], turn("assistant", ANSWERED)], chat.tools).text
            bare = bare.rpartition(ANSWERED)[0]
            if bare != head and len(bare) - len(shared := _shared_tags(text, bare)) <= len(self._header + stored):
                begin, header = min(start, len(prompt if text.startswith(prompt) else shared)), bare
        if len(shown) < len(whole) and (whole.endswith(shown) or whole.startswith(shown)):
            answer = text[begin:start] + message["content"] + tail
        elif text.startswith(prompt):
            if len(shown) < len(whole):
                remark("with an answer that the model's chat template shortens")
            return text[len(prompt) :]
        elif not opened.strip() or (stored.lstrip().startswith("</") and "</" not in opened):  # it closes a <think>
            answer = text[min(begin, len(header.removesuffix(stored))) :]
        else:
            answer = text[begin:]
        if "<think>" in opened and "</think>" not in opened + answer:
            remark("without reasoning, though the model's prompt ends with <think>: the answer is learnt after that")
        return _after(prompt, answer)

    def _sample(self, text: str, spans: Sequence[Span]) -> Sample:
        ids = self._encode(text)
        answers, end = np.zeros(len(ids), bool), 0
        for start, stop in spans:
            end = sum(self._tokens_before(text, stop, ids))
            answers[self._tokens_before(text, start, ids)[0] : end] = True
        return Sample(ids[:end], answers[:end])

    def _tokens_before(self, text: str, place: int, ids: np.ndarray) -> tuple[int, bool]:
        """Return `_tokens_in` for the text before a place. Only its part from the last added token on is encoded."""
        if place == len(text):
            return len(ids), False
        found = ((text.rfind(one, 0, place), one, number) for one, number in self._added)
        origin, token, number = max(found, default=(-1, "", 0))
        if origin >= 0 and len(places := np.flatnonzero(ids == number)) == text.count(token):
            skipped = int(places[text.count(token, 0, origin)])
            count, across = self._tokens_in(text[origin:place], ids[skipped:])
            if count:
                return skipped + count, across
        return self._tokens_in(text[:place], ids)

    def _tokens_in(self, text: str, ids: np.ndarray) -> tuple[int, bool]:
        """Return how many of `ids`, those of a longer text, lie within `text`; and whether the next begins in it."""
        own, decode = self._encode(text), self.tokenizer.decode
        if own.tobytes() == ids[: len(own)].tobytes():
            return len(own), False
        differing = np.flatnonzero(own[: len(ids)] != ids[: len(own)])
        same = count = int(differing[0]) if len(differing) else len(ids)
        rest = decode(own[same:].tolist())  # such as two line ends, which are one token only at the end of a text
        while count < len(ids) and rest.startswith(decode(ids[same : count + 1].tolist())):
            count += 1
        return count, count == same or decode(ids[same:count].tolist()) != rest

    def _encode(self, text: str) -> np.ndarray:
        return self.tokenizer.encode([text])[0]


def _shared(one: str, other: str) -> str:
    """Return the longest text with which both begin."""
    if one.startswith(other):
        return other
    return one[: next((at for at, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), len(one))]


def _shared_tags(one: str, other: str) -> str:
    """Return the text with which both begin, without the "<" that <think> and <answer> share."""
    shared = _shared(one, other)
    return shared if shared in (one, other) else re.sub(r"[<\[][^\s<>\[\]]*\Z", "", shared)


def _name_unlearnt(message: Message, answer: str, learnt: str, remark: Remark) -> None:
    """Remark on the reasoning and calls of a message that are missing from the `learnt` part of its `answer`."""
    thought, closed, _ = message["content"].partition("</think>")
    pieces = {key: message[key] for key in REASONING if isinstance(message.get(key), str)}
    pieces |= {"reasoning": thought.replace("<think>", "")} if closed and not pieces else {}
    for key, piece in pieces.items():
        if _squeezed(piece) not in _squeezed(learnt):
            why = "does not mark as generation" if _squeezed(piece) in _squeezed(answer) else "leaves out"
            remark(f"with {key} that the model's chat template {why}")
    if any(call.get("function", call)["name"] not in learnt for call in message.get("tool_calls", ())):
        remark(CALLS_LEFT_OUT)


def _fills(prompt_end: str, addition: str, message: Message) -> bool:
    """Return whether the template's `addition` has a message's reasoning where the prompt ends an empty block."""
    reasoning = next((_squeezed(message[key]) for key in REASONING if isinstance(message.get(key), str)), "")
    end = _squeezed(prompt_end)
    return bool(reasoning and end) and reasoning + end in _squeezed(addition)


def _after(prompt: str, answer: str) -> str:
    """Return an answer without its first tag, such as <think>, if the prompt ends with that."""
    is_tagged = answer.lstrip().startswith(("<", "["))
    found = re.search(r"(<[^<>]+>|\[[^\[\]]+\])(\s*)\Z", prompt[-40:]) if is_tagged else None
    if found and answer.lstrip().startswith(found[1]):
        return answer.lstrip().removeprefix(found[1]).removeprefix(found[2])
    return answer


def _squeezed(text: str) -> str:
    return "".join(text.split())


def plain_prompt(messages: Sequence[Message]) -> str:
    """Return the turns before an answer as one text, for a model without a template."""
    return "\n\n".join(message["content"] for message in messages)


def plain_sample(chat: Chat, tokenizer: ModelTokenizer) -> Sample:
    """Return a pair for a model without a template: prompt, answer and end token, with nothing between them.

    The prompt has the ids that it has alone. The answer gets no space before it, as a text of its own may.
    """
    prompt, answer = plain_prompt(chat.messages[:-1]), chat.messages[-1]["content"]
    first = np.concatenate([tokenizer.begin, *tokenizer.encode([prompt])])
    for before in (prompt, ".", "\n", ""):  # the first text whose last token the answer leaves alone
        alone, both = tokenizer.encode([before, before + answer])
        ends_there = before[-1:].isspace() or answer[:1].isspace() or tokenizer.unknown not in alone[-1:].tolist()
        if ends_there and np.array_equal(alone, both[: len(alone)]):
            break
    ids = np.concatenate([first, both[len(alone) :], tokenizer.end])
    return Sample(ids, np.arange(len(ids)) >= len(first))
