"""A loop on the second device of counting_device.cpp, beside the same on the CPU: torch_on_device.py LIBRARY.

Rank 0 prints what it has counted, as JSON.
"""

import ctypes
import json
import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import _create_work_from_future
from torch_resumes import Average

import mpitrain.torch
from mpitrain.torch.engine import WORLD

library = ctypes.CDLL(sys.argv[1])
copies, copied = (ctypes.c_int64.in_dll(library, name) for name in ("copies", "copied_bytes"))
allocated = (ctypes.c_int64 * 2).in_dll(library, "allocated_bytes")
generators = [torch.Generator(), torch.Generator()]
torch.utils.rename_privateuse1_backend("counting")
module = SimpleNamespace(
    is_available=lambda: True,
    device_count=lambda: 2,
    current_device=lambda: 0,
    _is_in_bad_fork=lambda: False,
    manual_seed_all=lambda seed: [one.manual_seed(seed) for one in generators],
    get_rng_state=lambda device="counting": generators[torch.device(device).index or 0].get_state(),
    set_rng_state=lambda state, device="counting": generators[torch.device(device).index or 0].set_state(state),
)
torch._register_device_module("counting", module)
torch.accelerator.current_stream = lambda *_: SimpleNamespace(is_capturing=lambda: False)


class Direct(dist.ProcessGroup):
    """Sums in a device's memory, as NCCL does."""

    calls = 0

    def allreduce(self, tensors, options=None):
        (tensor,), before = tensors, (copies.value, copied.value)
        tensor.copy_(torch.from_numpy(WORLD.allreduce(tensor.cpu().numpy())))
        copies.value, copied.value = before
        Direct.calls += 1
        done = torch.futures.Future()
        done.set_result(tensors)
        return _create_work_from_future(done)


dist.Backend.register_backend("direct", lambda store, rank, size, timeout: Direct(rank, size), devices=["counting"])
dist.init_process_group("counting:direct", store=dist.HashStore(), rank=WORLD.rank, world_size=WORLD.size)


def train(folder, device, epochs, **options):
    """Return the model's state, what the device's generator gave after each step, and the counts of the third step."""
    torch.manual_seed(0)
    layers = (layer for _ in range(53) for layer in (nn.Linear(32, 32, bias=False), nn.BatchNorm1d(32)))
    model, points = nn.Sequential(*layers).double().to(device), torch.randn(210, 32).double()
    model[0].unused = nn.Parameter(torch.ones(3).double().to(device))
    optimiser, average = torch.optim.Adam(model.parameters(), 1e-6, foreach=False), Average(model)
    state = mpitrain.torch.State(folder, progress="none", model=model, optimiser=optimiser, average=average)
    drawn, counted = [], {}
    for step in state.steps(points, global_batch=70, epochs=epochs, **options):
        copies.value = copied.value = Direct.calls = 0
        optimiser.zero_grad()
        for x in step:
            step.backward(model(x.to(device)).square().mean())
        optimiser.step()
        average.update(model)
        drawn.append(torch.rand(1, generator=generators[1]).item())
        if step.number == 3:
            share = copied.value / sum(one.nbytes for one in model.parameters())
            counted = {"copies": copies.value, "models_copied": share, "sums": Direct.calls}
    assert model[0].unused.grad is None and {one.device for one in average.shadows} == {torch.device(device)}
    return torch.cat([one.cpu().ravel() for one in (*model.state_dict().values(), *average.shadows)]), drawn, counted


_, first, counts = train("run", "counting:1", 1)
found, second, _ = train("run", "counting:1", 2)
whole, drawn, _ = train("whole", "counting:1", 2)
torch.manual_seed(0)
assert torch.equal(found, whole) and first + second == drawn == torch.rand(6, generator=generators[1]).tolist()
torch.testing.assert_close(found, train("cpu", "cpu", 2)[0], rtol=0, atol=1e-9)
named = train("named", "counting:1", 1, algorithm="ring")[2]
if WORLD.rank == 0:
    print(json.dumps(counts | {"on_device_0": allocated[0], "named": named}))
