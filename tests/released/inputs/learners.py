"""Train a student, a critic and a teacher that follows, by a step of one's own, in the folder of the first argument."""

import sys

import numpy as np

import mpitrain
from mpitrain import Learner, nn
from mpitrain.data import Features
from mpitrain.optim import SGD, Adam

points = np.random.RandomState(0).uniform(-1, 1, (600, 2)).astype(np.float32)  # NumPy never changes this generator
heights = np.hypot(*points.T)[:, np.newaxis]
samples = Features("cone", None, points[100:], heights[100:], points[:100], heights[:100])


def network():
    return nn.Sequential(fc1=nn.Linear(2, 6), norm=nn.SyncBatchNorm(6), tanh=nn.Tanh(), fc2=nn.Linear(6, 1))


student = Learner(network(), Adam, lr=0.02, clip=1.0, average=0.5, freeze="fc1.bias")
critic, teacher = Learner(nn.Linear(1, 1), SGD, lr=0.01), Learner(network(), initial=student)


def critic_loss(batch):
    noise = critic.random.normal(batch.targets.shape) / 10
    return (critic(teacher(batch.inputs) + noise) - batch.targets)[:, 0] ** 2


def student_loss(batch):
    guess = student(batch.inputs)
    return ((guess - batch.targets) ** 2 + (critic(guess) - guess) ** 2 / 10)[:, 0]


def step(batch):
    results = {"critic": critic.learn(critic_loss, batch), "student": student.learn(student_loss, batch)}
    teacher.follow(student, 0.8)
    return results


def evaluate(batch):
    return {"loss": student_loss(batch), "critic": critic_loss(batch)}


with mpitrain.init() as world:
    learners = {"student": student, "critic": critic, "teacher": teacher}
    trainer = mpitrain.StepTrainer(world, learners, step, samples, evaluate=evaluate, global_batch=50, epochs=3)
    mpitrain.fit(trainer, sys.argv[1], save_every="13", progress="plain")
