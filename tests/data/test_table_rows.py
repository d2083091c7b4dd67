"""Rows that are no samples are left out with a note, by what they hold. A clean table loses none, and gets no note."""

import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from editions import as_released
from own_files import as_text, write_table
from pyarrow import parquet
from refusals import refused
from suites import FULL

from mpitrain.data import load
from mpitrain.data.catalogue import read
from mpitrain.data.loading.request import Options
from mpitrain.data.readers.tables import delimited, lines

HEADER = ["name", "rain", "wind", "y"]
RANDOM = np.random.default_rng(0)
NUMBERS = np.column_stack([RANDOM.integers(30, size=240), RANDOM.normal([5, 40], [1, 9], (240, 2)).round(2)])
ROWS = [["abc"[n // 80], int(rain), wind, y] for n, (rain, wind, y) in enumerate(NUMBERS.tolist())]
SUM, MEAN = NUMBERS.sum(axis=0).round(2).tolist(), NUMBERS.mean(axis=0).round(2).tolist()


def targets(path, **options):
    data = load(path, **{"target": "y"} | options)
    return sorted([*data.train_targets[:].ravel().tolist(), *data.test_targets[:].ravel().tolist()]), data.report.notes


@pytest.fixture(params=["small", "large"])
def any_size(request, monkeypatch):
    if request.param == "large":
        monkeypatch.setattr(lines, "PIECE", 503)
        monkeypatch.setattr(delimited, "WHOLE", 0)
        monkeypatch.setattr(delimited, "TAIL", 0)


ENDS = {
    "a total": ([["Gesamtergebnis", *SUM]], "Gesamtergebnis"),
    "a total without a label": ([[None, *SUM]], "line 242"),
    "a mean": ([["平均", *MEAN]], "平均"),
    "a coarse mean": ([["Moyenne", *(round(one, 1) for one in MEAN)]], "Moyenne"),
    "sums and means in one row": ([["Итого", SUM[0], *MEAN[1:]]], "Итого"),
    "a label among numbers": ([[None, "Suma", *SUM[1:]]], "Suma"),
    "a block of statistics": (
        [["min", *NUMBERS.min(axis=0)], ["Mittel", *MEAN], ["Summe", *SUM], ["sd", *NUMBERS.std(axis=0).round(2)]],
        "4 rows",
    ),
    "notes": ([[], ["Source: the weather service"], ["* estimated", None, None, None]], "Source: the"),
    "a note with commas": ([["Fuente: INE", "datos de enero", "febrero", "marzo"]], "Fuente: INE"),
    "a total, and a note": ([["Total (all sites)", *SUM], [None] * 4, ["Source: us"]], "Total (all sites)"),
}


@pytest.mark.thorough(except_for=["large-a total, and a note", "small-a note with commas"])
@pytest.mark.parametrize("end", ENDS)
def test_what_ends_a_table_is_no_sample(tmp_path, any_size, end):
    rows, named = ENDS[end]
    found, notes = targets(write_table(tmp_path / "a.csv", [HEADER, *ROWS, *rows]))
    assert found == sorted(NUMBERS[:, 2]) and named in "".join(notes)


def test_a_total_in_the_first_row(tmp_path, any_size):
    found, notes = targets(write_table(tmp_path / "a.csv", [HEADER, ["Insgesamt", *SUM], *ROWS]))
    assert found == sorted(NUMBERS[:, 2])
    assert notes == ("1 row of totals or means left out: line 2 ('Insgesamt') of a.csv; --keep-rows keeps them",)


@pytest.mark.thorough
@pytest.mark.parametrize("label", ["{} Ergebnis", "{}小计", ""])
@pytest.mark.parametrize("of", [np.sum, np.mean])
@pytest.mark.parametrize("above", [False, True])
def test_subtotals(tmp_path, label, of, above):
    rows = []
    for start in range(0, 240, 40):
        own = [label.format(f"g{start}"), *of(NUMBERS[start : start + 40], axis=0).round(2)]
        rows += [own, *ROWS[start : start + 40]] if above else [*ROWS[start : start + 40], own]
    found, notes = targets(write_table(tmp_path / "a.csv", [HEADER, *rows, *[["all", *SUM]] * (not above)]))
    assert found == sorted(NUMBERS[:, 2]) and "rows of totals or means left out" in notes[0]


def test_subtotals_in_a_large_table_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(delimited, "WHOLE", 0)
    monkeypatch.setattr(delimited, "TAIL", 0)
    groups = ([*ROWS[at : at + 20], ["sum", *NUMBERS[at : at + 20].sum(axis=0).round(2)]] for at in range(0, 240, 20))
    path = write_table(tmp_path / "a.csv", [HEADER, *(row for group in groups for row in group)])
    assert refused(targets, path).startswith(f"{path}: subtotals in line 22 ('sum'), line 43 ('sum'), ")


def test_totals_in_other_formats_and_in_each_file_of_a_folder(tmp_path):
    records = [dict(zip(HEADER, row, strict=True)) for row in [*ROWS, ["All", int(SUM[0]), *SUM[1:]]]]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    parquet.write_table(pa.Table.from_pylist(records), tmp_path / "a.parquet", row_group_size=100)
    (tmp_path / "months").mkdir()
    for at in range(0, 240, 20):
        total = ["Totaal", *NUMBERS[at : at + 20].sum(axis=0).round(2)]
        write_table(tmp_path / f"months/{at}.csv", [HEADER, *ROWS[at : at + 20], total])
    for name in ("a.jsonl", "a.parquet", "months"):
        assert targets(tmp_path / name)[0] == sorted(NUMBERS[:, 2])


def test_a_total_does_not_change_the_task_and_gets_its_prediction(tmp_path):
    rows = [[n + 1, rain, int(y > 40)] for n, (_, rain, _, y) in enumerate(ROWS)]
    mean = ["Ø", round(MEAN[0], 2), round(np.mean([row[2] for row in rows]), 3)]
    schema = load(path := write_table(tmp_path / "a.csv", [["id", "rain", "y"], *rows, mean])).schema
    assert schema.classes == ("0", "1") and [column.name for column in schema.columns] == ["rain"]
    new = read(path, None, Options(), schema=schema, purpose="predict")
    assert new.test_count == 241 and [row[0] for row in new.report.keys.rows()] == [*map(str, range(1, 241)), "Ø"]
    write_table(path, [["id", "rain"], ["Shell", 3], ["BP", 4], ["Total", 5]])
    assert read(path, None, Options(), schema=schema, purpose="predict").test_count == 3


def random_table(random):
    """Return a table without totals, of columns as they are in real ones."""
    count = int(random.choice([12, 30, 100, 400]))
    kinds = {
        "fine": lambda: random.normal(random.choice([0, 50]), 5, count).round(random.integers(3, 6)),
        "coarse": lambda: random.normal(5, 1, count).round(1),
        "counts": lambda: random.poisson(random.choice([0.2, 3, 50]), count),
        "binary": lambda: random.integers(2, size=count),
        "heavy": lambda: random.pareto(0.7, count).round(2),
        "falling": lambda: np.sort(random.pareto(1, count))[::-1].round(2),
        "rising": lambda: np.cumsum(random.random(count)).round(2),
        "periodic": lambda: np.arange(count) * 7 % 30 / 2,
        "few": lambda: random.choice(["north", "north east", "south"], count),
        "sorted": lambda: np.sort(random.choice(list("pqrst"), count)),
    }
    names = [*random.choice(list(kinds), random.integers(1, 7)), "coarse"]
    return [[*(f"c{at}" for at in range(len(names) - 1)), "y"], *zip(*(kinds[one]() for one in names), strict=True)]


@pytest.mark.thorough
@pytest.mark.parametrize("tables", [1500 if FULL else 300])
def test_clean_tables_and_outliers_get_no_note(tmp_path, tables):
    random = np.random.default_rng(1)
    for number in range(tables):
        header, *rows = random_table(random)
        if number % 3 == 0:
            rows[-1] = [cell if isinstance(cell, str) else cell * 1000 + 7 for cell in rows[-1]]
        found, notes = targets(write_table(tmp_path / f"{number}.csv", [header, *rows]), numbers="y")
        assert (len(found), notes) == (len(rows), ()), number


def test_the_centre_of_a_design_is_a_sample(tmp_path):
    rows = [[a, b, c, a + b * c / 1000] for a in (100, 200) for b in (10.5, 30.5) for c in (1000, 3000)] * 2
    assert len(targets(write_table(tmp_path / "a.csv", [[*"abc", "y"], *rows, [150, 20.5, 2000, 188.4]]))[0]) == 17


@pytest.mark.parametrize("again", [HEADER, ["\ufeffname", *HEADER[1:]], [f'"{name.upper()}"' for name in HEADER]])
def test_a_header_that_comes_again(tmp_path, any_size, again):
    found, notes = targets(write_table(tmp_path / "a.csv", [HEADER, *ROWS[:60], again, *ROWS[60:]]))
    assert found == sorted(NUMBERS[:, 2])
    assert notes == ("a.csv: the header comes again in line 62; such rows are left out",)


def test_a_header_among_texts_is_no_class_and_one_in_another_order_is_refused(tmp_path, any_size):
    rows = [[f"the text number {n} is here", "pq"[n % 2]] for n in range(90)]
    path = write_table(tmp_path / "a.csv", [["text", "label"], *rows[:30], ["text", "label"], *rows[30:]])
    assert load(path).schema.classes == ("p", "q")
    write_table(path, [["text", "label"], *rows[:30], *(row[::-1] for row in [["text", "label"], *rows[30:]])])
    assert refused(load, path).startswith(f"{path}: line 32 is the header in another order")


@pytest.mark.parametrize("separator", ["\t", ",", ";"])
@pytest.mark.parametrize("order", [1, -1])
def test_a_lone_quote_swallows_no_rows(tmp_path, separator, order):
    texts = [f"this is sentence {n} here" for n in range(100)]
    texts[10], texts[30] = '"Great film. I loved it', 'It looks fine on my 55"'
    rows = [row[::order] for row in (["text", "label"], *([text, "pq"[n % 2]] for n, text in enumerate(texts)))]
    data = load(write_table(tmp_path / "a.csv", rows, separator=separator))
    assert data.count + data.test_count == 100 and "the lone quote in line 12" in data.report.notes[0]
    assert as_released(data, 2).count + as_released(data, 2).test_count == 80


def test_cells_with_lines_and_commas_stay_whole(tmp_path):
    rows = [[f'"Dear {n}, hello\nhow are you, then\nbye"', "pq"[n % 2]] for n in range(40)]
    (tmp_path / "a.csv").write_text(as_text([["text", "label"], *rows]))
    data = load(tmp_path / "a.csv")
    assert data.count + data.test_count == 40 and not any("quote" in note for note in data.report.notes)


@pytest.mark.parametrize(
    ("trained", "held", "count"),
    [([0, 1], [-1], 0), (["p", "q"], ["unlabelled"], 0), ([0, 1], [0, 1, -1, -1], 20), ([0.5, 2.5], [-1.0], 0)],
)
def test_held_out_rows_without_a_label(tmp_path, trained, held, count):
    write_table(tmp_path / "train.csv", [["x", "y"], *([n % 7, trained[n % 2]] for n in range(100))])
    write_table(tmp_path / "test.csv", [["x", "y"], *([n % 7, held[n % len(held)]] for n in range(40))])
    data = load(tmp_path)
    assert data.count + data.test_count == 100 + count and data.test_count == (count or 10)
    assert set(data.schema.classes) <= set(map(str, trained)) and "only in held-out rows" in "".join(data.report.notes)
    again = read(tmp_path, None, Options(), schema=data.schema)
    assert (again.count, again.test_count) == (data.count, data.test_count)


def test_minus_one_is_a_class_if_it_is_trained_on(tmp_path):
    for name in ("train.csv", "test.csv"):
        write_table(tmp_path / name, [["x", "label"], *([n % 7, n % 3 - 1] for n in range(60))])
    data = load(tmp_path)
    assert data.schema.classes == ("-1", "0", "1") and len(data.report.notes) == 1


def test_a_stored_run_keeps_its_rows_and_hears_of_them(tmp_path):
    path = write_table(tmp_path / "a.csv", [HEADER, *ROWS, ["Gesamtergebnis", *SUM]])
    schema = as_released(load(path, target="y"), 2).schema
    for edition, count in ((2, 241), (3, 240)):
        data = read(path, None, Options(), schema=replace(schema, edition=edition))
        assert data.count + data.test_count == count and "Gesamtergebnis" in data.report.notes[0]


NAMED = [[f"place {n}", *row[1:]] for n, row in enumerate(ROWS[:60])]


def total(label, rows):
    return [label, *np.array([row[1:] for row in rows]).sum(axis=0).round(2).tolist()]


@pytest.mark.parametrize(
    "rows",
    [
        [*NAMED, total("Land", NAMED), total("West", NAMED[:55]), total("Ost", NAMED[55:])],
        [total("World", NAMED), total("Europe", NAMED[:20]), total("Asia", NAMED[20:]), *NAMED],
        [*NAMED[:25], total("all north", NAMED[:25]), *NAMED[25:], total("all south", NAMED[25:])],
        [*NAMED[:57], total("EU total", NAMED[:57]), *NAMED[57:]],
        [*NAMED, total("the first ones", NAMED[:55])],
        [*NAMED, [], ["Last updated", "2024-01-05"], ["Rows", None, None, 60]],
    ],
)
def test_only_the_sums_go_where_each_row_has_a_name(tmp_path, rows):
    path = write_table(tmp_path / "a.csv", [HEADER, *rows])
    assert targets(path)[0] == sorted(NUMBERS[:60, 2])
    if [] not in rows:
        assert len(targets(path, keep_rows=True)[0]) == len(rows)


@pytest.mark.parametrize(
    ("rows", "line"),
    [([*ROWS, ["c", *SUM]], "line 242 ('c')"), ([*NAMED[:5], total("menu", NAMED[:5]), *NAMED[5:]], "line 7 ('menu')")],
)
def test_no_row_is_left_out_for_its_numbers_alone(tmp_path, rows, line):
    path = write_table(tmp_path / "a.csv", [HEADER, *rows])
    assert refused(targets, path).startswith(f"{path}: {line} may hold totals or means")
    assert len(targets(path, keep_rows=True)[0]) == len(rows)
    released = as_released(load(path, target="y", keep_rows=True), 3).schema
    old = read(path, None, Options(), schema=replace(released, options=()))
    assert old.count + old.test_count == len(rows) - 1


def test_a_sample_near_the_mean_with_a_gap_is_no_total(tmp_path):
    rows = [[n % 7, y] for n, y in enumerate(NUMBERS[:, 2])] + [[None, round(MEAN[2])]]
    assert len(targets(write_table(tmp_path / "a.csv", [["x", "y"], *rows]))[0]) == len(rows)


def test_a_total_with_secret_cells_and_the_margin_of_a_pivot_table_are_no_samples(tmp_path):
    rows = [*NAMED[:3], ["place 3", ".", ".", "."], *NAMED[4:], total("Ensemble", NAMED)]
    assert "Ensemble" in "".join(targets(write_table(tmp_path / "a.csv", [HEADER, *rows]))[1])
    random = np.random.default_rng(0)
    sales = pd.DataFrame({"shop": random.choice([f"s{n}" for n in range(30)], 900), "q": random.choice([*"xyz"], 900)})
    sales.assign(v=random.random(900)).pivot_table("v", "shop", "q", margins=True).to_csv(tmp_path / "b.csv")
    assert "line 32 ('All') may hold totals or means" in refused(targets, tmp_path / "b.csv", ignore="shop")
    assert len(targets(tmp_path / "b.csv", ignore="shop", keep_rows=True)[0]) == 31


@pytest.mark.parametrize(
    "rows",
    [
        [[f"size {n}", 2**n, 2**n * 8, n * 1.5] for n in range(22)],
        [*ROWS[:100], *[["d", "unknown", "not measured", 1.5]] * 12],
        [*ROWS[:100], *[["centre", *NUMBERS[:100].mean(axis=0).round(2)]] * 5],
    ],
)
def test_samples_that_look_like_totals_or_notes_stay(tmp_path, rows):
    assert len(targets(write_table(tmp_path / "a.csv", [HEADER, *rows]))[0]) == len(rows)


def test_a_total_in_any_file_of_many(tmp_path):
    for n in range(12):
        rows = ROWS[20 * n : 20 * n + 20]
        write_table(tmp_path / f"{n:02}.csv", [HEADER, *rows, *[total("Yhteensä", rows)] * (n == 5)])
    assert targets(tmp_path)[0] == sorted(NUMBERS[:, 2])


@pytest.mark.parametrize(
    ("separator", "cell", "every"),
    [("\t", "def f(x):\n\ty = x\n\treturn y", 1), ("\t", "if x:\n\ty = x", 9), (",", "good\n5,000 miles later", 99)],
)
def test_what_pandas_has_quoted_stays_one_cell(tmp_path, separator, cell, every):
    texts = [f"text number {n} is {cell if n % every == 0 else 'here'}" for n in range(60)]
    pd.DataFrame({"label": [1, 5] * 30, "text": texts}).to_csv(tmp_path / "a.csv", sep=separator, index=False)
    data = load(tmp_path / "a.csv")
    assert data.count + data.test_count == 60


def test_a_lone_quote_before_a_category(tmp_path):
    rows = [list(row) for row in ROWS]
    rows[60][0], rows[66][0] = '"a', 'a"'
    assert targets(write_table(tmp_path / "a.csv", [HEADER, *rows]))[0] == sorted(NUMBERS[:, 2])
