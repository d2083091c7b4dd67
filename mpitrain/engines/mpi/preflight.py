"""Before a long job: do all ranks run the same, and do messages of every size pass between the nodes?

Ranks report along a tree (tree.py) where they are. Rank 0 answers with tasks, and judges their results. Of the ranks
that see the same files on a host, one reads the installation. The first ranks of the nodes meet in pairs:

    round 0    n0 - n1    n2 - n3
    round 1    n0 - n2    n1 - n3         small messages there and back, then large ones in both directions
    round 2    n0 - n3    n1 - n2

So all pairs in each group of 8 nodes meet, and then those of a hypercube: log2(nodes) + 4 rounds.

Nothing here waits for ever: what has not come after DEADLINE is a fault, and the job ends with a line that names it.
"""

import json
import os
import platform
import sys
import time
from bisect import bisect_left
from collections.abc import Hashable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, TypeVar
from zlib import crc32

import numpy as np

from mpitrain.base.messages.rank_names import grouped, numbered
from mpitrain.engines.mpi import tree
from mpitrain.engines.mpi.start import CROWDED, MPI
from mpitrain.engines.watch.endings import say_last
from mpitrain.launch.installation import fingerprint, installation

DEADLINE = 20.0
"""Seconds for one step."""

IMPORTING = 100.0
"""More seconds for a rank that has got rank 0's code, and may still be importing it."""

LOOKING = 600.0
"""Seconds in which a rank must have read its installation and the names of the data."""

ROUND_TRIPS, LARGE = 20, 4 << 20
"""Small messages there and back; and bytes of a large one."""

SLOW = 3
"""A link is reported that is so many times slower than the median one."""

GROUP = 8
"""Among so many nodes, all pairs meet. A power of two."""

MOST_NAMED = 10
"""Links that one line names."""

Value = TypeVar("Value", bound=Hashable)


class Link(NamedTuple):
    """Between the first ranks of two nodes: seconds of a small message, and bytes a second in each direction; None for
    what did not pass."""

    ranks: tuple[int, int]
    latency: float | None
    rate: float | None


class Task(NamedTuple):
    """What a rank checks. A node's first rank has `partners`, one or None for each round, and looks at the data."""

    reads_installation: bool = False
    partners: list[int | None] | None = None


class Result(NamedTuple):
    """What a rank has found; None for what was not its task."""

    facts: tuple[tuple[str, str], ...] | None
    content: str | None
    links: tuple[Link, ...]


def preflight(data: Path | None, knows_data: bool = True) -> None:
    """Check the job. Collective, on all its ranks, before anything else. Rank 0 says what it has found.

    A rank that could not read its options takes part, too, so that it can tell the others afterwards. It does not
    know the `data`.
    """
    comm = MPI.COMM_WORLD
    places, task, links = _try_links(comm)
    own = tuple(facts().items()) if task.reads_installation else None
    content = content_of(data) if task.partners is not None and knows_data else None
    results = _gather(comm, Result(own, content, links), _patience(comm))
    if comm.rank == 0:
        _conclude(places, {rank: result for result, ranks in results.items() for rank in ranks}, data)
    _scatter(comm, {}, 2 * _patience(comm))  # nobody goes on before the verdict


def sample_links() -> tuple[list[Link], dict[int, str]]:
    """Try only the links. Return them and the hosts by rank on rank 0, and nothing on the others. Collective."""
    comm = MPI.COMM_WORLD
    places, _, links = _try_links(comm)
    every = _gather(comm, links, _patience(comm))
    _scatter(comm, {}, 2 * _patience(comm))
    hosts = {rank: host for (host, _), ranks in places.items() for rank in ranks}
    return [link for of_node in every for link in of_node], hosts


def _try_links(comm: MPI.Intracomm) -> tuple[dict[tuple[str, int], list[int]], Task, tuple[Link, ...]]:
    """Return the ranks by host and view on rank 0, this rank's task, and its links to higher ranks."""
    _greet(comm)
    places = _gather(comm, (platform.node(), _view()), 4 * (DEADLINE + IMPORTING))
    task = _scatter(comm, _tasks(places), 8 * (DEADLINE + IMPORTING))
    return places, task, _meet_all(comm, task.partners or [])


def _patience(comm: MPI.Intracomm) -> float:
    """Return the seconds in which a rank must have reported its results."""
    return LOOKING + 4 * DEADLINE * len(_masks(comm.size))


def _view() -> int:
    """Return a number that is equal on those ranks of a host that see the same installation."""
    mounts = "/proc/self/ns/mnt"  # in another container, the same paths may lead to other files
    seen = fingerprint(), os.path.exists(mounts) and os.readlink(mounts), MPI.Get_library_version()
    return crc32(ascii(seen).encode())


def _tasks(places: Mapping[tuple[str, int], list[int]]) -> dict[int, Task]:
    """Return the tasks of the ranks that have one. `places` has the ranks by host and view, the lowest first."""
    tasks = {ranks[0]: Task(True) for ranks in places.values()}
    firsts = sorted({host: ranks[0] for (host, _), ranks in reversed(list(places.items()))}.values())
    return tasks | {rank: Task(True, partners(firsts, rank)) for rank in firsts}


