"""Continuing texts with a causal language model, token by token, with a cache of keys and values for each.

    text 0: one new token    text 1: one new token    text 2: its whole prompt
    |         a             |          b             |   c   d   e   f   |         the input of one step

A step's input is one sample without padding, and only attention tells its texts apart. So all texts share each read of
the weights, and a text can join as soon as another has ended.

That needs layers of which only attention looks at other positions. Any other model gets one whole text in each step.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.scalars import native_arguments
from mpitrain.data.samples.settings import Settings
from mpitrain.errors import UsageError
from mpitrain.models.generation_settings import TokenChoice
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.reference import is_reference
from mpitrain.nn.container import Sequential, has_custom_code, leaves
from mpitrain.nn.key_value_cache import KeyValueCache
from mpitrain.nn.layer import Call
from mpitrain.nn.layers.activation import SoftCap
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.embedding import LearnedPositions
from mpitrain.nn.packing import is_divisible
from mpitrain.nn.positions import Heads, Positions, spans
from mpitrain.nn.predict import some_parameter
from mpitrain.ops.attention import Variant
from mpitrain.ops.gather import Origins
from mpitrain.ops.indices import raise_bad_index

TEXTS_AT_ONCE = 32
"""With more, a CPU computes hardly more tokens a second, and each text's cache takes memory."""

NEW_POSITIONS = 256
"""No further prompt joins a step that has so many positions."""


@dataclass(eq=False)
class Continuation:
    """A text that is being continued: the tokens that the model has `seen`, and those that it has `drawn`."""

    number: int
    seen: list[int]
    generator: np.random.Generator
    whole: list[int]  # also the tokens that the model has forgotten
    drawn: list[int] = field(default_factory=list)
    cache: KeyValueCache = field(default_factory=KeyValueCache)

    @property
    def new(self) -> range:
        """The positions that the cache does not have yet."""
        return range(self.cache.length, len(self.seen))


class SeveralTexts(Positions):
    """The new positions of some texts, back to back. Each attends to its own cache."""

    def __init__(self, texts: Sequence[Continuation], xp: Any):
        super().__init__(max(len(text.seen) for text in texts), [text.new for text in texts])
        self.origins = Origins(xp.asarray(np.concatenate(self.pieces, dtype=np.int32)), self.length)
        self._caches = [(text.cache, span) for text, (_, span) in zip(texts, spans(self.pieces), strict=True)]

    def attend(self, layer: Any, heads: Heads, mask: Array | None, variant: Variant) -> tuple[Array, Array]:
        q, k, v = heads
        mixed = [layer._attend_cached(own, (q[:, at], k[:, at], v[:, at]), None, variant) for own, at in self._caches]
        return namespace(q).concatenate(mixed, axis=1), None


