"""Films: what a page is told of a schedule."""

import re
from collections import Counter
from fractions import Fraction
from pathlib import Path
from textwrap import dedent, indent

import pytest
from clocked_price import clocked

from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.errors import UsageError
from mpitrain.interconnect import Cable, Network
from mpitrain.interconnect.read import read
from mpitrain.parallel.pipeline_schedules import SCHEDULES as PIPELINES
from mpitrain.tools import pages
from mpitrain.tools.pages.film import film, pipeline

FLAT = Network.flat(alpha=1.5e-6, beta=8e-11, gamma=5e-11)
ALGORITHMS = [pytest.param(a, id=str(a)) for family in CATALOGUE.values() for a in family.values()]


def seconds(made, time, nbytes):
    return max(a + b * nbytes for a, b in made["times"][time]) / 1e6


def held(made, rank):
    """What each row of a rank holds at the end."""
    rows = list(made["start"][rank])
    for *_, writes in made["programs"][rank]:
        for row, value in writes:
            rows[row] = value
    return [made["values"][value] if value >= 0 else None for value in rows]


@pytest.mark.thorough(except_for=["1-exponential.gossip", "linear.exscan"])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("size", [1, 2, 5])
def test_every_algorithm_has_a_film(algorithm, size):
    made, fault = film(algorithm, size, FLAT)
    assert fault is None and made["fault"] is None
    sent = sum(text.count("send ") for program in made["programs"] for _, _, _, text, _ in program)
    assert sum(not joined for *_, joined in made["messages"]) == sent
    for program in made["programs"]:
        assert [round_ for round_, *_ in program] == sorted(round_ for round_, *_ in program)
    lit = dict(made["code"])
    for _, _, line, _, _ in made["programs"][0]:
        assert "yield" in lit[line]


def test_an_algorithm_of_nodes_works_on_those_of_the_network():
    """This cluster has nodes of 8 ranks; left to itself, the algorithm makes groups of 4."""
    made, _ = film(find("allreduce", "hierarchical"), 16, read("cluster"))
    asked, _ = film(find("allreduce", "hierarchical(ranks_per_node=8)"), 16, read("cluster"))
    assert made["times"] == asked["times"] and made["programs"] == asked["programs"]


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["ring", "swing", "double_tree", "direct", "hierarchical", "recursive_doubling"])
@pytest.mark.parametrize("nbytes", [0, 4096, 1 << 20])
def test_the_clock_is_the_price(name, nbytes):
    algorithm = find("allreduce", name)
    made, _ = film(algorithm, 8, FLAT)
    last = max(seconds(made, time, nbytes) for program in made["programs"] for _, time, *_ in program)
    assert last == pytest.approx(float(clocked(algorithm.schedule(8), nbytes, FLAT)), rel=1e-9)


def test_chunks_show_whose_data_they_hold():
    made, _ = film(find("allreduce", "ring"), 4, FLAT)
    assert made["start"] == [[0] * 4, [1] * 4, [2] * 4, [3] * 4]
    assert all(held(made, rank) == [("ranks 0-3", 4, (0, 1, 2, 3))] * 4 for rank in range(4))
    made, _ = film(find("alltoall", "bruck"), 4, FLAT)
    assert [text for text, *_ in held(made, 2)[4:8]] == [f"from rank {peer} for rank 2" for peer in range(4)]


def test_a_gossip_comes_together_and_keeps_its_mean():
    made, _ = film(find("gossip", "one_peer_exponential"), 8, FLAT)
    assert sorted(made["values"][start[0]] for start in made["start"]) == list(range(8))
    assert [held(made, rank)[0] for rank in range(8)] == [3.5] * 8
    push, _ = film(find("gossip", "exponential"), 5, FLAT)
    assert [held(push, rank)[0] for rank in range(5)] == pytest.approx([2] * 5, abs=0.05)


def own(tmp_path, body):
    path = tmp_path / "own.py"
    path.write_text(
        "from mpitrain.collectives.algorithm import collective, per_rank\n"
        "from mpitrain.collectives.steps import Copy, Reduce, Send, Step\n\n\n"
        '@collective("allreduce", chunks=per_rank)\ndef mine(rank, size):\n' + indent(dedent(body), "    ")
    )
    return find("allreduce", str(path))


