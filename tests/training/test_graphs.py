"""Batches of graphs: the loss is the mean over the global batch, and random numbers ignore how graphs are dealt."""

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, UsageError, grad, nn, virtual
from mpitrain.data import IGNORED, Graph, Stream, from_dataset
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NUMBERS, Metric, Task
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel import SHARDED

thorough = pytest.mark.thorough

# Nodes and edges. Both sum to 16, and neighbours often have equally many, or as many edges as there are graphs.
SIZES = [(3, 2), (2, 3), (1, 0), (1, 2), (4, 0), (2, 6), (3, 3)]


def graph_of(nodes, edges, seed):
    rng = np.random.default_rng(seed)
    return Graph(rng.normal(size=(nodes, 3)), rng.integers(0, nodes, (2, edges)), rng.normal(size=(edges, 4)), [seed])


GRAPHS = [graph_of(*sizes, seed) for seed, sizes in enumerate(SIZES)]


class Network(nn.Module):
    """Gives an `output` for each graph, node or edge; or energies and forces. It may draw numbers for all three."""

    def __init__(self, output, p=0.0):
        self.output, self.p = output, p
        self.embed, self.norm, self.drop, self.head = nn.Linear(3, 4), nn.LayerNorm(4), nn.Dropout(p), nn.Linear(4, 2)
        self.block = nn.Sequential(nn.Linear(4, 4), nn.Dropout(p), nn.Tanh())

    def noisy(self, x):
        return self.drop(x) + self.p * self.random.normal(x.shape)

    def rows(self, x, graph):
        senders, receivers = graph.edge_index
        nodes = self.noisy(self.norm(self.embed(x)))
        edges = self.noisy(nodes[senders] * graph.edges)
        nodes = self.block(nodes + nn.segment_sum(edges, receivers, len(nodes)))
        whole = self.noisy(nn.segment_sum(nodes, graph.batch, len(graph)) + graph.globals / 10)
        return self.head({"nodes": nodes, "edges": edges}.get(self.output, whole))

    def __call__(self, graph):
        if self.output != "both":
            return self.rows(graph.nodes, graph)

        def total(x):
            energies = self.rows(x, graph)[:, 0]
            return energies.sum(), energies

        slopes, energies = grad(total, has_aux=True)(graph.nodes)
        return {"energy": energies, "forces": -slopes}


def target_of(output, graph, labels=False):
    rng = np.random.default_rng(graph.globals[0])
    if output == "both":
        return {"energy": rng.normal(), "forces": rng.normal(size=graph.nodes.shape)}
    rows = {"graphs": 1, "nodes": len(graph.nodes), "edges": len(graph.edges)}[output]
    return rng.choice([0, 1, 1, IGNORED], rows) if labels else rng.uniform(-0.3, 0.3, (rows, 2))


def squares(output, targets):
    return ((output - targets) ** 2).sum(axis=1)


def terms(output, targets):
    return {"energy": abs(output["energy"] - targets["energy"]), "forces": squares(output["forces"], targets["forces"])}


def energy_error(output, targets):
    return {"energy": abs(output["energy"] - targets["energy"])}


def mean_huber(output, targets):
    error = abs(output - targets)
    return np.where(error < 1, error**2 / 2, error - 0.5).sum(axis=1).mean()


def mean_entropy(logits, labels):
    logits, labels = logits[labels != IGNORED], labels[labels != IGNORED]
    return (np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(labels)), labels]).mean()


CASES = {
    "both": (Task.from_function(terms, energy_error), lambda *own: sum(one.mean() for one in terms(*own).values())),
    "graphs": (NUMBERS, mean_huber),
    "nodes": (CLASSES, mean_entropy),
    "edges": (Task.from_function(squares), lambda *own: squares(*own).mean()),
}
"""For each kind of output: a task, and its loss over all rows in NumPy."""


def items_of(output):
    return [(graph, target_of(output, graph, labels=output == "nodes")) for graph in GRAPHS]


def joined(rows):
    if isinstance(rows[0], dict):
        return {key: joined([one[key] for one in rows]) for key in rows[0]}
    return np.concatenate([np.atleast_1d(one) for one in rows])


def trainer_of(world, output, p=0.0, task=None, samples=None, **options):
    samples = samples or from_dataset(items_of(output), items_of(output))
    options = {"lr": 0.05, "global_batch": 7, "epochs": 3, "precision": "fp64"} | options
    return Trainer(world, Network(output, p), task or CASES[output][0], samples, **options)


def on_ranks(ranks, program):
    return program(SoloWorld()) if ranks == 1 else virtual.run(program, ranks).results[-1]


def trained(ranks, output, p=0.25, **options):
    """Return all numbers of two steps, an evaluation and a prediction."""

    def program(world):
        with trainer_of(world, output, p, **options) as trainer:
            losses = [trainer.step().loss for _ in range(2)]
            predicted = trainer.predict(GRAPHS)
            outputs = predicted.values() if output == "both" else [predicted]
            arrays = [losses, trainer.evaluate(), *outputs, *dict(trainer.weights()).values()]
            return np.concatenate([np.ravel(array) for array in arrays])

    return on_ranks(ranks, program)


