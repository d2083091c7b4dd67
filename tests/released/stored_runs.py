"""Make the stored runs of a release or a new format, and note the numbers that later versions must get from them.

    python tests/released/stored_runs.py FOLDER [RUN ...]

Runs that FOLDER/runs does not have yet are trained and killed. FOLDER/runs.json gets what the installed mpitrain makes
of each run. So use this only with the version that the folder is named after.
"""

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from safetensors.numpy import load_file

HERE = Path(__file__).parent


class Recipe(NamedTuple):
    """How a run is made: `arguments` are options of mpitrain, or a program that calls `fit`."""

    ranks: int
    killed_after: int | None  # the step of its last checkpoint
    arguments: str


MLP = "--hidden 8 8 --epochs 3 --global-batch 250 --lr 0.05"
SHORT = "--epochs 2 --save-every 13"  # in the middle of an epoch
TINY = f"--hidden 4 --global-batch 250 --lr 0.02 {SHORT}"
WAV = f"--model wav --channels 8 8 --global-batch 30 {SHORT}"
CNN = f"--model cnn --channels 4 4 --hidden 8 --global-batch 500 {SHORT}"
UNET = f"--model unet --channels 4 4 --data inputs/waves.npz --inputs u --global-batch 4 {SHORT}"
LEVELS = f"--model unet --channels 4 4 --data inputs/levels.nc --lead 1 --global-batch 4 {SHORT}"
GPT = "--model gpt --data inputs/shard_0.npy --layers 1 --width 4 --heads 2 --sequence 4 --global-batch 6"
GPT += " --schedule-steps 40 --save-every 20 --eval-samples 5"

RECIPES = {
    "finished": Recipe(2, None, MLP),
    "data_parallel": Recipe(2, 20, MLP),
    "profiled": Recipe(2, 20, f"{MLP} --profile"),
    "mesh_sharded": Recipe(4, 20, f"{MLP} --mesh data=2,tensor=2 --shard parameters"),
    "hybrid": Recipe(4, 20, f"{MLP} --mesh data=2,shard=2 --strategy diloco(every=3)"),
    "gossip": Recipe(3, 20, f"{MLP} --strategy sgp"),
    "unequal": Recipe(3, 13, f"{WAV} --epochs 3 --strategy gossip --non-iid dirichlet(0.5)"),
    "fedavg": Recipe(3, 13, f"{WAV} --epochs 3 --strategy local(every=4,share=0.7) --non-iid dirichlet(0.5)"),
    "pretraining": Recipe(3, 20, f"{GPT} --strategy gossip --lr 0.01 --min-lr 0.001 --betas 0.9 0.95"),
    "tracking": Recipe(3, 13, f"{TINY} --strategy tracking --topology star"),
    "relaysum": Recipe(3, 13, f"{TINY} --strategy relaysum"),
    "diloco": Recipe(3, 13, f"{TINY} --strategy diloco(every=3)"),
    "sparse_loco": Recipe(2, 13, f"{TINY} --strategy diloco(every=3) --compress topk"),
    "batch_norm": Recipe(2, 13, f"{WAV} --epochs 3"),
    "batch_norm_local": Recipe(3, 13, f"{WAV} --epochs 3 --batch-norm local"),
    "adamw": Recipe(2, 13, f"{CNN} --optimiser adamw --lr 0.002 --clip 1 --average 0.9"),
    "powersgd": Recipe(2, 13, f"{TINY} --compress powersgd(rank=1)"),
    "topk": Recipe(2, 13, f"{TINY} --compress topk(share=0.1)"),
    "ratings": Recipe(2, 13, f"--model dlrm --hidden 8 --data ratings --data-dir inputs/ratings.csv --batch 8 {SHORT}"),
    "numbers": Recipe(2, 13, f"--hidden 8 --data arrays --data-dir inputs/numbers.npz --batch 10 --lr 0.01 {SHORT}"),
    "table": Recipe(2, 13, f"--hidden 8 --data inputs/plants.csv --target species --global-batch 10 {SHORT}"),
    "prices": Recipe(3, 13, f"--hidden 8 --data inputs/plants.csv --target height --global-batch 10 {SHORT}"),
    "harvest": Recipe(2, 13, f"--hidden 8 --data inputs/harvest.csv --target harvest --global-batch 10 {SHORT}"),
    "fit_harvest": Recipe(2, 13, "inputs/harvest.py"),
    "frozen": Recipe(2, 10, f"{MLP} --freeze fc1 fc2.bias --eval-every 5 --patience 9"),
    "published": Recipe(2, 4, "--model tiny/llama --data inputs/chats.jsonl --lora 2 --save-every 4 --lr 0.01"),
    "adapters": Recipe(
        2, 8, "--model tiny/llama --data inputs/chats.jsonl --lora 2 --save-every 4 --eval-every 4 --mesh tensor=2"
    ),
    "reproducible": Recipe(3, 13, f"{TINY} --reproducible --reproducible-parts 4 --clip 1"),
    "fit_experts": Recipe(4, 13, "inputs/experts.py"),
    "fit": Recipe(2, 13, "inputs/disc.py"),
    "fit_transformer": Recipe(2, 13, "inputs/transformer.py"),
    "fit_own_layers": Recipe(3, 13, "inputs/own_layers.py"),
    "fit_own_container": Recipe(2, 13, "inputs/own_container.py"),
    "fit_chats": Recipe(2, 4, "inputs/chats.py"),
    "fit_letters": Recipe(2, 4, "inputs/letters.py"),
    "fit_learners": Recipe(2, 13, "inputs/learners.py"),
    **{
        f"fit_{name}": Recipe(2, 4, f"inputs/{name}.py")
        for name in ("years", "tag_file", "numbered", "more_tokens", "own_head", "inner_lora", "falling_rate")
    },
    "fit_own_attention": Recipe(2, 4, "inputs/own_attention.py"),
    "space": Recipe(3, 13, f"{UNET} --target v --mesh space=3"),
    "levels": Recipe(2, 13, f"{LEVELS} --inputs t sun --target t --rollout 2 --axes level=channel"),
    "variables_as_space": Recipe(2, 13, f"{LEVELS} --target state"),
    "space_forecast": Recipe(4, 13, f"{UNET} --target u --lead 1 --history 2 --mesh data=2,space=2"),
    "int16": Recipe(2, 13, f"--hidden 4 128 128 --global-batch 500 --lr 0.01 --precision int16 {SHORT}"),
    "fit_summary": Recipe(2, None, "inputs/own_summary.py"),
    "fit_gaps": Recipe(2, 6, "inputs/gaps.py"),
    "fit_strides": Recipe(2, 6, "inputs/strides.py"),
    "fit_kept_state": Recipe(2, 13, "inputs/kept_state.py"),
    "fit_history": Recipe(2, 13, "inputs/history.py"),
    "fit_marks": Recipe(2, 8, "inputs/gaps.py"),  # in format14/ it has continued a copy of 0.5.0's run
}

