"""What PyTorch keeps for a process, for each virtual rank: its generators, its settings and its global hooks.

What it keeps for a thread needs no list: see engines/virtual/threads.py. Nothing here imports PyTorch.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from importlib import import_module
from importlib.machinery import PathFinder
from random import Random
from types import FunctionType
from typing import Any, NoReturn

from mpitrain.base.process.ownership import is_ours
from mpitrain.errors import UsageError

FLAGS = """
    float32_matmul_precision cpu_allow_fp16_reduced_precision_reduction deterministic_fill_uninitialized_memory qengine
    mkldnn_enabled mkldnn_deterministic nnpack_enabled math_sdp_allow_fp16_bf16_reduction
    cudnn_enabled cudnn_benchmark cudnn_deterministic cudnn_allow_tf32 cublas_allow_tf32
""".split()  # noqa: SIM905
"""What is behind `torch.backends`: `torch._C` has `_get_NAME` and `_set_NAME` for each, in some versions."""

PRECISIONS = [("generic", "all")] + [(one, op) for one in ("mkldnn", "cuda") for op in ("all", "matmul", "conv", "rnn")]
"""The backends and operations that have an `fp32_precision`, the general ones first."""

GLOBALS = {
    "torch.nn.modules.module": "_global_",
    "torch.nn.utils.parametrize": "_cache",
    "torch.optim.optimizer": "_global_",
    "torch.utils._device": "CURRENT_DEVICE",
    "torch.backends.mha": "_is_fastpath_enabled",
    "torch._tensor_str": "PRINT_OPTS",
    "torch.cuda": "_lazy_seed_tracker",
}
"""Modules, and how the names of their variables begin that each rank has."""

Setting = tuple[Callable[[], Any], Callable[[Any], Any]]


class Torches:
    """PyTorch's state for all ranks, and for whoever has started them, from the moment that PyTorch is loaded."""

    def __init__(self, ranks: int, seed: int):
        self._ranks = ranks
        self._seed = seed
        self._torch: Any = None
        self._now: int | None = None
        self._left: dict[int | None, tuple[list[Any], list[Any], Any, Any]] = {}
        self._at_the_end = ExitStack()

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Take up PyTorch if it is loaded, and else as soon as a rank imports it."""
        with self._at_the_end:
            sys.meta_path.insert(0, self)
            self._at_the_end.callback(sys.meta_path.remove, self)
            if sys.modules.get("torch") is not None:
                self._adopt(sys.modules["torch"])
            yield

    def find_spec(self, name: str, *rest: Any) -> Any:
        """Find PyTorch for an import, which then ends with `_adopt`. Return None for other modules."""
        spec: Any = PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module = partial(self._load, spec.loader.exec_module)
        return spec

    def _load(self, execute: Callable[[Any], None], torch: Any) -> None:
        execute(torch)
        if "OMP_NUM_THREADS" not in os.environ:
            torch.set_num_threads(1)  # as under mpirun; else each rank would start a pool of threads
        self._adopt(torch)

    def _adopt(self, torch: Any) -> None:
        """Note PyTorch's present state as the one with which ranks start, and give the running rank its own."""
        self._torch = torch
        self._settings = _settings_of(torch)
        modules = [(vars(import_module(module)), start) for module, start in GLOBALS.items()]
        self._variables = [(where, name) for where, start in modules for name in where if name.startswith(start)]
        self._left[None] = self._state()
        self._restore(self._now, self._left[None][0])
        _hide_from_compiler(torch)
        profiler = torch.autograd.profiler
        self._at_the_end.callback(setattr, profiler, "_prepare_profiler", prepare := profiler._prepare_profiler)
        profiler._prepare_profiler = partial(_prepare_only_profiler, profiler, prepare)
        if self._ranks > 1 and (groups := sys.modules.get("torch.distributed.distributed_c10d")) is not None:
            for name in ("rendezvous", "_new_process_group_helper"):  # without a store, and with one
                self._at_the_end.callback(setattr, groups, name, getattr(groups, name))
                setattr(groups, name, _refuse_group)

    def enter(self, rank: int | None) -> None:
        """Put the state of a rank in place, or for None that of whoever has started the job."""
        if self._torch is not None:
            state = self._left[self._now] = self._state()
            self._restore(rank, state[0])
        self._now = rank

    def _state(self) -> tuple[list[Any], list[Any], Any, Any]:
        """Return the settings, the variables, and the states of the generators of the CPU and of the GPUs."""
        cuda = self._torch.cuda
        return (
            [_read(get) for get, _ in self._settings],
            [where[name] for where, name in self._variables],
            self._torch.get_rng_state(),
            cuda.get_rng_state_all() if cuda.is_initialized() else None,
        )

    def _restore(self, rank: int | None, present: list[Any]) -> None:
        torch = self._torch
        is_new = rank not in self._left
        settings, variables, of_cpu, of_gpus = self._left[None if is_new else rank]
        if settings != present:
            for (get, put), value in zip(self._settings, settings, strict=True):
                if value is not None and _read(get) != value:  # to set one may change others, so read each again
                    put(value)
        for (where, name), value in zip(self._variables, variables, strict=True):
            where[name] = copy(value) if is_new else value
        if is_new:
            torch.manual_seed(Random(f"torch {self._seed} {rank}").getrandbits(63))
            return
        torch.set_rng_state(of_cpu)
        if of_gpus is not None:
            torch.cuda.set_rng_state_all(of_gpus)
        elif torch.cuda.is_initialized():  # by another rank, so PyTorch will not run the seeding that it has put off
            for seed, _ in filter(None, torch.cuda._lazy_seed_tracker.get_calls()):
                seed()


