"""No held-out row and no target is trained on, and new data are read as the run's were, or refused."""

import itertools
import re
import shlex
import warnings
from zipfile import ZipFile

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyarrow import parquet
from refusals import refused

from mpitrain.data import Schema, load
from mpitrain.data.catalogue import read
from mpitrain.data.loading.request import Options

pytestmark = pytest.mark.thorough


def frame(count=200, seed=0, **more):
    random = np.random.default_rng(seed)
    columns = {name: random.normal(5, 1, count).round(2) for name in "ab"} | {"y": random.choice(["p", "q"], count)}
    return pd.DataFrame(columns | {name: np.resize(cells, count) for name, cells in more.items()})


def saved(table, path, **options):
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".jsonl":
        table.to_json(path, orient="records", lines=True)
    else:
        write = {".csv": table.to_csv, ".xlsx": table.to_excel, ".parquet": table.to_parquet}[path.suffix]
        write(path, **{"index": False} | options)
    return path


def predicted(path, schema, **options):
    return read(path, None, Options(**options), schema=schema, purpose="predict")


def inputs(path, schema, **options):
    return predicted(path, schema, **options).test_inputs[:]


def twins(data):
    """Return how many held-out samples have the inputs of one that is trained on."""
    trained = {row.tobytes() for row in data._sources[0][:]}
    return sum(row.tobytes() in trained for row in data.test_inputs[:])


@pytest.mark.parametrize("kind", ["classes", "numbers", "texts"])
def test_no_copy_of_a_held_out_row_is_trained_on(tmp_path, kind):
    rows = frame()
    if kind == "numbers":
        rows["y"] = rows.a * rows.b
    if kind == "texts":
        rows = pd.DataFrame({"text": [f"it has {a} and then {b} of them" for a, b, _ in rows.values], "y": rows.y})
    once = load(saved(rows, tmp_path / "once.csv"))
    data = load(path := saved(copied := pd.concat([rows] * 3), tmp_path / "a.csv"))
    assert twins(data) == 0 and data.count == 3 * once.count
    np.testing.assert_array_equal(data.test_inputs[:], np.tile(once.test_inputs[:], (3, 1)))

    old = load(path, edition=3)
    assert twins(old) == old.test_count == twins(read(path, None, Options(), schema=old.schema))

    others = rows.assign(y=rows.y[::-1].to_numpy())  # appended rows with other targets move no earlier ones
    path = saved(pd.concat([copied, others]), path)
    longer = read(path, None, Options(), schema=Schema.from_json(data.schema.to_json()))
    np.testing.assert_array_equal(longer.test_inputs[: data.test_count], data.test_inputs[:])