@pytest.mark.thorough(except_for=["nodes"])
@pytest.mark.parametrize("output", CASES)
def test_loss_and_gradient_are_those_of_the_mean_over_graphs_that_are_computed_one_by_one(output):
    def program(world):
        with trainer_of(world, output, lr=0.0, microbatches=2) as trainer:
            return trainer.step().loss, trainer.evaluate().loss, dict(trainer.weights()), trainer.gradients()

    trained_loss, held_out_loss, weights, gradients = on_ranks(3, program)
    model, targets = Network(output), joined([target for _, target in items_of(output)])
    nn.init_weights(model, dtype=np.float64)

    def loss(shift):
        for name, array in weights.items():
            *path, own = name.split(".")
            layer = model.block.layers[path[1]] if path[0] == "block" else getattr(model, path[0])
            layer.values[own][...] = array + shift * gradients[name]
        return CASES[output][1](joined([model.predict(graph) for graph in GRAPHS]), targets)

    assert trained_loss == pytest.approx(loss(0), rel=1e-10) and held_out_loss == pytest.approx(loss(0), rel=1e-10)
    length = sum((gradient**2).sum() for gradient in gradients.values())
    assert (loss(1e-7) - loss(-1e-7)) / 2e-7 == pytest.approx(length, rel=1e-5)


@thorough(except_for=["both-3-2"])
@pytest.mark.parametrize(("ranks", "microbatches"), [(1, 7), (2, 1), (3, 2), (5, 3), (8, 1)])
@pytest.mark.parametrize("output", CASES)
def test_random_numbers_do_not_depend_on_how_graphs_are_dealt(output, ranks, microbatches):
    expected = trained(1, output)  # 16 nodes and 16 edges at once
    np.testing.assert_allclose(trained(ranks, output, microbatches=microbatches), expected, rtol=1e-9, atol=1e-12)


@thorough
@pytest.mark.parametrize("output", CASES)
@pytest.mark.parametrize(
    "options",
    [*({"strategy": SHARDED[name]} for name in ("optimiser", "gradients", "parameters")), {"recompute": True}],
    ids=["optimiser", "gradients", "parameters", "recompute"],
)
def test_sharding_and_recomputation_change_nothing(output, options):
    found = trained(3, output, global_batch=2, microbatches=2, **options)
    np.testing.assert_allclose(found, trained(1, output, global_batch=2), rtol=1e-9, atol=1e-12)


@thorough
@pytest.mark.parametrize("output", CASES)
def test_a_reproducible_run_has_the_same_bits(output):
    runs = {trained(ranks, output, reproducible=True, precision="fp32").tobytes() for ranks in (1, 2, 3, 5, 8)}
    assert len(runs) == 1


@thorough
@pytest.mark.parametrize("output", CASES)
def test_a_device_computes_the_same(output):
    device = find("emulated")
    with reach_devices(SoloWorld(), device) as world:
        trainer = trainer_of(world, output, 0.25, device=device, precision="fp32", microbatches=7)
        found = [trainer.step().loss for _ in range(2)] + list(trainer.evaluate())
    np.testing.assert_allclose(found, trained(1, output, precision="fp32")[:4], rtol=1e-3)


def test_each_row_draws_numbers_of_its_own():
    drawn = []

    class Drawing(Network):
        def noisy(self, x):
            drawn.append(np.asarray(self.random.uniform(len(x))))
            return x

    samples = from_dataset(items_of("graphs"), items_of("graphs"))
    Trainer(SoloWorld(), Drawing("graphs"), NUMBERS, samples, lr=0.1, global_batch=7).step()
    assert len(set(np.concatenate(drawn[-3:]))) == 16 + 16 + 7


def test_other_rows_get_a_warning_from_dropout_and_no_random_numbers():
    class Doubling(Network):
        def noisy(self, x):
            both = np.concatenate([x, x, x])
            return (self.drop(both) if self.p else self.random.normal(both.shape) + both)[: len(x)]

    samples = from_dataset(items_of("graphs"), items_of("graphs"))
    with pytest.warns(UserWarning, match="cannot tell the graph of each row"):
        Trainer(SoloWorld(), Doubling("graphs", 0.5), NUMBERS, samples, lr=0.1, global_batch=7).step()
    with pytest.raises(UsageError, match=r"cannot tell the graph of each row.*; or omit reproducible"):
        Trainer(
            SoloWorld(), Doubling("graphs", 0.5), NUMBERS, samples, lr=0.1, global_batch=7, reproducible=True
        ).step()
    with pytest.raises(UsageError, match="expected a row for each node, each edge or each graph"):
        Trainer(SoloWorld(), Doubling("graphs"), NUMBERS, samples, lr=0.1, global_batch=7)


