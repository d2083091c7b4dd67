"""The first layers of encoders: they turn the tokens of a text, or the patches of an image, into vectors."""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.models.published.settings import Settings
from mpitrain.nn.container import Sequential
from mpitrain.nn.layers.convolution import Conv2d
from mpitrain.nn.layers.embedding import Embedding
from mpitrain.nn.modules.module import Module, Weight

CUBIC = -0.75
"""The slope of the bicubic kernel at a distance of 1, as in PyTorch (Keys 1981 has -0.5)."""


def table_of_words(config: Settings, width: int, start: Callable[..., Array], count: int, padding: int) -> Embedding:
    """Return the table of tokens. `count` and `padding` are the family's defaults for its rows and its padding."""
    config.flag("tie_word_embeddings", True)
    count = config.size("vocab_size", count)
    return Embedding(count, width, start, config.token("pad_token_id", padding, count))


class Words(Module):
    """The embeddings of tokens, for a model without token types. It takes ids, or `(ids, types)`."""

    static = positionwise = True

    def __init__(self, words: Embedding):
        self.words = words

    def __call__(self, ids: Array, types: Array | None = None) -> Array:  # type: ignore[override]
        return self.words(ids)


class WordsAndTypes(Module):
    """The sum of the embeddings of tokens and of their types, which say to which text of a pair a token belongs.

    It takes `(ids, types)`, or ids alone: then all have type 0.
    """

    static = True

    def __init__(self, words: Embedding, types: Embedding):
        self.words, self.types = words, types

    def __call__(self, ids: Array, types: Array | None = None) -> Array:  # type: ignore[override]
        return self.words(ids) + self.types(np.zeros_like(ids) if types is None else types)


class CountedWords(WordsAndTypes):
    """The same, with RoBERTa's positions: these count on from the id of the padding, and skip that token."""

    def __init__(self, words: Embedding, types: Embedding, positions: Embedding):
        super().__init__(words, types)
        self.positions = positions
        assert positions.padding is not None
        self.padding, self.longest = positions.padding, positions.count - positions.padding - 1

    def __call__(self, ids: Array, types: Array | None = None) -> Array:  # type: ignore[override]
        if ids.shape[1] > self.longest:
            raise ValueError(f"a sequence of {ids.shape[1]}: expected at most {self.longest}, the number of positions")
        counted = (ids != self.padding).astype(ids.dtype)
        return super().__call__(ids, types) + self.positions(counted.cumsum(axis=1) * counted + self.padding)


class Patches(Module):
    """A class token and the patches of an image, with their positions: from (batch, height, width, 3) to a sequence.

    The positions were learnt for a `grid` of patches. For images of another size they are interpolated.
    """

    def __init__(self, width: int, patch: tuple[int, int], grid: tuple[int, int], start: Callable[..., Array]):
        self.project = Conv2d(3, width, patch, patch, initialise=start)
        self.token = Weight((1, 1, width), start)
        self.positions = Weight((1, 1 + grid[0] * grid[1], width), start)
        self.patch, self.grid = patch, grid

    def __call__(self, images: Array) -> Array:  # type: ignore[override]
        patches = self.project(images)
        count, down, across, width = patches.shape
        token = np.broadcast_to(self.token, (count, 1, width))
        sequence = np.concatenate([token, patches.reshape(count, down * across, width)], axis=1)
        return sequence + _interpolated(self.positions, self.grid, (down, across))


def resized_positions(model: Sequential, weights: Mapping[str, Any], size: tuple[int, ...]) -> dict[str, np.ndarray]:
    """Return by name the positions that the `Patches` of a model with these `weights` give images of this `size`."""
    found = {}
    for path, layer in model.layers.items():
        if isinstance(layer, Patches):
            name, wanted = f"{path}.positions", (size[0] // layer.patch[0], size[1] // layer.patch[1])
            found[name] = _interpolated(np.asarray(weights[name], np.float32), layer.grid, wanted)
    return found


def _interpolated(positions: Array, grid: tuple[int, int], wanted: tuple[int, int]) -> Array:
    """Return `positions` (1, 1 + patches, width) of a class token and a `grid` of patches, for the `wanted` grid."""
    if grid == wanted:
        return positions
    width = positions.shape[-1]
    rows = _bicubic(grid[0], wanted[0]) @ positions[0, 1:].reshape(grid[0], grid[1] * width)
    patches = _bicubic(grid[1], wanted[1]) @ rows.reshape(wanted[0], grid[1], width)
    return np.concatenate([positions[:, :1], patches.reshape(1, -1, width)], axis=1)


def _bicubic(old: int, new: int) -> np.ndarray:
    """Return the (new, old) matrix that interpolates between the middles of cells. Those at the edge repeat."""
    places = (np.arange(new)[:, None] + 0.5) * old / new - 0.5
    neighbours = np.floor(places).astype(np.int64) + np.arange(-1, 3)
    far = np.abs(places - neighbours)
    weights = np.where(far <= 1, ((CUBIC + 2) * far - CUBIC - 3) * far**2 + 1, CUBIC * (far - 1) * (far - 2) ** 2)
    matrix = np.zeros((new, old))
    np.add.at(matrix, (np.arange(new)[:, None], neighbours.clip(0, old - 1)), weights)
    return matrix
