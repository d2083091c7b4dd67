"""One rank of the check of trainings: mpirun -n N python training_ranks.py DEVICE. Rank 0 prints a row for each case.

A case returns what it found, and raises if that is wrong. Trainings are compared with the same ones on the CPU.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest import mock

import clone

clone.use()

import numpy as np  # noqa: E402
from machine import scale  # noqa: E402
from results import FAILED, SKIPPED, Row, fault  # noqa: E402

import mpitrain  # noqa: E402
from mpitrain.device import find  # noqa: E402
from mpitrain.engines.devices import transport  # noqa: E402
from mpitrain.engines.devices.transport import reach_devices  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402
from mpitrain.models.recipe import SIZES, Size  # noqa: E402
from mpitrain.ops.cross_entropy import cross_entropy  # noqa: E402
from mpitrain.ops.matmul import matmul  # noqa: E402

HOST = mpitrain.init()
DEVICE = find(sys.argv[1], HOST.node_rank)
SIZES["nano"] = Size(layers=2, width=16, heads=2, sequence=8)
SMALL: dict[str, dict[str, Any]] = {
    "mlp": {"hidden": (7,)}, "wav": {"channels": (4, 5)}, "dlrm": {"hidden": (8,)}, "gpt": {"sequence": 8},
}  # fmt: skip


class Skipped(Exception):
    """This machine cannot show it."""


@contextmanager
def trainer_of(model: str = "mlp", on_cpu: bool = False, way: str = "auto", **options: Any) -> Iterator[Any]:
    """Yield the trainer of a small network, whose ranks reach each other by the transport `way`."""
    from mpitrain.training.command.build import build
    from mpitrain.training.command.config import Config

    device = "cpu" if on_cpu else DEVICE.name
    config = Config(model=model, device=device, **{"global_batch": 8} | SMALL[model] | options).completed()
    with reach_devices(HOST, DEVICE, way) as world:
        trainer = build(HOST, config, config.load()) if on_cpu else build(world, config, config.load(), DEVICE)
        yield trainer
        trainer.close()


def losses(**options: Any) -> list[float]:
    """Return those of four steps."""
    with trainer_of(**options) as trainer:
        return [trainer.step().loss for _ in range(4)]


def as_on_cpu(*trainings: dict[str, Any], **common: Any) -> str:
    """Compare each training's losses with the CPU's."""
    worst = 0.0
    for options in (common | one for one in trainings):
        exact = {name: value for name, value in options.items() if name != "precision"}
        worst = max(worst, *np.abs(np.divide(losses(**options), losses(on_cpu=True, **exact)) - 1))
    assert worst < (0.05 if "precision" in common else 1e-3), f"losses differ by {worst:.0e}"
    return f"losses differ by {worst:.0e}"


def resumes(*trainings: dict[str, Any]) -> str:
    """Check that a trainer which has loaded another's state takes the same step."""
    from mpitrain.engines.agreement import rows
    from mpitrain.training.trainer.state import load_state, state_of

    for options in trainings:
        with trainer_of(**options) as first, trainer_of(**options) as second:
            for _ in range(3):
                first.step()
            state = state_of(first)
            load_state(second, *_of_all_ranks(state))
            same = first.step().loss == second.step().loss
        assert rows(HOST, np.array([same])).all(), f"{options}: another loss"
    return "the same next step"


def _of_all_ranks(state: dict[str, Any]) -> list[dict[str, Any]]:
    if HOST.size == 1:
        return [state]
    from mpi4py import MPI

    return MPI.COMM_WORLD.allgather(state)


def graphs() -> str:
    """Check that a recorded pass gives the bits of the plain one."""
    for model in SMALL:
        assert losses(model=model, graphs=True) == losses(model=model), f"{model}: other losses"
    return "the same bits"


def many_classes() -> str:
    """Check the size at which the kernel's static shared memory decides."""
    logits, labels = np.random.default_rng(0).standard_normal((2, 12_288), np.float32), np.array([0, 12_287])
    found = float(cross_entropy(DEVICE.array(logits), DEVICE.array(labels), 1.0).loss_sum)
    np.testing.assert_allclose(found, cross_entropy(logits, labels, 1.0).loss_sum, rtol=1e-5)
    return "NumPy's loss"


def time_of_the_gpu() -> str:
    """Check that a rank which has nobody to talk to spends its time computing."""
    size = {"full": 4096, "tiny": 8}[scale(DEVICE)]
    with trainer_of(hidden=(size, size), global_batch=size) as trainer:
        *_, step = (trainer.step() for _ in range(3))
    share = step.exchanged.seconds / (step.ended - step.begun)
    if scale(DEVICE) == "tiny":
        raise Skipped("no times")
    assert share < 0.2, f"{share:.0%} of a step are reported as communication"
    return f"{share:.0%} of a step are reported as communication"


def aligned() -> str:
    """Check where the parameters begin."""
    with trainer_of("wav", precision="fp16") as trainer:
        beside = sum(view.data.ptr % 16 > 0 for view in trainer.layout.named(trainer.strategy.values).values())
    assert not beside, f"{beside} parameters lie off a boundary"
    return "all on 16 bytes"


