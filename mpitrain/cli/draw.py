"""`mpitrain draw allreduce --algorithm ring -n 4`: a schedule or a program as text, a picture, or a page that moves."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli.arguments import (
    NO_COLLECTIVES,
    ONE_PARTNER,
    Bandwidth,
    Latency,
    Ranks,
    algorithms,
    by_collective,
    check_picture,
    check_ranks,
    ranks_for,
    ring_of_sequence,
    spelled_words,
    split_words,
    with_steps,
)
from mpitrain.cli.inputs import algorithm_files
from mpitrain.collectives.algorithm import Algorithm, Opaque
from mpitrain.collectives.catalogue import listed
from mpitrain.collectives.load import is_program
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.step_table import root_for
from mpitrain.errors import ScheduleError, UsageError
from mpitrain.interconnect.read import network_name
from mpitrain.training.command.flags import Whole


def draw(
    collective: str | None = None,
    *others: Annotated[str, Parameter(group="Parameters")],
    algorithm: str | None = None,
    topology: str | None = None,
    ranks: Ranks | None = None,
    root: int | None = None,
    microbatches: Whole = 8,
    output: Annotated[Path | None, Parameter(name=["-o", "--output"], negative="")] = None,
    html: Annotated[Path | None, Parameter(negative="")] = None,
    network: str | None = None,
    latency: Latency = None,
    bandwidth: Bandwidth = None,
    alpha: float | None = None,
    beta: float | None = None,
    gamma: float | None = None,
    code: bool = True,
) -> int:
    """Draw an algorithm: what each rank sends to which other rank, round by round. Or a pipeline: what each stage does.

    For a slide: `mpitrain draw ring tree gossip -o slide.svg`. A gossip alone shows its graph, its mixing matrix, its
    spectral gap and its error. A wrong algorithm is drawn up to its error, which is explained below.

    A program for mpi4py runs on virtual ranks, and its messages are drawn: `mpitrain draw program.py -n 4`. Its own
    arguments come last, behind two dashes: `mpitrain draw program.py -n 4 -- --steps 3`.

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan, barrier or gossip;
        or pipeline; or sequence, for ring attention; or space, for the halos of a convolution; or shard, for hybrid
        sharding. Default: allreduce. You may omit it, and name only algorithms. Or a program.
    others
        Algorithms, or files with your own. They may be for different collectives: ring tree.bcast gossip my_ring.py.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, my_ring.py:my_allreduce, or MSCCL's
        ring.xml. Several: ring,my_ring.py. Default: all.
    topology
        The graph of the gossip: a name such as ring or star, or a file with edges or a matrix. Several: ring,star.
    ranks
        Number of ranks, or of stages. Default: 4, and 8 for a picture of algorithms; or that of a file.
    root
        The root, for bcast, reduce, gather and scatter. Default: 0, or that of an XML file.
    microbatches
        Number of microbatches, for a pipeline.
    output
        Write a picture to this file instead: .svg, .pdf or .png. It shows the ranks against time.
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
    typed = {"network": network, "latency": latency, "bandwidth": bandwidth, **costs}
    if collective is not None and is_program(collective):
        unused = {"algorithm": algorithm, "topology": topology, "root": root, **typed}
        if given := next((name for name, value in unused.items() if value is not None), None):
            raise UsageError(f"draw {collective} --{given}: not for a program; put the program's arguments behind --")
        return draw_program([collective, *others], ranks_for([], ranks, 4), output, html, code)
    given = next((name for name, value in typed.items() if value is not None), None)
    network = network_name(network, latency, bandwidth)
    if given and (html is None or collective == "pipeline"):
        raise UsageError(f"draw --{given}: expected --html too, and no pipeline: it sets the times that a page shows")
    collective, names = split_words(*spelled_words([collective, *others], algorithm), topology)
    graphs = listed(topology or "")
    check_files(output, html, [network, *algorithm_files(",".join(names)), *names, *graphs], collective)
    algorithm = ",".join(names) or None
    if collective == "pipeline":
        draw_pipelines(names, ranks_for([], ranks, 4), microbatches, html, code)
        return 0
    if collective in ("space", "shard"):
        draw_dimension(collective, ranks_for([], ranks, 4), algorithm, html)
        return 0
    from mpitrain.analysis.prove import applicable

    found: Sequence[Algorithm | Opaque]
    if collective == "sequence":
        found = ring_of_sequence(algorithm)
    elif collective is None:
        pairs = by_collective(names, topology, says=output is None and html is None)
        found = [one for of, name in pairs for one in algorithms(of, name).values()]
    else:
        default = ONE_PARTNER if collective == "gossip" and output else None
        found = list(algorithms(collective, algorithm or default).values())
    ranks = ranks_for(found, ranks, 8 if output else 4)
    check_ranks(ranks, 1024 if html is None and all(one.collective == "gossip" for one in found) else 64)
    root = max(map(root_for, found)) if root is None else root
    if collective == "sequence" and html is None:
        from mpitrain.parallel.sequence import drawn

        print(f"{drawn(ranks)}\n\nKeys and values travel by an allgather, their gradients by a reduce-scatter:\n")
    drawable = [with_steps(one, "draw") for one in found]
    known, missing = list[Algorithm](), list[ScheduleError]()
    for one in drawable:
        try:
            applicable(one, [ranks])
            known.append(one)
        except ScheduleError as error:
            missing.append(error)
    if not known:
        raise missing[0]
    if html is not None:
        faults = as_page(known, ranks, root, network, costs, html, code)
    else:
        schedules = [one.schedule(ranks, **({"root": root} if one.rooted else {})) for one in known]
        faults = as_text(schedules) if output is None else as_picture(schedules, output)
    for refusal in missing:
        print(f"left out: {refusal}", flush=True)
    if faults:
        raise faults[0]
    return 0


