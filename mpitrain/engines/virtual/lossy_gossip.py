"""A gossip that goes on without the messages that never arrive. Each round runs from its weights.

    a round of means     x += w (incoming - x)       of each neighbour that is heard: the others' weight stays at home
    a round of push-sum  x = kept * x + w incoming   a share that cannot be delivered stays with its sender

Push-sum keeps the sum so. Means do not: a message that is missed in one direction moves the mean of all ranks. So
an array that carries the weight of push-sum treats a crashed rank or a cut link as push-sum does, on any graph.

With `RunningSums` a lost message moves nothing in the end. A rank sends the sum of all that it has ever sent to a
neighbour, who subtracts the sum that it heard last. So the next message that arrives makes up for the lost ones. Here
only the difference of the two sums is stored, which rounds less.

    Hadjicostis, Vaidya and Dominguez-Garcia, Robust distributed average consensus via exchange of running sums, IEEE
    Transactions on Automatic Control 61(6), 2016
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from mpitrain.analysis.consensus import each_round, rows_of
from mpitrain.base.array import namespace
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.schedule import Schedule
from mpitrain.engines.execute import BoundStep, Messages, Requests
from mpitrain.engines.virtual.fabric import Mixing
from mpitrain.engines.virtual.messages import VirtualMessenger
from mpitrain.errors import ScheduleError
from mpitrain.ops.cast import wide_type


class Weights(NamedTuple):
    """A round's matrix without zeros: for each rank, the weights of those it has `heard`, and at those it is `sent` to.

    Both omit the rank itself. If the round takes `means`, each row adds up to 1.
    """

    heard: Sequence[dict[int, float]]
    sent: Sequence[dict[int, float]]
    means: bool


@lru_cache(maxsize=128)
def weights_of_rounds(algorithm: Algorithm, size: int) -> list[Weights]:
    """Return the weights of each round of a gossip on `size` ranks. All virtual ranks share them."""
    return [_weights_of(schedule) for schedule in each_round(algorithm, size)]


def _weights_of(schedule: Schedule) -> Weights:
    if schedule.chunks > 1:
        raise ScheduleError(
            f"{schedule.algorithm} has {schedule.chunks} chunks: expected chunks=whole on an interconnect with faults "
            f"and gossip_wait"
        )
    rows = rows_of(schedule)
    heard = [{peer: weight for peer, weight in row.items() if peer != rank} for rank, row in enumerate(rows)]
    sent: list[dict[int, float]] = [{} for _ in rows]
    for rank, row in enumerate(heard):
        for peer, weight in row.items():
            sent[peer][rank] = weight
    return Weights(heard, sent, all(abs(sum(row.values()) - 1) < 1e-9 for row in rows))


class RunningSums:
    """What a rank has missed in the gossips of one `array`, where a `lost_share` of the messages is lost.

    Attributes:
        moved: All that these gossips have added to the array. Its sum over the ranks is 0 while they keep the mean.
        has_weight: Whether the array carries the weight of push-sum.
    """

    has_weight = False

    def __init__(self, array: np.ndarray, lost_share: float):
        self.array = array  # kept alive, since it is known by its address
        self.moved = namespace(array).zeros(array.size, wide_type(array.dtype))
        self._missed: dict[int, np.ndarray] = {}  # by neighbour, since its last message
        self._due = self.moved.copy()
        self.lost_share = lost_share

    def note(self, peer: int, change: np.ndarray, lost: bool) -> None:
        """Note a message that makes this `change`, or would have if it is `lost`."""
        if lost:
            self._missed[peer] = self._missed.get(peer, 0) + change
        elif peer in self._missed:
            self._due += self._missed.pop(peer)

    def put_off(self, change: np.ndarray) -> None:
        """Keep a `change` for a later `take`."""
        self._due += change

    def take(self, means: bool) -> np.ndarray:
        """Return what to add for lost messages now. Means take a part each time: old differences would overshoot."""
        part = self._due * ((1 - self.lost_share) ** 2 / 2 if means else 1)
        self._due -= part
        return part


class LossyRound(Messages):
    """One round of a gossip of the flat `array`, in a `context`: its messages, and the mixing after them."""

    def __init__(
        self, messenger: VirtualMessenger, context: Mixing, rank: int, weights: Weights, array: np.ndarray,
        sums: RunningSums | None,
    ):  # fmt: skip
        self._messenger, self._context, self._array, self._sums = messenger, context, array, sums
        self._heard, self._sent, self._means = weights.heard[rank], weights.sent[rank], weights.means
        self._receives: Requests = []
        self._sends: Requests = []

    def post(self) -> Requests:
        fabric, rank, members = self._messenger.fabric, self._messenger.rank.number, self._messenger.members
        self._receives = [fabric.recv(rank, members[peer], self._context, None) for peer in self._heard]
        self._sends = [fabric.send(rank, members[peer], self._context, self._array) for peer in self._sent]
        return [*self._receives, *self._sends]

    def mix(self) -> None:
        """Mix the array with what has arrived."""
        rank, sums, counts = self._messenger.rank, self._sums, self._messenger.fabric.silence.counts
        own = self._array.astype(wide_type(self._array.dtype), copy=False)
        change = namespace(own).zeros_like(own) if self._means else -self._share_that_left() * own
        if self._means and sums is not None and sums.has_weight:
            change += (_silenced(self._sent, self._sends) - _silenced(self._heard, self._receives)) * own
        for (peer, weight), receive in zip(self._heard.items(), self._receives, strict=True):
            missed = receive.missed
            if rank.retired is None:
                counts["arrived" if not missed else "lost" if missed.lost else "silenced"] += 1
            if missed and not missed.lost:
                continue
            part = weight * (receive.array - own if self._means else receive.array.astype(own.dtype, copy=False))
            if sums is not None:
                sums.note(peer, part, bool(missed))
            if not missed:
                change += part
        if sums is not None and rank.in_void_step:
            sums.put_off(change)  # of messages that had left before the crash: their senders have given them away
        elif sums is not None and (rank.retired is None or rank.may_return):
            change += sums.take(self._means)
            sums.moved += change
        self._array[...] = own + change
        rank.reduce(len(self._receives) * self._array.nbytes)
        self._receives, self._sends = [], []

    def _share_that_left(self) -> float:
        """Return the share that push-sum has given away. With running sums, that of a lost message is on its way."""
        return sum(
            weight
            for weight, send in zip(self._sent.values(), self._sends, strict=True)
            if not send.missed or (send.missed.lost and self._sums is not None)
        )


def _silenced(weights: dict[int, float], requests: Requests) -> float:
    """Return the sum of the `weights` of those messages that a crash or a cut has stopped."""
    pairs = zip(weights.values(), requests, strict=True)
    return sum(weight for weight, request in pairs if request.missed and not request.missed.lost)


def lossy_steps(
    messenger: VirtualMessenger, tag: Any, rank: int, algorithm: Algorithm, array: np.ndarray, sums: RunningSums | None
) -> Iterator[BoundStep]:
    """Yield a step for each round of a gossip of the flat `array`, for the `rank` of the messenger's world."""
    for number, weights in enumerate(weights_of_rounds(algorithm, len(messenger.members))):
        one = LossyRound(messenger, Mixing(messenger.world, tag, number), rank, weights, array, sums)
        yield BoundStep((), one, (one.mix,))
