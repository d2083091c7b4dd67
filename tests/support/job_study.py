"""A program of several trainings that interrupts itself: `python job_study.py`, as plan.json in this folder says.

Each training leaves its result in results/. The program counts the places that it passes. In start N of its job, it
sends itself the signal of the plan's Nth interruption, at that place.
"""

import hashlib
import json
import os
import signal
from pathlib import Path

import numpy as np

import mpitrain
from mpitrain import data, models, nn
from mpitrain.callbacks import Callback
from mpitrain.cli import main as command
from mpitrain.training.loop.signals import begin_training
from mpitrain.training.loop.steps import TrainingLoop

POINTS = np.random.default_rng(0).standard_normal((48, 3)).astype(np.float32)
TARGETS = np.tanh(POINTS.sum(axis=1, keepdims=True))
OPTIONS = 'hidden = [2]\nepochs = 1\nglobal-batch = 1000\nsave-every = "2"\nprogress = "none"\n'
EDITED = OPTIONS.replace("epochs = 1", "steps = 1\nlr = 0.5")


class Places(Callback):
    """Sends a signal at a place of this start."""

    not_stored = ("_place",)

    def __init__(self, interruption):
        self._place, self._signal = interruption

    def passed(self, *_):
        self._place -= 1
        if self._place == 0:
            os.kill(os.getpid(), signal.Signals[self._signal])

    on_start = after_step = after_evaluation = on_end = passed


class Penalised(nn.Module):
    def __init__(self, penalty):
        self.up, self.head, self.penalty = nn.Linear(3, 4), nn.Linear(4, 1), lambda: penalty

    def __call__(self, x):
        hidden = np.tanh(self.up(x))
        self.add_loss("size", self.penalty() * (hidden * hidden).sum(axis=1))
        return self.head(hidden)


def by_fit(world, number, training, places):
    """Train a model that differs from the others by its loss, by a term of its module, or by its fold."""
    own = {name: number * (training["differs"] == name) for name in ("loss", "module", "fold")}
    held, penalty = np.arange(48) % 4 == own["fold"], own["loss"] / 4
    samples = data.from_dataset(*([*zip(POINTS[part], TARGETS[part], strict=True)] for part in (~held, held)))
    task = models.Task.from_function(lambda y, target: ((y - target) ** 2 + penalty * y * y).sum(axis=1))
    trainer = mpitrain.Trainer(world, Penalised(own["module"] / 4), task, samples, lr=0.05, global_batch=12, epochs=2)
    path = f"run-{number}" if training["kind"] == "named" else None
    settings = {"number": number} if training["kind"] == "settings" else None
    summary = mpitrain.fit(trainer, path, settings=settings, callbacks=[places], save_every=2, progress="none")
    return summary["test_loss"], [weight.tobytes() for _, weight in trainer.weights()]


def by_state(world, number, training, places):
    import torch

    from mpitrain.torch import State

    torch.manual_seed(number)
    model = torch.nn.Linear(3, 1)
    optimiser = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    state = State(f"run-{number}", model=model, optimiser=optimiser, world=world, save_every=2, progress="none")
    places.passed()
    for step in state.steps([*zip(POINTS, TARGETS, strict=True)], global_batch=16, epochs=2):
        for x, target in step:
            step.backward((model(x) - target).square().mean())
        optimiser.step()
        optimiser.zero_grad()
        places.passed()
    return model.weight.tolist()


def by_command(world, number, training, places):
    config, step = Path(f"run-{number}.toml"), TrainingLoop._train_step
    begin_training(world)  # a real command ends its process; this one goes on as a program
    if not config.exists():
        config.write_text(OPTIONS)
    TrainingLoop._train_step = lambda loop: places.passed() or step(loop)
    try:
        command(["--config", str(config), "--folder", f"run-{number}"])
    except SystemExit as end:
        if end.code:
            raise
    TrainingLoop._train_step = step
    return json.loads(Path(f"run-{number}/summary.json").read_text())["parameters_sha256"]


def main():
    plan, start = json.loads(Path("plan.json").read_text()), int(os.environ.get("SLURM_RESTART_COUNT", 0))
    places = Places([*plan["interruptions"][start:], (0, "")][0])
    if plan["edits"]:
        for config in Path().glob("run-*.toml"):
            config.write_text(EDITED)
            os.utime(config, (0, 0))  # as while the job waited
    Path("results").mkdir(exist_ok=True)
    with mpitrain.init() as world:
        for number, training in enumerate(plan["trainings"]):
            result = Path("results", str(number))
            if plan["skips"] and result.exists():
                continue
            train = {"state": by_state, "command": by_command}.get(training["kind"], by_fit)
            found = train(world, number, training, places)
            places.passed()
            result.write_text(hashlib.sha256(repr(found).encode()).hexdigest())
            places.passed()


if __name__ == "__main__":
    main()
