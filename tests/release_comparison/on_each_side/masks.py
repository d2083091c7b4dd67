"""Short programs with masks. Each function without a leading underscore is one."""

import numpy as np
from observing import observe_arrays
from short_training import Arrays, train

import mpitrain
from mpitrain import data, models, nn

LENGTH = 6


def _mask(padding):
    """Return which positions of 24 sequences are real, with the padding on the "right", the "left" or in "holes"."""
    draw = np.random.default_rng(0)
    right = np.arange(LENGTH) < draw.integers(2, LENGTH + 1, (24, 1))
    return {"right": right, "left": right[:, ::-1].copy(), "holes": draw.permuted(right, axis=1)}[padding]


def _sequences(padding, per_position=False):
    """Return padded sequences with 2 channels, and their sums as targets."""
    mask = _mask(padding)
    inputs = np.random.default_rng(1).standard_normal((24, LENGTH, 2), np.float32) * mask[..., None]
    return Arrays(inputs, inputs.cumsum(axis=1) if per_position else inputs.sum(axis=1), mask)


def _last_state(layer):
    return lambda: nn.Sequential(layer(2, 4, last=True), nn.Linear(4, 2))


def _attention(*pooling):
    return lambda: nn.Sequential(nn.Linear(2, 8), nn.Residual(nn.Attention(8, 2)), *pooling, nn.Linear(8, 2))


class _Backwards(nn.Module):
    """Reads its sequences from the end. Outputs at padded positions mean nothing, and become zero."""

    def __init__(self):
        self.back = nn.LSTM(2, 4)
        self.head = nn.Linear(4, 2)

    def __call__(self, x):
        y = self.head(self.back(x[:, ::-1])[:, ::-1])
        return y if self.mask is None else y * self.mask[..., None]


class _MeanOfReal(nn.Module):
    def __init__(self):
        self.head = nn.Linear(2, 2)

    def __call__(self, x):
        mask = np.ones(x.shape[:2], bool) if self.mask is None else self.mask
        weights = mask[..., None].astype(np.float32)
        return (np.tanh(self.head(x)) * weights).sum(axis=1) / weights.sum(axis=1)


def lstm_with_right_padding():
    train(_last_state(nn.LSTM), _sequences("right"), ranks=2)


def lstm_with_left_padding():
    train(_last_state(nn.LSTM), _sequences("left"))


def lstm_with_holes():
    train(_last_state(nn.LSTM), _sequences("holes"), ranks=2)


def gru_with_holes_on_a_pipeline():
    train(_last_state(nn.GRU), _sequences("holes"), ranks=2, mesh="pipeline=2", microbatches=2)


def lstm_on_reversed_left_padding():
    train(_Backwards, _sequences("left", per_position=True))


def lstm_without_a_mask():
    inputs, targets = _sequences("left").all[:2]
    train(_last_state(nn.LSTM), Arrays(inputs, targets))


def lstm_loaded_on_ranks():
    samples = _sequences("holes")
    build = _last_state(nn.LSTM)
    train(build, samples)

    def predict(world):
        return mpitrain.load("run", build(), world=world).predict(samples.all.inputs, mask=samples.all.mask)

    observe_arrays("predictions of ranks", mpitrain.virtual.run(predict, 2).results[0])


def attention_with_left_padding():
    train(_attention(nn.GlobalAveragePool()), _sequences("left"), lr=0.02)


def attention_with_holes_on_sequence_ranks():
    train(_attention(), _sequences("holes", per_position=True), lr=0.02, ranks=2, mesh="sequence=2")


def module_that_reads_the_mask():
    train(_MeanOfReal, _sequences("holes"), ranks=2, microbatches=2)


def ignored_labels_and_a_target_mask():
    inputs, _, mask = _sequences("left").all[:3]
    labels = np.where(_mask("holes"), inputs.argmax(axis=2), data.IGNORED)
    train(lambda: nn.Linear(2, 2), Arrays(inputs, labels, mask, inputs[..., 0] < 1), models.CLASSES, ranks=3)


def dataset_that_is_padded_to_a_length():
    inputs, targets, mask = _sequences("right").all[:3]
    items = [(sequence[real], target) for sequence, target, real in zip(inputs, targets, mask, strict=True)]
    train(_last_state(nn.GRU), data.from_dataset(items[:16], items[16:], length=LENGTH))
