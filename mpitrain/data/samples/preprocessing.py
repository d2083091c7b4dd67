"""What a published model expects of its inputs, read from the files that come with it.

| takes      | files                                                               | used by       |
| next token | those of the tokenizer, and chat templates: see tokenizer_files.py  | chats.py      |
| whole text | those of the tokenizer                                              | whole_text.py |
| images     | preprocessor_config.json; for timm, `pretrained_cfg` in config.json | resize.py     |
| sound      | preprocessor_config.json                                            | sounds.py     |

A setting that is omitted has the default of the library that wrote the file.
"""

import math
import re
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

from mpitrain.data.samples.protocols import SampleKind
from mpitrain.data.samples.settings import Settings, is_a, is_number
from mpitrain.data.samples.tokenizer_files import TokenizerFiles

Takes = Literal["next token", "whole text", "images", "sound"]
"""What a model reads: text from left to right, a text as a whole, images, or sound."""

KINDS_TAKEN: dict[Takes, tuple[SampleKind, ...]] = {
    "next token": ("text",),
    "whole text": ("texts", "text"),
    "images": ("images",),
    "sound": ("series",),
}
FILTERS = ("nearest", "lanczos", "bilinear", "bicubic", "box", "hamming")  # by their numbers in Pillow
IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_DEVIATION = (0.229, 0.224, 0.225)
LARGEST_SIDE = 1 << 13  # pixels
LONGEST_TEXT = 512  # tokens of a whole text, if the model does not say
PROCESSOR, WHOLE_PROCESSOR = "preprocessor_config.json", "processor_config.json"
BEYOND_THE_TABLE = "the rows of the model's table"
"""The cause of the error that a token has no row, and the words for it."""

BLANK, UNKNOWN, SPACE = "<pad>", "<unk>", "|"
"""Our names of three letters of a model that transcribes, whatever its own files call them."""


