"""Tries whether the `forward` of a subclass of `Sequential` only watches its batch, so that a pipeline may omit it."""

from contextlib import suppress
from functools import partial
from operator import is_
from typing import Any

import numpy as np

from mpitrain.engines.agreement import from_rank_0
from mpitrain.generators import seeded
from mpitrain.log import logger
from mpitrain.nn.container import Sequential, descendants
from mpitrain.nn.declaration import declaration_of, overridden_passes
from mpitrain.nn.layer import INFERENCE, Call, Layer, is_plain
from mpitrain.nn.notes import is_built_in
from mpitrain.nn.probe import probe_of
from mpitrain.tape.traced import flattened, mapped, read_only
from mpitrain.world import World


def try_own_forward(model: Layer, sample: Any, world: World) -> None:
    """Let a pipeline take a model whose overridden forward passes a `sample` on unchanged. Collective.

    Warn of the overrides that the pipeline takes, since it does not call them.
    """
    if isinstance(model, Sequential) and overridden_passes(model) == ["forward"]:
        vars(model)["_forward_passes_on"] = from_rank_0(world, partial(_passes_on, model, sample))
    if world.rank == 0 and (methods := declaration_of(model).overridden) and not overridden_passes(model):
        name = f"{type(model).__name__}.{methods[0]}"
        logger.warning("pipeline: %s is not called; the stages are plain Sequentials of its layers", name)


def _passes_on(model: Layer, sample: Any) -> bool:
    """Return whether a copy, in evaluation and in training, hands the very same objects from layer to layer.

    All arrays are read-only, so a write in place fails, too.
    """
    probe = probe_of(model, dtype=np.float32)
    layers, x = list(probe.children().values()), mapped(read_only, sample)
    results: dict[int, Any] = {}  # the layers compute only once
    seen: list[Any] = []

    def forward(layer: Layer, given: Any, call: Call) -> tuple[Any, Any]:
        seen.extend((layer, given, call))
        if id(layer) not in results:
            y, _ = type(layer).forward(layer, mapped(np.copy, given), INFERENCE._replace(samples=np.arange(1)))
            results[id(layer)] = mapped(read_only, y)
        return results[id(layer)], layer

    def is_unchanged(call: Call) -> bool:
        seen.clear()
        y, contexts = probe.forward(x, call)
        *inputs, last = x, *(results[id(layer)] for layer in layers)
        expected = [one for pair in zip(layers, inputs, strict=True) for one in (*pair, call)]
        return y is last and _are_identical(seen, expected) and (call.forgetting or _are_identical(contexts, layers))

    for layer in layers:
        layer.forward = partial(forward, layer)  # type: ignore[method-assign]
    for _, layer in descendants(probe):
        for array in flattened([dict(layer.values), dict(layer.running)])[0]:
            array.flags.writeable = False
    settings = _settings(probe)
    with suppress(Exception), seeded(()), np.errstate(all="ignore"):  # the user's code may raise anything
        calls = (call._replace(samples=np.arange(1)) for call in (INFERENCE, Call(True)))
        return all(is_unchanged(call) and _settings(probe) == settings for call in calls)
    return False


def _are_identical(found: list[Any], expected: list[Any]) -> bool:
    return len(found) == len(expected) and all(map(is_, found, expected))


def _settings(model: Layer) -> list[dict[str, Any]]:
    """Return the plain attributes of the built-in layers inside a model, such as the `p` of a dropout."""
    layers = (layer for _, layer in descendants(model) if is_built_in(layer))
    return [{name: value for name, value in vars(layer).items() if is_plain(value)} for layer in layers]
