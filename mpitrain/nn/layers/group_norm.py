"""Group normalisation: groups of channels brought to mean 0 and variance 1 in each sample (Wu and He 2018).

To one sample it is a batch normalisation of the positions, in which the channels of a group share their sums. So the
arithmetic is that of ops/batch_norm.py, one sample at a time. The twin for CPUs is kernels/native/group_norm.c.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.base.native import compiled
from mpitrain.nn.declaration import GAIN_AND_BIAS, Declaration, Scope
from mpitrain.nn.initialise import ones, zeros
from mpitrain.nn.layer import Call, Parameter
from mpitrain.nn.layers.layer_norm import normalised
from mpitrain.nn.layers.unpadded import is_padded, without_padding
from mpitrain.nn.marks import Marked
from mpitrain.nn.notes import notes_on
from mpitrain.nn.positions import Positions
from mpitrain.ops import batch_norm as ops
from mpitrain.ops.cast import for_kernel, widened
from mpitrain.ops.matmul import as_rows


class GroupNormContext(NamedTuple):
    """What the backward needs."""

    x: Array  # (batch, positions, channels)
    moments: Any  # for each sample the two `ops.Moments`; from the compiled kernel as one array
    positions: Positions | None = None  # if other ranks have the other positions
    sums: Array | None = None  # (batch, 2, channels) from `ops.slope_sums`, once the backward has begun


@without_padding
class GroupNorm(Marked):
    """Group normalisation: y = gain (x - mean) / sqrt(variance + eps) + bias, as `torch.nn.GroupNorm`.

    It takes (batch, ..., channels) to the same shape. Mean and variance are taken in each sample over its real
    positions, and over the channels of a group. For the backward it keeps its input.

    Args:
        groups: How many groups of neighbouring channels there are. `groups` = channels is instance normalisation.
        channels: The length of the last axis.
        eps: Added to the variance.

    Raises:
        ValueError: If `groups` does not divide `channels`.
    """

    def __init__(self, groups: int, channels: int, eps: float = 1e-5):
        if groups < 1 or channels % groups:
            raise ValueError(f"groups must divide channels, found {groups} for {channels}")
        self.groups, self.channels, self.eps = groups, channels, eps

    def parameters(self) -> tuple[Parameter, ...]:
        return Parameter("gain", (self.channels,), ones), Parameter("bias", (self.channels,), zeros)

    def flops(self, x_shape: tuple[int, ...], y_shape: tuple[int, ...]) -> float:
        return 5 * math.prod(y_shape)  # as `BatchNorm`

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        if x.ndim < 2 or x.shape[-1] != self.channels:
            raise ValueError(f"{self.path or 'GroupNorm'}: expected (batch, ..., {self.channels}), found {x.shape}")
        samples = _by_sample(x)
        y = empty(samples.shape, x.dtype, namespace(x))
        gain, bias = self.values["gain"], self.values["bias"]
        if call.positions is None and x.size and (kernels := compiled(halves=(samples, gain, bias))):
            found, weights = empty((len(x), 2, self.channels), np.float64), (widened(gain), widened(bias))
            kernels.group_norm(for_kernel(samples), *weights, for_kernel(y), found, self.groups, self.eps)
            return y.reshape(x.shape), GroupNormContext(samples, found)
        moments = []
        every: Iterable[Array] = map(ops.column_sums, samples)  # one by one, while each sample is in the cache
        if call.positions is not None and len(x):
            every = call.positions.sum(namespace(x).stack(list(every)))
        for sample, sums, out in zip(samples, every, y, strict=True):
            sums[1:] = self._group_means(sums[1:])
            moments.append(ops.moments(sums, self.eps, None, 0))
            ops.normalise(sample, moments[-1], gain, bias, out)
        return y.reshape(x.shape), GroupNormContext(samples, moments, call.positions)

    def prepare_backward(self, context: GroupNormContext, dy: Array) -> tuple[Any, Array]:
        """Sum the gradient over the positions of each sample."""
        if context.sums is None:
            sums = empty((len(dy), 2, self.channels), np.float64, namespace(dy))
            if kernels := _kernels_for(context, slopes := _by_sample(dy)):
                kernels.group_norm_sums(for_kernel(context.x), for_kernel(slopes), context.moments, sums)
            else:
                for number, given in enumerate(slopes):
                    sums[number] = ops.slope_sums(context.x[number], given, ops.Moments(*context.moments[number]))
            context = context._replace(sums=sums)
        return context, dy

    def backward_weights(self, context: GroupNormContext, dy: Array, accumulate: bool = False) -> None:
        totals = self.prepare_backward(context, dy)[0].sums.sum(axis=0)
        for name, total in zip(("bias", "gain"), totals, strict=True):
            if name not in notes_on(self).frozen:
                gradient = self.gradients[name]
                gradient[...] = gradient + total if self.adds(name, accumulate) else total

    def backward_input(self, context: GroupNormContext, dy: Array) -> Array:
        xp, gain = namespace(dy), self.values["gain"]
        sums, given = self.prepare_backward(context, dy)[0].sums, _by_sample(dy)
        dx = empty(given.shape, dy.dtype, xp)
        if kernels := _kernels_for(context, given):
            x, given, out = for_kernel(context.x), for_kernel(given), for_kernel(dx)
            kernels.group_norm_backward(x, given, context.moments, sums, widened(gain), out, self.groups)
            return dx.reshape(dy.shape)
        count = xp.full(1, given.shape[1], np.float64)
        if context.positions is not None and len(dy):
            total = context.positions.sum(xp.concatenate([sums.reshape(-1), count]))
            sums, count = total[:-1].reshape(sums.shape), total[-1:]
        if self.groups < self.channels:  # the gains of a group differ, so they must come before its sums
            sums, given, gain = self._group_means(sums * gain.astype(np.float64)), given * gain, xp.ones_like(gain)
        for number, moments in enumerate(context.moments):
            ops.gradient(context.x[number], given[number], ops.Moments(*moments), gain, sums[number], count, dx[number])
        return dx.reshape(dy.shape)

    def _padding_number(self) -> None:
        return None

    def _group_means(self, sums: Array) -> Array:
        """Return `sums` with the number of each channel replaced by the mean of its group."""
        size = self.channels // self.groups
        return namespace(sums).repeat(sums.reshape(sums.size // size, size).mean(axis=1), size).reshape(sums.shape)

    def _declare(self) -> Declaration:
        return Declaration(
            self._define, is_differentiable=True, mixes="statistics", torch_names=GAIN_AND_BIAS, summed_bytes=(16, 0)
        )

    def _define(self, x: Any, scope: Scope) -> Any:
        if x.ndim < 2 or x.shape[-1] != self.channels or is_padded(self, x, scope.call):
            return None
        gain = self.values["gain"]
        groups = x.reshape(*x.shape[:-1], self.groups, self.channels // self.groups)
        y = normalised(groups, (*range(1, x.ndim - 1), x.ndim), self.eps).reshape(x.shape)
        return (y * gain + self.values["bias"]).astype(gain.dtype, copy=False)


def _kernels_for(context: GroupNormContext, dy: Array) -> Any:
    """Return the compiled kernels if they have done the forward, and take this gradient; else None."""
    return compiled(halves=(dy,)) if isinstance(context.moments, np.ndarray) else None


def _by_sample(x: Array) -> Array:
    """Return (batch, ..., channels) as a contiguous (batch, positions, channels)."""
    return as_rows(x).reshape(len(x), math.prod(x.shape[1:-1]), x.shape[-1])
