"""A training step on many ranks: computation, exchanges, and what of them hides behind what.

    computing   | forward ......... | backward: fc | conv3 | conv2 | conv1 |
    exchanging                               | bucket 0 ....| bucket 1 .......| bucket 2 |
                                                                           |<- exposed ->|

Forward takes its time, then backward goes through the layers in reverse. A layer's backward computes twice what its
forward does, the gradient of its input and that of its parameters; the first layer's only the latter. Gradients go into
buckets in the order in which backward finishes them. One exchange runs at a time: a bucket's begins once all its
gradients are there and the exchange before it has ended. The step ends with the last of them. What the optimiser does
counts as computing if the measured time behind `seconds` had it.

`Clock` holds these rules. `step` plays a data parallel step on it, and `parallel/planning/timing.py` that of any mesh.

    Li et al., PyTorch distributed: experiences on accelerating data parallel training, VLDB 13(12), 2020: buckets
    Sergeev and Del Balso, Horovod, arXiv 1802.05799: tensor fusion
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from math import ceil
from typing import Literal, NamedTuple

from mpitrain.analysis.price import curve
from mpitrain.analysis.scaling import assumptions
from mpitrain.analysis.scaling.layers import Layer, layers_of
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.errors import ScheduleError
from mpitrain.interconnect import Network
from mpitrain.interconnect.topology import Nodes

GRADIENT_BYTES = 4
"""Of a parameter's gradient, float32."""

Seconds = Callable[[int], float]
"""What exchanging so many bytes takes."""


class Gradients(NamedTuple):
    """Bytes that are ready to go out together, `ready` seconds after the step began."""

    ready: float
    nbytes: int


class Exchange(NamedTuple):
    """A bucket's: seconds after the step began."""

    begin: float
    end: float
    nbytes: int


class Step(NamedTuple):
    """`computing` seconds of it; `exchanges` in the order in which they ran."""

    computing: float
    exchanges: tuple[Exchange, ...]

    @property
    def seconds(self) -> float:
        return max([self.computing, *(exchange.end for exchange in self.exchanges)])

    @property
    def exposed(self) -> float:
        """Seconds of exchanges that computing does not hide."""
        return self.seconds - self.computing

    @property
    def exchanging(self) -> float:
        """Seconds in exchanges, hidden or not."""
        return sum(exchange.end - exchange.begin for exchange in self.exchanges)


class Duration(NamedTuple):
    """The `seconds` that an exchange takes by itself, in so many `steps`.

    Of these, the rank spends some on `summing`. The next exchange waits only for those at the `port`; None: all.
    """

    seconds: float
    summing: float = 0.0
    steps: int = 1
    port: float | None = None


Progress = Literal["thread", "layers", "none"]
"""How exchanges move on while a rank computes: all the time, by one step in `Clock.move_on`, or not at all."""


class Clock:
    """The time of one rank, which computes and exchanges side by side. Its port serves one exchange at a time."""

    def __init__(self, now: float = 0.0, progress: Progress = "thread"):
        self.now, self.progress = now, progress
        self.exchanges: list[Exchange] = []
        self._free = now  # when the port has sent all that it was given
        self._turns: list[tuple[float, float]] = []  # of each exchange: the seconds of a step, and about when it ends
        self._stepping: dict[int, tuple[Duration, int]] = {}  # exchanges that wait for the rank, and their steps left

    def compute(self, seconds: float) -> None:
        """Compute for so many seconds."""
        self.now += seconds

    def start(self, duration: Duration, nbytes: int = 0) -> int:
        """Start an exchange, and return its number in `exchanges`."""
        number, begin = len(self.exchanges), max(self.now, self._free)
        if self.progress == "layers":
            self._stepping[number] = duration, duration.steps
            end = self._free = begin + (duration.seconds - duration.summing) / duration.steps
        else:
            end = begin + duration.seconds
            self._free = end if duration.port is None else begin + duration.port
        self.exchanges.append(Exchange(begin, end, nbytes))
        self._turns.append(((duration.port or duration.seconds) / duration.steps, begin + duration.seconds))
        if self.progress == "none":
            self.now = end
        return number

    def wait(self, number: int) -> None:
        """Wait for the end of an exchange."""
        while number in self._stepping:
            self.now = max(self.now, min(self.exchanges[other].end for other in self._stepping))
            self.move_on()
        self.now = max(self.now, self.exchanges[number].end)

    def held_up(self, steps: float = 1.0) -> float:
        """Return how long messages in so many `steps` wait at the port: each behind a step of what is under way."""
        ahead = sum(turn for turn, ended in self._turns[-2:] if ended > self.now)
        return min(steps * ahead, max(0.0, self._free - self.now))

    def block(self, seconds: float, steps: float, slack: float = 0.0) -> None:
        """Wait for so many seconds in exchanges of so many `steps`, which may be held up by `slack` unnoticed."""
        if self.progress == "layers":  # each wait lets the others send their next step, behind which its own comes
            for _ in range(ceil(steps)):
                self.now += seconds / ceil(steps) + max(0.0, self._free - self.now - slack / steps)
                self.move_on()
            return
        end = self.now + seconds + max(0.0, self.held_up(steps) - slack)
        if self._free > self.now:
            self._free += seconds
            self.exchanges[-1] = self.exchanges[-1]._replace(end=self.exchanges[-1].end + seconds)
        self.now = end

    def move_on(self) -> None:
        """Between two layers: sum what has arrived for each exchange that waits for it, and send its next step."""
        for number, (duration, left) in list(self._stepping.items()):
            begin, arrival, nbytes = self.exchanges[number]
            if arrival > self.now:
                continue
            self.now += duration.summing / duration.steps
            if left == 1:
                del self._stepping[number]
                self.exchanges[number] = Exchange(begin, self.now, nbytes)
            else:
                self._stepping[number] = duration, left - 1
                self._free = max(self.now, self._free) + (duration.seconds - duration.summing) / duration.steps
                self.exchanges[number] = Exchange(begin, self._free, nbytes)


