"""Images of more than 8 bits, and what Pillow would lose of a file.

Pillow holds grey images of 16 and 32 bits, but keeps only the high byte of 16-bit colours. Such a PNG, TIFF or PPM is
decoded twice, the second time as if its bytes had the other order: that gives the low bytes.
"""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Literal

import numpy as np

Depth = Literal["8 bits", "16 bits", "16-bit colours", "32 bits", "floats"]

DEEP = ("I", "F")  # how Pillow's modes of more than 8 bits begin
BITS, SAMPLES, PLANES, NUMBERS = 258, 277, 284, 339  # tags of TIFF
HIGH_AND_LOW = {"B": "BL", "L": "LB", "N": "NB" if sys.byteorder == "little" else "NL"}
NATIVE = {"F;32BF": "F;32NF", "I;32BS": "I;32NS", "I;16BS": "I;16NS"}
"""libtiff gives numbers in the machine's byte order, and Pillow would swap these all the same."""

REMEDY = "to keep all, store the images as arrays"
ONE_PAGE = f"with several pages or frames, of which only the first is read ({REMEDY})"
ONE_BYTE = f"with more than 8 bits, of which only 8 are read ({REMEDY})"
THREE_CHANNELS = f"with more channels than red, green and blue, which are not read ({REMEDY})"
AS_RELEASED = "whose numbers are cut to 8 bits or misread, as in earlier releases (a new run reads all bits)"


def depth_of(image: Any) -> Depth:
    """Return what the pixels of an opened image are, as far as they can be read."""
    if image.mode == "F":
        return "floats"
    if image.format == "TIFF" and _bits(image) == 32:
        return "32 bits"
    if image.mode.startswith(DEEP) or _is_signed_byte(image):
        return "16 bits"
    return "16-bit colours" if _byte_modes(image) else "8 bits"


def losses(image: Any, keeps_depth: bool) -> list[str]:
    """Return what is lost of an opened image, in words that follow "3 images"."""
    lost = []
    if not image.mode.startswith(DEEP) and not _byte_modes(image) and _bits(image) > 8:
        lost.append(ONE_BYTE)
    swapped = image.format == "TIFF" and image.tile[0][0] == "libtiff" and _raw_mode(image.tile[0]) in NATIVE
    if not keeps_depth and (swapped or _byte_modes(image) or _is_signed_byte(image)):
        lost.append(AS_RELEASED)
    if image.format == "TIFF" and image.tag_v2.get(SAMPLES, 1) > len(image.getbands()):
        lost.append(THREE_CHANNELS)
    return lost + [ONE_PAGE] * getattr(image, "is_animated", False)


def numbers_of(image: Any, open_again: Callable[[], AbstractContextManager[Any]]) -> tuple[np.ndarray, float]:
    """Decode an image of more than 8 bits, upright. Return its numbers (height, width, channels), and the highest one
    that its type can hold, for which 255 stands. The channels are grey, grey and alpha, RGB, or RGBA."""
    if modes := _byte_modes(image):
        full = image.tile[0].args[1] if image.format == "PPM" else 65535
        if modes == ["RGBA"]:  # grey and alpha, whose four bytes fit into one pixel
            return _decoded(image, modes).view(">u2"), full
        high = _decoded(image, [mode[:-1] + HIGH_AND_LOW[mode[-1]][0] for mode in modes])
        with open_again() as again:
            low = _decoded(again, [mode[:-1] + HIGH_AND_LOW[mode[-1]][1] for mode in modes])
        return high.astype(np.uint16) << 8 | low, full
    if image.format != "TIFF":
        return _decoded(image)[..., np.newaxis], 255 if image.mode == "F" else 65535
    bits, signed = _bits(image), image.tag_v2.get(NUMBERS, (1,))[0] == 2
    numbers = _decoded(image, _grey_modes(image, bits, signed))[..., np.newaxis]
    if image.mode == "F":
        return numbers, 255
    if bits in (8, 32):  # Pillow has bytes only without a sign, and 32 bits only with one
        numbers = numbers.view(f"{'i' if signed else 'u'}{bits // 8}")
    return numbers, (1 << min(bits, 16)) - 1


