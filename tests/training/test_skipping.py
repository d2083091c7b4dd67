"""A trainer that skips padding, and takes logits in chunks, has the results of the padded, whole computation."""

import tracemalloc
from functools import partial

import numpy as np
import pytest
from published import TINY, OneBatch, batch_for, write_model
from published_decoders import TINY_DECODERS
from random_weights import bound
from skipping import compute_all, skip

import mpitrain
from mpitrain import Trainer, nn, virtual
from mpitrain.base import memory
from mpitrain.data import IGNORED, Batch
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NEXT_TOKEN, Task, pretrained
from mpitrain.nn.layer import Call
from mpitrain.nn.layers import linear
from mpitrain.nn.layers.activation import SoftCap
from mpitrain.nn.logits import DeferredHead
from mpitrain.optim import SGD
from mpitrain.parallel import ShardedGradients, ShardedParameters
from mpitrain.parallel.mesh import Mesh, sides_of

thorough = partial(pytest.param, marks=pytest.mark.thorough)


def batch_of(name):
    """Return padded samples. Of a decoder's, the first has no label, one has a hole, and prompts have no loss."""
    architecture = (TINY | TINY_DECODERS)[name][0]
    batch = batch_for(architecture)
    if "bert" not in architecture.lower():
        batch.targets[0] = batch.targets[:, :2] = IGNORED
        batch.mask[3, 1] = False
    return batch


def results(make, batch, task=NEXT_TOKEN, mesh="data=1", **options):
    """Return what the last rank finds in two steps, an evaluation and a prediction."""
    sides, options = sides_of(mesh), {"lr": 0.1, "global_batch": 6, "epochs": 2, "precision": "fp64"} | options

    def train(world):
        with Trainer(world, make(), task, OneBatch(batch), SGD, mesh=Mesh(world, **sides), **options) as trainer:
            losses = [trainer.step().loss for _ in range(2)]
            found = {"losses": np.array([*losses, *trainer.evaluate().metrics.values()])}
            return found | dict(trainer.weights()) | {"outputs": trainer.predict(batch.inputs, batch.mask)}

    return virtual.run(train, int(np.prod(list(sides.values())))).results[-1]


def assert_same(monkeypatch, make, batch, chunk_bytes=2500, **options):
    compute_all(monkeypatch)
    expected = results(make, batch, **{name: options[name] for name in ("task", "freeze") if name in options})
    skip(monkeypatch, chunk_bytes)
    for name, found in results(make, batch, **options).items():
        np.testing.assert_allclose(found, expected[name], rtol=1e-9, atol=1e-11, err_msg=name)


@pytest.fixture
def rows(monkeypatch):
    """Collect the shapes of the results of all linear layers without adapters."""
    shapes, product = [], linear.linear

    def noting(x, weight, *more):
        shapes.append((len(x), weight.shape[1]))
        return product(x, weight, *more)

    monkeypatch.setattr(linear, "linear", noting)
    return shapes


@pytest.mark.parametrize(
    "name",
    [
        "gemma2",
        "bert",
        *map(thorough, ["gpt2", "llama, untied", "qwen3", "olmo2", "mixtral", "bert, masked words"]),
        *map(thorough, [name for name in TINY if name.startswith(("modernbert", "distilbert", "roberta"))]),
    ],
)
def test_families_keep_their_results_and_their_dropout(name, tmp_path, monkeypatch):
    folder = write_model(tmp_path / "model", name)
    assert_same(monkeypatch, partial(pretrained, folder, dropout=0.2), batch_of(name))


