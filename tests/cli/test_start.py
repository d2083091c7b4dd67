"""The first minute: `--help`, completion, and what a process loads."""

import re
import subprocess

import pytest
from deadlines import LIMIT

from mpitrain.cli.parser import COMMANDS


@pytest.fixture
def loading(launch):
    """Runs a command; gives its output, and the modules that it has imported."""

    def run(*arguments, **environment):
        process = launch(0, "-v", "-m", "mpitrain", *arguments, **environment)
        out, err = process.communicate(timeout=LIMIT)
        assert process.returncode == 0, err
        return out, {line.split("'")[1] for line in err.splitlines() if line.startswith("import '")}

    return run


def test_help_lists_the_commands_on_one_screen_and_loads_none(loading):
    page, loaded = loading("--help", COLUMNS="80")
    listed = re.findall(r"^│ ([a-z][\w-]+) ", page, re.MULTILINE)
    assert listed == [name for names in COMMANDS.values() for name in names] and listed[0] == "train"
    assert len(page.splitlines()) <= 60 and "--epochs" not in page
    assert "numpy" not in loaded


@pytest.mark.thorough
def test_help_behind_options_is_that_of_train(here):
    assert here("--model", "cnn", "--help") == here("train", "--help")
    assert here("--help", "doctor") == here("doctor", "--help")


@pytest.mark.thorough
def test_bash_completes_commands_and_options(mpitrain, tmp_path):
    assert mpitrain("--install-completion", "--shell", "bash", "-o", "it.bash", HOME=str(tmp_path))[0] == 0

    def completed(*words):
        line = f"COMP_WORDS=({' '.join(words)}); COMP_CWORD={len(words) - 1}"
        script = f'source it.bash; {line}; _mpitrain; echo "${{COMPREPLY[@]}}"'
        return subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True).stdout.split()

    assert completed("mpitrain", "doc") == ["doctor"]
    assert completed("mpitrain", "doctor", "--rep") == ["--report"]
    assert completed("mpitrain", "train", "--global") == ["--global-batch"]


def test_a_word_of_several_algorithms_lists_them_with_the_textbooks_first(here):
    assert here("--algorithm", "doubling")[2].startswith(
        "mpitrain: --algorithm doubling: expected recursive_doubling, halving_doubling or another "
    )


@pytest.mark.thorough
def test_one_process_trains_without_the_analysis_of_schedules(loading):
    _, loaded = loading("--steps", "1", "--hidden", "4")
    needless = ("mpitrain.analysis", "mpitrain.interconnect", "mpitrain.analysis.scaling", "mpi4py", "rich.progress")
    assert "mpitrain.training.trainer" in loaded
    assert [name for name in loaded if name.startswith(needless)] == []
