"""A file of weights has what the outputs depend on, and no samples. A stored constant never replaces another."""

from collections import deque
from dataclasses import dataclass, make_dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from states_in_memory import load_state

import mpitrain
from mpitrain import Trainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import KeepBest
from mpitrain.cli import main
from mpitrain.data import from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.training.store.checkpoint import open_weights
from mpitrain.training.trainer.state import state_of

POINTS = np.random.default_rng(0).standard_normal((48, 5)).astype(np.float32)
ITEMS = list(zip(POINTS, POINTS[:, :2] ** 2, strict=True))
SAMPLES = from_dataset(ITEMS[8:], ITEMS[:8])


class Hoarder(nn.Module):
    """It keeps samples in many ways. Only `mean`, `stats["scale"]`, `shift` and `ceiling` reach its outputs."""

    local_batch = True

    def __init__(self):
        self.linear, self.unset, self.log, self.recent = nn.Linear(5, 5), None, [], deque(maxlen=2)
        self.mean, self.calls, self.ceiling, self.shift = np.zeros(5, np.float32), 0, None, None
        self.of_one_batch, self.grown = np.zeros((8, 5), np.float32), np.empty((0, 5), np.float32)
        self.stats, self.box = {"scale": 1.0, "last": None}, SimpleNamespace()

    def __call__(self, x):
        seen = np.array(nn.stop_gradient(x))
        self.last = self.unset = self.of_one_batch = self.stats["last"] = self.box.inputs = seen
        self.recent.append(seen)
        if self.training:
            self.log.append({"inputs": seen, "as a list": seen.tolist()})
            self.example = getattr(self, "example", seen)
            self.grown = np.concatenate([self.grown, seen])
            self.mean = 0.5 * self.mean + 0.5 * seen.mean(axis=0)
            self.shift = np.float32(0.3) if self.shift is None else self.shift
            self.calls, self.ceiling = self.calls + 1, 100.0  # which no input of a trial reaches
            self.stats["scale"] *= 0.9
        hidden = self.linear(x - self.mean) * self.stats["scale"] + (self.shift or 0)
        return hidden if self.ceiling is None else np.minimum(hidden, self.ceiling)


def network():
    return nn.Sequential(first=Hoarder(), head=nn.Linear(5, 2))


def train(world, model, folder, callbacks=(), **options):
    with Trainer(world, model, NUMBERS, SAMPLES, lr=0.05, global_batch=8, **{"epochs": 2} | options) as trainer:
        fit(trainer, folder, callbacks=[KeepBest(), *callbacks], progress="none")
        return trainer.predict(1000 * POINTS), dict(trainer.weights())


def forms_of(row):
    return row.tobytes(), row.tobytes().hex().encode(), repr(float(row[0])).encode(), np.float64(row[0]).tobytes()


def samples_in(content):
    return sum(any(form in content for form in forms_of(row)) for row in POINTS)


def export(folder):
    with pytest.raises(SystemExit) as end:
        main(["checkpoint", "export", str(folder), "--layout", "mpitrain", "-o", f"{folder}.safetensors"])
    return end.value.code


thorough = pytest.mark.thorough


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, {}),
        (2, {"mesh": "pipeline=2"}),
        pytest.param(3, {}, marks=thorough),
        pytest.param(5, {"strategy": "gossip"}, marks=thorough),
        pytest.param(8, {"shard": "parameters"}, marks=thorough),
    ],
)
def test_the_files_have_no_sample_and_predict_what_the_trainer_did(tmp_path, ranks, options):
    job = virtual.run(lambda world: train(world, network(), tmp_path / "run", **options), ranks=ranks)
    predicted, weights = job.results[0]
    assert export(tmp_path / "run") == 0
    files = [tmp_path / "run.safetensors", tmp_path / "run/weights.safetensors", tmp_path / "run/best.safetensors"]
    assert [samples_in(file.read_bytes()) for file in files] == [0, 0, 0]
    assert samples_in(b"".join(one.tobytes() for one in weights.values())) == 0
    for given in (weights, open_weights(files[0]), open_weights(files[1])):
        nn.load_weights(model := network(), given)
        np.testing.assert_allclose(model.predict(1000 * POINTS), predicted, rtol=1e-4, atol=1e-3)
        assert (model.children()["first"].calls, model.children()["first"].log) == (10, [])
    assert len(mpitrain.load(tmp_path / "run", network()).children()["first"].log) == 10  # from the checkpoint


