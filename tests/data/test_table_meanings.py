"""No guess decides what is learnt from a column. Each refusal names a remedy, and the tests carry it out."""

import datetime
import re
import shlex

import numpy as np
import pandas as pd
import pytest
from own_files import write_table
from refusals import refused

from mpitrain.cli.options import train_options
from mpitrain.data import Schema, load
from mpitrain.data.catalogue import read
from mpitrain.data.loading.request import Options

RANDOM = np.random.default_rng(0)
NOISE = RANDOM.normal(15, 5, 200).round(2).tolist()


def table(path, **columns):
    """Write these columns, with an input `z` and a target `y` unless they have their own."""
    count = len(next(iter(columns.values())))
    columns = {"z": [n % 3 for n in range(count)], "y": ["pq"[n % 2] for n in range(count)]} | columns
    return write_table(path, [list(columns), *zip(*columns.values(), strict=True)])


def remedy(line, option):
    """Return the keyword of `load` for an option, with the values that a refusal gives it."""
    return {option.replace("-", "_"): shlex.split(re.search(rf"--{option} (.*?)(, or|;|\. Also| --| that|$)", line)[1])}


def kinds(data):
    return {column.name: column.kind for column in data.schema.columns if column.name != "z"}


def first_input(path, schema, **options):
    return load(path, schema=schema, **options).test_inputs[:][:, 0]


@pytest.mark.parametrize(
    ("name", "cells", "kind"),
    [
        ("kelvin", range(250, 350), "number"),
        ("step", range(100), "number"),
        ("time_s", range(1, 101), "number"),
        ("heat_index", range(60, 360, 3), "number"),
        ("shop_id", [n % 30 for n in range(100)], "category"),
        ("row_index", range(100), None),
        ("Name", [f"person {n}" for n in range(100)], None),
    ],
)
def test_only_its_name_drops_a_column(tmp_path, name, cells, kind):
    assert kinds(load(table(tmp_path / "a.csv", **{name: cells}))).get(name) == kind


def test_one_retry_settles_all_doubts_and_predict_copies_what_names_the_rows(tmp_path):
    cells = {"n": range(100), "ticket no.": range(100), "my cabin": [f"C{n}" for n in range(100)], "old": range(100)}
    path = table(tmp_path / "a.csv", **cells)
    line = refused(load, path, ignore="old")
    assert line == (
        f"{path}: cannot tell how to use column n (it counts 0, 1, ...), my cabin (most cells differ, such as 'C0'); "
        f"leave out with --ignore old n 'my cabin', or use with --numbers n --categories 'my cabin'"
    )
    used = load(path, ignore="old", **remedy(line, "numbers"), **remedy(line, "categories"))
    assert kinds(used) == {"n": "number", "my cabin": "category"}
    schema = load(path, **remedy(line, "ignore")).schema
    assert read(path, None, Options(), schema=schema, purpose="predict").report.keys.names == tuple(cells)
    assert kinds(load(path, edition=3)) == {}


@pytest.mark.parametrize("letter", ["D", "d", "E"])
def test_numbers_of_fortran(tmp_path, letter):
    written = [*(f"{one:.5E}" for one in NOISE), "1.5E-100", "NaN"]
    path = table(tmp_path / "a.csv", x=[text.replace("E-100", "-100").replace("E", letter) for text in written])
    np.testing.assert_array_equal(first_input(path, load(path).schema), list(map(float, written)))


def test_a_range_is_no_number_of_fortran(tmp_path):
    assert kinds(load(table(tmp_path / "a.csv", x=["0.5-100", "1.5-200"] * 20))) == {"x": "category"}


