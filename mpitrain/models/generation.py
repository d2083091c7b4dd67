"""Continuing a sequence with a causal language model, token by token, with a cache of keys and values."""

from collections.abc import Iterator, Sequence

import numpy as np

from mpitrain.array import namespace, to_host
from mpitrain.errors import UsageError
from mpitrain.models.published.model import Pretrained
from mpitrain.models.published.reference import is_reference
from mpitrain.nn.container import Sequential, leaves
from mpitrain.nn.key_value_cache import KeyValueCache
from mpitrain.nn.layer import Call
from mpitrain.nn.layers.activation import SoftCap
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.embedding import LearnedPositions
from mpitrain.nn.predict import some_parameter
from mpitrain.ops.indices import raise_bad_index


def generate(
    model: Sequential, ids: Sequence[int], *, temperature: float = 0.8, top: int | None = None, seed: int = 0
) -> Iterator[int]:
    """Draw the tokens that follow a prompt, for as long as the caller asks for more.

    A model with learned positions sees as many tokens as it has positions, and one with LongRoPE as many as its short
    frequencies serve. When these are used up, it forgets the oldest quarter of them.

    Args:
        model: A gpt or a published decoder with its weights, in this process, on the host or on a device.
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
    layers = [layer for _, layer in leaves(model)]
    if {layer.causal for layer in layers if isinstance(layer, Attention)} != {True}:
        raise UsageError("generate: expected a model with causal attention, such as gpt, GPT-2 or Llama")
    if not len(ids):
        raise UsageError("generate: the prompt has no tokens, expected one or more")
    longest = next((layer.longest for layer in layers if isinstance(layer, LearnedPositions)), None)
    if isinstance(model, Pretrained):
        longest = model.published.limit or longest
    generator, cache = np.random.default_rng(seed), KeyValueCache()
    seen = list(ids)[-longest:] if longest else list(ids)
    stack = [layer for name, layer in model.layers.items() if not is_reference(name)]
    head = len(stack) - 1 - isinstance(stack[-1], SoftCap)
    xp = namespace(some_parameter(model))
    while True:
        if longest is not None and len(seen) > longest:
            seen, cache = seen[len(seen) - longest + longest // 4 :], KeyValueCache()
        x = xp.asarray([seen[cache.length :]], np.int64)
        call = Call(False, samples=np.arange(1), forgetting=True, cache=cache)
        for number, layer in enumerate(stack):
            x = layer.forward(x[:, -1:] if number == head else x, call)[0]
        if not cache.length:  # later ids are the model's own
            raise_bad_index()
        cache.length = len(seen)
        seen.append(_draw(to_host(x[0, 0]).astype(np.float64), temperature, top, generator))
        yield seen[-1]


def _draw(logits: np.ndarray, temperature: float, top: int | None, generator: np.random.Generator) -> int:
    if temperature == 0:
        return int(logits.argmax())
    if top is not None and top < len(logits):
        logits = np.where(logits >= np.partition(logits, -top)[-top], logits, -np.inf)
    chances = np.exp((logits - logits.max()) / temperature)
    return int(generator.choice(len(chances), p=chances / chances.sum()))
