"""A program may fill the arrays of its batches again, and its stream must differ between the ranks."""

import threading
import time
from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, nn, optim, virtual
from mpitrain.data import Features, Stream, from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.training.batches import Batches

X = np.random.default_rng(0).standard_normal((40, 3)).astype(np.float32)
Y = np.tanh(X[:, :2] * X[:, 1:])


def build():
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))


class Points:
    """If it `reuses` its arrays, all that it returns lies in the same two buffers."""

    count, test_count = 29, 11

    def __init__(self, reuses, **traits):
        self.reuses, self.buffers = reuses, (np.empty_like(X), np.empty_like(Y))
        vars(self).update(traits)

    def filled(self, *arrays):
        if not self.reuses:
            return arrays
        for buffer, array in zip(self.buffers, arrays, strict=True):
            buffer[: len(array)] = array
        return tuple(buffer[: len(arrays[0])] for buffer in self.buffers)

    def batch(self, indices):
        return self.filled(X[:29][indices], Y[:29][indices])

    def test_batch(self, indices):
        return self.filled(X[29:][indices], Y[29:][indices])

    def __len__(self):
        return 40

    def __getitem__(self, number):
        return tuple(array[0] for array in self.filled(X[[number]], Y[[number]]))


def collated(reuses):
    points = Points(reuses)
    return from_dataset(range(40), 0.25, collate=lambda numbers: points.filled(X[numbers], Y[numbers]))


def streamed(reuses):
    points = Points(reuses)
    return Stream(lambda step: points.batch(slice(step, step + 9)), 4, held_out=points.test_batch(slice(None)))


SOURCES = {
    "counted": Points,
    "fixed": partial(Points, predictions=1),
    "read_ahead": partial(Points, streamed=True),
    "items": lambda reuses: from_dataset(Points(reuses), 0.25),
    "collated": collated,
    "stream": streamed,
}
WAYS = {
    "microbatches": (1, {"microbatches": 3}),
    "pipeline": (2, {"mesh": "pipeline=2", "microbatches": 3}),
    "lbfgs": (1, {"optimiser": optim.LBFGS, "microbatches": 2}),
}


@pytest.mark.thorough(except_for=["microbatches"])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("source", SOURCES)
def test_samples_that_reuse_their_arrays_train_like_those_that_return_new_ones(source, way):
    ranks, options = WAYS[way]

    def program(world, reuses):
        size = {} if source == "stream" else {"global_batch": 9}
        with Trainer(world, build(), NUMBERS, SOURCES[source](reuses), lr=0.1, **size, **options) as trainer:
            return [(trainer.step().loss, trainer.evaluate().loss) for _ in range(4)]

    new, reused = (virtual.run(partial(program, reuses=one), ranks).results for one in (False, True))
    assert reused == new


def test_held_out_samples_are_not_read_while_a_thread_fills_their_buffer():
    class Slow(Points):
        is_reading = False
        has_begun = threading.Event()

        def batch(self, indices):
            if threading.current_thread() is not threading.main_thread():
                self.is_reading = True
                self.has_begun.set()
                time.sleep(0.05)  # the work of a slow read
                self.is_reading = False
            return super().batch(indices)

        def test_batch(self, indices):
            assert not self.is_reading
            return super().test_batch(indices)

    with Trainer(SoloWorld(), build(), NUMBERS, Slow(True, streamed=True), lr=0.1, global_batch=9) as trainer:
        trainer.step()
        Slow.has_begun.wait()
        trainer.evaluate()


def test_the_batches_of_built_in_samples_are_not_copied():
    samples = Features("points", None, X[:29], Y[:29], X[29:], Y[29:])
    batch = samples.batch(np.arange(4))
    assert np.shares_memory(Batches(SoloWorld(), samples, 4, 1).checked(batch).inputs, batch[0])


def steps_on(ranks, rows, **options):
    """Return what each rank says after 4 steps, in which it has the `rows(trainer, step)`."""

    def program(world):
        stream = Stream(lambda step: (X[rows(trainer, step)], Y[rows(trainer, step)]), 4, example=X)
        trainer = Trainer(world, build(), NUMBERS, stream, lr=0.1, **options)
        try:
            return [trainer.step() for _ in range(4)] and "trained"
        except UsageError as error:
            return str(error)

    return set(virtual.run(program, ranks).results)


def seeded_by(*sides):
    return lambda trainer, step: np.random.default_rng([step, *(trainer.mesh.at[one] for one in sides)]).choice(40, 4)


@pytest.mark.thorough(except_for=["3-None-seeds0-data-world.rank"])
@pytest.mark.parametrize(
    ("ranks", "mesh", "seeds", "who", "remedy"),
    [
        (3, None, (), "data", "world.rank"),
        (4, "data=2,shard=2", ("data",), "shard", "world.rank"),
        (4, "data=2,shard=2", ("shard",), "data", "world.rank"),
        (4, "data=2,pipeline=2", (), "data", 'mesh.at["data"]'),
    ],
)
def test_a_stream_that_is_the_same_on_several_ranks_is_refused(ranks, mesh, seeds, who, remedy):
    assert steps_on(ranks, seeded_by(*seeds), mesh=mesh) == {
        f"stream: the {who} ranks have had the same batches up to step 3, expected other samples on each; seed them "
        f"by {remedy}"
    }
    assert steps_on(ranks, seeded_by("data", "shard"), mesh=mesh) == {"trained"}


@pytest.mark.parametrize(
    ("rows", "mesh"),
    [
        (lambda trainer, step: slice(9), None),
        (lambda trainer, step: slice(9 if step == 3 else 0), None),
        (lambda trainer, step: slice(step, 9 + trainer.world.rank * (step > 1)), None),
        (seeded_by(), "tensor=2"),
    ],
    ids=["constant", "empty", "same_start", "one_replica"],
)
def test_ranks_may_have_some_batches_in_common(rows, mesh):
    assert steps_on(2, rows, mesh=mesh) == {"trained"}
