"""Products, convolutions and attention as functions of `draw`, which gives their random arrays; see kernel_paths.py."""

import numpy as np
from hypothesis import strategies as st
from kernel_paths import laid_out

from mpitrain.ops.attention import PLAIN, attention, attention_backward
from mpitrain.ops.convolution import MODES
from mpitrain.ops.correlation import add_weight_gradient, correlate, input_gradient
from mpitrain.ops.matmul import matmul


def product(rows, depth, columns, layouts=("plain",) * 3, accumulate=False, stack=()):
    def compute(draw):
        arrays = draw(*stack, rows, depth), draw(*stack, depth, columns), draw(*stack, rows, columns)
        return [matmul(*map(laid_out, arrays, layouts), accumulate)]

    return compute


def mostly_zeros(numbers):
    """Return the numbers with four fifths of them, and all of one row, set to zero."""
    kept = np.random.default_rng(0).random(numbers.shape) < 0.2
    kept[1] = False
    return numbers * kept


def convolution(images, outputs, window, groups=1, layout="plain", accumulate=False):
    def compute(draw):
        x, weight = laid_out(draw(*images), layout), draw(*window.kernel, images[3] // groups, outputs)
        y = correlate(x, weight, window, groups, draw(outputs))
        dy, gradient = laid_out(draw(*y.shape), layout), draw(*weight.shape)
        add_weight_gradient(x, dy, gradient, window, groups, accumulate)
        return y, input_gradient(dy, weight, window, groups, x.shape), gradient

    return compute


def pairs(least, most):
    return st.tuples(st.integers(least, most), st.integers(least, most))


modes = st.tuples(*[st.sampled_from(["zeros", *MODES])] * 2)


def attending(batch, queries, keys, heads, width, causal, masked, variant=PLAIN):
    def compute(draw):
        q, dq = draw(2, batch, queries, heads, width)
        k, v, dk, dv = np.moveaxis(draw(batch, keys, 4, heads, width), 2, 0)
        mask = draw(batch, keys) > 0 if masked else None
        if masked and batch:
            mask[0] = False  # no query of this sample sees a key
        y, logsumexp = attention(q, k, v, width**-0.5, causal, mask, variant)
        attention_backward(q, k, v, y, logsumexp, draw(*y.shape), (dq, dk, dv), width**-0.5, causal, mask, variant)
        return y, logsumexp, dq, dk, dv

    return compute
