"""A slab of samples reads only its rows of each field, and nothing reads a large field whole."""

import h5py
import numpy as np
import pytest
import zarr

from mpitrain.data import Features, Form, Images, Series, load, share
from mpitrain.data.loading import cache as caches
from mpitrain.data.samples import protocols

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(3, 2, (20, 11, 6, 2)).astype("f4"), RANDOM.normal(-1, 5, (20, 11, 6, 1)).astype("f4")


def written(folder, format, arrays):
    path = folder / f"fields.{format.split()[0]}"
    if format == "npy":
        path.mkdir()
        for name, array in arrays.items():
            np.save(path / f"{name}.npy", array)
    elif format.startswith("npz"):
        (np.savez if format == "npz" else np.savez_compressed)(path, **arrays)
    elif format == "zarr":
        group = zarr.open_group(path, mode="w")
        for name, array in arrays.items():
            group.create_array(name, data=array, chunks=(1, *array.shape[1:]))
    else:
        with h5py.File(path, "w") as file:
            for name, array in arrays.items():
                file.create_dataset(name, data=array, chunks=None if format == "h5" else (1, *array.shape[1:]))
                file[name].attrs["missing_value"] = -999.0
    return path


@pytest.fixture
def reads(monkeypatch):
    """The shapes of all that h5py and Zarr have returned."""
    shapes = []
    for kind in (h5py.Dataset, zarr.Array):

        def counted(array, index, read=kind.__getitem__):
            found = read(array, index)
            shapes.append(np.shape(found))
            return found

        monkeypatch.setattr(kind, "__getitem__", counted)
    return shapes


def check_slabs(samples, sizes=(1, 2, 3, 5, 8, 13), cut_targets=True):
    """The slabs of each number of ranks, some of them empty, are together the whole batch."""
    for size in sizes:
        slabs = [samples._slab(share(samples.shape[0], rank, size)) for rank in range(size)]
        for method, indices in (("batch", np.array([3, 0, 7])), ("test_batch", slice(0, 1)), ("batch", slice(0, 0))):
            parts = zip(*(getattr(slab, method)(indices) for slab in slabs), strict=True)
            for place, (whole, own) in enumerate(zip(getattr(samples, method)(indices), parts, strict=True)):
                if whole is not None:
                    found = np.concatenate(own, axis=1) if cut_targets or place == 0 else own[-1]
                    np.testing.assert_array_equal(found, whole, strict=True)
        for name in ("count", "test_count", "shape", "predictions", "schema"):
            assert getattr(slabs[0], name) == getattr(samples, name)


@pytest.mark.parametrize(
    "format", ["npy", "npz", "npz compressed", "h5", "h5 chunked", pytest.param("zarr", marks=pytest.mark.thorough)]
)
def test_slabs_of_files_are_the_whole_batch(tmp_path, format):
    check_slabs(load(written(tmp_path, format, {"x": X, "y": Y})), (3, 13))


def test_slabs_of_arrays_in_memory():
    check_slabs(Images("fields", None, X, Y, X[:2], Y[:2]))
    check_slabs(Series("lines", 2, X[:, :, 0], (Y[:, :, 0, 0] > 0) * 1, X[:2, :, 0], (Y[:2, :, 0, 0] > 0) * 1))
    check_slabs(Images("classes", 2, X, np.arange(20) % 2, X[:2], np.arange(2)), cut_targets=False)


def test_slabs_of_volumes_and_of_channels_that_come_first(tmp_path):
    volumes = RANDOM.random((12, 2, 7, 5, 6), np.float32)
    samples = load(written(tmp_path, "h5 chunked", {"x": volumes, "y": volumes[:, :1] + 1}))
    assert (samples.kind, samples.shape, samples.predictions) == ("images", (7, 5, 6, 2), 210)
    np.testing.assert_array_equal(samples.train_inputs[:1], np.moveaxis(volumes[:1], 1, -1))
    check_slabs(samples, (3,))


def test_samples_that_cannot_be_cut_have_no_slab():
    class Own(Images):
        def batch(self, indices):
            return super().batch(indices)

    assert Images("shifted", None, X, Y, X, Y, augment=True)._slab(range(2)) is None
    assert Features("rows", None, X[:, 0, 0], Y[:, 0, 0], X[:, 0, 0], Y[:, 0, 0])._slab(range(1)) is None
    assert Own("own", None, X, Y, X, Y)._slab(range(2)) is None


@pytest.mark.parametrize("format", ["h5 chunked", pytest.param("zarr", marks=pytest.mark.thorough)])
def test_a_slab_of_a_chunked_store_reads_only_its_rows(tmp_path, format, reads):
    samples = load(written(tmp_path, format, {"x": X, "y": Y}))
    reads.clear()
    samples._slab(range(0)).batch(np.arange(5))
    assert Form.of(samples).values == 1 and not reads
    samples._slab(range(4, 7)).batch(np.arange(5))
    assert reads == [(1, 3, 6, 2)] * 5


@pytest.mark.parametrize("format", ["h5", pytest.param("zarr", marks=pytest.mark.thorough)])
def test_a_slab_of_a_forecast_reads_its_rows_of_each_step_once(tmp_path, format, reads):
    h = np.where(X[0, ..., 0] > 5, np.nan, X[..., 0])
    path = written(tmp_path, format, {"h": h, "depth": Y[0, ..., 0]})
    samples = load(path, inputs=["h", "depth"], target="h", lead=1, history=2, rollout=2)
    reads.clear()
    samples._slab(range(0)).batch(np.arange(5))
    assert not reads
    samples._slab(range(4, 7)).batch(np.arange(5))
    assert sorted(reads) == [(1, 3, 6)] * 8 + [(3, 6)]
    check_slabs(samples, (2, 13))


@pytest.mark.parametrize("options", [{"inputs": "u"}, {"inputs": ["u", "v"]}, {"lead": 1}], ids=str)
def test_large_fields_are_prepared_and_measured_in_bands(tmp_path, monkeypatch, reads, options):
    arrays = {"u": X[..., 0], "v": X[..., 1], "y": Y[..., 0]}
    for folder in ("whole", "bands"):
        (tmp_path / folder).mkdir()
        with h5py.File(tmp_path / folder / "fields.h5", "w") as file:
            for name, array in arrays.items():
                file.create_dataset(name, data=array, chunks=(1, 2, 6))
    options = {"target": "y", "kinds": ["images"], **options}
    whole = load(tmp_path / "whole" / "fields.h5", **options)
    monkeypatch.setattr(protocols, "BAND", 4 * 6 * 4)
    for module in ("loading.assemble", "parsing.stores", "readers.arrays"):
        monkeypatch.setattr(f"mpitrain.data.{module}.SMALL", 64)
    monkeypatch.setattr(caches, "SMALL", 64)
    reads.clear()
    banded = load(tmp_path / "bands" / "fields.h5", **options)
    assert max(shape[1] for shape in reads) <= 4
    for name in ("mean", "deviation", "target_mean", "target_deviation"):
        np.testing.assert_allclose(getattr(banded.schema, name), getattr(whole.schema, name), rtol=1e-13)
    for name in ("train_inputs", "train_targets", "test_inputs", "test_targets"):
        np.testing.assert_array_equal(getattr(banded, name)[:], getattr(whole, name)[:])