@pytest.mark.thorough(except_for=["csv--9999", "parquet--99.9"])
@pytest.mark.parametrize("code", [-9999, -999, 9999, 99999, -99.9, 1e20, 9.96921e36, -3.4028234e38])
@pytest.mark.parametrize("ending", ["csv", "parquet", "jsonl"])
def test_a_code_is_refused_and_then_read_as_an_empty_cell(tmp_path, code, ending):
    def written(name, gap):
        frame = pd.DataFrame({"x": NOISE, "y": NOISE[::-1]})
        frame.loc[[50, 51], "x"] = frame.loc[[70, 71], "y"] = gap
        path = tmp_path / f"{name}.{ending}"
        if ending == "parquet":
            frame.astype(np.float32).to_parquet(path)
        else:
            path.write_text(
                frame.to_csv(index=False) if ending == "csv" else frame.to_json(orient="records", lines=True)
            )
        return path

    coded, empty = written("coded", code), written("empty", np.nan)
    line = refused(load, coded)
    data, expected = load(coded, **remedy(line, "missing")), load(empty)
    np.testing.assert_equal(data.batch(slice(None)), expected.batch(slice(None)))
    stored = Schema.from_json(data.schema.to_json())
    assert stored == data.schema
    np.testing.assert_array_equal(first_input(coded, stored), first_input(empty, stored))
    if abs(code) < 1e10:
        assert load(coded, schema=load(coded, **remedy(line, "numbers")).schema).test_count == 200


@pytest.mark.parametrize(
    "cells",
    [[9.99, 19.99, 29.99, 99.99] * 25, [1e16, 1e18, 1e20, 1e22] * 25, [*range(2, 100), 99, 99], [-9, -6, 0, 6] * 25],
)
def test_numbers_that_only_look_like_codes(tmp_path, cells):
    assert kinds(load(table(tmp_path / "a.csv", x=cells))) == {"x": "number"}


def test_a_code_of_one_column_stays_a_number_in_another(tmp_path):
    path = table(tmp_path / "a.csv", age=[999, 999, *NOISE[2:]], pay=[999, 999, *range(500, 1490, 5)])
    options = remedy(refused(load, path), "missing")
    assert options == {"missing": ["age=999"]}
    assert [column.gaps for column in load(path, **options).schema.columns] == [True, False, False]
    assert "did you mean age?" in refused(load, path, missing="agee=999")


def test_a_code_that_only_new_data_have(tmp_path):
    schema, new = load(table(tmp_path / "a.csv", x=NOISE)).schema, table(tmp_path / "b.csv", x=[-9999])
    line = refused(load, new, schema=schema)
    assert np.isnan(first_input(new, schema, **remedy(line, "missing"))).all()


def test_codes_may_be_words_dates_or_have_units(tmp_path):
    days = [f"2024-01-{n % 28 + 1:02}" if n else "9999-12-31" for n in range(200)]
    mass = [f"{one if n > 5 else -999} kg" for n, one in enumerate(NOISE)]
    path = table(tmp_path / "a.csv", day=days, mass=mass, x=["<0.5", *NOISE[1:]], y=["p", "q", "p", "unsure"] * 50)
    line = refused(load, path, missing=["<0.5", "unsure"])
    assert "-999 in column mass" in line and "9999-12-31 in column day" in line
    data = load(path, missing=["<0.5", "unsure", -999, "9999-12-31"])
    assert data.schema.classes == ("p", "q") and "missing cells: 1 of day, 5 of mass, 1 of x" in data.report.notes


@pytest.mark.parametrize("code", [-1, 99, -9999])
def test_a_class_that_may_stand_for_no_label(tmp_path, code):
    path = table(tmp_path / "a.csv", x=[-1, 0, 1, 2] * 20, y=[0, 1, 2, code] * 20)
    line = refused(load, path)
    data = load(path, **remedy(line, "missing"))
    assert data.schema.classes == ("0", "1", "2") and not data.schema.columns[0].gaps
    assert load(path, **remedy(line, "categories")).classes == 4


def test_classes_that_may_be_one(tmp_path):
    path = table(tmp_path / "a.csv", y=["yes", "no", "no."] * 20)
    assert load(path, **remedy(refused(load, path), "categories")).classes == 3
    assert load(table(tmp_path / "b.csv", y=[*"aAb"] * 20)).classes == 3


@pytest.mark.gate
def test_codes_on_the_command_line_and_in_toml(tmp_path):
    (tmp_path / "a.toml").write_text('missing = [-9999, -99.9, "n.d."]\n')
    for words in (["--missing", "-9999", "-99.9", "n.d."], ["--config", str(tmp_path / "a.toml")]):
        assert train_options([*words, "--epochs", "1"]).config.missing == ("-9999", "-99.9", "n.d.")