def check_files(
    output: Path | None, html: Path | None, inputs: Sequence[str | None], collective: str | None = None
) -> None:
    """Raise `UsageError` if the picture or the page cannot be written, or would replace one of the `inputs`."""
    check_outputs({"--html": html, "--output": output}, inputs)
    if output is not None:
        if html is not None:
            raise UsageError("draw --output: expected no --html: draw the picture and the page in two commands")
        if collective in NO_COLLECTIVES:
            raise UsageError(f"draw --output: expected a collective, not {collective}")
        check_picture(output, "--output")


def draw_program(command: list[str], ranks: int, output: Path | None, html: Path | None, code: bool) -> int:
    """Run a program on virtual ranks, and draw its messages, also if it fails. Return the exit code, as `exec` does."""
    from mpitrain.cli.exec import named_files, report_failure
    from mpitrain.programs.message_log import MessageLog
    from mpitrain.tools.pages import program
    from mpitrain.tools.pages.page import films

    check_ranks(ranks, 64)
    check_files(output, html, named_files(command))
    log = MessageLog(command, ranks)
    log.run()
    if output is not None:
        program.draw_slide(output, log)
        print(f"picture: {output}", flush=True)
    elif html is not None:
        write_page(html, films(command[0], [program.film_of(log)], code))
    else:
        print(program.text_of(log), flush=True)
    return 0 if log.error is None else report_failure(log.error, command)


def as_text(schedules: Sequence[Schedule]) -> list[ScheduleError]:
    """Print the schedules, and return the errors of the wrong ones."""
    from mpitrain.analysis.draw import drawn

    pictures, faults = zip(*map(drawn, schedules), strict=True)
    print("\n\n".join(pictures), flush=True)
    return [fault for fault in faults if fault]


def as_picture(schedules: Sequence[Schedule], path: Path) -> list[ScheduleError]:
    """Write a picture of the schedules, and return the errors of the wrong ones."""
    from mpitrain.analysis.draw import fault_of
    from mpitrain.analysis.draw_gossip import mixing_of
    from mpitrain.tools.pages.slide import draw_rounds
    from mpitrain.tools.pages.slide_gossip import draw_gossips

    faults = [fault_of(one) for one in schedules]
    if any(faults) or any(one.algorithm.collective != "gossip" for one in schedules):
        draw_rounds(path, schedules, faults)
    else:
        draw_gossips(path, [mixing_of(one) for one in schedules])
    print(f"picture: {path}", flush=True)
    return [fault for fault in faults if fault]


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


def draw_pipelines(named: list[str], stages: int, microbatches: int, html: Path | None, code: bool) -> None:
    from mpitrain.parallel.pipeline_schedules import SCHEDULES
    from mpitrain.parallel.pipeline_timeline import drawn

    names = named or list(SCHEDULES)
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
