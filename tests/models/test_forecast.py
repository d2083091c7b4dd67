"""Training through a network's own predictions, and the errors of each variable at each lead time."""

import json
import math
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from forecasts import RAIN, Drifting, H, U

import mpitrain
from mpitrain import Trainer, nn, virtual
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, NUMBERS, Metric, Task, unet
from mpitrain.models.forecast import FromPersistence, next_inputs
from mpitrain.optim import LBFGS
from mpitrain.parallel import SHARDED
from mpitrain.testing import assert_equals_serial
from mpitrain.training.loop.results import beside_guessing, by_lead_time, check_details

thorough = pytest.mark.thorough


def convolution(inputs=3, outputs=3):
    return nn.Conv2d(inputs, outputs, 3, padding=1)


class Own(nn.Module):
    def __init__(self):
        self.first, self.last, self.gain = convolution(3, 4), convolution(4, 3), nn.Weight(np.ones(3))

    def __call__(self, x):
        return x + self.gain * self.last(np.tanh(self.first(x)))


def block():
    return nn.Sequential(convolution(), nn.SyncBatchNorm(3), nn.Tanh(), nn.Dropout(0.2))


NETWORKS = {
    "layer": convolution,
    "residual": lambda: nn.Residual(block()),
    "blocks": lambda: nn.Sequential(a=block(), b=block(), head=convolution()),
    "module": Own,
    "unet": lambda: FromPersistence(unet((6, 5, 3), 3, (2, 3)), Drifting().forecast),
}


def trainer_of(world, model, samples=None, task=NUMBERS, **options):
    return Trainer(world, model, task, samples or Drifting(), **{"lr": 0.05, "global_batch": 7, "epochs": 9} | options)


def by_hand(step, inputs, rollout, history):
    """Unroll the function `step` on the channels (h, u) x history + depth, for the targets (u, rain, h)."""
    states, depth, outputs = np.split(inputs[..., :-1], history, axis=-1), inputs[..., -1:], []
    for _ in range(rollout):
        outputs.append(step(np.concatenate([*states[-history:], depth], axis=-1)))
        states.append(outputs[-1][..., [2, 0]])
    return np.stack(outputs, axis=-2)


def test_an_output_becomes_the_newest_step():
    forecast = Drifting(history=3).forecast
    found = next_inputs(forecast, np.array([[1, 2, 3, 4, 5, 6, 7]]), np.array([[20, 30, 10]]))
    assert found.tolist() == [[3, 4, 5, 6, 10, 20, 7]]


@pytest.mark.thorough(except_for=["data=1"])
@pytest.mark.parametrize("mesh", ["data=1", "data=2,space=3"])
def test_a_rollout_takes_its_forcings_and_keeps_land_missing(mesh):
    import xarray as xr

    generator = np.random.default_rng(0)
    u, sun = generator.normal(size=(2, 14, 6, 5))
    u[:, 2, 1:3] = np.nan
    fields = xr.Dataset({"u": (("time", "y", "x"), u), "sun": (("time", "y", "x"), 9 + sun)})
    samples = mpitrain.data.from_xarray(fields, inputs="sun,u", target="u", lead=1, rollout=3)
    raw, (mean, deviation) = samples.train_inputs[:], samples.statistics

    def main(world):
        with trainer_of(world, convolution(2, 1), samples, mesh=mesh, global_batch=4) as trainer:
            trainer.step()
            return trainer.predict(raw), dict(trainer.weights())

    found, weights = virtual.run(main, 1 if mesh == "data=1" else 6).results[0]
    step, state = convolution(2, 1), u[: len(raw)]
    nn.init_weights(step)
    for name, array in weights.items():
        step.values[name][...] = array
    for ahead in range(3):
        inputs = np.nan_to_num((np.stack([9 + sun[ahead:][: len(raw)], state], axis=-1) - mean) / deviation)
        predicted = step.predict(inputs.astype(np.float32))[..., 0] * deviation[1] + mean[1]
        np.testing.assert_allclose(found[..., ahead, 0], predicted, atol=1e-5)
        state = np.where(np.isnan(state), np.nan, predicted)


