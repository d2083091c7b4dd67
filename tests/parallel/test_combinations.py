"""Seeded combinations of options: see tests/support/combinations.py. `make soak` runs more."""

import combinations
import pytest
from combinations import (
    PLAIN,
    all_pairs,
    completed,
    drawn,
    fault_of,
    is_allowed,
    on_other_mesh,
    pairs_in,
    report_on,
    shrunk,
)
from suites import FULL

from mpitrain.parallel.copies import Copies
from mpitrain.training.trainer.bound_learner import BoundLearner
from mpitrain.training.weights import write_watch

pytestmark = pytest.mark.thorough


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.gate] * (seed in (0, 4, 5, 6, 7))) for seed in range(30)]
)
def test_a_combination_trains_and_stores_what_its_oracle_does(seed):
    assert not report_on(seed)


@pytest.mark.parametrize(
    "run",
    [
        {"strategy": "relaysum", "data": 3, "pipeline": 2, "ties": True},
        {"strategy": "relaysum", "data": 3, "shard": 2},
        {"strategy": "local(every=2)", "model": "buffers", "data": 2, "shard": 2, "resume": "other mesh"},
    ],
)
def test_own_models_do_not_depend_on_the_mesh(monkeypatch, run):
    monkeypatch.setattr(combinations, "on_other_mesh", lambda run: run | {"shard": 1, "pipeline": 2})
    assert not fault_of(PLAIN | run)


@pytest.mark.gate
@pytest.mark.parametrize("more", [{}, {"data": 2, "strategy": "dpsgd"}, {"freeze": "first half", "optimiser": "adamw"}])
def test_an_expert_without_tokens_on_a_rank_without_samples_learns_as_on_one_rank(more):
    assert not fault_of(PLAIN | {"model": "idle experts", "expert": 2, "batch": 23} | more)


@pytest.mark.skipif(not FULL, reason="tests the generator of `make soak` for minutes; FULL=1 runs it")
def test_as_many_seeds_as_pairs_have_each_allowed_pair_of_options():
    runs = [drawn(seed) for seed in range(len(all_pairs(first=1)))]
    covered = set().union(*map(pairs_in, runs))
    assert all(is_allowed(on_other_mesh(run)) for run in runs if run["resume"] == "other mesh")
    assert [pair for pair in all_pairs() if pair not in covered and completed(pair)] == []


def test_copies_that_drift_are_found_and_shrunk_to_their_cause(monkeypatch):
    monkeypatch.setattr(Copies, "unify", lambda self, vector: None)
    cause = {"model": "llama", "pipeline": 2, "compress": "qsgd", "ties": True}
    assert shrunk(PLAIN | cause | {"masks": True, "clip": 0.5, "batch": 7}).keys() - {"model"} == cause.keys() - {
        "model"
    }


def test_a_write_that_is_lost_is_found(monkeypatch):
    monkeypatch.setattr(write_watch.Masters, "adopt", lambda self, written: None)
    assert fault_of(PLAIN | {"writes": True, "precision": "bf16"})


def test_statistics_that_are_not_averaged_are_found(monkeypatch):
    monkeypatch.setattr(BoundLearner, "average_statistics", lambda self: None)
    assert "the model is not the run's" in fault_of(PLAIN | {"model": "buffers", "sequence": 2})
