"""Which tiles for bfloat16 a process takes, and that they get along with signals.

Linux grants the registers of AMX to a whole process for good, so these tests run processes of their own.
"""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from deadlines import LIMIT

from mpitrain.base import native

TILES = list(native.extension().tiles())

PRODUCT = """
import ctypes, faulthandler, os, signal, ml_dtypes, numpy as np
from mpitrain.base.native import bfloat16_tiles
from mpitrain.ops.matmul import matmul

def multiplies_rightly(number=1):
    a = np.full((256, 256), number, ml_dtypes.bfloat16)
    return bool((matmul(a, a, np.empty_like(a)).astype(float) == 256 * number**2).all())
"""


def run(program, tiles):
    command = ["env", f"MPITRAIN_KERNELS={tiles}", sys.executable, "-c", PRODUCT + program]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)


def test_the_tiles_are_those_that_linux_lists():
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    flags = next((line.split() for line in lines if line.startswith("flags")), [])
    listed = [name for name, flag in (("amx", "amx_bf16"), ("avx512_bf16", "avx512_bf16")) if flag in flags]
    assert set(listed) <= set(TILES) <= {"amx", *listed}  # an old Linux does not know AMX
    is_intel = any("GenuineIntel" in line for line in lines)
    assert native.extension().tiles() == {name: name == "amx" or not is_intel for name in TILES}


@pytest.mark.parametrize(
    ("wanted", "has", "refused", "taken"),
    [
        ("auto", {"amx": True, "avx512_bf16": False}, "", "amx"),
        ("auto", {"amx": True, "avx512_bf16": False}, "amx", ""),
        ("auto", {"amx": True, "avx512_bf16": True}, "amx", "avx512_bf16"),
        ("auto", {"avx512_bf16": False}, "", ""),
        ("avx512_bf16", {"amx": True, "avx512_bf16": False}, "", "avx512_bf16"),
        ("avx512", {"amx": True, "avx512_bf16": True}, "", ""),
    ],
)
def test_the_first_tiles_that_gain_time_and_are_granted(monkeypatch, wanted, has, refused, taken):
    asked = []
    module = SimpleNamespace(
        paths=lambda: {"avx512": {}}, tiles=lambda: has, open_tiles=lambda name: asked.append(name) or name != refused
    )
    monkeypatch.setattr(native, "_load", lambda: (module, "", ""))
    monkeypatch.setenv("MPITRAIN_KERNELS", wanted)
    path = native.kernel_path.__wrapped__()
    assert (path.name, asked) == ("avx512", [])
    assert native.open_tiles.__wrapped__(path.tiles).name == taken


@pytest.mark.parametrize("tiles", TILES or ["auto"])
@pytest.mark.parametrize(
    "order", ["faulthandler.enable(); multiplies_rightly()", "multiplies_rightly(); faulthandler.enable()"]
)
@pytest.mark.thorough
def test_faulthandler_still_reports_a_crash(tiles, order):
    done = run(
        f"{order}; import resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); ctypes.string_at(0)", tiles
    )
    assert "Fatal Python error: Segmentation fault" in done.stderr and "string_at" in done.stderr


@pytest.mark.parametrize("tiles", TILES or ["auto"])
@pytest.mark.thorough
def test_signals_and_virtual_ranks_disturb_no_product(tiles):
    program = """
from mpitrain import virtual
caught = []
faulthandler.enable()
signal.signal(signal.SIGALRM, lambda *_: caught.append(1))
signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)

def rank(world):
    return all(multiplies_rightly(world.rank) and not world.barrier() for _ in range(40))

print(virtual.run(rank, 5).results == [True] * 5, len(caught) > 0)
signal.setitimer(signal.ITIMER_REAL, 0)
"""
    done = run(program, tiles)
    assert (done.returncode, done.stdout) == (0, "True True\n"), done.stderr


@pytest.mark.skipif("amx" not in TILES, reason="this processor has no AMX")
def test_with_a_small_signal_stack_the_next_path_is_taken():
    program = """
libc, stack = ctypes.CDLL(None), ctypes.create_string_buffer(8192)
libc.sigaltstack((ctypes.c_size_t * 3)(ctypes.addressof(stack), 0, len(stack)), None)
name = bfloat16_tiles().name
is_granted = libc.syscall(*map(ctypes.c_long, (158, 0x1023, 18))) == 0  # arch_prctl, for the tiles' registers
print(multiplies_rightly(), (name == "amx") == is_granted)
"""
    done = run(program, "auto")
    assert (done.returncode, done.stdout) == (0, "True True\n"), done.stderr
