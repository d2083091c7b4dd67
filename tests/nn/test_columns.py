"""A long list that is stored by columns comes back as it was."""

import random
from collections import deque, namedtuple
from dataclasses import dataclass
from datetime import date

import numpy as np
import pytest

from mpitrain.nn.state_encoding import Decoder, Encoder, public_tree
from mpitrain.training.store.rank_states import pack, unpack

Pair = namedtuple("Pair", "step loss")


@dataclass
class Row:
    step: int
    kind: object


def drawn(draw, form, depth=0):
    """Return a value with numbers from `draw`. All from a generator `form` with one seed have the same form."""
    leaves = [
        lambda: draw.randrange(100),
        lambda: draw.choice([draw.random(), None, True, "text"]),
        lambda: np.float32(draw.random()),
        lambda: np.full((2, draw.choice([1, 3])), draw.randrange(9), np.int16),
        lambda: date.fromordinal(draw.randrange(1, 9999)),
        lambda: draw.choice([{}, [], {1: 2}, Row(1, "array"), np.empty(0), np.float16(0.5), np.array(2.0)]),
    ]
    if depth == 3 or form.random() < 0.3:
        return form.choice(leaves)()
    one, other = drawn(draw, form, depth + 1), drawn(draw, form, depth + 1)
    return form.choice([{"a": one, "kind": other}, [one, other], (one,), Pair(one, other), Row(one, other)])


def through_a_file(encoded):
    return unpack(pack({"": encoded}))[0][""]


@pytest.mark.thorough(except_for=["24"])
@pytest.mark.parametrize("seed", range(25))
def test_any_rows_come_back(seed):
    draw = random.Random(seed)
    rows = [drawn(draw, random.Random(seed * 10 + draw.randrange(1 + seed % 3))) for _ in range(260)]
    value = [rows, deque(rows, 300), dict(enumerate(rows))][seed % 5 % 3]
    encoded = Encoder(by_columns=True).encode("history", value)
    assert "column" in encoded.tree
    assert repr(Decoder().restored(through_a_file(encoded))) == repr(value)


def test_rows_that_others_hold_are_filled_in_their_place():
    rows = [{"weight": np.ones(2), "seen": 0} for _ in range(300)]
    row, weight = rows[7], rows[7]["weight"]
    weight *= 3
    stored = through_a_file(Encoder(lasting={id(weight)}, by_columns=True).encode("rows", rows))
    weight[...], row["seen"] = 1, 5
    assert Decoder().restored(stored, rows) is rows and rows[7] is row
    assert (weight.tolist(), row["seen"]) == ([3, 3], 0)


def test_a_column_of_secrets_is_left_out():
    rows = [{"step": step, "password": "hunter2", "url": f"https://me:open-sesame@host/{step}"} for step in range(300)]
    tree = repr(public_tree(Encoder(by_columns=True).encode("rows", rows).tree, "rows"))
    assert "hunter2" not in tree and "sesame" not in tree and "299" in tree
