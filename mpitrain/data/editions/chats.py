"""Chats as release 0.3.0 turned them into tokens. Only its stored runs use this."""

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from mpitrain.data.text.chat_template import Chat, Message, Sample, plain_prompt
from mpitrain.data.text.sandbox import BadChat, Template
from mpitrain.data.text.tokenizer import ModelTokenizer


class OldChats:
    """Searches each answer in the text of the template, or encodes it apart if there is no template."""

    def __init__(self, source: str, tokenizer: ModelTokenizer):
        self.tokenizer, self._calls_tools = tokenizer, "tool_calls" in source
        self._template = Template(source, marks=False) if source else None

    def prompt(self, messages: Sequence[Message]) -> np.ndarray:
        """Return the ids after which the model is to answer these turns."""
        if self._template is not None:
            return self._encode(self._render(messages, None, prompt=True))
        return np.concatenate([self.tokenizer.begin, self._encode(plain_prompt(messages))])

    def end_ids(self) -> set[int]:
        """Return the tokens that end an answer."""
        chat = Chat([{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}], [1])
        return {int(sample.ids[-1]) for sample in self.samples(chat)}

    def samples(self, chat: Chat) -> Iterator[Sample]:
        """Yield the samples of a chat, as `chat_of` has returned it."""
        places = [
            place
            for place in chat.answers
            if (one := chat.messages[place]).get("weight") != 0
            and (one["content"].strip() or (self._calls_tools and one.get("tool_calls")))
        ]
        if places and self._template is None:
            prompt = self.prompt(chat.messages[:-1])
            ids = np.concatenate([prompt, self._encode(chat.messages[-1]["content"]), self.tokenizer.end])
            yield Sample(ids, np.arange(len(ids)) >= len(prompt))
        elif places:
            text, spans = "", list[tuple[int, int]]()
            for place in places:
                longer, start = self._with_answer(chat, place)
                if not longer.startswith(text):
                    yield self._sample(text, spans)
                    spans = []
                text = longer
                spans.append((start, len(text)))
            yield self._sample(text, spans)

    def _with_answer(self, chat: Chat, place: int) -> tuple[str, int]:
        prompt = self._render(chat.messages[:place], chat.tools, prompt=True)
        text = self._render(chat.messages[: place + 1], chat.tools, prompt=False)
        start = len(prompt) if text.startswith(prompt) else text.rfind(chat.messages[place]["content"].strip())
        if not 0 <= start < len(text):
            raise BadChat(f"the model's chat template leaves out message {place + 1}, expected it to show each answer")
        if text.rstrip().endswith(self.tokenizer.special_texts):
            return text.rstrip(), start
        end = self.tokenizer.special.get("eos_token", "")
        if end and (found := text.rfind(end, start)) >= 0:
            return text[: found + len(end)], start
        return text + end, start

    def _sample(self, text: str, spans: Sequence[tuple[int, int]]) -> Sample:
        ids = self._encode(text)

        def tokens_before(place: int) -> int:
            some = ids if place == len(text) else self._encode(text[:place])[: len(ids)]
            differing = np.flatnonzero(some != ids[: len(some)])
            return int(differing[0]) if len(differing) else len(some)

        answers = np.zeros(len(ids), bool)
        for start, stop in spans:
            answers[tokens_before(start) : tokens_before(stop)] = True
        return Sample(ids, answers)

    def _encode(self, text: str) -> np.ndarray:
        return self.tokenizer.encode([text])[0]

    def _render(self, messages: Sequence[Message], tools: Any, prompt: bool) -> str:
        assert self._template is not None
        given = {"messages": list(messages), "tools": tools, "documents": None, "add_generation_prompt": prompt}
        return self._template.render(given | self.tokenizer.special).text
