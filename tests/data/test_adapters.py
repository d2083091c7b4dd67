"""Any data set with items becomes samples."""

import numpy as np
import pytest

from mpitrain import UsageError
from mpitrain.data import Batch, Stream, from_dataset


class Squares:
    def __len__(self):
        return 23

    def __getitem__(self, number):
        assert type(number) is int  # as PyTorch's data sets expect
        return [number, number**2], number % 2


def test_every_item_is_in_one_part():
    samples = from_dataset(Squares(), held_out=0.2)
    train, held_out = samples.batch(slice(None)), samples.test_batch(np.arange(samples.test_count))
    assert (samples.count, samples.test_count) == (18, 5)
    assert sorted(np.concatenate([train.inputs, held_out.inputs]).tolist()) == [[n, n * n] for n in range(23)]
    assert (train.targets == train.inputs[:, 0] % 2).all()


def test_no_samples_have_the_shapes_of_some():
    samples = from_dataset([((np.ones(3), np.arange(2)), [0.5])] * 9, length=None)
    (dense, ids), targets, *_ = samples.batch(np.arange(0))
    assert (dense.shape, ids.shape, ids.dtype, targets.shape) == ((0, 3), (0, 2), np.int64, (0, 1))


@pytest.mark.parametrize(
    ("targets", "padded"),
    [
        ((1, 0), [1, 0]),
        (([0.5, 2], [1.5, 3]), [[0.5, 2], [1.5, 3]]),
        (([4, 5], [6]), [[4, 5, 0], [6, 0, 0]]),
        (([[4.0], [5.0]], [[6.0]]), [[[4], [5], [0]], [[6], [0], [0]]]),
    ],
)
def test_padding(targets, padded):
    items = list(zip(([7, 8], [9]), targets, strict=True))
    batch = from_dataset(items, items, length=3).batch(slice(None))
    assert batch.inputs.tolist() == [[7, 8, 0], [9, 0, 0]] and batch.targets.tolist() == padded
    assert batch.mask.tolist() == [[True, True, False], [True, False, False]]


def test_items_of_another_kind():
    def collate(items):
        return Batch(*(np.array([item[key] for item in items]) for key in ("ids", "label", "attention_mask")))

    items = [{"ids": [3, 0], "attention_mask": [1, 0], "label": 1}]
    assert from_dataset(items, items, collate=collate).batch(slice(None)).mask.tolist() == [[True, False]]


@pytest.mark.parametrize(
    ("items", "options", "line"),
    [
        ([([1], 0), ([1, 2], 0)], {}, r"item 1 has the shapes \(\(2,\), \(\)\), expected .*give from_dataset a length"),
        ([([1, 2], 0)], {"length": 1}, r"item 0 .* expected sequences of one length, at most 1; cut it"),
        ([([1, 2], [0])], {"length": 3}, r"item 0 has the shapes \[\(2,\), \(1,\)\], expected sequences of one length"),
        ([{"x": 1}], {}, r"item 0 is dict, expected \(input, target\) .* a collate function"),
        ([([1], "cat")], {}, "item 0 has <U3, expected numbers"),
        ([([1], 0, [2])], {}, "a mask has numbers other than 0 and 1"),
        ([], {}, "no items to train on"),
        ([([1], 0)] * 3, {"held_out": 0.1}, "held_out 0.1 of 3 items: expected a share between 0 and 1 that leaves"),
        ([0, 1], {"collate": lambda items: (np.ones(3), np.ones(2))}, r"a batch has arrays of shape \(3,\), \(2,\)"),
    ],
)
def test_mistakes_are_one_line(items, options, line):
    with pytest.raises(UsageError, match=f"^dataset: {line}"):
        from_dataset(items, **{"held_out": items} | options).batch(slice(None))


def test_a_stream_must_show_its_shape():
    with pytest.raises(UsageError, match=r"^stream: expected a held_out batch, or an example of inputs"):
        Stream(print, 5)
