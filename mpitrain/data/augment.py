"""Random crops and flips of images (He et al. 2016, section 4.2), drawn from seed, epoch and sample alone."""

import numpy as np

from mpitrain.data.shuffle import hashed
from mpitrain.memory import empty

MARGIN = 8
"""An image is shifted by up to its side divided by this: 4 pixels of 32."""


def crop_and_flip(images: np.ndarray, samples: np.ndarray, seed: int, epoch: int) -> np.ndarray:
    """Return normalised images (n, height, width, colours), each shifted, and half of them mirrored left to right.

    `samples` are their positions in the data. What comes into view is 0, the mean.
    """
    _, height, width, _ = images.shape
    most_down, most_right = height // MARGIN, width // MARGIN
    changed = empty(images.shape, images.dtype)
    changed[...] = 0
    for image, result, bits in zip(images, changed, hashed(seed, epoch, samples).tolist(), strict=True):
        bits, mirrored = divmod(bits, 2)
        bits, down = divmod(bits, 2 * most_down + 1)
        down, right = down - most_down, bits % (2 * most_right + 1) - most_right
        source = image[:, ::-1] if mirrored else image
        result[_kept(down, height), _kept(right, width)] = source[_kept(-down, height), _kept(-right, width)]
    return changed


def _kept(shift: int, side: int) -> slice:
    """Return the pixels of a side that have a source after a shift."""
    return slice(max(0, shift), side + min(0, shift))
