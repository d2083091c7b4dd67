"""Find hardware that computes wrong numbers, by comparing hashes between ranks that must have the same bits.

    replicas      their parameters and the optimiser's state. Finds a bit that has flipped in memory.
    cores         their results for one microbatch, forward and backward. Finds a core that is wrong again and again,
                  whose errors the sum of the gradients would spread evenly to all replicas.

Only replicas with the same kernels and the same types of processors are compared. If all agree, that takes two small
allreduces. Else rank 0 gathers the hashes, and the majority is right.

    Dixit and others, Silent data corruptions at scale, 2021; Hochschild and others, Cores that don't count, HotOS 2021
"""

import os
import pickle
import re
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import cache, cached_property, partial
from hashlib import blake2b
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array, to_host
from mpitrain.base.messages.rank_names import numbered
from mpitrain.base.native import bfloat16_tiles
from mpitrain.base.process.global_generators import put_back
from mpitrain.data.samples.batch import Batch, count_samples
from mpitrain.engines.agreement import differs, first_rank, from_rank_0, gathered_values, vector_from
from mpitrain.engines.cores import blas_threads, instruction_set
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.lifeline import tell
from mpitrain.launch.times import TIMES
from mpitrain.nn.boxes import BLOCK
from mpitrain.nn.container import Wrapper
from mpitrain.nn.hooks import replaced
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import rows_of
from mpitrain.ops.product_precision import Products
from mpitrain.ops.tape.traced import flattened, is_array
from mpitrain.parallel.mesh import INSIDE, OWN_SAMPLES, SIDES
from mpitrain.parallel.pipeline import Microbatch
from mpitrain.training.weights.learner_state import HasLearners
from mpitrain.world import World

ROW = 1023
"""The number of 8-byte words that are summed into one before hashing, which makes hashing ten times as fast."""

PREDICTIONS, MOST_SAMPLES = 256, 4
"""The size of the microbatch that cores are compared on: about `PREDICTIONS` predictions, at most `MOST_SAMPLES`."""

MOST_BLAMED = 64
"""The most ranks that are blamed at once. If more ranks differ, the hardware is not the cause."""

REPEATS = 16
"""How often a comparison of cores is repeated after a difference."""

NAMED = 8
"""The most hosts that a message names."""


class Vote(NamedTuple):
    """A rank's `hashes`, with its host and the `group` of ranks whose hashes must be identical.

    Each hash comes with its place in the order of the computation. An error spoils all later ones, on other ranks, too.
    """

    group: str
    rank: int
    hostname: str
    hashes: Sequence[tuple[int, int]]


class Dissent(NamedTuple):
    """The `ranks` of the job whose hashes differ first, and their `hostnames`.

    Unless they are `outvoted`, no rank is known to be right. `voters` is the size of the largest group that disagreed.
    `repeats` counts the repeated comparisons in which one of these ranks differed again.
    """

    ranks: list[int]
    hostnames: list[str]
    outvoted: bool
    voters: int
    repeats: int = 0

    def __str__(self) -> str:
        hosts = list(dict.fromkeys(self.hostnames))
        more = f" and {len(hosts) - NAMED} more" * (len(hosts) > NAMED)
        return f"{numbered(self.ranks)} on host{'s' * (len(hosts) > 1)} {', '.join(hosts[:NAMED])}{more}"


def dissent_among(votes: Iterable[Vote]) -> Dissent | None:
    """Return the ranks that differ from the majority of their group at the earliest place; None if all agree."""
    said = defaultdict[tuple[int, str], list[tuple[int, Vote]]](list)
    for vote in votes:
        for place, value in vote.hashes:
            said[place, vote.group].append((value, vote))
    split = {key: counts for key, own in said.items() if len(counts := Counter(value for value, _ in own)) > 1}
    if not split:
        return None
    first, odd, outvoted, voters = min(split)[0], list[Vote](), True, 0
    for key in (key for key in split if key[0] == first):
        (usual, count), (_, second) = split[key].most_common(2)
        odd += [vote for value, vote in said[key] if value != usual or count == second]
        outvoted, voters = outvoted and count > second, max(voters, len(said[key]))
    odd.sort(key=lambda vote: vote.rank)
    return Dissent([vote.rank for vote in odd], [vote.hostname for vote in odd], outvoted, voters)


def hash_of(arrays: Iterable[Array], start: int = 0) -> int:
    """Return a 56-bit hash of `arrays` and the earlier hash `start`. Any change within one 8-byte word changes it."""
    found = blake2b(start.to_bytes(7), digest_size=7)
    for flat in (array.reshape(-1) for array in arrays):
        for first in range(0, flat.size, BLOCK):
            content = np.ascontiguousarray(to_host(flat[first : first + BLOCK])).view(np.uint8)
            whole = len(content) // (8 * ROW) * (8 * ROW)
            found.update(content[:whole].view(np.uint64).reshape(-1, ROW).sum(axis=1).data)
            found.update(content[whole:].data)
    return int.from_bytes(found.digest())


