"""Targets of several numbers, and targets for each pixel or step: their loss and score, whichever class holds them."""

import json
import runpy
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from refusals import refused

import mpitrain
from mpitrain import Trainer, virtual
from mpitrain.data import IGNORED, Batch, Features, Images, Series, Stream, from_dataset, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, LIKED, NUMBERS, unet
from mpitrain.nn import Linear, Sequential
from mpitrain.testing import assert_equals_serial

RELEASED = Path(__file__).parents[1] / "released"
SIDES = {Features: (), Series: (5,), Images: (5, 6)}
HOLDERS = ("class", "from_dataset", "Stream", "file by name", "file")


def drawn(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=shape).astype(np.float32)


def held(holder, kind, classes, x, y, folder):
    """The same samples to train on and held out."""
    if holder == "class":
        return kind("own", classes, x, y, x, y)
    if holder == "from_dataset":
        items = list(zip(x, y, strict=True))
        return from_dataset(items, items)
    if holder == "Stream":
        return Stream(lambda step: (x, y), 1, held_out=(x, y))
    names = kind.kind, "labels" if classes else "targets"
    arrays = {f"{part}_{name}": one for part in ("train", "test") for name, one in zip(names, (x, y), strict=True)}
    np.savez(folder / "own.npz", **arrays)
    return load(folder / "own.npz") if holder == "file" else load("arrays", folder / "own.npz")


def judged(samples, task, x, ranks=1):
    """Outputs, evaluation and first step of a linear network. All samples make one batch."""

    def main(world):
        size = None if isinstance(samples, Stream) else len(x)
        with Trainer(world, Sequential(Linear(2, 3)), task, samples, lr=0.1, global_batch=size) as trainer:
            return trainer.predict(x), trainer.evaluate(), trainer.step()

    return virtual.run(main, ranks).results[-1]


@pytest.mark.thorough
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize(("kind", "ranks"), [(Features, 1), (Series, 2), (Images, 3)])
def test_numbers_have_the_loss_and_the_rmse_of_numpy(holder, kind, ranks, tmp_path):
    x, y = drawn(11, *SIDES[kind], 2), drawn(11, *SIDES[kind], 3, seed=1) * np.float32([1, 2, 5])
    outputs, *results = judged(held(holder, kind, None, x, y, tmp_path), NUMBERS, x, ranks)
    errors = abs(outputs - y) / (y.reshape(-1, 3).std(axis=0) if holder == "file" else 1)  # a path's are scaled
    loss = np.where(errors < 1, errors**2 / 2, errors - 0.5).sum(axis=-1).mean()
    for result in results:
        assert (result.loss, result.score) == pytest.approx((loss, np.sqrt(np.mean((outputs - y) ** 2))), rel=1e-5)


@pytest.mark.thorough(except_for=["Series-5-False-file by name", "Images-8-True-file by name"])
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize(("kind", "ranks", "ignored"), [(Series, 5, False), (Images, 1, False), (Images, 8, True)])
def test_masks_have_the_loss_and_the_accuracy_of_numpy(holder, kind, ranks, ignored, tmp_path):
    x, y = drawn(11, *SIDES[kind], 2), drawn(11, *SIDES[kind], 3, seed=1).argmax(axis=-1)
    y[9:, :3] = IGNORED if ignored else 0
    outputs, *results = judged(held(holder, kind, 3, x, y, tmp_path), CLASSES, x, ranks)
    logits, labels = outputs[y >= 0], y[y >= 0]
    loss = np.mean(np.log(np.exp(logits).sum(axis=1)) - logits[np.arange(len(labels)), labels])
    for result in results:
        assert (result.loss, result.score) == pytest.approx((loss, np.mean(logits.argmax(axis=1) == labels)), rel=1e-5)


def test_the_rmse_is_of_the_numbers_that_count():
    x, y, counted = drawn(4, 5, 2), drawn(4, 5, 3, seed=1), drawn(4, 5, 3, seed=2) > 0
    stream = Stream(lambda step: Batch(x, y, target_mask=counted), 1, example=x)
    with Trainer(SoloWorld(), Sequential(Linear(2, 3)), NUMBERS, stream, lr=0.1) as trainer:
        expected = np.sqrt(np.mean((trainer.predict(x) - y)[counted] ** 2))
        assert trainer.step().score == pytest.approx(expected, rel=1e-5)


