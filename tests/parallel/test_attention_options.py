"""Windows, norms, caps and dropout of attention give on every mesh what they give on one rank."""

import pytest
from sequences import WIDTH, WORDS, Sequences

from mpitrain import nn
from mpitrain.errors import UsageError
from mpitrain.parallel import SHARDED
from mpitrain.testing import assert_equals_serial


def network(**options):
    def attention(causal, **own):
        rotary = nn.Rotary([0.9], factor=1.1)
        return nn.Residual(nn.Attention(WIDTH, 6, causal, rotary, key_heads=3, head_width=4, **own | options))

    return nn.Sequential(
        embed=nn.Embedding(WORDS, WIDTH),
        causal=attention(True, window=4, cap=1.5, dropout=0.3, norm=nn.RMSNorm, out_bias=False),
        both_ways=attention(False, window=3, dropout=0.3, norm=nn.RMSNorm, norm_all_heads=True),
        head=nn.Linear(WIDTH, WORDS),
    )


@pytest.mark.thorough(except_for=["options0"])
@pytest.mark.parametrize(
    ("mesh", "options"),
    [
        ("tensor=2", {"microbatches": 3}),
        ("sequence=3", {"recompute": True}),
        pytest.param("sequence=2,tensor=3", {"freeze": "*.k_norm.*"}, marks=pytest.mark.thorough),
        pytest.param("pipeline=2,tensor=2", {"pipeline": "zero_bubble", "microbatches": 2}, marks=pytest.mark.thorough),
        pytest.param("data=3", {"strategy": SHARDED["parameters"]}, marks=pytest.mark.thorough),
        pytest.param("tensor=3", {"global_batch": 2}, marks=pytest.mark.thorough),
    ],
)
def test_a_mesh_equals_one_rank(mesh, options):
    assert_equals_serial(network(), Sequences(19, padded=True), mesh=mesh, steps=2, **options)


def test_tensor_ranks_refuse_another_norm_over_all_heads():
    with pytest.raises(UsageError, match=r"a norm over all heads must be a plain RMSNorm, found LayerNorm\(width=24"):
        assert_equals_serial(network(norm=nn.LayerNorm), Sequences(), mesh="tensor=2", steps=1)
