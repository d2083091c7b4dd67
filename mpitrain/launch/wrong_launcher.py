"""The classic trap: the launcher of another MPI library started us."""

from collections.abc import Mapping

from mpitrain.launch.environment import environment_rank


def wrong_launcher(environment: Mapping[str, str], library: str, size: int | None) -> str | None:
    """The classic trap, in one line: another MPI's launcher started us. None if all is well.

    Then every process believes it is rank 0 of 1 or, with MPICH under a launcher that speaks PMIx, dies in MPI_Init.
    `library` is what MPI.Get_library_version() says, which may be asked before MPI starts; `size` is that of MPI's
    world, None before MPI starts. To say it once, let only the process speak whose `environment_rank` is 0.
    """
    launched = environment_rank(environment)
    if launched is None or launched.size is None or launched.size == 1:
        return None
    openmpi = "Open MPI" in library
    name = "Open MPI" if openmpi else library.split(" Version")[0].strip()
    if size == 1:
        trap = f"in each of them {name} sees only itself (rank 0 of 1)"
    elif size is None and name == "MPICH" and "PMIX_RANK" in environment and "pmix" not in library.lower():
        trap = "MPICH, built without PMIx, cannot start in them"
    else:
        return None
    if launched.launcher.startswith("srun"):
        right = "srun --mpi=pmix" if openmpi else "srun --mpi=pmi2"
    else:
        right = f"{name}'s own {'mpirun' if openmpi else 'mpiexec'}"
    return (
        f"{launched.launcher} started {launched.size} processes, but {trap}: "
        f"launch with {right}, or with `mpitrain run -n {launched.size}`, which finds the right one"
    )
