"""Every column has a role: what the readers decide, what the user hears of it, and that later reads follow it."""

import json

import numpy as np
import pytest
from published import write_model
from refusals import refused
from task_data import write_jsonl, write_task_data

from mpitrain.data import load
from mpitrain.data.account import account_of
from mpitrain.data.readers.tables.table import Table
from mpitrain.data.samples.schema import Schema
from mpitrain.models import pretrained

PAIRS = [{"query": f"how is word{n}", "passage": f"the tea word{n}"} for n in range(12)]
CHATS = [{"prompt": f"how is word{n}", "completion": "the tea is hot"} for n in range(12)]
PLANTS = "id,height,note,kind\n" + "".join(f"{n},{n * 7 % 11 / 2},,{'ab'[n % 2]}\n" for n in range(40))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    return {name: pretrained(write_model(folder / name, name)).published.preprocessing for name in ("bert", "llama")}


@pytest.fixture
def read(models, tmp_path):
    """Writes records or a text, and loads that, perhaps for a tiny model."""

    def run(content, model=None, **options):
        path = tmp_path / ("a.csv" if isinstance(content, str) else "a.jsonl")
        path.write_text(content) if isinstance(content, str) else write_jsonl(path, content)
        return load(path, preprocessing=models.get(model), **options)

    return run


def uses(samples):
    return {role.column: role.use for role in samples.schema.roles}


def with_column(rows, name, values):
    return [row | {name: values[n % len(values)]} for n, row in enumerate(rows)]


@pytest.mark.parametrize(
    ("model", "rows", "options", "expected"),
    [
        ("bert", PAIRS, {}, "input input"),
        ("bert", with_column(PAIRS, "label", [0, 1]), {"inputs": "passage"}, "unused input target"),
        ("bert", [{"tokens": ["tea", "is"], "tags": ["B-X", "O"]}] * 3, {}, "input target"),
        ("llama", CHATS, {}, "input target"),
        ("llama", with_column(CHATS, "worse", ["cold"]), {"target": "completion,worse"}, "input target target"),
        ("llama", [{"text": "the tea is good . " * 9}] * 9, {"sequence": 4}, "input"),
    ],
)
def test_each_task_gives_each_key_a_role(read, model, rows, options, expected):
    samples = read(with_column(rows, "meta", [{"page": 1}]), model, **options)
    assert uses(samples) == dict(zip(rows[0], expected.split(), strict=True)) | {"meta": "unused"}
    assert "not used: " in " ".join(samples.report.notes)
    assert Schema.from_json(samples.schema.to_json()).roles == samples.schema.roles


def test_the_account_has_the_reasons_and_a_sample_as_the_model_gets_it(read):
    *roles, (label, sample) = account_of(samples := read(PLANTS, target="kind"))
    assert roles == [
        ("input", "height"),
        ("target", "kind"),
        ("not used", "id: it only numbers the rows"),
        ("not used", "note: it is empty"),
    ]
    inputs, targets = samples.batch(np.arange(1))[:2]
    assert (label, sample) == ("a sample", f"[{inputs[0, 0]:.3g}] -> {'ab'[targets[0]]}")
    chat = account_of(read([CHATS[0]] * 2, "llama"))[-1][1]
    assert chat == "'user : how is word0 [SEP] assistant : the tea is hot' -> 'the tea is hot [SEP]'"


def test_a_reader_that_forgets_a_column_fails(read, monkeypatch):
    account = Table.account
    monkeypatch.setattr(Table, "account", lambda table, inputs, targets, why: account(table, inputs, targets))
    with pytest.raises(AssertionError, match="the reader has given no role to the columns note"):
        read(PLANTS.replace("id,", "row,", 1), target="kind", ignore="row")


@pytest.mark.parametrize(("model", "rows"), [("bert", PAIRS), ("llama", CHATS)])
@pytest.mark.parametrize("values", [[0, 1], ["yes", "no"], [True, False], [-1, 1]])
def test_a_column_that_says_yes_or_no_is_refused_until_it_is_ignored(read, model, rows, values):
    rows = with_column(rows, "verdict", values)
    assert refused(read, rows, model).endswith("remove those, or learn all with --ignore verdict")
    assert "verdict" not in " ".join(read(rows, model, ignore="verdict").report.notes)