def _grey_modes(image: Any, bits: int, is_signed: bool) -> list[str] | None:
    """Return the raw mode for each tile of a grey TIFF; None if Pillow's own are right."""
    mode = _raw_mode(image.tile[0])
    if image.tile[0][0] == "libtiff":
        return [NATIVE[mode]] if mode in NATIVE else None
    if mode not in DEEP:  # of a file in planes, Pillow before 13.1 keeps only the mode's first letter
        return None
    order, kind = "B" * (image.tag_v2.prefix == b"MM"), "F" if mode == "F" else "S" * is_signed
    return [f"{mode};{bits}{order}{kind}"] * len(image.tile)


def _decoded(image: Any, raw_modes: list[str] | None = None) -> np.ndarray:
    """Return the pixels, upright. `raw_modes` tell Pillow how the bytes of each tile are to be unpacked."""
    from PIL import ImageOps

    if raw_modes and image.format == "PPM":
        image.tile = [image.tile[0]._replace(codec_name="raw", args=raw_modes[0])]
    elif raw_modes:
        image.tile = [
            tile._replace(args=mode if isinstance(tile.args, str) else (mode, *tile.args[1:]))
            for tile, mode in zip(image.tile, raw_modes, strict=True)
        ]
    ImageOps.exif_transpose(image, in_place=True)
    return np.asarray(image)


def _raw_mode(tile: Any) -> str:
    return str(tile[3] if isinstance(tile[3], str) else tile[3][0])


def _byte_modes(image: Any) -> list[str]:
    """Return Pillow's raw mode for each tile of an image with 16-bit colours that can be read whole; else none."""
    if image.mode not in ("RGB", "RGBA") or image.format not in ("PNG", "TIFF", "PPM") or _bits(image) <= 8:
        return []
    if image.format == "PPM":
        return ["RGB;16B"] * (image.tile[0][0] == "ppm")
    modes = [_raw_mode(tile) for tile in image.tile]
    if image.format == "TIFF" and image.tag_v2.get(PLANES) == 2:  # of packed planes, libtiff unpacks the bytes itself
        order = "L" if image.tag_v2.prefix == b"II" else "B"
        bands = [mode.partition(";")[0] for mode in modes]  # from 13.1 on, Pillow adds the bits itself
        return [f"{band};16{order}" for band in bands] if set(bands) <= set("RGBA") else []
    return ["RGBA"] if modes == ["LA;16B"] else [] if modes[0].startswith("RGBa") else modes


def _is_signed_byte(image: Any) -> bool:
    return bool(image.format == "TIFF" and image.mode == "L" and image.tag_v2.get(NUMBERS, (1,))[0] == 2)


def _bits(image: Any) -> int:
    """Return how many bits a channel has in the file; 8 for fewer, too."""
    if image.format == "TIFF":
        return max(8, *image.tag_v2.get(BITS, (8,)))
    if image.format == "PNG":
        return 16 if ";16" in _raw_mode(image.tile[0]) else 8
    if image.format == "PPM" and not isinstance(about := image.tile[0][3], str) and len(about) == 2:
        return max(8, int(about[1]).bit_length())
    if image.format not in ("JPEG2000", "AVIF"):
        return 8
    position = image.fp.tell()
    image.fp.seek(0)
    head = image.fp.read(1 << 16)
    image.fp.seek(position)
    if image.format == "AVIF":  # the flag high_bitdepth of AV1's configuration
        return 10 if head.partition(b"av1C")[2][2:3] and head.partition(b"av1C")[2][2] & 0x40 else 8
    sizes = head.partition(b"\xff\x4f\xff\x51")[2][38:39]  # Ssiz of the marker SIZ
    return max(8, (sizes[0] & 0x7F) + 1) if sizes else 8
