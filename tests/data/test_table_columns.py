"""A column's kind comes from all of it, and the task does not change on weak evidence."""

import datetime
import inspect
import json
from collections import Counter

import numpy as np
import pandas as pd
import pytest
from editions import as_released
from own_files import write_table
from refusals import refused

from mpitrain.data import load
from mpitrain.data.catalogue import notes_of
from mpitrain.data.readers.tables import delimited, lines
from mpitrain.data.readers.tables.survey import ThinnedCounts


def one_column(tmp_path, cells, name="x", separator=",", **options):
    """Return the data of a table with these cells, their first input in the order of the rows, and the notes."""
    rows = [[f'"{cell}"', n % 3, "pq"[n % 2]] for n, cell in enumerate(cells)]
    path = write_table(tmp_path / "a.csv", [[name, "zz", "label"], *rows], separator=separator)
    data = load(path, target="label", **options)
    return data, load(path, schema=data.schema, **options).test_inputs[:][:, 0], data.report.notes


@pytest.fixture
def large(monkeypatch):
    """Makes a file of 900 short rows large: its sample has neither rows 100 to 350 nor 550 to 750."""
    monkeypatch.setattr(lines, "PIECE", 503)
    monkeypatch.setattr(delimited, "WHOLE", 0)
    monkeypatch.setattr(delimited, "TAIL", 0)


@pytest.mark.thorough(except_for=["7-k. A."])
@pytest.mark.parametrize("word", ["unknown", "..", "k. A.", "不明", "#DIV/0!"])
@pytest.mark.parametrize("share", [1, 3, 7])
def test_words_among_numbers_are_missing_and_named(tmp_path, word, share):
    cells = [word if n % 10 < share else 18 + n * 7 % 53 for n in range(300)]
    _, values, notes = one_column(tmp_path, cells)
    np.testing.assert_array_equal(values, [np.nan if cell == word else cell for cell in cells])
    assert notes[0].startswith(f"column x: {30 * share} cells with a word") and "--categories x" in notes[0]


@pytest.mark.parametrize("form", ["{}kg", "{} km/h", "{}m²", "USD {}", "R$ {}", "{}円", "{} Mio. €", "{} square feet"])
def test_numbers_with_a_unit(tmp_path, form):
    numbers = [40.5 + n * 7 % 53 for n in range(120)]
    _, values, notes = one_column(tmp_path, map(form.format, numbers))
    assert values.tolist() == numbers and notes == ()


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize(
    "cell",
    [
        lambda n: f"{n % 50}{'kM'[n % 4 == 0]}",
        lambda n: f"{n % 50}-{n % 50 + 9}",
        lambda n: f"{'<' * (n % 3 == 0)}{n % 50}",
        lambda n: f"{n % 2 + 1},{n % 50 + 10},000",
        lambda n: f"{n % 50 + 1}.5K" if n % 3 else f"{900 + n % 50}",
        lambda n: f"tensor(0.{n % 50})",
        lambda n: f"{10 + n % 3}-{40 + n % 50}",
        lambda n: f"März {1950 + n % 50}",
        lambda n: f"{n % 24}:{n % 2 * 30:02}",
    ],
)
def test_what_only_looks_like_numbers_or_dates_is_asked_about(tmp_path, cell):
    assert "if they are numbers or dates" in refused(one_column, tmp_path, map(cell, range(400)))
    assert one_column(tmp_path, map(cell, range(400)), categories="x")[0].schema.columns[0].kind == "category"


def test_many_names_of_categories_get_no_note(tmp_path):
    assert one_column(tmp_path, [f"store {n % 90}" for n in range(400)])[2] == ()


@pytest.mark.parametrize("separator", ["\t", ",", "|"])
def test_a_point_between_thousands_is_asked_about(tmp_path, separator):
    numbers = [100 + n * 370 % 4000 for n in range(120)]
    cells = [f"{number:,}".replace(",", ".") for number in numbers]
    assert "can be read in two ways" in refused(one_column, tmp_path, cells, separator=separator)
    assert one_column(tmp_path, cells, separator=separator, decimal=",")[1].tolist() == numbers
    decimals = [1 + number / 1000 for number in numbers]
    for form in ("{:.3f}", "{:g}"):
        _, values, notes = one_column(tmp_path, map(form.format, decimals), separator=separator)
        assert values.tolist() == pytest.approx(decimals) and notes == ()