def _conclude(places: Mapping[tuple[str, int], list[int]], results: Mapping[int, Result], data: Path | None) -> None:
    """End the job if these results of all ranks show a fault. Else print what they say."""
    hosts, every = [""] * len(results), [dict[str, str]()] * len(results)
    for (host, _), ranks in places.items():
        found = dict(results[ranks[0]].facts or ())
        for rank in ranks:
            hosts[rank], every[rank] = host, found
    if odd := differences(every):
        _end(f"the ranks differ in {odd}; start all of them from one Python environment, on a disk that all see")
    firsts = [ranks[0] for ranks in grouped(hosts).values()]
    fault, told = judged([link for rank in firsts for link in results[rank].links], hosts)
    if fault:
        _end(f"{told}{REMEDY}")
    contents = grouped(results[rank].content for rank in firsts)
    if len(contents) > 1 and None not in contents:
        seen = ", ".join(f"{content} on {hosts[firsts[nodes[0]]]}" for content, nodes in contents.items())
        _end(f"--data-dir {data} is not the same everywhere: {seen}")
    if len(hosts) > 1:
        nodes = "one node" if len(firsts) == 1 else f"{len(firsts)} nodes"
        crowded = "; a node has fewer cores than ranks, which slows training" if CROWDED else ""
        print(f"preflight: {len(hosts)} ranks on {nodes} are alike{told}{crowded}", flush=True)


SETTING = "OMPI_MCA_btl_tcp_if_include" if "Open MPI" in MPI.Get_library_version() else "UCX_NET_DEVICES"
REMEDY = (
    f"; MPI may use an interconnect that does not join all nodes: name the right one by {SETTING} "
    f"(this node has {', '.join(sorted(os.listdir('/sys/class/net')))})"
)


def facts() -> dict[str, Any]:
    """Return what must be alike on all ranks."""
    library = MPI.Get_library_version().partition(",")[0].strip()
    return installation() | {"MPI": library}


def content_of(data: Path | None) -> str:
    """How many files, of what names and sizes; nothing if there are none."""
    if data is None:
        return ""
    files = sorted(data.rglob("*")) if data.is_dir() else [data]
    sizes = [(str(file.relative_to(data)), file.stat().st_size) for file in files if file.is_file()]
    checksum = crc32(json.dumps(sizes).encode())
    return f"{len(sizes)} files of {sum(size for _, size in sizes):,} bytes (names and sizes: {checksum:08x})"


def differences(every: Sequence[Mapping[str, Any]]) -> str:
    """Such as `numpy: 2.1 on ranks 0-2, 2.3 on rank 3`; nothing if all are alike."""
    told = []
    for name in every[0]:
        groups = grouped(own.get(name) for own in every)
        if name != "host" and len(groups) > 1:
            told.append(f"{name}: {', '.join(f'{value} on {numbered(ranks)}' for value, ranks in groups.items())}")
    return "; ".join(told)


def partners(firsts: Sequence[int], rank: int) -> list[int | None]:
    """Return whom `rank` meets in each round, None for nobody. `firsts` are the nodes' first ranks, in rising order."""
    node = bisect_left(firsts, rank)
    return [firsts[node ^ mask] if node ^ mask < len(firsts) else None for mask in _masks(len(firsts))]


def _masks(nodes: int) -> list[int]:
    """Return for each round the bits in which the numbers of two nodes that meet differ."""
    bits = (nodes - 1).bit_length()
    return [*range(1, min(GROUP, 1 << bits)), *(1 << bit for bit in range(bits) if 1 << bit >= GROUP)]


def _meet_all(comm: MPI.Intracomm, others: Sequence[int | None]) -> tuple[Link, ...]:
    """Meet the partner of each round, who may have waited for another in vain. Return the links to higher ranks."""
    rounds = {other: number for number, other in enumerate(others) if other is not None}
    sent, links = tree.send(comm, True, [*rounds], tree.GREETING), []
    greeted_by = time.monotonic() + DEADLINE  # by all at once, so that a dead link of a late round is found as soon
    there = {other for other in rounds if tree.receive(comm, other, tree.GREETING, greeted_by - time.monotonic())}
    tree.all_end_by(sent, greeted_by)
    for other, number in rounds.items():
        deadline = max(greeted_by + 2 * number * DEADLINE, time.monotonic()) + DEADLINE
        links.append(_meet(comm, other, deadline) if other in there else Link((comm.rank, other), None, None))
    return tuple(link for link in links if link.ranks[0] < link.ranks[1])


