"""Virtual ranks against SimGrid: `python benchmarks/against_simgrid.py`.

Both simulate the same messages. SimGrid builds the flat network, the torus and the fat tree itself, with its own
routes. Of the others it gets our links and routes, so only the sharing of links is compared. It needs `smpicc` and
`smpirun` (Debian: libsimgrid-dev).

It prints this table for SimGrid 3.32 (SMPI, model CM02), and `make test-simgrid` checks it. SimGrid has no ports, so
for `one` the program sends its messages in turn. Times are microseconds for an allreduce of 1 MiB at 10 GB/s, without
time for sums, and without latency unless one is given.

| interconnect | ports | algorithm | virtual ranks | SimGrid | ratio |
| --- | --- | --- | ---: | ---: | ---: |
| flat, 16 ranks, 2 us | one | ring | 256.6 | 256.7 | 1.000 |
| flat, 16 ranks, 2 us | one | direct | 256.6 | 256.7 | 1.000 |
| flat, 16 ranks, 2 us | one | binomial_tree | 854.9 | 854.9 | 1.000 |
| torus 8 x 8 | one | ring | 206.4 | 206.6 | 0.999 |
| torus 8 x 8 | one | halving_doubling | 353.9 | 353.9 | 1.000 |
| torus 8 x 8 | one | swing | 258.9 | 258.9 | 1.000 |
| torus 8 x 8 | one | bidirectional_ring | 206.4 | 206.8 | 0.998 |
| torus 8 x 8 | links | ring | 206.4 | 206.6 | 0.999 |
| torus 8 x 8 | links | swing | 258.9 | 258.9 | 1.000 |
| torus 8 x 8 | links | bidirectional_ring | 103.2 | 103.4 | 0.998 |
| torus 8 x 8 | links | multiport_swing | 56.5 | 56.6 | 0.999 |
| torus 9 x 3 | links | trivance | 69.9 | 69.9 | 1.000 |
| fat tree 4 x 4, 4:1 | one | ring | 196.6 | 196.7 | 1.000 |
| fat tree 4 x 4, 4:1 | one | halving_doubling | 314.6 | 314.6 | 1.000 |
| fat tree 4 x 4, 4:1 | one | swing | 314.6 | 314.6 | 1.000 |
| 4 nodes of 4, 2 rails | one | ring | 196.6 | 196.7 | 1.000 |
| 4 nodes of 4, 2 rails | one | halving_doubling | 118.0 | 118.0 | 1.000 |
| 4 nodes of 4, 2 rails | one | hierarchical | 118.0 | 118.0 | 1.000 |
| dragonfly 4 x 4 | links | bidirectional_ring | 98.3 | 98.4 | 1.000 |
| dragonfly 4 x 4 | links | halving_doubling | 314.6 | 314.6 | 1.000 |
| torus 4 x 4, broken, `eager = 0` | links | swing | 367.0 | 367.0 | 1.000 |
| torus 4 x 4, `eager = 0` | one | linear (reduce) | 1572.9 | 1572.9 | 1.000 |
| torus 4 x 4 | one | linear (reduce) | 2202.0 | 1572.9 | 1.400 |
| torus 4 x 4 | one | direct (bcast) | 476.2 | 352.1 | 1.352 |
| torus 4 x 4, broken | links | swing | 353.9 | 367.0 | 0.964 |
| torus 4 x 4, broken | links | bidirectional_ring | 291.6 | 196.7 | 1.483 |
| dragonfly 4 x 4 | links | direct | 249.0 | 209.8 | 1.187 |

SimGrid adds 16 bytes to each message, which explains up to 0.2 %. The last five rows show where the models differ:

- Early messages. In SimGrid a long message waits for its receiver. Ours leaves at once, shares links with messages
  that are needed sooner, and still takes its time at the receiver's port. With `eager = 0` ours waits too.
- Several messages at one port. Ours follow each other, so one that is held up further on delays the next. In
  SimGrid they share the link.
"""

