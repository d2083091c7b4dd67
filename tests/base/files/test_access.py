"""Under umask 022, nothing that is made of a user's data is more open than they are."""

import json
import os
import stat
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import pytest
from deadlines import LIMIT

from mpitrain.base.files import access, write_asked
from mpitrain.cli import main
from mpitrain.data import load

OTHER_GROUP, OTHER_USER = 4321, 1234

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs other users and groups")


@pytest.fixture(autouse=True)
def fresh(tmp_path, monkeypatch):
    """A process that has read nothing, with the usual umask."""
    noted, umask = set(access.NOTED), os.umask(0o022)
    access.NOTED.clear()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MPITRAIN_CACHE", raising=False)
    yield
    os.umask(umask)
    access.NOTED.update(noted)


def table(path, mode=0o644):
    rows = np.random.default_rng(0).normal(size=(60, 2))
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text("dose,outcome\n" + "".join(f"{a:.4f},{b:.4f}\n" for a, b in rows))
    Path(path).chmod(mode)
    return path


def readable(folder, group=None):
    """Return the files below a folder that a stranger can read, or a member of a `group`, by the rules of POSIX."""

    def lets(path, bit):
        state = path.stat()
        return state.st_mode & (bit << 3 if state.st_gid == group else bit)

    files = (path for path in Path(folder).rglob("*") if path.is_file() and lets(path, stat.S_IROTH))
    return sorted(str(path) for path in files if all(lets(one, stat.S_IXOTH) for one in path.parents[:-1]))


def all_files(folder):
    return sorted(str(path) for path in Path(folder).rglob("*") if path.is_file())


def command(line):
    """Run a command as a new process would."""
    access.NOTED.clear()
    with pytest.raises(SystemExit, match=r"^0$"):
        main(line.split())


def private_file():
    return table("data/a.csv", 0o600)


def private_folder():
    table("data/inner/a.csv")
    Path("data").chmod(0o700)
    return "data/inner/a.csv"


def link_into_a_private_folder():
    Path("a.csv").symlink_to(private_folder())
    return "a.csv"


def one_private_file_of_several():
    table("data/a.csv"), table("data/b.csv", 0o600)
    return "data"


@pytest.mark.parametrize(
    "source", [private_file, private_folder, link_into_a_private_folder, one_private_file_of_several]
)
def test_the_cache_of_private_data_is_private(source):
    load(source(), target="outcome")
    assert all_files("runs") and not readable("runs", os.getegid())


def test_the_cache_of_open_data_is_open_until_they_are_closed():
    load(table("a.csv"), target="outcome")
    assert readable("runs") == all_files("runs") != []
    os.chmod("a.csv", 0o600)
    load("a.csv", target="outcome")
    assert not readable("runs", os.getegid())


@as_root
@pytest.mark.thorough
def test_a_group_shares_what_is_made_of_its_data():
    os.chown(table("a.csv", 0o640), -1, OTHER_GROUP)
    command("--data a.csv --target outcome --steps 1 --folder runs/a")
    assert readable("runs", OTHER_GROUP) == all_files("runs") and not readable("runs", os.getegid())


def test_a_list_of_permissions_does_not_open_the_cache_to_the_group():
    entries = [(1, 6, -1), (2, 4, OTHER_USER), (4, 0, -1), (16, 4, -1), (32, 0, -1)]  # as `setfacl -m u:1234:r` sets
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)
    try:
        os.setxattr(table("a.csv", 0o600), "system.posix_acl_access", acl)
    except OSError:
        pytest.skip("the file system has no such lists")
    load("a.csv", target="outcome")
    assert os.stat("a.csv").st_mode & stat.S_IRGRP and not readable("runs", os.getegid())


@pytest.mark.parametrize("mode", [0o600, 0o640, 0o644])
def test_a_replaced_file_keeps_its_mode(mode):
    write_asked("--output", Path(table("a.csv", mode)), "new")
    assert (Path("a.csv").read_text(), stat.S_IMODE(os.stat("a.csv").st_mode)) == ("new", mode)


USES = [
    "predict runs/a open.csv --output made/answers.csv",
    "predict runs/a open.csv --output made/answers.npy",
    "checkpoint export runs/a --output made/weights.safetensors",
    "report runs/a --out made/report.html",
    "--data open.csv --target outcome --steps 1 --init-weights runs/a --folder made/tuned",
    "--resume runs/a --steps 3 --folder made/branch",
]


