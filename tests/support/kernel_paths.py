"""Every path of the compiled kernels that this machine can run, by force, and how to compare one with NumPy.

The installed extension gives the paths of this processor. Two more are built here: the source for AVX-512, with its 16
lanes, in the instructions of AVX2 if the processor has no wider ones; and the fastest path by clang. With
MPITRAIN_KERNEL_FLAGS (make test-asan) all are built here, with those flags.

The tiles for bfloat16 count as paths, too: those of this processor, and both kinds with their instructions in plain C.
"""

import ctypes
import fcntl
import hashlib
import importlib.util
import os
import runpy
import shutil
import subprocess
import sysconfig
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import numpy.ma  # its import reads the docstring of np.empty, which `forced` replaces
import pytest
from hypothesis import strategies as st

from mpitrain.base import memory, native

ROOT = Path(__file__).parents[2]
FLAGS = os.environ.get("MPITRAIN_KERNEL_FLAGS", "").split()
WARNINGS = ("-Wall", "-Wextra", "-Wno-unused-parameter", "-Wno-missing-field-initializers", "-Werror")

assert native.extension() is not None, "the kernels are not compiled: pip install -v --editable . says why"
INSTALLED = list(native.extension().paths())
REBUILT = [*(["16 lanes"] if INSTALLED[0] == "avx2" else []), *([] if FLAGS else ["clang"])]

every_path = pytest.mark.parametrize(
    "path", [*INSTALLED, *(pytest.param(path, marks=pytest.mark.rebuilds) for path in REBUILT)]
)

TILES = list(native.extension().tiles())
PLAIN_TILES = {"amx in plain C": "AMX_TILES", "avx512_bf16 in plain C": "VECTOR_TILES"}

every_bfloat16_path = pytest.mark.parametrize(
    "path",
    [
        *TILES,
        *PLAIN_TILES,
        *INSTALLED,
        *(pytest.param(path, marks=pytest.mark.rebuilds) for path in REBUILT),
        *(pytest.param(f"clang {name}", marks=pytest.mark.rebuilds) for name in TILES if "clang" in REBUILT),
    ],
)

# Around the sizes of vectors, tiles and groups of rows, and primes.
SIZES = st.sampled_from([0, 1, 2, 3, 5, 6, 7, 8, 13, 16, 17, 31, 32, 48, 53, 64, 67, 131])
POSITIVE = SIZES.filter(bool)


def compile_library(compiler, *flags, only=None):
    """Compile the extension as setup.py does, or `only` one source, without any warning. Workers share the result."""
    extension = runpy.run_path(ROOT / "setup.py")["KERNELS"]
    command = [compiler, "-fPIC", f"-I{sysconfig.get_path('include')}", *extension.extra_compile_args]
    command += [*WARNINGS, *flags]
    sources = b"".join(path.read_bytes() for path in sorted(ROOT.glob("kernels/native/*.[ch]")))
    name = hashlib.sha256(" ".join(command).encode() + sources).hexdigest()[:16]
    library = ROOT / "build" / "kernels" / f"{name}.so"
    library.parent.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            files = [only] if only else extension.sources
            objects = {source: library.with_suffix(f".{Path(source).stem}.o") for source in files}
            jobs = [subprocess.Popen([*command, "-c", source, "-o", objects[source]], cwd=ROOT) for source in objects]
            link = [*command, "-shared", *objects.values(), "-lm", "-o", library.with_suffix(".part")]
            if {job.wait() for job in jobs} != {0} or subprocess.run(link).returncode:
                pytest.exit(f"{' '.join(command)} has failed", 1)  # else every example would try again
            library.with_suffix(".part").rename(library)
    return library


@cache
def build(compiler, *flags):
    """Compile the extension, and load it."""
    spec = importlib.util.spec_from_file_location("_native", compile_library(compiler, *flags))
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@cache
def load(path):
    """Return the module that has a path, and its kernels."""
    if path in TILES or path in PLAIN_TILES:
        return load(INSTALLED[0])
    if path.startswith("clang "):
        return load("clang")
    if path == "16 lanes":
        module, name = build("gcc", "-DAVX512_AS_AVX2", "-Wno-psabi", *FLAGS), "avx512"
    elif path == "clang":
        if not shutil.which("clang"):
            pytest.skip("clang is not installed")
        module, name = build("clang"), INSTALLED[0]
    else:
        module, name = build("gcc", *FLAGS) if FLAGS else native.extension(), path
    return module, SimpleNamespace(**module.paths()[name])


