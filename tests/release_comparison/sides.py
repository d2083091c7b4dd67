"""The two sides of a comparison. Each is a commit, which is unpacked and compiled below build/, or the working tree."""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from deadlines import LIMIT

LAST = "897aad85"
"""The commit whose manual and results are kept, which is the default of the old side."""

ROOT = Path(__file__).parents[2]
BUILD = ROOT / "build/release"
ON_EACH_SIDE = Path(__file__).with_name("on_each_side")


class MissingHistory(Exception):
    """Git does not have a commit. The message is one line, with the remedy."""


def git(*arguments):
    """Return what a command of git prints, as bytes."""
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=True, timeout=LIMIT).stdout


def find_commit(name):
    """Return the full hash of a commit. Raise `MissingHistory` if git does not have it."""
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        raise MissingHistory(f"the comparison with {name} needs git and its history: run it in a `git clone`")
    try:
        return git("rev-parse", "--verify", f"{name}^{{commit}}").decode().strip()
    except subprocess.CalledProcessError:
        remedy = "run `git fetch --unshallow` in a shallow clone, or name a commit"
        raise MissingHistory(f"the history of git lacks {name}: {remedy}") from None


@contextmanager
def locked(folder):
    """Let one process at a time work on a folder below build/."""
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class Side:
    """One version of mpitrain, in the environment of the tests. Without a `name`, it is the working tree."""

    def __init__(self, name=None):
        self.name = name or "the working tree"
        self.commit = find_commit(name) if name else None
        self.source = BUILD / self.commit[:12] / "source" if name else ROOT
        self._server = None

    def read(self, path):
        """Return the text of a file of this side. That needs no build."""
        if self.commit:
            return git("show", f"{self.commit}:{path}").decode()
        return (ROOT / path).read_text(encoding="utf-8")

    def files(self, pattern):
        """Return the commit's paths that match a regular expression."""
        paths = git("ls-tree", "-r", "--name-only", self.commit).decode().splitlines()
        return [path for path in paths if re.fullmatch(pattern, path)]

    def build(self):
        """Unpack the commit and compile its extension, unless that is done. make compiles that of the working tree."""
        if not self.commit:
            return
        with locked(self.source):
            if (self.source / "built").exists():
                return
            shutil.rmtree(self.source, ignore_errors=True)
            self.source.mkdir()
            subprocess.run(["tar", "x"], input=git("archive", self.commit), cwd=self.source, check=True, timeout=LIMIT)
            command = [sys.executable, "setup.py", "build_ext", "--inplace"]
            done = subprocess.run(
                command, cwd=self.source, env=self.environment(), capture_output=True, text=True, timeout=LIMIT
            )
            assert list(self.source.glob("kernels/_native*.so")), f"{self.name} does not compile:\n{done.stderr}"
            (self.source / "built").touch()

    def environment(self):
        """Return the variables with which every Python imports this side, also in ranks and subprocesses."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("MPITRAIN_")}
        return inherited | {
            "SOURCE_OF_SIDE": str(self.source),
            "PYTHONPATH": str(ON_EACH_SIDE),
            "PYTHONHASHSEED": "0",
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
            "OMPI_ALLOW_RUN_AS_ROOT": "1",
            "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        }

    def run(self, folder, phase):
        """Run the file program.py of a folder in a new process, and return its exit code."""
        if self._server is None:
            self.build()
            command = [sys.executable, ON_EACH_SIDE / "server.py", str(LIMIT)]
            self._server = subprocess.Popen(
                command, env=self.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
        print(json.dumps([str(folder), phase]), file=self._server.stdin, flush=True)
        answer = self._server.stdout.readline()
        assert answer, f"{self.name} does not start"
        return int(answer)

    def close(self):
        """End the process that starts this side's programs."""
        if self._server is not None:
            self._server.communicate(timeout=LIMIT)
            self._server = None
