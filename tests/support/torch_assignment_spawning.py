"""Tests as a lecturer writes them with `mp.spawn`. They have the same results under plain pytest, over gloo."""

import os

import pytest
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

SIZE = int(os.environ.get("WORLD_SIZE", 2))


def work(rank, folder, before, after):
    assert rank != before, "before the group"
    dist.init_process_group("gloo", f"file://{folder}/meeting", rank=rank, world_size=SIZE)
    print(f"rank {rank} prints")
    assert rank != after, "before the sum"
    x = torch.ones(1)
    dist.all_reduce(x)
    torch.save(x, folder / f"{rank}.pt")


@pytest.mark.parametrize(("before", "after"), [(None, 1), (1, None), (None, None), (0, None), (None, 0)])
def test_sum(tmp_path, before, after):
    mp.spawn(work, (tmp_path, before, after), nprocs=SIZE)
    assert [torch.load(tmp_path / f"{rank}.pt").item() for rank in range(SIZE)] == [SIZE] * SIZE


def test_the_parent_catches(tmp_path):
    with pytest.raises(mp.ProcessRaisedException, match="before the group") as caught:
        mp.spawn(work, (tmp_path, 1, None), nprocs=SIZE)
    assert caught.value.error_index == 1


def test_without_joining_at_once(tmp_path):
    started = mp.spawn(work, (tmp_path, 1, None), nprocs=SIZE, join=False)
    while not started.join():
        pass


def test_the_parent_fails(tmp_path):
    mp.spawn(work, (tmp_path, None, None), nprocs=SIZE)
    assert torch.load(tmp_path / "1.pt").item() == 0


def test_at_last(tmp_path):
    mp.spawn(work, (tmp_path, None, None), nprocs=SIZE)