def test_a_draw_that_the_trial_has_not_seen_warns_where_its_rows_are_in_doubt():
    class Late(Network):
        def noisy(self, x):
            return self.drop(x) if len(x) == 16 else x

    samples = from_dataset(items_of("graphs"), items_of("graphs"))
    with pytest.warns(UserWarning, match="cannot tell whether these rows are nodes, edges or graphs"):
        Trainer(SoloWorld(), Late("graphs", 0.5), NUMBERS, samples, lr=0.1, global_batch=7).step()
    options = {"lr": 0.1, "global_batch": 7, "reproducible": True, "reproducible_parts": 1}
    with pytest.raises(UsageError, match=r"cannot tell whether these rows are nodes.*; or omit reproducible"):
        Trainer(SoloWorld(), Late("graphs", 0.5), NUMBERS, samples, **options).step()


@thorough(except_for=["both"])
@pytest.mark.parametrize("output", ["both", "edges"])
def test_metrics_and_predictions_have_the_rows_of_all_graphs_in_their_order(output):
    def pick(rows):
        return rows["forces"] if output == "both" else rows

    def sums(*own):
        return [squares(*map(pick, own)).sum(), len(pick(own[1]))]

    def program(world):
        metric = Metric("squares", sums, lambda total: total[0] / total[1])
        with trainer_of(world, output, 0.25, CASES[output][0].with_metrics(metric)) as trainer:
            return trainer.evaluate(), trainer.predict(GRAPHS), trainer.model.predict(GRAPHS, batch=2)

    evaluation, predicted, alone = on_ranks(3, program)
    targets = joined([target for _, target in items_of(output)])
    np.testing.assert_allclose(pick(predicted), pick(alone), rtol=1e-10)
    assert evaluation.metrics["squares"] == pytest.approx(squares(pick(predicted), pick(targets)).mean())
    if output == "both":
        assert evaluation.score == pytest.approx(abs(predicted["energy"] - targets["energy"]).mean())


@thorough
def test_the_details_of_numbers_for_nodes_do_not_depend_on_the_ranks():
    items = [(graph, target_of("nodes", graph)) for graph in GRAPHS]

    def program(world):
        with trainer_of(world, "nodes", task=NUMBERS, samples=from_dataset(items, items)) as trainer:
            return (evaluation := trainer.evaluate()).score, evaluation.details(trainer), trainer.predict(GRAPHS)

    (score, details, predicted), (_, others, _) = on_ranks(1, program), on_ranks(3, program)
    assert score == pytest.approx(np.sqrt(((predicted - joined([target for _, target in items])) ** 2).mean()))
    assert flattened(details)[0] == pytest.approx(flattened(others)[0])


@thorough
@pytest.mark.parametrize("output", ["both", "nodes"])
def test_a_stream_may_give_a_rank_no_graphs(output):
    def lists(items):
        return [graph for graph, _ in items], [target for _, target in items]

    def program(world):
        items = items_of(output)
        own = items if world.size == 1 else [items[:2], [], items[2:]][world.rank]
        stream = Stream(lambda step: lists(own), 2, held_out=lists(items))
        with trainer_of(world, output, samples=stream, global_batch=None, microbatches=world.size) as trainer:
            return [trainer.step().loss, *trainer.evaluate()]

    assert on_ranks(3, program) == pytest.approx(on_ranks(1, program), rel=1e-10)


@thorough
@pytest.mark.parametrize("output", ["both", "nodes"])
def test_a_run_resumes_on_other_ranks(tmp_path, output):
    def run(ranks, folder, **options):
        def program(world):
            with trainer_of(world, output, 0.25, global_batch=3, reproducible=True, **options) as trainer:
                mpitrain.fit(trainer, tmp_path / folder)
                return trainer.done, b"".join(array.tobytes() for _, array in trainer.weights())

        return on_ranks(ranks, program)

    assert run(2, "cut", steps=4)[0] == 4
    assert run(3, "cut") == run(1, "whole")


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (lambda y, t: y["energy"] + y["forces"].mean(), "returns no dict, expected a dict with terms for some of"),
        (lambda y, t: {"force": y["energy"]}, r"returns the terms \['force'\], .* \['energy', 'forces'\]"),
        (lambda y, t: {"forces": y["forces"].mean()}, r"shape \(\) for 'forces', expected .* each row .* \(16,\)"),
    ],
)
def test_a_loss_of_several_targets_must_return_a_number_for_each_row(loss, message):
    with pytest.raises(UsageError, match=message):
        trainer_of(SoloWorld(), "both", task=Task.from_function(loss)).step()


def test_a_network_that_is_no_module_is_refused():
    model, samples = nn.Sequential(Network("graphs"), nn.Dropout()), from_dataset(items_of("graphs"))
    with pytest.raises(UsageError, match=r"the model is a Sequential, expected an nn\.Module for graphs"):
        Trainer(SoloWorld(), model, NUMBERS, samples, lr=0.1, global_batch=2)
