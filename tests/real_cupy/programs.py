"""Programs on the real CuPy: python -m mock_cuda programs.py FUNCTION [ARGUMENTS]

Those that do not use `GPUS` also run on a real GPU, without the mock.
"""

import contextlib
import gc
import inspect
import json
import shlex
import sys
import tempfile
import textwrap
import time

import ml_dtypes
import mock_cuda
import numpy as np

import mpitrain
from mpitrain.cli.options import train_options
from mpitrain.device import find
from mpitrain.engines.agreement import path_of_rank_0
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.models.recipe import SIZES, Size
from mpitrain.training.command.build import build
from mpitrain.training.trainer.graphs import Graphs

_, FUNCTION, *ARGUMENTS = sys.argv
GPUS = mock_cuda.gpus
WORLD = mpitrain.init()
DEVICE = find("cuda", WORLD.node_rank)
cupy = DEVICE.xp
SIZES["nano"] = Size(layers=4, width=32, heads=2, sequence=8)


def say(found):
    if WORLD.rank == 0:
        print(json.dumps(found), flush=True)


def config_of(options):
    return train_options(shlex.split(f"--device cuda --progress none --global-batch 8 {options}")).config


def trainer_of(options, transport="auto"):
    config = config_of(options)
    return build(reach_devices(WORLD, DEVICE, transport), config, config.load(), DEVICE)


def products():
    """What cuBLAS is told: by CuPy's own binding, by ours, and by ours with TF32."""
    from mpitrain.ops.matmul import matmul
    from mpitrain.ops.product_precision import Products

    a, b, out = (cupy.empty((5, *shape), np.float32) for shape in ((2, 3), (3, 7), (2, 7)))
    cupy.matmul(a, b, out=out)
    matmul(a, b, out)
    with Products("tf32"):
        matmul(a, b, out)
    say([[*product[:-2], product.compute] for product in GPUS.products])


def rounding_of_products():
    """The power of ten of a product's relative error, by the precision. TF32 keeps 11 bits, and float32 24."""
    from mpitrain.ops.matmul import matmul
    from mpitrain.ops.product_precision import Products

    a, found = np.random.default_rng(0).standard_normal((256, 256), np.float32), {}
    exact = a.astype(np.float64) @ a
    for precision in ("tf32", "fp32"):
        with Products(precision):
            product = matmul(cupy.asarray(a), cupy.asarray(a), cupy.empty(a.shape, a.dtype)).get()
        found[precision] = int(np.floor(np.log10(np.linalg.norm(product - exact) / np.linalg.norm(exact))))
    say(found)


def arithmetic():
    """What ranks compare, if they must round products identically."""
    from mpitrain.engines.cores import _product_arithmetic

    say(_product_arithmetic(cupy))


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
        "record a number of the host": lambda xp: recording(xp, lambda: xp.asarray(np.array(2.0))),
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
    """Whether the loss is NumPy's, around the sizes at which a row no longer fits into shared memory."""
    from mpitrain.ops.cross_entropy import cross_entropy

    random, labels, same = np.random.default_rng(0), np.array([0, 11_999]), []
    for classes in (12_000, 12_288, 12_289, 16_128, 16_384, 28_672, 50_257):
        logits = random.standard_normal((2, classes), np.float32)
        found = float(cross_entropy(cupy.asarray(logits), cupy.asarray(labels), 1.0).loss_sum)
        same.append(bool(np.isclose(found, cross_entropy(logits, labels, 1.0).loss_sum, rtol=1e-5)))
    say(same)


def recording():
    """The streams of a step's graphs, of which the default one orders them behind the last update."""
    trainer = trainer_of("--graphs")
    trainer.step(), trainer.step()
    GPUS.log.clear()
    trainer.step()
    say(sorted({stream for what, stream in GPUS.log if what == "graph"}))


def widest_heads():
    """Whether attention with heads of 256 numbers has NumPy's result and gradients."""
    from mpitrain.ops.attention import attention, attention_backward

    def results(xp):
        q, k, v, dy = xp.asarray(np.random.default_rng(0).standard_normal((4, 1, 35, 1, 256), np.float32))
        y, logsumexp = attention(q, k, v, 0.1)
        attention_backward(q, k, v, y, logsumexp, dy, gradients := tuple(map(xp.empty_like, (q, k, v))), 0.1)
        return list(map(cupy.asnumpy, (y, *gradients)))

    say(np.allclose(results(cupy), results(np), atol=1e-4))


