"""Good files of scientific arrays, deep images and piped sounds, for fuzz.py to damage."""

import io
from collections.abc import Callable
from pathlib import Path

import h5py
import netCDF4
import numpy as np
import soundfile
import zarr
from deep_images import png_bytes, tiff_bytes
from PIL import Image

STORED = np.arange(-20, 28, dtype=np.int16).reshape(12, 4)
LABELS = np.array([0, 1] * 5 + [-9, 1])
CODING = {"scale_factor": 0.5, "add_offset": 3.0, "missing_value": 7, "_Unsigned": "true", "valid_range": [0, 99]}


def _netcdf(folder: Path) -> None:
    with h5py.File(folder / "a.nc", "w") as file:
        file.attrs["_NCProperties"] = "version=2"
        file["time"], file["labels"] = np.arange(12), LABELS
        file["time"].make_scale()
        file["labels"].attrs["_FillValue"] = -9
        features = file.create_dataset("features", data=STORED, compression="gzip", fillvalue=-32767)
        features.attrs.update(CODING)
        features.dims[0].attach_scale(file["time"])


def _classic_netcdf(folder: Path) -> None:
    with netCDF4.Dataset(folder / "a.nc", "w", format="NETCDF3_CLASSIC") as file:
        file.createDimension("time", None)
        file.createDimension("feature", 4)
        time = file.createVariable("time", "f8", ("time",))
        time[:], time.units = np.arange(12), "days since 2000-01-01"
        file.createVariable("labels", "i4", ("time",), fill_value=-9)[:] = LABELS
        features = file.createVariable("features", "i2", ("time", "feature"))
        features[:] = STORED
        features.setncatts({"scale_factor": 0.5, "add_offset": 3.0})


def _links(folder: Path) -> None:
    layout = h5py.VirtualLayout(STORED.shape, STORED.dtype)
    layout[:] = h5py.VirtualSource("b.h5", "stored", STORED.shape)
    with h5py.File(folder / "b.h5", "w") as file:
        file["stored"], file["labels"] = STORED, LABELS
    with h5py.File(folder / "a.h5", "w") as file:
        file.create_virtual_dataset("raw/whole", layout)
        file["features"], file["labels"] = h5py.SoftLink("/raw/whole"), h5py.ExternalLink("b.h5", "labels")


def _zarr_of_xarray(folder: Path, version: int) -> None:
    group = zarr.open_group(folder / "a.zarr", mode="w", zarr_format=version)
    marks = {"_FillValue": "AAAAAAAAIsA="} if version == 3 else {"_ARRAY_DIMENSIONS": ["time"]}
    group.create_array("features", data=STORED, attributes=CODING)
    group.create_array("labels", data=LABELS.astype("f4"), fill_value=-9, attributes=marks)


def _in_parts(folder: Path, files: dict[str, bytes]) -> None:
    for place in ("a/train", "a/eval", "b/train", "b/eval"):
        (folder / "data" / place).mkdir(parents=True)
        for name, content in files.items():
            (folder / "data" / place / name).write_bytes(content)


def _deep_images(folder: Path) -> None:
    pixels = np.arange(0, 60000, 1000, dtype=np.uint16).reshape(5, 4, 3)
    page = Image.new("L", (4, 5))
    page.save(pages := io.BytesIO(), "TIFF", save_all=True, append_images=[page])
    files = {
        "colours.png": png_bytes(pixels),
        "colours.ppm": b"P6 4 5 65535\n" + pixels.tobytes(),
        "planes.tif": tiff_bytes(pixels, planes=True),
        "floats.tif": tiff_bytes((pixels[..., :1] / 60000).astype("f4"), ">", packed=True),
        "integers.tif": tiff_bytes(pixels[..., :1].astype("u4")),
        "pages.tif": pages.getvalue(),
    }
    _in_parts(folder, files)


def _piped_sounds(folder: Path) -> None:
    def written(form: str) -> bytes:
        soundfile.write(file := io.BytesIO(), np.r_[np.sin(np.arange(999) ** 2), np.zeros(3000)], 8000, format=form)
        return file.getvalue()

    wav, long, flac, mp3 = map(written, ("WAV", "RF64", "FLAC", "MP3"))
    files = {
        "plain.wav": wav[:4] + b"\xff" * 4 + wav[8:40] + b"\xff" * 4 + wav[44:],
        "long.wav": long[:20] + bytes(24) + long[44:],
        "a.flac": flac[:22] + bytes(20) + flac[42:],
        "a.mp3": mp3[mp3.index(mp3[:2], mp3.index(b"Xing")) :],
    }
    _in_parts(folder, files)


SAMPLES: dict[str, tuple[Callable[[Path], None], str, str]] = {
    "netcdf": (_netcdf, "*", "a.nc"),
    "netcdf 3": (_classic_netcdf, "*", "a.nc"),
    "hdf5, links": (_links, "a.h5", "a.h5"),
    "zarr 2 of xarray": (lambda folder: _zarr_of_xarray(folder, 2), "**/*", "a.zarr"),
    "zarr 3 of xarray": (lambda folder: _zarr_of_xarray(folder, 3), "**/*", "a.zarr"),
    "deep images": (_deep_images, "**/*", "data"),
    "piped sounds": (_piped_sounds, "**/*", "data"),
}
"""For each reader: what writes its files into a folder, the pattern of those to damage, and the name to read."""
