"""Which sites and which changes count in a joined run: all healthy ones, and none that would destroy the model."""

import json

import numpy as np
import pytest

import mpitrain
from mpitrain import callbacks, models, nn
from mpitrain.data import Features, Graph, from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError


def network(inputs=3, outputs=4):
    return nn.Sequential(nn.Linear(inputs, 16), nn.BatchNorm(16), nn.ReLU(), nn.Linear(16, outputs))


def join(folder, samples, steps=8, model=None, task=models.CLASSES, callbacks=(), **options):
    options = {"lr": 0.1, "global_batch": 16, "epochs": 50, "strategy": "local(every=8)", **options}
    trainer = mpitrain.Trainer(SoloWorld(), model or network(), task, samples, steps=steps, **options)
    return mpitrain.fit(trainer, join=folder, callbacks=callbacks, progress="none")


def rows(seed, classes=(0, 1, 2, 3)):
    """Return weights in kilograms, temperatures in Celsius and noise, of four classes that lie well apart."""
    draw = np.random.default_rng(seed)
    y = draw.choice(classes, 240)
    x = draw.normal(size=(240, 3)) * [4, 3, 1] + np.c_[50 + 20 * y, 10 + 12 * (y % 2), 0 * y]
    return x.astype(np.float32), y


def features(x, y):
    return Features("site", 4 if y.dtype.kind == "i" else None, x[40:], y[40:], x[:40], y[:40])


def dataset(x, y):
    return from_dataset(list(zip(x[40:], y[40:], strict=True)), list(zip(x[:40], y[:40], strict=True)))


@pytest.mark.parametrize("make", [features, dataset])
@pytest.mark.parametrize(
    ("factors", "shifts", "name"),
    [
        ([1000, 1, 1], 0, "input 0"),
        ([1e-3, 1, 1], 0, "input 0"),
        (1, [0, 273, 0], "input 1"),
        ([1, 1, 100], 0, "input 2"),
    ],
)
def test_a_site_in_other_units_is_refused_before_its_first_step(tmp_path, make, factors, shifts, name):
    join(tmp_path, make(*rows(0)), lr=0.01)
    before = sorted(tmp_path.rglob("*"))
    x, y = rows(1)
    with pytest.raises(UsageError, match=f"{name} is mostly .* to .*, expected about"):
        join(tmp_path, make((x * factors + shifts).astype(np.float32), y), lr=0.01)
    assert sorted(tmp_path.rglob("*")) == before


def test_a_column_that_is_mostly_zero_is_compared_too(tmp_path):
    def site(seed, factor):
        x, y = rows(seed)
        x[:, 2] = factor * x[:, 0] * (x[:, 2] > 1.4)
        return features(x, y)

    join(tmp_path, site(0, 1))
    with pytest.raises(UsageError, match="input 2 is mostly"):
        join(tmp_path, site(1, 1000))


def test_targets_in_other_units_are_refused_unless_the_user_says_that_they_are_right(tmp_path, monkeypatch):
    def site(seed, factor):
        x, _ = rows(seed)
        return {"samples": features(x, factor * x[:, :1] / 50), "model": network(3, 1), "task": models.NUMBERS}

    join(tmp_path, **site(0, 1))
    assert join(tmp_path, **site(1, 3))["member"]["rounds"] == 1
    with pytest.raises(UsageError, match="target is mostly"):
        join(tmp_path, **site(2, 0.01))
    monkeypatch.setenv("MPITRAIN_ANY_UNITS", "1")
    assert join(tmp_path, **site(2, 0.01))["member"]["rounds"] == 1


def test_the_weights_before_a_new_site_are_kept_also_before_the_first_evaluation(tmp_path):
    x, y = rows(1)
    join(tmp_path, features(*rows(0)))
    before = mpitrain.load(tmp_path, network()).predict(x)
    join(tmp_path, features(x, 3 - y), 40)
    options = {"lr": 0.1, "global_batch": 16, "init_weights": tmp_path / "before-8.safetensors"}
    again = mpitrain.Trainer(SoloWorld(), network(), models.CLASSES, features(*rows(0)), **options)
    np.testing.assert_allclose(again.predict(x), before, rtol=1e-5)


