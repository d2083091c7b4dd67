"""Data sets of arrays with names: from .npy, .npz and .safetensors, and what does not fit word by word."""

from dataclasses import replace
from functools import partial

import h5py
import numpy as np
import pytest
import zarr
from refusals import refused
from safetensors.numpy import save_file

from mpitrain.base.files import unpack_limit as budget
from mpitrain.data import catalogue, load, share
from mpitrain.data.loading.chunked import Chunked, chunked_in
from mpitrain.data.loading.holdout import Subset
from mpitrain.errors import UsageError

COUNT = 60
IMAGES = load("fashion").train_inputs[:COUNT]
LABELS = load("fashion").train_targets[:COUNT]
SERIES = load("vowels").train_inputs[:COUNT]
ANGLES = np.linspace(-1, 1, COUNT)


def as_folder(path, arrays):
    path.mkdir()
    for name, array in arrays.items():
        np.save(path / f"{name}.npy", array)
    (path / "README").write_text("what is no .npy does not matter")
    return "arrays", path


def as_npz(path, arrays):
    np.savez(path.with_suffix(".npz"), **arrays)
    return "arrays", path.with_suffix(".npz")


def as_compressed(path, arrays):
    np.savez_compressed(path.with_suffix(".npz"), **arrays)
    return "arrays", path.with_suffix(".npz")


def as_safetensors(path, arrays):
    save_file({name: np.ascontiguousarray(array) for name, array in arrays.items()}, path, {"made": "for a test"})
    return "safetensors", path


FORMATS = [as_folder, as_npz, as_compressed, as_safetensors]


@pytest.fixture(params=FORMATS, ids=lambda write: write.__name__)
def stored(request, tmp_path):

    def read(**arrays):
        data = load(*request.param(tmp_path / "data", arrays))
        assert data.streamed == (request.param is not as_compressed)
        return data

    return read


def test_images_with_labels(stored):
    data = stored(images=IMAGES[..., 0], labels=LABELS.astype(np.uint8))
    assert (data.kind, data.shape, data.classes, data.count, data.test_count) == ("images", (28, 28, 1), 10, 54, 6)
    tenth = np.arange(COUNT) % 10 == 9
    np.testing.assert_array_equal(data.train_inputs[:], IMAGES[~tenth])
    images, labels = data.test_batch(np.array([5, 0]))
    train = IMAGES[~tenth]
    np.testing.assert_allclose(images, (IMAGES[[59, 9]] - train.mean()) / train.std(), rtol=1e-4, atol=1e-5)
    np.testing.assert_array_equal(labels, LABELS[[59, 9]])
    assert images.dtype == np.float32 and labels.dtype == np.int64 and type(images) is type(labels) is np.ndarray


def test_images_with_angles_are_held_out_in_blocks(stored):
    colours = np.repeat(IMAGES, 3, axis=3)
    data = stored(images=colours, angles=ANGLES)
    assert (data.classes, data.shape, data.count, data.test_count) == (None, (28, 28, 3), 50, 10)
    np.testing.assert_allclose(data.test_batch(slice(None))[1], ANGLES[5::6, np.newaxis].astype(np.float32))
    assert data.batch(np.array([0]))[1].dtype == np.float32


def test_series_with_parts_of_their_own(stored):
    data = stored(series=SERIES[:40], targets=ANGLES.reshape(30, 2)[:40].repeat(2, 0)[:40],
                  test_series=SERIES[40:], test_targets=ANGLES.reshape(30, 2)[:20])  # fmt: skip
    assert (data.kind, data.shape, data.classes, data.count, data.test_count) == ("series", (29, 12), None, 40, 20)
    np.testing.assert_array_equal(data.test_inputs[:], SERIES[40:])
    np.testing.assert_array_equal(data.test_batch(slice(None))[1], ANGLES.reshape(30, 2)[:20].astype(np.float32))
    series, _ = data.batch(slice(None))
    assert not np.isnan(series).any()


def test_series_of_one_channel_and_labels_of_both_parts(stored):
    series = SERIES[:, :, 0]
    data = stored(series=series, labels=np.zeros(COUNT, int), test_series=series, test_labels=np.full(COUNT, 6))
    assert (data.shape, data.classes) == ((29, 1), 7)