def test_several_decisions_of_a_sample_have_an_accuracy_of_at_most_one():
    x, y = drawn(11, 2), (drawn(11, 3, seed=1) > 0).astype(np.float32)
    outputs, evaluation, _ = judged(Features("own", None, x, y, x, y), LIKED, x)
    assert evaluation.score == pytest.approx(np.mean((outputs > 0) == y))


def test_a_run_of_a_release_keeps_its_loss_and_gets_the_right_rmse(tmp_path):
    shutil.copytree(RELEASED / "a2523c3/fields", tmp_path / "run")
    program = runpy.run_path(str(RELEASED / "inputs/fields.py"))
    program["train"](SoloWorld(), tmp_path / "run", 5)  # its next checkpoint must remember that, too
    summary, outputs = program["train"](SoloWorld(), tmp_path / "run", 8)
    released = json.loads((RELEASED / "a2523c3/fields.json").read_text())
    assert summary["test_loss"] == pytest.approx(released["test_loss"], rel=1e-4)
    assert summary["test_rmse"] == pytest.approx(np.sqrt(np.mean((outputs - 2 * program["X"][:4]) ** 2)), rel=1e-5)


def test_the_best_weights_of_a_release_are_not_replaced_by_worse_ones(tmp_path):
    shutil.copytree(RELEASED / "a2523c3/fields_best", tmp_path / "run")
    program = runpy.run_path(str(RELEASED / "inputs/fields_best.py"))
    summary = program["train"](SoloWorld(), tmp_path / "run", 6)
    best, held_out = mpitrain.load(tmp_path / "run", program["network"](), best=True), program["X"][:16]
    rmse = np.sqrt(np.mean((best.predict(held_out) - held_out) ** 2))
    assert (summary["best"]["epoch"], summary["steps"]) == (1, 8)  # it stops at the first worse epoch
    assert summary["best"]["value"] == pytest.approx(rmse, rel=1e-4) and rmse < summary["test_rmse"]


@pytest.mark.parametrize(
    "mesh", ["data=3", *(pytest.param(f"data={ranks}", marks=pytest.mark.thorough) for ranks in (2, 5, 8))]
)
def test_unet_learns_on_many_ranks_what_it_learns_on_one(mesh):
    x = drawn(9, 5, 6, 2)
    masks = np.where(x[..., 1] > 1, IGNORED, x[..., 0] > 0)
    samples = Images("masks", 2, x[2:], masks[2:], x[:2], masks[:2], augment=True)
    assert_equals_serial(unet(samples.shape, 2, (2, 3)), samples, mesh=mesh, steps=2, tolerance=1e-6)


def test_masks_move_with_their_images():
    x = np.arange(12 * 16 * 24).reshape(12, 16, 24, 1)
    samples = Images("masks", x.size, x, x[..., 0], x, x[..., 0], augment=True)
    moved = samples.augmented(Batch(x, x[..., 0]), np.arange(12), 0, 0)
    assert (moved.inputs[..., 0] == moved.targets).all() and (moved.inputs != x).mean() > 0.5
    assert "expected 16 x 24" in refused(replace, samples, train_targets=x[:, 2:, :, 0], test_targets=x[:, 2:, :, 0])


@pytest.mark.parametrize(
    ("shape", "dtype", "remedy"),
    [
        ((4, 1), int, "labels.ravel().astype(int)"),
        ((4, 5, 6), float, "labels.astype(int)"),
        ((4, 5, 6, 1), int, "labels[..., 0].astype(int)"),
        ((4, 5, 6, 2), int, "labels.argmax(axis=-1)"),
    ],
)
def test_the_remedy_for_labels_works(shape, dtype, remedy):
    x, labels = drawn(4, 5, 6, 1), np.zeros(shape, dtype)
    assert f": {remedy};" in refused(Images, "own", 2, x, labels, x, labels)
    Images("own", 2, x, eval(remedy), x, eval(remedy))


