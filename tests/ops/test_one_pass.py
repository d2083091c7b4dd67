"""Steps that go through memory together have the bits that they have one after the other."""

import ml_dtypes
import numpy as np
import pytest

from mpitrain.base.native import kernel_path
from mpitrain.ops.flat import OnePass, add_scaled
from mpitrain.optim import SGD, AdamW, Lion


@pytest.mark.parametrize("count", [0, 1, 2049, 300_003])
@pytest.mark.parametrize("half", [None, ml_dtypes.bfloat16, np.float16])
@pytest.mark.parametrize("kind", [SGD, AdamW, Lion])
def test_one_pass_has_the_bits_of_several(kind, half, count):
    def run(is_allowed):
        values, gradients, drift = np.random.default_rng(count).standard_normal((3, count), np.float32)
        copy = None if half is None else np.zeros(count, half)
        gradients = gradients.astype(half or np.float32)
        decayed = [slice(count // 7, count // 3), slice(count // 2, count)]
        optimiser = kind(values, weight_decay=0.1, weights=decayed)
        with OnePass(is_allowed, values, gradients):
            add_scaled(values, 0.9, drift)
            optimiser.step(gradients, 0.1, 0.5, copy)
            add_scaled(drift[count // 5 :], -0.25, values[count // 5 :], 0.9)
        return [one.tobytes() for one in (values, drift, *optimiser.state().values(), copy) if one is not None]

    assert run(True) == run(False)


@pytest.mark.skipif(kernel_path().kernels is None, reason="without compiled kernels, each step runs at once")
def test_steps_wait_for_the_end_of_the_pass_and_must_lie_in_its_vectors():
    values, other = np.ones((2, 10), np.float32)
    with OnePass(True, values):
        add_scaled(values, 2.0, other)
        assert values[0] == 1
    assert values[0] == 3
    with pytest.raises(ValueError, match="expected a range of the vectors of this pass"), OnePass(True, values):
        add_scaled(other, 2.0, other.copy())