FORMS = [
    *("%b %Y", "%b-%y", "%B %Y", "%m/%Y", "%Y/%m", "%Y%m%d", "%Y%m%d%H%M%S", "%Y%m%dT%H%M%S", "%d-%m-%y", "%m.%d.%Y"),
    *("%d. %B %Y", "%A, %B %d, %Y", "%d%b%Y", "%d.%m.%Y, %H:%M", "%m/%d/%Y, %I:%M:%S %p", "%a %b %d %H:%M:%S %Y"),
    *("%a, %d %b %Y %H:%M:%S GMT", "%Y-%m-%d %H:%M:%S CET", "%d %b %Y %H:%M:%S +0000", "%a %d/%m/%Y", "%d. %m. %Y"),
]


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize("form", FORMS)
def test_dates_in_any_spelling_are_what_strptime_reads(tmp_path, form):
    moments = [datetime.datetime(2021, 1, 1) + n * datetime.timedelta(days=11, seconds=2227) for n in range(40)]
    cells = [moment.strftime(form) for moment in moments]
    _, days, notes = one_column(tmp_path, cells)
    right = [datetime.datetime.strptime(cell, form) - datetime.datetime(1970, 1, 1) for cell in cells]
    assert days.tolist() == pytest.approx([one / datetime.timedelta(1) for one in right], abs=1e-7)
    assert ["is read as one of 1969 to 2068" in note for note in notes] == [True] * ("%y" in form)


@pytest.mark.parametrize(
    "cells",
    [
        [f"Jan-{n + 1:02}" for n in range(31)],
        ["May", "June", "Sat"],
        ["1-2", "3-4", "10-20"],
        ["1.2.3", "2.0.1"],
        ["10:30", "11:00"],
    ],
)
def test_what_lacks_a_year_is_no_date(tmp_path, cells):
    assert one_column(tmp_path, cells * 20)[0].schema.columns[0].kind == "category"


@pytest.mark.parametrize("zone", ["GMT+0100 (CET)", "UTC+01:00", "+0100"])
def test_an_offset_is_applied(tmp_path, zone):
    _, days, _ = one_column(tmp_path, [f"Jan {n + 1:02} 1971 07:00:00 {zone}" for n in range(20)])
    assert days.tolist() == [365.25 + n for n in range(20)]


def test_with_points_the_day_comes_first(tmp_path):
    assert one_column(tmp_path, ["01.02.1970", "02.02.1970"] * 9)[1][:2].tolist() == [31, 32]


def test_years_are_inputs_and_ids_are_not(tmp_path):
    _, years, notes = one_column(tmp_path, range(1900, 2020), "Jahr")
    assert years.tolist() == list(range(1900, 2020)) and notes == ()
    cells = [5000 + min(n, 198) for n in range(200)]
    data, _, notes = one_column(tmp_path, cells, "customer_id")
    assert data.schema.identifiers == ("customer_id",) and "customer_id" in notes[0]
    assert "--ignore Kundennummer, or use with --numbers" in refused(one_column, tmp_path, cells, "Kundennummer")
    assert as_released(one_column(tmp_path, range(1900, 2020), "Jahr")[0], 2).schema.identifiers == ("Jahr",)


