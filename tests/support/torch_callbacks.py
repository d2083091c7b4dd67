"""Collectives in callbacks of futures, and tensors that change their size: mpirun -n 3 python torch_callbacks.py

Ranks are late at random. The reference is gloo with one collective at a time; else its order differs between ranks.
"""

import json
import random
import sys
import time
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, post_localSGD_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import (
    PowerSGDState,
    batched_powerSGD_hook,
    powerSGD_hook,
)

import mpitrain.torch  # noqa: F401 - makes the backend known

torch.set_num_threads(1)
dist.init_process_group("mpitrain")
rank, size, gloo = dist.get_rank(), dist.get_world_size(), dist.new_group(backend="gloo")
delays = random.Random(rank)
power = sys.modules[powerSGD_hook.__module__]
orthogonalize = power._orthogonalize  # takes only batches, but PyTorch's batched hook gives it a matrix, over gloo too
power._orthogonalize = lambda matrices, *rest: orthogonalize(matrices.view(-1, *matrices.shape[-2:]), *rest)


def dawdle():
    time.sleep(delays.choice([0, 0, 0.003]))


def low_rank(group):
    return PowerSGDState(group, matrix_approximation_rank=2, start_powerSGD_iter=2)


HOOKS = {
    "powerSGD": (powerSGD_hook, low_rank),
    "batched": (batched_powerSGD_hook, low_rank),
    "fp16 of powerSGD": (default_hooks.fp16_compress_wrapper(powerSGD_hook), low_rank),
    "bf16 of allreduce": (default_hooks.bf16_compress_wrapper(default_hooks.allreduce_hook), lambda group: group),
    "fp16": (default_hooks.fp16_compress_hook, lambda group: group),
    "local": (
        post_localSGD_hook.post_localSGD_hook,
        lambda group: post_localSGD_hook.PostLocalSGDState(group, group, 2),
    ),
}


def learnt(hook, state_of, group):
    def late_hook(state, bucket):
        dawdle()
        future = hook(state, bucket)
        if group is gloo:
            future.wait()
        return future

    torch.manual_seed(0)
    plain = nn.Sequential(*(nn.Linear(30, 30) for _ in range(4)))
    first = nn.utils.parameters_to_vector(plain.parameters()).detach()
    model = nn.parallel.DistributedDataParallel(plain, process_group=group, bucket_cap_mb=0.003)
    model.register_comm_hook(state_of(group), late_hook)
    optimiser = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(1 + rank)
    for _ in range(5):
        optimiser.zero_grad()
        model(torch.randn(8, 30)).square().sum().div(8).backward()
        optimiser.step()
    return nn.utils.parameters_to_vector(plain.parameters()).detach() - first


def check_trees_of_callbacks():
    """All sums have one size, so that only their values show a wrong order."""
    draw, futures, sums = random.Random(0), [], {}

    def start(number):
        sums[number] = torch.tensor([float(number)])
        return dist.all_reduce(sums[number], async_op=True).get_future()

    def callback(number, how, _):
        dawdle()
        future = start(number)
        if how == "nests":
            future = future.then(partial(callback, -number, "waits"))
        if how != "returns":
            future.wait()

    for number in range(1, 200):
        dawdle()
        if not futures or draw.random() < 0.3:
            futures.append(start(number))
        else:
            how = draw.choice(["waits", "nests", "returns"])
            earlier = draw.choice([*futures[-5:], torch.futures.collect_all(futures[-2:])])
            futures.append(earlier.then(partial(callback, number, how)))
    torch.futures.wait_all(futures)
    start(200).wait()
    assert {number: total.item() for number, total in sums.items()} == {number: number * size for number in sums}


def check_resizes():
    """The same calls again and again, while their tensors move in memory."""
    draw = random.Random(0)
    for dtype in (torch.float32, torch.bfloat16, torch.int64):
        own, whole = torch.empty(0, dtype=dtype), torch.empty(0, dtype=dtype)
        for step in range(12):
            count = draw.choice([3, 100_000])
            for tensor in (own, whole):
                tensor.untyped_storage().resize_(0)
            bystander = torch.zeros(count, dtype=dtype)
            dist.all_reduce(own.resize_(0).resize_(count).fill_(step))
            dist.broadcast(own, step % size)
            dist.all_gather_into_tensor(whole.resize_(0).resize_(size * count), own)
            if size > 1:
                sent = dist.isend(whole[:count], (rank + 1) % size)
                dist.recv(own.zero_(), (rank - 1) % size)
                sent.wait()
            assert (whole == step * size).all() and (own == step * size).all() and not bystander.any()


check_trees_of_callbacks()
check_resizes()
errors = {}
for name, (hook, state_of) in HOOKS.items():
    found, expected = (learnt(hook, state_of, group) for group in (dist.group.WORLD, gloo))
    errors[name] = ((found - expected).norm() / expected.norm()).item()
if rank == 0:
    print(json.dumps(errors))
