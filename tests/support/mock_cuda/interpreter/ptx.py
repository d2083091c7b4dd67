"""Reads the PTX text that NVRTC emits: its functions, their statements, and its variables."""

import math
import re
from typing import NamedTuple

_COMMENTS = re.compile(r"//[^\n]*|^\s*\.(?:loc|file|version|target|address_size)\s[^\n]*", re.MULTILINE)
_HEAD = re.compile(
    r"\.(?:entry|func)\s*(?:\((?P<result>[^)]*)\))?\s*(?P<name>[\w$]+)\s*(?:\((?P<parameters>[^)]*)\))?"
    r"(?P<directives>[^{;]*)(?P<end>[{;])"
)
_VARIABLE = re.compile(
    r"\.(?P<space>shared|global|const|local|param)\b(?P<words>[^=\[]*)\s(?P<name>[\w$]+)"
    r"(?:\[(?P<count>\d*)\])?\s*(?:=(?P<values>.*))?$",
    re.DOTALL,
)
_STATEMENT = re.compile(r"\s*(?:(?P<brace>[{}])|(?P<label>[\w$]+):(?!:)|(?P<text>[^;]*);)")
_INSTRUCTION = re.compile(r"(?:@(?P<negated>!?)(?P<guard>\S+)\s+)?(?P<opcode>[\w.:]+)\s*(?P<operands>.*)", re.DOTALL)
_OPERAND = re.compile(r"\{[^}]*\}|\[[^]]*\]|\([^)]*\)|[^,\s][^,]*")


class Variable(NamedTuple):
    space: str
    name: str
    size: int  # bytes; 0 for the dynamic shared memory
    alignment: int
    initial: bytes


class Instruction(NamedTuple):
    opcode: str
    operands: list
    guard: str | None
    negated: bool
    text: str


class Label(NamedTuple):
    name: str


class Registers(NamedTuple):
    """Registers that are declared by name, and hide others of that name until their block ends."""

    names: list


class Function(NamedTuple):
    results: list
    parameters: list
    most_threads: int
    body: str


def number(text):
    """Return the 64 bits of a constant: an integer, or a float in hexadecimal."""
    return int(text[2:], 16) if re.match("0[fFdD]", text) else int(text.removesuffix("U"), 0) % 2**64


def variable(text):
    """Read a declaration such as `.shared .align 4 .b8 tile[128]`."""
    found = _VARIABLE.search(text.strip())
    size = int(re.search(r"\.[usbf](\d+)", found["words"])[1]) // 8
    alignment = re.search(r"\.align (\d+)", found["words"].partition(".ptr")[0])  # after .ptr, it is the target's
    values = re.findall(r"[^\s,{}]+", found["values"] or "")
    count = 1 if found["count"] is None else int(found["count"] or 0)
    initial = b"".join(number(value).to_bytes(8, "little")[:size] for value in values)
    return Variable(found["space"], found["name"], size * count, int(alignment[1]) if alignment else size, initial)


def statements(body):
    """Yield what a function's body has: "{", "}", `Label`, `Registers`, `Variable` and `Instruction`."""
    for found in _STATEMENT.finditer(body):
        text = " ".join((found["text"] or "").split())
        if found["brace"]:
            yield found["brace"]
        elif found["label"]:
            yield Label(found["label"])
        elif text.startswith(".reg"):
            yield Registers(re.findall(r"[\s,]([%\w$]+)\s*(?=,|$)", text))
        elif text.startswith("."):
            if not text.startswith(".pragma"):
                yield variable(text)
        elif text:
            parts = _INSTRUCTION.fullmatch(text)
            operands = [operand.strip() for operand in _OPERAND.findall(parts["operands"])]
            yield Instruction(parts["opcode"], operands, parts["guard"], bool(parts["negated"]), text)


class Module:
    """The `functions` and `variables` of a PTX text, by name."""

    def __init__(self, text):
        text, self.functions, outside, position = _COMMENTS.sub("", text), {}, [], 0
        while head := _HEAD.search(text, position):
            outside += text[position : head.start()].split(";")[:-1]
            position = head.end()
            if head["end"] == "{":
                position = _end_of_block(text, position)
                bound = re.search(r"\.maxntid([\d,\s]+)", head["directives"])
                most = math.prod(map(int, bound[1].split(","))) if bound else 1024
                results, parameters = (_variables((head[part] or "").split(",")) for part in ("result", "parameters"))
                self.functions[head["name"]] = Function(results, parameters, most, text[head.end() : position - 1])
        self.variables = {found.name: found for found in _variables(outside)}


def _variables(declarations):
    return [variable(text) for text in declarations if text.strip()]


def _end_of_block(text, start):
    """Return the position behind the brace that closes the block which is open at `start`."""
    depth = 1
    for brace in re.compile("[{}]").finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return brace.end()
    raise ValueError("a function of the PTX does not end")