LATE = {
    "words in an empty column": lambda n: "yes" * (200 < n < 300),
    "dates in an empty column": lambda n: f"2024-01-{n % 28 + 1:02}" * (200 < n < 300),
    "numbers among words": lambda n: n % 90 / 2 if 100 < n < 350 or 550 < n < 750 else "unknown",
    "words among numbers": lambda n: "abcdefghijklmnop"[n % 16] if 100 < n < 350 or 550 < n < 750 else n % 3,
    "one word": lambda n: "n.d." if n == 300 else n % 40,
    "a day above 12": lambda n: f"{13 if n == 300 else n % 12 + 1}/0{n % 7 + 1}/2024",
    "decimal commas": lambda n: "1,5" if n == 300 else n % 40,
    "numbers that repeat": lambda n: n % 450 + 1,
    "names that repeat": lambda n: f"shop {n % 170}",
    "names that differ": lambda n: f"shop {n}" if 100 < n < 350 or 550 < n < 850 else "none yet",
}


@pytest.mark.thorough
@pytest.mark.parametrize("cell", LATE)
def test_a_large_table_is_read_as_a_small_one(tmp_path, cell, request, monkeypatch):
    cells = [LATE[cell](n) for n in range(900)]
    name = "name" if cell == "names that differ" else "x"
    small, values, notes = one_column(tmp_path, cells, name)
    request.getfixturevalue("large")
    (tmp_path / "large").mkdir()
    data, same_values, same_notes = one_column(tmp_path / "large", cells, name)
    assert (data.schema.columns, same_notes) == (small.schema.columns, notes)
    np.testing.assert_array_equal(same_values, values)


def test_a_target_is_judged_by_all_its_cells(tmp_path, large):
    rows = [[n % 7, n / 8 if 100 < n < 350 else n % 2] for n in range(900)]
    assert load(write_table(tmp_path / "a.csv", [["x", "y"], *rows])).classes is None


def test_classes_and_thousands_that_the_sample_lacks(tmp_path, large):
    rows = [[n % 7, n * 37 % 150] for n in range(900)]
    assert load(write_table(tmp_path / "a.csv", [["x", "y"], *rows])).classes == 150
    cells = [f"2.{n}" if 200 < n < 300 else 100 + n % 50 for n in range(900)]
    assert "can be read in two ways" in refused(one_column, tmp_path, cells, separator=";")


def test_a_second_round_keeps_the_notes(tmp_path, large):
    write_table(
        tmp_path / "train.csv", [["x", "y"], *(["none yet" if n == 300 else n % 40, "pq"[n % 2]] for n in range(900))]
    )
    write_table(tmp_path / "test.csv", [["x", "z"], *([n, n] for n in range(20))])
    assert "test.csv has no y, and is not used" in "".join(load(tmp_path).report.notes)


@pytest.mark.parametrize(("separator", "decimal"), [(",", "."), (";", ",")])
def test_a_wide_table_has_the_numbers_of_pandas(tmp_path, monkeypatch, separator, decimal):
    monkeypatch.setattr(delimited, "WIDE", 60)
    monkeypatch.setattr(delimited, "WHOLE", 0)
    numbers = np.random.default_rng(0).lognormal(size=(60, 80)).round(3)
    frame = pd.DataFrame(numbers, columns=[f"g{k:02}" for k in range(80)]).assign(y=["p", "q"] * 30)
    frame.to_csv(path := tmp_path / "a.csv", sep=separator, decimal=decimal, index=False)
    np.testing.assert_array_equal(load(path, schema=load(path).schema).test_inputs[:], numbers)


def test_thinned_counts_keep_the_proportions():
    counts = ThinnedCounts(500)
    for start in range(0, 60_000, 1000):
        counts.add(Counter(f"id{n % 20_000}" for n in range(start, start + 1000)), {"unknown": 1000})
    found = counts.result()
    assert 200 < len(found) <= 501 and set(found.values()) == {3, found["unknown"]}
    assert found["unknown"] / found.total() == pytest.approx(0.5, abs=0.05)


def test_a_wide_table_gets_few_notes(tmp_path):
    rows = [[*(n * k % 7 if k % 2 else None for k in range(600)), "pq"[n % 2]] for n in range(20)]
    data = load(write_table(tmp_path / "a.csv", [[*(f"g{k}" for k in range(600)), "label"], *rows]))
    assert data.shape == (300,) and data.report.notes[6:] == ("295 more columns are empty",)


