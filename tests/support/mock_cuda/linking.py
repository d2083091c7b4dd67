"""How Python functions get into the place of NVIDIA's, on x86-64."""

import ctypes
import hashlib
import os
import subprocess
from importlib import import_module
from importlib.metadata import files
from pathlib import Path

_callbacks = []  # which C may call as long as the process lives


def imported(library):
    """Return the names of the functions that CuPy's binding imports from a library, such as "nccl"."""
    path = next(file.locate() for file in files("cupy-cuda13x") if file.match(f"cupy_backends/*/*/{library}.*.so"))
    lines = subprocess.check_output(["nm", "-D", "--undefined-only", path], text=True).splitlines()
    return [name for line in lines if (name := line.split()[-1].partition("@")[0]).startswith(library)]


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


def offer(module, library, names):
    """Let Cython's code that is imported from now on call some functions of our `library`, instead of `module`'s.

    CuPy takes CUDA's runtime and driver from the capsules of such modules of cuda-bindings.
    """
    capsules, api = import_module(module).__pyx_capi__, ctypes.pythonapi
    signature_of = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("PyCapsule_GetName", api))
    new = ctypes.PYFUNCTYPE(ctypes.py_object, *[ctypes.c_void_p] * 3)(("PyCapsule_New", api))
    for name in capsules.keys() & names:
        address = ctypes.cast(getattr(ctypes.CDLL(library), name), ctypes.c_void_p)
        capsules[name] = new(address, signature_of(capsules[name]), None)