@pytest.mark.thorough(except_for=["pipeline"], one_in=2)
@pytest.mark.parametrize("chunk_bytes", [2500, thorough(1 << 20)])
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": "pipeline=2", "microbatches": 3, "pipeline": "zero_bubble"},
        {"mesh": "data=2,tensor=2", "strategy": ShardedParameters},
        thorough({"microbatches": 4, "recompute": True}),
        thorough({"mesh": "data=3", "strategy": ShardedGradients, "microbatches": 2}),
        thorough({"mesh": "data=7", "strategy": ShardedParameters, "recompute": True}),
        thorough({"mesh": "data=2,pipeline=2", "microbatches": 2, "pipeline": "gpipe"}),
        thorough({"mesh": "pipeline=3", "microbatches": 3}),
        thorough({"mesh": "pipeline=2", "microbatches": 2, "pipeline": "interleaved"}),
        thorough({"mesh": "pipeline=2,tensor=2", "microbatches": 2, "pipeline": "zero_bubble"}),
        thorough({"mesh": "sequence=2"}),
        thorough({"mesh": "data=2,pipeline=2", "reproducible": True}),
    ],
    ids=lambda options: " ".join(getattr(one, "__name__", str(one)) for one in options.values()),
)
@pytest.mark.parametrize("name", ["gemma2", thorough("llama, untied")])
def test_meshes_keep_the_results(name, options, chunk_bytes, tmp_path, monkeypatch):
    make = partial(pretrained, write_model(tmp_path / "model", name), dropout=0.2)
    assert_same(monkeypatch, make, batch_of(name), chunk_bytes, **options)


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", ["data=2", "tensor=2", "pipeline=2"])
def test_frozen_weights_in_bfloat16(mesh, tmp_path, monkeypatch):
    make = partial(pretrained, write_model(tmp_path / "model", "qwen3", "bfloat16"), lora=2)
    assert_same(monkeypatch, make, batch_of("qwen3"), mesh=mesh, recompute=True, microbatches=2)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        {"task": CLASSES.with_class_weights(np.linspace(0.5, 2, 53))},
        {"task": NEXT_TOKEN._replace(loss=partial(nn.softmax_cross_entropy, smoothing=0.1))},
        {
            "task": Task.from_function(
                lambda output, targets: (output - output.mean(axis=1, keepdims=True))[..., 0] ** 2
            )
        },
        {"freeze": ["*", "!head"]},
    ],
    ids=["class weights", "smoothing", "a loss that reads the padding", "only the head learns"],
)
def test_other_losses_and_frozen_layers(options, tmp_path, monkeypatch):
    make = partial(pretrained, write_model(tmp_path / "model", "llama, untied"))
    assert_same(monkeypatch, make, batch_of("llama"), **options)


@pytest.mark.thorough
def test_a_reproducible_run_has_the_same_bits_on_a_pipeline(tmp_path, monkeypatch):
    skip(monkeypatch)
    make = partial(pretrained, write_model(tmp_path / "model", "gemma2"), dropout=0.2)
    run = partial(results, make, batch_of("gemma2"), reproducible=True, precision="fp32")
    expected = run()
    for name, found in run(mesh="data=2,pipeline=2").items():
        if name != "outputs":
            np.testing.assert_array_equal(found, expected[name], err_msg=name)


def test_padding_is_computed_if_a_later_layer_reads_it(monkeypatch):
    def make():
        layers = nn.Embedding(53, 8), nn.Attention(8, 2), nn.Conv1d(8, 8, 3, padding=1), nn.Attention(8, 2)
        return nn.Sequential(*layers, nn.Linear(8, 53))

    assert_same(monkeypatch, make, batch_of("llama"))


class UnitLength(nn.Layer):
    positionwise = True

    def forward(self, x, call):
        lengths = np.linalg.norm(x, axis=-1, keepdims=True)
        return x / lengths, (x / lengths, lengths)

    def backward_input(self, context, dy):
        y, lengths = context
        return (dy - y * (y * dy).sum(axis=-1, keepdims=True)) / lengths


class MeanWithPadding(nn.GlobalAveragePool):
    def forward(self, x, call):
        return super().forward(x, call._replace(mask=None))


@pytest.mark.parametrize("last", [(UnitLength, nn.GlobalAveragePool), (MeanWithPadding,)])
def test_a_users_layer_gets_the_padding(last, monkeypatch):
    def make():
        return nn.Sequential(nn.Embedding(53, 8), nn.Attention(8, 2), *(kind() for kind in last), nn.Linear(8, 3))

    assert_same(monkeypatch, make, batch_of("llama")._replace(targets=np.arange(6) % 3), task=CLASSES)


