"""The precision bf16 on CPUs, on each kind of tile: trainings follow float32 on any mesh, and commands take it."""

import json
from contextvars import ContextVar
from functools import partial
from unittest import mock

import numpy as np
import pytest
from kernel_paths import INSTALLED, TILES, forced, tiles_of
from ml_dtypes import bfloat16

import mpitrain
from mpitrain import Trainer, nn, virtual
from mpitrain.base import native
from mpitrain.data import from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, NUMBERS, gpt
from mpitrain.models.recipe import Size
from mpitrain.ops.panels import Panels
from mpitrain.parallel import SHARDED
from mpitrain.parallel.frozen import FrozenWeights
from mpitrain.training.loop import summary as summaries

AMX, VECTORS = (name if name in TILES else f"{name} in plain C" for name in ("amx", "avx512_bf16"))
PATHS = [AMX, VECTORS, INSTALLED[0]]
IDS = np.random.default_rng(0).integers(50, size=(16, 21))


def trainer_of(world, precision="bf16", **options):
    pairs = list(zip(IDS[:, :-1], IDS[:, 1:], strict=True))
    model, samples = gpt(Size(layers=2, width=48, heads=2, sequence=20), classes=50), from_dataset(pairs, pairs)
    options = {"lr": 0.1, "global_batch": 16, "epochs": 20} | options
    return Trainer(world, model, CLASSES, samples, precision=precision, **options)


def first_gradients(world, precision="bf16", **options):
    with trainer_of(world, precision, **options) as trainer:
        trainer.step()
        return np.concatenate([np.ravel(one).astype(float) for _, one in sorted(trainer.gradients().items())])


def distance(found, exact):
    return np.linalg.norm(found - exact) / np.linalg.norm(exact)


@pytest.mark.thorough(except_for=[f"{AMX}-1-options0", f"{VECTORS}-2-options2"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, {}),
        (3, {"strategy": SHARDED["parameters"]}),
        (2, {"mesh": "tensor=2"}),
        (2, {"mesh": "sequence=2"}),
        (5, {"recompute": True}),
        (8, {"mesh": "data=4,pipeline=2", "microbatches": 2}),
    ],
)
@pytest.mark.parametrize("path", PATHS)
def test_gradients_are_those_of_float64_but_for_rounding(path, ranks, options):
    exact = first_gradients(SoloWorld(), "fp64")
    with forced(path) as called:
        found = virtual.run(partial(first_gradients, **options), ranks).results[0]
    assert 1e-3 < distance(found, exact) < 2e-2 and {"matmul", "attention_backward"} <= called


@pytest.mark.thorough(except_for=[VECTORS])
@pytest.mark.parametrize("path", PATHS)
def test_bits_depend_on_neither_ranks_nor_threads_nor_replays(path):
    def run(world, **options):
        with trainer_of(world, **options) as trainer:
            return [trainer.step().loss for _ in range(4)], summaries.digest(trainer)

    reproducible = partial(run, reproducible=True, reproducible_parts=4)
    with forced(path):
        plain, expected = run(SoloWorld(), graphs=False), reproducible(SoloWorld())
    with forced(path, threads=3):
        assert virtual.run(reproducible, 3).results[0] == expected
        assert run(SoloWorld(), graphs=False) == run(SoloWorld(), graphs=True) == plain


@pytest.mark.parametrize("reproducible", [False, True])
def test_replicas_on_different_tiles_stay_identical_but_are_not_reproducible(reproducible, monkeypatch):
    def run(world):
        own.set(tiles_of(PATHS[world.rank]))
        with trainer_of(world, reproducible=reproducible) as trainer:
            return [trainer.step().loss for _ in range(3)], trainer.strategy.values.tobytes()

    own = ContextVar("tiles")
    monkeypatch.setattr(native, "open_tiles", lambda names: own.get())
    if reproducible:
        with pytest.raises(UsageError, match=r"compute in different ways \(.*, amx; .*, avx512_bf16; "):
            virtual.run(run, 3)
    else:
        first, *others = virtual.run(run, 3).results
        assert others == [first, first]


@pytest.mark.parametrize(
    "function",
    [np.exp, np.negative, lambda x: x * 1e-3, lambda x: 3 - x, lambda x: x * x[:1, :1], lambda x: x / x[::-1], np.max],
)
def test_large_arrays_on_the_tape_are_computed_in_float32_and_rounded_once(function):
    x = np.random.default_rng(0).standard_normal((131, 7, 151)).astype(bfloat16)
    found = []
    mpitrain.grad(lambda x: found.append(function(x)) or found[0].sum())(x)
    assert found[0].dtype == bfloat16
    np.testing.assert_array_equal(found[0].value, function(x.astype(np.float32)).astype(bfloat16))


