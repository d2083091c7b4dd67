"""Seconds of a training step beside PyTorch's on the same device, if it is there.

Ours is the trainer's own step, which reads the loss, too. gpt-small computes in bfloat16 with float32 masters, PyTorch
under autocast; resnet20 in float32 on both sides, without TF32. PyTorch has its fused optimisers and fused attention;
it is not compiled, which would take longer than all else.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from machine import scale
from parity import dtype_of
from results import FAILED, SKIPPED, Row, fault
from timing import seconds_per_call

from mpitrain.data import Images
from mpitrain.data.text.windows import Memory, Text
from mpitrain.device import Device
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, NEXT_BYTE
from mpitrain.models.gpt import gpt
from mpitrain.models.recipe import SIZES, Size
from mpitrain.models.resnet import resnet
from mpitrain.optim import SGD, AdamW
from mpitrain.training.trainer import Trainer

GPT = {"full": (SIZES["small"], 8), "tiny": (Size(layers=1, width=16, heads=2, sequence=8), 2)}
RESNET = {"full": (20, (128, 32, 32, 3)), "tiny": (8, (4, 8, 8, 3))}  # depth, shape of a batch
KINDS = 10  # of images


class Rival(NamedTuple):
    """`ours(device)` gives a training; `theirs()` gives a step of PyTorch's."""

    name: str
    ours: Callable[[Device], Trainer]
    theirs: Callable[[], Callable[[], Any]]


def rows(device: Device) -> Iterator[Row]:
    """Our step, and its ratio to PyTorch's."""
    for rival in RIVALS:
        try:
            trainer = rival.ours(device)
            first, *_, last = (trainer.step().loss for _ in range(4))
        except Exception as error:
            yield Row("step", rival.name, fault(error), FAILED)
            continue
        if not last < first:
            yield Row("step", rival.name, f"the loss goes from {first:.3f} to {last:.3f}", FAILED)
            continue
        if device.name != "cuda":
            yield Row("step", rival.name, f"loss {first:.3f}, then {last:.3f}")
            continue
        seconds = seconds_per_call(device.xp.cuda, trainer.step)
        trainer.close()
        del trainer
        device.xp.get_default_memory_pool().free_all_blocks()
        yield Row("step", rival.name, f"{seconds * 1e3:.2f} ms")
        yield _beside(rival, seconds)


def _beside(rival: Rival, seconds: float) -> Row:
    name = f"{rival.name}, PyTorch"
    try:
        import torch
    except ImportError:
        return Row("step", name, "not there", SKIPPED)
    if not torch.cuda.is_available():
        return Row("step", name, f"{torch.__version__} sees no GPU", SKIPPED)
    theirs = seconds_per_call(_TorchCuda(), rival.theirs())
    return Row("step", name, f"{theirs * 1e3:.2f} ms with {torch.__version__}: ours takes {seconds / theirs:.2f} of it")


class _TorchCuda:
    """PyTorch's events in CuPy's words."""

    def Event(self) -> Any:
        import torch

        return torch.cuda.Event(enable_timing=True)

    def get_elapsed_time(self, start: Any, end: Any) -> float:
        return float(start.elapsed_time(end))


def _trainer(device: Device, *what: Any, batch: int, **options: Any) -> Trainer:
    world = reach_devices(SoloWorld(), device)
    return Trainer(world, *what, global_batch=batch, epochs=1 << 20, device=device, **options)


def _our_gpt(device: Device) -> Trainer:
    size, batch = GPT[scale(device)]
    text = Text("text", Memory(b"All work and no play. " * batch * size.sequence), size.sequence, size.sequence)
    optimiser = partial(AdamW, weight_decay=0.1)
    precision = "fp32" if dtype_of("bfloat16") is None else "bf16"
    return _trainer(device, gpt(size), NEXT_BYTE, text, optimiser, batch=batch, lr=1e-3, precision=precision)


def _their_gpt() -> Callable[[], Any]:
    import torch
    from torch_models import GPT as Network

    size, batch = GPT["full"]
    network = Network(256, size.layers, size.width, size.heads, size.sequence).cuda()
    for parameter in network.parameters():
        torch.nn.init.normal_(parameter, std=0.02)
    optimiser = torch.optim.AdamW(network.parameters(), lr=1e-3, weight_decay=0.1, fused=True)
    ids = torch.randint(0, 256, (batch, size.sequence + 1), device="cuda")
    return partial(_torch_step, network, optimiser, ids[:, :-1], ids[:, 1:], True)


def _our_resnet(device: Device) -> Trainer:
    depth, shape = RESNET[scale(device)]
    generator = np.random.default_rng(0)
    images, labels = generator.standard_normal(shape).astype(np.float32), generator.integers(0, KINDS, shape[0])
    samples = Images("images", KINDS, images, labels, images, labels)
    optimiser = partial(SGD, momentum=0.9, weight_decay=1e-4)
    return _trainer(device, resnet(depth, shape[1:], KINDS), CLASSES, samples, optimiser, batch=shape[0], lr=0.01)


def _their_resnet() -> Callable[[], Any]:
    import torch
    from torch_models import ResNet

    torch.backends.cudnn.benchmark, torch.backends.cudnn.allow_tf32 = True, False
    depth, (batch, height, width, colours) = RESNET["full"]
    network = ResNet(depth, colours, KINDS).cuda().to(memory_format=torch.channels_last)
    optimiser = torch.optim.SGD(network.parameters(), lr=0.01, momentum=0.9, weight_decay=1e-4, fused=True)
    images = torch.randn(batch, colours, height, width, device="cuda").contiguous(memory_format=torch.channels_last)
    labels = torch.randint(0, KINDS, (batch,), device="cuda")
    return partial(_torch_step, network, optimiser, images, labels, False)


def _torch_step(network: Any, optimiser: Any, inputs: Any, targets: Any, half: bool) -> None:
    import torch

    with torch.autocast("cuda", torch.bfloat16, enabled=half):
        output = network(inputs)
        loss = torch.nn.functional.cross_entropy(output.flatten(0, -2), targets.flatten())
    optimiser.zero_grad(set_to_none=True)
    loss.backward()
    optimiser.step()


RIVALS = (
    Rival("gpt-small, 8 x 1024 bytes, bf16", _our_gpt, _their_gpt),
    Rival("resnet20, 128 images, fp32", _our_resnet, _their_resnet),
)
