"""The commands that need no MPI, and what a user can get wrong: one line, exit code 2."""

import json
import subprocess
import sys
import tomllib
from dataclasses import fields

import numpy as np
import pytest

from mpitrain.base.messages.spelling import flag as option
from mpitrain.cli import main
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.training.command.config import Config


@pytest.mark.thorough(except_for=["epoch = 3"])
@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (
            "epoch = 3",
            "run.toml: unknown key 'epoch': expected some of algorithm, augment, average, axes, balance, ",
        ),
        ('epochs = "x"', "run.toml: epochs = 'x': expected a whole number"),
        ("epochs = 2.5", "run.toml: epochs = 2.5: expected a whole number"),
        ("epochs = true", "run.toml: epochs = True: expected a whole number"),
        ("hidden = [1.5]", "run.toml: hidden = [1.5]: expected a list of whole numbers"),
        ("hidden = 8", "run.toml: hidden = 8: expected a list of whole numbers"),
        ('lr = "0.1"', "run.toml: lr = '0.1': expected a number"),
        ("nesterov = 1", "run.toml: nesterov = 1: expected true or false"),
        ("name = 5", "run.toml: name = 5: expected text"),
        ("epochs = -1", "--epochs -1: expected 1 or more"),
        ("epochs = ", "--config run.toml: run.toml is not TOML (Invalid value (at end of document)), expected "),
    ],
)
def test_faults_in_a_file_are_one_line(here, tmp_path, content, fault):
    (tmp_path / "run.toml").write_text(content)
    code, out, err = here("--config", "run.toml")
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert err.startswith(f"mpitrain: {fault}")


@pytest.mark.thorough
def test_help_names_every_option_and_its_default(mpitrain):
    code, out, _ = mpitrain("help", "train", "all", COLUMNS="200")
    assert code == 0
    for field in fields(Config):
        assert (option(field.name) in out) == (field.name != "chosen")
    for default in ("[default: auto]", "[default: 1048576]", "[default: runs]"):
        assert default in out


@pytest.mark.thorough
def test_words_that_people_type_by_habit(mpitrain, tmp_path):
    options = ("--batch-size", 500, "--optimizer", "adam", "--learning-rate", 0.5, "--seed", "array", "--steps", 1)
    assert mpitrain(*options, SLURM_ARRAY_TASK_ID="7")[0] == 0
    (run,) = (tmp_path / "runs").iterdir()
    written = tomllib.loads((run / "config.toml").read_text())
    assert [written[name] for name in ("batch", "optimiser", "lr", "seed")] == [500, "adam", 0.5, 7]
    assert " -n 4 " in mpitrain("run", "-np", 4, "--dry-run")[1]
    assert mpitrain("--device", "gpu", "--steps", 1)[2].startswith("mpitrain: device cuda")


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_on_a_device_ends_with_its_summary(here):
    code, out, _ = here("--device", "emulated", "--hidden", 4, "--steps", 1)
    assert code == 0 and "│ emulated, fp32, " in out


@pytest.mark.thorough
def test_a_model_of_ones_own_is_a_line_in_models(launch, tmp_path):
    (tmp_path / "own.py").write_text(
        "from mpitrain.models import MODELS\n"
        "MODELS['own'] = MODELS['mlp']\n"
        "from mpitrain.cli import main\n"
        "main(['--model', 'own', '--steps', '1'])\n"
    )
    process = launch(0, "own.py")
    assert "-own" in process.communicate()[0] and process.returncode == 0


@pytest.mark.thorough
def test_a_table_of_numbers_trains_an_mlp(mpitrain, tmp_path):
    table = np.random.default_rng(0).normal(size=(1000, 3))
    np.savez(tmp_path / "table.npz", features=table, labels=(table[:, 0] > 0).astype(int))
    code, *_ = mpitrain("--data", "arrays", "--data-dir", "table.npz", "--epochs", 3, "--lr", 1)
    assert code == 0
    (run,) = (tmp_path / "runs").iterdir()
    assert json.loads((run / "summary.json").read_text())["test_accuracy"] > 0.9