def flops(layers: Sequence[Layer]) -> int:
    """Of forward and backward, for one sample."""
    return sum(layer.flops + _backward(layers, number) for number, layer in enumerate(layers))


def _backward(layers: Sequence[Layer], number: int) -> int:
    return layers[number].flops * (2 if number else 1)


def finished(layers: Sequence[Layer], computing: float) -> list[Gradients]:
    """When backward has each layer's gradients, in that order, if all flops of the step take `computing` seconds."""
    a_flop = computing / flops(layers)
    now = sum(layer.flops for layer in layers) * a_flop
    gradients = []
    for number in reversed(range(len(layers))):
        now += _backward(layers, number) * a_flop
        if layers[number].parameters:
            gradients.append(Gradients(now, layers[number].parameters * GRADIENT_BYTES))
    return gradients


def buckets(gradients: Sequence[Gradients], bucket_bytes: int, cycle: float = 0) -> list[Gradients]:
    """Gradients in the same order, in buckets of at most `bucket_bytes` bytes, or of one layer's if that has more.

    Without a cycle a bucket waits until it is full. With one it takes what is ready when the clock next strikes a
    multiple of `cycle` seconds, as Horovod's does.
    """
    cut: list[Gradients] = []
    for ready, nbytes in gradients:
        strikes = ceil(ready / cycle) * cycle if cycle else ready
        fits = bool(cut) and cut[-1].nbytes + nbytes <= bucket_bytes
        if fits and (not cycle or cut[-1].ready == strikes):
            cut[-1] = Gradients(strikes, cut[-1].nbytes + nbytes)
        else:
            cut.append(Gradients(strikes, nbytes))
    return cut


def step(computing: float, ready: Sequence[Gradients], seconds: Seconds, overlap: bool = True) -> Step:
    """A step that computes for so long, and exchanges these buckets. Without overlap they all wait for its end."""
    clock = Clock(0.0 if overlap else computing)
    for bucket in ready:
        clock.now = max(clock.now, bucket.ready)
        clock.start(Duration(seconds(bucket.nbytes)), bucket.nbytes)
    return Step(computing, tuple(clock.exchanges))


# What a rank computes in a step of a model, from its layers and a speed.


class Load(NamedTuple):
    """`computing` seconds for `batch` samples; `gradients` as backward finishes them; `told`: at what speed."""

    batch: int
    computing: float
    gradients: list[Gradients]
    told: str


def load(
    model: str, network: Network, batch: int | None = None, speed: float | None = None, samples: float | None = None
) -> Load:
    """By `samples` a second, by `speed` in flops a second, or by what is known of the network."""
    layers = layers_of(model)
    a_sample = flops(layers)
    if batch is None:
        batch = assumptions.OTHER_BATCH.get(model, assumptions.BATCH)
    if samples is None and speed is None and assumptions.is_machine(network):
        samples = assumptions.IMAGES_A_SECOND.get(model)
    if samples is None:
        samples = (speed or network.speed) / a_sample
    told = f"{samples:.4g} samples/s alone ({samples * a_sample / 1e12:.3g} Tflop/s)"
    return Load(batch, batch / samples, finished(layers, batch / samples), told)


