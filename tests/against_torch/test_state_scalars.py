"""A PyTorch loop takes NumPy's scalars for its options, and continues with Python's."""

import os
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch")

with patch.dict(os.environ, TORCHELASTIC_RUN_ID="tests"):  # so that MPI stays off in this process
    from mpitrain.torch import State

from numpy_scalars import smallest  # noqa: E402

from mpitrain import virtual  # noqa: E402

pytestmark = pytest.mark.torch

POINTS = torch.utils.data.TensorDataset(torch.linspace(-1, 1, 600).reshape(300, 2))


def trained(folder, n, epochs):
    def program(world):
        model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimiser = torch.optim.SGD(model.parameters(), 0.1)
        state = State(folder, world=world, model=model, optimiser=optimiser, progress="none", **n({"keep": 3}))
        options = {"global_batch": 200, "epochs": epochs, "microbatches": 2, "seed": 255, "drop_last": False}
        for step in state.steps(POINTS, **n(options)):
            for (x,) in step:
                step.backward(model(x).square().mean())
            optimiser.step()
            optimiser.zero_grad()
        return model.weight.detach().numpy()

    return virtual.run(program, 1).results[0]


def test_a_loop_continues_with_the_other_kind(tmp_path):
    trained(tmp_path / "run", smallest, 1)
    np.testing.assert_array_equal(trained(tmp_path / "run", dict, 2), trained(tmp_path / "whole", dict, 2))