import subprocess
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from mpitrain import Network, virtual
from mpitrain.analysis.price.curve import schedule_for
from mpitrain.analysis.price.walk import program_cost
from mpitrain.collectives.catalogue import find
from mpitrain.collectives.schedule import Schedule
from mpitrain.interconnect import Cable

NBYTES, BETA = 1 << 20, 1e-10

SETTINGS = (
    "network/model:CM02",  # max-min fairness, without the corrections for TCP and for MPI libraries
    "network/crosstraffic:0",
    "network/TCP-gamma:0",
    "smpi/simulate-computation:no",
    "smpi/privatization:no",
    "smpi/wtime:0",
    "surf/precision:1e-13",
)


class Case(NamedTuple):
    """An algorithm on a network. `cluster` has the attributes with which SimGrid builds that network, if it can.

    `agrees` is False where the two models differ, for a reason that this file's docstring gives.
    """

    title: str
    network: Network
    ranks: int
    cluster: str | None
    algorithm: str
    collective: str = "allreduce"
    agrees: bool = True

    @property
    def schedule(self) -> Schedule:
        return schedule_for(find(self.collective, self.algorithm), self.ranks, NBYTES, self.network)


def cases_of(
    title: str, network: Network, ranks: int, cluster: str | None, algorithms: str, agrees: bool = True
) -> list[Case]:
    return [Case(title, network, ranks, cluster, *name.split("."), agrees=agrees) for name in algorithms.split()]


TORUS, SMALL = Network.torus((8, 8), 0, BETA, 0), Network.torus((4, 4), 0, BETA, 0)
OWN_TORUS, OWN_SMALL, OWN_THREES = (
    f'lat="0s" topology="TORUS" topo_parameters="{sides}"' for sides in ("8,8", "4,4", "3,9")
)
FAT_TREE = 'lat="0s" topology="FAT_TREE" topo_parameters="2;4,4;1,1;1,1"'
BROKEN = Network.torus((4, 4), 0, BETA, 0, links=[Cable(0, 1, broken=True), Cable(5, 6, beta=2 * BETA)], ports="links")
RAILS = Network.nodes(4, (0, BETA / 4), (0, BETA), 0, rails=2)
DRAGONFLY = Network.dragonfly((4, 4), 0, BETA, 0, ports="links")
USUAL = "ring halving_doubling swing"

MULTIPORT = "ring swing bidirectional_ring multiport_swing"

CASES = [
    *cases_of("flat, 16 ranks, 2 us", Network.flat(2e-6, BETA, 0), 16, 'lat="1us"', "ring direct binomial_tree"),
    *cases_of("torus 8 x 8", TORUS, 64, OWN_TORUS, f"{USUAL} bidirectional_ring"),
    *cases_of("torus 8 x 8", replace(TORUS, ports="links"), 64, OWN_TORUS, MULTIPORT),
    *cases_of("torus 9 x 3", Network.torus((9, 3), 0, BETA, 0, ports="links"), 27, OWN_THREES, "trivance"),
    *cases_of("fat tree 4 x 4, 4:1", Network.fat_tree((4,), 0, BETA, 0, (4,)), 16, FAT_TREE, USUAL),
    *cases_of("4 nodes of 4, 2 rails", RAILS, 16, None, "ring halving_doubling hierarchical"),
    *cases_of("dragonfly 4 x 4", DRAGONFLY, 16, None, "bidirectional_ring halving_doubling"),
    *cases_of("torus 4 x 4, broken, `eager = 0`", replace(BROKEN, eager=0), 16, None, "swing"),
    *cases_of("torus 4 x 4, `eager = 0`", replace(SMALL, eager=0), 16, OWN_SMALL, "linear.reduce"),
    *cases_of("torus 4 x 4", SMALL, 16, OWN_SMALL, "linear.reduce direct.bcast", agrees=False),
    *cases_of("torus 4 x 4, broken", BROKEN, 16, None, "swing bidirectional_ring", agrees=False),
    *cases_of("dragonfly 4 x 4", DRAGONFLY, 16, None, "direct", agrees=False),
]


