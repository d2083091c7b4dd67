"""A reproducible run has the same bits on any ranks; what cannot have them is refused."""

from functools import cache, partial

import numpy as np
import pytest
from padded import TASK, samples, tagger
from sequences import WIDTH, WORDS, Sequences, tiny_gpt
from small_data import SmallData
from states_in_memory import load_state

from mpitrain import Trainer, virtual
from mpitrain.analysis.sum_tree import sum_tree
from mpitrain.collectives import recursive_doubling, recursive_halving, ring
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES
from mpitrain.nn import Conv2d, Embedding, Flatten, Linear, ReLU, Residual, Sequential, SyncBatchNorm
from mpitrain.optim import LAMB, LARS, SGD, AdamW, Muon
from mpitrain.parallel import SHARDED, DataParallel
from mpitrain.parallel.fixed_tree import homes_of, loans
from mpitrain.parallel.mesh import sides_of
from mpitrain.testing import assert_equals_serial
from mpitrain.training.loop.summary import digest
from mpitrain.training.trainer.state import state_of


def with_batch_norm():
    layers = {"conv": Conv2d(1, 3, 3), "norm": SyncBatchNorm(3), "relu": ReLU(), "flat": Flatten()}
    return Sequential(**layers, fc=Linear(84, 5), again=SyncBatchNorm(5), out=Linear(5, 3))


def tied_four_times():
    shared = Residual(Linear(WIDTH, WIDTH, activation="tanh"))
    return Sequential(Embedding(WORDS, WIDTH), shared, shared, shared, shared, Linear(WIDTH, WORDS))


CASES = {
    "gpt": (tiny_gpt, CLASSES, Sequences, {"optimiser": AdamW, "clip": 0.1}),
    "experts": (partial(tiny_gpt, experts=3), CLASSES, partial(Sequences, padded=True), {"average": 0.5}),
    "masks and a metric": (tagger, TASK, samples, {"optimiser": Muon}),
    "batch norm": (with_batch_norm, CLASSES, partial(SmallData, "images", count=29), {"optimiser": LARS}),
    "ties": (tied_four_times, CLASSES, Sequences, {"optimiser": LAMB, "clip": 0.1}),
    "frozen": (tiny_gpt, CLASSES, Sequences, {"freeze": ["embed", "positions", "block1"], "clip": 0.1}),
    "bf16": (tiny_gpt, CLASSES, Sequences, {"precision": "bf16", "clip": 0.1}),
}


def trainer_of(world, case, mesh=None, shard=None, bucket=1 << 20, **more):
    model, task, data, options = CASES[case]
    strategy = partial(SHARDED[shard], bucket_bytes=bucket)
    settings = {"strategy": strategy, "lr": 0.01, "global_batch": 23, "epochs": 2, "reproducible": True} | options
    return Trainer(world, model(), task, data(), mesh=mesh, **settings | more)


def results(trainer, steps=3):
    """The second step has 6 samples: some of its parts are empty."""
    done = [trainer.step() for _ in range(steps)]
    weights = {name: array.tobytes() for name, array in trainer.weights()}
    return [(step.loss, step.score) for step in done], dict(trainer.evaluate().metrics), digest(trainer), weights


def on(mesh, case, work=results, **options):
    ranks = int(np.prod(list(sides_of(mesh).values())))
    return virtual.run(lambda world: work(trainer_of(world, case, mesh, **options)), ranks).results


@cache
def alone(case, parts=8):
    return on("data=1", case, reproducible_parts=parts)[0]


def assert_same_bits(mesh, case="gpt", parts=8, **options):
    for found in on(mesh, case, reproducible_parts=parts, **options):
        assert found == alone(case, parts)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", range(2, 9))
def test_any_number_of_ranks(ranks):
    assert_same_bits(f"data={ranks}", bucket=100 * ranks**3)


def test_without_the_option_the_bits_differ():
    assert on("data=1", "gpt", reproducible=False)[0][2] != on("data=3", "gpt", reproducible=False)[0][2]


@pytest.mark.thorough(except_for=["1-gradients"])
@pytest.mark.parametrize(("ranks", "shard"), [(3, "optimiser"), (5, "gradients"), (3, "parameters"), (1, "gradients")])
def test_sharded(ranks, shard):
    assert_same_bits(f"data={ranks}", shard=shard, bucket=3000)


@pytest.mark.thorough(except_for=["ties-1f1b"])
@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "zero_bubble", "interleaved"])
@pytest.mark.parametrize("case", ["gpt", "ties"])
def test_pipelines_with_tied_weights(case, schedule):
    assert_same_bits("data=3,pipeline=2", case, pipeline=schedule, shard="optimiser" if schedule == "1f1b" else None)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("case", list(CASES)[1:])
def test_other_networks_and_optimisers(case):
    assert_same_bits("data=3", case, shard="parameters", bucket=500, recompute=True)
    assert_same_bits("data=3,pipeline=3", case)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("shard", SHARDED)
@pytest.mark.parametrize("parts", [1, 3, 6, 7, 13])
def test_any_number_of_parts(parts, shard):
    for ranks in range(1, parts + 1):
        assert_same_bits(f"data={ranks}", "ties", parts, shard=shard)