def test_a_rank_without_samples_meets_a_large_table():
    x, table = np.ones((0, 256, 384), bfloat16), np.ones((256, 384), bfloat16)
    assert not mpitrain.grad(lambda table: (x + table).sum())(table).any()


@pytest.mark.parametrize(
    ("tiles", "precision", "share", "hinted"),
    [
        (("amx",), "fp32", 0.6, True),
        (("amx",), "fp32", 0.4, False),
        ((), "fp32", 0.6, False),
        (("amx",), "bf16", 1, False),
    ],
)
def test_float32_gets_a_hint_if_large_products_take_its_time(tmp_path, monkeypatch, tiles, precision, share, hinted):
    def faster_tiles(trainer, seconds, real=summaries._faster_tiles):
        """Give the large products, if there were any, a share of the time that no clock decides."""
        return real(trainer, trainer.products.large_seconds / share)

    rows = list(zip(*np.ones((2, 128, 128), np.float32), strict=True))
    with forced(AMX):
        monkeypatch.setattr(summaries, "_faster_tiles", faster_tiles)
        path = native.kernel_path()._replace(tiles=tiles)
        with mock.patch.object(native, "kernel_path", lambda: path):
            options = {"lr": 0.001, "global_batch": 128, "steps": 1, "precision": precision}
            with Trainer(SoloWorld(), nn.Linear(128, 128), NUMBERS, from_dataset(rows, rows), **options) as trainer:
                summary = mpitrain.fit(trainer, tmp_path)
    assert summary.get("bf16_tiles") == ("amx" if hinted else None)
    assert summary["kernels"].startswith("amx, " if precision == "bf16" else INSTALLED[0])


@pytest.mark.thorough
def test_eval_predict_and_generate(here, tmp_path, monkeypatch):
    rows = np.random.default_rng(0).standard_normal((200, 40), np.float32)
    np.savez(tmp_path / "data.npz", features=rows, targets=np.tanh(rows[:, :3]))
    assert (
        here("--data", "data.npz", "--steps", 5, "--global-batch", 32, "--precision", "bf16", "--folder", "run")[0] == 0
    )
    loss = json.loads((tmp_path / "run/summary.json").read_text())["test_loss"]
    code, shown, _ = here("eval", "run", "--precision", "bf16")
    assert code == 0 and float(shown.partition("loss ")[2].partition(",")[0]) == pytest.approx(loss, rel=1e-3)
    copies = []
    monkeypatch.setattr(
        FrozenWeights, "close", lambda self, close=FrozenWeights.close: copies.extend(self._copies) or close(self)
    )
    for precision in ("fp32", "bf16"):
        assert here("predict", "run", "data.npz", "-o", f"{precision}.npy", "--precision", precision)[0] == 0
    assert 1e-4 < distance(*(np.load(tmp_path / f"{name}.npy") for name in ("bf16", "fp32"))) < 2e-2

    assert copies and all(name.endswith("bias") for name in copies)  # the ranks of a node share the matrices

    made = []
    monkeypatch.setattr("mpitrain.inference.panel_weights.Panels", lambda *given: made.append(given) or Panels(*given))
    for precision in ("fp32", "bf16"):
        small = ("--model", "gpt", "--layers", 1, "--width", 32, "--sequence", 16, "--eval-samples", 8)
        assert here(*small, "--steps", 2, "--precision", precision, "--folder", precision)[0] == 0
        made.clear()
        assert len(mpitrain.generate(tmp_path / precision, ["The "], max_new_tokens=5)) == 1
        expected = ("bfloat16", True) if precision == "bf16" else ("float32", False)
        assert {(matrix.dtype.name, on_tiles) for matrix, on_tiles in made} == {expected}


@pytest.mark.thorough
@pytest.mark.parametrize(("speed", "refused"), [(0.002, True), (0.05, False)])
def test_a_forecast_whose_changes_would_be_rounded_away_is_refused(here, tmp_path, speed, refused):
    import xarray

    time, (y, x) = np.arange(40), np.mgrid[:8, :8] * np.pi / 4
    field = (285 + 10 * np.sin(x - speed * time[:, None, None]) * np.cos(y)).astype(np.float32)
    hours = np.datetime64("2020-01-01", "ns") + time * np.timedelta64(1, "h")
    xarray.Dataset({"T": (("time", "y", "x"), field)}, {"time": hours}).to_netcdf(tmp_path / "field.nc")
    train = ("--data", "field.nc", "--lead", 1, "--target", "T", "--channels", 4, 4, "--steps", 1)
    assert here(*train, "--folder", "run")[0] == 0
    for command in (train, ("eval", "run"), ("predict", "run", "field.nc", "-o", "next.npy")):
        code, _, said = here(*command, "--precision", "bf16")
        assert code == (2 if refused else 0), said
        assert said.endswith("would round away; expected 0.0078 or more: use --precision fp32\n") == refused
