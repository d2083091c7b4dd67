"""What `mpitrain synthesise` makes of 1 GiB, beside the bound and the catalogue.

python benchmarks/synthesis.py            all networks, in about 3 minutes
python benchmarks/synthesis.py dragonfly  those with this word in their names

Each link has a port, 1 us and 10 GB/s, and sums take no time, unless the row says otherwise. The nodes have 300 GB/s
within, and 5 us and 25 GB/s on each rail. The bound is that of the allgather's narrowest cut; for an allreduce it is
twice that, plus the time of the sums. Times are in ms. CPU time is that of the command, on one core of an AMD EPYC.

    interconnect                            collective  bound  ours  above  catalogue's best          CPU, s
    torus 8 x 8                             allgather    26.4  26.9   1.6%  105.7 neighbour_exchange       4
    torus 8 x 8                             allreduce    52.8  53.7   1.6%  57.9 multiport_swing           7
    torus 4 x 4 x 4                         allreduce    35.2  36.9   4.8%  35.2 multiport_swing          10
    torus 8 x 8, 4 links broken             allreduce    70.5  70.5   0.1%  166.6 multiport_swing         10
    dragonfly 8 x 8                         allreduce    30.2  30.2   0.1%  106.1 bidirectional_ring      10
    dragonfly 9 x 7, 4 GB/s between groups  allreduce    59.7  61.6   3.3%  264.9 bidirectional_ring      31
    torus 8 x 8, sums at 50 GB/s            allreduce    74.0  75.2   1.6%  79.0 multiport_swing           7
    4 nodes of 8 ranks and 8 rails          allgather     4.0   5.4  33.7%  7.2 hierarchical               9
    4 nodes of 8 ranks and 8 rails          allreduce     8.1  11.0  36.3%  14.3 halving_doubling         14

Where ranks have unequal numbers of links, twice the allgather's bound is no lower bound for an allreduce. The command
prints the true one, which may be out of reach. An allgather on a torus of 16 x 16 with one broken link takes 43 s of
CPU time and has 18 MB. Each rank that uses this file reads it for 11 s.
"""

import re
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from mpitrain.analysis.price import bound
from mpitrain.interconnect import read

NBYTES = 1 << 30

LINKS = 'alpha = "1 us"\nbeta = "10 GB/s"\nports = "links"\n'
NO_SUMS = "gamma = 0\n"


def torus(shape: list[int], broken: tuple[tuple[int, int], ...] = ()) -> str:
    links = "".join(f"[[link]]\nbetween = {list(ends)}\nbroken = true\n" for ends in broken)
    return f'topology = "torus"\nshape = {shape}\n{LINKS}{links}'


def dragonfly(shape: list[int]) -> str:
    return f'topology = "dragonfly"\nshape = {shape}\n{LINKS}'


DIRECT = {
    "torus 8 x 8": torus([8, 8]),
    "torus 4 x 4 x 4": torus([4, 4, 4]),
    "torus 2 x 3 x 10": torus([2, 3, 10]),
    "torus 8 x 8, 4 links broken": torus([8, 8], ((0, 1), (18, 26), (35, 36), (45, 53))),
    "dragonfly 8 x 8": dragonfly([8, 8]),
    "dragonfly 9 x 7, 4 GB/s between groups": dragonfly([9, 7]) + 'far = { alpha = "5 us", beta = "4 GB/s" }\n',
}
"""Networks whose ranks are joined directly, without their `gamma`."""

NETWORKS = {name: NO_SUMS + text for name, text in DIRECT.items()} | {
    "torus 8 x 8, sums at 50 GB/s": 'gamma = "50 GB/s"\n' + torus([8, 8]),
    "4 nodes of 8 ranks and 8 rails": NO_SUMS
    + 'topology = "nodes"\nranks_per_node = 8\nrails = 8\nports = "links"\n'
    + 'near = { alpha = "1 us", beta = "300 GB/s" }\nfar = { alpha = "5 us", beta = "25 GB/s" }\n',
}


def cells(collective: str, text: str, folder: Path) -> list[str]:
    """Run the command. The bound is that of the allgather's cuts for each phase, and the time of the sums."""
    path = folder / "network.toml"
    path.write_text(text)
    network = read(str(path))
    ranks = network.topology.ranks or 32
    command = [sys.executable, "-m", "mpitrain", "synthesise", collective, "--network", str(path), "-n", str(ranks)]
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    out = subprocess.check_output([*command, "--output", str(folder / "made.xml")], text=True)
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    _, (made, _), (theirs, name) = re.findall(r"([\d,.]+) us +[\d.]+ x *(\w*)", out)
    least = bound("allgather", ranks, network).sent * NBYTES * 1e3
    if collective == "allreduce":
        least = 2 * least + network.gamma * NBYTES * (ranks - 1) / ranks * 1e3
    made, theirs = (float(microseconds.replace(",", "")) / 1e3 for microseconds in (made, theirs))
    return [f"{least:.1f}", f"{made:.1f}", f"{made / least - 1:.1%}", f"{theirs:.1f} `{name}`", f"{cpu:.0f}"]


def main(word: str = "") -> None:
    print("| network | collective | bound, ms | synthesised, ms | above the bound | catalogue's best, ms | CPU, s |")
    print("| --- | --- | ---: | ---: | ---: | --- | ---: |")
    with tempfile.TemporaryDirectory() as folder:
        for name, text in NETWORKS.items():
            for collective in ("allgather", "allreduce") if word in name else ():
                print("|", " | ".join([name, collective, *cells(collective, text, Path(folder))]), "|", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
