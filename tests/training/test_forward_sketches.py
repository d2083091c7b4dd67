"""Healthy programs get no warning of an edited forward, or of ranks with different functions; edited ones do.

Each program is built as another rank of a later job would build it: with another rank, more epochs, another folder.
"""

import json
import sys
from types import ModuleType

import numpy as np
import pytest

import mpitrain
from mpitrain import nn
from mpitrain.callbacks import Callback
from mpitrain.data import from_dataset
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.training.description.forward import describe_edits, differing, sketch_forward

PROGRAM = """
import argparse, collections, configparser, dataclasses, enum, functools, logging, time, types
import numpy as np
from mpitrain import nn

given = dict(rank=RANK, epochs=3 + RANK, folder=f"run{{RANK}}", seed=RANK, verbose=RANK == 0, scale=SCALE)
args = argparse.Namespace(**given)
{before}

class Net(nn.Module):
    def __init__(self):
        self.head, self.args, self.config = nn.Linear(4, 2), args, dict(given)
        {init}

    def __call__(self, x):
        {call}
"""

SCALED = "return self.head(x) * args.scale"
ATTRIBUTES = "class Config(dict):\n    __getattr__ = dict.__getitem__"
HEALTHY = {
    "argparse": ("", "", "return self.head(x) * self.args.scale"),
    "a dict": ("", "", "return self.head(x) * self.config['scale']"),
    "get": ("", "", "return self.head(x) * self.config.get('scale', 1)"),
    "an absent key": ("", "", "return self.head(x) * args.scale / self.config.get('temperature', 1.0)"),
    "a key in a variable": ("", "self.key = 'scale'", "return self.head(x) * self.config[self.key] * args.scale"),
    "in": ("", "", "return self.head(x) * (args.scale if 'heat' not in self.config else 1)"),
    "getattr": ("", "", "return self.head(x) * getattr(self.args, 'heat', args.scale)"),
    "nested dicts": ("c = {'model': {'seed': SCALE}, 'run': given}", "", "return self.head(x) * c['model']['seed']"),
    "a dict with attributes": (ATTRIBUTES, "self.c = Config(given)", "return self.head(x) * self.c.scale"),
    "a dataclass": (
        "Config = dataclasses.make_dataclass('Config', given, slots=True, frozen=True)",
        "self.c = Config(**given)",
        "return self.head(x) * self.c.scale",
    ),
    "a named tuple": ("c = collections.namedtuple('C', given)(**given)", "", "return self.head(x) * c.scale"),
    "a class of constants": ("CFG = type('CFG', (), given)", "", "return self.head(x) * CFG.scale"),
    "a module of constants": ("c = types.ModuleType('c'); vars(c).update(given)", "", "return self.head(x) * c.scale"),
    "globals": ("globals().update(given)", "", "return self.head(x) * scale"),
    "a ConfigParser": (
        "c = configparser.ConfigParser(); c['a'] = given",
        "",
        "return self.head(x) * args.scale * c.getfloat('a', 'heat', fallback=1)",
    ),
    "an alias": ("", "", "c = self.args\n        return self.head(x) * c.scale"),
    "keywords": ("def f(x, heat=1, **_): return x * heat", "", "return f(self.head(x), **self.config) * args.scale"),
    "the rank of an adapter": ("", "self.rank = 2", "return self.head(x) * self.args.scale / self.rank"),
    "a seed of the model": ("", "self.seed = 2", "return self.head(x) * args.scale + self.seed"),
    "verbose": ("", "self.verbose = RANK == 0", f"if self.verbose:\n            print(x.shape)\n        {SCALED}"),
    "verbose in a variable": (
        "",
        "",
        f"v = args.rank == 0\n        if v and len(x):\n            print(x)\n        {SCALED}",
    ),
    "the rank in a print": ("", "", f"print(f'{{args.rank}} of {{self.config[\"folder\"]}}')\n        {SCALED}"),
    "a logger": ("log = logging.getLogger(f'rank{RANK}')", "", f"log.debug('%d', args.rank)\n        {SCALED}"),
    "a print on one rank": ("say = print if RANK == 0 else lambda *_: None", "", f"say(x.shape)\n        {SCALED}"),
    "verbose as an argument": (
        "def f(x, verbose):\n    if verbose:\n        print(x)\n    return x",
        "",
        "return f(self.head(x), args.verbose) * args.scale",
    ),
    "verbose in a partial": (
        "def f(x, verbose, scale):\n    if verbose:\n        print(x)\n    return x * scale",
        "self.f = functools.partial(f, verbose=RANK == 0, scale=SCALE)",
        "return self.f(self.head(x))",
    ),
    "an assertion": ("", "", f"assert len(x) < 99 * args.epochs, args.folder\n        {SCALED}"),
    "a scratch for out": (
        "",
        "self.buffer = np.full(2, RANK)",
        "return np.multiply(self.head(x), args.scale, out=self.buffer)",
    ),
    "a slice of a scratch": (
        "",
        "self.buffer = np.full((9, 4), RANK)",
        "b = self.buffer[: len(x)]\n        np.copyto(b, x)\n        return self.head(b) * args.scale",
    ),
    "a filled scratch": (
        "",
        "self.b = np.full(4, RANK)",
        "self.b.fill(1)\n        return self.head(x * self.b) * args.scale",
    ),
    "a counter": ("", "self.calls = RANK", "self.calls += 1\n        return self.head(x) * args.scale / self.calls"),
    "a cache": (
        "",
        "self.cache = {1: RANK}",
        "self.cache[1] = 1\n        return self.head(x) * self.cache[1] * args.scale",
    ),
    "a timer": ("", "self.began = time.time() + RANK", f"self.took = time.time() - self.began\n        {SCALED}"),
    "a comprehension": ("", "", "return sum([self.head(x) * args.scale for _ in range(2)])"),
    "a decorator": (
        "def timed(f):\n    return functools.wraps(f)(lambda *a: f(*a))\n"
        "class H:\n    args = args\n    @timed\n    def f(self, y): return y * self.args.scale",
        "self.h = H()",
        "return self.h.f(self.head(x))",
    ),
}


