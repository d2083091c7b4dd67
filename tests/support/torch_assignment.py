"""Tests as a lecturer writes them for torchrun, with what students get wrong. Those named `right` must pass."""

import time

import pytest
import torch
import torch.distributed as dist


def summed(count=3):
    x = torch.full((count,), dist.get_rank() + 1.0)
    dist.all_reduce(x)
    size = dist.get_world_size()
    assert (x == size * (size + 1) / 2).all()


def is_last():
    return dist.get_rank() == dist.get_world_size() - 1


class TestWithOneGroup:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def model(cls):
        dist.init_process_group("gloo")
        yield torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
        dist.destroy_process_group()

    def test_right_at_first(self):
        summed()

    @pytest.mark.parametrize("count", [3, 1_000_003])
    def test_one_rank_fails_before_a_collective(self, count):
        assert not is_last(), "the last rank"
        summed(count)

    def test_right_with_the_same_group(self, model):
        model(torch.full((1, 2), float(dist.get_rank()))).sum().backward()
        assert model.module.weight.grad.tolist() == [[pytest.approx((dist.get_world_size() - 1) / 2)] * 2]

    def test_one_rank_fails_before_ddp_sums(self):
        loss = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))(torch.ones(1, 2)).sum()
        assert not is_last(), "the last rank"
        loss.backward()

    def test_one_rank_fails_at_the_end(self):
        summed()
        assert not is_last(), "the last rank"

    def test_one_rank_fails_before_a_new_group(self):
        assert not is_last(), "the last rank"
        dist.new_group()

    def test_one_rank_fails_while_others_sleep(self):
        assert not is_last(), "the last rank"
        time.sleep(1000)

    def test_one_rank_fails_before_it_receives(self):
        if dist.get_rank() == 0:
            dist.send(torch.tensor([13.0]), dist.get_world_size() - 1)
        assert not is_last(), "the last rank"

    def test_right_message(self):
        x = torch.tensor([7.0 * (dist.get_rank() == 0)])
        if dist.get_rank() == 0:
            dist.send(x, dist.get_world_size() - 1)
        if is_last():
            dist.recv(x, 0)
            assert x.item() == 7

    def test_different_calls(self):
        dist.all_reduce(torch.ones(2 + is_last()))

    def test_deadlock(self):
        dist.recv(torch.ones(1), (dist.get_rank() + 1) % dist.get_world_size())

    @pytest.mark.xfail(strict=True)
    def test_expected(self):
        assert not is_last()
        summed()

    def test_right_in_a_new_group(self):
        dist.barrier(dist.new_group())
        summed(1_000_003)


def test_one_rank_fails_and_destroys_nothing():
    dist.init_process_group("gloo")
    assert not is_last(), "the last rank"
    summed()
    dist.destroy_process_group()


def test_right_at_last():
    dist.init_process_group("gloo")
    summed()
    dist.destroy_process_group()
