"""Files of arrays, whole and damaged: every fault word by word."""

import io
import json
import struct
import zipfile

import numpy as np
import pytest
from refusals import refused
from safetensors.numpy import save

from mpitrain.base.files import unpack_limit as budget
from mpitrain.base.files.tensor_files import open_safetensors
from mpitrain.data.readers import npy_files
from mpitrain.data.readers.npy_files import open_npy

ARRAY = np.arange(24, dtype=np.int16).reshape(2, 3, 4)


def open_npz(path):
    return {name: opened() for name, opened in npy_files.open_npz(path).items()}


def npy_bytes(array, **options):
    file = io.BytesIO()
    np.save(file, array, **options)
    return file.getvalue()


def npz_bytes(save=np.savez, **arrays):
    file = io.BytesIO()
    save(file, **arrays)
    return file.getvalue()


def refused_file(read, path, content):
    path.write_bytes(content)
    return refused(read, path)


@pytest.mark.parametrize("dtype", ["?", "u1", "i2", ">i4", "f2", ">f8"])
def test_arrays_stay_in_their_files(tmp_path, dtype):
    array = ARRAY.astype(dtype)
    (tmp_path / "a.npy").write_bytes(npy_bytes(array))
    (tmp_path / "a.npz").write_bytes(npz_bytes(a=array, other=array.T.copy()))
    (tmp_path / "c.npz").write_bytes(npz_bytes(np.savez_compressed, a=array))
    for found, mapped in (
        (open_npy(tmp_path / "a.npy"), True),
        (open_npz(tmp_path / "a.npz")["a"], True),
        (open_npz(tmp_path / "c.npz")["a"], False),
    ):
        np.testing.assert_array_equal(found, array)
        assert found.dtype == array.dtype and isinstance(found, np.memmap) == mapped
        assert not found.flags.writeable


GOOD = npy_bytes(ARRAY)
NO_HEADER = "no .npy header ({}), expected a complete file from np.save"


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (b"", NO_HEADER.format("EOF: reading magic string, expected 8 bytes got 0")),
        (GOOD[:60], NO_HEADER.format("EOF: reading array header, expected 118 bytes got 50")),
        (GOOD[:6] + b"\3" + GOOD[7:], NO_HEADER.format("version 3.0")),
        (GOOD.replace(b"(2, 3, 4)", b"(-2,-3,4)"), NO_HEADER.format("shape (-2, -3, 4)")),
        (GOOD[:-1], "truncated, 47 bytes, expected 48 for 2 x 3 x 4 elements of int16; fetch it again"),
        (GOOD + b"x", "trailing bytes, 49 bytes, expected 48 for 2 x 3 x 4 elements of int16; fetch it again"),
        (npy_bytes(ARRAY[:0]), "0 x 3 x 4 elements, expected at least one sample"),
        (npy_bytes(np.array([{}]), allow_pickle=True),
         "Python objects, which are never unpickled, expected numbers or strings; save array.astype(str), or "
         "array.astype(float)"),
        (npy_bytes(np.zeros(2, "c8")), "elements of complex64, expected numbers or strings"),
    ],
)  # fmt: skip
def test_damaged_npy(tmp_path, content, line):
    path = tmp_path / "images.npy"
    assert refused_file(open_npy, path, content) == f"{path}: {line}"
    archive = tmp_path / "data.npz"
    with zipfile.ZipFile(archive, "w") as members:
        members.writestr("images.npy", content)
    assert refused(open_npz, archive) == f"{archive}: images.npy: {line}"


@pytest.mark.parametrize("header", [b"[", b"(" * 118, b"{'a", b"\0", b"1" * 118])
def test_a_header_that_python_cannot_read(tmp_path, header):
    """NumPy has Python read it, which has many ways to complain."""
    path = tmp_path / "images.npy"
    line = refused_file(open_npy, path, GOOD[:10] + header + GOOD[10 + len(header) :])
    assert line.startswith(f"{path}: no .npy header (") and line.endswith(NO_HEADER.partition("{}")[2])


