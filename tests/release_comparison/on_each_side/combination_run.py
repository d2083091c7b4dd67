"""Train one run of the generator of combinations. That uses private names, so here it runs by public ones alone."""

from functools import partial

from combination_models import MODELS, TASKS, Drawn

import mpitrain
from mpitrain import optim, parallel, virtual


def train(run, keywords, ranks):
    """Train with the options of a drawn `run`, of which the generator has made these `keywords` of `Trainer`."""
    kind = MODELS[run["model"]]
    strategy = parallel.strategy_named(run["strategy"], run["compress"])
    if run["buckets"] and run["strategy"] == "sync" and not run["compress"]:
        strategy = partial(strategy, bucket_bytes=1)
    if run["algorithm"]:
        strategy = partial(strategy, algorithm=run["algorithm"])
    optimiser = optim.OPTIMISERS[run["optimiser"]]
    lr = {"sgd": 0.03, "lars": 1.0, "lbfgs": 1.0}.get(run["optimiser"], 0.003)

    def program(world):
        ingredients = kind.build(run["ties"]), TASKS[kind.data], Drawn(kind.data, run["masks"]), optimiser, strategy
        with mpitrain.Trainer(world, *ingredients, lr=lr, epochs=2, **keywords) as trainer:
            mpitrain.fit(trainer, "run", progress="none")

    virtual.run(program, ranks, network="cluster" if run["sharded"] == "shared" else "flat")
