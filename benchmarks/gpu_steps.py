"""What a step of `fit` asks of a GPU, and what it costs the host: python benchmarks/gpu_steps.py --against ba891077

It needs no GPU, but the extra `test-cuda`: steps in bf16 run at their full size on the real CuPy, over the mock of CUDA
in tests/support, which here only counts. So nothing here is a time that was measured on a GPU.

Images are bytes, and are augmented. Those of ResNet-50 do not stay on the GPU, as if they were too many.

- launches: kernels, products, graphs, and all copies and fills, also those from and to the host.
- waits: how often the host waits for the step that it has launched last.
- aligned: the share of the products' operations that meet cuBLAS's conditions for its fastest kernels, in a first step.
- host: the CPU time of a step, with C functions that do nothing in the place of CUDA's. A real driver adds its own time
  for each launch. It is the median of some rounds, in which the versions take turns.
- ratio: the median over the rounds of that time, divided by the first version's.
- memory: what CuPy's pools have reserved.

With --compile it measures the first step of GPT-2 instead: the CPU time in NVRTC, for sm_90 and with an empty cache.
"""

import argparse
import ctypes
import itertools
import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from gpu_models import TITLES, trainer_for, write_files

import mpitrain
from mpitrain.device import find
from mpitrain.training.loop.life import RunLife
from mpitrain.training.store.run_folder import RunFolder

ROOT = Path(__file__).parents[1]
sys.path.append(str(ROOT / "tests" / "support"))

COLUMNS = {
    "launches": "{launches}",
    "waits": "{waits}",
    "aligned": "{aligned:.1f} %",
    "memory, GB": "{memory:.1f}",
    "host, ms": "{host:.2f}",
    "ratio": "{ratio:.2f}",
}
MODES = {"default": None, "plain": False, "graphs": True}
ROUNDS, STEPS_A_ROUND = 31, 3
STEPS_AN_EPOCH, COUNTED_STEP = 20, 8

IDLE = """
#include <string.h>
int nothing(void) { return 0; }
int first_is_zero(int *out) { return *out = 0; }
int second_is_zero(void *stream, int *out) { return *out = 0; }
int pageable(void *out) { return !memset(out, 0, 24); }
int copy(void *target, void *source, size_t size, int kind) { return kind == 2 && !memset(target, 0, size); }
"""


def count(trainer: Any, gpus: Any) -> dict[str, float]:
    """Return what the GPU was given since its log was cleared, a step ago."""
    operations = sum(math.prod(product.sizes) for product in gpus.products)
    aligned = sum(math.prod(product.sizes) for product in gpus.products if product.is_aligned)
    pools = [trainer.device.xp.get_default_memory_pool()]
    pools += [trainer.passes.graphs._pool] if hasattr(trainer.passes, "graphs") else []
    names = [what for what, _ in gpus.log if not what.startswith("waits for")]
    waits = sum(name == "host waits" for name, _ in itertools.groupby(names))
    return {
        "launches": sum(name != "host waits" for name in names),
        "waits": waits - getattr(trainer, "is_ahead", False),  # one is for an earlier step
        "aligned": 100 * aligned / operations if operations else 100,
        "memory": sum(pool.total_bytes() for pool in pools) / 1e9,
    }


def make_cuda_idle(folder: Path) -> None:
    """Replace the mock's functions that a step calls by C functions that do nothing."""
    from mock_cuda import RUNTIME
    from mock_cuda.linking import retarget

    path = folder / f"idle-{os.getpid()}.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-xc", "-", "-o", path], input=IDLE, text=True, check=True)
    idle = ctypes.CDLL(str(path))
    path.unlink()
    nothing, first, second, pageable, copy = (
        ctypes.cast(idle[name], ctypes.c_void_p).value
        for name in ("nothing", "first_is_zero", "second_is_zero", "pageable", "copy")
    )
    runtime = """SetDevice EventCreateWithFlags EventRecord EventQuery EventSynchronize EventDestroy EventElapsedTime
        StreamWaitEvent StreamSynchronize MemsetAsync GraphLaunch"""
    others = {"cudaGetDevice": first, "cudaStreamIsCapturing": second, "cudaMemcpyAsync": copy, "cudaMemcpy": copy}
    others["cudaPointerGetAttributes"] = pageable
    retarget(RUNTIME, {f"cuda{name}": nothing for name in runtime.split()} | others)
    retarget("libcuda.so.1", {"cuLaunchKernel": nothing})
    retarget("libcublas.so.13", {"cublasGemmStridedBatchedEx": nothing})


def time_compiler() -> list[float]:
    """Let NVRTC really compile for the GPU. Return a list that gets the seconds of each compilation."""
    from cupy._core import core
    from cupy.cuda import compiler

    seconds, loaded = list[float](), compiler._compile_module_with_cache

    def compile_(source: str, options: tuple[str, ...] = (), **others: Any) -> Any:
        began = time.process_time()
        compiler._use_ptx = False
        options = core.add_cupy_include_dirs(core.add_runtime_include_dirs(options))
        compiler.compile_using_nvrtc(source, (*options, "-ftz=true"), "90")
        seconds.append(time.process_time() - began)
        return loaded()

    compiler._compile_module_with_cache = compile_
    return seconds


