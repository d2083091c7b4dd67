"""What an instruction of PTX costs on a GPU, as far as that can be told without the code that ptxas makes of it."""

import math
import re
from functools import cache
from typing import NamedTuple

# The first pattern that matches an opcode gives the GPU's instructions for it, and the cycles until its result.
PRICES = {
    r"mov|cvta|(ld|st)\.param|bra\.uni|cvt\.[us]\d+\.u|cvt\.[us]32\.s64": (0, 0),  # ptxas only renames registers
    r"(div|rem)\.[us]64": (70, 300),
    r"(div|rem)\.[us]": (16, 80),
    r"(div|sqrt|rcp)\.rn.*f64": (18, 150),
    r"(div|sqrt|rcp)\.rn": (10, 50),
    r"ld|atom|shfl": (1, 28),
    r"mma": (1, 33),
    r".*\.approx": (1, 18),
    r"(mul|mad)\.(lo|hi)\.[us]64": (3, 10),
    r"(add|sub|setp|selp|shl|shr|and|or|min|max).*\.[usb]64": (1.5, 6),
    r"": (1, 4),
}

# Instructions that have a unit of their own. That of the "special" ones takes 16 lanes a cycle.
UNITS = {
    "doubles": r"(?!ld|st|mov|selp).*\.f64",
    "special": r".*\.approx|div|rem|sqrt|rcp|cvt\.rn\.bf16\.f32|cvt.*f64",
    "shuffles": r"shfl",
}
SORTS = ("issued", *UNITS)


class Cost(NamedTuple):
    """`Cost` of sample.h, and what the instruction adds to the counter of each of the `SORTS`."""

    results: int
    issue: int
    latency: int
    sorts: tuple


def cost_of(instruction):
    first, second, *_ = (*instruction.operands, "", "")
    return _cost(instruction.opcode, first.count(",") + bool(first), second.startswith("{"))


@cache
def _cost(opcode, targets, packs):
    issued, latency = next(price for pattern, price in PRICES.items() if re.match(pattern, opcode))
    if opcode == "mov.b32" and packs:  # it joins two halves, or widens a bfloat16
        issued, latency = PRICES[""]
    if re.match("st|bra|bar|red|call", opcode):
        targets = 0
    elif re.match("setp|shfl", opcode):  # whose second result the interpreter always has
        targets = 2
    units = (bool(re.match(pattern, opcode)) for pattern in UNITS.values())
    return Cost(targets, math.ceil(issued), latency, (float(issued), *units))