def test_only_a_missing_input_is_zero_in_a_rollout():
    forecast = replace(Drifting().forecast, keeps_missing=True)
    marked = forecast.marked(np.array([np.nan, 5, 6]), np.float32([0, 0, 1]))
    assert (marked.astype(np.float16) == 0).tolist() == [True, False, False] and abs(marked - [0, 0, 1]).max() < 1e-7


@pytest.mark.parametrize(("targets", "expected"), [((H, U), [3.1, 4.1]), ((U, RAIN, H), [4.1, 1, 3.1])])
def test_changes_are_added_to_the_newest_inputs(targets, expected):
    ones = nn.Linear(5, len(targets))
    model = FromPersistence(ones, Drifting(history=2, targets=targets).forecast)
    nn.init_weights(model)
    ones.values["weight"][...], ones.values["bias"][...] = 0, 1
    assert model.predict(np.array([[1.0, 2, 3, 4, 5]]))[0].tolist() == pytest.approx(expected)


@pytest.mark.parametrize("history", [1, 2])
@pytest.mark.parametrize("loss", ["squared", "absolute", "huber"])
def test_the_gradient_is_that_of_finite_differences(history, loss):
    samples, model = Drifting((5,), history), nn.Linear(2 * history + 1, 3, activation="tanh")
    with trainer_of(SoloWorld(), model, samples, NUMBERS.with_loss(loss), lr=0.0, precision="fp64") as trainer:
        found, gradients, weights = trainer.step().loss, trainer.gradients(), dict(trainer.weights())
    assert list(gradients) == ["weight", "bias"]

    def mean_loss(weight, bias):
        error = abs(by_hand(lambda x: np.tanh(x @ weight + bias), samples.all.inputs, 3, history) - samples.all.targets)
        each = {"squared": error**2, "absolute": error, "huber": np.where(error < 1, error**2 / 2, error - 0.5)}
        return each[loss].sum(axis=-1).mean()

    assert found == pytest.approx(mean_loss(**weights))
    for name, array in weights.items():
        for at in np.ndindex(array.shape):
            shift = np.zeros(array.shape)
            shift[at] = 1e-7
            above, below = (mean_loss(**weights | {name: array + sign * shift}) for sign in (1, -1))
            assert gradients[name][at] == pytest.approx((above - below) / 2e-7, abs=1e-6)


WAYS = {
    "plain": {},
    "recompute": {"recompute": True},
    "optimiser": {"strategy": SHARDED["optimiser"]},
    "gradients": {"strategy": SHARDED["gradients"], "microbatches": 2},
    "parameters": {"strategy": SHARDED["parameters"], "recompute": True, "microbatches": 2},
}


@pytest.mark.thorough(except_for=["layer-parameters-3"], one_in=2)
@pytest.mark.parametrize(("way", "ranks"), list(zip(WAYS, (8, 2, 5, 2, 3), strict=True)))
@pytest.mark.parametrize("network", NETWORKS)
def test_any_ranks_train_as_one_rank_does(network, way, ranks):
    def main(world, **options):
        with trainer_of(world, NETWORKS[network](), precision="fp64", **options) as trainer:
            losses = [trainer.step().loss for _ in range(2)]
            return np.array([*losses, *trainer.evaluate().metrics.values()]), dict(trainer.weights())

    options = dict(WAYS[way])
    if "strategy" in options:
        options["strategy"] = partial(options["strategy"], bucket_bytes=64)
    results, weights = main(SoloWorld(), microbatches=options.get("microbatches", 1))
    found = virtual.run(lambda world: main(world, **options), ranks).results[-1]
    np.testing.assert_allclose(found[0], results, rtol=1e-5)
    assert weights.keys() == {one.name for one in (*NETWORKS[network]().parameters(), *NETWORKS[network]().buffers())}
    for name, array in weights.items():
        np.testing.assert_allclose(found[1][name], array, atol=1e-6)


@thorough
@pytest.mark.parametrize("network", NETWORKS)
def test_frozen_parameters_stay(network):
    model = NETWORKS[network]()
    first = model.parameters()[0].name
    assert_equals_serial(model, Drifting(), NUMBERS, mesh="data=3", freeze=first, steps=2, tolerance=1e-6)


