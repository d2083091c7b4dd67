"""Any graph as a gossip: its weights against networkx and closed forms, and what is refused."""

import gzip
import io
import json
import math
import re
import sys
from fractions import Fraction
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
from scipy.io import mmwrite

import mpitrain
from mpitrain import CollectiveMismatch, Network, ScheduleError, UsageError, virtual
from mpitrain.analysis.consensus import checked_graph, consensus, each_round, mixed, neighbours_of
from mpitrain.collectives.catalogue import CATALOGUE, as_schedule, gossip_named, listed
from mpitrain.collectives.graph_files import parsed
from mpitrain.collectives.mixing import mean_of, push

SIZES = [1, 2, 3, 5, 8]
KITE = nx.Graph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2), (3, 4)])
ARROWS = nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)])


def metropolis(graph):
    edges = nx.to_numpy_array(graph, sorted(graph), weight=None)
    degrees = edges.sum(axis=1)
    weights = edges / (1 + np.maximum.outer(degrees, degrees))
    return weights + np.diag(1 - weights.sum(axis=1))


def push_sum(graph):
    heard = nx.to_numpy_array(graph, sorted(graph)).T + np.eye(len(graph))
    return heard / heard.sum(axis=0)


def run(graph, size, number=None):
    """Return the matrix that virtual ranks apply."""
    job = virtual.run(lambda world: world.gossip(np.eye(size)[world.rank], number, algorithm=graph), size)
    return np.array(job.results)


def proved(graph):
    return mixed(mpitrain.prove(graph).schedule)


def assert_close(found, wanted, within=1e-11):
    np.testing.assert_allclose(found, wanted, rtol=0, atol=within)


@pytest.mark.parametrize("size", SIZES)
def test_star_and_chain_have_metropolis_weights(size):
    for name, graph in (("star", nx.star_graph(size - 1)), ("chain", nx.path_graph(size))):
        assert_close(run(name, size), metropolis(graph))
        assert_close(run(graph, size), metropolis(graph))
        for rank, row in enumerate(metropolis(graph)):
            heard, hearing = neighbours_of(gossip_named(name), rank, size)
            assert heard == pytest.approx({peer: weight for peer, weight in enumerate(row) if weight})
            assert hearing == sorted(graph[rank])


@pytest.mark.parametrize("k", [1, 2, 3, 4])
@pytest.mark.parametrize(
    "sizes", [range(1, 12), pytest.param([*range(12, 34), 47, 81], marks=pytest.mark.thorough)], ids=["few", "many"]
)
def test_base_reaches_the_exact_mean_with_k_neighbours_in_the_papers_rounds(k, sizes):
    for size in sizes:
        schedule = gossip_named(f"base({k})").schedule(size)
        assert mpitrain.prove(schedule).exact
        assert all(len(step.send) == len(step.recv) <= k for program in schedule.programs for step in program)
        assert len(schedule.programs[0]) <= 2 * math.log(size, k + 1) + 2


def test_base_splits_small_factors_off():
    """6 ranks take the 3 rounds of 3 ranks, and one more. As 4 + 2 they would take 5."""
    assert [consensus(gossip_named("base(1)"), size).rounds for size in (5, 6, 8)] == [5, 4, 3]


@pytest.mark.parametrize(("size", "degree"), [(2, 1), (3, 2), (5, 2), (5, 4), (8, 3), (8, 6), (30, 3), (31, 4)])
def test_a_random_regular_graph_is_regular_and_connected(size, degree):
    weights = mixed(gossip_named(f"random_regular({degree})").schedule(size))
    graph = nx.from_numpy_array(weights - np.diag(weights.diagonal()))
    assert nx.is_connected(graph) and nx.is_k_regular(graph, degree)
    assert_close(weights, metropolis(graph))


def test_a_random_regular_graph_is_nearly_ramanujan_and_depends_on_its_seed():
    first, second = (mixed(gossip_named(f"random_regular(4, seed={seed})").schedule(200)) for seed in (0, 1))
    assert np.linalg.eigvalsh(5 * first)[-2] - 1 < 2 * math.sqrt(3) + 0.1
    assert ((first > 0) & (second > 0)).sum() < 250


