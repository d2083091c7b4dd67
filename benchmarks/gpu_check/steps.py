"""The steps of gpu_models.py beside PyTorch's: python steps.py SIDE NAME FOLDER is the process for one of each side.

All processes first build their models, and PyTorch compiles. Then one after the other has the machine to itself.
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

from gpu_models import TITLES, trainer_for, write_files
from timing import seconds_per_call

from mpitrain.device import find
from mpitrain.errors import UsageError

LARGEST = 12  # kernels that are printed
PROFILED_STEPS = 2


def lines(names: Sequence[str]) -> Iterator[str]:
    """Yield the lines of the table for the steps of these names."""
    sides = ("ours", "torch") if find_spec("torch") else ("ours",)
    times: dict[str, dict[str, float]] = {name: {} for name in names}
    with tempfile.TemporaryDirectory() as parent, ExitStack() as stack:

        def start(name: str) -> list[subprocess.Popen[str]]:
            folder = write_files(name, Path(parent))
            commands = ([sys.executable, __file__, side, name, str(folder)] for side in sides)
            return [subprocess.Popen(one, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for one in commands]

        with ThreadPoolExecutor(len(names)) as pool:
            started = dict(zip(names, pool.map(start, names), strict=True))
        workers = [(name, stack.enter_context(worker)) for name in names for worker in started[name]]
        for _, worker in workers:
            assert worker.stdout is not None
            worker.stdout.readline()
        for name, worker in workers:
            out, _ = worker.communicate("your turn\n")
            times[name].update(map(json.loads, out.splitlines()))
    yield "| step, in ms | ours | with `--graphs` | eager PyTorch | compiled | beside eager | beside compiled |"
    yield "| --- |" + " ---: |" * 6
    for name, found in times.items():
        if missing := {"plain", "graphs", *(("eager", "compiled") if "torch" in sides else ())} - set(found):
            raise UsageError(f"{name}: no time for {', '.join(sorted(missing))}; the error is printed above")
        yield _row(TITLES[name], found)


def _row(title: str, times: dict[str, float]) -> str:
    """Return a line of the table. Its ratios are of each side's faster way."""
    ours = [times["plain"], times["graphs"]]
    cells = [f"{one:.1f}" for one in ours]
    if "eager" in times:
        theirs = [times["eager"], min(times["compiled"], times.get("compiled, in a graph", float("inf")))]
        cells += [*(f"{one:.1f}" for one in theirs), *(f"{one / min(ours):.2f}" for one in theirs)]
    return "| " + " | ".join([title, *cells, *[""] * (6 - len(cells))]) + " |"


def wait_for_turn() -> None:
    """Tell the parent that this process is ready, and wait until it may use the machine."""
    print(flush=True)
    input()


def report_time(
    name: str, way: str, step: Callable[[], object], wait: Callable[[], object], nbytes: Callable[[], int]
) -> None:
    """Time a step. Give the result to the parent, and print it with the GPU's memory that the way has taken."""
    milliseconds = 1e3 * seconds_per_call(step, wait)
    print(json.dumps([way, milliseconds]), flush=True)
    print(f"{name}, {way}: {milliseconds:.2f} ms, {nbytes() / 1e9:.1f} GB", file=sys.stderr, flush=True)


def print_kernels(name: str, way: str, step: Callable[[], object], wait: Callable[[], object]) -> None:
    """Print the kernels that take longest. PyTorch's profiler also sees CuPy's. It slows all later launches."""
    from torch import profiler

    with profiler.profile(activities=[profiler.ProfilerActivity.CUDA]) as profile:
        for _ in range(PROFILED_STEPS):
            step()
        wait()
    kernels = [(one.device_time_total / 1e3, one.count, one.key) for one in profile.key_averages()]
    kernels = sorted((one for one in kernels if one[0]), reverse=True)
    total = (sum(one[0] for one in kernels), sum(one[1] for one in kernels), f"all kernels of {name}, {way}")
    for milliseconds, count, kernel in (total, *kernels[:LARGEST]):
        line = f"{milliseconds / PROFILED_STEPS:10.2f} ms {count // PROFILED_STEPS:5} x {kernel[:100]}"
        print(line, file=sys.stderr, flush=True)


def time_ours(name: str, folder: Path) -> None:
    """Time our step without and with graphs."""
    device = find("cuda")
    plain, graphed = (trainer_for(name, folder, device, graphs) for graphs in (False, True))
    profiles = find_spec("torch") is not None
    if profiles:
        import torch  # noqa: F401  (while others wait, too)
    wait_for_turn()
    print(f"{name}, ours: the first loss is {plain.step().loss:.3f}", file=sys.stderr)
    pool = device.xp.get_default_memory_pool()
    report_time(name, "plain", plain.step, device.synchronize, pool.total_bytes)
    report_time(name, "graphs", graphed.step, device.synchronize, lambda: graphed.passes.graphs._pool.total_bytes())
    if profiles:
        print_kernels(name, "plain", plain.step, device.synchronize)


def time_torch(name: str, folder: Path) -> None:
    """Time PyTorch's step: eager, compiled, and compiled in one CUDA graph with its optimiser."""
    import torch
    from torch_steps import steps_for

    eager, compiled = steps_for(name, folder, "cuda")
    with torch.cuda.stream(stream := torch.cuda.Stream()):  # the default stream cannot be captured
        torch.cuda.synchronize()
        first_loss, *_ = (compiled().item() for _ in range(2))
        torch.cuda.empty_cache()
        wait_for_turn()
        print(f"{name}, PyTorch: the first loss is {first_loss:.3f}", file=sys.stderr)
        for way, step in (("eager", eager), ("compiled", compiled)):
            step()
            torch.cuda.reset_peak_memory_stats()
            report_time(name, way, step, torch.cuda.synchronize, torch.cuda.max_memory_allocated)
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), stream=stream):
            compiled()
        report_time(name, "compiled, in a graph", graph.replay, torch.cuda.synchronize, torch.cuda.max_memory_allocated)
        for way, step in (("eager", eager), ("compiled", compiled)):
            print_kernels(name, way, step, torch.cuda.synchronize)


if __name__ == "__main__":
    {"ours": time_ours, "torch": time_torch}[sys.argv[1]](sys.argv[2], Path(sys.argv[3]))
