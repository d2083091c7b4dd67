"""What `mpitrain draw` shows of gossips, and in its pictures: against closed forms and NumPy."""

import inspect
import math
from pathlib import Path
from xml.etree import ElementTree

import networkx as nx
import numpy as np
import pytest

import mpitrain
from mpitrain.analysis.draw_gossip import mixing_of
from mpitrain.analysis.shapes import places, torus_places
from mpitrain.cli.arguments import ONE_PARTNER, split_words
from mpitrain.collectives import (
    binomial_tree,
    double_tree,
    halving_doubling,
    one_peer_exponential,
    recursive_doubling,
    ring,
)
from mpitrain.interconnect import read
from mpitrain.tools.pages.film import film
from mpitrain.tools.pages.slide import halves_of, messages_of

COURSE = Path(__file__).parents[3] / "docs/course"


def texts_of(path):
    """Return the texts of an SVG by matplotlib, which draws their outlines, and keeps each in a comment."""
    parser = ElementTree.XMLParser(target=ElementTree.TreeBuilder(insert_comments=True))
    return [one.text.strip() for one in ElementTree.parse(path, parser).iter(ElementTree.Comment)]


def test_the_arrows_are_those_of_the_textbook():
    """On 8 ranks: 2 (p - 1) rounds of p pieces; 2 log2 p rounds with 2 (p - 1) messages; log2 p rounds of p."""
    algorithms = (ring.allreduce, binomial_tree.allreduce, one_peer_exponential.gossip)
    found = [list(messages_of(one.schedule(8))) for one in algorithms]
    assert [(len(sent), max(one.round for one in sent), {one.share for one in sent}) for sent in found] == [
        (112, 14, {1 / 8}),
        (14, 6, {1}),
        (24, 3, {1}),
    ]


@pytest.mark.parametrize("size", [2, 3, 5, 8])
def test_a_chunk_keeps_its_colour_around_the_ring_and_is_summed_half_way(size):
    schedule = ring.allreduce.schedule(size)
    sent = list(messages_of(schedule))
    assert all(int(one.label) == (one.sender - one.round) % size for one in sent)
    assert len({(one.label, one.colour) for one in sent}) == len({one.colour for one in sent}) == size
    assert halves_of(schedule) == (size - 1, "reduce-scatter", "allgather")


def test_only_an_allreduce_that_spreads_its_sums_has_halves():
    assert halves_of(binomial_tree.allreduce.schedule(8)) == (3, "reduce", "broadcast")
    assert halves_of(halving_doubling.allreduce.schedule(8)) == (3, "reduce-scatter", "allgather")
    assert not any(halves_of(recursive_doubling.allreduce.schedule(size)) for size in (1, 2, 3, 5, 8))
    assert not halves_of(ring.reduce_scatter.schedule(3))


@pytest.mark.parametrize("size", [3, 5, 8, 64])
def test_the_error_of_a_ring_is_a_power_of_its_second_eigenvalue(size):
    errors = mixing_of(ring.gossip.schedule(size)).errors
    second = (1 + 2 * math.cos(2 * math.pi / size)) / 3
    assert list(errors.values()) == pytest.approx([second**rounds for rounds in errors], abs=1e-9)
    assert errors[max(errors)] < 0.01


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 11, 100])
def test_a_gossip_fits_a_terminal(size):
    for gossip in (ring.gossip, one_peer_exponential.gossip):
        lines = mpitrain.draw(gossip.schedule(size)).splitlines()
        assert max(map(len, lines)) <= 100 and len(lines) < 110 and "spectral gap" in lines[-1]


def test_a_gossip_shows_its_matrix_beside_its_graph():
    text = mpitrain.draw(ring.gossip.schedule(5))
    assert "\n       1   1/3   1/3   1/3     ·     ·   0, 2\n" in text
    assert text.endswith(f"spectral gap {(2 - 2 * math.cos(2 * math.pi / 5)) / 3:.2g}")


def test_a_directed_graph_is_drawn_from_a_file_or_a_program(here):
    """Rank 0 splits its value in three; the others in two."""
    Path("links.txt").write_text("0 -> 1\n0 -> 2\n1 -> 2\n2 -> 0\n")
    matrix = np.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])
    for text in (here("draw", "links.txt")[1], here("draw", "--topology", "links.txt")[1], mpitrain.draw(matrix)):
        assert "(push-sum)" in text and "\n       2   1/3   1/2   1/2   0, 1\n" in text
        assert text.rstrip().endswith(f"spectral gap {1 - np.sort(abs(np.linalg.eigvals(matrix)))[1]:.2g}")
    assert '"size":3' in mpitrain.play(matrix)


@pytest.mark.parametrize("size", [4, 5, 8, 16])
def test_a_tree_hangs_in_levels_and_a_ring_lies_on_a_circle(size):
    """A rank's depth in a binomial tree is the number of ones in its binary number."""
    (tree,), (circle,) = (film(one.allreduce, size, read("flat"))[0]["shapes"] for one in (binomial_tree, ring))
    depths = np.array([rank.bit_count() for rank in range(size)])
    assert [y for _, y in tree["places"]] == pytest.approx(depths / depths.max())
    assert len(set(tree["places"])) == size
    assert [math.dist(place, (0.5, 0.5)) for place in circle["places"]] == pytest.approx([0.5] * size)


