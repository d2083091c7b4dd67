"""Read an MSCCL file into a table of steps.

The instructions run once on symbolic values, which tells where each value comes from. Two instructions that use the
same chunk in no fixed order are a race: the result would differ from run to run, so the file is refused.

A message leaves in the round after the one in which its instruction may begin. So the steps keep the order of each
thread block and all waits between blocks. A file that mpitrain wrote names the steps instead.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from mpitrain.collectives.algorithm import KINDS
from mpitrain.collectives.formats.dataflow import (
    LOCAL,
    RECEIVE,
    SEND,
    START,
    Additions,
    ChunkValue,
    RankSteps,
    Slot,
    SlotAllocator,
    Time,
    ValueTransfer,
    can_add_on_arrival,
)
from mpitrain.collectives.formats.msccl_file import (
    MOST_BYTES,
    MOST_MOVES,
    MscclFile,
    MscclInstruction,
    buffer_chunks,
    parse,
)
from mpitrain.collectives.formats.msccl_order import InstructionOrder
from mpitrain.collectives.source_lines import seen
from mpitrain.collectives.step_table import StepTable
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Space
from mpitrain.errors import ScheduleError

WRONG_MARKS = "round and message contradict the order of the steps: remove these attributes from the file"


def read_msccl(path: str) -> StepTable:
    """Return the schedule in a file. It is not proved yet. `ScheduleError` names the line of the first fault."""
    try:
        with open(path, "rb") as file:
            content = file.read(MOST_BYTES + 1)
    except OSError as error:
        raise ScheduleError(f"cannot read {seen(path)}: {error.strerror}") from None
    return from_msccl(content, path)


def from_msccl(content: bytes, path: str) -> StepTable:
    """Return the schedule in the content of a file, which errors call `path`."""
    if len(content) > MOST_BYTES:
        raise ScheduleError(f"{seen(path)}: more than {MOST_BYTES >> 20} MiB, too large to prove: expected less")
    return _Reader(parse(content, path)).table()


def _collective_of(file: MscclFile) -> str:
    """Return the collective. msccl-tools calls all with a root "custom", and only their buffers tell them apart."""
    if file.collective != "custom":
        return file.collective
    found = [(file.gpus[rank].buffers[INPUT], file.gpus[rank].buffers[OUTPUT]) for rank in range(file.size)]
    for collective in ("bcast", "reduce", "gather", "scatter"):
        root, others = (buffer_chunks(collective, file.size, file.chunks, is_root) for is_root in (True, False))
        divides = not KINDS[collective].by_blocks or file.chunks % file.size == 0
        if divides and found.count(root) == 1 and found.count(others) == file.size - 1:
            return collective
    raise file.error(
        'coll="custom" does not say what to prove: expected the name of a collective, or the buffers of a broadcast, '
        "reduce, gather or scatter"
    )


def _root_of(file: MscclFile, collective: str) -> int:
    """Return the root: the only GPU with an input (an output), or else the only one that never receives (sends)."""
    if file.root is not None or file.size == 1:
        return file.root or 0
    gives = collective in ("bcast", "scatter")
    talking = {
        block.rank
        for block in file.blocks()
        if any(step.effect.receives if gives else step.effect.sends for step in block.instructions)
    }
    with_buffer = {rank for rank, gpu in file.gpus.items() if gpu.buffers[INPUT if gives else OUTPUT]}
    for candidates in (with_buffer, file.gpus.keys() - talking):
        if len(candidates) == 1:
            return min(candidates)
    raise file.error(f'the root of this {collective} is not clear: expected root="..." in <algo>')


@dataclass(slots=True)
class _BufferChunk:
    """A chunk of a GPU's buffer: its value, the instruction that wrote it, and those that have read it since."""

    value: ChunkValue
    writer: MscclInstruction | None = None
    readers: list[MscclInstruction] = field(default_factory=list)