@dataclass(frozen=True, kw_only=True)
class Preprocessing:
    """What a pretrained model expects of its inputs. `preprocessing_of` makes one, and `load` takes it.

    Args:
        takes: what the model reads.
        tokenizer: a tokenizer.json with all its settings. Empty in a schema, which has a field of its own for it.
        special_tokens: pairs such as ("eos_token", "</s>"); with "" where the settings say that there is none.
        end_token: the token at which the model stops, if the tokenizer has no "eos_token".
        token_types: the model is told to which text of a pair a token belongs.
        template: its chat template, in Jinja.
        tool_template: the template for chats with tools, if that is another.
        longest: the number of positions that it has; 0 if there is no limit.
        cut: the number of tokens after which texts for embeddings are cut by default. In a schema, that after which
            new texts are cut; 0 for the schema's shape.
        vocabulary: the number of rows in its table of tokens; 0 for as many as the tokenizer has.
        size: the height and width of its images.
        crop: the share of a scaled image's shorter side that is kept.
        squash: images are scaled without regard to their proportions.
        any_size: `crop` and `squash` hold at any size. Else transformers squashes whole images from 384 pixels on.
        resample: the filter that scales them, such as "bicubic".
        library: whose rules for scaling and rounding hold, "transformers" or "timm".
        mean: what is subtracted from each colour, for pixels of 0 to 255.
        deviation: what each colour is then divided by.
        rate: the sample rate of its sounds, in Hz.
        normalise: each sound gets mean 0 and variance 1.
        padding: the value that follows the end of a short sound.
        masked: the model is told where that padding is.
        frame: the samples of sound that one frame is made of, and those between two frames.
        labels: the tags or the letters of the model's head, with which those of the data begin. Empty in a schema.
        task: what the model learns; empty if the data are to tell. Empty in a schema.
        assumed: the model has no file that says all this, so the usual values are taken.
        refusals: pairs of a use and the reason why the model's files do not serve for it. A use is "inputs" (its
            tokenizer or processor), "chats", or a task. Empty in a schema.
        released: `tokenizer` and `special_tokens` as release 0.3.0 read them. Empty in a schema.
    """

    takes: Takes
    tokenizer: str = field(default="", repr=False)
    special_tokens: tuple[tuple[str, str], ...] = ()
    end_token: str = ""
    token_types: bool = True
    template: str = field(default="", repr=False)
    tool_template: str = field(default="", repr=False)
    longest: int = 0
    cut: int = 0
    vocabulary: int = 0
    size: tuple[int, ...] = ()
    crop: float = 1.0
    squash: bool = False
    any_size: bool = False
    resample: str = ""
    library: str = ""
    mean: tuple[float, ...] = ()
    deviation: tuple[float, ...] = ()
    rate: int = 0
    normalise: bool = False
    padding: float = 0.0
    masked: bool = False
    frame: tuple[int, int] = (400, 320)
    labels: tuple[str, ...] = ()
    task: str = ""
    assumed: bool = False
    refusals: tuple[tuple[str, str], ...] = ()
    released: tuple[Any, ...] = field(default=(), repr=False)

    def frames(self, samples: Any) -> Any:
        """Return the number of frames that the model makes of sounds with so many `samples`, an array."""
        return ((samples - self.frame[0]) // self.frame[1] + 1).clip(0)

    def as_released(self) -> "Preprocessing":
        """Return the preprocessing that release 0.3.0 read from the same files."""
        tokenizer, special = self.released or (self.tokenizer, self.special_tokens)
        return replace(self, tokenizer=tokenizer, special_tokens=special, end_token="", token_types=True)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that do not have their default, for JSON."""
        return {one.name: getattr(self, one.name) for one in fields(self) if getattr(self, one.name) != one.default}

    @classmethod
    def from_dict(cls, content: dict[str, Any]) -> "Preprocessing":
        """Return the preprocessing of `content`, which is `to_dict` after a way through JSON."""
        return cls(**{name: _as_tuples(value) for name, value in content.items()})


def _as_tuples(value: Any) -> Any:
    return tuple(map(_as_tuples, value)) if isinstance(value, list) else value


def preprocessing_of(
    folder: Path, takes: Takes, *, longest: int = 0, vocabulary: int = 0, base: Path | None = None
) -> Preprocessing:
    """Read what a pretrained model expects of its inputs.

    Args:
        folder: the folder with the model's files.
        takes: what the model reads: "next token", "whole text", "images" or "sound".
        longest: the number of positions of a model for text.
        vocabulary: the number of rows in its table of tokens.
        base: the folder with its config.json, if `folder` is an adapter's.

    Returns:
        The option `preprocessing` of `load`.

    Raises:
        UsageError: a file is broken, or has a setting that is not implemented.
    """
    folder, base = Path(folder), Path(base or folder)
    if takes in ("next token", "whole text"):
        return _of_text(TokenizerFiles(folder, base), takes, longest, vocabulary)
    processor = processor_settings(folder, takes)
    if takes == "sound":
        return replace(_of_sound(processor), frame=_frame(base), labels=letters_of(folder))
    config = Settings.of(base / "config.json")
    if timm := config.get("pretrained_cfg", None, is_a(dict), "an object"):
        return _of_timm(Settings(config.path, timm))
    return _of_processor(base, processor)


def processor_settings(folder: Path, takes: Takes) -> Settings:
    """Return the settings for images or sound. transformers 5 may save them as a part of processor_config.json."""
    whole, part = Settings.of(folder / WHOLE_PROCESSOR), "feature_extractor" if takes == "sound" else "image_processor"
    nested = whole.get(part, None, is_a(dict), "an object")
    return Settings.of(folder / PROCESSOR) if nested is None else Settings(whole.path, nested)


def _is_side(value: Any) -> bool:
    return isinstance(value, int) and 0 < value <= LARGEST_SIDE


def _is_share(value: Any) -> bool:
    return is_number(value) and 0.1 <= value <= 1


# Text.


def _of_text(files: TokenizerFiles, takes: Takes, longest: int, vocabulary: int) -> Preprocessing:
    config = files.config
    config.get("auto_map", None, lambda value: not value, "none: a model's own code is never run")
    config.choice("split_special_tokens", False)
    if takes == "whole text":  # a model that reads from left to right gives the same for padding on either side
        config.choice("padding_side", "right")
        config.choice("truncation_side", "right")
    most = config.get("model_max_length", 0, is_number, "a number")
    template, tool_template = files.templates() if takes == "next token" else ("", "")
    return Preprocessing(
        takes=takes,
        tokenizer=files.definition(),
        special_tokens=files.special_tokens(),
        end_token=files.end_token() if takes == "next token" else "",
        token_types=takes != "whole text" or files.gives_token_types(),
        template=template,
        tool_template=tool_template,
        longest=longest or (int(most) if 0 < most < 1e9 else 0),
        vocabulary=vocabulary,
        refusals=files.refusals(),
        released=files.as_released(),
    )


# Images.


class ImageProcessor(NamedTuple):
    """The defaults of an image processor of transformers. `crop` is the side of the middle that it keeps, or None."""

    size: dict[str, int]
    crop: int | None = None
    resample: int = 3
    mean: tuple[float, ...] = (0.5,)
    deviation: tuple[float, ...] = (0.5,)


IMAGE_PROCESSORS = {
    "ConvNext": ImageProcessor({"shortest_edge": 384}),
    "ViT": ImageProcessor({"height": 224, "width": 224}, resample=2),
    "DeiT": ImageProcessor({"height": 256, "width": 256}, 224),
    "Bit": ImageProcessor(
        {"shortest_edge": 224}, 224, 3, (0.48145466, 0.4578275, 0.40821073), (0.26862954, 0.26130258, 0.27577711)
    ),
}
"""The processors by the beginnings of their names."""

OF_CONVNEXT = ("crop_pct", "feature_extractor_type")
UNCUT_FROM = 384
"""Pixels. From this size on, ConvNeXt's processor scales whole images."""


def _usual_processor(folder: Path) -> dict[str, Any]:
    """Return the settings that are assumed for a model without a processor."""
    config = Settings.of(folder / "config.json")
    family = config.content.get("model_type")
    colours = {"image_mean": list(IMAGENET_MEAN), "image_std": list(IMAGENET_DEVIATION)}
    if family == "vit":
        size = config.get("image_size", 224, _sides, "a number of pixels")
        return {"image_processor_type": "ViTImageProcessor", "size": _as_setting(_sides(size))}
    if family == "dinov2":
        return {"image_processor_type": "BitImageProcessor", "size": {"shortest_edge": 256}, **colours}
    return {"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 224}, **colours}


def _processor_name(settings: Settings, folder: Path) -> str:
    """Return the key in `IMAGE_PROCESSORS` of the class that the settings name, or else of the family's usual one."""

    def key(name: Any) -> str:
        return next((one for one in IMAGE_PROCESSORS if re.match(f"{one}(ImageP|FeatureE)", str(name))), "")

    expected = " or ".join(f"{one}ImageProcessor" for one in IMAGE_PROCESSORS)
    named = [settings.get(name, "", key, expected) for name in ("image_processor_type", "feature_extractor_type")]
    return key(named[0] or named[1] or _usual_processor(folder)["image_processor_type"])


def _given(size: Any) -> dict[str, Any]:
    return {name: value for name, value in size.items() if value is not None} if isinstance(size, dict) else {}


def _sides(size: Any) -> tuple[int, ...]:
    """Return the height and the width in a setting; nothing if it has no such."""
    if _given(size).keys() == {"height", "width"}:
        size = [size["height"], size["width"]]
    sides = size if isinstance(size, list) else [size] * 2
    return tuple(sides) if len(sides) == 2 and all(map(_is_side, sides)) else ()


def _edge(size: Any) -> int:
    """Return the length of the shorter side in a setting; 0 if it has no such."""
    edge = size["shortest_edge"] if _given(size).keys() == {"shortest_edge"} else size
    return edge if _is_side(edge) else 0


def _as_setting(sides: tuple[int, ...]) -> dict[str, int]:
    return {"height": sides[0], "width": sides[1]}


def _of_processor(folder: Path, found: Settings) -> Preprocessing:
    """Return the preprocessing of an image processor of transformers."""
    settings = found if found.content else Settings(found.path, _usual_processor(folder))
    name = _processor_name(settings, folder)
    usual = IMAGE_PROCESSORS[name]
    settings.choice("do_resize", True)
    settings.choice("do_pad", False)
    if name == "ConvNext":
        settings.choice("do_center_crop", False)
        edge = _edge(settings.get("size", usual.size, _edge, "a shortest_edge"))
        size, crop, squash = (edge, edge), settings.get("crop_pct", 0.875, _is_share, "0.1 to 1"), False
    else:
        size, crop, squash = _scaled_and_cut(settings, usual)
    mean, deviation = settings.colours("image_mean", usual.mean), settings.colours("image_std", usual.deviation, 0)
    if not settings.choice("do_normalize", True, False):
        mean, deviation = (0, 0, 0), (1, 1, 1)
    factor = settings.get("rescale_factor", 1 / 255, lambda value: is_number(value) and value > 0, "a number above 0")
    factor = factor if settings.choice("do_rescale", True, False) else 1
    return Preprocessing(
        takes="images",
        size=size,
        crop=crop,
        squash=squash,
        any_size=name != "ConvNext",
        resample=FILTERS[int(settings.choice("resample", *dict.fromkeys((usual.resample, *range(len(FILTERS))))))],
        library="transformers",
        mean=tuple(value / factor for value in mean),
        deviation=tuple(value / factor for value in deviation),
        assumed=not found.content,
    )


def _scaled_and_cut(settings: Settings, usual: ImageProcessor) -> tuple[Any, float, bool]:
    """Return `size`, `crop` and `squash` for a processor that scales to its `size`, and may keep a `crop_size`."""
    size = settings.get("size", usual.size, lambda one: _sides(one) or _edge(one), "height and width, or shortest_edge")
    squash = not _edge(size) or (isinstance(size, int) and "height" in usual.size)
    scaled = _sides(size) if squash else (_edge(size),) * 2
    cuts = usual.crop is not None
    if not settings.choice("do_center_crop", cuts, not cuts):
        if not squash:
            settings.refuse("size", "height and width, or do_center_crop: all images need one size")
        return scaled, 1.0, True
    kept = _sides(settings.get("crop_size", usual.crop, _sides, "height and width"))
    crop = min(side / whole for side, whole in zip(kept, scaled, strict=True)) if kept else 0.0
    if any(int(side / crop) < whole for side, whole in zip(kept, scaled, strict=False)):  # the share was rounded up
        crop = math.nextafter(crop, 0)
    if not _is_share(crop) or tuple(int(side / crop) for side in kept) != scaled:
        settings.refuse("crop_size", "0.1 to 1 times size, the same down and across")
    return kept, crop, squash


def image_processor_for(folder: Path, base: Path, trained: Preprocessing) -> dict[str, Any]:
    """Return the settings of the image processor in `folder`, for the size that the model in `base` `trained` at."""
    found = processor_settings(folder, "images")
    settings = found.content or _usual_processor(base)
    if trained.size == _of_processor(base, found).size:
        return settings
    is_square = trained.size[0] == trained.size[1]
    if not trained.any_size and is_square:
        return settings | {"size": {"shortest_edge": trained.size[0]}}
    crop = trained.crop
    if not trained.any_size:  # ConvNeXt's processor makes only squares; BiT's does the same for any size
        usual = IMAGE_PROCESSORS["ConvNext"]
        defaults = {
            "resample": usual.resample,
            "image_mean": list(usual.mean * 3),
            "image_std": list(usual.deviation * 3),
        }
        own = {name: value for name, value in _given(settings).items() if name not in OF_CONVNEXT}
        settings = defaults | own | {"image_processor_type": "BitImageProcessor", "do_center_crop": True}
        crop = 1 if min(trained.size) >= UNCUT_FROM else crop
    scaled = tuple(int(side / crop) for side in trained.size)
    size = {"shortest_edge": scaled[0]} if is_square and not trained.squash else _as_setting(scaled)
    return settings | {"size": size, "crop_size": _as_setting(trained.size)}


def _of_timm(settings: Settings) -> Preprocessing:
    """Return the preprocessing of timm's transform for evaluation, at the size that the model was trained with."""

    def is_rgb(size: Any) -> bool:
        return isinstance(size, list) and len(size) == 3 and size[0] == 3 and all(map(_is_side, size))

    return Preprocessing(
        takes="images",
        size=tuple(settings.get("input_size", [3, 224, 224], is_rgb, "[3, height, width]")[1:]),
        crop=settings.get("crop_pct", 0.875, _is_share, "0.1 to 1"),
        squash=settings.choice("crop_mode", "center", "squash") == "squash",
        resample=settings.choice("interpolation", "bicubic", *(name for name in FILTERS if name != "bicubic")),
        library="timm",
        mean=tuple(255 * value for value in settings.colours("mean", IMAGENET_MEAN)),
        deviation=tuple(255 * value for value in settings.colours("std", IMAGENET_DEVIATION, above=0)),
    )


# Sound.


def _of_sound(settings: Settings) -> Preprocessing:
    settings.choice("feature_extractor_type", "Wav2Vec2FeatureExtractor")
    settings.choice("feature_size", 1)
    settings.choice("padding_side", "right")
    return Preprocessing(
        takes="sound",
        rate=settings.get("sampling_rate", 16000, lambda rate: isinstance(rate, int) and 100 <= rate <= 1e6, "Hz"),
        normalise=bool(settings.choice("do_normalize", True, False)),
        padding=float(
            settings.get("padding_value", 0, lambda value: is_number(value) and abs(value) < 1e30, "a number")
        ),
        masked=bool(settings.choice("return_attention_mask", False, True)),
        assumed=not settings.content,
    )


def _frame(folder: Path) -> tuple[int, int]:
    """Return the field and the stride of the convolutions over the sound."""
    config, field, step = Settings.of(folder / "config.json"), 1, 1
    kernels, strides = (
        config.get(name, usual, lambda sizes: isinstance(sizes, list) and all(map(_is_side, sizes)), "whole numbers")
        for name, usual in (("conv_kernel", [10, 3, 3, 3, 3, 2, 2]), ("conv_stride", [5, 2, 2, 2, 2, 2, 2]))
    )
    for kernel, stride in zip(kernels, strides, strict=False):
        field += (kernel - 1) * step
        step *= stride
    return field, step


def letters_of(folder: Path) -> tuple[str, ...]:
    """Return the letters of a model that transcribes, by their ids; none unless it has one plain vocabulary of them."""
    vocabulary, settings = Settings.of(folder / "vocab.json").content, Settings.of(folder / "tokenizer_config.json")
    named = settings.content | Settings.of(folder / "special_tokens_map.json").content
    if not all(type(number) is int for number in vocabulary.values()) or "Phoneme" in str(named.get("tokenizer_class")):
        return ()
    ours = {}
    for name, usual in (("pad_token", BLANK), ("unk_token", UNKNOWN), ("word_delimiter_token", SPACE)):
        token = named.get(name) or usual
        ours[str(token.get("content") if isinstance(token, dict) else token)] = usual
    by_id = {number: ours.get(letter, letter) for letter, number in vocabulary.items()}
    count = Settings.of(folder / "config.json").get("vocab_size", len(by_id), lambda n: n in range(1 << 20), "a count")
    letters = tuple(by_id.get(number, f"<{number}>") for number in range(count))
    return letters if {BLANK, SPACE} <= set(letters) and len(set(letters)) == count else ()


def for_schema(preprocessing: Preprocessing | None) -> Preprocessing | None:
    """Return a preprocessing as a schema keeps it: without the tokenizer, which is large and has a field of its own."""
    if preprocessing is None:
        return None
    return replace(preprocessing, tokenizer="", refusals=(), released=(), labels=(), task="")
