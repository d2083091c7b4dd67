"""With sharded parameters, nodes divide the frozen matrices. The results are those of ranks that hold all of them."""

import ml_dtypes
import numpy as np
import pytest
from published import TINY, OneBatch, batch_for, write_model
from published_decoders import TINY_DECODERS
from skipping import skip
from task_data import write_task_data
from traffic import on_nodes

import mpitrain
from mpitrain import Trainer, UsageError, virtual
from mpitrain.callbacks import KeepBest
from mpitrain.data import IGNORED, Features
from mpitrain.models import CLASSES, pretrained
from mpitrain.nn import Linear, Sequential, load_weights
from mpitrain.nn.layout import Layout
from mpitrain.optim import AdamW
from mpitrain.parallel import ShardedParameters, frozen
from mpitrain.training.store.checkpoint import open_weights

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
X = np.random.default_rng(0).standard_normal((30, 67)).astype(np.float32)
SAMPLES = Features("signs", 2, X[10:], (X[10:, 0] > 0) * 1, X[:10], (X[:10, 0] > 0) * 1)
LAYERS, MATRIX_BYTES = 11, 2 * 67 * 67


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


def network():
    layers = {f"fc{number}": Linear(67, 67, activation="tanh") for number in range(LAYERS)}
    return Sequential(first=Linear(67, 67), **layers, head=Linear(67, 2))


def published():
    generator, shapes = np.random.default_rng(1), Layout.of(network()).shapes
    return {name: (generator.integers(-32, 33, shape) / 128).astype(BFLOAT16) for name, shape in shapes.items()}


def trainer(world, **options):
    options = {"strategy": ShardedParameters, "lr": 0.1, "freeze": "fc*", "initial": published()} | options
    return Trainer(world, network(), CLASSES, SAMPLES, global_batch=10, **options)


def whole(monkeypatch):
    monkeypatch.setattr(frozen, "division_of", lambda *given: None)


def bytes_under(arrays):
    """Return the bytes of the memory of which these arrays are views."""
    owners = {}
    for array in arrays:
        while isinstance(array.base, np.ndarray):
            array = array.base
        owners[id(array)] = array
    return sum(owner.nbytes for owner in owners.values())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "on_a_node", "nodes"), [thorough(2, 1, 2), (3, 2, 2), thorough(5, 2, 3), thorough(5, 1, 5)]
)
def test_a_node_holds_its_share_and_two_layers(monkeypatch, ranks, on_a_node, nodes):
    def program(world):
        with trainer(world) as training:
            losses = [training.step().loss, training.step().loss, training.evaluate().loss]
        return losses, dict(training.weights()), world.node, training.replica.frozen

    found = on_nodes(program, ranks, on_a_node).results
    for node in range(nodes):
        held = [one for *_, at, one in found if at == node]
        arrays = [piece.array for one in held for _, piece in one.pieces()]
        shards = {array.ctypes.data: array.nbytes for array in arrays if array.dtype == BFLOAT16}
        assert sum(shards.values()) == pytest.approx(LAYERS * MATRIX_BYTES / nodes, abs=2 * LAYERS)
        arrays += [array for one in held for block in one._gathered for array in block.values()]
        biases_and_gaps = LAYERS * (4 * 67 + 4 * 64)
        assert 0 <= bytes_under(arrays) - sum(shards.values()) - 2 * MATRIX_BYTES < biases_and_gaps
    whole(monkeypatch)
    losses, weights, *_ = on_nodes(program, ranks, on_a_node).results[0]
    for own in found:
        assert own[0] == losses
        assert all(np.array_equal(own[1][name], array) for name, array in weights.items())


@pytest.mark.thorough
@pytest.mark.parametrize(("on_a_node", "layers"), [thorough(4, 0), (2, 2 * LAYERS - 4)])
def test_a_node_gets_each_layer_once_for_a_pass(monkeypatch, on_a_node, layers):
    """Two layers are still there when the backward begins, and two when the next forward does."""

    def sent(steps):
        def program(world):
            with trainer(world) as training:
                return [training.step() for _ in range(steps)]

        return sum(one.nbytes for one in on_nodes(program, 4, on_a_node, trace=True).activities if one.kind == "send")

    divided = sent(2) - sent(1)
    whole(monkeypatch)
    assert divided - (sent(2) - sent(1)) == pytest.approx(layers * MATRIX_BYTES, rel=0.01)  # ranks also meet


def results(monkeypatch, ranks, on_a_node, make, samples, task=None, **options):
    """Return whether the nodes have divided anything, after a comparison with nodes that have not."""

    def program(world):
        model = make()
        given = samples(model)
        with Trainer(
            world,
            model,
            task or model.task,
            given,
            AdamW,
            ShardedParameters,
            lr=0.01,
            global_batch=6,
            epochs=2,
            **options,
        ) as training:
            numbers = [training.step().loss, training.step().loss, *training.evaluate().metrics.values()]
            batch = given.test_batch(slice(0, 3))
            outputs = training.predict(batch.inputs, batch.mask)
            return [numbers, outputs, *dict(training.weights()).values()], training.replica.frozen.is_divided

    found, is_divided = on_nodes(program, ranks, on_a_node).results[-1]
    whole(monkeypatch)
    for own, expected in zip(found, on_nodes(program, ranks, on_a_node).results[-1][0], strict=True):
        np.testing.assert_array_equal(own, expected)
    return is_divided