class _Reader:
    def __init__(self, file: MscclFile):
        self._file, self._collective = file, _collective_of(file)
        self._kind = KINDS[self._collective]
        self._root = _root_of(file, self._collective) if self._kind.rooted else 0
        self._block = file.chunks // file.size
        if file.in_place and self._collective in ("gather", "scatter"):
            raise file.error(f'inplace="1": expected 0 in a {self._collective}')
        self._sizes = [self._buffers(rank) for rank in range(file.size)]
        self._order = InstructionOrder(file)
        self._marked = all(
            step.type == "nop" or (step.mark and not (step.effect.receives and step.effect.sends))
            for step in self._order.index
        )
        self._cells: list[dict[Slot, _BufferChunk]] = [{} for _ in range(file.size)]
        self._ranks = [self._begin(rank) for rank in range(file.size)]
        self._rounds: dict[MscclInstruction, int] = {}  # in which each instruction ends
        self._sent: dict[MscclInstruction, Sequence[ChunkValue]] = {}
        self._sums: list[tuple[RankSteps, Additions, ValueTransfer | None]] = []

    def table(self) -> StepTable:
        file, ranks = self._file, self._ranks
        for step in self._order.index:
            self._run(step)
        for rank in ranks:
            self._end(rank)
        self._place_sums()
        for rank in ranks:
            self._check_messages_match(rank)
            rank.allocate()
        scratch = sum(rank.memory.scratch for rank in ranks)
        if scratch > 16 * MOST_MOVES:
            raise file.error(f"it needs {scratch:,} chunks of scratch: expected fewer copies of a chunk at one time")
        made = [list(rank.steps(ranks)) for rank in ranks]
        return StepTable(
            self._collective,
            re.sub(r"[^\w.+-]", "_", Path(file.path).name),
            file.chunks,
            tuple(tuple(step for step, _ in steps) for steps in made),
            self._root,
            equal_blocks=self._collective == "alltoall" and scratch > 0,
            file=file.path,
            lines=tuple(tuple(line for _, line in steps) for steps in made),
        )

    # The buffers.

    def _buffers(self, rank: int) -> dict[Space, int]:
        """Return how many chunks each buffer has. msccl-tools declares only as many as it uses."""
        file, gpu = self._file, self._file.gpus[rank]
        is_root = rank == self._root or (file.in_place and not self._kind.by_blocks)
        sizes = dict(zip(Space, buffer_chunks(self._collective, file.size, file.chunks, is_root), strict=False))
        for space, size in sizes.items():
            if size and gpu.buffers[space] > size:
                fault = f'{space.value[0]}_chunks="{gpu.buffers[space]}": expected {size}'
                raise file.error(f'{fault} in {self._collective} with nchunksperloop="{file.per_loop}"', gpu.line)
        return sizes | {SCRATCH: gpu.buffers[SCRATCH]}

    def _slots(self, rank: int, chunks: Chunks) -> list[Slot]:
        """Return the memory of some chunks. In place, the smaller of input and output is a part of the other."""
        space, shift = chunks.space, 0
        if self._file.in_place and space is not SCRATCH:
            space = OUTPUT
            shift = rank * self._block if self._sizes[rank][chunks.space] < self._file.chunks else 0
        return [(space, chunk + shift) for chunk in range(chunks.start, chunks.stop)]

    def _labels(self, rank: int, space: Space) -> list[tuple[int | None, int]]:
        """Return the (origin, chunk) of all that a rank gives in its input, or must get in its output."""
        file, block = self._file, self._block
        if self._collective == "alltoall":
            chunks = range(file.chunks)
            return [(rank, c) if space is INPUT else (c // block, rank * block + c % block) for c in chunks]
        count = buffer_chunks(self._collective, file.size, file.chunks, rank == self._root)[space is OUTPUT]
        first = rank * block if count < file.chunks else 0
        return [(None, chunk) for chunk in range(first, first + count)]

    def _begin(self, rank: int) -> RankSteps:
        """Fill the input of a rank."""
        chunks, crossed = self._file.chunks, self._collective == "alltoall"
        labels = [(None, chunk) for chunk in range(chunks)] if self._kind.in_place else self._labels(rank, OUTPUT)
        homes = {label: index if crossed else label[1] for index, label in enumerate(labels)}
        steps = RankSteps(rank, SlotAllocator(homes, self._block if crossed else chunks))
        space = OUTPUT if self._kind.in_place else INPUT
        steps.given = [ChunkValue(chunk, origin, START, (space, chunk)) for origin, chunk in self._labels(rank, INPUT)]
        slots = self._slots(rank, Chunks(INPUT, 0, len(steps.given)))
        self._cells[rank] = {slot: _BufferChunk(value) for slot, value in zip(slots, steps.given, strict=True)}
        return steps

    def _end(self, steps: RankSteps) -> None:
        """Take the results from the output of a rank."""
        rank = steps.rank
        labels = [] if (self._collective, rank) == ("exscan", 0) else self._labels(rank, OUTPUT)
        for index, slot in enumerate(self._slots(rank, Chunks(OUTPUT, 0, len(labels)))):
            cell = self._cells[rank].get(slot)
            if cell is None or (cell.value.origin, cell.value.chunk) != labels[index]:
                found = "nothing" if cell is None else _spell(cell.value.origin, cell.value.chunk)
                raise self._file.error(
                    f"gpu {rank} ends with {found} in chunk {index} of its output: expected {_spell(*labels[index])}",
                    cell.writer.line if cell and cell.writer else self._file.gpus[rank].line,
                )
            cell.value.is_result = True
            steps.results.append(cell.value)

    def _checked_slots(self, step: MscclInstruction, chunks: Chunks | None) -> list[Slot]:
        if chunks is None:
            return []
        rank = step.block.rank
        if chunks.stop > (size := self._sizes[rank][chunks.space]):
            fault = f"{step} uses chunk {chunks.stop - 1} of buffer {chunks.space.value[0]}, which has {size}"
            raise self._file.error(f"{fault}: expected a smaller offset or cnt", step.line)
        return self._slots(rank, chunks)

    def _read(self, step: MscclInstruction, slots: Sequence[Slot]) -> list[ChunkValue]:
        held = self._cells[step.block.rank]
        if any(slot not in held for slot in slots):
            fault = f"{step} reads a chunk that may hold nothing yet"
            raise self._file.error(f"{fault}: expected it to wait for a step that writes there", step.line)
        cells = [held[slot] for slot in slots]
        self._check_follows(step, [cell.writer for cell in cells])
        for cell in cells:
            cell.readers.append(step)
        return [cell.value for cell in cells]

    def _write(self, step: MscclInstruction, slots: Sequence[Slot], values: Sequence[ChunkValue]) -> None:
        held = self._cells[step.block.rank]
        cells = [held[slot] for slot in slots if slot in held]
        self._check_follows(step, [other for cell in cells for other in (*cell.readers, cell.writer)])
        held.update((slot, _BufferChunk(value, step)) for slot, value in zip(slots, values, strict=True))

    def _check_follows(self, step: MscclInstruction, others: Sequence[MscclInstruction | None]) -> None:
        for other in dict.fromkeys(others):
            if other is not None and not self._order.precedes(other, step):
                raise self._file.error(
                    f"a race: {step} and step {other.number} of tb {other.block.number} (line {other.line}) use the "
                    f"same chunk in any order, and one writes it: expected a depid between them",
                    step.line,
                )

    # The instructions.

    def _run(self, step: MscclInstruction) -> None:
        effect = step.effect
        source, target = self._checked_slots(step, step.source), self._checked_slots(step, step.target)
        if source != target and not set(source).isdisjoint(target):
            raise self._file.error(f"source and target of {step} overlap: expected the same chunks, or none", step.line)
        now = max((self._rounds[other] for other in self._order.earlier[step]), default=0)
        if self._marked and step.mark:
            now = step.mark[0] - effect.sends
        values, transfer = self._read(step, source), None
        if effect.receives:
            transfer = self._receive(step)
            now = max(now, transfer.received_at.step)
        if effect.adds:
            own, others = (values, transfer.received) if transfer else (self._read(step, target), values)
            values = self._add(step, now, own, others, transfer)
        elif transfer:
            values = list(transfer.received)
        if target and not (step.type == "cpy" and source == target):
            self._write(step, target, values)
        if effect.sends:
            now += 1
            self._use(step, values, Time(now, SEND))
            self._sent[step] = values
        self._rounds[step] = now

    def _receive(self, step: MscclInstruction) -> ValueTransfer:
        send = self._order.sender[step]
        sender, receiver, index = send.block.rank, step.block.rank, self._order.index[step]
        if self._marked and send.mark and step.mark:
            sent_at, received_at = Time(send.mark[0], SEND, send.mark[1:]), Time(step.mark[0], RECEIVE, step.mark[1:])
        else:  # thread blocks send at once; in a list, each rank begins with another peer
            sent_at = Time(self._rounds[send], SEND, ((receiver - sender) % self._file.size, index))
            received_at = Time(self._rounds[send], RECEIVE, (index,))
        sent = self._sent.pop(send)
        received = [ChunkValue(value.chunk, value.origin, received_at) for value in sent]
        transfer = ValueTransfer(sender, receiver, sent_at, received_at, sent, received, (send.line, step.line))
        self._ranks[sender].transfers.append(transfer)
        self._ranks[receiver].transfers.append(transfer)
        return transfer

    def _add(
        self,
        step: MscclInstruction,
        now: int,
        own: Sequence[ChunkValue],
        others: Sequence[ChunkValue],
        transfer: ValueTransfer | None,
    ) -> list[ChunkValue]:
        if not self._kind.reduces:
            raise self._file.error(f'type="{step.type}" adds: expected only copies in {self._collective}', step.line)
        for one, other in zip(own, others, strict=True):
            if one.chunk != other.chunk:
                fault = f"{step} adds the data of chunk {other.chunk} to those of chunk {one.chunk}"
                raise self._file.error(f"{fault}: expected the same chunk", step.line)
        time = Time(now, LOCAL, (self._order.index[step],))
        self._use(step, [*own, *others], time)
        results = [ChunkValue(value.chunk, None, time) for value in own]
        self._sums.append((self._ranks[step.block.rank], Additions(time, own, others, results, step.line), transfer))
        return results

    def _use(self, step: MscclInstruction, values: Sequence[ChunkValue], time: Time) -> None:
        for value in values:
            if value.made > time:
                raise self._file.error(WRONG_MARKS, step.line)
            value.use(time)

    def _place_sums(self) -> None:
        """Make each sum part of a `Reduce` if it can be, and else a local action."""
        for rank, sums, transfer in self._sums:
            if transfer is not None and can_add_on_arrival(transfer, sums):
                transfer.sums = sums
                for value in sums.results:
                    value.made = transfer.received_at
            else:
                rank.sums.append(sums)

    def _check_messages_match(self, rank: RankSteps) -> None:
        """Raise `ScheduleError` unless each peer receives the rank's messages in the order in which they leave."""
        by_peer = defaultdict[int, list[ValueTransfer]](list)
        for transfer in sorted(rank.transfers, key=rank.time_of):
            if transfer.sender == rank.rank:
                by_peer[transfer.receiver].append(transfer)
        for transfers in by_peer.values():
            for first, second in pairwise(transfers):
                one_message = first.sent_at == second.sent_at
                if first.received_at > second.received_at or one_message != (first.received_at == second.received_at):
                    raise self._file.error(WRONG_MARKS, second.lines[1])


def _spell(origin: int | None, chunk: int) -> str:
    return f"the data of chunk {chunk}" if origin is None else f"chunk {chunk} of gpu {origin}'s input"
