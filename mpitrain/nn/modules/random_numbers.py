"""Random numbers for a module's code that do not depend on the ranks, the microbatches or a recomputation.

As for dropout (ops/dropout.py), each number is a function of what it is for: the run's seed, the module's path, the
number of the draw in this forward, the step, the sample, and its position in the sample.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.process.capturing import CAPTURE, one_call
from mpitrain.nn.layer import RECORDING, Call
from mpitrain.nn.modules.graph_rows import NO_KIND, GraphRows
from mpitrain.ops.cast import wide_type
from mpitrain.ops.dropout import philox_key, random_words
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.rules.shapes import as_shape
from mpitrain.ops.tape.traced import constant


class RandomNumbers:
    """What `Module.random` is. The first axis of each shape counts the batch's samples, or its nodes or edges.

    A sample gets the same numbers on any rank. Each draw gives new ones, and so does each training step. An evaluation
    and `predict` repeat theirs; a module that is called by itself goes on to new ones.
    """

    def __init__(
        self,
        call: Call,
        next_name: Callable[[], str],
        like: Array | None,
        graph: GraphRows | None = None,
        field: Any = None,
    ):
        self._call, self._next_name, self._graph = call, next_name, graph
        self._field = field  # an input that space ranks share: numbers of its length are split as it is
        self._like = np.empty(0, np.float32) if like is None else like

    def uniform(self, shape: Any) -> Array:
        """Draw numbers between 0 and 1, in the network's type.

        Args:
            shape: (batch, ...).
        """
        return self._drawn(shape, self._fractions)

    def normal(self, shape: Any) -> Array:
        """Draw normal numbers with mean 0 and variance 1, in the network's type.

        Args:
            shape: (batch, ...).
        """

        def box_muller(words: np.ndarray) -> np.ndarray:
            fractions = self._fractions(words)
            radius, angle = np.sqrt(-2 * np.log(fractions[:2])), 2 * math.pi * fractions[2:]
            return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])

        return self._drawn(shape, box_muller)

    def integers(self, high: int, shape: Any) -> Array:
        """Draw integers from 0 to `high` - 1.

        Args:
            high: Their number, at most 2^32.
            shape: (batch, ...).
        """
        if not 0 < high <= 1 << 32:
            raise refusal(f"random.integers({high}, ...): expected from 1 to 2^32 different integers")
        return self._drawn(shape, lambda words: (words * np.uint64(high) >> np.uint64(32)).astype(np.int64))

    def shared(self) -> np.random.Generator:
        """Return a generator that gives the same numbers for all samples of a step, such as which layer to skip."""
        if CAPTURE.get() is not None:
            raise refusal("graphs: a replay cannot follow random.shared(), expected random.uniform; or omit graphs")
        return np.random.default_rng([*philox_key(self._call.seed, self._next_name()), self._call.step])

    def _fractions(self, words: np.ndarray) -> np.ndarray:
        """Return words of 32 bits as numbers that lie strictly between 0 and 1."""
        dtype = wide_type(self._like.dtype)
        bits = min(32, np.finfo(dtype).nmant)
        return ((words >> np.uint64(32 - bits)).astype(dtype) + 0.5) * 2.0**-bits

    def _samples(self, shape: tuple[int, ...], name: str) -> np.ndarray:
        """Return the number from which each row of the draw `name` counts. Raise `UsageError` for other rows."""
        rows, samples = shape[0] if shape else 0, self._call.samples
        if self._graph is not None:
            samples, expected = self._graph.numbers(name, rows), NO_KIND
        else:
            samples = np.arange(rows) if samples is None else samples
            expected = f"the batch's {len(samples)} samples on the first axis"
        if samples is None or shape[:1] != (len(samples),):
            raise refusal(
                f"random numbers of shape {shape}: expected {expected}; for numbers that all samples share, use "
                f"self.random.shared()"
            )
        return samples

    def _drawn(self, shape: Any, convert: Callable[[np.ndarray], np.ndarray]) -> Array:
        """Return an array of this shape. `convert` makes numbers of words, both (4, n)."""
        shape, call, name = as_shape(shape), self._call, self._next_name()
        samples = self._samples(shape, name)
        is_part = call.positions is not None and shape[1:2] == (sum(map(len, call.positions.pieces)),)
        whole = (len(samples), call.positions.length, *shape[2:]) if call.positions and is_part else shape
        field, start = self._field, 0
        if is_split := field is not None and len(shape) > 2 and (field.axis, field.length) == (1, shape[1]):
            own = field.slabs.own(field.length)
            whole, start = (shape[0], len(own), *shape[2:]), own.start * math.prod(shape[2:])
        each, (first, lead) = math.prod(whole[1:]), divmod(start, 4)
        blocks = -(-(lead + each) // 4)
        words = one_call(_words_of_step, call, samples, blocks, philox_key(call.seed, name), first)
        numbers = convert(words.reshape(4, -1))
        numbers = numbers.T.reshape(len(samples), 4 * blocks)[:, lead : lead + each].reshape(whole)
        numbers = call.positions.take(numbers) if call.positions and is_part else numbers
        dtype = self._like.dtype if numbers.dtype.kind == "f" else numbers.dtype
        numbers = one_call(namespace(self._like).asarray, one_call(np.ascontiguousarray, numbers, dtype))
        drawn = numbers if RECORDING.get() is None else constant(numbers)
        return field.like(drawn) if is_split else drawn


def _words_of_step(call: Call, samples: np.ndarray, blocks: int, key: tuple[int, int], first: int) -> np.ndarray:
    """Return `random_words` for the step of a call. Each replay reads the step there, where a line search sees it."""
    return random_words(samples, blocks, key, call.step, first)
