"""Patterns choose parameters by their names."""

import pytest

from mpitrain import nn
from mpitrain.errors import UsageError
from mpitrain.nn.selection import select

MODEL = nn.Sequential(
    {"head.weight": "embed.weight"},
    embed=nn.Embedding(5, 4),
    block1=nn.Sequential(fc=nn.Linear(4, 4)),
    block10=nn.Linear(4, 4),
    head=nn.Linear(4, 5, transposed=True),
)


@pytest.mark.parametrize(
    ("patterns", "chosen"),
    [
        ([], ""),
        ("block1", "block1.fc.weight block1.fc.bias"),
        ("block1.fc.bias", "block1.fc.bias"),
        ("*.bias", "block1.fc.bias block10.bias head.bias"),
        ("block1?", "block10.weight block10.bias"),
        ("block[12].*.weight", "block1.fc.weight"),
        (["embed", "block10.bias"], "embed.weight block10.bias"),
        ("!block*", "embed.weight head.bias"),
        (["block*", "!*.bias"], "block1.fc.weight block10.weight"),
        (["!block*", "!head.bias", "block10.bias"], "embed.weight block10.bias"),
        ("head", "embed.weight head.bias"),
        (["*.weight", "!head"], "block1.fc.weight block10.weight"),
    ],
    ids=str,
)
def test_patterns_choose(patterns, chosen):
    assert select(MODEL, patterns, "freeze") == set(chosen.split())


@pytest.mark.parametrize(
    ("model", "pattern", "remedy"),
    [
        (MODEL, "embd", "did you mean embed?"),
        (MODEL, "!haed.*", "did you mean head?"),
        (MODEL, "fc", "the model has embed, block1, block10, head"),
        (nn.ReLU(), "*", "the model has none"),
    ],
)
def test_a_pattern_that_matches_nothing_is_refused(model, pattern, remedy):
    with pytest.raises(UsageError) as caught:
        select(model, pattern, "freeze")
    assert str(caught.value) == f"freeze {pattern}: matches no parameter, expected a name or a pattern; {remedy}"
