"""Write a schedule as an MSCCL file.

A rank gets one thread block for each rank that it sends to, one for each that it receives from, and one for its local
actions. An instruction waits for those that last used its chunks. No send relies on a buffer between the GPUs: a
message that overwrites what its step still sends arrives in scratch.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

from mpitrain.collectives.formats.msccl_file import (
    CUSTOM,
    MOST_CHUNKS,
    MOST_MOVES,
    MOST_RANKS,
    NAMED,
    Gpu,
    MscclFile,
    MscclInstruction,
    ThreadBlock,
    as_text,
    buffer_chunks,
)
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Combine, Reduce, Space, Step, chunk_count
from mpitrain.errors import ScheduleError

MOST_COUNT, PEERS_PER_CHANNEL = 71, 32
"""Limits of MSCCL's runtime that every file can keep: chunks in one instruction, and peers on one channel."""


class MscclText(NamedTuple):
    """The `text` of a file, and a sentence for each limit of MSCCL's runtime that it exceeds."""

    text: str
    beyond_runtime: list[str]


def to_msccl(schedule: Schedule) -> MscclText:
    """Return a proved schedule as MSCCL's XML. Raise `ScheduleError` if the format cannot express it."""
    algorithm, size = schedule.algorithm, schedule.size
    if algorithm.collective not in (*NAMED.values(), *CUSTOM):
        why = "has no weights" if algorithm.collective == "gossip" else "only moves and adds data"
        raise ScheduleError(f"{schedule}: MSCCL {why}, so it cannot express a {algorithm.collective}: use GOAL")
    too_large = f"{schedule} is too large for MSCCL's XML: expected at most"
    if size > MOST_RANKS or schedule.chunks > min(MOST_CHUNKS, MOST_MOVES // size):
        raise ScheduleError(f"{too_large} {MOST_RANKS} ranks and {min(MOST_CHUNKS, MOST_MOVES // size):,} chunks")
    file = MscclFile("", algorithm.collective, size, schedule.chunks, algorithm.kind.in_place)
    file.root = schedule.root if algorithm.rooted else None
    channels, moves = _Channels(), 0
    for rank in range(size):
        gpu = file.gpus[rank] = _GpuWriter(schedule, rank, channels).gpu
        moves += sum(1 + sum(max(step.count, 1) for step in block.instructions) for block in gpu.blocks.values())
        if moves > MOST_MOVES or gpu.buffers[SCRATCH] > MOST_CHUNKS:
            raise ScheduleError(f"{too_large} {MOST_MOVES:,} chunks in all steps, and {MOST_CHUNKS:,} of scratch")
    return MscclText(as_text(file, algorithm.name), list(_beyond_runtime(file)))


def _beyond_runtime(file: MscclFile) -> Iterator[str]:
    gpus = [gpu.blocks.values() for gpu in file.gpus.values()]
    elements = max(sum(1 + len(block.instructions) for block in blocks) for blocks in gpus) + file.size + 1
    for found, most, most_in_rccl, what in (
        (max((len(block.instructions) for block in file.blocks()), default=0), 256, 64, "steps in a thread block"),
        (max(map(len, gpus)), 128, 64, "thread blocks on a GPU"),  # it has 216, but stores a depid in a signed byte
        (elements, 4095, 4095, "XML elements for a GPU"),
    ):
        if found > most:
            yield f"it has {found:,} {what}, and MSCCL takes {most:,}"
        elif found > most_in_rccl:
            yield f"it has {found:,} {what}, and the MSCCL in RCCL takes {most_in_rccl:,}"
    if file.collective not in NAMED.values():
        yield f'RCCL and Azure\'s MSCCL take no coll="custom", and have no name for {file.collective}'


class _Channels:
    """Gives each pair of a sender and a receiver the first channel on which both have room for another peer."""

    def __init__(self) -> None:
        self._of: dict[tuple[int, int], int] = {}
        self._sends, self._receives = Counter[tuple[int, int]](), Counter[tuple[int, int]]()

    def between(self, sender: int, receiver: int) -> int:
        if (sender, receiver) not in self._of:
            channel = self._of[sender, receiver] = next(
                one
                for one in count()
                if max(self._sends[sender, one], self._receives[receiver, one]) < PEERS_PER_CHANNEL
            )
            self._sends[sender, channel] += 1
            self._receives[receiver, channel] += 1
        return self._of[sender, receiver]


class _GpuWriter:
    """Makes the `gpu` of one rank."""

    def __init__(self, schedule: Schedule, rank: int, channels: _Channels):
        self._schedule, self._rank, self._channels = schedule, rank, channels
        program = schedule.program(rank)
        used = {
            chunk
            for step in program
            for chunks in step.named
            if chunks.space is SCRATCH
            for chunk in range(chunks.start, chunks.stop)
        }
        self._scratch = {chunk: index for index, chunk in enumerate(sorted(used))}
        given, wanted = buffer_chunks(
            schedule.algorithm.collective, schedule.size, schedule.chunks, rank == schedule.root
        )
        self.gpu = Gpu({INPUT: given, OUTPUT: wanted, SCRATCH: len(used)})
        self._blocks: dict[tuple[int, int], ThreadBlock] = {}
        self._writers: dict[tuple[Space, int], MscclInstruction] = {}
        self._readers = defaultdict[tuple[Space, int], list[MscclInstruction]](list)
        self._awaited: dict[
            tuple[ThreadBlock, ThreadBlock], int
        ] = {}  # the last step of the second that the first knows
        self._last_message: MscclInstruction | None = None
        for number, step in enumerate(program, 1):
            self._round, self._staged, self._round_before = number, len(used), self._last_message
            self._write(step)

    def _write(self, step: Step) -> None:
        for number, sends in enumerate(step.outgoing):
            for send in sends:
                self._add("s", self._block(send=send.peer), number, self._buffer(send.chunks), None)
        busy = [send.chunks for send in step.send]
        later: list[tuple[str, Chunks, Chunks]] = []
        for number, receives in enumerate(step.incoming):
            is_staged = any(receive.chunks.overlaps(chunks) for receive in receives for chunks in busy)
            for receive in receives:
                block, target = self._block(recv=receive.peer), self._buffer(receive.chunks)
                if is_staged:
                    arrival = self._staging(chunk_count([receive]))
                    self._add("r", block, number, None, arrival)
                    later.append(("re" if isinstance(receive, Reduce) else "cpy", arrival, target))
                    busy.append(receive.chunks)
                elif isinstance(receive, Reduce):
                    self._add("rrc", block, number, target, target)
                else:
                    self._add("r", block, number, None, target)
        for action in step.local:
            source, target = self._buffer(action.source), self._buffer(action.target)
            if source.overlaps(target):
                copy = self._staging(source.stop - source.start)
                later.append(("cpy", source, copy))
                source = copy
            later.append(("re" if isinstance(action, Combine) else "cpy", source, target))
        for kind, source, target in later:
            self._add(kind, self._block(), 0, source, target)

    def _buffer(self, chunks: Chunks) -> Chunks:
        """Return where MSCCL has these chunks. A buffer that holds one rank's block begins with that block."""
        space, start, stop = chunks
        sizes, total = self.gpu.buffers, self._schedule.chunks
        if space is SCRATCH:
            shift = start - self._scratch[start]
        elif self._schedule.algorithm.kind.in_place:
            space, shift = INPUT if sizes[INPUT] == total else OUTPUT, 0
        else:
            shift = self._schedule.block(self._rank).start if sizes[space] < total else 0
        return Chunks(space, start - shift, stop - shift)

    def _staging(self, chunks: int) -> Chunks:
        self._staged += chunks
        self.gpu.buffers[SCRATCH] = max(self.gpu.buffers[SCRATCH], self._staged)
        return SCRATCH[self._staged - chunks : self._staged]

    def _block(self, send: int = -1, recv: int = -1) -> ThreadBlock:
        if (send, recv) not in self._blocks:
            ends = (self._rank, send) if send >= 0 else (recv, self._rank)
            channel = self._channels.between(*ends) if min(ends) >= 0 else 0
            number = len(self._blocks)
            self.gpu.blocks[number] = self._blocks[send, recv] = ThreadBlock(self._rank, number, send, recv, channel)
        return self._blocks[send, recv]

    def _add(self, kind: str, block: ThreadBlock, message: int, source: Chunks | None, target: Chunks | None) -> None:
        """Append the instructions for one range: several, if it is too long for one."""
        whole = source or target
        assert whole is not None
        for first in range(0, whole.stop - whole.start, MOST_COUNT):
            length = min(MOST_COUNT, whole.stop - whole.start - first)
            read, written = (
                Chunks(one.space, one.start + first, one.start + first + length) if one else None
                for one in (source, target)
            )
            step = MscclInstruction(block, 0, kind, length, read, written, mark=(self._round, message))
            step.awaited = kind == "re"  # else MSCCL joins it with the next into the same chunk, whatever their cnt
            self._append(step, self._conflicts(step))

    def _conflicts(self, step: MscclInstruction) -> list[MscclInstruction]:
        """Return the instructions that must be done before this one may use its chunks, and record that it does."""
        earlier = []
        for chunk in _each(step.source):
            earlier += [self._writers[chunk]] if chunk in self._writers else []
            self._readers[chunk].append(step)
        for chunk in _each(step.target):
            earlier += self._readers.pop(chunk, [])
            earlier += [self._writers[chunk]] if chunk in self._writers else []
            self._writers[chunk] = step
        return earlier

    def _append(self, step: MscclInstruction, earlier: list[MscclInstruction]) -> None:
        block = step.block
        waits = self._waits(block, earlier)
        if step.type == "s" and not waits and not block.instructions and self._round_before:
            waits = self._waits(block, [self._round_before])  # else a rank would send to all its peers at once
        for other in waits[:-1]:  # an instruction waits for one other only
            awaits = other.block.number, other.number
            block.instructions.append(MscclInstruction(block, len(block.instructions), "nop", 0, awaits=awaits))
        step.number = len(block.instructions)
        step.awaits = (waits[-1].block.number, waits[-1].number) if waits else None
        block.instructions.append(step)
        if step.effect.sends or step.effect.receives:
            self._last_message = step

    def _waits(self, block: ThreadBlock, earlier: list[MscclInstruction]) -> list[MscclInstruction]:
        """Return the last of them in each other block, unless `block` has already waited for that one."""
        waits = []
        for other in sorted(earlier, key=lambda step: -step.number):
            if other.block is not block and self._awaited.get((block, other.block), -1) < other.number:
                self._awaited[block, other.block] = other.number
                other.awaited = True
                waits.append(other)
        return waits


def _each(chunks: Chunks | None) -> list[tuple[Space, int]]:
    return [(chunks.space, chunk) for chunk in range(chunks.start, chunks.stop)] if chunks else []
