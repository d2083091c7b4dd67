"""MSCCL's XML as it is written: thread blocks of instructions, for each GPU.

    <algo name="ring" coll="allgather" ngpus="2" nchunksperloop="2" inplace="1" nchannels="1" proto="Simple"
          outofplace="0" minBytes="0" maxBytes="134217728">
      <gpu id="0" i_chunks="1" o_chunks="2" s_chunks="0">
        <tb id="0" send="1" recv="-1" chan="0">
          <step s="0" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0"/>

A thread block does its instructions in order. It sends to one GPU and receives from one, on one channel, where messages
match in order. An instruction may first wait for one of another block of its GPU: block `depid`, step `deps`.

There are two dialects. RCCL and Azure's MSCCL share a reader, which has other names for some collectives than the first
MSCCL, and needs the three attributes of the second line. We read both dialects, and write the newer.

MSCCL ignores attributes that it does not know, and we add four. On <algo>: `root`, and `computes` for a collective that
MSCCL calls "custom". On <step>: `round` and `message` say in which of our steps it was, and in which of its messages.

Checked once, outside the tests: RCCL's reader takes 118 of 126 files of the catalogue, all but the scans. Of 29 files
from msccl-tools 2.3.0, 24 are proved; the others are no collectives, or are wrong.

    Cowan, Maleki, Musuvathi, Saarikivi and Xiong, MSCCLang: Microsoft collective communication language, ASPLOS 2023
    MSCCL, src/graph/topo.cc (the reader) and src/collectives/device/msccl_interpreter.h
    RCCL, src/misc/msccl/msccl_parser.cc (the newer reader) and msccl_setup.cc
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from xml.parsers import expat

from mpitrain.collectives.algorithm import KINDS
from mpitrain.collectives.source_lines import seen, spot
from mpitrain.collectives.steps import INPUT, OUTPUT, SCRATCH, Chunks, Space
from mpitrain.errors import ScheduleError

MOST_BYTES = 1 << 28
MOST_RANKS = 1024
MOST_CHUNKS = 32767
"""MSCCL stores an offset in 16 bits."""
MOST_MOVES = 1 << 21
"""Chunks that all instructions of a file handle together, and chunks that all ranks hold: a proof visits each."""

MAX_BYTES = 1 << 27
"""The longest call for which a runtime takes our files. The first MSCCL has this default, and allocates by it."""

NAMED = {
    "allreduce": "allreduce", "allgather": "allgather", "reducescatter": "reduce_scatter",
    "reduce_scatter": "reduce_scatter", "alltoall": "alltoall", "broadcast": "bcast", "reduce": "reduce",
    "gather": "gather", "scatter": "scatter",
}  # fmt: skip
"""The collectives that MSCCL has a name for, and our names. Of two names we write the first."""

CUSTOM = ("gather", "scatter", "scan", "exscan")
"""The collectives that the first MSCCL has no name for, and writes as coll="custom"."""

COUNTED_BY_BLOCK = ("gather", "scatter")
"""Under these names RCCL takes `nchunksperloop` for the chunks of one rank's block, not for those of all."""

BUFFERS = {"i": INPUT, "o": OUTPUT, "s": SCRATCH}


class Effect(NamedTuple):
    """What a type of instruction does, in this order. `reads` is about its source, `writes` about its target."""

    receives: bool = False
    reads: bool = False
    adds: bool = False
    writes: bool = False
    sends: bool = False


TYPES = {
    "s": Effect(reads=True, sends=True),
    "r": Effect(receives=True, writes=True),
    "rcs": Effect(receives=True, writes=True, sends=True),
    "rrs": Effect(receives=True, reads=True, adds=True, sends=True),
    "rrc": Effect(receives=True, reads=True, adds=True, writes=True),
    "rrcs": Effect(receives=True, reads=True, adds=True, writes=True, sends=True),
    "cpy": Effect(reads=True, writes=True),
    "re": Effect(reads=True, adds=True, writes=True),
    "nop": Effect(),
}


