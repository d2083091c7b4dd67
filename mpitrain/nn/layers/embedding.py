"""A vector for each of a number of things: bytes, words, people, films."""

from collections.abc import Callable
from typing import Any, Self

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.nn.declaration import Declaration, Scope, TorchName
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Call, Layer, Parameter
from mpitrain.nn.marks import Marked
from mpitrain.nn.notes import as_stored, notes_on
from mpitrain.nn.padding import checked_mask, has_holes, known_on_host
from mpitrain.nn.positions import spans
from mpitrain.ops.bias_activation import bias_activation
from mpitrain.ops.cast import converted
from mpitrain.ops.embedding import gather, scatter_add
from mpitrain.ops.matmul import row_sum
from mpitrain.ops.tape.rules.indexing import getitem

# Learned positions: each place of a sequence has a vector of its own, which is added to what stands there.


class LearnedPositions(Marked):
    """Learned position embeddings: add row t of `weight` (longest, width) to position t of each sequence.

    Input and result are (batch, length, width). Padding before a real position is not counted. Rotary positions are an
    option of `Attention`.

    Args:
        longest: The largest length of a sequence. A longer one raises ValueError.
        width: Features at each position.
        initialise: Draws the initial `weight`. If omitted, it is normal with standard deviation 0.02.
    """

    def __init__(self, longest: int, width: int, initialise: Callable[..., Array] | None = None):
        self.longest, self.width = longest, width
        self.initialise = normal(0.02) if initialise is None else initialise

    def _counting_padding(self) -> Self:
        """Number all positions from now on, real or not, as transformers does for pretrained models. Return itself."""
        self._hears_padding = True
        return self

    def parameters(self) -> tuple[Parameter, ...]:
        return (Parameter("weight", (self.longest, self.width), self.initialise),)

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        start = 0 if call.cache is None else call.cache.length
        pieces = [range(start, start + x.shape[1])] if call.positions is None else call.positions.pieces
        length = pieces[0].stop if call.positions is None else call.positions.length
        if length > self.longest:
            raise ValueError(f"a sequence of {length}: expected at most {self.longest}, the number of positions")
        if (numbers := self._numbers(x, call)) is not None:
            return x + gather(self.values["weight"], numbers), numbers
        y, rows = empty(x.shape, x.dtype, namespace(x)), [self.values["weight"][one.start : one.stop] for one in pieces]
        table = rows[0] if len(rows) == 1 else namespace(x).concatenate(rows)
        # The table is the bias of a sequence seen as one row.
        row = (len(x), table.size)
        bias_activation(x.reshape(row), table.reshape(row[1]), "identity", out=y.reshape(row))
        return y, pieces

    def _numbers(self, x: Array, call: Call) -> Array | None:
        """Return the number of each position among the real ones; None if no padding is known to stand before any."""
        if call.mask is None or call.cache is not None or not self._needs_mask:
            return None
        mask = call.mask if call.positions is not None else checked_mask(self, x, call.mask)
        if mask is None or ((known := known_on_host(mask)) is not None and not has_holes(known)):
            return None
        xp = namespace(x)
        numbers = xp.maximum(xp.cumsum(xp.asarray(mask), axis=1) - 1, 0)
        return numbers if call.positions is None else call.positions.take(numbers)

    def backward_input(self, context: Any, dy: Array) -> Array:
        return dy

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        gradient, adds, done = self.gradients["weight"], self.adds("weight", accumulate), 0
        if not isinstance(context, list | tuple):
            scatter_add(gradient, context, dy, adds)
            return
        for piece, span in spans(context):
            rows = namespace(dy).ascontiguousarray(dy[:, span]).reshape(len(dy), len(piece) * self.width)
            row_sum(rows, gradient[piece.start : piece.stop].reshape(-1), adds)
            if not adds and done < piece.start:
                gradient[done : piece.start] = 0
            done = piece.stop
        if not adds:
            gradient[done:] = 0

    def _declare(self) -> Declaration:
        return Declaration(
            self._define,
            is_differentiable=True,
            mixes="nothing",
            counts_positions=True,
            torch_names={"weight": TorchName("weight")},
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        is_whole = scope.call.positions is None and scope.call.cache is None and x.shape[1] <= self.longest
        if is_whole and (numbers := self._numbers(x, scope.call)) is not None:
            return x + self.values["weight"][numbers]
        return x + self.values["weight"][: x.shape[1]] if is_whole else None


class Embedding(Layer):
    """A lookup table: each integer id gives its row of `weight` (count, width).

    It takes ids of any shape, such as (batch, length), to (batch, length, width), and keeps them for the backward. Ids
    have no gradient: the backward returns None, so this layer comes first in a model.

    Args:
        count: The number of rows. An id outside 0 to count - 1 raises ValueError: on the host at once, and on a device
            at the end of the pass, before the update.
        width: The length of each row.
        initialise: Draws the initial `weight`. If omitted, it is normal with standard deviation 0.02.
        padding: An id whose lookups give its row no gradient, as PyTorch's `padding_idx`.
    """

    padding: int | None = None

    def __init__(
        self, count: int, width: int, initialise: Callable[..., Array] | None = None, padding: int | None = None
    ):
        self.count, self.width = count, width
        if padding is not None:  # stored runs know a layer by its attributes
            self.padding = padding
        self.initialise = normal(0.02) if initialise is None else initialise

    def parameters(self) -> tuple[Parameter, ...]:
        return (Parameter("weight", (self.count, self.width), self.initialise),)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 0

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.dtype.kind not in "iu":
            raise ValueError(f"an embedding takes integers, found {x.dtype}")
        rows = gather(as_stored(self, "weight"), x, f"embedding {self.path}".rstrip())
        return rows if (dtype := notes_on(self).dtype) is None else converted(rows, dtype), x

    def backward_input(self, context: Any, dy: Array) -> Array:
        """Return None: ids have no gradient."""
        return None

    def backward_weights(self, context: Any, dy: Array, accumulate: bool = False) -> None:
        if self.padding is not None:
            dy = dy * (context != self.padding)[..., None]
        scatter_add(self.gradients["weight"], context, dy, self.adds("weight", accumulate))

    def _declare(self) -> Declaration:
        return Declaration(
            self._define,
            mixes="nothing",
            cut="tokens" if type(self) is Embedding else "",  # a method that a subclass adds may read all rows
            role="table",
            torch_names={"weight": TorchName("weight")},
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        return getitem(self.values["weight"], x)
