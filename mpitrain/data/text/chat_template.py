"""A chat as the tokens that a model was trained on, and which of them are answers.

    <|im_start|>user  Hi <|im_end|>  <|im_start|>assistant  Hello <|im_end|>
    the template's text of all turns before, and its prompt | the answer, up to its end token

The template comes with the model, so it is a stranger's program. It runs in Jinja's sandbox, with the settings and the
functions that transformers gives it.
"""

import json
from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple, NoReturn

import numpy as np

from mpitrain.data.loading.extras import library
from mpitrain.data.text.tokenizer import ModelTokenizer
from mpitrain.errors import UsageError
from mpitrain.files import parsing

Message = dict[str, Any]
"""One turn: its `role`, its `content`, and whatever else the file says of it."""


class BadChat(Exception):
    """What is wrong with one chat. Whoever catches it knows the file and the line."""


class Chat(NamedTuple):
    """Some turns, and the places of those that are to be learnt. `tools` describe what the model may call."""

    messages: list[Message]
    answers: list[int]
    tools: Any = None


class Sample(NamedTuple):
    """Token ids (n,), and for each whether it belongs to an answer."""

    ids: np.ndarray
    answers: np.ndarray


class ChatTemplate:
    """Turns chats into tokens, by the model's `template`. Without one, the turns before the answer are plain text."""

    def __init__(self, template: str, tokenizer: ModelTokenizer):
        self.tokenizer = tokenizer
        self._compiled = _compiled(template) if template else None

    def prompt(self, messages: Sequence[Message]) -> np.ndarray:
        """Return the ids after which the model is to answer these turns."""
        if self._compiled is not None:
            return self._encode(self._render(messages, None, prompt=True))
        text = "\n\n".join(message["content"] for message in messages)
        return np.concatenate([self.tokenizer.begin, self._encode(text)])

    def samples(self, chat: Chat) -> Iterator[Sample]:
        """Yield a chat as one sample, which ends with its last answer.

        Some templates rewrite earlier turns when one more follows, to drop their reasoning for example. Then there is
        a sample for each answer, so that the model learns it after the text that it will really see.
        """
        if self._compiled is None:
            prompt = self.prompt(chat.messages[:-1])
            ids = np.concatenate([prompt, self._encode(chat.messages[-1]["content"]), self.tokenizer.end])
            yield Sample(ids, np.arange(len(ids)) >= len(prompt))
            return
        text, spans = "", list[tuple[int, int]]()
        for place in chat.answers:
            longer, start = self._with_answer(chat, place)
            if not longer.startswith(text):
                yield self._sample(text, spans)
                spans = []
            text = longer
            spans.append((start, len(text)))
        yield self._sample(text, spans)

    def _with_answer(self, chat: Chat, place: int) -> tuple[str, int]:
        """Return the text of a chat up to the end token of the answer at `place`, and where that answer begins."""
        prompt = self._render(chat.messages[:place], chat.tools, prompt=True)
        text = self._render(chat.messages[: place + 1], chat.tools, prompt=False)
        start = len(prompt) if text.startswith(prompt) else text.rfind(chat.messages[place]["content"].strip())
        if not 0 <= start < len(text):
            raise BadChat(f"the model's chat template leaves out message {place + 1}, expected it to show each answer")
        if text.rstrip().endswith(self.tokenizer.special_texts):
            return text.rstrip(), start
        end = self.tokenizer.special.get("eos_token", "")
        if end and (found := text.rfind(end, start)) >= 0:  # the template begins the next turn at once
            return text[: found + len(end)], start
        return text + end, start

    def _sample(self, text: str, spans: Sequence[tuple[int, int]]) -> Sample:
        ids = self._encode(text)

        def tokens_before(place: int) -> int:
            some = ids if place == len(text) else self._encode(text[:place])[: len(ids)]
            differing = np.flatnonzero(some != ids[: len(some)])  # a token may reach across the place
            return int(differing[0]) if len(differing) else len(some)

        answers = np.zeros(len(ids), bool)
        for start, stop in spans:
            answers[tokens_before(start) : tokens_before(stop)] = True
        return Sample(ids, answers)

    def _encode(self, text: str) -> np.ndarray:
        return self.tokenizer.encode([text])[0]

    def _render(self, messages: Sequence[Message], tools: Any, prompt: bool) -> str:
        assert self._compiled is not None
        given = {"messages": list(messages), "tools": tools, "documents": None, "add_generation_prompt": prompt}
        try:
            return str(self._compiled.render(given | self.tokenizer.special))
        except Exception as fault:  # a template can raise anything
            raise BadChat(
                f"the model's chat template refuses it ({str(fault)[:200] or type(fault).__name__}), expected a chat "
                f"that it takes"
            ) from None


@lru_cache(maxsize=4)
def _compiled(template: str) -> Any:
    sandbox, extensions = (library(f"jinja2.{name}", "the model's chat template") for name in ("sandbox", "ext"))

    class Generation(extensions.Extension):  # type: ignore[name-defined]
        """The tag with which some templates mark answers. It adds nothing to the text."""

        tags = frozenset(["generation"])

        def parse(self, parser: Any) -> Any:
            next(parser.stream)
            return parser.parse_statements(("name:endgeneration",), drop_needle=True)

    environment = sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[Generation, extensions.loopcontrols]
    )
    environment.filters["tojson"] = _to_json
    environment.globals |= {"raise_exception": _refuse, "strftime_now": lambda form: datetime.now().strftime(form)}
    with parsing("the model's chat template is broken", "expected one in Jinja; fetch the model again", Exception):
        return environment.from_string(template)


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    """Return JSON for a template. Jinja's own filter is made for HTML, and would escape < and >."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _refuse(message: str) -> NoReturn:
    raise UsageError(message)