def _settings_of(torch: Any) -> list[Setting]:
    """Return the function that reads each setting of this version of PyTorch, and the one that sets it."""
    core = torch._C
    pairs = [(f"_get_{name}", f"_set_{name}") for name in FLAGS]
    pairs += [
        (f"_get_{name}_sdp_enabled", f"_set_sdp_use_{name}") for name in ("flash", "math", "mem_efficient", "cudnn")
    ]
    found: list[Setting] = [
        (torch.get_default_dtype, torch.set_default_dtype),
        (
            lambda: (core._get_deterministic_algorithms(), core._get_deterministic_algorithms_warn_only()),
            lambda both: core._set_deterministic_algorithms(both[0], warn_only=both[1]),
        ),
        (
            lambda: (torch.is_anomaly_enabled(), torch.is_anomaly_check_nan_enabled()),
            lambda both: torch.set_anomaly_enabled(*both),
        ),
        *((getattr(core, get), getattr(core, put)) for get, put in pairs if hasattr(core, get)),
    ]
    if hasattr(core, "_get_fp32_precision_getter"):
        found += [
            (partial(core._get_fp32_precision_getter, *which), partial(core._set_fp32_precision_setter, *which))
            for which in PRECISIONS
        ]
    return found


def _read(get: Callable[[], Any]) -> Any:
    """Return a setting, or None for an older flag of TF32, which PyTorch withholds once a newer one is set."""
    try:
        return get()
    except RuntimeError:
        return None


def _hide_from_compiler(torch: Any) -> None:
    """Keep `torch.compile` out of the methods of our mpi4py, as it stays out of the real one's, which are in C."""
    frames = torch._C._dynamo.eval_frame
    if hasattr(frames, "_FrameExecStrategy"):
        skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)  # and all that it calls
        things = vars(sys.modules["mpi4py.MPI"]).values()
        kinds = {base for one in things for base in (one if isinstance(one, type) else type(one)).__mro__}
        methods = (getattr(one, "fget", one) for kind in kinds for one in vars(kind).values())
        for one in (*things, *(getattr(one, "__func__", one) for one in methods)):
            if isinstance(one, FunctionType) and is_ours(one.__code__.co_filename):
                vars(one)["_torchdynamo_disable"] = True
                frames.set_code_exec_strategy(one.__code__, skip)


def _prepare_only_profiler(profiler: Any, prepare: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    """Prepare PyTorch's profiler, unless another rank runs it: a second one would crash the process."""
    if profiler._is_profiler_enabled:
        raise UsageError(
            "torch.profiler: a process has one, but virtual ranks share a process: expected it on one rank at a time, "
            "or real ranks by mpitrain run"
        )
    prepare(*arguments, **keywords)


def _refuse_group(*arguments: Any, **keywords: Any) -> NoReturn:
    raise UsageError(
        "init_process_group: torch.distributed needs a process for each rank, but virtual ranks share one: expected "
        "real ranks, as in mpitrain run -n 4 exec --torch script.py"
    )