def test_a_table_of_numbers_whose_columns_differ_in_scale(stored):
    table = np.stack([np.arange(60), 1000 * np.arange(60) + 7, np.full(60, 3.0)], axis=1)
    table[3, 0] = np.nan
    data = stored(features=table, labels=LABELS)
    assert (data.kind, data.shape, data.classes, data.count, data.test_count) == ("features", (3,), 10, 54, 6)
    features, _ = data.batch(slice(None))
    np.testing.assert_allclose(features.mean(0), 0, atol=1e-5)
    np.testing.assert_allclose(features[:, 1:].std(0), [1, 0], atol=1e-5)
    assert features[3, 0] == 0


def test_infinite_numbers_are_refused(stored):
    """They would make a column's mean infinite, and with it the whole column missing."""
    table = np.ones((60, 3))
    table[3, 1] = np.inf
    with pytest.raises(UsageError, match=r": the inputs to train on hold infinite numbers: expected finite ones"):
        stored(features=table, labels=LABELS).batch(slice(None))


NO_TARGET = "for what is to be predicted, expected one with a name such as labels or y; name it with --target"


@pytest.mark.parametrize(
    ("arrays", "line"),
    [
        ({"images": IMAGES}, f"the arrays images {NO_TARGET}"),
        ({"images": IMAGES, "series": SERIES, "labels": LABELS},
         "the arrays images, series for inputs, expected one with a name such as images or x; name it with --inputs"),
        ({"images": IMAGES, "labels": LABELS, "test_images": IMAGES},
         "no labels of the part test, expected them together with images, labels, test_images"),
        ({"test_images": IMAGES, "test_labels": LABELS},
         "no images and no labels of the part train, expected them together with test_images, test_labels"),
        ({"images": IMAGES[:, 0, :, 0], "labels": LABELS},
         "images: 2 dimensions of uint8, expected 3 or 4 dimensions for images"),
        ({"series": IMAGES, "labels": LABELS}, "series: 4 dimensions of uint8, expected 2 or 3 dimensions for series"),
        ({"images": IMAGES, "labels": ANGLES},
         "labels: 1 dimension of float64 that are no classes, expected whole numbers, strings or one-hot rows; to "
         "predict these numbers, add --numbers labels"),
        ({"images": IMAGES, "angles": IMAGES[:, 1:]},
         "angles: 4 dimensions of uint8, 27 x 28 x 1 for a sample, expected a class or a row of numbers for each "
         "sample, or for each of its 28 x 28 pixels"),
        ({"images": IMAGES, "labels": LABELS[:7]}, "labels: 7 of them, expected 60, as many as images"),
        ({"images": IMAGES[:9], "labels": LABELS[:9]},
         "9 samples, expected at least 10, since a tenth is held out; give more, or split them into files "
         "named train and val"),
        ({"series": SERIES, "targets": np.where(ANGLES > 0, np.nan, ANGLES)},
         "targets: the target of sample 30 is not a finite number, expected one"),
        ({"images": IMAGES, "labels": LABELS, "test_images": IMAGES[:, 1:], "test_labels": LABELS},
         "test_images of shape (60, 27, 28, 1), expected (-1, 28, 28, 1)"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("write", [as_folder, as_npz, as_safetensors], ids=lambda write: write.__name__)
def test_arrays_that_do_not_fit(tmp_path, write, arrays, line):
    name, path = write(tmp_path / "data", arrays)
    assert refused(load, name, path) == f"{path}: {line}"


def test_folders_and_files_that_are_none(tmp_path):
    (tmp_path / "file").touch()
    assert refused(load, "arrays", tmp_path / "file") == (
        f"{tmp_path}/file: broken archive (File is not a zip file), expected a .npz; fetch it again"
    )
    assert refused(load, "arrays", tmp_path) == f"{tmp_path}: no array {NO_TARGET}"
    assert refused(load, "arrays", tmp_path / "gone") == (
        f"{tmp_path}/gone: no such folder, expected a folder of .npy files; check --data-dir"
    )


# Arrays by their path.

TURNS = np.arange(COUNT) % 3
RGB = np.random.default_rng(0).integers(256, size=(COUNT, 8, 6, 3), dtype=np.uint8)


def to_npz(path, arrays):
    np.savez(path, **arrays)
    return path.with_suffix(".npz")


def to_hdf5(path, arrays, **options):
    with h5py.File(path, "w") as file:
        for name, array in arrays.items():
            file.create_dataset(name, data=array.astype(object) if array.dtype.kind == "U" else array, **options)
    return path


def to_zarr(path, arrays, version=3):
    group = zarr.open_group(path, mode="w", zarr_format=version)
    for name, array in arrays.items():
        kind = str if array.dtype.kind == "U" else array.dtype
        group.create_array(name, shape=array.shape, dtype=kind, chunks=(7, *array.shape[1:]))[:] = array
    return path


WRITERS = {
    "npz": to_npz,
    "hdf5": to_hdf5,
    "hdf5, packed": partial(to_hdf5, compression="gzip"),
    "zarr": to_zarr,
    "zarr 2": partial(to_zarr, version=2),
}
SPELLINGS = {
    "X and y": {"X": RGB, "y": TURNS},
    "channels first": {"images": RGB.transpose(0, 3, 1, 2), "labels": TURNS[:, None]},
    "fortran": {"images": np.asfortranarray(RGB), "labels": TURNS.astype(float)},
    "one-hot": {"data": RGB, "labels": np.eye(3)[TURNS]},
    "strings": {"images": RGB, "labels": np.array(["0", "1", "2"])[TURNS], "names": TURNS},
}


def all_of(data):
    return [*data.batch(slice(None)), *data.test_batch(slice(None))]


@pytest.mark.thorough(except_for=["npz"])
@pytest.mark.filterwarnings("ignore:The codec `vlen-utf8`")  # of Zarr 3.1.0
@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("writer", WRITERS)
def test_every_format_and_spelling_gives_the_same_samples(tmp_path, writer, spelling):
    expected = load(to_npz(tmp_path / "plain", {"images": RGB, "labels": TURNS}))
    data = load(WRITERS[writer](tmp_path / "other", SPELLINGS[spelling]))
    assert data.schema.classes == ("0", "1", "2") and data.shape == (8, 6, 3)
    for found, right in zip(all_of(data), all_of(expected), strict=True):
        np.testing.assert_array_equal(found, right)
    assert np.bincount(data.test_targets[:]).tolist() == [2, 2, 2]


@pytest.mark.parametrize("names", ["x_train y_train x_test y_test", "train/x train/y val/x val/y", "X Y test_X test_Y"])
def test_data_that_come_split_keep_their_parts(tmp_path, names):
    data = load(
        to_hdf5(tmp_path / "a", dict(zip(names.split(), (RGB[:50], TURNS[:50], RGB[50:], TURNS[50:]), strict=True)))
    )
    np.testing.assert_array_equal(data.test_inputs[:], RGB[50:])
    whole = load(tmp_path / "a", schema=data.schema)
    np.testing.assert_array_equal(whole.test_batch(slice(None))[1], TURNS)


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("classes", [2, 5, 10])
def test_classes_in_turn_are_all_held_out(tmp_path, classes, by_name):
    path = to_npz(tmp_path / "a", {"features": np.arange(600.0)[:, None], "labels": np.arange(600) % classes})
    data = load("arrays", path) if by_name else load(path)
    assert np.bincount(data.test_targets[:]).tolist() == [60 // classes] * classes


def test_named_arrays_of_netcdf_are_unpacked_and_become_channels(tmp_path):
    stored = np.arange(60 * 4 * 5, dtype=np.int16).reshape(60, 4, 5)
    with h5py.File(tmp_path / "weather.nc", "w") as file:
        file["time"] = np.arange(60)
        file["time"].make_scale()
        file["heat"], file["wind"], file["rain"] = stored, -stored.astype("f4"), 100 * ANGLES + 7
        file["heat"].attrs.update(scale_factor=0.5, add_offset=273.0)
        file["rain"].attrs["_FillValue"] = -999.0
        file["holes"] = stored
        file["holes"].attrs["_FillValue"] = np.int16(3)
    data = load(tmp_path / "weather.nc", inputs=["heat", "wind"], target="rain", kinds=("images",))
    np.testing.assert_array_equal(data.train_inputs[:1][0], np.stack([stored[0] / 2 + 273, -stored[0]], axis=-1))
    _, targets = data.batch(slice(None))
    assert (targets.mean(), targets.std()) == pytest.approx((0, 1), abs=1e-6)
    assert data.report.notes == ("1 array not used: holes",)
    holes = load(tmp_path / "weather.nc", inputs="holes", target="rain")
    assert np.flatnonzero(np.isnan(holes.train_inputs[:])).tolist() == [3]


@pytest.mark.thorough(except_for=["256"])
@pytest.mark.parametrize(("ranks", "batch"), [(1, 32), (2, 64), (3, 100), (8, 256)])
def test_an_epoch_reads_each_chunk_about_once_and_mixes_sorted_classes(tmp_path, ranks, batch):
    count, chunk = 30_011, 50
    with h5py.File(tmp_path / "sorted.h5", "w") as file:
        file.create_dataset("features", data=np.arange(count, dtype="f4")[:, None], chunks=(chunk, 1))
        file["labels"] = np.arange(count) * 10 // count
    data = load(tmp_path / "sorted.h5")
    order, reads = data.order_of_epoch(batch, seed=1, epoch=2), 0
    batches = [order[start : start + batch] for start in range(0, data.count, batch)]
    np.testing.assert_array_equal(np.sort(np.concatenate(batches)), np.arange(data.count))
    assert np.mean([len(set(data.train_targets[some])) for some in batches]) > 9
    for rank in range(ranks):
        own = Subset(Chunked("a", chunked_in(data.train_inputs.rows).array), data.train_inputs.split, held_out=False)
        for some in batches:
            own[some[share(len(some), rank, ranks)]]
        reads += own.rows.reads
    assert count / chunk <= reads < 1.1 * count / chunk
    before = data.train_inputs.rows.reads
    data.test_batch(slice(None))
    assert data.train_inputs.rows.reads == before


def test_a_large_packed_array_goes_to_the_cache_and_not_to_memory(tmp_path, monkeypatch):
    features = np.zeros((3000, 1000), np.float32)
    features[np.arange(3000), np.arange(3000) % 1000] = 1
    np.savez_compressed(tmp_path / "words.npz", features=features, labels=np.arange(3000) % 2)
    monkeypatch.setattr(budget, "ROOM", 1 << 20)
    data = load(tmp_path / "words.npz")
    assert data.streamed and data.train_inputs[:].sum() == data.count
    monkeypatch.setattr(budget, "ROOM_ON_DISK", 1 << 20)
    assert refused(load, tmp_path / "words.npz", target="labels").endswith(
        "set MPITRAIN_MAX_MIB to the MiB that it may take"
    )


def test_axes_in_another_order_are_transposed_and_masked_pixels_are_missing(tmp_path):
    for name, axes in (("a", ["time", "lat", "lon"]), ("b", ["time", "lon", "lat"])):
        group = zarr.open_group(tmp_path / name, mode="w")
        group.create_array("images", data=np.where(np.eye(6), np.nan, RGB[:, :6, :, 0]), dimension_names=axes)
        group["labels"] = TURNS
    data = load(tmp_path / "a")
    assert not data.batch(slice(None))[0][:, range(6), range(6)].any() and "count as missing" in data.report.notes[0]
    a, b = (load(tmp_path / name, schema=data.schema).test_inputs[:] for name in "ab")
    np.testing.assert_array_equal(b, a.swapaxes(1, 2))
    released = replace(data.schema, field_axes=None)
    assert "images has the axes lon, lat, expected lat, lon" in refused(load, tmp_path / "b", schema=released)


def test_a_virtual_dataset_follows_the_file_behind_it(tmp_path):
    for level in (1, 2):
        to_hdf5(tmp_path / "behind.h5", {"x": np.full((COUNT, 2), level, "f4")})
        if level == 1:
            layout = h5py.VirtualLayout((COUNT, 2), "f4")
            layout[:] = h5py.VirtualSource("behind.h5", "x", (COUNT, 2))
            with h5py.File(to_hdf5(tmp_path / "a.h5", {"labels": TURNS}), "a") as file:
                file.create_virtual_dataset("x", layout)
        assert (load(tmp_path / "a.h5").test_inputs[:] == level).all()
        catalogue._remembered.cache_clear()
