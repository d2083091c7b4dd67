"""Programs on the real CuPy over the mock of CUDA: python programs.py LIBRARIES FUNCTION [ARGUMENTS]"""

import json
import math
import os
import shlex
import sys
import time
from dataclasses import replace
from pathlib import Path

import ml_dtypes
import mock_cuda
import numpy as np

import mpitrain
from mpitrain.cli.options import train_options
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.models.recipe import SIZES, Size
from mpitrain.training.command.build import build
from mpitrain.training.command.train import train
from mpitrain.training.trainer import Trainer

_, LIBRARIES, FUNCTION, *ARGUMENTS = sys.argv
GPUS = mock_cuda.install(LIBRARIES, nccl="WITHOUT_NCCL" not in os.environ, compiling="COMPILING" in os.environ)
WORLD = mpitrain.init()
DEVICE = find("cuda", WORLD.node_rank)
cupy = DEVICE.xp
SIZES["nano"] = Size(layers=4, width=32, heads=2, sequence=8)


def say(found):
    if WORLD.rank == 0:
        print(json.dumps(found), flush=True)


def config_of(options):
    return train_options(shlex.split(f"--device cuda --progress none --global-batch 8 {options}")).config


def runs(*every):
    """Each takes steps, evaluates, saves, resumes, and gives its weights to a new run."""
    evaluate = Trainer.evaluate

    def evaluate_a_few(trainer):
        samples, trainer.samples = trainer.samples, FewHeldOut(trainer.samples)
        found, trainer.samples = evaluate(trainer), samples
        return found

    Trainer.evaluate = evaluate_a_few
    for number, options in enumerate(every):
        print(options, file=sys.stderr, flush=True)  # before the traceback, if there is one
        config, folder = config_of(f"{options} --steps 3"), Path(f"run{number}")
        train(WORLD, config, into=folder)
        summary = train(WORLD, replace(config, steps=4), into=folder)
        say([options, summary["steps"], summary["engine"].partition(",")[0]])
        if "wav" in options:
            train(WORLD, replace(config, steps=1, init_weights=folder), into=Path(f"from{number}"))
    assert {DEVICE.index} == GPUS.used, GPUS.used


class FewHeldOut:
    def __init__(self, samples):
        self._samples, self.test_count = samples, 5

    def __getattr__(self, name):
        return getattr(self._samples, name)


def trainer_of(options, transport="auto"):
    config = config_of(options)
    return build(reach_devices(WORLD, DEVICE, transport), config, config.load(), DEVICE)


def products():
    """What cuBLAS is told: by CuPy's own binding, by ours, and by ours with TF32."""
    from mpitrain.ops.matmul import matmul

    a, b, out = (cupy.empty((5, *shape), np.float32) for shape in ((2, 3), (3, 7), (2, 7)))
    cupy.matmul(a, b, out=out)
    matmul(a, b, out)
    DEVICE.allow_tf32()
    matmul(a, b, out)
    say(GPUS.products)


def refusals():
    """Whether CuPy, and the emulated device, take each of these."""

    def recording(xp, work):
        with xp.cuda.Stream(non_blocking=True) as stream:
            stream.begin_capture()
            try:
                work()
            finally:
                stream.end_capture()

    def ones(xp, *shape, dtype=np.float32):
        return xp.asarray(np.ones(shape, dtype))

    half = ml_dtypes.bfloat16
    tries = {
        "stacks": lambda xp: ones(xp, 2, 2, 2) @ ones(xp, 2, 2, 2),
        "stacks of bfloat16": lambda xp: ones(xp, 2, 2, 2, dtype=half) @ ones(xp, 2, 2, 2, dtype=half),
        "sort": lambda xp: xp.sort(ones(xp, 2, 2), axis=0),
        "sort bfloat16": lambda xp: xp.sort(ones(xp, 2, 2, dtype=half), axis=0),
        "assign a host array": lambda xp: ones(xp, 2).__setitem__(..., np.ones(2, np.float32)),
        "add a host array": lambda xp: ones(xp, 2) + np.ones(2, np.float32),
        "silent copy": lambda xp: np.asarray(ones(xp, 2)),
        "record a sum": lambda xp: recording(xp, ones(xp, 2).sum),
        "record a product": lambda xp: recording(xp, lambda x=ones(xp, 2, 2, 2): x @ x),  # noqa: B008
        "record a copy to the host": lambda xp: recording(xp, ones(xp, 2).get),
    }

    def takes(xp, work):
        try:
            work(xp)
        except (TypeError, ValueError, RuntimeError):
            return False
        return True

    say({name: [takes(xp, work) for xp in (cupy, find("emulated").xp)] for name, work in tries.items()})


