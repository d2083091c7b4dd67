"""PyTorch over MPI, for PyTorch as pip installs it. `State` makes a training loop a run of mpitrain.

The import also gives torch.distributed a backend:

    import mpitrain.torch
    torch.distributed.init_process_group("mpitrain")

under mpirun or srun. Rank, size and addresses are those of the job; no environment variable need be set.

The backend takes more than gloo: tensors that are not contiguous, `all_gather` of unequal sizes, and `ReduceOp.AVG` of
integers, which rounds towards zero. A group's methods take one tensor, not a list with one for each GPU. A callback of
a future may make collectives of the same group, but must not wait for a later one.
"""

from typing import TYPE_CHECKING, Any

from mpitrain.engines import init as _init  # `mpitrain.torch.init` is Horovod's name
from mpitrain.errors import TORCH_LOOP, UsageError
from mpitrain.torch import outside
from mpitrain.torch.monitored_barrier import allow_monitored_barrier
from mpitrain.torch.versions import HAS_BACKEND_REGISTRY

if TYPE_CHECKING:
    from mpitrain.torch.loop.state import State, Step

if not HAS_BACKEND_REGISTRY:
    allow_monitored_barrier()
if outside.STARTER is not None:
    outside.register_gloo(outside.STARTER)
elif _init.own_world is None:  # virtual ranks have no torch.distributed
    from mpitrain.torch import backend

    backend.register()


def instead_of_gloo() -> None:
    """Give programs that ask for gloo a group over MPI, which says that it is gloo. NCCL's groups stay NCCL's."""
    if outside.STARTER is not None:
        outside.say_gloo(outside.STARTER)
    elif _init.own_world is None:
        backend.replace_gloo()


class _NotHorovod(UsageError, AttributeError):
    """Ends a program with one line, and lets `hasattr` say no."""


def __getattr__(name: str) -> Any:
    if name in ("State", "Step"):  # a program that only wants the backend does not load the training
        from mpitrain.torch.loop import state

        return getattr(state, name)
    if name in ("init", "rank", "size", "local_rank", "DistributedOptimizer", "broadcast_parameters", "elastic"):
        raise _NotHorovod(f"mpitrain.torch.{name} is Horovod's name; expected {TORCH_LOOP}")
    raise AttributeError(f"module 'mpitrain.torch' has no attribute {name!r}")


__all__ = ["State", "Step", "instead_of_gloo"]
