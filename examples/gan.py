"""A GAN that learns to draw points on a circle: mpitrain run -n 3 examples/gan.py

Two networks learn in a step of our own. Stop it with Ctrl-C and start it again: it continues, on any number of ranks.
"""

from functools import partial

import numpy as np

import mpitrain
from mpitrain import Learner, nn
from mpitrain.data import Features
from mpitrain.optim import Adam

NOISE, WIDTH, RADIUS = 8, 32, 2**0.5  # with this radius, normalising the points leaves them as they are
rng = np.random.default_rng(0)
points = RADIUS * np.cos(rng.uniform(0, 2 * np.pi, (6912, 1)) - [0, np.pi / 2], dtype=np.float32)
samples = Features("circle", None, points[512:], points[512:], points[:512], points[:512])  # the targets are not used


def mlp(inputs, outputs):
    hidden = nn.Linear(inputs, WIDTH), nn.LeakyReLU(0.2), nn.Linear(WIDTH, WIDTH), nn.LeakyReLU(0.2)
    return nn.Sequential(*hidden, nn.Linear(WIDTH, outputs))


adam = partial(Adam, betas=(0.5, 0.9))
generator = Learner(mlp(NOISE, 2), adam, lr=0.01, schedule="linear", average=0.9)
critic = Learner(mlp(2, 1), adam, lr=0.01)
learners = {"generator": generator, "critic": critic}


def draw(batch):
    return generator(generator.random.normal((len(batch.inputs), NOISE)))


def critic_loss(batch):
    wrong = np.logaddexp(0, -critic(batch.inputs)) + np.logaddexp(0, critic(draw(batch)))
    slope = mpitrain.grad(lambda x: critic(x).sum())(batch.inputs)  # a gradient penalty keeps the game stable
    return wrong[:, 0] + 0.05 * (slope**2).sum(axis=1)


def generator_loss(batch):
    return np.logaddexp(0, -critic(draw(batch)))[:, 0]  # the gradient passes through the critic, which stays as it is


def step(batch):
    return {"critic": critic.learn(critic_loss, batch), "generator": generator.learn(generator_loss, batch)}


def evaluate(batch):
    return {"distance": abs(np.linalg.norm(draw(batch), axis=1) - RADIUS)}


with mpitrain.init() as world:
    trainer = mpitrain.StepTrainer(world, learners, step, samples, evaluate=evaluate, global_batch=128, epochs=10)
    distance = mpitrain.fit(trainer, "runs/gan")["test_distance"]
    if world.rank == 0:
        x, y = mpitrain.load("runs/gan", mlp(NOISE, 2), name="generator")(rng.normal(size=(4000, NOISE))).T
        least = np.histogram(np.arctan2(y, x), 8, (-np.pi, np.pi))[0].min() / len(x)
        print(f"mean distance from the circle: {distance:.3f}; its emptiest eighth has {least:.1%} of the points")
