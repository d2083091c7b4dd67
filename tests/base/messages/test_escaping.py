"""Users' text stays text in terminals, job scripts and spreadsheets."""

import csv
import io
import json
import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpitrain.base.messages.escaping import csv_text, for_terminal
from mpitrain.cli import main

NAME = "[/late] [bold]:smile:\x1b[2J"
SHOWN = "[/late] [bold]:smile:\\x1b[2J"


def printed(capsys, *arguments):
    with pytest.raises(SystemExit) as end:
        main([*map(str, arguments)])
    return end.value.code, "".join(capsys.readouterr())


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize(
    "command", [("price",), ("scale", "--model", "resnet50"), ("draw", "allreduce", "--html", "x")]
)
def test_the_name_of_a_network_is_shown_as_it_is(capsys, tmp_path, monkeypatch, command):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "net.toml").write_text(f"name = {json.dumps(NAME)}\nalpha = 1e-6\nbeta = 1e-9\ngamma = 0\n")
    code, text = printed(capsys, *command, "--network", "net.toml")
    assert (code, "\x1b" in text, SHOWN in text) == (0, False, command[0] != "draw"), text


def test_the_live_bar_still_steers_the_terminal(capsys, tmp_path):
    code, text = printed(capsys, "train", "--steps", 2, "--progress", "live", "--folder", tmp_path / "run")
    assert (code, "\\x1b" in text) == (0, False), text
    assert "\x1b[" in text


def test_a_run_is_one_row_whatever_its_name(capsys, tmp_path):
    (folder := tmp_path / "a\nb\x1b[2J\udcff").mkdir()
    (folder / "metrics.jsonl").touch()
    code, text = printed(capsys, "runs", tmp_path)
    assert (code, len(text.splitlines()), "a\\nb\\x1b[2J\\udcff" in text) == (0, 2, True), text


@pytest.mark.gate
@pytest.mark.thorough(except_for=["name"])
@pytest.mark.parametrize("option", ["--name", "--partition", "--account", "--nodes"])
def test_no_value_ends_its_line_of_a_job_script(capsys, option):
    assert printed(capsys, "submit", "--dry-run", option, "a\ntouch x") == (
        2,
        f"mpitrain: {option} 'a\\ntouch x': expected one line without control characters, for the job script\n",
    )


@pytest.mark.thorough
@given(st.text(st.characters(codec="utf-8")))
def test_json_and_toml_pass_unchanged_in_meaning(text):
    written = for_terminal(json.dumps(text, ensure_ascii=False))
    assert json.loads(written) == tomllib.loads(f"text = {written}")["text"] == text


def test_signs_and_signed_numbers_stay_as_they_are():
    stay, run = (
        ["+", "-", "++", "+/-", "-5", "+1", "-.5", "-1,5", "-2.5E+3", "+5%"],
        ["-2+3", "@x", "+cmd|'/c'!A0", "--1"],
    )
    assert list(csv.reader(io.StringIO(csv_text([stay, run])))) == [stay, [f"'{cell}" for cell in run]]


def test_no_cell_is_a_formula():
    rows = [["=1+1", " @SUM(A1)", "-x", "+x", -1.5, 'a,"b"\nc', None]]
    assert list(csv.reader(io.StringIO(csv_text(rows)))) == [
        ["'=1+1", "' @SUM(A1)", "'-x", "'+x", "-1.5", 'a,"b"\nc', ""]
    ]
