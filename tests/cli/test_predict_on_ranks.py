"""`predict` and `eval` on many ranks give what one process gives; ensembles; commands that need one rank."""

import csv
import shutil
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from commands_on_ranks import on_ranks
from deadlines import LIMIT
from published import write_data, write_model
from task_data import write_task_data

import mpitrain
from mpitrain import nn, virtual
from mpitrain.cli import main
from mpitrain.data import Features
from mpitrain.errors import UsageError
from mpitrain.inference import frozen_network
from mpitrain.parallel import frozen

thorough = pytest.mark.thorough
X = np.random.default_rng(0).normal(5, 2, (1009, 3)).astype(np.float32)
FIELDS = np.random.default_rng(0).random((11, 9, 6, 2), np.float32)


def train(line):
    with pytest.raises(SystemExit) as ending:
        main([*line.split(), "--progress", "none"])
    assert ending.value.code == 0


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    np.savez(folder / "numbers.npz", features=X[:90], targets=1000 + X[:90, :2] * 50)
    np.savez(folder / "classes.npz", features=X[:90], labels=X[:90].argmax(axis=1))
    np.save(folder / "new.npy", X)
    for name in ("numbers", "classes"):
        train(f"--data {folder}/{name}.npz --hidden 6 8 4 --epochs 1 --folder {folder}/{name}")
    return folder


@pytest.fixture
def command(here, runs, tmp_path):
    """Runs a command in one process, beside the runs; gives what it prints."""
    shutil.copytree(runs, tmp_path, dirs_exist_ok=True)

    def run(line, code=0):
        found, out, err = here(*line.split())
        assert found == code, out + err
        return err if code else out

    return run


@pytest.mark.thorough
@pytest.mark.parametrize(("ranks", "samples"), [(2, 1009), (3, 1), (5, 331), (8, 1009)])
def test_ranks_write_the_bytes_of_one_process(command, ranks, samples, capsys):
    np.save("some.npy", X[:samples])
    for run, name in (("numbers", "out.npy"), ("classes", "out.csv")):
        command(f"predict {run} some.npy -o one{name}")
        assert on_ranks(ranks, f"predict {run} some.npy -o {name}") == [0] * ranks
        assert Path(name).read_bytes() == Path(f"one{name}").read_bytes()
    np.testing.assert_allclose(np.load("out.npy"), mpitrain.load("numbers").predict(X[:samples]), rtol=1e-6)
    expected = command("predict classes some.npy").splitlines()[-samples:]
    on_ranks(ranks, "predict classes some.npy")
    assert capsys.readouterr().out.splitlines() == expected


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("ranks", "mesh"),
    [(2, "tensor=2"), (3, "pipeline=3"), pytest.param(8, "pipeline=2,tensor=2", marks=thorough)],
)
def test_a_mesh_gives_the_same_up_to_rounding(command, ranks, mesh, capsys):
    assert on_ranks(ranks, f"predict numbers new.npy -o out.npy --mesh {mesh}") == [0] * ranks
    np.testing.assert_allclose(np.load("out.npy"), mpitrain.load("numbers").predict(X), rtol=1e-6)
    capsys.readouterr()
    assert on_ranks(ranks, f"eval numbers --mesh {mesh}") == [0] * ranks
    found = capsys.readouterr().out
    assert found == command("eval numbers")


@pytest.fixture
def placements(monkeypatch):
    """Gives the mesh of each network that is set up, and whether nodes have divided its weights."""
    seen, make = set(), frozen.FrozenWeights.__init__

    def watched(weights, mesh, *more):
        make(weights, mesh, *more)
        seen.add((str(mesh), weights.is_divided))

    monkeypatch.setattr(frozen.FrozenWeights, "__init__", watched)
    return seen


