"""Continuing texts with a causal language model, token by token, with a cache of keys and values for each.

    text 0: one new token    text 1: one new token    text 2: its whole prompt
    |         a             |          b             |   c   d   e   f   |         the input of one step

A step's input is one sample without padding, and only attention tells its texts apart. So all texts share each read of
the weights, and a text can join as soon as another has ended.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.base.messages.log import logger
from mpitrain.base.scalars import native_arguments
from mpitrain.data.samples.settings import Settings, is_number
from mpitrain.errors import UsageError
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.reference import is_reference
from mpitrain.nn.container import Sequential, descendants, leaves
from mpitrain.nn.key_value_cache import KeyValueCache
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.layers.activation import SoftCap
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.embedding import LearnedPositions
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.positions import Heads, Positions, spans
from mpitrain.nn.predict import some_parameter
from mpitrain.ops.attention import Variant
from mpitrain.ops.gather import Origins
from mpitrain.ops.indices import raise_bad_index

TEXTS_AT_ONCE = 32
"""With more, a CPU computes hardly more tokens a second, and each text's cache takes memory."""

NEW_POSITIONS = 256
"""No further prompt joins a step that has so many positions."""

NOT_APPLIED = {
    **dict.fromkeys(("encoder_repetition_penalty", "guidance_scale", "num_beams", "num_return_sequences"), 1),
    **dict.fromkeys(("encoder_no_repeat_ngram_size", "no_repeat_ngram_size", "min_length", "min_new_tokens"), 0),
    **dict.fromkeys(("penalty_alpha", "token_healing"), 0),
    **dict.fromkeys(("bad_words_ids", "begin_suppress_tokens", "sequence_bias", "stop_strings", "suppress_tokens")),
    **dict.fromkeys(("constraints", "force_words_ids", "forced_bos_token_id", "forced_eos_token_id")),
    **dict.fromkeys(("dola_layers", "exponential_decay_length_penalty", "max_time", "watermarking_config")),
}
"""The settings of transformers that change its answers and not ours, each with the value that changes nothing."""

OF_DRAWS = {"do_sample": 1, "epsilon_cutoff": 0, "eta_cutoff": 0, "min_p": 0, "top_h": None, "top_p": 1, "typical_p": 1}
OF_BEAMS = {"diversity_penalty": 0, "early_stopping": False, "length_penalty": 1, "num_beam_groups": 1}


