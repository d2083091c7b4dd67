"""A PyTorch loop with DDP that prints its weights. With the argument "children", it starts some in each place."""

import sys

import forking
import torch
import torch.distributed as dist

import mpitrain.torch


def visit(place, *arguments, **keywords):
    if "children" in sys.argv:
        forking.visit(place, dist.get_rank(), *arguments, **keywords)


class Points:
    def __len__(self):
        return 8

    def __getitem__(self, index):
        if "children" in sys.argv and torch.utils.data.get_worker_info():
            forking.a_program_is_plain()
        return torch.full((300,), index / 8)


def use_model():
    model.module(torch.ones(300))
    if dist.get_world_size() > 1:
        forking.refused(lambda: dist.all_reduce(torch.ones(1)), state.world.barrier)


if __name__ == "__main__":
    dist.init_process_group("mpitrain")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(300, 300), gradient_as_bucket_view=True)
    optimiser = torch.optim.SGD(model.parameters(), lr=0.01)
    state = mpitrain.torch.State(f"runs/{sys.argv[1]}", model=model, optimiser=optimiser, progress="none")
    for step in state.steps(4):
        optimiser.zero_grad()
        model(Points()[step.number]).square().mean().backward()
        if step.number == 3:
            visit("loop", [model.module.weight.grad.numpy()], use_model)
        optimiser.step()
    batches = iter(torch.utils.data.DataLoader(Points(), num_workers=1))
    next(batches)
    (worker,) = batches._workers
    worker.terminate()
    worker.join()
    del batches
    plain = torch.nn.Linear(300, 1)
    optimiser = torch.optim.SGD(plain.parameters(), lr=0.01)
    state = mpitrain.torch.State(f"runs/{sys.argv[1]}-plain", model=plain, optimiser=optimiser, progress="none")
    for step in state.steps(Points(), global_batch=2, workers=1):
        optimiser.zero_grad()
        for x in step:
            step.backward(plain(x).square().mean())
        visit("step", [plain.weight.detach().numpy(), plain.weight.grad.numpy()])
        optimiser.step()
    if dist.get_rank() == 0:
        print(model.module.weight.sum().item(), plain.weight.sum().item())
