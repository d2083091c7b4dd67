"""Builds the scheduler, and the instructions that kernels use, with g++. Each is built once, and kept in a folder."""

import ctypes
import hashlib
import os
import re
import subprocess
import threading
from pathlib import Path

HERE = Path(__file__).parent
COMMAND = (
    "g++", "-std=gnu++20", "-O2", "-ftree-vectorize", "-march=x86-64-v3", "-shared", "-fPIC", "-w", f"-I{HERE}",
    "-fwrapv", "-frounding-math", "-ffp-contract=off", "-fno-math-errno", "-xc++", "-",
)  # fmt: skip
HINTS = {"nc", "volatile", "relaxed", "acquire", "release", "gpu", "sys", "cta", "ca", "cg", "cs", "noftz"}
"""Modifiers about caches and the order of memory, which change nothing where one warp runs at a time."""


class UnknownInstruction(Exception):
    """instructions.h does not say what an instruction does."""


class Compiler:
    """Gives the `scheduler`, and the address of each instruction's function."""

    def __init__(self, cache):
        sources = [path.read_text() for path in sorted(HERE.iterdir()) if path.suffix in (".h", ".cpp")]
        self._folder = Path(cache) / f"interpreter-{_digest(sources, COMMAND[:8], COMMAND[9:])}"
        self._folder.mkdir(parents=True, exist_ok=True)
        self._addresses, self._lock = {}, threading.Lock()
        if not (library := self._folder / "machine.so").exists():
            _build((HERE / "machine.cpp").read_text(), library)
        self.scheduler = ctypes.CDLL(str(library), ctypes.RTLD_GLOBAL)

    def addresses(self, opcodes):
        """Return the address of the function of each opcode. Raise `UnknownInstruction` if one has none."""
        new = sorted(set(opcodes) - set(self._addresses))
        if missing := [opcode for opcode in new if not (self._folder / opcode).exists()]:
            with self._lock:  # drafts are named by the process
                self._build_instructions(missing)
        for opcode in new:
            library = ctypes.CDLL(str(self._folder / opcode))
            self._addresses[opcode] = ctypes.c_void_p.in_dll(library, _symbol(opcode)).value
        return self._addresses

    def _build_instructions(self, opcodes):
        """Build one library for all of them, with a link to it under the name of each."""
        library = self._folder / f"{_digest(opcodes)}.so"
        try:
            _build("\n".join(['#include "instructions.h"', *map(_definition, opcodes)]), library)
        except subprocess.CalledProcessError as error:
            lines = {int(line) for line in re.findall(r"<stdin>:(\d+)", error.stderr)}
            unknown = ", ".join(opcode for line, opcode in enumerate(opcodes, 2) if line in lines)
            raise UnknownInstruction(f"unknown instruction {unknown}" if unknown else error.stderr) from None
        for opcode in opcodes:
            (link := self._folder / f"link-{os.getpid()}").symlink_to(library.name)
            link.replace(self._folder / opcode)


def _definition(opcode):
    """Return a line of C++ that points a variable to the function of an opcode such as `add.rn.f32`."""
    name, *words = opcode.replace("::cta", "").split(".")
    types = [word for word in words if re.fullmatch(r"(?:[usbf]|bf)\d+(?:x2)?|pred", word)]
    modifiers = [f"_{word}" for word in words if word not in types and word not in HINTS]
    arguments = ", ".join([" | ".join(modifiers) or "0", *(f"type_{word}" for word in types)])
    return f"void (*{_symbol(opcode)})(Lanes) = op_{name}<{arguments}>;"


def _symbol(opcode):
    return re.sub(r"\W", "_", f"run.{opcode}")


def _digest(*things):
    return hashlib.sha256(repr(things).encode()).hexdigest()[:20]


def _build(source, library):
    """Compile a library. Other processes see it whole or not at all."""
    draft = library.with_suffix(f".{os.getpid()}")
    subprocess.run([*COMMAND, "-o", draft], input=source, text=True, check=True, capture_output=True)
    draft.replace(library)
