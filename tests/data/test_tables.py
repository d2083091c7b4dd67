"""Tables as people save them: the same samples from each spelling, or one line that says what is wrong."""

import csv
import datetime
import gzip
import io
import json
from urllib.parse import quote

import numpy as np
import openpyxl
import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from own_files import HEADER, as_text, plants, write_table
from pyarrow import parquet
from refusals import refused

from mpitrain.data import load
from mpitrain.data.readers.tables import cells, delimited, lines

ROWS = plants()
PLAIN = as_text([HEADER, *ROWS])


def samples(path, **options):
    data = load(path, **{"target": "species"} | options)
    return [
        data.schema.classes,
        *(array.tolist() for batch in (data.batch, data.test_batch) for array in batch(slice(None))),
    ]


@pytest.fixture
def expected(tmp_path):
    return samples(write_table(tmp_path / "plants.csv", [HEADER, *ROWS]))


@pytest.fixture
def in_pieces(monkeypatch):
    """Makes a file of some kilobytes count as large: pyarrow parses it, piece by piece."""
    monkeypatch.setattr(lines, "PIECE", 503)
    monkeypatch.setattr(delimited, "WHOLE", 0)


def test_cells_become_features(tmp_path):
    data = load(write_table(tmp_path / "plants.csv", [HEADER, *ROWS]), target="species")
    raw = np.array(
        [[h, *(soil == one for one in ("Löss", "clay", "sand")), w or np.nan, w is None] for _, h, w, soil, _ in ROWS],
        float,
    )
    train = raw[data.train_inputs.split.train(np.arange(data.count))]
    for column in (0, 4):
        raw[:, column] = (raw[:, column] - np.nanmean(train[:, column])) / np.nanstd(train[:, column])
    features, labels = load(tmp_path / "plants.csv", schema=data.schema).test_batch(slice(None))
    np.testing.assert_allclose(features, np.nan_to_num(raw), atol=1e-6)
    assert [data.schema.classes[label] for label in labels] == [row[4] for row in ROWS]
    assert data.report.notes == (
        "column id is left out: it only numbers the rows; --numbers id keeps it",
        "missing cells: 27 of width",
    )


def quoted(rows, **how):
    file = io.StringIO()
    csv.writer(file, **how).writerows(rows)
    return file.getvalue()


SPELLINGS = {
    "semicolons, decimal commas, a mark": as_text([HEADER, *ROWS], ";", ",", "\r\n").encode("utf-8-sig"),
    "decimal commas in quotes": quoted(line.split(";") for line in as_text([HEADER, *ROWS], ";", ",").split()).encode(),
    "tabs in UTF-16": as_text([HEADER, *ROWS], "\t").encode("utf-16"),
    "accents apart": PLAIN.replace("ö", "o\u0308").encode(),
    "bars and old line ends": as_text([HEADER, *ROWS], "|", end="\r").encode(),
    "spaces": as_text([HEADER, *([*row[:2], row[2] or "NA", *row[3:]] for row in ROWS)], "  ").encode(),
    "all in quotes": quoted([HEADER, *ROWS], quoting=csv.QUOTE_ALL).encode(),
    "spaces after commas": as_text([HEADER, *ROWS], ", ").encode(),
    "pandas' index": as_text([["", *HEADER], *([n, *row] for n, row in enumerate(ROWS))]).encode(),
    "R's row names": as_text([HEADER, *([f'"{n}"', *row] for n, row in enumerate(ROWS))]).encode(),
    "a title and empty rows": f"Plants, 2024\n\n{as_text([HEADER, *ROWS[:9], [], *ROWS[9:]])},,,,\n \n".encode(),
    "a title that fills the row": f"Plants,,,,\n,Measures,,,\n{PLAIN}".encode(),
    "Excel's sep": f"sep=;\n{as_text([HEADER, *ROWS], ';')}".encode(),
    "a separator at each end": as_text([HEADER, *ROWS], end=",\n").encode(),
    "a separator at the header's end": PLAIN.replace("species", "species,").encode(),
    "a row of units": as_text([HEADER, ["", "cm", "[m]", "", ""], *ROWS]).encode(),
    "R's write.table": as_text(
        [
            [f'"{name}"' for name in HEADER],
            *([f'"{n}"', n, h, w or "NA", f'"{soil}"', kind] for n, h, w, soil, kind in ROWS),
        ],
        " ",
    ).encode(),
    "totals": f"{PLAIN}Total,9000,1000,,\n".encode(),
    "other order and case": as_text([[name.upper() for name in HEADER[::-1]], *(row[::-1] for row in ROWS)]).encode(),
    "n/a": PLAIN.replace(",,", ",n/a,").encode(),
    "units": as_text([HEADER, *([n, f"{h} cm", *rest] for n, h, *rest in ROWS)]).encode(),
    "gzip": gzip.compress(PLAIN.encode()),
    "JSON Lines": "\n".join(json.dumps(dict(zip(HEADER, row, strict=True))) for row in ROWS).encode(),
}


