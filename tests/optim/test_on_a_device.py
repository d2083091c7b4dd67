"""Every optimiser without a line search on the emulated device walks as it does on the host, and waits for nothing."""

import ml_dtypes
import numpy as np
import pytest

import mpitrain.ops.emulated as xp
from mpitrain.ops.flat import add_scaled
from mpitrain.optim import OPTIMISERS, Average

WEIGHTS = [slice(0, 40), slice(60, 60), slice(70, 200)]
STEPPING = {name: kind for name, kind in OPTIMISERS.items() if not kind._needs.repeated_passes}


@pytest.mark.kernels
@pytest.mark.parametrize("kind", STEPPING.values(), ids=STEPPING)
def test_walks_as_on_the_host(kind):
    values = np.random.default_rng(7).standard_normal(230).astype(np.float32)
    gradients = np.random.default_rng(0).standard_normal((4, 230)).astype(np.float32)
    host, device = (kind(own, weight_decay=0.1, weights=WEIGHTS) for own in (values.copy(), xp.asarray(values)))
    slopes = [xp.asarray(gradient) for gradient in gradients]
    factor = xp.asarray(np.float32([0.5]))
    for number, gradient in enumerate(gradients):
        host.step(gradient, lr=0.1, scale=0.5)
        waited = xp.synchronisations()
        device.step(slopes[number], lr=0.1, scale=factor)
        assert xp.synchronisations() == waited
        if number == 1:  # a checkpoint's way: over the host, into a new one
            state = {name: array.copy() if array.ndim == 0 else array.get() for name, array in device.state().items()}
            device = kind(device.values, weight_decay=0.1, weights=WEIGHTS)
            device.load_state(state)
    np.testing.assert_allclose(device.values.get(), host.values, rtol=1e-5, atol=1e-6)


@pytest.mark.kernels
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("count", [0, 1, 3, 1003])
def test_the_average_follows_as_on_the_host(dtype, count):
    values, later = np.random.default_rng(0).standard_normal((2, count)).astype(dtype)
    averages = [Average(own, 0.9) for own in (values, xp.asarray(values))]
    for average, module in zip(averages, (np, xp), strict=True):
        average.values[...] = module.asarray(later)
        average.update()
    np.testing.assert_array_equal(averages[1].average.get(), averages[0].average)


HALVES = [np.float16, ml_dtypes.bfloat16]


@pytest.mark.kernels
@pytest.mark.parametrize(
    ("own", "added", "keep"),
    [
        (np.float64, np.float64, 0.7),
        *((np.float32, added, 0.7) for added in (np.float32, *HALVES)),
        *((own, np.float32, 1.0) for own in HALVES),
    ],
)
def test_a_scaled_vector_is_added_with_the_roundings_of_numpy(own, added, keep):
    target, vector = np.random.default_rng(0).standard_normal((2, 1003))
    target, vector = target.astype(own), vector.astype(added)
    wide = np.float64 if own is np.float64 else np.float32
    expected = target * own(keep) + (wide(-0.3) * vector.astype(wide)).astype(own)
    for part in (slice(0, 0), slice(0, 3), slice(0, 1003), slice(1, 1002)):
        found = xp.asarray(target)
        add_scaled(found[part], -0.3, xp.asarray(vector)[part], keep)
        written = target.copy()
        written[part] = expected[part]
        assert found.get().tobytes() == written.tobytes()
