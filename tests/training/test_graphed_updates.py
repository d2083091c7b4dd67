"""On a device, the update of `gossip` is a graph, and has the bits, the state and the errors of plain steps."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Diverged, Trainer, UsageError, nn, virtual
from mpitrain.base.array import to_host
from mpitrain.data import Batch, epoch_order
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.models import CLASSES
from mpitrain.optim import ParameterGroup
from mpitrain.parallel import update
from mpitrain.parallel.strategies.gossip import CorrectedGossip

pytestmark = pytest.mark.kernels

RANDOM = np.random.default_rng(0)
POINTS, LABELS = RANDOM.standard_normal((102, 6)).astype(np.float32), RANDOM.integers(3, size=102)
STEPS = 22  # two epochs, each with a smaller last step; the gradients are mixed twice


class Rows:
    """Any arrays, which count as samples of ours."""

    __module__ = "mpitrain.data"
    count, test_count, predictions = 102, 1, 1

    def __init__(self, inputs):
        self.batch = self.test_batch = Batch(inputs, LABELS).rows


def perceptron(*middle):
    return nn.Sequential(nn.Linear(6, 8), *(make() for make in middle), nn.Dropout(0.3), nn.Linear(8, 3))


@pytest.fixture(autouse=True)
def overflows_again_and_again(monkeypatch):
    monkeypatch.setattr(update, "LossScale", partial(update.LossScale, growth=8.0, interval=3))


@pytest.fixture
def graphed(monkeypatch):
    """The numbers of the steps whose update was noted for a graph, once for each rank."""
    numbers, measured = [], CorrectedGossip.measured
    monkeypatch.setattr(CorrectedGossip, "measured", lambda *given: numbers.append(given[0].number) or measured(*given))
    return numbers


def state_of(trainer):
    state = trainer.strategy.own_state() | {"buffers": trainer.replica.buffers, "read": trainer.values}
    return {name: np.asarray(to_host(array)).tobytes() for name, array in state.items()}


def trained(size, model=perceptron, inputs=POINTS, between=lambda trainer: None, **options):
    """Return each rank's losses and norms, its error if any, and its state."""
    options = {"lr": 0.05, "global_batch": 10, "epochs": 2, "schedule": "cosine", "strategy": "gossip"} | options

    def main(world):
        with reach_devices(world, device := find("emulated")) as reaching:
            trainer, seen = Trainer(reaching, model(), CLASSES, Rows(inputs), device=device, **options), []
            try:
                for _ in range(STEPS):
                    seen.append((trainer.step().loss, trainer.update.norm, between(trainer)))
            except (Diverged, UsageError) as error:
                if size > 1:
                    raise
                seen.append(str(error))
            return seen, state_of(trainer)

    return virtual.run(main, size).results


@pytest.mark.thorough(except_for=["2-options0", "3-options2", "2-options5"])
@pytest.mark.parametrize(
    "options",
    [
        {"lr": 1.5, "strategy": "gossip(limit=0.5)"},
        {"clip": 0.5, "average": 0.9, "precision": "bf16"},
        {"optimiser": "adamw", "clip": 0.5, "groups": [ParameterGroup("0.*", lr_scale=0.1)]},
        {"optimiser": "lion", "lr": 0.003, "weight_decay": 0.1, "microbatches": 2, "precision": "bf16"},
        {"optimiser": "adagrad", "strategy": "gossip(graph=ring,average=5)"},
        {
            "optimiser": "adam",
            "precision": "fp16",
            "average": 0.9,
            "model": partial(perceptron, partial(nn.BatchNorm, 8)),
        },
        {"lr": 1.5, "strategy": "gossip(limit=0.5)", "precision": "fp16"},
    ],
)
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_graphs_have_the_bits_of_plain_steps(graphed, size, options):
    found = trained(size, **options)
    assert set(graphed) == set(range(1, STEPS)) and found == trained(size, graphs=False, **options)
    skipped = [{step for step, (_, norm, _) in enumerate(seen) if norm is None} for seen, _ in found]
    assert all(skipped) == (options.get("precision") == "fp16")


def test_the_state_is_complete_after_each_step_and_plain_steps_may_follow():
    def look(trainer):
        trainer.passes.is_plain = trainer.done % 5 == 0
        return state_of(trainer) if trainer.done % 2 else None

    assert trained(2, between=look, optimiser="adamw") == trained(2, between=look, optimiser="adamw", graphs=False)


def test_a_programs_schedule_sees_the_gradients_without_the_offset(graphed):
    def rates(graphs):
        def main(world):
            def rate(step, steps):
                return 0.05 / (1 + float(abs(trainer.strategy.gradients).max()))

            options = {"lr": rate, "global_batch": 8, "device": "emulated", "graphs": graphs}
            trainer = Trainer(world, perceptron(), CLASSES, Rows(POINTS), "adamw", "gossip", **options)
            return [trainer.step().lr for _ in range(12)]

        return virtual.run(main, 2).results

    assert rates(None) == rates(False) and 11 in graphed


def spoilt(array, value):
    """Return a copy with this value in the first sample of step 7."""
    copy = array.copy()
    copy[epoch_order(102, 0, 0)[60]] = value
    return copy


FAILURES = [
    (perceptron, spoilt(POINTS, np.nan), "NaN first in the data"),
    (partial(nn.Embedding, 5, 3), spoilt(LABELS, 9), "index 9 is out of range"),
]


@pytest.mark.parametrize(("model", "inputs", "words"), FAILURES, ids=["nan", "index"])
def test_a_step_that_fails_changes_nothing(model, inputs, words):
    """Nor does the check of the graphs, which repeats that step when the weights are read, fail the next training."""
    found, expected = (trained(1, model, inputs, optimiser="adam", graphs=graphs) for graphs in (None, False))
    assert found == expected and words in found[0][0][6]


@pytest.mark.parametrize(("model", "inputs", "words"), FAILURES, ids=["nan", "index"])
def test_the_failure_of_one_rank_ends_all_with_the_error_of_a_plain_step(model, inputs, words):
    def error(graphs):
        with pytest.raises((Diverged, UsageError), match=words) as raised:
            trained(3, model, inputs, optimiser="adam", graphs=graphs)
        return str(raised.value)

    assert error(None) == error(False)


def test_a_subclass_may_change_the_gradients_before_it_learns():
    class Halving(CorrectedGossip):
        def learn(self, lr):
            self.gradients *= 0.5
            return super().learn(lr)

    assert trained(2, strategy=Halving, clip=0.5) == trained(2, strategy=Halving, clip=0.5, graphs=False)


class Changing(nn.Module):
    static = True

    def __init__(self):
        self.first, self.second, self.is_deep = nn.Linear(6, 3), nn.Linear(3, 3), True

    def __call__(self, x):
        y = self.first(x)
        self.add_loss("size", 0.1 * (y * y).sum(axis=1))
        return self.second(y) if self.is_deep else y


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{"lr": 1.5, "strategy": "gossip(limit=0.5)"}, {"optimiser": "adamw"}])
def test_a_module_may_add_a_term_and_leave_parameters_unused(graphed, options):
    def shorten(trainer):
        trainer.model.is_deep = trainer.done < 12

    found, expected = (trained(2, Changing, between=shorten, graphs=graphs, **options) for graphs in (True, False))
    assert found == expected and max(graphed) == 11
