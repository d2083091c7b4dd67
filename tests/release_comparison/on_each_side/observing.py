"""Record what a program computes, in the file observations.jsonl of its folder.

    python observing.py PROGRAM

Programs need not know of this. Each training is cut to a few steps, and each `fit` records its losses and predictions.
In the phase "stored", the folder has the runs of the old side: `fit` first loads its run, and then resumes it.
"""

import copy
import functools
import json
import os
import pickle
import runpy
import sys
from pathlib import Path

import numpy as np

import mpitrain

STEPS = {"fresh": 4, "stored": 6}
MOST_NUMBERS = 1000
"""Of a larger array, about so many evenly spaced numbers are recorded."""


def is_stored():
    """Return whether the folder has what the old side has left there."""
    return os.environ["PHASE"] == "stored"


def last_step():
    """Return the step at which trainings end in this phase."""
    return STEPS[os.environ["PHASE"]]


def observe(name, value):
    """Record numbers, texts or lists of them under a name. A name may be used many times."""
    with open("observations.jsonl", "a", encoding="utf-8") as file:
        file.write(json.dumps([name, value], default=lambda array: array.tolist()) + "\n")


def observe_arrays(name, arrays):
    """Record the shape and the numbers of an array, or of each array in a tuple or a dict."""
    if isinstance(arrays, dict | tuple):
        for array in arrays.values() if isinstance(arrays, dict) else arrays:
            observe_arrays(name, array)
        return
    numbers = np.asarray(arrays, float).ravel()
    observe(f"shape of {name}", str(np.shape(arrays)))
    observe(name, numbers[:: numbers.size // MOST_NUMBERS + 1])


def observe_losses(name, folder):
    """Record the losses of a run's steps and evaluations, and the steps at which it has evaluated."""
    lines = [json.loads(line) for line in Path(folder, "metrics.jsonl").read_text(encoding="utf-8").splitlines()]
    summary = json.loads(Path(folder, "summary.json").read_text(encoding="utf-8"))
    evaluations = [line for line in lines if "test_loss" in line]
    observe(f"{name} losses", [line["loss"] for line in lines if line["kind"] == "step"])
    observe(f"{name} held-out losses", [line.get("test_loss") for line in (*evaluations, summary)])
    observe(f"{name} evaluated steps", [line["step"] for line in evaluations])


def held_out_inputs(trainer, folder):
    """Return the inputs and the mask of a few held-out samples; None if the trainer has nothing to predict.

    Arrays are kept beside the run's folder. So a stored model gets the same, even if files are read otherwise now.
    """
    kept = Path(f"{folder}-inputs.pickle")
    if is_stored() and kept.exists():
        return pickle.loads(kept.read_bytes())
    if isinstance(trainer, mpitrain.StepTrainer) or not getattr(trainer.samples, "test_count", 0):
        return None
    batch = trainer.samples.test_batch(np.arange(min(8, trainer.samples.test_count)))
    inputs = batch[0], batch[2] if len(batch) > 2 else None
    if not is_stored() and isinstance(batch[0], np.ndarray) and trainer.world.rank == 0:
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.write_bytes(pickle.dumps(inputs))
    return inputs


def shortened(constructor):
    """Return a trainer's constructor that ends the training early, and keeps a copy of the model for `load`."""

    @functools.wraps(constructor)
    def construct(trainer, world, model, *arguments, steps=None, **options):
        spare = copy.deepcopy(model) if is_stored() and isinstance(model, mpitrain.nn.Layer) else None
        constructor(trainer, world, model, *arguments, steps=min(steps or last_step(), last_step()), **options)
        trainer.spare_model = spare

    return construct


def observed(fit):
    """Return a `fit` that records what the stored model predicts, the losses, and what the trained model predicts."""

    @functools.wraps(fit)
    def observed_fit(trainer, *path, **options):
        inputs = held_out_inputs(trainer, path[0] if path else "unnamed")
        is_first = trainer.world.rank == 0
        if is_stored() and path and inputs and is_first:
            observe_arrays("loaded predictions", mpitrain.load(*path, trainer.spare_model).predict(*inputs))
        summary = fit(trainer, *path, **options)
        predictions = trainer.predict(*inputs) if inputs else ()
        if is_first:
            observe_losses("fit's", path[0] if path else summary["folder"])
            observe_arrays("trained predictions", predictions)
        return summary

    return observed_fit


def watch_trainings():
    """Shorten and observe all trainings that programs start from now on."""
    for trainer in (mpitrain.Trainer, mpitrain.StepTrainer):
        trainer.__init__ = shortened(trainer.__init__)
    mpitrain.fit = observed(mpitrain.fit)


def assert_imports_of_side():
    """Fail if a module of mpitrain, or its extension, has come from another side."""
    source = Path(os.environ["SOURCE_OF_SIDE"])
    folders = [source / "mpitrain", source / "kernels", source / "docs/course"]
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "mpitrain" and (file := vars(module).get("__file__")):
            assert any(map(Path(file).is_relative_to, folders)), f"{name} is from {file}, expected {source}"


def observe_print(*values, sep=" ", **_):
    """Record what a program prints itself. mpitrain's own lines have times, and are not recorded."""
    observe("printed", sep.join(map(str, values)))


def observe_variables(variables):
    """Record the arrays and the lists of texts or numbers that a program has at its end, and its files of arrays."""
    files = {path.name: np.load(path) for path in sorted(Path().glob("*.npy"))}
    for name, value in (variables | files).items():
        if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
            observe_arrays(f"variable {name}", value)
        elif isinstance(value, list) and all(isinstance(one, str | int | float) for one in value):
            observe(f"variable {name}", value)


def run_program(path, *arguments):
    """Run a file as the main program."""
    sys.argv = [path, *arguments]
    try:
        variables = runpy.run_path(path, {"print": observe_print}, "__main__")
        if __name__ != "__main__":  # real ranks would write in any order
            observe_variables(variables)
    finally:
        assert_imports_of_side()


if __name__ == "__main__":
    watch_trainings()
    run_program(*sys.argv[1:])