@pytest.mark.thorough
def test_the_command_line_wins_over_the_file_and_the_file_over_defaults(mpitrain, tmp_path):
    (tmp_path / "run.toml").write_text("epochs = 1\nbatch = 500\nhidden = [6]\nseed = 7\n")
    code, _, err = mpitrain("--config", "run.toml", "--seed", 8, "--steps", 1, "--progress", "plain")
    assert (code, err) == (0, "")
    (run,) = (tmp_path / "runs").iterdir()
    written = tomllib.loads((run / "config.toml").read_text())
    assert (written["epochs"], written["batch"], written["hidden"], written["seed"]) == (1, 500, [6], 8)
    assert written.keys() == {option(f.name)[2:] for f in fields(Config)} - {
        "eval-every", "freeze", "patience", "reinitialise", "from-scratch", "lora", "class-weights", "balance",
        "experts", "experts-per-token", "reproducible", "reproducible-parts", "memory", "chosen",
        "channels", "clip", "compress", "data-dir", "init-weights", "mesh", "momentum", "network", "sequence",
        "shard", "slow", "stall-abort", "trace", "tuning", "virtual", "augment", "categories", "dates", "decimal",
        "encoding", "header", "ignore", "image-size", "inputs", "numbers", "separator", "sheet", "target", "tokenizer",
        "keep-rows", "lora-alpha", "lora-modules", "lead", "history", "rollout", "loss", "axes", "graphs",
        "missing", "serial-dates", "token-bits", "latency", "bandwidth", "topology", "non-iid", "replica-weights",
        "layers", "width", "heads", "schedule-steps", "eval-samples", "min-lr", "betas",
    }  # fmt: skip


@pytest.mark.thorough
def test_a_written_configuration_runs_the_same_again(mpitrain, tmp_path):
    options = ("--epochs", 1, "--batch", 500, "--hidden", 6, "--run-dir", "a", "--name", 'it"s', "--nesterov")
    assert mpitrain(*options)[0] == 0
    (first,) = (tmp_path / "a").iterdir()
    assert mpitrain("--config", first / "config.toml", "--run-dir", "b")[0] == 0
    (second,) = (tmp_path / "b").iterdir()
    assert (first / "weights.safetensors").read_bytes() == (second / "weights.safetensors").read_bytes()


@pytest.mark.thorough
def test_a_run_of_any_name_can_be_resumed(here, tmp_path):
    code, out, err = here("--hidden", "4", "--steps", "1", "--run-dir", "x[/b]y", "--name", "a\nb:smile:")
    assert (code, err) == (0, "") and "x[/b]y/" in out and "b:smile:" in out
    (run,) = (tmp_path / "x[/b]y").iterdir()
    assert run.name.endswith("-a\nb:smile:")
    assert here("--resume", str(run), "--steps", "2")[::2] == (0, "")


@pytest.mark.thorough
def test_a_resumed_run_may_learn_at_another_rate(here, tmp_path):
    assert here("--hidden", "4", "--steps", "1")[0] == 0
    (run,) = (tmp_path / "runs").iterdir()
    assert here("--resume", str(run), "--steps", "2", "--lr", "1e-6")[0] == 0
    rates = [json.loads(line)["lr"] for line in (run / "metrics.jsonl").read_text().splitlines() if "lr" in line]
    assert rates[0] > 1e-3 > rates[1] > 0


@pytest.mark.thorough
def test_a_resumed_run_takes_no_file_to_write_from_its_folder(here, tmp_path):
    """It may be from elsewhere. What it may write to is asked for anew."""
    options = ("--hidden", "4", "--steps", "1", "--trace", "first")
    assert here("train", "--virtual", "2", *options)[0] == 0
    (run,) = (tmp_path / "runs").iterdir()
    assert f'trace = "{tmp_path}/first"' in (run / "config.toml").read_text()
    (tmp_path / "first").write_text("mine")
    assert here("train", "--resume", str(run), "--steps", "2")[0] == 0
    assert here("train", "--resume", str(run), "--steps", "3", "--trace", "second")[0] == 0
    assert (tmp_path / "first").read_text() == "mine" and (tmp_path / "second").exists()


@pytest.mark.thorough
def test_a_run_in_its_folder_goes_on_as_it_was_begun(here, tmp_path):
    """Whatever the second command leaves out."""
    options = ("--hidden", "4", "--epochs", "2", "--batch", "500", "--keep", "1")
    assert here(*options, "--steps", "3", "--folder", "mine")[0] == 0
    begun = (tmp_path / "mine" / "config.toml").read_text()
    assert "mine continues at step 3 of 20\n" in here("--folder", "mine")[1]
    assert (tmp_path / "mine" / "config.toml").read_text() == begun.replace("steps = 3\n", "")


def test_what_is_wrong_in_a_run_is_said_of_its_file(here, tmp_path):
    (tmp_path / "config.toml").write_text("batch = 0\n")
    assert here("--resume", ".") == (2, "", "mpitrain: config.toml: --batch 0: expected 1 or more\n")


@pytest.mark.parametrize(
    ("arguments", "told", "times"),
    [
        (("--algorithm", "torus(rows=2)", "-n", "5"), "torus(rows=2).allreduce            proved at sizes 2, 4 (", 1),
        (("--algorithm", "hierarchical(ranks_per_node=3+1)", "-n", "6"), " proved at sizes 4 (", 4),
        (
            ("allreduce", "--algorithm", "torus(rows=7)", "-n", "6"),
            "mpitrain: torus: rows=7 at size 6: expected a divisor of 6\n", 1,
        ),
    ],
)  # fmt: skip
def test_parameters_are_proved_at_the_sizes_they_are_made_for(arguments, told, times, capsys):
    with pytest.raises(SystemExit):
        main(["prove", *arguments])
    assert "".join(capsys.readouterr()).count(told) == times


