"""In which order the linear layers behind a `Flatten` get their inputs in PyTorch.

Our images have their channels last, and PyTorch's first, so it flattens them in another order. A module's code may do
anything before and after that. So a copy of the model is run, whose layers with weights return seeded numbers:

1. The images are changed. A `Flatten` whose input changes with them flattens an image.
2. Those flatten in each of the two orders. The features that then reach a layer show where each of them has gone.
"""

from collections.abc import Collection
from functools import partial
from typing import Any

import numpy as np

from mpitrain.base.messages.log import logger
from mpitrain.base.process.global_generators import seeded
from mpitrain.errors import UsageError
from mpitrain.nn.container import has_custom_code, joined, leaves
from mpitrain.nn.cost import InputMismatch, explicit_layers, try_forward
from mpitrain.nn.declaration import declaration_of
from mpitrain.nn.hooks import drop_own_forwards, hooked
from mpitrain.nn.layer import INFERENCE, Call, Layer
from mpitrain.nn.layers.shape import Windowed
from mpitrain.nn.notes import notes_on
from mpitrain.nn.predict import checked_inputs, prepared_rows
from mpitrain.nn.probe import probe_of
from mpitrain.ops.tape.traced import flattened, mapped

Orders = dict[str, np.ndarray]
"""By the path of a linear layer: for each of its inputs in PyTorch, the place that it has here."""

OUTPUT = "the output"
GIVE_INPUTS = "give in_torch some samples as inputs="


MOST_ROUNDS = 64
"""Forwards in each order. After a function such as `sign`, it takes many until no two features are equal in all."""


def flatten_orders(model: Layer, channels: int, inputs: Any) -> Orders:
    """Return the linear layers whose inputs have another order in PyTorch. The arguments are those of `in_torch`."""
    orders: Orders = {}
    if inputs is None and (shapes := notes_on(model).input_shapes):
        inputs = tuple(np.zeros(*one) for one in shapes) if len(shapes) > 1 else np.zeros(*shapes[0])
    roles = {declaration_of(layer).role for _, layer in leaves(model)}
    has_code = has_custom_code(model)
    if "flatten" not in roles and not (has_code and inputs is not None and roles >= {"convolution", "linear"}):
        return orders
    if inputs is None:
        if channels > 1 or "convolution" in roles:  # else there is only one order
            _follow_channels(model, "", channels, False, orders)
        return orders
    trial = _Trial(model, prepared_rows(model, checked_inputs(inputs, None)[0], slice(1), None, np.float64), channels)
    for path, here, there in trial.in_both_orders():
        order = np.arange(here.shape[1])
        if not (is_same := np.allclose(here, there, rtol=1e-9, atol=1e-12, equal_nan=True)):
            order[np.lexsort(there)] = np.lexsort(here)
        is_steady = path == OUTPUT or np.array_equal(orders.setdefault(path, order), order)
        may_move = is_same or path == OUTPUT or trial.declared[path].role == "linear"
        if not (may_move and is_steady and np.allclose(here[:, order], there, equal_nan=True)):
            raise _cannot_reorder(path)
    return {path: order for path, order in orders.items() if (np.diff(order) < 0).any()}