@pytest.mark.parametrize("size", [3, 5, 8])
def test_each_round_of_random_matching_pairs_the_ranks_anew(size):
    pairs = [np.argwhere(np.triu(mixed(one), 1) == 0.5) for one in each_round(gossip_named("random_matching"), size)]
    assert all(len({*one.ravel()}) == one.size == size // 2 * 2 for one in pairs)
    assert nx.is_connected(nx.Graph(np.concatenate(pairs).tolist()))


def test_mean_of_and_push_take_plain_weights():
    wanted = np.array([[0.25, 0.25, 0.5], [0.75, 0, 0.25], [0, 0.75, 0.25]])

    def others(weights, rank):
        return {peer: weight for peer, weight in enumerate(weights) if weight and peer != rank}

    def means(rank, size):
        yield mean_of(to=others(wanted[:, rank], rank), heard=others(wanted[rank], rank))

    def pushes(rank, size):
        yield push(to=others(wanted[:, rank], rank), heard=others(wanted[rank], rank))

    assert_close(run(means, 3), wanted)
    assert_close(run(pushes, 3), wanted)
    assert mean_of([1], {1: 1 / 3}).recv[0].weight == Fraction(1, 3)
    with pytest.raises(ValueError, match=r"weights \{1: 0.7, 2: 0.6\}: expected none below 0, and a sum of"):
        mean_of([1, 2], {1: 0.7, 2: 0.6})


@pytest.mark.parametrize(
    "given",
    [
        KITE,
        nx.relabel_nodes(nx.MultiGraph([(4, 3), (1, 1), *KITE.edges]), dict(enumerate("abcde"))),
        KITE.edges,
        np.array(KITE.edges),
        nx.to_numpy_array(KITE),
        nx.to_numpy_array(KITE, dtype=bool),
        nx.to_scipy_sparse_array(KITE),
        metropolis(KITE),
        metropolis(KITE).tolist(),
    ],
    ids=lambda given: type(given).__name__,
)
def test_an_undirected_graph_gets_metropolis_weights_in_any_form(given):
    assert_close(proved(given), metropolis(KITE))


def test_the_nodes_that_networkx_reads_from_a_file_keep_their_numbers():
    chain = nx.path_graph(12)
    read = nx.parse_edgelist(nx.generate_edgelist(chain))  # its nodes are texts, and "10" < "2"
    assert_close(mixed(mpitrain.prove(read, ranks=12).schedule), metropolis(chain))


@pytest.mark.parametrize("given", [ARROWS, nx.to_numpy_array(ARROWS), push_sum(ARROWS)], ids=["graph", "edges", "own"])
def test_a_directed_graph_gets_push_sum(given):
    assert not mpitrain.prove(given).mean
    assert_close(run(given, 3), push_sum(ARROWS))


@pytest.mark.parametrize("size", [3, 8, 40])
def test_a_strategy_that_takes_means_gets_doubly_stochastic_weights_on_the_same_arrows(size):
    graph = nx.cycle_graph(size, nx.DiGraph)
    graph.add_edges_from([(0, 2), (size // 2, 0)])
    proof = mpitrain.prove(checked_graph(graph, size))
    assert proof.mean and ((mixed(proof.schedule) > 0) == (push_sum(graph) > 0)).all()
    assert_close(proved(checked_graph(graph, size, means=False)), push_sum(graph))


@pytest.mark.parametrize("size", [2, 3, 5, 8])
@pytest.mark.parametrize("digits", [3, 7, 17])
def test_a_matrix_may_be_stochastic_up_to_rounding(size, digits):
    random = np.random.default_rng(size)
    shifts = [np.roll(np.eye(size), 1, axis=0), *(random.permutation(np.eye(size)) for _ in range(3))]
    doubly = np.tensordot(random.dirichlet(np.ones(4)), shifts, 1)
    columns = random.dirichlet(np.ones(size), size).T
    for exact, is_mean in ((doubly, True), ((doubly + doubly.T) / 2, True), (columns, False)):
        proof = mpitrain.prove(exact.astype(np.float32) if digits == 7 else exact.round(digits))
        assert proof.mean == is_mean
        assert_close(mixed(proof.schedule), exact, max(1e-11, size * 10.0**-digits))


def test_a_list_has_a_graph_for_each_round():
    rounds = [[(0, 1), (2, 3)], nx.cycle_graph(4), "star", [], np.full((4, 4), 0.25)]
    pairs = np.kron(np.eye(2), np.full((2, 2), 0.5))
    wanted = [pairs, metropolis(rounds[1]), metropolis(nx.star_graph(3)), np.eye(4), rounds[4]]
    for number in range(7):
        assert_close(run(rounds, 4, number), wanted[number % 5])
    assert_close(run(np.array(wanted[:3]), 4), wanted[2] @ wanted[1] @ wanted[0])


def test_a_function_of_the_round_never_begins_anew():
    def graph_of(number):
        return nx.gnp_random_graph(5, 0.4, seed=number)

    for given in (graph_of, gossip_named(graph_of)):
        for number in (0, 33, 100_003):
            assert_close(run(given, 5, number), metropolis(graph_of(number)))
    assert mpitrain.prove(lambda number: [(number % 49, number % 49 + 1)]).schedule.size == 50


def test_a_graph_has_the_price_of_its_busiest_rank():
    assert mpitrain.price(nx.star_graph(5), 1000, Network.flat(alpha=0, beta=1, gamma=0)) == 5000


FILES = {
    "plain": "0 1\n1 2\n2 3\n3 0\n0 2\n3 4\n",
    "networkx": "\n".join(nx.generate_edgelist(KITE)),
    "spreadsheet": '\ufeff"source";"target"\r\n0;1\r\n1;2\r\n;\r\n2;3\r\n3;0\r\n0;2\r\n3;4 # the tail\r\n',
    "adjacency": "\n".join(",".join(map(str, row)) for row in nx.to_numpy_array(KITE)),
    "fractions": "\n".join(" ".join(str(Fraction(one)) for one in row) for row in metropolis(KITE)),
    "commas": "\n".join(";".join(map(str, row)).replace(".", ",") for row in metropolis(KITE)),
}


@pytest.mark.parametrize("form", [*FILES, "npy"])
def test_a_file_has_edges_or_a_matrix(tmp_path, form):
    path = tmp_path / f"my graph (1).{form}"
    path.write_text(FILES[form]) if form in FILES else np.save(path, metropolis(KITE))
    assert_close(proved(path), metropolis(KITE))
    assert gossip_named(str(path)) == gossip_named(path)


def written(write, graph, *options, **keywords):
    """Return the bytes that a function of networkx or SciPy writes."""
    write(
        *((graph, file := io.BytesIO()) if write is not mmwrite else (file := io.BytesIO(), graph)),
        *options,
        **keywords,
    )
    return file.getvalue()


def published_forms(graph):
    """Return a graph of five nodes as files by their names. No file has its nodes in sorted order."""
    edges, header = list(graph.edges)[::-1], "asym" if graph.is_directed() else "sym"
    named = type(graph)((TOWNS[a], TOWNS[b]) for a, b in edges)
    matrix = nx.to_scipy_sparse_array(graph, range(5))
    snap = f"# {'Directed' if graph.is_directed() else 'Undirected'} graph: g.txt\n# FromNodeId\tToNodeId\n"
    forms = {
        "snap.txt.gz": gzip.compress((snap + "".join(f"{10 * a}\t{10 * b}\n" for a, b in edges)).encode()),
        "out.konect": f"% {header} unweighted\n% 6 5 5\n" + "".join(f"{a + 1} {b + 1} 1\n" for a, b in edges),
        "out.timed": f"% {header} positive\n" + "".join(f"{a + 1} {b + 1}\t{a + 2}\t10{b}000\n" for a, b in edges),
        "snap.tsv": snap + "".join(f"{a}\t{b}\t-1\t2016-01-2{a} 12:00\n" for a, b in edges),
        "labelled.csv": nx.to_pandas_adjacency(named).to_csv(),
        "towns.gml": written(nx.write_gml, named),
        "zoo.gml": re.sub(
            rb'label ".*"',
            b'label "None"',
            written(nx.write_gml, nx.from_scipy_sparse_array(matrix, create_using=type(graph))),
        ),
        "towns.graphml": written(nx.write_graphml, named),
        "pattern.mtx": written(mmwrite, matrix, field="pattern"),
    }
    if not graph.is_directed():
        forms["counted.edges"] = "5\n" + "".join(f"{a} {b}\n" for a, b in edges)
        forms["numbered.csv"] = nx.to_pandas_edgelist(graph).to_csv()
        forms["towns.csv"] = nx.to_pandas_edgelist(named).to_csv(index=False)
        for name, one in (("numbers", nx.Graph(edges)), ("towns", named)):
            nx.set_edge_attributes(one, {edge: at / 4 for at, edge in enumerate(one.edges)}, "weight")
            forms[f"{name}.edgelist"] = written(nx.write_edgelist, one, delimiter="\t")
            forms[f"{name}.weighted"] = written(nx.write_weighted_edgelist, one, delimiter=",")
            forms[f"{name} with weights.csv"] = nx.to_pandas_edgelist(one).to_csv()
        forms["kite.adjlist"] = written(nx.write_adjlist, nx.Graph(edges))
        forms["weights.mtx"] = written(mmwrite, metropolis(graph))
    return forms


TOWNS = ["Aachen", "Bad Ems", "Calw", "Dorsten", "Emden"]
ONE_WAY = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2)])


@pytest.mark.parametrize(
    ("graph", "weights"), [(KITE, metropolis), (ONE_WAY, push_sum)], ids=["undirected", "directed"]
)
def test_a_graph_gives_one_gossip_in_each_form_in_which_graphs_are_published(tmp_path, graph, weights):
    for name, content in published_forms(graph).items():
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        np.testing.assert_allclose(proved(tmp_path / name), weights(graph), atol=1e-9, err_msg=name)


@pytest.mark.parametrize(
    "text",
    [
        "% sym positive\n1 2 4\n2 3 1\n3 1 2\n",
        "% sym positive\n1 2\n2 3 1\n3 1 2 946684800\n",
        "# source target\n0 1 4\n1 2 1\n2 0 2\n",
        "Source,Target,Type\n0,1,Undirected\n1,2,Undirected\n2,0,Undirected\n",
        "source,target,weight\n0,1,4\n1,2,\n2,0,2\n",
        "a b 4\nb c 1\nc a 2\n",
        "source,target,weight\n0,1,1\n1,0,1\n1,1,0\n",  # a matrix, whatever its titles say
    ],
)
def test_three_edges_with_weights_are_a_triangle_if_they_cannot_be_a_matrix(tmp_path, text):
    (tmp_path / "g.txt").write_text(text)
    assert_close(proved(tmp_path / "g.txt"), np.full((3, 3), 1 / 3))


@pytest.mark.parametrize("weight", ["", " 5"])
def test_each_side_of_a_bipartite_graph_of_konect_has_its_own_nodes(tmp_path, weight):
    (tmp_path / "g.txt").write_text("% bip\n" + "".join(f"{a} {b}{weight}\n" for a in (1, 2) for b in (1, 2, 3)))
    assert_close(proved(tmp_path / "g.txt"), metropolis(nx.complete_bipartite_graph(2, 3)))


def test_a_format_of_networkx_names_its_extra(tmp_path, monkeypatch):
    (tmp_path / "g.gml").write_text("graph [ node [ id 7 ] ]")
    monkeypatch.setitem(sys.modules, "networkx", None)
    with pytest.raises(ScheduleError, match=re.escape('g.gml: GML needs networkx: pip install "mpitrain[graphs]"')):
        gossip_named(tmp_path / "g.gml")


def test_an_edited_file_is_another_graph(tmp_path):
    (path := tmp_path / "edges.txt").write_text("0 -> 1\n1->2\n2 0\n")
    assert_close(proved(path), push_sum(ARROWS))
    before = gossip_named(path).name
    path.write_text("0 1\n1 2\n")
    assert gossip_named(path).name != before


WRONG_FILES = {
    "0 1\n2 3\n": "g.txt: it is disconnected: no path leads from rank 0 to ranks 2, 3; expected a graph that joins all",
    "0 -> 1\n1 2\n2 3\n": "no path leads from ranks 1-3 to rank 0",
    "0 1\n1 2\n": "g.txt: its edges name 3 ranks, expected 4",
    "1 2\n2 3\n3 4\n4 5\n": "g.txt: it has 5 ranks, expected 4",
    "0 1\n\n1 x\n": "g.txt:3: found '1 x': expected an edge such as `0 1` or `0 -> 1` in each line, or a square matrix",
    "0 1\n1 2\n2 3 0.5\n": "g.txt:3: 3 numbers, but 2 in ",
    "a b\nb c d\n": "g.txt:2: found 'b c d': expected an edge",
    "graph [ node [ id 0 ]": "g.txt: no graph in GML (",
    "<?xml version='1.0'?><graphml": "g.txt: no graph in GraphML (",
    "%%MatrixMarket matrix coordinate pattern general\n4 4 9\n1 2\n": "g.txt: no graph in Matrix Market (",
    "%%MatrixMarket matrix coordinate pattern general\n4 5 1\n1 2\n": "(4 rows and 5 columns), expected",
    "\x1f\x8b\x08": "g.txt: not a text in UTF-8",
    "#N/A,1\n1,2\n2,3\n3,0\n": "g.txt:1: found '#N/A,1'",
    "0 1\n1 2\n2 -3\n": "g.txt:3: found 2 -3: expected two ranks, counted from 0",
    "0 1\n1 2\n2 1e30\n": "g.txt:3: found 2 1e+30: expected two ranks",
    "0 1 1\n1 0 1\n": "g.txt: found 2 rows of 3 numbers: expected edges of two ranks each, or a square matrix",
    "0 0 1 0 1\n1 1 0 1 0\n2 0 1 0 1\n3 1 0 1 0\n": "found 4 rows of 5 numbers",  # a matrix with labels
    "0 1 2 3\n" + "0 1 0 1\n1 0 1 0\n" * 2: "found 5 rows of 4 numbers",
    "0 1 3\n1 0 2\n2 1 3\n3 0 2\n": "with the line `# source target`, and name an adjacency list .adjlist",
    "id,source,target\n0,1,2\n1,2,3\n2,3,0\n3,0,1\n": "found 4 rows of 3 numbers",
    "weight,target,source\n0,1,2\n1,2,3\n2,3,0\n3,0,1\n": "found 4 rows of 3 numbers",
    "one other\n0 1 2\n1 2 3\n2 3 0\n3 0 1\n": "found 4 rows of 3 numbers",  # R has numbered the rows
    "source,target,weight\n0,1,4\n1,2,4\n2,,3\n": "g.txt:4: 2 numbers, but 3 in ",
    "0 -> 1 -> 2 -> 3 -> 0\n": "g.txt:1: found 0 1 2 3 0: expected two ranks",
    "a,b,weight\n0,1,0.2\n1,2,0.3\n2,3,0.1\n": "as many rows as columns are read as a matrix, so begin a file of edges",
    "0 .5 0 .5\n.5 0 .5 0\n" * 2: "g.txt: it is periodic, so the ranks never agree: a value returns to its rank only "
    "after a multiple of 2 rounds; expected weights above 0 on the diagonal",
    "# nothing\n": "g.txt: it has no numbers",
    "\x93NUMPY": "g.txt: not a text in UTF-8, nor an array of numbers in .npy",
    "\xff": "g.txt: not a text in UTF-8",
}


@pytest.mark.parametrize(("text", "fault"), WRONG_FILES.items())
def test_a_wrong_file_is_refused_with_its_line(tmp_path, text, fault):
    (tmp_path / "g.txt").write_bytes(text.encode("latin-1"))
    with pytest.raises(ScheduleError, match=re.escape(fault)):
        gossip_named(tmp_path / "g.txt").schedule(4).program(0)


@pytest.mark.parametrize(
    ("given", "fault"),
    [
        (nx.path_graph(4), "graph: it has 4 ranks, expected 3"),
        ([nx.path_graph(3), np.eye(2)], "graph: round 1 has 2 ranks, expected 3"),
        (np.eye(3), "no path leads from rank 0 to ranks 1, 2"),
        (
            push_sum(ARROWS).T,
            "column 0 adds up to 0.833333, so the gossip loses the mean: expected 1 in each",
        ),
        (np.full((3, 3), 1 / 3) + np.diag([0, 1e-3, 0]), "graph: column 1 adds up to 1.001"),
        ([[0.5, 0.6, 0], [0.5, -0.1, 0.5], [0, 0.5, 0.5]], "row 1, column 1 is -0.1: expected a weight from 0 to 1"),
        ([np.eye(3), np.full((3, 3), np.nan)], "graph[1]: row 0, column 0 is nan"),
        (lambda number: [(0, 1)] if number else nx.empty_graph(3), "disconnected in the first 1024 rounds"),
        (lambda number: 1 / (number - 2) and "ring", "lambda(2) raises ZeroDivisionError"),
        (lambda number: None, "lambda(0): found None: expected a name such as ring, a file, a graph of networkx"),
        ({0: [1]}, "graph: found {0: [1]}: expected a name"),
        ("nowhere.txt", "cannot read nowhere.txt: No such file"),
        ("random_regular(1)", "random_regular(1) cannot join 3 ranks: expected a degree of 2 or more"),
        ("base(0)", "base(0): expected 1 or more neighbours"),
        ("grid", "no algorithm 'grid' for gossip: expected a file, or one of base, chain, direct, exponential, "),
    ],
    ids=range(15),
)
def test_a_wrong_graph_is_refused_with_the_place(given, fault):
    with pytest.raises(ScheduleError, match=re.escape(fault)):
        gossip_named(given).schedule(3).program(0)


def test_ranks_with_different_graphs_are_told_so():
    def program(world):
        world.gossip(np.ones(1), algorithm=nx.path_graph(3) if world.rank else nx.star_graph(2))

    with pytest.raises(CollectiveMismatch, match=r"graph#\w{8}"):
        virtual.run(program, 3)


def hollow_ring(size):
    return nx.to_numpy_array(nx.cycle_graph(size)) / 2


def as_function(matrices):
    """Return the gossip of (rank, size) that has these rounds."""

    def written(rank, size):
        for matrix in matrices:
            to, heard = ({peer: one for peer, one in enumerate(own) if one} for own in (matrix[:, rank], matrix[rank]))
            yield mean_of(to=to.keys() - {rank}, heard={peer: heard[peer] for peer in heard.keys() - {rank}})

    return written


def test_a_ring_with_an_empty_diagonal_is_periodic_if_it_is_even():
    for size in (3, 5):
        found = consensus(checked_graph(hollow_ring(size), size), size)
        assert found.gap == pytest.approx(1 - math.cos(math.pi / size))
    for given in (hollow_ring(4), [hollow_ring(4)] * 2, lambda number: hollow_ring(4)):
        with pytest.raises(ScheduleError, match="it is periodic"):
            mpitrain.prove(given)
        with pytest.raises(UsageError, match="it is periodic"):
            checked_graph(given, 4)
    assert checked_graph(hollow_ring(4), 4, average=10)
    assert checked_graph([hollow_ring(4), [(0, 1)]], 4)
    assert checked_graph([[(0, 1), (2, 3)], [(1, 2), (3, 0)]], 4)
    assert "never vanish: it is periodic; a value returns" in mpitrain.draw(as_function([hollow_ring(4)]), ranks=4)


def test_rounding_does_not_fill_an_empty_diagonal():
    half = np.array([[0.334, 0.333, 0.334], [0.333, 0.333, 0.333], [0.333, 0.333, 0.334]])
    with pytest.raises(ScheduleError, match="it is periodic"):
        mpitrain.prove(np.block([[0 * half, half], [half.T, 0 * half]]))


@pytest.mark.thorough(except_for=["4"])
@pytest.mark.parametrize("size", [3, 4, 5, 8])
def test_rounds_are_refused_just_if_their_product_has_a_second_eigenvalue_of_size_1(size):
    random, faults = np.random.default_rng(size), []
    for _ in range(60):
        pairs = [[random.permutation(np.eye(size)) for _ in range(2)] for _ in range(random.integers(1, 4))]
        rounds = [(one + other) / 2 for one, other in pairs if (one != other).any()] or [hollow_ring(size)]
        product = np.linalg.multi_dot([np.eye(size), *rounds[::-1]])
        for given in (rounds, as_function(rounds)):
            try:
                faults.append(checked_graph(given, size) and "")
            except UsageError as error:
                faults.append(str(error))
            assert bool(faults[-1]) == (np.sort(abs(np.linalg.eigvals(product)))[-2] > 1 - 1e-9)
    assert "" in faults and (size != 4 or any("periodic" in fault for fault in faults))


OWN_FILE = """from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.mixing import mean_of
@collective("gossip", chunks=whole)
def mine(rank, size):
    peers = {peers} - {{rank}}
    yield mean_of(to=peers, heard={heard})
"""
AROUND = "{(rank - 1) % size, (rank + 1) % size}"


@pytest.mark.parametrize(
    ("peers", "heard", "code", "told"),
    [
        (AROUND, "dict.fromkeys(peers, 0.6)", 2, "mine.py:6, 3 ranks: rank 0's program raises ValueError: weights {"),
        ("({0} if rank else {*range(size)})", "peers", 2, "column 0 adds up to 1.33, so the gossip loses the mean"),
        (AROUND, "dict.fromkeys(peers, 0.5)", 0, "but at sizes 4, 6 it is periodic"),
    ],
    ids=["over 1", "plain means on a star", "periodic"],
)
def test_prove_names_bad_weights_at_any_size(here, peers, heard, code, told):
    (path := Path("mine.py").absolute()).write_text(OWN_FILE.format(peers=peers, heard=heard))
    found, out, err = here("prove", "--topology", path, "-n", 6)
    assert found == code and told in (err if code else out)


def test_prove_price_and_draw_take_a_name_or_a_file_with_ranks(tmp_path):
    (path := tmp_path / "mine.py").write_text(OWN_FILE.format(peers=AROUND, heard="peers"))
    assert_close(mixed(mpitrain.prove(str(path), ranks=5).schedule), metropolis(nx.cycle_graph(5)))
    assert mpitrain.price("star", 1000, Network.flat(alpha=0, beta=1, gamma=0), ranks=6) == 5000
    assert mpitrain.draw("star", ranks=5).splitlines()[1:] == mpitrain.draw(nx.star_graph(4)).splitlines()[1:]
    with pytest.raises(ScheduleError, match="it has 5 ranks, expected 4"):
        mpitrain.prove(KITE, ranks=4)
    with pytest.raises(TypeError, match="found ranks=4, expected none"):
        mpitrain.prove(as_schedule(KITE), ranks=4)


def test_a_name_alone_has_no_size_and_commas_in_brackets_divide_nothing():
    with pytest.raises(TypeError, match="star: expected a schedule"):
        as_schedule("star")
    assert listed("a(b=1, c=d(2, e=3)), f") == ["a(b=1, c=d(2, e=3))", "f"]


@pytest.mark.thorough
def test_the_guide_has_a_lazy_ring_and_todays_figures():
    page = (Path(__file__).parents[2] / "docs/guides/topologies.md").read_text(encoding="utf-8")
    names = {"__name__": "page"}
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[-1], names)
    assert_close(run(names["lazy_ring"], 5)[0], [0.5, 0.25, 0, 0, 0.25])
    rows = re.findall(r"^\| `(.+?)` \| .+ \| (exact mean|[\d.]+) \| (\d+) \|$", page, re.MULTILINE)
    assert {name.partition("(")[0] for name, _, _ in rows} == CATALOGUE["gossip"].keys()
    for name, gap, rounds in rows:
        found = consensus(gossip_named(name), 16)
        assert (gap, int(rounds)) == ("exact mean" if found.exact else f"{found.gap:.2g}", found.rounds), name


