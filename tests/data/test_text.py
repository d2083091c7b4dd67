"""Windows of text, from memory and from files."""

import gzip
import json
import lzma
import pydoc_data.topics

import numpy as np
import pyarrow as pa
import pytest
import tokenizers
from own_files import write_tokenizer
from pyarrow import parquet
from refusals import refused

from mpitrain.base.messages.escaping import csv_text
from mpitrain.data import load


def text_of(windows):
    return bytes(windows.astype(np.uint8).ravel())


def test_topics_are_the_help_that_this_python_has():
    data = load("topics", sequence=100)
    words = "".join(text for _, text in sorted(pydoc_data.topics.topics.items())).encode()
    inputs, targets = data.batch(slice(None))
    assert words.startswith(text_of(inputs)) and words[1:].startswith(text_of(targets))
    held_out, next_bytes = data.test_batch(slice(None))
    begin = words.rindex(text_of(held_out))
    assert begin == len(words) - len(words) // 10
    assert begin - inputs.size <= 100 and len(words) - begin - held_out.size <= 100  # all but what makes no window
    assert words[begin + 1 :].startswith(text_of(next_bytes))
    assert (data.shape, data.classes, data.predictions) == ((100,), 256, 100)


@pytest.mark.thorough
def test_no_window_to_train_on_reaches_into_the_part_held_out(tmp_path):
    for size in range(50, 131):
        (tmp_path / "text").write_bytes(bytes(range(size)))
        for stride in (1, 3, 4):
            data = load("text", tmp_path / "text", sequence=4, stride=stride)
            inputs, targets = data.batch(slice(None))
            np.testing.assert_array_equal(inputs[:, 0], np.arange(data.count) * stride)
            np.testing.assert_array_equal(targets - inputs, 1)
            border = size - size // 10
            assert border - stride <= targets.max() < border  # and none is left out that would fit
            inputs, targets = data.test_batch(slice(None))
            np.testing.assert_array_equal(inputs.ravel(), border + np.arange(inputs.size))
            assert size - 4 <= targets.max() < size


def test_files_of_a_folder_are_one_text_in_order_of_their_paths(tmp_path):
    (tmp_path / "b").mkdir()
    for path, content in (("c", "6789"), ("a", "012"), ("b/z", "45"), ("b/empty", ""), ("b/a", "3")):
        (tmp_path / path).write_text(content)
    (tmp_path / "d").write_bytes(bytes(range(ord(":"), ord(":") + 60)))
    data = load("text", tmp_path, sequence=3)
    expected = np.arange(ord("0"), ord("0") + 70)
    inputs, targets = data.batch(slice(None))
    np.testing.assert_array_equal(inputs.ravel(), expected[: inputs.size])
    np.testing.assert_array_equal(targets, inputs + 1)
    np.testing.assert_array_equal(data.test_batch(np.array([1]))[0][0], expected[63 + 3 : 63 + 6])


def test_text_that_is_none(tmp_path):
    assert refused(load, "text", tmp_path) == (
        f"{tmp_path}: no text files, expected a text file or a folder of text files"
    )
    file = tmp_path / "file"
    file.write_bytes(b"")
    least = (
        "expected at least 1290, since the last tenth must hold a sequence of 128 and one byte more; "
        "use more text or a shorter sequence"
    )
    assert refused(load, "text", file) == f"{file}: 0 bytes of text, {least}"
    file.write_bytes(bytes(1289))
    assert refused(load, "text", file) == f"{file}: 1289 bytes of text, {least}"
    file.write_bytes(bytes(1290))
    assert load("text", file).test_count == 1
    for stride in (0, 129):
        assert refused(load, "text", file, stride=stride) == f"stride {stride}, expected 1 to the sequence's 128 bytes"
    assert refused(load, "text", tmp_path / "gone") == f"{tmp_path}/gone: no such file, expected a text file"


def test_text_that_goes_meanwhile(tmp_path):
    file = tmp_path / "file"
    file.write_bytes(bytes(100))
    data = load("text", file, sequence=4)
    file.write_bytes(bytes(50))
    assert (
        refused(data.batch, np.array([12]))
        == f"{file}: 50 bytes, expected more: the file has become shorter; start again"
    )
    file.unlink()
    assert refused(data.batch, np.array([12])) == f"{file}: no such file, expected a text file"


# Text by its path.

WORDS = " ".join(np.random.default_rng(0).choice(["the", "quick", "fox", "runs", "to", "Zürich.\n"], 3000))


def everything(path, **options):
    """All ids but the last, through the schema of the same data."""
    schema = load(path, sequence=1, **options).schema
    return load(path, schema=schema, encoding=options.get("encoding")).test_batch(slice(None))[0].ravel().tolist()


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize(
    "content",
    [gzip.compress(WORDS.encode()), lzma.compress(WORDS.encode()), WORDS.encode("utf-8-sig"), WORDS.encode("utf-16")],
    ids=["gzip", "xz", "mark", "utf-16"],
)
def test_packed_and_marked_files_are_the_same_text(tmp_path, content):
    (tmp_path / "text").write_bytes(content)
    assert bytes(everything(tmp_path / "text")) == WORDS.encode()[:-1]