@pytest.mark.thorough(except_for=["a title and empty rows-True", "tabs in UTF-16-False"])
@pytest.mark.parametrize("large", [False, True])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_every_spelling_gives_the_same_samples(tmp_path, expected, spelling, large, request):
    if large:
        request.getfixturevalue("in_pieces")
    (tmp_path / "plants.dat").write_bytes(SPELLINGS[spelling])
    assert samples(tmp_path / "plants.dat") == expected


def test_parquet_and_folders_of_it(tmp_path, expected):
    table = pa.Table.from_pylist([dict(zip(HEADER, row, strict=True)) for row in ROWS])
    table = table.set_column(3, "soil", table["soil"].dictionary_encode())
    parquet.write_table(table, tmp_path / "one", row_group_size=70)
    (tmp_path / "shards").mkdir()
    for number in range(3):
        parquet.write_table(table.slice(100 * number, 100), tmp_path / f"shards/part-{number}.parquet")
    assert samples(tmp_path / "one") == samples(tmp_path / "shards") == expected


def test_a_workbook_with_notes_and_a_table_that_is_moved(tmp_path, expected):
    book = openpyxl.Workbook()
    book.active.append(["Measured in May"])
    sheet = book.create_sheet("field")
    for row in (["North field"], [], *([None, *row] for row in (HEADER, *ROWS))):
        sheet.append(row)
    book.save(path := tmp_path / "plants.xlsx")
    assert samples(path) == expected
    book.copy_worksheet(sheet)["C9"] = "9-12"
    book.save(path)
    assert refused(samples, path) == f"{path}: the sheets field, field Copy, expected one; choose it with --sheet"
    assert samples(path, sheet="field") == expected
    assert refused(samples, path, sheet="field copy").startswith(
        f"{path}: row 9, column height: '9-12', expected a number"
    )


def test_a_file_without_a_header_has_numbered_columns(tmp_path):
    data = load(write_table(tmp_path / "plants.data", ROWS), target="5", ignore="1")
    assert (data.count + data.test_count, data.schema.classes) == (300, ("alder", "birch", "cedar"))


def test_a_folder_that_comes_split(tmp_path):
    for name, rows in (("train.csv", ROWS[:200]), ("val.csv", ROWS[200:290]), ("test.csv", ROWS[290:])):
        write_table(tmp_path / name, [HEADER, *rows] if name != "val.csv" else [row[::-1] for row in (HEADER, *rows)])
    data = load(tmp_path, target="species")
    assert [data.schema.classes[label] for label in data.test_targets[:]] == [row[4] for row in ROWS[200:290]]
    assert (
        data.count == 200
        and "val.csv is held out; test.csv is not used: score it with `mpitrain eval`" in data.report.notes
    )


CELL = st.sampled_from(["a", "b c", 'say "hi"', "x,y", "two\nlines", "", " é ", "NA"])
NUMBER = st.sampled_from(["1", "-2.5", "1e3", "", " 7", "NA", "n/a", "+.5"])


@pytest.mark.thorough
@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    rows=st.lists(st.tuples(CELL, NUMBER, st.sampled_from(["p", "q"])), min_size=30, max_size=80),
    piece=st.integers(40, 200),
)
def test_pyarrow_and_pieces_change_nothing(tmp_path_factory, rows, piece):
    """What Python's csv has written comes back, wherever the file is cut."""
    path = tmp_path_factory.mktemp("table") / "a.csv"
    path.write_text(quoted([("word", "number", "y"), ("a", "1", "p"), ("b c", "2", "q"), *rows]), newline="")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lines, "PIECE", piece)
        patch.setattr(delimited, "WHOLE", 0)
        schema = load(path, categories="word", numbers="number").schema
        found = load(path, schema=schema).test_inputs[2:]
    words = schema.columns[1].values
    np.testing.assert_array_equal(
        found[:, 0], [np.nan if row[1] in ("", "NA", "n/a") else float(row[1]) for row in rows]
    )
    assert found[:, -len(words) :].tolist() == [[row[0].strip() == word for word in words] for row in rows]


