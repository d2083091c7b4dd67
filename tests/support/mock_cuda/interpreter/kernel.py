"""Turns a function of PTX into the steps that machine.cpp runs, and launches it.

Every operand becomes the number of a register: constants and the addresses of variables get registers of their own,
with that value at the start. The functions that a kernel calls are copied into it.
"""

import ctypes
import re
from collections import ChainMap
from ctypes import c_uint64

import numpy as np

from mock_cuda.interpreter import ptx
from mock_cuda.interpreter.compiler import UnknownInstruction

LOCAL_WINDOW, CONSTANT_WINDOW, MOST_LOCAL = 2 << 48, 3 << 48, 16 << 10
SPECIAL = (*(f"%{name}.{axis}" for name in ("tid", "ntid", "ctaid", "nctaid") for axis in "xyz"), "%laneid", "carry")
SINK = "_"
UNSET = 2**64 - 1  # NaN, or -1
PLAIN, COLLECTIVE, BRANCH, BLOCK_BARRIER, WARP_BARRIER, EXIT, TRAP = range(7)
CONTROL = {"bra": BRANCH, "ret": EXIT, "exit": EXIT, "trap": TRAP, "bar.warp.sync": WARP_BARRIER}
OPERANDS = 16
STEP = np.dtype(
    [
        ("run", "u8"),
        *((name, "i4") for name in ("kind", "guard", "negated", "target")),
        ("operands", "i4", OPERANDS),
    ],
    align=True,
)
SCATTER = "cupy_scatter_update"
"""The kernel of CuPy's `x[ids] = values`. Its threads may write to one place, if they write the same value."""

COUNTERS = ("instructions", "products")
FAULTS = (
    None,
    "the address {:#x} is misaligned",
    "the address {:#x} is in no array",
    "a race for byte {} of the shared memory",
    "a race for the address {:#x} of the global memory",
    "it waits for lanes that never come",
    "a trap",
)


class Launch(ctypes.Structure):
    _fields_ = (
        ("shape", c_uint64 * 6),
        *((name, c_uint64) for name in ("start", "size", "bytes", "usable", "constants")),
        *((name, c_uint64) for name in ("constant_size", "shared_size", "local_size", "may_repeat", *COUNTERS)),
        *((name, c_uint64) for name in ("fault", "address", "thread", "step")),
    )


class KernelFault(Exception):
    """A kernel did something that fails on a GPU, or whose result is undefined there."""


