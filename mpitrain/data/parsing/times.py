"""Arrays of times as numbers: dates in days since 1970, durations in seconds, and NaN for NaT.

The unit does not depend on the array's own, so that new data may have another one than those of the run.
"""

import numpy as np

from mpitrain.data.loading.request import Request
from mpitrain.data.parsing.cf_conventions import NAT
from mpitrain.data.parsing.stores import some_cells
from mpitrain.data.samples.protocols import Converted, Rows

DAY = 86400
SECONDS = {
    **{"Y": 365.2425 * DAY, "M": 365.2425 * DAY / 12, "W": 7 * DAY, "D": DAY, "h": 3600, "m": 60, "generic": 1},
    **{unit: 1000.0**-power for power, unit in enumerate(("s", "ms", "us", "ns", "ps", "fs", "as"))},
}
"""The length of each of NumPy's units."""


def without_times(request: Request, name: str, rows: Rows) -> Rows:
    """Return an array of times as floats, and any other as it is. Collective.

    int64 counts as times if it holds NaT: HDF5 and safetensors have no type for them, so people store the bare counts.
    """
    if not rows.shape:
        return rows
    if rows.dtype.kind in "mM":
        request.note(f"{name} is read as {'days since 1970' if rows.dtype.kind == 'M' else 'seconds'}")
        return Converted(rows, _numbers, shift=0)
    stored, decode = (rows.rows, rows.convert) if isinstance(rows, Converted) else (rows, np.asarray)
    if stored.dtype.name != "int64" or not decode(np.array([NAT]))[0] < 0:  # it is missing already, or unsigned
        return rows
    if not request.once(lambda: bool((some_cells(stored) == NAT).any())):
        return rows
    how = "count as missing" if request.rules.decodes_as_xarray else "are read as numbers, as in earlier releases"
    request.note(f"{name}: cells with {NAT}, which is NumPy's NaT, {how}")
    if not request.rules.decodes_as_xarray:
        return rows
    return Converted(stored, lambda some: np.where(some == NAT, np.nan, decode(some)), shift=0)


def _numbers(times: np.ndarray) -> np.ndarray:
    is_date = times.dtype.kind == "M"
    if is_date and np.datetime_data(times.dtype)[0] in ("Y", "M"):  # which differ in length
        times = times.astype("datetime64[D]")
    unit, count = np.datetime_data(times.dtype)
    seconds = times.astype(np.int64) * float(count * SECONDS[unit])
    return np.where(np.isnat(times), np.nan, seconds / DAY if is_date else seconds)
