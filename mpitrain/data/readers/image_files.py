"""Images in a folder for each class, decoded by Pillow into the cache, upright and all of one size.

    photos/cat/1.jpg  photos/dog/old/2.png ...        or        photos/train/cat/1.jpg  photos/val/cat/9.jpg ...

An image of another size is scaled until it covers the wanted one, and its middle is taken. What is transparent becomes
white. Pixels are 0 to 255: as float32 if some file has more than 8 bits (`image_depth.py`), else as uint8. A published
model has its own rules for the size: see `resize.py`.
"""

import math
import statistics
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.unpack_limit import MAX_MIB, allowed_bytes, check_room
from mpitrain.data.loading.assemble import assemble
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.fitting import check_kind
from mpitrain.data.loading.folders import ending
from mpitrain.data.loading.found import Found
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.resize import note_size, resized
from mpitrain.data.parsing.class_folders import ClassFolder
from mpitrain.data.parsing.text_files import head_of, open_file
from mpitrain.data.readers.image_depth import DEEP, REMEDY, depth_of, losses, numbers_of
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.preprocessing import Preprocessing
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import counted, listed
from mpitrain.errors import UsageError

FORMATS = {
    "JPEG": ".jpg .jpeg .jpe .jfif",
    "PNG": ".png",
    "WEBP": ".webp",
    "BMP": ".bmp",
    "GIF": ".gif",
    "TIFF": ".tif .tiff",
    "PPM": ".ppm .pgm .pbm .pnm",
    "JPEG2000": ".jp2",
    "AVIF": ".avif",
}
"""Pillow's names of the formats that are read, with their endings. No other parser of Pillow sees a file."""

