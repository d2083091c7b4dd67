"""Ring attention and expert ranks compute what one rank does, on every mesh, and send what their formulas say."""

from functools import partial
from itertools import product
from types import SimpleNamespace

import numpy as np
import pytest
from padded import TASK, samples, tagger
from published import VOCABULARY, OneBatch, batch_for, write_model
from sequences import WIDTH, WORDS, Sequences, tiny_gpt
from states_in_memory import load_state

from mpitrain import Trainer, virtual
from mpitrain.data import Stream
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, mlp, pretrained
from mpitrain.models.published.source import Published
from mpitrain.nn import GRU, Attention, Embedding, Layer, Linear, MixtureOfExperts, Sequential
from mpitrain.nn.cost import counting
from mpitrain.optim import LAMB, AdamW, Muon
from mpitrain.parallel import SHARDED
from mpitrain.parallel.mesh import meshes, shown, sides_of
from mpitrain.parallel.sequence import blocks, pieces_of
from mpitrain.testing import assert_equals_serial
from mpitrain.training.command.config import Config
from mpitrain.training.command.pretrained import PublishedConfig
from mpitrain.training.trainer.state import state_of

NEW = [
    shown(sides)
    for ranks in range(2, 9)
    for sides in meshes(ranks)
    if sides["expert"] * sides["sequence"] > sides["shard"] == 1
]
MIXED = [mesh for mesh in NEW if sum(size > 1 for size in sides_of(mesh).values()) == 3]
same = partial(assert_equals_serial, steps=2)


def on(mesh, work, model=tiny_gpt, data=Sequences, **options):
    """Return the run of `work(trainer)` on each rank of a mesh."""

    def main(world):
        settings = {"lr": 0.01, "global_batch": 8, "precision": "fp64"} | options
        return work(Trainer(world, model(), CLASSES, data(), mesh=mesh, **settings))

    return virtual.run(main, int(np.prod(list(sides_of(mesh).values()))))


@pytest.mark.thorough(one_in=5)
@pytest.mark.parametrize("mesh", [pytest.param(one, marks=[pytest.mark.gate] * (one in MIXED[:1])) for one in NEW])
def test_every_mesh_of_up_to_8_ranks_equals_one_rank(mesh):
    same(tiny_gpt(experts=8), Sequences(padded=True), mesh=mesh, microbatches=2, clip=0.5)


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "length"), [(2, 16), (3, 11), (5, 3), (8, 1)])
def test_sequences_of_any_length(ranks, length):
    """With 3 positions on 5 ranks, some ranks have none."""
    same(tiny_gpt(length, layers=1), Sequences(length), mesh=f"sequence={ranks}")


@pytest.mark.thorough
def test_attention_in_both_directions_with_padding_and_a_metric():
    same(tagger(), samples(), TASK, mesh="sequence=3")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "mesh", "lora"),
    [("gpt2", "sequence=2,tensor=2", None), ("llama", "sequence=3", None), ("llama, untied", "pipeline=2,cp=2", 2)],
)
def test_published_models_with_masks_and_rotary_positions(tmp_path, name, mesh, lora):
    model = pretrained(write_model(tmp_path / "model", name), lora=lora)
    same(model, OneBatch(batch_for("LlamaForCausalLM", vocabulary=VOCABULARY)), mesh=mesh, epochs=2)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("mesh", "options"),
    [
        ("expert=3", {"optimiser": Muon, "tolerance": 1e-7}),
        ("expert=2,sequence=2", {"strategy": SHARDED["parameters"], "recompute": True, "microbatches": 2}),
        ("data=2,expert=2", {"strategy": SHARDED["optimiser"], "optimiser": LAMB, "tolerance": 1e-7}),
        ("pipeline=2,expert=2", {"pipeline": "zero_bubble", "microbatches": 3, "freeze": "*.expert?.*"}),
        ("expert=5", {"global_batch": 2}),
    ],
)
def test_with_other_options(mesh, options):
    same(tiny_gpt(experts=5), Sequences(), mesh=mesh, **options)


