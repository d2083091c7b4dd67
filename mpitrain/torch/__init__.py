"""PyTorch over MPI: torch.distributed with a backend of ours, for PyTorch as pip installs it.

    import mpitrain.torch
    torch.distributed.init_process_group("mpitrain")

under mpirun or srun. Rank, size and addresses are those of the job; no environment variable need be set.
"""

from mpitrain.torch import outside
from mpitrain.torch.monitored_barrier import allow_monitored_barrier
from mpitrain.torch.versions import HAS_BACKEND_REGISTRY

if not HAS_BACKEND_REGISTRY:
    allow_monitored_barrier()
_STARTER = outside.starter()
if _STARTER is None:
    from mpitrain.torch import backend

    backend.register()
else:
    outside.register_gloo(_STARTER)


def instead_of_gloo() -> None:
    """Give programs that ask for gloo a group over MPI, which says that it is gloo. NCCL's groups stay NCCL's."""
    if _STARTER is None:
        backend.replace_gloo()
    else:
        outside.say_gloo(_STARTER)


__all__ = ["instead_of_gloo"]
