"""Images in a folder for each class, decoded by Pillow into the cache, upright and all of one size.

    photos/cat/1.jpg  photos/dog/old/2.png ...        or        photos/train/cat/1.jpg  photos/val/cat/9.jpg ...

An image of another size is scaled until it covers the wanted one, and its middle is taken. What is transparent becomes
white. Pixels are 0 to 255: as float32 if some file has more than 8 bits, else as uint8. A published model has its own
rules for the size: see `resize.py`.
"""

import statistics
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.budget import MAX_MIB, allowed_bytes
from mpitrain.data.loading.assemble import Found, assemble
from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.class_folders import ClassFolder
from mpitrain.data.loading.extras import library
from mpitrain.data.loading.fitting import check_kind
from mpitrain.data.loading.folders import ending
from mpitrain.data.loading.request import Request
from mpitrain.data.loading.resize import note_size, resized
from mpitrain.data.samples.labelled import Labelled
from mpitrain.data.samples.preprocessing import Preprocessing
from mpitrain.data.samples.schema import Schema
from mpitrain.errors import UsageError
from mpitrain.files import unreadable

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
DEEP = ("I", "F")  # how the modes of more than 8 bits begin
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
        survey = request.prepared(["image headers", folder.identity], lambda draft: _survey(request, folder)).about
        shape, preprocessing = _shape(request, survey), request.preprocessing
        dtype = np.float32 if survey["deep"] else np.uint8

        def decode(draft: Draft) -> None:
            def rows(part: slice) -> np.ndarray:
                return np.stack([_pixels(path, shape, dtype, preprocessing) for path in folder.paths(part)])

            step = max(1, min(FILES_A_TASK, (1 << 22) // int(np.prod(shape))))
            draft.fill("images", "decoding images", (folder.count, *shape), dtype, rows, step)

        identity = ["images", folder.identity, shape, *([preprocessing.to_dict()] if preprocessing else [])]
        images = request.prepared(identity, decode).arrays["images"]
    schema = Schema(kind="images", classes=folder.classes)
    return assemble(request, Found(schema, folder.parts(images), identity, keys=folder.keys, resized=True))


@contextmanager
def _opened(path: Path) -> Iterator[Any]:
    """Open an image. Any error of Pillow in the block becomes one line: its decoders have no common class."""
    from PIL import Image

    try:
        file = path.open("rb")
    except OSError as fault:
        raise unreadable(path, fault, "an image") from None
    try:
        with file, Image.open(file, formats=[name for name in FORMATS if name in Image.OPEN]) as image:
            yield image
    except Image.DecompressionBombError:
        most = 2 * (Image.MAX_IMAGE_PIXELS or 0)
        raise UsageError(
            f"{path}: more than {most:,} pixels; to allow it, set {MAX_MIB} to its MiB, at 4 bytes a pixel"
        ) from None
    except MemoryError:
        raise UsageError(f"{path}: out of memory for this image; make it smaller, or remove it") from None
    except Exception as fault:
        why = "unknown format" if isinstance(fault, Image.UnidentifiedImageError) else str(fault)[:200]
        raise UsageError(
            f"{path}: no whole image ({why}), expected JPEG, PNG or the like; replace or remove it"
        ) from None


def _survey(request: Request, folder: ClassFolder) -> dict[str, Any]:
    """Return what the headers of all images say: some of their sizes, and whether any has colours or many bits."""

    def task(start: int) -> tuple[list[tuple[int, int]], bool, bool]:
        sizes, modes = [], set()
        for path in folder.paths(slice(start, start + 4 * FILES_A_TASK)):
            with _opened(path) as image:
                has_exif = "exif" in image.info  # else Pillow would decode a PNG to look for it
                turned = has_exif and image.getexif().get(ORIENTATION) in (5, 6, 7, 8)
                sizes.append(image.size if turned else image.size[::-1])
                modes.add(image.mode)
        ranked = sorted(sizes, key=lambda size: (min(size), size))
        deep = {mode for mode in modes if mode.startswith(DEEP)}
        return [ranked[0], ranked[len(ranked) // 2], ranked[-1]], bool(modes - deep - {"1", "L", "LA"}), bool(deep)

    found = request.team.map("looking at the images", task, range(0, folder.count, 4 * FILES_A_TASK))
    sizes = {tuple(size) for some, _, _ in found for size in some}
    return {
        "size": sizes.pop() if len(sizes) == 1 else None,
        "side": statistics.median_low(min(some[1]) for some, _, _ in found),
        "colours": 3 if any(coloured for _, coloured, _ in found) else 1,
        "deep": any(deep for _, _, deep in found),
    }


def _shape(request: Request, survey: dict[str, Any]) -> tuple[int, int, int]:
    """Return height, width and colours: those of the model or the run, of --image-size, or what suits the files."""
    if (preprocessing := request.preprocessing) is not None:
        note_size(request, preprocessing)
        return preprocessing.size[0], preprocessing.size[1], 3
    size, asked = survey["size"] and tuple(survey["size"]), request.options.image_size
    if request.schema is not None:
        height, width, colours = request.schema.shape
        if colours not in MODES:
            raise UsageError(f"{request.path}: images, expected arrays with the {colours} channels of the run")
        if colours < survey["colours"]:
            request.note("colour images are converted to grey, like those of the run")
    elif asked:
        height, width, colours = asked[0], asked[-1], survey["colours"]
    elif size and max(size) <= LARGEST_SIDE:
        height, width, colours = (*size, survey["colours"])
    else:
        side = min(survey["side"], LARGEST_SIDE)
        height, width, colours = side, side, survey["colours"]
    if (height, width) != size:
        remedy = "" if request.schema or asked else "; --image-size changes that"
        request.note(
            f"images are scaled to {height} x {width} pixels, and cut at the sides where they are longer{remedy}"
        )
    return height, width, colours


def _pixels(path: Path, shape: tuple[int, int, int], dtype: Any, preprocessing: Preprocessing | None) -> np.ndarray:
    from PIL import Image, ImageOps

    height, width, colours = shape
    with _opened(path) as image:
        if preprocessing is None:
            image.draft(None, (2 * max(height, width),) * 2)  # JPEG can decode a smaller image faster
        image, scale = ImageOps.exif_transpose(image), 1.0
        if image.mode.startswith(DEEP):
            scale = 1 if image.mode == "F" else 1 / 257
            image = Image.fromarray(np.asarray(image, np.float32))
        else:
            if image.has_transparency_data and colours in (1, 3):
                image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
            image = image.convert(MODES[colours])
        if preprocessing is not None:
            image = resized(image, preprocessing)
        elif image.size != (width, height):
            image = ImageOps.fit(image, (width, height), Image.Resampling.BILINEAR)
        pixels = np.asarray(image).reshape(height, width, -1)
    return np.broadcast_to(pixels if scale == 1 else pixels * scale, shape).astype(dtype)
