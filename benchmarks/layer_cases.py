"""The cases of layers.py: ordinary layers, optimisers and functions on the tape, each beside its twin in PyTorch.

Most shapes are those of known models, at a small batch. Both sides get the same weights, inputs and gradients.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
import torch
from torch.nn import functional

import mpitrain
from mpitrain import nn, optim

TYPES = {"float32": np.float32, "bfloat16": ml_dtypes.bfloat16, "float64": np.float64}
Shape = tuple[int, ...]


class Sides(NamedTuple):
    """One case, ready to be timed.

    Attributes:
        ours: Runs our side once.
        theirs: The same for each way that PyTorch has, such as its memory formats.
        results: Pairs of arrays, ours and PyTorch's, that must agree.
    """

    ours: Callable[[], object]
    theirs: Sequence[Callable[[], object]]
    results: Sequence[tuple[Any, Any]]


class Case(NamedTuple):
    """A `name` in a `group`, which is a key of `TYPES` or "tape"; and what makes its sides."""

    group: str
    name: str
    make: Callable[[], Sides]


def normal(shape: Shape, seed: int, precision: str = "float32") -> np.ndarray:
    """Return random numbers of a precision."""
    return np.random.default_rng(seed).standard_normal(shape).astype(TYPES[precision])


def tensor(array: np.ndarray, precision: str = "float32") -> torch.Tensor:
    """Return a copy of an array for PyTorch."""
    if array.dtype.kind == "i":
        return torch.tensor(array)
    return torch.tensor(array.astype(np.float64)).to(getattr(torch, precision))


def layer_sides(
    ours: nn.Layer, twin: Callable[[], torch.nn.Module], shape: Shape, precision: str, is_spatial: bool
) -> Sides:
    """Return the forward and the backward of a layer. If it `is_spatial`, PyTorch has the channels second."""
    layout, dtype = nn.Layout.of(ours), TYPES[precision]
    masters, buffers = np.zeros(layout.count, np.float32), np.zeros(layout.buffer_count, np.float32)
    layout.initialise(masters, 0)
    layout.initialise_buffers(buffers)
    layout.bind(ours, values := masters.astype(dtype), gradients := np.zeros(layout.count, dtype), buffers)
    is_table = isinstance(ours, nn.Embedding)
    x = np.random.default_rng(1).integers(masters.size // 64, size=shape) if is_table else normal(shape, 1, precision)
    needs_gradient = not is_table and not (is_spatial and shape[-1] <= 3)  # a first layer needs none
    call = nn.Call(True, samples=np.arange(len(x)))

    def in_torch(vector: np.ndarray) -> dict[str, np.ndarray]:
        arrays = layout.named(vector.astype(np.float64)) | layout.named_buffers(buffers)
        return _recurrent_in_torch(arrays) if isinstance(ours, nn.LSTM | nn.GRU) else dict(nn.in_torch(ours, arrays))

    weights, dy = in_torch(values), normal(ours.forward(x, call)[0].shape, 2, precision)

    def our_pass() -> tuple[Any, Any]:
        y, context = ours.forward(x, call)
        return y, ours.backward(context, dy, input_gradient=needs_gradient)

    formats = [torch.contiguous_format]
    if is_spatial and len(shape) > 3:
        formats.append(torch.channels_last if len(shape) == 4 else torch.channels_last_3d)
    theirs = []
    for memory in formats:
        module = twin().to(getattr(torch, precision))
        module.load_state_dict({name: torch.tensor(one) for name, one in weights.items()})
        given, slope = (tensor(one, precision) for one in (x, dy))
        if is_spatial:
            module.to(memory_format=memory)
            given, slope = (one.movedim(-1, 1).contiguous(memory_format=memory) for one in (given, slope))
        theirs.append(partial(_their_pass, module, given.requires_grad_(needs_gradient), slope))
    (y, dx), (their_y, *their_gradients) = our_pass(), theirs[-1]()
    results = [(y, their_y)] + ([(dx, their_gradients.pop())] if needs_gradient else [])
    results = [(one, other.movedim(1, -1) if is_spatial else other) for one, other in results]
    names, found = [name for name, _ in module.named_parameters()], in_torch(gradients)
    results += [
        (found[name], other) for name, other in zip(names, their_gradients, strict=True) if "bias_hh" not in name
    ]
    if isinstance(ours, nn.Dropout):  # the masks differ, but not the share of zeros
        results = [
            (np.round((one == 0).mean(), 2), (other == 0).double().mean().round(decimals=2)) for one, other in results
        ]
    return Sides(our_pass, theirs, results)


def _recurrent_in_torch(arrays: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Return the weights of an LSTM or a GRU by PyTorch's names. Our bias becomes its first."""
    order = (0, 1, 2) if "state_bias" in arrays else (0, 1, 3, 2)
    names = {"weight_ih_l0": "input_weight", "weight_hh_l0": "state_weight", "bias_ih_l0": "bias"}
    gates = {theirs: np.split(arrays[ours].T, len(order)) for theirs, ours in names.items()}
    found = {name: np.concatenate([own[at] for at in order]) for name, own in gates.items()}
    last = arrays.get("state_bias", np.zeros(0))
    return found | {"bias_hh_l0": np.concatenate([np.zeros(len(arrays["bias"]) - len(last)), last])}