@pytest.mark.parametrize(("rows", "columns"), [(2, 4), (3, 3), (3, 5), (5, 3)])
def test_a_torus_lies_in_a_grid(rows, columns):
    graph = nx.convert_node_labels_to_integers(nx.grid_2d_graph(rows, columns, periodic=True), ordering="sorted")
    xs, ys = zip(*torus_places(graph.edges, len(graph)), strict=True)
    assert (len(set(ys)), len(set(xs))) == (rows, columns) and ys[0] == ys[columns - 1] and xs[0] == xs[columns]
    assert not torus_places(nx.cycle_graph(len(graph)).edges, len(graph))


def test_a_star_has_its_hub_in_the_middle_and_a_double_tree_is_two():
    assert places([(2, rank) for rank in range(5)], 5)[2] == (0.5, 0.5)
    shapes = film(double_tree.allreduce, 8, read("flat"))[0]["shapes"]
    assert [len(shape["edges"]) for shape in shapes] == [7, 7]
    assert all(shape["places"][a][1] != shape["places"][b][1] for shape in shapes for a, b in shape["edges"])


@pytest.mark.parametrize(
    ("words", "topology", "expected"),
    [
        ("", None, ("allreduce", [])),
        ("", "ring", ("gossip", ["ring"])),
        ("bcast tree", None, ("bcast", ["tree"])),
        ("gossip ring", "torus", ("gossip", ["ring", "torus"])),
        ("ring tree gossip", "ring", (None, ["ring", "tree", "gossip"])),
        ("gossip ring tree", None, (None, ["gossip", "ring", "tree"])),
    ],
)
def test_the_first_word_may_be_the_collective(words, topology, expected):
    assert split_words(words.split(), [], topology) == expected


def test_the_word_gossip_means_the_graph_of_the_strategy():
    from mpitrain.parallel.strategies.gossip import CorrectedGossip

    assert inspect.signature(CorrectedGossip).parameters["graph"].default == ONE_PARTNER


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("ring -o a.jpg", "--output a.jpg: expected a name that ends in .svg, .png or .pdf"),
        ("pipeline -o a.svg", "draw --output: expected a collective, not pipeline"),
        ("ring --topology ring", "--topology ring: only a gossip has one"),
        ("ring bcast", "no algorithm 'ring' for bcast"),
        ("rign tree", "no algorithm 'rign' for allreduce: expected "),
        ("gossip ring -n 1025", "--ranks 1025: expected 1 to 1024"),
    ],
)
def test_wrong_words_are_refused_in_one_line(here, line, told):
    code, out, err = here("draw", *line.split())
    assert (code, out, err.count("\n")) == (2, "", 1) and told in err


@pytest.mark.thorough
@pytest.mark.gate
def test_the_picture_of_the_readme_is_that_of_its_command(here):
    assert here("draw", "ring", "tree", "gossip", "-o", "slide.svg")[:2] == (0, "picture: slide.svg\n")
    texts = texts_of("slide.svg")
    assert {"14 rounds", "busiest rank sends 1.75 MiB", "6 rounds", "busiest rank sends 3 MiB"} <= set(texts)
    assert {"reduce-scatter: add", "allgather: copy", "reduce: add", "broadcast: copy"} <= set(texts)
    assert {"1 MiB in each training step", "exact mean after 3 steps"} <= set(texts)
    assert texts == texts_of(COURSE.parent / "pictures/reductions.svg")


@pytest.mark.thorough
def test_a_wrong_file_is_drawn_up_to_its_fault_and_its_name_stays_text(here):
    solution = (COURSE / "3_ring/solution.py").read_text()
    Path("$a<b$.py").write_text(solution.replace("Reduce(", "Copy("))
    code, _, err = here("draw", "$a<b$.py", "ring", "-o", "slide.svg")
    assert code == 2 and err.startswith("mpitrain: $a<b$.py:")
    assert any(text.startswith("wrong: $a&lt;b$.py:") for text in texts_of("slide.svg"))


@pytest.mark.thorough
@pytest.mark.parametrize(("size", "kind", "begin"), [(1, "png", b"\x89PNG"), (2, "pdf", b"%PDF"), (100, "svg", b"<")])
def test_pictures_of_gossips_have_three_formats(here, size, kind, begin):
    assert here("draw", "gossip", "--topology", "ring,torus", "-n", size, "-o", f"a.{kind}")[0] == 0
    assert Path(f"a.{kind}").read_bytes().startswith(begin)
    if kind == "svg":
        gap = (2 - 2 * math.cos(2 * math.pi / size)) / 3
        assert any(text.startswith(f"spectral gap {gap:.2g};") for text in texts_of("a.svg"))


@pytest.mark.thorough
def test_four_rounds_are_drawn_and_small_matrices_are_no_bitmaps(here):
    assert here("draw", "--topology", "base(1)", "-n", 6, "-o", "a.svg")[0] == 0
    assert "round 4 of 4" in texts_of("a.svg") and "<image" not in Path("a.svg").read_text()
