"""NetCDF, Zarr and HDF5 against the libraries that write them; samples without a target; what a store may unpack to."""

import subprocess
import sys
import zlib

import h5py
import numpy as np
import pytest
import zarr
from editions import as_released
from refusals import refused

from mpitrain.base.files import unpack_limit as budget
from mpitrain.data import load

pytestmark = pytest.mark.filterwarnings(
    "ignore:numpy.ndarray size changed",  # of netCDF4's wheel
    "ignore:variable .* has multiple fill values",
    "ignore:saving variable .* without any _FillValue",
    "ignore:.*valid_.* not used since it",
    "ignore:Setting the shape on a NumPy array",
)

COUNT = 30
TURNS = np.arange(COUNT) % 2
NUMBERS = np.random.default_rng(0).normal(280, 5, (COUNT, 4)).astype("f4")
TYPES = ["i1", "u1", "i2", "u2", "i4", "u4", "i8", "f4", "f8"]
SEEDS = [*range(9), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(9, 150))]


def inputs_of(path, **options):
    """All inputs, in the order of the file."""
    return load(path, schema=load(path, **options).schema).test_inputs[:]


def raw_numbers(random, dtype):
    """Numbers of all of a type's range, but for NetCDF's default fill value."""
    if dtype[0] == "f":
        return random.normal(280, 5, (COUNT, 4)).astype(dtype)
    limits = np.iinfo(dtype)
    return random.integers(max(limits.min + 3, -(10**9)), min(limits.max, 4 * 10**9), (COUNT, 4), dtype)


def packing(random):
    kind = [np.float32, np.float64][random.integers(2)]
    both = {"scale_factor": kind(random.uniform(0.01, 3)), "add_offset": kind(random.uniform(-300, 300))}
    return {name: value for name, value in both.items() if random.random() < 0.5}


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("form", ["NetCDF", "Zarr 2", "Zarr 3"])
@pytest.mark.parametrize("seed", SEEDS)
def test_stores_of_xarray_are_read_as_it_reads_them(tmp_path, form, seed):
    import xarray

    random, dtype = np.random.default_rng(seed), TYPES[seed % len(TYPES)]
    stored, attributes, encoding = raw_numbers(random, dtype), packing(random), {}
    marks = [["_FillValue"], ["_FillValue"], ["missing_value"], ["_FillValue", "missing_value"], []][random.integers(5)]
    for name in marks:
        mark = random.choice([0, 7, 127] if dtype[0] == "u" else [0, -1, -99, 127])  # xarray compares in float32
        attributes[name] = stored.dtype.type(mark)
        stored[random.random(stored.shape) < 0.2] = attributes[name]
    if dtype[0] != "f" and dtype[1] != "8" and "missing_value" not in marks and random.random() < 0.5:
        attributes["_Unsigned"] = "true" if dtype[0] == "i" else "false"
    if "_FillValue" not in marks:
        encoding["_FillValue"] = None
    arrays = {"features": (("y", "x"), stored, attributes), "labels": ("y", TURNS)}
    data, path = xarray.Dataset(arrays, {"y": np.arange(COUNT), "x": np.arange(4)}), tmp_path / "a"
    if form == "NetCDF":
        data.to_netcdf(path, engine="netcdf4", encoding={"features": encoding | {"zlib": bool(seed % 2)}})
        theirs = xarray.load_dataset(path, engine="netcdf4")
    else:
        encoding["chunks"] = (int(random.integers(5, 40)), 3)
        data.to_zarr(path, zarr_format=int(form[-1]), encoding={"features": encoding}, consolidated=form == "Zarr 2")
        theirs = xarray.load_dataset(path, engine="zarr", consolidated=form == "Zarr 2")
    expected = theirs["features"].values
    assert np.isnan(expected).any() == bool(marks)
    np.testing.assert_allclose(inputs_of(path), expected, rtol=1e-6, atol=1e-6 * np.nanmax(abs(expected)))
    assert all("fill value 0" in note for note in load(path).report.notes)