def platform(case: Case) -> str:
    """Return the network in SimGrid's XML."""
    network, ranks = case.network, range(case.ranks)
    if case.cluster is not None:
        body = (
            f'<cluster id="all" prefix="h" suffix="" radical="0-{case.ranks - 1}" speed="1Gf" bw="{1 / BETA}Bps" '
            f'sharing_policy="SPLITDUPLEX" {case.cluster}/>'
        )
    else:
        edges = network.edges(case.ranks)
        numbers = {edge.link: number for number, edge in enumerate(edges)}
        lines = [f'<host id="h{rank}" speed="1Gf"/>' for rank in ranks]
        lines += [f'<link id="l{numbers[e.link]}" bandwidth="{1 / e.beta}Bps" latency="{e.alpha}s"/>' for e in edges]
        for source, target in permutations(ranks, 2):
            path = "".join(f'<link_ctn id="l{numbers[link]}"/>' for link in network.path(source, target))
            lines.append(f'<route src="h{source}" dst="h{target}" symmetrical="NO">{path}</route>')
        body = "\n".join(['<zone id="all" routing="Full">', *lines, "</zone>"])
    head = '<?xml version="1.0"?>\n<!DOCTYPE platform SYSTEM "https://simgrid.org/simgrid.dtd">'
    return f'{head}\n<platform version="4.1">\n{body}\n</platform>\n'


def build(folder: Path) -> Path:
    """Compile the program that replays a schedule, and return its path."""
    program = folder / "replay_schedule"
    subprocess.run(["smpicc", "-O1", "-o", program, Path(__file__).with_name("replay_schedule.c")], check=True)
    return program


def simgrid_seconds(case: Case, program: Path) -> float:
    """Return the time of a case in SimGrid."""
    schedule = case.schedule
    with TemporaryDirectory() as name:
        folder = Path(name)
        for rank in range(case.ranks):
            lines = []
            for step in program_cost(schedule, rank):
                messages = (
                    f"{peer} {chunks * NBYTES // schedule.chunks}" for peer, chunks in step.receives + step.sends
                )
                lines.append(" ".join([str(len(step.receives)), str(len(step.sends)), *messages]))
            (folder / str(rank)).write_text("\n".join(lines))
        (folder / "platform.xml").write_text(platform(case))
        (folder / "hosts").write_text("".join(f"h{rank}\n" for rank in range(case.ranks)))
        command = ["smpirun", "-np", str(case.ranks), "-platform", "platform.xml", "-hostfile", "hosts"]
        command += [
            *(f"--cfg={setting}" for setting in SETTINGS),
            str(program),
            ".",
            str(int(case.network.ports == "one")),
        ]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False)
    times = [float(line.split()[1]) for line in done.stdout.splitlines() if line.startswith("done ")]
    if done.returncode or len(times) != case.ranks:
        raise RuntimeError(f"smpirun has failed:\n{done.stdout}{done.stderr}")
    return max(times)


def our_seconds(case: Case) -> float:
    """Return the time of a case on virtual ranks."""
    return float(virtual.simulate(case.schedule, NBYTES, case.network))


def row(case: Case, ours: float, theirs: float) -> str:
    """Return a case's line of the table."""
    algorithm = case.algorithm if case.collective == "allreduce" else f"{case.algorithm} ({case.collective})"
    times = f"{ours * 1e6:.1f} | {theirs * 1e6:.1f} | {ours / theirs:.3f}"
    return f"| {case.title} | {case.network.ports} | {algorithm} | {times} |"


if __name__ == "__main__":
    print("| network | ports | algorithm | virtual ranks | SimGrid | ratio |")
    print("| --- | --- | --- | ---: | ---: | ---: |")
    with TemporaryDirectory() as built:
        replay = build(Path(built))
        for one in CASES:
            print(row(one, our_seconds(one), simgrid_seconds(one, replay)), flush=True)