class _Trial:
    """Forwards of a copy of a model, on inputs like `x`, which are images if they have several `channels`."""

    def __init__(self, model: Layer, x: Any, channels: int):
        self._probe = probe_of(
            model, {path for path, one in leaves(model) if declaration_of(one).role == "weight"}.__contains__
        )
        self._x, self._takes_images = x, channels > 1
        self._layers = explicit_layers(self._probe)
        self.declared = {path: declaration_of(layer) for path, layer in self._layers.items()}
        self._results: dict[int, Any] = {}  # of each call, for their shapes
        self._plain = self._run()

    def in_both_orders(self) -> list[tuple[str, np.ndarray, np.ndarray]]:
        """Return what each layer with weights gets after the first flattened image: its path, rows here, and there."""
        if not (images := self._flattened_images()):
            return []
        later = [at for at, (path, _) in enumerate(self._plain) if at > min(images) and not self._flattens(path)]
        rows = {at: np.empty((2, 0, self._plain[at][1].shape[-1])) for at in later}
        for seed in range(MOST_ROUNDS):
            runs = self._run(seed), self._run(seed, reordered=images)
            for at, known in rows.items():
                new = [run[at][1].reshape(-1, known.shape[2])[:MOST_ROUNDS] for run in runs]
                rows[at] = np.concatenate([known, new], axis=1)
            if all(np.unique(one[0], axis=1).shape == one[0].shape for one in rows.values()):
                break
        return [(self._plain[at][0], here, there) for at, (here, there) in rows.items()]

    def _flattens(self, path: str) -> bool:
        return path != OUTPUT and self.declared[path].role == "flatten"

    def _flattened_images(self) -> list[int]:
        """Return the calls of `Flatten` that get an image with its channels last."""
        found, doubt = [], ""
        runs = zip(self._plain, self._run(changed=0), self._run(changed=1), strict=True)
        for at, ((path, x), (_, even), (_, odd)) in enumerate(runs):
            if path == OUTPUT or (np.array_equal(x, even) and np.array_equal(x, odd)):
                continue
            if x.ndim < 3:
                image = self._results.get(at - 1)
                if isinstance(image, np.ndarray) and x.size >= image.size > image.shape[-1] > 1:
                    logger.warning(
                        "in_torch: %s gets a reshaped image: keep its order in PyTorch, or use Flatten", path
                    )
                continue
            if (role := self.declared[path].role) in ("attention", "convolution", "linear"):
                doubt = "" if role == "convolution" else path
            moved = x != even
            is_first = x.shape[-1] > 1 and moved[:, 0].all() and not moved[:, 1:2].any() and x.shape[1] > 1
            if role == "flatten" and not is_first:
                found.append(at)
                if doubt:
                    logger.warning("in_torch: in PyTorch, move the channels first again between %s and %s", doubt, path)
        return found

    def _run(
        self, seed: int = 0, changed: int | None = None, reordered: Collection[int] = ()
    ) -> list[tuple[str, np.ndarray]]:
        """Return the path and the input of each call that has weights, a window, or flattens; and then the outputs.

        Every second channel of the images is `changed`, from this one on. Some calls flatten in PyTorch's order.
        """
        seen: list[tuple[str, np.ndarray]] = []
        generator = np.random.default_rng(seed)

        def drawn(like: np.ndarray, is_image: bool) -> np.ndarray:
            if like.dtype.kind != "f":
                return like.copy()
            x = (
                generator.normal(0, 5.0 ** (seed % 3 - 1), like.shape)
                if seed
                else generator.uniform(0.1, 0.9, like.shape)
            )
            if is_image and changed is not None and x.ndim > 2:
                x[..., changed::2] *= -10
            return x

        def forward(path: str, method: Any, x: Any, call: Call) -> tuple[Any, None]:
            layer, at = self._layers[path], len(seen)
            seen.append((path, np.array(flattened(x)[0][0])))
            if self._flattens(path):
                x = drawn(x, False) if x.ndim > 2 else x
                return method(np.moveaxis(x, -1, 1).copy() if at in reordered else x, call)[0], None
            if at not in self._results:
                self._results[at] = method(x, call)[0]
            follows_image = changed is not None and not np.array_equal(seen[at][1], self._plain[at][1])
            return mapped(
                partial(drawn, is_image=follows_image or isinstance(layer, Windowed)), self._results[at]
            ), None

        replacing = {
            path: layer
            for path, layer in self._layers.items()
            if self.declared[path].torch_names or self._flattens(path) or isinstance(layer, Windowed)
        }
        drop_own_forwards(replacing.values())
        try:
            with seeded(()), np.errstate(all="ignore"), hooked(replacing.items(), forward=forward):
                x = mapped(partial(drawn, is_image=self._takes_images), self._x)
                y = try_forward(self._probe, x, INFERENCE._replace(samples=np.arange(1)))
        except InputMismatch as error:
            raise UsageError(f"in_torch: the model does not take these inputs: {error}") from error
        return [*seen, *((OUTPUT, np.atleast_1d(one)) for one in flattened(y)[0])]


def _follow_channels(layer: Any, path: str, channels: int, is_flat: bool, orders: Orders) -> tuple[int, bool]:
    """Add to the `orders` without a forward, for a model whose inputs nobody knows.

    Return the channels of the layer's result, and whether these are flattened, given the same of its input.
    """
    declared, given = declaration_of(layer), (channels, is_flat)
    children = [(child, joined(path, name)) for name, child in layer.children().items()]
    if declared.joins in ("branches", "skip"):
        results = [_follow_channels(*child, *given, orders) for child in children] + [given] * (
            declared.joins == "skip"
        )
        if len(results) > 1 and any(flat and count > 1 for count, flat in results):
            raise UsageError(f"{path}: it joins flattened features, whose order only a forward shows; {GIVE_INPUTS}")
        counts = [count for count, _ in results]
        return (counts[-1] if getattr(layer, "join", "") == "sum" else sum(counts)), results[0][1]
    if len(children) > 1 and not declared.joins:
        name = path or type(layer).__name__
        raise UsageError(f"{name}: only a forward shows the order of the features that its code gives; {GIVE_INPUTS}")
    for child in children:
        roles = {declaration_of(one).role for _, one in leaves(child[0])}
        if declared.joins or given[1] or roles & {"convolution", "flatten"}:  # else it may be beside the images
            given = _follow_channels(*child, *given, orders)
    if is_flat and channels > 1 and declared.torch_names is not None:
        if declared.role != "linear" or layer.inputs % channels:
            raise _cannot_reorder(path)
        orders[path] = np.arange(layer.inputs).reshape(-1, channels).T.ravel()
    if declared.role == "table" or (declared.role == "linear" and (is_flat or channels == 1)):
        return 1, False
    return getattr(layer, "outputs", given[0]), given[1] or declared.role == "flatten"


def _cannot_reorder(path: str) -> UsageError:
    return UsageError(f"{path}: expected a Linear layer after Flatten: PyTorch flattens in another order")