GAPS = np.arange(COUNT) % 10 == 3
HOURS = np.where(GAPS, np.timedelta64("NaT", "h"), (np.arange(COUNT) ** 2).astype("m8[h]"))
TIMES = {"durations": HOURS.astype("m8[ns]"), "dates": np.datetime64("2020-01-01", "ns") + HOURS}


@pytest.mark.thorough(except_for=["encoding0-durations-NetCDF", "encoding0-dates-Zarr 3"])
@pytest.mark.parametrize("form", ["NetCDF", "Zarr 2", "Zarr 3"])
@pytest.mark.parametrize("kind", TIMES)
@pytest.mark.parametrize("encoding", [{}, {"dtype": "f8"}, {"dtype": "i4", "_FillValue": -1}])
def test_times_of_xarray_are_missing_where_it_says_so(tmp_path, form, kind, encoding):
    import xarray

    data = xarray.Dataset({"features": (("n", "k"), NUMBERS), "labels": ("n", TURNS), "when": ("n", TIMES[kind])})
    path, how = tmp_path / "a", {} if form == "NetCDF" else {"consolidated": False}
    if form == "NetCDF":
        data.to_netcdf(path, engine="netcdf4", encoding={"when": encoding})
    else:
        data.to_zarr(path, zarr_format=int(form[-1]), encoding={"when": encoding}, **how)
    theirs = xarray.load_dataset(path, engine="zarr" if how else "netcdf4", decode_timedelta=True, **how)["when"].values
    hours = (theirs - theirs[0]) / np.timedelta64(1, "h")
    np.testing.assert_array_equal(np.isnan(hours), GAPS)
    np.testing.assert_array_equal(inputs_of(path, inputs="when")[:, 0], hours)
    today = load(path, target="when")
    assert today.count + today.test_count == (~GAPS).sum()
    if not encoding:
        old = as_released(today, 2)
        assert old.count + old.test_count == COUNT and "as in earlier releases" in " ".join(old.report.notes)


@pytest.mark.thorough(except_for=["npz"])
@pytest.mark.filterwarnings("ignore:.*Zarr V3 specification")
@pytest.mark.parametrize("form", ["npz", "HDF5", "Zarr 2", "Zarr 3"])
@pytest.mark.parametrize("dtype", ["m8[ns]", "m8[15m]", "M8[ns]", "M8[s]", "M8[M]", "i8"])
def test_times_of_numpy_are_seconds_or_days_and_nat_is_missing(tmp_path, form, dtype):
    times, path = TIMES["dates" if dtype[0] == "M" else "durations"].astype(dtype), tmp_path / "a"
    if form == "npz":
        np.savez(path := tmp_path / "a.npz", features=times, labels=TURNS)
    elif form == "HDF5":
        to_hdf5(path, features=times if dtype == "i8" else times.astype(h5py.opaque_dtype(times.dtype)), labels=TURNS)
    else:
        group = zarr.open_group(path, mode="w", zarr_format=int(form[-1]))
        group["features"], group["labels"] = times, TURNS
    if dtype[0] == "M":
        expected, said = (times - np.datetime64(0, "s")) / np.timedelta64(1, "D"), "days since 1970"
    else:
        expected, said = (
            HOURS / np.timedelta64(1, "ns" if dtype == "i8" else "s"),
            "NaT" if dtype == "i8" else "seconds",
        )
    np.testing.assert_allclose(inputs_of(path)[:, 0], expected, rtol=1e-7)
    assert said in load(path).report.notes[0]


def test_nat_is_missing_in_netcdf_without_units(tmp_path):
    with h5py.File(to_hdf5(tmp_path / "a.nc", features=HOURS.astype("i8"), labels=TURNS), "a") as file:
        file.attrs["_NCProperties"] = "version=2"
    np.testing.assert_array_equal(inputs_of(tmp_path / "a.nc")[:, 0], HOURS / np.timedelta64(1, "h"))


