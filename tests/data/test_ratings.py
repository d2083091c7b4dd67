"""Ratings: the embedded ones, small ones, and every fault word by word."""

import codecs
import csv
import gzip
from collections import Counter

import numpy as np
import pytest
from refusals import refused

from mpitrain.data import load
from mpitrain.data.catalogue import EMBEDDED_FOLDER
from mpitrain.data.readers.tables.ratings import held_out

LECTURES = EMBEDDED_FOLDER / "lectures" / "lectures.csv.gz"


def test_lectures():
    data = load("lectures")
    with gzip.open(LECTURES, "rt") as file:
        header, *rows = csv.reader(file)
    assert header[:3] == ["student", "lecturer", "rating"] and len(rows) == data.count + data.test_count == 34545
    test = held_out(len(rows))
    train = [row for row, out in zip(rows, test, strict=True) if not out]
    (features, ids), liked = data.batch(slice(None))
    np.testing.assert_array_equal(liked, [float(row[2]) >= 4 for row in train])
    for column, place in enumerate((0, 1, 3, 4, 5, 6)):
        numbers = {value: i for i, value in enumerate(sorted({row[place] for row in train}, key=int), 1)}
        np.testing.assert_array_equal(ids[:, column], [numbers[row[place]] for row in train])
        assert data.cardinalities[column] == len(numbers) + 1
    for column in range(2):
        counts = Counter(row[column] for row in train)
        often = np.log1p([counts[row[column]] for row in train])
        np.testing.assert_allclose(features[:, column], (often - often.mean()) / often.std(), rtol=1e-4, atol=1e-5)


def test_a_tenth_is_held_out_wherever_one_looks():
    test = held_out(200_000)
    assert abs(test.mean() - 0.1) < 0.002
    for period in (2, 3, 7, 10, 64):
        for start in range(period):
            rows = test[start::period]
            assert abs(rows.mean() - 0.1) < 5 * (0.09 / len(rows)) ** 0.5  # 5 deviations of a binomial
    np.testing.assert_array_equal(held_out(1000), test[:1000])


def test_ids_unknown_names_and_numbers(tmp_path):
    """Ids are numbered by what is trained on; 0 is for others; a long column of numbers is a feature."""
    count = 400
    test = held_out(count)
    lines = ["who,what,stars,when,where"]
    for i in range(count):
        who = "new" if test[i] else f"u{i % 3}"
        lines.append(f"{who},{10 - i % 2},{i % 5 + 1},{i}.5,{'x' if i % 2 else 'y'}")
    file = tmp_path / "ratings.csv"
    file.write_bytes(codecs.BOM_UTF8 + "\r\n".join(lines).encode())  # as spreadsheets write it
    data = load("ratings", file)
    places = np.flatnonzero(~test)
    (features, ids), liked = data.batch(slice(None))
    assert data.cardinalities == (4, 3, 3) and data.shape == (3, 3)
    np.testing.assert_array_equal(ids, np.stack([places % 3 + 1, 2 - places % 2, 2 - places % 2], axis=1))
    np.testing.assert_allclose(features[:, 2], (places - places.mean()) / places.std(), rtol=1e-4, atol=1e-5)
    np.testing.assert_array_equal(liked, places % 5 >= 3)
    (features, ids), _ = data.test_batch(slice(None))
    assert not ids[:, 0].any() and ids[:, 1].all()


HEAD = "user,item,rating\n"
GOOD = HEAD + "".join(f"{i % 7},{i % 5},{i % 5 + 1}\n" for i in range(60))


@pytest.mark.parametrize(
    ("content", "line"),
    [
        ("", "empty, expected a table"),
        ("user,item\n1,2\n", "the columns user, item, expected user, item, rating and perhaps more"),
        (GOOD[:-3], "line 61 has 2 cells ('3,4'), expected 3; complete the row, or give --separator or --header"),
        (GOOD + "1,2,good\n",
         "line 62, column rating: 'good', expected a number such as 1.5 or an empty cell; fix it, or remove the row"),
        (HEAD, "no rows below the header, expected one for each sample"),
        (HEAD + "1,2,3\n", "1 rating, none of them held out, expected at least some dozens"),
        (HEAD + "1,2,3\n1,3,0\n" * 30,
         "ratings from 0 to 3, expected some of 4 or more and some of less; scale them to 1 to 5"),
        (gzip.compress(GOOD.encode(), mtime=0)[:-9],
         "broken gzip (Compressed file ended before the end-of-stream marker was reached), expected a whole file; "
         "fetch it again"),
    ],
)  # fmt: skip
def test_damaged_files(tmp_path, content, line):
    file = tmp_path / "ratings.csv"
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    assert refused(load, "ratings", file) == f"{file}: {line}"


ROWS = np.random.default_rng(0).integers([1, 1, 1, 9e8], [30, 50, 6, 1e9], (500, 4)).tolist()
NAMES = ["userId", "movieId", "rating", "timestamp"]
LAYOUTS = {
    "with_index.csv": [["", *NAMES], *([number, *row] for number, row in enumerate(ROWS))],
    "reversed.csv": [row[::-1] for row in (NAMES, *ROWS)],
    "u.data": ROWS,
    "ratings.dat": ROWS,
}


def written(path, rows):
    separator = {".data": "\t", ".dat": "::"}.get(path.suffix, ",")
    path.write_text("".join(f"{separator.join(map(str, row))}\n" for row in rows))
    return path


def held_out_rows(data):
    (features, ids), liked = data.test_batch(slice(None))
    return np.column_stack([features, ids, liked])


@pytest.mark.thorough(except_for=["ratings.dat-False", "with_index.csv-False"])
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("name", LAYOUTS)
def test_every_layout_gives_the_same_ratings(tmp_path, name, by_name):
    expected, path = load(written(tmp_path / "plain.csv", [NAMES, *ROWS])), written(tmp_path / name, LAYOUTS[name])
    data = load("ratings", path) if by_name else load(path)
    assert data.cardinalities == (30, 50)
    np.testing.assert_array_equal(held_out_rows(data), held_out_rows(expected))
    everything = held_out_rows(load(path, schema=expected.schema))
    np.testing.assert_array_equal(everything[held_out(500)], held_out_rows(expected))


def test_ids_keep_their_numbers_in_another_file(tmp_path):
    first = load(written(tmp_path / "first.csv", [NAMES, *ROWS]))
    later = [["nobody" if user == 1 else user, *rest] for user, *rest in ROWS]
    data = load(written(tmp_path / "later.csv", [NAMES, *later]), schema=first.schema)
    (_, ids), _ = data.test_batch(slice(None))
    assert ids.tolist() == [[0 if user == 1 else user, item] for user, item, _, _ in ROWS]
    count = sum(row[0] == 1 for row in ROWS)
    assert data.report.notes == (f"column userId: {count} rows with an id that the run does not know: nobody",)


@pytest.mark.parametrize("spread", [1, 10**9])
def test_ratings_counted_in_many_blocks(tmp_path, monkeypatch, spread):
    path = written(tmp_path / "a.csv", [NAMES, *([user * spread, *rest] for user, *rest in ROWS)])
    expected = load(path).schema
    monkeypatch.setattr("mpitrain.data.readers.tables.ratings.AT_ONCE", 37)
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "another"))
    assert load(path).schema == expected
    users = Counter(row[0] * spread for row, out in zip(ROWS, held_out(500), strict=True) if not out)
    assert dict(zip(expected.columns[0].values, expected.columns[0].counts, strict=True)) == users
