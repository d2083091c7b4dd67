"""Tests of the mock itself. test_suites_on_cupy.py runs them in a process that has the mock in place."""

import math

import cupy
import mock_cuda
import numpy as np
import pytest
from ml_dtypes import bfloat16
from mock_cuda import streams
from mock_cuda.interpreter.compiler import Compiler, UnknownInstruction

GPUS = mock_cuda.gpus


def run(body, *arrays, threads=32, blocks=1):
    """Launch a kernel whose parameters are `unsigned *a, *b, ...`, and return the arrays after it."""
    parameters = ", ".join(f"unsigned *{name}" for name in "abcd"[: len(arrays)])
    text = f'extern "C" __global__ void k({parameters}) {{ const unsigned t = threadIdx.x; {body} }}'
    there = tuple(map(cupy.asarray, arrays))
    cupy.RawKernel(text, "k")((blocks,), (threads,), there)
    return [x.get() for x in there]


# What it refuses.


@pytest.mark.parametrize("opcode", ["sad.u32", "add.sat.s32", "ld.mmio.u32", "add.rn.f128"])
def test_an_unknown_instruction_modifier_or_type_is_refused(opcode):
    with pytest.raises(UnknownInstruction, match=f"unknown instruction {opcode}$"):
        Compiler(mock_cuda.cache()).addresses([opcode])


def test_a_kernel_with_an_unknown_instruction_is_not_launched(capsys):
    with pytest.raises(cupy.cuda.driver.CUDADriverError):
        run("a[t] = __usad(a[t], t, 1);", np.zeros(32, np.uint32))
    assert "unknown instruction sad.u32" in capsys.readouterr().err


EXCHANGE = "__shared__ volatile unsigned s[64]; s[t] = t; {} a[t] = s[t ^ {}];"


@pytest.mark.parametrize(
    ("body", "fault"),
    [
        ("a[t + 1] = 0;", "is in no array"),
        ("a[t] = *(unsigned *)8;", "is in no array"),
        ("__shared__ volatile unsigned s[64]; s[t + a[0] + 1] = 0;", "is in no array"),
        ("a[t] = *(unsigned *)((char *)a + 2 + a[0]);", "is misaligned"),
        ("if (!t) *(uint4 *)(a + 2 + a[0]) = {t, t, t, t};", "is misaligned"),
        (EXCHANGE.format("", 1), "a race"),
        (EXCHANGE.format("__syncwarp();", 32), "a race"),
        (EXCHANGE.format("__syncthreads();", 32) + "s[t] = 0;", "a race"),
        ("__shared__ unsigned s; if (t) atomicAdd(&s, 1); if (t == 63) a[0] = *(volatile unsigned *)&s;", "a race"),
        ("if (t % 2) a[t] = __shfl_xor_sync(~0u, t, 1); else __syncthreads();", "lanes that never come"),
        ("__trap();", "a trap"),
    ],
)
def test_a_wrong_kernel_fails_the_next_wait(body, fault):
    with pytest.raises(cupy.cuda.runtime.CUDARuntimeError):
        run(body, np.zeros(64, np.uint32), threads=64)
    assert fault in str(GPUS.streams.faults.pop())


@pytest.mark.parametrize(("barrier", "distance"), [("__syncwarp();", 1), ("__syncthreads();", 32)])
def test_a_barrier_orders_shared_memory(barrier, distance):
    (found,) = run(EXCHANGE.format(barrier, distance), np.zeros(64, np.uint32), threads=64)
    np.testing.assert_array_equal(found, np.arange(64) ^ distance)


GLOBAL = "volatile unsigned *v = a; const unsigned i = 64 * blockIdx.x + t; "
OF_GLOBAL_MEMORY = {
    "two blocks write": "v[t] = 1;",
    "two warps write": "v[i & ~32] = 1;",
    "two lanes write": "v[i & ~1] = 1;",
    "a byte of another's word": "v[i] = 1; ((volatile char *)a)[4 * (i ^ 32) + 3] = 1;",
    "a read after a write": "v[i] = 1; b[i] = v[i ^ 32];",
    "a write after reads": "b[i] = v[0]; if (i == 63) v[0] = 1;",
    "a warp's barrier for two warps": "v[i] = 1; __syncwarp(); b[i] = v[i ^ 32];",
    "a block's barrier for two blocks": "v[i] = 1; __syncthreads(); b[i] = v[i ^ 64];",
    "a write after reads of two blocks": "b[i] = v[0]; __syncthreads(); if (!i) v[0] = 1;",
    "a read after an atomic": "if (i) atomicAdd(a, 1); else b[0] = v[0];",
    "an atomic after a write": "if (i == 64) v[0] = 1; else if (!i) atomicAdd(a, 1);",
}


