"""`mpitrain synthesise allreduce --network torus.toml`: an algorithm for that very network, as MSCCL's XML."""

from pathlib import Path

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.cli.arguments import Bandwidth, Latency, Ranks, check_ranks, nbytes_of
from mpitrain.errors import UsageError
from mpitrain.interconnect import read
from mpitrain.interconnect.read import network_name

MOST_RANKS = 256


def synthesise(
    collective: str = "allreduce",
    *,
    network: str | None = None,
    latency: Latency = None,
    bandwidth: Bandwidth = None,
    output: Path | None = None,
    ranks: Ranks | None = None,
    nbytes: str = "1G",
) -> None:
    """Make an algorithm for one interconnect, prove it, and write it to a file that --algorithm takes.

    If an algorithm of the catalogue is as fast on virtual ranks, that one is written
    (docs/guides/choose-and-tune-algorithms.md).

    Parameters
    ----------
    collective
        allreduce, reduce_scatter or allgather.
    network
        A TOML file, or an interconnect that is included: cluster, ethernet, fat_tree, flat, horovod or torus.
    output
        The file to write, as MSCCL's XML. Default: COLLECTIVE.xml, if there is no such file yet.
    ranks
        Number of ranks, up to 256. Default: all of the interconnect, or 8 if it takes any number.
    nbytes
        The size of all the data that the algorithm should be fastest for, such as 64K.
    """
    from mpitrain.analysis.prove import prove
    from mpitrain.collectives.formats.msccl_export import to_msccl
    from mpitrain.collectives.formats.msccl_import import from_msccl
    from mpitrain.tools.synthesis import search

    if collective not in search.PHASES:
        raise UsageError(f"cannot synthesise {collective!r}: expected one of {', '.join(search.PHASES)}")
    if (network := network_name(network, latency, bandwidth)) is None:
        raise UsageError("synthesise: expected an interconnect; use --network, or --latency and --bandwidth")
    output = _checked_output(output, collective)
    check_outputs({"--output": output}, [network])
    size, found = nbytes_of(nbytes), read(network)
    if ranks is None:
        ranks = found.topology.ranks or 8
        if ranks > MOST_RANKS:
            raise UsageError(f"--network {network} has {ranks:,} ranks: expected at most {MOST_RANKS}; choose with -n")
    check_ranks(ranks, MOST_RANKS)
    try:
        found.check_ranks(ranks)
    except ValueError as error:
        raise UsageError(f"--ranks {ranks}: {error}") from None
    print(f"{collective} of {size:,} bytes on {ranks} rank{'s' * (ranks > 1)}; network: {found}", flush=True)
    if found.stragglers or found.faults:
        print("its stragglers and faults are ignored")
    outcome = search.synthesise(collective, ranks, found, size)
    made, catalogue = outcome.made.schedule, outcome.catalogue.schedule
    name = catalogue.algorithm.name
    steps = max(map(len, made.programs))
    for what, seconds, note in (
        ("lower bound", outcome.bound, ""),
        ("synthesised", outcome.made.seconds, f"chunks: {made.chunks}, steps: {steps}"),
        ("catalogue's best", outcome.catalogue.seconds, name),
    ):
        ratio = f"{seconds / outcome.bound:5.2f} x" if outcome.bound else ""
        print(f"  {what:16} {seconds * 1e6:13,.2f} us  {ratio}  {note}".rstrip())
    text, beyond_runtime = to_msccl(outcome.best.schedule)
    prove(from_msccl(text.encode(), str(output)).schedule)
    write_asked("--output", output, text)
    written = "the synthesised algorithm" if outcome.best is outcome.made else f"{name}, since nothing faster was found"
    print(f"proved, and written to {output}: {written}")
    for limit in beyond_runtime:
        print(f"mpitrain reads this file, but MSCCL's runtime will not: {limit}")


def _checked_output(output: Path | None, collective: str) -> Path:
    if output is None:
        output = Path(f"{collective}.xml")
        if output.exists():
            raise UsageError(f"{output} exists: expected --output with another name, or with this one to replace it")
    if output.suffix not in (".xml", ".XML"):
        raise UsageError(f"--output {output}: expected a name that ends in .xml")
    return output
