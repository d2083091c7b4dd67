"""Reinforcement learning by the policy gradient (REINFORCE): mpitrain run -n 3 examples/cart_pole.py

Each rank plays its own games, and all learn one policy, until the pole stays up (physics: Barto et al. 1983).
"""

import numpy as np

import mpitrain
from mpitrain.callbacks import Callback
from mpitrain.data import Stream
from mpitrain.models import Task
from mpitrain.nn import Linear, Sequential, initialise

GAMES, TICKS = 16, 200  # for each rank and step; a game ends after so many ticks of 20 ms
policy = Sequential(hidden=Linear(4, 16, activation="tanh"), push=Linear(16, 1, initialise.zeros))
lengths = []  # the mean length of this rank's games in each step


def tick(state, right):
    """Push each cart to the right or to the left. A state is its place and speed, and the pole's angle and spin."""
    _, speed, angle, spin = state.T
    force = (np.where(right, 10, -10) + 0.05 * spin**2 * np.sin(angle)) / 1.1
    turn = (9.8 * np.sin(angle) - np.cos(angle) * force) / (2 / 3 - np.cos(angle) ** 2 / 22)
    return state + 0.02 * np.stack([speed, force - turn * np.cos(angle) / 22, spin, turn], axis=1)


def play(step):
    """Play some games. Return the states that were seen, and for each its action and how well that turned out."""
    generator, history = np.random.default_rng([step, world.rank]), []
    state, alive = generator.uniform(-0.05, 0.05, (GAMES, 4)), np.ones(GAMES, bool)
    while alive.any() and len(history) < TICKS:
        right = generator.logistic(size=GAMES) < policy.predict(state)[:, 0]
        history.append((state, right, alive))
        state = np.where(alive[:, None], tick(state, right), state)
        alive = alive & (abs(state[:, 0]) < 2.4) & (abs(state[:, 2]) < 0.21)
    states, actions, playing = map(np.array, zip(*history, strict=True))
    lengths.append(playing.sum() / GAMES)
    left = playing[::-1].cumsum(axis=0)[::-1]  # ticks until the game ends
    advantages = left - left.sum(axis=1, keepdims=True) / playing.sum(axis=1, keepdims=True)
    return states[playing], np.stack([actions[playing], advantages[playing]], axis=1)


def surprise(logits, targets):
    """Return -advantage * log p(action) of each state. Its gradient is the policy gradient."""
    return targets[:, 1] * np.logaddexp(0, np.where(targets[:, 0], -logits[:, 0], logits[:, 0]))


class UntilItStaysUp(Callback):
    def after_step(self, run, step):
        length = run.world.allreduce(np.array(lengths[-1:]), "mean")[0]
        run.log(game_length=length)
        if length >= 0.98 * TICKS:
            run.stop(f"the pole stays up for {length:.0f} of {TICKS} ticks")


with mpitrain.init() as world:
    games = Stream(play, steps=10, example=np.zeros((1, 4)), name="games")
    trainer = mpitrain.Trainer(world, policy, Task.from_function(surprise), games, "adam", lr=0.03, epochs=30)
    mpitrain.fit(trainer, "runs/cart_pole", callbacks=[UntilItStaysUp()])
