"""The weights of a network of ours, loaded into the same network there: both say the same."""

import csv
import runpy
from collections import OrderedDict
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from small_data import SmallData

import mpitrain
from mpitrain.data import Form
from mpitrain.data.readers.tables.cells import MISSING
from mpitrain.models import MODELS
from mpitrain.models.resnet import Subsample
from mpitrain.nn import (
    Attention,
    BatchNorm,
    Call,
    Conv1d,
    Conv2d,
    Embedding,
    Flatten,
    GlobalAveragePool,
    Identity,
    LayerNorm,
    Layout,
    LearnedPositions,
    Linear,
    MaxPool2d,
    ReLU,
    Residual,
    Sequential,
    Skip,
    Upsample,
    in_torch,
)

pytestmark = [pytest.mark.torch, pytest.mark.gate]

torch = pytest.importorskip("torch")
nn = torch.nn


class Sum(nn.Module):
    def __init__(self, body, shortcut):
        super().__init__()
        self.body, self.shortcut = body, shortcut

    def forward(self, x):
        return self.body(x) + self.shortcut(x)


class Skipped(nn.Module):
    def __init__(self, body):
        super().__init__()
        self.body = body

    def forward(self, x):
        return torch.cat([x, self.body(x)[(..., *map(slice, x.shape[2:]))]], 1)


class Positions(nn.Embedding):
    def forward(self, x):
        return x + self.weight[: x.shape[1]]


class Attended(nn.MultiheadAttention):
    def forward(self, x):
        hidden = torch.ones(x.shape[1], x.shape[1], dtype=torch.bool).triu(1)
        return super().forward(x, x, x, attn_mask=hidden, need_weights=False)[0]


class Normalised(nn.BatchNorm2d):
    """Of images and of series."""

    def _check_input_dim(self, x):
        pass


class Activated(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        return nn.functional.relu(y) if self.activation == "relu" else nn.functional.gelu(y, approximate="tanh")


class Pixels(nn.Module):
    def forward(self, x):
        return x.mean(tuple(range(2, x.ndim)))


class Halved(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.outputs = outputs

    def forward(self, x):
        return nn.functional.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, 0, self.outputs - x.shape[1]))


def twin(layer):
    """As somebody would write it who gives the modules the names of ours."""
    match layer:
        case Residual():
            inside = layer.children()
            return Sum(twin(inside["body"]), twin(inside["shortcut"]))
        case Skip():
            return Skipped(twin(layer.layers["body"]))
        case Upsample():
            return nn.Upsample(scale_factor=layer.factor)
        case Sequential():
            return nn.Sequential(OrderedDict((name, twin(child)) for name, child in layer.layers.items()))
        case Conv1d():
            across = (layer.window.kernel[1], layer.window.stride[1], layer.window.padding[1])
            return nn.Conv1d(layer.inputs, layer.outputs, *across, bias=layer.bias)
        case Conv2d():
            across = (layer.window.kernel, layer.window.stride, layer.window.padding)
            return nn.Conv2d(layer.inputs, layer.outputs, *across, bias=layer.bias)
        case Linear():
            linear = (nn.Linear if layer.activation == "identity" else Activated)(
                layer.inputs, layer.outputs, layer.bias
            )
            linear.activation = layer.activation
            return linear
        case BatchNorm():
            return Normalised(layer.channels, eps=layer.epsilon)
        case LayerNorm():
            return nn.LayerNorm(layer.width, eps=layer.eps)
        case Embedding():
            return nn.Embedding(layer.count, layer.width)
        case LearnedPositions():
            return Positions(layer.longest, layer.width)
        case Attention():
            return Attended(layer.width, layer.heads, batch_first=True)
        case MaxPool2d():
            return nn.MaxPool2d(layer.window.kernel)
        case Subsample():
            return Halved(layer.outputs)
    return {ReLU: nn.ReLU, Flatten: nn.Flatten, GlobalAveragePool: Pixels, Identity: nn.Identity}[type(layer)]()


