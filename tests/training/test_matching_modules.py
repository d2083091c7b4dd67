"""The weights of a run on other data give that run's answers in any model, or are refused with a remedy that works."""

import json
import re
import shutil

import numpy as np
import pytest

import mpitrain
from mpitrain import Trainer, init, nn, virtual
from mpitrain.data import Features, from_dataset, load
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, LIKED, NEXT_TOKEN

POINTS = np.random.default_rng(0).normal([5, -20, 0.5], [2, 10, 0.1], (48, 3))
WITHOUT_A = POINTS + np.array([np.nan, 0, 0])
LABELS = np.arange(48) % 3
STILL = ["--lr", 1e-12, "--steps", 1, "--progress", "none"]


class Net(nn.Module):
    """Its layers are set in another order than they are used."""

    def __init__(self, code):
        self.head, self.skip, self.gate = nn.Linear(8, 3), nn.Linear(3, 3), nn.Linear(8, 1)
        self.up, self.norm, self.scale = nn.Linear(3, 8, activation="tanh"), nn.LayerNorm(3), nn.Weight([1.0, 2, 3])
        self.code = code

    def __call__(self, x):
        return self.code(self, x)


def log_softmax(y):
    return y - np.log(np.exp(y).sum(-1, keepdims=True))


CODES = {  # with the layers that cannot be matched to other columns, and to other classes
    "plain": (lambda m, x: m.head(m.up(x)), None, None),
    "functions": (lambda m, x: log_softmax(m.head(m.up(np.tanh(x))) / 2), None, None),
    "two ways": (lambda m, x: m.head(h := m.up(x)) * np.tanh(m.gate(h)) + m.skip(x), None, None),
    "weights": (lambda m, x: m.head(m.up(x * m.scale)) + m.scale, "up, scale", "head, scale"),
    "norm first": (lambda m, x: m.head(m.up(m.norm(x))), "norm, up", None),
    "norm last": (lambda m, x: m.norm(m.head(m.up(x))), None, "head, norm, scale"),
    "reversed": (lambda m, x: m.head(m.up(x[:, ::-1]))[:, ::-1], "up, scale", "head, scale"),
}


def table(path, columns="a,b,c", classes=("cat", "dog", "eel"), shift=0):
    """Return the points as a table. Its columns and classes are numbered in the order of their names."""
    rows = (f"{a},{b},{c},{classes[label]}\n" for (a, b, c), label in zip(POINTS + shift, LABELS, strict=True))
    path.write_text(f"{columns},kind\n" + "".join(rows))
    return load(path, target="kind")


def trainer(model, samples, world=None, task=CLASSES, **options):
    return Trainer(world or init("solo"), model, task, samples, lr=0.05, global_batch=16, steps=2, **options)


def fitted(model, samples, folder, **options):
    mpitrain.fit(first := trainer(model, samples, **options), folder, progress="none")
    return first


def named_for_reinitialise(make):
    with pytest.raises(UsageError, match=r"^the starting weights were trained ") as refusal:
        make()
    return re.search(r"or name (.*) in reinitialise;", str(refusal.value))[1]


@pytest.mark.thorough(except_for=["ways", "weights"])
@pytest.mark.parametrize("name", CODES)
def test_a_module_gets_its_columns_and_classes_by_name_or_is_refused(tmp_path, name):
    code, for_columns, for_classes = CODES[name]
    first = fitted(Net(code), table(tmp_path / "a.csv"), run := tmp_path / "run")
    expected = first.predict(WITHOUT_A)
    for samples, refused, inputs, classes in (
        (table(tmp_path / "b.csv", columns="z,b,c"), for_columns, POINTS[:, [1, 2, 0]], [0, 1, 2]),
        (table(tmp_path / "c.csv", classes=("cat", "dog", "ant"), shift=0.01), for_classes, WITHOUT_A, [None, 0, 1]),
    ):

        def start(samples=samples, **options):
            return trainer(Net(code), samples, initial=run, **options)

        if refused:
            assert named_for_reinitialise(start) == refused
            start(reinitialise=refused.split(", ")).step()
            continue
        state = np.random.get_state()[1].copy()
        found = start().predict(inputs)
        assert np.array_equal(np.random.get_state()[1], state)
        a, b = classes[1:]  # a softmax shifts all outputs
        np.testing.assert_allclose(found[:, 1] - found[:, 2], expected[:, a] - expected[:, b], atol=1e-5)


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [3, 8])
def test_all_ranks_match_or_refuse(tmp_path, ranks):
    plain, weights = CODES["plain"][0], CODES["weights"][0]
    expected = fitted(Net(plain), table(tmp_path / "a.csv"), run := tmp_path / "run").predict(WITHOUT_A)
    samples = table(tmp_path / "b.csv", columns="z,b,c", classes=("cat", "dog", "ant"), shift=0.01)

    def program(world):
        named_for_reinitialise(lambda: trainer(Net(weights), samples, world, initial=run))
        return trainer(Net(plain), samples, world, initial=run).predict(POINTS[:, [1, 2, 0]])

    np.testing.assert_allclose(virtual.run(program, ranks).results[-1][:, 1:], expected[:, :2], atol=1e-5)


