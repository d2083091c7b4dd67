"""A layer in a module gets the mask of its own input, or is refused."""

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, fit, init, load, models, nn, optim, virtual
from mpitrain.errors import UsageError

MASK = np.array([[1, 1, 1, 1, 1], [0, 0, 1, 1, 1], [1, 1, 0, 0, 0], [0, 1, 0, 1, 0]], bool)
X = np.random.default_rng(0).normal(size=(4, 5, 3)).astype(np.float32)


class Calling(nn.Module):
    def __init__(self, code):
        self.lstm, self.gru, self.last = nn.LSTM(3, 3), nn.GRU(3, 3), nn.LSTM(3, 3, last=True)
        self.linear, self.chain = nn.Linear(3, 3), nn.Sequential(nn.Linear(3, 3), nn.GRU(3, 3), nn.LSTM(3, 3))
        self.residual, self.block = nn.Residual(nn.GRU(3, 3)), nn.Sequential(nn.Linear(3, 3), Backwards())
        self.attending = nn.Sequential(nn.Attention(3, 1, causal=False), nn.LSTM(3, 3))
        self.halve, self.mean = nn.Conv1d(3, 3, 3, 2, 1), nn.GlobalAveragePool()
        self.code = code

    def __call__(self, x):
        return self.code(self, x)


class Backwards(nn.Module):
    def __init__(self):
        self.back = nn.LSTM(3, 3)

    def __call__(self, x):
        return self.back(x[:, ::-1])[:, ::-1]


class Twice(nn.Module):
    def __init__(self):
        self.blocks = [Backwards(), Backwards()]

    def __call__(self, x):
        return self.blocks[1](self.blocks[0](x))


def error(model, x=X, mask=MASK):
    """Return how far the real positions are from the results of each sequence without its padding."""
    nn.init_weights(model)
    pairs = zip(model.predict(x, mask=mask), x, mask, strict=True)
    return max(abs((y[real] if y.ndim > 1 else y) - model.predict(one[real][None])[0]).max() for y, one, real in pairs)


def reversed_mask(module):
    return None if module.mask is None else module.mask[:, ::-1]


def overwritten(self, x):
    x = x[:, ::-1]
    x[...] = x[:, ::-1] + 0
    return self.lstm(x)


KNOWN = {
    "a slice": lambda self, x: self.lstm(x[:, ::-1])[:, ::-1],
    "an ellipsis": lambda self, x: self.gru(x[..., ::-1, :])[:, ::-1],
    "flip": lambda self, x: np.flip(self.gru(np.flip(x, 1)), 1),
    "the last state": lambda self, x: self.last(x[:, ::-1]),
    "a layer before": lambda self, x: self.lstm(self.linear(x)[:, ::-1])[:, ::-1],
    "a layer between": lambda self, x: self.lstm(self.linear(x[:, ::-1]))[:, ::-1],
    "two layers": lambda self, x: self.gru(self.lstm(x[:, ::-1]))[:, ::-1],
    "a chain": lambda self, x: self.chain(x[:, ::-1])[:, ::-1],
    "after a stated mask": lambda self, x: self.gru(self.lstm(x, mask=self.mask)[:, ::-1])[:, ::-1],
    "a residual connection": lambda self, x: self.residual(x[:, ::-1])[:, ::-1],
    "within a stated mask": lambda self, x: self.block(np.tanh(x), mask=self.mask),
    "within a reversed mask": lambda self, x: self.gru(self.block(x[:, ::-1], mask=reversed_mask(self)))[:, ::-1],
    "reversed back": lambda self, x: self.gru(self.lstm(x[:, ::-1])[:, ::-1]),
    "the features": lambda self, x: self.lstm(x[..., ::-1]),
    "a mask for the layer inside": lambda self, x: self.block(x, mask=reversed_mask(self)),
    "reversed around a block": lambda self, x: self.block(x[:, ::-1], mask=self.mask)[:, ::-1],
    "a function": lambda self, x: self.last(np.tanh(x) * 2 @ np.ones((3, 3))),
    "a function, then a reversal": lambda self, x: self.chain(np.tanh(x)[:, ::-1])[:, ::-1],
    "an index": lambda self, x: self.last(x[:, np.arange(x.shape[1])[::-1]]),
    "the end of all states": lambda self, x: self.gru(x[:, np.arange(x.shape[1])[::-1]])[:, -1] + self.lstm(x)[:, -1],
    "attention": lambda self, x: self.attending(x[:, ::-1])[:, ::-1],
    "both directions": lambda self, x: self.mean(np.concatenate([self.gru(x), self.lstm(x[:, ::-1])[:, ::-1]], -1)),
    "a stride": lambda self, x: self.mean(self.gru(self.halve(x))),
    "a stride, reversed": lambda self, x: self.last(self.halve(x)[:, ::-1]),
    "a mask handed on": lambda self, x: self.mean(np.tanh(self.halve(x)), mask=self.halve.mask_after(self.mask)),
    "the input, after a doubt": lambda self, x: self.last(np.tanh(x[:, ::-1]), mask=reversed_mask(self)) + self.mean(x),
}