class Lazy(nn.Module):
    """It has `state` that the first step makes, and that hardly any input or output shows."""

    local_batch = True

    def __init__(self, make, use):
        self.linear, self.state, self._how = nn.Linear(5, 1000), {}, (make, use)

    def __call__(self, x):
        if self.training:
            self.state |= {"needed": self._how[0](), "last": np.array(nn.stop_gradient(x))}
        return self._how[1](self.linear(x), self.state["needed"]) if self.state else self.linear(x)


@pytest.mark.thorough(except_for=["<lambda>-<lambda>2"])
@pytest.mark.parametrize(
    ("make", "use"),
    [
        (lambda: np.eye(1000, dtype=np.float32)[3], np.add),
        (lambda: (-50.0, 50.0), lambda y, ends: np.clip(y, *ends)),
        (lambda: np.full(1000, 50, np.float32), lambda y, limit: np.where(abs(y) > limit, 0, y)),
        (lambda: [50], lambda y, limits: np.where(y > limits[0], 0, y)),
    ],
)
def test_state_that_only_rare_inputs_or_outputs_show_is_kept(tmp_path, make, use):
    samples = from_dataset([(x, np.zeros(1000, np.float32)) for x in POINTS], [(POINTS[0], np.zeros(1000, np.float32))])
    trainer = Trainer(SoloWorld(), Lazy(make, use), NUMBERS, samples, lr=1e-4, global_batch=4, steps=2)
    fit(trainer, tmp_path, progress="none")
    nn.load_weights(model := Lazy(make, use), open_weights(tmp_path / "weights.safetensors"))
    np.testing.assert_allclose(model.predict(1000 * POINTS), trainer.predict(1000 * POINTS), rtol=1e-4, atol=1e-2)
    assert samples_in((tmp_path / "weights.safetensors").read_bytes()) == 0


@pytest.mark.thorough
def test_what_an_earlier_training_has_left_is_not_made_by_the_program(tmp_path):
    train(SoloWorld(), first := network(), tmp_path / "first")
    for name, model in (("loaded", mpitrain.load(tmp_path / "first", network())), ("same", first)):
        train(SoloWorld(), model, tmp_path / name)
        assert samples_in((tmp_path / name / "weights.safetensors").read_bytes()) == 0


class Stateful(nn.Module):
    """A linear layer behind `use(self, x)`. It has the attributes `made`; `learn(self, x)` runs in each step."""

    local_batch = True

    def __init__(self, made, learn=None, use=None):
        self.linear, self._how = nn.Linear(5, 2), (learn, use)
        vars(self).update(made())

    def __call__(self, x):
        learn, use = self._how
        x = np.array(nn.stop_gradient(x))
        if self.training and len(x) and learn:
            learn(self, x)
        return self.linear(use(self, x) if use else x)


def zeros(*shape):
    return np.zeros(shape, np.float32)


def write(array, x):
    array[: len(x)] = x


def beside_mean(self, x):
    self.stats["mean"] += x.mean(axis=0) / 10
    self.stats["row"][:] = x[0]
    self.stats["plain"] = x[0].tolist()
    self.stats[x[0].tobytes()] = 1


def in_a_pair(self, x):
    self.pair = [self.pair[0] + x.mean(axis=0) / 10, x[0]]


def at_first(self, x):
    if self.first is None:
        self.first, self.mean = x, x.mean(axis=0) / 2


def in_one_buffer(self, x):
    self.buffer[0] += x.mean(axis=0) / 10
    self.buffer[1] = x[0]


def count_sites(self, x):
    for site in site_of(x):
        self.sites[f"site {site}"] += 0.1


def site_of(x):
    return (np.nan_to_num(x[:, 0]) * 10).astype(int) % 60


def with_view():
    return {"buffer": (buffer := zeros(2, 5)), "mean": buffer[0]}


def with_closure():
    return {"mean": (mean := zeros(5)), "centre": lambda x: x - mean}


def add_mean(self, x):
    self.mean += x.mean(axis=0) / 10


def with_closure_over_dict():
    return {"stats": (stats := {"mean": zeros(5)}), "centre": lambda x: x - stats["mean"]}


def solve(self, x):
    time = 0.0
    while time < 1:
        time += self.solver["step"]
        x = x * self.solver["decay"]
    return x


