"""Jobs whose ranks import from rank 0: what the others still read, and what goes wrong as it should."""

import re
import shutil
import subprocess
import sys

import pytest
from deadlines import LIMIT

from mpitrain.engines import code_broadcast
from mpitrain.launch.installation import PACKAGE
from mpitrain.launch.library import description, name_of

pytestmark = pytest.mark.jobs

SHORT = ("--steps", "2", "--hidden", "4", "--progress", "none")

COMMAND = """
import os, runpy, sys, time
rank = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"])
def on_import(name, action):
    sys.addaudithook(lambda event, given: event == "import" and given[0] == name and action())
{}
runpy.run_module("mpitrain", run_name="__main__")
"""

NOTING = """
notes = open(f"opened-{rank}", "w", buffering=1)
sys.addaudithook(lambda event, given: event == "open" and print(given[0], file=notes))
"""

AS_ON_MANY_HOSTS = "from mpitrain.engines import code_broadcast; code_broadcast.FEW_RANKS = 0\n"
both_ways = pytest.mark.parametrize("way", [AS_ON_MANY_HOSTS, ""], ids=["sent", "side by side"])


@pytest.fixture
def job(launch, tmp_path):
    """Runs the command on some ranks, each after some lines of Python; gives the exit code and all output."""

    def run(ranks, before, *arguments, **environment):
        (tmp_path / "command.py").write_text(COMMAND.format(before))
        process = launch(ranks, "command.py", *arguments, **environment)
        said = "".join(process.communicate(timeout=LIMIT))
        return process.returncode, said

    return run


def modules_read(folder, rank):
    return [name for name in (folder / f"opened-{rank}").read_text().splitlines() if name.endswith((".py", ".pyc"))]


@pytest.mark.parametrize("ranks", [2, 5, pytest.param(3, marks=pytest.mark.gate)])
def test_one_rank_reads_the_modules_and_the_installation(job, tmp_path, ranks):
    code, said = job(ranks, AS_ON_MANY_HOSTS + NOTING, *SHORT, "--preflight", MPI4PY_RC_RECV_MPROBE="0")
    assert code == 0 and f"preflight: {ranks} ranks on one node are alike" in said, said
    assert len(modules_read(tmp_path, 0)) > 1000
    for rank in range(1, ranks):
        assert len(set(modules_read(tmp_path, rank))) < 80, modules_read(tmp_path, rank)


def test_a_few_ranks_on_one_host_import_before_mpi_starts(job):
    late = "on_import('mpitrain.nn', lambda: 'mpi4py.MPI' in sys.modules and os._exit(9))"
    assert [job(2, way + late, *SHORT)[0] for way in ("", AS_ON_MANY_HOSTS)] == [0, 9]


@both_ways
def test_a_rank_with_another_installation_runs_its_own_and_the_preflight_names_it(job, tmp_path, way):
    shutil.copytree(PACKAGE, tmp_path / "other/mpitrain")
    with open(tmp_path / "other/mpitrain/training/batches/__init__.py", "a") as source:
        source.write("open('edited', 'w').close()\n")
    code, said = job(3, "rank == 2 and sys.path.insert(0, os.path.abspath('other'))\n" + way, *SHORT, "--preflight")
    assert code == 2 and re.search(r"the ranks differ in mpitrain: .* on ranks 0, 1, .* on rank 2;", said), said
    assert (tmp_path / "edited").exists()


@both_ways
@pytest.mark.parametrize("failing", [[0], [1], [0, 1, 2]], ids=str)
def test_an_import_that_fails_ends_the_job_with_the_lines_of_its_traceback(job, failing, way):
    code, said = job(3, f"{way}rank in {failing} and on_import('mpitrain.nn.layers.linear', lambda: 1 / 0)", *SHORT)
    assert code == 1 and said.count("ZeroDivisionError") == 1, said
    assert (
        f"mpitrain: rank {failing[0]} of 3 failed:\n" in said and "    from mpitrain.nn.layers.linear import " in said
    )


def test_an_import_that_fails_only_once_is_the_cause_that_is_named(job):
    once = "left = [0]; rank == 1 and on_import('numpy._core.numeric', lambda: left and 1 / left.pop())"
    code, said = job(2, once, *SHORT)
    assert code == 1 and "rank 1 of 2 failed" in said and said.count("ZeroDivisionError") == 1, said