# What an allreduce takes on a network: an algorithm's, or the cheapest of several.
#
# Prices are those of `analysis/price`: exact, or else the upper bound.
# For a ring through nodes there is a closed form: one message a step leaves each node, so that
# nothing is shared, and steps are those of the slower wire, whose sender has no pause and for whom nobody waits
# longer.


class Priced(NamedTuple):
    """Seconds of an exchange by this algorithm; at most so many if it is not `exact`."""

    seconds: float
    algorithm: str
    exact: bool


Price = Callable[[int], Priced | None]
"""Of so many bytes; None where nothing is known of what it takes at most."""


def cheapest(algorithms: Mapping[str, Algorithm], ranks: int, network: Network) -> Callable[[int], Priced]:
    """For so many bytes, of those algorithms that work for so many ranks. `ScheduleError` if none does."""
    prices: list[Price] = []
    for name, algorithm in algorithms.items():
        try:
            prices.append(_price(name, algorithm, ranks, network))
        except ScheduleError:
            if len(algorithms) == 1:
                raise

    @cache
    def price(nbytes: int) -> Priced:
        known = [found for found in (price(nbytes) for price in prices) if found is not None]
        if not known:
            raise ScheduleError(
                f"{', '.join(algorithms)} on {ranks} ranks of {network}: the time has no known upper bound"
            )
        return min(known)

    return price


def _price(name: str, algorithm: Algorithm, ranks: int, network: Network) -> Price:
    if algorithm.name == "ring" and isinstance(network.topology, Nodes):
        return _ring_through_nodes(ranks, network)
    found = curve(name, algorithm, ranks, network)

    def price(nbytes: int) -> Priced | None:
        estimate = found.at(nbytes)
        return None if estimate.upper is None else Priced(float(estimate.upper.at(nbytes)), name, estimate.exact)

    return price


def _ring_through_nodes(ranks: int, network: Network) -> Price:
    wires = {network.topology.passage(rank, (rank + 1) % ranks) for rank in range(ranks)}

    def price(nbytes: int) -> Priced:
        share = nbytes / ranks
        message = max(float(alpha) + float(beta) * share for alpha, _, beta in wires)
        if network.eager is not None and share > network.eager:
            message += float(network.rendezvous)
        return Priced((ranks - 1) * (2 * message + float(network.gamma) * share), "ring", exact=True)

    return price


# Weak scaling: the same batch a rank on more and more ranks, and how much of a rank's speed alone is left.

Exchanges = Callable[[int], Callable[[int], Priced]]
"""For so many ranks: what exchanging so many bytes takes."""


class Point(NamedTuple):
    """A number of ranks. `bare_efficiency`: with no overlap. `algorithms`: those that exchange, in order of first use;
    if what one takes is not `exact`, steps are at most as long, and efficiencies at least as high."""

    ranks: int
    step: Step
    samples_a_second: float
    efficiency: float
    bare_efficiency: float
    algorithms: tuple[str, ...]
    exact: bool


def sweep(load: Load, ranks: Iterable[int], exchanges: Exchanges, bucket_bytes: int, cycle: float = 0) -> list[Point]:
    """Efficiency is the step of one rank over the step of so many: one rank exchanges nothing."""
    ready = buckets(load.gradients, bucket_bytes, cycle)
    full = buckets(load.gradients, bucket_bytes)
    return [_point(load, size, ready, full, exchanges(size)) for size in ranks]


def _point(
    load: Load, ranks: int, ready: Sequence[Gradients], full: Sequence[Gradients], price: Callable[[int], Priced]
) -> Point:
    if ranks == 1:
        ready, full = (), ()

    def seconds(nbytes: int) -> float:
        return price(nbytes).seconds

    overlapped = step(load.computing, ready, seconds)
    bare = step(load.computing, full, seconds, overlap=False)
    return Point(
        ranks,
        overlapped,
        ranks * load.batch / overlapped.seconds,
        load.computing / overlapped.seconds,
        load.computing / bare.seconds,
        tuple(dict.fromkeys(price(bucket.nbytes).algorithm for bucket in ready)),
        all(price(bucket.nbytes).exact for bucket in (*ready, *full)),
    )
