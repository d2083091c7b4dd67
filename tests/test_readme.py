"""The README's examples run as written, in the environment that `make train` builds in a new checkout."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from safetensors.numpy import load_file

pytestmark = pytest.mark.install

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text("utf-8")


def shell(commands, folder):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "PYTHONPATH"))}
    environment |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    done = subprocess.run(
        ["bash", "-ec", commands], cwd=folder, env=environment, capture_output=True, text=True, timeout=1200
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
    make, first, with_torch, *others = blocks
    printed = shell("\n".join([make.splitlines()[0], first, *others, with_torch]), tmp_path)
    shutil.rmtree(tmp_path / ".venv")  # gigabytes

    assert "proved" in printed and "circle.allreduce" in (tmp_path / "race.html").read_text()
    assert "space=4" in str(json.loads((tmp_path / "runs/stencil/summary.json").read_text())["mesh"])
    learnt = load_file(tmp_path / "runs/stencil/weights.safetensors")["mix.weight"]
    assert learnt.ravel().tolist() == pytest.approx([0.2, 0], abs=0.02)
    alone, killed = re.findall(r"SHA-256 of its weights: (\w+)", printed)
    assert alone == killed and (tmp_path / "runs/once").exists()
