"""Attention, norms and packed blocks on the emulated device: the host's results, without copies and waits."""

from collections import Counter
from functools import partial

import numpy as np
import pytest
from skipping import skip

import mpitrain.ops.emulated as xp
from mpitrain import nn
from mpitrain.base.array import to_host
from mpitrain.nn import packing
from mpitrain.nn.container import mark_frozen
from mpitrain.ops import launch

pytestmark = pytest.mark.kernels

WIDTH = 12


class Doubled(nn.RMSNorm):
    def forward(self, x, call):
        return super().forward(2 * x + 1, call)

    def backward_input(self, context, dy):
        return 2 * super().backward_input(context, dy)


def block(norm=nn.RMSNorm, causal=True, each=8, **options):
    attend = nn.Attention(WIDTH, 4, causal, 100.0, key_heads=2, head_width=each, norm=norm, dropout=0.2, **options)
    return nn.Sequential(norm=nn.LayerNorm(WIDTH), attend=attend, drop=nn.Dropout(0.3))


def passes(layer, module, mask=None, frozen=(), is_packed=False, is_announced=True):
    """Return the result, the input's gradient, and the parameters' gradients after two backward passes."""
    layout, generator = nn.Layout.of(layer), np.random.default_rng(0)
    values = module.asarray(generator.uniform(-0.7, 0.7, layout.count), np.float32)
    gradients = module.ones(layout.count, np.float32)
    layout.bind(layer, values, gradients)
    mark_frozen(layer, frozen)
    shape = (3, 5) if mask is None else mask.shape
    x, dy = (module.asarray(one, np.float32) for one in generator.standard_normal((2, *shape, WIDTH)))
    call = nn.Call(True, 3, 7, np.arange(len(x)) * 5 + 2, mask=None if mask is None else module.asarray(mask))
    if mask is not None and is_announced:
        packing.announce_mask(call.mask, mask)
    layer, waits = packing.Packed(layer) if is_packed else layer, xp.synchronisations()
    for accumulate in (False, True):
        y, context = layer.forward(x, call)
        dx = layer.backward(context, dy, accumulate)
    assert xp.synchronisations() == waits
    return {"y": to_host(y), "dx": to_host(dx)} | layout.named(to_host(gradients))


def assert_as_on_host(make, **options):
    expected = passes(make(), np, **options)
    for name, found in passes(make(), xp, **options).items():
        np.testing.assert_allclose(found, expected[name], rtol=2e-4, atol=2e-4, err_msg=name)


@pytest.fixture
def work(monkeypatch):
    """Count the launches of each kernel, and the assignments to parts of arrays."""
    counts, function, assign = Counter(), launch._function, xp.ndarray.__setitem__
    monkeypatch.setattr(launch, "_function", lambda xp, file, name: counts.update([name]) or function(xp, file, name))
    monkeypatch.setattr(xp.ndarray, "__setitem__", lambda *a: (counts.update(["copy"]), assign(*a)))
    return counts


@pytest.mark.parametrize(
    "options",
    [{}, {"norm": nn.LayerNorm, "each": 6}, {"norm_all_heads": True}, {"norm": partial(nn.RMSNorm, offset=1.0)}],
    ids=["each head", "heads off 16 bytes", "all heads", "offset"],
)
def test_norms_of_heads_need_no_copy(options, work):
    assert_as_on_host(partial(block, **options))
    assert (work["copy"], work["rotary_float32"]) == (0, 4)


@pytest.mark.parametrize("shape", [(3, 1), (0, 5)])
def test_one_position_and_no_sample(shape):
    assert_as_on_host(block, mask=np.ones(shape, bool))


def test_a_users_norm_computes_its_own_way():
    assert_as_on_host(partial(block, Doubled))


@pytest.mark.parametrize("frozen", [("norm.gain", "attend.q_norm.gain"), ("norm.bias", "attend.k_norm.gain")])
def test_frozen_gains_and_biases_get_no_gradient(frozen):
    assert_as_on_host(block, frozen=frozen)


def mask_of(*lengths):
    return np.arange(7) < np.array(lengths)[:, np.newaxis]


@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("has_holes", [False, True])
def test_a_packed_block_has_the_hosts_results(causal, has_holes, monkeypatch, work):
    skip(monkeypatch)
    mask = mask_of(4, 7, 1, 5, 0 if has_holes else 2)
    mask[1, 2] = mask[3, 0] = not has_holes
    assert_as_on_host(partial(block, causal=causal, window=4), mask=mask, is_packed=True)
    assert work["gather_16"] == 8


def test_launches_do_not_grow_with_the_samples(monkeypatch, work):
    skip(monkeypatch)
    passes(block(), xp, mask_of(3, 6), is_packed=True)
    few = work.copy()
    work.clear()
    passes(block(), xp, mask_of(3, 6, 1, 2, 7, 4), is_packed=True)
    assert work == few


@pytest.mark.parametrize("why", ["not announced", "little padding", "small layer"])
def test_padding_is_computed(why, monkeypatch, work):
    if why != "small layer":
        skip(monkeypatch)
    mask = mask_of(7, 7, 7, 6 if why == "little padding" else 1)
    found = passes(block(), xp, mask, is_packed=True, is_announced=why != "not announced")
    assert found["y"][~mask].any()
    assert not work["gather_16"]


def test_a_mask_is_forgotten_with_its_array():
    known, placed = len(packing.DEVICE_PADDINGS), xp.asarray(mask_of(3, 6))
    packing.announce_mask(placed, mask_of(3, 6))
    assert len(packing.DEVICE_PADDINGS) == known + 1
    del placed
    assert len(packing.DEVICE_PADDINGS) == known
