"""Batches read ahead: the same ones, in order, with their errors, in threads and in virtual time."""

import numpy as np
import pytest

from mpitrain import Trainer
from mpitrain.data import load
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES, mlp
from mpitrain.training.batches import Prefetch


class Later:
    """A background whose reads are done when they are waited for."""

    def __init__(self):
        self.begun = []

    def __call__(self, function):
        self.begun.append(function)
        return self

    def wait(self):
        return self.begun.pop()()


def test_one_read_ahead_and_none_twice():
    reads, background = [], Later()
    prefetch = Prefetch(background, lambda step: reads.append(step) or step * 10, end=4)
    assert prefetch.take(0) == 0 and reads == [0] and len(background.begun) == 1
    assert [prefetch.take(step) for step in (1, 2, 3)] == [10, 20, 30]
    assert reads == [0, 1, 2, 3] and not background.begun  # nothing beyond the end


def test_steps_out_of_order_and_again():
    background = Later()
    prefetch = Prefetch(background, lambda step: step, end=9)
    assert [prefetch.take(step) for step in (5, 2, 2, 3, 8, 0)] == [5, 2, 2, 3, 8, 0]
    assert len(background.begun) == 1
    prefetch.close()
    prefetch.close()
    assert not background.begun


def test_an_error_comes_at_its_own_step():
    def read(step):
        if step == 2:
            raise OSError("step 2")
        return step

    prefetch = Prefetch(Later(), read, end=9)
    assert (prefetch.take(0), prefetch.take(1)) == (0, 1)
    with pytest.raises(OSError, match="step 2"):
        prefetch.take(2)
    with pytest.raises(OSError, match="step 2"):
        prefetch.take(2)
    assert prefetch.take(1) == 1
    prefetch.close()  # the error of a step that nobody takes is nobody's


def reads_in_place(seconds, ranks=1):
    """Return the steps that wait for their read, if these take so many seconds."""
    now, begun, waited = 0.0, Later(), []

    def read(step):
        nonlocal now
        now += seconds[step]
        return step

    prefetch = Prefetch(begun, read, len(seconds), lambda: now, ranks)
    for step in range(len(seconds)):
        if not begun.begun:
            waited.append(step)
        assert prefetch.take(step) == step
    return waited


def test_quick_reads_need_no_thread_in_spite_of_a_slow_start_and_a_hiccup():
    assert len(reads_in_place([5.0, *[2e-5] * 500, 0.004, *[2e-5] * 498])) == 1000


@pytest.mark.parametrize("ranks", [1, 8, 4096])
@pytest.mark.parametrize("slow_every", [1, 10])
def test_slow_reads_hold_up_the_ranks_only_a_few_times(ranks, slow_every):
    seconds = np.where(np.arange(2000) % slow_every, 2e-5, 0.01).tolist()
    assert sum(seconds[step] for step in reads_in_place(seconds, ranks)) < (0.06 if ranks == 1 else 0.03)


def test_reads_that_have_become_quick_leave_the_thread():
    assert reads_in_place([0.001] * 100 + [2e-5] * 900)[-100:] == list(range(900, 1000))


def test_small_batches_of_a_mapped_file_start_no_thread(tmp_path, monkeypatch):
    np.savez(tmp_path / "rows.npz", x=np.random.default_rng(0).random((100, 4), np.float32), y=np.arange(100) % 3)
    samples = load(tmp_path / "rows.npz")
    assert samples.streamed
    monkeypatch.setattr(SoloWorld, "now", lambda world: 0.0)
    monkeypatch.setattr(SoloWorld, "background", lambda *_: pytest.fail("a thread was started"))
    with Trainer(SoloWorld(), mlp(4, 3, (5,)), CLASSES, samples, lr=0.1, global_batch=10) as trainer:
        assert [trainer.step().step for _ in range(3)] == [1, 2, 3]
