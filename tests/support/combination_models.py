"""The models and data of combinations.py: built-in and pretrained ones, modules, subclasses and custom layers."""

import tempfile
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from published import write_model

from mpitrain import models, nn
from mpitrain.data import Batch
from mpitrain.models.recipe import Size

TOKENS, LENGTH, WIDTH = 19, 7, 12


class Drawn:
    """Random samples of a kind. If they are `masked`, texts have padding, and fields have targets that are missing."""

    count, test_count = 24, 5

    def __init__(self, kind, masked):
        draw, count = np.random.default_rng(0), self.count + self.test_count
        if kind == "text":
            ids = draw.integers(1, 3, (count, LENGTH + 1)).cumsum(axis=1) % TOKENS
            mask = np.arange(LENGTH) < draw.integers(2, LENGTH + 1, (count, 1))
            self.all = Batch(ids[:, :-1], ids[:, 1:], mask if masked else None)
        else:
            x = draw.standard_normal((count, 7, 4, 2))
            y = np.roll(x, 1, axis=1) if kind == "fields" else draw.integers(3, size=count)
            self.all = Batch(x, y, None, draw.random(y.shape[:3]) < 0.8 if masked else None)

    def batch(self, indices):
        return self.all.rows(np.arange(self.count)[indices])

    def test_batch(self, indices):
        return self.all.rows(self.count + np.arange(self.test_count)[indices])


class Sharp(nn.Attention):
    """Doubles its queries."""

    def attend(self, heads, mask, causal, variant):
        return super().attend((heads[0] + heads[0], *heads[1:]), mask, causal, variant)

    def attend_backward(self, heads, mask, causal, variant, result, gradients):
        super().attend_backward((heads[0] + heads[0], *heads[1:]), mask, causal, variant, result, gradients)
        gradients[0][...] += gradients[0]


class Negated:
    """Turns the sign of the layer behind it among the bases."""

    positionwise = True

    def forward(self, x, call):
        y, context = super().forward(x, call)
        return -y, context

    def backward(self, context, dy, *how, **options):
        return super().backward(context, -dy, *how, **options)


class NegatedExperts(Negated, nn.MixtureOfExperts):
    pass


class NegatedLayers(Negated, nn.Sequential):
    pass


class Centre(nn.Layer):
    """Subtracts a running mean in evaluations, and adds a constant."""

    positionwise = True

    def __init__(self, width):
        self.width = width

    def buffers(self):
        return nn.Buffer("mean", (self.width,), 0.0), nn.Buffer("shift", (self.width,), np.linspace(0, 0.7, self.width))

    def forward(self, x, call):
        mean = self.running["mean"]
        if call.training and x.size and not call.recomputing:
            mean += 0.3 * (x.astype(float).reshape(-1, self.width).mean(axis=0) - mean)
        return (x + self.running["shift"] - mean * (not call.training)).astype(x.dtype), None

    def backward_input(self, context, dy):
        return dy


class Block(nn.Module):
    positionwise = True

    def __init__(self, has_term):
        self.norm, self.attention = nn.RMSNorm(WIDTH), nn.Attention(WIDTH, 3, True, 100.0, dropout=0.1)
        self.gain, self.has_term = nn.Weight(np.ones(WIDTH)), has_term

    def __call__(self, x):
        if self.has_term:
            self.add_loss("size", (x[:, 0] ** 2).mean(axis=1))
        return x + np.tanh(self.attention(self.norm(x))) * self.gain


class Speaker(nn.Module):
    positionwise = True

    def __init__(self, ties):
        self.embed = table()
        self.blocks = [Block(has_term=False), nn.Residual(nn.MixtureOfExperts(WIDTH, 5, 3))]
        self.head = nn.VocabularyHead(WIDTH, TOKENS)
        self.ties = {"head.weight": "embed.weight"} if ties else {}

    def __call__(self, ids):
        return self.head(self.blocks[1](self.blocks[0](self.embed(ids))))


class Routed(nn.Module):
    """It has so many experts that some get no token in a step."""

    positionwise = True

    def __init__(self):
        self.feed = nn.MixtureOfExperts(WIDTH, 5, 9, 1)

    def __call__(self, x):
        return x + self.feed(x)


