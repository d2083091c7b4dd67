"""Seeded cases for every rule of the tape: an expression of NumPy and, after `|||`, PyTorch's if it differs.

Small letters are arrays with a gradient, capitals are constants of the host. `arrays_of` gives their shapes.
"""

import re
import zlib
from copy import copy
from typing import NamedTuple

import numpy as np

import mpitrain
from mpitrain import nn
from mpitrain.base.array import to_host

UNARY = """
    negative positive exp exp2 expm1 square sin cos tan arctan sinh cosh tanh arcsinh deg2rad rad2deg absolute sign sinc
""".split()  # noqa: SIM905
COMPLEX = "negative exp square sin cos tanh sqrt log reciprocal absolute conjugate real imag angle".split()  # noqa: SIM905
ARITHMETIC = ("+", "-", "*", "/", "**")
PAIRS = ("p {} r", "p {} c", "s {} p", "p {} 1.5", "3 {} p", "p {} P", "P {} c")
TRANSFORMS = ("fft", "ifft", "rfft", "irfft")

TEXT = """
    np.radians(a) + np.degrees(b) ||| np.deg2rad(a) + np.rad2deg(b)
    np.cbrt(p) ||| p ** (1 / 3)
    np.arccosh(p + 1)
    np.fabs(t) + abs(t) ||| 2 * abs(t)
    -a + +b
    a ** 2 + a ** 3 + t ** 0 + t ** 1
    np.power(abs(t), P + 3) + 0.0 ** p ||| abs(t) ** (P + 3) + 0 * p
    np.float_power(p, r)
    np.copysign(a, b)
    np.multiply(a, b, dtype=a.dtype) ||| a * b
    np.subtract.outer(m, v) ||| m[..., None] - v
    a / np.sqrt(64) ||| a / 8
    z * y / (x + 4) - z * a + 1j * b + z ** 3
    np.sign(z) ||| np.sgn(z)
    z.real * z.imag + z.conj() + z.conjugate() + np.imag(a) ||| z.real * z.imag + 2 * z.conj()
    np.maximum(t, t[..., :1]) + 2 * np.minimum(t, t[:1]) + np.maximum(a, b)
    np.fmax(t, t[:1]) + 2 * np.fmin(a, np.where(M, b, np.nan)) ||| np.where(t >= t[:1], t, t[:1]) + 2 * np.fmin(a, np.where(M, b, np.nan))
    np.maximum(t, 1.0) ||| np.maximum(t, np.ones_like(t))
    np.maximum(t, 0) + np.maximum(0.0, a) ||| np.relu(t) + np.relu(a)
    np.hypot(a, c) + np.arctan2(a, p) + np.logaddexp(a, c) + np.logaddexp2(c, a)
    np.where(M, a, c) + np.where(a > 0, b, 0.5) + np.where(t, 1, a) ||| np.where(M, a, c) + np.where(a > 0, b, 0.5) + np.where(t != 0, 1, a)
    np.where(a > 0, P, b)
    a[np.where(a > 0)]
    np.select([a > 1, a > 0], [b, c], 2.0) ||| np.where(a > 1, b, np.where(a > 0, c, 2.0))
    np.clip(a, -0.3, 0.6) + a.clip(0.1) + np.clip(b, None, 0.2) + np.clip(a, -p, c)
    np.clip(t, -1, 1) ||| np.where(abs(t) <= 1, t, t.sign())
    np.nan_to_num(np.where(M, a, np.nan), nan=2.0)
    np.nansum(np.where(M, a, np.nan), 1)
    np.nanmean(np.where(M | (np.arange(k) == 0), a, np.nan), -1, keepdims=True)
    a.astype(np.float64).astype(b.dtype) + np.astype(b, a.dtype) ||| a + b
    a * a.astype(np.int32) ||| a * a.to(np.int32)
    np.copy(a) * a.copy() * copy(a) ||| a**3
    a * (np.floor(b) + np.ceil(b) + np.trunc(b) + np.fix(b) + np.round(b) + b.round())
    a * (np.rint(b) + np.around(b)) + round(s.sum(), 1) ||| a * 2 * b.round() + s.round(decimals=1)
    sum(divmod(p, r)) ||| (p / r).floor() + p % r
    sum(divmod(3, p)) * (3 not in p) ||| (3 / p).floor() + 3 - (3 / p).floor() * p
    a * np.ones_like(a) + np.zeros_like(a) + np.full_like(a, 2) + np.empty_like(a).size ||| a + 2 + a.numel()
    np.full_like(a, s) ||| s.expand(a.shape)
    a * ((t < 0) | (t >= 1) ^ (t == 1) & ~(t != 0)) + b * (t <= 0) + c * (t > P)
    a * (((a > 0).astype(int) << 2) >> 1) ||| a * 2 * (a > 0)
    a * (True & (a > 0)) * (False | (b > 0)) * (True ^ (t > 0)) * (1 << (t > 0).astype(int)) * (2 >> (t > 0).astype(int)) ||| 2 * a * (a > 0) * (b > 0) * (t <= 0)

    a[1:]
    a[..., None, ::2]
    a[::-1, :, -1] ||| a.flip(0)[:, :, -1]
    a[0, -1, 0] * s[()] * s[None]
    a[I] * a[I[::-1].copy()] ||| a[I] * a[I.flip(0)]
    a[:, :, K] + a[..., K]
    a[I, :, K]
    a[I[:, None], 0, K]
    a[[0, 0, -1]]
    a[[]]
    a[..., np.arange(k) - 1] + a[None, :, [0, -j], :1].sum() + a[..., [0, -j], :].sum()
    a[np.arange(i).astype(np.uint8)] ||| a * 1
    z[I, ..., K] + z[I].sum()
    a[M] + a[a > 0].sum()
    a[:, M[0, :, 0]]
    sum(row * row for row in a) + a.sum(0) * len(a)
    np.take(a, K, -1) + a.take(K, axis=2) + np.take(a, K) ||| 2 * a[..., K] + a.ravel()[K]
    np.take_along_axis(a, b.argsort(1), 1) ||| a.gather(1, b.argsort(1))
    np.take(a, M[0, 0], -1) + np.take(a, b > 0) ||| a[..., M[0, 0].long()] + a.ravel()[(b > 0).long()]
    np.delete(a, 0, -1) ||| a[..., 1:]
    np.delete(v, w > 0) ||| v[w <= 0]
    v[v.astype(float).argpartition(0)[0]] * np.sort(w).searchsorted(0) ||| v.min() * (w < 0).sum()
    np.sort(a) + np.sort(t, 0) ||| a.sort(stable=True)[0] + t.sort(dim=0, stable=True)[0]
    np.sort(a, None) ||| a.ravel().sort()[0]
    a.ravel()[a.argmax()] + a.ravel()[a.argmin()] + a[(a > 0).nonzero()].sum() ||| a.max() + a.min() + a[a > 0].sum()
    a * (a > 0).any() + b * (a > 0).all()

    o = a * 1; o += b; o *= o; o -= c; o /= p; o ||| ((a + b) ** 2 - c) / p
    o = p * 1; o **= r; o %= 7; o //= 0.25; o + p ||| p + (p**r % 7 / 0.25).floor()
    o = m * 1; o @= q; o ||| m @ q
    o = a > 0; o &= b > 0; o |= t > 0; o ^= M; a * o
    o = (a > 0).astype(int); o <<= 2; o >>= 1; a * o ||| a * 2 * (a > 0)
    o = np.exp(a) * 1; o[1:] = b[1:]; o[..., 0] = s; o[M] = 2; o
    o = a * 1; o[:, :1] += b[:, :1]; o[0] *= 3; o[0, 0, 0] -= s; o
    o = np.zeros_like(a); o[a > 0] = b[a > 0]; o[-1] = P[0]; o
    o = a * 1; o[[0, 0]] = np.stack([b[0], p[0]]); o ||| np.cat([p[:1], a[1:]]) + 0 * b
    o = a * 1; o[:, np.arange(j) - 1, :1] = b[..., :1]; o
    o = z * 1; o[0] = a[0]; o
    o = a * 1; o.fill(s); o * a ||| s * a
    o = a * 1; o.sort(1); o ||| a.sort(dim=1, stable=True)[0]
    o = a.sum(); e = o; o += 1; o * e ||| (a.sum() + 1) * a.sum()

    a.reshape(k, j * i) + np.reshape(a.T, (k, i * j)) ||| a.reshape(k, j * i) + a.permute(2, 1, 0).reshape(k, i * j)
    a.reshape((-1,)) * a.ravel() * a.flatten() * np.ravel(b)
    np.transpose(a, (1, -1, 0)) * a.transpose(1, 2, 0) ||| a.permute(1, 2, 0) ** 2
    np.swapaxes(a, 0, -1) * a.swapaxes(2, 0) * a.transpose() ||| a.swapaxes(0, 2) ** 3
    np.matrix_transpose(a) * np.linalg.matrix_transpose(b) * a.mT ||| (a * b * a).mT
    np.moveaxis(a, (0, 1), (-1, 0))
    np.expand_dims(a, (0, -1)) ||| a[None, ..., None]
    np.squeeze(c, -1) * c.squeeze(1)
    np.atleast_1d(s) * np.atleast_2d(v) + np.atleast_3d(m).sum()
    np.broadcast_to(c, (2, j, k))
    np.multiply(*np.broadcast_arrays(c, v)) ||| c * v
    np.flip(a) + np.flip(b, -2) + np.flipud(a) + np.fliplr(b) ||| a.flip(0, 1, 2) + 2 * b.flip(1) + a.flip(0)
    np.rot90(a, 3, (1, 2)) + np.rot90(b, 1, (1, 2))
    np.rot90(a, 0)
    np.lib.stride_tricks.sliding_window_view(a, 2, -1) ||| a.unfold(-1, 2, 1)
    np.concatenate([a, P, b[:, :1]], -2)
    np.concatenate([a, v], None) * np.append(b, w) ||| np.cat([a.ravel(), v]) * np.cat([b.ravel(), w])
    np.stack([a, P, z], -1)
    v.sum() * np.stack([s, 2.0]) + [s, s] ||| v.sum() * np.stack([s, 0 * s + 2]) + s
    np.hstack([a, b])
    np.hstack([v, s])
    np.vstack([m, v])
    np.dstack([m, m * m])
    np.column_stack([n, v])
    np.split(a, [1], -1)[1] ||| a[..., 1:]
    np.multiply(*np.split(np.concatenate([a, b]), 2)) ||| a * b
    np.array_split(a, 3, 2)[0] ||| a.tensor_split(3, 2)[0]
    np.hsplit(a, [1])[0].sum() * np.vsplit(a, [1])[1] ||| a[:, :1].sum() * a[1:]
    np.unstack(a, axis=1)[-1] ||| a[:, -1]
    np.repeat(a, 2, -2) * a.repeat(2, 1) ||| a.repeat_interleave(2, 1) ** 2
    np.repeat(v, np.arange(k) % 3) ||| v.repeat_interleave(np.arange(k) % 3)
    np.tile(m, (2, 1, 3))
    np.tile(a, (2,))
    np.roll(a, 2) + np.roll(b, (1, -5), (0, -1))
    np.pad(m, ((1, 0), (2, 3)), constant_values=1.5) ||| F.pad(m, (2, 3, 1, 0), value=1.5)
    np.pad(v, 2, constant_values=s) ||| np.cat([s.expand(2), v, s.expand(2)])
    np.pad(m, 1, "edge") + 2 * np.pad(m, 1, "wrap") + np.pad(m, 1, "symmetric") ||| 2 * (F.pad(m[None], [1] * 4, "replicate") + F.pad(m[None], [1] * 4, "circular"))[0]
    np.pad(v, (1, 0), "reflect") ||| np.cat([v[1:2] if k > 1 else v, v])
    np.diff(a, 2, 1)
    sum(np.gradient(a, 0.5)) + np.gradient(b, axis=-1) ||| sum(np.gradient(a, spacing=0.5)) + np.gradient(b, dim=-1)[0]
    np.gradient(np.hstack([a, b]), np.arange(2 * j) ** 1.5, axis=1, edge_order=2) ||| np.gradient(np.hstack([a, b]), spacing=[np.arange(2 * j).double() ** 1.5], dim=[1], edge_order=2)[0]
    np.subtract(*np.meshgrid(v, w * w, indexing="xy"))
    np.diagonal(a, 1, -1, 0) + a.diagonal(1, 2, 0)
    np.diag(v, -1).sum(0)[:k] + np.diag(q)
    np.tril(a, -1) + 2 * np.triu(b, 1)
    np.trace(q, 1) + a.trace(0, 1, 2) ||| q.diagonal(1).sum() + a.diagonal(0, 1, 2).sum(-1)

    a.sum() * np.sum(s) + np.sum(a, (0, -1), keepdims=True) + b.sum(0)
    z.sum(1) + np.mean(z, -2)
    a.mean() + np.mean(a, axis=(0, 1)) + b.mean(-1, keepdims=True)
    np.add.reduce(a) + np.multiply.reduce(a) + np.maximum.reduce(a) - np.minimum.reduce(t) ||| a.sum(0) + a.prod(0) + a.amax(0) - t.amin(0)
    np.add.accumulate(a) + np.multiply.accumulate(u, -1) ||| a.cumsum(0) + u.cumprod(-1)
    np.average(a, -1, p[0, 0]) + np.average(a, weights=p) + np.average(b) ||| a @ p[0, 0] / p[0, 0].sum() + (a * p).sum() / p.sum() + b.mean()
    np.var(a, 1, ddof=1) + a.var() + np.var(z, -2) ||| a.var(1) + a.var(correction=0) + z.var(1, correction=0)
    np.std(a, (0, 2), keepdims=True) + a.std() ||| a.std((0, 2), correction=0, keepdim=True) + a.std(correction=0)
    np.max(t, -1, keepdims=True) + np.min(t, (0, 1)) + t.max() * a.min() ||| t.amax(-1, True) + t.amin((0, 1)) + t.max() * a.min()
    np.amax(a, 0) * np.amin(b, 0)
    np.ptp(a, 1) ||| a.amax(1) - a.amin(1)
    np.prod(t, -1, keepdims=True) + u.prod(0)
    np.median(a, 1) ||| a.quantile(0.5, 1)
    np.cumsum(a, -2) + z.cumsum(0)
    np.cumsum(m) ||| m.ravel().cumsum(0)
    np.cumprod(t, 1) + u.cumprod(-1)
    np.trapezoid(a, v) + np.trapezoid(b, dx=0.5)
    np.linalg.norm(a) + np.linalg.norm(z, axis=-1, keepdims=True) + np.linalg.norm(a, "fro", (0, 1))
    sum(np.linalg.norm(a, order, -1) for order in (0, 1, 2, 3, np.inf, -np.inf))
    sum(np.linalg.norm(a, order, (2, 0)) for order in (1, -1, np.inf, -np.inf))
    np.linalg.vector_norm(a, axis=(0, 2), ord=3, keepdims=True)

    a @ n
    a @ a.mT
    m @ np.stack([n, n * n])
    a[None] @ b.mT[:, None]
    (a @ v).sum() + v @ n + v @ w
    P @ n + np.linalg.matmul(a, n) + P[0].tolist() @ n ||| P @ n + a @ n + P[0] @ n
    z @ y.mT + z @ b.mT ||| z @ (y + b).mT
    np.dot(a, n) + a.dot(n) + np.dot(s, v.dot(w)) ||| 2 * a @ n + s * v @ w
    np.inner(a, m)
    np.outer(v, w) + np.vdot(v, w)
    np.vdot(z, y) + np.vecdot(z, y) ||| (z.conj() * y).sum() + np.linalg.vecdot(z, y)
    np.cross(a[..., [0, -1, 0]], b[..., [-1, 0, 0]]) ||| np.linalg.cross(a[..., [0, -1, 0]], b[..., [-1, 0, 0]])
    np.tensordot(a, n, 1) + np.tensordot(a, m, 2)[:, None, None]
    np.tensordot(a, n, ([0, -1], [1, 0]))
    np.einsum("ijk,kl->lji", a, n)
    np.einsum("ijk,ilk->ijl", a, b)
    np.einsum("...k,...k", a, m)
    np.einsum("kk,k,jk->j", q, v, m) + np.einsum("ii", q)
    np.einsum("ijk,jk,k->ki", z, c, x) ||| np.einsum("ijk,jk,k->ki", z, c + 0j, x)
    np.einsum("j,k->kj", c[:, 0], v)
    np.linalg.solve(q, n) + np.linalg.solve(q, v)[:, None]
    np.linalg.solve(q, np.stack([n, n * n])) + np.linalg.solve(np.stack([q, q.mT])[:, None], n)
    np.linalg.solve(q + 0.1j * q.mT, z.mT)
    np.linalg.inv(q) * np.linalg.det(q / 4)
    np.multiply(*np.linalg.slogdet(np.stack([q, -q])))
    np.linalg.cholesky(q @ q.mT)
    np.fft.fftshift(a) + np.fft.ifftshift(z, (0, -1))

    nn.sigmoid(3 * a) + nn.sigmoid(s) ||| np.sigmoid(3 * a) + np.sigmoid(s)
    nn.softmax(a) + nn.log_softmax(b, 0) ||| a.softmax(-1) + b.log_softmax(0)
    nn.softmax(a, (1, 2)) ||| a.flatten(1).softmax(1).reshape(a.shape)
    nn.softmax(np.where(M | (np.arange(k) == 0), a, -np.inf)) ||| np.where(M | (np.arange(k) == 0), a, -np.inf).softmax(-1)
    nn.logsumexp(a, 1, keepdims=True) + nn.logsumexp(b) ||| a.logsumexp(1, True) + b.logsumexp((0, 1, 2))
    nn.segment_sum(a, np.arange(i) // 2 % 2, 3) ||| a.new_zeros((3, j, k)).index_add(0, np.arange(i) // 2 % 2, a)
    a * nn.stop_gradient(b * a) ||| a * (b * a).detach()
"""  # noqa: E501


