"""`mpitrain export-schedule allreduce --algorithm ring -n 8 --output ring.xml`: a schedule for MSCCL or LogGOPSim."""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli.arguments import Ranks, algorithms, check_ranks, nbytes_of, one_collective, ranks_for, with_steps
from mpitrain.cli.inputs import algorithm_files
from mpitrain.collectives.algorithm import segments_of
from mpitrain.collectives.formats.goal import to_goal
from mpitrain.collectives.formats.msccl_export import to_msccl
from mpitrain.collectives.step_table import root_for
from mpitrain.errors import UsageError

MOST_RANKS = 1 << 16


def export_schedule(
    collective: str = "allreduce",
    *others: Annotated[str, Parameter(group="Parameters")],
    algorithm: str | None = None,
    output: Path,
    ranks: Ranks | None = None,
    root: int | None = None,
    nbytes: str | None = None,
) -> None:
    """Write an algorithm for a number of ranks as MSCCL's XML, or as GOAL for the simulator LogGOPSim.

    An algorithm of your own is proved first. --algorithm FILE.xml reads the XML again.

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan or exscan. For GOAL also
        barrier or gossip.
    others
        The algorithm, as in `export-schedule ring`. You may omit the collective before it.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, or ring.xml. For a torus, give its sides:
        "multiport_swing(sides=4+4)".
    output
        The file to write: NAME.xml for MSCCL, NAME.goal for LogGOPSim.
    ranks
        Number of ranks. Default: 8, or that of an XML file or of the sides.
    root
        The root, for bcast, reduce, gather and scatter. Default: 0, or that of an XML file.
    nbytes
        The size of all the data, such as 1M. GOAL needs it. It also chooses the segments of an algorithm that has some.
    """
    from mpitrain.analysis.prove import proved

    collective, algorithm = one_collective([collective, *others], algorithm)
    if algorithm is None:
        raise UsageError("export-schedule: expected an algorithm, as in export-schedule ring --output ring.xml")
    suffix = output.suffix.lower()
    if suffix not in (".xml", ".goal"):
        raise UsageError(f"--output {output}: expected a name that ends in .xml for MSCCL, or in .goal for LogGOPSim")
    if suffix == ".goal" and nbytes is None:
        raise UsageError(f"--output {output}: GOAL lists the bytes of each message: expected --nbytes, such as 1M")
    check_outputs({"--output": output}, algorithm_files(algorithm))
    asked, *more = algorithms(collective, algorithm).values()
    if more:
        raise UsageError(f"--algorithm {algorithm}: expected one algorithm, since a file holds one")
    found = with_steps(asked, "export")
    ranks = ranks_for([found], ranks, 8)
    check_ranks(ranks, MOST_RANKS)
    size = 0 if nbytes is None else nbytes_of(nbytes)
    if nbytes is not None:
        found = found.fitted(segments=segments_of(size))
    if found.rooted and root is None:
        root = root_for(found)
    schedule = found.schedule(ranks, **({} if root is None else {"root": root}))
    proved(found, ranks, schedule.root)
    text, beyond_runtime = (to_goal(schedule, size), []) if suffix == ".goal" else to_msccl(schedule)
    write_asked("--output", output, text)
    print(f"{schedule}: {output}")
    for limit in beyond_runtime:
        print(f"mpitrain reads this file, but MSCCL's runtime will not: {limit}")