def test_ranks_that_wait_for_ever_are_shown(tmp_path):
    algorithm = own(
        tmp_path,
        """\
            right = (rank + 1) % size
            yield Step(send=[Send(right, 0)], recv=[Reduce(right, 0)])
        """,
    )
    made, fault = film(algorithm, 3, FLAT)
    assert made["fault"]["text"] == str(fault) and "waits for a message from rank 1" in str(fault)
    assert made["fault"]["round"] == 1 and made["times"] == []
    assert made["fault"]["waits"] == [(0, 1, True), (1, 2, True), (2, 0, True)]
    assert made["programs"][0] == [(1, None, 8, "send chunk 0 to rank 1; add what rank 1 sent to chunk 0", [])]


def test_an_algorithm_that_does_nothing_has_a_film(tmp_path):
    made, fault = film(own(tmp_path, "yield from ()"), 3, FLAT)
    assert "lacks the data of ranks 1, 2" in str(fault) and made["fault"]["round"] == 0


def test_a_wrong_chunk_is_shown_and_the_others_are_seen_to_the_end(tmp_path):
    algorithm = own(
        tmp_path,
        """\
            left, right = (rank - 1) % size, (rank + 1) % size
            for k in range(2 * size - 2):
                yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])
        """,
    )
    made, fault = film(algorithm, 4, FLAT)
    assert "a second time" in str(fault)
    assert made["fault"]["rows"] == (int(str(fault).split("chunk ")[1].split()[0]), 1)
    assert made["fault"]["round"] == 4 and all(len(program) == 6 for program in made["programs"])


def test_a_pipeline_is_busy_for_what_its_stages_do():
    made = pipeline("1f1b", 4, 8)
    assert all(sum(ended - begun for begun, ended, *_ in program) == 24 for program in made["programs"])
    assert made["end"] == 24 + 3 * 3 and made["idle"] == pytest.approx(9 / 33)


def torus(shape, **others):
    return Network.torus(shape, alpha=1e-6, beta=1e-10, gamma=0, **others)


def loads(made):
    """Return the share of the data that crosses each link of a film's torus, by the link's ends."""
    links, found = made["torus"]["links"], Counter()
    for source, target, _, _, _, chunks, *_ in made["messages"]:
        for link in made["torus"]["routes"][f"{source} {target}"]:
            found[links[link][:2]] += Fraction(chunks, made["chunks"])
    return found


@pytest.mark.parametrize("size", [2, 3, 5, 8])
def test_a_ring_on_a_loop_loads_the_links_of_one_direction(size):
    made, _ = film(find("allreduce", "ring"), size, torus((size,)))
    assert loads(made) == {(rank, (rank + 1) % size): Fraction(2 * (size - 1), size) for rank in range(size)}


def test_trivance_spreads_its_bytes_over_all_links_of_a_torus():
    made, _ = film(find("allreduce", "trivance"), 9, torus((3, 3), ports="links"))
    assert made["torus"]["shape"] == [3, 3]
    assert list(loads(made).values()) == [Fraction(2 * 8, 9) / 4] * 36


def test_a_message_goes_round_a_broken_link():
    changed = torus((5,), links=[Cable(0, 1, broken=True), Cable(2, 3, beta=4e-10)])
    made, _ = film(find("bcast", "linear"), 2, changed)
    assert loads(made) == {(0, 4): 1, (4, 3): 1, (3, 2): 1, (2, 1): 1}
    unusual = {(source, target): slow for source, target, slow in made["torus"]["links"] if slow != 1}
    assert unusual == {(0, 1): None, (1, 0): None, (2, 3): 4, (3, 2): 4}


def test_more_ranks_than_the_network_has_are_refused():
    with pytest.raises(UsageError, match=r"^5 ranks on torus 2 x 2, .*: expected at most 4, or a larger interconnect$"):
        film(find("allreduce", "ring"), 5, torus((2, 2)))


def test_only_the_part_of_a_torus_that_the_job_uses_is_drawn():
    made, _ = film(find("allreduce", "ring"), 16, torus((4, 4, 4)))
    assert (made["torus"]["shape"], made["torus"]["ranks"]) == ([4, 4], list(range(16)))
    assert film(find("allreduce", "ring"), 1, torus((4, 4)))[0]["torus"] is None
    assert film(find("allreduce", "ring"), 4, FLAT)[0]["torus"] is None


@pytest.mark.parametrize("name", PIPELINES)
def test_the_page_has_a_colour_for_each_action_of_each_pipeline(name):
    script = (Path(pages.__file__).parent / "scenes.js").read_text(encoding="utf-8")
    kinds = set(re.findall(r"'((?:Forward|Backward)\w*)'", str(pipeline(name, 3, 6)["programs"])))
    assert kinds and all(f" {kind}: [" in script for kind in kinds)
