"""Count how often each value of a column is trained on, block by block, in memory that grows only with the values."""

import numpy as np


class Tally:
    """Counts values: small whole numbers in a table, and others by sorting."""

    def __init__(self) -> None:
        self.small = np.zeros((2, 0), np.int64)  # by number: how often in all, and held out
        self.values, self.counts = np.empty(0), np.empty(0)

    @property
    def distinct(self) -> int:
        """How many different values there were."""
        return int(np.count_nonzero(self.small[0])) + len(self.values)

    def add(self, values: np.ndarray, held: np.ndarray) -> None:
        """Count `values`, of which those `held` out count as 0."""
        if not len(self.values) and 0 <= values.min() <= values.max() < 1 << 21:
            whole = values.astype(np.intp)
            if (whole == values).all():
                length = max(self.small.shape[1], int(whole.max()) + 1)
                self.small = np.pad(self.small, ((0, 0), (0, length - self.small.shape[1])))
                self.small += [np.bincount(some, minlength=length) for some in (whole, held.astype(np.intp))]
                return
        known, counts = self.result()
        weights = np.concatenate([counts, np.ones(len(values)), -np.ones(len(held))])
        values, places = np.unique(np.concatenate([known, values, held]), return_inverse=True)
        there = ~np.isnan(values)
        self.small, self.values, self.counts = self.small[:, :0], values[there], np.bincount(places, weights)[there]

    def result(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the values in order, and their counts, as float64."""
        if len(self.values):
            return self.values, self.counts
        values = np.flatnonzero(self.small[0])
        return values.astype(np.float64), (self.small[0] - self.small[1])[values].astype(np.float64)
