"""`--topology` and `topology=`: every strategy with a graph takes any, and a resume knows its graph."""

import json
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from mpitrain import Parallelism, Trainer, UsageError, nn, virtual
from mpitrain.analysis.consensus import checked_graph, each_round, mixed
from mpitrain.data import Features
from mpitrain.models import NUMBERS
from mpitrain.parallel import strategy_named
from mpitrain.parallel.strategies.corrections import FORGET, stable_gain

POINTS = np.random.default_rng(0).standard_normal((120, 3)).astype(np.float32)
SLOPES = np.float32([1, -2, 0.5])
ARROWS = nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (0, 3)])
GRAPHS = {
    "star": "star",
    "chain": "chain",
    "regular": "random_regular(2)",
    "matching": "random_matching",
    "base": "base(1)",
    "networkx": nx.lollipop_graph(3, 2),
    "directed": ARROWS,
    "list": [nx.path_graph(5), [(0, 4)]],
    "function": lambda number: nx.gnp_random_graph(5, 0.5, seed=number),
}
SMALL = ("--hidden", 8, "--progress", "none", "--virtual", 4)


def train(strategy, topology, steps=150, size=5, **options):
    """Return the masters of all ranks, and the loss of their mean."""

    def program(world):
        samples = Features("line", None, POINTS, POINTS @ SLOPES, POINTS, POINTS @ SLOPES)
        graph = topology[world.rank] if isinstance(topology, dict) else topology
        model = nn.Sequential(fc=nn.Linear(3, 1))
        given = {"lr": 0.05, "momentum": 0.3, "global_batch": 40, "epochs": 100, "topology": graph} | options
        with Trainer(world, model, NUMBERS, samples, strategy=strategy, **given) as trainer:
            for _ in range(steps):
                trainer.step()
            return trainer.strategy.masters.copy(), trainer.evaluate().loss

    masters, losses = zip(*virtual.run(program, size).results, strict=True)
    return np.array(masters), losses[0]


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("strategy", ["gossip", "dpsgd", "sgp", "tracking", "quasi_global", "diloco(every=4)"])
def test_every_strategy_learns_on_every_graph(strategy, graph):
    assert train(strategy, GRAPHS[graph])[1] < 1e-3


@pytest.mark.thorough
@pytest.mark.parametrize("graph", ["star", "networkx"])
@pytest.mark.parametrize(
    ("strategy", "compress"), [("d2", None), ("dpsgd", "fp16"), ("diloco(every=4)", "topk(share=0.5)")]
)
def test_those_with_a_fixed_graph_learn_on_an_irregular_one(strategy, compress, graph):
    assert train(strategy, GRAPHS[graph], 300, compress=compress)[1] < 1e-2


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["gossip", "dpsgd", "sgp", "tracking", "diloco(every=1)"])
def test_a_function_of_the_round_trains_like_the_list_of_its_graphs(strategy):
    graphs = [GRAPHS["function"](number) for number in range(45)]
    np.testing.assert_array_equal(train(strategy, graphs, 40)[0], train(strategy, GRAPHS["function"], 40)[0])


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("size", [1, 2, 5, 8])
@pytest.mark.parametrize("strategy", ["adpsgd", "relaysum"])
def test_strategies_without_weights_learn_along_the_edges(strategy, size):
    for graph in ("star", "chain"):
        assert train(strategy, graph, 400, size, epochs=400)[1] < 1e-3


def test_the_keyword_is_the_strategys_graph():
    wanted = train("dpsgd(graph=chain)", None, 3)[0]
    np.testing.assert_array_equal(train("dpsgd", nx.path_graph(5), 3)[0], wanted)
    np.testing.assert_array_equal(train(strategy_named("dpsgd"), "chain", 3)[0], wanted)
    assert not np.array_equal(train("dpsgd", None, 3)[0], wanted)
    assert Parallelism(topology=ARROWS).topology is ARROWS


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("strategy", "topology", "fault"),
    [
        ("gossip", nx.path_graph(4), "graph: it has 4 ranks, expected 5"),
        ("gossip", [(0, 1), (2, 3), (3, 4)], "no path leads from rank 0 to ranks 2-4"),
        ("gossip", np.full((5, 5), 0.25), "graph: column 0 adds up to 1.25"),
        ("gossip", [nx.path_graph(5, nx.DiGraph), [(0, 4)]], "its ranks do not take means: .* the strategy sgp"),
        ("d2", ARROWS, "it changes or is directed"),
        ("d2", GRAPHS["function"], "it changes or is directed"),
        ("adpsgd", "ring", "the edge 2 3 closes an odd cycle: expected a bipartite graph"),
        ("relaysum", ARROWS, "the edge 0 -> 1 is directed; expected fixed, undirected edges"),
        ("local", "star", "expected none with strategy='local', which takes no graph"),
        (strategy_named("sgp(graph=ring)"), "star", "give it only once"),
        ("diloco", dict.fromkeys(range(5), "star") | {3: ARROWS}, "rank 0 has the graph star and rank 3 has graph#"),
    ],
    ids=range(11),
)
def test_a_graph_that_does_not_suit_is_refused(strategy, topology, fault):
    with pytest.raises(UsageError, match=fault):
        train(strategy, topology, 0)


