"""Our reader of safetensors files, beside the library of that name. tests/data/test_npy.py has damaged ones."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from mpitrain.base.files.tensor_files import map_safetensors, open_safetensors
from mpitrain.errors import UsageError


def test_what_the_library_writes_is_read_with_its_metadata(tmp_path):
    arrays = {"step": np.array(7), "none": np.empty((0, 3), np.float32), "rows": np.arange(6, dtype="f2").reshape(2, 3)}
    save_file(arrays, tmp_path / "file", {"note": "text"})
    tensors, about = map_safetensors(tmp_path / "file")
    assert about == {"note": "text"}
    assert tensors.keys() == arrays.keys()
    for name, array in arrays.items():
        np.testing.assert_array_equal(tensors[name], array, strict=True)


@pytest.mark.parametrize(("shape", "content"), [([1] * 100, b"x"), ([0, 10**30], b"")])
def test_a_shape_that_numpy_cannot_have_is_one_line(tmp_path, shape, content):
    head = json.dumps({"x": {"dtype": "U8", "shape": shape, "data_offsets": [0, len(content)]}}).encode()
    (tmp_path / "file").write_bytes(len(head).to_bytes(8, "little") + head + content)
    with pytest.raises(UsageError, match=r"file: x has shape .*, expected one that a NumPy array can have$"):
        open_safetensors(tmp_path / "file")