@thorough
def test_a_run_that_has_split_its_fields_predicts_on_slabs(command, placements):
    np.savez("fields.npz", images=FIELDS, targets=FIELDS[..., ::-1] ** 2)
    command("--data fields.npz --channels 2 3 --epochs 1 --virtual 2 --mesh space=2 --folder fields")
    for ranks, mesh in ((4, "data=2,space=2"), (3, "data=3")):
        placements.clear()
        assert (
            on_ranks(ranks, "predict fields fields.npz -o out.npy") + on_ranks(ranks, "eval fields") == [0] * 2 * ranks
        )
        assert placements == {(mesh, False)}
        np.testing.assert_allclose(np.load("out.npy"), mpitrain.load("fields").predict(FIELDS), atol=1e-5)


def little_memory(monkeypatch, nbytes):
    for module in (frozen, frozen_network):
        monkeypatch.setattr(module, "CONSTANT_FROM", 1)
    monkeypatch.setattr(frozen_network, "memory_for_each_rank", lambda *_: (nbytes, "that is free here"))


@pytest.mark.thorough
def test_nodes_divide_weights_that_are_too_large_for_one(command, placements, monkeypatch):
    command("--data numbers.npz --hidden 64 64 64 64 64 64 64 --epochs 1 --folder deep")
    expected = mpitrain.load("deep").predict(X)
    little_memory(monkeypatch, 80_000)
    assert "too little memory: the weights need 99 KiB on a node" in command("predict deep new.npy", 2)
    placements.clear()
    assert on_ranks(5, "predict deep new.npy -o out.npy") + on_ranks(5, "eval deep") == [0] * 10
    assert placements == {("data=5", True)}
    np.testing.assert_allclose(np.load("out.npy"), expected, rtol=1e-6)


@thorough
def test_gpus_that_are_too_small_form_a_pipeline(command, placements, monkeypatch):
    little_memory(monkeypatch, 300)
    assert on_ranks(4, "predict numbers new.npy -o out.npy --device emulated") == [0] * 4
    assert placements == {("data=2,pipeline=2", False)}
    np.testing.assert_allclose(np.load("out.npy"), mpitrain.load("numbers").predict(X), rtol=1e-5)


@thorough
@pytest.mark.parametrize("mesh", ["data=2", "tensor=2", "pipeline=2"])
@pytest.mark.parametrize(
    ("name", "data"), [("bert", "tags.conll"), ("bert", "reviews.csv --target stars"), ("wav2vec2", "sounds")]
)
def test_pretrained_models_with_masks(command, tmp_path, name, data, mesh):
    write_data(tmp_path), write_task_data(tmp_path)
    command(f"--model {write_model(tmp_path / 'tiny', name)} --data {data} --lora 2 --steps 2 --folder tuned")
    command(f"predict tuned {data.split()[0]} -o one.csv")
    assert on_ranks(2, f"predict tuned {data.split()[0]} -o two.csv --mesh {mesh}") == [0, 0]
    one, two = (list(csv.reader(Path(file).read_text().splitlines()))[1:] for file in ("one.csv", "two.csv"))
    assert [row[:-1] for row in one] == [row[:-1] for row in two]
    np.testing.assert_allclose(*([float(row[-1]) for row in rows] for rows in (one, two)), atol=2e-4)


def test_a_bad_sample_on_one_rank_ends_all_and_leaves_the_old_file(command):
    np.save("bad.npy", np.where(np.arange(len(X))[:, None] == 700, np.inf, X))
    Path("out.csv").write_text("earlier")
    told = on_ranks(3, "predict numbers bad.npy -o out.csv")
    assert len(set(told)) == 1 and told[0].startswith("bad.npy: some inputs are infinite")
    assert Path("out.csv").read_text() == "earlier" and not list(Path().glob("*unfinished"))


def test_a_fault_of_the_writer_ends_all_ranks(command, monkeypatch):
    monkeypatch.setattr("mpitrain.inference.outputs.table_output.SHEET_ROWS", 10)
    told = on_ranks(3, "predict numbers new.npy -o out.xlsx")
    assert len(set(told)) == 1 and told[0].startswith("--output out.xlsx: 1,009 rows of 3 columns, expected at most 9")


