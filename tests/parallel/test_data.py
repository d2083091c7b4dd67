"""Buckets: slices of one message that go out as soon as backward is past them."""

from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from suite_parallel import *  # noqa: F403

from mpitrain.engines.solo import SoloWorld
from mpitrain.models import mlp
from mpitrain.nn.layout import Layout
from mpitrain.parallel.pieces import Shard
from mpitrain.parallel.strategies.buckets import cut_buckets


@pytest.fixture
def world():
    return SoloWorld()


@given(hidden=st.lists(st.integers(1, 40), max_size=6), bucket_bytes=st.integers(1, 20_000))
def test_buckets_are_whole_units_back_to_back(hidden, bucket_bytes):
    layout = Layout.of(mlp(20, 10, tuple(hidden)))
    buckets = cut_buckets(layout.units, bucket_bytes, 4)
    spans = [bucket.span for bucket in buckets]
    assert [0, *(span.stop for span in spans)] == [*(span.start for span in spans), layout.count]
    for bucket in buckets:
        assert layout.units[bucket.last_unit].stop == bucket.span.stop
    for bucket in buckets[:-1]:
        assert (bucket.span.stop - bucket.span.start) * 4 >= bucket_bytes
        before_last = layout.units[bucket.last_unit].start
        assert before_last == 0 or (before_last - bucket.span.start) * 4 < bucket_bytes


@given(st.lists(st.integers(0, 9), min_size=2, max_size=8), st.data())
def test_a_part_knows_where_its_elements_lie(lengths, data):
    """Every other piece of a vector is own: what is own of any span lies there in one piece."""
    cuts = np.cumsum([0, *lengths])
    part = Shard(tuple(slice(a, b) for a, b in list(pairwise(cuts.tolist()))[::2]))
    whole, own = np.arange(cuts[-1]), np.empty(part.size, int)
    part.take(whole, own)
    start, stop = sorted(data.draw(st.tuples(*[st.integers(0, int(cuts[-1]))] * 2)))
    assert own[part.of(slice(start, stop))].tolist() == [i for i in own if start <= i < stop]
    back = np.full(cuts[-1], -1)
    part.put(own, back)
    assert [i for i in back if i >= 0] == own.tolist()