@pytest.mark.parametrize("body", OF_GLOBAL_MEMORY.values(), ids=OF_GLOBAL_MEMORY)
def test_a_race_in_global_memory_is_found(body):
    with pytest.raises(cupy.cuda.runtime.CUDARuntimeError):
        run(GLOBAL + body, *np.zeros((2, 128), np.uint32), threads=64, blocks=2)
    assert "of the global memory" in str(GPUS.streams.faults.pop())


@pytest.mark.parametrize(
    "body",
    [
        "v[i] = v[i] + 1; b[i] = v[i];",
        "b[i] = v[0] + 1;",
        "((volatile char *)a)[i] = 1; b[i] = 1;",
        "v[i] = 1; __syncwarp(); b[i] = v[i ^ 1];",
        "v[i] = 1; __syncthreads(); b[i] = v[i ^ 32];",
        "atomicAdd(b + i / 2, 1); atomicAdd(b + 127 - i / 2, 0);",
    ],
)
def test_ordered_uses_of_global_memory_are_no_race(body):
    assert run(GLOBAL + body, *np.zeros((2, 128), np.uint32), threads=64, blocks=2)[1].sum() == 128


@pytest.mark.parametrize("ids", [[0, 0], [0, *range(1, 300), 0]], ids=["of a warp", "of two blocks"])
def test_repeated_indices_race_only_with_different_values(ids):
    x, ids = cupy.zeros(300), cupy.asarray(ids)
    x[ids] = 7
    assert x[0] == 7
    with pytest.raises(cupy.cuda.runtime.CUDARuntimeError):
        x[ids] = cupy.arange(len(ids))
        x.get()
    assert "of the global memory" in str(GPUS.streams.faults.pop())


# Tensor cores. The layouts are those of CUTLASS, in include/cute/atom: mma_traits_sm80.hpp and copy_traits_sm75.hpp.


def layout(shape, strides):
    """Return a layout of CuTe as a table of offsets, with a row for each lane. Its first axis changes fastest."""
    places = np.unravel_index(np.arange(math.prod(shape)), shape, order="F")
    return np.dot(strides, places).reshape(32, -1, order="F")


@pytest.mark.parametrize(("name", "dtype"), [("f16", np.float16), ("bf16", bfloat16)])
def test_mma_has_the_layouts_of_cutlass(name, dtype):
    """MMA_Traits<SM80_16x8x16_F16F16F16F16_TN>. Its offsets are by columns, in A (m, k), B (n, k) and C (m, n)."""
    layouts = (
        layout((4, 8, 2, 2, 2), (32, 1, 16, 8, 128)),
        layout((4, 8, 2, 2), (16, 1, 8, 64)),
        layout((4, 8, 2, 2), (32, 1, 16, 8)),
    )
    random = np.random.default_rng(0)
    a, b, c = (random.integers(-9, 10, shape) for shape in ((16, 16), (8, 16), (16, 8)))
    fragments = (
        np.ascontiguousarray(x.ravel("F")[offsets], kind).view(np.uint32)
        for x, offsets, kind in zip((a, b, c), layouts, (dtype, dtype, np.float32), strict=True)
    )
    body = f"""a += 4 * t; b += 2 * t; float *d = (float *)c + 4 * t;
        asm("mma.sync.aligned.m16n8k16.row.col.f32.{name}.{name}.f32 "
            "{{%0, %1, %2, %3}}, {{%4, %5, %6, %7}}, {{%8, %9}}, {{%0, %1, %2, %3}};"
            : "+f"(d[0]), "+f"(d[1]), "+f"(d[2]), "+f"(d[3])
            : "r"(a[0]), "r"(a[1]), "r"(a[2]), "r"(a[3]), "r"(b[0]), "r"(b[1]));"""
    np.testing.assert_array_equal(run(body, *fragments)[2].view(np.float32), (a @ b.T + c).ravel("F")[layouts[2]])


