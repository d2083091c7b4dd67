"""Writing safetensors files piece by piece: their tensors together may be more than there is memory for."""

import json
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from math import prod
from typing import Any

import numpy as np

from mpitrain.data.array_files import DTYPES

KINDS = {np.dtype(code).name: name for name, code in DTYPES.items() if code != "bfloat16"} | {"bfloat16": "BF16"}
"""What safetensors calls NumPy's types."""


def safetensors(
    kinds: Mapping[str, tuple[np.dtype, tuple[int, ...]]],
    arrays: Iterable[np.ndarray],
    about: Mapping[str, str] | None = None,
) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a file with tensors of these types and shapes: a length, a table in JSON, and the numbers.

    `arrays` are the tensors in the same order, each whole or in blocks of rows.
    """
    table, end = dict[str, Any]({"__metadata__": about} if about else {}), 0
    for name, (dtype, shape) in kinds.items():
        start, end = end, end + dtype.itemsize * prod(shape)
        table[name] = {"dtype": KINDS[dtype.name], "shape": shape, "data_offsets": (start, end)}
    head = json.dumps(table).encode()
    head = head.ljust(-(-len(head) // 8) * 8)
    numbers = (np.ascontiguousarray(array).reshape(-1).view(np.uint8).data for array in arrays)
    return chain([len(head).to_bytes(8, "little"), head], numbers)
