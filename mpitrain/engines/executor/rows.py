"""Tables: what one rank does in one call, row by row. `kernels/native/executor.h` has the same structures."""

from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np

from mpitrain.engines.formulas import Solution, float_bits, least, most, pack
from mpitrain.engines.reductions import OPS, Op

POST, WAIT, MEET, RESERVE, LOOP, PAUSE, LEAVE, TRANSFER, COPY, STREAM, COMBINE, SCALE, MIX, DIVIDE = range(14)
"""What a row does. Those from TRANSFER on work on data. That is a copy by the operating system, to or from another
process; STREAM is one whose target need not stay in the cache."""

SEND, RECV, SEND_FRAME, RECV_FRAME, AWAIT, AFTER = range(-6, 0)
"""The rows for messages, which `wire.protocol` describes."""

DONE, WAITING, PAUSED, DIFFERS, FAILED, UNKNOWN = range(6)
"""Why the executor returns. UNKNOWN: Python must do this row."""

LINE = 64
"""Bytes of a cache line."""


TYPES = (
    "", "int8", "uint8", "int16", "uint16", "int32", "uint32", "int64", "uint64", "float16", "bfloat16", "float32",
    "float64",
)  # fmt: skip
"""The types of numbers that the compiled executor combines, in the order of their numbers in executor.h."""


OP_NUMBERS = {"sum": 1, "mean": 1, "prod": 2, "min": 3, "max": 4}


class Memory(IntEnum):
    """Which of a rank's memories an operand is in."""

    STAGING = 0
    INPUT = 1
    OUTPUT = 2


class Operand(NamedTuple):
    """Bytes from `offset` on. In an input or output they move on by the table's step with every segment."""

    rank: int
    memory: Memory
    offset: int


class Row(NamedTuple):
    """One instruction of a table.

    POST and WAIT have a flag as their `value`. PAUSE meets the other ranks, and waits for another table.
    LOOP goes back to row `peer` until `value` bytes are done. Rows that work on data compute `value` bytes, a segment's
    share at a time, from `left`, `right` and `weight`, and store them in `target` and in `also`.
    """

    does: int
    peer: int = 0
    value: int = 0
    target: Operand | None = None
    also: Operand | None = None
    left: Operand | None = None
    right: Operand | None = None
    weight: float = 0.0


class Table(NamedTuple):
    """What one rank does in a call; `packed` is the same for the compiled executor.

    `step`: bytes of each chunk in one segment. `posts`: by how much flags grow in one segment. `in_slot`: where in the
    slot data are staged; 0 for the buffers, of which it takes `staged` bytes. Its offsets in the own input and
    output include the `shifts`. A table of messages has `strands`, each with `staged` bytes, which begin at row `body`.
    """

    rows: Sequence[Row]
    step: int
    posts: int
    in_slot: int
    staged: int = 0
    shifts: tuple[int, int] = 0, 0
    strands: int = 0
    body: int = 0
    packed: bytes = b""


def rounded(nbytes: int, multiple: int) -> int:
    """Round up to a multiple."""
    return -(-nbytes // multiple) * multiple


def packed(table: Table, rank: int = 0, dtype: np.dtype | None = None, op: Op | None = None) -> Table:
    """Return the table with its bytes for the compiled executor. Operands of `rank` are this process's own."""
    ends, memories = {memory: [0] for memory in Memory}, len(Memory)
    words: list[int] = []
    for does, peer, value, target, also, left, right, weight in table.rows:
        words += does, peer, value
        for operand in (target, also, left, right):
            if operand is None:
                words += -1, 0
                continue
            owner, memory, offset = operand
            words += memories * owner + memory, offset
            if owner == rank and memory is not Memory.STAGING:
                ends[memory].append((offset + value) * least(value, 1))  # an empty row needs no memory
        words.append(float_bits(weight))
    numbers = (0, 0) if dtype is None else numbers_of(dtype, op)
    sizes = most(*ends[Memory.INPUT]), most(*ends[Memory.OUTPUT])
    strands = table.strands, table.body, table.staged
    head = table.step, table.posts, table.in_slot, *numbers, *sizes, *table.shifts, *strands
    return table._replace(packed=pack([*head, *words]))


class _SolvedRows(Sequence[Row]):
    """The rows of a table for the sizes of a solution. Each is computed when it is needed, which is rare."""

    def __init__(self, rows: Sequence[Row], solution: Solution):
        self._rows, self._solution = rows, solution

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, at: Any) -> Any:
        return self._solution.of(self._rows[at])


def solved_table(table: Table, solution: Solution, words: bytes) -> Table:
    """Return a table of symbols for the sizes of a solution, which has filled its `words`."""
    return solution.of(table._replace(rows=()))._replace(rows=_SolvedRows(table.rows, solution), packed=words)


def numbers_of(dtype: np.dtype, op: Op | None) -> tuple[int, int]:
    """Return the numbers of a type and an operation for the compiled executor; 0 for what only Python knows."""
    ours = op is not None and op is OPS.get(op.name)
    name = dtype.name if dtype.isnative else ""
    if dtype.kind == "b":
        name = "uint8"
    if dtype.kind == "c" and op is OPS["sum"]:
        name = name and f"float{4 * dtype.itemsize}"
    return TYPES.index(name) if name in TYPES else 0, OP_NUMBERS[op.name] if op is not None and ours else 0