X = drawn(30, 7, 9, 2)
TINY = "--channels", 4, 4, "--progress", "none"


@pytest.mark.thorough
def test_masks_from_the_first_look_to_the_export(here, tmp_path):
    masks = np.where(X[..., 0] > 0, 255, 0).astype(np.uint8)
    np.savez(tmp_path / "own.npz", images=X, masks=masks)
    np.savez(tmp_path / "other.npz", images=X[:, :5, :4], masks=masks[:, :5, :4])
    assert "masks: for each pixel, 2 classes: 0 (" in here("data", "own.npz")[1]
    options = "--data", "own.npz", *TINY, "--epochs", 10, "--lr", 0.05
    assert here(*options, "--folder", "whole")[0] == here(*options, "--folder", "run", "--steps", 5)[0] == 0
    assert here(*options, "--folder", "run")[0] == 0
    assert len({(tmp_path / run / "weights.safetensors").read_bytes() for run in ("whole", "run")}) == 1
    assert here("predict", "run", "other.npz", "-o", "out.npy")[0] == 0
    found = 255 * np.load(tmp_path / "out.npy").argmax(axis=-1)
    accuracy = np.mean(found == masks[:, :5, :4])
    assert accuracy > 0.8 and f"{accuracy:.2%}" in here("eval", "run", "--data", "other.npz")[1]
    assert (np.loadtxt(here("predict", "run", "other.npz")[1].splitlines()) == found.reshape(30, -1)).all()
    assert here("predict", "run", "other.npz", "-o", "out.csv")[1] == "out.csv: 600 rows\n"
    sample, row, column, label, _ = np.loadtxt(tmp_path / "out.csv", delimiter=",", skiprows=1).astype(int).T
    assert (found[sample - 1, row - 1, column - 1] == label).all()
    assert here("checkpoint", "export", "run")[0] == 0


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("x", "y", "expected"),
    [
        (np.moveaxis(X, -1, 1), np.moveaxis(100 + 9 * X, -1, 1), 100 + 9 * X),
        (X[:, 0], X[:, 0, :, 0], X[:, 0, :, :1]),
    ],
    ids=["images with channels first", "series"],
)
def test_numbers_are_predicted_in_their_own_unit(here, tmp_path, x, y, expected):
    np.savez(tmp_path / "own.npz", x=x, y=y)
    assert here("--data", "own.npz", *TINY, "--epochs", 1, "--folder", "run")[0] == 0
    np.savez(tmp_path / "new.npz", x=x + 0.01, y=y)
    assert here("predict", "run", "new.npz", "-o", "out.npy")[0] == 0
    rmse = np.sqrt(np.mean((np.load(tmp_path / "out.npy") - expected) ** 2))
    said = here("eval", "run", "--data", "new.npz")[1]
    assert float(said.split("RMSE ")[1].split()[0]) == pytest.approx(rmse, rel=1e-3)


@pytest.mark.parametrize(
    ("labels", "model", "said"),
    [
        (X[..., 0] > 0, "cnn", "each pixel, expected one for each sample for model cnn; use --model unet"),
        (X[:, 0, 0, 0] > 0, "unet", "each sample, expected one for each pixel for model unet; use --model cnn"),
        (X[:, 1:, :, 0] > 0, "unet", "6 x 9 for a sample, expected a class or a row of numbers for each sample, or"),
    ],
)
def test_targets_that_do_not_suit(here, tmp_path, labels, model, said):
    np.savez(tmp_path / "own.npz", images=X, labels=labels)
    code, _, err = here("--data", "own.npz", "--model", model)
    assert code == 2 and said in err


def test_a_row_of_numbers_as_long_as_its_series_stays_a_row_for_a_program(tmp_path):
    np.savez(tmp_path / "own.npz", series=X[:10, 0], targets=X[:10, 0, :, 0])
    samples = load(tmp_path / "own.npz")
    assert samples.count and samples.batch(slice(2))[1].shape == (2, 9)
