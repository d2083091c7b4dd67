"""Make the stored sweeps of a release or a new format, and note the results to which later versions must continue them.

    python tests/released/stored_sweeps.py FOLDER

It writes FOLDER/sweeps and FOLDER/sweeps.json. Use it only with the version that the folder is named after.
"""

import json
import re
import shutil
import sys
import tempfile
from pathlib import Path

from stored_runs import HERE, KILLED, final_metrics, python

TABLE = "--data inputs/plants.csv --target species --global-batch 10 --epochs 2 --save-every 13"
GRID = f"--vary lr=0.05,1e30,0.02,0.01 --hidden 8 {TABLE}"
SEARCH = f"--vary lr=1e-3..0.1:log --vary hidden=4,8 --seed 5 {TABLE}"

RECIPES = {
    # One trial has finished, one has diverged, one is saved, and one has not begun.
    "grid": (GRID, "lr=0.02/checkpoints/13", GRID),
    # It continues only if the same seed draws the same trials.
    "search": (f"{SEARCH} --trials 1", None, f"{SEARCH} --trials 3"),
}
"""The options that start each sweep, the checkpoint after which it is killed, and the options that continue it."""


def trial_states(table):
    """Return the state of each trial in the table that `mpitrain runs sweep` prints."""
    return {name: state for state, name in re.findall(r"  (\w+(?:,? \w+)*) +sweep/(\S+)$", table, re.MULTILINE)}


def trial_results(sweep):
    """Return the last metrics of each trial in a sweep's folder, or "diverged"."""
    trials = sorted(sweep.glob("*=*"))
    return {trial.name: "diverged" if (trial / "diverged.txt").exists() else final_metrics(trial) for trial in trials}


def store(work, name, stored):
    """Start a sweep in `work`, copy it to `stored`, and continue the original. Return its entry of sweeps.json."""
    start, killed_after, continued_by = RECIPES[name]
    sweep, command = work / "sweep", ("-m", "mpitrain", "sweep", "--folder", "sweep")
    python(work, "-c", KILLED.format(step=killed_after), *command, *start.split(), check=killed_after is None)
    for folder in (*sweep.glob("*/calls"), *sweep.glob(".mpitrain-cache")):
        shutil.rmtree(folder)
    for config in sweep.glob("*/config.toml"):
        config.write_text(config.read_text().replace(f"{work}/", ""))
    shutil.copytree(sweep, stored)
    states = trial_states(python(work, "-m", "mpitrain", "runs", "sweep"))
    python(work, *command, *continued_by.split())
    return {"states": states, "continued_by": continued_by, "final": trial_results(sweep)}


def main(folder):
    entries = {}
    for name in RECIPES:
        with tempfile.TemporaryDirectory() as temporary:
            work = Path(temporary).resolve()
            shutil.copytree(HERE / "inputs", work / "inputs")
            entries[name] = store(work, name, Path(folder, "sweeps", name))
    Path(folder, "sweeps.json").write_text(json.dumps(entries, indent=2) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
