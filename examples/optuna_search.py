"""Optuna chooses the trials of a program: pip install optuna; mpitrain run -n 4 examples/optuna_search.py

In each round every rank trains one trial. All ranks have the same study, with the same seed, and tell it all results:
so they need no database. Started again, the program gets the stored results from `fit`, and continues.
"""

import numpy as np
import optuna

import mpitrain
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, ReLU, Sequential

TRIALS = 16
SPACE = {
    "lr": optuna.distributions.FloatDistribution(1e-4, 1.0, log=True),
    "width": optuna.distributions.IntDistribution(2, 64, log=True),
}

points = np.random.default_rng(0).uniform(-1, 1, (6000, 2)).astype(np.float32)
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
samples = Features("disc", 2, points[1000:], inside[1000:], points[:1000], inside[:1000])  # trained on, held out


def accuracy(alone: mpitrain.World, lr: float, width: int) -> float:
    """Train one trial, and return its held-out accuracy; 0 if it diverges."""
    model = Sequential(fc1=Linear(2, width), relu=ReLU(), fc2=Linear(width, 2))
    trainer = mpitrain.Trainer(alone, model, CLASSES, samples, "sgd", lr=lr, global_batch=128, epochs=3)
    try:
        return mpitrain.fit(trainer, f"runs/optuna/lr={lr},width={width}", progress="none")["test_accuracy"]
    except mpitrain.Diverged:
        return 0.0


optuna.logging.set_verbosity(optuna.logging.WARNING)
sampler = optuna.samplers.TPESampler(seed=0, n_startup_trials=6)
study = optuna.create_study(direction="maximize", sampler=sampler)

with mpitrain.init(stall_warn=3600) as world, world.split(world.rank) as alone:  # ranks wait for the slowest trial
    while len(study.trials) < TRIALS:
        trials = [study.ask(SPACE) for _ in range(min(world.size, TRIALS - len(study.trials)))]
        results = np.zeros(len(trials))
        if world.rank < len(trials):
            results[world.rank] = accuracy(alone, **trials[world.rank].params)
        for trial, result in zip(trials, world.allreduce(results), strict=True):
            study.tell(trial, result)
    if world.rank == 0:
        print(f"best of {TRIALS} trials: accuracy {study.best_value:.1%} with {study.best_params}")
