"""Judge some columns of a large table by all their cells, in memory that does not grow with the table.

A column with very many different cells is thinned by a hash of each: a text is counted in all places or in none. So
the ratio of different cells to all cells stays as it is (P. Gibbons: Distinct sampling, 2001).
"""

import json
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from mpitrain.data.loading.cache import Draft
from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.columns import Profile, counted_cells, profile_of
from mpitrain.data.readers.tables.prepare import Reading, identity_of_files

MOST_TEXTS = 1 << 17  # of all columns together


class ThinnedCounts:
    """Counts one in 2 ** `level` different texts, and all that are frequent."""

    def __init__(self, most: int):
        self.most, self.level = most, 0
        self.rare: Counter[str] = Counter()
        self.frequent: Counter[str] = Counter()

    def add(self, rare: Mapping[str, int], frequent: Mapping[str, int], level: int = 0) -> None:
        """Add the counts of other cells, of which the `rare` ones are thinned to `level`."""
        self.frequent.update(frequent)
        self.rare.update(self._kept(rare))
        while self.level < level or (len(self.rare) > self.most and self.level < 32):
            self.level += 1
            self.rare = Counter(self._kept(self.rare))

    def _kept(self, counts: Mapping[str, int]) -> Mapping[str, int]:
        mask = (1 << self.level) - 1
        return {text: count for text, count in counts.items() if not mask or not _hash(text) & mask}

    def result(self) -> Counter[str]:
        """Return counts that are in proportion to those of all cells."""
        return self.rare + Counter({text: max(1, count >> self.level) for text, count in self.frequent.items()})


def _hash(text: str) -> int:
    return zlib.crc32(text.encode(errors="replace")) * 0x9E3779B1 >> 24  # the lowest bits of a CRC follow the digits


def survey(request: Request, readings: Sequence[Reading]) -> list[Profile]:
    """Return the profiles of the columns of these readings, which must be read as text. Call it on the whole team."""
    names = [column.name for column in readings[0].columns.values()]
    tasks = [(reading, task) for reading in readings for task in range(reading.source.tasks)]
    most = max(1 << 12, MOST_TEXTS // len(names))

    def make(draft: Draft) -> Any:
        def count(number: int) -> None:
            (source, columns, _), task = tasks[number]
            totals = [ThinnedCounts(most) for _ in names]
            for batch in source.batches(task, columns):
                for total, place in zip(totals, columns, strict=True):
                    counts = counted_cells([batch.cells[place]])
                    frequent = {text: n for text, n in counts.items() if n > max(8, batch.rows / 100)}
                    total.add({text: n for text, n in counts.items() if text not in frequent}, frequent)
            with draft.writing():
                found = [(total.rare, total.frequent, total.level) for total in totals]
                (draft.scratch / str(number)).write_text(json.dumps(found))

        def merge() -> list[Profile]:
            totals = [ThinnedCounts(most) for _ in names]
            for number in range(len(tasks)):
                for total, own in zip(totals, json.loads((draft.scratch / str(number)).read_bytes()), strict=True):
                    total.add(*own)
            return [profile_of(name, total.result(), request.rules) for name, total in zip(names, totals, strict=True)]

        request.team.map(f"looking at all of {request.path.name}", count, range(len(tasks)))
        return request.once(merge)

    entry = request.prepared(["profiles", identity_of_files(request, readings)], make)
    return [Profile(*profile) for profile in entry.about]
