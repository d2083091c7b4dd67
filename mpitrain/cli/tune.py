"""`mpitrain run -n 8 tune`: measure all ways, so that `auto` knows."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_nothing_lost, check_outputs
from mpitrain.cli.arguments import Sizes, check_at_least, sizes_of
from mpitrain.cli.bench import check_room
from mpitrain.cli.explain import collectives_of
from mpitrain.cli.inputs import tuning_file
from mpitrain.engines.agreement import agreed
from mpitrain.errors import UsageError
from mpitrain.tools.measure.alternating import machine_of, method_of
from mpitrain.tools.measure.search import measure
from mpitrain.training.command.flags import Whole
from mpitrain.tuning.candidates import Candidate
from mpitrain.tuning.measured import Measured, PlaceTable, as_text, merged, read_tables
from mpitrain.tuning.openmpi_rules import rules
from mpitrain.world import World


def tune(
    *collectives: str,
    nbytes: Sizes = ("256", "1K", "4K", "16K", "64K", "256K", "1M", "4M", "16M"),
    out: Path = Path("tuning.json"),
    rounds: Whole = 15,
    export: Annotated[tuple[Literal["openmpi"], Path] | None, Parameter(negative="")] = None,
) -> None:
    """Measure every algorithm on these ranks, so that --algorithm auto takes the fastest.

    The MPI library's own algorithms are measured, too. To use the resulting file, name it in MPITRAIN_TUNING or with
    --tuning. A file can hold results for several numbers of ranks: each run adds its own, or replaces older ones. All
    times are those of plans on float32 in memory from world.empty.

    Parameters
    ----------
    collectives
        Such as allreduce bcast. Default: all.
    nbytes
        Sizes of the whole buffer, such as 64K,1M or 64K 1M. auto interpolates between them; where the best algorithm
        changes, sizes in between are measured too.
    out
        File to write to.
    rounds
        Samples of each algorithm; very slow ones get two.
    export
        openmpi FILE: measure Open MPI's own algorithms too, and write the best ones as rules for Open MPI.
    """
    names, sizes = collectives_of(collectives), sizes_of(nbytes)
    check_at_least("--rounds", rounds)
    from mpitrain.engines.init import init

    with init() as world:
        earlier = agreed(world, lambda: _check(world, out, sizes, export))
        table = PlaceTable(world.tuning.place, {}, {}, machine_of(world))
        about = method_of(rounds)
        ours, theirs = {}, {}
        for name in names:
            ours[name] = measure(world, name, sizes, rounds, about)
            print(_told(name, ours[name]), flush=True)
        if export is not None:
            from mpitrain.tools.measure.search import measure_library

            for name in names:
                if (found := measure_library(world, name, sizes, rounds, about)) is not None:
                    theirs[name] = found
                    print(_told(f"Open MPI's {name}", found), flush=True)
        tables = merged(earlier, PlaceTable(table.place, ours, theirs, table.machine))
        agreed(world, lambda: _write(world, out, tables, export))


def _check(world: World, out: Path, sizes: list[int], export: tuple[str, Path] | None) -> tuple[PlaceTable, ...]:
    """The tables that the file holds already. `UsageError` where measuring would be in vain."""
    if world.size == 1:
        raise UsageError("tune: one rank alone sends nothing; start more, with mpitrain run -n 2")
    check_room(world, max(sizes))
    if export is not None:
        from mpitrain.engines.mpi.openmpi_algorithms import check_library

        check_library()
    if world.rank != 0:
        return ()
    rules = {"--export openmpi": export[1] if export else None}
    check_outputs({"--out": out, **rules}, inputs=())  # the tables that --out holds are kept
    check_nothing_lost(rules, [tuning_file()])
    return read_tables(out, "--out") if out.exists() else ()


def _told(name: str, measured: Measured) -> str:
    """The best way of each size, and what comes next."""
    lines = [f"{name}, {len(measured.seconds)} ways"]
    for at, nbytes in enumerate(measured.nbytes):
        first, *others = sorted(measured.seconds, key=lambda way: measured.seconds[way][at])
        second = f", then {_cost(measured.seconds, others[0], at)}" if others else ""
        lines.append(f"  {nbytes:>11,} bytes  {_cost(measured.seconds, first, at)}{second}")
    return "\n".join(lines)


def _cost(seconds: Mapping[Candidate, tuple[float, ...]], way: Candidate, at: int) -> str:
    return f"{way} {seconds[way][at] * 1e6:,.1f} us"


def _write(world: World, out: Path, tables: tuple[PlaceTable, ...], export: tuple[str, Path] | None) -> None:
    if world.rank != 0:
        return
    write_asked("--out", out, as_text(tables))
    print(f"\n{out}: {_places(tables)}; use it with MPITRAIN_TUNING={out}, or --tuning {out}")
    if export is not None:
        path = export[1]
        write_asked("--export openmpi", path, rules(tables))
        print(
            f"{path}: rules for Open MPI; use them with OMPI_MCA_coll_tuned_use_dynamic_rules=1 "
            f"OMPI_MCA_coll_tuned_dynamic_rules_filename={path.absolute()}"
        )


def _places(tables: Iterable[PlaceTable]) -> str:
    return "; ".join(f"{', '.join(table.collectives)} at {table.place}" for table in tables)