@dataclass(eq=False, slots=True)
class MscclInstruction:
    """One <step>, number `number` of its thread block.

    `awaits` is the (block, step) that it waits for; `awaited` says that others may wait for it. `mark` is its (round,
    message), if mpitrain wrote the file.
    """

    block: "ThreadBlock"
    number: int
    type: str
    count: int
    source: Chunks | None = None
    target: Chunks | None = None
    awaits: tuple[int, int] | None = None
    awaited: bool = False
    mark: tuple[int, int] | None = None
    line: int = 0

    @property
    def effect(self) -> Effect:
        return TYPES[self.type]

    def __str__(self) -> str:
        return f"step {self.number} of {self.block}"


@dataclass(eq=False)
class ThreadBlock:
    """One <tb>. `send` and `recv` are its peers, or -1."""

    rank: int
    number: int
    send: int
    recv: int
    channel: int
    instructions: list[MscclInstruction] = field(default_factory=list, repr=False)

    def __str__(self) -> str:
        return f"tb {self.number} of gpu {self.rank}"


@dataclass
class Gpu:
    """One <gpu>: how many chunks each of its buffers has, and its thread blocks by their numbers."""

    buffers: dict[Space, int]
    blocks: dict[int, ThreadBlock] = field(default_factory=dict)
    line: int = 0


@dataclass
class MscclFile:
    """One <algo>. `collective` is our name for it, or "custom"; `root` is None if the file does not say.

    All data have so many `chunks`; `per_loop` is the number that a file which was read gives for that.
    """

    path: str
    collective: str
    size: int
    chunks: int
    in_place: bool
    root: int | None = None
    per_loop: int = 0
    gpus: dict[int, Gpu] = field(default_factory=dict)

    def blocks(self) -> Iterator[ThreadBlock]:
        """Yield the thread blocks of all GPUs."""
        return (block for gpu in self.gpus.values() for block in gpu.blocks.values())

    def error(self, fault: str, line: int = 0) -> ScheduleError:
        """Return the error that names this file, and a line of it."""
        return ScheduleError(f"{spot(self.path, line) if line else seen(self.path)}: {fault}")


def buffer_chunks(collective: str, size: int, chunks: int, is_root: bool) -> tuple[int, int]:
    """Return how many chunks the input and the output of a rank have, as NCCL's callers pass them."""
    block, at_root = chunks // size, chunks if is_root else 0
    return {
        "allgather": (block, chunks),
        "reduce_scatter": (chunks, block),
        "bcast": (at_root, chunks),
        "reduce": (chunks, at_root),
        "gather": (block, at_root),
        "scatter": (at_root, block),
    }.get(collective, (chunks, chunks))


def parse(content: bytes, path: str) -> MscclFile:
    """Return what a file says. Raise `ScheduleError` for the first element that is wrong by itself."""
    return _Parser(path).parse(content)