@pytest.fixture
def built(monkeypatch):
    def build(name, rank=0, scale=2.0, old="", new=""):
        before, init, call = HEALTHY[name]
        monkeypatch.setitem(sys.modules, "program", program := ModuleType("program"))
        vars(program).update(RANK=rank, SCALE=scale)
        exec(PROGRAM.format(before=before, init=init, call=call).replace(old, new), vars(program))
        return json.loads(json.dumps(sketch_forward(program.Net())))

    return build


@pytest.mark.parametrize("name", HEALTHY)
def test_only_the_setting_that_the_result_depends_on_counts(built, name):
    first = built(name)
    assert not list(differing(first, built(name, rank=1)))
    assert len(list(differing(first, built(name, scale=3.0)))) == 1


def test_a_line_break_between_two_variables_is_no_edit(built):
    one_line = built("keywords", old="x * heat", new="(x * heat)")
    assert not list(differing(one_line, built("keywords", old="x * heat", new="(x\n * heat)")))
    assert list(differing(one_line, built("keywords", old="x * heat", new="(heat * x)"))) == ["f"]


def test_a_sketch_of_release_0_6_gives_no_false_warning(built):
    """That has all keys beside an absent one, and arrays as they were before the first step."""
    now = built("an absent key") | {"gates": ["array", "(8,)", 1e-4, 1.0, 1.0, 1.0, 1.0]}
    old = now | {"config['epochs']": ["value", "0"], "say": ["function", "print"]}
    assert not describe_edits({"forward": {"": old}}, "", now, continues=True)
    trained = now | {"gates": ["array", "(8,)", 1e-4, 0.0, 0.0, 0.0, 0.0]}
    assert not describe_edits({"forward": {"": old}}, "", trained, continues=False)
    assert "Net.__call__" in describe_edits({"forward": {"": old}}, "", built("argparse"), continues=False)


class Gated(nn.Module):
    def __init__(self, gate=1.0):
        self.gates, self.head = np.full(4, gate), nn.Linear(4, 2)

    def __call__(self, x):
        return self.head(self.gates * x)


class Close(Callback):
    def after_step(self, run, step):
        run.trainer.model.gates[0] = 0


def test_load_expects_the_constants_of_the_checkpoint_and_a_resume_also_takes_the_first(tmp_path, caplog):
    items = [(np.full(4, number, np.float32), number % 2) for number in range(4)]

    def train(model, epochs):
        trainer = mpitrain.Trainer(
            SoloWorld(), model, CLASSES, from_dataset(items, items), lr=0.1, global_batch=4, epochs=epochs
        )
        mpitrain.fit(trainer, tmp_path, callbacks=[Close()], progress="none")
        return model

    train(Gated(), 1)
    mpitrain.load(tmp_path, train(Gated(), 2))
    assert "has changed" not in caplog.text
    mpitrain.load(tmp_path, Gated())
    train(Gated(2.0), 3)
    assert caplog.text.count("forward has changed in gates") == 2


class Talking(nn.Module):
    """Fills its scratch array in a way that no name shows."""

    def __init__(self, rank):
        self.head, self.verbose, self.scratch = nn.Linear(4, 2), rank == 0, [np.full(4, rank, np.float32)]

    def __call__(self, x):
        if self.verbose and len(x) > 99:
            print("a large batch")
        for ones in self.scratch:
            x = x * np.exp(np.zeros(4, np.float32), ones)
        return self.head(x)


class Collecting(nn.Module):
    def __init__(self, rank):
        self.head, self.table = nn.Linear(4, 2), np.full(4, rank, np.float32)

    def __call__(self, x):
        parts = []
        parts.append(x * self.table)
        return self.head(np.concatenate(parts))


def fitted(world, model, folder, *callbacks):
    items = [(np.full(4, number, np.float32), number % 2) for number in range(4)]
    trainer = mpitrain.Trainer(world, model, CLASSES, from_dataset(items, items), lr=0.1, global_batch=4)
    mpitrain.fit(trainer, folder, callbacks=callbacks, progress="none")
    return model


@pytest.mark.parametrize(("build", "warnings"), [(Talking, 0), (Collecting, 1)])
def test_whole_runs_warn_only_of_a_constant_that_counts(tmp_path, caplog, build, warnings):
    mpitrain.virtual.run(lambda world: fitted(world, build(world.rank), tmp_path), 2)
    mpitrain.load(tmp_path, build(0))
    assert (caplog.text.count("different functions"), caplog.text.count("has changed")) == (warnings, 0)


def test_load_expects_the_settings_that_a_callback_has_left(tmp_path, caplog):
    def build():
        return nn.Sequential(bend=nn.LeakyReLU(0.1), drop=nn.Dropout(0.5), head=nn.Linear(4, 2))

    class Bend(Callback):
        def after_step(self, run, step):
            run.trainer.model.layers["bend"].negative_slope = 0.9
            run.trainer.model.layers["drop"].p = 0

    mpitrain.load(tmp_path, fitted(SoloWorld(), build(), tmp_path, Bend()))
    assert "differ" not in caplog.text
    mpitrain.load(tmp_path, build())
    assert "it was saved with negative_slope=0.9 in layer bend, found negative_slope=0.1" in caplog.text
