"""`mpitrain price`: the ranked table word by word."""

import csv
import json

import pytest

from mpitrain.collectives.catalogue import CATALOGUE

UNITS = ("--alpha", "1e-6", "--beta", "1e-9", "--gamma", "1e-9")

TABLE = """\
allreduce on 4 ranks, microseconds, sorted by 1M
algorithm                          1K       1M   steps   messages   how
halving_doubling                 6.30    2,363       4          4   walked
swing                            6.30    2,363       4          4   walked
ring                             8.30    2,365       6          6   walked
"""


def test_all_algorithms_are_ranked(here):
    code, out, err = here("price", "allreduce", "-n", "4", "--nbytes", "1K", "1M", *UNITS)
    assert (code, err) == (0, "")
    lines = [" ".join(line.replace("│", " ").replace("┃", " ").split()) for line in out.splitlines()]
    wanted = [" ".join(line.split()) for line in TABLE.splitlines()]
    assert [line for line in lines if line in wanted] == wanted
    rows = {line.split()[0] for line in lines}
    assert set(CATALOGUE["allreduce"]) <= rows
    assert "lower bound 2.30 2,359" in lines
    assert "best / lower bound 2.65 1.00" in lines
    assert lines[-4:] == [
        "lower bound: the larger of 2.00 us (the shortest chain of messages) and 0.00225 us for each byte (sent "
        "and summed); no algorithm has both the fewest messages and the fewest bytes",
        "walked: exact: the messages of all ranks were followed",
        "steps and messages: of the busiest rank, with data of the last size",
        "network: flat, 1 us and 1 GB/s, 1 GB/s summed",
    ]


def test_where_one_takes_over_from_another(here):
    """On 4 ranks: 2 (a + (b + g) n) against 4 a + 3/4 (2 b + g) n: 2 us = 1.75 ns n at 1142.9 bytes."""
    out = here("price", "allreduce", "-n", "4", *UNITS)[1]
    assert "cheapest: recursive_doubling below 1.12 KiB, then halving_doubling\n" in out


@pytest.mark.thorough
def test_one_algorithm_at_many_ranks(here):
    """2 (p - 1) messages, 2 (p - 1) / p n bytes."""
    code, out, err = here("price", "allreduce", "--algorithm", "ring", "-n", "20000", "--nbytes", "0", *UNITS)
    assert (code, err) == (0, "")
    assert "39,998" in next(line for line in out.splitlines() if " ring " in line)
    assert "alike: some ranks were looked at: exact, if the others do the same\n" in out
    assert "cheapest" not in out


@pytest.mark.gate
@pytest.mark.thorough
def test_a_network_by_name(here):
    code, out, err = here("price", "-n", "16", "--nbytes", "1M", "--network", "cluster")
    assert (code, err) == (0, "")
    assert "bounds: the time is between two bounds; the table is sorted by the upper one\n" in out
    assert "\nnetwork: cluster: nodes of 8 ranks" in out


def test_a_barrier_costs_its_messages_alone(here, tmp_path):
    """Dissemination takes log2(p) messages, one after the other (Hensgen et al.)."""
    assert here("price", "barrier", "-n", "8", "--alpha", "1e-6", "--json", str(tmp_path / "barrier.json"))[0] == 0
    records = json.loads((tmp_path / "barrier.json").read_text())["records"]
    assert [one["upper"] for one in records if one["algorithm"] == "dissemination"] == [pytest.approx(3e-6, rel=1e-3)]
    assert "sorted by 16M" in here("price", "barrier", "--nbytes", "1K", "64K", "1M", "16M")[1]


def test_a_collective_without_a_bound(here):
    out = here("price", "gossip", "-n", "4", "--nbytes", "1K")[1]
    assert "lower bound" not in out


def test_an_own_algorithm_whose_root_has_no_default(here, tmp_path):
    """As in the course's exercises."""
    (tmp_path / "mine.py").write_text(
        "from mpitrain.collectives.algorithm import collective, whole\n"
        "from mpitrain.collectives.steps import Copy, Send, Step\n\n\n"
        '@collective("bcast", chunks=whole)\n'
        "def star(rank, size, root):\n"
        "    if rank == root:\n"
        "        yield Step(send=[Send(other, 0) for other in range(size) if other != root])\n"
        "    else:\n"
        "        yield Step(recv=[Copy(root, 0)])\n"
    )
    code, out, err = here("price", "bcast", "--algorithm", str(tmp_path / "mine.py"), "-n", "4")
    assert (code, err) == (0, "") and " star " in out


TORUS = 'topology = "torus"\nshape = [4, 4]\nalpha = 0\nbeta = "1 GB/s"\ngamma = 0\n'
TWO = ("price", "-n", "16", "--nbytes", "16000", "--algorithm", "ring,swing", "--network", "net.toml")