@pytest.mark.parametrize("name", [name for name in MODELS if name not in ("dlrm", "resnet56", "textcnn")])
def test_the_same_network_says_the_same(name):
    model, kind = MODELS[name], MODELS[name].kinds[0]
    data = SmallData(kind, None if model.task.targets == "numbers" else 3)
    if kind == "images":  # in colours, whose order matters behind a Flatten
        data.inputs = np.random.default_rng(1).standard_normal((20, 16, 12, 3)).astype(np.float32)
        data.shape = data.inputs.shape[1:]
    ours = model.build(Form.of(data), replace(model.recipe, sequence=8))
    layout = Layout.of(ours)
    values = np.random.default_rng(2).standard_normal(layout.count) / 5
    running = np.abs(np.random.default_rng(3).standard_normal(layout.buffer_count)).astype(np.float32) + 0.5
    layout.bind(ours, values, np.empty_like(values), running)
    theirs = twin(ours).double().eval()
    state = in_torch(ours, layout.named(values) | layout.named_buffers(running), data.shape[-1])
    theirs.load_state_dict({key: torch.tensor(array) for key, array in state}, strict=True)
    inputs, _ = data.batch(slice(0, 5))
    tensor = torch.tensor(inputs if kind == "text" else np.moveaxis(inputs, -1, 1).astype(np.float64))
    with torch.no_grad():
        expected = theirs(tensor).numpy()
    expected = np.moveaxis(expected, 1, -1) if name == "unet" else expected
    output, _ = ours.forward(inputs if kind == "text" else inputs.astype(np.float64), Call(False))
    np.testing.assert_allclose(output, expected, rtol=1e-6, atol=1e-6 * np.abs(expected).max())


def from_the_manual(here, *options):
    """Train and export a run, and load it as the manual's example does. Return that, and what the command has said."""
    assert here(*options, "--folder", "run", "--epochs", 3, "--progress", "none")[0] == 0
    code, said, _ = here("checkpoint", "export", "run")
    assert code == 0 and "the model expects normalised inputs: (x - mean) / deviation\n" in said
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples/exported_weights.py"))
    assert example["MISSING"] == MISSING
    return example["Exported"](twin(mpitrain.load("run")), "weights.safetensors"), said


@pytest.mark.parametrize("target", ["kind", "price"])
def test_the_manual_gets_the_answers_of_a_run_from_the_rows_of_a_table(here, target):
    draw, lines = np.random.default_rng(0), ["ratio,soil,area,day,kind,price"]
    for number in range(200):
        ratio, area = draw.normal(0.5, 0.01), draw.normal(1000, 50)
        soil = draw.choice(["sand", "clay", "loam", "Loam", ""])
        day = "" if number == 3 else f"2024-{draw.integers(1, 13):02}-{draw.integers(1, 29):02} {number % 24:02}:30"
        lines.append(f"{ratio},{soil},{area if number % 9 else ''},{day},{'ab'[ratio > 0.5]},{300 * area}")
    Path("t.csv").write_text("\n".join(lines))
    exported, said = from_the_manual(here, "--data", "t.csv", "--target", target)
    lines += [f"0.5,{soil},1000,2024-05-06,a,1" for soil in ("CLAY", " Sand", "loam", "Loam", "LOAM", "peat", "NA")]
    lines += [f"{cell},clay,{cell},{cell},a,1" for cell in ("NA", "null", " ? ", "NaN")]
    Path("t.csv").write_text("\n".join(lines))
    found = exported.answers([list(exported.features(row)) for row in csv.DictReader(lines)])
    expected = here("predict", "run", "t.csv")[1].split()
    if target == "kind":
        assert found == expected and set(found) == {"a", "b"} and "mean and deviation, 5 columns, 2 classes" in said
    else:
        np.testing.assert_allclose(found[:, 0], np.array(expected, float), rtol=1e-5)
        assert "the prediction is y * target_deviation + target_mean" in said


