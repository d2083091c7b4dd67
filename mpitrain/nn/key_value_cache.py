"""The keys and values of the positions that a causal network has seen, so that each new token costs one position."""

import numpy as np


class KeyValueCache:
    """What every attention layer has computed for the first `length` positions, on the host.

    Give it to the forward as `Call.cache`, with only the new positions as input. Then add their number to `length`.
    """

    def __init__(self) -> None:
        self.length = 0
        self._stored: dict[str, np.ndarray] = {}  # by the layer's path: (2, batch, capacity, heads, width)

    def extended(self, path: str, keys: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Store a layer's new keys and values, (batch, positions, heads, width). Return those of all positions."""
        batch, new, *rest = keys.shape
        stored, end = self._stored.get(path), self.length + new
        if stored is None or stored.shape[2] < end:
            larger = np.empty((2, batch, 2 * end, *rest), keys.dtype)
            if stored is not None:
                larger[:, :, : self.length] = stored[:, :, : self.length]
            stored = self._stored[path] = larger
        stored[0, :, self.length : end] = keys
        stored[1, :, self.length : end] = values
        return stored[0, :, :end], stored[1, :, :end]
