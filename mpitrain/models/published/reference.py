"""A decoder beside a frozen copy of itself, for preferences.

    ids, labels (samples, 2, length) -> log P(answers) - log P_reference(answers)     (samples, 2)

The copy is a layer of the network, with the name "reference". So it is shared on a node and stored once in a run, like
all frozen weights, and a run continues and evaluates without the original model.
"""

from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace, to_host
from mpitrain.data.samples.batch import IGNORED
from mpitrain.nn.container import Sequential, with_layers
from mpitrain.nn.layer import Call, Layer
from mpitrain.nn.logits import DeferredHead
from mpitrain.nn.packing import Packed, announce_mask, is_packable

REFERENCE = "reference"


def is_reference(name: str) -> bool:
    """Return whether a layer or a parameter belongs to the frozen copy."""
    return name.partition(".")[0] == REFERENCE


class Likelihood(Sequential):
    """The layers of a decoder. Given `(ids, labels)`, it returns log P(labels) of each text.

    Given ids alone, it returns logits. Labels are `IGNORED` where they do not count, and so at the padding.
    """

    def look_at_layers(self) -> None:
        """Note what `forward` must know of the layers, before a trainer wraps them."""
        self._vocabulary: int = self.layers["head"].outputs  # type: ignore[attr-defined]
        self._blocks = {name for name, layer in self.layers.items() if name.startswith("block") and is_packable(layer)}

    def forward(self, x: Any, call: Call) -> tuple[Array, Any]:
        layers: dict[str, Layer] = {name: layer for name, layer in self.layers.items() if name != REFERENCE}
        if not isinstance(x, tuple):
            decoder = with_layers(self, layers)
            logits, contexts = Sequential.forward(decoder, x, call)
            return logits, (decoder, contexts, None)
        ids, labels = (array.reshape(-1, array.shape[-1]) for array in (x[0], to_host(x[1])))
        layers |= {name: Packed(layers[name]) for name in self._blocks}
        layers["head"] = DeferredHead(layers["head"], self._vocabulary, layers.pop("cap", None))
        decoder, texts = with_layers(self, layers), x[0].shape[1]
        real = np.logical_or.accumulate(labels[:, ::-1] != IGNORED, axis=1)[:, ::-1].copy()
        samples = None if call.samples is None else (texts * call.samples[:, np.newaxis] + np.arange(texts)).ravel()
        mask = namespace(ids).asarray(real)
        announce_mask(mask, real)
        call = call._replace(mask=mask, samples=samples, counts=(len(ids),))
        logits, contexts = Sequential.forward(decoder, ids, call)
        each = logits.log_probabilities(labels, IGNORED)
        return each.sum(axis=1, dtype=np.float64).reshape(-1, texts), (decoder, contexts, each)

    def backward(self, context: Any, dy: Array, *how: Any, **options: Any) -> Array | None:
        decoder, contexts, each = context
        if each is not None:
            dy = namespace(dy).repeat(dy.reshape(-1, 1).astype(each.dtype), each.shape[1], axis=1)
        return Sequential.backward(decoder, contexts, dy, *how, **options)


class AgainstReference(Likelihood):
    """A `Likelihood` from which that of its layer "reference" is subtracted."""

    def forward(self, x: Any, call: Call) -> tuple[Array, Any]:
        if not isinstance(x, tuple):
            return super().forward(x, call)
        x = x[0], to_host(x[1])  # the host chooses the rows of logits; it waits once, before both passes
        reference = self.layers[REFERENCE].forward(x, call._replace(training=False, forgetting=True, loads=None))[0]
        own, context = super().forward(x, call)
        return (own - reference).astype(np.float32), context
