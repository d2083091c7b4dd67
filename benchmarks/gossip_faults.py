"""What gossips reach on 16 virtual ranks when messages are lost, ranks crash, or a link is cut.

    python benchmarks/gossip_faults.py [STRATEGY...]

The included images, a perceptron with 32 hidden units, 32 samples a rank, 400 steps of SGD with momentum at the rate
0.01. Each number is the accuracy of the living ranks' own models: the mean over 3 seeds, and over 3 evaluations in the
last 50 steps. A sound run takes 0.8 s of virtual time. On one core a strategy takes a few minutes.

The results, in percent:

    faults               sync, equal data  gossip, equal data  gossip, dirichlet(0.1)
    none                             81.3                81.1                    80.8
    10 % lost                       stops                81.1                    80.7
    50 % lost                       stops                79.7                    68.1
    ranks 0 and 5 crash             stops                81.1                    80.2
    a link is cut                   stops                81.1                    80.8
"""

import statistics
import sys

import mpitrain
from mpitrain import models, virtual
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.virtual import Deadlock, Fault, Network, RankFailed

RANKS, STEPS, SCORED, SEEDS = 16, 400, (350, 375, 400), (11, 12, 13)
FAULTS = {
    "none": (),
    "10 % lost": (Fault("lose", 0.1),),
    "50 % lost": (Fault("lose", 0.5),),
    "ranks 0 and 5 crash": (Fault("crash", 0, at=0.1), Fault("crash", 5, at=0.2)),
    "a link is cut": (Fault("cut", (0, 1), at=0.1),),
}


def accuracy(strategy: str, faults: tuple[Fault, ...], non_iid: str | None, seed: int) -> float:
    """Return the mean accuracy of the living ranks' own models, in percent."""
    samples = mpitrain.data.load("fashion")
    options = {"lr": 0.01, "batch": 32, "epochs": STEPS, "seed": seed, "non_iid": non_iid}

    def program(world: mpitrain.World) -> float:
        model, scores = models.mlp((28, 28, 1), 10, hidden=(32,)), []
        with mpitrain.Trainer(world, model, models.CLASSES, samples, "sgd", strategy, **options) as trainer:
            for step in range(1, STEPS + 1):
                trainer.step()
                if step in SCORED:
                    found = trainer.evaluate()
                    scores.append(found.score if found.own is None else found.own.mean)
        return 100 * statistics.mean(scores)

    network = Network.flat(1e-3, 8e-9, 5e-11, faults=faults, gossip_wait=0.005)
    return virtual.run(program, RANKS, network, seed).results[0]


def cell(strategy: str, faults: tuple[Fault, ...], non_iid: str | None) -> str:
    try:
        return f"{statistics.mean(accuracy(strategy, faults, non_iid, seed) for seed in SEEDS):.1f}"
    except (Deadlock, RankFailed):
        return "stops"


def main(strategies: list[str]) -> None:
    limit_blas_threads(1)
    print("| data | faults |", *(f"`{name}` |" for name in strategies))
    print("| --- " * (2 + len(strategies)) + "|")
    for non_iid in (None, "dirichlet(0.1)"):
        for name, faults in FAULTS.items():
            cells = [cell(strategy, faults, non_iid) for strategy in strategies]
            print(f"| {non_iid or 'equal'} | {name} |", *(f"{one} |" for one in cells), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or ["sync", "gossip"])