@cache
def tiles_of(path):
    """Return the tiles for bfloat16 that a path names, or none."""
    name = path.removeprefix("clang ").removesuffix(" in plain C")
    if path in PLAIN_TILES:
        flags = ("-DPLAIN_INSTRUCTIONS", "-O1", "-Wno-psabi", "-fvisibility=default", *FLAGS)
        library = ctypes.CDLL(compile_library("gcc", *flags, only="kernels/native/bfloat16_tiles.c"))
        return native.Tiles(name, ctypes.addressof(ctypes.c_char.in_dll(library, PLAIN_TILES[path])))
    if name not in TILES:
        return native.Tiles("", 0)
    if not (address := load(path)[0].open_tiles(name)):
        pytest.skip(f"Linux refuses the tiles of {name}")
    return native.Tiles(name, address)


def poisoned(shape, dtype=float, _empty=np.empty):
    """np.empty, but what a kernel forgets to write is NaN, not a right result from before."""
    array = _empty(shape, dtype)
    array.reshape(-1).view(np.uint8)[:] = 0xFF
    return array


@contextmanager
def forced(path, threads=1):
    """Let all operations take this path, or "numpy". Gives the names of the kernels that are called meanwhile."""
    module, kernels = (native.extension(), None) if path == "numpy" else load(path)
    called, before = set(), module.threads()

    class Recording:
        __dict__ = kernels and vars(kernels)  # for a capture, which lists the kernels

        def __getattr__(self, name):
            called.add(name)
            return getattr(kernels, name)

    chosen = native.KernelPath(path, kernels and Recording())
    tiles = tiles_of(path)
    module.set_threads(threads)
    # Without the pool every array comes from malloc, so that the sanitizer sees its ends.
    with (
        mock.patch.object(native, "kernel_path", lambda: chosen),
        mock.patch.object(native, "open_tiles", lambda names: tiles),
        mock.patch.object(memory, "SMALLEST", 1 << 60),
        mock.patch.object(np, "empty", poisoned),
    ):
        try:
            yield called
        finally:
            module.set_threads(before)


def assert_same_bits(found, expected):
    for one, other in zip(found, expected, strict=True):
        one, other = np.asarray(one), np.asarray(other)
        assert (one.shape, one.dtype) == (other.shape, other.dtype)
        assert one.tobytes() == other.tobytes()


def compare(path, compute, tolerance=1e-5):
    """Check `compute(draw)`, which returns arrays, against NumPy in float64, and its bits on 3 threads against 1.

    `draw(*shape)` gives the same random numbers each time. The tolerance is a share of the largest number of an array,
    or of 1. Returns the names of the kernels that ran.
    """

    def run(path, threads, dtype):
        random = np.random.default_rng(0)
        with forced(path, threads) as called:
            return compute(lambda *shape: random.standard_normal(shape, np.float32).astype(dtype)), called

    expected, _ = run("numpy", 1, np.float64)
    found, called = run(path, 1, np.float32)
    for one, other in zip(found, expected, strict=True):
        assert np.shape(one) == np.shape(other)
        largest = np.max(np.abs(other), initial=1, where=np.isfinite(other))
        np.testing.assert_allclose(one, other, rtol=0, atol=tolerance * largest)
    assert_same_bits(run(path, 3, np.float32)[0], found)
    return called


LAYOUTS = st.sampled_from(["plain", "transposed", "gaps", "rows apart", "backwards"])


def laid_out(array, layout):
    """Return the same numbers as a view that lies in memory in another way."""
    if layout == "transposed":
        return np.ascontiguousarray(array.swapaxes(-1, -2)).swapaxes(-1, -2)
    if layout == "gaps":
        return np.repeat(array, 2, axis=-1)[..., ::2]
    if layout == "rows apart":
        return np.concatenate([array[..., :1], array, array], axis=-1)[..., 1:][..., : array.shape[-1]]
    return np.flip(np.flip(array).copy()) if layout == "backwards" else array
