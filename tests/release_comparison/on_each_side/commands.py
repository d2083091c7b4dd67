"""Run mpitrain's commands as a part of a program, and observe the runs that they train."""

import json
import subprocess
from itertools import pairwise
from pathlib import Path

import numpy as np
import observing
from observing import is_stored, observe, observe_arrays, observe_losses

import mpitrain
from mpitrain.cli import main


def command(*arguments, expected=0):
    """Run a command in this process. End the program with its exit code, unless that is the expected one."""
    try:
        main([*map(str, arguments)])
    except SystemExit as ending:
        if (ending.code or 0) != expected:
            raise SystemExit(ending.code or f"the exit code is 0, expected {expected}") from None


def on_real_ranks(ranks, program):
    """Run and observe a file on real ranks, which the side's own launcher starts."""
    raise SystemExit(subprocess.call(["mpitrain", "run", "-n", str(ranks), observing.__file__, program]))


def train(*options, ranks=1):
    """Train two steps into the folder "run", on virtual ranks. Resume a stored run for one more step."""
    launch = ["--virtual", ranks] if ranks > 1 else []
    if "--join" in options:  # which names the folder, and continues its run
        options = ["run" if before == "--join" else one for before, one in pairwise(["", *options])]
        command("train", *options, "--steps", 2, *launch)
        if not is_stored():  # the batches of a later member depend on its random name
            observe_loaded_run()  # a joined run has a summary only at its end
        return
    if is_stored():
        command("train", "--resume", "run", "--steps", 3, *launch)
    else:
        command("train", *options, "--folder", "run", "--steps", 2, *launch)
    observe_losses("command's", "run")
    observe("parameters", json.loads(Path("run/summary.json").read_text(encoding="utf-8"))["parameters"])


def observe_loaded_run():
    """Record what the model in the folder "run" predicts for random inputs of the shape that it has stored."""
    schema = json.loads(max(Path("run").glob("checkpoints/*/schema.json")).read_text(encoding="utf-8"))
    inputs = np.random.default_rng(0).integers(0, 100, (2, *schema["shape"]))
    if schema["kind"] != "text":
        inputs = inputs.astype(np.float32) / 100
    observe_arrays("loaded predictions", mpitrain.load("run").predict(inputs))
