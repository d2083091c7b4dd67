"""The GPU that the emulated device plays, and the memory that its arrays take of it.

Grids and blocks have the same limits on all of these GPUs (module.py).
"""

from typing import NamedTuple


class Limits(NamedTuple):
    """Bytes of a GPU: the `shared` memory that a block can ask for, static and dynamic together, and its `memory`."""

    shared: int
    memory: int


BY_CAPABILITY = {
    70: Limits(96 << 10, 16 << 30),  # V100
    75: Limits(64 << 10, 16 << 30),  # T4
    80: Limits(163 << 10, 40 << 30),  # A100
    86: Limits(99 << 10, 24 << 30),  # A10
    89: Limits(99 << 10, 24 << 30),  # L4
    90: Limits(227 << 10, 80 << 30),  # H100
    100: Limits(227 << 10, 180 << 30),  # B200
    120: Limits(99 << 10, 32 << 30),  # RTX 5090
}

capability = 90  # tests set others
pool_bytes = {"used": 0, "most": 0}


def played() -> Limits:
    """Return the limits of the GPU that the device plays."""
    return BY_CAPABILITY[capability]
