"""The keys and values of the positions that a causal network has seen, so that each new token costs one position."""

from mpitrain.base.array import Array, namespace


class KeyValueCache:
    """What every attention layer has computed for the first `length` positions, on the model's device.

    Give it to the forward as `Call.cache`, with only the new positions as input. Then add their number to `length`.
    """

    def __init__(self) -> None:
        self.length = 0
        # By the layer's path: the first position that is stored, and (2, batch, capacity, heads, width).
        self._stored: dict[str, tuple[int, Array]] = {}

    def extended(self, path: str, keys: Array, values: Array, window: int | None = None) -> tuple[Array, Array]:
        """Store a layer's new keys and values, (batch, positions, heads, width). Return all that the new ones may see.

        Positions that have left the `window` are forgotten when the buffer is full.
        """
        batch, new, *rest = keys.shape
        seen, end = 0 if window is None else max(0, self.length - window + 1), self.length + new
        first, stored = self._stored.get(path, (0, None))
        if stored is None or first + stored.shape[2] < end:
            larger = namespace(keys).empty((2, batch, 2 * (end - seen), *rest), keys.dtype)
            if stored is not None:
                larger[:, :, : self.length - seen] = stored[:, :, seen - first : self.length - first]
            first, stored = self._stored[path] = seen, larger
        stored[0, :, self.length - first : end - first] = keys
        stored[1, :, self.length - first : end - first] = values
        return stored[0, :, seen - first : end - first], stored[1, :, seen - first : end - first]
