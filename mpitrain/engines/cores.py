"""How many cores a rank has, and its threads held to them: more threads than cores only get in each other's way.

BLAS and the compiled kernels each have a pool of that size, but a step uses only one of them: the kernels do the
products of matrices in float32 and half types. The other pool sleeps.
"""

import json
import os
import platform
import re
from collections import Counter
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np

from mpitrain.base.native import cublas_version, kernel_path, kernel_threads, set_kernel_threads
from mpitrain.base.process.resource_limits import cores, hardware_threads, physical_cores, quotas
from mpitrain.engines.agreement import different_texts, texts
from mpitrain.errors import UsageError
from mpitrain.world import World


def cores_of_rank(world: World, gather_on_host: Callable[[str], list[str]] | None = None) -> int:
    """Return this rank's share of its cores and of its quotas, which other ranks may have too; at least 1. Collective.

    The hardware threads of a core count as one: they share its arithmetic units. `gather_on_host` returns the texts of
    this host's ranks; without it, all ranks of the world are asked.
    """
    threads, own = hardware_threads(), quotas()
    mask = sum(1 << thread for thread in threads)
    gather = gather_on_host or partial(texts, world)
    every = map(json.loads, gather(json.dumps([world.node, hex(mask), [quota.key for quota in own]])))
    sharing, under = 0, Counter[str]()
    for node, other, keys in every:
        sharing += node == world.node and bool(mask & int(other, 16))
        under.update(key for key in set(keys) if key)
    shares = (quota.cpus / max(1, under[quota.key]) for quota in own)
    return max(1, int(min([physical_cores() / sharing, *shares])))


def limit_threads_of_process() -> None:
    """Hold the threads of a process that has no other ranks to what it may use."""
    if (allowed := cores()) < physical_cores():  # BLAS knows of the affinity by itself, and the kernels know all
        limit_threads(allowed)


def limit_threads(threads: int) -> None:
    """Let BLAS and the compiled kernels use at most so many threads from now on."""
    limit_blas_threads(min(threads, blas_threads()))
    set_kernel_threads(min(threads, kernel_threads()))


def limit_blas_threads(threads: int) -> None:
    """From now on BLAS takes so many threads."""
    _blas_libraries().limit(limits=threads)


def check_same_products(world: World, option: str, xp: ModuleType = np) -> None:
    """Raise UsageError if the ranks would round reproducible products differently, which `option` needs. Collective."""
    if len(ways := different_texts(world, _product_arithmetic(xp))) > 1:
        raise UsageError(
            f"{option}: ranks multiply matrices in different ways ({'; '.join(ways)}), so their replicas would drift "
            f"apart: expected compiled kernels on all ranks (see mpitrain doctor), or nodes of one kind",
            agreed=True,
        )


def _product_arithmetic(xp: ModuleType) -> str:
    """Return what the bits of a reproducible product depend on here. All compiled paths give the same."""
    if xp is not np:  # cuBLAS repeats its bits on one kind of GPU, with one version
        name = xp.cuda.runtime.getDeviceProperties(xp.cuda.Device().id)["name"].decode()
        return f"{name} with cuBLAS {cublas_version()}" if xp.__name__ == "cupy" else str(name)
    if kernel_path().kernels is not None:
        return "compiled kernels"
    pools = _blas_pools()
    described = "{internal_api} {version} for {architecture} on {num_threads} threads"
    return ", ".join(described.format_map({"architecture": "any processor"} | pool) for pool in pools) or "NumPy"


def instruction_set(float64: bool = False) -> str:
    """Return what the bits of this process's arithmetic depend on, such as "x86_64 avx2".

    Without compiled kernels, and in `float64`, that includes the BLAS library.
    """
    path = kernel_path()
    pools = _blas_pools() if float64 or path.kernels is None else []
    blas = [f"{pool['internal_api']} {pool['version']} {pool.get('architecture', '')}".strip() for pool in pools[:1]]
    return ", ".join([f"{platform.machine()} {path.name}", *blas])


def blas_threads() -> int:
    """How many BLAS takes now."""
    return max((pool["num_threads"] for pool in _blas_pools()), default=1)


def _blas_pools() -> list[dict[str, Any]]:
    return list(_blas_libraries().info())


def _blas_libraries() -> Any:
    """Return threadpoolctl's controller of the BLAS libraries that are loaded now."""
    from threadpoolctl import ThreadpoolController

    class Controller(ThreadpoolController):
        def _make_controller_from_path(self, filepath: str) -> None:
            """Skip other libraries: to resolve all their paths takes 400 operations on files."""
            if re.search("blas|blis|mkl", os.path.basename(filepath), re.IGNORECASE):
                super()._make_controller_from_path(filepath)

    return Controller().select(user_api="blas")