def _their_pass(module: torch.nn.Module, x: torch.Tensor, dy: torch.Tensor) -> tuple[torch.Tensor, ...]:
    y = module(x)
    y = y[0] if isinstance(y, tuple) else y
    return y, *torch.autograd.grad(y, [*module.parameters(), *([x] if x.requires_grad else [])], dy.view_as(y))


class Attention(torch.nn.Module):
    """Self-attention by PyTorch's fused function, with the names of `MultiheadAttention`."""

    def __init__(self, width: int, heads: int, is_causal: bool):
        super().__init__()
        self.heads, self.is_causal = heads, is_causal
        self.in_proj_weight = torch.nn.Parameter(torch.empty(3 * width, width))
        self.in_proj_bias = torch.nn.Parameter(torch.empty(3 * width))
        self.out_proj = torch.nn.Linear(width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        joined = functional.linear(x, self.in_proj_weight, self.in_proj_bias).unflatten(2, (3, self.heads, -1))
        attended = functional.scaled_dot_product_attention(*joined.permute(2, 0, 3, 1, 4), is_causal=self.is_causal)
        return self.out_proj(attended.transpose(1, 2).flatten(2))


def optimiser_sides(name: str, count: int, precision: str, idle_steps: int = 0) -> Sides:
    """Return a step of an optimiser. Before it is timed, half of our weights get no gradient for some `idle_steps`."""
    values, gradients = normal((count,), 0, precision), normal((count,), 1, precision)
    parameter = torch.nn.Parameter(tensor(values, precision))
    parameter.grad = tensor(gradients, precision)
    options = {"momentum": 0.9} if name == "SGD" else {}
    ours, theirs = (
        getattr(optim, name)(values, **options),
        getattr(torch.optim, name)([parameter], 0.1, fused=True, **options),
    )
    for _ in range(2):
        ours.step(gradients, 0.1)
        theirs.step()
    results = [(values.copy(), parameter.detach().clone())]
    if idle_steps:
        gradients[::2] = 0
    for _ in range(idle_steps):
        ours.step(gradients, 1e-4)
    return Sides(partial(ours.step, gradients, 1e-4), [theirs.step], results)


def tape_sides(ours: Callable[..., Any], theirs: Callable[..., Any], *shapes: Shape) -> Sides:
    """Return the gradients of the sum of squares of a function, as they arise in a module."""
    arrays = [normal(shape, seed) for seed, shape in enumerate(shapes)]
    tensors = [tensor(one).requires_grad_() for one in arrays]
    our_pass = partial(mpitrain.grad(lambda every: (ours(*every) ** 2).sum()), arrays)

    def their_pass() -> Any:
        return torch.autograd.grad((theirs(*tensors) ** 2).sum(), tensors)

    return Sides(our_pass, [their_pass], list(zip(our_pass(), their_pass(), strict=True)))


CONVOLUTIONS = {  # the input; outputs, kernel, stride, padding, dilation, groups
    "3 x 3 of 8 channels": ((4, 64, 64, 8), 8, 3, 1, 1),
    "3 x 3 of 16 channels": ((32, 32, 32, 16), 16, 3, 1, 1),
    "3 x 3 of 64 channels": ((2, 56, 56, 64), 64, 3, 1, 1),
    "3 x 3 of 256 channels": ((4, 14, 14, 256), 256, 3, 1, 1),
    "3 x 3 of 24 to 43 channels": ((5, 33, 35, 24), 43, 3, 1, 1),
    "3 x 3 with a stride": ((4, 28, 28, 128), 128, 3, 2, 1),
    "3 x 3 with a dilation": ((2, 33, 33, 96), 96, 3, 1, 4, 4),
    "3 x 3 to 2 channels": ((4, 64, 64, 32), 2, 3, 1, 1),
    "5 x 5 of LeNet": ((64, 14, 14, 6), 16, 5),
    "7 x 7 of colours": ((2, 160, 160, 3), 64, 7, 2, 3),
    "patches of ViT": ((2, 224, 224, 3), 384, 16, 16),
    "1 x 1, wider": ((4, 28, 28, 32), 192, 1),
    "1 x 1, narrower": ((2, 56, 56, 144), 24, 1),
    "depthwise 3 x 3": ((4, 56, 56, 144), 144, 3, 1, 1, 1, 144),
    "depthwise 3 x 3 with a stride": ((2, 112, 112, 96), 96, 3, 2, 1, 1, 96),
    "depthwise 5 x 5": ((8, 14, 14, 480), 480, 5, 1, 2, 1, 480),
    "depthwise 7 x 7": ((2, 56, 56, 96), 96, 7, 1, 3, 1, 96),
    "depthwise, 3 outputs each": ((4, 32, 32, 24), 72, 3, 1, 1, 1, 24),
    "32 groups of 4": ((2, 56, 56, 128), 128, 3, 1, 1, 1, 32),
    "32 groups of 8": ((4, 28, 28, 256), 256, 3, 1, 1, 1, 32),
    "2 groups of 48": ((4, 27, 27, 96), 128, 3, 1, 1, 1, 2),
    "1-D": ((4, 1500, 80), 128, 3, 1, 1),
    "1-D of audio": ((4, 16_000, 1), 128, 10, 5),
    "1-D, depthwise": ((8, 200, 256), 256, 15, 1, 7, 1, 256),
    "3-D": ((1, 24, 24, 24, 24), 24, 3, 1, 1),
}
LINEAR = {  # rows, inputs, outputs
    "of BERT": (256, 768, 3072),
    "of one row": (1, 2048, 1000),
    "of 16 rows": (16, 768, 768),
    "of odd sizes": (97, 389, 211),
    "of 24 numbers": (20_000, 24, 24),
    "to 3 numbers": (8192, 128, 3),
}
IN_ALL_TYPES = (
    "Conv 3 x 3 of 64 channels", "Linear of odd sizes", "LSTM of 32", "Attention of GPT-2", "LayerNorm of BERT",
    "BatchNorm of 64 channels", "GroupNorm of 32 groups", "MaxPool2d 3 x 3", "AveragePool2d 2 x 2", "ReLU", "ExactGELU",
    "Tanh", "Dropout",
)  # fmt: skip
TEXT, MAPS = (4, 128, 768), (4, 56, 56, 64)


def layers() -> Iterator[tuple[str, Callable[[], nn.Layer], Callable[[], torch.nn.Module], Shape, bool]]:
    """Yield the name of each layer, what makes it and its twin, the shape of its input, and whether it is spatial."""

    def both(kind: str, *arguments: Any, twin: str = "", **options: Any) -> tuple[Any, Any]:
        return partial(getattr(nn, kind), *arguments), partial(getattr(torch.nn, twin or kind), *arguments, **options)

    for name, (shape, *arguments) in CONVOLUTIONS.items():
        yield f"Conv {name}", *both(f"Conv{len(shape) - 2}d", shape[-1], *arguments), shape, True
    yield "ConvTranspose 2 x 2", *both("ConvTranspose2d", 128, 64, 2, 2), (2, 32, 32, 128), True
    yield "ConvTranspose 4 x 4", *both("ConvTranspose2d", 128, 64, 4, 2, 1), (16, 8, 8, 128), True
    for name, (rows, inputs, outputs) in LINEAR.items():
        yield f"Linear {name}", *both("Linear", inputs, outputs), (rows, inputs), False
    for kind in ("LSTM", "GRU"):
        for shape, hidden in (((16, 200, 3), 32), ((1, 150, 40), 96), ((20, 35, 200), 200)):
            yield f"{kind} of {hidden}", *both(kind, shape[-1], hidden, batch_first=True), shape, False
    for name, shape, heads, is_causal in (
        ("of GPT-2", (1, 256, 768), 12, True),
        ("of windows", (64, 49, 96), 3, False),
        ("of 2,048 tokens", (1, 2048, 64), 2, True),
    ):
        sizes = shape[-1], heads, is_causal
        yield f"Attention {name}", partial(nn.Attention, *sizes), partial(Attention, *sizes), shape, False
    yield "Embedding", *both("Embedding", 50_000, 64), (256, 26), False
    yield "BatchNorm of 64 channels", *both("BatchNorm", 64, twin="BatchNorm2d"), MAPS, True
    yield "BatchNorm of 2,048 channels", *both("BatchNorm", 2048, twin="BatchNorm2d"), (8, 7, 7, 2048), True
    yield "BatchNorm of rows", *both("BatchNorm", 300, twin="BatchNorm1d"), (1024, 300), False
    yield "GroupNorm of 32 groups", *both("GroupNorm", 32, 320), (2, 32, 32, 320), True
    yield "GroupNorm of small images", *both("GroupNorm", 8, 256), (128, 4, 4, 256), True
    yield "GroupNorm of each channel", *both("GroupNorm", 24, 24), (2, 128, 128, 24), True
    yield "LayerNorm of BERT", *both("LayerNorm", 768), TEXT, False
    yield "LayerNorm of 48 numbers", *both("LayerNorm", 48), (10_000, 48), False
    yield "RMSNorm", *both("RMSNorm", 768, 1e-6), TEXT, False
    yield "MaxPool2d 2 x 2", *both("MaxPool2d", 2), (32, 28, 28, 32), True
    yield "MaxPool2d 3 x 3", *both("MaxPool2d", 3, 2, 1), MAPS, True
    yield "MaxPool1d", *both("MaxPool1d", 2), (16, 1000, 32), True
    yield "MaxPool3d", *both("MaxPool3d", 2), (1, 32, 32, 32, 32), True
    yield "AveragePool2d 2 x 2", *both("AveragePool2d", 2, twin="AvgPool2d"), MAPS, True
    yield "AveragePool2d 3 x 3", *both("AveragePool2d", 3, 1, 1, twin="AvgPool2d"), (4, 35, 35, 192), True
    yield "AveragePool2d 8 x 8", *both("AveragePool2d", 8, twin="AvgPool2d"), (128, 8, 8, 64), True
    for ours, theirs in (("nearest", "nearest"), ("linear", "bilinear")):
        twin = partial(torch.nn.Upsample, scale_factor=2, mode=theirs)
        yield f"Upsample, {ours}", partial(nn.Upsample, 2, ours), twin, (4, 32, 32, 48), True
    for kind in ("ReLU", "LeakyReLU", "SiLU", "Tanh", "Sigmoid"):
        yield kind, *both(kind), TEXT, False
    yield "Dropout", *both("Dropout", 0.1), TEXT, False
    yield "GELU", *both("GELU", approximate="tanh"), TEXT, False
    yield "ExactGELU", *both("ExactGELU", twin="GELU"), TEXT, False


def functions() -> Iterator[tuple[Any, ...]]:
    """Yield the name of each function on the tape, that function, its twin, and the shapes of its arguments."""
    square, heads, edges = (600, 600), (4, 12, 96, 64), np.random.default_rng(0).integers(3000, size=30_000)
    alike: dict[str, tuple[Any, ...]] = {
        "x**3": (lambda xp, x: x**3, square),
        "x**5": (lambda xp, x: x**5, square),
        "cos": (lambda xp, x: xp.cos(x), square),
        "log(1 + exp(x))": (lambda xp, x: xp.log(1 + xp.exp(x)), square),
        "where": (lambda xp, x, y: xp.where(x > y, x, -y), square, square),
        "lengths of vectors": (lambda xp, x: xp.sqrt((x * x).sum(-1)), (100_000, 3)),
        "mean over positions": (lambda xp, x: x.mean(1), (16, 400, 64)),
        "max over points": (lambda xp, x: xp.amax(x, 1), (8, 1024, 64)),
        "scaled channels": (lambda xp, x, gain: x * gain, (4, 32, 32, 96), (4, 1, 1, 96)),
        "stacked products": (lambda xp, q, k: q @ k.swapaxes(2, 3), heads, heads),
        "einsum": (lambda xp, q, k: xp.einsum("bhid,bhjd->bhij", q, k), heads, heads),
        "rfft": (lambda xp, x: xp.fft.irfft(xp.fft.rfft(x)), (16, 32, 1024)),
        "concatenate": (lambda xp, x, y: xp.concatenate([x, y], 1), square, square),
    }
    for name, (function, *shapes) in alike.items():
        yield name, partial(function, np), partial(function, torch), *shapes
    yield "softmax", nn.softmax, partial(torch.softmax, dim=-1), (48, 96, 96)
    yield "log_softmax of 7 classes", nn.log_softmax, partial(torch.log_softmax, dim=-1), (30_000, 7)
    yield "rows by index", lambda x: x[edges], partial(torch.index_select, dim=0, index=tensor(edges)), (3000, 64)


def cases() -> Iterator[Case]:
    """Yield all cases, group by group."""

    def of_layer(make: Callable[[], nn.Layer], twin: Any, shape: Shape, is_spatial: bool, precision: str) -> Sides:
        return layer_sides(make(), twin, shape, precision, is_spatial)

    for precision in TYPES:
        for name, *layer in layers():
            if precision == "float32" or name in IN_ALL_TYPES:
                yield Case(precision, name, partial(of_layer, *layer, precision))
        for name in ("SGD", "AdamW"):
            if precision != "bfloat16":
                yield Case(precision, name, partial(optimiser_sides, name, 3_000_000, precision))
            if precision == "float32":
                yield Case(
                    precision,
                    f"{name} after 1,500 idle steps",
                    partial(optimiser_sides, name, 400_000, precision, 1500),
                )
    for name, *function in functions():
        yield Case("tape", name, partial(tape_sides, *function))
