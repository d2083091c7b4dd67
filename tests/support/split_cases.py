"""Cases that split arrays take along any axis, and the comparison of any case of the tape with one rank."""

import re

import numpy as np
from tape_cases import Case, arrays_of, by_numpy, derivatives, evaluated

from mpitrain.ops.tape.tape import OPEN
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.space import rules as rules  # fills the table of split arrays
from mpitrain.parallel.space.array import Split, SplitError
from mpitrain.parallel.space.slabs import Slabs

SIDES = (5, 2, 4)

ALONG_ANY_AXIS = """
    np.roll(a, (1, -2, 7, 1), (0, 1, 2, 0)) + np.roll(b, 0, 1)
    np.pad(a, ((1, 0), (0, 3), (9, 2)), constant_values=s) + np.pad(b, ((0, 1), (3, 0), (2, 9)), "wrap")
    sum(np.pad(a, 3, mode) for mode in ("edge", "reflect", "symmetric"))
    np.diff(np.diff(np.diff(a, 2, 0), 1, 1)) + sum(np.gradient(b, 0.5, 2, np.arange(k) ** 2)).sum()
    a[1:-1, 1:, ::-2] * b[-2:0:-1, :1, 1::2] + a[-1, 0, 1] + a[7:, 5:, 3:1].sum()
    a - a[:1] - a[:, -1:] - a[..., 1:2] + a[0] + a[:, None, 1] + a[..., -1, None]
    o = a * 1; o[0] = 0; o[:, -1] = o[:, 0]; o[..., 1:-1] += b[..., 2:]; o[-1] *= s; o[::-2] = b[::2]; o
    o = a * 1; o[M] = s; o[a > 1] = 0; o[:, b[0] > 0] = 2; o[1:3] = P[:2]; o[2] = b[:1]; o[3:] = b[:1]; o
    o = np.zeros_like(z, shape=(i + 2, j, k + 1)); o[:2, :, :2] = z[:2, :, :2]; o[-2:, :, :2] = z[-2:, :, :2]; o
    np.concatenate([a, P, b[::-1]]).sum(1) + np.concatenate([a[..., -1:], a], 2).sum() + np.hstack([P, a]).sum()
    a.repeat(2, 0).repeat(3, 1).repeat(2, 2).reshape(i, 2, j, 3, k, 2).mean((1, 3, 5))
    t.max() + t.min(0) + t.max(1, keepdims=True) + np.min(t, (0, 2), keepdims=True) + t.T.max(1).T[:, None]
    np.nan_to_num(np.where(M & (a > 1), np.nan, a).max(0)) + np.where(M, a, -np.inf).min((1, 2)).clip(-9).sum()
    a * t.argmax(0) + b * t.argmin() + a * t.argmax(2, keepdims=True) + np.count_nonzero(t, 1)[:, None]
    a * (t > 0).any(0) + b * (t >= 0).all(-1, keepdims=True) + (t > 0).max(1, keepdims=True) + t.astype(int).min()
    a * np.isin(t, [0, 1]) + np.digitize(a, [0, 1]) * np.isclose(t, 1)
    nn.softmax(a, 0) + nn.log_softmax(a, (1, 2)) + nn.logsumexp(a, 1, keepdims=True) + nn.softmax(b, (0, 1, 2))
    nn.softmax(np.where(M, a, -np.inf), 1) + np.exp(nn.logsumexp(np.where(M, a, -np.inf), 1, keepdims=True))
    np.linalg.vector_norm(a) + np.prod(u, (0, 2)) + np.linalg.norm(z, axis=(0, 2))
    np.einsum("ijk,ijk,ijk->j", a, b[:1], P[..., :1]) + np.tensordot(a, b, 3) + (a @ P[0].T).sum()
    np.take_along_axis(a[..., None] * [1, 2], (t[..., None] > 0).astype(int), -1) + np.stack([a.sum(), s])[(t > 0).astype(int)][..., None]
    np.fft.irfft2(np.fft.rfft2(a, axes=(0, 2))[:2, :, :2] * 1j, (7, 6), (0, 2)) + np.fft.fft(v, 6).real
"""  # noqa: E501
EXCHANGING = [Case(text, "") for text in map(str.strip, ALONG_ANY_AXIS.strip().splitlines())]


def gathered(tree):
    return mapped(lambda x: x.whole() if isinstance(x, Split) else x, tree, local=False)


def on_slabs(case, names, slabs, length, order, place, letters):
    """Return what `derivatives` does, with the arrays split along their axis of this `length`; and the tape's length.

    Only these `letters` are split. The others stay whole.
    """
    entries = []

    def evaluate(*arrays):
        own = {
            letter: Split.of(x, x.shape.index(length), slabs)
            if length in x.shape and letter in (letters or letter)
            else x
            for letter, x in zip(case.letters, arrays, strict=True)
        }
        y = evaluated(case.text, names | own)
        if isinstance(y, Split):
            assert y.local.shape[y.axis] == len(slabs.own(y.length))
        entries.append(len(OPEN.get()[-1].entries))
        return gathered(y)

    call = Case(f"evaluate({', '.join(case.letters)})", "")
    return derivatives(call, names | {"evaluate": evaluate}, order, place), entries


def is_real(case):
    return not (case.needs_solver or re.search(r"\b[xyz]\b|1j", case.text))


def compare(world, cases, sides=SIDES, order=1, place=np.asarray, dtype=np.float64, tolerance=1e-10, only=slice(None)):
    """Assert that the cases equal one rank's along each axis, with `only` some of their arrays split.

    Returns:
        By case and axis: why it was refused; and for the others, the length of this rank's tape.
    """
    names, slabs, refused, tapes = arrays_of(sides, dtype), Slabs(world), {}, {}
    for case in cases:
        if by_numpy(case, arrays_of(sides)) is None:
            continue
        expected = flattened(derivatives(case, names, order, place))[0]
        for axis, length in enumerate(sides):
            try:
                found, tapes[case.text, axis] = on_slabs(case, names, slabs, length, order, place, case.letters[only])
            except SplitError as error:
                refused[case.text, axis] = re.match(r"\S+:\d+: (.*?), expected", str(error))[1]
                continue
            for x, y in zip(flattened(found)[0], expected, strict=True):
                assert (x.shape, x.dtype) == (y.shape, y.dtype), (case.text, axis)
                x, y = x.astype(complex), y.astype(complex)
                limit = tolerance * max(1, np.abs(y).max(initial=0))
                np.testing.assert_allclose(x, y, 0, limit, err_msg=f"{case} along axis {axis}")
    return refused, tapes