KINDS = {
    "loops that spoilt numbers would never end": (
        lambda: {"solver": {"decay": zeros(5) + 0.9, "step": 0.25}},
        None,
        solve,
    ),
    "a dict in a closure": (
        with_closure_over_dict,
        lambda self, x: self.stats.update(mean=self.stats["mean"] * 0 + 0.5),
        lambda self, x: self.centre(x),
    ),
    "a row beside two limits": (
        lambda: {"ends": {"low": zeros(5), "high": zeros(5), "last": zeros(5)}},
        lambda self, x: self.ends.update(low=zeros(5) - 1, high=zeros(5) + 1, last=x[0]),
        lambda self, x: np.clip(x, self.ends["low"], self.ends["high"]),
    ),
    "rows behind many needed arrays": (
        lambda: {"rows": [*np.eye(20, 5, dtype=np.float32), *POINTS]},
        None,
        lambda self, x: x + sum(self.rows[:20]),
    ),
    "an unread array": (lambda: {"recent": zeros(8, 5)}, lambda self, x: write(self.recent, x)),
    "a constant table": (lambda: {"rows": POINTS, "list": list(POINTS), "by id": dict(enumerate(POINTS))},),
    "a table that training reads": (lambda: {"rows": POINTS}, lambda self, x: setattr(self, "near", self.rows @ x[0])),
    "a table beside a constant": (
        lambda: {"table": {"mean": POINTS.mean(axis=0), "rows": POINTS, "plain": POINTS.tolist()}},
        None,
        lambda self, x: x - self.table["mean"],
    ),
    "rows beside a mean": (
        lambda: {"stats": {"mean": zeros(5), "std": zeros(5) + 2, "row": zeros(5), "plain": [0.0] * 5}},
        beside_mean,
        lambda self, x: (x - self.stats["mean"]) / self.stats["std"],
    ),
    "a single cell": (dict, lambda self, x: setattr(self, "cell", float(x[0, 0]))),
    "dates and names": (lambda: {"dates": np.arange(3).astype("M8[D]"), "names": np.array(["Ann"]), "rows": POINTS},),
    "a row in a pair": (lambda: {"pair": [zeros(5), zeros(5)]}, in_a_pair, lambda self, x: x - self.pair[0]),
    "a batch as a flag": (
        lambda: {"first": None},
        at_first,
        lambda self, x: x if self.first is None else x - self.mean,
    ),
    "a log whose length counts": (
        lambda: {"log": []},
        lambda self, x: self.log.append(x),
        lambda self, x: x + len(self.log),
    ),
    "a needed view": (with_view, in_one_buffer, lambda self, x: x - self.mean),
    "a mean in a closure": (with_closure, lambda self, x: self.mean.__iadd__(0.1), lambda self, x: self.centre(x)),
    "a mean for missing values": (
        lambda: {"mean": zeros(5)},
        add_mean,
        lambda self, x: np.where(np.isnan(x), self.mean, x),
    ),
    "a mean for each site": (
        lambda: {"sites": {f"site {site}": zeros(5) for site in range(60)}},
        count_sites,
        lambda self, x: x - np.float32([self.sites[f"site {site}"] for site in site_of(x)]).reshape(x.shape),
    ),
}


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=thorough)])
@pytest.mark.parametrize("kind", KINDS)
def test_a_file_has_each_single_array_only_if_the_outputs_need_it(tmp_path, kind, ranks):
    inputs = np.concatenate([POINTS, POINTS[:1] * [1, np.nan, 1, 1, 1]], dtype=np.float32)

    def main(world):
        trainer = Trainer(world, Stateful(*KINDS[kind]), NUMBERS, SAMPLES, lr=0.05, global_batch=8, epochs=1)
        fit(trainer, tmp_path, progress="none")
        return trainer.predict(inputs)

    predicted = virtual.run(main, ranks=ranks).results[0]
    assert samples_in((tmp_path / "weights.safetensors").read_bytes()) == 0
    nn.load_weights(model := Stateful(*KINDS[kind]), open_weights(tmp_path / "weights.safetensors"))
    np.testing.assert_allclose(model.predict(inputs), predicted, atol=1e-5)


@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=thorough)])
def test_the_mean_of_a_site_with_one_sample_is_kept(ranks):
    def learn(self, x):
        self.means = {site: mean + 1 for site, mean in self.means.items()}

    def use(self, x):
        return x - np.float32([self.means[17 if row[1] == 77 else 11] for row in x]).reshape(x.shape)

    def main(world):
        inputs = np.random.default_rng(0).standard_normal((400, 5)).astype(np.float32)
        inputs[333, 1] = 77
        samples = from_dataset(list(zip(inputs, inputs[:, :2], strict=True)), ITEMS[:8])
        model = Stateful(lambda: {"means": {11: zeros(5), 17: zeros(5), 23: zeros(5)}}, learn, use)
        trainer = Trainer(world, model, NUMBERS, samples, lr=0, global_batch=8)
        state_of(trainer)  # as joined jobs judge the means before any has changed
        trainer.step()
        return sorted(name for name in dict(trainer.weights()) if name.startswith("means"))

    assert virtual.run(main, ranks=ranks).results[0] == ["means.11", "means.17"]