class _Parser:
    NESTING = ("algo", "gpu", "tb", "step")

    def __init__(self, path: str):
        self._path, self._depth, self._moves = path, 0, 0
        self._attributes: Mapping[str, str] = {}
        self._expat = expat.ParserCreate()
        self._expat.StartElementHandler = self._start
        self._expat.EndElementHandler = self._end
        self._expat.CharacterDataHandler = self._text
        self._expat.StartDoctypeDeclHandler = self._doctype

    def parse(self, content: bytes) -> MscclFile:
        try:
            self._expat.Parse(content, True)
        except expat.ExpatError as error:
            raise self._error(f"{expat.ErrorString(error.code)}: expected the XML of MSCCL") from None
        except ScheduleError:
            raise
        except (LookupError, ValueError):  # from Python's codecs
            raise self._error("its encoding is not known: expected UTF-8") from None
        file = self._file
        if missing := [rank for rank in range(file.size) if rank not in file.gpus]:
            raise file.error(f'no <gpu id="{missing[0]}">: expected one for each of ngpus="{file.size}"')
        return file

    def _doctype(self, *_: object) -> None:
        raise self._error("a DOCTYPE, which can define entities: expected <algo> first")

    def _text(self, text: str) -> None:
        if not text.isspace():
            raise self._error(f"text {_short(text.strip())}: expected elements only")

    def _start(self, name: str, attributes: Mapping[str, str]) -> None:
        if (name,) != self.NESTING[self._depth : self._depth + 1]:
            expected = f"<{self.NESTING[self._depth]}>" if self._depth < len(self.NESTING) else "none inside <step>"
            raise self._error(f"element {_short(name)}: expected {expected}")
        self._attributes = attributes
        self._depth += 1
        (self._algo, self._gpu, self._tb, self._step)[self._depth - 1]()

    def _end(self, name: str) -> None:
        self._depth -= 1

    def _algo(self) -> None:
        coll = self._word("coll", (*NAMED, "custom"))
        collective = NAMED.get(coll, "custom")
        if collective == "custom" and "computes" in self._attributes:
            collective = self._word("computes", CUSTOM)
        size = self._number("ngpus", 1, MOST_RANKS)
        blocks = size if coll in COUNTED_BY_BLOCK else 1
        chunks = blocks * self._number("nchunksperloop", 1, min(MOST_CHUNKS, MOST_MOVES // size) // blocks)
        if collective in KINDS and KINDS[collective].by_blocks and chunks % size:
            raise self._error(f'nchunksperloop="{chunks}": expected a multiple of ngpus="{size}" in {collective}')
        root = self._number("root", 0, size - 1) if "root" in self._attributes else None
        in_place = bool(self._number("inplace", 0, 1))
        self._file = MscclFile(self._path, collective, size, chunks, in_place, root, chunks // blocks)

    def _gpu(self) -> None:
        self._rank = self._number("id", 0, self._file.size - 1)
        if self._rank in self._file.gpus:
            raise self._error(f'a second <gpu id="{self._rank}">: expected each once')
        buffers = {space: self._number(f"{name}_chunks", 0, MOST_CHUNKS) for name, space in BUFFERS.items()}
        self._file.gpus[self._rank] = Gpu(buffers, line=self._expat.CurrentLineNumber)

    def _tb(self) -> None:
        self._count(1)
        blocks, number = self._file.gpus[self._rank].blocks, self._number("id", 0, MOST_CHUNKS)
        if number in blocks:
            raise self._error(f'a second <tb id="{number}"> in gpu {self._rank}: expected each once')
        send, recv = (self._number(name, -1, self._file.size - 1) for name in ("send", "recv"))
        if self._rank in (send, recv):
            raise self._error(f"tb {number} has its own gpu {self._rank} as a peer: expected another, or -1")
        self._block = blocks[number] = ThreadBlock(self._rank, number, send, recv, self._number("chan", 0, MOST_CHUNKS))

    def _step(self) -> None:
        block, kind = self._block, self._word("type", tuple(TYPES))
        effect, number = TYPES[kind], len(block.instructions)
        self._number("s", number, number)
        for does, peer, name in ((effect.sends, block.send, "send"), (effect.receives, block.recv, "recv")):
            if does and peer < 0:
                raise self._error(f'type="{kind}" in a tb with {name}="-1": expected a peer there')
        count = self._number("cnt", int(effect.sends or effect.receives), MOST_CHUNKS) if kind != "nop" else 0
        self._count(max(count, 1))
        step = MscclInstruction(block, number, kind, count, line=self._expat.CurrentLineNumber)
        step.source = self._chunks("src", count) if effect.reads and count else None
        step.target = self._chunks("dst", count) if effect.writes and count else None
        if (other := self._number("depid", -1, MOST_CHUNKS)) >= 0:
            step.awaits = other, self._number("deps", 0, MOST_MOVES)
        step.awaited = bool(self._number("hasdep", 0, 1))
        if "round" in self._attributes:
            step.mark = self._number("round", 1, MOST_MOVES), self._number("message", 0, MOST_MOVES)
        block.instructions.append(step)

    def _chunks(self, end: str, count: int) -> Chunks:
        space, start = BUFFERS[self._word(f"{end}buf", tuple(BUFFERS))], self._number(f"{end}off", 0, MOST_CHUNKS)
        return Chunks(space, start, start + count)

    def _count(self, moves: int) -> None:
        self._moves += moves
        if self._moves > MOST_MOVES:
            raise self._error(f"its steps handle more than {MOST_MOVES:,} chunks, too many to prove: expected fewer")

    def _value(self, name: str) -> str:
        if name not in self._attributes:
            raise self._error(f'<{self.NESTING[self._depth - 1]}> has no {name}: expected {name}="..."')
        return self._attributes[name].strip()

    def _word(self, name: str, words: tuple[str, ...]) -> str:
        if (text := self._value(name)) not in words:
            raise self._error(f"{name}={_short(text)}: expected one of {', '.join(words)}")
        return text

    def _number(self, name: str, least: int, most: int) -> int:
        text = self._value(name)
        if not (_WHOLE(text) and least <= int(text) <= most):
            expected = f"a whole number from {least} to {most}" if least < most else least
            raise self._error(f"{name}={_short(text)}: expected {expected}")
        return int(text)

    def _error(self, fault: str) -> ScheduleError:
        return ScheduleError(f"{spot(self._path, self._expat.CurrentLineNumber)}: {fault}")


_WHOLE = re.compile(r"0|-?[1-9][0-9]{0,8}").fullmatch  # MSCCL reads 010 as 8


def _short(text: str) -> str:
    return f'"{repr(text[:30])[1:-1]}{"..." * (len(text) > 30)}"'


def as_text(file: MscclFile, name: str) -> str:
    """Return the XML of a file. It has no declaration and no tabs, which MSCCL's reader does not take."""
    coll = next((theirs for theirs, ours in NAMED.items() if ours == file.collective), "custom")
    algo = {
        "name": re.sub(r"[^\w.=+-]+", "_", name, flags=re.ASCII).strip("_")[:63], "proto": "Simple",
        "nchannels": 1 + max((block.channel for block in file.blocks()), default=0),
        "nchunksperloop": file.chunks // (file.size if coll in COUNTED_BY_BLOCK else 1), "ngpus": file.size,
        "coll": coll, "inplace": int(file.in_place), "outofplace": int(not file.in_place), "minBytes": 0,
        "maxBytes": MAX_BYTES,
        "computes": file.collective if coll == "custom" else None, "root": file.root,
    }  # fmt: skip
    lines = [f"<algo {_attributes(algo)}>"]
    for rank, gpu in file.gpus.items():
        sizes = {f"{letter}_chunks": gpu.buffers[space] for letter, space in BUFFERS.items()}
        lines.append(f"  <gpu {_attributes({'id': rank, **sizes})}>")
        for block in gpu.blocks.values():
            lines.append(f'    <tb id="{block.number}" send="{block.send}" recv="{block.recv}" chan="{block.channel}">')
            lines += (f"      <step {_attributes(_step_attributes(step))}/>" for step in block.instructions)
            lines.append("    </tb>")
        lines.append("  </gpu>")
    return "\n".join([*lines, "</algo>", ""])


def _step_attributes(step: MscclInstruction) -> dict[str, object]:
    attributes: dict[str, object] = {"s": step.number, "type": step.type}
    for end, chunks in (("src", step.source or step.target), ("dst", step.target or step.source)):
        attributes[f"{end}buf"] = chunks.space.value[0] if chunks else "i"
        attributes[f"{end}off"] = chunks.start if chunks else -1
    attributes["cnt"] = step.count
    attributes["depid"], attributes["deps"] = step.awaits or (-1, -1)
    attributes["hasdep"] = int(step.awaited)
    attributes["round"], attributes["message"] = step.mark or (None, None)
    return attributes


def _attributes(values: Mapping[str, object]) -> str:
    return " ".join(f'{name}="{value}"' for name, value in values.items() if value is not None)
