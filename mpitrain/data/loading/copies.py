"""Hold out a tenth of a table in which some rows are copies of others, as after oversampling or joining files.

A model that is scored on copies of its training rows seems better than it is. So the split is made among the first
rows of their kind, and each copy follows its original. Equal rows are no copies, and are split like all others,

- if the table has so few different cells that they meet by chance;
- if some row with the same inputs has another target: they are repeated measurements;
- if they are so many that they are a usual case, which both parts need.

These three are judged by the rows that the table had when its run began. So rows that are appended move no others.
"""

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.holdout import Chosen, by_class
from mpitrain.data.loading.request import Request
from mpitrain.data.samples.normalise import evenly_spaced
from mpitrain.data.samples.protocols import Rows
from mpitrain.data.samples.shuffle import hashed

MOST_ROWS = 1 << 24
"""A longer table is not searched: one rank needs up to 100 bytes for each row."""

USUAL_SHARE = 0.05  # of all rows
SAMPLED = 1024  # rows, from which the chance of equal ones is estimated
AT_ONCE = 1 << 18  # cells


def split_with_copies(
    request: Request, identity: Any, inputs: Rows, targets: Rows, choose: Callable[[np.ndarray], np.ndarray]
) -> tuple[Chosen | None, int]:
    """Return a split that keeps copies together, or None if there are none. Call it on the whole team.

    `choose` gets the places of all rows that are no copies, and returns those to hold out.
    Also return by how many rows the table is judged, for its schema; 0 if its equal rows are no copies.
    """
    count = len(inputs)
    judged = count * (count <= MOST_ROWS) if request.schema is None else min(count, request.schema.judged_rows)
    if not judged:
        return None, 0

    def make(draft: Draft) -> bool:
        def of_rows(part: slice) -> np.ndarray:
            return np.column_stack([_hashes(inputs[part]), _hashes(targets[part])])

        def hashes() -> np.ndarray:
            return np.fromfile(draft.folder / "hashes", np.uint64).reshape(count, 2)

        def before() -> Iterator[np.ndarray]:
            if (originals := _originals(hashes(), judged)) is not None:
                held = choose(np.flatnonzero(originals == np.arange(count)))
                yield Chosen.at(count, np.flatnonzero(np.isin(originals, held))).before

        draft.fill("hashes", "comparing the rows", (count, 2), np.uint64, of_rows, 1 + AT_ONCE // inputs.shape[1])
        is_chance = request.schema is None and request.once(lambda: _meet_by_chance(inputs, targets, hashes()))
        if not is_chance:
            draft.stream("before", "holding samples out", np.int64, before)
        draft.shorten("hashes", 0)
        return is_chance

    entry = request.prepared(["copies", identity, inputs.shape, judged, request.schema is None], make)
    if entry.about:
        return None, 0
    return (Chosen(count, entry.arrays["before"]) if len(entry.arrays["before"]) else None), judged


def _hashes(rows: np.ndarray) -> np.ndarray:
    """Return a uint64 hash of each row's numbers."""
    bits = (np.asarray(rows, np.float64).reshape(len(rows), -1) + 0.0).view(np.uint64)
    bits ^= bits >> np.uint64(32)
    return np.asarray(bits @ (hashed(np.arange(1, bits.shape[1] + 1)) | np.uint64(1)))


def _equal_pairs(values: np.ndarray) -> float:
    """Return how many pairs of the values are equal. NaN equals NaN."""
    counts = np.unique(values, return_counts=True)[1]
    return float(counts @ (counts - 1)) / 2


def _meet_by_chance(inputs: Rows, targets: Rows, hashes: np.ndarray) -> bool:
    """Return whether the table would have about as many equal rows if each of its columns were shuffled."""
    count = len(hashes)
    few = min(count, SAMPLED, 16 + AT_ONCE // inputs.shape[1])
    expected = count * (count - 1) / 2
    for column in np.column_stack([evenly_spaced(inputs, few), evenly_spaced(targets, few)]).T:
        expected *= _equal_pairs(column) / (few * (few - 1) / 2)
        if expected < 0.1:
            return False
    return _equal_pairs(hashed(*hashes.T)) < 10 * expected


def _originals(hashes: np.ndarray, judged: int) -> np.ndarray | None:
    """Return for each row the place of its original, which may be itself; None if no row is a copy.

    `hashes` has one column for the inputs, and one for the targets. The first `judged` rows say what a copy is.
    """
    inputs, targets = hashes.T
    if np.diff(np.sort(inputs)).all():
        return None
    _, firsts, groups = np.unique(inputs, return_index=True, return_inverse=True)
    is_alike = targets == targets[firsts[groups]]
    are_copies = np.bincount(groups[:judged], minlength=len(firsts)) <= max(2, USUAL_SHARE * judged)
    are_copies[groups[:judged][~is_alike[:judged]]] = False
    places = np.arange(len(inputs))
    originals = np.where(are_copies[groups] & is_alike, firsts[groups], places)
    return originals if (originals != places).any() else None


def tenth_of_each_class(targets: Rows, classes: int, places: np.ndarray) -> np.ndarray:
    """Return a tenth of the `places` of each class; without classes, every tenth."""
    labels = np.asarray(targets[:])[places] if classes else np.zeros(len(places), np.uint8)
    return places[np.concatenate(list(by_class(labels, np.bincount(labels).tolist())))]