@pytest.mark.parametrize("count", [1, 2, 4])
@pytest.mark.parametrize(
    ("modifier", "shape", "strides"),
    [("", (32, 32), (32, 1)), (".trans", (4, 8, 16, 2), (256, 16, 1, 128))],
    ids=["SM75_U32_LDSM_N", "SM75_U16_LDSM_T"],
)
def test_ldmatrix_has_the_layouts_of_cutlass(modifier, shape, strides, count):
    """The DstLayout of Copy_Traits. Its offsets are bits, of which lane i names the 128 from 128 i on."""
    rows = np.random.default_rng(0).integers(0, 2**32, (32, 4), np.uint32)
    registers = ", ".join(f"%{number}" for number in range(count))
    results = ", ".join(f'"=r"(b[{count} * t + {number}])' for number in range(count))
    body = f"""__shared__ uint4 s[32]; s[t ^ 21] = ((uint4 *)a)[t]; __syncwarp();
        asm volatile("ldmatrix.sync.aligned.m8n8.x{count}{modifier}.shared.b16 {{{registers}}}, [%{count}];"
            : {results} : "r"((unsigned)__cvta_generic_to_shared(s + (t ^ 21))) : "memory");"""
    found = run(body, rows, np.zeros((32, count), np.uint32))[1]
    given, found = (np.unpackbits(x.view(np.uint8), axis=1, bitorder="little") for x in (rows, found))
    np.testing.assert_array_equal(found, given.ravel()[layout((*shape, count), (*strides, 1024))])


# CuPy's own kernels, which use many more instructions than ours.

FOR_ALL = ["a * b - a", "xp.maximum(a, b)", "xp.where(a < b, a, -b)", "a.cumsum(1)", "a.argmax(0)", "a.T[::2].sum(1)"]
FOR_INTEGERS = ["a // b", "a % b", "(a << 3 ^ b) >> 2", "a.astype('float32')", "xp.sort(a)"]
FOR_FLOATS = [
    "a / b", "a % b", "xp.exp(a)", "xp.log(abs(a))", "xp.sin(9 * a)", "xp.tanh(a)", "abs(a) ** b", "xp.sqrt(abs(a))",
    "xp.arctan2(a, b)", "xp.rint(a)", "xp.floor(a)", "(9 * a).astype('int32')", "a.astype('float16')", "a @ b.T",
]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "dtype"),
    [
        *((text, dtype) for text in FOR_ALL + FOR_INTEGERS for dtype in ("int8", "uint32", "int64")),
        *((text, dtype) for text in FOR_ALL + FOR_FLOATS for dtype in ("float32", "float64")),
    ],
)
def test_cupy_computes_what_numpy_computes(text, dtype):
    random, shape = np.random.default_rng(0), (2, 7, 67)
    if is_float := "float" in dtype:
        a, b = random.standard_normal(shape).astype(dtype)
    else:
        a, b = random.integers(np.iinfo(dtype).min + 1, np.iinfo(dtype).max, shape, dtype)
        b = b >> random.integers(0, 8 * b.itemsize, b.shape, dtype) | 1
    found, expected = (eval(text, {"xp": xp, "a": xp.asarray(a), "b": xp.asarray(b)}) for xp in (cupy, np))
    assert found.dtype == expected.dtype
    if is_float:
        tolerance = np.finfo(dtype).eps * (200 if "sum" in text or "@" in text else 8)
        np.testing.assert_allclose(found.get(), expected, rtol=tolerance, atol=tolerance)
    else:
        np.testing.assert_array_equal(found.get(), expected)


# Streams.


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("writer", [0, 1])
def test_a_stream_sees_the_work_of_another_only_after_a_wait(writer, waits, monkeypatch):
    monkeypatch.setattr(streams, "SILENCE", 5)
    x, both = cupy.zeros(3), (cupy.cuda.Stream.null, cupy.cuda.Stream(non_blocking=True))
    x += 0  # which compiles the kernel
    cupy.cuda.Device().synchronize()
    with both[writer]:
        x += 1
    with both[1 - writer] as reader:
        if waits:
            reader.wait_event(both[writer].record())
        assert x.get().tolist() == [waits] * 3


def test_a_graph_runs_when_it_is_launched_and_not_before():
    x = cupy.zeros(3)
    x += 1
    cupy.cuda.Device().synchronize()
    with cupy.cuda.Stream(non_blocking=True) as stream:
        stream.begin_capture()
        x += 1
        graph = stream.end_capture()
        assert x.get().tolist() == [1] * 3
        graph.launch()
        graph.launch()
        assert x.get().tolist() == [3] * 3
