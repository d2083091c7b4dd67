"""What has lost the positions of a padded batch gets no mask, and a causal convolution keeps the batch's."""

import numpy as np
import pytest

from mpitrain import Trainer, grad, models, nn, virtual
from mpitrain.errors import UsageError

COUNTS = np.array([6, 4, 3, 5])
X = np.random.default_rng(0).normal(size=(4, 7, 3)).astype(np.float32)


def batch(length, is_left=False):
    mask = np.arange(length) < COUNTS[:, None]
    return X[:, :length], mask[:, ::-1].copy() if is_left else mask


def error(model, length, is_left=False):
    """Return how far the results are from those of each sequence without its padding."""
    nn.init_weights(model)
    x, mask = batch(length, is_left)
    alone = [model.predict(one[real][None])[0] for one, real in zip(x, mask, strict=True)]
    return abs(model.predict(x, mask=mask) - alone).max()


class Calling(nn.Module):
    def __init__(self, code):
        self.mean, self.last, self.gru = nn.GlobalAveragePool(), nn.GRU(3, 3, last=True), nn.GRU(3, 3)
        self.widen, self.filter, self.scale = nn.Linear(3, 6), nn.Conv1d(1, 3, 3), nn.Weight(np.ones(6))
        self.full, self.valid = nn.Conv1d(3, 3, 3, padding=2), nn.Conv1d(3, 3, 3)
        self.chain = nn.Sequential(nn.Conv1d(3, 3, 2), nn.GlobalAveragePool(), nn.Linear(3, 6), Column())
        self.code = code

    def __call__(self, x):
        return self.code(self, x)


class Column(nn.Module):
    def __call__(self, x):
        return x[..., None]


class Repeat(nn.Module):
    def __call__(self, x):
        return repeated(x)


def repeated(state, times=6):
    return np.repeat(state[:, None], times, axis=1)


def written(self, x):
    features = self.widen(self.mean(x)).copy()
    features[:, :2] += 1
    features *= 2
    return self.filter(features[..., None])


def sloped(self, x):
    return self.filter(grad(lambda z: np.tanh(self.widen(z)).sum())(self.mean(x)).repeat(2, 1)[..., None])


RIGHT = {
    "features": lambda self, x: self.filter(self.widen(self.mean(x))[..., None]),
    "functions": lambda self, x: self.filter(np.tanh(self.scale * self.widen(self.last(x)) + 1).reshape(-1, 6, 1)),
    "a stated mask": lambda self, x: self.filter(self.widen(self.mean(x, mask=self.mask))[:, ::-1, None]),
    "the last state": lambda self, x: self.filter(self.widen(self.gru(x)[:, -1])[..., None]),
    "a chain": lambda self, x: self.filter(self.chain(x)),
    "written": written,
    "a gradient": sloped,
    "a shorter horizon": lambda self, x: self.mean(self.gru(repeated(self.last(x), 5))),
    "the remedy": lambda self, x: self.mean(self.gru(repeated(self.last(x)), mask=None), mask=None),
    "the other remedy": lambda self, x: self.last(repeated(self.last(x), x.shape[1]), mask=self.mask),
    "added": lambda self, x: self.last(self.mean(x)[:, None] + x * 2),
    "added in place": lambda self, x: self.last((x * 2).__iadd__(self.mean(x)[:, None])),
    "joined": lambda self, x: self.mean(np.concatenate([repeated(self.mean(x), x.shape[1]), x], -1)),
    "scores": lambda self, x: self.mean(self.filter((x[..., 0] * self.mean(x)[:, :1])[..., None])),
    "trimmed": lambda self, x: self.mean(np.tanh(self.full(x)[:, :-2])),
    "trimmed twice": lambda self, x: self.last(self.full(np.tanh(self.full(x)[:, :-2]) + x)[:, 1:-1]),
}
AT_THE_END = {
    "a horizon": lambda self, x: self.gru(repeated(self.last(x))),
    "padded": lambda self, x: self.mean(np.tanh(self.valid(np.pad(x, ((0, 0), (2, 0), (0, 0)))))),
}


