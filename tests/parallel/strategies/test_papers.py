"""A trainer follows each paper's rule, with momentum, decay, clipping, a schedule, a group and a frozen layer at once.

Rank r gets the gradient a(r) x - b(r) in the place of its samples'. The rules have a row for each rank.
"""

from functools import partial

import numpy as np
import pytest

from mpitrain import Trainer, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import SGD, AdamW, ParameterGroup

pytestmark = pytest.mark.thorough

RANKS, STEPS, CLIP, DECAY, BETA = 5, 14, 3.0, 0.05, 0.8
WEIGHTS, BIASES = 6, 2
SCALES = np.repeat([1, 3], [WEIGHTS, BIASES])
CURVATURES = np.random.default_rng(0).uniform(0.5, 2, (RANKS, WEIGHTS + BIASES))
PLACES = np.random.default_rng(1).standard_normal((RANKS, WEIGHTS + BIASES))
RING = sum(np.roll(np.eye(RANKS), away, 0) for away in (-1, 0, 1)) / 3
UNEVEN = np.eye(RANKS) + np.roll(np.eye(RANKS), 1, 0) + np.outer(np.arange(RANKS) == 2, np.arange(RANKS) == 0)
PUSH = UNEVEN / UNEVEN.sum(axis=0)


def rate(step, _=0):
    return 0.05 * min((step + 1) / 4, 1.0) * (0.3 if step > 9 else 1)


def gradient(x):
    return CURVATURES * x - PLACES


class Inner:
    """The optimisers of all ranks. A call returns what their step subtracts from `x`."""

    def __init__(self, name):
        self.name, self.first, self.second = name, 0, 0

    def __call__(self, x, slope, step):
        slope = slope * np.minimum(1, CLIP / np.linalg.norm(slope, axis=1, keepdims=True))
        if self.name == "sgd":
            self.first = BETA * self.first + slope + DECAY * x
            return rate(step) * SCALES * self.first
        self.first = 0.9 * self.first + 0.1 * slope
        self.second = 0.999 * self.second + 0.001 * slope**2
        normalised = self.first / (1 - 0.9 ** (step + 1)) / (np.sqrt(self.second / (1 - 0.999 ** (step + 1))) + 1e-8)
        return rate(step) * SCALES * (normalised + DECAY * x)


def local(x, inner):
    for step in range(STEPS):
        x = x - inner(x, gradient(x), step)
        if step % 4 == 3:
            x[...] = x.mean(axis=0)
    return x


def dpsgd(x, inner):
    for step in range(STEPS):
        x = RING @ x - inner(RING @ x, gradient(x), step)
    return x


def sgp(x, inner):
    w = np.ones((RANKS, 1))
    for step in range(STEPS):
        x, w = PUSH @ (x - inner(x, gradient(x / w), step)), PUSH @ w
    return x / w


def choco(x, inner):
    shown = np.zeros_like(x)
    for step in range(STEPS):
        x = x - inner(x, gradient(x), step)
        shown += (x - shown).astype(np.float16)
        x += 0.5 * (RING @ shown - shown)
    return x


def tracking(x, inner):
    y = last = np.zeros_like(x)
    for step in range(STEPS):
        y, last = RING @ y + gradient(x) - last, gradient(x)
        x = RING @ (x - inner(x, y, step))
    return x


def d2(x, inner):
    last = x
    for step in range(STEPS):
        psi = x - inner(x, gradient(x), step)
        x, last = (RING + np.eye(RANKS)) / 2 @ (psi + x - last), psi
    return x


def quasi_global(x, inner):
    quasi = np.zeros_like(x)
    for step in range(STEPS):
        inner.first = quasi
        new = RING @ (x - inner(x, gradient(x), step))
        x, quasi = new, 0.9 * quasi + 0.1 * (x - new) / (rate(step) * SCALES)
    return x