ENDINGS = frozenset(" ".join(FORMATS.values()).split())
LARGEST_SIDE = 64  # pixels, unless --image-size asks for more
MODES = {1: "L", 2: "LA", 3: "RGB", 4: "RGBA"}  # by the number of colours
LUMA = np.array([0.299, 0.587, 0.114], np.float32)  # ITU-R 601, as in Pillow
DARK = 16  # of 255: deep images that stay below it have fewer bits than their type
TIFF = (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")  # how such files begin
FILES_A_TASK = 64
ORIENTATION = 0x0112  # the tag of EXIF; from 5 on the sides are swapped


def read_pictures(request: Request) -> Labelled:
    """Read a folder of images; to predict, also one image."""
    check_kind(request, "images")
    pillow = library("PIL.Image", f"{request.path}: reading images")
    pillow.init()
    if pillow.MAX_IMAGE_PIXELS is not None:
        pillow.MAX_IMAGE_PIXELS = max(pillow.MAX_IMAGE_PIXELS, allowed_bytes() // 8)  # it refuses twice as many
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of EXIF data that are not used, and of large images that are allowed
        folder = ClassFolder(request, lambda name: ending(name) in ENDINGS, "images")
        survey = request.prepared(["image survey", folder.identity], lambda draft: _survey(request, folder)).about
        shape, preprocessing = _shape(request, survey), request.preprocessing
        dtype = np.float32 if set(survey["depths"]) - {"8 bits"} else np.uint8
        nbytes = min(folder.count * math.prod(shape), survey["pixels"] * shape[-1]) * np.dtype(dtype).itemsize
        check_room(request.path, nbytes, on_disk=True)  # to enlarge images is the user's choice
        factors = _factors(request, folder, survey["depths"])
        pixels = partial(_pixels, shape=shape, preprocessing=preprocessing, factors=factors)

        def decode(draft: Draft) -> None:
            def rows(part: slice) -> np.ndarray:
                return np.stack([pixels(path).astype(dtype, copy=False) for path in folder.paths(part)])

            step = max(1, min(FILES_A_TASK, (1 << 22) // math.prod(shape)))
            draft.fill("images", "decoding images", (folder.count, *shape), dtype, rows, step)

        identity = ["images", folder.identity, shape, *([preprocessing.to_dict()] if preprocessing else [])]
        images = request.prepared(identity, decode).arrays["images"]
    schema = Schema(kind="images", classes=folder.classes)
    return assemble(request, Found(schema, folder.parts(images), identity, keys=folder.keys, resized=True))


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    """Open an image. Any error of Pillow in the block becomes one line: its decoders have no common class."""
    from PIL import Image

    file = open_file(path, "an image")
    try:
        with file, Image.open(file, formats=[name for name in FORMATS if name in Image.OPEN]) as image:
            check_room(path, 4 * image.width * image.height)
            yield image
    except UsageError:
        raise
    except Image.DecompressionBombError:
        most = 2 * (Image.MAX_IMAGE_PIXELS or 0)
        raise UsageError(
            f"{path}: more than {most:,} pixels; to allow it, set {MAX_MIB} to its MiB, at 4 bytes a pixel"
        ) from None
    except MemoryError:
        raise UsageError(f"{path}: out of memory for this image; make it smaller, or remove it") from None
    except Exception as fault:
        if isinstance(fault, Image.UnidentifiedImageError) and head_of(path).startswith(TIFF):
            raise UsageError(
                f"{path}: a TIFF that Pillow cannot read, expected a whole one, in grey of up to 32 bits or in colours "
                f"of up to 16; store other images as arrays"
            ) from None
        why = "unknown format" if isinstance(fault, Image.UnidentifiedImageError) else str(fault)[:200]
        raise UsageError(
            f"{path}: no whole image ({why}), expected JPEG, PNG or the like; replace or remove it"
        ) from None


def _survey(request: Request, folder: ClassFolder) -> dict[str, Any]:
    """Return what the headers of all images say: some of their sizes, their colours and depths. Note what is lost."""
    keeps_depth = request.rules.keeps_image_depth

    def task(start: int) -> dict[str, Any]:
        sizes, modes, depths = [], set(), set()
        lost: dict[str, list[str]] = {}
        for name in folder.names(slice(start, start + 4 * FILES_A_TASK)):
            with _opened(folder.path / name) as image:
                has_exif = "exif" in image.info  # else Pillow would decode a PNG to look for it
                turned = has_exif and image.getexif().get(ORIENTATION) in (5, 6, 7, 8)
                sizes.append(image.size if turned else image.size[::-1])
                modes.add(image.mode)
                depths.add(depth_of(image) if keeps_depth or image.mode.startswith(DEEP) else "8 bits")
                for loss in losses(image, keeps_depth):
                    lost.setdefault(loss, []).append(name or folder.path.name)
        ranked = sorted(sizes, key=lambda size: (min(size), size))
        return {
            "sizes": [ranked[0], ranked[len(ranked) // 2], ranked[-1]],
            "pixels": sum(map(math.prod, sizes)),
            "coloured": any(mode not in ("1", "L", "LA") and not mode.startswith(DEEP) for mode in modes),
            "depths": sorted(depths),
            "lost": lost,
        }

    found = request.team.map("looking at the images", task, range(0, folder.count, 4 * FILES_A_TASK))
    for loss in dict.fromkeys(loss for some in found for loss in some["lost"]):
        names = [name for some in found for name in some["lost"].get(loss, ())]
        request.note(f"{counted(len(names), 'image')} {loss}: {listed(names, 3)}")
    sizes = {tuple(size) for some in found for size in some["sizes"]}
    return {
        "size": sizes.pop() if len(sizes) == 1 else None,
        "side": statistics.median_low(min(some["sizes"][1]) for some in found),
        "pixels": sum(some["pixels"] for some in found),
        "colours": 3 if any(some["coloured"] for some in found) else 1,
        "depths": sorted({depth for some in found for depth in some["depths"]}),
    }


def _ranges(request: Request, folder: ClassFolder) -> dict[str, list[float]]:
    """Return for each depth above 8 bits the lowest and the highest number of its images, and that of white."""

    def task(start: int) -> list[tuple[str, float, float, float]]:
        found = []
        for path in folder.paths(slice(start, start + FILES_A_TASK)):
            with _opened(path) as image:
                if (depth := depth_of(image)) != "8 bits":
                    numbers, full = numbers_of(image, partial(_opened, path))
                    low, high = (float(extreme.reduce(numbers[..., :3], axis=None)) for extreme in (np.fmin, np.fmax))
                    found += [(str(depth), low, high, full)] * (low <= high)  # not if all is NaN
        return found

    ranges: dict[str, list[float]] = {}
    for some in request.team.map("measuring the images", task, range(0, folder.count, FILES_A_TASK)):
        for depth, low, high, full in some:
            before = ranges.get(depth, [low, high, full])
            ranges[depth] = [min(low, before[0]), max(high, before[1]), max(full, before[2])]
    return ranges


def _factors(request: Request, folder: ClassFolder, depths: list[str]) -> dict[str, float] | None:
    """Return what else the pixels of each depth are multiplied by; None by the rules of earlier releases.

    A network of our own is fitted to any range. A published model, and images of another depth, expect 0 to 255.
    """
    published, factors = request.preprocessing is not None, {}
    if not request.rules.keeps_image_depth:
        if "32 bits" in depths or ("floats" in depths and (published or len(depths) > 1)):
            request.note("the range of images of 32 bits is not checked or converted, as in earlier releases")
        return None
    if depths == ["8 bits"] or not (published or "32 bits" in depths or ("floats" in depths and len(depths) > 1)):
        return {}
    ranges = request.prepared(["image ranges", folder.identity], lambda draft: _ranges(request, folder)).about
    for depth, (low, high, full) in ranges.items():
        found, usual = f"the images of {depth} have pixels from {low:.4g} to {high:.4g}", published or len(depths) > 1
        if depth == "32 bits" and max(-low, high) > 1 << 24:
            request.note(f"{found}, of which 7 digits are kept; {REMEDY}")
        if published and (low < 0 or high > full):
            raise UsageError(
                f"{request.path}: {found}, expected 0 to {full}{' or 0 to 1' * (depth == 'floats')}: the model "
                f"normalises them itself; save them in such a range"
            )
        if usual and depth == "floats" and low >= 0 and high <= 1:
            factors[depth] = 255.0
            request.note(f"{found}: converted, times 255")
        elif usual and depth == "32 bits" and low >= 0 and high <= 255:
            factors[depth] = 257.0
            request.note(f"{found}, and are taken for 8 bits")
        elif usual and (low < 0 or high > full or (depth != "floats" and high * 255 < DARK * full)):
            how = "the model sees them almost black" if published else "the other images have another range"
            fault = f"{found}, expected 0 to {full}, where {full} is white: {how}; scale them to that range"
            if request.rules.refuses_doubts or (request.purpose != "train" and not published):
                raise UsageError(f"{request.path}: {fault}")
            request.note(fault)  # an older run may have learnt just such images
    return factors


def _shape(request: Request, survey: dict[str, Any]) -> tuple[int, int, int]:
    """Return height, width and colours: those of the model or the run, of --image-size, or what suits the files."""
    if (preprocessing := request.preprocessing) is not None:
        note_size(request, preprocessing)
        return preprocessing.size[0], preprocessing.size[1], 3
    size, asked = survey["size"] and tuple(survey["size"]), request.options.image_size
    colours = survey["colours"]
    if request.schema is not None:
        height, width, colours = request.schema.shape
        if colours not in MODES:
            raise UsageError(f"{request.path}: images, expected arrays with the {colours} channels of the run")
        if colours < survey["colours"]:
            request.note("colour images are converted to grey, like those of the run")
    elif asked:
        height, width = asked[0], asked[-1]
    elif size and max(size) <= LARGEST_SIDE:
        height, width = size
    else:
        height = width = min(survey["side"], LARGEST_SIDE)
    if (height, width) != size:
        remedy = "" if request.schema or asked else "; --image-size changes that"
        request.note(
            f"images are scaled to {height} x {width} pixels, and cut at the sides where they are longer{remedy}"
        )
    return height, width, colours


def _pixels(
    path: Path, shape: tuple[int, int, int], preprocessing: Preprocessing | None, factors: dict[str, float] | None
) -> np.ndarray:
    """Return an image in the wanted shape. `factors` are those of `_factors`."""
    from PIL import Image, ImageOps

    height, width, colours = shape

    def fitted(image: Any) -> np.ndarray:
        if preprocessing is not None:
            image = resized(image, preprocessing)
        elif image.size != (width, height):
            image = ImageOps.fit(image, (width, height), Image.Resampling.BILINEAR)
        return np.asarray(image).reshape(height, width, -1)

    with _opened(path) as image:
        if factors is not None and (depth := depth_of(image)) != "8 bits":
            numbers, full = numbers_of(image, partial(_opened, path))
            planes = [fitted(Image.fromarray(plane)) for plane in _planes(numbers, full, colours)]
            pixels = np.concatenate(planes, axis=-1) * (255 / full * factors.get(depth, 1))
            return np.broadcast_to(pixels if preprocessing is None else pixels.clip(0, 255), shape)
        if preprocessing is None:
            image.draft(None, (2 * max(height, width),) * 2)  # JPEG can decode a smaller image faster
        ImageOps.exif_transpose(image, in_place=True)
        if image.mode.startswith(DEEP):
            scale = 1 if image.mode == "F" else 1 / 257
            return np.broadcast_to(fitted(Image.fromarray(np.asarray(image, np.float32))) * scale, shape)
        if image.has_transparency_data and colours in (1, 3):
            image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
        return fitted(image if image.mode == MODES[colours] else image.convert(MODES[colours]))


def _planes(numbers: np.ndarray, full: float, colours: int) -> Iterator[np.ndarray]:
    """Yield the channels of a deep image for so many `colours`, as float32; one for all, if it is plain grey."""
    has_alpha, wants_alpha = numbers.shape[-1] in (2, 4), colours in (2, 4)
    shades = numbers[..., : numbers.shape[-1] - has_alpha]
    if shades.shape[-1] == 3 and colours < 3:
        shades = (shades @ LUMA)[..., np.newaxis]
    alpha = numbers[..., -1].astype(np.float32) if has_alpha else None
    for channel in range(colours - 1 if wants_alpha else shades.shape[-1]):
        plane = np.ascontiguousarray(shades[..., channel % shades.shape[-1]], np.float32)
        yield plane if alpha is None or wants_alpha else full + (plane - full) * (alpha / full)
    if wants_alpha:
        yield np.full(numbers.shape[:2], full, np.float32) if alpha is None else alpha