@pytest.mark.parametrize("code", RIGHT.values(), ids=RIGHT)
def test_the_padded_length_changes_no_result(code):
    assert max(error(Calling(code), length, is_left) for length in (6, 7) for is_left in (False, True)) < 1e-5


@pytest.mark.parametrize("code", AT_THE_END.values(), ids=AT_THE_END)
def test_padding_at_the_end_leaves_no_doubt_and_other_padding_is_refused(code):
    assert max(error(Calling(code), length) for length in (6, 7)) < 1e-5
    with pytest.raises(UsageError, match="mask=None"):
        error(Calling(code), 6, is_left=True)


def test_a_state_that_may_be_repeated_for_each_position_is_refused():
    class ForEach(nn.Module):
        def __call__(self, x):
            return repeated(x, self.mask.shape[1])

    with pytest.raises(UsageError, match=r"mask=None if its length is its own, or with mask=self\.mask"):
        error(Calling(lambda self, x: self.mean(repeated(self.last(x)))), 6)
    nn.init_weights(model := nn.Sequential(nn.GlobalAveragePool(), ForEach(), nn.GRU(3, 3)))
    with pytest.raises(UsageError, match="mask_after"):
        model.predict(X, mask=batch(7)[1])


CHAINS = {
    "a horizon": lambda: [nn.GRU(3, 3, last=True), Repeat(), nn.GRU(3, 3), nn.GlobalAveragePool()],
    "nested": lambda: [nn.Sequential(nn.GlobalAveragePool()), nn.Sequential(Repeat(), nn.Conv1d(3, 3, 3))],
    "a module": lambda: [nn.GlobalAveragePool(), Calling(lambda self, x: self.filter(self.widen(x)[..., None]))],
    "a wide state": lambda: [Calling(lambda self, x: self.widen(self.last(x))), Column(), nn.Conv1d(1, 3, 3)],
    "two modules": lambda: [Calling(lambda self, x: self.last(x)), Calling(lambda self, x: self.gru(repeated(x)))],
}


@pytest.mark.parametrize("layers", CHAINS.values(), ids=CHAINS)
def test_a_sequential_gives_no_mask_behind_a_layer_that_removes_the_positions(layers):
    assert max(error(nn.Sequential(*layers()), length) for length in (6, 7)) < 1e-5


class Padded:
    name, count, test_count = "padded", 4, 4

    def __init__(self, length):
        self.x, self.mask = batch(length)

    def batch(self, indices):
        return self.x[indices], X[indices, 0], self.mask[indices]

    test_batch = batch


class Blocks(nn.Module):
    def __init__(self):
        self.encode = Calling(lambda self, x: self.last(self.full(x)[:, :-2]))
        self.decode = Calling(lambda self, x: self.mean(self.filter(np.tanh(self.widen(x))[..., None])))

    def __call__(self, x):
        return self.decode(self.encode(x))


@pytest.mark.thorough(except_for=["recompute"])
@pytest.mark.parametrize(
    ("model", "ranks", "options"),
    [
        (Blocks, 1, {"recompute": True}),
        (Blocks, 2, {"shard": "parameters"}),
        (lambda: nn.Sequential(*CHAINS["a horizon"]()), 2, {"mesh": "pipeline=2"}),
    ],
    ids=["recompute", "shards", "pipeline"],
)
def test_the_padded_length_changes_no_training(model, ranks, options):
    def train(world, length, **options):
        samples = Padded(length)
        with Trainer(world, model(), models.NUMBERS, samples, lr=0.1, global_batch=4, epochs=3, **options) as trainer:
            return [trainer.step().loss for _ in range(3)]

    found = virtual.run(lambda world: train(world, 6, **options), ranks).results[0]
    np.testing.assert_allclose(found, virtual.run(lambda world: train(world, 7), 1).results[0], rtol=1e-4)
