"""A network's numbers under PyTorch's names and in PyTorch's layouts, so that `load_state_dict` takes them.

Weights of ours are (inputs, outputs) and pictures have their channels last; PyTorch's are (outputs, inputs), channels
first. Layers keep their names: `conv1` of ours is `conv1` there. A `state_dict` holds no settings: build the layers
there with the same, such as `padding_mode`, where "periodic" is called "circular".
"""

from collections.abc import Callable, Iterator, Mapping

import numpy as np

from mpitrain.errors import UsageError
from mpitrain.nn.container import descendants, joined, leaves, owners_of
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.batch_norm import BatchNorm
from mpitrain.nn.layers.convolution import Conv1d, Conv2d, Conv3d, Convolution, Transposed
from mpitrain.nn.layers.embedding import Embedding, LearnedPositions
from mpitrain.nn.layers.group_norm import GroupNorm
from mpitrain.nn.layers.layer_norm import LayerNorm
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.shape import Flatten
from mpitrain.nn.modules.cross_attention import CrossAttention
from mpitrain.nn.modules.module import Weight
from mpitrain.ops.correlation import swapped

Laid = Callable[[np.ndarray], np.ndarray]


def _as_it_is(array: np.ndarray) -> np.ndarray:
    return array


def _turned(array: np.ndarray) -> np.ndarray:
    return array.T


NAMES: Mapping[type[Layer], Mapping[str, tuple[str, Laid]]] = {
    Linear: {"weight": ("weight", _turned), "bias": ("bias", _as_it_is)},
    Conv1d: {"weight": ("weight", lambda array: array[0].transpose(2, 1, 0)), "bias": ("bias", _as_it_is)},
    Conv2d: {"weight": ("weight", lambda array: array.transpose(3, 2, 0, 1)), "bias": ("bias", _as_it_is)},
    Conv3d: {"weight": ("weight", lambda array: array.transpose(4, 3, 0, 1, 2)), "bias": ("bias", _as_it_is)},
    Transposed: {
        "weight": ("weight", lambda array: np.moveaxis(array, (-1, -2), (0, 1))), "bias": ("bias", _as_it_is),
    },
    Weight: {"": ("", _as_it_is)},
    Embedding: {"weight": ("weight", _as_it_is)},
    LearnedPositions: {"weight": ("weight", _as_it_is)},
    GroupNorm: {"gain": ("weight", _as_it_is), "bias": ("bias", _as_it_is)},
    LayerNorm: {"gain": ("weight", _as_it_is), "bias": ("bias", _as_it_is)},
    BatchNorm: {
        "gain": ("weight", _as_it_is), "bias": ("bias", _as_it_is),
        "mean": ("running_mean", _as_it_is), "variance": ("running_var", _as_it_is),
    },
    Attention: {
        "qkv.weight": ("in_proj_weight", _turned), "qkv.bias": ("in_proj_bias", _as_it_is),
        "out.weight": ("out_proj.weight", _turned), "out.bias": ("out_proj.bias", _as_it_is),
    },
}  # fmt: skip
"""By layer and by our name: PyTorch's, and the way there."""


def in_torch(model: Layer, arrays: Mapping[str, np.ndarray], channels: int = 1) -> Iterator[tuple[str, np.ndarray]]:
    """Convert a model's weights to the names and layouts of PyTorch, for `load_state_dict`.

    Args:
        model: The model. Its layers keep their names.
        arrays: Its parameters and buffers by name, such as `dict(trainer.weights())`.
        channels: The channels of the model's input. PyTorch flattens images in another order, so a `Linear` layer
            after `Flatten` is reordered.

    Yields:
        The name and the array of each entry of the `state_dict`.

    Raises:
        UsageError: If a layer with weights has no conversion, or follows `Flatten` and is not `Linear`.
    """
    entries = dict(_entries(model, arrays, channels))
    for path, layer in descendants(model):
        if isinstance(layer, CrossAttention):
            _join_projections(path, entries)
    yield from entries.items()


def _join_projections(path: str, entries: dict[str, np.ndarray]) -> None:
    """Replace the entries of the `CrossAttention` at a path by those of a `torch.nn.MultiheadAttention`."""
    for kind in ("weight", "bias"):
        if joined(path, "query", kind) not in entries:
            continue
        query, both, out = (entries.pop(joined(path, name, kind)) for name in ("query", "key_value", "out"))
        if query.shape[1:] == both.shape[1:]:
            own = {f"in_proj_{kind}": np.concatenate([query, both])}
        else:
            own = {f"{name}_proj_weight": one for name, one in zip("qkv", (query, *np.split(both, 2)), strict=True)}
        entries |= {joined(path, name): array for name, array in (own | {f"out_proj.{kind}": out}).items()}


def _entries(model: Layer, arrays: Mapping[str, np.ndarray], channels: int) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the entries of the layers that are no containers."""
    tied, flattened = owners_of(model), False
    for path, layer in leaves(model):
        kinds = [kind for kind in type(layer).__mro__ if kind in NAMES]
        flattened = flattened or isinstance(layer, Flatten)
        for name in (*(p.name for p in layer.parameters()), *(b.name for b in layer.buffers())):
            if not kinds:
                raise UsageError(f"{path}: {type(layer).__name__} has no name in PyTorch here; use --layout mpitrain")
            if name not in NAMES[kinds[0]]:
                raise UsageError(f"{joined(path, name)} has no name in PyTorch here; use --layout mpitrain")
            theirs, laid = NAMES[kinds[0]][name]
            own = joined(path, name)
            array = arrays[tied.get(own, own)]
            if flattened and channels > 1 and not isinstance(layer, Linear):
                raise UsageError(f"{path}: expected a Linear layer after Flatten: PyTorch flattens in another order")
            if isinstance(layer, Transposed) and name == "weight":
                array = swapped(array, layer.groups)
            if isinstance(layer, Linear) and name == "weight":
                if layer.transposed:
                    laid = _as_it_is
                elif flattened and channels > 1:  # ours flatten (pixels, channels), theirs (channels, pixels)
                    array = array.reshape(-1, channels, array.shape[1]).swapaxes(0, 1).reshape(array.shape)
                flattened = False
            yield joined(path, theirs), np.asarray(laid(array), order="C")
        if isinstance(layer, BatchNorm):
            yield joined(path, "num_batches_tracked"), np.array(0)
        channels = layer.outputs if isinstance(layer, Convolution) else channels
