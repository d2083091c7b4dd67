"""However a pass gets at a setting, its change is seen before the next step, or else ends the run."""

import sys
from types import ModuleType

import numpy as np
import pytest

import mpitrain
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import Task

POINTS = np.random.default_rng(0).standard_normal((8, 4)).astype(np.float32)
SAMPLES = Features("points", None, POINTS, POINTS, POINTS, POINTS)

PROGRAM = """
import argparse, collections, configparser, dataclasses, enum, fractions, functools, logging
import numpy as np
from mpitrain import nn

table = np.ones(2000, np.float32)

class Plain:
    def __init__(self, **given):
        vars(self).update(given)

def loss(y, t):
    return ((y - t) ** 2).sum(axis=1)

{before}

class Net(nn.Module):
    static = True

    def __init__(self):
        self.up, self.losses = nn.Linear(4, 4), []
        self.held = globals().get("held")

    def __call__(self, x):
        return self.up(x) * np.float32({read})

def change(model):
    global beta
    {change}
"""

DOUBLE = "table[...] = 2"
SEEN = {
    "an array in a partial": ("f = functools.partial(lambda w: w[:4], w=table)", "f()", DOUBLE),
    "a partial of NumPy": ("f = functools.partial(np.mean, table)", "f()", DOUBLE),
    "a partial as the loss": (
        "loss = functools.partial(lambda y, t, w: (w[:4] * y).sum(axis=1), w=table)",
        "1",
        DOUBLE,
    ),
    "a default": ("def f(w=table): return w[:4]", "f()", DOUBLE),
    "a closure": ("f = (lambda w: lambda: w[:4])(table)", "f()", DOUBLE),
    "an outer variable": (
        "def made():\n    b = 1\n    def put():\n        nonlocal b\n        b = 2\n"
        "    return lambda: b, put\nf, put = made()",
        "f()",
        "put()",
    ),
    "a global": ("beta = 1", "beta", "beta = 2"),
    "an attribute": ("held = table", "self.held[:4]", DOUBLE),
    "getattr of a setting": ("args = argparse.Namespace(beta=1)", "getattr(args, 'beta')", "args.beta = 2"),
    "getattr with a default": ("args = Plain()", "getattr(args, 'beta', 1)", "args.beta = 2"),
    "a method": ("class H(Plain):\n    def f(self): return self.w[:4]\nheld = H(w=table)", "self.held.f()", DOUBLE),
    "an absent key": ("held = {}", "self.held.get('beta', 1)", "held['beta'] = 2"),
    "a class": ("class H:\n    beta = 1\nheld = H()", "getattr(self.held, 'beta')", "H.beta = 2"),
}
UNSEEN = {
    "a long list": ("held = [1] * 999", "sum(self.held) / 999", "held[-1] = 2"),
    "an appended item": ("held = [1]", "self.held[-1]", "held.append(2)"),
    "a large array": ("held = np.ones(99999)", "self.held[:4]", "held[...] = 2"),
    "a cache": ("f = functools.cache(lambda: Plain(b=1))", "f().b", "f().b = 2"),
    "a library's object": (
        "config = configparser.ConfigParser(); config['m'] = {'b': '1'}",
        "config.getfloat('m', 'b')",
        "config['m']['b'] = '2'",
    ),
    "globals()": ("beta = 1", "globals()['beta']", "beta = 2"),
}
HARMLESS = {
    "a named tuple that is built": ("T = collections.namedtuple('T', 'b')", "T(1).b", "pass"),
    "a growing list": ("", "1", "model.losses.append(1.0)"),
    "a logger beside what is used": ("held = {'b': 1, 'log': logging.getLogger()}", "self.held['b']", "pass"),
    "values": (
        "held = fractions.Fraction(1), np.dtype('f'), slice(2), enum.Enum('E', 'a').a",
        "len(self.held)",
        "pass",
    ),
    "NumPy's helpers": ("held = np.sin", "self.held(np.r_[1:5][np.newaxis] * np.pi)", "pass"),
    "a dataclass": ("@dataclasses.dataclass\nclass H:\n    b: int = 1\nheld = H()", "getattr(self.held, 'b')", "pass"),
}


@pytest.fixture
def trained(monkeypatch):
    def train(case, graphs, changes):
        monkeypatch.setitem(sys.modules, "program", program := ModuleType("program"))
        exec(PROGRAM.format(**dict(zip(("before", "read", "change"), case, strict=True))), vars(program))
        task, model, losses = Task.from_function(program.loss), program.Net(), []
        trainer = mpitrain.Trainer(SoloWorld(), model, task, SAMPLES, lr=0.01, global_batch=8, epochs=12, graphs=graphs)
        for step in range(12 if len(changes) > 1 else 6):
            if step in changes:
                program.change(model)
            losses.append(trainer.step().loss)
        trainer.evaluate()
        return losses, graphs and trainer.passes.replay.replayed

    return train


@pytest.mark.thorough(except_for=["an array in a partial", "a default"])
@pytest.mark.parametrize("name", SEEN)
def test_a_change_is_seen_before_the_next_step(trained, name, caplog):
    losses, replayed = trained(SEEN[name], True, [5])
    assert losses == trained(SEEN[name], False, [5])[0] and replayed == 1
    assert len(caplog.messages) == 1 and "has changed, so from step 6 on" in caplog.text


@pytest.mark.parametrize("name", UNSEEN)
def test_a_change_that_no_guard_sees_ends_the_run(trained, name):
    with pytest.raises(mpitrain.UsageError, match="the recorded pass differs from a plain one"):
        trained(UNSEEN[name], True, [5])


@pytest.mark.parametrize("name", HARMLESS)
def test_what_the_pass_does_not_use_or_cannot_change_is_no_obstacle(trained, name, caplog):
    losses, replayed = trained(HARMLESS[name], True, range(12))
    assert (losses, replayed, caplog.messages) == (trained(HARMLESS[name], False, range(12))[0], 7, [])
