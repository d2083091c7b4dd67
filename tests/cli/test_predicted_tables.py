"""`predict -o` writes the table that its ending names, and that pandas reads back."""

import json

import numpy as np
import openpyxl
import pandas as pd
import pytest
from own_files import write_table
from refusals import refused

from mpitrain.inference.outputs.table_output import OutputTable
from mpitrain.inference.outputs.table_output import write_table as write_output

NAMES = ["=1+1", "007", "#REF!", "a\tb"]


@pytest.mark.thorough
def test_each_table_has_the_same_predictions(here, tmp_path):
    write_table(tmp_path / "a.csv", [["x", "label"], *([n % 4 + n / 999, NAMES[n % 4]] for n in range(80))])
    assert here("--data", "a.csv", "--folder", "run", "--epochs", 2)[0] == 0
    for name in ("p.csv", "p.TSV", "p.xlsx", "p.parquet", "p.jsonl", "p.out"):
        assert here("predict", "run", "a.csv", "-o", name)[0] == 0
    table, outputs = pd.read_parquet(tmp_path / "p.parquet"), np.load(tmp_path / "p.out")
    assert list(table["label"]) == [sorted(NAMES)[best] for best in outputs.argmax(axis=1)]
    assert np.allclose(table["probability"], np.exp(outputs).max(axis=1) / np.exp(outputs).sum(axis=1), atol=1e-4)
    assert list(map(json.loads, (tmp_path / "p.jsonl").read_text().splitlines())) == table.to_dict("records")
    assert pd.read_excel(tmp_path / "p.xlsx").shape == (80, 3)
    assert pd.read_csv(tmp_path / "p.TSV", sep="\t").equals(pd.read_csv(tmp_path / "p.csv"))


def test_text_stays_text(tmp_path):
    table = OutputTable(["=a", "=a"], [str, float], [[name, "0.5"] for name in NAMES] + [["\x1b\udcff", "nan"]], 5)
    for name in ("a.xlsx", "a.tsv", "a.jsonl", "a.parquet"):
        write_output(tmp_path / name, table)
    sheet = openpyxl.load_workbook(tmp_path / "a.xlsx").active
    texts = ["=a", *NAMES, "\\x1b\\udcff"]
    assert [(cell.value, cell.data_type) for cell in sheet["A"]] == [(text, "s") for text in texts]
    assert [cell.value for cell in sheet["B"]] == ["=a", 0.5, 0.5, 0.5, 0.5, None]
    assert (tmp_path / "a.tsv").read_text().startswith("'=a\t'=a\n'=1+1\t0.5\n007\t")
    assert (tmp_path / "a.jsonl").read_text().splitlines()[-1] == r'{"=a": "\u001b\\udcff", "=a_": null}'
    assert list(pd.read_parquet(tmp_path / "a.parquet")["=a"][:4]) == NAMES


def test_a_sheet_has_only_so_many_rows(tmp_path):
    path = tmp_path / "a.xlsx"
    assert refused(write_output, path, OutputTable(["a"], [int], [], 1 << 20)) == (
        f"--output {path}: 1,048,576 rows of 1 column, expected at most 1,048,575 of 16,384 for a workbook; write "
        f".csv or .parquet"
    )
    assert list(tmp_path.iterdir()) == []