@pytest.mark.parametrize(("model", "shape"), [("cnn", (12, 8, 3)), ("mlp", (4, 5, 3)), ("wav", (40, 2))])
def test_the_manual_gets_the_answers_of_a_run_from_raw_arrays(here, model, shape):
    raw = np.random.default_rng(0).integers(0, 80, (40, *shape)).astype(np.uint8) * np.arange(
        1, shape[-1] + 1, dtype="u1"
    )
    np.savez("a.npz", x=raw, y=raw.reshape(40, -1)[:, 0] * 7.5 + 1000.25)
    exported, _ = from_the_manual(here, "--data", "a.npz", "--model", model)
    np.testing.assert_allclose(exported.answers(raw), mpitrain.load("run").predict(raw), rtol=1e-5)


@pytest.mark.parametrize("shape", [(10, 7), (13,)], ids=["pixels", "steps"])
@pytest.mark.parametrize("targets", ["classes", "numbers"])
def test_the_manual_gets_the_answers_of_a_run_for_each_position(here, targets, shape):
    raw = np.random.default_rng(0).normal(5, 2, (80, *shape, 1)).astype(np.float32)
    np.savez("a.npz", x=raw, y=np.digitize(raw[..., 0], [4, 6]) if targets == "classes" else raw * [7.5, -0.1] + 100)
    exported, _ = from_the_manual(here, "--data", "a.npz", "--model", "unet", "--channels", 4, 8)
    found, expected = exported.answers(raw), mpitrain.load("run").predict(raw)
    if targets == "classes":
        assert found == expected.argmax(-1).astype(str).tolist() and len(np.unique(found)) > 1
    else:
        np.testing.assert_allclose(found, expected, rtol=1e-5)


def convolution(inputs=2, outputs=3):
    return Conv2d(inputs, outputs, 3, padding=1)


class Towers(mpitrain.nn.Module):
    """Sets its layers in another order than it calls them, and joins flattened features with others."""

    def __init__(self):
        self.head, self.flat = Linear(20 * 3 + 2 + 20 * 2, 2), Flatten()
        self.conv, self.table = convolution(), Embedding(1, 3)

    def __call__(self, x):
        image = self.conv(x) + self.table(np.zeros((len(x), 1, 1), int))
        return self.head(np.concatenate([np.sign(self.flat(image)), x[:, 0, 0], self.flat(x)], 1))


class TorchTowers(nn.Module):
    def __init__(self, ours):
        super().__init__()
        self.head, self.conv, self.table = twin(ours.head), twin(ours.conv), twin(ours.table)

    def forward(self, x):
        image = self.conv(x) + self.table.weight[..., None, None]
        return self.head(torch.cat([image.flatten(1).sign(), x[:, :, 0, 0], x.flatten(1)], 1))


FLATTENING = {
    "skip": lambda: Sequential(Skip(convolution()), Flatten(), ReLU(), Linear(100, 2)),
    "two heads": lambda: Sequential(convolution(), Flatten(), Residual(Linear(60, 2), Linear(60, 2, transposed=True))),
    "towers": Towers,
}


@pytest.mark.parametrize("name", FLATTENING)
def test_flattened_features_reach_each_linear_layer_in_the_order_of_pytorch(name):
    ours, x = FLATTENING[name](), np.random.default_rng(0).standard_normal((3, 5, 4, 2))
    layout = Layout.of(ours)
    layout.bind(ours, values := np.random.default_rng(1).standard_normal(layout.count), np.empty(layout.count))
    for inputs in [x] if name == "towers" else [x, None]:
        theirs = (TorchTowers if name == "towers" else twin)(ours).double()
        state = in_torch(ours, layout.named(values), 2, inputs=inputs)
        theirs.load_state_dict({key: torch.tensor(array) for key, array in state})
        np.testing.assert_allclose(theirs(torch.tensor(x).movedim(-1, 1)).detach(), ours.predict(x), rtol=1e-9)


def test_flattened_features_that_are_added_to_others_are_refused():
    ours = Sequential(Flatten(), Residual(Linear(8, 8)), head=Linear(8, 2))
    with pytest.raises(mpitrain.UsageError, match="head: expected a Linear layer after Flatten"):
        dict(in_torch(ours, {}, 2, inputs=np.zeros((1, 2, 2, 2))))
