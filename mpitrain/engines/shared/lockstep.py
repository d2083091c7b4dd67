"""Lower a rank's own program alone, for algorithms whose ranks go in lockstep. A wide node cannot walk all programs.

`staging` and `lowering` follow every message of every rank: 32,512 for `direct.allreduce` on 128 ranks. In lockstep a
rank knows the other end of each message without that. It is in the step of the same number, and names the same chunks;
in an alltoall, the receiver's block. So each chunk is shown at a fixed place, and the receiver pulls it from there:

    direct.allreduce in place, rank 0
    post 1;  wait for all flags 1;  chunk 0 += chunk 0 of each rank
    post 2;  wait for all flags 2;  chunk r = chunk r of rank r
    post 3;  wait for all flags 3, since others read chunk 0

Flag s says that a rank has done the steps before step s, and shows what it sends in step s.
"""

from collections import defaultdict
from collections.abc import Iterable

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import catalogued
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, OUTPUT, Chunks, Combine, Copy, Move, Reduce, Step
from mpitrain.engines.executor.instructions import Chunk, Instruction, Place, instruction_of, result_of
from mpitrain.engines.executor.rows import COPY, POST, WAIT, Memory
from mpitrain.engines.shared.staging import Listing

LOCKSTEP = frozenset({
    "direct.allreduce", "direct.reduce_scatter", "direct.allgather", "direct.reduce", "direct.bcast", "direct.barrier",
    "ring.allreduce", "ring.reduce_scatter", "ring.allgather", "linear.alltoall", "pairwise.alltoall",
})  # fmt: skip
"""Algorithms in lockstep with as many messages as there are pairs of ranks. The root of the broadcast sends a step
early, which does no harm: it overwrites nothing."""

WALKED = 16
"""Up to so many ranks all programs are walked, which finds ways that keep more data in the caches."""


def goes_in_lockstep(algorithm: Algorithm, size: int) -> bool:
    """Return True if an algorithm is lowered here, on so many ranks."""
    return size > WALKED and str(algorithm) in LOCKSTEP and catalogued(algorithm)


def lockstep_listing(schedule: Schedule, rank: int, staged: bool) -> Listing:
    """Return a rank's instructions. If `staged`, chunk c is shown in cell c; else where the caller has it."""
    lowering = _Lockstep(schedule, rank, staged or schedule.algorithm.collective == "barrier")
    for flag, step in enumerate(schedule.program(rank), 1):
        lowering.add(flag, step)
    steps = max(len(schedule.program(each % schedule.size)) for each in (schedule.root, schedule.root + 1))
    lowering.leave(steps + 1)
    return Listing(lowering.listed, schedule.chunks if lowering.staged or lowering.keeps_inputs else 0, steps + 1)


class _Lockstep:
    """Follows where the value of each of a rank's chunks is, and who may still read it."""

    def __init__(self, schedule: Schedule, rank: int, staged: bool):
        self.listed: list[Instruction] = []
        self.staged = staged
        self.keeps_inputs = schedule.algorithm.collective == "reduce"  # MPI leaves the other ranks' buffers as they are
        self._rank, self._in_place, self._results = rank, schedule.algorithm.kind.in_place, result_of(schedule, rank)
        self._written: dict[Chunk, Place] = {}
        self._copied: set[Chunk] = set()  # chunks whose value is in their cell, too
        self._readers = defaultdict[Place, dict[int, int]](dict)  # with the flag after which each is done

    def add(self, flag: int, step: Step) -> None:
        """List a step."""
        for send in step.send:
            for chunk in self._chunks(send.chunks):
                shown = self._shown(chunk, flag)
                if shown != self._place(chunk) and chunk not in self._copied:
                    self._wait(self._readers.pop(shown, {}).items())
                    self.listed.append(Instruction(COPY, chunks=(chunk,), target=shown, left=self._place(chunk)))
                    self._copied.add(chunk)
                self._readers[shown][send.peer] = flag + 1
        self.listed.append(Instruction(POST, flag=flag))
        actions = []
        for receive in step.recv:
            for chunk in self._chunks(receive.chunks):
                sent = (receive.peer, OUTPUT, chunk[2]) if self._in_place else (receive.peer, INPUT, self._rank)
                actions.append(self._write(chunk, sent, self._shown(sent, flag), receive))
        for action in step.local:
            for source, target in zip(self._chunks(action.source), self._chunks(action.target), strict=True):
                actions.append(self._write(target, source, self._place(source), action))
        readers = [reader for one in actions if one.target for reader in self._readers.pop(one.target, {}).items()]
        self._wait([*((receive.peer, flag) for receive in step.recv), *readers])
        self.listed += actions

    def leave(self, flag: int) -> None:
        """List the end: the caller gets its result, and its arrays once nobody reads them."""
        self.listed.append(Instruction(POST, flag=flag))
        for number in self._results if self.staged and self._in_place else ():
            if (chunk := (self._rank, OUTPUT, number)) not in self._written:
                target = Place(self._rank, Memory.OUTPUT, number)
                self.listed.append(Instruction(COPY, chunks=(chunk,), target=target, left=self._place(chunk)))
        in_arrays = (readers for place, readers in self._readers.items() if place.memory is not Memory.STAGING)
        self._wait((peer, flag) for readers in in_arrays for peer in readers)

    def _chunks(self, chunks: Chunks) -> list[Chunk]:
        return [(self._rank, chunks.space, number) for number in range(chunks.start, chunks.stop)]

    def _shown(self, chunk: Chunk, flag: int) -> Place:
        """Return where a rank shows a chunk that it sends in this step."""
        rank, _, number = chunk
        if self.staged or (self.keeps_inputs and flag > 1):
            return Place(rank, Memory.STAGING, number)
        return self._given(chunk)

    def _given(self, chunk: Chunk) -> Place:
        """Return where the caller has given a chunk."""
        rank, space, number = chunk
        return Place(
            rank, Memory.INPUT if self.staged or self.keeps_inputs or space is INPUT else Memory.OUTPUT, number
        )

    def _place(self, chunk: Chunk) -> Place:
        return self._written.get(chunk) or self._given(chunk)

    def _write(self, chunk: Chunk, read: Chunk, source: Place, how: Copy | Reduce | Move | Combine) -> Instruction:
        """Return what gives a chunk its next value, from the chunk `read`, which is at `source`."""
        rank, _, number = chunk
        own, in_output = self._place(chunk), number in self._results or not (self.staged or self.keeps_inputs)
        self._written[chunk] = Place(rank, Memory.OUTPUT if in_output else Memory.STAGING, number)
        self._copied.discard(chunk)
        chunks = (chunk,) if self.staged else (read, chunk)
        return instruction_of(how, None, chunks, self._written[chunk], own, source)

    def _wait(self, flags: Iterable[tuple[int, int]]) -> None:
        """List a wait for each of these ranks, for the highest of its flags."""
        self.listed += (Instruction(WAIT, peer, flag) for peer, flag in dict(sorted(flags)).items())