def deep_model(monkeypatch, folder, name):
    architecture, settings = (TINY | TINY_DECODERS)[name]
    monkeypatch.setitem(TINY_DECODERS, name, (architecture, settings | {"num_hidden_layers": 7}))
    return write_model(folder / "model", name, "bfloat16"), architecture


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(
    ("name", "ranks", "on_a_node", "options"),
    [
        ("llama", 3, 2, {"recompute": True}),
        thorough("llama, untied", 5, 2, {"microbatches": 2}),
        thorough("llama, untied", 8, 3, {}),
        thorough("gemma2", 2, 1, {"precision": "bf16"}),
        thorough("mistral", 6, 4, {"mesh": "tensor=3"}),
        thorough("mistral", 6, 3, {"mesh": "tensor=3"}),
        thorough("mistral", 4, 2, {"mesh": "sequence=2"}),
        thorough("mixtral", 6, 3, {"mesh": "expert=3"}),
        thorough("qwen3", 3, 1, {"reproducible": True}),
        thorough("bert", 3, 2, {"recompute": True}),
    ],
)
def test_lora_gives_the_same_bits(monkeypatch, tmp_path, name, ranks, on_a_node, options):
    """The ranks have different numbers of chunks of logits, and of real positions."""
    skip(monkeypatch, 1000)
    folder, architecture = deep_model(monkeypatch, tmp_path, name)
    batch = batch_for(architecture)
    if name != "bert":
        batch.targets[:2] = IGNORED
    make, samples = lambda: pretrained(folder, lora=2), lambda model: OneBatch(batch)
    assert results(monkeypatch, ranks, on_a_node, make, samples, CLASSES, **options)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("lora", [None, 2])
@pytest.mark.parametrize("name", ["llama", "llama, untied"])
def test_the_reference_of_preferences_is_divided(monkeypatch, tmp_path, name, lora):
    skip(monkeypatch, 500)
    folder, _ = deep_model(monkeypatch, tmp_path, name)
    write_task_data(tmp_path)

    def samples(model):
        return mpitrain.data.load(tmp_path / "preferences.jsonl", preprocessing=model.preprocessing)

    assert results(monkeypatch, 5, 2, lambda: pretrained(folder, task="preferences", lora=lora), samples)


@pytest.mark.thorough
def test_a_run_continues_on_other_nodes(tmp_path):
    def fitted(folder, epochs, **options):
        def program(world):
            training = trainer(world, epochs=epochs, **options)
            mpitrain.fit(training, tmp_path / folder, callbacks=[KeepBest()], progress="none")
            return training.replica.frozen.is_divided

        return program

    assert all(on_nodes(fitted("run", 1), 5, 2).results)
    assert all(on_nodes(fitted("run", 2, initial=None), 2, 1).results)  # which starts from random weights in float32
    assert not any(on_nodes(fitted("run", 3), 3, 3).results)
    virtual.run(fitted("alone", 3), 1)
    stored = sum(file.stat().st_size for file in (tmp_path / "run/frozen").iterdir())
    assert LAYERS * MATRIX_BYTES < stored < 1.1 * LAYERS * MATRIX_BYTES
    found, expected = (open_weights(tmp_path / folder / "weights.safetensors") for folder in ("run", "alone"))
    for name, array in expected.items():
        np.testing.assert_allclose(found[name], array, atol=1e-5 * (not name.startswith("fc")), rtol=0)


def test_outside_a_pass_they_cannot_be_read():
    def program(world):
        with trainer(world) as training:
            loss = training.evaluate().loss
            with pytest.raises(UsageError, match=r"are divided between nodes: expected trainer.evaluate\(\); or"):
                training.model.layers["fc3"].predict(X)
            load_weights(training.model, dict(training.weights()))
            assert training.model.predict(X).shape == (30, 2)
            assert training.evaluate().loss == loss

    on_nodes(program, 2, 1)


def test_few_layers_stay_whole_since_the_buffer_would_take_more():
    assert not any(on_nodes(lambda world: trainer(world, freeze="fc[123]").replica.frozen.is_divided, 2, 1).results)


@pytest.mark.thorough
@pytest.mark.parametrize(("shards", "on_a_node", "is_divided"), [(4, 2, True), (2, 2, False), (3, 2, False)])
def test_each_group_divides_them_among_its_nodes(tmp_path, shards, on_a_node, is_divided):
    def program(world, folder="run", steps=2):
        one = trainer(world, mesh=f"shard={min(shards, world.size)}", reproducible=True, steps=steps)
        return mpitrain.fit(one, tmp_path / folder, progress="none")["parameters_sha256"], one.replica.frozen.is_divided

    expected = on_nodes(lambda world: program(world, "alone"), 1, 1).results[0][0]
    on_nodes(lambda world: program(world, steps=1), 2 * shards, on_a_node)
    assert set(on_nodes(program, 2 * shards, on_a_node).results) == {(expected, is_divided)}
