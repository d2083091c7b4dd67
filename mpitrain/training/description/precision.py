"""In which numbers a network computes, and how its parameters stay exact: masters in float32, a copy to work with.

| precision | values and gradients in the network | masters | extra                                              |
| fp64      | float64                             | same    | to compare ways that round in another order        |
| fp32      | float32                             | same    |                                                    |
| tf32      | float32, products by tensor cores   | same    | on GPUs: ops/product_precision.py                  |
| int16     | float32, large products on integers | same    | on CPUs: ops/product_precision.py                  |
| bf16      | bfloat16                            | float32 |                                                    |
| fp16      | float16                             | float32 | losses are scaled, since small gradients are lost  |

Micikevicius et al. 2018, sections 3.1 and 3.2. The optimiser reads gradients of the half type, moves the masters,
and writes the rounded copy in the same pass.
"""

from typing import Any, NamedTuple

import numpy as np


class Precision(NamedTuple):
    """`kind` is the network's type; `scaled`: losses are."""

    kind: str
    scaled: bool = False

    @property
    def dtype(self) -> np.dtype[Any]:
        if self.kind == "bfloat16":
            import ml_dtypes  # noqa: F401  (NumPy knows the name from it; half a second that others need not wait)
        return np.dtype(self.kind)


PRECISIONS = {
    "fp64": Precision("float64"),
    "fp32": Precision("float32"),
    "tf32": Precision("float32"),
    "int16": Precision("float32"),
    "bf16": Precision("bfloat16"),
    "fp16": Precision("float16", scaled=True),
}
