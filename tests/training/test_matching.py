"""The weights of a run on other data: the network starts with the answers that it gave in that run."""

import csv
import json
import shutil

import numpy as np
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import mpitrain
from mpitrain import Trainer, init, virtual
from mpitrain.data import Features, load
from mpitrain.models import CLASSES, NUMBERS
from mpitrain.nn import Linear, Sequential

CENTRES = {"ash": (3, 0), "beech": (0, 3), "cedar": (-3, 0), "elm": (0, -3), "fir": (3, 3)}
STILL = ["--lr", 1e-12, "--steps", 1, "--progress", "none", "--hidden", 8]


def write(path, trees, soils=("loam", "sand"), columns=("u", "v", "soil", "label"), seed=0, gap=False):
    draw = np.random.default_rng(seed)
    with open(path, "w", newline="") as file:
        table = csv.DictWriter(file, columns, extrasaction="ignore")
        table.writeheader()
        for number, tree in enumerate(trees * (60 // len(trees))):
            u, v = draw.normal(CENTRES[tree], 0.3) * (100, 0.01) + (1000, 1)
            row = {"u": u, "v": v, "soil": draw.choice(soils), "label": tree, "age": draw.normal(50, 9)}
            table.writerow(row | {"price": 5 * u, "weight": -v} | ({"u": ""} if gap and number == 7 else {}))
    return path


def outputs(here, run, data):
    assert here("predict", run, data, "-o", "out.npy")[0] == 0
    return np.load("out.npy")


@pytest.fixture
def first(here):
    write("first.csv", ["ash", "beech", "cedar"])
    assert here("--data", "first.csv", "--folder", "first", "--epochs", 3, "--hidden", 8)[0] == 0


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["first", "first/weights.safetensors", "exported"])
def test_classes_columns_and_categories_are_matched_by_name(here, first, source):
    assert here("checkpoint", "export", "first", "--layout", "mpitrain", "-o", "exported")[0] == 0
    columns = ("label", "v", "soil", "age", "u")
    write("second.csv", ["beech", "cedar", "elm", "fir"], ("clay", "loam", "sand"), columns, seed=1, gap=True)
    code, out, err = here("--data", "second.csv", "--folder", "second", "--init-weights", source, *STILL)
    assert (code, err) == (0, "")
    assert "the classes of the starting weights are matched by name; new: elm, fir; left out: ash\n" in out
    assert "inputs of the starting weights are matched by name; new: age, soil=clay, whether u is missing\n" in out
    before = outputs(here, "first", "second.csv")
    expected = np.column_stack([before[:, 1:], before.mean(axis=1), before.mean(axis=1)])
    np.testing.assert_allclose(outputs(here, "second", "second.csv"), expected, atol=1e-5)


@pytest.mark.thorough
def test_a_run_continues_with_the_normalisation_that_it_took(here, first, tmp_path):
    write("second.csv", ["beech", "elm"], seed=1)
    options = ["--data", "second.csv", "--init-weights", "first", "--hidden", 8, "--global-batch", 8, "--steps"]
    assert here(*options, 5, "--folder", "straight")[0] == here(*options, 2, "--folder", "paused")[0] == 0
    means = [
        json.loads(next(tmp_path.glob(f"{run}/*/*/schema.json")).read_text())["mean"] for run in ("first", "paused")
    ]
    assert means[0] == means[1]
    shutil.rmtree("first")
    code, _, err = here("--resume", "paused", "--steps", 5)
    assert (code, err) == (0, "")
    np.testing.assert_equal(load_file("paused/weights.safetensors"), load_file("straight/weights.safetensors"))


@pytest.mark.thorough
def test_targets_are_matched_by_name_and_keep_their_scale(here):
    write("a.csv", ["ash", "beech"], columns=("u", "v", "price", "weight"))
    write("b.csv", ["ash", "ash", "elm"], columns=("u", "v", "price", "weight", "age"), seed=1)
    assert here("--data", "a.csv", "--target", "price,weight", "--folder", "a", "--hidden", 8, "--epochs", 2)[0] == 0
    assert (
        here("--data", "b.csv", "--target", "age,weight,price", "--folder", "b", "--init-weights", "a", *STILL)[0] == 0
    )
    found = outputs(here, "b", "b.csv")
    np.testing.assert_allclose(found[:, :0:-1], outputs(here, "a", "b.csv"), rtol=1e-5)
    assert abs(found[:, 0] - 50).max() < 5  # a new target starts at its mean


@pytest.mark.gate
@pytest.mark.thorough
def test_pixels_of_another_range_are_converted_and_other_ranges_are_named(here):
    images, labels = np.random.default_rng(0).integers(0, 256, (30, 4, 4, 1), np.uint8), np.arange(30) % 2
    for name, pixels in {"a": images, "b": images / 255, "c": images + 1e4}.items():
        np.savez(name, images=pixels, labels=labels)
        start = [] if name == "a" else ["--init-weights", "a"]
        code, _, err = here("--model", "mlp", "--data", f"{name}.npz", "--folder", name, *start, *STILL)
        assert code == 0 and ("have another range: mean 1.01" in err) == (name == "c")
    np.testing.assert_allclose(outputs(here, "b", "b.npz"), outputs(here, "a", "a.npz"), atol=1e-5)


@pytest.mark.gate
@pytest.mark.thorough
def test_damaged_metadata_are_one_line(here, first):
    here("checkpoint", "export", "first", "--layout", "mpitrain", "-o", "exported")
    with safe_open("exported", "np") as file:
        metadata = file.metadata()
    for damage in ({"mean": "[1]"}, {"columns": "[3]"}, {"classes": "{"}, {"classes": "[1]"}):
        save_file(load_file("exported"), "damaged", metadata | damage)
        code, _, err = here("--data", "first.csv", "--init-weights", "damaged", *STILL)
        assert code == 2 and err.startswith("mpitrain: damaged: damaged metadata") and err.count("\n") == 1


def network(classes):
    return Sequential(a=Linear(4, 4, activation="tanh"), b=Linear(4, classes))


def trainer(model, samples, world=None, task=CLASSES, **options):
    return Trainer(world or init("solo"), model, task, samples, lr=0.1, global_batch=16, **options)


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    folder = tmp_path_factory.mktemp("own")
    training = trainer(network(4), load(write(folder / "a.csv", ["ash", "beech", "cedar", "elm"])))
    mpitrain.fit(training, folder / "run", progress="none")
    return folder / "run", training.model.predict(RAW)


RAW = np.array([[1, 0, 900, 1.01], [0, 1, 1200, 0.98]])


@pytest.mark.thorough(except_for=["load-pipeline=2-2"])
@pytest.mark.parametrize(("mesh", "ranks"), [("data=3", 3), ("pipeline=2", 2), ("data=5", 5), ("data=4,pipeline=2", 8)])
@pytest.mark.parametrize("way", ["initial", "load"])
def test_a_program_gets_the_same_on_any_mesh(own, tmp_path, mesh, ranks, way):
    (run, before), samples = own, load(write(tmp_path / "b.csv", ["beech", "cedar", "elm", "fir"], seed=1))

    def program(world):
        model = mpitrain.load(run, network(4)) if way == "load" else network(4)
        return trainer(model, samples, world, mesh=mesh, initial=None if way == "load" else run).predict(RAW)

    np.testing.assert_allclose(virtual.run(program, ranks).results[-1][:, :3], before[:, 1:], atol=1e-5)


def test_only_new_classes_get_a_new_head_and_numbers_stand_for_names(own, tmp_path):
    run, before = own
    text = write(tmp_path / "b.csv", ["ash", "beech"]).read_text()
    (tmp_path / "b.csv").write_text(text.replace("ash", "oak").replace("beech", "yew"))
    samples = load(tmp_path / "b.csv")
    expected = load_file(run / "weights.safetensors")
    expected |= {name: array for name, array in trainer(network(2), samples).weights() if name[0] == "b"}
    np.testing.assert_equal(dict(trainer(network(2), samples, initial=run).weights()), expected)
    numbered = Features("numbered", 4, RAW.repeat(8, 0), np.arange(16) % 4, RAW, np.arange(2))
    np.testing.assert_allclose(trainer(network(4), numbered, initial=run).predict(RAW), before, atol=1e-5)


def prices(folder):
    """Train a run on prices. Return it, and samples with another mean."""
    columns = ("u", "v", "soil", "price")
    first, second = (write(folder / f"{t[1]}.csv", t, columns=columns) for t in (["ash", "cedar"], ["ash", "elm"]))
    mpitrain.fit(trainer(network(1), load(first, target="price"), task=NUMBERS), folder / "run", progress="none")
    return folder / "run", load(second, target="price")


def test_arrays_of_a_program_get_the_scale_of_the_targets(tmp_path):
    run, _ = prices(tmp_path)
    samples = Features("own", None, RAW.repeat(8, 0), 5 * RAW[:, 2].repeat(8), RAW, 5 * RAW[:, 2])
    second, expected = (
        trainer(network(1), samples, task=NUMBERS, initial=run),
        mpitrain.load(run, network(1)).predict(RAW),
    )
    np.testing.assert_allclose(second.predict(RAW), expected, rtol=1e-5)
    assert second.evaluate().score == pytest.approx(np.sqrt(np.mean((expected[:, 0] - 5 * RAW[:, 2]) ** 2)), rel=1e-4)


@pytest.mark.thorough
def test_a_run_that_began_with_its_own_scale_of_targets_keeps_it(tmp_path, monkeypatch, capsys):
    run, samples = prices(tmp_path)

    def train(folder, steps):
        training = trainer(network(1), samples, task=NUMBERS, initial=run, steps=steps)
        return mpitrain.fit(training, tmp_path / folder, progress="none")

    with monkeypatch.context() as patch:  # as in 0.3.0
        patch.setattr("mpitrain.training.weights.matching.Matching._scale_targets", lambda *_: None)
        train("paused", 1)
        straight = train("straight", 3)
    resumed = train("paused", 3)
    assert (resumed["parameters_sha256"], resumed["test_rmse"]) == (
        straight["parameters_sha256"],
        straight["test_rmse"],
    )
    assert "have changed" not in capsys.readouterr().err


def test_users_and_items_are_matched_by_id(here):
    draw = np.random.default_rng(0)
    rows = [f"u{draw.integers(1, 6)},i{draw.integers(1, 5)},{draw.integers(1, 6)}\n" for _ in range(200)]
    for name, more in {"a": [], "b": ["u0,i0,5\n"] * 40}.items():
        with open(f"{name}.csv", "w") as file:
            file.writelines(["user,item,rating\n", *rows, *more])
    assert here("--data", "a.csv", "--folder", "a", "--hidden", 8, "--epochs", 2)[0] == 0
    code, out, _ = here("--data", "b.csv", "--folder", "b", "--init-weights", "a", *STILL)
    assert code == 0 and "the ids of user of the starting weights are matched by name; new: u0\n" in out
    np.testing.assert_allclose(outputs(here, "b", "a.csv"), outputs(here, "a", "a.csv"), atol=1e-5)