@pytest.mark.thorough
def test_a_mean_of_all_joins_any_graph():
    assert train("dpsgd(average=10)", [(0, 1), (2, 3), (3, 4)])[1] < 1e-3


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("graph", "size"),
    [
        *((name, size) for name in ("star", "chain", "random_regular", "random_matching") for size in (3, 8, 33)),
        *((f"base({k})", size) for k in (1, 2) for size in (3, 15, 31, 63)),
        (nx.complete_bipartite_graph(12, 12), 24),
        (nx.cycle_graph(16, nx.DiGraph), 16),
        (nx.cycle_graph(64, nx.DiGraph), 64),
    ],
    ids=str,
)
def test_the_drift_of_gossip_is_stable_by_its_eigenvalues(graph, size):
    found = checked_graph(graph, size)
    gain = 1.4 * stable_gain(found, size)
    models, drifts = np.vsplit(np.kron(np.eye(2), np.eye(size) - 1 / size), 2)
    for weights in map(mixed, each_round(found, size)):
        sent = models + (1 - FORGET) * drifts
        models, drifts = weights @ sent, (1 - FORGET) * drifts + gain * (weights @ sent - sent)
    assert abs(np.linalg.eigvals(np.vstack([models, drifts]))).max() < 1


@pytest.mark.thorough
@pytest.mark.parametrize("words", [("gossip", "--topology", "edges.txt"), ("gossip(graph=edges.txt)",)], ids=len)
def test_a_resume_keeps_its_graph_when_the_file_is_edited_or_gone(here, words):
    Path("edges.txt").write_text("0 1\n1 2\n2 3\n0 2\n")
    for folder, steps in (("whole", 9), ("parts", 3)):
        assert here("--strategy", *words, *SMALL, "--steps", steps, "--folder", folder)[0] == 0
    Path("edges.txt").write_text("0 1\n1 2\n2 3\n")
    assert here("--resume", "parts", "--steps", 6)[0] == 0
    Path("edges.txt").unlink()
    Path("parts").rename("moved")
    assert here("--resume", "moved", "--steps", 9)[0] == 0
    assert Path("moved/weights.safetensors").read_bytes() == Path("whole/weights.safetensors").read_bytes()
    code, _, err = here("--resume", "moved", "--virtual", 5)
    assert code == 2 and "edges.txt: its edges name 4 ranks, expected 5" in err
    code, out, err = here("--resume", "moved", "--steps", 10, "--topology", "star", "--virtual", 5)
    assert code == 0 and "the graph was edges#" in out + err
    assert json.loads(Path("moved/summary.json").read_text())["algorithm"].startswith("star")
    code, out, err = here("--resume", "moved", "--steps", 11, "--strategy", "sync")
    assert code == 0 and "--topology star of the run is dropped" in out + err


@pytest.mark.thorough
def test_prove_and_price_take_a_topology(here):
    Path("edges.txt").write_text("0 1\n0 2\n0 3\n0 4\n")
    assert "proved at sizes 5 " in here("prove", "--topology", "edges.txt")[1]
    assert "proved at sizes 1-16 " in here("prove", "--topology", "base(2)")[1]
    assert here("price", "--topology", "star,edges.txt", "--nbytes", "1M", "--json", "out.json")[0] == 0
    star, edges = json.loads(Path("out.json").read_text())["records"]
    assert {key for key in star if star[key] != edges[key]} == {"algorithm"}
    for words, fault in (
        (("prove", "--topology", "edges.txt", "-n", 4), "edges.txt: it has 5 ranks, expected 4"),
        (("price", "--topology", "edges.txt", "-n", 8), "edges.txt: its edges name 5 ranks, expected 8"),
        (("price", "bcast", "--topology", "star"), "it is the graph of a gossip, expected none with bcast"),
        (("price", "--topology", "edges.txt", "--csv", "edges.txt"), "--csv edges.txt"),
    ):
        code, _, err = here(*words)
        assert code == 2 and fault in err