def test_pairs_with_scores_are_refused(read):
    assert "--ignore similarity" in refused(read, with_column(PAIRS, "similarity", [0.25, 0.5, 1]), "bert")


@pytest.mark.parametrize(("model", "rows"), [("bert", PAIRS), ("llama", CHATS)])
@pytest.mark.parametrize("values", [["good", "fair", "bad"], ["x", None], [-1]])
def test_a_column_that_may_mark_rows_as_wrong_gets_a_warning_until_it_is_ignored(read, model, rows, values):
    rows = with_column(rows, "verdict", values)
    (warning,) = (note for note in read(rows, model).report.notes if "has no effect" in note)
    assert warning.startswith("column verdict (") and warning.endswith("; --ignore verdict confirms")
    assert "verdict" not in " ".join(read(rows, model, ignore="verdict").report.notes)


def test_ids_and_lengths_get_none(read):
    rows = with_column(with_column(PAIRS, "topic", [100, 101, 102]), "tokens", [5, 30, 17])
    assert "has no effect" not in " ".join(read(rows, "bert").report.notes)


def test_more_text_beside_pairs_gets_the_command_that_learns_it(read):
    rows = with_column(PAIRS, "distractor", [f"the soup word{n}" for n in range(5)])
    assert "--inputs query passage distractor adds it" in " ".join(read(rows, "bert").report.notes)
    assert uses(read(rows, "bert", inputs=["query", "passage", "distractor"]))["distractor"] == "input"


def test_a_key_in_two_cases_is_one_column_unless_a_row_has_both(read):
    rows = [{"size" if n % 3 else "Size": n / 2, "y": n / 3} for n in range(30)]
    samples = read(rows, target="y")
    assert uses(samples) == {"Size": "input", "y": "target"} and samples.shape == (1,)
    both = read([{"t": n * 7 % 11 / 2, "T": n / 2, "y": n / 3} for n in range(30)], target="y")
    assert uses(both) == {"t": "input", "T": "input", "y": "target"}


def test_each_file_of_a_folder_keeps_its_decimal_mark(tmp_path):
    for name, separator, mark in (("a", ",", "."), ("b", ";", ",")):
        rows = [f"{n}{mark}25{separator}{'ab'[n % 2]}" for n in range(20)]
        (tmp_path / f"{name}.csv").write_text("\n".join([f"size{separator}kind", *rows]))
    samples = load(tmp_path, target="kind")
    inputs = load(tmp_path, schema=samples.schema).test_batch(slice(40))[0]
    assert inputs.shape == (40, 1) and inputs[:20].tolist() == inputs[20:].tolist()


@pytest.mark.parametrize(("first", "second"), [("1,{:03}.5", "2,{:03}"), ("1.{:03},5", "2.{:03}")])
def test_marks_for_thousands_are_no_second_decimal_mark(tmp_path, first, second):
    for name, form in (("a", first), ("b", second)):
        rows = [f"{form.format(7 * n)};{name}" for n in range(20)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["size;kind", *rows]))
    assert 1400 < load(tmp_path, target="kind").schema.mean[0] < 1700


@pytest.mark.thorough
def test_a_training_prints_the_account_once_and_stores_the_roles(here, tmp_path):
    write_task_data(tmp_path)
    write_model(tmp_path / "tiny", "bert")
    code, out, _ = here("--model", "tiny", "--data", "tags.conll", "--steps", 1, "--folder", "run")
    assert code == 0 and "input: column 1\ntarget: column 3\nnot used: column 2: neither the words nor" in out
    (stored,) = (tmp_path / "run/checkpoints").rglob("schema.json")
    assert [use for _, use, _ in json.loads(stored.read_text())["roles"]] == ["input", "unused", "target"]
    assert "a sample" in out and "a sample" not in here("--resume", "run", "--steps", 2)[1]
