"""The precision int16: trainings follow those in float32 on any mesh, and all but their large products is the same."""

import json
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
from kernel_paths import INSTALLED, forced, load

import mpitrain
from mpitrain import Learner, StepTrainer, Trainer, nn, virtual
from mpitrain.base import native
from mpitrain.data import from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import NUMBERS
from mpitrain.ops import product_precision
from mpitrain.ops.integer_matmul import integer_product
from mpitrain.parallel import SHARDED
from mpitrain.training.loop.summary import digest

PATH = next((path for path in INSTALLED if hasattr(load(path)[1], "integer_matmul")), "numpy")
WIDTH, BATCH = 256, 64  # of 8 rows each
X = np.random.default_rng(0).standard_normal((BATCH, 8, WIDTH), np.float32)
Y = np.tanh(X[..., ::-1])


@pytest.fixture(autouse=True)
def on_integers():
    with forced(PATH):
        yield


class Gate(nn.Module):
    def __init__(self):
        self.weight = nn.Weight((WIDTH, WIDTH), nn.initialise.lecun_normal)

    def __call__(self, x):
        return x * np.tanh(x @ self.weight)


def network():
    return nn.Sequential(up=nn.Linear(WIDTH, WIDTH, activation="gelu"), down=nn.Linear(WIDTH, WIDTH), gate=Gate())


def samples(times=1):
    pairs = list(zip(X, Y, strict=True))
    return from_dataset(times * pairs, pairs)