@pytest.mark.parametrize("seed", SEEDS)
def test_files_of_netcdf4_are_read_as_it_reads_them(tmp_path, seed):
    import netCDF4

    random, dtype = np.random.default_rng(seed), TYPES[seed % len(TYPES)]
    stored, attributes = raw_numbers(random, dtype), packing(random)
    low, high = np.sort(stored, axis=None)[[10, -10]]
    attributes |= [{}, {"valid_range": [low, high]}, {"valid_min": low}, {"valid_max": high}][random.integers(4)]
    attributes |= [{}, {"missing_value": stored[3, :2]}][random.integers(2)]
    fill = stored[2, 0] if dtype[1] == "1" or random.random() < 0.3 else None
    endian = ["little", "big"][random.integers(2)]
    with netCDF4.Dataset(tmp_path / "a.nc", "w") as file:
        file.createDimension("time", None if seed % 2 else COUNT)
        file.createDimension("place", 4)
        group = file.createGroup("station") if random.random() < 0.5 else file
        kind = np.dtype(dtype).newbyteorder(endian)
        variable = group.createVariable("features", kind, ("time", "place"), fill_value=fill, endian=endian)
        variable[2:COUNT] = np.ma.array(stored, mask=random.random(stored.shape) < 0.2)[2:]  # the rest is never written
        variable.setncatts(attributes)
        file.createVariable("labels", "i4", "time")[:] = TURNS
        expected = variable[:].astype("f8").filled(np.nan)
    found = inputs_of(tmp_path / "a.nc")
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-6 * np.nanmax(abs(expected)))
    notes = " ".join(load(tmp_path / "a.nc").report.notes)
    assert ("valid range" in notes) == any(name.startswith("valid") for name in attributes)
    assert ("default fill value" in notes) == (fill is None)


def to_hdf5(path, **arrays):
    with h5py.File(path, "w") as file:
        file.update(arrays)
    return path


def test_what_is_no_mark_of_a_missing_cell_stays_a_number(tmp_path):
    import xarray

    pixels = np.random.default_rng(0).choice(np.array([0, 255], "u1"), (COUNT, 5, 5))
    data = xarray.Dataset({"images": (("n", "y", "x"), pixels), "labels": ("n", TURNS)})
    data.to_netcdf(tmp_path / "a.nc", engine="netcdf4")
    group = zarr.open_group(tmp_path / "b", mode="w", zarr_format=2)
    group["images"], group["labels"] = pixels, TURNS
    for name in ("a.nc", "b"):
        np.testing.assert_array_equal(inputs_of(tmp_path / name)[..., 0], pixels, strict=True)
        assert load(tmp_path / name).report.notes == ()


def test_a_mark_of_another_type_is_found_and_a_range_in_another_unit_masks_nothing(tmp_path):
    stored = np.where(NUMBERS > 285, np.float32(-999.9), NUMBERS)
    with h5py.File(to_hdf5(tmp_path / "a.nc", features=stored, packed=NUMBERS.astype("i2"), labels=TURNS), "a") as file:
        file.attrs["_NCProperties"] = "version=2"
        file["features"].attrs["missing_value"] = -999.9
        file["packed"].attrs.update(scale_factor=0.1, valid_range=[20.0, 40.0])
    np.testing.assert_array_equal(np.isnan(inputs_of(tmp_path / "a.nc")), NUMBERS > 285)
    assert not np.isnan(inputs_of(tmp_path / "a.nc", inputs="packed")).any()


def test_earlier_releases_read_a_fill_value_as_a_number_and_say_so(tmp_path):
    group = zarr.open_group(tmp_path / "a", mode="w", zarr_format=2)
    how = {"fill_value": -9999.0, "attributes": {"_ARRAY_DIMENSIONS": ["time", "place"]}}
    group.create_array("features", data=np.where(NUMBERS > 285, -9999, NUMBERS), **how)
    group["labels"] = TURNS
    today = load(tmp_path / "a")
    old = as_released(today, 2)
    assert max(old.schema.mean) < 0 and min(today.schema.mean) > 270
    assert today.report.notes == () and old.report.notes[0].startswith("features is read as in earlier releases")


