"""Fields with labels, as xarray holds them, for the tests of their readers."""

import numpy as np

WARNINGS = (
    "ignore:numpy.ndarray size changed",  # of netCDF4's wheel
    "ignore:Setting the shape on a NumPy array",
    "ignore:Consolidated metadata",
    "ignore:The data type .* does not have a Zarr V3 specification",
)


def waves(steps=24, every="6h", start="2020-01-01", calendar="standard", shape=(4, 6), phase=0.0):
    """Return u and v (time, lat, lon), of which no two cells are equal."""
    import xarray as xr

    time, y, x = np.ogrid[:steps, : shape[0], : shape[1]]
    u, v = (np.sin(0.3 * time + 0.5 * y + 0.8 * x + phase + shift) + y / 7 for shift in (0, 2))
    return xr.Dataset(
        {"u": (("time", "lat", "lon"), u, {"units": "m/s"}), "v": (("time", "lat", "lon"), 100 + 10 * v)},
        {
            "time": xr.date_range(start, periods=steps, freq=every, calendar=calendar, use_cftime=True),
            "lat": ("lat", 40.0 + np.arange(shape[0]), {"units": "degrees_north"}),
            "lon": ("lon", 2.0 * np.arange(shape[1]), {"units": "degrees_east"}),
        },
    )


def opened(path):
    """Return a file's content, with dates of cftime."""
    import xarray as xr

    return xr.load_dataset(path, decode_times=xr.coders.CFDatetimeCoder(use_cftime=True), decode_timedelta=False)