def graphs_make_room():
    """The launches of graphs for two kinds of work, on a GPU that has room for only one of them."""
    from mpitrain.ops.matmul import matmul

    def work(x):
        y, _activations = cupy.empty_like(x), cupy.empty(1 << 30, np.uint8)
        return matmul(x, x, y)

    GPUS.memory.total, graphs = 3 << 29, Graphs(DEVICE)
    for side in (2, 2, 3, 3, 3):
        graphs.run(work, np.ones((side, side), np.float32), ())
    say(sum(what == "graph" for what, _ in GPUS.log))


def plain_passes_beside_graphs(purpose):
    """How a training ends on a GPU that has room for one pass and a half, if a pass must run outside its graph."""
    from mpitrain import data, models, nn

    class Large(nn.Linear):
        def forward(self, x, call):
            _activations = [
                cupy.empty(1 << 26, np.uint8) for _ in range(16 if call.training else 10 * (purpose == "evaluation"))
            ]
            return super().forward(x, call)

    GPUS.memory.total = 3 << 29
    x, y = np.ones((80, 2), np.float32), np.arange(80) % 2
    if purpose == "search":
        x[data.epoch_order(80, 0, 0)[40], 0] = np.nan
    options = {"lr": 0.1, "global_batch": 8, "epochs": 1, "device": DEVICE, "graphs": True}
    samples = data.from_dataset(list(zip(x, y, strict=True)), [(np.ones(2, np.float32), 0)])
    trainer = mpitrain.Trainer(reach_devices(WORLD, DEVICE), Large(2, 2), models.CLASSES, samples, **options)
    try:
        with tempfile.TemporaryDirectory() as folder:
            mpitrain.fit(trainer, f"{folder}/run", progress="none", profile=purpose == "profile")
    except mpitrain.Diverged as error:
        return say(str(error).split(": ")[:2])
    return say("finished")


def graphs_end_with_their_trainer():
    """The bytes of the GPU that are taken beside the default pool, after a trainer is gone."""
    trainer = trainer_of("--graphs")
    for _ in range(3):
        trainer.step()
    del trainer
    gc.collect()
    say(GPUS.memory.used - cupy.get_default_memory_pool().total_bytes())


def graphs_survive_a_full_gpu():
    """The error of a recording for which there is no room, and the result of an earlier graph after that."""
    graphs = Graphs(DEVICE)

    def run(count):
        return graphs.run(lambda x: (x + 1, cupy.empty(count << 20, np.uint8))[0], np.ones(count), ()).tolist()

    run(1), run(1), run(9)
    GPUS.memory.total = 5 << 20
    try:
        run(9)
    except MemoryError as error:
        say([str(error), run(1)])


def graphs_keep_their_plans():
    """Whether a graph with more transforms than CuPy keeps plans is right, and how many plans CuPy keeps then."""
    graphs, cache, same = Graphs(DEVICE), cupy.fft.config.get_plan_cache(), []

    def work(x):
        return sum(np.fft.rfft(x, points)[:2] for points in range(2, 22))

    for x in np.random.default_rng(0).standard_normal((3, 22)):
        same.append(np.allclose(graphs.run(work, x, ()).get(), work(x)))
        cache.clear()
    say([same, cache.get_size()])


def thread_moves():
    """The progress thread alone sees a collective through, for each transport that needs the host."""
    world = reach_devices(WORLD, DEVICE, "staged")
    world.devices.progress.mode = "thread"
    work = world.start_allreduce(cupy.asarray(np.full(1000, 2.0)))
    while work.last is None and not work.done:
        time.sleep(0.01)
    assert (work.wait().get() == 2 * WORLD.size).all()
    world.background(lambda: cupy.zeros(3)).wait()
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
    world, pool = reach_devices(WORLD, DEVICE), cupy.get_default_memory_pool()
    world.start_reduce(cupy.zeros(1 << 20, np.uint8), root=1).wait()
    say(pool.used_bytes())
    world.settle()


