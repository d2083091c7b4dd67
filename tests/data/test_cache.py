"""The cache: found again, made anew when it must be, whole or not there; and how a path is recognised."""

import os
import pickle
import shutil

import numpy as np
import pytest
from own_files import HEADER, plants, write_photos, write_table
from refusals import refused

from mpitrain.data import Schema, catalogue, load
from mpitrain.data.loading.cache import Cache
from mpitrain.data.loading.team import Team
from mpitrain.data.readers import image_files


def anew(path, **options):
    """What another process would load."""
    catalogue._remembered.cache_clear()
    return load(path, **options)


def test_images_are_decoded_once_and_nothing_is_written_beside_them(tmp_path, monkeypatch):
    before = sorted(write_photos(tmp_path).rglob("*"))
    first = load(tmp_path)
    monkeypatch.delattr(image_files, "_opened")
    again = anew(tmp_path)
    np.testing.assert_array_equal(again.train_inputs[:], first.train_inputs[:])
    assert again.report.notes == first.report.notes != () and sorted(tmp_path.rglob("*")) == before


def test_a_change_of_the_same_size_and_time_is_seen_and_old_entries_go(tmp_path, cache):
    path = tmp_path / "plants.csv"
    for name in ("alder", "aspen", "apple", "acorn"):
        write_table(path, [HEADER, *([*row[:4], row[4].replace("alder", name)] for row in plants())])
        os.utime(path, ns=(1, 1))
        assert load(path, target="species").schema.classes[0] == name
    assert len({entry.name.split("-")[2] for entry in cache.iterdir()}) == 2  # states of the source


@pytest.mark.parametrize("name", ["cells", "entry.json"])
def test_a_damaged_entry_is_made_anew(tmp_path, cache, name):
    path = write_table(tmp_path / "plants.csv", [HEADER, *plants()])
    expected = load(path, target="species").batch(slice(None))[0]
    os.truncate(next(cache.glob(f"*/{name}")), 16)
    np.testing.assert_array_equal(anew(path, target="species").batch(slice(None))[0], expected)


def test_an_entry_is_whole_or_not_there_and_the_first_job_wins(tmp_path, cache):
    def entry(make):
        return Cache(cache, Team(), tmp_path, "state").entry("what", make)

    def interrupted(draft):
        draft.stream("ids", "", np.uint8, lambda: [b"abc"])
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        entry(interrupted)
    assert list(cache.iterdir()) == []
    assert entry(lambda draft: ["slow", entry(lambda other: "fast").about]).about == "fast"
    assert len(list(cache.iterdir())) == 1


def test_a_cache_that_cannot_be_written_is_one_line(tmp_path, cache, monkeypatch):
    path = write_table(tmp_path / "plants.csv", [HEADER, *plants()])
    remedy = "set MPITRAIN_CACHE to a folder with room that all nodes share"
    monkeypatch.setattr(shutil, "disk_usage", lambda folder, usage=shutil.disk_usage: usage(folder)._replace(free=0))
    assert (
        refused(load, path, target="species")
        == f"cannot write the cache {cache}: 9.38 KiB are needed, and 0 B are free; {remedy}"
    )
    monkeypatch.setenv("MPITRAIN_CACHE", str(path / "below"))
    assert refused(load, path, target="species") == f"cannot write the cache {path}/below: Not a directory; {remedy}"


def test_a_schema_comes_back_from_json(tmp_path):
    for data in (
        load(write_table(tmp_path / "a.csv", [HEADER, *plants()]), target="species"),
        load("lectures"),
        load("road"),
    ):
        assert Schema.from_json(data.schema.to_json()) == data.schema


def test_a_name_wins_over_a_folder_of_that_name(tmp_path, monkeypatch):
    monkeypatch.chdir(write_photos(tmp_path / "fashion").parent)
    assert (load("fashion").classes, load("./fashion").classes) == (10, 2)


@pytest.mark.parametrize(
    ("content", "start"),
    [
        (b"", "empty, expected data"),
        (pickle.dumps(bytes(100)), "a pickle, which is never read"),
        (b"GRIB\0" + bytes(100), "GRIB, expected NetCDF; pip install cfgrib, and convert it by xarray.open_dataset("),
        (b"PK\3\4" + bytes(100), "a zip archive, expected a .npz or xlsx file; unpack it"),
        (bytes(range(256)), "an unknown format, expected a table, arrays, text or tokens"),
    ],
)
def test_files_that_no_reader_takes(tmp_path, content, start):
    (tmp_path / "a").write_bytes(content)
    assert refused(load, tmp_path / "a").startswith(f"{tmp_path}/a: {start}")


def test_a_folder_of_idx_files_is_recognised(folder):
    assert (load(folder.path).count, load(folder.path).report.format) == (7, "IDX")
