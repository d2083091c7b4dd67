"""Greedy generation gives the likeliest token of a forward of the whole text, whatever the model's layers look at."""

from itertools import islice

import numpy as np
import pytest
from published import write_model
from published_decoders import TINY_DECODERS

import mpitrain
from mpitrain import models, nn
from mpitrain.inference.panel_weights import with_panels
from mpitrain.models.decoding import Sampler
from mpitrain.models.recipe import Size


class Shift(nn.Module):
    def __call__(self, x):
        return np.concatenate([np.zeros_like(x[:, :1]), x[:, :-1]], axis=1)


class Waves(nn.Module):
    def __call__(self, x):
        return x + np.sin(np.outer(np.arange(x.shape[1]), np.arange(1, 9))).astype(np.float32)


class CountingNorm(nn.LayerNorm):
    positionwise = True

    def forward(self, x, call):
        return super().forward(x + np.cos(np.arange(x[0].size, dtype=np.float32)).reshape(x.shape[1:]), call)


MIXERS = {
    "none": nn.Identity,
    "shift": Shift,
    "positions": Waves,
    "subclass": lambda: CountingNorm(8),
    "convolution": lambda: nn.Conv1d(8, 8, 3, padding=1),
    "recurrent": lambda: nn.GRU(8, 8),
}


@pytest.mark.parametrize("name", MIXERS)
def test_a_layer_may_look_along_the_text(tmp_path, name):
    attention = nn.Residual(nn.Attention(8, 2, causal=True))
    model = nn.Sequential(nn.Embedding(256, 8), attention, nn.LayerNorm(8), MIXERS[name](), nn.Linear(8, 256))
    samples = mpitrain.data.load("topics", sequence=16)
    trainer = mpitrain.Trainer(mpitrain.init("solo"), model, models.NEXT_BYTE, samples, lr=0, global_batch=512)
    mpitrain.fit(trainer, tmp_path)
    texts = [list(b"one"), list(b"another")]
    drawn = [list(islice(models.generate(model, ids, temperature=0), 12)) for ids in texts]
    written = mpitrain.generate(tmp_path, ["one", "another"], model=model, max_new_tokens=12, temperature=0)
    for ids, tokens, answer in zip(texts, drawn, written, strict=True):
        for _ in range(12):
            ids.append(int(model.predict(np.array([ids]))[0, -1].argmax()))
        assert tokens == ids[-12:] and answer == bytes(tokens).decode(errors="replace")


def shapes_as_zeros(model):
    shapes = {one.name: one.shape for one in model.parameters()}
    return lambda name: np.zeros(shapes[name], np.float32)


@pytest.mark.parametrize("family", ["gpt", "experts", "gpt2", *TINY_DECODERS])
def test_our_own_decoders_keep_their_cache(tmp_path, family):
    if family in ("gpt", "experts"):
        model = models.gpt(Size(1, 8, 2, 4), dropout=0.1, experts=2 if family == "experts" else None)
    else:
        write_model(tmp_path, family)
        model = models.pretrained(tmp_path, lora=2)
    assert Sampler(with_panels(model, shapes_as_zeros(model)), 0, None, 0).uses_cache