@pytest.mark.parametrize("name", ["llama", "bert"])
def test_products_have_rows_for_real_positions_only(name, tmp_path, monkeypatch, rows):
    skip(monkeypatch, 1 << 20)
    model, batch = pretrained(write_model(tmp_path / "model", name)), batch_of(name)
    real = batch.mask.sum() + (name == "llama")  # its hole
    with mpitrain.init() as world, Trainer(world, model, NEXT_TOKEN, OneBatch(batch), SGD, lr=0.1, global_batch=6) as t:
        rows.clear()
        t.step()
    assert {count for count, _ in rows[:-1]} == ({real} if name == "llama" else {real, 6})
    assert rows[-1][0] == (batch.targets != IGNORED).sum()


def test_a_batch_without_padding_keeps_its_bits(tmp_path, monkeypatch):
    make, ids = partial(pretrained, write_model(tmp_path / "model", "llama")), np.arange(66).reshape(6, 11) % 53
    run = partial(results, make, Batch(ids, ids[::-1].copy(), np.ones((6, 11), bool)), precision="fp32")
    compute_all(monkeypatch)
    expected = run()
    skip(monkeypatch, 1 << 20)
    for name, found in run().items():
        np.testing.assert_array_equal(found, expected[name], err_msg=name)


def test_log_probabilities_and_their_gradient(monkeypatch):
    skip(monkeypatch, 300)
    generator, head, cap = np.random.default_rng(0), nn.VocabularyHead(5, 13), SoftCap(2.0)
    bound(head, generator)
    x, labels = generator.standard_normal((3, 4, 5)), generator.integers(13, size=(3, 4))
    labels[1, 1:] = IGNORED
    counted, dy, weight = labels != IGNORED, generator.standard_normal((3, 4)), head.values["weight"]
    tanh = np.tanh(x @ weight.T / 2)
    chances, chosen = np.exp(2 * tanh) / np.exp(2 * tanh).sum(-1, keepdims=True), labels[..., None] == np.arange(13)
    dz = (chosen - chances) * (dy * counted)[..., None] * (1 - tanh**2)
    deferring = DeferredHead(head, 13, cap)
    logits, context = deferring.forward(x, Call(True))
    np.testing.assert_allclose(logits.log_probabilities(labels, IGNORED), (np.log(chances) * chosen).sum(-1))
    np.testing.assert_allclose(deferring.backward(context, dy), dz @ weight)
    np.testing.assert_allclose(head.gradients["weight"], np.einsum("btv,btw->vw", dz, x))


@pytest.mark.thorough
@pytest.mark.parametrize("capped", [False, True])
def test_2048_positions_of_152000_tokens_take_200_mib(capped, monkeypatch):
    monkeypatch.setattr(memory, "SMALLEST", np.inf)  # so that tracemalloc sees all arrays
    ids = np.random.default_rng(0).integers(152_000, size=(1, 2048))
    layers = {"embed": nn.Embedding(152_000, 8), "head": nn.VocabularyHead(8, 152_000)}
    model = nn.Sequential({"head.weight": "embed.weight"}, **layers, **({"cap": SoftCap(30.0)} if capped else {}))
    samples = OneBatch(Batch(ids, ids))
    tracemalloc.start()
    try:
        with mpitrain.init() as world, Trainer(world, model, NEXT_TOKEN, samples, SGD, lr=0.1, global_batch=1) as t:
            assert t.step().loss > t.evaluate().loss
        assert tracemalloc.get_traced_memory()[1] < 200 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("is_padded", [False, True])
def test_the_summary_has_no_rate_that_counts_skipped_operations(is_padded, tmp_path):
    batch = batch_of("bert")
    batch = batch if is_padded else batch._replace(mask=np.ones_like(batch.mask))
    model = pretrained(write_model(tmp_path / "tiny", "bert"))
    with Trainer(SoloWorld(), model, CLASSES, OneBatch(batch), lr=0.1, global_batch=6, epochs=2) as trainer:
        summary = mpitrain.fit(trainer, tmp_path / "run", progress="none")
    assert (summary["flops_per_second"] is None) == is_padded
