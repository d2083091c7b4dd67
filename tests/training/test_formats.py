"""A run of format 1 loses nothing; a folder that is not understood is refused in one line, and stays as it is."""

import json
import shutil
from pathlib import Path

import pytest
from deadlines import LIMIT
from stored_runs import files_in, parse_eval, weights_digest

from mpitrain.data import Form, load
from mpitrain.models import MODELS
from mpitrain.nn import Layout
from mpitrain.training.store.formats import FORMAT

RELEASED = Path(__file__).parents[1] / "released"
REFUSAL = (
    f"run/checkpoints/{{step}}/manifest.json: format {FORMAT + 1}, expected {FORMAT} or older: a newer mpitrain has "
    f"stored this run; upgrade mpitrain to use it"
)


@pytest.fixture
def newer(tmp_path):
    """Makes `run` a stored run that a newer version has continued, with a new option; it must not change afterwards."""
    run, before = tmp_path / "run", {}

    def make(name, step):
        shutil.copytree(RELEASED / "dc2c79a/runs" / name, run)
        shutil.copytree(RELEASED / "inputs", tmp_path / "inputs")
        (run / f"checkpoints/{step}").mkdir()
        (run / f"checkpoints/{step}/manifest.json").write_text(json.dumps({"format": FORMAT + 1, "all else": "new"}))
        if (run / "config.toml").exists():
            with (run / "config.toml").open("a") as config:
                config.write("new-option = 1\n")
        before.update(files_in(run))
        return REFUSAL.format(step=step)

    yield make
    assert files_in(run) == before


@pytest.mark.thorough(except_for=["checkpoint export run"])
@pytest.mark.parametrize(
    "command",
    [
        "--resume run",
        "--folder run",
        "--init-weights run --hidden 8 8",
        "submit --resume run --dry-run",
        "eval run",
        "predict run inputs.npy",
        "generate run",
        "report run",
        "checkpoint verify run",
        "checkpoint export run",
        "checkpoint export run --layout mpitrain",
    ],
)
def test_every_command_refuses_it(here, newer, command):
    """None may take the older checkpoint, which is whole, or blame the option that it does not know."""
    refusal = newer("data_parallel", 40)
    assert here(*command.split()) == (2, "", f"mpitrain: {refusal}\n")


def test_the_list_of_runs_names_it(here, newer):
    newer("data_parallel", 40)
    code, out, _ = here("runs", ".")
    assert code == 0 and out.endswith("  stored by a newer mpitrain\n")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "command"), [("data_parallel", "-m mpitrain --resume run"), ("fit", "inputs/disc.py run")]
)
def test_of_several_ranks_one_says_so(launch, newer, name, command):
    refusal = newer(name, 26)
    job = launch(3, *command.split())
    _, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 2 and err.count(refusal) == 1 and "Traceback" not in err, err


@pytest.mark.thorough
def test_a_resumed_run_is_stored_in_the_format_of_today(here, tmp_path):
    shutil.copytree(RELEASED / "dc2c79a/runs/data_parallel", tmp_path / "run")
    assert here("--resume", "run", "--steps", 21)[0] == 0
    manifests = sorted(tmp_path.glob("run/checkpoints/*/manifest.json"))
    assert [json.loads(path.read_text()).get("format") for path in manifests] == [None, FORMAT]
    assert here("checkpoint", "verify", "run")[0] == 0


# Folders that hold something else.


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name",
    [
        "weights.safetensors",  # a finished run whose checkpoints were deleted
        "summary.json",
        "metrics.jsonl",
        "state/other.bin",
        "checkpoints/100/model.pt",
        "checkpoints/last.ckpt",
    ],
)
def test_a_folder_with_the_results_of_another_run_is_not_written_to(here, launch, tmp_path, name):
    (tmp_path / "run" / name).parent.mkdir(parents=True)
    (tmp_path / "run" / name).write_text('{"step": 1, "loss": 0.5}\n')
    before = files_in(tmp_path / "run")
    refusal = f"run holds {name.removesuffix('/other.bin')}, but no checkpoint that this mpitrain can continue"
    code, _, err = here("--folder", "run", "--hidden", 2, "--steps", 1)
    assert code == 2 and refusal in err
    assert refusal in launch(0, RELEASED / "inputs/disc.py", "run").communicate(timeout=LIMIT)[1]
    assert files_in(tmp_path / "run") == before


