"""Numbers as NumPy's scalars, the way that programs get them from arrays: for generators and differential tests."""

import numpy as np
from hypothesis import strategies as st

INTEGERS = (np.uint8, np.int8, np.uint16, np.int16, np.int32, np.uint64, np.int64)


def smallest(value):
    """Return an equal value in the smallest type of NumPy that holds it, which overflows first; also within tuples."""
    if isinstance(value, dict):
        return {name: smallest(one) for name, one in value.items()}
    if type(value) in (tuple, list):
        return type(value)(map(smallest, value))
    if type(value) is float:
        return np.float32(value) if float(np.float32(value)) == value else np.float64(value)
    return np.min_scalar_type(value).type(value) if type(value) in (int, bool) else value


def integers(least, most):
    """Return a strategy of Hypothesis for whole numbers, of Python's type or of one of NumPy's."""
    kinds = [kind for kind in INTEGERS if np.iinfo(kind).min <= least and most <= np.iinfo(kind).max]
    return st.builds(lambda kind, value: kind(value), st.sampled_from([int, *kinds]), st.integers(least, most))
