"""How much several replicas of `diloco` gain over one alone, beside `sync`.

    python benchmarks/diloco_rounds.py [CASE...] [--strategies STRATEGY...] [--seeds 3] [--replicas 4] [--joined]

A GPT trains on the included text. Each replica takes 4 sequences a step, and all runs have the same rate and steps.
The results are held-out losses. The products are in bf16, which halves the time on a processor that has it. On one such
core, a seed of `small` takes two minutes. With --joined, the replicas of diloco are processes that join one run.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

from mpitrain import virtual
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

BATCH = 4
SMALL = {"model": "gpt", "layers": 2, "width": 64, "heads": 2, "lr": 3e-3, "schedule_steps": 1000, "precision": "bf16"}
CASES: dict[str, dict[str, Any]] = {
    "small": SMALL,
    "larger": SMALL | {"layers": 3, "width": 96, "heads": 3},
    "continued": SMALL | {"schedule_steps": 400},  # from the end of `small` by sync
}
STRATEGIES = "alone", "diloco(momentum=0.9)", "diloco", "diloco(every=100)", "sync"


@cache
def trained(folder: Path, case: str, strategy: str, replicas: int, seed: int) -> tuple[float, Path]:
    """Return the held-out loss after a run, and its folder, which is within `folder`."""
    options = CASES[case] | {"global_batch": BATCH if strategy == "alone" else BATCH * replicas, "seed": seed}
    if case == "continued":
        options |= {"init_weights": str(trained(folder, "small", "sync", replicas, seed)[1]), "seed": seed + 100}
    ranks = 1 if strategy in ("alone", "sync") else replicas  # one rank takes the steps of sync in less time
    options |= {"strategy": "sync" if ranks == 1 else strategy, "run_dir": Path(tempfile.mkdtemp(dir=folder))}
    config = Config(virtual=ranks, progress="none", eval_every=10**9, **options).completed()
    summary = virtual.run(lambda world: run_training(world, config), ranks).results[0]
    return summary["test_loss"], next(options["run_dir"].iterdir())


def joined(folder: Path, case: str, strategy: str, replicas: int, seed: int) -> float:
    """Return the held-out loss after the same training by members of one rank each. Their schedule counts all steps."""
    run = Path(tempfile.mkdtemp(dir=folder))
    options = CASES[case] | {"global_batch": BATCH, "seed": seed, "strategy": strategy, "join": run}
    options |= {"schedule_steps": replicas * options["schedule_steps"], "eval_every": 10**9, "progress": "none"}
    if case == "continued":
        options |= {"init_weights": trained(folder, "small", "sync", replicas, seed)[1], "seed": seed + 100}
    command = [
        sys.executable,
        "-m",
        "mpitrain",
        *(f"--{name.replace('_', '-')}={one}" for name, one in options.items()),
    ]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    for job in [subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environment) for _ in range(replicas)]:
        job.wait()
    return json.loads((run / "summary.json").read_text())["test_loss"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=list(CASES))
    parser.add_argument("--strategies", nargs="+", default=STRATEGIES)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--replicas", type=int, default=4)
    parser.add_argument("--joined", action="store_true")
    given = parser.parse_args()
    limit_blas_threads(1)
    print("| case | strategy | mean | seeds |\n| --- | --- | ---: | --- |")
    with tempfile.TemporaryDirectory() as folder:
        for case in given.cases:
            for name in given.strategies:
                runs = [(Path(folder), case, name, given.replicas, seed) for seed in range(given.seeds)]
                losses = [joined(*one) if given.joined and "diloco" in name else trained(*one)[0] for one in runs]
                each = ", ".join(f"{loss:.3f}" for loss in losses)
                print(f"| {case} | `{name}` | {statistics.mean(losses):.3f} | {each} |", flush=True)


if __name__ == "__main__":
    main()