def test_a_run_that_was_killed_in_its_first_save_starts_again(here, tmp_path):
    (tmp_path / "run/checkpoints/5").mkdir(parents=True)
    for name in ("checkpoints/5/0-0123abcd.safetensors", "checkpoints/5/1.safetensors.unfinished", "slurm-7.out"):
        (tmp_path / "run" / name).touch()
    (tmp_path / "run/metrics.jsonl").write_text('{"ki')
    assert here("--folder", "run", "--hidden", 2, "--steps", 1)[::2] == (0, "")


# Format 1. tests/released compares its numbers.


@pytest.fixture
def first(tmp_path):
    """Makes `run` a copy of a stored run of format 1; gives its numbers."""

    def make(name):
        shutil.copytree(RELEASED / "d70d923/runs" / name, tmp_path / "run")
        shutil.copytree(RELEASED / "inputs", tmp_path / "inputs")
        return json.loads((RELEASED / "d70d923/runs.json").read_text())[name]

    return make


def test_every_model_has_its_parameters_in_the_order_of_format_1():
    """The migration cuts flat vectors in today's order."""
    for name, *names in map(str.split, (RELEASED / "d70d923/layouts.txt").read_text().splitlines()):
        model = MODELS[name]
        assert list(Layout.of(model.build(Form.of(load(model.recipe.data)), model.recipe)).shapes) == names


@pytest.mark.thorough
def test_a_finished_run_of_format_1_is_left_alone(here, first, tmp_path):
    first("finished")
    before = files_in(tmp_path / "run")
    assert here("--folder", "run") == (0, "run is at step 158, the run ends at 158: there is nothing left to do\n", "")
    assert here("--folder", "run", "--hidden", 5)[0] == 2
    assert files_in(tmp_path / "run") == before


@pytest.mark.thorough
def test_a_run_of_format_1_keeps_all_its_files_when_it_goes_on(here, first, tmp_path):
    first("finished")
    before = {path.name: content for path, content in files_in(tmp_path / "run").items()}
    for steps in (160, 162):
        code, out, _ = here("--resume", "run", "--epochs", 3, "--steps", steps)
        assert code == 0 and out.startswith(f"run continues at step {steps - 2} of {steps}")
    assert {path.name: content for path, content in files_in(tmp_path / "run/state").items()} == before


def test_format_1_needs_either_its_weights_or_its_data(here, first, tmp_path):
    expected = first("drive")
    export = "checkpoint", "export", "run", "--layout", "mpitrain", "-o"
    (tmp_path / "inputs").rename(tmp_path / "moved")
    assert here(*export, "without_data")[0] == 0
    code, out, _ = here("eval", "run", "--data-dir", "moved/frames")
    assert code == 0 and "normalised by their own mean" in out and parse_eval(out) == expected["eval"]
    (tmp_path / "moved").rename(tmp_path / "inputs")
    (tmp_path / "run/weights.safetensors").unlink()
    assert here(*export, "without_weights")[0] == 0
    assert {weights_digest(tmp_path / f"without_{what}") for what in ("data", "weights")} == {expected["weights"]}


@pytest.mark.thorough
@pytest.mark.parametrize("length", [0, 9, 500, -1])
def test_a_damaged_checkpoint_of_format_1_is_refused_and_stays(here, first, tmp_path, length):
    first("interrupted")
    file = tmp_path / "run/state/checkpoint.safetensors"
    file.write_bytes(file.read_bytes()[:length])
    before = files_in(tmp_path / "run")
    for command in ("--folder run", "--resume run", "eval run"):
        code, _, err = here(*command.split())
        assert code == 2 and err.startswith("mpitrain: run/state/checkpoint.safetensors: damaged (")
    assert files_in(tmp_path / "run") == before