class Stepper(nn.Module):
    def __init__(self, ties):
        self.lift = nn.Linear(2, 4)
        self.blocks = [nn.Conv2d(4, 4, 3, padding=1, padding_mode="periodic") for _ in range(2)]
        self.centre, self.out = Centre(4), nn.Linear(4, 2)
        self.ties = {"blocks.1.weight": "blocks.0.weight"} if ties else {}

    def __call__(self, u):
        x = self.lift(u)
        for block in self.blocks:
            x = np.tanh(block(x))
        self.add_loss("size", (x**2).mean(axis=(1, 2, 3)))
        return self.out(self.centre(x))


def table():
    return nn.Embedding(TOKENS, WIDTH, nn.initialise.normal(0.3))


def pair():
    return nn.Linear(WIDTH, 7), nn.Tanh(), nn.Linear(7, WIDTH)


def speaking(ties, *layers):
    tied = {"head.weight": "0.weight"} if ties else {}
    return nn.Sequential(tied, table(), *layers, norm=nn.LayerNorm(WIDTH), head=nn.VocabularyHead(WIDTH, TOKENS))


def subclasses(ties):
    experts = nn.Residual(NegatedExperts(WIDTH, 5, 3))
    return speaking(ties, nn.Residual(Sharp(WIDTH, 3, True)), experts, nn.Residual(NegatedLayers(*pair())))


def convolutions(ties):
    first = nn.Conv2d(2, 4, 3, padding=1, bias=False), nn.SyncBatchNorm(4), nn.SiLU()
    middle = nn.Conv2d(4, 4, 3, padding=1), nn.Dropout(0.1), nn.Skip(nn.Conv2d(4, 4, 3, padding=1))
    head = nn.AveragePool2d(2), nn.Flatten(), nn.Linear(48, 7), nn.Tanh(), nn.Linear(7, 3)
    return nn.Sequential({"5.body.weight": "3.weight"} if ties else {}, *first, *middle, *head)


@cache
def _llama(ties):
    folder = tempfile.TemporaryDirectory()
    return folder, write_model(Path(folder.name) / "model", "llama" if ties else "llama, untied")


class Kind(NamedTuple):
    """How to `build` a model, with or without ties; its `data`; and the `sides` on which the manual allows it.

    A pipeline may cut it into so many `parts`. A model with `local_statistics` evaluates differently on each mesh.
    """

    build: Any
    data: str
    sides: str
    parts: int = 6
    local_statistics: bool = False


GPT = Size(layers=2, width=WIDTH, heads=3, sequence=LENGTH)
MODELS = {
    "convolutions": Kind(convolutions, "images", "tensor space"),
    "gpt": Kind(lambda ties: models.gpt(GPT, classes=TOKENS), "text", "tensor sequence"),
    "experts": Kind(
        lambda ties: speaking(
            ties, nn.Residual(nn.Attention(WIDTH, 3)), nn.Residual(nn.MixtureOfExperts(WIDTH, 5, 3)), *pair()
        ),
        "text",
        "tensor sequence expert",
    ),
    "llama": Kind(lambda ties: models.pretrained(_llama(ties)[1]), "text", "tensor sequence", parts=5),
    "lora": Kind(lambda ties: models.pretrained(_llama(ties)[1], lora=2), "text", "tensor sequence", parts=5),
    "module": Kind(Speaker, "text", "tensor sequence expert", parts=1),
    "idle experts": Kind(
        lambda ties: speaking(ties, Block(False), Routed(), *pair()), "text", "tensor sequence expert"
    ),
    "terms": Kind(lambda ties: speaking(ties, Block(True), *pair(), Block(True)), "text", "tensor"),
    "fields": Kind(Stepper, "fields", "space", parts=1, local_statistics=True),
    "subclasses": Kind(subclasses, "text", "tensor sequence expert"),
    "branches": Kind(
        lambda ties: speaking(ties, nn.Branches(mlp=nn.Sequential(*pair()), mix=nn.Attention(WIDTH, 3, True)), *pair()),
        "text",
        "tensor sequence",
    ),
    "buffers": Kind(
        lambda ties: speaking(ties, Block(False), Centre(WIDTH), *pair()),
        "text",
        "tensor sequence",
        local_statistics=True,
    ),
}
TASKS = {"images": models.CLASSES, "text": models.NEXT_TOKEN, "fields": models.NUMBERS}
