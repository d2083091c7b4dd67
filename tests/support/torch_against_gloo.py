"""Random calls of torch.distributed, over gloo and over our backend: mpirun -n 3 python torch_against_gloo.py CASES

A case is a call, a dtype, a shape, an op, a mode of autograd and perhaps a late rank; every tensor draws its own
strides. gloo gets the same values without gaps, since it silently mixes up those that have some. Where it answers, ours
must agree, and must leave the memory between the elements alone. Rank 0 prints the differences, and how often gloo
answered, as JSON.
"""

import contextlib
import json
import math
import random
import sys
import time
import warnings
from collections import Counter
from datetime import timedelta
from functools import partial

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from deadlines import LIMIT
from torch.autograd import forward_ad
from torch.distributed import ReduceOp

import mpitrain.torch  # noqa: F401 - makes the backend known

DTYPES = [
    getattr(torch, name)
    for name in [
        "float32",
        "float64",
        "float16",
        "bfloat16",
        "int8",
        "uint8",
        "int16",
        "int32",
        "int64",
        "bool",
        "complex64",
        "complex128",
    ]
]
SHAPES = [(), (0,), (1,), (7,), (1, 1), (0, 3), (3, 0), (1, 5), (5, 1), (2, 3, 5), (1, 2, 3, 2), (1009,), (257, 131)]
OPS = ["SUM", "SUM", "AVG", "MAX", "MIN", "PRODUCT", "BAND", "BOR", "BXOR"]
LAYOUTS = ["contiguous", "column", "transposed", "offset", "numpy", "expanded"]
MODES = ["grad", "no_grad", "inference", "leaf", "result", "backward", "forward_ad", "func.grad", "autocast"]
GAP = 1
"""What lies between the elements of a strided tensor."""


class Case:
    """What all ranks draw alike from the seed; `make` gives a rank's tensors."""

    def __init__(self, seed, group, strided):
        draw = random.Random(seed)
        self.call = CALLS[seed % len(CALLS)]
        self.group, self.rank, self.size = group, dist.get_rank(group), dist.get_world_size(group)
        self.dtype, self.shape, self.op_name, self.mode = map(draw.choice, (DTYPES, SHAPES, OPS, MODES))
        if self.mode == "func.grad" and self.call in (objects, gradients):  # which PyTorch refuses with any backend
            self.mode = "grad"
        self.root, self.late, self.waits = draw.randrange(self.size), draw.randrange(8 * self.size), draw.random() < 0.5
        self.rows = [[draw.choice([0, 1, 2, 5]) for _ in range(self.size)] for _ in range(self.size)]
        self.op, self.sparse_dims = getattr(ReduceOp, self.op_name), draw.choice([1, 2])
        self._values = torch.Generator().manual_seed(1000 * seed + self.rank)
        self._layouts = random.Random(f"{seed} {self.rank}") if strided else None
        self.layouts, self.gaps = [], []

    def __str__(self):
        return f"{self.call.__name__} {self.dtype} {self.shape} {self.op_name} {self.mode} {self.layouts}"

    def values(self, shape):
        """Small integers, whose sums and products are exact in any order."""
        values = torch.randint(-2, 3, shape, generator=self._values)
        return (values + 1j * (values % 2) if self.dtype.is_complex else values).to(self.dtype)

    def make(self, shape=None, written=True):
        shape = self.shape if shape is None else shape
        values, same = self.values(shape), torch.randint(8, (), generator=self._values) == 0
        if same and values.numel():
            values = values.flatten()[0].expand(shape).clone()
        layout = "contiguous" if self._layouts is None else self._layouts.choice(LAYOUTS)
        self.layouts.append(layout)
        tensor = self._laid_out(values, layout, expanded=same and not written)
        if self.mode in ("leaf", "result") and (self.dtype.is_floating_point or self.dtype.is_complex):
            tensor = tensor.detach().requires_grad_()
            return tensor.clone() if self.mode == "result" else tensor
        if self.mode == "forward_ad" and self.dtype.is_floating_point and layout != "expanded":
            return forward_ad.make_dual(tensor, torch.ones_like(tensor))
        return tensor

    def _laid_out(self, values, layout, expanded):
        if layout == "column":
            table = torch.full((*values.shape, 3), GAP, dtype=self.dtype)
            self.gaps.append(table[..., ::2])
            return table[..., 1].copy_(values)
        if layout == "offset":
            line = torch.full((values.numel() + 2,), GAP, dtype=self.dtype)
            self.gaps += [line[0], line[-1]]
            return line[1:-1].view(values.shape).copy_(values)
        if layout == "transposed":
            backwards = list(range(values.dim()))[::-1]
            return values.permute(backwards).contiguous().permute(backwards)
        if layout == "numpy" and self.dtype != torch.bfloat16:  # whose empty arrays have strides of 0
            kind = str(self.dtype).removeprefix("torch.")
            return torch.from_numpy(np.zeros(values.shape, kind)).copy_(values) if self.mode != "func.grad" else values
        if layout == "expanded" and expanded and values.numel():
            return values.flatten()[0].expand(values.shape)
        return values

    def parts(self, rows=None, written=True):
        shapes = [self.shape] * self.size if rows is None else [(count, *self.shape) for count in rows]
        return [self.make(shape, written) for shape in shapes]

    def run(self, function, *arguments, **options):
        """Call it, as a late rank perhaps, at once or as a work."""
        if self.late == self.rank:
            time.sleep(0.005)
        work = function(*arguments, **options, group=self.group, async_op=not self.waits)
        if work is not None:
            work.wait()


