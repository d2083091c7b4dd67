"""Whether somebody will like something: the deep learning recommendation model (Naumov et al. 2019, section 2).

    numbers           -> bottom MLP -> a vector
    id of each column -> its table  -> a vector
    all vectors -> dot products of all pairs, beside the bottom's vector -> top MLP -> logit

A table row is a vector for one user, one item, ...; what two of them have to do with each other is their dot product,
as in a matrix factorisation.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

from mpitrain.base.array import Array, namespace
from mpitrain.base.memory import empty
from mpitrain.models.mlp import fully_connected
from mpitrain.nn.container import Container, Sequential
from mpitrain.nn.declaration import Declaration, Scope
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Call, Finished, Later
from mpitrain.nn.layers.embedding import Embedding
from mpitrain.ops.matmul import matmul


class DLRM(Container):
    """The deep learning recommendation model (Naumov et al. 2019).

    It takes a tuple of dense features (batch, features) and integer ids (batch, columns) to logits (batch,).

    Args:
        features: The number of dense features.
        rows: For each column of ids, the number of rows in its embedding table.
        width: The length of each embedding, and of the bottom MLP's result.
        hidden: The widths of the top MLP's hidden layers. The bottom MLP has only the first of them.
    """

    def __init__(self, features: int, rows: Sequence[int], width: int = 16, hidden: tuple[int, ...] = (64, 32)):
        vectors = 1 + len(rows)
        self.pairs = np.tril_indices(vectors, -1)
        top = fully_connected(width + len(self.pairs[0]), 1, hidden)
        tables = {
            f"table{number}": Embedding(count, width, normal(width**-0.5)) for number, count in enumerate(rows, 1)
        }
        bottom = Sequential(**fully_connected(features, width, hidden[:1]))
        super().__init__({**tables, "bottom": bottom, "top": Sequential(**top)})
        self.tables = list(tables)
        self._places: dict[str, tuple[Array, Array]] = {}  # by device

    def forward(self, x: Any, call: Call) -> tuple[Array, Any]:
        dense, ids = x
        xp = namespace(dense)
        bottom, bottom_context = self.layers["bottom"].forward(dense, call)
        vectors = empty((len(dense), 1 + len(self.tables), bottom.shape[1]), bottom.dtype, xp)
        vectors[:, 0] = bottom
        contexts: dict[str, Any] = {"bottom": bottom_context}
        for column, name in enumerate(self.tables):
            vectors[:, 1 + column], contexts[name] = self.layers[name].forward(ids[:, column], call)
        products = matmul(
            vectors, vectors.swapaxes(1, 2), out=empty((len(dense), *2 * vectors.shape[1:2]), bottom.dtype, xp)
        )
        rows, columns = self._pairs(xp)
        both = xp.concatenate([bottom, products[:, rows, columns]], axis=1)
        logits, contexts["top"] = self.layers["top"].forward(both, call)
        return logits.reshape(len(dense)), (vectors, contexts)

    def backward(
        self,
        context: Any,
        dy: Array,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> None:
        """Write the gradients of the parameters, and return None. Arguments: see `Layer.backward`.

        Ids have no gradient, and that of the dense features is not computed.
        """
        vectors, contexts = context
        xp = namespace(dy)
        below = any(layer.is_trainable() for name, layer in self.layers.items() if name != "top")
        both = self._back("top", contexts, dy.reshape(-1, 1), accumulate, finished, below)
        if not below:
            return
        width = vectors.shape[2]
        slopes = xp.zeros((len(dy), *2 * vectors.shape[1:2]), dy.dtype)
        rows, columns = self._pairs(xp)
        slopes[:, rows, columns] = slopes[:, columns, rows] = both[:, width:]
        dvectors = matmul(slopes, vectors, out=empty(vectors.shape, vectors.dtype, xp))
        dvectors[:, 0] += both[:, :width]
        self._back("bottom", contexts, xp.ascontiguousarray(dvectors[:, 0]), accumulate, finished, False)
        for column, name in reversed(list(enumerate(self.tables))):
            slope = xp.ascontiguousarray(dvectors[:, 1 + column])
            self._back(name, contexts, slope, accumulate, finished, False)

    def _pairs(self, xp: Any) -> tuple[Array, Array]:
        """Which two vectors make each product, on the device: sent there once."""
        if xp.__name__ not in self._places:
            self._places[xp.__name__] = (xp.asarray(self.pairs[0]), xp.asarray(self.pairs[1]))
        return self._places[xp.__name__]

    def _back(
        self, name: str, contexts: Any, dy: Array, accumulate: bool, finished: Finished | None, input_gradient: bool
    ) -> Any:
        report = self._reports(finished, name)
        return self.layers[name].backward(contexts.pop(name), dy, accumulate, report, input_gradient)

    def _declare(self) -> Declaration:
        return Declaration(self._define)

    def _define(self, x: Any, scope: Scope) -> Any:
        bottom = scope.run(self.layers["bottom"], x[0])
        rows = [scope.run(self.layers[name], x[1][:, column]) for column, name in enumerate(self.tables)]
        vectors = np.stack([bottom, *rows], axis=1)
        products = (vectors @ vectors.swapaxes(1, 2))[:, self.pairs[0], self.pairs[1]]
        return scope.run(self.layers["top"], np.concatenate([bottom, products], axis=1))[:, 0]
