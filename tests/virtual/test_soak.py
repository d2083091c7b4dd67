"""Random programs on virtual ranks; `make soak` runs many more, and on real ones."""

import pytest
from soak_virtual import play

pytestmark = pytest.mark.thorough

SEEDS = range(60)


@pytest.mark.parametrize("progress", ["thread", "layers", "none"])
def test_random_programs_give_what_numpy_says(monkeypatch, progress):
    monkeypatch.setenv("MPITRAIN_PROGRESS", progress)
    for seed in SEEDS:
        play(seed, (3, 5)[seed % 2])


def test_a_rank_that_disagrees_is_noticed():
    for seed in SEEDS:
        play(seed, (3, 5)[seed % 2], disagree=True)
