"""A program for mpi4py and PyTorch, whose ranks set different states and then communicate. Rank 0 prints all results.

test_virtual_ranks.py runs it under mpirun and on virtual ranks.
"""

import asyncio
import json
import signal
import sys
import threading
from contextlib import nullcontext

import torch
from mpi4py import MPI
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

comm = MPI.COMM_WORLD
rank = comm.rank


def meet():
    """Let all other ranks run, whichever comes first."""
    comm.Barrier()
    comm.Barrier()


def trained(model, x):
    loss = model(x).square().mean()
    if loss.requires_grad:
        loss.backward()
    return [str(loss.dtype), loss.item(), [one.grad.sum().item() for one in model.parameters() if one.grad is not None]]


def generator():
    torch.manual_seed(0)
    meet()
    first = torch.nn.functional.dropout(torch.ones(8))
    with torch.random.fork_rng():
        torch.manual_seed(rank)
        meet()
        forked = torch.randn(3)
    meet()
    return [first.tolist(), forked.tolist(), torch.randn(3).tolist(), torch.initial_seed()]


def loaders():
    class Noisy(torch.utils.data.Dataset):
        def __len__(self):
            return 6

        def __getitem__(self, index):
            return index + torch.rand(())

    found = []
    torch.manual_seed(rank)
    for options in ({}, {"num_workers": 1, "multiprocessing_context": "fork"}):
        for batch in torch.utils.data.DataLoader(Noisy(), 2, shuffle=True, **options):
            meet()
            found += batch.tolist()
    return found


class Doubling(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, arguments=(), keywords=None):
        result = function(*arguments, **(keywords or {}))
        return 2 * result if function is torch.nn.functional.linear else result


def modes():
    each = [
        lambda: torch.autocast("cpu", torch.bfloat16),
        torch.inference_mode,
        torch.no_grad,
        Doubling,
        lambda: FlopCounterMode(display=False),
        lambda: torch.autograd.graph.saved_tensors_hooks(torch.Tensor.half, torch.Tensor.float),
    ]
    found = []
    for turn, make in enumerate(2 * each):
        torch.manual_seed(1)
        model, x = torch.nn.Linear(3, 2), torch.randn(4, 3)
        with make() if rank == turn // len(each) else nullcontext() as mode:
            meet()
            found.append(trained(model, x))
            meet()
        found.append(mode.get_total_flops() if isinstance(mode, FlopCounterMode) else None)
    return found


def settings():
    each = [
        (torch.set_default_dtype, torch.float64, torch.float32),
        (torch.set_default_device, "meta", None),
        (torch.set_grad_enabled, False, True),
        (torch.use_deterministic_algorithms, True, False),
        (torch.set_anomaly_enabled, True, False),
        (torch.set_float32_matmul_precision, "medium", "highest"),
        (torch.backends.cuda.enable_flash_sdp, False, True),
        (lambda value: setattr(torch.backends.mkldnn, "enabled", value), False, True),
        (lambda digits: torch.set_printoptions(precision=digits), 2, 4),
    ]
    found = []
    for turn, (put, value, default) in enumerate(2 * each):
        if rank == turn // len(each):
            put(value)
        meet()
        x = torch.as_tensor([1 / 3])
        flags = [torch.is_grad_enabled(), torch.are_deterministic_algorithms_enabled(), torch.is_anomaly_enabled()]
        flags += [torch.backends.mkldnn.enabled, torch.backends.cuda.flash_sdp_enabled()]
        found.append([repr(x), str(x.dtype), torch.get_float32_matmul_precision(), *flags])
        meet()
        put(default)
    return found


def global_hooks():
    with torch.nn.modules.module.register_module_forward_hook(lambda module, x, y: y + 1 + rank):
        meet()
        found = torch.nn.Identity()(torch.zeros(())).item()
        meet()
    return found


class Summed(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return comm.allreduce(x.detach())

    @staticmethod
    def backward(context, gradient):
        return comm.allreduce(gradient)


def messages_in_backward():
    torch.manual_seed(rank)
    first, second = torch.nn.Linear(3, 3), torch.nn.Linear(3, 1)
    parameters = [*first.parameters(), *second.parameters()]
    for one in parameters:
        one.register_post_accumulate_grad_hook(lambda one: comm.Allreduce(MPI.IN_PLACE, one.grad.numpy()))
    for is_reentrant in (False, True):
        x = torch.randn(4, 3, requires_grad=True)
        hidden = checkpoint(lambda x: torch.dropout(Summed.apply(first(x)), 0.5, True), x, use_reentrant=is_reentrant)
        second(hidden).square().sum().backward()
    return [one.grad.tolist() for one in parameters]


def main_thread():
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    meet()
    return [threading.current_thread().name, threading.Thread().daemon, asyncio.run(asyncio.sleep(0, "ran"))]


def packages():
    meet()
    return [name in sys.modules for name in ("torch.ops", "torch.classes", "torch.backends.cudnn")]


meet()  # in the middle of an import, if another script imports this one
CHECKS = generator, loaders, modes, settings, global_hooks, messages_in_backward, main_thread, packages
results = {check.__name__: comm.gather(check()) for check in CHECKS}
if rank == 0:
    print(json.dumps(results))