@thorough
def test_a_reproducible_run_has_the_same_bits():
    def main(world):
        with trainer_of(world, Own(), reproducible=True) as trainer:
            trainer.step()
            return trainer.values.tobytes(), trainer.evaluate().details(trainer)

    assert virtual.run(main, 3).results[0] == main(SoloWorld())


@thorough
@pytest.mark.parametrize("options", [{}, {"graphs": True}, {"precision": "bf16"}])
def test_a_device_computes_the_same(options):
    def main(device, **options):
        with reach_devices(SoloWorld(), device) if device else nullcontext(SoloWorld()) as world:
            model = nn.Sequential(convolution(), nn.Tanh(), convolution())
            with trainer_of(world, model, device=device, **options) as trainer:
                losses = [trainer.step().loss for _ in range(4)]
                return [*losses, trainer.evaluate().details(trainer)["forecast"]["normalised_rmse"]]

    assert main(find("emulated"), **options) == pytest.approx(main(None), rel=0.03 if "precision" in options else 1e-4)


def test_each_step_has_a_dropout_of_its_own():
    seen = []

    class Looking(nn.Module):
        def __init__(self):
            self.gain, self.dropout = nn.Weight(np.ones(3)), nn.Dropout(0.5)

        def __call__(self, x):
            kept = self.dropout(np.ones_like(x))
            seen.extend([np.asarray(nn.stop_gradient(kept)).tobytes()] if self.training else [])
            return self.gain * x * kept

    with trainer_of(SoloWorld(), Looking()) as trainer:
        trainer.step()
    assert len(seen) == len(set(seen)) == 3


@thorough
def test_a_run_stores_the_network_of_one_step(tmp_path):
    def fitted(folder, steps):
        return mpitrain.fit(trainer_of(SoloWorld(), Own(), steps=steps), tmp_path / folder, progress="none")

    whole, samples = fitted("whole", 4), Drifting()
    fitted("resumed", 2)
    assert fitted("resumed", 4)["parameters_sha256"] == whole["parameters_sha256"]
    model = mpitrain.load(tmp_path / "whole", Own())
    steps = by_hand(lambda x: (model.predict(x) - samples.mean) / samples.deviation, samples.all.inputs, 3, 1)
    errors = steps - samples.all.targets
    assert whole["test_rmse"] == pytest.approx(np.sqrt(np.mean((errors * samples.deviation) ** 2)), rel=1e-4)
    assert whole["test_normalised_rmse"] == pytest.approx(np.sqrt(np.mean(errors**2)), rel=1e-4)
    assert whole["judged_by"]["key"] == "normalised_rmse" and whole["judged_by"]["higher_is_better"] is False


def test_a_network_that_does_not_fit_is_refused():
    with pytest.raises(UsageError) as refusal:
        trainer_of(SoloWorld(), convolution(3, 2))
    assert str(refusal.value).endswith(
        "rollout: the model has an output of shape (6, 5, 2) for a sample, expected one of shape (6, 5, 3): the "
        "targets of one step"
    )