def time_of_the_gpu(transport):
    """Whether the GPU was done with the backward when the exchange was said to begin."""
    trainer, seen = trainer_of("--hidden 6 --graphs=false", transport), []
    trainer.step()
    step = trainer.strategy.step
    trainer.strategy.step = lambda lr: (seen.append(cupy.cuda.get_current_stream().done), step(lr))[1]
    trainer.step()
    say(seen)


def hang(how):
    """Rank 1 does not make the call that rank 0 waits for, inside CuPy."""
    world = reach_devices(WORLD, DEVICE).split(0)  # a second communicator, as on a mesh
    world.allreduce(gradients := cupy.zeros(1000, np.float32))
    gradients.get()
    if WORLD.rank == 0:
        GPUS.nccl_error = 6 * (how == "error")
        world.allreduce(gradients)
        gradients.get()
    time.sleep(3600)


def fault(transport):
    """A kernel fails while an exchange is under way, and the host waits for the GPU."""
    world, x = reach_devices(WORLD, DEVICE, transport), cupy.zeros(3)
    cupy.RawKernel('extern "C" __global__ void k() { __trap(); }', "k")((1,), (1,), ())
    world.start_allreduce(x)
    world.wait_for_compute()


def message_with_gaps():
    world, x = reach_devices(WORLD, DEVICE), cupy.asarray(np.arange(9.0).reshape(3, 3) + 10 * WORLD.rank)
    sending = world.start_send(x.copy()[:, :2], 1 - WORLD.rank)
    say(world.recv(x.T[:2].T, 1 - WORLD.rank).tolist())
    sending.wait()


def alignment():
    trainer = trainer_of("--model resnet20 --precision bf16")
    views = trainer.layout.named(trainer.strategy.values).values()
    say([sum(view.data.ptr % 16 > 0 for view in views), trainer.layout.count == trainer.values.size])


def in_fit(options):
    """What one step in the midst of `fit` gives the GPU, in order; and how many steps the host is ahead."""
    from mpitrain.training.trainer.steps_ahead import StepsAhead

    trainer, read, seen = trainer_of(f"--steps 12 --epochs 1 {options}"), StepsAhead.results, []

    def note(self, step):
        done = read(self, step)
        if step.number == 6:
            names = [what.partition(" by ")[0] for what, _ in GPUS.log if not what.startswith("waits for")]
            seen.extend([[" ".join(name.split()[:2]) for name in names], len(self.launched)])
        GPUS.log.clear()
        return done

    StepsAhead.results = note
    with tempfile.TemporaryDirectory() as folder:
        mpitrain.fit(trainer, path_of_rank_0(WORLD, folder), progress="none")
    say(seen)


def gossip_step(options):
    """What an ordinary step of gossip in `fit` gives the GPU, in order, without the messages and their mixing."""
    trainer, seen = trainer_of(f"--strategy gossip --steps 8 --epochs 1 {options}"), []
    begin = trainer.strategy.begin

    def note(step):
        names = [what.partition("_")[0] for what, _ in GPUS.log]
        seen.append([name for name in names if not name.startswith(("waits for", "nccl", "mix"))])
        GPUS.log.clear()
        begin(step)

    trainer.strategy.begin = note
    with tempfile.TemporaryDirectory() as folder:
        mpitrain.fit(trainer, path_of_rank_0(WORLD, folder), progress="none")
    say(seen[6])