@dataclass(eq=False)
class Continuation:
    """A text that is being continued: the tokens that the model has `seen`, and those that it has `drawn`."""

    number: int
    seen: list[int]
    generator: np.random.Generator
    occurred: set[int]  # also the tokens that the model has forgotten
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
    """Draws the next tokens of texts. The arguments are those of `generate`.

    Attributes:
        longest: The number of tokens that the model sees; None if there is no limit.
    """

    def __init__(self, model: Sequential, temperature: float, top: int | None, seed: int):
        layers = [layer for _, layer in leaves(model)]
        if {layer.causal for layer in layers if isinstance(layer, Attention)} != {True}:
            raise UsageError("generate: expected a model with causal attention, such as gpt, GPT-2 or Llama")
        self.longest = next((layer.longest for layer in layers if isinstance(layer, LearnedPositions)), None)
        self._settings = Settings(Path(), {})
        if isinstance(model, Pretrained):
            self.longest = model.published.limit or self.longest
            self._settings = Settings.of(model.published.generation_file)
        self._penalty = self._settings.get(
            "repetition_penalty", 1, lambda x: is_number(x) and x > 0, "a number above 0"
        )
        self._stack = [layer for name, layer in model.layers.items() if not is_reference(name)]
        self._xp, self._temperature, self._top, self._seed = namespace(some_parameter(model)), temperature, top, seed
        self._at_once = TEXTS_AT_ONCE if has_only_built_in(model) else 1  # a custom layer may read `Call.cache`

    def warn_of_settings(self) -> None:
        """Name the settings of a pretrained model with which transformers would give other answers."""
        given, neutral = self._settings.content, dict[str, Any](NOT_APPLIED)
        if self._temperature:
            neutral |= OF_DRAWS | {"temperature": self._temperature, "top_k": self._top or 0}
        if given.get("num_beams") not in (None, 1):
            neutral |= OF_BEAMS
        if names := [name for name in sorted(neutral) if given.get(name) not in (None, [], neutral[name])]:
            logger.warning(
                "%s: not applied, so transformers may answer otherwise: %s", self._settings.path, ", ".join(names)
            )

    def tokens(self, ids: Sequence[int]) -> Iterator[int]:
        """Yield the tokens that follow one prompt, without end."""
        text = self._begin(0, ids)
        while True:
            self._step([text])
            yield text.drawn.pop()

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
        return Continuation(number, list(ids)[-(self.longest or 0) :], generator, set(map(int, ids)))

    def _step(self, texts: Sequence[Continuation]) -> None:
        """Draw one more token for each text."""
        xp, longest = self._xp, self.longest
        for text in texts:
            if longest is not None and len(text.seen) > longest:
                text.seen, text.cache = text.seen[len(text.seen) - longest + longest // 4 :], KeyValueCache()
        call = Call(False, samples=np.arange(1), forgetting=True, cache=texts[0].cache)
        if len(texts) > 1:
            call = call._replace(cache=None, positions=SeveralTexts(texts, xp))
        x = xp.asarray([[token for text in texts for token in text.seen[text.cache.length :]]], np.int64)
        head = len(self._stack) - 1 - isinstance(self._stack[-1], SoftCap)
        for number, layer in enumerate(self._stack):
            if number == head and x.shape[1] > len(texts):
                x = x[:, xp.asarray(list(accumulate(len(text.new) for text in texts))) - 1]
            x = layer.forward(x, call)[0]
        if not all(text.cache.length for text in texts):  # later ids are the model's own
            raise_bad_index()
        for text, logits in zip(texts, to_host(x[0]), strict=True):
            text.cache.length = len(text.seen)
            logits = logits if self._penalty == 1 else _penalised(logits, list(text.occurred), self._penalty)
            text.drawn.append(_draw(logits, self._temperature, self._top, text.generator))
            text.seen.append(text.drawn[-1])
            text.occurred.add(text.drawn[-1])


def has_only_built_in(model: Layer) -> bool:
    """Return whether all layers of a network are of mpitrain's own classes."""
    return all(is_built_in(layer) for _, layer in descendants(model))


@native_arguments
def generate(
    model: Sequential, ids: Sequence[int], *, temperature: float = 0.8, top: int | None = None, seed: int = 0
) -> Iterator[int]:
    """Draw the tokens that follow a prompt, for as long as the caller asks for more. `mpitrain.generate` takes texts.

    A model with learned positions sees as many tokens as it has positions, and one with LongRoPE as many as its short
    frequencies serve. When these are used up, it forgets the oldest quarter of them.

    The `repetition_penalty` of a pretrained model's generation_config.json applies. A warning names its other settings.

    Args:
        model: A gpt or a pretrained decoder with its weights, in this process, on the host or on a device.
        ids: The tokens of the prompt, at least one.
        temperature: 1 draws each token with the probability that the model gives it, less than 1 prefers likely ones,
            and 0 always takes the most likely one.
        top: Draw only from this many of the most likely tokens. Default: all.
        seed: The seed of the draws.

    Yields:
        The id of each new token.

    Raises:
        UsageError: The model is not causal, or the prompt is empty.
    """
    sampler = Sampler(model, temperature, top, seed)
    sampler.warn_of_settings()
    yield from sampler.tokens(ids)


def _penalised(logits: np.ndarray, tokens: list[int], penalty: float) -> np.ndarray:
    """Return logits by which these `tokens` are less likely: the repetition penalty of transformers."""
    logits = logits.astype(np.float32)
    own = logits[tokens]
    logits[tokens] = np.where(own < 0, own * penalty, own / penalty)
    return logits


def _draw(logits: np.ndarray, temperature: float, top: int | None, generator: np.random.Generator) -> int:
    if temperature == 0:
        return int(logits.argmax())
    logits = logits.astype(np.float64)
    if top is not None and top < len(logits):
        logits = np.where(logits >= np.partition(logits, -top)[-top], logits, -np.inf)
    chances = np.exp((logits - logits.max()) / temperature)
    return int(generator.choice(len(chances), p=chances / chances.sum()))
