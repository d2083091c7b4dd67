"""The residual networks for ImageNet (He et al. 2016, section 3.3), in the files of transformers and of timm.

    image -> stem -> pool -> [ relu(body(x) + shortcut(x)) ] * blocks -> mean -> head -> logits

A body is two 3 x 3 convolutions, or a bottleneck of 1 x 1, 3 x 3 and 1 x 1; each is normalised. The first block of a
stage halves the sides, and its shortcut is a convolution.
"""

from collections.abc import Sequence

from mpitrain.models.published.family import Family, Head
from mpitrain.models.published.names import conv2d, linear, same
from mpitrain.models.published.settings import MOST_LAYERS, Settings
from mpitrain.models.recipe import FINE_TUNING
from mpitrain.nn.container import Residual, Sequential
from mpitrain.nn.initialise import normal
from mpitrain.nn.layer import Layer
from mpitrain.nn.layers.activation import ReLU
from mpitrain.nn.layers.batch_norm import NORMALISATIONS
from mpitrain.nn.layers.convolution import Conv2d
from mpitrain.nn.layers.linear import Linear
from mpitrain.nn.layers.pooling import GlobalAveragePool, MaxPool2d

WIDTHS = {"basic": [64, 128, 256, 512], "bottleneck": [256, 512, 1024, 2048]}

TIMM_ARCHITECTURES = {
    "resnet18": ("basic", [2, 2, 2, 2]),
    "resnet34": ("basic", [3, 4, 6, 3]),
    "resnet26": ("bottleneck", [2, 2, 2, 2]),
    "resnet50": ("bottleneck", [3, 4, 6, 3]),
    "resnet101": ("bottleneck", [3, 4, 23, 3]),
    "resnet152": ("bottleneck", [3, 8, 36, 3]),
}


def network(config: Settings, head: Head, classes: int, first: int = 0) -> Sequential:
    """Build the network, from (batch, height, width, 3) images to logits. Stages count from `first`, as in its file."""
    config.one_of("hidden_act", "relu")
    config.one_of("num_channels", 3)
    bottleneck = config.one_of("layer_type", "bottleneck", "basic") == "bottleneck"
    widths = config.sizes("hidden_sizes", WIDTHS["bottleneck"])
    depths = config.sizes("depths", [3, 4, 6, 3], len(widths), MOST_LAYERS)
    first_stride = 2 if config.flag("downsample_in_first_stage", False) else 1
    strided = 0 if config.flag("downsample_in_bottleneck", False) or not bottleneck else 1  # a convolution of a body
    norm = NORMALISATIONS[config.batch_norm]

    def normalised(inputs: int, outputs: int, kernel: int, stride: int, number: int | str = "") -> dict[str, Layer]:
        conv = Conv2d(inputs, outputs, kernel, stride, kernel // 2, bias=False)
        return {f"conv{number}": conv, f"norm{number}": norm(outputs)}

    def block(inputs: int, outputs: int, stride: int) -> Sequential:
        inner = max(1, outputs // 4)
        steps: Sequence[tuple[int, int, int]] = [(inputs, outputs, 3), (outputs, outputs, 3)]
        if bottleneck:
            steps = [(inputs, inner, 1), (inner, inner, 3), (inner, outputs, 1)]
        body: dict[str, Layer] = {}
        for number, step in enumerate(steps):
            body |= normalised(*step, stride if number == strided else 1, first + number)
            if number < len(steps) - 1:
                body[f"relu{first + number}"] = ReLU(in_place=True)
        shortcut = Sequential(**normalised(inputs, outputs, 1, stride)) if inputs != outputs or stride > 1 else None
        return Sequential(sum=Residual(Sequential(**body), shortcut), relu=ReLU(in_place=True))

    inputs = config.size("embedding_size", 64)
    layers: dict[str, Layer] = {
        "stem": Sequential(**normalised(3, inputs, 7, 2), relu=ReLU(in_place=True), pool=MaxPool2d(3, 2, 1))
    }
    for stage, (outputs, depth) in enumerate(zip(widths, depths, strict=True)):
        for number in range(depth):
            stride = 1 if number else 2 if stage else first_stride
            layers[f"block{first + stage}_{number}"] = block(inputs, outputs, stride)
            inputs = outputs
    return Sequential(**layers, mean=GlobalAveragePool(), head=Linear(inputs, classes, normal(0.01)))


def timm_network(config: Settings, head: Head, classes: int) -> Sequential:
    """Build the network that timm's config.json names."""
    kind, depths = TIMM_ARCHITECTURES[config.one_of("architecture", *TIMM_ARCHITECTURES)]
    config.one_of("global_pool", "avg")
    config.one_of("model_args", {})
    sizes = {"layer_type": kind, "depths": depths, "hidden_sizes": WIDTHS[kind]}
    return network(Settings(sizes, config.where, batch_norm=config.batch_norm), head, classes, first=1)


BLOCK = "resnet.encoder.stages.{}.layers.{}"
NAMES = {
    "stem.conv": conv2d("resnet.embedder.embedder.convolution"),
    "stem.norm": same("resnet.embedder.embedder.normalization"),
    "block{}_{}.sum.body.conv{}": conv2d(BLOCK + ".layer.{}.convolution"),
    "block{}_{}.sum.body.norm{}": same(BLOCK + ".layer.{}.normalization"),
    "block{}_{}.sum.shortcut.conv": conv2d(BLOCK + ".shortcut.convolution"),
    "block{}_{}.sum.shortcut.norm": same(BLOCK + ".shortcut.normalization"),
    "head": linear("classifier.1"),
}

TIMM_NAMES = {
    "stem.conv": conv2d("conv1"),
    "stem.norm": same("bn1"),
    "block{}_{}.sum.body.conv{}": conv2d("layer{}.{}.conv{}"),
    "block{}_{}.sum.body.norm{}": same("layer{}.{}.bn{}"),
    "block{}_{}.sum.shortcut.conv": conv2d("layer{}.{}.downsample.0"),
    "block{}_{}.sum.shortcut.norm": same("layer{}.{}.downsample.1"),
    "head": linear("fc"),
}

RESNET = Family(
    "ResNet",
    network,
    lambda config: NAMES,
    prefix="resnet.",
    takes="images",
    recipe=FINE_TUNING(lr=5e-4, global_batch=16, epochs=5),
    architectures={Head.CLASSES: "ResNetForImageClassification"},
    spare=r".*\.num_batches_tracked",
    without_effect=r"stage_names|out_features|out_indices",
)

TIMM_RESNET = RESNET._replace(
    network=timm_network,
    names=lambda config: TIMM_NAMES,
    prefix="",
    architectures={Head.CLASSES: "TimmWrapperForImageClassification"},
    without_effect=r"num_classes|num_features|pretrained_cfg|label_names|label_descriptions|do_pooling|initializer_range",
)
