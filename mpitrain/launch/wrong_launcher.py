"""The classic trap: the launcher of another MPI library started us."""

from collections.abc import Mapping

from mpitrain.launch.environment import environment_rank
from mpitrain.launch.library import NoMpi, name_of


class WrongLauncher(NoMpi):
    """Raised with the text of `wrong_launcher`."""


def wrong_launcher(environment: Mapping[str, str], library: str, size: int | None) -> str | None:
    """The classic trap, in one line: another MPI's launcher started us. None if all is well.

    Then every process believes it is rank 0 of 1 or, with MPICH under a launcher that speaks PMIx, dies in MPI_Init.
    `library` is what MPI.Get_library_version() says, which may be asked before MPI starts; `size` is that of MPI's
    world, None before MPI starts. To say it once, let only the process speak whose `environment_rank` is 0. If the
    launcher tells no size, that one cannot know, and rank 1 speaks.
    """
    launched = environment_rank(environment)
    if launched is None or launched.size == 1 or (launched.size is None and launched.rank == 0):
        return None
    name = name_of(library)
    if size == 1:
        trap = f"in each of them {name} sees only itself (rank 0 of 1)"
    elif size is None and name == "MPICH" and "PMIX_RANK" in environment and "pmix" not in library.lower():
        trap = "MPICH, built without PMIx, cannot start in them"
    else:
        return None
    if launched.launcher.startswith("srun"):
        from mpitrain.launch.slurm import kind_for

        right = f"srun --mpi={kind_for(library, environment) or 'pmi2'}"
    else:
        right = f"{name}'s own {'mpirun' if name == 'Open MPI' else 'mpiexec'}"
    return (
        f"{launched.launcher} started {launched.size or 'several'} processes, but {trap}: "
        f"launch with {right}, or with `mpitrain run -n {launched.size or 'N'}`, which finds the right one"
    )