@pytest.mark.thorough(except_for=["sequence=3"])
@pytest.mark.parametrize("mesh", ["sequence=3", "data=2,expert=2", "pipeline=2,sequence=2,tensor=2"])
def test_predictions_and_loads_are_those_of_one_rank(mesh):
    inputs, _, mask, _ = Sequences(padded=True).batch(slice(0, 7))

    def work(trainer):
        return trainer.predict(inputs, mask), trainer.evaluate().expert_loads

    run = partial(on, work=work, model=partial(tiny_gpt, experts=3), data=partial(Sequences, padded=True))
    ((expected, loads),) = run("data=1").results
    assert [sum(counts) for counts in loads.values()] == [2 * mask.sum()] * 2  # none is dropped, and no padding counts
    for found, own in run(mesh).results:
        np.testing.assert_allclose(found[mask], expected[mask], atol=1e-12)
        assert own == loads


@pytest.mark.parametrize(("size", "causal"), list(product((1, 2, 3, 5, 8), (True, False))))
def test_all_ranks_have_equal_work_in_every_step(size, causal):
    length = 6 * size
    pieces = [piece for rank in range(size) for piece in pieces_of(rank, size, length)]
    assert sorted(position for piece in pieces for position in piece) == list(range(length))
    work = np.array([
        [sum(block.pairs for block in blocks(rank, (rank - step) % size, size, length, causal)) for step in range(size)]
        for rank in range(size)
    ])  # fmt: skip
    assert (work == work[0]).all()
    assert work.sum() == (length * (length + 1) // 2 if causal else length**2)


def sent(mesh, **options):
    """Return the bytes that all ranks send in the second step."""
    first, second = (on(mesh, lambda one, n=n: [one.step() for _ in range(n)], **options).nbytes for n in (1, 2))
    return second - first


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [2, 3, 5])
def test_the_ring_sends_keys_and_values_three_times(ranks):
    """Without learned positions, a longer sequence adds nothing else. Each key serves two heads, and travels once."""

    def model():
        attend = Attention(WIDTH, 2, causal=True, rotary=100.0, key_heads=1)
        return Sequential(embed=Embedding(WORDS, WIDTH), attend=attend, head=Linear(WIDTH, WORDS))

    short, long = (sent(f"sequence={ranks}", model=model, data=partial(Sequences, length)) for length in (7, 30))
    assert long - short == 3 * (ranks - 1) * 2 * 8 * (30 - 7) * (WIDTH // 2) * 8


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [2, 4])
def test_experts_exchange_each_row_four_times(ranks):
    """If each token chooses all experts, the load is even."""

    def model():
        experts = MixtureOfExperts(WIDTH, 5, 4, per_token=4)
        return Sequential(embed=Embedding(WORDS, WIDTH), experts=experts, head=Linear(WIDTH, WORDS))

    short, long = (sent(f"expert={ranks}", model=model, data=partial(Sequences, length)) for length in (3, 10))
    assert long - short == 4 * 4 * (8 * (10 - 3)) * (ranks - 1) // ranks * WIDTH * 8


def test_a_rank_keeps_a_share_of_the_activations():
    def kept(trainer):
        with counting(trainer.replica.model, [trainer.strategy.values]) as found:
            trainer.step()
        return found[0].total

    run = partial(on, work=kept, model=partial(tiny_gpt, 64, dropout=0), data=partial(Sequences, 64))
    (alone,) = run("data=1").results
    assert run("sequence=4").results == pytest.approx([alone / 4] * 4, rel=0.02)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("first", "second"),
    [("expert=3,sequence=2", "pipeline=2,tensor=2"), ("data=2", "expert=2,sequence=3"), ("expert=2", "expert=5")],
)
def test_a_checkpoint_continues_on_another_mesh(first, second):
    options = {"model": partial(tiny_gpt, experts=5), "optimiser": AdamW, "strategy": SHARDED["optimiser"]}

    def stopped(trainer):
        trainer.step()
        return state_of(trainer)

    def continued(trainer):
        load_state(trainer, *states)
        return [trainer.step().loss for _ in range(2)]

    states = on(first, stopped, **options).results
    (expected,) = on("data=1", lambda trainer: [trainer.step().loss for _ in range(3)], **options).results
    assert on(second, continued, **options).results[0] == pytest.approx(expected[1:], rel=1e-9)


