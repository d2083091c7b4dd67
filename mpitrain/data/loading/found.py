"""What a reader returns: the parts of a data set as it has found them, before assemble.py makes samples of them."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mpitrain.data.samples.protocols import Rows
from mpitrain.data.samples.report import Keys, ReadColumn
from mpitrain.data.samples.schema import Schema


class Part(NamedTuple):
    """Inputs with their targets: numbers of classes (n,), or numbers to predict (n, values). None: there are none.

    Targets for each pixel or step have those axes after the first. Fields may have `dates`, one for each sample.
    """

    inputs: Rows
    targets: Rows | None
    dates: np.ndarray | None = None


class Found(NamedTuple):
    """What a reader has found: one part, or a part to train on and a part held out.

    `schema` has what the reader knows, with the names of the classes as this file numbers them. `identity` is all that
    the arrays depend on besides the source, for the cache.
    """

    schema: Schema
    parts: Sequence[Part]
    identity: Any = None
    recorded: bool = False  # neighbours look alike, so numbers to predict are held out in blocks
    keys: Keys | None = None
    channels: Sequence[str] = ()  # a name for each channel; one that has none is not normalised
    resized: bool = False  # the images are already as a pretrained model expects them
    has_gaps: bool = False  # some numbers of the target fields may be missing
    column: ReadColumn | None = None  # reads a column of the first part, if that is a table's
    cells: Rows | None = None  # of a table: the inputs of the first part, in which copies of rows are sought