def written_backwards(self, x):
    y = np.zeros_like(x)
    y[:, ::-1] = x
    return self.last(y)


DOUBTFUL = {
    "a function after a reversal": lambda self, x: self.last(np.tanh(x[:, ::-1])),
    "overwritten": overwritten,
    "written backwards": written_backwards,
    "rolled": lambda self, x: self.last(np.roll(x, 1, axis=1)),
    "twice": lambda self, x: self.gru(np.concatenate([x, x], axis=1)),
    "stacked": lambda self, x: self.gru(np.stack([x[:, -1 - at] for at in range(x.shape[1])], axis=1)),
    "time first": lambda self, x: self.gru(x.swapaxes(0, 1)[::-1].swapaxes(0, 1)),
    "a function after a stride": lambda self, x: self.mean(np.tanh(self.halve(x))),
    "sliced": lambda self, x: self.last(x[:, 1:]),
}
AT_END = np.sort(MASK, axis=1)[:, ::-1]


@pytest.mark.parametrize("mask", [MASK, AT_END], ids=["anywhere", "at the end"])
@pytest.mark.parametrize("code", KNOWN.values(), ids=KNOWN)
def test_a_layer_gets_the_mask_of_its_input(code, mask):
    assert error(Calling(code), mask=mask) < 1e-6


@pytest.mark.parametrize("code", DOUBTFUL.values(), ids=DOUBTFUL)
def test_a_layer_whose_mask_is_in_doubt_is_refused_unless_there_is_no_padding(code):
    nn.init_weights(model := Calling(code))
    np.testing.assert_array_equal(model.predict(X, mask=np.ones((4, 5), bool)), model.predict(X))
    for mask in (MASK, AT_END):
        with pytest.raises(UsageError, match=r"test_masks_in_modules.py:\d+: .*; call it with .*mask="):
            model.predict(X, mask=mask)


@pytest.mark.parametrize(
    "code",
    [
        lambda self, x: self.gru(np.concatenate([np.zeros_like(x[:, :1]), x[:, :-1]], axis=1)),
        lambda self, x: np.repeat(self.gru(np.tanh(self.halve(x))), 2, axis=1)[:, : x.shape[1]],
    ],
    ids=["shifted", "halved"],
)
def test_all_states_of_a_recurrent_layer_need_no_mask_for_padding_at_the_end(code):
    assert error(Calling(code), mask=AT_END) < 1e-6
    with pytest.raises(UsageError, match="mask="):
        error(Calling(code))


def test_a_module_that_moves_positions_says_its_mask_to_the_layers_behind():
    class Flip(nn.Module):
        def __call__(self, x):
            return x[:, ::-1]

    class TellingFlip(Flip):
        def mask_after(self, mask):
            return mask[:, ::-1]

    with pytest.raises(UsageError, match=r"0 \(Flip\) may move .* for 2 \(GRU\); give its class mask_after"):
        error(nn.Sequential(Flip(), nn.Tanh(), nn.GRU(3, 3, last=True)))
    assert error(nn.Sequential(TellingFlip(), nn.Tanh(), nn.GRU(3, 3, last=True))) < 1e-6
    assert error(Calling(lambda self, x: self.lstm(x)), X[:, ::-1], MASK[:, ::-1]) < 1e-6


