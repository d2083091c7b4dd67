"""With a mask, a padded sequence gets the result and the gradients of the same sequence without its padding."""

import numpy as np
import pytest

from mpitrain import Trainer, init, models, nn, virtual
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Call

WIDTH = 4


def random_layer(random, depth=0):
    def pick(*choices):
        return choices[random.integers(len(choices))]

    def same_length():
        kernel, mode = pick(1, 3, 5), pick("zeros", "periodic", "reflect")
        return nn.Conv1d(WIDTH, WIDTH, kernel, padding=kernel // 2, padding_mode=mode)

    def down_and_up():
        return nn.Sequential(nn.Conv1d(WIDTH, WIDTH, 3, 2, 1), nn.Tanh(), nn.Upsample(2, pick("nearest", "linear")))

    def convolution():
        sizes = pick(1, 2, 3), pick(1, 2, 3), pick(0, 1, 2), pick(1, 2), pick(1, 2, 4)
        return nn.Conv1d(WIDTH, WIDTH, *sizes, padding_mode=pick("zeros", "periodic", "reflect"))

    makers = [
        convolution,
        convolution,
        same_length,
        lambda: pick(nn.MaxPool1d, nn.AveragePool1d)(pick(2, 3), pick(None, 1, 2), pick(0, 1)),
        lambda: nn.Upsample(pick(2, 3), pick("nearest", "linear")),
        lambda: nn.GroupNorm(pick(1, 2), WIDTH),
        lambda: nn.WeightNormConv1d(WIDTH, pick(3, 4), 2),
        lambda: pick(nn.LSTM, nn.GRU)(WIDTH, WIDTH),
        lambda: nn.Attention(WIDTH, 2, causal=pick(True, False)),
        lambda: pick(nn.Linear(WIDTH, WIDTH), nn.Sigmoid(), nn.LayerNorm(WIDTH)),
        lambda: nn.LearnedPositions(8000, WIDTH),
        lambda: nn.Residual(nn.Sequential(same_length(), nn.Tanh())),
        lambda: nn.Residual(nn.Conv1d(WIDTH, WIDTH, 3, 2, 1), nn.AveragePool1d(1, 2)),
        lambda: nn.Sequential(nn.Skip(down_and_up()), nn.Linear(2 * WIDTH, WIDTH)),
        lambda: nn.Sequential(random_layer(random, 1), random_layer(random, 1)),
        lambda: Calling(random_layer(random, 1), random_layer(random, 1)),
    ]
    return pick(*makers[: -2 if depth else None])()


class Calling(nn.Module):
    def __init__(self, first, second):
        self.first, self.second = first, second

    def __call__(self, x):
        return self.second(np.tanh(self.first(x)), mask=self.first.mask_after(self.mask))

    def mask_after(self, mask):
        return self.second.mask_after(self.first.mask_after(mask))


def random_mask(random, samples, length):
    mask = np.zeros((samples, length), bool)
    for row, count in zip(mask, random.integers(length // 2, length + 1, samples), strict=True):
        start = random.choice([0, length - count, random.integers(length - count + 1)])
        row[random.permutation(length)[:count] if random.random() < 0.3 else slice(start, start + count)] = True
    return mask


def gradients_of(model):
    return {(id(one), name): np.array(g) for one in leaves(model) for name, g in one.gradients.items()}


def leaves(layer):
    return [one for child in layer.children().values() for one in leaves(child)] or [layer]


def assert_as_unpadded(model, x, mask, random):
    """Compare with each sequence alone. Return False if one of them is too short for the model."""
    nn.init_weights(model, dtype=np.float64)
    alone = []
    for one, real in zip(x, mask, strict=True):
        try:
            alone.append(model.forward(one[real][None], Call(True)))
        except ValueError:
            with pytest.raises((UsageError, ValueError)):
                model.forward(x, Call(True, mask=mask))
            return False
    garbage = random.choice([np.nan, np.inf, -1e30, 3.0], x.shape)
    y, context = model.forward(
        np.where(mask.reshape(*mask.shape, *[1] * (x.ndim - 2)), x, garbage), Call(True, mask=mask)
    )
    after = model.mask_after(mask) if y.ndim > 2 else np.ones(y.shape, bool)
    dy = random.normal(size=y.shape) * after.reshape(*after.shape, *[1] * (y.ndim - 2))
    dx, found = model.backward(context, dy.copy()), gradients_of(model)
    for number, (own, own_context) in enumerate(alone):
        np.testing.assert_allclose(y[number][after[number]], own[0], atol=1e-8)
        own_dx = model.backward(own_context, dy[number][after[number]][None], accumulate=number > 0)
        np.testing.assert_allclose(dx[number][mask[number]], own_dx[0], atol=1e-7, rtol=1e-6)
    assert not dx[~mask].any()
    for name, expected in gradients_of(model).items():
        np.testing.assert_allclose(found[name], expected, atol=1e-7, rtol=1e-6)
    return True


@pytest.mark.thorough(except_for=["first"])
@pytest.mark.parametrize("seeds", [range(30), range(30, 400)], ids=["first", "more"])
def test_random_stacks_compute_as_without_padding(seeds):
    compared = 0
    for seed in seeds:
        random = np.random.default_rng(seed)
        ends = [[], [nn.GlobalAveragePool()], [nn.LSTM(WIDTH, 3, last=True)]][seed % 3]
        model = nn.Sequential(*(random_layer(random) for _ in range(random.integers(1, 5))), *ends)
        mask = random_mask(random, 4, random.integers(8, 30))
        compared += assert_as_unpadded(model, random.normal(size=(*mask.shape, WIDTH)), mask, random)
    assert compared > 0.8 * len(seeds)


@pytest.mark.parametrize(
    ("make", "sides"),
    [
        (lambda: [nn.Conv2d(2, 2, 3, 2, 1, padding_mode="reflect"), nn.MaxPool2d(3, 1, 1), nn.GroupNorm(1, 2)], (5,)),
        (lambda: [nn.ConvTranspose2d(2, 2, 3, 2, 1, 1), nn.AveragePool2d(3, 2, 1), nn.GlobalAveragePool()], (3,)),
        (lambda: [nn.Conv3d(2, 2, 3, 2, 1), nn.ConvTranspose3d(2, 2, 2, 2), nn.MaxPool3d(2), nn.Upsample()], (4, 3)),
    ],
    ids=["images", "transposed", "volumes"],
)
def test_the_positions_of_images_and_volumes_are_on_their_first_side(make, sides):
    random = np.random.default_rng(0)
    mask = random_mask(random, 6, 9)
    assert assert_as_unpadded(nn.Sequential(*make()), random.normal(size=(*mask.shape, *sides, 2)), mask, random)


MASK = np.arange(8) < np.array([[8], [5], [6], [3]])
X = np.random.default_rng(0).normal(size=(4, 8, WIDTH)).astype(np.float32)


class Taking(nn.Layer):
    def __init__(self, index):
        self.index = index

    def forward(self, x, call):
        return x[:, self.index].copy(), None


class Telling(Taking):
    def mask_after(self, mask):
        return mask[:, self.index]


def predicted(*layers, x=X, mask=MASK):
    nn.init_weights(model := nn.Sequential(*layers, nn.Linear(WIDTH, 1)))
    return model.predict(x, mask=mask)


@pytest.mark.parametrize("index", [slice(None, None, 2), slice(None, None, -1)], ids=["halved", "reversed"])
@pytest.mark.parametrize(
    "make",
    [nn.GlobalAveragePool, lambda: nn.GRU(4, 4, last=True), lambda: nn.Sequential(nn.MaxPool1d(2), nn.GRU(4, 4, True))],
    ids=["mean", "state", "window"],
)
def test_a_custom_layer_that_moves_positions_is_refused_until_it_says_its_mask(index, make):
    with pytest.raises(UsageError, match=r"give its class mask_after\(self, mask\)"):
        predicted(Taking(index), make())
    alone = [predicted(Taking(index), make(), x=x[real][None], mask=None)[0] for x, real in zip(X, MASK, strict=True)]
    np.testing.assert_allclose(predicted(Telling(index), make()), alone, atol=1e-6)


def test_what_needs_no_mask_is_not_refused():
    halve = Taking(slice(None, None, 2))
    predicted(halve, nn.Conv1d(4, 4, 1), nn.LayerNorm(4))
    predicted(Taking(slice(None)), nn.LSTM(4, 4), nn.GlobalAveragePool(), nn.GroupNorm(2, 4), mask=MASK[:, ::-1])
    predicted(Taking(slice(None, None, -1)))
    layers = halve, nn.Conv1d(4, 4, 2), nn.Attention(4, 1), nn.LSTM(4, 4), nn.GlobalAveragePool()
    np.testing.assert_array_equal(predicted(*layers, mask=np.ones((4, 8), bool)), predicted(*layers, mask=None))


def test_a_result_that_does_not_exist_without_padding_is_refused():
    with pytest.raises(UsageError, match="has 3 real positions, expected enough for one window"):
        predicted(nn.Conv1d(4, 4, 4))
    with pytest.raises(UsageError, match="has 4 real positions in one branch and 5 in another"):
        predicted(nn.Residual(nn.Sequential(nn.MaxPool1d(2), nn.Upsample(2))))
    with pytest.raises(UsageError, match="the body shortens a padded sequence"):
        predicted(nn.Skip(nn.Sequential(nn.MaxPool1d(2), nn.Upsample(2))))


def test_a_target_without_a_prediction_is_refused():
    class Frames:
        name, count, test_count = "frames", 4, 4

        def __init__(self, mask):
            self.batch = self.test_batch = lambda indices: (X[indices], X[indices], mask[indices])

    def step(mask):
        model = nn.Sequential(nn.Conv1d(WIDTH, WIDTH, 2, 2), nn.Upsample(2))
        with Trainer(init("solo"), model, models.NUMBERS, Frames(mask), lr=0.1, global_batch=4) as trainer:
            trainer.step()

    step(np.arange(8) >= np.array([[0], [2], [4], [6]]))
    with pytest.raises(UsageError, match="has no prediction for some of its targets"):
        step(MASK)


def test_a_flat_row_has_zeros_for_the_padding():
    layers = nn.Flatten(), nn.Linear(8 * WIDTH, WIDTH)
    np.testing.assert_array_equal(predicted(*layers), predicted(*layers, x=X * MASK[..., None], mask=None))


ANYWHERE = np.array([np.arange(15) < 10, np.arange(15) >= 5, np.arange(15) % 3 > 0, abs(np.arange(15) - 7.5) < 5])


class Series:
    name, count, test_count = "series", 4, 4

    def __init__(self, mask=None):
        self.x, self.mask = np.tile(X, (1, 2, 1))[:, :10], mask
        if mask is not None:
            self.x, real = np.full((*mask.shape, WIDTH), np.nan, np.float32), self.x
            self.x[mask] = real.reshape(-1, WIDTH)

    def batch(self, indices):
        return self.x[indices], X[indices, 0], *(() if self.mask is None else (self.mask[indices],))

    test_batch = batch


@pytest.mark.thorough(except_for=["pipeline", "recompute"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (3, {"mesh": "pipeline=3", "microbatches": 2}),
        (1, {"recompute": True}),
        (5, {}),
        (2, {"mesh": "pipeline=2", "pipeline": "interleaved", "microbatches": 2}),
        (2, {"mesh": "tensor=2"}),
        (2, {"shard": "parameters"}),
        (1, {"precision": "bf16"}),
    ],
    ids=["pipeline", "recompute", "replicas", "interleaved", "tensor", "shards", "half"],
)
def test_a_training_on_padded_series_has_the_losses_of_one_without_padding(ranks, options):
    def train(world, samples, **options):
        model = nn.Sequential(
            nn.Linear(WIDTH, WIDTH),
            nn.Sequential(nn.Conv1d(WIDTH, WIDTH, 3, 2, 1), nn.Tanh()),
            nn.LearnedPositions(8, WIDTH),
            nn.Residual(nn.Attention(WIDTH, 2)),
            Calling(nn.MaxPool1d(2, 1), nn.GRU(WIDTH, WIDTH)),
            nn.GroupNorm(1, WIDTH),
            nn.GlobalAveragePool(),
        )
        with Trainer(world, model, models.NUMBERS, samples, lr=0.05, global_batch=4, epochs=3, **options) as trainer:
            return [trainer.step().loss for _ in range(3)] + [trainer.evaluate().loss]

    found = virtual.run(lambda world: train(world, Series(ANYWHERE), **options), ranks).results[0]
    expected = virtual.run(lambda world: train(world, Series()), 1).results[0]
    np.testing.assert_allclose(found, expected, rtol=0.05 if "precision" in options else 1e-4)


@pytest.mark.kernels
@pytest.mark.parametrize("make", [lambda: nn.Conv1d(WIDTH, WIDTH, 3, 2, 1), lambda: nn.LearnedPositions(15, WIDTH)])
def test_a_device_with_graphs_has_the_losses_of_the_host_without_padding(make):
    def train(world, samples, **options):
        model = nn.Sequential(nn.Linear(WIDTH, WIDTH), make(), nn.GRU(WIDTH, WIDTH), nn.GlobalAveragePool())
        with Trainer(world, model, models.NUMBERS, samples, lr=0.05, global_batch=2, epochs=4, **options) as trainer:
            return [trainer.step().loss for _ in range(8)]

    with reach_devices(SoloWorld(), device := find("emulated")) as world:
        found = train(world, Series(ANYWHERE), device=device, graphs=True)
    np.testing.assert_allclose(found, train(SoloWorld(), Series()), rtol=1e-4)