def all_reduce(case):
    case.run(dist.all_reduce, tensor := case.make(), case.op)
    return tensor


def all_reduce_coalesced(case):
    case.run(dist.all_reduce_coalesced, tensors := [case.make(), case.make((3,))], case.op)
    return tensors


def all_reduce_sparse(case):
    """With entries that are zero, entries that occur twice, and ranks that have none; a dense call follows at once."""
    count = case.rows[0][case.rank]
    indices = torch.tensor([[(row * (case.rank + 1) + dim) % 3 for row in range(count)] for dim in range(2)]).long()
    shape = (*(3,) * case.sparse_dims, *case.shape[:1])
    values = case.values((count, *case.shape[:1]))
    sparse, dense = torch.sparse_coo_tensor(indices[: case.sparse_dims], values, shape), torch.ones(2)
    if case.late == case.rank:
        time.sleep(0.005)
    for work in [dist.all_reduce(tensor, group=case.group, async_op=True) for tensor in (sparse, dense)]:
        work.wait()
    return sparse._indices(), sparse._values(), sparse.is_coalesced(), dense


def broadcast(case):
    case.run(dist.broadcast, tensor := case.make(written=case.rank != case.root), group_src=case.root)
    return tensor


def reduce(case):
    case.run(dist.reduce, tensor := case.make(), op=case.op, group_dst=case.root)
    return tensor if case.rank == case.root else None


def all_gather(case):
    case.run(dist.all_gather, parts := case.parts(), own := case.make(written=False))
    return parts, own


def all_gather_coalesced(case):
    parts = [[case.make(), case.make((2,))] for _ in range(case.size)]
    case.run(dist.all_gather_coalesced, parts, [case.make(written=False), case.make((2,))])
    return parts


def all_gather_into_tensor(case):
    case.run(dist.all_gather_into_tensor, whole := case.make((case.size * 2, *case.shape)), case.make((2, *case.shape)))
    return whole


def all_gather_in_place(case):
    whole = case.make((case.size, *case.shape))
    case.run(dist.all_gather_into_tensor, whole, whole[case.rank : case.rank + 1])
    return whole


def gather(case):
    parts = case.parts() if case.rank == case.root else None
    case.run(dist.gather, own := case.make(written=False), parts, group_dst=case.root)
    return parts, own


def gather_single(case):
    """Which gloo may lack, and PyTorch before 2.14 does: there `gather` stands for it."""
    is_root, own = case.rank == case.root, case.make((1, *case.shape), written=False)
    whole = case.make((case.size, *case.shape)) if is_root else None
    if case.group is dist.group.WORLD and hasattr(dist, "gather_single"):
        case.run(dist.gather_single, own, whole, group_dst=case.root)
    else:
        case.run(dist.gather, own, list(whole.detach().split(1)) if is_root else None, group_dst=case.root)
    return whole, own


def scatter(case):
    parts = case.parts(written=False) if case.rank == case.root else None
    case.run(dist.scatter, own := case.make(), parts, group_src=case.root)
    return parts, own


def reduce_scatter(case):
    case.run(dist.reduce_scatter, own := case.make(), case.parts(written=False), case.op)
    return own


def reduce_scatter_unequal(case):
    own = case.make((case.rows[0][case.rank], *case.shape))
    case.run(dist.reduce_scatter, own, case.parts(case.rows[0], written=False), case.op)
    return own


