"""Images as a published model expects them: scaled to a little more than its size, and the middle cut out.

    photo 640 x 480  -> shorter side to 224 / 0.875 = 256 ->  341 x 256  -> middle ->  224 x 224

transformers and timm differ in where the middle is if an odd number of pixels is left over. From 384 pixels on,
transformers' processor for ResNets cuts nothing, and scales both sides to the size.
"""

from functools import partial
from typing import Any

import numpy as np

from mpitrain.data.loading.extras import library
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.normalise import spread
from mpitrain.data.samples.preprocessing import UNCUT_FROM, Preprocessing
from mpitrain.data.samples.protocols import Converted, Rows
from mpitrain.errors import UsageError

THINNEST = 32
"""Scale only the middle of an image that is over this many times as long as the result. That saves memory."""


def resized(image: Any, preprocessing: Preprocessing) -> Any:
    """Return an image of Pillow in the size of `preprocessing`."""
    from PIL import Image

    height, width = preprocessing.size
    resample, timm = Image.Resampling[preprocessing.resample.upper()], preprocessing.library == "timm"
    if not (timm or preprocessing.any_size) and min(height, width) >= UNCUT_FROM:
        return image.resize((width, height), resample)
    high, wide = int(height / preprocessing.crop), int(width / preprocessing.crop)
    if not preprocessing.squash:
        if high * image.width >= wide * image.height:
            wide = high * image.width // image.height
        else:
            high = wide * image.height // image.width
    top, left = (round(spare / 2) if timm else spare // 2 for spare in (high - height, wide - width))
    middle = (left, top, left + width, top + height)
    if high * wide > THINNEST * height * width:
        scales = (image.width / wide, image.height / high) * 2
        return image.resize((width, height), resample, tuple(at * by for at, by in zip(middle, scales, strict=True)))
    return image.resize((wide, high), resample).crop(middle)


def note_size(request: Request, preprocessing: Preprocessing) -> None:
    """Say to which size the images are scaled."""
    height, width = preprocessing.size
    remedy = "" if request.schema or request.options.image_size else "; --image-size changes that"
    request.note(f"images are scaled and cut to {height} x {width} pixels, as the model expects{remedy}")


def resized_arrays(request: Request, preprocessing: Preprocessing, parts: list[Rows]) -> list[Rows]:
    """Return arrays of images (n, height, width, colours) as uint8 in RGB, in the model's size. Collective.

    Each batch is scaled when it is read: small images would fill the cache with many times their size.
    """
    library("PIL.Image", f"{request.path}: scaling images")
    if parts[0].shape[-1] not in (1, 3):
        raise UsageError(
            f"{request.path}: images with {parts[0].shape[-1]} channels, expected 1 (grey) or 3 (RGB) for this model"
        )
    factor = 1
    if parts[0].dtype != np.uint8:
        low, high = request.once(lambda: spread(parts[0]))
        if low < 0 or high > 255:
            raise UsageError(
                f"{request.path}: pixels from {low:.4g} to {high:.4g}, expected 0 to 255 or 0 to 1: the model "
                f"normalises them itself; save them in such a range"
            )
        if high <= 1:
            factor = 255
            request.note(f"the range of the pixels is {low:g} to {high:.3g}: converted, times 255")
    note_size(request, preprocessing)
    return [Converted(rows, partial(_resized_rows, preprocessing, factor)) for rows in parts]


def _resized_rows(preprocessing: Preprocessing, factor: int, images: np.ndarray) -> np.ndarray:
    from PIL import Image

    if images.dtype != np.uint8:
        missing = preprocessing.mean if images.shape[-1] == 3 else np.mean(preprocessing.mean)
        pixels = images.astype(np.float32) * factor
        images = np.where(np.isnan(pixels), missing, pixels).clip(0, 255).round().astype(np.uint8)
    result = np.empty((len(images), *preprocessing.size, 3), np.uint8)
    for row, pixels in zip(result, images, strict=True):
        image = Image.fromarray(pixels[..., 0] if pixels.shape[-1] == 1 else pixels)
        row[...] = np.asarray(resized(image, preprocessing).convert("RGB"))
    return result