def tf32() -> str:
    """Check that products are rounded as tensor cores do it. It stays on, so this comes last."""
    try:
        DEVICE.allow_tf32()
    except UsageError as error:
        raise Skipped(str(error)) from None
    a = np.random.default_rng(0).standard_normal((1024, 1024), np.float32)
    found = DEVICE.host(matmul(DEVICE.array(a), DEVICE.array(a), DEVICE.xp.empty(a.shape, a.dtype)))
    apart = np.abs(found - a @ a).max() / np.abs(found).max()
    assert 2e-5 < apart < 5e-3, f"differs from float32 by {apart:.0e}: expected about 3e-04"
    return f"differs from float32 by {apart:.0e}"


def without_nccl() -> str:
    """Check the next transport, with the flag that CuPy sets where it finds no NCCL."""
    if DEVICE.name != "cuda":
        raise Skipped("no CuPy")
    from cupy.cuda import nccl

    with mock.patch.object(nccl, "available", False), reach_devices(HOST, DEVICE) as world:
        assert world.engine != "nccl" and float(world.allreduce(DEVICE.array(np.ones(1)))[0]) == HOST.size
        return f"takes {world.engine}"


def threads() -> str:
    """Check that the progress thread alone sees a collective through, and that threads use the rank's GPU."""
    with reach_devices(HOST, DEVICE, transport.STAGED) as world:
        world.devices.progress.mode = "thread"
        work = world.start_allreduce(DEVICE.array(np.ones(1000)))
        time.sleep(0.5)
        assert float(work.wait()[-1]) == HOST.size
        used = world.background(lambda: DEVICE.xp.cuda.Device().id).wait()
    assert not HOST.allreduce(np.array([used != DEVICE.index], np.int64))[0], "a thread has used another GPU"
    return f"GPUs in use: {HOST.allreduce(np.array([used]), 'max')[0] + 1}"


def reduce_keeps() -> str:
    """Check a reduce whose buffer the sender forgets at once, and whose memory the pool would lend again."""
    with reach_devices(HOST, DEVICE, transport.NCCL) as world:
        if HOST.rank == 0:
            time.sleep(0.5)
            assert (DEVICE.host(world.reduce(DEVICE.array(np.ones(1 << 20)))) == HOST.size).all(), "a wrong sum"
        else:
            world.start_reduce(DEVICE.array(np.ones(1 << 20)))
            DEVICE.array(np.zeros(1 << 20))
        world.settle()
    return "the right sum"


def hang() -> None:
    """Let rank 0 wait for a call that rank 1 never makes."""
    world = reach_devices(HOST, DEVICE, transport.NCCL)
    world.allreduce(vector := DEVICE.array(np.ones(1000)))
    if HOST.rank == 0:
        DEVICE.host(world.allreduce(vector))
    time.sleep(60)


def each(option: str, *values: str) -> list[dict[str, Any]]:
    """Return a training for each value of an option."""
    return [{option: value} for value in values]


PIPELINE = {"model": "gpt", "mesh": "pipeline=2", "microbatches": 2}
CASES: dict[int, dict[str, Callable[[], str]]] = {
    1: {
        "bf16, with stacks of products": partial(as_on_cpu, *each("model", "wav", "dlrm"), precision="bf16"),
        "resuming with batch norm": partial(resumes, {"model": "wav"}),
        "graphs": graphs,
        "cross-entropy of 12,288 classes": many_classes,
        "time on the GPU": time_of_the_gpu,
        "parameters are aligned": aligned,
        "tf32": tf32,
    },
    2: {
        "without NCCL": without_nccl,
        "threads use the rank's GPU": threads,
        "a reduce keeps its buffer": reduce_keeps,
        "median in bf16": partial(as_on_cpu, {"strategy": "median"}, precision="bf16"),
        "resuming diloco and sgp": partial(resumes, *each("strategy", "diloco(every=2)", "sgp")),
        "compression": partial(as_on_cpu, *each("compress", "topk", "powersgd")),
        "a pipeline on each transport": partial(as_on_cpu, *each("way", "nccl", "staged"), **PIPELINE),
    },
    4: {"a mesh of several communicators": partial(as_on_cpu, PIPELINE | {"mesh": "data=2,pipeline=2"})},
}


def main() -> None:
    """Run the cases for this number of ranks. Where there are several, a fault ends the job: others would wait."""
    for name, case in CASES[HOST.size].items():
        try:
            row = Row("training", name, case())
        except (Skipped, ImportError) as error:
            row = Row("training", name, str(error), SKIPPED)
        except Exception as error:
            row = Row("training", name, fault(error), FAILED)
        if HOST.rank == 0 or row.verdict == FAILED:
            print(row.line(), flush=True)
        if row.verdict == FAILED and HOST.size > 1:
            HOST.abort()


if __name__ == "__main__":
    hang() if sys.argv[2:] == ["hang"] else main()
