"""What each strategy reaches on the included images, and what it sends.

    python benchmarks/strategies_accuracy.py [STRATEGY...]          with the defaults of the command line
    python benchmarks/strategies_accuracy.py --best STRATEGY...     with best_settings.py

8 virtual ranks, 40 epochs, 3 seeds, on equal and on unequal data. The accuracy is that of the ranks' own models. Times
are those in steps, predicted for networks of 1 and 25 Gb/s. On 2 cores this takes a quarter of an hour.
With --best, each strategy takes 6 to 8 minutes of one core.

Unequal data are dirichlet(0.1). Long runs whose rate decays hide most of their drift; unequal_data.py shows it.

The results on equal data with the defaults, in percent, as mean and standard deviation. The graph is
one_peer_exponential, and ranks compute at 50 Gflop/s.

    strategy                equal data  sent in a step  time at 25 Gb/s  at 1 Gb/s
    sync                    83.6 ± 0.2         696 KiB           0.51 s      4.9 s
    gossip                  83.8 ± 0.6         398 KiB           0.35 s      2.9 s
    dpsgd                   83.5 ± 0.6         795 KiB           0.28 s      5.3 s
    sgp                     83.2 ± 0.7         398 KiB           0.35 s      2.9 s
    tracking                83.1 ± 0.1         795 KiB           0.49 s      5.5 s
    d2                      83.2 ± 0.4         795 KiB           0.49 s      5.5 s
    quasi_global            83.4 ± 1.3         398 KiB           0.35 s      2.9 s
    relaysum                83.4 ± 0.1         696 KiB           0.60 s      6.5 s
    adpsgd                  84.3 ± 0.7         246 KiB           0.79 s      2.1 s
    server                  83.4 ± 0.6         714 KiB           1.86 s     11.8 s
    local                   83.6 ± 0.8          87 KiB           0.25 s      0.8 s
    diloco                  84.0 ± 0.3        59.6 KiB           0.21 s      0.4 s
    diloco+topk             82.7 ± 0.4        1.98 KiB           0.22 s      0.2 s
    diloco on a graph       83.0 ± 0.1        19.9 KiB           0.21 s      0.3 s
    diloco+topk on a graph  82.2 ± 0.2           312 B           0.22 s      0.2 s
    sync+powersgd           83.9 ± 0.4          51 KiB           0.37 s      0.6 s
    sync+topk               82.7 ± 0.5        55.8 KiB           0.33 s      0.7 s
"""

import statistics
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from best_settings import with_best_settings

from mpitrain import virtual
from mpitrain.base.messages.sizes import format_size
from mpitrain.cli.compare import configured
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.interconnect import Network
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

RANKS, EPOCHS, SEEDS = 8, 40, 3
STRATEGIES = (
    "sync", "gossip", "dpsgd", "sgp", "tracking", "d2", "quasi_global", "relaysum", "adpsgd", "server", "local",
    "diloco", "diloco+topk", "diloco(graph=one_peer_exponential)", "diloco(graph=one_peer_exponential)+topk",
    "sync+powersgd", "sync+topk",
)  # fmt: skip
DEALS = (None, "dirichlet(0.1)")
AT_THE_END = 10**9
NETWORKS = {gigabits: Network.flat(2e-5, 8 / (gigabits * 1e9), 5e-11) for gigabits in (25, 1)}


def trained(
    name: str,
    epochs: int,
    gigabits: int,
    non_iid: str | None,
    seed: int,
    factor: float = 1.0,
    clip: float | None = None,
) -> dict[str, Any]:
    """Return the summary of one run, on a network of so many Gb/s, at `factor` times the usual rate."""
    limit_blas_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        options = {"epochs": epochs, "seed": seed, "non_iid": non_iid, "eval_every": AT_THE_END}
        config = configured(Config(virtual=RANKS, run_dir=Path(folder), **options), name)
        config = replace(config, lr=factor * config.recipe.lr, clip=clip)
        return virtual.run(lambda world: run_training(world, config), RANKS, NETWORKS[gigabits], seed).results[0]


def accuracy(name: str, non_iid: str | None, factor: float, clip: float, seed: int) -> float:
    """Return the accuracy of the ranks' own models, in percent."""
    return 100 * float(trained(name, EPOCHS, 25, non_iid, seed, factor, clip)["own_score"])


def best_row_of(name: str) -> str:
    """Return a strategy's accuracies with its best settings, as a row."""
    scores = [with_best_settings(partial(accuracy, name, deal), range(SEEDS))[0] for deal in DEALS]
    return f"| `{name}` | " + " ".join(f"{statistics.mean(one):.1f} ± {statistics.stdev(one):.1f} |" for one in scores)


def row_of(name: str) -> str:
    """Return a strategy's row of the table."""
    runs = [[trained(name, EPOCHS, 25, deal, seed) for seed in range(SEEDS)] for deal in DEALS]
    scores = [[100 * summary["own_score"] for summary in some] for some in runs]
    cells = [f"{statistics.mean(some):.1f} ± {statistics.stdev(some):.1f}" for some in scores]
    fast, slow = runs[0][0], trained(name, 4, 1, None, 0)  # each epoch takes equally long
    cells += [format_size(fast["bytes_a_step"]), f"{fast['training_seconds']:.2f} s"]
    return f"| `{name}` | {' | '.join(cells)} | {slow['training_seconds'] * EPOCHS / 4:.1f} s |"


def main(strategies: Sequence[str]) -> None:
    if strategies[0] == "--best":
        print("| strategy | equal data | unequal data |\n| --- | ---: | ---: |")
        with ProcessPoolExecutor() as pool:
            for row in pool.map(best_row_of, strategies[1:]):
                print(row, flush=True)
        return
    print("| strategy | equal data | unequal data | sent in a step | time at 25 Gb/s | at 1 Gb/s |")
    print("| --- " + "| ---: " * 5 + "|")
    with ProcessPoolExecutor() as pool:
        for row in pool.map(row_of, strategies):
            print(row, flush=True)


if __name__ == "__main__":
    main(sys.argv[1:] or STRATEGIES)
