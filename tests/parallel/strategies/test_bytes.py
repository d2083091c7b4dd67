"""The bytes that are counted around a strategy are those that cross the interconnect of virtual ranks."""

from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import models, virtual
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.data import Features, load
from mpitrain.engines.call import Call
from mpitrain.parallel import OwnModels
from mpitrain.parallel.strategies.catalogue import COMPRESSED, COMPRESSORS, STRATEGIES
from mpitrain.parallel.traffic import Traffic, _bytes_of, count_bytes
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config

X = np.random.default_rng(0).normal(size=(80, 3)).astype(np.float32)
Y = (X[:, 0] > 0).astype(np.int64)
SIGNS = Features("signs", 2, X[16:], Y[16:], X[:16], Y[:16])


def on_the_wire(program, ranks):
    """Return the results of a program, and the bytes that each rank has sent between the two times that it returns."""
    outcome = virtual.run(program, ranks, trace=True)
    spans = [span for span, _ in outcome.results]
    sends = [one for one in outcome.activities if one.kind == "send" and one.peer != one.rank]
    sends = [one for one in sends if spans[one.rank][0] <= one.begun <= spans[one.rank][1]]
    return [found for _, found in outcome.results], np.bincount(
        [one.rank for one in sends], [one.nbytes for one in sends], ranks
    )


def apart_in_time(world, work):
    """Do some `work` with pauses around it, and return when it began and ended."""
    world.barrier()
    world.sleep(3600.0)
    began = world.now() - 1800
    work()
    world.sleep(3600.0)
    return began, world.now() - 1800


def check(program, ranks, steps, rel):
    (counted, *_), sent = on_the_wire(program, ranks)
    expected = {"bytes_a_step": sent.mean() / steps, "most_bytes_a_step": sent.max() / steps}
    assert counted == pytest.approx(expected, rel=rel)
    return counted


def calls(world, collective, algorithm):
    counts = [3 + 2 * rank for rank in range(world.size)]
    data, named = np.ones(sum(counts), np.float32), {"algorithm": algorithm}
    if collective in ("allgather", "reduce_scatter", "gather", "scatter") and not algorithm.equal_blocks:
        named["counts"] = counts
    elif algorithm.kind.by_blocks:
        data, counts = np.ones(4 * world.size, np.float32), [4] * world.size
    if collective == "scatter":
        named["received"] = np.empty(counts[world.rank], np.float32)
    if algorithm.rooted:
        named["root"] = 1
    data = data[: counts[world.rank]] if collective == "gather" else data
    for _ in range(2):
        getattr(world, collective)(data, **named)
    getattr(world, f"start_{collective}")(data, **named).wait()
    world.plan(collective, data, **named).run()


EVERY = [one for family in CATALOGUE.values() for one in family.values() if one.collective != "barrier"]


@pytest.mark.thorough
@pytest.mark.parametrize("algorithm", EVERY, ids=str)
def test_each_rank_counts_the_messages_of_each_algorithm(algorithm):
    def program(world):
        traffic = Traffic()
        with traffic:
            span = apart_in_time(world, partial(calls, traffic.around(world), algorithm.collective, algorithm))
        return span, traffic.sent[world.rank]

    counted, sent = on_the_wire(program, 6)
    assert counted == sent.tolist()


def test_a_librarys_collective_counts_as_the_least_that_it_must_send():
    """Chan et al. 2007, table 1; in the mean over the ranks."""
    data, block = np.ones(8), np.ones(2)
    for collective, expected in {"allreduce": 96, "allgather": 48, "reduce_scatter": 48, "alltoall": 48}.items():
        assert _bytes_of(Call(collective, 1, 4, data), None) == expected
    assert [_bytes_of(Call("gather", rank, 4, block), None) for rank in (0, 1)] == [0, 16]
    assert [_bytes_of(Call("scatter", rank, 4, data, received=block), None) for rank in (0, 1)] == [48, 0]


class Chatty(OwnModels):
    """Uses each way to send, in a world of its own in which the ranks have other numbers. It has 0.7.0's `nbytes`."""

    elementwise = True
    nbytes = property(lambda self: 1 + super().nbytes)

    def __init__(self, *given, **options):
        super().__init__(*given, **options)
        self.turned = self.world.split(0, -self.world.rank)
        self.window = self.turned.window(900)
        self.plans = [self.turned.plan("bcast", np.zeros(700), algorithm="tree")]

    def learn(self, lr):
        part = self.turned
        self.plans[0].run()
        part.start_allreduce(np.zeros(500), algorithm="ring").wait()
        sending = part.start_send(bytearray(300), (part.rank + 1) % part.size)
        part.recv(bytearray(300), (part.rank - 1) % part.size)
        sending.wait()
        if part.rank != 1:
            self.window.get(np.empty(900, np.float32), 1)
            self.window.put(np.ones(100, np.float32), 1)
            self.window.accumulate(np.ones(50, np.float32), 1)
            self.window.fetch_add(1.0, 1)
        self.window.flush()
        return super().learn(lr)


@pytest.mark.parametrize(("ranks", "mesh"), [(3, None), pytest.param(6, "data=3,shard=2", marks=pytest.mark.thorough)])
def test_a_custom_strategy_is_counted_without_its_help_and_only_in_steps(ranks, mesh):
    def program(world):
        model, options = models.mlp(3, 2, hidden=(4,)), {"lr": 0.1, "global_batch": 12, "mesh": mesh}
        with mpitrain.Trainer(world, model, models.CLASSES, SIGNS, strategy=Chatty, **options) as trainer:
            trainer.step()
            trainer.main_learner.traffic.sent.clear()  # the first step also checks the model
            trainer.main_learner.traffic.steps = 0
            span = apart_in_time(world, lambda: [trainer.step() for _ in range(2)])
            trainer.evaluate()
            assert trainer.strategy.nbytes > 1000
            return span, count_bytes(world, [trainer.main_learner.traffic])

    check(program, ranks, 2, rel=0.02)


CASES = [{"strategy": name} for name in STRATEGIES]
CASES += [{"strategy": name, "compress": how} for name in COMPRESSED for how in COMPRESSORS]
CASES += [
    {"strategy": "sgp(graph=ring, average=5)"},
    {"strategy": "server(servers=2)"},
    {"algorithm": "tree"},
    {"algorithm": "linear", "strategy": "local"},
    {"algorithm": "tree", "mesh": "data=3,shard=2"},
    {"shard": "optimiser"},
    {"shard": "gradients", "microbatches": 3},
    {"shard": "parameters", "microbatches": 3, "bucket_bytes": 1},
    {"mesh": "data=3,shard=2", "microbatches": 2, "bucket_bytes": 1},
]


@pytest.mark.thorough
@pytest.mark.parametrize("options", CASES, ids=str)
def test_bytes_of_a_step(options):
    def program(world):
        trainer = build(world, Config(hidden=(64,), virtual=6, **options).completed(), load("fashion"))
        span = apart_in_time(world, lambda: [trainer.step() for _ in range(20)])
        return span, count_bytes(world, [trainer.main_learner.traffic])

    check(program, 6, 20, rel=0.02)