def test_graphs_in_another_order_are_refused_and_other_graphs_join(tmp_path):
    class Summing(nn.Module):
        def __init__(self):
            self.head = nn.Linear(3, 4)

        def __call__(self, graphs):
            return self.head(graphs.nodes["x"].reshape(-1, 2, 3).sum(axis=1))

    def graphs(seed):
        x, y = rows(seed)
        return [(Graph({"x": x[at : at + 2] / 50}, [[0], [1]]), y[at]) for at in range(238)]

    for seed in 0, 1:
        join(tmp_path, from_dataset(graphs(seed), 0.2), 2, Summing())
    with pytest.raises(UsageError, match="has trained on many samples"):
        join(tmp_path, from_dataset(graphs(0)[::-1], 0.2), 2, Summing())


@pytest.mark.parametrize("first", [1, *(pytest.param(one, marks=pytest.mark.thorough) for one in (5, 7, 9))])
def test_sites_with_one_class_of_images_each_have_the_same_units(tmp_path, first):
    images = mpitrain.data.load("fashion")
    x, y = np.asarray(images.train_inputs).reshape(-1, 784).astype(np.float32), np.asarray(images.train_targets)
    for label in first, 0, 2, 5, 8:
        own = x[y == label][:240], y[y == label][:240]
        samples = Features("site", 10, *(one[40:] for one in own), *(one[:40] for one in own))
        assert join(tmp_path, samples, 1, network(784, 10), lr=1e-3, optimiser="adamw")["member"]["rounds"] == 1


HEALTHY = {
    "sgd": {},
    "adamw": {"optimiser": "adamw", "lr": 0.03, "strategy": "diloco(every=8)"},
    "a warm-up": {"warmup_steps": 150, "schedule": "cosine"},
    "a jump of the rate": {"lr": lambda step, steps: 1e-6 if step < 24 else 0.2},
    "lion in long rounds": {"optimiser": "lion", "lr": 0.01, "strategy": "local(every=60)"},
}


@pytest.mark.parametrize("options", HEALTHY.values(), ids=HEALTHY)
@pytest.mark.parametrize("starts", ["at random", pytest.param("converged", marks=pytest.mark.thorough)])
def test_healthy_members_count_with_other_classes_batches_and_a_fresh_optimiser(tmp_path, options, starts):
    if starts == "converged":
        trainer = mpitrain.Trainer(
            SoloWorld(), network(), models.CLASSES, features(*rows(0, [0, 1])), lr=0.1, global_batch=16, epochs=40
        )
        mpitrain.fit(trainer, tmp_path / "first", progress="none")
        options = options | {"init_weights": tmp_path / "first"}
    for seed, classes, steps, batch in (0, [0, 1], 1, 16), (0, [0, 1], 63, 16), (1, [2, 3], 24, 16), (2, [3], 1, 4):
        join(tmp_path / "run", features(*rows(seed, classes)), steps, **options, global_batch=batch)
    assert "left out" not in (tmp_path / "run/metrics.jsonl").read_text()


@pytest.mark.parametrize(("part", "step", "factor"), [("values", 8, 1e3), ("values", 4, -8), ("running", 8, 1e9)])
def test_a_huge_change_is_left_out_and_named_and_its_member_ends(tmp_path, part, step, factor):
    join(tmp_path, features(*rows(0)), 24, lr=0.02)
    x, _ = rows(2)
    before = mpitrain.load(tmp_path, network()).predict(x)
    model = network()

    class Diverging(callbacks.Callback):
        def after_step(self, run, done):
            for array in getattr(model.layers["1"], part).values() if run.step == step else ():
                array *= factor

    with pytest.raises(
        Diverged, match="the change of this job is left out, since it is far larger than those accepted"
    ):
        join(tmp_path, features(*rows(1)), None, model, callbacks=[Diverging()], lr=0.02)
    np.testing.assert_array_equal(mpitrain.load(tmp_path, network()).predict(x), before)
    assert (
        "is left out: it is far larger"
        in json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])["event"]
    )
    assert join(tmp_path, features(*rows(0)), 8, lr=0.02)["member"]["rounds"] == 1