@pytest.mark.thorough(except_for=['"clay', "True"])
@pytest.mark.parametrize(
    ("wrong", "line"),
    [
        ("7,<0.5,1,clay,alder",
         "line 202, column height: '<0.5', expected a number such as 1.5 or an empty cell; fix it, or train with "
         "--ignore height or --categories height"),
        ("7,inf,1,clay,alder",
         "line 202, column height: inf, expected a finite number below 3e38 or an empty cell; fix it, or make it a "
         "missing one with --missing inf"),
        ("7,1,1,clay, wet,alder",
         "line 202 has 6 cells ('7,1,1,clay,wet,alder'), expected 5; put a cell that holds ',' in quotes, or give "
         "--separator or --header"),
        ('7,1,1,"clay,alder\n8,1,1,5" deep,alder',
         'line 202 has a quote that does not end its cell, expected quotes around whole cells, and "" for a quote '
         "inside of one"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("large", [False, True])
def test_a_wrong_row_is_named_by_its_line(tmp_path, wrong, line, large, request):
    if large:
        request.getfixturevalue("in_pieces")
    path = write_table(tmp_path / "a.csv", [HEADER, *ROWS[:200], [wrong], *ROWS[200:]])
    assert refused(samples, path) == f"{path}: {line}"
    if "--ignore" in line:
        assert samples(path, ignore="height") and samples(path, categories="height")


def test_rows_without_a_target_are_left_out_and_named(tmp_path, expected, in_pieces):
    path = write_table(tmp_path / "a.csv", [HEADER, *ROWS[:50], [300, 1.0, 1.0, "peat", None], *ROWS[50:]])
    assert samples(path) == expected
    assert "1 row without species left out; the first is line 52 of a.csv" in load(path, target="species").report.notes


@pytest.mark.parametrize(
    ("separator", "written", "options", "numbers"),
    [
        (";", ["1.234", "12.000"], {"decimal": ","}, [1234, 12000]),
        (";", ["1,234", "12,000"], {"decimal": "."}, [1234, 12000]),
        (",", ["01/02/2024", "03/02/2024"], {"dates": "dmy"}, [19754, 19756]),
        (",", ["01/02/2024", "03/02/2024"], {"dates": "mdy"}, [19724, 19784]),
    ],
)
def test_what_can_be_read_in_two_ways_is_refused_with_the_option(tmp_path, separator, written, options, numbers):
    path = write_table(
        tmp_path / "a.csv",
        [["x", "y"], *([cell, "ab"[n % 2]] for n, cell in enumerate(written * 10))],
        separator=separator,
    )
    line = refused(load, path)
    assert (
        line.startswith(f"{path}: column x: '{written[0]}' can be read in two ways; ") and f"--{min(options)}" in line
    )
    assert sorted(set(load(path, **options).train_inputs[:][:, 0])) == numbers


@pytest.mark.parametrize(
    ("text", "mark", "value"),
    [("1,234.5", ".", 1234.5), ("1.234,5", ",", 1234.5), ("1\xa0234,5", ",", 1234.5), ("\u22123", ".", -3),
     ("(2.5)", ".", -2.5), ("1,5", ".", None), ("1_000", ".", None), ("0,123.4", ".", None), ("1.2.3", ".", None)],
)  # fmt: skip
def test_spellings_of_numbers(text, mark, value):
    assert cells.number(text, mark) == value


@pytest.mark.parametrize(
    "form", ["%Y-%m-%d %H:%M", "%Y-%m-%dT%H:%M:%SZ", "%d.%m.%Y %H:%M", "%m/%d/%Y %I:%M %p", "%d %b %Y %H:%M", None]
)
def test_dates_are_days_and_places_in_the_week(tmp_path, form):
    moments = [datetime.datetime(2024, 1, 1, 6) + datetime.timedelta(days=7 * n) for n in range(20)]
    path = tmp_path / "a"
    if form is None:
        parquet.write_table(pa.table({"day": moments, "y": ["a", "b"] * 10}), path)
    else:
        write_table(path, [["day", "y"], *([moment.strftime(form), "ab"[n % 2]] for n, moment in enumerate(moments))])
    features = load(path, schema=load(path, target="y").schema).test_inputs[:]
    np.testing.assert_array_equal(features[:, 0], 19723.25 + 7 * np.arange(20))
    np.testing.assert_allclose(
        features[:, [2, 3]], [[np.sin(2 * np.pi * 4.25 / 7), 1]] * 20
    )  # 1970 began on a Thursday


def test_numbers_to_predict_are_scaled_and_few_whole_ones_are_classes(tmp_path):
    path = write_table(
        tmp_path / "a.csv", [["area", "stars", "price"], *([n * 1.5, n % 5 + 1, 3000 * n] for n in range(100))]
    )
    data = load(path, target="price")
    _, targets = data.batch(slice(None))
    assert (data.classes, targets.mean(), targets.std()) == (None, pytest.approx(0, abs=1e-6), pytest.approx(1))
    assert load(path, target="stars").schema.classes == ("1", "2", "3", "4", "5")
    assert load(path, target="stars", numbers="stars").classes is None
    assert load(path, target="stars,price").batch(slice(3))[1].shape == (3, 2)


def test_new_data_are_read_through_the_schema(tmp_path):
    schema = load(write_table(tmp_path / "a.csv", [HEADER, *ROWS]), target="species").schema
    kept = [number for number, row in enumerate(ROWS) if row[4] != "alder" and row[3] != "Löss"]
    expected = load(tmp_path / "a.csv", schema=schema).test_batch(np.array(kept))
    path = write_table(tmp_path / "b.csv", [row[::-1] for row in (HEADER, *(ROWS[number] for number in kept))])
    for found, right in zip(load(path, schema=schema).test_batch(slice(None)), expected, strict=True):
        np.testing.assert_array_equal(found, right)
    write_table(path, [HEADER, *([n, h + 100, w, "peat", kind.upper()] for n, h, w, _, kind in ROWS)])
    category, unit = load(path, schema=schema).report.notes[1:]
    assert category == "column soil: 300 cells of a category that the run does not know, taken as missing: 'peat'"
    assert unit.startswith("another range than in training, in column height: mean 129")
    write_table(path, [HEADER, *ROWS, [300, 1.0, 1.0, "clay", "oak"]])
    assert refused(load, path, schema=schema) == (
        f"{path}: 1 sample of the unknown class 'oak', expected those of the run: alder, birch, cedar; remove these "
        f"samples, or train anew"
    )
    write_table(path, [[*row[:2], *row[3:]] for row in (HEADER, *ROWS)])
    assert refused(load, path, schema=schema) == (
        f"{path}: no column width, expected it since the run was trained with it; the file has the columns id, height, "
        f"soil, species"
    )


def test_a_target_must_be_named_and_there(tmp_path):
    path = write_table(tmp_path / "a.csv", [HEADER, *ROWS])
    names = "id, height, width, soil, species"
    assert refused(load, path) == (
        f"{path}: a table, expected --target with the column to predict: {names}; to train on it as text, add --model "
        f"gpt"
    )
    assert refused(load, path, target="speceis") == (
        f"--target speceis: expected one of the columns of {path}: {names}; did you mean species?"
    )


@pytest.mark.parametrize(
    "names", ["data/train-0.csv data/validation-0.csv", "fraudTrain.csv fraudTest.csv", "en/train/a.csv en/test/a.csv"]
)
def test_parts_are_found_below_a_folder_and_inside_of_names(tmp_path, names):
    for name, rows in zip(names.split(), (ROWS[:200], ROWS[200:]), strict=True):
        (tmp_path / name).parent.mkdir(exist_ok=True, parents=True)
        write_table(tmp_path / name, [HEADER, *rows])
    assert load(tmp_path, target="species").test_count == 100
    write_table(tmp_path / name, [row[:4] for row in (HEADER, *rows)])  # as in a competition
    data = load(tmp_path, target="species")
    assert data.count + data.test_count == 200 and "has no species, and is not used" in data.report.notes[0]


def test_columns_in_the_names_of_folders(tmp_path):
    table = pa.Table.from_pylist([dict(zip(HEADER, row, strict=True)) for row in ROWS])
    for soil, kind in {tuple(row[3:]) for row in ROWS}:
        (folder := tmp_path / "parts" / f"soil={quote(soil)}" / f"species={kind}").mkdir(parents=True)
        chosen = [row[0] for row in ROWS if row[3:] == [soil, kind]]
        parquet.write_table(table.take(chosen).drop_columns(["soil", "species"]), folder / "0.parquet")
    plain = write_table(tmp_path / "a.csv", [HEADER, *ROWS])
    schema = load(plain, target="species").schema
    rows = [
        sorted(np.column_stack(load(path, schema=schema).test_batch(slice(None))).tolist())
        for path in (plain, tmp_path / "parts")
    ]
    assert rows[0] == rows[1]
    assert load(tmp_path / "parts", target="species").schema.columns[1] == schema.columns[1]


def test_all_files_of_a_folder_say_what_a_column_holds(tmp_path):
    write_table(tmp_path / "a.csv", [["x", "w", "y"], *([2 * n, None, "pq"[n % 2]] for n in range(20))], separator=";")
    write_table(
        tmp_path / "b.csv",
        [["x", "w", "y", "z"], *([f"{n + 1},125", n % 3, "pq"[n % 2], 1] for n in range(20))],
        separator=";",
    )
    assert "column x: '1,125' can be read in two ways" in refused(load, tmp_path)
    assert "a.csv lacks z, expected the same columns in all files" in refused(load, tmp_path, decimal=",")
    assert [column.name for column in load(tmp_path, decimal=",", ignore="z").schema.columns] == ["w", "x"]


def test_what_the_sample_has_missed_is_not_lost(tmp_path, in_pieces):
    rows = [[2 * n, n if 200 < n < 220 else None, None, "pq"[n % 2]] for n in range(900)]
    path = write_table(tmp_path / "a.csv", [["x", "w", "v", "y"], *rows], separator=";")
    data = load(path)
    assert [column.name for column in data.schema.columns] == ["w", "x"]
    assert data.report.notes[1:] == ("column v is left out: it is empty", "missing cells: 881 of w")
    rows[300][0] = "1,125"
    write_table(path, [["x", "w", "v", "y"], *rows], separator=";")
    assert refused(load, path).endswith("name the decimal mark with --decimal . or --decimal ,")


def test_na_may_be_a_class(tmp_path):
    path = write_table(tmp_path / "a.csv", [["x", "label"], *([n / 2, ("EU", "NA", "APAC")[n % 3]] for n in range(60))])
    assert (
        "20 rows without label left out (NA counts as none; --categories label makes it a class)"
        in load(path).report.notes[1]
    )
    schema = load(path, categories="label").schema
    assert schema.classes == ("APAC", "EU", "NA") and load(path, schema=schema).test_count == 60


def test_a_header_of_numbers_and_text_without_a_header(tmp_path):
    spectra = write_table(tmp_path / "a.csv", [[400, 410, "kind"], *([n / 2, n / 4, "pq"[n % 2]] for n in range(60))])
    assert refused(load, spectra).endswith("predict: 400, 410, kind; to train on it as text, add --model gpt")
    messages = write_table(
        tmp_path / "a.tsv", [[("ham", "spam")[n % 2], f"call me at {n} if you can"] for n in range(60)], separator="\t"
    )
    data = load(messages, target="1")
    assert (data.kind, data.count + data.test_count) == ("texts", 60)


def test_the_spelling_of_the_run_settles_new_data(tmp_path):
    rows = [[f"1.0{n + 10},50", f"{n / 2} kg".replace(".", ","), n % 3 == 0, "pq"[n % 2]] for n in range(40)]
    schema = load(write_table(tmp_path / "a.tsv", [["x", "z", "zz", "y"], *rows], separator="\t")).schema
    data = load(
        write_table(tmp_path / "b.tsv", [["x", "z", "zz", "y"], ["1.025", "12 kg", 1, "p"]], separator="\t"),
        schema=schema,
    )
    assert data.test_inputs[:].tolist() == [[1025, 12, 0, 1]]


@pytest.mark.thorough
def test_copies_of_one_file_are_cut_into_pieces_of_their_own(tmp_path, expected, in_pieces):
    (tmp_path / "a.json").write_text(json.dumps([dict(zip(HEADER, row, strict=True)) for row in ROWS], indent=3))
    assert samples(tmp_path / "a.json") == expected
    book = openpyxl.Workbook()
    for sheet, rows in ((book.active, [[*HEADER[:4], "other"], *ROWS[:200]]), (book.create_sheet(), [HEADER, *ROWS])):
        for row in rows:
            sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    assert samples(tmp_path / "a.xlsx", target="other") != samples(tmp_path / "a.xlsx") == expected


@pytest.mark.parametrize("options", [{}, {"kinds": ("text",)}])
def test_chats_are_said_not_to_be_read(tmp_path, options):
    (tmp_path / "a.jsonl").write_text('{"messages": [{"role": "user", "content": "Hi"}]}\n' * 20)
    assert "lists or objects in messages, which are not read" in refused(load, tmp_path / "a.jsonl", **options)
