"""The time of a step on any mesh, played on the clock of `analysis/scaling/step.py`.

1. Each layer takes its operations, and the blocking exchanges of the inner sides.
2. A pipeline's schedule says when each stage ends its last backward (`parallel/pipeline_timeline.py`).
3. During that backward, buckets of gradients go out. With sharded gradients they do so for each microbatch, and the
   backward waits for the bucket before; sharded parameters are gathered one bucket ahead, and so are frozen ones
   between nodes. With the side `shard`, each summed shard of the last microbatch goes on to the other replicas.
4. All ranks wait for the last bucket, agree on the gradient's norm, update, and gather what they have sharded.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import NamedTuple

from mpitrain.analysis.scaling.step import Clock, Duration
from mpitrain.nn.layer import Transfer
from mpitrain.parallel import SHARDED
from mpitrain.parallel.frozen_shards import Division
from mpitrain.parallel.mesh import OWN_PARAMETERS, OWN_SAMPLES, SIDES
from mpitrain.parallel.pipeline_schedules import named
from mpitrain.parallel.pipeline_timeline import Costs, stage_ends
from mpitrain.parallel.planning.job import Arrangement, Sides
from mpitrain.parallel.planning.machine import Group, Machine, Price
from mpitrain.parallel.planning.stages import Cuts, Row, Stage
from mpitrain.parallel.planning.work import HALOS, Work
from mpitrain.parallel.strategies.buckets import cut_buckets, rooms, staying
from mpitrain.parallel.strategies.strategy import wide
from mpitrain.parallel.wide_sums import sum_type

UPDATE_FLOPS = 6
"""Operations of the update for each parameter, as the trainer counts them."""

ROUNDS = 4
"""Microbatches for each stage, up to which a schedule is played. Each further one takes as long as the last ones."""


class Timing(NamedTuple):
    """The `seconds` of a step, the share of them that ranks are `idle`, and the bytes `sent` by the busiest rank."""

    seconds: float
    idle: float
    sent: float


class Spent(NamedTuple):
    """Seconds of `computing`, seconds that a rank is `blocked` in exchanges, and the bytes that it has `sent`.

    The exchanges have so many `steps`, and could be `slack` seconds later without holding the rank up.
    """

    computing: float = 0.0
    blocked: float = 0.0
    sent: float = 0.0
    steps: float = 0.0
    slack: float = 0.0

    @property
    def seconds(self) -> float:
        return self.computing + self.blocked


def total(spent: Iterable[Spent]) -> Spent:
    """Add up what some passes spend."""
    return Spent(*map(sum, zip(*spent, strict=True)))


class Passes(NamedTuple):
    """What one microbatch spends in a row. `again` is its recomputation, and `layers` are each layer's input and
    weights passes, in the order of the backward."""

    forward: Spent
    again: Spent
    input: Spent
    weights: Spent
    layers: tuple[tuple[Spent, Spent], ...]


class Timer:
    """Times the arrangements of one job on one machine."""

    def __init__(self, cuts: Cuts, machine: Machine):
        self.cuts, self.machine = cuts, machine
        self._all_passes = cache(self._passes)

    def least(self, arrangement: Arrangement) -> float:
        """Return quickly a time that no step of this arrangement beats: a stage's own work, and its wait to begin."""
        stages, count = arrangement.sides.pipeline, arrangement.microbatches
        costs = self._costs(arrangement)
        splits = arrangement.pipeline == "zero_bubble"
        before = found = 0.0
        for stage in range(stages):
            found = max(found, before + count * sum(map(sum, costs[stage::stages])))
            before += costs[stage].forward if splits else sum(costs[stage])
        return found

    def time(self, arrangement: Arrangement) -> Timing:
        """Return the timing of a step."""
        sides, count, passes = arrangement.sides, arrangement.microbatches, self._rows(arrangement)
        stages = self.cuts.stages(sides, named(arrangement.pipeline).parts)
        plays = [StagePlay(self, arrangement, stage, passes) for stage in stages]
        if SHARDED[arrangement.shard].keeps_gradients:
            self._play_last_backwards(arrangement, plays)
        else:
            plays[0].play_all()
        agreeing: list[tuple[str, ...]] = [OWN_PARAMETERS, *[sides.sharding] * (arrangement.shard is not None)]
        agreeing += [SIDES] * (sides.size(OWN_PARAMETERS) > 1)
        agreed = sum(self._price("allreduce", sides, along, 32).duration.seconds for along in agreeing)
        seconds = max(play.clock.now for play in plays) + agreed + max(play.update() for play in plays)
        # Ranks that have fewer samples than the busiest one are idle, too.
        share = self.cuts.job.global_batch / (count * self.cuts.job.mean_samples(arrangement) * sides.size(OWN_SAMPLES))
        busy = sum(count * play.spent.computing * share + play.updating for play in plays) / len(plays)
        sent = [play.sent + count * play.spent.sent for play in plays]
        rows = self.cuts.rows(sides)
        for place, (nbytes, part) in enumerate(
            zip(self._crossing(arrangement), self._parts(arrangement), strict=False)
        ):
            sent[place % len(plays)] += count * nbytes
            sent[(place + 1) % len(plays)] += count * nbytes * rows[part[-1]].reached
        return Timing(seconds, max(0.0, 1 - busy / seconds), max(sent))

    def _play_last_backwards(self, arrangement: Arrangement, plays: Sequence["StagePlay"]) -> None:
        """Play each stage's last backward. What it is held up by, the stages before it wait for."""
        splits, late, ends = arrangement.pipeline == "zero_bubble", 0.0, self._ends(arrangement)
        on_node = max(1, self.machine.ranks_per_node // arrangement.sides.size(SIDES[2:]))
        for first in range(0, len(plays), on_node) if on_node > 1 else ():
            share_port(plays[first : first + on_node], ends[first : first + on_node])
        for play, end in reversed(list(zip(plays, ends, strict=True))):
            play.play_last(end + late, splits)
            # Where stages share a port, to wait for it is part of that sharing.
            late = 0.0 if splits else play.clock.now + play.clock.held_up() * (on_node == 1) - end
        sharing = [play for play in plays if play.stage.tied]
        met = max((play.clock.now for play in sharing), default=0.0)
        for play in sharing:
            play.sum_tied(met)
        for play in plays:
            play.finish()

    def _ends(self, arrangement: Arrangement) -> list[float]:
        """Return when each stage would end if no gradients were exchanged."""
        sides, count, costs = arrangement.sides, arrangement.microbatches, self._costs(arrangement)
        if sides.pipeline == 1:
            return [count * sum(costs[0])]
        crossing = enumerate(self._crossing(arrangement))
        travel = [self.machine.to_next_stage(sides, place % sides.pipeline, nbytes) for place, nbytes in crossing]

        def played(microbatches: int) -> list[float]:
            return stage_ends(named(arrangement.pipeline), sides.pipeline, microbatches, costs, travel)

        most = ROUNDS * sides.pipeline
        if count <= most:
            return played(count)
        fewer, more = played(most - sides.pipeline), played(most)
        each = (max(more) - max(fewer)) / sides.pipeline
        return [end + each * (count - most) for end in more]

    def _parts(self, arrangement: Arrangement) -> list[range]:
        """Return the rows of each part of the network, from the input on."""
        stages = self.cuts.stages(arrangement.sides, named(arrangement.pipeline).parts)
        return [part for turn in zip(*(stage.parts for stage in stages), strict=True) for part in turn]

    def _costs(self, arrangement: Arrangement) -> list[Costs]:
        """Return the seconds of a microbatch in each part of the network."""
        passes, again = self._rows(arrangement), arrangement.recompute
        rows = [
            (one.forward.seconds, one.input.seconds + again * one.again.seconds, one.weights.seconds) for one in passes
        ]
        return [Costs(*map(sum, zip(*rows[part.start : part.stop], strict=True))) for part in self._parts(arrangement)]

    def _crossing(self, arrangement: Arrangement) -> list[float]:
        """Return the bytes of a microbatch between each part and the next."""
        rows, samples = self.cuts.rows(arrangement.sides), self.cuts.job.mean_samples(arrangement)
        return [samples * rows[part[-1]].given for part in self._parts(arrangement)[:-1]]

    def _rows(self, arrangement: Arrangement) -> list[Passes]:
        """Return the passes of all rows. Only batch normalisation exchanges beyond the inner sides."""
        sides = arrangement.sides
        if not self.cuts.normalises:
            sides = sides._replace(data=min(2, sides.data * sides.pipeline), pipeline=1)
        return self._all_passes(sides, self.cuts.job.mean_samples(arrangement))

    def _passes(self, sides: Sides, samples: float) -> list[Passes]:
        @cache
        def of_row(works: tuple[Work, ...], recomputable: bool) -> Passes:
            forwards, inputs, weights = zip(*(self._layer(work, sides, samples) for work in works), strict=True)
            forward, layers = total(forwards), tuple(zip(inputs[::-1], weights[::-1], strict=True))
            return Passes(forward, forward if recomputable else Spent(), total(inputs), total(weights), layers)

        return [of_row(row.works, row.nested and row.reached) for row in self.cuts.rows(sides)]

    def _layer(self, work: Work, sides: Sides, samples: float) -> tuple[Spent, Spent, Spent]:
        """Return what a layer spends in the forward, for its input's gradient, and for those of its weights."""
        forward, back, weights = (
            Spent(self.machine.seconds(samples * flops + fixed, work.weight_bytes, 1) if flops or fixed else 0.0)
            for flops, fixed in zip(work.flops, work.fixed_flops, strict=True)
        )
        forwards = [forward, *(self._blocked(one, sides, samples) for one in work.forward)]
        backs = [back, *(self._blocked(one, sides, samples) for one in work.backward)]
        if work.ring_bytes:
            ring = self._ring(work, sides, samples)
            forwards.append(ring[0])
            backs.append(ring[1] if back.computing or weights.computing else Spent())
        return total(forwards), total(backs), weights

    def _blocked(self, transfer: Transfer, sides: Sides, samples: float) -> Spent:
        job = self.cuts.job
        if transfer.along is None and job.parts:  # each part of a reproducible run has statistics of its own
            return Spent()
        along = (OWN_SAMPLES if job.one_model else OWN_SAMPLES[1:]) if transfer.along is None else transfer.along
        nbytes = transfer.fixed + samples * transfer.each
        if transfer.collective == HALOS:
            price = Price(Duration(self.machine.to_neighbour(self.machine.group(sides, along), nbytes)), nbytes)
        else:
            price = self._price(transfer.collective, sides, along, nbytes)
        calling = self.machine.seconds(0.0, 2 * price.sent, WAIT_CALLS) if price.sent else 0.0
        return Spent(0.0, price.duration.seconds + calling, price.sent, price.duration.steps * (price.sent > 0))

    def _ring(self, work: Work, sides: Sides, samples: float) -> tuple[Spent, Spent]:
        """Return what ring attention spends forward and backward. A step takes its blocks or its messages."""
        size, nbytes, group = sides.sequence, samples * work.ring_bytes, self.machine.group(sides, ("sequence",))
        message = self.machine.to_neighbour(group, nbytes)
        block = self.machine.seconds(samples * work.ring_flops / size, RING_COPIES * nbytes, RING_CALLS)
        hides = self.machine.progress(group) != "none"

        def spent(each: float, messages: Sequence[int], after: int) -> Spent:
            waits = sum(max(0.0, count * message - hides * each) for count in messages)
            slack = sum(max(0.0, hides * each - count * message) for count in messages if count)
            steps = sum(map(bool, messages)) + after
            return Spent(size * each, waits + after * message, (sum(messages) + after) * nbytes, steps, slack)

        keys = [int(step < size - 1) for step in range(size)]
        return spent(block, keys, 0), spent(2 * block, [count + (step > 1) for step, count in enumerate(keys)], 1)

    def _price(self, collective: str, sides: Sides, along: tuple[str, ...], nbytes: float) -> Price:
        return self.machine.price(collective, self.machine.group(sides, along), round(nbytes))


def share_port(plays: Sequence["StagePlay"], ends: Sequence[float]) -> None:
    """Let the stages on one node share its port as far as their exchanges, which begin near their `ends`, overlap."""
    crowded = [play.exchanging() for play in plays]
    for play, end, own in zip(plays, ends, crowded, strict=True):
        if own:
            others = zip(ends, crowded, strict=True)
            meeting = sum(min(1.0, other / own) * max(0.0, 1 - abs(when - end) / own) for when, other in others)
            sharing = max(1.0, round(play.replicas.sharing * meeting / len(plays), 1))
            play.replicas = play.replicas._replace(sharing=sharing)


WAIT_CALLS = 4
"""A blocking exchange costs a real rank as much as so many calls of a layer: it also waits for ranks that are late."""

RING_COPIES, RING_CALLS = 6, 8
"""How often a real rank goes through memory of the size of the keys and values in a step of the ring, and its calls."""


class StagePlay:
    """The exchanges of one stage's strategy, played beside its passes. `spent` is what a microbatch spends in it."""

    def __init__(self, timer: Timer, arrangement: Arrangement, stage: Stage, passes: Sequence[Passes]):
        self.stage, self._job, self._machine, self._arrangement = stage, timer.cuts.job, timer.machine, arrangement
        rows, layout = timer.cuts.rows(arrangement.sides), stage.layout
        self._rows = [(rows[number], passes[number]) for part in stage.parts for number in part]
        self.replicas = self._group(arrangement.sides.sharding)
        self._peers = self._group(("data",)) if arrangement.sides.shard > 1 else None
        self._summed: list[float] = []  # when each bucket of this pass was summed within the replica
        self._strategy = SHARDED[arrangement.shard]
        self.clock = Clock(0.0, self._machine.progress(self.replicas))
        self.spent = total(
            spent
            for _, one in self._rows
            for spent in (one.forward, one.input, one.weights, one.again if arrangement.recompute else Spent())
        )
        self.sent = self.updating = 0.0
        spans = layout.units if self._strategy.keeps_gradients else layout.blocks
        self._buckets = cut_buckets(spans, self._job.bucket_bytes, self._job.dtype.itemsize)
        self._started: list[int] = []  # the exchanges of this pass's buckets
        self._gathers = arrangement.shard == "parameters"
        self._staying = staying(layout, self._buckets) if self._gathers else set()
        self._places = rooms(self._buckets, self._staying)[0] if self._gathers else []
        self._gathered: dict[int, int] = {}  # the buckets of parameters that have memory, and their exchanges
        self._division = timer.cuts.division(arrangement.sides, len(self.replicas.node_sizes) if self._gathers else 1)
        self._blocks: dict[str, list[int]] = {}  # with divided matrices, by their rows
        for number, path in enumerate(self._division.paths if self._division else ()):
            self._blocks.setdefault(path.partition(".")[0], []).append(number)
        reached = [number for row in rows if row.reached for number in self._blocks.get(row.name, ())]
        self._lowest = max(reached, default=-1)
        # The exchanges of the blocks in the buffer. The last backward has left two there.
        self._frozen: dict[int, Sequence[int]] = dict.fromkeys(sorted(reached)[-2:], ())

    def exchanging(self) -> float:
        """Return about how long the exchange of all gradients takes."""
        nbytes = self.stage.layout.count * self._job.dtype.itemsize
        return self._machine.price(self._strategy.collectives[0], self.replicas, nbytes).duration.seconds

    def play_last(self, end: float, splits: bool) -> None:
        """Play the last backward, which would `end` then. If it `splits`, only the half of the weights."""
        forward = sum(one.forward.seconds for _, one in self._rows)
        weights = sum(one.weights.seconds for _, one in self._rows)
        self.clock.now = end - (weights if splits else self.spent.seconds - forward)
        self._backward(splits)

    def play_all(self) -> None:
        """Play microbatches that each exchange their gradients. All but the first are alike."""
        count = self._arrangement.microbatches
        for _ in range(min(count, 2)):
            before, sent = self.clock.now, self.sent
            for (row, passes), bucket in zip(self._rows, self._row_buckets()[::-1], strict=True):
                self._need_frozen(row, -1)
                self._need(row, bucket, -1)
                self._spend(passes.forward)
            self._backward(splits=False)
            self._finish_pass()
        others = max(0, count - 2) * (self.clock.now - before)
        self.sent += max(0, count - 2) * (self.sent - sent)
        self._sum_between_replicas()
        self.clock.now += others

    def sum_tied(self, met: float) -> None:
        """Sum the gradients that two stages have, once both have `met`."""
        self.clock.now = met
        self._block(self._machine.pair(self._arrangement.sides), self.stage.tied)

    def finish(self) -> None:
        """Play what is left of the exchange after the last backward."""
        self._finish_pass()
        self._sum_between_replicas()

    def _sum_between_replicas(self) -> None:
        """Wait for the allreduce of each shard of the last pass. It began when the bucket after it had started."""
        if self._peers is None or self._peers.size == 1 or not self._buckets:
            return
        overlaps = self._machine.progress(self._peers) == "thread" and len(self.replicas.node_sizes) == 1
        free, nbytes = 0.0 if overlaps else self.clock.now, 0
        for (span, _), ready in zip(self._buckets, self._summed, strict=True):
            nbytes += (span.stop - span.start) * wide(self._job.dtype).itemsize // self.replicas.size
            if nbytes >= self._job.bucket_bytes or span is self._buckets[-1].span:
                price = self._machine.price("allreduce", self._peers, nbytes, self._job.algorithm)
                free = max(free, ready) + price.duration.seconds
                self.sent += price.sent
                nbytes = 0
        self.clock.now = max(self.clock.now, free)

    def _finish_pass(self) -> None:
        """Start the buckets that are left, and wait for all."""
        while len(self._started) < len(self._buckets):
            self._start_bucket()
        for exchange in self._started:
            self.clock.wait(exchange)
        self._summed = [*(self.clock.exchanges[one][0] for one in self._started[1:]), self.clock.now]
        self._started = []

    def update(self) -> float:
        """Return the seconds of the update, and of gathering the new parameters."""
        count, shard, machine = self.stage.layout.count, self._arrangement.shard, self._machine
        own = count / self.replicas.size if shard and machine.processor else count
        # The norm reads the gradient. The optimiser reads it, too, and reads and writes the values and its state.
        copies = 0 if shard is None else 1 + (1 if self._strategy.keeps_gradients else self._arrangement.microbatches)
        self.updating = machine.seconds(UPDATE_FLOPS * own, 4 * own * (4 + 2 * self._job.state + 2 * copies))
        self.clock = Clock(self.updating, self.clock.progress)
        if shard in ("optimiser", "gradients"):
            for exchange in [self._start("allgather", number) for number in range(len(self._buckets))]:
                self.clock.wait(exchange)
        return self.clock.now

    def _backward(self, splits: bool) -> None:
        """Play a backward. Where others have parts of the network, the strategy hears of whole rows only."""
        whole = self._arrangement.sides.size(OWN_PARAMETERS) == 1
        for (row, passes), bucket in zip(self._rows[::-1], self._row_buckets(), strict=True):
            self._need_frozen(row, 1)
            self._need(row, bucket, 1)
            if self._arrangement.recompute and not splits:
                self._spend(passes.again)
            for path, (back, weights) in zip(row.paths[::-1], passes.layers, strict=True):
                self._spend(weights)
                if whole and path in self.stage.layout.units:
                    self._finished((path,))
                if not splits:
                    self._spend(back)
            if not whole and row.name in self.stage.summed:
                for along, count in self.stage.summed[row.name].items():
                    self._block(self._group(along), count)
                self._finished(row.paths)

    def _finished(self, units: Sequence[str]) -> None:
        """Start the buckets that end with one of these units. The last one waits for a tied parameter."""
        self.clock.move_on()
        while len(self._started) < len(self._buckets) - bool(self.stage.tied):
            if self._buckets[len(self._started)].last_unit not in units:
                return
            self._start_bucket()
            if (self._peers or not self._strategy.keeps_gradients) and len(self._started) > 1:
                self.clock.wait(self._started[-2])

    def _start_bucket(self) -> None:
        self._started.append(self._start(self._strategy.collectives[0], len(self._started)))

    def _row_buckets(self) -> list[int]:
        """Return the bucket of each row's parameters, last row first."""
        found, number = [], 0
        for row, _ in self._rows[::-1]:
            found.append(number)
            number += number < len(self._buckets) and self._buckets[number].last_unit in row.paths
        return found

    def _need(self, row: Row, number: int, onwards: int) -> None:
        """Wait for the sharded parameters of a row, and start to gather the next ones, as `ShardedParameters` does."""
        if not (self._gathers and row.learns):
            return
        self.clock.compute(self._machine.seconds(0.0, calls=1))
        prefetched = number in self._gathered
        for near in (*self._staying, number, number + onwards):
            if 0 <= near < len(self._buckets) and near not in self._gathered:
                for other in [one for one in self._gathered if self._places[one].overlaps(self._places[near])]:
                    self.clock.wait(self._gathered.pop(other))
                self._gathered[near] = self._start("allgather", near)
        # Gathers that start together take turns at the port, and end together.
        for near in (*self._staying, number) if prefetched else self._gathered:
            self.clock.wait(self._gathered[near])

    def _need_frozen(self, row: Row, onwards: int) -> None:
        """Wait for the divided matrices of a row, and start to gather the next ones: one rank for each node does."""
        if self._division is None or not (onwards < 0 or row.reached):
            return
        places, on_node = self._division.places, max(self.replicas.node_sizes)
        meeting = self._machine.price("allreduce", self.replicas._replace(size=on_node, node_sizes=(on_node,)), 4)
        for number in self._blocks.get(row.name, [])[::onwards]:
            for near in (number, number + onwards):
                if 0 <= near <= max(number, self._lowest) and near not in self._frozen:
                    self.clock.compute(2 * meeting.duration.seconds)  # before it is sent, and when it is needed
                    kept = {one: at for one, at in self._frozen.items() if not places[one].overlaps(places[near])}
                    self._frozen = kept | {near: self._start_frozen(self._division, near)}
            for exchange in self._frozen[number]:
                self.clock.wait(exchange)

    def _start_frozen(self, division: Division, block: int) -> list[int]:
        """Start an allgather for each matrix of a block."""
        replicas, nodes, exchanges = self.replicas, division.nodes, []
        firsts = replicas._replace(size=nodes, node_sizes=(1,) * nodes, stride=replicas.stride * replicas.node_sizes[0])
        for name in division.starts[block]:
            price = self._machine.price("allgather", firsts, division.divided[name])
            self.sent += price.sent
            exchanges.append(self.clock.start(price.duration, division.divided[name]))
        return exchanges

    def _start(self, collective: str, bucket: int) -> int:
        span = self._buckets[bucket].span
        algorithm, dtype = self._job.algorithm_on(self._arrangement.sides), self._job.dtype
        if collective != "allgather" and not self._job.parts:
            dtype = sum_type(dtype, self.replicas.size, algorithm)
        nbytes = (span.stop - span.start) * dtype.itemsize
        price = self._machine.price(collective, self.replicas, nbytes, algorithm)
        self.sent += price.sent
        self.clock.compute(self._machine.seconds(0.0, calls=WAIT_CALLS))
        return self.clock.start(price.duration, nbytes)

    def _block(self, group: Group, elements: int) -> None:
        price = self._machine.price("allreduce", group, elements * self._job.dtype.itemsize)
        self.sent += price.sent
        self._spend(
            Spent(
                self._machine.seconds(0.0, 4 * price.sent),
                price.duration.seconds,
                0.0,
                price.duration.steps * (price.sent > 0),
            )
        )

    def _spend(self, spent: Spent) -> None:
        self.clock.compute(spent.computing)
        if spent.steps:
            self.clock.block(spent.blocked, spent.steps, spent.slack)

    def _group(self, along: tuple[str, ...]) -> Group:
        return self._machine.group(self._arrangement.sides, along)