@pytest.mark.thorough(except_for=["volume-1", "gaps-3"])
@pytest.mark.parametrize("ranks", [1, 3, 8])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"space": (11,), "history": 2}, id="line"),
        pytest.param({"rollout": 1}, id="one step"),
        pytest.param({"space": (3, 4, 5), "rollout": 2}, id="volume"),
        pytest.param({"missing": 0.3}, id="gaps"),
    ],
)
def test_each_variable_has_its_errors_beside_persistence(options, ranks):
    samples = Drifting(**options)
    inputs, targets, _, counted = samples.all

    def main(world):
        with trainer_of(world, nn.Linear(inputs.shape[-1], 3), samples) as trainer:
            held_out = trainer.evaluate()
            return held_out.details(trainer), held_out.score, trainer.predict(inputs)

    details, score, predicted = virtual.run(main, ranks).results[-1]
    truth = np.where(True if counted is None else counted, targets * samples.deviation + samples.mean, np.nan)
    shape = (len(inputs), *samples.schema.shape[:-1], samples.forecast.rollout, 3)
    truth, predicted, forecast = truth.reshape(shape), predicted.reshape(shape), details["forecast"]

    def rmse(guess, target):
        return np.sqrt(np.nanmean(((guess - truth[..., target]) ** 2).reshape(-1, shape[-2]), axis=0)).tolist()

    assert score == pytest.approx(np.sqrt(np.nanmean((predicted - truth) ** 2)), rel=1e-5)
    assert forecast["lead_times"] == ["6 hours", "12 hours", "18 hours"][: shape[-2]]
    assert [(one["name"], one["unit"]) for one in forecast["variables"]] == [U, RAIN, H]
    newest = {0: inputs[..., -2:-1] * 0.5, 2: inputs[..., -3:-2] * 100 + 10}
    for target, one in enumerate(forecast["variables"]):
        assert one["rmse"] == pytest.approx(rmse(predicted[..., target], target), rel=1e-5)
        if target in newest:
            assert one["persistence"] == pytest.approx(rmse(newest[target], target), rel=1e-5)
    assert forecast["variables"][1]["persistence"] == [None] * shape[-2] and forecast["persistence"] is None
    at = (0, *[1] * (len(shape) == 6), ..., -1, 0)
    np.testing.assert_allclose(np.array(forecast["field"]["truth"], float), truth[at], rtol=1e-5)
    shown = np.where(np.isnan(truth[at]), np.nan, predicted[at])
    np.testing.assert_allclose(np.array(forecast["field"]["predicted"], float), shown, rtol=1e-4, atol=1e-6)
    check_details(json.loads(json.dumps(details, allow_nan=False)))


class Shifting(nn.Module):
    """Moves h as the data do, and copies u."""

    def __init__(self):
        self.gain = nn.Weight(np.ones(1))

    def __call__(self, x):
        return self.gain * np.concatenate([np.roll(x[..., :1], 1, axis=1), x[..., 1:2]], axis=-1)


@pytest.mark.parametrize("task", [NUMBERS, Task.from_function(lambda y, targets: abs(y - targets))], ids=["", "own"])
def test_a_copy_of_the_input_does_not_beat_persistence(task):
    samples = Drifting(rollout=2, targets=(H, U))
    with trainer_of(SoloWorld(), Shifting(), samples, task) as trainer:
        details = trainer.evaluate().details(trainer)
    check_details(details)
    assert beside_guessing(details)["warning"].startswith("this does not clearly beat persistence for u")
    title, head, rows = by_lead_time(details)
    assert (title, head) == ("RMSE at each lead time", ["variable", "6 hours", "12 hours"])
    assert [row[0] for row in rows] == ["h (m)", "  persistence", "u (m/s)", "  persistence"]
    assert rows[0][1:] == ["0.000", "0.000"] and rows[2][1:] == rows[3][1:]
    assert float(rows[1][1]) == pytest.approx(100 * math.sqrt(2), rel=0.15)  # of two independent numbers


@pytest.mark.parametrize(
    ("task", "name", "expected"),
    [(NUMBERS, "l1", "one of huber, squared, absolute"), (CLASSES, "squared", "a task that predicts numbers")],
)
def test_a_loss_that_does_not_fit_is_refused(task, name, expected):
    with pytest.raises(UsageError, match=rf"^with_loss\('{name}'\): expected {expected}"):
        task.with_loss(name)


def test_a_metric_gets_all_steps():
    last = Metric("last", lambda y, targets: [*y.shape[1:]], lambda total: total[-2], whole=True)
    with trainer_of(SoloWorld(), convolution(), task=NUMBERS.with_metrics(last)) as trainer:
        assert trainer.evaluate().metrics["last"] == 3


def test_a_line_search_through_a_rollout_never_raises_the_loss():
    with Trainer(SoloWorld(), convolution(), NUMBERS, Drifting(), LBFGS, lr=1, global_batch=7, epochs=3) as trainer:
        first, second, third = (trainer.step().loss for _ in range(3))
        assert first > second > third and "Conv2d" in repr(trainer.model)