@pytest.mark.thorough(except_for=["0o600"])
@pytest.mark.parametrize("mode", [0o600, 0o644], ids=oct)
def test_a_run_and_all_that_is_made_of_it_are_as_open_as_its_data(mode, monkeypatch):
    table("open.csv"), os.mkdir("made")
    command(f"--data {table('a.csv', mode)} --target outcome --steps 2 --folder runs/a --tensorboard")
    assert readable("runs") == (all_files("runs") if mode == 0o644 else [])
    monkeypatch.setenv("MPITRAIN_CACHE", "cache")
    for line in USES:
        command(line)
    assert readable("made") == (all_files("made") if mode == 0o644 else [])


@pytest.mark.thorough
def test_predictions_and_a_sweep_are_as_private_as_their_inputs():
    os.mkdir("made")
    command(f"--data {table('a.csv')} --target outcome --steps 1 --folder runs/a")
    command(f"predict runs/a {table('new.csv', 0o600)} --output made/answers.csv")
    command("sweep --data new.csv --target outcome --steps 1 --vary lr=0.1,0.01 --folder made/sweep")
    assert len(all_files("made")) > 10 and readable("made") in ([], ["made/sweep/sweep.json"])  # it has the options


AT_WORK = """
import json, os, pathlib, stat
import mpitrain
from mpitrain import nn
from mpitrain.callbacks import Callback
from mpitrain.models import NUMBERS


def opened(process):
    links = [pathlib.Path(f"/proc/{process}/fd", name) for name in os.listdir(f"/proc/{process}/fd")]
    return {os.readlink(link): link for link in links if link.exists()}


def listening(process):
    tables = [pathlib.Path("/proc/self/net", name) for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables if table.exists() for line in table.read_text().splitlines()[1:]]
    return {row[1].partition(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in opened(process)}


class Look(Callback):
    def after_evaluation(self, run, results):
        process = int(os.environ["PROCESS_OF_RUN"])
        named = [link.stat() for name, link in opened("self").items() if name.startswith(("/dev/shm/", "/memfd:"))]
        found = {
            "open segments": [one.st_mode for one in named if one.st_nlink and one.st_mode & 0o077],
            "new ports": sorted(listening("self") - of_mpi),
            "ports of run": sorted(listening(process)),
            "open files": sorted(one.name for one in run.folder.rglob("*") if one.is_file() and one.stat().st_mode & 4),
        }
        if run.world.rank == 0:
            pathlib.Path("found.json").write_text(json.dumps(found))


world = mpitrain.init()
of_mpi, samples = listening("self"), mpitrain.data.load("a.csv", target="outcome")
trainer = mpitrain.Trainer(world, nn.Linear(1, 1), NUMBERS, samples, lr=0.1, global_batch=12, epochs=2)
mpitrain.fit(trainer, "runs/a", callbacks=[Look()], progress="none")
"""


@pytest.mark.jobs
def test_a_job_at_work_has_opened_nothing_to_strangers():
    private_file(), os.rename("data/a.csv", "a.csv")
    Path("program.py").write_text(AT_WORK)
    line = 'PROCESS_OF_RUN=$$ exec "$0" -m mpitrain run -n 2 --survive program.py'
    subprocess.run(["sh", "-c", line, sys.executable], timeout=LIMIT, check=True)
    found = json.loads(Path("found.json").read_text())
    locks = [".lock", ".lock-job"]  # they have the name of the job
    assert found == {"open segments": [], "new ports": [], "ports of run": ["0100007F"], "open files": locks}
    assert not readable("runs")


TEAM = """
import os, sys
from mpitrain.data import load

os.utime("open.csv")  # so that it is parsed again
load("open.csv", target="outcome")  # imports what other users may be unable to read
os.environ["MPITRAIN_CACHE"] = "team"
os.setgroups([int(sys.argv[2])])
os.setgid(int(sys.argv[1]))
os.setuid(int(sys.argv[1]))
assert load("a.csv", target="outcome").count
"""


@as_root
@pytest.mark.thorough
@pytest.mark.parametrize(("mode", "entries"), [(0o644, 1), (0o640, 1), (0o600, 2)], ids=["all", "group", "owner"])
def test_a_team_shares_a_cache(mode, entries, monkeypatch):
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.chdir(folder)
        os.chmod(folder, 0o755), os.mkdir("team"), os.chmod("team", 0o777), table("open.csv"), table("a.csv", mode)
        counts = []
        for user in OTHER_USER, OTHER_USER + 1:
            if not counts or entries > 1:  # which counts as a change of the file
                os.chown("a.csv", user, OTHER_GROUP)
            subprocess.run([sys.executable, "-c", TEAM, str(user), str(OTHER_GROUP)], timeout=LIMIT, check=True)
            counts.append(len(os.listdir("team")))
        assert counts[1] == entries * counts[0] > 0
