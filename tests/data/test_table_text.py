"""Tables in text files: encodings, comments, titles, and the cells that pyarrow finds in them."""

import csv
import io

import numpy as np
import openpyxl
import pandas as pd
import pytest
from refusals import refused

from mpitrain.cli import main
from mpitrain.data import load
from mpitrain.data.editions import Rules
from mpitrain.data.readers.tables import delimited, lines
from mpitrain.data.readers.tables.cells import as_coded
from mpitrain.data.readers.tables.csv_cells import Piece
from mpitrain.data.readers.tables.layout import Layout
from mpitrain.data.samples.table_keys import Column

NAMES = ["x", "y", "z", "energy"]
NUMBERS = np.random.default_rng(0).normal(size=(120, 4)).round(3)
ROWS = [" ".join(map(str, row)) for row in NUMBERS]


@pytest.fixture(params=["small", "large"])
def any_size(request, monkeypatch):
    if request.param == "large":
        monkeypatch.setattr(lines, "PIECE", 503)
        monkeypatch.setattr(delimited, "WHOLE", 0)


def cells(path, target="energy", **options):
    """The numbers of a table as they were read, with its inputs in the order of their names."""
    data = load(path, schema=load(path, target=target, **options).schema, **options)
    return [column.name for column in data.schema.columns], np.c_[data.test_inputs[:], data.test_targets[:]].tolist()


EXPECTED = NAMES[:3], NUMBERS.tolist()
HEADER = " ".join(NAMES)
COMMENTED = {
    "a description of the same width": ["# energy of each cell", f"# {HEADER}", *ROWS],
    "a description below the header": [f"# {HEADER}", "# made by our solver", *ROWS],
    "a remark on the target below the header": [f"# {HEADER}", "# energy is in eV", *ROWS],
    "a row of units": [f"#{HEADER}", "# m m m eV", *ROWS],
    "a plain header below a comment": ["# the energy is last", HEADER, *ROWS],
    "hundreds of lines": [*(f"# setting {n} = 1, 2; 3" for n in range(300)), f"# {HEADER}", *ROWS],
    "a restart": [f"# {HEADER}", *ROWS[:60], "# restart from step", "", f"  # {HEADER}", *ROWS[60:], "# end"],
    "rows that are switched off": [HEADER, "#1.5 2 3 4", *ROWS[:60], "# 1 2 3 4", "#-5 6 7 8", *ROWS[60:]],
    "quotes": [HEADER, '# a "short run', *ROWS[:60], '# "restart', *ROWS[60:70], "# it's 5\" wide", *ROWS[70:]],
}


@pytest.mark.thorough(except_for=["large-a restart- ", "small-a description of the same width- "])
@pytest.mark.parametrize("separator", [" ", ",", "\t"])
@pytest.mark.parametrize("form", COMMENTED)
def test_comments_are_passed_over_as_by_numpy(tmp_path, any_size, form, separator):
    text = "\n".join(COMMENTED[form]).replace(" ", separator).replace(f"#{separator}", "# ")
    (path := tmp_path / "a.dat").write_text(text.replace(f"\n{separator * 2}#", "\n  #") + "\n")
    assert cells(path) == EXPECTED


@pytest.mark.parametrize(
    "tags", [["#ff0000", "#00ff00"], ["#a", "b"], ["# Notes on this", "a plain old text"], ['"#a\n# b"', "c"]]
)
def test_a_row_may_begin_with_the_sign_of_a_comment(tmp_path, any_size, tags):
    rows = [f"{tags[n % 2]},{x},{y}" for n, (x, y, *_) in enumerate(NUMBERS)]
    (path := tmp_path / "a.csv").write_text("\n".join(["tag,x,energy", *rows[:50], "# a remark", *rows[50:]]))
    assert [row[-2:] for row in cells(path)[1]] == NUMBERS[:, :2].tolist()
    path.write_text("\n".join(["tag,x,energy", *rows[:50], "#a,b,1,2", *rows[50:]]))
    assert "has 4 cells" in refused(cells, path)


@pytest.mark.parametrize("first", [["3", "4", "5", "#4"], ["clay", "sand", "loam", "# sand"]])
def test_what_may_be_a_comment_or_a_row_is_refused(tmp_path, any_size, first):
    rows = [f"{first[3 if n == 70 else n % 3]},{x},{y}" for n, (x, y, *_) in enumerate(NUMBERS)]
    (path := tmp_path / "a.csv").write_text("\n".join(["kind,x,energy", *rows]))
    assert f"line 72 ({rows[70]!r}) may be a comment or a row" in refused(cells, path)
    kept = load(path, target="energy", keep_rows=True, categories="kind")
    assert kept.count + kept.test_count == 120