def test_an_image_beside_a_padded_sequence_has_no_padding():
    class Both(nn.Module):
        def __init__(self):
            self.convolve, self.mean = nn.Conv2d(1, 3, 3), nn.GlobalAveragePool()

        def __call__(self, x, image):
            return self.mean(x) + self.mean(np.tanh(self.convolve(image)))

    nn.init_weights(model := Both())
    images = np.random.default_rng(1).normal(size=(4, 7, 7, 1)).astype(np.float32)  # then as high as the mask is long
    alone = [model.predict((x[real][None], image[None]))[0] for x, real, image in zip(X, MASK, images, strict=True)]
    np.testing.assert_allclose(model.predict((X, images), mask=MASK), alone, atol=1e-6)


def test_a_stated_mask_stays_as_it_is():
    stated, plain = Calling(lambda self, x: self.lstm(x[:, ::-1], mask=self.mask)), nn.LSTM(3, 3)
    nn.init_weights(stated)
    nn.load_weights(plain, stated.lstm.values)
    np.testing.assert_array_equal(stated.predict(X, mask=MASK), plain.predict(X[:, ::-1], mask=MASK))


def test_features_that_are_as_many_as_the_positions_are_no_sequence():
    class WithFeatures(Backwards):
        def __call__(self, x, features):
            return self.back(x[:, ::-1])[:, ::-1]

    nn.init_weights(model := WithFeatures())
    as_many, fewer = (model.predict((X, np.ones((4, width), np.float32)), mask=MASK) for width in (5, 4))
    np.testing.assert_array_equal(as_many, fewer)


class Padded:
    name, count, test_count = "padded", 4, 4

    def batch(self, indices):
        return X[indices], X[indices], MASK[indices]

    test_batch = batch


def test_a_module_computes_the_same_whatever_other_model_it_has_been_in():
    def trainer_of(*layers):
        return Trainer(init("solo"), nn.Sequential(*layers), models.NUMBERS, Padded(), lr=0.5, global_batch=4)

    shared, identity = Backwards(), Calling(lambda self, x: x)
    with trainer_of(shared) as first:
        before = first.predict(X, MASK)
        with trainer_of(identity, shared) as second:
            behind = second.predict(X, MASK)
            np.testing.assert_array_equal(first.predict(X, MASK), before)
            np.testing.assert_array_equal(second.predict(X, MASK), behind)
    alone = nn.Sequential(shared)
    assert error(alone) < 1e-6
    before, weights = alone.predict(X, mask=MASK), {name: w.copy() for name, w in shared.back.values.items()}
    nn.init_weights(nn.Sequential(identity, shared))
    nn.load_weights(shared.back, weights)
    np.testing.assert_array_equal(alone.predict(X, mask=MASK), before)


def test_a_learner_that_is_given_the_mask_computes_as_its_stored_model(tmp_path):
    learner, seen = Learner(nn.Sequential(Backwards()), optim.SGD, lr=0.0), []

    def step(batch):
        seen.append(
            (np.asarray(batch.inputs), np.asarray(batch.mask), np.asarray(learner(batch.inputs, mask=batch.mask)))
        )

    with StepTrainer(init("solo"), {"one": learner}, step, Padded(), global_batch=4) as trainer:
        fit(trainer, tmp_path / "run", progress="none")
    x, mask, y = seen[0]
    np.testing.assert_array_equal(load(tmp_path / "run", nn.Sequential(Backwards())).predict(x, mask=mask), y)


@pytest.mark.parametrize(
    ("ranks", "options"),
    [(1, {"recompute": True}), (2, {"shard": "parameters"}), (2, {"mesh": "pipeline=2"})],
    ids=["recompute", "shards", "pipeline"],
)
def test_any_training_knows_the_same_masks(ranks, options):
    def train(world, **options):
        model = nn.Sequential(nn.Linear(3, 3), Twice(), nn.Linear(3, 3))
        with Trainer(world, model, models.NUMBERS, Padded(), lr=0.5, global_batch=4, epochs=3, **options) as trainer:
            return [trainer.step().loss for _ in range(3)]

    assert error(nn.Sequential(nn.Linear(3, 3), Twice())) < 1e-6
    found = virtual.run(lambda world: train(world, **options), ranks).results[0]
    np.testing.assert_allclose(found, virtual.run(train, 1).results[0], rtol=1e-5)