def test_a_normalisation_that_is_not_known_is_refused(tmp_path):
    def model():
        return Net(CODES["plain"][0])

    features, custom = (
        Features("x", 3, POINTS, LABELS, POINTS, LABELS),
        from_dataset([*zip(POINTS, LABELS, strict=True)]),
    )
    for name, first, second in (("a", features, custom), ("b", custom, features)):
        earlier = fitted(model(), first, run := tmp_path / name)
        assert named_for_reinitialise(lambda run=run, second=second: trainer(model(), second, initial=run)) == "up"
        trainer(model(), second, initial=run, reinitialise="up")
        trainer(model(), second, initial=shutil.copy(run / "weights.safetensors", tmp_path))
        trainer(model(), first, initial=run)
    none = features.statistics._replace(mean=np.zeros(3), deviation=np.ones(3))
    found = trainer(model(), features.normalised_by(none), initial=run).predict(POINTS)
    np.testing.assert_allclose(found, earlier.predict(POINTS), atol=1e-5)


@pytest.mark.thorough
def test_a_learner_needs_samples_that_mean_the_same(tmp_path):
    plain, first = CODES["plain"][0], table(tmp_path / "a.csv")
    fitted(Net(plain), first, run := tmp_path / "run")

    def start(samples):
        learners = {"net": mpitrain.Learner(Net(plain), "sgd", lr=0.1, initial=run)}
        return mpitrain.StepTrainer(init("solo"), learners, lambda batch: {}, samples, global_batch=16)

    start(first)
    with pytest.raises(UsageError, match="learner net: its weights were trained on data with other inputs or outputs"):
        start(table(tmp_path / "b.csv", classes=("cat", "dog", "ant")).normalised_by(first.statistics))
    shifted = Features("x", 3, POINTS + 1, LABELS, POINTS, LABELS)
    with pytest.raises(UsageError, match="with another normalisation"):
        start(shifted)
    start(shifted.normalised_by(first.statistics))


def outputs(here, run, data):
    assert here("predict", run, data, "-o", "out.npy")[0] == 0
    return np.load("out.npy")


@pytest.mark.thorough
@pytest.mark.parametrize(("model", "source"), [("mlp", "a"), ("cnn", "a"), ("cnn", "exported")])
def test_arrays_in_another_order_give_the_same_answers(here, model, source):
    draw = np.random.default_rng(0)
    fields = {name: draw.normal(10 * at, 1 + at, (30, 8, 8)) for at, name in enumerate("uvw")}
    np.savez("data", labels=np.arange(30) % 2, **fields)
    options = ["--model", model, "--data", "data.npz", *STILL]
    assert here(*options, "--inputs", "u,v,w", "--folder", "a")[0] == 0
    assert here("checkpoint", "export", "a", "--layout", "mpitrain", "-o", "exported")[0] == 0
    code, _, error = here(*options, "--inputs", "w,u,v", "--folder", "b", "--init-weights", source)
    assert (code, error) == (0, "")
    np.testing.assert_allclose(outputs(here, "b", "data.npz"), outputs(here, "a", "data.npz"), atol=1e-4)


