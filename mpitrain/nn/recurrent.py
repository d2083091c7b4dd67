"""Long short-term memory: forward along a sequence, and backward through time.

Every step needs the one before, so time comes first inside: step t of all samples is a contiguous matrix, and "the
state before each step" is the array of all states but the last, shifted by nothing but its start. What does not depend
on the state is done for all steps at once: the inputs' products before the loop, the gradients of the weights and of
the input after it. A step is one product of the state with all gates' weights, and one tanh over the gates:
sigmoid(a) = (1 + tanh(a / 2)) / 2, so the columns of sigmoid gates are halved before it and mended after it.

Half types: products in their own way, states and gates in float32.
"""

import math
from typing import Any

from mpitrain.array import Array, namespace
from mpitrain.memory import empty
from mpitrain.nn.initialise import uniform
from mpitrain.nn.layer import Call, Halved, Parameter, take_product, take_row_sum
from mpitrain.ops.cast import widened
from mpitrain.ops.matmul import as_rows, matmul

GATES = 4


class LSTM(Halved):
    """(batch, length, inputs) to (batch, length, hidden), or with `last` to (batch, hidden), the state at the end.

    Hochreiter & Schmidhuber 1997; the forget gate of Gers et al. 2000; PyTorch's formulas:

        i, f, o = sigmoid(W x + U h + b)    g = tanh(W x + U h + b)    c' = f c + i g    h' = o tanh(c')

    State and cell start from zeros. Four matrices, in the order i, f, o, g, lie side by side in `input_weight` (inputs,
    4 hidden) and `state_weight` (hidden, 4 hidden); `bias` is (4 hidden,). All start uniform up to 1 / sqrt(hidden)
    either way, as PyTorch's do. The context is x and, for each step, the state, the gates and the cell.
    """

    def __init__(self, inputs: int, hidden: int, last: bool = False):
        self.inputs, self.hidden, self.last = inputs, hidden, last

    def parameters(self) -> tuple[Parameter, ...]:
        start, columns = uniform(1 / math.sqrt(self.hidden)), GATES * self.hidden
        return (
            Parameter("input_weight", (self.inputs, columns), start),
            Parameter("state_weight", (self.hidden, columns), start),
            Parameter("bias", (columns,), start),
        )

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 2 * GATES * self.hidden * (self.inputs + self.hidden) * math.prod(x_shape[:2])

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        batch, length, _ = x.shape
        xp, steps, hidden = namespace(x), time_first(x), self.hidden
        gates = empty((length, batch, GATES * hidden), x.dtype, xp)
        matmul(as_rows(steps), self.values["input_weight"], out=as_rows(gates))
        gates = widened(gates)
        gates += self.values["bias"]
        states, cells = empty((2, length + 1, batch, hidden), gates.dtype, xp)
        states[0] = cells[0] = 0
        weight, product = widened(self.values["state_weight"]), empty(gates.shape[1:], gates.dtype, xp)
        for t, now in enumerate(gates):
            now += matmul(states[t], weight, out=product)
            sigmoids = now[:, : 3 * hidden]
            sigmoids *= 0.5
            xp.tanh(now, out=now)
            sigmoids *= 0.5
            sigmoids += 0.5
            i, f, o, g = _columns(now, hidden)
            state, cell = states[t + 1], cells[t + 1]
            xp.multiply(f, cells[t], out=cell)
            cell += i * g
            xp.tanh(cell, out=state)
            state *= o
        y = states[-1] if self.last else states[1:].swapaxes(0, 1)
        return xp.ascontiguousarray(y.astype(x.dtype, copy=False)), (x, states, gates, cells)

    def shared(self, context: Any, dy: Array) -> Any:
        """The gradients of the gates before their nonlinearity, (length, batch, 4 hidden)."""
        x, states, gates, cells = context
        xp, hidden = namespace(gates), self.hidden
        slopes = None if self.last else widened(time_first(dy))
        gradients = empty(gates.shape, gates.dtype, xp)
        of_state, of_cell = (xp.zeros(states.shape[1:], states.dtype) for _ in range(2))
        weight = widened(self.values["state_weight"]).T
        for t in reversed(range(len(gates))):
            if slopes is not None:
                of_state += slopes[t]
            elif t == len(gates) - 1:
                of_state += dy
            i, f, o, g = _columns(gates[t], hidden)
            di, df, do, dg = _columns(gradients[t], hidden)
            bent = xp.tanh(cells[t + 1])
            xp.multiply(of_state, bent, out=do)
            of_cell += of_state * o * (1 - bent * bent)
            xp.multiply(of_cell, g, out=di)
            xp.multiply(of_cell, cells[t], out=df)
            xp.multiply(of_cell, i, out=dg)
            of_cell *= f
            sigmoids = gates[t, :, : 3 * hidden]
            gradients[t, :, : 3 * hidden] *= sigmoids * (1 - sigmoids)
            dg *= 1 - g * g
            matmul(gradients[t], weight, out=of_state)
        return gradients.astype(x.dtype, copy=False), x, states

    def slope_of_input(self, context: Any, dy: Array, shared: Any) -> Array:
        gradients, *_ = shared
        dx = empty((*gradients.shape[:2], self.inputs), gradients.dtype, namespace(gradients))
        matmul(as_rows(gradients), self.values["input_weight"].T, out=as_rows(dx))
        return time_first(dx)

    def take(self, shared: Any, accumulate: bool) -> None:
        gradients, x, states = shared
        slopes, before = as_rows(gradients), as_rows(states[:-1]).astype(x.dtype, copy=False)
        for name, a in (("input_weight", as_rows(time_first(x))), ("state_weight", before)):
            take_product(self.gradients[name], a.T, slopes, self.adds(name, accumulate))
        take_row_sum(self.gradients["bias"], slopes, self.adds("bias", accumulate))


def _columns(gates: Array, hidden: int) -> list[Array]:
    """Each gate's."""
    return [gates[:, start : start + hidden] for start in range(0, gates.shape[1], hidden)]


def time_first(array: Array) -> Array:
    """(batch, length, width) as (length, batch, width) or back, contiguous."""
    return namespace(array).ascontiguousarray(array.swapaxes(0, 1))