def test_a_note_is_one_line(tmp_path):
    assert notes_of(one_column(tmp_path, ["", 1, 2] * 9, '"height\nin cm"')[0]) == (
        "missing cells: 9 of height\\nin cm",
    )


def remarks(tmp_path, remark, name="comment"):
    rows = [[n * 13 % 40 / 10, remark(n), n * 13 % 40 / 7] for n in range(400)]
    return write_table(tmp_path / "a.csv", [["rain", name, "y"], *rows])


@pytest.mark.parametrize("name", ["comment", "text"])
def test_remarks_do_not_displace_the_numbers(tmp_path, name):
    data = load(remarks(tmp_path, lambda n: f"the sensor was cleaned on day {n % 3}" * (n % 40 == 0), name))
    assert data.kind == "features" and as_released(data, 2).kind == "texts"


def test_texts_beside_numbers_are_asked_about(tmp_path):
    path = remarks(tmp_path, lambda n: f"the sensor was cleaned on day {n}")
    assert refused(load, path).endswith(
        "--inputs comment trains on the text, and --ignore comment on the other columns"
    )
    assert (load(path, inputs="comment").kind, load(path, ignore="comment").kind) == ("texts", "features")


@pytest.mark.parametrize("highest", [5, 100])
def test_scores_are_not_turned_into_likes(tmp_path, highest):
    rows = np.random.default_rng(0).integers(1, [20, 20, highest + 1], (400, 3))
    path = write_table(tmp_path / "a.csv", [["student", "item", "score"], *rows])
    assert load(path, target="score").kind == "features"
    if highest == 5:
        assert load(path).kind == "table"
    else:
        assert "--target score predicts it as it is, and --model dlrm" in refused(load, path)
        assert "% of the rows count as liked" in "".join(load("ratings", path).report.notes)


NO_PROSE = {
    "libsvm": "".join(f"{'+-'[n % 2]}1 1:0.{n} {2 + n % 5}:1 {'9:3' * (n % 3 == 0)}\n" for n in range(200)),
    "ARFF": "% about\n" * 2000 + "@RELATION r\n@attribute v numeric\n@data\n" + "0.5,a\n" * 99,
    "fastText": "".join(f"__label__{n % 2} a text of some words\n" for n in range(99)),
    "HTML": pd.DataFrame({"a": range(99), "b": "x"}).to_html(),
    "ids of tokens": "".join(" ".join(map(str, range(n, 2 * n))) + "\n" for n in range(5, 99)),
}


@pytest.mark.parametrize("syntax", NO_PROSE)
def test_a_file_that_is_plainly_no_prose_is_not_learnt_as_such(tmp_path, syntax):
    (tmp_path / "in").mkdir()
    (path := tmp_path / "in/a.txt").write_text(NO_PROSE[syntax])
    for source in (path, path.parent):
        for options in ({}, {"kinds": ("text",)}):
            line = refused(load, source, **options)
            assert syntax in line and line.endswith(f"--data text --data-dir {source}")
    assert syntax in load("text", path).report.notes[0]


def test_tables_without_their_ending_are_tables(tmp_path):
    (tmp_path / "a.txt").write_text("\n" + "".join(f'{{ "text": "tale number {n} of many" }}\n' for n in range(99)))
    assert b"{" not in bytes(load(tmp_path / "a.txt", sequence=32).batch(slice(None))[0].astype(np.uint8))
    write_table(
        tmp_path / "b.txt", [["cap", "smell", "class"], *(["xf"[n % 2], "pan"[n % 3], "ep"[n % 2]] for n in range(99))]
    )
    assert load(tmp_path / "b.txt").kind == "features"


def test_prose_verse_and_code_are_text(tmp_path):
    texts = [
        "Row, row, row your boat\nGently, down, the stream\n" * 99,
        json.__doc__,
        inspect.getsource(json.decoder),
    ]
    for number, text in enumerate(texts):
        (tmp_path / f"{number}.txt").write_text(text)
        data = load(tmp_path / f"{number}.txt", sequence=16, kinds=("text",))
        assert (data.report.format, data.report.notes) == ("plain text", ())
