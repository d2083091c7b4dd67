"""Masks, ignored targets, frozen parameters and groups together, against a loop in PyTorch."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from padded import HELD_OUT, LENGTH, TRAIN, WORDS  # noqa: E402

import mpitrain  # noqa: E402
from mpitrain.data import from_dataset  # noqa: E402
from mpitrain.models import CLASSES  # noqa: E402
from mpitrain.nn import Attention, Embedding, Linear, Residual, Sequential, initialise  # noqa: E402
from mpitrain.optim import AdamW, ParameterGroup  # noqa: E402

pytestmark = [pytest.mark.torch, pytest.mark.gate]


class Tensors(torch.utils.data.Dataset):
    def __init__(self, items):
        self.items = items

    def __len__(self):
        return len(self.items)

    def __getitem__(self, number):
        return tuple(map(torch.tensor, self.items[number]))


def ours(world):
    embed, attention = Embedding(WORDS, 8, initialise.normal(1)), Attention(8, 2, bias=False)
    model = Sequential(embed=embed, block=Residual(attention), head=Linear(8, 3))
    samples = from_dataset(Tensors(TRAIN), Tensors(HELD_OUT), length=LENGTH)
    trainer = mpitrain.Trainer(
        world, model, CLASSES, samples, AdamW, lr=0.01, global_batch=len(TRAIN), epochs=10, precision="fp64",
        freeze="embed", groups=[ParameterGroup("head", 5, 0.3)], mesh=mpitrain.parallel.Mesh(world, tensor=2),
        microbatches=3,
    )  # fmt: skip
    return dict(trainer.weights()), [trainer.step().loss for _ in range(10)]


def test_ten_steps():
    weights, losses = mpitrain.virtual.run(ours, 4).results[0]
    p = {name: torch.tensor(array, requires_grad=name != "embed.weight") for name, array in weights.items()}
    qkv, out = p["block.body.qkv.weight"], p["block.body.out.weight"]
    head = {"params": [p["head.weight"], p["head.bias"]], "lr": 0.05, "weight_decay": 0.3}
    optimiser = torch.optim.AdamW([{"params": [qkv, out]}, head], lr=0.01)
    ids, labels = (
        torch.nn.utils.rnn.pad_sequence([torch.tensor(item[part]) for item in TRAIN], True, padding)
        for part, padding in ((0, -1), (1, -100))
    )
    expected = []
    for _ in range(10):
        x = p["embed.weight"][ids]
        q, k, v = (x @ qkv).reshape(len(x), -1, 3, 2, 4).permute(2, 0, 3, 1, 4)
        mixed = torch.nn.functional.scaled_dot_product_attention(q, k, v, (ids >= 0)[:, None, None])
        logits = (x + mixed.transpose(1, 2).flatten(2) @ out) @ p["head.weight"] + p["head.bias"]
        loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
        expected.append(loss.item())
    np.testing.assert_allclose(losses, expected, rtol=1e-10)


def test_a_reproducible_run_seeds_the_generator_of_pytorch_for_each_item_and_puts_it_back():
    class Noise(torch.utils.data.Dataset):
        def __len__(self):
            return 12

        def __getitem__(self, number):
            return torch.randn(3), number % 2

    def trained(world):
        given = mpitrain.nn.Linear(3, 2), mpitrain.models.CLASSES, mpitrain.data.from_dataset(Noise(), 0.25)
        trainer = mpitrain.Trainer(world, *given, lr=0.1, global_batch=9, reproducible=True)
        return trainer.step().loss, trainer.evaluate().loss

    alone = mpitrain.virtual.run(trained, 1).results
    before = torch.manual_seed(7).get_state()
    assert list(mpitrain.virtual.run(trained, 3).results) == 3 * list(alone)
    assert torch.equal(torch.get_rng_state(), before)
