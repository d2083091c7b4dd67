"""Fields with labels, as xarray holds them, for the tests of their readers."""

from itertools import product

import numpy as np

WARNINGS = (
    "ignore:numpy.ndarray size changed",  # of netCDF4's wheel
    "ignore:Setting the shape on a NumPy array",
    "ignore:Consolidated metadata",
    "ignore:The data type .* does not have a Zarr V3 specification",
)
STEPS, LEVELS = 17, [300, 500, 850]
NAMES = {"time": ["time", "valid_time", "ocean_time", "record"], "lat": ["lat", "latitude", "j", "row"]}
NAMES |= {"lon": ["lon", "longitude", "i", "column"], "level": ["level", "pressure", "k"]}
UNITS = [f"{unit} since {year}-03-01" for unit in ("days", "hours", "seconds") for year in (1990, 2021)]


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


def field(calendar="standard"):
    """Whole eighths, so that packing loses nothing. t has levels, and u has land."""
    import xarray as xr

    found = waves(STEPS, "8h", calendar=calendar)
    level = xr.DataArray(LEVELS, dims="level", attrs={"units": "hPa"})
    found["t"] = (found.v * level / 500).assign_coords(level=level).transpose("time", "level", ...)
    found["u"] = found.u.where((found.lat > 40) | (found.lon > 2))
    return (np.round(8 * found[["u", "t"]]) / 8).astype(np.float32)


def write_randomly(folder, random):
    """Write the field into files. Return it as they label it, and its new names."""
    whole = field(random.choice(["standard", "noleap", "360_day", "julian"]))
    names = {axis: str(random.choice(some)) for axis, some in NAMES.items()}
    form, is_packed = random.choice(["NETCDF4", "NETCDF3_CLASSIC", "zarr"]), random.random() < 0.5
    cuts = {"time": np.sort(random.choice(np.arange(1, STEPS), random.integers(3), replace=False)).tolist()}
    cuts |= {axis: [2] * (random.random() < 0.25) for axis in ("level", "lat", "lon")}
    parts = [[slice(*ends) for ends in zip([0, *own], [*own, None], strict=True)] for own in cuts.values()]
    variables = [["u"], ["t"]] if random.random() < 0.5 or cuts["level"] else [["u", "t"]]
    pieces = [
        whole[some].isel(dict(zip(cuts, at, strict=True)), missing_dims="ignore")
        for some, at in product(variables, product(*parts))
        if "t" in some or at[1].start == 0
    ]
    folder.mkdir()
    for number, piece in zip(random.permutation(len(pieces)), pieces, strict=True):
        piece = piece.isel({axis: slice(None, None, random.choice([1, -1])) for axis in piece.dims})
        piece = piece.transpose(*random.permutation(list(piece.dims)))
        piece = piece.rename({axis: names[axis] for axis in piece.dims if axis != names[axis]})
        packing = {"dtype": "i2", "scale_factor": 0.125, "add_offset": float(random.integers(9)), "_FillValue": -32000}
        encoding = dict.fromkeys(piece.data_vars, packing) if is_packed else {}
        encoding[names["time"]] = {"units": str(random.choice(UNITS)), "dtype": "f8"}
        if form == "zarr":
            piece.to_zarr(folder / f"{number}.zarr", encoding=encoding, consolidated=False)
        else:
            piece.to_netcdf(folder / f"{number}.nc", format=form, encoding=encoding)
    return whole, names