def reduce_scatter_tensor(case):
    own, whole = case.make((1, *case.shape)), case.make((case.size, *case.shape), written=False)
    case.run(dist.reduce_scatter_tensor, own, whole, case.op)
    return own, whole


def all_to_all_single(case):
    taken, given = (case.make((2 * case.size, *case.shape), written) for written in (True, False))
    case.run(dist.all_to_all_single, taken, given)
    return taken, given


def all_to_all_single_unequal(case):
    sent, received = case.rows[case.rank], [rows[case.rank] for rows in case.rows]
    taken, given = case.make((sum(received), *case.shape)), case.make((sum(sent), *case.shape), written=False)
    case.run(dist.all_to_all_single, taken, given, received, sent)
    return taken


def all_to_all(case):
    taken, given = case.parts(), case.parts(written=False)
    # gloo's thread rewrites the history of `taken` while autograd adds a hook to it, which may crash PyTorch 2.13.
    races = case.mode == "result" and case.group is not dist.group.WORLD
    case.run(dist.all_to_all, *([one.detach() if races else one for one in parts] for parts in (taken, given)))
    return taken


def messages(case):
    """Around the ring, with two tags that are received in the other order."""
    left, right = (case.rank - 1) % case.size, (case.rank + 1) % case.size
    taken, given = [case.make(), case.make()], [case.make(written=False), case.make(written=False)]
    if case.late == case.rank:
        time.sleep(0.005)
    operations = [dist.P2POp(dist.isend, given[tag], group=case.group, tag=tag, group_peer=right) for tag in (0, 1)]
    operations += [dist.P2POp(dist.irecv, taken[tag], group=case.group, tag=tag, group_peer=left) for tag in (1, 0)]
    for work in dist.batch_isend_irecv(operations) if case.size > 1 else ():
        work.wait()
    return taken


def message_from_anybody(case):
    tensor = case.make(case.shape if math.prod(case.shape) else (2,))  # gloo hangs on an empty one
    if case.size > 1 and case.rank == case.root:
        dist.send(tensor, group=case.group, group_dst=(case.root + 1) % case.size)
    elif case.size > 1 and case.rank == (case.root + 1) % case.size:
        return dist.recv(tensor, group=case.group), tensor
    return tensor


def objects(case):
    own, root, group = {"rank": case.rank, "values": case.values(case.shape).tolist()}, case.root, case.group
    everyone, at_root, sent, scattered = [None] * case.size, [None] * case.size, [own, case.rank], [None]
    dist.all_gather_object(everyone, own, group)
    dist.gather_object(own, at_root if case.rank == root else None, group=group, group_dst=root)
    dist.broadcast_object_list(sent, group=group, group_src=root)
    dist.scatter_object_list(scattered, everyone[::-1], group=group, group_src=root)
    case.run(dist.barrier)
    return repr((everyone, at_root, sent, scattered))


def coalescing_manager(case):
    tensors = [case.make(), case.make((3,))]
    with dist._coalescing_manager(case.group):
        for tensor in tensors:
            dist.all_reduce(tensor, case.op, case.group)
    return tensors


def results_of_works(case):
    """What works and their futures return, and the short forms of a group's methods."""
    tensor, parts, group = torch.ones(2) * case.rank, [torch.zeros(2) for _ in range(case.size)], case.group
    works = [
        dist.all_reduce(tensor.clone(), group=group, async_op=True),
        dist.broadcast(tensor.clone(), group=group, group_src=case.root, async_op=True),
        dist.all_gather(parts, tensor, group=group, async_op=True),
        group.allreduce(tensor.clone()),
        group.allreduce([tensor.clone()], ReduceOp.MAX),
        group.broadcast(tensor.clone(), case.root),
        group.allgather([part.clone() for part in parts], tensor),
        group.scatter(tensor.clone(), [tensor + rank for rank in range(case.size) if case.rank == 0], 0),
    ]
    return [(work.wait(), work.is_completed(), work.result(), work.get_future().wait()) for work in works]


def functional_collectives(case):
    """The result of one call is the input of the next, and of a call in place."""
    total = functional.all_reduce(case.make((case.size, *case.shape)), case.op_name.lower(), case.group)
    whole = functional.all_gather_tensor(functional.reduce_scatter_tensor(total, "sum", 0, case.group), 0, case.group)
    swapped = functional.all_to_all_single(whole, None, None, case.group)
    case.run(dist.broadcast, swapped, group_src=case.root)
    return swapped + swapped