def test_links_are_followed(tmp_path):
    to_hdf5(tmp_path / "other.h5", pad=np.zeros(999), held=NUMBERS + 1)
    links = {
        "raw/features": NUMBERS,
        "raw/up": h5py.SoftLink("/"),
        "features": h5py.SoftLink("/raw/features"),
        "labels": TURNS,
        "test_features": h5py.ExternalLink("other.h5", "held"),
        "test_labels": h5py.SoftLink("/labels"),
    }
    data = load(to_hdf5(tmp_path / "a.h5", **links))
    np.testing.assert_array_equal(data.train_inputs[:], NUMBERS)
    np.testing.assert_array_equal(data.test_inputs[:], NUMBERS + 1)
    assert data.report.notes == ()
    old = as_released(data, 2)
    assert old.count + old.test_count == COUNT and old.report.notes[0].startswith("3 links not followed")
    path = to_hdf5(tmp_path / "b.h5", **links | {"test_features": h5py.ExternalLink("gone.h5", "held")})
    assert refused(load, path) == f"{path}: test_features: a link to held in gone.h5, which is not there; restore it"


def virtual(path, *sources, count=COUNT):
    layout = h5py.VirtualLayout((count, 4), "f4")
    for at, (file, name) in enumerate(sources):
        layout[15 * at : 15 * at + 15] = h5py.VirtualSource(file, name, (15, 4))
    with h5py.File(to_hdf5(path, labels=np.arange(count) % 2), "a") as file:
        file.create_virtual_dataset("features", layout, fillvalue=0)
    return path


def test_virtual_data_sets_need_all_their_sources(tmp_path):
    to_hdf5(tmp_path / "parts.h5", a=NUMBERS[:15], b=NUMBERS[15:])
    path = virtual(tmp_path / "all.h5", ("parts.h5", "a"), ("/moved/parts.h5", "b"))
    np.testing.assert_array_equal(inputs_of(path), NUMBERS)
    program = f"import mpitrain.data; samples = mpitrain.data.load({str(path)!r})"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
    for file, name in (("gone.h5", "b"), ("parts.h5", "c")):
        path = virtual(tmp_path / f"{name}.h5", ("parts.h5", "a"), (file, name))
        assert refused(load, path).endswith(f"whose source {name} in {file} is not there; restore it")
    assert load(virtual(tmp_path / "half.h5", ("parts.h5", "a"))).report.notes == (
        "features: 60 cells without a source, which hold the fill value 0.0",
    )
    assert "consists of itself" in refused(load, virtual(tmp_path / "own.h5", (".", "features"), count=15))


@pytest.mark.parametrize("name", ["labels", "targets"])
@pytest.mark.parametrize("chunks", [None, True])
def test_samples_with_a_missing_target_are_left_out(tmp_path, name, chunks):
    there = np.arange(COUNT) % 7 > 0
    with h5py.File(to_hdf5(tmp_path / "a.h5", **{name: np.where(there, TURNS, -9)}), "a") as file:
        file.create_dataset("features", data=NUMBERS, chunks=chunks)
        file[name].attrs["_FillValue"] = -9
    data = load(tmp_path / "a.h5")
    whole = load(tmp_path / "a.h5", schema=data.schema)
    np.testing.assert_array_equal(whole.test_inputs[:], NUMBERS[there])
    np.testing.assert_array_equal(whole.test_targets[:], TURNS[there])
    assert f"5 samples left out, since {name} is missing" in data.report.notes