def test_the_class_may_name_an_unread_array_and_a_checkpoint_has_it_anyway(tmp_path):
    def model():
        made = {"named": zeros(8, 5), "other": zeros(8, 5), "as_stored": ("named",)}
        return Stateful(lambda: made, lambda self, x: (write(self.named, x), write(self.other, x)))

    _, weights = train(SoloWorld(), trained := model(), tmp_path, epochs=1)
    assert "other" not in weights
    np.testing.assert_array_equal(weights["named"], trained.named)
    assert samples_in(mpitrain.load(tmp_path, model()).other.tobytes()) == 8


def test_one_rank_alone_gets_weights_without_samples():
    def main(world):
        trainer = Trainer(world, Stateful(*KINDS["a table beside a constant"]), NUMBERS, SAMPLES, lr=1, global_batch=8)
        trainer.step()
        weights = dict(trainer.weights()) if world.rank == 0 else {}
        trainer.step()
        return weights

    weights = virtual.run(main, ranks=2).results[0]
    assert "table.mean" in weights
    assert samples_in(b"".join(one.tobytes() for one in weights.values())) == 0


class Talker(nn.Module):
    local_batch = True

    def __init__(self, world, always=False, gain=2, **names):
        self.world, self.linear, self.always = world, nn.Linear(5, 2), always
        self.total, self.rows, self.gain = zeros(5), POINTS, zeros(5) + gain
        vars(self).update(names)

    def __call__(self, x):
        if self.training or self.always:
            total = self.world.allreduce(np.array(nn.stop_gradient(x)).sum(axis=0)) / 100
            self.total = total if self.training else self.total
        return self.linear((x - self.total) * self.gain)


def test_a_module_that_communicates_only_in_training_is_judged(tmp_path):
    predicted, _ = virtual.run(lambda world: train(world, Talker(world), tmp_path), ranks=2).results[0]
    assert samples_in((tmp_path / "weights.safetensors").read_bytes()) == 0
    nn.load_weights(model := Talker(SoloWorld()), open_weights(tmp_path / "weights.safetensors"))
    np.testing.assert_allclose(model.predict(1000 * POINTS), predicted, rtol=1e-4)


def test_an_attribute_that_no_trial_can_judge_is_refused_by_its_name(tmp_path, capsys):
    def main(world, folder, callbacks=(), **names):
        trainer = Trainer(world, Talker(world, True, **names), NUMBERS, SAMPLES, lr=0.05, global_batch=8, epochs=1)
        fit(trainer, tmp_path / folder, callbacks=callbacks, progress="none")

    virtual.run(partial(main, folder="run"), ranks=2)
    assert export(tmp_path / "run") == 2
    assert "total: the outputs may need this attribute" in capsys.readouterr().err
    with pytest.raises(UsageError, match="total: the outputs may need"):
        nn.load_weights(Talker(SoloWorld()), open_weights(tmp_path / "run/weights.safetensors"))
    assert mpitrain.load(tmp_path / "run", Talker(SoloWorld(), True)).total.any()
    with pytest.raises(UsageError, match=r'set as_stored = \("total",\)'):
        virtual.run(lambda world: main(world, "best", [KeepBest()]), ranks=2)

    virtual.run(partial(main, folder="named", as_stored=("total",)), ranks=2)
    assert export(tmp_path / "named") == 0
    assert samples_in((tmp_path / "named.safetensors").read_bytes()) == 0
    nn.load_weights(model := Talker(SoloWorld()), open_weights(tmp_path / "named.safetensors"))
    assert model.total.any()
    with pytest.raises(UsageError, match="gain: the outputs may need"):
        nn.load_weights(Talker(SoloWorld(), gain=3), open_weights(tmp_path / "named.safetensors"))


class Masked(nn.Module):
    def __init__(self, mask, **names):
        self.linear, self.mask_of_inputs = nn.Linear(5, 2), np.array(mask, np.float32)
        vars(self).update(names)

    def __call__(self, x):
        return self.linear(x * self.mask_of_inputs)


TRAINED, EDITED = [1, 1, 0, 1, 1e9], [1, 1, 1e-3, 1, 1e9]


