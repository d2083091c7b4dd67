"""A run that a newer version has stored is refused in one line, and stays as it is."""

import json
import shutil
from pathlib import Path

import pytest
from stored_runs import files_in

from mpitrain.training.formats import FORMAT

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


@pytest.mark.parametrize(
    ("name", "command"), [("data_parallel", "-m mpitrain --resume run"), ("fit", "inputs/disc.py run")]
)
def test_of_several_ranks_one_says_so(launch, newer, name, command):
    refusal = newer(name, 26)
    job = launch(3, *command.split())
    _, err = job.communicate(timeout=60)
    assert job.returncode == 2 and err.count(refusal) == 1 and "Traceback" not in err, err


def test_a_resumed_run_is_stored_in_the_format_of_today(here, tmp_path):
    shutil.copytree(RELEASED / "dc2c79a/runs/data_parallel", tmp_path / "run")
    assert here("--resume", "run", "--steps", 21)[0] == 0
    manifests = sorted(tmp_path.glob("run/checkpoints/*/manifest.json"))
    assert [json.loads(path.read_text()).get("format") for path in manifests] == [None, FORMAT]
    assert here("checkpoint", "verify", "run")[0] == 0
