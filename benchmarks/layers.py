"""Ordinary layers, optimisers and functions on the tape beside PyTorch's: forward and backward, on one core, in turns.

    python benchmarks/layers.py [WORD ...]      only the cases whose group or name has one of these words

A ratio is PyTorch's CPU time over ours, and the median of some turns. Of its memory formats the faster counts. Before a
case is timed, the results and all gradients of both sides must agree. It needs the extra `[test-torch]`.
"""

import ctypes
import statistics
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from time import process_time

import cyclopts
import numpy as np
import torch
from layer_cases import Case, Sides, cases

from mpitrain.base.files import write_json
from mpitrain.engines.cores import limit_threads

TURN = 0.02  # seconds of one side, at least
TOLERANCES = {"float32": 1e-4, "tape": 1e-4, "float64": 1e-10, "bfloat16": 0.05}
"""Of the norm of a difference over that of PyTorch's result."""


def keep_freed_memory() -> None:
    """Let glibc keep what is freed, as our pool does. Else PyTorch would pay for new pages in each pass."""
    trim_threshold, most_mappings = -1, -4
    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(trim_threshold, 2**31 - 1)
        ctypes.CDLL(None).mallopt(most_mappings, 0)


def check(case: Case, sides: Sides) -> None:
    """End the program unless both sides have the same results."""
    for number, (ours, theirs) in enumerate(sides.results):
        expected = theirs.detach().double().numpy()
        error = np.linalg.norm(np.asarray(ours, np.float64).reshape(expected.shape) - expected) / np.linalg.norm(
            expected
        )
        if not error <= TOLERANCES[case.group]:
            sys.exit(f"{case.group}, {case.name}: result {number} differs from PyTorch's by {error:.2g} of its norm")


def seconds_of(way: Callable[[], object], calls: int) -> float:
    """Return the CPU time of one call, as the mean of some."""
    begun = process_time()
    for _ in range(calls):
        way()
    return (process_time() - begun) / calls


def measure(sides: Sides, turns: int) -> tuple[float, float]:
    """Return the seconds of our side, and the ratio."""
    ways = [sides.ours, *sides.theirs]
    calls = [1 + int(TURN / max(seconds_of(way, 1), 1e-6)) for way in ways]
    seconds = np.array([list(map(seconds_of, ways, calls)) for _ in range(turns)])
    return float(np.median(seconds[:, 0])), float(np.median(seconds[:, 1:] / seconds[:, :1], axis=0).min())


def main(*words: str, turns: int = 5, json: Path | None = None) -> None:
    """Measure, and print a line for each case.

    Parameters
    ----------
    words
        Choose the cases whose group or name has one of them. Default: all.
    turns
        Of each side.
    json
        A file for the ratios, by group and name.
    """
    keep_freed_memory()
    torch.set_num_threads(1)
    limit_threads(1)
    ratios: dict[str, dict[str, float]] = {}
    for case in cases():
        if not words or any(word in f"{case.group} {case.name}" for word in words):
            check(case, sides := case.make())
            seconds, ratio = measure(sides, turns)
            ratios.setdefault(case.group, {})[case.name] = ratio
            print(f"{case.group:10}{case.name:36}{1e3 * seconds:8.2f} ms{ratio:7.2f}", flush=True)
    for group, own in ratios.items():
        print(
            f"{group}: geometric mean {statistics.geometric_mean(own.values()):.2f}, smallest {min(own.values()):.2f}"
        )
    if json is not None:
        write_json(json, ratios)


if __name__ == "__main__":
    cyclopts.run(main)