def serve(name: str, folder: Path, mode: str) -> None:
    """Print the counts of a step, and then its time for each line of the input."""
    import mock_cuda

    gpus = mock_cuda.install(computes=0)
    seconds = time_compiler() if mode == "compile" else []
    trainer = trainer_for(name, folder, find("cuda"), MODES.get(mode), STEPS_AN_EPOCH)
    if name == "resnet50" and (feed := sys.modules.get("mpitrain.training.batches.feed")):
        vars(feed)["SHARE"] = 0

    def between_steps() -> Iterator[None]:
        while trainer.done < COUNTED_STEP:
            gpus.log.clear()
            yield
        print(json.dumps(count(trainer, gpus) | {"compilations": len(seconds), "compiling": sum(seconds)}), flush=True)
        make_cuda_idle(folder)
        for _ in sys.stdin:
            clock = [time.process_time()]
            while len(clock) <= STEPS_A_ROUND or trainer.done % STEPS_AN_EPOCH not in range(4, STEPS_AN_EPOCH - 6):
                yield  # a round ends where no epoch begins or ends in the next
                clock.append(time.process_time())
            print(1e3 * np.median(np.diff(clock)[:STEPS_A_ROUND]), flush=True)
        mock_cuda.leave()

    steps, log = between_steps(), RunFolder.log
    RunFolder.log = lambda self, line: log(self, line) or next(steps)  # type: ignore[method-assign]
    RunLife.save = lambda self, compares_cores=True: None  # type: ignore[method-assign]
    mpitrain.fit(trainer, tempfile.mkdtemp(dir=folder), progress="none")


def start_worker(name: str, folder: Path, mode: str, root: Path, **pipes: Any) -> subprocess.Popen[str]:
    """Start this program for one step, with the version of mpitrain that is in `root`."""
    command = [sys.executable, __file__, "--serve", mode, "--folder", str(folder), name]
    environment = os.environ | {"PYTHONPATH": str(root), "MPITRAIN_KERNELS": "numpy", "OPENBLAS_NUM_THREADS": "1"}
    return subprocess.Popen(command, env=environment, text=True, bufsize=1, **pipes)


def measure(name: str, folder: Path, mode: str, versions: dict[str, Path]) -> dict[str, dict[str, float]]:
    """Return the figures of a step for each version of mpitrain, which is in its own folder."""
    workers = {
        version: start_worker(name, folder, mode, root, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for version, root in versions.items()
    }
    pipes: dict[str, Any] = {version: (worker.stdin, worker.stdout) for version, worker in workers.items()}
    found = {version: json.loads(answers.readline()) for version, (_, answers) in pipes.items()}
    times = np.empty((len(pipes), ROUNDS))
    for turn in range(ROUNDS):
        for number, (requests, answers) in enumerate(pipes.values()):
            print(file=requests)
            times[number, turn] = float(answers.readline())
    for figures, own in zip(found.values(), times, strict=True):
        figures |= {"host": np.median(own), "ratio": np.median(own / times[0])}
    for worker in workers.values():
        worker.communicate()
    return found


def checked_out(commit: str, folder: Path) -> Path:
    """Return a folder from which the package of a commit can be imported."""
    if not folder.exists():
        folder.mkdir(parents=True)
        files = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "mpitrain", "kernels"])
        subprocess.run(["tar", "-x", "-C", folder], input=files, check=True)
        (folder / "kernels").rename(folder / "mpitrain" / "kernels")
    return folder


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("steps", nargs="*", default=list(TITLES), help=f"some of {', '.join(TITLES)}")
    parser.add_argument("--against", metavar="COMMIT", help="measure this version, too")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=["default", "plain"], help="of --graphs")
    parser.add_argument("--compile", action="store_true", help="measure the time in NVRTC instead")
    parser.add_argument("--folder", type=Path, help="where the models' files stay, 1.5 GB; default: a temporary one")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.steps) - set(TITLES):
        parser.error(f"no step {min(unknown)}: expected some of {', '.join(TITLES)}")
    if options.serve:
        serve(options.steps[0], options.folder, options.serve)
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.folder or Path(temporary)
        versions = {options.against: checked_out(options.against, folder / options.against)} if options.against else {}
        versions["this"] = ROOT
        if options.compile:
            for version, found in measure("gpt2", write_files("gpt2", folder), "compile", versions).items():
                print(f"{version}: {found['compilations']} compilations, {found['compiling']:.1f} s")
            return
        print("| step | mode | version |", " | ".join(COLUMNS), "|")
        print("| --- " * (3 + len(COLUMNS)) + "|")
        for name in options.steps:
            for mode in options.modes:
                for version, found in measure(name, write_files(name, folder), mode, versions).items():
                    row = " | ".join(COLUMNS.values())
                    print(f"| {TITLES[name]} | {mode} | {version} | {row.format_map(found)} |", flush=True)


if __name__ == "__main__":
    main()