@pytest.mark.parametrize("by_name", [False, True])
def test_hidden_and_binary_files_are_no_text(tmp_path, by_name):
    (tmp_path / ".git").mkdir()
    for name, content in (("a.txt", WORDS.encode()), (".git/config", b"[core]"), ("b.pyc", bytes(range(256)))):
        (tmp_path / name).write_bytes(content)
    data = load("text", tmp_path) if by_name else load(tmp_path)
    assert data.source.size == len(WORDS.encode())
    assert data.report.notes == (
        "1 file passed over as not text: 1 .pyc",
        "hidden files and folders are passed over, such as .git",
    )


@pytest.mark.parametrize("suffix", ["jsonl", "json", "csv", "parquet"])
def test_the_field_of_a_table_is_the_text(tmp_path, suffix):
    texts = [f'{number}: "a", b\nand Zürich, or so' for number in range(30)]
    records, path = [{"id": number, "text": text} for number, text in enumerate(texts)], tmp_path / f"a.{suffix}"
    if suffix == "parquet":
        parquet.write_table(pa.Table.from_pylist(records), path, row_group_size=7)
    elif suffix == "csv":
        path.write_text(csv_text([("id", "text"), *enumerate(texts)]), newline="")
    else:
        path.write_text(json.dumps(records, indent=1) if suffix == "json" else "\n".join(map(json.dumps, records)))
    assert bytes(everything(path)) == "\n".join(texts).encode()


def test_texts_with_labels_are_filled_up_and_cut(tmp_path):
    records = [{"text": "good" * (1 + number % 3), "label": "ab"[number % 2]} for number in range(20)]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
    for number, record in enumerate(records):
        (tmp_path / "folders" / record["label"]).mkdir(parents=True, exist_ok=True)
        (tmp_path / "folders" / record["label"] / f"{number:02}.txt").write_text(record["text"])
    data = load(tmp_path / "a.jsonl", sequence=10)
    assert (data.kind, data.schema.classes, data.cardinalities) == ("texts", ("a", "b"), (257,))
    assert "texts are cut after 10 bytes (the longest has 12); --sequence sets the length" in data.report.notes
    rows = [[*record["text"].encode(), *[256] * 10][:10] for record in records]
    for path, order in (("a.jsonl", range(20)), ("folders", [*range(0, 20, 2), *range(1, 20, 2)])):
        ids, labels = load(tmp_path / path, schema=data.schema).test_batch(slice(None))
        assert (ids.tolist(), labels.tolist()) == ([rows[i] for i in order], [i % 2 for i in order])


@pytest.mark.parametrize(("magic", "dtype"), [(None, "<u2"), (20240520, "<u2"), (20240801, "<u4")])
def test_token_files_of_nanogpt_and_llm_c(tmp_path, magic, dtype):
    for name, ids in (("a_train_1", range(1000, 1050)), ("a_train_2", range(1050, 1101)), ("a_val_0", range(21))):
        header = b"" if magic is None else np.array([magic, 1, len(ids), *[0] * 253], "<i4").tobytes()
        (tmp_path / f"{name}.bin").write_bytes(header + np.array(ids, dtype).tobytes())
    data = load(tmp_path, sequence=20)
    assert data.classes == 1101
    assert data.batch(slice(None))[1].ravel().tolist() == list(range(1001, 1101))
    assert data.test_batch(slice(None))[0].tolist() == [list(range(20))]
    with (tmp_path / "a_val_0.bin").open("ab") as file:
        file.write(b"x")
    assert refused(load, tmp_path).endswith("nanoGPT or llm.c?" if magic is None else "token file of llm.c?")


def test_a_text_has_the_same_tokens_in_pieces_as_in_one(tmp_path, monkeypatch):
    definition = write_tokenizer(tmp_path / "tokenizer.json", WORDS)
    library = tokenizers.Tokenizer.from_file(str(definition))
    expected = (library.compile() if hasattr(library, "compile") else library).encode(WORDS).ids
    monkeypatch.setattr("mpitrain.data.text.corpus.BLOCK", 997)
    (tmp_path / "plain.txt").write_text(WORDS)
    (tmp_path / "western.txt").write_text(WORDS, encoding="cp1252")
    for name, encoding in (("plain.txt", None), ("western.txt", "cp1252")):
        assert everything(tmp_path / name, tokenizer=str(definition), encoding=encoding) == expected[:-1]
    assert "line 1 is not utf-8" in refused(load, tmp_path / "western.txt", tokenizer=str(definition))
    definition.write_text("{}")
    assert refused(load, tmp_path / "plain.txt", tokenizer=str(definition)).startswith(
        f"--tokenizer {definition}: no tokenizer ("
    )
