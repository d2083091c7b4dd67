"""PowerSGD's own QR decomposition, against LAPACK's."""

import numpy as np
import pytest

from mpitrain.parallel.compressors import orthonormal


@pytest.mark.parametrize("shape", [(1, 1), (2, 1), (5, 4), (4, 4), (1003, 7)])
def test_it_is_the_q_of_lapack(shape):
    matrix = np.random.default_rng(0).standard_normal(shape)
    np.testing.assert_allclose(orthonormal(matrix), np.linalg.qr(matrix)[0], atol=1e-12)


@pytest.mark.parametrize("matrix", [np.zeros((7, 3)), np.ones((7, 3))])
def test_dependent_columns_get_a_whole_basis(matrix):
    basis = orthonormal(matrix)
    np.testing.assert_allclose(basis.T @ basis, np.eye(3), atol=1e-12)
    np.testing.assert_allclose(basis @ basis.T @ matrix, matrix, atol=1e-12)
