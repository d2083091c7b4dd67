"""Writers of images that Pillow cannot write, from the descriptions of PNG and TIFF 6.0."""

import struct
import zlib


def png_bytes(pixels):
    """Return a PNG of 16 bits for `pixels` (height, width, 1 to 4 channels)."""

    def chunk(kind, content):
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))

    height, width, channels = pixels.shape
    header = struct.pack(">IIBBBBB", width, height, 16, (0, 4, 2, 6)[channels - 1], 0, 0, 0)
    rows = zlib.compress(b"".join(b"\0" + row.astype(">u2").tobytes() for row in pixels))
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", rows) + chunk(b"IEND", b"")


def tiff_bytes(pixels, order="<", packed=False, planes=False):
    """Return a TIFF of `pixels` (height, width, channels), in their type. A fourth channel has no stated meaning."""
    height, width, channels = pixels.shape
    stored = pixels.astype(pixels.dtype.newbyteorder(order))
    strips = [stored[..., at].tobytes() for at in range(channels)] if planes else [stored.tobytes()]
    strips = [zlib.compress(strip) for strip in strips] if packed else strips
    tags = {
        256: [width],
        257: [height],
        258: [8 * pixels.itemsize] * channels,
        259: [8 if packed else 1],
        262: [2 if channels > 2 else 1],
        273: [8 + sum(map(len, strips[:at])) for at in range(len(strips))],
        277: [channels],
        278: [height],
        279: list(map(len, strips)),
        284: [1 + planes],
        **({338: [0]} if channels == 4 else {}),
        339: [1 + "uif".index(pixels.dtype.kind)] * channels,
    }
    body, entries = b"".join(strips), b""
    for tag, numbers in tags.items():
        value = struct.pack(f"{order}{len(numbers)}H", *numbers)
        if len(value) > 4:
            body, value = body + value, struct.pack(f"{order}I", 8 + len(body))
        entries += struct.pack(f"{order}HHI", tag, 3, len(numbers)) + value.ljust(4, b"\0")
    start = (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HI", 42, 8 + len(body))
    return start + body + struct.pack(f"{order}H", len(tags)) + entries + bytes(4)