@pytest.mark.parametrize("sign", ["", "# "])
def test_a_title_is_never_taken_for_the_header(tmp_path, sign):
    (path := tmp_path / "a.dat").write_text("\n".join([f"{sign}Energy of each cell", *ROWS]))
    assert refused(cells, path).endswith("which has no header: 1, 2, 3, 4")
    path.write_text("\n".join([f"{sign}{HEADER}", f"{sign}final energy second run", *ROWS]))
    assert "lines 1 and 2 both have the name energy" in refused(cells, path)
    path.write_text("\n".join([f"{sign}final energy second run", f"{sign}{HEADER}", *ROWS]))
    assert cells(path, header=2) == EXPECTED


def test_a_column_that_was_constant_has_no_effect(tmp_path):
    frame = pd.DataFrame(NUMBERS, columns=NAMES)
    frame.assign(x=0).to_csv(tmp_path / "a.csv", index=False)
    frame.assign(x=250).to_csv(tmp_path / "b.csv", index=False)
    schema = load(tmp_path / "a.csv", target="energy").schema
    np.testing.assert_array_equal(
        *(load(tmp_path / name, schema=schema).test_batch(slice(9))[0] for name in ("a.csv", "b.csv"))
    )


def test_large_floats_are_numbers(tmp_path):
    pd.DataFrame(NUMBERS, columns=NAMES).assign(x=NUMBERS[:, 0] * 1e19).to_csv(tmp_path / "a.csv", index=False)
    assert cells(tmp_path / "a.csv")[0] == NAMES[:3]


def test_a_commented_header_in_another_order_is_refused(tmp_path, any_size):
    (path := tmp_path / "a.dat").write_text("\n".join([f"# {HEADER}", *ROWS[:60], "# y x z energy", *ROWS[60:]]))
    assert refused(cells, path).startswith(f"{path}: line 62 is the header in another order")


def test_an_error_of_a_spreadsheet_is_a_missing_number(tmp_path, any_size):
    rows = [f"{('#N/A', '#DIV/0!')[n % 2] if n % 25 == 0 else x},{y}" for n, (x, y, *_) in enumerate(NUMBERS)]
    (path := tmp_path / "a.csv").write_text("\n".join(["x,energy", *rows]))
    assert [row[-1] for row in cells(path)[1]] == NUMBERS[:, 1].tolist()


@pytest.mark.parametrize(
    "title", [["Energy"], [None, "energy"], ["Energy", "run 7", None, "May"], ["energy", "of", "each", "cell"]]
)
@pytest.mark.parametrize("ending", ["csv", "xlsx"])
def test_a_title_with_the_name_of_the_target_is_not_the_header(tmp_path, title, ending):
    frame = pd.DataFrame([[*title, None, None, None][:4], NAMES, *NUMBERS.tolist()])
    (frame.to_csv if ending == "csv" else frame.to_excel)(path := tmp_path / f"a.{ending}", header=False, index=False)
    assert cells(path) == EXPECTED


def test_a_title_is_no_header_if_the_header_lacks_the_target_or_all_cells_are_text(tmp_path):
    book = openpyxl.Workbook()
    for row in [["Heat"], NAMES, *NUMBERS.tolist()]:
        book.active.append(row)
    book.save(path := tmp_path / "a.xlsx")
    assert refused(load, path, target="heat").startswith(f"--target heat: expected one of the columns of {path}: x, y")
    (path := tmp_path / "a.csv").write_text("Mood,\nsky,mood\n" + "blue,glad\ngrey,sad\nred,sad\n" * 9)
    assert load(path, target="mood").schema.classes == ("glad", "sad")


TOWNS = {
    "cp1251": ("Казань", "Москва"),
    "cp1250": ("Gdańsk", "Łódź"),
    "gbk": ("上海", "北京"),
    "cp1252": ("Köln", "Zürich"),
}


@pytest.mark.parametrize("encoding", TOWNS)
@pytest.mark.parametrize("ending", ["csv", "jsonl"])
def test_another_encoding_must_be_named_unless_it_has_a_mark(tmp_path, any_size, encoding, ending):
    frame = pd.DataFrame({"rain": NUMBERS[:, 0], "label": ["none"] * 100 + [*TOWNS[encoding]] * 10})
    text = (
        frame.to_csv(index=False)
        if ending == "csv"
        else frame.to_json(None, orient="records", lines=True, force_ascii=False)
    )
    (path := tmp_path / f"a.{ending}").write_text(text, encoding)
    assert refused(load, path) == (
        f"{path}: line {101 + (ending == 'csv')} is not utf-8, expected text in one encoding; name it with --encoding, "
        "such as windows-1252 or cp1251, or save the file as UTF-8"
    )
    assert {*load(path, encoding=encoding).schema.classes} == {"none", *TOWNS[encoding]}
    path.write_text(text, "utf-16")
    assert {*load(path).schema.classes} == {"none", *TOWNS[encoding]}