def many_classes():
    from mpitrain.ops.cross_entropy import cross_entropy

    for classes in (12_000, 12_288, 12_289, 28_672, 50_257):
        cross_entropy(cupy.empty((2, classes), np.float32), cupy.zeros(2, np.int64), 1.0)
    say(sum(what == "cross_entropy_float32" for what, _ in GPUS.log))


def recording():
    """What the stream of a graph does first."""
    trainer = trainer_of("--graphs")
    trainer.step()
    GPUS.log.clear()
    trainer.step()
    say(next(what for what, stream in GPUS.log if stream))


def thread_moves():
    """The progress thread alone sees a collective through, for each transport that needs the host."""
    world, GPUS.kernel_seconds = reach_devices(WORLD, DEVICE, "staged"), 0.05
    world.devices.progress.mode = "thread"
    work = world.start_allreduce(cupy.ones(1000) + 1)
    while work.last is None and not work.done:
        time.sleep(0.01)
    work.wait()
    world.background(lambda: cupy.ones(3)).wait()
    say(WORLD.allgather(np.array([GPUS.used == {rank} for rank in range(WORLD.size)])).tolist())


def mesh():
    """The streams and the communicators of NCCL's calls in a step, and how many of them are messages."""
    trainer = trainer_of("--model gpt --mesh data=2,pipeline=2 --microbatches 2")
    GPUS.log.clear()
    trainer.step()
    calls = [(what.split(), stream) for what, stream in GPUS.log if what.startswith("nccl")]
    comms, streams = {what[2] for what, _ in calls}, {stream for _, stream in calls}
    say([len(streams), len(comms) > 1, sum(what[1] == "message" for what, _ in calls)])


def reduce_keeps():
    """Bytes that the pool has lent while a reduce is under way, on a rank that gets no result."""
    world, pool, GPUS.nccl_seconds = reach_devices(WORLD, DEVICE), cupy.get_default_memory_pool(), 0.5
    world.start_reduce(cupy.ones(1 << 20, np.uint8), root=1).wait()
    say(pool.used_bytes())
    world.settle()


def time_of_the_gpu(transport):
    """Whether the GPU was done with the backward when the exchange was said to begin."""
    trainer, seen = trainer_of("", transport), []
    trainer.step()
    GPUS.kernel_seconds, step = 0.01, trainer.strategy.step
    trainer.strategy.step = lambda lr: (seen.append(cupy.cuda.get_current_stream().done), step(lr))[1]
    trainer.step()
    say(seen)


def hang(how):
    """Rank 1 does not make the call that rank 0 waits for, inside CuPy."""
    world = reach_devices(WORLD, DEVICE).split(0)  # a second communicator, as on a mesh
    world.allreduce(gradients := cupy.ones(1000, np.float32))
    if WORLD.rank == 0:
        GPUS.nccl_seconds, GPUS.nccl_error = math.inf, 6 * (how == "error")
        world.allreduce(gradients)
        gradients.get()
    time.sleep(60)


def message_with_gaps():
    world, x = reach_devices(WORLD, DEVICE), cupy.zeros((3, 3))
    sending = world.start_send(x[:, :2], 1 - WORLD.rank)
    say(world.recv(x.T[:2].T, 1 - WORLD.rank).shape)
    sending.wait()


def alignment():
    trainer = trainer_of("--model resnet20 --precision bf16")
    views = trainer.layout.named(trainer.strategy.values).values()
    say([sum(view.data.ptr % 16 > 0 for view in views), trainer.layout.count == trainer.values.size])


def tape_rules():
    """Take two derivatives of each case. Say those that fail, or whose types differ from the host's."""
    import tape_cases

    faults = []
    for case in tape_cases.CASES:
        is_real = not {"x", "y", "z"} & {*case.letters} and "1j" not in case.text
        for dtype in () if case.needs_solver else (np.float32, np.float16, ml_dtypes.bfloat16)[: 3 if is_real else 1]:
            names = tape_cases.arrays_of(tape_cases.sides_of(case, 1)[0], dtype)
            try:
                with np.errstate(all="ignore"):
                    found, expected = (
                        [(x.ndim, x.dtype) for level in tape_cases.derivatives(case, names, 2, place) for x in level]
                        for place in (cupy.asarray, np.asarray)
                    )
                assert found == expected, (found, expected)
            except Exception as error:
                faults.append(f"{case}, {np.dtype(dtype)}: {error!r}")
    say(faults)


globals()[FUNCTION](*ARGUMENTS)
mock_cuda.leave()