def trainer_of(world, precision="int16", **options):
    options = {"lr": 0.1, "global_batch": BATCH, "epochs": 4} | options
    return Trainer(world, network(), NUMBERS, samples(options["global_batch"] // BATCH), precision=precision, **options)


def first_gradients(world, precision="int16", **options):
    with trainer_of(world, precision, **options) as trainer:
        trainer.step()
        return trainer.gradients()


def assert_close_but_rounded(found, expected):
    for name, exact in expected.items():
        assert 1e-5 < np.linalg.norm(found[name] - exact) / np.linalg.norm(exact) < 1e-3, name


@pytest.mark.thorough(except_for=["1-options0", "2-options2"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, {}),
        (3, {"strategy": SHARDED["parameters"]}),
        (2, {"mesh": "pipeline=2", "microbatches": 2}),
        (2, {"mesh": "tensor=2"}),
        (5, {"global_batch": 2 * BATCH, "recompute": True}),
        (8, {"global_batch": 2 * BATCH, "mesh": "data=4,pipeline=2", "microbatches": 2}),
    ],
)
def test_gradients_are_those_of_float32_but_for_rounding(ranks, options):
    exact = first_gradients(SoloWorld(), "fp32")
    assert_close_but_rounded(virtual.run(partial(first_gradients, **options), ranks).results[0], exact)


def test_a_step_of_the_programs_own():
    def gradients(precision):
        learner = Learner(network(), mpitrain.optim.SGD, lr=0.1)

        def step(batch):
            learner.learn(lambda batch: np.mean((learner(batch.inputs) - batch.targets) ** 2, axis=(1, 2)), batch)

        with StepTrainer(
            SoloWorld(), {"net": learner}, step, samples(), global_batch=BATCH, precision=precision
        ) as trainer:
            trainer.step()
            return trainer.gradients()

    assert_close_but_rounded(gradients("int16"), gradients("fp32"))


def test_predictions_are_the_definitions_and_other_trainers_keep_their_bits():
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    with Trainer(SoloWorld(), model, NUMBERS, samples(), lr=0.1, global_batch=BATCH, precision="int16") as trainer:
        before = first_gradients(SoloWorld(), "fp32")
        trainer.step()
        weight = dict(trainer.weights())["weight"]
        expected = integer_product(X.reshape(-1, WIDTH), weight).reshape(X.shape)
        assert (trainer.predict(X) == expected).all()
        np.testing.assert_allclose(model.predict(X), X @ weight, atol=1e-5)
        assert all((one == before[name]).all() for name, one in first_gradients(SoloWorld(), "fp32").items())


@pytest.mark.thorough(except_for=["3-options1"])
@pytest.mark.parametrize(
    ("ranks", "options"), [(2, {"mesh": "pipeline=2"}), (3, {}), (4, {"strategy": SHARDED["parameters"]})]
)
def test_reproducible_runs_have_the_same_bits_on_any_ranks(ranks, options):
    def run(world, precision="int16", **options):
        with trainer_of(world, precision, reproducible=True, reproducible_parts=4, **options) as trainer:
            return [trainer.step().loss for _ in range(2)], trainer.evaluate().loss, digest(trainer)

    assert virtual.run(partial(run, **options), ranks).results[0] == run(SoloWorld()) != run(SoloWorld(), "fp32")


def test_a_processor_that_would_not_gain_says_so_and_computes_in_float32(caplog, tmp_path):
    with forced("portable"):
        exact, found = (first_gradients(SoloWorld(), precision) for precision in ("fp32", "int16"))
        summary = mpitrain.fit(trainer_of(SoloWorld(), epochs=1), tmp_path)
    assert all((found[name] == one).all() for name, one in exact.items()) and summary["precision"] == "fp32"
    assert "precision int16 would be no faster, since the kernels have no AVX2: products are computed in" in caplog.text


def test_avx512_needs_vnni(monkeypatch):
    monkeypatch.setattr(native, "kernel_path", lambda: native.KernelPath("avx512", SimpleNamespace()))
    assert product_precision.lack_of_integers() == "the processor has AVX-512 without VNNI"


@pytest.mark.skipif(PATH == "numpy", reason="no kernel on integers")
@pytest.mark.parametrize("batch", [8, BATCH])
def test_the_summary_says_if_no_product_was_large(tmp_path, batch):
    with Trainer(
        SoloWorld(), network(), NUMBERS, samples(), lr=0.1, global_batch=batch, steps=1, precision="int16"
    ) as trainer:
        assert ("int16_unused" in mpitrain.fit(trainer, tmp_path)) == (batch == 8)


@pytest.mark.thorough
def test_commands_switch_it_on_and_off(here, tmp_path):
    rows = X.reshape(-1, WIDTH)
    np.savez(tmp_path / "data.npz", features=rows, targets=np.tanh(rows[:, :3]))
    start = ("--data", "data.npz", "--hidden", WIDTH, "--global-batch", 32, "--folder", "run")
    for steps, words in enumerate([start, ("--resume", "run", "--precision", "int16")], 1):
        code, _, said = here(*words, "--steps", steps)
        assert code == 0, said
    assert json.loads((tmp_path / "run/summary.json").read_text())["precision"] == "int16"
    with forced(PATH) as called:
        scored = [here("eval", "run", "--data", "data.npz", "--precision", one) for one in ("fp32", "int16")]
    assert [code for code, *_ in scored] == [0, 0] and ("integer_matmul" in called or PATH == "numpy")
    for command in (("eval", "run"), ("predict", "run", "data.npz")):
        code, _, said = here(*command, "--device", "emulated", "--precision", "int16")
        assert (code, said) == (2, "mpitrain: precision 'int16': expected fp32 on a GPU\n")
    for precision in ("fp32", "int16"):
        assert here("predict", "run", "data.npz", "-o", f"{precision}.npy", "--precision", precision)[0] == 0
    assert_close_but_rounded(*({"": np.load(tmp_path / f"{name}.npy")} for name in ("int16", "fp32")))
    loaded = [mpitrain.load(tmp_path / "run", precision=precision).predict(rows) for precision in ("int16", "fp32")]
    assert_close_but_rounded(*({"": one} for one in loaded))
    with pytest.raises(UsageError, match=r"^precision 'bf16': expected fp32 or int16 on a CPU$"):
        mpitrain.load(tmp_path / "run", precision="bf16")
    assert here("--resume", "run", "--precision", "fp32", "--steps", 3)[0] == 0
    stored = (tmp_path / "run/config.toml").read_text()
    code, _, said = here("--resume", "run", "--precision", "bf16")
    assert code == 2 and "--precision fp32" in said and (tmp_path / "run/config.toml").read_text() == stored
