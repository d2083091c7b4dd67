"""How Python functions get into the place of NVIDIA's, on x86-64."""

import ctypes
import mmap
import subprocess
from importlib.metadata import files
from pathlib import Path

_callbacks = []  # which C may call as long as the process lives


def binding(name):
    """Return the path of one of CuPy's compiled modules, without importing it."""
    return str(next(file.locate() for file in files("cupy-cuda13x") if file.match(f"cupy_backends/*/*/{name}.*.so")))


def symbols(path, *options):
    """Return the lines of nm as (address, name); the address of what the file imports is None."""
    lines = [line.split() for line in subprocess.check_output(["nm", *options, path], text=True).splitlines()]
    return [(int(line[0], 16) if len(line) == 3 else None, line[-1].partition("@")[0]) for line in lines]


def address_of(function, count):
    """Return an address at which C can call `function` with so many integers or pointers."""
    _callbacks.append(ctypes.CFUNCTYPE(ctypes.c_int64, *[ctypes.c_uint64] * count)(function))
    return ctypes.cast(_callbacks[-1], ctypes.c_void_p).value


def build_library(path, names):
    """Compile a library whose functions jump through a table, which `load_library` fills."""
    jumps = [
        f".globl {name}\\n.type {name},@function\\n{name}: jmp *table+{8 * at}(%rip)" for at, name in enumerate(names)
    ]
    source = (
        f'__attribute__((visibility("hidden"))) void *table[{len(names)}];\nvoid **jumps(void) {{ return table; }}\n'
    )
    source += "".join(f'__asm__(".text\\n{jump}");\n' for jump in jumps)
    versions = path.with_name(f"{path.name}.map")
    versions.write_text(f"{path.name} {{ global: *; }};")
    options = f"-Wl,-soname,{path.name},--version-script,{versions}"
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", options, "-o", path], input=source, text=True, check=True)
    path.with_name(f"{path.name}.names").write_text("\n".join(names))


def load_library(path, address_for):
    """Load it, so that whoever asks for its name gets it; `address_for(name)` gives what each function is."""
    library = ctypes.CDLL(str(path), ctypes.RTLD_GLOBAL)
    library.jumps.restype = ctypes.POINTER(ctypes.c_void_p)
    for at, name in enumerate(path.with_name(f"{path.name}.names").read_text().split()):
        library.jumps()[at] = address_for(name)


def redirect(path, names, address_for):
    """Make functions that are linked into a loaded module jump to others: CuPy has its own copy of CUDA's runtime."""
    maps = Path("/proc/self/maps").read_text().splitlines()
    base = min(int(line.partition("-")[0], 16) for line in maps if line.endswith(str(Path(path).resolve())))
    protect = ctypes.CDLL(None).mprotect
    protect.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for offset, name in symbols(path, "--defined-only"):
        if name in names:
            start = base + offset
            code = b"\x48\xb8" + address_for(name).to_bytes(8, "little") + b"\xff\xe0"  # mov rax, address; jmp rax
            everything = mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC
            assert protect(start - start % mmap.PAGESIZE, 2 * mmap.PAGESIZE, everything) == 0
            ctypes.memmove(start, code, len(code))
