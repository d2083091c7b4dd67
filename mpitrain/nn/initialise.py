"""Where parameters start: functions of a numpy Generator and a shape, float64, so that every dtype starts alike.

A weight's last axis counts its outputs; all others together are the inputs each output sums over (the fan-in).
"""

import math
from collections.abc import Callable

import numpy as np

__all__ = ["he_normal", "lecun_normal", "normal", "ones", "uniform", "zeros"]


def zeros(generator: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray:
    """Return float64 zeros, the usual initial value of a bias.

    Args:
        generator: Not used.
        shape: The parameter's shape.
    """
    return np.zeros(shape)


def ones(generator: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray:
    """Return float64 ones, the usual initial value of a gain.

    Args:
        generator: Not used.
        shape: The parameter's shape.
    """
    return np.ones(shape)


def he_normal(generator: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray:
    """Draw normal values with variance 2 / fan-in (He et al. 2015, eq. 10).

    This keeps the scale of signals through ReLUs.

    Args:
        generator: The source of random numbers.
        shape: The parameter's shape. Its last axis counts the outputs; the product of the others is the fan-in.

    Returns:
        A float64 array of that shape.
    """
    return generator.standard_normal(shape) * math.sqrt(2 / math.prod(shape[:-1]))


def lecun_normal(generator: np.random.Generator, shape: tuple[int, ...]) -> np.ndarray:
    """Draw normal values with variance 1 / fan-in (LeCun et al. 1998, section 4.6).

    Use it for a weight that no ReLU follows.

    Args:
        generator: The source of random numbers.
        shape: The parameter's shape. Its last axis counts the outputs; the product of the others is the fan-in.

    Returns:
        A float64 array of that shape.
    """
    return generator.standard_normal(shape) * math.sqrt(1 / math.prod(shape[:-1]))


def normal(deviation: float) -> Callable[[np.random.Generator, tuple[int, ...]], np.ndarray]:
    """Make an initialiser that draws normal values with mean 0, whatever the fan-in.

    Args:
        deviation: The standard deviation.

    Returns:
        A function of a generator and a shape, for a layer's `initialise` argument.
    """
    return lambda generator, shape: generator.standard_normal(shape) * deviation


def uniform(bound: float) -> Callable[[np.random.Generator, tuple[int, ...]], np.ndarray]:
    """Make an initialiser that draws uniform values around 0, whatever the fan-in.

    Args:
        bound: Values lie between -bound and bound.

    Returns:
        A function of a generator and a shape, for a layer's `initialise` argument.
    """
    return lambda generator, shape: generator.uniform(-bound, bound, shape)