@thorough(one_in=2)
@pytest.mark.parametrize("name", ["out.npy", "out.csv", "out.parquet", "out.nc"])
def test_ten_times_the_samples_take_no_more_memory(command, name, monkeypatch):
    monkeypatch.setattr("mpitrain.training.scoring.prediction.TURN_BYTES", 1 << 14)
    monkeypatch.setattr("mpitrain.inference.outputs.table_output.CELLS_IN_GROUP", 1 << 12)
    peaks = []
    for samples in (100, 10_000, 100_000):
        np.save("many.npy", np.random.default_rng(0).normal(5, 2, (samples, 3)))
        tracemalloc.start()
        on_ranks(2, f"predict numbers many.npy -o {name}")
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[2] - peaks[1] < 90_000 * 4  # bytes: less than one number of each further sample


def test_inputs_names_the_file_or_its_arrays(command):
    expected = command("predict numbers new.npy")
    assert command("predict numbers --inputs new.npy") == command("predict --inputs new.npy numbers") == expected
    np.savez("two.npz", forecast=X, analysis=X[::-1])
    assert command("predict numbers two.npz --inputs forecast") == expected
    assert "expected a run and a file or folder of samples" in command("predict numbers", 2)
    assert "--output out.onnx: expected a table, .nc or .npy" in command("predict numbers new.npy -o out.onnx", 2)


@pytest.mark.thorough
@pytest.mark.parametrize("data", ["numbers", pytest.param("classes", marks=thorough)])
def test_a_sweep_is_an_ensemble_of_its_finished_trials(command, data):
    command(f"sweep --data {data}.npz --epochs 1 --vary hidden=4,5 --vary seed=0,1 --folder sweep")
    Path("sweep/hidden=5,seed=1/summary.json").unlink()
    trials = ("hidden=4,seed=0", "hidden=4,seed=1", "hidden=5,seed=0")
    each = np.stack([mpitrain.load(f"sweep/{name}").predict(X) for name in trials])
    each = each if data == "numbers" else np.exp(each) / np.exp(each).sum(axis=-1, keepdims=True)
    mean, spread = each.mean(axis=0), each.std(axis=0, ddof=1)
    assert on_ranks(3, "predict sweep new.npy -o out.npy") == [0] * 3
    np.testing.assert_allclose(np.load("out.npy"), np.hstack([mean, spread]), rtol=1e-4, atol=1e-5)
    command("predict sweep new.npy -o out.csv")
    header, first, *_ = csv.reader(Path("out.csv").read_text().splitlines())
    best = mean[0].argmax()
    if data == "numbers":
        assert header == ["row", "targets_1", "targets_2", "targets_1_spread", "targets_2_spread"]
    else:
        assert header == ["row", "class", "probability", "probability_spread"]
    expected = [*mean[0], *spread[0]] if data == "numbers" else [best, mean[0, best], spread[0, best]]
    np.testing.assert_allclose([float(cell) for cell in first[1:]], expected, rtol=1e-4, atol=1e-4)
    for name in trials[1:]:
        Path(f"sweep/{name}/summary.json").unlink()
    assert "a sweep with 1 finished trial, expected 2 or more" in command("predict sweep new.npy", 2)


class Twice(nn.Module):
    def __init__(self):
        self.linear = nn.Linear(3, 2)

    def __call__(self, x):
        return self.linear(x), np.tanh(x)


