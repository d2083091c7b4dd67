"""What a process loads for `--help`, and for a training without other ranks."""

import os
import shutil

import pytest

from mpitrain.launch.installation import PACKAGE


@pytest.fixture
def loading(launch, tmp_path):
    """Runs a command; gives its output, and the modules that it has imported."""

    def run(*arguments, **environment):
        environment = {"XDG_CACHE_HOME": str(tmp_path / "cache")} | environment
        process = launch(0, "-v", "-m", "mpitrain", *arguments, **environment)
        out, err = process.communicate(timeout=120)
        assert process.returncode == 0, err
        return out, {line.split("'")[1] for line in err.splitlines() if line.startswith("import '")}

    return run


def test_the_second_help_is_the_same_and_loads_no_command(loading):
    (first, loaded), (second, needed) = loading("--help"), loading("--help")
    assert first == second and "--global-batch" in first
    assert {"numpy", "cyclopts", "rich"} <= loaded - needed


@pytest.mark.thorough
def test_help_is_made_anew_for_another_width_a_damaged_file_or_an_edited_source(loading, tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "mpitrain")
    page, _ = loading("--help")
    (stored,) = (tmp_path / "cache/mpitrain/help").iterdir()
    stored.write_bytes(stored.read_bytes()[:5000])
    assert loading("--help")[0] == page == loading("--help", XDG_CACHE_HOME=os.devnull)[0]
    assert max(map(len, loading("--help", COLUMNS="131")[0].splitlines())) == 131
    source = tmp_path / "mpitrain/cli/train.py"
    source.write_text(source.read_text().replace("Train a network on all ranks", "Teach a network"))
    assert "Teach a network" in loading("--help")[0]


def test_one_process_trains_without_the_analysis_of_schedules(loading):
    _, loaded = loading("--steps", "1", "--hidden", "4")
    needless = ("mpitrain.analysis", "mpitrain.interconnect", "mpitrain.scaling", "mpi4py", "rich.progress")
    assert "mpitrain.training.trainer" in loaded
    assert [name for name in loaded if name.startswith(needless)] == []