class Case(NamedTuple):
    text: str
    in_torch: str

    def __str__(self):
        return self.text

    @property
    def letters(self):
        """The arrays whose gradient is taken."""
        return sorted(set(re.findall(r"(?<![\w.])[abcmnpqrstuvwxyz]\b", re.sub(r'"[^"]*"', "", self.text))))

    @property
    def needs_solver(self):
        """Whether CuPy needs cuFFT or cuSOLVER for it."""
        return bool(re.search(r"fft[2n]?\(|solve|inv\(|det\(|cholesky", self.text))


def _texts():
    yield from (f"np.{name}({'u' if name == 'tan' else 'a'})" for name in UNARY)
    yield from (f"np.{name}(p)" for name in ("log", "log2", "log10", "log1p", "sqrt", "reciprocal"))
    yield from (f"np.{name}(u)" for name in ("arcsin", "arccos", "arctanh"))
    yield from (f"np.{name}(z)" for name in COMPLEX)
    yield from (pair.format(sign) for sign in ARITHMETIC for pair in PAIRS)
    yield from (f"{pair.format('//')} ||| ({pair.format('/')}).floor()" for pair in PAIRS)
    yield from (f"{pair.format('%')} ||| {pair.format('- (' + pair.format('/') + ').floor() *')}" for pair in PAIRS)
    for name in TRANSFORMS:
        x = "a" if name == "rfft" else "z"
        for rest in ("(X)", '(X, 3, 0, "ortho")', '(X, 8, -2, "forward")', "2(X)", "n(X)", "n(X, (3, 6), (2, 0))"):
            yield f"np.fft.{name}{rest.replace('X', x)}"
    yield "np.fft.fft(a)"
    yield from filter(None, map(str.strip, TEXT.splitlines()))