def test_where_ranges_overlap_only_a_simulation_names_the_cheapest(here, tmp_path):
    """The ring sends 30 times a sixteenth, and shares no link. SimGrid, too, finds swing slower on a torus."""
    (tmp_path / "net.toml").write_text(TORUS)
    out = here(*TWO[:6], "swing,direct", *TWO[7:])[1]
    assert "cheapest: undecided at all sizes (ranges overlap; --simulate settles it)\n" in out
    code, out, err = here(*TWO, "--simulate", "--csv", "a.csv", "--json", "a.json")
    assert (code, err) == (0, "") and "cheapest: at 16000 ring\n" in out
    ring, swing = json.loads((tmp_path / "a.json").read_text())["records"]
    assert (ring["seconds"], ring["how"], ring["cheapest"]) == (pytest.approx(30e-6), "walked", True)
    assert (swing["how"], swing["cheapest"]) == ("simulated", False) and swing["seconds"] > 30e-6
    assert (ring["busiest_link"], ring["busiest_link_bytes"]) == ("rank 0 to rank 1", 30_000)
    assert "the busiest links, with 16000" in out and " rank 0 to rank 1 " in out
    with (tmp_path / "a.csv").open(newline="") as file:
        assert list(csv.DictReader(file)) == [{key: str(value) for key, value in one.items()} for one in (ring, swing)]


def test_no_price_knows_of_faults(here, tmp_path):
    (tmp_path / "net.toml").write_text(TORUS + "[[fault]]\ncut = [3, 4]\nat = 0\n")
    assert "cheapest: undecided at all sizes (--simulate settles it)\n" in here(*TWO)[1]
    code, _, err = here(*TWO[:6], "ring", *TWO[7:], "--simulate")
    assert (code, err.count("\n")) == (2, 1) and "does not end on this interconnect: deadlock at " in err


def test_a_file_that_cannot_be_written_is_refused_first(here):
    assert here("price", "--csv", "no/a.csv") == (
        2,
        "",
        "mpitrain: --csv no/a.csv: expected a file in a folder where you can write\n",
    )


@pytest.mark.thorough
def test_a_simulation_also_checks_a_price_that_comes_from_some_ranks(here):
    """A ring of 104 ranks has over 10,000 messages."""
    call = "price", "allgather", "-n", "104", "--algorithm", "ring", "--nbytes", "1M", "--network", "cluster"
    assert " alike " in here(*call)[1]
    assert " simulated " in here(*call, "--simulate")[1]


RING = """\
from math import prod
from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Copy, Send, Step

@collective("allgather", chunks=per_rank, sides=())
def mine(rank, size, sides=()):
    assert not sides or prod(sides) == size
    for k in range(size - 1 - (len(sides) == WRONG)):
        yield Step([Send((rank + 1) % size, (rank - k) % size)], [Copy((rank - 1) % size, (rank - k - 1) % size)])
"""


@pytest.mark.parametrize("side", [4, pytest.param(16, marks=pytest.mark.thorough)])
def test_an_algorithm_is_proved_for_the_torus_on_which_it_is_priced(here, tmp_path, side):
    """It leaves out its last step on a torus of so many dimensions. For 256 ranks, smaller tori are proved."""
    (tmp_path / "net.toml").write_text(TORUS.replace("4", str(side)))
    for dimensions in (2, 3):
        (tmp_path / f"wrong{dimensions}.py").write_text(RING.replace("WRONG", str(dimensions)))
        code, _, err = here(
            "price", "allgather", "-n", str(side**2), "--algorithm", f"wrong{dimensions}.py", "--network", "net.toml"
        )
        assert (code, "sides=" in err) == ((2, True) if dimensions == 2 else (0, False)), err


STAR = """\
topology = "graph"
ranks = 4
alpha = 0
beta = "1 GB/s"
gamma = 0
ports = "links"
link = [{ between = [1, 0] }, { between = [1, 2] }, { between = [1, 3] }]
"""


def test_the_bound_is_for_the_root_of_a_file(here, tmp_path):
    """The middle of a star sends a quarter over each link at once. Rank 0 would send three over one."""
    (tmp_path / "star.toml").write_text(STAR)
    here("export-schedule", "scatter", "--algorithm", "linear", "-n", "4", "--root", "1", "--output", "a.xml")
    call = "price", "scatter", "--network", "star.toml", "--nbytes", "4000", "--json", "a.json", "--algorithm"
    assert here(*call, "a.xml")[0] == 0
    (record,) = json.loads((tmp_path / "a.json").read_text())["records"]
    assert record["seconds"] == pytest.approx(1e-6) == record["lower_bound"]
    assert here(*call, "linear,a.xml") == (
        2,
        "",
        "mpitrain: --algorithm: expected one root, found root 0 in linear and root 1 in a.xml: price them one by one\n",
    )


@pytest.mark.parametrize(
    ("network", "ranks"),
    [
        (STAR, 4),
        (TORUS, 8),
        (TORUS.replace("4", "2"), 4),
        (TORUS + 'ports = "links"', 16),
        (TORUS + "link = [{ between = [0, 1], broken = true }]", 16),
        (TORUS.replace("torus", "dragonfly"), 16),
    ],
    ids=["graph", "torus", "small torus", "torus with ports", "broken torus", "dragonfly"],
)
def test_without_a_number_of_ranks(here, tmp_path, network, ranks):
    (tmp_path / "net.toml").write_text(network)
    out = here("price", "--algorithm", "ring", "--nbytes", "1K", "--network", "net.toml")[1]
    assert out.startswith(f"allreduce on {ranks} ranks")