@pytest.mark.parametrize("kind", ["by chance", "measured again", "usual"])
def test_equal_rows_that_are_no_copies_are_split_like_others(tmp_path, kind):
    rows = frame(600)
    if kind == "by chance":
        rows = rows.assign(a=rows.a * 100 // 1 % 8, b=rows.b * 100 // 1 % 8).eval("y = a > b")
    elif kind == "measured again":
        rows = rows.assign(a=np.resize(rows.a[:100], 600), b=np.resize(rows.b[:100], 600), y=rows.b)
    else:
        rows = rows.drop_duplicates(["a", "b"], ignore_index=True)
        rows.iloc[::3] = [1.0, 1.0, "p"]
    data, old = (load(saved(rows, tmp_path / "a.csv"), edition=edition) for edition in (4, 3))
    assert twins(data) > 10
    np.testing.assert_array_equal(data.test_inputs[:], old.test_inputs[:])


@pytest.mark.parametrize("kind", ["classes", "names", "numbers"])
def test_the_target_under_another_name_is_refused(tmp_path, kind):
    rows = frame().assign(y=frame(seed=1).a) if kind == "numbers" else frame()
    rows["c"] = {"classes": (rows.y == "p") * 7, "names": rows.y.map({"p": "yes", "q": "no"}), "numbers": rows.y}[kind]
    path, option = saved(rows, tmp_path / "a.csv"), "categories" if kind == "names" else "numbers"
    line = refused(load, path)
    assert "column c is the target y again" in line and line.endswith(f"--ignore c, or use with --{option} c")
    assert [len(load(path, **{one: "c"}).schema.columns) for one in ("ignore", option)] == [2, 3]
    rows.loc[1, "c"] = rows.c[rows.c != rows.c[1]].iloc[0]
    assert len(load(saved(rows, tmp_path / "b.csv")).schema.columns) == 3


@pytest.mark.parametrize(("was", "now"), [(["male", "female"], ["M", "F"]), ([0, 1], ["no", "yes"])])
def test_a_column_in_another_coding_is_refused(tmp_path, was, now):
    schema = load(saved(frame(c=was), tmp_path / "split/train.csv")).schema
    path = saved(frame(30, 1, c=now), tmp_path / "split/test.csv")
    for line in (refused(predicted, path, schema), refused(load, path.parent)):
        assert "column c has only" in line
        missing = tuple(shlex.split(line.partition("--missing")[2]))
        assert len(inputs(path, schema, missing=missing)) == load(path.parent, missing=missing).test_count == 30
    assert len(inputs(saved(frame(30, 1, c=[*now, was[0]]), tmp_path / "some.csv"), schema)) == 30


def test_categories_are_known_in_the_form_of_another_format(tmp_path):
    rows = frame(zip=["01234", "02110", "90210"], dose=np.float32([0.1, 0.3]))
    schema = load(path := saved(rows, tmp_path / "a.parquet"), categories=["zip", "dose"]).schema
    new = saved(rows.astype({"zip": int}), tmp_path / "a.csv")
    np.testing.assert_array_equal(inputs(new, schema), inputs(path, schema))


def test_what_only_held_out_files_have_gets_no_input(tmp_path):
    saved(frame(c=["True", "False"], late=[None], part=["one"]), tmp_path / "train.csv")
    saved(frame(20, 1, c=["TRUE", "FALSE"], late=[1.5, 2.5], part=["two"]), tmp_path / "test.csv")
    data = load(tmp_path)
    np.testing.assert_array_equal(data.test_inputs[:], np.c_[frame(20, 1)[["a", "b"]], [[0, 1], [1, 0]] * 10])
    old = load(tmp_path, edition=3)
    assert read(tmp_path, None, Options(), schema=old.schema).shape == old.shape == (10,)


def test_no_column_is_taken_for_another(tmp_path):
    schema = load(saved(frame(), tmp_path / "bare/train.csv", header=False), target="3").schema
    path = saved(frame(20), tmp_path / "bare/test.csv", header=False, index=True)
    assert "no header and 4 columns, expected 3 as in training" in refused(predicted, path, schema)
    assert "expected 3 as in train.csv" in refused(load, path.parent, target="3")
    path = saved(frame(20), tmp_path / "named.csv", header=["1", "2", "3"], index=True, index_label="id")
    np.testing.assert_array_equal(inputs(path, schema, header=1), frame(20)[["a", "b"]])

    schema = load(saved(frame(A=[1.5, 2.5]), tmp_path / "a.csv")).schema
    assert "no column A" in refused(predicted, saved(frame(), tmp_path / "b.csv"), schema)


@pytest.mark.parametrize("ending", [".csv", ".xlsx"])
@pytest.mark.parametrize("last", [["Total", 4.5, 5.5], ["Eni", "unknown", None]])
def test_predict_answers_each_row(tmp_path, ending, last):
    rows = frame(firm=["BP", "Eni", "Total"])[["firm", "a", "b", "y"]]
    schema = load(saved(rows, tmp_path / "a.csv")).schema
    new = rows.iloc[:11, :3].assign(firm="BP").astype(object)
    new.iloc[2], new.iloc[8], new.iloc[9:] = None, last, None
    expected = new[["a", "b"]][:9].apply(pd.to_numeric, errors="coerce")
    np.testing.assert_array_equal(inputs(saved(new, tmp_path / f"new{ending}"), schema)[:, :2], expected)


def test_predict_copies_an_id_that_looks_like_a_code(tmp_path):
    schema = load(path := saved(frame(id=range(900, 1100), c=[1, 2, 999]), tmp_path / "a.csv"), missing=999).schema
    assert [int(key) for (key,) in predicted(path, schema).report.keys.rows()] == list(range(900, 1100))


@pytest.mark.parametrize("ending", [".jsonl", ".xlsx"])
def test_a_float_has_no_mark_for_thousands(tmp_path, ending):
    rows = frame(a=[1.125, 2.375, 4.625])
    path = saved(rows.assign(b=[str(b).replace(".", ",") for b in rows.b]), tmp_path / f"a{ending}")
    np.testing.assert_array_equal(inputs(path, load(path).schema), rows[["a", "b"]])


def test_merged_cells_fill_their_rows(tmp_path):
    rows = frame(site=np.repeat([*"uvwx"], 50), k=range(5)).sort_values(["site", "y"])
    rows.set_index(["site", "y", "k"]).to_excel(tmp_path / "a.xlsx")
    data, plain = load(tmp_path / "a.xlsx"), load(saved(rows, tmp_path / "a.csv"))
    assert data.count == plain.count
    np.testing.assert_array_equal(data.test_inputs[:], plain.test_inputs[:])


def test_formulas_without_values_are_refused(tmp_path):
    path = saved(frame(c=[f"=A{row}*2" for row in range(2, 202)]), tmp_path / "a.xlsx")
    assert "column c has formulas that were never computed" in refused(load, path)
    assert load(path, ignore="c").shape == (2,)


def test_a_part_in_another_format_is_not_passed_over(tmp_path):
    for name in ("2022.csv", "2023.csv", "2023.parquet"):
        saved(frame(seed=int(name[:4])), tmp_path / name)
    saved(pd.DataFrame({"column": [*"aby"], "meaning": [*"uvw"]}), tmp_path / "codebook.xlsx")
    assert len(inputs(tmp_path, load(tmp_path).schema)) == 400
    saved(frame(), tmp_path / "2024.xlsx")
    assert "2024.xlsx has the columns of 2022.csv" in refused(load, tmp_path)
    assert len(inputs(tmp_path / "*.csv", load(tmp_path / "*.csv").schema)) == 400


def test_a_damaged_page_of_parquet_is_refused(tmp_path):
    path = tmp_path / "a.parquet"
    parquet.write_table(pa.table(frame()), path, write_page_checksum=True, compression="none", use_dictionary=False)
    assert load(path).shape == (2,)
    path.write_bytes(path.read_bytes().replace(frame().a.to_numpy()[50:52].tobytes(), bytes(16)))
    assert "broken Parquet" in refused(load, path)


def test_dates_and_shares_that_can_be_misread(tmp_path):
    days = pd.date_range("2021-01-01", periods=200, freq="3D")
    assert "column d" in refused(load, saved(frame(d=days.strftime("%y/%m/%d")), tmp_path / "a.csv"))
    months = pd.date_range("2001-01-01", periods=200, freq="MS")
    for dates, form, options in [
        (days, "%d/%m/%y", {}),
        (months, "%d.%m.%Y", {}),
        (months, "%m.%d.%Y", {"dates": "mdy"}),
    ]:
        path = saved(frame(d=dates.strftime(form)), tmp_path / "a.csv")
        found = inputs(path, load(path, **options).schema, **options)[:, 2]
        np.testing.assert_array_equal(found, (dates - pd.Timestamp(0)).days)
    shares = [f"{n}%" if n % 3 else n / 100 for n in range(5, 95)]
    assert "column p" in refused(load, saved(frame(p=shares), tmp_path / "a.csv"))


def test_new_groups_are_no_other_coding(tmp_path):
    schema = load(saved(frame(site=[*"ABCDEFGH"]), tmp_path / "train.csv")).schema
    path = saved(frame(30, 1, site=[*"IJ"]), tmp_path / "test.csv")
    expected = np.c_[frame(30, 1)[["a", "b"]], np.zeros((30, 8))]
    np.testing.assert_array_equal(inputs(path, schema), expected)
    np.testing.assert_array_equal(load(tmp_path).test_inputs[:], expected)


def test_gaps_that_only_held_out_files_have_get_no_input(tmp_path):
    saved(frame(c=[1.5, 2.5], d=[1.5, None]), tmp_path / "train.csv")
    saved(frame(20, 1, c=[1.5, None], d=[1.5]), tmp_path / "test.csv")
    assert [column.gaps for column in load(tmp_path).schema.columns] == [False, False, False, True]


def test_a_missing_category_is_the_same_in_each_spelling(tmp_path):
    rows = frame(c=["K", None, "Na"])
    of_r, of_pandas = saved(rows, tmp_path / "r.csv", na_rep="NA"), saved(rows, tmp_path / "a.parquet")
    for path in (of_r, of_pandas):
        for new in (predicted(other, load(path).schema) for other in (of_r, of_pandas)):
            np.testing.assert_array_equal(new.test_inputs[:][:, 2:], pd.get_dummies(rows.c))
            assert "does not know" not in str(new.report.notes)
    for options in ({"edition": 3}, {"categories": "c"}):
        kept = inputs(of_r, load(of_r, **options).schema)
        np.testing.assert_array_equal(kept[:, 2:], pd.get_dummies(rows.c.fillna("NA")))


@pytest.mark.parametrize("first", [np.arange(200) % 7, np.arange(200) + 0.5])
def test_a_header_that_lacks_a_name_shifts_no_columns(tmp_path, first):
    rows = frame().assign(a=first, more=1)
    path = tmp_path / "a.csv"
    path.write_text("a,b,y\n" + rows.to_csv(index=False, header=False))
    assert "line 2 has 4 cells" in refused(load, path)
    saved(rows, path, index=True, index_label=False)  # as R writes its row names
    np.testing.assert_array_equal(inputs(path, load(path).schema), rows[["a", "b", "more"]])


def test_numbered_columns_beside_a_named_one_have_a_header(tmp_path):
    rows = pd.DataFrame(np.random.default_rng(0).random((50, 6)).round(3), [f"team {n}" for n in range(50)])
    path = saved(rows, tmp_path / "a.csv", index=True, index_label="name")
    np.testing.assert_array_equal(inputs(path, load(path, target="5").schema), rows.iloc[:, :5])


@pytest.mark.parametrize("values", [[0], [0, 1]])
def test_formulas_of_a_workbook_that_asks_to_be_computed_again(tmp_path, values):
    path, stored = tmp_path / "b.xlsx", itertools.cycle(values)
    with ZipFile(saved(frame(c=["=1*(A2>5)"]), tmp_path / "a.xlsx")) as source, ZipFile(path, "w") as copy:
        assert b'fullCalcOnLoad="1"' in source.read("xl/workbook.xml")
        for name in source.namelist():
            copy.writestr(name, re.sub(rb"<v ?/>|<v></v>", lambda _: b"<v>%d</v>" % next(stored), source.read(name)))
    if any(values):
        np.testing.assert_array_equal(inputs(path, load(path).schema)[:, 2], np.resize(values, 200))
    else:
        assert "column c has formulas that were never computed" in refused(load, path)


def test_a_remedy_can_be_typed(tmp_path):
    path = saved(frame(**{"first seen": [*range(30), "16a"]}), tmp_path / "a.csv")
    assert shlex.split(refused(load, path))[-2:] == ["--categories", "first seen"]


@pytest.mark.parametrize(("trained", "new"), list(itertools.permutations(["parquet", "jsonl", "xlsx"], 2)))
def test_durations_in_the_unit_of_another_format_are_refused(tmp_path, trained, new):
    table = frame(40, wait=pd.to_timedelta([30, 95, 2000, 12], unit="min"))
    with warnings.catch_warnings(action="ignore"):  # pandas will change its format for JSON
        path, other = (saved(table, tmp_path / f"a.{ending}") for ending in (trained, new))
    schema = load(path).schema
    assert "convert it, or say with --numbers wait that" in refused(predicted, other, schema)


def test_numbers_in_the_unit_of_the_training_pass(tmp_path):
    path = saved(frame(wait=pd.to_timedelta([30, 95, 2000, 12], unit="min")), tmp_path / "a.parquet")
    schema, seconds = load(path).schema, saved(frame(wait=[1800, 5700, 120000, 720]), tmp_path / "a.csv")
    assert np.array_equal(inputs(seconds, schema), inputs(path, schema))
    schema = load(seconds).schema
    for waits in ([720, 730], [130000, 200000], [500, 600], [0]):  # also just outside the range
        assert predicted(saved(frame(wait=waits), tmp_path / "b.csv"), schema).test_count == 200
    assert predicted(saved(frame(wait=[1, 2]), tmp_path / "b.csv"), schema, numbers=("wait",)).test_count == 200


def test_a_text_that_repeats_does_not_replace_the_numbers(tmp_path):
    wordings = [f"Do you approve of plan {number} or not?" for number in range(200)]
    path = saved(frame(Text=wordings[:30]), tmp_path / "a.csv")
    assert "--inputs Text trains on the text, and --ignore Text on the other columns" in refused(load, path)
    assert load(path, ignore="Text").kind == "features" and load(path, inputs="Text").kind == "texts"
    for name, texts in (("Text", wordings), ("text", wordings[:30])):
        assert load(saved(frame(**{name: texts}), tmp_path / "b.csv")).kind == "texts"


def test_copies_of_a_rating_stay_together_also_when_they_are_appended(tmp_path):
    random = np.random.default_rng(0)
    users, items = np.divmod(random.permutation(40 * 100)[:600], 100)
    table = pd.DataFrame({"userId": users, "movieId": items, "rating": random.integers(1, 6, 600)})
    table["timestamp"] = random.integers(9e8, 15e8, 600)
    once = load(path := saved(table, tmp_path / "a.csv"))
    saved(pd.concat([table, table]), path)
    for twice in (load(path), read(path, None, Options(), schema=once.schema)):
        assert np.array_equal(twice.test_batch(slice(None))[0][1], np.tile(once.test_batch(slice(None))[0][1], (2, 1)))


def test_a_workbook_of_a_folder_may_be_open_in_excel(tmp_path):
    folder = saved(frame(30), tmp_path / "books/a.xlsx").parent
    (folder / "~$a.xlsx").write_bytes(b"\x05owner".ljust(165))
    assert load(folder).count + load(folder).test_count == 30