def _meet(comm: MPI.Intracomm, other: int, deadline: float) -> Link:
    """Time messages with the first rank of another node, which must come by the `deadline`."""
    small, large = np.zeros(1, np.uint8), np.zeros(LARGE, np.uint8)
    latency = rate = None
    if _exchanged(comm, small, other, deadline):  # both are there
        began, deadline = time.perf_counter(), time.monotonic() + DEADLINE
        if all(_exchanged(comm, small, other, deadline) for _ in range(ROUND_TRIPS)):
            latency = (time.perf_counter() - began) / ROUND_TRIPS
            began = time.perf_counter()
            if _exchanged(comm, large, other, time.monotonic() + DEADLINE):
                rate = LARGE / (time.perf_counter() - began)
    return Link((comm.rank, other), latency, rate)


def _exchanged(comm: MPI.Intracomm, data: np.ndarray, other: int, deadline: float) -> bool:
    """Send and receive so much. Return whether both have ended by the deadline."""
    requests = [comm.Irecv(np.empty_like(data), other, tree.LINK), comm.Isend(data, other, tree.LINK)]
    return tree.all_end_by(requests, deadline, pause=0)


def judged(links: Sequence[Link], hosts: Sequence[str]) -> tuple[bool, str]:
    """Whether the job cannot run, and what is to be said."""
    if not links:
        return False, ""

    def named(link: Link) -> str:
        return " and ".join(hosts[rank] for rank in link.ranks)

    for size, broken in (
        ("no messages", [link for link in links if link.latency is None]),
        (f"small messages, but none of {LARGE >> 20} MiB,", [link for link in links if link.rate is None]),
    ):
        if broken:
            return True, f"{size} pass between {_some([*map(named, broken)])} within {DEADLINE:g} s"
    rates = sorted(link.rate or 0 for link in links)
    usual = rates[len(rates) // 2]
    slow = [f"{named(link)} ({_rate(link.rate)})" for link in links if link.rate and link.rate * SLOW < usual]
    told = f", links carry {_rate(usual)}, {1e6 * max(link.latency or 0 for link in links):.0f} us at most"
    return False, told + (f"; SLOW: {_some(slow)}" if slow else "")


def _rate(rate: float | None) -> str:
    return f"{(rate or 0) / 1e6:,.0f} MB/s"


def _some(links: Sequence[str]) -> str:
    more = len(links) - MOST_NAMED
    return ", ".join(links[:MOST_NAMED]) + (f", and {more:,} more pairs" if more > 0 else "")


def _greet(comm: MPI.Intracomm) -> None:
    """Exchange a word with the neighbours in the tree. After that, a silent rank has a neighbour that reports it."""
    above, below = [tree.parent(comm.rank)] if comm.rank else [], tree.children(comm.rank, comm.size)
    sent = tree.send(comm, True, above + below, tree.GREETING)
    for rank in below + above:
        seconds = (DEADLINE + IMPORTING * (rank in tree.reached)) * (2 if rank in above else 1)  # parents speak first
        _receive(comm, rank, tree.GREETING, seconds)
    tree.all_end_by(sent, time.monotonic() + DEADLINE)


def _gather(comm: MPI.Intracomm, own: Value, seconds: float) -> dict[Value, list[int]]:
    """Return at rank 0 which ranks have which value, in rising order; elsewhere nothing."""
    found = {own: [comm.rank]}
    for child in reversed(tree.children(comm.rank, comm.size)):
        levels = len(tree.subtree(child, comm.size)).bit_length()  # those who wait below it speak first
        for value, ranks in _receive(comm, child, tree.REPORT, seconds + levels * DEADLINE).items():
            found.setdefault(value, []).extend(ranks)
    if comm.rank == 0:
        return found
    _deliver(comm, found, tree.parent(comm.rank), tree.REPORT)
    return {}


def _scatter(comm: MPI.Intracomm, tasks: Mapping[int, Task], seconds: float) -> Task:
    """Pass rank 0's tasks down the tree, to each subtree only its own. Return this rank's."""
    if comm.rank != 0:
        tasks = _receive(comm, tree.parent(comm.rank), tree.ORDER, seconds)
    for child in tree.children(comm.rank, comm.size):
        below = tree.subtree(child, comm.size)
        _deliver(comm, {rank: task for rank, task in tasks.items() if rank in below}, child, tree.ORDER)
    return tasks.get(comm.rank, Task())


def _deliver(comm: MPI.Intracomm, content: object, rank: int, tag: int) -> None:
    """Send an object, and keep it moving. If it does not arrive, the receiver reports that."""
    tree.all_end_by(tree.send(comm, content, [rank], tag), time.monotonic() + DEADLINE)


def _receive(comm: MPI.Intracomm, rank: int, tag: int, seconds: float) -> Any:
    """Return an object from a neighbour in the tree, or end the job."""
    content = tree.receive(comm, rank, tag, seconds)
    if content is None:
        _end(f"rank {comm.rank} on {platform.node()} hears nothing from rank {rank} within {seconds:g} s{REMEDY}")
    return content


def _end(text: str) -> NoReturn:
    say_last(f"mpitrain: preflight: {text}")
    MPI.COMM_WORLD.Abort(2)
    sys.exit(2)
