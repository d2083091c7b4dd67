"""Pipelines: the network is cut into stages, one for each rank, and microbatches flow through them.

A schedule is a generator: what stage `stage` of `stages` does with so many microbatches, action by action. A forward
needs the result of the previous stage, and a backward the gradient from the next one. So the actions wait for each
other; `mpitrain draw pipeline` shows when each begins:

    stage 0  F0 F1 .. .. B0 B0 F2 B1 B1 .. B2 B2      1F1B: a backward takes as long as two forwards
    stage 1  .. F0 B0 B0 F1 B1 B1 F2 B2 B2 .. ..
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from mpitrain.errors import UsageError


class Forward(NamedTuple):
    """Of a microbatch, through one of the stage's parts, where it has several."""

    microbatch: int
    part: int = 0


class Backward(NamedTuple):
    """Of a microbatch: the gradients of the input and of the parameters."""

    microbatch: int
    part: int = 0


class BackwardInput(NamedTuple):
    """Only the gradient of the input, for which the stage before waits."""

    microbatch: int
    part: int = 0


class BackwardWeights(NamedTuple):
    """What a `BackwardInput` has put off: nobody waits for it."""

    microbatch: int
    part: int = 0


Action = Forward | Backward | BackwardInput | BackwardWeights
Schedule = Callable[[int, int, int], Iterator[Action]]


def gpipe(stage: int, stages: int, microbatches: int) -> Iterator[Action]:
    """All forwards, then all backwards.

    bubble     (p - 1) * (F + B)
    in flight  m
    paper      Huang et al., GPipe: efficient training of giant neural networks, NeurIPS 2019
    """
    for microbatch in range(microbatches):
        yield Forward(microbatch)
    for microbatch in range(microbatches):
        yield Backward(microbatch)


def one_f_one_b(stage: int, stages: int, microbatches: int) -> Iterator[Action]:
    """Just enough forwards to keep the stages behind busy, then one forward and one backward in turn.

    bubble     (p - 1) * (F + B)
    in flight  min(p, m)
    paper      Narayanan et al., PipeDream, SOSP 2019; Memory-efficient pipeline-parallel DNN training, ICML 2021
    """
    ahead = min(stages - stage - 1, microbatches)
    for microbatch in range(ahead):
        yield Forward(microbatch)
    for microbatch in range(microbatches):
        if ahead + microbatch < microbatches:
            yield Forward(ahead + microbatch)
        yield Backward(microbatch)


def zero_bubble(stage: int, stages: int, microbatches: int) -> Iterator[Action]:
    """As 1F1B, but each stage first sends the gradient that the one before waits for, and computes those of its own
    parameters while it would wait itself: the later the stage, the more of them it puts off.

    bubble     (p - 1) * (F + I) - min(p - 1, m - 1) * W
    in flight  min(p, m)
    paper      Qi, Wan, Huang and Lin, Zero bubble pipeline parallelism, ICLR 2024 (ZB-H1)
    """
    ahead = min(stages - stage - 1, microbatches)
    for microbatch in range(ahead):
        yield Forward(microbatch)
    for microbatch in range(microbatches):
        if ahead + microbatch < microbatches:
            yield Forward(ahead + microbatch)
        yield BackwardInput(microbatch)
        if microbatch >= stage:
            yield BackwardWeights(microbatch - stage)
    for microbatch in range(max(0, microbatches - stage), microbatches):
        yield BackwardWeights(microbatch)


def interleaved(stage: int, stages: int, microbatches: int, parts: int = 2) -> Iterator[Action]:
    """As 1F1B, but each stage has several smaller parts of the network, and microbatches go round several times: so the
    stages behind wait less. Microbatches are a multiple of the stages.

    bubble     (p - 1) * (F + I + W) / 2
    in flight  p + 1 + (p - 1) / p for 2 parts of half the size
    paper      Narayanan et al., Efficient large-scale language model training on GPU clusters, SC 2021 (section 2.2.2)
    """
    if microbatches % stages:
        raise UsageError(f"pipeline interleaved: {microbatches} microbatches, expected a multiple of {stages} stages")

    def at(number: int) -> tuple[int, int]:
        """Microbatch and part of the number-th forward: so many microbatches as stages go through each part in turn."""
        turn, place = divmod(number, stages * parts)
        return turn * stages + place % stages, place // stages

    total = microbatches * parts
    ahead = total if microbatches == stages else min(total, 2 * (stages - stage - 1) + (parts - 1) * stages)
    for number in range(ahead):
        yield Forward(*at(number))
    for number in range(total):
        if ahead + number < total:
            yield Forward(*at(ahead + number))
        microbatch, part = at(number)
        yield Backward(microbatch, parts - 1 - part)


class ScheduleEntry(NamedTuple):
    """`parts`: into so many the layers of a stage are cut."""

    schedule: Schedule
    parts: int = 1


SCHEDULES: Mapping[str, ScheduleEntry] = {
    "1f1b": ScheduleEntry(one_f_one_b), "gpipe": ScheduleEntry(gpipe), "zero_bubble": ScheduleEntry(zero_bubble),
    "interleaved": ScheduleEntry(interleaved, 2),
}  # fmt: skip


def named(name: str) -> ScheduleEntry:
    """`UsageError` for one that is none."""
    if name not in SCHEDULES:
        raise UsageError(f"pipeline {name}: expected one of {', '.join(SCHEDULES)}")
    return SCHEDULES[name]
