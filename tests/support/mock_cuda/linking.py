"""How Python functions get into the place of NVIDIA's, on x86-64."""

import ctypes
import hashlib
import mmap
import os
import subprocess
from functools import cache
from importlib.metadata import files
from pathlib import Path

_callbacks = []  # which C may call as long as the process lives


@cache
def binding(name):
    """Return the path of one of CuPy's compiled modules, without importing it."""
    return str(next(file.locate() for file in files("cupy-cuda13x") if file.match(f"cupy_backends/*/*/{name}.*.so")))


def imported(library):
    """Return the names of the functions that CuPy's binding imports from a library, such as "nccl"."""
    return [name for _, name in _symbols(binding(library), "-D", "--undefined-only") if name.startswith(library)]


def _symbols(path, *options):
    """Return the lines of nm as (address, name); the address of what the file imports is None."""
    lines = [line.split() for line in subprocess.check_output(["nm", *options, path], text=True).splitlines()]
    return [(int(line[0], 16) if len(line) == 3 else None, line[-1].partition("@")[0]) for line in lines]


def address_of(function, count):
    """Return an address at which C can call `function` with so many integers or pointers."""
    _callbacks.append(ctypes.CFUNCTYPE(ctypes.c_int64, *[ctypes.c_uint64] * count)(function))
    return ctypes.cast(_callbacks[-1], ctypes.c_void_p).value


def load_library(folder, name, functions):
    """Load a library whose `functions` jump to these addresses. Whoever asks for its `name` from now on gets it."""
    path = Path(folder, hashlib.sha256(repr(sorted(functions)).encode()).hexdigest()[:20], name)
    if not path.exists():
        _build_library(path, functions)
    ctypes.CDLL(str(path), ctypes.RTLD_GLOBAL)
    retarget(name, functions)


def retarget(library, functions):
    """Make `functions` of one of our loaded libraries jump to these addresses."""
    for name, address in functions.items():
        ctypes.c_void_p.in_dll(ctypes.CDLL(library), f"target_of_{name}").value = address


def _build_library(path, names):
    path.parent.mkdir(parents=True, exist_ok=True)
    draft, versions = (path.with_name(f"{os.getpid()}.{suffix}") for suffix in ("so", "map"))
    versions.write_text(f"{path.name} {{ global: *; }};")
    jump = ".pushsection .text; .globl {0}; .type {0},@function; {0}: jmp *target_of_{0}(%rip); .popsection"
    source = "".join(f'void *target_of_{name};\n__asm__("{jump.format(name)}");\n' for name in names)
    options = f"-Wl,-Bsymbolic,-soname,{path.name},--version-script,{versions}"
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", options, "-o", draft], input=source, text=True, check=True)
    versions.unlink()
    draft.replace(path)


def redirect(path, functions):
    """Make `functions` that are linked into a loaded module jump to these addresses: CuPy has its own CUDA runtime."""
    maps = Path("/proc/self/maps").read_text().splitlines()
    resolved = str(Path(path).resolve())
    base = min(int(line.partition("-")[0], 16) for line in maps if line.endswith(resolved))
    protect = ctypes.CDLL(None).mprotect
    protect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for offset, name in _symbols(path, "--defined-only"):
        if name in functions:
            start = base + offset
            code = b"\x48\xb8" + functions[name].to_bytes(8, "little") + b"\xff\xe0"  # mov rax, address; jmp rax
            everything = mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC
            assert protect(start - start % mmap.PAGESIZE, 2 * mmap.PAGESIZE, everything) == 0
            ctypes.memmove(start, code, len(code))
