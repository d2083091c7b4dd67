"""Where replicas exchange only changes, what a program writes or loads is neither amplified nor compressed."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, fit, virtual
from mpitrain.callbacks import Callback
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential, load_weights
from mpitrain.optim import SGD

INPUTS, LABELS = np.eye(12, dtype=np.float32), np.arange(12) % 2
SAMPLES = Features("eye", 2, INPUTS, LABELS, INPUTS, LABELS)
NEW = np.linspace(-2, 2, 24, dtype=np.float32)

WAYS = {
    "diloco": {"strategy": "diloco(every=2)"},
    "noloco": {"strategy": "diloco(every=2)", "topology": "ring"},
    "sparse": {"strategy": "diloco(every=2)", "compress": "topk"},
    "sparse on a graph": {
        "strategy": "diloco(every=2, gamma=0.2)",
        "compress": "topk(share=0.5)",
        "topology": "ring",
    },
    "diloco and sign": {"strategy": "diloco(every=2)", "compress": "sign"},
    "local": {"strategy": "local(every=2)", "compress": "topk(share=0.1)"},
    "sign": {"compress": "sign"},
    "bf16": {"strategy": "diloco(every=2)", "precision": "bf16"},
    "shards": {"strategy": "diloco(every=2)", "mesh": "data=2,shard=2", "shard": "optimiser"},
}
every_way = pytest.mark.parametrize("way", WAYS)


def on_ranks(way, program, lr=0.0, **more):
    """Return what a `program` of a trainer returns on each of 4 ranks."""

    def run(world):
        model = Sequential(fc=Linear(12, 2))
        trainer = Trainer(world, model, CLASSES, SAMPLES, "sgd", lr=lr, global_batch=4, **WAYS[way], **more)
        found = program(trainer)
        trainer.close()
        return found

    return np.array(virtual.run(run, 4).results)


def weight_of(trainer):
    return trainer.model.layers["fc"].values["weight"].reshape(-1)


def after(trainer, steps):
    for _ in range(steps):
        trainer.step()
    return weight_of(trainer).copy()


def write(trainer, numbers):
    weight_of(trainer)[...] = numbers


def load(trainer, numbers):
    weights = dict(trainer.weights())
    load_weights(trainer.model, weights | {"fc.weight": numbers.reshape(weights["fc.weight"].shape)})


@pytest.mark.thorough(except_for=["diloco-write", "sign-write", "noloco-load", "sparse on a graph-load"])
@pytest.mark.parametrize("change", [write, load])
@every_way
def test_weights_stay_as_they_were_written_at_rate_0(way, change):
    def program(trainer):
        trainer.step()
        change(trainer, NEW)
        return after(trainer, 6)

    np.testing.assert_allclose(on_ranks(way, program), [NEW] * 4, atol=1e-5)


@pytest.mark.thorough(except_for=["local-load"])
@pytest.mark.parametrize("change", [write, load])
@pytest.mark.parametrize("way", [way for way in WAYS if way != "shards"])
def test_replicas_that_got_different_weights_meet_at_their_mean(way, change):
    def program(trainer):
        trainer.step()
        change(trainer, NEW + trainer.world.rank)
        return after(trainer, 150 if "topology" in WAYS[way] else 4)

    np.testing.assert_allclose(on_ranks(way, program), [NEW + 1.5] * 4, atol=1e-2)


class WriteOnce(Callback):
    def after_step(self, run, _):
        if run.trainer.done == 3:
            write(run.trainer, 0.5 * weight_of(run.trainer) + NEW)


@pytest.mark.thorough
@every_way
def test_a_checkpoint_right_after_a_write_resumes_with_it(tmp_path, way):
    def program(trainer):
        fit(trainer, tmp_path, callbacks=[WriteOnce()], progress="none")
        return weight_of(trainer).copy()

    first = on_ranks(way, lambda trainer: after(trainer, 0))
    on_ranks(way, program, steps=3)
    np.testing.assert_allclose(on_ranks(way, program, steps=9), 0.5 * first + NEW, atol=1e-5)


@pytest.mark.thorough(except_for=["local"])
@pytest.mark.parametrize("way", ["sparse", "local", "sign"])
def test_a_mask_before_each_step_costs_no_bytes_of_a_compressed_exchange(way):
    def program(masked, trainer):
        for _ in range(12):
            weight_of(trainer)[masked] = 0
            trainer.step()
        return trainer.strategy.nbytes, trainer.evaluate().loss

    plain, pruned = (on_ranks(way, partial(program, masked), lr=0.5)[0] for masked in ([], [0, 1, 2]))
    assert pruned[0] == plain[0]
    assert pruned[1] < 0.6


@pytest.mark.thorough
def test_a_decay_that_is_written_after_each_step_ends_where_it_does_under_sync():
    """At rest, `lr * gradient` balances the decay, whatever the outer optimiser does to both."""

    def program(trainer):
        for _ in range(60):
            trainer.step()
            write(trainer, 0.8 * weight_of(trainer))
        return weight_of(trainer).copy()

    def run(strategy, world):
        model = Sequential(fc=Linear(12, 2))
        optimiser = partial(SGD, momentum=0.0)
        return program(Trainer(world, model, CLASSES, SAMPLES, optimiser, strategy, lr=1.0, global_batch=12))

    found, expected = (virtual.run(partial(run, one), 1).results for one in ("diloco(every=2, momentum=0.5)", "sync"))
    np.testing.assert_allclose(found, expected, atol=2e-3)
