"""What each strategy reaches on the included images, and what it sends: the table in docs/guides/strategies.md.

    python benchmarks/strategies_accuracy.py

8 virtual ranks, 40 epochs, 3 seeds. Times are predicted, for networks of 1 and 25 Gb/s. On 2 cores this takes a
quarter of an hour.
"""

import statistics
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from mpitrain import virtual
from mpitrain.base.messages.sizes import format_size
from mpitrain.cli.compare import configured
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.interconnect import Network
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training

RANKS, EPOCHS, SEEDS = 8, 40, 3
STRATEGIES = (
    "sync", "local", "diloco", "dpsgd", "sgp", "adpsgd", "server", "sync+powersgd", "sync+topk", "sync+sign",
    "sync+qsgd", "sync+bf16",
)  # fmt: skip
NETWORKS = {gigabits: Network.flat(2e-5, 8 / (gigabits * 1e9), 5e-11) for gigabits in (25, 1)}


def trained(epochs: int, case: tuple[str, int, int]) -> dict[str, Any]:
    """The summary of one run: a strategy, a seed, and a network of so many Gb/s."""
    name, seed, gigabits = case
    limit_blas_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        config = configured(Config(virtual=RANKS, epochs=epochs, seed=seed, run_dir=Path(folder)), name)
        return virtual.run(lambda world: run_training(world, config), RANKS, NETWORKS[gigabits], seed).results[0]


def main() -> None:
    cases = [(name, seed, 25) for name in STRATEGIES for seed in range(SEEDS)]
    with ProcessPoolExecutor() as pool:
        slow = pool.map(partial(trained, 2), [(name, 0, 1) for name in STRATEGIES])  # each epoch takes equally long
        found = dict(zip(cases, pool.map(partial(trained, EPOCHS), cases), strict=True))
        seconds = {name: summary["total_seconds"] * EPOCHS / 2 for name, summary in zip(STRATEGIES, slow, strict=True)}
    print(
        "| strategy | accuracy | seeds | exchanges | sent in a step | time at 25 Gb/s | at 1 Gb/s |\n"
        + "| --- " * 7
        + "|"
    )
    for name in STRATEGIES:
        runs = [found[name, seed, 25] for seed in range(SEEDS)]
        scores = [100 * summary["test_accuracy"] for summary in runs]
        print(
            f"| `{name}` | {statistics.mean(scores):.1f} % | {', '.join(f'{score:.1f}' for score in scores)} "
            f"| {runs[0]['exchanges']} | {format_size(runs[0]['bytes_a_step'])} "
            f"| {runs[0]['total_seconds']:.2f} s | {seconds[name]:.1f} s |",
            flush=True,
        )  # fmt: skip


if __name__ == "__main__":
    main()
