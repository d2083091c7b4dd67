"""From the counters of a launch to an ESTIMATE of its time on an A100 of 80 GB. Nothing here is a measurement.

Memory, both caches, the issue of instructions, the tensor cores and the latency of a warp each give a time. A kernel
takes a little more than the longest of them, and 2.5 us for its launch. For 9 of 11 kernels of llm.c, this model was
within 18 % of published measurements; no test repeats that comparison. It assumes:

- cuBLAS reaches 245 TFLOP/s in half types, or the memory's 1.8 TB/s, for any shape. That flatters small products.
- The tensor cores run at their nominal rate in our attention. This was compared with no measurement.
- Each instruction of PTX costs a fixed number of the GPU's; ptxas may do better or worse.
- Sorts, NCCL and the contention of atomics cost nothing.
"""

import math

CAPABILITY, MULTIPROCESSORS, HERTZ, MEMORY = 80, 108, 1.41e9, 80 << 30
DRAM, PCIE = 1.8e12, 24e9  # bytes a second that a good kernel, or a copy from pinned memory, reaches
HALF, SINGLE = 245e12, 18e12  # operations a second that cuBLAS reaches
FITS_L2 = 20e6  # bytes: half of the cache, since each half of the GPU keeps its own copy
L2 = 32 * MULTIPROCESSORS * HERTZ  # bytes a second
MISS, BLOCK_START = 600, 200  # cycles
LAUNCH = 2.5e-6  # seconds between two kernels
IN_TF32 = 77  # cublasComputeType_t

# What a multiprocessor holds. Its registers are in four files, and are given to a warp in units of 256.
MOST_BLOCKS, MOST_WARPS, REGISTERS_OF_A_FILE, SHARED, RESERVED_SHARED = 32, 64, 1 << 14, 164 << 10, 1 << 10


def resident_blocks(threads, registers, shared):
    """Return how many blocks a multiprocessor holds, by a thread's `registers` and a block's `shared` bytes."""
    warps, of_a_warp = math.ceil(threads / 32), math.ceil(registers / 8) * 256
    by_registers = REGISTERS_OF_A_FILE // of_a_warp * 4 // warps
    return min(MOST_BLOCKS, MOST_WARPS // warps, by_registers, SHARED // (shared + RESERVED_SHARED))


def limits(counted):
    """Return the seconds that a kernel would take if only one resource counted, for each resource."""
    blocks, is_cached = counted["blocks"], counted["bytes"] < FITS_L2
    cycle = math.ceil(blocks / MULTIPROCESSORS) / blocks / HERTZ  # times the share of the busiest multiprocessor
    waves = math.ceil(blocks / (counted["resident"] * MULTIPROCESSORS))
    return {
        "DRAM": 0 if is_cached else counted["bytes"] / DRAM,
        "L2": counted["passed_on"] * cycle,
        "L1": (counted["wavefronts"] + counted["lines"] + counted["shuffles"]) * cycle,
        "issue": max(counted["issued"] / 4, 2 * counted["special"], counted["doubles"]) * cycle,
        "tensor": 2 * counted["products"] * cycle,
        "latency": waves * (counted["cycles"] / (2 if is_cached else 1) + BLOCK_START) / HERTZ,
    }


def of_kernel(counted):
    """Return a kernel's seconds. Limits that are near each other do not overlap fully: hence a norm, not a maximum."""
    return LAUNCH + sum(seconds**3 for seconds in limits(counted).values()) ** (1 / 3)


def of_stream(nbytes):
    """Return the seconds of a launch that only reads or writes so many bytes."""
    return LAUNCH + nbytes / (L2 if nbytes < FITS_L2 else DRAM)


def of_transfer(nbytes):
    return LAUNCH + nbytes / PCIE


def of_product(product):
    """Return the seconds of cuBLAS, taken to be at the roofline for any shape. That flatters thin and small ones."""
    rate = HALF if product.itemsizes[0] == 2 else HALF / 2 if product.compute == IN_TF32 else SINGLE
    if not product.is_aligned:
        rate = max(rate / 3, SINGLE)
    return LAUNCH + max(LAUNCH + 2 * math.prod(product.sizes) / rate, of_stream(product.nbytes))