def test_damaged_npz(tmp_path, monkeypatch):
    path = tmp_path / "data.npz"
    no_zip = f"{path}: broken archive (File is not a zip file), expected a .npz; fetch it again"
    assert refused_file(open_npz, path, b"") == refused_file(open_npz, path, npz_bytes(a=ARRAY)[:-5]) == no_zip
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("notes.txt", "hello")
    assert refused_file(open_npz, path, file.getvalue()) == (
        f"{path}: notes.txt is not an array, expected only .npy files in a .npz"
    )
    packed = npz_bytes(np.savez_compressed, a=ARRAY)
    damaged = packed[:60] + b"\xff" * 10 + packed[70:]
    assert refused_file(open_npz, path, damaged).startswith(f"{path}: a.npy: broken (")
    monkeypatch.setattr(budget, "ROOM", 100)
    zeros = npz_bytes(np.savez_compressed, a=np.zeros(100_000))
    assert refused_file(open_npz, path, zeros).startswith(
        f"{path}: would take more than 0 MiB of memory, expected at most "
    )
    (tmp_path / "packed.npz").write_bytes(packed)
    assert len(open_npz(tmp_path / "packed.npz")["a"]) == len(ARRAY)
    assert refused(open_npz, tmp_path) == f"{tmp_path}: a folder, expected a .npz archive"


def test_safetensors_stay_in_their_file(tmp_path):
    arrays = {f"a{i}": ARRAY.astype(dtype) for i, dtype in enumerate(["?", "u1", "i8", "u4", "f2", "f4", "f8"])}
    (tmp_path / "a").write_bytes(save(arrays, {"about": "a test"}))
    found = open_safetensors(tmp_path / "a")
    assert found.keys() == arrays.keys()
    for name, array in arrays.items():
        np.testing.assert_array_equal(found[name], array)
        assert found[name].dtype == array.dtype and isinstance(found[name], np.memmap)


def tensors(entries, nbytes, header=None):
    text = json.dumps(entries).encode() if header is None else header
    return struct.pack("<Q", len(text)) + text + bytes(nbytes)


def entry(dtype="I16", shape=(2, 3, 4), offsets=(0, 48)):
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


BEGIN = len(tensors({"a": entry()}, 0))


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (b"1234567", "only 7 bytes, expected a .safetensors file; fetch it again"),
        (b"\x89PNG\r\n\x1a\n....", "12 bytes, but the header alone would end at 727905341920923793, expected a "
                                   ".safetensors file; is it complete?"),
        (tensors({"a": entry()}, 48)[:50], "50 bytes, but the header alone would end at 76, expected a .safetensors "
                                           "file; is it complete?"),
        (tensors(None, 0, b"{'a': 1}"), "the header is not JSON (Expecting property name enclosed in double quotes: "
                                        "line 1 column 2 (char 1)), expected a .safetensors file"),
        (tensors([], 0), "the header is not a table of tensors, expected a .safetensors file"),
        (tensors({"a": 1}, 0), "the header is not a table of tensors, expected a .safetensors file"),
        (tensors({"a": entry("F8_E4M3")}, 48),
         "a has dtype F8_E4M3 and shape [2, 3, 4], expected one of BOOL, U8, I8, U16, I16, U32, I32, U64, I64, F16, "
         "BF16, F32, F64 and whole numbers"),
        (tensors({"a": entry(shape="2")}, 48),
         "a has dtype I16 and shape 2, expected one of BOOL, U8, I8, U16, I16, U32, I32, U64, I64, F16, BF16, F32, F64 "
         "and whole numbers"),
        (tensors({"a": entry(offsets=[0])}, 48), "a has data_offsets [0], expected two whole numbers"),
        (tensors({"a": entry(offsets=[0, 50])}, 50),
         "a is at bytes 0 to 50 in the header, expected 0 to 48; fetch it again"),
        (tensors({"a": entry(), "b": entry(offsets=(50, 98))}, 98),
         "b is at bytes 50 to 98 in the header, expected 48 to 96; fetch it again"),
        (tensors({"a": entry()}, 47), f"truncated, {BEGIN + 47} bytes, expected {BEGIN + 48} for a; fetch it again"),
        (tensors({"a": entry()}, 49),
         f"trailing bytes, {BEGIN + 49} bytes, expected {BEGIN + 48} for all tensors; fetch it again"),
        (tensors({"a": entry(shape=[0, 5], offsets=[0, 0])}, 0), "a has no elements, expected at least one sample"),
    ],
)  # fmt: skip
def test_damaged_safetensors(tmp_path, content, line):
    path = tmp_path / "data.safetensors"
    assert refused_file(open_safetensors, path, content) == f"{path}: {line}"
