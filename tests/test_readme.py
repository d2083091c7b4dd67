"""The README's examples run as written, in the environment that `make train` builds in a new checkout."""

import json
import os
import re
import shutil
import subprocess
from doctest import ELLIPSIS, OutputChecker
from pathlib import Path

import pytest
from deadlines import LIMIT

pytestmark = pytest.mark.install

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text("utf-8")


def shell(commands, folder):
    omitted = "MAKE", "PYTHONPATH", "ARGS"
    environment = {name: value for name, value in os.environ.items() if not name.startswith(omitted)}
    environment |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    done = subprocess.run(
        ["bash", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True, timeout=3 * LIMIT
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_the_examples_run_after_make_train(tmp_path):
    for name in filter(lambda name: (ROOT / name).is_file(), shell("git ls-files", ROOT).splitlines()):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    for name, program in re.findall(r"as `(\w+\.py)`:\n\n```python\n(.*?)```", README, re.DOTALL):
        (tmp_path / name).write_text(program)
    blocks = [block for kind, block in re.findall(r"```(\w*)\n(.*?)```", README, re.DOTALL) if not kind]
    make, *others = blocks
    printed = shell("\n".join([make.splitlines()[0], "source .venv/bin/activate", *others]), tmp_path)
    shutil.rmtree(tmp_path / ".venv")

    (shown,) = re.findall(r"```text\n(.*?)```", README, re.DOTALL)
    assert OutputChecker().check_output(f"...{without_decimals(shown)}...", without_decimals(printed), ELLIPSIS)
    table = re.findall(r"^\| `(\w+)`.*?\| ([\d.]+)% \| (.*) \|$", README, re.MULTILINE)
    assert [name for name, *_ in table] == ["ring", "binomial_tree", "gossip"]
    for name, accuracy, sent in table:
        row = re.search(rf"^│ {name} +│ +([\d.]+)% .*? {sent} │", printed, re.MULTILINE)
        assert float(row[1]) == pytest.approx(float(accuracy), abs=1)
    assert "proved" in printed and "circle.allreduce" in (tmp_path / "race.html").read_text()
    summaries = [json.loads(path.read_text()) for path in tmp_path.glob("runs/*/summary.json")]
    assert {(one["ranks"], one["test_accuracy"] > 0.7) for one in summaries} == {(8, True)}
    assert {"circle", "ring", "binomial_tree"} < {one["algorithm"] for one in summaries}
    assert printed.count("3.5") >= 16 and "step 400: loss of rank 0" in printed


def without_decimals(text):
    """The last digits depend on the processor."""
    return re.sub(r"\d+\.\d+", "0", text)