@pytest.mark.thorough
def test_mirrored_and_transposed_fields_are_refused(here):
    xarray = pytest.importorskip("xarray")
    values = np.random.default_rng(0).normal(size=(20, 8, 8))
    fields = {"u": (("time", "lat", "lon"), values), "labels": ("time", np.arange(20) % 2)}
    data = xarray.Dataset(fields, {"lat": np.arange(8.0), "lon": np.arange(8.0)})
    data.to_netcdf("a.nc")
    data.isel(lat=slice(None, None, -1)).to_netcdf("mirrored.nc")
    data.transpose("time", "lon", "lat").to_netcdf("transposed.nc")
    options = ["--model", "cnn", "--target", "labels", *STILL]
    assert here(*options, "--data", "a.nc", "--folder", "a")[0] == 0
    assert here(*options, "--data", "a.nc", "--init-weights", "a")[::2] == (0, "")
    for name, words in (("mirrored", "in which lat ran the other way"), ("transposed", "on the axes lat, lon, and")):
        start = [*options, "--data", f"{name}.nc", "--init-weights", "a"]
        code, _, error = here(*start)
        assert code == 2 and words in error
        assert here(*start, "--reinitialise", re.search(r"or name (.*) in reinit", error)[1])[0] == 0


@pytest.mark.thorough
def test_entries_of_a_channel_axis_in_another_order_give_the_same_answers(here):
    xarray = pytest.importorskip("xarray")
    values, axes = np.random.default_rng(0).normal([0, 5], [1, 3], (2, 20, 8, 8, 2)), ("time", "y", "x", "part")
    data = xarray.Dataset({"a": (axes, values[0]), "b": (axes, values[1])}, {"part": ["p", "q"]})
    data.to_netcdf("a.nc")
    data.isel(part=[1, 0]).to_netcdf("b.nc")
    options = ["--model", "unet", "--target", "b", "--axes", "part=channel", *STILL]
    assert here(*options, "--data", "a.nc", "--folder", "a")[0] == 0
    for data, run in (("a.nc", "same"), ("b.nc", "b")):  # their step changes the statistics of batch norm
        assert here(*options, "--data", data, "--folder", run, "--init-weights", "a")[::2] == (0, "")
    np.testing.assert_allclose(outputs(here, "b", "b.nc")[..., ::-1], outputs(here, "same", "a.nc"), atol=1e-3)


@pytest.mark.thorough
def test_ids_of_other_tokens_are_refused(tmp_path):
    pytest.importorskip("tokenizers")
    (tmp_path / "text.txt").write_text("a b c a c b " * 200)
    for name, words, indent in (("one", "abc", None), ("same", "abc", 2), ("other", "bac", None)):
        model = {"type": "WordLevel", "unk_token": "?", "vocab": {word: at for at, word in enumerate(words + "?")}}
        content = {"version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "Whitespace"}, "model": model}
        (tmp_path / f"{name}.json").write_text(json.dumps(content, indent=indent))

    def start(name, **options):
        samples = load(tmp_path / "text.txt", tokenizer=str(tmp_path / f"{name}.json"), sequence=8)
        model = nn.Sequential(table=nn.Embedding(4, 6), mix=nn.Linear(6, 6), head=nn.Linear(6, 4))
        return trainer(model, samples, task=NEXT_TOKEN, **options)

    mpitrain.fit(start("one"), run := tmp_path / "run", progress="none")
    start("same", initial=run)
    with pytest.raises(UsageError, match="with another tokenizer: id 0 was 'a', and is 'b'"):
        start("other", initial=run, reinitialise="table")
    assert named_for_reinitialise(lambda: start("other", initial=run)) == "table, head"
    start("other", initial=run, reinitialise=["table", "head"])


class Ratings(nn.Module):
    def __init__(self, rows):
        self.out, self.users, self.items = nn.Linear(4, 1), nn.Embedding(rows[0], 4), nn.Embedding(rows[1], 4)

    def __call__(self, dense, ids):
        return self.out(self.users(ids[:, 0]) * self.items(ids[:, 1]))[:, 0]


@pytest.mark.thorough
def test_a_module_on_other_ratings_is_refused(tmp_path):
    def ratings(first):
        rows = (f"u{first + number % 5},i{number % 4},{1 + number % 3 * 2}\n" for number in range(120))
        (tmp_path / f"{first}.csv").write_text("user,item,rating\n" + "".join(rows))
        return load(tmp_path / f"{first}.csv")

    def start(samples, **options):
        return trainer(Ratings(samples.cardinalities), samples, task=LIKED, **options)

    mpitrain.fit(start(ratings(0)), run := tmp_path / "run", progress="none")
    start(ratings(0), initial=run)
    assert named_for_reinitialise(lambda: start(ratings(1), initial=run)) == "users, items"
    start(ratings(1), initial=run, reinitialise=["users", "items"])