def gradients(case):
    """Through the differentiable calls; and a call in place does not spoil what autograd has saved."""
    tensor = torch.full(case.shape, case.rank + 1.0, requires_grad=True)
    saved = tensor.detach().clone()
    loss = (tensor * saved).sum() + differentiable.all_reduce(tensor, group=case.group).square().sum()
    loss = loss + sum(part.sum() for part in differentiable.all_gather(tensor * 2, case.group))
    case.run(dist.all_reduce, saved)
    return torch.autograd.grad(loss, tensor)


CALLS = [
    all_reduce, all_reduce_coalesced, all_reduce_sparse, broadcast, reduce, all_gather, all_gather_coalesced,
    all_gather_into_tensor, all_gather_in_place, gather, scatter, reduce_scatter, reduce_scatter_unequal,
    reduce_scatter_tensor, all_to_all_single, all_to_all_single_unequal, all_to_all, messages, message_from_anybody,
    objects, coalescing_manager, results_of_works, functional_collectives, gradients, gather_single,
]  # fmt: skip

CONTEXTS = {
    "no_grad": torch.no_grad,
    "inference": torch.inference_mode,
    "forward_ad": forward_ad.dual_level,
    "autocast": partial(torch.autocast, "cpu"),
}


def in_mode(case):
    """Return what the call gives in the case's mode of autograd, as lists."""
    found = []

    def call(gradient=None):
        found.append(as_lists(case.call(case)))
        assert all(bool((gap == GAP).all()) for gap in case.gaps), "it has written between the elements"

    if case.mode == "backward":
        start = torch.ones((), requires_grad=True)
        start.register_hook(call)
        start.backward()
    elif case.mode == "func.grad" and case.group is dist.group.WORLD:  # there gloo fails, on some ranks only
        torch.func.grad(lambda start: call() or start)(torch.ones(()))
    else:
        with CONTEXTS.get(case.mode, contextlib.nullcontext)():
            call()
    return found[0]


def as_lists(found):
    if isinstance(found, (list, tuple)):
        return [as_lists(one) for one in found]
    if not isinstance(found, torch.Tensor):
        return found
    with torch._C._DisableFuncTorch():
        while torch._C._functorch.is_gradtrackingtensor(found):
            found = torch._C._functorch.get_unwrapped(found)
        return [str(found.dtype), found.requires_grad, found.detach().to(torch.complex128).numpy()]


def agree(ours, theirs, tolerance):
    if isinstance(theirs, list):
        return len(ours) == len(theirs) and all(agree(*pair, tolerance) for pair in zip(ours, theirs, strict=True))
    if isinstance(theirs, np.ndarray):
        return ours.shape == theirs.shape and np.allclose(ours, theirs, rtol=tolerance, atol=0)
    return ours == theirs


def main(cases, first=0):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    dist.init_process_group("mpitrain", timeout=timedelta(seconds=LIMIT))
    gloo, differences, answered = dist.new_group(backend="gloo", timeout=timedelta(seconds=LIMIT)), [], Counter()
    for seed in range(first, first + cases):
        try:
            expected, refused = in_mode(Case(seed, gloo, strided=False)), torch.zeros(1)
        except (RuntimeError, ValueError, TypeError):
            refused = torch.ones(1)
            dist.distributed_c10d._world.pg_coalesce_state.clear()  # which an error leaves behind
        dist.all_reduce(refused, group=gloo)
        if refused:
            continue
        case = Case(seed, dist.group.WORLD, strided=True)
        answered.update([case.call.__name__, str(case.dtype), case.mode])
        try:
            found = in_mode(case)
        except Exception as error:
            error.add_note(f"seed {seed}: {case}")
            raise
        rounds = case.op_name == "AVG" and (case.dtype.is_floating_point or case.dtype.is_complex)
        if not agree(found, expected, 2 * torch.finfo(case.dtype).eps * math.sqrt(case.size) if rounds else 0):
            differences.append(f"seed {seed}, rank {case.rank}: {case}")
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, differences)
    if dist.get_rank() == 0:
        names = [*(call.__name__ for call in CALLS), *map(str, DTYPES), *MODES]
        differences = [line for lines in everyone for line in lines]
        print(json.dumps({"differences": differences, "answered": {name: answered[name] for name in names}}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