class Kernel:
    """The kernel `name` of a `ptx.Module`. `static` is its bytes of static shared memory."""

    def __init__(self, module, name, compiler):
        function = module.functions[name]
        self.name, self.most_threads = name, function.most_threads
        self._module, self._scheduler = module, compiler.scheduler
        self._numbers = {register: number for number, register in enumerate(SPECIAL)}
        self._values = [UNSET] * len(SPECIAL)
        self._sizes = {"shared": 0, "local": 0, "const": 0}
        self._constants, self._dynamic = bytearray(), []
        self._lines, self._labels, self._opcodes = [], {}, []
        self.parameters = [
            (self._declare(one._replace(space="const"), one.name), one.size) for one in function.parameters
        ]
        self._add_function(function, "", {one.name: one.name for one in function.parameters})
        self._add(ptx.Instruction("ret", [], None, False, "ret"), str)
        if self._sizes["local"] > MOST_LOCAL:
            raise KernelFault(f"{name}: {self._sizes['local']} bytes of local memory; at most {MOST_LOCAL}")
        self.static = -(-self._sizes["shared"] // 16) * 16
        for number in self._dynamic:
            self._values[number] = self.static
        self._steps = self._link(compiler.addresses(filter(None, self._opcodes)))
        self._values = np.array(self._values, np.uint64)

    def run(self, memory, shape, dynamic, arguments):
        """Run a grid of this `shape`. Return the `COUNTERS` by name."""
        constants = np.array(self._constants, np.uint8)
        for (offset, size), value in zip(self.parameters, arguments, strict=True):
            constants[offset : offset + size] = np.frombuffer(value, np.uint8)
        sizes = len(constants), self.static + dynamic, self._sizes["local"]
        launch = Launch(shape, memory.start, memory.size, memory.bytes, memory.usable, constants.ctypes.data, *sizes)
        launch.may_repeat = self.name == SCATTER
        threads = shape[3] * shape[4] * shape[5]
        registers = np.empty((-(-threads // 32), len(self._values), 32), np.uint64)
        arrays = (array.ctypes for array in (self._steps, registers, self._values))
        self._scheduler.run(ctypes.byref(launch), *arrays, c_uint64(len(self._values)))
        if launch.fault:
            what, text = FAULTS[launch.fault].format(launch.address), self._lines[launch.step][-1]
            raise KernelFault(f"{self.name}, launched as {shape}, thread {launch.thread}, in `{text}`: {what}")
        return {name: getattr(launch, name) for name in COUNTERS}

    def _register(self, name):
        """Return the number of a register, a constant or a variable."""
        if name in self._numbers:
            return self._numbers[name]
        if name in self._module.variables:
            self._declare(self._module.variables[name], name)
        elif re.fullmatch(r"%[a-z_]+(\.[xyz])?", name):
            raise UnknownInstruction(f"unknown register {name}")
        else:
            text = name.replace("WARP_SZ", "32")
            self._numbers[name] = len(self._values)
            self._values.append(ptx.number(text) if re.match(r"-?\d", text) else UNSET)
        return self._numbers[name]

    def _declare(self, variable, name):
        """Give a variable its place, and a register with that address. Return its offset in its space."""
        space = {"param": "local", "global": "const"}.get(variable.space, variable.space)
        offset = -(-self._sizes[space] // variable.alignment) * variable.alignment
        self._sizes[space] = offset + variable.size
        self._numbers[name] = len(self._values)
        self._values.append(offset + {"shared": 0, "local": LOCAL_WINDOW, "const": CONSTANT_WINDOW}[space])
        if space == "const":
            self._constants = self._constants.ljust(offset, b"\0") + variable.initial.ljust(variable.size, b"\0")
        if space == "shared" and not variable.size:
            self._dynamic.append(self._numbers[name])
        return offset

    def _add_function(self, function, prefix, given):
        """Add the steps of a function, with a `prefix` before its names. `given` renames its parameters."""
        names = ChainMap(given)

        def renamed(name):
            is_global = re.match(r"-?\d", name) or name in (*SPECIAL, SINK, "WARP_SZ") or name in self._module.variables
            return names.get(name) or (name if is_global else prefix + name)

        for statement in ptx.statements(function.body):
            match statement:
                case "{":
                    names = names.new_child()
                case "}":
                    names = names.parents
                case ptx.Label(name):
                    self._labels[renamed(name)] = len(self._lines)
                case ptx.Registers(declared):
                    names.update({name: f"in {len(names.maps)} {prefix}{name}" for name in declared})
                case ptx.Variable(name=name):
                    names[name] = f"at {len(self._values)} {name}"
                    self._declare(statement, names[name])
                case ptx.Instruction(opcode) if opcode.startswith("call"):
                    self._add_call(statement, renamed)
                case ptx.Instruction("ret") if prefix:
                    self._add(statement._replace(opcode="bra", operands=["end"]), renamed)
                case _:
                    self._add(statement, renamed)
        self._labels[f"{prefix}end"] = len(self._lines)

    def _add_call(self, call, renamed):
        """Add the steps of the function that is called. One of another library, such as a failed assert, is a trap."""
        name = next(operand for operand in call.operands if not operand.startswith("("))
        if (function := self._module.functions.get(name)) is None:
            self._add(call._replace(opcode="trap", operands=[]), renamed)
            return
        if call.guard:
            raise UnknownInstruction(f"unknown instruction {call.text}")
        passed = re.findall(r"[\w$]+", " ".join(operand for operand in call.operands if operand != name))
        pairs = zip(function.results + function.parameters, passed, strict=True)
        self._add_function(function, f"call {len(self._lines)} ", {own.name: renamed(one) for own, one in pairs})

    def _add(self, instruction, renamed):
        opcode, words = _in_one_form(instruction.opcode.removesuffix(".uni"), instruction.operands)
        guard = self._register(renamed(instruction.guard)) if instruction.guard else -1
        is_barrier = opcode in ("bar.sync", "barrier.sync") and words == ["0"]
        kind = BLOCK_BARRIER if is_barrier else CONTROL.get(opcode, COLLECTIVE if ".sync" in opcode else PLAIN)
        operands = [] if kind == BRANCH else [self._register(renamed(word)) for word in words]
        if kind == BRANCH:
            target = renamed(words[0])
        else:
            target = operands[-1] if operands and ".aligned" not in opcode else self._register("-1")
        operands += [self._register("0")] * (OPERANDS - len(operands))
        self._opcodes.append(opcode if kind in (PLAIN, COLLECTIVE) else None)
        self._lines.append((kind, guard, instruction.negated, target, operands, instruction.text))

    def _link(self, addresses):
        steps = []
        for opcode, line in zip(self._opcodes, self._lines, strict=True):
            kind, guard, negated, to, operands, _ = line
            target = self._labels[to] if kind == BRANCH else to
            steps.append((addresses.get(opcode, 0), kind, guard, negated, target, operands))
        return np.array(steps, STEP)


def _in_one_form(opcode, operands):
    """Return an opcode and its operands as instructions.h has them: a flat list, in which nothing is optional."""
    name, _, rest = opcode.partition(".")
    groups = []
    for operand in operands:
        if "!" in operand or ("+" in operand and not operand.startswith("[")):
            raise UnknownInstruction(f"unknown operand {operand} of {opcode}")
        words = re.findall(r"-?[%\w$.]+", operand)
        groups.append([*words, "0"][:2] if operand.startswith("[") else words)
    if name in ("setp", "shfl"):
        groups[0] = [*groups[0], SINK][:2]
    elif name == "red":
        opcode, groups = f"atom.{rest}", [[SINK], *groups]
    elif name == "mov" and (length := max(map(len, groups))) > 1:
        opcode = f"{'unpack' if len(groups[0]) > 1 else 'pack'}.v{length}.{rest}"
    return opcode, [word for group in groups for word in group]
