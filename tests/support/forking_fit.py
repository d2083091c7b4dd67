"""Trains in several ways, and prints the weights. With the argument "children", it starts some in each place."""

import subprocess
import sys
import threading

import forking
import numpy as np

import mpitrain
from mpitrain import Learner, nn
from mpitrain.callbacks import Callback
from mpitrain.data import Stream
from mpitrain.models import CLASSES, Task

world = mpitrain.init()  # which a spawned child calls again
POINTS = np.random.default_rng(0).uniform(-1, 1, (96, 2)).astype(np.float32)
LABELS = (POINTS.prod(axis=1) > 0) * 1


def visit(place, *arguments, **keywords):
    if "children" in sys.argv:
        forking.visit(place, world.rank, *arguments, **keywords)


def when_training(place):
    if TRAINERS and TRAINERS[-1].done:
        visit(place)


class Samples:
    count, test_count, streamed = 96, 24, True

    def batch(self, indices):
        if threading.current_thread() is not threading.main_thread():
            visit("read ahead")
        return POINTS[indices], LABELS[indices]

    def test_batch(self, indices):
        when_training("held out")
        return POINTS[:24][indices], LABELS[:24][indices]


class Network(nn.Module):
    def __init__(self):
        self.head = nn.Linear(2, 2)

    def __call__(self, x):
        when_training("forward")
        return self.head(x)


def loss(logits, labels):
    when_training("loss")
    return -nn.log_softmax(logits)[np.arange(len(labels)), labels]


def next_batch(step):
    when_training("stream")
    return POINTS[world.rank :: world.size], LABELS[world.rank :: world.size]


def use_model():
    trainer = TRAINERS[-1]
    trainer.model.predict(POINTS)
    if world.size > 1:
        forking.refused(lambda: trainer.predict(POINTS), lambda: mpitrain.init().barrier())
    else:
        trainer.predict(POINTS)


def weights():
    return list(TRAINERS[-1].model.head.values.values())


class Visits(Callback):
    def on_start(self, run):
        visit("on_start")

    def after_step(self, run, step):
        visit("after_step", weights(), use_model, spawns=True)

    def after_evaluation(self, run, results):
        visit("after_evaluation", weights())

    def on_end(self, run):
        visit("on_end", weights())


class ReadsSharedWeights(Callback):
    def after_step(self, run, step):
        for rank in range(world.size):  # in turns, since all ranks have the same memory
            world.barrier()
            if rank == world.rank:
                visit("shared weights", weights())
        world.barrier()


def train(name, task, samples, callbacks=(), **options):
    TRAINERS.append(mpitrain.Trainer(world, Network(), task, samples, lr=0.1, epochs=2, **options))
    mpitrain.fit(TRAINERS[-1], f"runs/{sys.argv[1]}-{name}", callbacks=callbacks, progress="none")
    show(weights())


def show(arrays):
    if world.rank == 0:
        print([one.tolist() for one in arrays], flush=True)


def before_fit():
    array, window = world.empty(1 << 16), world.window(5)
    array[...] = 1
    plan, allreduce = world.plan("allreduce", array), world.allreduce
    calls = plan.run, lambda: allreduce(array), lambda: world.send(array, 0), lambda: window.put(array[:5], 0)
    for call in calls[:2] * 3:
        call()
    visit("before fit", [array, window.local], lambda: forking.refused(*calls * (world.size > 1)))
    freed = window.local
    window.free()
    visit("after a window")
    del freed
    alone = subprocess.check_output([sys.executable, "-c", "import mpitrain; print(mpitrain.init().size)"])
    assert alone == b"1\n"


def step_by_step():
    TRAINERS.append(mpitrain.Trainer(world, Network(), CLASSES, Samples(), lr=0.1, global_batch=24))
    for _ in range(3):
        TRAINERS[-1].step()
        visit("loop", weights(), TRAINERS[-1].step if world.size == 1 else use_model)
    show(weights())


def custom_steps():
    learner = Learner(nn.Sequential(head=nn.Linear(2, 2)), "adam", lr=0.1)

    def step(batch):
        learner.learn(lambda x, labels: loss(learner(x), labels), batch.inputs, batch.targets)
        visit("custom step", list(learner.network.layers["head"].values.values()))

    trainer = mpitrain.StepTrainer(world, {"one": learner}, step, Stream(next_batch, 3, example=POINTS[:1]))
    mpitrain.fit(trainer, f"runs/{sys.argv[1]}-custom", progress="none")
    show(learner.network.layers["head"].values.values())


TRAINERS = []

if __name__ == "__main__":
    with world:
        before_fit()
        train("fit", Task.from_function(loss), Samples(), [Visits()], global_batch=24)
        train("stream", CLASSES, Stream(next_batch, 3, example=POINTS[:1]))
        train("shared", CLASSES, Samples(), [ReadsSharedWeights()], global_batch=24, weights="shared")
        step_by_step()
        custom_steps()
