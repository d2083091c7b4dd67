"""Of the processes of a node, one compiles a kernel while the others wait."""

import os
import subprocess
import sys

import pytest
from deadlines import LIMIT

PROGRAM = """
import pathlib, sys, time
from mpitrain.ops.launch import _after_first_on_node

folder = pathlib.Path(sys.argv[1])
print("ready", flush=True)
sys.stdin.readline()
with _after_first_on_node("kernel"):
    if not (folder / "cached").exists():
        time.sleep(0.3)
        (folder / "cached").touch()
        print("compiled")
"""


@pytest.mark.thorough
def test_one_of_three_processes_compiles(tmp_path):
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    ranks = [subprocess.Popen([sys.executable, "-c", PROGRAM, tmp_path], env=environment, **options) for _ in range(3)]
    assert [rank.stdout.readline() for rank in ranks] == ["ready\n"] * 3
    for rank in ranks:
        print(file=rank.stdin, flush=True)
    assert sorted(rank.communicate(timeout=LIMIT)[0] for rank in ranks) == ["", "", "compiled\n"]