class Twice(Layer):
    def forward(self, x, call):
        return 2 * x, None

    def backward_input(self, context, dy):
        return 2 * dy


def with_layer(layer):
    return Sequential(embed=Embedding(WORDS, WIDTH), attend=Attention(WIDTH, 2), own=layer, head=Linear(WIDTH, WORDS))


def test_a_layer_of_ones_own_can_say_that_it_takes_positions_alone():
    same(with_layer(type("Own", (Twice,), {"positionwise": True})()), Sequences(), mesh="sequence=2")


@pytest.mark.parametrize(
    ("mesh", "options", "told"),
    [
        (
            "expert=2",
            {},
            "expected gpt with --experts, or a model such as Mixtral; the nearest mesh that fits is data=2\n",
        ),
        (
            "expert=4",
            {"model": partial(tiny_gpt, experts=2)},
            "4 ranks cannot share 2 experts; the nearest mesh that fits is data=2,expert=2\n",
        ),
        ("sequence=2", {"model": lambda: mlp(11, 3, (4,))}, "no attention, .*; the nearest mesh that fits is data=2\n"),
        ("sequence=2", {"model": lambda: with_layer(GRU(WIDTH, WIDTH))}, "own is a GRU, which may mix positions"),
        ("sequence=2", {"model": lambda: with_layer(Twice())}, "own is a Twice, which may mix positions"),
        ("expert=2", {"model": partial(tiny_gpt, experts=2), "freeze": "*.expert1.*"}, "only some experts of block1"),
    ],
)
def test_a_mesh_that_does_not_fit(mesh, options, told):
    with pytest.raises(UsageError, match=told):
        on(mesh, Trainer.step, **options)


def test_a_loss_of_ones_own_must_say_that_it_takes_positions_alone():
    task = CLASSES._replace(loss=lambda *arguments: CLASSES.loss(*arguments))
    with pytest.raises(UsageError, match="the task: expected a loss that is a sum over single positions"):
        same(tiny_gpt(layers=1), Sequences(), task, mesh="sequence=2")
    same(tiny_gpt(layers=1), Sequences(), task._replace(positionwise=True), mesh="sequence=2")


@pytest.mark.parametrize(("mesh", "ranks", "expected"), [(None, 1, 8), ("sequence=4", 4, 8), ("data=2,cp=8", 16, 2)])
def test_a_published_model_has_no_more_tokens_at_once_on_sequence_ranks(tmp_path, mesh, ranks, expected):
    folder = write_model(tmp_path / "model", "llama")
    config = Config(model=str(folder), data="topics", mesh=mesh, global_batch=8)
    texts = SimpleNamespace(kind="text", shape=(8192,), count=100)
    assert PublishedConfig.of(config, Published(folder, "llama"), ranks).suited(texts).microbatches == expected


def test_sequence_ranks_need_one_stream():
    def main(world):
        batch = Sequences().batch(slice(world.rank, world.rank + 2))
        stream = Stream(lambda step: batch, steps=2, example=Sequences().all.inputs[:1])
        Trainer(world, tiny_gpt(), CLASSES, stream, lr=0.1, mesh="sequence=2").step()

    with pytest.raises(UsageError, match="sequence ranks have different batches in step 1"):
        virtual.run(main, 2)