def test_a_program_shares_its_samples(command):
    samples, task = Features("x", None, X, X[:, :2], X, X[:, :2]), mpitrain.models.Task.from_function
    with mpitrain.init() as world:
        loss = task(lambda outputs, y: ((outputs[0] - y) ** 2).sum(axis=1))
        mpitrain.fit(mpitrain.Trainer(world, Twice(), loss, samples, lr=0.1, global_batch=500), "own", progress="none")

    def program(world):
        mpitrain.load("numbers", world=world).predict(np.load("new.npy", mmap_mode="r"), output="out.npy")
        network = mpitrain.load("numbers", world=world)
        assert network.predict(X[:0]).shape == (0, 2)
        with pytest.raises(UsageError, match="expected another file than the inputs"):
            network.predict(np.load("new.npy", mmap_mode="r"), output="new.npy")
        network = mpitrain.load("own", Twice(), world=world)
        with pytest.raises(UsageError, match="expected a model with one output"):
            network.predict(X, output="two.npy")
        with pytest.raises(UsageError, match="the ranks have different inputs"):
            network.predict(X + world.rank)
        return network.predict(X), network.predict(X[:0])

    for found, none in virtual.run(program, 3).results:
        np.testing.assert_equal(found, mpitrain.load("own", Twice()).predict(X))
        assert [one.shape for one in none] == [(0, 2), (0, 3)]
    np.testing.assert_equal(np.load("out.npy"), mpitrain.load("numbers").predict(X))


@thorough
@pytest.mark.parametrize("mesh", ["sequence=2", "expert=2", "pipeline=2", "tensor=2"])
def test_a_program_names_a_mesh(command, mesh):
    command("--model gpt --experts 2 --sequence 8 --steps 1 --folder gpt")
    ids = np.random.default_rng(0).integers(256, size=(3, 8))

    def program(world):
        network = mpitrain.load("gpt", world=world, mesh=mesh)
        return network.predict(ids), network.predict(ids[:, :4])

    for whole, short in virtual.run(program, 4).results:
        np.testing.assert_allclose(whole, mpitrain.load("gpt").predict(ids), atol=1e-5)
        np.testing.assert_allclose(short, whole[:, :4], atol=1e-5)


@pytest.mark.jobs
def test_real_ranks_predict_together_and_export_alone(command, mpitrain):
    command("predict numbers new.npy -o one.npy")
    assert mpitrain("run", "-n", 3, "predict", "numbers", "new.npy", "-o", "three.npy")[0] == 0
    assert Path("three.npy").read_bytes() == Path("one.npy").read_bytes()
    code, out, err = mpitrain("run", "-n", 2, "checkpoint", "export", "numbers")
    assert (code, out.count("weights.safetensors:"), err) == (0, 1, "")


@pytest.mark.jobs
@pytest.mark.parametrize("words", ["predict nothing new.npy", "checkpoint verify nothing", "generate nothing"])
def test_real_ranks_refuse_in_one_line(command, mpitrain, words):
    code, out, err = mpitrain("run", "-n", 2, *words.split())
    assert (code, out, err.count("mpitrain:")) == (2, "", 1) and "expected the folder of a run" in err


@pytest.mark.jobs
@pytest.mark.parametrize("words", ["predict numbers new.npy", "checkpoint export numbers"])
def test_ranks_with_commands_of_their_own_work_alone(command, launch, words):
    program = (
        "import os, sys; from mpitrain.launch.environment import environment_rank as rank; "
        f"os.execv(sys.executable, [sys.executable, *f'-m mpitrain {words} -o {{rank(os.environ).rank}}.out'.split()])"
    )
    job = launch(2, "-c", program)
    assert job.wait(LIMIT) == 0, job.stderr.read()
    assert Path("0.out").read_bytes() == Path("1.out").read_bytes()


@pytest.mark.jobs
@pytest.mark.parametrize("words", ["predict numbers new.npy", "checkpoint export numbers"])
def test_the_script_of_one_rank_runs_commands_without_the_others(command, launch, words):
    program = (
        "import os, subprocess, sys; from mpitrain.launch.environment import environment_rank as rank\n"
        "for name in ('a.out', 'b.out') * rank(os.environ).rank:\n"
        f"    subprocess.run([sys.executable, *'-m mpitrain {words} -o'.split(), name], check=True)"
    )
    job = launch(2, "-c", program)
    assert job.wait(LIMIT) == 0, job.stderr.read()
    assert Path("a.out").read_bytes() == Path("b.out").read_bytes()