def test_missing_pixels_of_a_mask_do_not_count(tmp_path):
    masks = np.random.default_rng(0).choice(np.array([0, 1, 255], "u1"), (COUNT, 6, 6))
    with h5py.File(to_hdf5(tmp_path / "a.h5", images=masks // 2, masks=masks), "a") as file:
        file["masks"].attrs["_FillValue"] = np.uint8(255)
    whole = load(tmp_path / "a.h5", schema=load(tmp_path / "a.h5").schema)
    np.testing.assert_array_equal(whole.test_targets[:], np.where(masks == 255, -100, masks.astype(int)))
    numbers = load(tmp_path / "a.h5", schema=load(tmp_path / "a.h5", numbers="masks").schema)
    np.testing.assert_array_equal(numbers.test_batch(slice(None)).target_mask[..., 0], masks != 255)


@pytest.mark.parametrize(
    ("trained", "held", "classes", "count"),
    [
        (TURNS, [-1] * 6, 2, None),
        (TURNS, [255] * 6, 2, None),
        (TURNS, [0, 1, -1, -1, 1, -100], 2, 3),
        (np.array(["a", "b"])[TURNS], ["a", "?", "", "b", "unknown", "a"], 2, 3),
        (np.eye(2)[TURNS], np.zeros((6, 2)), 2, None),
        (NUMBERS[:, 0], np.zeros(6), None, None),
        (2 * TURNS - 1, [-1] * 6, 2, 6),
        (TURNS, [0, 1, 2, 2, 1, 0], 3, 6),
        (NUMBERS[:, 0], [-1, 3, 5, 7, 9, 2], None, 6),
    ],
)
def test_held_out_samples_without_a_label_are_no_class(tmp_path, trained, held, classes, count):
    """`count` is that of the held-out samples which stay; None if some of the training part take their place."""
    np.savez(tmp_path / "a.npz", x_train=NUMBERS, y_train=trained, x_test=NUMBERS[:6], y_test=held)
    data = load(tmp_path / "a.npz")
    assert (data.classes, data.count + data.test_count) == (classes, COUNT + (count or 0))
    assert any("no label" in note for note in data.report.notes) == (count != 6)
    assert load(tmp_path / "a.npz", schema=data.schema).test_count == COUNT + (count or 0)
    assert as_released(data, 2).test_count == 6


@pytest.mark.parametrize("names", ["train/x train/y eval/x eval/y", "a/train/x a/train/y a/holdout/x a/holdout/y"])
def test_groups_named_like_parts_are_parts(tmp_path, names):
    arrays = dict(zip(names.split(), (NUMBERS, TURNS, NUMBERS[:7], TURNS[:7]), strict=True))
    assert load(to_hdf5(tmp_path / "a.h5", **arrays)).test_count == 7


@pytest.mark.parametrize("fault", ["a row", "a chunk", "its content", "Zarr's content", "a source"])
def test_what_would_fill_the_memory_is_refused(tmp_path, monkeypatch, fault):
    monkeypatch.setattr(budget, "ROOM", 1 << 20)
    monkeypatch.setattr(budget, "TIMES", 10)
    path = to_hdf5(tmp_path / "a.h5", labels=TURNS)
    with h5py.File(path, "a") as file:
        if fault == "a row":
            file.create_dataset("x", (COUNT, 1 << 20), "f4", chunks=(1, 9))
        elif fault == "its content":
            packed = file.create_dataset("x", (COUNT, 4), "f4", chunks=(COUNT, 4), compression="gzip")
            packed.id.write_direct_chunk((0, 0), zlib.compress(bytes(1 << 22)))
        else:
            file.create_dataset("x", (COUNT, 4), "f4", chunks=(1 << 20, 4), maxshape=(None, 4))
    if fault == "a source":
        path = virtual(tmp_path / "b.h5", ("a.h5", "x"))
    if fault == "Zarr's content":
        group = zarr.open_group(path := tmp_path / "b", mode="w")
        group["x"], group["labels"] = NUMBERS, TURNS
        group.create_array("large", data=np.ones(1 << 22, "u1"), chunks=(1 << 22,))
        (path / "large/c/0").replace(path / "x/c/0/0")
    assert "would take more than 1 MiB of memory" in refused(load, path)