def omitted_wait(which):
    """Whether steps that run ahead have the losses of plain ones, if one line with a wait is taken out."""
    from mpitrain import data, models, nn
    from mpitrain.training.batches import feed
    from mpitrain.training.trainer import graphs, steps_ahead

    graphs.LARGE, feed.SHARE = 1, 0
    faults = {
        "results": (steps_ahead.StepsAhead, "results", "one.ended.synchronize()", "pass"),
        "batch": (
            graphs.Uploads,
            "send",
            "current.wait_event(arrived := self._stream.record())",
            "arrived = self._stream.record()",
        ),
        "pinned": (graphs.Uploads, "send", " and self._pinned[0][0].done", ""),
    }
    if which in faults:
        kind, name, old, new = faults[which]
        source = textwrap.dedent(inspect.getsource(getattr(kind, name)))
        assert old in source, "it cannot be planted"
        exec(source.replace(old, new), space := dict(vars(sys.modules[kind.__module__])))
        setattr(kind, name, space[name])
    x, losses = np.random.default_rng(0).integers(256, size=(32, 4), dtype=np.uint8), []
    for options in ({}, {"graphs": False}):
        samples, model = data.Features("bytes", 2, x, x[:, 0] > 99, x, x[:, 0] > 99), nn.Sequential(nn.Linear(4, 2))
        trainer = mpitrain.Trainer(WORLD, model, models.CLASSES, samples, lr=0.1, batch=4, device="cuda", **options)
        with tempfile.TemporaryDirectory() as folder, contextlib.suppress(mpitrain.UsageError, mpitrain.Diverged):
            losses.append(mpitrain.fit(trainer, folder, progress="none")["train_loss"])
    say(losses[0] == losses[-1] and len(losses) == 2)


def by_name(parts):
    """A program's trainer with device="cuda", in each of so many parts of the job: GPUs, transport, and the losses."""
    from mpitrain import data, models, nn

    x = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
    samples, world = data.Features("signs", 2, x, x[:, 0] > 0, x, x[:, 0] > 0), WORLD.split(WORLD.rank % int(parts))
    losses = {}
    for device in ("cpu", "cuda"):
        model = nn.Sequential(nn.Linear(4, 2))
        trainer = mpitrain.Trainer(world, model, models.CLASSES, samples, lr=0.1, global_batch=8, device=device)
        losses[device] = [trainer.step().loss for _ in range(2)]
    gpus = WORLD.allreduce(np.eye(WORLD.size, dtype=int)[WORLD.rank] * trainer.device.index).tolist()
    say([gpus, trainer.world.engine, bool(np.allclose(losses["cuda"], losses["cpu"], rtol=1e-5))])


def placed(how):
    """A step with device="cuda" on GPUs as a cluster gives them: the GPU of each rank, and the transport."""
    from mpitrain import data, models, nn

    GPUS.physical = {
        "all": GPUS.physical,
        "pairs": lambda device: (2 * (WORLD.rank % 2) + device,) * 2,
        "mig": lambda device: (0, device),
        "bound": lambda device: (WORLD.rank, WORLD.rank),
    }[how]
    GPUS.nccl_start_error = int(how == "bound" and WORLD.rank == 1)  # the others wait for it within NCCL
    x = np.ones((16, 4), np.float32)
    samples, model = data.Features("ones", 2, x, x[:, 0] > 0, x, x[:, 0] > 0), nn.Sequential(nn.Linear(4, 2))
    trainer = mpitrain.Trainer(WORLD, model, models.CLASSES, samples, lr=0.1, global_batch=8, device="cuda")
    trainer.step()
    taken = np.eye(WORLD.size, dtype=int)[WORLD.rank] * GPUS.physical(trainer.device.index)[1]
    say([WORLD.allreduce(taken).tolist(), trainer.world.engine])


def virtual_step(options):
    """The graphs of 8 virtual ranks that are launched before the host first waits in a step, and their streams."""
    config, data = config_of(f"--model cnn {options}"), config_of("--model cnn").load()

    def main(world):
        trainer = build(reach_devices(world, DEVICE), config, data, DEVICE)
        for _ in range(4):
            trainer.step()
        world.barrier()
        GPUS.log.clear()
        world.barrier()
        trainer.step()

    mpitrain.virtual.run(main, 8)
    first_wait = [what for what, _ in GPUS.log].index("host waits")
    streams = [stream for what, stream in GPUS.log[:first_wait] if what == "graph"]
    say([len(streams), len(set(streams) - {0})])


def virtual_stream():
    def main(world):
        with cupy.cuda.Stream():
            world.allreduce(cupy.zeros(3))

    try:
        mpitrain.virtual.run(main, 2)
    except mpitrain.UsageError as error:
        say(str(error).partition(": ")[2][:61])


globals()[FUNCTION](*ARGUMENTS)