def test_dates_of_excel(tmp_path):
    moments = [datetime.datetime(2023, 1, 1) + n * datetime.timedelta(hours=30) for n in range(100)]
    serial = [(moment - datetime.datetime(1899, 12, 30)) / datetime.timedelta(1) for moment in moments]
    path, as_text = table(tmp_path / "a.csv", OrderDate=serial), table(tmp_path / "b.csv", OrderDate=moments)
    line = refused(load, path)
    data = load(path, **remedy(line, "serial-dates"))
    np.testing.assert_equal(data.batch(slice(None)), load(as_text).batch(slice(None)))
    np.testing.assert_array_equal(first_input(as_text, data.schema), first_input(path, data.schema))
    assert kinds(load(path, **remedy(line, "numbers"))) == {"OrderDate": "number"}
    assert "--serial-dates date" in refused(load, table(tmp_path / "daily.csv", date=range(45000, 45100)))
    assert kinds(load(table(tmp_path / "c.csv", salary=serial))) == {"salary": "number"}


def test_years_of_two_digits_that_may_be_of_either_century(tmp_path):
    assert "write all four" in refused(load, table(tmp_path / "a.csv", born=[f"13/01/{n}" for n in range(50, 99)]))


def with_unit(path, column, unit, factor, in_row):
    rows = [{"x": one, "y": one / 2} for one in NOISE]
    for row in rows:
        row[column] = f"{row[column] * factor:.3f} {unit * (not in_row)}".strip()
    units = [["[m]", "[m]"]] * in_row
    for row in units:
        row["xy".index(column)] = f"[{unit or '-'}]"
    return write_table(path, [["x", "y"], *units, *(row.values() for row in rows)])


@pytest.mark.thorough(except_for=["x-False"])
@pytest.mark.parametrize("in_row", [False, True])
@pytest.mark.parametrize("column", ["x", "y"])
def test_new_data_in_another_unit(tmp_path, column, in_row):
    schema = load(with_unit(tmp_path / "a.csv", column, "kg", 1, in_row)).schema
    line = refused(load, with_unit(tmp_path / "g.csv", column, "g", 1000, in_row), schema=schema)
    assert f"column {column} is in g, expected kg as in training; convert it, or say with --numbers {column}" in line
    assert load(with_unit(tmp_path / "kilo.csv", column, "kilo", 1, in_row), schema=schema, numbers=column)
    of_numbers = load(tmp_path / "a.csv", numbers=column).schema  # `eval` repeats the options of its run
    assert "is in g, expected kg" in refused(load, tmp_path / "g.csv", schema=of_numbers, numbers=column)
    assert "is without a unit, and was in kg" in refused(
        load, with_unit(tmp_path / "large.csv", column, "", 1000, in_row), schema=schema
    )
    for unit, spelled_in_row in (("kg", not in_row), ("", False)):
        assert load(with_unit(tmp_path / f"same{unit}.csv", column, unit, 1, spelled_in_row), schema=schema)


def test_files_of_a_folder_in_different_units(tmp_path):
    for unit, factor in (("kg", 1), ("g", 1000)):
        with_unit(tmp_path / f"{unit}.csv", "x", unit, factor, in_row=True)
    assert "column x is in g in g.csv and in kg in kg.csv" in refused(load, tmp_path)


def test_clicks(tmp_path):
    rows = [[n % 3 // 2, n % 7 or None, n % 150 - 2, "abcd"[n % 4], "efg"[n % 3]] for n in range(400)]
    path, dlrm = write_table(tmp_path / "a.csv", [["label", "I1", "I2", "C1", "C2"], *rows]), {"kinds": ("table",)}
    data = load(path, **dlrm)
    assert [(one.name, bool(one.values)) for one in data.schema.columns] == [
        ("C1", True), ("C2", True), ("I1", True), ("I2", False)
    ]  # fmt: skip
    assert load(path, schema=data.schema).test_batch(slice(None))[1].tolist() == [row[0] for row in rows]
    line = refused(load, write_table(tmp_path / "b.tsv", rows, separator="\t"), **dlrm)
    assert line.endswith("such as --target 1") and load(tmp_path / "b.tsv", target="1", **dlrm).schema.liked == 1
    write_table(
        path, [["user", "item", "rating", "label"], *([n % 9, n % 7, n % 5 + 1, n % 5 // 3] for n in range(99))]
    )
    assert "the columns label, rating, expected one to predict" in refused(load, path)
    assert len(load(path, target="label", ignore="rating", **dlrm).schema.columns) == 2
