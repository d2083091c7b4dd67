"""A layer of a user that changes what travels between stages is named, on all ranks, and nobody waits for ever."""

from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, virtual
from mpitrain.data import Features, from_dataset
from mpitrain.models import CLASSES
from mpitrain.nn import GlobalAveragePool, Layer, Linear, Sequential

POINTS = np.random.default_rng(0).uniform(-1, 1, (64, 8)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0) * 1
SAMPLES = Features("signs", 2, POINTS, LABELS, POINTS[:8], LABELS[:8])


class Own(Layer):
    def __init__(self, forth=lambda x, call: x, back=lambda dy: dy):
        self._forth, self._back = forth, back

    def forward(self, x, call):
        return self._forth(x, call), x.shape

    def backward_input(self, shape, dy):
        return self._back(np.resize(dy, shape))


def in_training(change, since=0):
    return lambda x, call: change(x) if call.training and call.step >= since else x


def widened(x):
    return x.astype(np.float64)


def errors(layer, mesh="pipeline=2", ranks=2, at=0, **options):
    """Return the number of good steps and the error, which must be the same on all ranks."""

    def program(world):
        blocks = [Sequential(linear=Linear(8, 8)) for _ in range(4)]
        blocks[at] = Sequential(linear=Linear(8, 8), fine=Own(), own=layer(), after=Own())
        trainer = None
        with pytest.raises(UsageError) as raised:
            model = Sequential(**dict(zip("abcd", blocks, strict=True)))
            trainer = Trainer(world, model, CLASSES, SAMPLES, lr=0.1, global_batch=16, mesh=mesh, **options)
            for _ in range(3):
                trainer.step()
            trainer.evaluate()
        assert raised.value.agreed
        return trainer and trainer.done, str(raised.value)

    (found,) = set(virtual.run(program, ranks).results)
    return found


@pytest.mark.gate
@pytest.mark.thorough(except_for=["options2"])
@pytest.mark.parametrize(
    ("mesh", "ranks", "options"),
    [
        ("pipeline=2", 2, {}),
        ("pipeline=3", 3, {"microbatches": 4, "pipeline": "zero_bubble", "recompute": True}),
        ("pipeline=2", 2, {"microbatches": 2, "pipeline": "interleaved"}),
        ("pipeline=2", 2, {"reproducible": True, "freeze": ["a", "b"]}),
        ("data=2,pipeline=4", 8, {"microbatches": 2}),
    ],
)
def test_a_change_of_type_is_named_at_its_step(mesh, ranks, options):
    done, error = errors(partial(Own, in_training(widened, since=2)), mesh, ranks, **options)
    assert done == 2 and error.startswith("pipeline: layer a.own (Own) makes stage 0 send float64 of shape (")


def test_a_shorter_type_is_not_read_as_other_numbers():
    assert errors(partial(Own, in_training(lambda x: x.astype(np.float16))), "pipeline=4", 4) == (
        0,
        "pipeline: layer a.own (Own) makes stage 0 send float16 of shape (16, 8), expected float32 of shape (16, 8); "
        "return the same type for every batch, in training and in evaluation, as by .astype(x.dtype)",
    )


SENDS = "layer b.own (Own) makes stage 1 send float32 of shape"


@pytest.mark.thorough(except_for=["backward", "a type that does not travel"])
@pytest.mark.parametrize(
    ("layer", "at", "done", "line"),
    [
        (partial(Own, in_training(lambda x: x[:, :5])), 1, 0, f"{SENDS} (16, 5), expected"),
        (partial(Own, in_training(lambda x: x[1:])), 1, 0, f"{SENDS} (15, 8), expected"),
        (partial(Own, back=widened), 3, 0, "the backward of layer d.own (Own) makes stage 3 send float64"),
        (partial(Own, lambda x, call: widened(x) if call.step == 3 else x), 2, 3, "layer c.own (Own) makes stage 2"),
        (partial(Own, lambda x, call: x.astype("c8")), 2, None, "layer c.own (Own) makes stage 2 send complex64, "),
    ],
    ids=["shape", "rows", "backward", "evaluation", "a type that does not travel"],
)  # fmt: skip
def test_other_changes(layer, at, done, line):
    steps, error = errors(layer, "pipeline=4", 4, at)
    assert steps == done and error.startswith(f"pipeline: {line}")


def test_inputs_of_another_length_are_not_blamed_on_a_layer():
    def program(world):
        model = Sequential(a=Linear(8, 8), own=Own(), b=Linear(8, 8), pool=GlobalAveragePool())
        samples = from_dataset(list(zip(POINTS.reshape(16, 4, 8), LABELS, strict=False)))
        trainer = Trainer(world, model, CLASSES, samples, lr=0.1, global_batch=4, mesh="pipeline=2")
        with pytest.raises(UsageError, match=r"^pipeline: stage 0 gets float32 of shape \(2, 3, 8\) .* one length$"):
            trainer.predict(np.ones((2, 3, 8), np.float32))
        return trainer.step().loss  # it goes on

    assert np.isfinite(virtual.run(program, 2).results).all()