def test_utf16_without_a_mark_must_be_named(tmp_path):
    (path := tmp_path / "a.csv").write_text("\n".join([HEADER, *ROWS]).replace(" ", ","), "utf-16-le")
    assert refused(cells, path).endswith("needs --encoding utf-16-le")
    assert cells(path, encoding="utf-16-le") == EXPECTED


@pytest.mark.parametrize(("separator", "end"), [("\t ", " "), (" ", " "), (" ", " # of a cell")])
def test_columns_with_spaces_are_those_of_numpy(tmp_path, any_size, separator, end):
    np.savetxt(path := tmp_path / "a.out", NUMBERS, "%14.6e", separator, "\r\n", header=HEADER)
    text = path.read_bytes().split(b"\r")
    path.write_bytes(b"\r".join(line + end.encode() * (n % 9 == 5) for n, line in enumerate(text)))
    assert cells(path) == (NAMES[:3], np.loadtxt(path).tolist())


def test_tables_that_come_split_may_have_any_ending(tmp_path):
    for name, rows in {"train.txt": ROWS[:100], "test.txt": ROWS[100:], "README.txt": ["Runs of our solver."]}.items():
        (tmp_path / name).write_text("\n".join(rows))
    assert load(tmp_path, target="4").test_targets[:].ravel().tolist() == NUMBERS[100:, 3].tolist()


@pytest.mark.parametrize("separator", [",", "\t", ";", "§"])
def test_a_piece_has_the_cells_and_the_lines_that_csv_finds(tmp_path, separator):
    random = np.random.default_rng(0)
    texts = ["a", "b c", 'say "hi"', "x,y;z", "two\nlines", "\r\n\r\nend", "", "é", "#5", "1.5"]
    layout = Layout(separator, True, ["p", "q", "r"], True, 0)
    for _ in range(40):
        rows = random.choice(random.choice(texts, 4), (random.integers(1, 9), 3)).tolist()
        file = io.StringIO()
        style = {"lineterminator": random.choice(["\n", "\r\n"]), "quoting": int(random.integers(2))}
        csv.writer(file, delimiter=separator, **style).writerows(row if random.random() < 0.9 else [] for row in rows)
        reader, expected, before = csv.reader(io.StringIO(file.getvalue(), newline=""), delimiter=separator), [], 0
        for row in reader:
            expected += [(str(before), *row)] * any(row)
            before = reader.line_num
        for read in (Piece.as_text, Piece.as_columns):
            piece = Piece(tmp_path, layout, Rules(), file.getvalue().encode(), str)
            batch = read(piece, dict.fromkeys(range(3), Column("", "text")))
            columns = [[values[code] for code in codes] for codes, values in map(as_coded, batch.cells.values())]
            assert list(zip(map(batch.place, range(batch.rows)), *columns, strict=True)) == expected


@pytest.mark.thorough
def test_a_run_whose_encoding_was_guessed_resumes_once_it_is_named(tmp_path, capsys):
    """Its options are those of a run on the same text in UTF-8."""

    def train(*words):
        with pytest.raises(SystemExit) as end:
            main([*words, "--progress", "none"])
        return end.value.code

    text = pd.DataFrame({"rain": NUMBERS[:, 0], "label": TOWNS["cp1252"] * 60}).to_csv(index=False)
    (path := tmp_path / "a.csv").write_text(text)
    assert train("--data", str(path), "--epochs", "1", "--folder", run := str(tmp_path / "run")) == 0
    path.write_text(text, "cp1252")
    assert train("--resume", run, "--epochs", "2") == 2 and "--encoding" in capsys.readouterr().err
    assert train("--resume", run, "--epochs", "2", "--encoding", "cp1251") == 2
    assert train("--resume", run, "--epochs", "2", "--encoding", "windows-1252") == 0
    assert train("--resume", run, "--epochs", "3") == 0


def test_a_file_named_test_is_never_trained_on(tmp_path):
    for name, rows in {"runs.csv": ROWS[:100], "test.csv": ROWS[100:]}.items():
        (tmp_path / name).write_text("\n".join([HEADER, *rows]).replace(" ", ","))
    assert load(tmp_path, target="energy").test_targets[:].ravel().tolist() == NUMBERS[100:, 3].tolist()