def streaming_diloco(x, inner):
    """Each half sets out once in 4 steps, and arrives a step later."""
    start, velocity = x[0].copy(), np.zeros(x.shape[1])
    for step in range(STEPS):
        sent, x = x, x - inner(x, gradient(x), step)
        if step and step % 2 == 0:
            half = slice(4, 8) if step % 4 else slice(0, 4)
            difference = (start - sent.mean(axis=0))[half]
            velocity[half] = 0.9 * velocity[half] + difference
            start[half] -= 0.7 * (difference + 0.9 * velocity[half])
            x[:, half] += start[half] - sent[:, half]
    return x


def adapted_diloco(x, inner):
    """The default, by the formulas at the top of diloco.py. The rates here are too near their peak for a fading."""
    start, velocity = x[0].copy(), np.zeros(x.shape[1])
    for step in range(STEPS):
        momentum = 1 - max(1, np.ceil(step / 4)) ** (-2 / 3)
        local_rate = (1 - momentum / 2) * max(map(rate, range(step + 1)))
        sent, x = x, x - inner(x, gradient(x), step) * local_rate / rate(step)
        if step and step % 4 == 0:
            difference = start - sent.mean(axis=0)
            velocity = momentum * velocity + difference
            start -= difference + momentum * velocity
            x += start - sent
    return x


OPTIONS = {
    local: {"strategy": "local(every=4)"},
    dpsgd: {"strategy": "dpsgd"},
    sgp: {"strategy": "sgp", "topology": PUSH},
    choco: {"strategy": "dpsgd(gamma=0.5)", "compress": "fp16"},
    tracking: {"strategy": "tracking(graph=ring)"},
    d2: {"strategy": "d2"},
    quasi_global: {"strategy": "quasi_global(graph=ring)"},
    streaming_diloco: {"strategy": "diloco(every=4, fragments=2, momentum=0.9)"},
    adapted_diloco: {"strategy": "diloco(every=4, fragments=1)"},
}
OPTIMISERS = {"sgd": partial(SGD, momentum=BETA), "adamw": AdamW}


def trained(options, optimiser, world):
    """Return the head's parameters before and after the training."""
    inputs, labels = np.eye(10, dtype=np.float32), np.arange(10) % 2
    model = Sequential(frozen=Linear(10, 3), head=Linear(3, 2))
    trainer = Trainer(
        world,
        model,
        CLASSES,
        Features("eye", 2, inputs, labels, inputs, labels),
        partial(OPTIMISERS[optimiser], weight_decay=DECAY),
        lr=rate,
        global_batch=RANKS,
        epochs=STEPS,
        clip=CLIP,
        freeze="frozen",
        groups=[ParameterGroup("head.bias", lr_scale=3)],
        **options,
    )
    strategy, step = trainer.strategy, trainer.strategy.step

    def head():
        return np.concatenate([model.layers["head"].values[name].ravel() for name in ("weight", "bias")])

    def step_with_known_gradient(lr):
        slope, gradients = gradient(head())[world.rank], trainer.layout.named(strategy.gradients)
        gradients["head.weight"].reshape(-1)[...] = slope[:WEIGHTS]
        gradients["head.bias"][...] = slope[WEIGHTS:]
        return step(lr)

    strategy.step, first = step_with_known_gradient, head()
    for _ in range(STEPS):
        trainer.step()
    last = head()
    trainer.close()
    return first, last


@pytest.mark.parametrize(
    ("rule", "optimiser"),
    [(rule, name) for rule in OPTIONS for name in OPTIMISERS if (rule, name) != (quasi_global, "adamw")],
)
def test_the_models_are_those_of_the_rule(rule, optimiser):
    found = np.array(virtual.run(partial(trained, OPTIONS[rule], optimiser), RANKS).results, float)
    np.testing.assert_allclose(found[:, 1], rule(found[:, 0].copy(), Inner(optimiser)), atol=1e-4)
