"""However a pass gets at a setting, no step is stale: its change is seen, or the steps stay plain from the start."""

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
import argparse, array, collections, configparser, contextvars, dataclasses, enum, fractions, functools, logging
import operator, types, weakref
import numpy as np
from mpitrain import nn

table = np.ones(2000, np.float32)  # too large to be watched unless it is used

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
    "getattr of the module": ("held = table", "getattr(self, 'he' + 'ld')[:4]", DOUBLE),
    "getattr of a setting": ("args = argparse.Namespace(beta=1)", "getattr(args, 'beta')", "args.beta = 2"),
    "getattr with a default": ("args = Plain()", "getattr(args, 'beta', 1)", "args.beta = 2"),
    "vars": ("held = table", "vars(self)['held'][:4]", DOUBLE),
    "__dict__": ("held = table", "self.__dict__['held'][:4]", DOUBLE),
    "an attribute of an item": ("held = table", "[self, self][len(x) % 2].held[:4]", DOUBLE),
    "an argument": ("held = table\ndef f(module): return module.held[:4]", "f(self)", DOUBLE),
    "a method": ("class H(Plain):\n    def f(self): return self.w[:4]\nheld = H(w=table)", "self.held.f()", DOUBLE),
    "a property": (
        "class H(Plain):\n    v = property(lambda self: self.w)\nheld = H(w=table)",
        "self.held.v[:4]",
        DOUBLE,
    ),
    "a callable": ("class H(Plain):\n    def __call__(self): return self.w[:4]\nf = H(w=table)", "f()", DOUBLE),
    "a bound method of a dict": ("d = {'beta': 1}\nf = d.get", "f('beta')", "d['beta'] = 2"),
    "an absent key": ("held = {}", "self.held.get('beta', 1)", "held['beta'] = 2"),
    "a long list": ("held = [1] * 999", "sum(self.held) / 999", "held[-1] = 2"),
    "a deep list": ("held = [[[[[[[[table]]]]]]]]", "np.mean(self.held)", DOUBLE),
    "slots": ("class H:\n    __slots__ = ('b',)\nheld = H(); held.b = 1", "getattr(self.held, 'b')", "held.b = 2"),
    "a class": ("class H:\n    beta = 1\nheld = H()", "getattr(self.held, 'beta')", "H.beta = 2"),
    "a view that is read-only": ("held = np.broadcast_to(table, (2, 2000))", "self.held[0, :4]", DOUBLE),
    "a subclass of UserDict": ("class H(collections.UserDict): pass\nheld = H(b=1)", "self.held['b']", "held['b'] = 2"),
    "an import": ("beta = 1\ndef f():\n    from program import beta\n    return beta", "f()", "beta = 2"),
    "a decorator": (
        "def logged(f):\n    return functools.wraps(f)(lambda: f())\n@logged\ndef f(w=table): return w[:4]",
        "f()",
        DOUBLE,
    ),
    "a class through its object": ("class H: b = 1\nheld = H()", "self.held.b", "H.b = 2"),
    "a class method": ("class H:\n    b = 1\n    f = classmethod(lambda cls: cls.b)", "H.f()", "H.b = 2"),
    "a base class": (
        "class B: b = 1\nclass H(B):\n    b = 3\n    def f(self): return super().b\nheld = H()",
        "self.held.f()",
        "B.b = 2",
    ),
    "a set": ("c = Plain(b=1); held = {c}", "sum(one.b for one in self.held)", "c.b = 2"),
    "a key": ("c = Plain(b=1); held = {c: 1}", "sum(one.b for one in self.held)", "c.b = 2"),
    "a patched method": ("class H:\n    __call__ = lambda _: 1\nheld = H()", "self.held()", "H.__call__ = lambda _: 2"),
    "reloaded code": ("f, g = lambda: 1, lambda: 2", "f()", "f.__code__ = g.__code__"),
    "a keyword's default": ("def f(*, b=1): return b", "f()", "f.__kwdefaults__['b'] = 2"),
    "a constructor's default": ("class H:\n    def __init__(self, w=table): self.w = w", "H().w[:4]", DOUBLE),
    "a library's decorator": ("@functools.singledispatch\ndef f(_, w=table): return w[:4]", "f(1)", DOUBLE),
    "a callable that a library reads": (
        "@dataclasses.dataclass\nclass H:\n    b: int = 1\n    __call__ = lambda _: 1\nheld = H()",
        "dataclasses.astuple(self.held)[0]",
        "held.b = 2",
    ),
    "a callable with a library's state": (
        "class H(collections.UserDict):\n    __call__ = lambda self: self['b']\nheld = H(b=1)",
        "self.held()",
        "held['b'] = 2",
    ),
    "a pattern": ("held = table\ndef f(m):\n    match m:\n        case Net(held=w): return w[:4]", "f(self)", DOUBLE),
    "a format": ("held = Plain(b=1)", "float('{0.held.b}'.format(self))", "held.b = 2"),
    "a buffer that is read-only": ("held = np.frombuffer(table.data.toreadonly(), 'f')", "self.held[:4]", DOUBLE),
}
OPAQUE = {
    "f of type _lru_cache_wrapper": ("f = functools.cache(lambda: Plain(b=1))", "f().b", "f().b = 2"),
    "Net.f of type partialmethod": (
        "class Net(nn.Module):\n    f = functools.partialmethod(lambda _, w: w[:4], table)\n"
        "nn = Plain(**vars(nn) | {'Module': Net})",
        "self.f()",
        DOUBLE,
    ),
    "h of type H": ("class H(array.array): pass\nh = H('f', [1])", "h[0]", "h[0] = 2"),
    "r of type ReferenceType": ("c = Plain(b=1); r = weakref.ref(c)", "r().b", "c.b = 2"),
    "import_module()": ("import importlib; beta = 1", "importlib.import_module('program').beta", "beta = 2"),
    "config of type ConfigParser": (
        "config = configparser.ConfigParser(); config['m'] = {'b': '1'}",
        "config.getfloat('m', 'b')",
        "config['m']['b'] = '2'",
    ),
    "Net.held of type UserDict": ("held = collections.UserDict(b=1)", "self.held['b']", "held['b'] = 2"),
    "c of type ChainMap": ("c = collections.ChainMap({'b': 1})", "c['b']", "c['b'] = 2"),
    "v of type ContextVar": ("v = contextvars.ContextVar('v', default=1)", "v.get()", "v.set(2)"),
    "a of type array": ("a = array.array('f', [1])", "a[0]", "a[0] = 2"),
    "b of type bytearray": ("b = bytearray([1])", "b[0]", "b[0] = 2"),
    "s of type Series": ("import pandas; s = pandas.Series({'b': 1.0})", "s['b']", "s['b'] = 2"),
    "d['c'] of type mappingproxy": ("e = {'b': 1}; d = {'c': types.MappingProxyType(e)}", "d['c']['b']", "e['b'] = 2"),
    "f of type attrgetter": ("f = operator.attrgetter('held'); held = table", "f(self)[:4]", DOUBLE),
    "globals()": ("beta = 1", "globals()['beta']", "beta = 2"),
}
HARMLESS = {
    "a growing list beside getattr": ("held = Plain()", "getattr(self.held, 'b', 1)", "model.losses.append(1.0)"),
    "a named tuple that is built": ("T = collections.namedtuple('T', 'b')", "T(1).b", "pass"),
    "a configuration with __getattr__": (
        "class H(Plain):\n    def __getattr__(self, key): return self.given[key]\nheld = H(given={'b': 1})",
        "self.held.b",
        "pass",
    ),
    "super": (
        "class B:\n    def f(self): return 1\nclass H(B):\n    def f(self): return super().f()\nheld = H()",
        "self.held.f()",
        "pass",
    ),
    "a growing list": ("", "1", "model.losses.append(1.0)"),
    "a growing list beside what is used": ("held = Plain(b=1, seen=[])", "self.held.b", "held.seen.append(1)"),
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
        return losses, graphs and trainer.passes.replay.replayed

    return train


@pytest.mark.parametrize("name", SEEN)
def test_a_change_is_seen_before_the_next_step(trained, name, caplog):
    losses, replayed = trained(SEEN[name], True, [5])
    assert losses == trained(SEEN[name], False, [5])[0] and replayed == 1
    assert len(caplog.messages) == 1 and "has changed, so from step 6 on" in caplog.text


@pytest.mark.parametrize("name", OPAQUE)
def test_what_cannot_be_looked_into_keeps_the_steps_plain_and_is_named(trained, name, caplog):
    assert trained(OPAQUE[name], True, [5]) == trained(OPAQUE[name], False, [5])
    assert caplog.messages == [
        f"graphs: the pass uses {name}, whose changes cannot be seen (give the pass what it needs of that as a number, "
        "an array or a frozen nn.Weight), so from step 3 on the passes are not replayed"
    ]


@pytest.mark.parametrize("name", HARMLESS)
def test_what_the_pass_does_not_use_or_cannot_change_is_no_obstacle(trained, name, caplog):
    losses, replayed = trained(HARMLESS[name], True, range(12))
    assert (losses, replayed, caplog.messages) == (trained(HARMLESS[name], False, range(12))[0], 7, [])