KILLED = """
import os, runpy, signal, sys

def kill_after_manifest(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("/{step}/manifest.json") and not renaming:
        renaming.append(True)
        os.replace(*arguments[:2])
        os.kill(os.getpid(), signal.SIGKILL)

renaming = []
sys.addaudithook(kill_after_manifest)
del sys.argv[0]
if sys.argv[0] == "-m":
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__")
else:
    runpy.run_path(sys.argv[0], run_name="__main__")
"""


def files_in(folder):
    """Return the content of every file below a folder, by path."""
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def weights_digest(path):
    """Return a checksum of the names, types, shapes and numbers in a safetensors file, without any marks."""
    digest = hashlib.sha256()
    for name, array in sorted(load_file(path).items()):
        if name.endswith((".reads_padding", ".unreversed_mask", "all_count_padding")):
            continue
        digest.update(f"{name} {array.dtype} {array.shape}".encode() + array.tobytes())
    return digest.hexdigest()[:16]


def parse_eval(line):
    """Return the numbers in the line that `mpitrain eval` prints."""
    found = re.search(r"([\d,]+) held-out samples: loss ([\d.]+), \D+([\d.]+).*\(step (\d+)\)", line)
    assert found, line
    samples, loss, score, step = found.groups()
    return {"step": int(step), "samples": int(samples.replace(",", "")), "loss": float(loss), "score": float(score)}


def final_metrics(run):
    """Return the step, the losses and the held-out score of a run's last epoch."""
    last = json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])
    return {key: value for key, value in last.items() if key in ("step", "train_loss") or key.startswith("test_")}


def python(work, *arguments, ranks=0, check=True):
    """Run Python in the folder `work`, and return what it prints."""
    launcher = (Path(sys.executable).parent / "mpirun", "--allow-run-as-root", "-n", str(ranks)) if ranks else ()
    command = (*launcher, sys.executable, *arguments)
    return subprocess.run(command, cwd=work, check=check, text=True, stdout=subprocess.PIPE).stdout


def make_run(work, name):
    """Train and kill a run in work/runs, and take the paths of this machine out of it."""
    ranks, step, arguments = RECIPES[name]
    run = f"runs/{name}"
    if arguments.endswith(".py"):
        command = (arguments, run)
    else:
        command = ("-m", "mpitrain", *shlex.split(arguments), "--progress", "plain", "--folder", run)
    cached = work / "hub/models--tiny--llama"  # as if it had been downloaded, so that the run stores no path
    shutil.copytree(work / "inputs/tiny-llama", cached / "snapshots" / ("0" * 40))
    (cached / "refs").mkdir()
    (cached / "refs/main").write_text("0" * 40)
    os.environ["HF_HUB_CACHE"] = str(cached.parent)
    python(work, "-c", KILLED.format(step=step), *command, ranks=ranks, check=step is None)
    assert step is None or (work / run / f"checkpoints/{step}/manifest.json").exists(), f"{name} has failed"
    shutil.rmtree(work / run / "calls", ignore_errors=True)
    if (config := work / run / "config.toml").exists():
        config.write_text(config.read_text().replace(f"{work}/", ""))


def measure(work, name):
    """Export, evaluate and resume a run in work/runs, which changes it. Return its entry of runs.json."""
    ranks, step, arguments = RECIPES[name]
    run, own = f"runs/{name}", arguments.endswith(".py")
    python(work, "-m", "mpitrain", "checkpoint", "export", run, "--layout", "mpitrain", "-o", "exported")
    entry = {"made_by": arguments, "ranks": ranks, "killed_after": step, "weights": weights_digest(work / "exported")}
    if not own:
        entry["eval"] = parse_eval(python(work, "-m", "mpitrain", "eval", run))
    python(work, *((arguments, run) if own else ("-m", "mpitrain", "--resume", run)), ranks=ranks)
    return entry | {"final": final_metrics(work / run)}


def main(folder, *names):
    folder, entries = Path(folder), {}
    for name in names or RECIPES:
        with tempfile.TemporaryDirectory() as temporary:
            work, stored = Path(temporary).resolve(), folder / "runs" / name
            shutil.copytree(HERE / "inputs", work / "inputs")
            if stored.exists():
                shutil.copytree(stored, work / "runs" / name)
            else:
                make_run(work, name)
                shutil.copytree(work / "runs" / name, stored)
            entries[name] = measure(work, name)
    (folder / "runs.json").write_text(json.dumps(entries, indent=2) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