@pytest.mark.thorough
def test_the_custom_strategy_of_the_guide_gets_the_topology(here):
    page = (Path(__file__).parents[2] / "docs/guides/strategies.md").read_text(encoding="utf-8")
    Path("mix.py").write_text(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[-1])
    options = ("--strategy", "mix.py", "--virtual", 4, "--hidden", 4, "--steps", 3)
    apart = {}
    for name in ("star", "direct"):
        assert here("train", *options, "--topology", name, "--folder", name)[0] == 0
        apart[name] = json.loads(Path(name, "summary.json").read_text())["apart"]
    assert apart["direct"] < 1e-6 and apart["star"] > 1e-4


@pytest.mark.thorough
def test_the_price_of_a_large_graph_sees_its_one_busier_rank():
    graph = nx.circulant_graph(4096, [1, 2, 3])
    assert mpitrain.price(graph, 1, Network.flat(alpha=0, beta=1, gamma=0)) == 6
    graph.add_edge(1777, 2999)
    assert mpitrain.price(graph, 1, Network.flat(alpha=0, beta=1, gamma=0)) >= 7


@pytest.mark.parametrize("heading", ["% Directed graph", " ## Directed Gnutella network", "Directed graph"])
@pytest.mark.parametrize("name", ["ring.txt", "ring.adjlist"])
def test_any_heading_that_says_so_makes_a_graph_directed(heading, name):
    assert set(parsed(f"{heading}\n0 1\n1 2\n2 0\n".encode(), name).weights) == {(0, 1), (1, 2), (2, 0)}
    assert len(parsed(b"# Undirected graph\n0 1\n1 2\n2 0\n", name).weights) == 6