@pytest.fixture(scope="module")
def masked(tmp_path_factory):
    folder = tmp_path_factory.mktemp("masked") / "run"
    fit(Trainer(SoloWorld(), Masked(TRAINED), NUMBERS, SAMPLES, lr=0, global_batch=8, steps=1), folder, progress="none")
    return folder


STARTS = {
    "load": lambda folder, model: mpitrain.load(folder, model),
    "init_weights": lambda folder, model: Trainer(
        SoloWorld(), model, NUMBERS, SAMPLES, lr=0, global_batch=8, init_weights=folder
    ),
    "resume": lambda folder, model: fit(
        Trainer(SoloWorld(), model, NUMBERS, SAMPLES, lr=0, global_batch=8, steps=1), folder, progress="none"
    ),
}


@pytest.mark.thorough(except_for=["init_weights"])
@pytest.mark.parametrize("start", STARTS)
def test_a_constant_that_differs_is_refused_with_both_cures(masked, start):
    cures = r'as_stored = \("mask_of_inputs",\) to take the stored array, or not_stored = \("mask_of_inputs",\)'
    with pytest.raises(UsageError, match=cures):
        STARTS[start](masked, Masked(EDITED))
    for model in (Masked(EDITED, as_stored=("mask_of_inputs",)), Masked(np.nextafter(np.float32(TRAINED), 2))):
        STARTS[start](masked, model)
        assert model.mask_of_inputs.tolist() == TRAINED


def test_a_constant_stays_one_after_it_was_taken_from_a_run(masked, tmp_path):
    model = Masked(EDITED, as_stored=("mask_of_inputs",))
    fit(STARTS["init_weights"](masked, model), tmp_path, progress="none")
    with pytest.raises(UsageError, match="mask_of_inputs: this model's array differs"):
        STARTS["init_weights"](tmp_path, Masked(EDITED))


class Gate(nn.Module):
    def __init__(self, mask):
        self.linear, self.phase = nn.Linear(5, 2), "warm"
        self.parts = SimpleNamespace(mask=np.float32(mask), calls=0, noise=np.random.default_rng().random(2))

    def __call__(self, x):
        if self.training:
            self.parts.calls, self.phase = self.parts.calls + 1, "clip"
            self.parts.noise *= 0.9
        return self.linear(self.parts.mask * (x if self.phase == "warm" else np.clip(x, -50, 50)))


def test_a_constant_beside_state_is_one_too_and_a_word_is_state(tmp_path):
    predicted, weights = train(SoloWorld(), Gate([1] * 5), tmp_path)
    nn.load_weights(model := Gate([1] * 5), weights)
    np.testing.assert_allclose(model.predict(1000 * POINTS), predicted, atol=1e-4)
    with pytest.raises(UsageError, match="parts: this model's array differs"):
        mpitrain.load(tmp_path, Gate([1, 1, 1, 1, 0]))


def test_a_new_model_can_keep_its_own_constant(masked):
    STARTS["init_weights"](masked, model := Masked(EDITED, not_stored=("mask_of_inputs",)))
    assert model.mask_of_inputs[2] > 0


def test_a_trainer_goes_back_to_a_checkpoint_from_before_an_array_has_changed(tmp_path):
    trainer = Trainer(SoloWorld(), model := Masked([1] * 5), NUMBERS, SAMPLES, lr=0.1, global_batch=8)
    trainer.step()
    before = {name: np.array(one) for name, one in state_of(trainer).items()}
    model.mask_of_inputs[0] = 0
    trainer.step()
    load_state(trainer, before)
    assert model.mask_of_inputs.tolist() == [1] * 5


def test_a_module_may_be_a_dataclass(tmp_path):
    @dataclass
    class Network(nn.Module):
        width: int = 4

        def __post_init__(self):
            self.first, self.head = nn.Linear(5, self.width), nn.Linear(self.width, 2)

        def __call__(self, x):
            return self.head(np.tanh(self.first(x)))

    for options in ({"frozen": True}, {"slots": True}):
        kind = make_dataclass("Fixed", [("head", nn.Linear)], bases=(nn.Module,), **options)
        kind.__call__ = lambda self, x: self.head(x)
        with pytest.raises(UsageError, match="expected @dataclass without frozen or slots"):
            train(SoloWorld(), kind(nn.Linear(5, 2)), tmp_path)
    predicted, _ = train(SoloWorld(), Network(), tmp_path)
    np.testing.assert_allclose(mpitrain.load(tmp_path, Network()).predict(1000 * POINTS), predicted, atol=1e-5)