@pytest.mark.parametrize(
    "stuck", ["rank == 0 and time.sleep(3600)", "rank == 2 and on_import('numpy', lambda: time.sleep(3600))"]
)
def test_a_rank_that_is_stuck_while_it_loads_ends_the_job(job, stuck):
    code, said = job(3, stuck, *SHORT, "--stall-abort", "2")
    assert code != 0 and "mpitrain: the job ends because stall-abort is 2 s\n" in said, said


@pytest.mark.any_library
def test_a_rank_that_the_code_does_not_reach_reads_its_own(job, tmp_path):
    lost = "from mpitrain.engines import code_broadcast; code_broadcast.DEADLINE = 0.1 if rank else 1\n"
    late = "rank == 0 and on_import('mpitrain.engines.mpi.library', lambda: time.sleep(2))"
    code, said = job(2, AS_ON_MANY_HOSTS + NOTING + lost + late, *SHORT)
    is_buffered = name_of(description()) == "Intel MPI"  # within a node, it ends a long send without the receiver
    assert code == 0, said
    assert is_buffered or "mpitrain: rank 0 could not send its code to rank 1 within 1 s\n" in said, said
    assert len(modules_read(tmp_path, 1)) > 500


def test_a_wrong_option_is_one_line(job):
    code, said = job(3, "", "--stepz", "2")
    assert code == 2 and said.count("mpitrain: Unknown option: --stepz. Did you mean --steps?") == 1, said
    assert "Traceback" not in said


@pytest.mark.parametrize("failing", [0, 1])
def test_an_option_that_fails_on_one_rank_is_named_after_the_preflight(job, failing):
    code, said = job(2, f"rank == {failing} and sys.argv.extend(['--config', 'missing.toml'])", *SHORT, "--preflight")
    assert code == 2 and "missing.toml" in said and f"(on rank {failing} of 2)" in said, said


def test_only_rank_0_reads_the_manifests_of_a_resumed_run(job, tmp_path):
    assert job(2, "", *SHORT, "--shard", "optimiser", "--folder", "run")[0] == 0
    code, said = job(2, NOTING, "--resume", "run", "--steps", "3")
    assert code == 0, said
    assert ["manifest.json" in (tmp_path / f"opened-{rank}").read_text() for rank in (0, 1)] == [True, False]


@pytest.mark.parametrize("strategy", ["local", "mine.py"])
def test_all_ranks_refuse_to_resume_a_joined_run_and_none_runs_its_code(job, tmp_path, strategy):
    assert job(1, "", *SHORT, "--strategy", "local", "--join", "common")[0] == 0
    (tmp_path / "mine.py").write_text("open('has run', 'w')")
    config = tmp_path / "common/config.toml"
    config.write_text(config.read_text().replace('"local"', f'"{strategy}"'))
    assert f'"{strategy}"' in config.read_text()
    code, said = job(3, "", "--resume", "common")
    assert code == 2 and said.count("holds a run that jobs join") == 1, said
    assert not (tmp_path / "has run").exists()


@pytest.mark.parametrize("arguments", [["--help"], ["--version"]])
def test_help_and_version_start_no_mpi(job, arguments):
    code, said = job(2, "on_import('mpi4py', lambda: os._exit(9))", *arguments)
    assert code == 0, said


WITHOUT_LIBRARY = """
if rank in {0}:
    os.environ["MPI4PY_LIBMPI"] = "/nowhere/libmpi.so"
if 0 in {0}:  # rank 0 reports it, and may be seconds late on a busy machine
    from mpitrain.launch import environment
    environment.HEAD_START = 3600
"""


def test_a_command_for_one_rank_needs_no_mpi_library(job):
    code, said = job(2, WITHOUT_LIBRARY.format((0, 1)), "models")
    assert code == 0 and said.count("resnet56") == 1, said