@pytest.mark.thorough
def test_prove_and_price_and_draw(mpitrain):
    code, out, err = mpitrain("prove", "--ranks", 5)
    assert (code, err) == (0, "")
    assert out.count(" proved at sizes 1-5") == sum(map(len, CATALOGUE.values()))
    code, out, err = mpitrain("price", "-n", 8, "--nbytes", 8, "--alpha", 1, "--beta", 0, "--gamma", 0, COLUMNS="100")
    assert (code, err) == (0, "")
    assert "14,000,000" in next(line for line in out.splitlines() if " ring " in line)
    code, out, err = mpitrain("draw", "allgather", "--algorithm", "ring", "-n", 2)
    assert (code, err) == (0, "")
    assert out.splitlines()[-1].split() == ["1", "0→1", "1←1", "1→0", "0←0"]


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["prove allreduce -n 5", "models"])
def test_a_reader_that_has_seen_enough_is_no_error(command):
    script = f"set -o pipefail; {sys.executable} -m mpitrain {command} | (sleep 1; head -c 1)"
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True)
    assert (done.stderr, len(done.stdout)) == ("", 1)


@pytest.mark.thorough
def test_what_import_mpitrain_gives():
    script = """
import mpitrain, numpy as np
from mpitrain.collectives import ring
def main(world):
    world.allreduce(np.zeros(1 << 18, np.float32), algorithm="ring")
for network in ("flat", "cluster", "torus"):
    print(mpitrain.price(ring.allreduce.schedule(16), 1 << 20, network), end=" ")
    print(mpitrain.virtual.run(main, 16, network).seconds)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    for line in done.stdout.splitlines():
        price, seconds = map(float, line.split())
        assert price == pytest.approx(seconds)


def test_import_starts_no_mpi_and_loads_little():
    code = "import sys, mpitrain; print([m for m in ('mpi4py', 'numpy', 'rich', 'cyclopts') if m in sys.modules])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "[]\n"


@pytest.mark.thorough
def test_training_in_float32_does_not_load_what_half_types_need(launch):
    code = "import sys; from mpitrain.cli.train import train; from mpitrain.training.command.config import Config"
    code += "; train(options=Config(steps=1)); print('ml_dtypes' in sys.modules)"
    assert launch(0, "-c", code).communicate()[0].endswith("False\n")


def test_proving_needs_neither_mpi_nor_numpy():
    code = (
        "import sys, mpitrain; from mpitrain.collectives import ring; "
        "print(mpitrain.prove(ring.allreduce.schedule(4)).alike, [m for m in ('mpi4py', 'numpy') if m in sys.modules])"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "True []\n"


@pytest.mark.parametrize("program", ["pi.py", "python -u pi.py", "exec --report pi.py", "-m pi", "-- pi.py"])
def test_run_leaves_a_program_its_options(here, tmp_path, program):
    (tmp_path / "pi.py").touch()
    _, out, _ = here("run", "-n", 2, "--dry-run", *program.split(), "-n", 1000, "--hosts", "a", "--help")
    assert " -n 2 " in out and out.endswith(" -n 1000 --hosts a --help\n")


def test_run_finds_its_options_among_those_of_a_command(here):
    _, out, _ = here("run", "bench", "allreduce", "--algorithm", "my_ring.py", "-n", 3, "--dry-run")
    assert " -n 3 " in out and out.endswith(" my_ring.py\n")


@pytest.mark.gate
@pytest.mark.thorough
def test_only_a_recipes_rate_for_another_optimiser_gets_a_line(here):
    assert "--lr" not in here("--steps", 1)[1]
    assert "for sgd: adam may need another one" in here("--steps", 1, "--optimiser", "adam")[1]
    assert "--lr" not in here("--steps", 1, "--lr", 0.008)[1]


@pytest.mark.thorough
def test_a_run_says_that_its_data_have_changed(here):
    inputs, labels = np.random.default_rng(0).random((100, 3), np.float32), np.arange(100) % 2
    for steps, targets, changed in ((1, labels, False), (2, labels, False), (3, 1 - labels, True)):
        np.savez("a.npz", features=inputs, labels=targets, test_features=inputs, test_labels=labels)
        code, _, err = here("--data", "arrays", "--data-dir", "a.npz", "--folder", "it", "--steps", steps)
        assert (code, "the data have changed since" in err) == (0, changed), err
