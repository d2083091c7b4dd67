"""Which instructions of an MSCCL file must follow which: by their thread block, by `depid`, and by their messages.

A send does not wait for its receiver here. msccl-tools relies on that: two of its blocks may both send first.
"""

from collections import defaultdict, deque
from collections.abc import Iterator

from mpitrain.collectives.formats.msccl_file import MscclFile, MscclInstruction, ThreadBlock

SEARCH_STEPS = 200
"""Instructions that `InstructionOrder.precedes` may visit, on average for each one of the file."""

Connection = tuple[int, int, int]
"""The sender, the receiver and the channel."""


class InstructionOrder:
    """The graph of a file's instructions. Raises `ScheduleError` if some of them can never run.

    `earlier[x]` are those of its own GPU that x waits for, and `sender[x]` is the one whose message it receives.
    `index` numbers all in an order in which they can run.
    """

    def __init__(self, file: MscclFile):
        self._file = file
        self.earlier = {step: tuple(self._awaited(step)) for block in file.blocks() for step in block.instructions}
        self.sender = dict(self._messages())
        self.index = {step: index for index, step in enumerate(self._sorted())}
        self._visits_left = SEARCH_STEPS * (len(self.index) + 1000)

    def precedes(self, first: MscclInstruction, second: MscclInstruction) -> bool:
        """Return True if `second` cannot run before `first` is done. `first` has the lower index."""
        lowest, queue, visited = self.index[first], deque([second]), set[MscclInstruction]()
        while queue:
            step = queue.popleft()
            if step in visited or self.index[step] < lowest:
                continue
            if step.block is first.block:
                return True
            visited.add(step)
            self._visits_left -= 1
            if self._visits_left < 0:
                fault = f"it takes too long to find out if {second} follows {first}: expected a depid that says so"
                raise self._file.error(fault, second.line)
            queue.extendleft(self.earlier[step])  # the answer is mostly on the same GPU
            if step in self.sender:
                queue.append(self.sender[step])
        return False

    def _awaited(self, step: MscclInstruction) -> Iterator[MscclInstruction]:
        if step.number:
            yield step.block.instructions[step.number - 1]
        if step.awaits is None:
            return
        number, index = step.awaits
        block = self._file.gpus[step.block.rank].blocks.get(number)
        waits = f"{step} waits for step {index} of tb {number}"
        if block is None or index >= len(block.instructions):
            raise self._file.error(f"{waits}, which is not there: expected another depid or deps", step.line)
        if not block.instructions[index].awaited or block.instructions[index].type == "nop":
            fault = f'{waits}, which never tells that it is done: expected a step with hasdep="1" that is no nop'
            raise self._file.error(fault, step.line)
        yield block.instructions[index]

    def _messages(self) -> Iterator[tuple[MscclInstruction, MscclInstruction]]:
        """Yield each instruction that receives, with the one that sends to it."""
        sends, receives = dict[Connection, list[MscclInstruction]](), dict[Connection, list[MscclInstruction]]()
        for block in self._file.blocks():
            self._connect(sends, block, (block.rank, block.send, block.channel), "sends")
            self._connect(receives, block, (block.recv, block.rank, block.channel), "receives")
        for connection in sends | receives:
            sent, received = sends.get(connection, []), receives.get(connection, [])
            source, target, channel = connection
            if len(sent) != len(received):
                raise self._file.error(
                    f"on channel {channel}, gpu {source} sends to gpu {target} in {len(sent)} of its steps, and gpu "
                    f"{target} receives in {len(received)}: expected as many",
                    max(sent, received, key=len)[-1].line,
                )
            for send, receive in zip(sent, received, strict=True):
                if send.count != receive.count:
                    fault = f'cnt="{receive.count}": expected {send.count}, as its sender has in line {send.line}'
                    raise self._file.error(fault, receive.line)
                yield receive, send

    def _connect(
        self, ends: dict[Connection, list[MscclInstruction]], block: ThreadBlock, connection: Connection, does: str
    ) -> None:
        steps = [step for step in block.instructions if getattr(step.effect, does)]
        if steps and (other := ends.setdefault(connection, steps)) is not steps:
            fault = f"{block} {does} with the same peer and channel as tb {other[0].block.number}"
            raise self._file.error(f"{fault}: expected one tb for each", steps[0].line)

    def _before(self, step: MscclInstruction) -> tuple[MscclInstruction, ...]:
        return (*self.earlier[step], self.sender[step]) if step in self.sender else self.earlier[step]

    def _sorted(self) -> list[MscclInstruction]:
        missing, later = dict[MscclInstruction, int](), defaultdict(list)
        for step in self.earlier:
            missing[step] = len(self._before(step))
            for other in self._before(step):
                later[other].append(step)
        ready = [step for step, count in missing.items() if not count]
        for step in ready:  # which grows meanwhile
            del missing[step]
            for other in later[step]:
                missing[other] -= 1
                if not missing[other]:
                    ready.append(other)
        if not missing:
            return ready
        step, path = next(iter(missing)), dict[MscclInstruction, int]()
        while step not in path:
            path[step] = len(path)
            step = next(other for other in self._before(step) if other in missing)
        lines = [str(other.line) for other in list(path)[path[step] :]]
        cycle = " -> ".join([*lines[:6], *["..."] * (len(lines) > 6), lines[0]])
        raise self._file.error(f"{step} waits for itself, through the lines {cycle}: expected no cycle", step.line)