@pytest.mark.parametrize(
    ("ranks", "arguments"),
    [
        ((0, 1), SHORT),
        pytest.param((0,), SHORT, marks=pytest.mark.any_library),
        pytest.param((1,), SHORT, marks=pytest.mark.any_library),
        ((0, 1), ["bench", "allreduce"]),
        ((0, 1), ["--stepz"]),
    ],
)
def test_a_missing_mpi_library_is_one_line(job, ranks, arguments):
    code, said = job(2, WITHOUT_LIBRARY.format(ranks), *arguments)
    assert code == 2 and "Traceback" not in said, said
    assert len(re.findall("mpitrain: mpi4py cannot load an MPI library on .*/nowhere/libmpi.so.*pip", said)) == 1, said


STARTS_AS_THE_FIRST_GIVES_UP = """
from pathlib import Path
from mpitrain.engines.watch import endings
if rank == 0:
    abort = endings.abort_without_mpi
    endings.abort_without_mpi = lambda code: (Path("gave-up").touch(), abort(code))
else:
    import mpi4py
    mpi4py.rc.initialize = False
    from mpi4py import MPI
    while not Path("gave-up").exists():
        time.sleep(0.01)
    time.sleep(endings.TELLING + 0.15)
    MPI.Init()
"""


def test_a_rank_without_a_library_lets_a_slower_one_reach_the_launcher(job):
    """Open MPI 5.0.11 hangs, or prints this error, if a rank connects in the quarter second after another's exit."""
    code, said = job(2, WITHOUT_LIBRARY.format((0,)) + STARTS_AS_THE_FIRST_GIVES_UP, *SHORT)
    assert code == 2 and "cannot load an MPI library" in said and "PMIX_ERR_UNREACH" not in said, said


@pytest.mark.parametrize(
    "ranks",
    [(0, 1), pytest.param((0,), marks=pytest.mark.any_library), pytest.param((1,), marks=pytest.mark.any_library)],
)
def test_the_doctor_names_a_missing_mpi_library(job, ranks):
    code, said = job(2, WITHOUT_LIBRARY.format(ranks), "doctor", COLUMNS="300")
    assert code == 1 and said.count("cannot load an MPI library") == 1, said


CATCHING = """
import os, sys, mpitrain
os.environ["MPI4PY_LIBMPI"] = "/nowhere/libmpi.so"
try:
    import mpi4py.MPI
except Exception as error:
    kind = type(error)
try:
    mpitrain.init("mpi")
except kind as error:
    sys.exit(7 if isinstance(error, mpitrain.UsageError) else 1)
"""


def test_a_program_catches_a_missing_mpi_library_as_the_error_of_mpi4py():
    assert subprocess.run([sys.executable, "-c", CATCHING], timeout=LIMIT).returncode == 7


LIBRARY = """
import os, sys, numpy, mpi4py, mpitrain
exec(sys.argv[1])
with mpitrain.init("mpi") as world:
    from mpi4py import MPI
    assert world.start_allreduce(numpy.ones(4)).wait()[0] == 2
    assert not any("code_broadcast" in type(finder).__module__ for finder in sys.meta_path)
    assert MPI.Query_thread() == getattr(MPI, sys.argv[2])
"""


@pytest.mark.parametrize(
    ("setting", "level"),
    [
        ("", "THREAD_MULTIPLE"),
        ("os.environ['MPI4PY_RC_THREAD_LEVEL'] = 'Funneled'", "THREAD_FUNNELED"),
        ("mpi4py.rc.thread_level = 'serialized'", "THREAD_SERIALIZED"),
        ("os.environ['MPI4PY_RC_THREADS'] = '0'", "THREAD_SINGLE"),
    ],
)
def test_a_program_gets_the_thread_level_of_mpi4py_and_no_import_hook(launch, tmp_path, setting, level):
    (tmp_path / "program.py").write_text(LIBRARY)
    process = launch(2, "program.py", setting, level)
    said = process.communicate(timeout=LIMIT)
    assert process.returncode == 0, said


def test_files_that_are_no_modules_are_not_sent(tmp_path, monkeypatch):
    (package := tmp_path / "mpitrain").mkdir()
    (package / "unloaded.py").write_text("x = 1")
    (package / "._unloaded.py").write_bytes(b"\0\5\26\7Mac OS X")
    (package / ".#unloaded.py").symlink_to("user@host.123")
    monkeypatch.setattr(code_broadcast, "PACKAGE", package)
    assert list(code_broadcast._pack_unloaded(())) == ["mpitrain.unloaded"]
