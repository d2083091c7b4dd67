"""The compiled executor: its arithmetic has NumPy's bits on every path, and ThreadSanitizer finds no race in it."""

import random
import shutil
import struct
import subprocess
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from cases import CALLED
from deadlines import LIMIT
from kernel_paths import ROOT, every_path, forced
from one_node import BUFFER_BYTES, WAYS, channels, layout_of, parts
from suites import FULL

from mpitrain.collectives import direct
from mpitrain.collectives.algorithm import KINDS
from mpitrain.engines.buffers import address
from mpitrain.engines.call import Call
from mpitrain.engines.executor.channel import Channel, Run, announcement_of
from mpitrain.engines.executor.instructions import shape_of
from mpitrain.engines.shared import tables
from mpitrain.engines.watch.signature import Signature

pytestmark = pytest.mark.kernels

NUMPY = {"sum": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}
FLOATS = (np.float16, ml_dtypes.bfloat16, np.float32, np.float64)


def on_two_ranks(algorithm, data, op="sum"):
    ends, runs = channels(2), []
    for rank, end in enumerate(ends):
        call = Call(algorithm.collective, rank, 2, data[rank].copy(), op)
        shape = shape_of(call, algorithm, meets=False)
        announcement = announcement_of(Signature("call", {}), 2)
        runs.append(Run(tables.staged_table(shape, BUFFER_BYTES), announcement, b"", call.array, call.array))
        runs[-1].reduction = call.dtype, shape.op
        end.queue.append(runs[-1])
    while not all([end.advance(run, 0) for end, run in zip(ends, runs, strict=True)]):
        pass
    assert [run.error for run in runs] == [None, None]
    return [run.output for run in runs]


def any_bits(dtype, count):
    """Numbers of all magnitudes, with NaN and the infinities among those of a float."""
    data = np.random.default_rng(count).integers(0, 256, 2 * count * np.dtype(dtype).itemsize, np.uint8).view(dtype)
    if dtype in FLOATS:
        data[::17], data[3::19], data[5::23] = np.nan, np.inf, -np.inf
        data[1::3] = np.random.default_rng(0).standard_normal(data[1::3].size)
    return data.reshape(2, count)


@pytest.fixture
def without_python(monkeypatch):
    monkeypatch.setattr(Channel, "_act", lambda *_: pytest.fail("the executor has left a row to Python"))


@every_path
@pytest.mark.usefixtures("without_python")
@pytest.mark.parametrize("count", [1, 67, 3001])
def test_reductions_are_numpys(path, count):
    for dtype in (*(f"{kind}{size}" for kind in "iu" for size in (1, 2, 4, 8)), *FLOATS):
        data = any_bits(dtype, count)
        for op, combine in NUMPY.items():
            with forced(path), np.errstate(all="ignore"):
                for found in on_two_ranks(direct.allreduce, data, op):
                    wanted = combine(data[0], data[1])
                    assert np.array_equal(found, wanted) or np.array_equal(
                        found.astype(float), wanted.astype(float), equal_nan=dtype in FLOATS
                    ), (dtype, op)


@every_path
@pytest.mark.parametrize("dtype", [*FLOATS, np.complex64, np.longdouble])
@pytest.mark.parametrize(("algorithm", "op"), [(direct.allreduce, "mean"), (direct.gossip, "sum")], ids=str)
def test_means_have_the_bits_of_the_interpreters(path, dtype, algorithm, op):
    data = np.random.default_rng(1).standard_normal((2, 1009)).astype(dtype)
    with forced("numpy"):
        wanted = on_two_ranks(algorithm, data, op)
    with forced(path):
        found = on_two_ranks(algorithm, data, op)
    assert all(map(np.array_equal, found, wanted))
    assert np.allclose(found[0].astype(complex), data.astype(complex).mean(0), atol=0.05)


def sanitized(folder, change=("", "")):
    """Build the executor and its threads, perhaps with a change to the executor's source."""
    source = (ROOT / "kernels/native/executor.c").read_text()
    assert change[0] in source
    (folder / "executor.c").write_text(source.replace(*change))
    sources = folder / "executor.c", Path(__file__).with_name("threads_as_ranks.c"), ROOT / "kernels/native/threads.c"
    options = "-std=c11", "-O1", "-g", "-w", "-fsanitize=thread", f"-I{ROOT / 'kernels/native'}"
    subprocess.run(
        ["gcc", *options, *sources, "-pthread", "-lm", "-o", folder / "ranks"],
        check=True,
        env={"PATH": "/usr/bin:/bin"},
    )
    return folder / "ranks"


def run_sanitized(program, size, kinds):
    """Run these calls in a row, on several sizes and in every way."""
    chance, blobs = random.Random(size), []
    calls = [(*kind, count, way) for kind in kinds for count in (5, 1500) for way in WAYS]
    chance.shuffle(calls)
    for seed, (collective, name, count, way) in enumerate(calls):
        for run, result, wanted in parts(collective, name, size, count, way, seed // 5):
            start = 0 if wanted is None or not wanted.size else address(result) - address(run.output)
            places = struct.pack("3q", KINDS[collective].in_place, start, way == "in place" and seed % 2)
            expected = b"" if wanted is None else wanted.tobytes()
            blobs += run.table.packed, run.announcement, run.input.tobytes(), expected, places
    blobs.insert(0, struct.pack("8q", size, len(calls), *layout_of(size)))
    command = [program]
    if shutil.which("setarch") and not subprocess.run(["setarch", "-R", "true"], capture_output=True).returncode:
        command[:0] = "setarch", "-R"  # older sanitizers do not know all of today's random addresses
    given = b"".join(struct.pack("q", len(blob)) + blob for blob in blobs)
    done = subprocess.run(
        command, input=given, capture_output=True, timeout=LIMIT, env={"TSAN_OPTIONS": "halt_on_error=1"}
    )
    return done.returncode, (done.stdout + done.stderr).decode(), len(calls)


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return sanitized(tmp_path_factory.mktemp("sanitized"))


@pytest.mark.parametrize("size", [2, 3, 5, *[8] * FULL])
def test_threads_as_ranks_have_no_race(program, size, monkeypatch):
    monkeypatch.setattr(tables, "TRANSFERRED_FROM", 8)
    kinds = [kind for kind in CALLED if kind[1] != "neighbour_exchange" or size % 2 == 0]
    code, printed, calls = run_sanitized(program, size, kinds)
    assert (code, printed) == (0, f"{calls} calls\n")


FAULTS = {
    "flags without release": ("value, memory_order_release", "value, memory_order_relaxed"),
    "buffers taken too early": ("(c->segment - BUFFERS + 1) * call->table->posts", "0"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_the_sanitizer_finds_faults_of_the_protocol(tmp_path, fault):
    code, printed, _ = run_sanitized(sanitized(tmp_path, FAULTS[fault]), 3, [("bcast", "linear")] * 20)
    assert code != 0 and ("data race" in printed or "wrong result" in printed)