@pytest.mark.thorough
def test_a_rank_whose_place_in_the_collective_has_no_part_helps_others():
    assert not all(homes_of(sum_tree(recursive_halving.reduce_scatter, 6), range(6)).values())
    assert_same_bits("data=6,pipeline=2", "ties", 6, shard="optimiser", pipeline="interleaved")


@pytest.mark.thorough
def test_a_stop_and_a_resume_on_other_ranks():
    def stopped(trainer):
        trainer.step()
        return state_of(trainer)

    def continued(trainer):
        load_state(trainer, *states)
        return results(trainer, 2)

    for case in ("gpt", "batch norm"):
        states = on("data=5", case, stopped, shard="gradients")
        losses, *rest = on("data=3,pipeline=2", case, continued)[0]
        assert (losses, *rest) == (alone(case)[0][1:], *alone(case)[1:])


@pytest.mark.thorough
def test_it_computes_what_a_plain_run_does():
    def gradients(trainer):
        return trainer.step().loss, trainer.gradients()

    ((expected_loss, expected),) = on("data=1", "experts", gradients, reproducible=False, precision="fp64")
    loss, found = on("data=3,pipeline=2", "experts", gradients, precision="fp64")[0]
    assert loss == pytest.approx(expected_loss, rel=1e-12)
    for name, gradient in expected.items():
        np.testing.assert_allclose(found[name], gradient, atol=1e-13)
    assert_equals_serial(tiny_gpt(), Sequences(), mesh="data=3", steps=2, tolerance=0, reproducible=True)


def test_statistics_move_by_the_mean_of_the_parts():
    """The mean of the parts' means is that of the batch, and the first layer's input does not depend on the parts."""

    def mean(trainer):
        trainer.step()
        return dict(trainer.weights())["norm.mean"]

    (expected,) = on("data=1", "batch norm", mean, reproducible=False)
    assert np.abs(expected).min() > 1e-4
    np.testing.assert_allclose(on("data=3", "batch norm", mean)[0], expected, rtol=1e-4)


def test_the_trees_of_algorithms():
    assert sum_tree(recursive_doubling.allreduce, 5) == (((0, 1), 2), (3, 4))
    assert sum_tree(recursive_halving.reduce_scatter, 4) == ((0, 2), (1, 3))
    assert sum_tree(ring.allreduce, 2) == (0, 1)
    assert sum_tree(ring.allreduce, 3) is None  # each chunk begins at another rank


@pytest.mark.parametrize("parts", [1, 2, 3, 6, 8, 13, 16, 64])
@pytest.mark.parametrize("algorithm", [recursive_doubling.allreduce, recursive_halving.reduce_scatter], ids=str)
def test_no_rank_has_more_parts_than_it_must(parts, algorithm):
    for ranks in range(1, min(parts, 20) + 1):
        homes = homes_of(sum_tree(algorithm, ranks), range(parts))
        work = [set(homes[rank]) for rank in range(ranks)]
        for loan in loans(homes, parts):
            work[loan.home] -= set(loan.tree)
            work[loan.helper] |= set(loan.tree)
        assert sorted(part for own in work for part in own) == list(range(parts))
        assert max(map(len, work)) == -(-parts // ranks)


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", ["recursive_doubling", "halving_doubling", "binomial_tree"])
def test_algorithms_by_name(algorithm):
    assert_same_bits("data=5", strategy=partial(DataParallel, algorithm=algorithm))


@pytest.mark.parametrize(
    ("mesh", "options", "told"),
    [
        (
            "data=4",
            {"strategy": partial(DataParallel, algorithm="ring")},
            "algorithm='ring': expected auto or .*recursive_doubling.* with reproducible=True: .* tree on 4 ranks",
        ),
        ("tensor=2", {}, "mesh='tensor=2': expected only data, shard and pipeline ranks with reproducible=True"),
        ("sequence=2", {}, "mesh='sequence=2': expected only data, shard and pipeline ranks"),
        ("data=2", {"strategy": "adpsgd"}, "strategy='adpsgd': expected sync with reproducible=True"),
        ("data=5", {"reproducible_parts": 4}, "reproducible=True: .* 5 ranks for 4 parts; .* reproducible_parts=8"),
        ("data=1", {"reproducible_parts": 0}, "reproducible_parts=0: expected 1 to"),
    ],
)
def test_what_cannot_keep_the_promise_is_refused(mesh, options, told):
    with pytest.raises(UsageError, match=f"^{told}"):
        on(mesh, "gpt", **options)


def test_parts_without_the_option_are_refused():
    with pytest.raises(UsageError, match="reproducible_parts=4: expected reproducible=True with it"):
        on("data=1", "gpt", reproducible=False, reproducible_parts=4)


def test_what_is_replaced_is_said(caplog):
    on("data=2", "batch norm", Trainer.step, microbatches=3, optimiser=SGD)
    assert caplog.messages == [
        "reproducible=True: microbatches=3 is not used: each of the 8 parts is a microbatch",
        "reproducible=True: batch norm takes the statistics of each of the 8 parts alone",
    ]
