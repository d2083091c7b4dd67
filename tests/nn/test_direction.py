"""A recurrent layer in a module gets the mask reversed only if its input is certainly reversed."""

import warnings

import numpy as np
import pytest

from mpitrain import Learner, StepTrainer, Trainer, fit, init, load, models, nn, optim, virtual

MASK = np.array([[1, 1, 1, 1, 1], [0, 0, 1, 1, 1], [1, 1, 0, 0, 0], [0, 1, 0, 1, 0]], bool)
X = np.random.default_rng(0).normal(size=(4, 5, 3)).astype(np.float32)


class Calling(nn.Module):
    def __init__(self, code):
        self.lstm, self.gru, self.last = nn.LSTM(3, 3), nn.GRU(3, 3), nn.LSTM(3, 3, last=True)
        self.linear, self.chain = nn.Linear(3, 3), nn.Sequential(nn.Linear(3, 3), nn.GRU(3, 3), nn.LSTM(3, 3))
        self.residual, self.block = nn.Residual(nn.GRU(3, 3)), nn.Sequential(nn.Linear(3, 3), Backwards())
        self.attending = nn.Sequential(nn.Attention(3, 1, causal=False), nn.LSTM(3, 3))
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
}
NOT_REVERSED = {
    "reversed back": lambda self, x: self.gru(self.lstm(x[:, ::-1])[:, ::-1]),
    "reversed back, out of sight": lambda self, x: self.gru(np.tanh(x[:, ::-1])[:, ::-1]),
    "the features": lambda self, x: self.lstm(x[..., ::-1]),
    "overwritten": overwritten,
    "a mask for the layer inside": lambda self, x: self.block(x, mask=reversed_mask(self)),
    "reversed around a block": lambda self, x: self.block(x[:, ::-1], mask=self.mask)[:, ::-1],
}


@pytest.mark.parametrize("code", KNOWN.values(), ids=KNOWN)
def test_a_reversed_input_gets_its_mask_without_a_warning(code):
    assert error(Calling(code)) < 1e-6


@pytest.mark.filterwarnings("ignore:.*mask=")
@pytest.mark.parametrize("code", NOT_REVERSED.values(), ids=NOT_REVERSED)
def test_an_input_in_the_order_of_the_batch_keeps_its_mask(code):
    assert error(Calling(code)) < 1e-6


@pytest.mark.filterwarnings("ignore:.*mask=")
def test_a_batch_that_is_reversed_outside_the_module_keeps_its_mask():
    assert error(Calling(lambda self, x: self.lstm(x)), X[:, ::-1], MASK[:, ::-1]) < 1e-6
    flip = Calling(lambda self, x: x[:, ::-1])
    assert error(nn.Sequential(flip, Calling(lambda self, x: self.lstm(x[:, ::-1])))) < 1e-6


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


@pytest.mark.parametrize(
    "code",
    [lambda self, x: self.chain(np.tanh(x)[:, ::-1]), lambda self, x: self.attending(x[:, ::-1])],
    ids=["an unknown sequence", "behind attention with the wrong mask"],
)
def test_a_doubtful_reversal_gets_a_warning(code):
    nn.init_weights(model := Calling(code))
    model.predict(X, mask=np.ones((4, 5), bool))
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        model.predict(X, mask=MASK)
    assert "has reversed a sequence" in str(found[0].message)


class Padded:
    name, count, test_count = "padded", 4, 4

    def batch(self, indices):
        return X[indices], X[indices], MASK[indices]

    test_batch = batch


@pytest.mark.filterwarnings("ignore:.*mask=")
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
def test_any_training_knows_the_same_directions(ranks, options):
    def train(world, **options):
        model = nn.Sequential(nn.Linear(3, 3), Twice(), nn.Linear(3, 3))
        with Trainer(world, model, models.NUMBERS, Padded(), lr=0.5, global_batch=4, epochs=3, **options) as trainer:
            return [trainer.step().loss for _ in range(3)]

    assert error(nn.Sequential(nn.Linear(3, 3), Twice())) < 1e-6
    found = virtual.run(lambda world: train(world, **options), ranks).results[0]
    np.testing.assert_allclose(found, virtual.run(train, 1).results[0], rtol=1e-5)