class Sampler:
    """Draws the next tokens of texts. The arguments are those of `generate`; `ends` end an answer.

    Attributes:
        longest: The number of tokens that the model sees; None if there is no limit.
        uses_cache: Whether a step computes only the new positions. Custom code may look at all, or count them.
    """

    def __init__(
        self,
        model: Sequential,
        temperature: float | None,
        top: int | None,
        seed: int,
        ends: Collection[int] = (),
        top_p: float | None = None,
    ):
        layers = [layer for _, layer in leaves(model)]
        if {layer.causal for layer in layers if isinstance(layer, Attention)} != {True}:
            raise UsageError("generate: expected a model with causal attention, such as gpt, GPT-2 or Llama")
        self.longest = next((layer.longest for layer in layers if isinstance(layer, LearnedPositions)), None)
        settings = Settings(Path(), {})
        if isinstance(model, Pretrained):
            self.longest = model.published.limit or self.longest
            settings, ends = Settings.of(model.published.generation_file), ends or model.published.end_tokens
        self._choice = TokenChoice(settings, temperature, top, ends, top_p)
        self._stack = [layer for name, layer in model.layers.items() if not is_reference(name)]
        self._xp, self._seed = namespace(some_parameter(model)), seed
        self.uses_cache = not has_custom_code(model) and all(map(is_divisible, layers))
        self._at_once = TEXTS_AT_ONCE if self.uses_cache else 1

    def tokens(self, ids: Sequence[int]) -> Iterator[int]:
        """Yield the tokens that follow one prompt, without end."""
        text = self._begin(0, ids)
        while True:
            self._step([text])
            yield text.drawn[-1]

    def answers(
        self, prompts: Iterable[tuple[int, Sequence[int]]], most: int, ends: Collection[int]
    ) -> Iterator[dict[int, list[int]]]:
        """Continue numbered `prompts` in batches. After each step, yield the answers that have ended, by number.

        An answer ends after `most` tokens, or before one of the `ends`.
        """
        waiting, texts = (self._begin(*prompt) for prompt in prompts), list[Continuation]()
        while True:
            while len(texts) < self._at_once and sum(len(text.new) for text in texts) < NEW_POSITIONS:
                if (text := next(waiting, None)) is None:
                    break
                texts.append(text)
            if not texts:
                return
            self._step(texts)
            ended = [text for text in texts if text.drawn[-1] in ends or len(text.drawn) == most]
            texts = [text for text in texts if text not in ended]
            yield {text.number: [token for token in text.drawn if token not in ends] for text in ended}

    def _begin(self, number: int, ids: Sequence[int]) -> Continuation:
        """Return a new text. Its random numbers depend on its `number`, and not on its batch or its rank."""
        if not len(ids):
            raise UsageError("generate: the prompt has no tokens, expected one or more")
        generator = np.random.default_rng([self._seed, number] if number else self._seed)
        return Continuation(number, list(ids)[-(self.longest or 0) :], generator, list(map(int, ids)))

    def _step(self, texts: Sequence[Continuation]) -> None:
        """Draw one more token for each text."""
        longest = self.longest
        for text in texts:
            if longest is not None and len(text.seen) > longest:
                text.seen, text.cache = text.seen[len(text.seen) - longest + longest // 4 :], KeyValueCache()
        found = self._logits_by_cache(texts) if self.uses_cache else self._logits_of_whole(texts[0])
        if not all(text.cache.length for text in texts):  # later ids are the model's own
            raise_bad_index()
        for text, logits in zip(texts, to_host(found), strict=True):
            text.cache.length = len(text.seen)
            token = self._choice.next_token(logits, text.whole, len(text.drawn), text.generator)
            for tokens in (text.drawn, text.seen, text.whole):
                tokens.append(token)

    def _logits_by_cache(self, texts: Sequence[Continuation]) -> Array:
        """Return the logits of each text's next token, from the positions that its cache does not have yet."""
        xp = self._xp
        call = Call(False, samples=np.arange(1), forgetting=True, cache=texts[0].cache)
        if len(texts) > 1:
            call = call._replace(cache=None, positions=SeveralTexts(texts, xp))
        x = xp.asarray([[token for text in texts for token in text.seen[text.cache.length :]]], np.int64)
        head = len(self._stack) - 1 - isinstance(self._stack[-1], SoftCap)
        for number, layer in enumerate(self._stack):
            if number == head and x.shape[1] > len(texts):
                x = x[:, xp.asarray(list(accumulate(len(text.new) for text in texts))) - 1]
            x = layer.forward(x, call)[0]
        return x[0]

    def _logits_of_whole(self, text: Continuation) -> Array:
        """Return the logits of a text's next token as one row, from all tokens that the model sees."""
        x = self._xp.asarray([text.seen], np.int64)
        for layer in self._stack:
            x = layer.forward(x, Call(False, samples=np.arange(1), forgetting=True))[0]
        return x[:, -1]


@native_arguments
def generate(
    model: Sequential,
    ids: Sequence[int],
    *,
    temperature: float | None = None,
    top: int | None = None,
    top_p: float | None = None,
    seed: int = 0,
) -> Iterator[int]:
    """Draw the tokens that follow a prompt, for as long as the caller asks for more. `mpitrain.generate` takes texts.

    A model with learned positions sees as many tokens as it has positions, and one with LongRoPE as many as its short
    frequencies serve. When these are used up, it forgets the oldest quarter of them.

    The settings in a pretrained model's generation_config.json apply, or are refused; see docs/guides/inference.md.

    Args:
        model: A gpt or a pretrained decoder with its weights, in this process, on the host or on a device.
        ids: The tokens of the prompt, at least one.
        temperature: 1 draws each token with the probability that the model gives it, less than 1 prefers likely ones,
            and 0 always takes the most likely one. Default: the model's, or else 0.8.
        top: Draw only from this many of the most likely tokens. Default: the model's `top_k`, or else all.
        top_p: Draw only from the most likely tokens that together have this probability. Default: the model's, or 1.
        seed: The seed of the draws.

    Yields:
        The id of each new token.

    Raises:
        UsageError: The model is not causal, one of its settings is not implemented, or the prompt is empty.
    """
    yield from Sampler(model, temperature, top, seed, top_p=top_p).tokens(ids)
