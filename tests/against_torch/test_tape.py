"""Every rule of the tape against PyTorch's autograd in float64: the value and the first three derivatives."""

import numpy as np
import pytest
from tape_cases import CASES, arrays_of, by_numpy, derivatives, evaluated, sides_of, summed

pytestmark = pytest.mark.torch

torch = pytest.importorskip("torch")


class Torch:
    """PyTorch, also under the names of NumPy that it lacks."""

    power, conjugate = staticmethod(torch.pow), staticmethod(torch.conj)

    def __getattr__(self, name):
        return getattr(torch, name)


def by_torch(case, names, order):
    names = {name: torch.tensor(x) if isinstance(x, np.ndarray) else x for name, x in names.items()}
    arrays = [names[letter].requires_grad_() for letter in case.letters]
    found = [[evaluated(case.in_torch, names | {"np": Torch(), "F": torch.nn.functional})]]
    for _ in range(order):
        number = sum(summed(torch, y, torch.tensor) for y in found[-1]) + sum(0 * x.sum().real for x in arrays)
        found.append(torch.autograd.grad(number, arrays, create_graph=True))
    return [[y.detach().resolve_conj().resolve_neg().numpy() for y in level] for level in found]


@pytest.mark.parametrize("shapes", [pytest.param(slice(1), marks=pytest.mark.gate), slice(1, 9)], ids=["one", "more"])
@pytest.mark.parametrize("case", CASES, ids=str)
def test_values_and_derivatives_are_pytorchs(case, shapes):
    for number, sides in list(enumerate(sides_of(case, 9)))[shapes]:
        names, order = arrays_of(sides), 3 if number == 3 else 2
        if by_numpy(case, names) is None:
            continue
        found = derivatives(case, names, order)
        try:
            expected = by_torch(case, names, order)
        except (RuntimeError, IndexError, UserWarning):
            if min(sides) > 0:
                raise
            continue  # PyTorch refuses more empty arrays than NumPy does
        for depth, (ours, theirs) in enumerate(zip(found, expected, strict=True)):
            for x, y in zip(ours, theirs, strict=True):
                assert x.shape == y.shape
                np.testing.assert_allclose(x, y, rtol=1e-8, atol=1e-10, err_msg=f"derivative {depth}, sides {sides}")
