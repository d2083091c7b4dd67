"""Tries whether the `forward` of a subclass of `Sequential` only watches its batch, so that a pipeline may omit it.

The method runs on a copy of the model, whose layers return stored results. It may act only on some batches, so it gets
several: with and without padding, with real and with huge numbers, in evaluation and at early and late steps.
"""

from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import partial
from io import StringIO
from itertools import product
from operator import is_
from typing import Any

import numpy as np

from mpitrain.engines.agreement import from_rank_0
from mpitrain.errors import UsageError
from mpitrain.messages.log import logger
from mpitrain.nn.container import Sequential, descendants
from mpitrain.nn.declaration import declaration_of, overridden_passes
from mpitrain.nn.layer import INFERENCE, Call, Layer, is_plain
from mpitrain.nn.probe import probe_of
from mpitrain.process.global_generators import seeded
from mpitrain.tape.traced import flattened, mapped
from mpitrain.world import World

SAMPLES = 2
STEPS = 0, 1, 2, 3, 10, 101, 10_000, 1_000_001
HUGE = 1e6


def try_own_forward(model: Layer, sample: Any, world: World) -> None:
    """Let a pipeline take a model whose overridden forward passes batches like a `sample` on unchanged. Collective.

    Warn of the overrides that the pipeline takes, since it does not call them.

    Raises:
        UsageError: The forward has failed for all batches, so that nothing is known of it.
    """
    if isinstance(model, Sequential) and overridden_passes(model) == ["forward"]:
        vars(model)["_forward_passes_on"] = from_rank_0(world, partial(_passes_on, model, sample))
    if world.rank == 0 and (methods := declaration_of(model).overridden) and not overridden_passes(model):
        name = f"{type(model).__name__}.{methods[0]}"
        logger.warning("pipeline: %s is not called; the stages are plain Sequentials of its layers", name)


def _passes_on(model: Layer, sample: Any) -> bool:
    """Return whether the model's forward changes none of the batches. It may reject some, as checks do."""
    with seeded(()), np.errstate(all="ignore"), redirect_stdout(StringIO()):
        try:
            trial = Trial(model, sample)
        except Exception:  # custom layers may raise anything
            return False
        for training in (False, True):
            errors = []
            cases = list(_cases(trial.flow, training))
            for flow, call in cases:
                try:
                    if not trial.is_unchanged(flow, call):
                        return False
                except Exception as error:  # a check of the user's
                    errors.append(error)
            if len(errors) == len(cases):
                raise UsageError(
                    f"pipeline: {type(model).__name__} overrides forward, which no stage would run, and it fails for a "
                    f"trial batch of {SAMPLES} samples with {errors[0]!r}: expected a plain Sequential; move that code "
                    f"into a layer or a Module among its layers"
                )
    return True


def _cases(real: list[Any], training: bool) -> Iterator[tuple[list[Any], Call]]:
    """Yield the input and the results of all layers, and the call, for each trial in training or in evaluation."""
    generator = np.random.default_rng(0)

    def huge(x: Any) -> Any:
        return (HUGE * generator.standard_normal(x.shape)).astype(x.dtype) if x.dtype.kind == "f" else x

    masks: list[Any] = [None]
    for length in flattened(real[0])[0][0].shape[1:2]:
        masks.append(np.arange(length) < np.array([[length], [max(1, length - 1)]]))
    for seed, (flow, mask, step) in enumerate(product((real, mapped(huge, real)), masks, STEPS if training else (0,))):
        yield flow, Call(training, seed, step, np.arange(SAMPLES), forgetting=not training, mask=mask)


class Trial:
    """A copy of a `Sequential` whose layers only note what they get.

    Attributes:
        flow: A batch of copies of the sample, and the real result of each layer for it.
    """

    def __init__(self, model: Layer, sample: Any):
        self._probe = probe_of(model, dtype=np.float32)
        self._layers = list(self._probe.children().values())
        self.flow = [mapped(lambda x: np.repeat(x[:1], SAMPLES, axis=0), sample)]
        for layer in self._layers:
            y, _ = layer.forward(mapped(np.copy, self.flow[-1]), INFERENCE._replace(samples=np.arange(SAMPLES)))
            self.flow.append(mapped(np.copy, y))

    def is_unchanged(self, flow: list[Any], call: Call) -> bool:
        """Return whether the very same objects go from layer to layer, and nothing is written.

        An error of the forward is raised, unless it ends once the arrays may be written.
        """
        try:
            return self._hands_on(flow, call, may_write=False)
        except Exception:
            self._hands_on(mapped(np.copy, flow), call, may_write=True)
            return False

    def _hands_on(self, flow: list[Any], call: Call, may_write: bool) -> bool:
        seen: list[Any] = []

        def forward(layer: Layer, result: Any, x: Any, call: Call) -> tuple[Any, Any]:
            seen.extend((layer, x, call))
            return result, layer

        for layer, result in zip(self._layers, flow[1:], strict=True):
            layer.forward = partial(forward, layer, result)  # type: ignore[method-assign]
        weights = [[dict(layer.values), dict(layer.running)] for _, layer in descendants(self._probe)]
        for array in flattened([flow, () if call.mask is None else call.mask, weights])[0]:
            array.flags.writeable = may_write
        settings = self._settings()
        y, contexts = self._probe.forward(flow[0], call)
        expected = [one for layer, x in zip(self._layers, flow[:-1], strict=True) for one in (layer, x, call)]
        keeps_contexts = call.forgetting or _are_identical(contexts, self._layers)
        return y is flow[-1] and _are_identical(seen, expected) and keeps_contexts and self._settings() == settings

    def _settings(self) -> list[dict[str, Any]]:
        """Return the plain attributes of the layers inside the model, such as the `p` of a dropout."""
        layers = (layer for _, layer in descendants(self._probe) if layer is not self._probe)
        return [{name: value for name, value in vars(layer).items() if is_plain(value)} for layer in layers]


def _are_identical(found: Any, expected: list[Any]) -> bool:
    return isinstance(found, list | tuple) and len(found) == len(expected) and all(map(is_, found, expected))