@cache
def _processor() -> str:
    """Return a hash of the model and the features of this host's processor."""
    found: list[str] = []
    with suppress(OSError), Path("/proc/cpuinfo").open(errors="replace") as lines:
        found = [
            line for line in takewhile(str.strip, lines) if re.match(r"(model name|flags|Features|CPU part)\t", line)
        ]
    return blake2b("".join(found).encode(), digest_size=8).hexdigest()


class Hashing(Wrapper):
    """A wrapper that passes the results of a pipeline part to `note`: with False for outputs, True for gradients."""

    def __init__(self, layer: Layer, note: Callable[[bool, Any], None]):
        super().__init__(layer)
        self._note = note

    def forward(self, x: Array, call: Call) -> tuple[Array, Any]:
        y, context = self.layer.forward(x, call)
        self._note(False, y)
        return y, context

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        dx = self.layer.backward(context, dy, *how, **options)
        self._note(True, dx)
        return dx


class Comparisons:
    """The comparisons of replicas and of cores for a trainer. Each is collective, and does not affect the next step.

    With `keeps_gradients`, the last step's gradients can still be read afterwards; that takes a copy of them.
    """

    def __init__(self, trainer: HasLearners, keeps_gradients: bool = True):
        self._trainer, self.main_learner = trainer, trainer.main_learner
        self.keeps_gradients = keeps_gradients

    def of_replicas(self) -> Dissent | None:
        """Compare the state that must be identical on all replicas. Skip unique shards and per-replica models."""
        sides = self.main_learner.partition.sides.same_state
        if self.main_learner.mesh.size(sides) == 1 or not self.main_learner.strategy.alike:
            return None
        return self._vote(sides, {0: hash_of(self._replicated())})

    def _replicated(self) -> Iterator[Array]:
        for one in self._trainer.bound_learners.values():
            strategy, frozen = one.strategy, one.replica.frozen
            if one.is_replicated:
                yield from map(one.device.xp.asarray, strategy.state().values())
            if is_array(strategy.values) and strategy.values is not strategy.masters:
                yield strategy.values
            if not frozen.is_divided:
                yield from (piece.array for _, piece in frozen.pieces())

    @property
    def can_compare_cores(self) -> bool:
        """Whether several replicas can compute the same microbatch. A custom step cannot be repeated."""
        learner = self.main_learner
        return learner.mesh.sides["data"] > 1 and not learner.description.own_step and learner.samples.test_count > 0

    def of_cores(self) -> tuple[Dissent | None, bool]:
        """Compare the results of all replicas for one microbatch. After a difference, repeat that `REPEATS` times.

        Also return False if the program is at fault: three or more ranks have no majority; or ranks of the majority
        cannot repeat their results; or neither of two can.
        """
        with self.main_learner.attributes.put_back():  # only at the end: a repeat must draw other numbers
            return self._vote_on_cores()

    def _vote_on_cores(self) -> tuple[Dissent | None, bool]:
        world, hashes = self.main_learner.world, self._compute()
        if (found := self._vote(("data",), hashes)) is None:
            return None, True
        if not found.outvoted and found.voters > 2:
            return found, False
        repeats, is_steady = 0, True
        for _ in range(REPEATS):
            repeated = self._compute()
            is_steady &= repeated == hashes
            again = self._vote(("data",), repeated)
            repeats += again is not None and not set(again.ranks).isdisjoint(found.ranks)
        is_named = _rank_in_job(world) in found.ranks
        if found.outvoted:  # the other ranks of its replica get the numbers of a wrong core
            replica = self.main_learner.mesh[INSIDE]
            is_spoiled = first_rank(replica, is_named) is not None
            is_telling = first_rank(world, not is_steady and not is_spoiled) is None
        else:
            is_telling = first_rank(world, is_steady and is_named) is not None
        return found._replace(repeats=repeats), is_telling

    @cached_property
    def _batch(self) -> Batch:
        """The first replica's microbatch, sent to all: a data set may give each reader other values. Collective."""
        learner, batches = self.main_learner, self.main_learner.batches
        usual = batches.global_batch // (learner.options.parts or batches.ranks * batches.microbatches)
        count = min(max(2, min(PREDICTIONS // learner.positions, MOST_SAMPLES, usual)), learner.samples.test_count)
        with put_back():  # the training draws what it would draw without --survive
            arrays, nested = flattened(batches.held_out(slice(0, count)))  # of a split array, this rank's slab
        sent = vector_from(learner.mesh["data"], np.frombuffer(pickle.dumps(arrays), np.uint8))
        return nested(pickle.loads(sent.tobytes()))

    def _compute(self) -> dict[int, int]:
        """Run the microbatch forward and backward. Return the results' hashes by their place in the computation."""
        learner, hashes = self.main_learner, defaultdict[int, int](int)
        replica, stage, strategy = learner.replica, learner.partition.stage, learner.strategy
        end = 2 * stage.last + 3  # forward through all parts, the loss, back again, and the gradients of the weights

        def note(place: int, back: bool, result: Any) -> None:
            place = end - 1 - place if back else place
            hashes[place] = hash_of(filter(is_array, flattened(result)[0]), hashes[place])

        buffers = replica.buffers.copy()
        gradients = strategy.summed().copy() if self.keeps_gradients else None
        replica.resume()
        with nullcontext() if strategy.alike else strategy.consensus(), Products(learner.precision):
            learner.mesh["data"].bcast(replica.buffers)
            parts = [Hashing(part, partial(note, stage.place(number))) for number, part in enumerate(stage.parts)]
            make = partial(self._microbatch, partial(note, stage.last + 1, False), partial(note, end, False))
            with replaced(stage, "parts", parts):  # an interleaved pipeline takes a microbatch for each stage
                stage.run([make() for _ in range(stage.world.size if len(parts) > 1 else 1)], lambda loss, score: None)
        stage.raise_fault(learner.world)
        replica.buffers[...] = buffers
        replica.terms.begin()
        if gradients is not None:
            strategy.summed()[...] = gradients
        return hashes

    def _microbatch(self, note_loss: Callable[[Any], None], note_gradients: Callable[[Any], None]) -> Microbatch:
        learner, replica, layout = self.main_learner, self.main_learner.replica, self.main_learner.partition.layout
        count, others = count_samples(self._batch), learner.mesh[OWN_SAMPLES[1:]]
        call = Call(
            True,
            self._trainer.seed,
            self._trainer.done,
            np.arange(count),
            others.allreduce if others.size > 1 else None,
        )
        call = call._replace(counts=(count,) * learner.partition.group.size)
        predictions = learner.batches.predictions if learner.partition.ring is None else None
        slots = defaultdict(list)
        for slot in layout.slots:
            slots[slot.unit].append(slot.span)

        def loss(output: Any, batch: Batch, call: Call) -> Scored:
            scored = replica.loss(output, batch, 1 / (count * learner.positions), predictions=predictions)
            note_loss((np.array(float(scored.loss_sum)), scored.gradient))
            return scored

        def finished(unit: str) -> None:  # now, since sharded gradients have memory for only a few layers
            note_gradients([learner.strategy.gradients[span] for span in slots.get(unit, ())])

        def read() -> Batch:
            return self._batch._replace(inputs=rows_of(self._batch.inputs, slice(None)))

        return replica.microbatch(read, call, loss, masked=not learner.batches.fixed)._replace(finished=finished)

    def _kind(self) -> str:
        """Describe the instruction set, BLAS threads, processor and device, which may change the bits of results."""
        device = re.sub(r"GPU \d+", "", str(self.main_learner.device))
        tiles = bfloat16_tiles().name if self.main_learner.precision == "bf16" else ""
        return f"{instruction_set(float64=True)} {tiles} {blas_threads()} {_processor()} {device}"

    def _vote(self, sides: tuple[str, ...], hashes: dict[int, int]) -> Dissent | None:
        """Compare the `hashes` of the ranks whose coordinates differ only in the mesh dimensions `sides`."""
        learner, world = self.main_learner, self.main_learner.world
        own = hash_of([np.array(sorted(hashes.items()), np.int64)])
        differ = differs(learner.mesh[sides], own)
        if not (differ if learner.mesh[sides] is world else world.allreduce(np.array([int(differ)]), "max")[0]):
            return None
        place = learner.mesh.place(tuple(side for side in SIDES if side not in sides))
        own_vote = Vote(str(place), _rank_in_job(world), socket.gethostname(), [*hashes.items()])
        every = gathered_values(world, (learner.mesh.place(sides), self._kind(), own_vote))
        kinds = defaultdict[int, list[str]](list)  # of all ranks of a replica, since they give each other their numbers
        for replica, kind, _ in every:
            kinds[replica].append(kind)
        groups = {replica: hash(tuple(some)) for replica, some in kinds.items()}
        votes = (Vote(f"{groups[replica]} {vote[0]}", *vote[1:]) for replica, _, vote in every)
        found = from_rank_0(world, lambda: dissent_among(votes))
        return found and Dissent(*found)


def vote_on(world: World, kind: str, own: int) -> Dissent | None:
    """Compare a hash between those ranks that have the same processor and `kind` of arithmetic. Collective."""
    vote = Vote(f"{_processor()} {kind}", _rank_in_job(world), socket.gethostname(), [(0, own)])
    every = gathered_values(world, vote)
    found = from_rank_0(world, lambda: dissent_among(Vote(*one) for one in every))
    return found and Dissent(*found)


def _rank_in_job(world: World) -> int:
    """Return the rank that the launcher gave this process; for a virtual rank or without a launcher, `world.rank`."""
    launched = environment_rank(os.environ)
    return world.rank if launched is None or world.engine == "virtual" else launched.rank


def ask_for_restart(world: World, cause: str, ranks: Sequence[int], line: str) -> None:
    """Report `ranks` as faulty, and wait for `run` to restart the job. Collective.

    Return at once if `run` cannot be reached, as behind a firewall.
    """
    report = f"wrong {cause} {','.join(map(str, ranks))} {line[:500]}"
    if from_rank_0(world, lambda: tell(report)):
        time.sleep(TIMES.verdict)
