"""Grow a pretrained model's token tables if its tokenizer has more tokens and these are needed."""

from itertools import chain
from typing import Any

import numpy as np

from mpitrain.data import Stream, share
from mpitrain.data.samples.batch import as_batch
from mpitrain.data.samples.schema import schema_in
from mpitrain.engines.agreement import agreed
from mpitrain.nn.container import joined
from mpitrain.nn.layer import Layer
from mpitrain.ops.tape.traced import flattened
from mpitrain.training.batches import name_of
from mpitrain.training.weights.start import Start, stored_weights
from mpitrain.world import World

AT_ONCE = 256
"""The number of samples read per batch in the search for the highest token id."""


def with_grown_tables(world: World, start: Start, samples: Any, model: Layer, path: str, part: Any) -> Start:
    """Grow the token tables of the pretrained `part` at `path` if needed; return the updated start. Collective."""
    tokens = _tokens_around(model, path, part.published) or _tokens_needed(world, part.published, samples)
    return _grow(start, path, part, tokens) if tokens else start


def _tokens_around(model: Layer, path: str, published: Any) -> int:
    """Return the size of a larger tokenizer if the layers around the part at a `path` are built for it; else 0."""
    sides = {side for one in model.parameters() if not one.name.startswith(f"{path}.") for side in one.shape}
    return published.tokens if path and published.vocabulary < published.tokens in sides else 0


def _grow(start: Start, path: str, part: Any, tokens: int) -> Start:
    """Grow the token tables of the pretrained `part` at `path` to `tokens` rows, and return the updated start."""
    before, weights = part.shapes(), {**start.weights}
    part._replace_tables(part.published.grown(tokens))
    published = stored_weights(part)
    for name, shape in part.shapes().items():
        if name not in before and name in published:  # it was tied to a table that learns now
            weights[joined(path, name)] = published[name]
        elif shape != before.get(name) and joined(path, name) in weights:
            weights[joined(path, name)] = part._grown_table(weights[joined(path, name)], tokens)
    return start._replace(weights=weights, notes=[*start.notes, *part._growth()])


def _tokens_needed(world: World, published: Any, samples: Any) -> int:
    """Return the size to which a table of tokens must grow for these samples; 0 if it is large enough. Collective."""
    if (schema := schema_in(samples)) is not None:
        return schema.vocabulary if 0 < published.vocabulary < schema.vocabulary else 0
    if published.tokens <= published.vocabulary:
        return 0
    if isinstance(samples, Stream):  # nobody can know its ids
        return published.tokens
    place = world.rank, world.size
    highest = agreed(
        world, lambda: _highest_id(samples, share(samples.count, *place), share(samples.test_count, *place))
    )
    return published.tokens if world.allreduce(np.array([highest]), "max")[0] >= published.vocabulary else 0


def _highest_id(samples: Any, trained: range, held_out: range) -> int:
    """Return the highest integer in the samples with the indices `trained` and `held_out`."""
    batches = chain(
        (samples.batch(np.array(trained[at : at + AT_ONCE])) for at in range(0, len(trained), AT_ONCE)),
        (samples.test_batch(slice(at, min(at + AT_ONCE, held_out.stop))) for at in held_out[::AT_ONCE]),
    )
    arrays = (array for batch in batches for array in flattened(as_batch(batch, name_of(samples))[:2])[0])
    return max((int(array.max(initial=0)) for array in arrays if array.dtype.kind in "iu"), default=0)
