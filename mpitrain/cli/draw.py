"""`mpitrain draw allreduce --algorithm ring -n 4`: a schedule as text, round by round, or as a page that moves."""

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli.arguments import Ranks, algorithms, check_ranks, ranks_for, ring_of_sequence
from mpitrain.cli.inputs import algorithm_files
from mpitrain.collectives.algorithm import Algorithm, Opaque
from mpitrain.collectives.step_table import root_for
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.training.command.flags import Whole


def draw(
    collective: str = "allreduce",
    *,
    algorithm: str | None = None,
    ranks: Ranks | None = None,
    root: int | None = None,
    microbatches: Whole = 8,
    html: Annotated[Path | None, Parameter(negative="")] = None,
    network: str | None = None,
    alpha: float | None = None,
    beta: float | None = None,
    gamma: float | None = None,
    code: bool = True,
) -> None:
    """Draw an algorithm: what each rank sends to which other rank, round by round. Or a pipeline: what each stage does.

    A wrong algorithm is drawn up to its error, which is explained below.

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan, barrier or gossip;
        or pipeline; or sequence, for ring attention; or space, for the halos of a convolution; or shard, for hybrid
        sharding.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, my_ring.py:my_allreduce, or MSCCL's
        ring.xml. Several: ring,my_ring.py. Default: all.
    ranks
        Number of ranks, or of stages. Default: 4, or that of an XML file.
    root
        The root, for bcast, reduce, gather and scatter. Default: 0, or that of an XML file.
    microbatches
        Number of microbatches, for a pipeline.
    html
        Write a page for a browser to this file instead: play the rounds one by one, or two algorithms side by side.
    network
        For the page, on which interconnect: a TOML file, or one that is included, such as cluster. Default: flat.
        On a torus the page shows each link's load.
    alpha
        For the page, on a flat interconnect: seconds for each message (default: 1.5e-6).
    beta
        Seconds for each byte sent (default: 8e-11, which is 100 Gb/s).
    gamma
        Seconds for each byte summed (default: 5e-11).
    code
        Show the code on the page. Use --no-code for students who will write it.
    """
    costs = {"alpha": alpha, "beta": beta, "gamma": gamma}
    given = next((name for name, value in {"network": network, **costs}.items() if value is not None), None)
    if given and (html is None or collective == "pipeline"):
        raise UsageError(f"draw --{given}: expected --html too, and no pipeline: it sets the times that a page shows")
    check_outputs({"--html": html}, [network, *algorithm_files(algorithm)])
    if collective == "pipeline":
        draw_pipelines(algorithm, ranks_for([], ranks, 4), microbatches, html, code)
        return
    if collective in ("space", "shard"):
        draw_dimension(collective, ranks_for([], ranks, 4), algorithm, html)
        return
    from mpitrain.analysis.prove import applicable

    found = (
        ring_of_sequence(algorithm) if collective == "sequence" else list(algorithms(collective, algorithm).values())
    )
    ranks = ranks_for(found, ranks, 4)
    check_ranks(ranks, 64)
    root = max(map(root_for, found)) if root is None else root
    if collective == "sequence" and html is None:
        from mpitrain.parallel.sequence import drawn

        print(f"{drawn(ranks)}\n\nKeys and values travel by an allgather, their gradients by a reduce-scatter:\n")
    if opaque := next((one for one in found if isinstance(one, Opaque)), None):
        raise ScheduleError(f"{opaque}: the MPI library does not show its steps, so there is nothing to draw")
    known, missing = list[Algorithm](), list[ScheduleError]()
    for one in found:
        assert isinstance(one, Algorithm)
        try:
            applicable(one, [ranks])
            known.append(one)
        except ScheduleError as error:
            missing.append(error)
    if not known:
        raise missing[0]
    faults = as_text(known, ranks, root) if html is None else as_page(known, ranks, root, network, costs, html, code)
    for refusal in missing:
        print(f"left out: {refusal}", flush=True)
    if faults:
        raise faults[0]


def as_text(found: list[Algorithm], ranks: int, root: int) -> list[ScheduleError]:
    """Print them, and give what is wrong."""
    from mpitrain.analysis.consensus import consensus
    from mpitrain.analysis.draw import drawn

    pictures, faults = [], []
    for one in found:
        picture, fault = drawn(one.schedule(ranks, **({"root": root} if one.rooted else {})))
        if one.collective == "gossip" and fault is None:
            picture += f"\n\n{consensus(one, ranks)}"
        pictures.append(picture)
        faults += [fault] if fault else []
    print("\n\n".join(pictures), flush=True)
    return faults


def as_page(
    found: list[Algorithm],
    ranks: int,
    root: int,
    network: str | None,
    costs: dict[str, float | None],
    path: Path,
    code: bool,
) -> list[ScheduleError]:
    """Write a page of the algorithms, and return the errors of the wrong ones."""
    from mpitrain.cli.price import network_of
    from mpitrain.tools.pages.film import film, racing_film
    from mpitrain.tools.pages.page import films

    on = network_of(network, **costs)
    make = racing_film if len(found) > 1 else film
    made = [make(one, ranks, on, root) for one in found]
    write_page(path, films(", ".join(str(one) for one in found[:3]), [picture for picture, _ in made], code))
    return [fault for _, fault in made if fault]


def draw_pipelines(name: str | None, stages: int, microbatches: int, html: Path | None, code: bool) -> None:
    from mpitrain.parallel.pipeline_schedules import SCHEDULES
    from mpitrain.parallel.pipeline_timeline import drawn

    names = SCHEDULES if name is None else [name]
    if html is None:
        print("\n\n".join(drawn(name, stages, microbatches) for name in names))
    else:
        from mpitrain.tools.pages.film import pipeline
        from mpitrain.tools.pages.page import films

        write_page(html, films("pipelines", [pipeline(name, stages, microbatches) for name in names], code))


def draw_dimension(name: str, ranks: int, algorithm: str | None, html: Path | None) -> None:
    """Print what the ranks along the dimension space or shard of a mesh hold and exchange."""
    from mpitrain.parallel.space.picture import drawn

    if algorithm is not None or html is not None:
        raise UsageError(f"draw {name}: expected no --algorithm and no --html; it prints one exchange, as text")
    check_ranks(ranks, 64)
    print(drawn(ranks) if name == "space" else drawn_groups(ranks))


def drawn_groups(ranks: int) -> str:
    """Return a table of who exchanges with whom in a step, for each mesh of `data` and `shard` on so many ranks."""
    tables = []
    for size in [size for size in range(2, ranks) if ranks % size == 0] or [ranks]:
        lines = [f"--mesh data={ranks // size},shard={size}", " " * 12 + "".join(f"shard {n:<4}" for n in range(size))]
        for first in range(0, ranks, size):
            lines += [" " * 12 + "  |       " * size] * (first > 0)
            lines.append(f"replica {first // size:<4}" + " = ".join(f"rank {first + n:<2}" for n in range(size)))
        tables.append("\n".join(map(str.rstrip, lines)))
    legend = (
        f"hybrid sharding, {ranks} rank{'s' * (ranks > 1)}\n"
        "  =   within a replica: a reduce-scatter of the gradients, and an allgather of the parameters\n"
        "  |   between replicas, in between these two: the --strategy, on one shard"
    )
    return "\n\n".join([legend, *tables])


def write_page(path: Path, text: str, option: str = "--html") -> None:
    write_asked(option, path, text)
    print(f"page: {path} (open it in a browser)", flush=True)
