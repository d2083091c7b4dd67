"""PyTorch, Keras and JAX over our ranks, and programs that were written for mpi4py."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.cli.exec import with_delimiter as with_delimiter
    from mpitrain.torch.loop.count_check import compare_with_halves as compare_with_halves

FOLDERS = ("torch", "keras", "jax", "programs", "communicator")
COMMANDS = ("exec",)

offer_lazily(__name__, {"cli.exec": "with_delimiter", "torch.loop.count_check": "compare_with_halves"})