CASES = [Case(text.split(" ||| ")[0], text.split(" ||| ")[-1]) for text in _texts()]

LARGE = (6, 72, 80)
"""Sides at which results come from the pool, and kernels compute them."""


def sides_of(case, count):
    """Return so many random triples of sides: all above 1, then with a 1, then with a 0, and so on in turn."""
    random, found = np.random.default_rng(zlib.crc32(case.text.encode())), []
    for number in range(count):
        sides = random.permutation([2, 3, 4, 5])[:3]
        if number % 3:
            sides[number // 3 % 3] = 2 - number % 3
        found.append(tuple(sides.tolist()))
    return found


def arrays_of(sides, dtype=np.float64, rounded_to=None):
    """Return what the names of a case stand for. `rounded_to` keeps to numbers that this other type has, too."""
    (i, j, k), random = sides, np.random.default_rng(sides)
    normal, uniform = random.standard_normal, random.uniform
    real = {
        "a": normal(sides),
        "b": normal(sides),
        "c": uniform(0.5, 2, (j, 1)),
        "m": normal((j, k)),
        "n": normal((k, i)),
        "p": uniform(0.5, 2, sides),
        "q": normal((k, k)) / max(k, 1) + 4 * np.eye(k),
        "r": uniform(0.5, 2, sides),
        "s": np.array(uniform(0.5, 2)),
        "t": random.integers(-1, 2, sides) * 1.0,  # ties and kinks
        "u": uniform(-0.8, 0.8, sides),
        "v": normal(k),
        "w": normal(k),
        "P": uniform(0.5, 2, sides),
    }
    names = {name: x.astype(rounded_to or dtype).astype(dtype) for name, x in real.items()}
    for name, shape in (("x", k), ("y", sides), ("z", sides)):
        names[name] = (normal(shape) + 1j * normal(shape)).astype(complex if dtype == np.float64 else np.complex64)
    indices = {name: random.integers(-side, max(side, 1), 7 if side else 0) for name, side in (("I", i), ("K", k))}
    return names | indices | {"M": uniform(size=sides) < 0.5, "i": i, "j": j, "k": k}


def evaluated(text, names):
    """Return the value of the last of some statements."""
    *statements, last = text.split("; ")
    scope = {"np": np, "nn": nn, "copy": copy} | names
    exec("\n".join(statements), scope)
    return eval(last, scope)


def weights(shape, number):
    """Return the numbers by which a result is multiplied before it is summed. All float types hold them exactly."""
    return np.random.default_rng(number).integers(2, 9, shape) / 8


def derivatives(case, names, order, place=np.asarray):
    """Return the value, and for each order up to this one the gradients of a number; all as arrays of the host.

    The first number is a weighted sum of sines of the value. Each next one is that of the gradients before it.
    """
    letters = case.letters

    def level(depth, arrays):
        if not depth:
            return [[evaluated(case.text, names | dict(zip(letters, arrays, strict=True)))]]

        def number(arrays):
            found = level(depth - 1, arrays)
            return sum(summed(np, y, np.asarray) for y in found[-1]), found

        gradients, found = mpitrain.grad(number, has_aux=True)(arrays)
        return [*found, gradients]

    return [[to_host(x) for x in found] for found in level(order, [place(names[letter]) for letter in letters])]


def summed(xp, y, convert):
    """Return one real number that depends on all of `y`, and not linearly."""
    parts = (y.real, y.imag) if "complex" in str(y.dtype) else (y,)
    return sum((xp.sin(part / 4) * convert(weights(tuple(y.shape), at))).sum() for at, part in enumerate(parts))


def by_numpy(case, names):
    """Return NumPy's own value, or None if it refuses these shapes or finds no number."""
    try:
        y = np.asarray(evaluated(case.text, {name: copy(x) for name, x in names.items()}))
    except (ValueError, IndexError, ZeroDivisionError, RuntimeWarning):
        assert min(names["a"].shape) < 2
        return None
    return y if np.isfinite(y).all() else None
