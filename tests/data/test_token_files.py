"""A token file gives its tokens, whatever their width; or it is refused with a line that names the width."""

import gzip
import json
import os
import struct
from dataclasses import replace
from pydoc_data.topics import topics

import numpy as np
import pytest
from published import write_model
from refusals import refused

from mpitrain.data import load, preprocessing_of
from mpitrain.errors import UsageError

WIDE = np.random.default_rng(0).integers(0, 128_256, 1003)


def tokens_in(path, **options):
    """Return the tokens of the first window."""
    return load(path, sequence=64, **options).batch(np.array([0]))[0][0].tolist()


def write_megatron(folder, tokens):
    tokens.tofile(folder / "web_text_document.bin")
    code = {"uint16": 8, "int32": 4}[tokens.dtype.name]
    (folder / "web_text_document.idx").write_bytes(b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, code, 1, 2) + bytes(28))


def write_packed(folder, tokens):
    code = {"uint16": 8, "int32": 4}[tokens.dtype.name]
    (folder / "web_0000.bin").write_bytes(b"LITPKDS" + struct.pack("<QBQ", 1, code, len(tokens)) + tokens.tobytes())


def write_litdata(folder, tokens):
    """Two items, as `litdata.optimize` writes them with a `TokensLoader`."""
    header = np.array([2, 16, 16 + 500 * tokens.itemsize, 16 + tokens.nbytes], "<u4")
    (folder / "chunk-0-0.bin").write_bytes(header.tobytes() + tokens.tobytes())
    chunk = {"chunk_bytes": 16 + tokens.nbytes, "chunk_size": 2, "dim": len(tokens), "filename": "chunk-0-0.bin"}
    config = {"data_format": [f"no_header_tensor:{ {'uint16': 20, 'int32': 16}[tokens.dtype.name] }"]}
    (folder / "index.json").write_text(json.dumps({"chunks": [chunk], "config": config}))


def write_llm_c(folder, tokens):
    header = np.zeros(256, "<i4")
    header[:3] = (20240520, 1, len(tokens)) if tokens.itemsize == 2 else (20240801, 7, len(tokens))
    (folder / "web_000001.bin").write_bytes(header.tobytes() + tokens.tobytes())


@pytest.mark.parametrize("dtype", ["uint16", "int32"])
@pytest.mark.parametrize("write", [write_megatron, write_packed, write_litdata, write_llm_c])
def test_a_header_or_an_index_gives_the_type(tmp_path, write, dtype):
    write(tmp_path, tokens := WIDE.astype(dtype))
    (file,) = tmp_path.glob("*.bin")
    assert tokens_in(tmp_path) == tokens_in(file) == tokens[:64].tolist()
    file.write_bytes(file.read_bytes()[:-1])
    assert "; is it a whole token file of " in refused(load, file)


@pytest.mark.parametrize("vocabulary", [4, 256, 50_257, 128_256, 262_144])
@pytest.mark.parametrize("bits", [32, 64])
def test_a_bare_file_with_wider_tokens_needs_their_width(tmp_path, bits, vocabulary):
    (tokens := np.random.default_rng(0).integers(0, vocabulary, 1003)).astype(f"<i{bits // 8}").tofile(
        tmp_path / "a.bin"
    )
    assert f"seem to have {bits} bits, expected 16 in a file without a header" in refused(load, tmp_path / "a.bin")
    assert tokens_in(tmp_path / "a.bin", token_bits=bits) == tokens[:64].tolist()
    assert tokens_in(tmp_path / "a.bin", token_bits=16)[:2] == [tokens[0] % 65536, tokens[0] // 65536]


PROSE = np.frombuffer(" ".join(topics.values()).encode()[:5001], np.uint8)


@pytest.mark.parametrize("tokens", [PROSE, PROSE[1:], WIDE % 4, WIDE % 65], ids=["odd", "even", "DNA", "letters"])
def test_a_bare_file_of_bytes_needs_their_width(tmp_path, tokens):
    tokens.astype(np.uint8).tofile(tmp_path / "a.bin")
    assert "seem to have 8 bits, expected 16 in a file without a header" in refused(load, tmp_path / "a.bin")
    assert tokens_in(tmp_path / "a.bin", token_bits=8) == tokens[:64].tolist()


def test_bytes_need_no_option_for_a_run_on_bytes(tmp_path):
    PROSE.tofile(tmp_path / "a.bin")
    schema = load(tmp_path / "a.bin", sequence=64, token_bits=8).schema
    assert load(tmp_path / "a.bin", schema=schema).test_batch(slice(0, 1))[0][0].tolist() == PROSE[:64].tolist()


@pytest.mark.parametrize(
    "tokens",
    [
        WIDE % 65_536,
        WIDE % 60_000,
        WIDE % 257,
        WIDE % 3 * 257,
        PROSE,
        np.where(WIDE % 10, 0, WIDE % 50_257),
        np.where(WIDE % 10, 65_535, WIDE % 300),
        np.random.default_rng(0).permutation(65_536)[PROSE],
        np.concatenate([[55_434, 308], WIDE % 60_000]),
    ],
    ids=["all", "most", "bytes and one", "equal halves", "prose", "zeros", "ones", "shuffled", "like a header"],
)
def test_tokens_of_16_bits_are_read_however_they_are_distributed(tmp_path, tokens):
    tokens.astype("<u2").tofile(tmp_path / "a.bin")
    assert tokens_in(tmp_path / "a.bin") == tokens[:64].tolist()


def test_a_run_that_has_paired_bytes_goes_on_so(here, tmp_path):
    (np.random.default_rng(0).integers(0, 4, 1000)).astype(np.uint8).tofile(tmp_path / "a.bin")
    assert here("--data", "a.bin", "--sequence", 8, "--steps", 1, "--folder", "run", "--token-bits", 16)[0] == 0
    config = tmp_path / "run/config.toml"
    config.write_text(config.read_text().replace("token-bits = 16\n", ""))  # as when this was the default
    assert here("--resume", "run", "--steps", 2)[0] == here("eval", "run")[0] == 0


@pytest.mark.parametrize("bits", [None, 16])
@pytest.mark.parametrize("magic", [20240522, 20240326, 20240327, 20240328, 20240527, 20240803])
def test_the_other_files_of_llm_c_are_no_text(tmp_path, magic, bits):
    """The numbers are those of its questions, weights, activations, tokenizers, states, and weights of Llama."""
    header = np.zeros(256, "<i4")
    header[:4] = magic, 1, 1003, 200
    (tmp_path / "a.bin").write_bytes(header.tobytes() + WIDE.astype("<u2").tobytes())
    assert f"a file of llm.c that holds no text (magic number {magic})" in refused(load, tmp_path, token_bits=bits)


@pytest.mark.parametrize("has_lists", [False, True], ids=["OLMo", "dolma"])
@pytest.mark.parametrize("bits", [16, 32])
def test_shards_named_npy_without_a_header_need_their_width(tmp_path, bits, has_lists):
    tokens = np.concatenate([[640], WIDE % 50_257, WIDE % 300, [0]]).astype(
        f"<u{bits // 8}"
    )  # 640 is how a pickle begins
    for number, shard in enumerate(np.split(tokens, 2)):
        shard.tofile(tmp_path / f"part-{number}-00000.npy")
        if has_lists:
            (tmp_path / f"part-{number}-00000.csv.gz").write_bytes(gzip.compress(b"0,500,one,web.json.gz,1\n"))
    for path in (tmp_path, tmp_path / "*", tmp_path / "*.npy", tmp_path / "part-0-00000.npy"):
        assert tokens_in(path, token_bits=bits) == tokens[:64].tolist()
    tokens[1:1005].tofile(tmp_path / "part-0-00000.npy")
    for path in (tmp_path, tmp_path / "*", tmp_path / "*.npy", tmp_path / "part-0-00000.npy"):
        assert "give their width, such as --token-bits 16" in refused(load, path)


def test_negative_padding_does_not_hide_the_width(tmp_path):
    tokens = np.random.default_rng(0).integers(0, 128_256, 1003).astype("<i4")
    tokens[::100] = -100
    tokens.tofile(tmp_path / "a.bin")
    assert "seem to have 32 bits" in refused(load, tmp_path / "a.bin")


@pytest.mark.parametrize("vocabulary", [2, 4, 65, 256, 50_257])
def test_a_bare_file_of_16_bits_is_read_however_small_its_tokens_are(tmp_path, vocabulary):
    (tokens := np.random.default_rng(0).zipf(1.5, 1003) % vocabulary).astype("<u2").tofile(tmp_path / "a.bin")
    assert tokens_in(tmp_path / "a.bin") == tokens[:64].tolist()


@pytest.mark.parametrize("dtype", ["<u2", "<u4"])
def test_a_large_vocabulary_needs_no_option(tmp_path, dtype):
    (tokens := WIDE.astype(dtype)).tofile(tmp_path / "a.bin")
    model = replace(preprocessing_of(write_model(tmp_path / "tiny", "llama"), "next token"), vocabulary=128_256)
    assert tokens_in(tmp_path / "a.bin", preprocessing=model) == tokens[:64].tolist()


def test_the_command_keeps_the_width_for_a_resume_and_for_eval(here, tmp_path):
    (WIDE % 300).astype("<u4").tofile(tmp_path / "a.bin")
    first = "--data", "a.bin", "--sequence", 8, "--steps", 1, "--folder", "run"
    assert here(*first)[0] == 2
    for command in ((*first, "--token-bits", 32), ("--resume", "run", "--steps", 2), ("eval", "run")):
        code, _, errors = here(*command)
        assert code == 0, errors


def write_shards(folder, ending, dtype="uint16"):
    """Write two shards to train on and one to hold out. Return the tokens of these parts."""
    folder.mkdir()
    shards = np.split((WIDE[:999] % 50_257).astype(dtype), [400, 700])
    for name, tokens in zip(("web_train_1", "web_train_2", "web_val_0"), shards, strict=True):
        (np.save if ending == "npy" else lambda path, tokens: tokens.tofile(path))(folder / f"{name}.{ending}", tokens)
    return np.concatenate(shards[:2]), shards[2]


@pytest.mark.parametrize(
    ("ending", "dtype", "pattern"),
    [("npy", "uint16", ""), ("npy", "int32", "web_*.npy"), ("npy", "int64", "*"), ("bin", "uint16", "*.bin")],
)
def test_shards_are_one_text_and_those_named_val_are_held_out(tmp_path, ending, dtype, pattern):
    train, held = write_shards(tmp_path / "web", ending, dtype)
    samples = load(tmp_path / "web" / pattern, sequence=64)
    inputs, targets = samples.batch(np.arange(samples.count))  # the seventh window is of two files
    assert (inputs.ravel().tolist(), targets.ravel().tolist()) == (train[:640].tolist(), train[1:641].tolist())
    assert samples.test_batch(slice(0, samples.test_count))[0].ravel().tolist() == held[:256].tolist()


def test_vectors_of_inputs_and_labels_are_no_tokens(tmp_path):
    np.save(tmp_path / "x.npy", WIDE)
    np.save(tmp_path / "y.npy", WIDE % 2)
    assert load(tmp_path).kind == "features"


def test_a_shard_that_is_no_vector_of_integers_is_named(here, tmp_path):
    write_shards(tmp_path / "web", "npy")
    np.save(tmp_path / "web/web_train_2.npy", np.zeros((2, 50), np.float32))
    code, _, err = here("--model", "gpt", "--data", "web")
    assert code == 2 and "web_train_2.npy: an array (2, 50) of float32, expected tokens: one vector of integers" in err


def test_more_shards_than_a_process_may_open_are_read(tmp_path):
    for number in range(600):
        np.full(20, number, np.uint16).tofile(tmp_path / f"{number:03}.bin")
    before = len(os.listdir("/proc/self/fd"))
    samples = load(tmp_path, sequence=20)
    assert samples.batch(np.arange(500))[0][:, 0].tolist() == list(range(500))
    assert len(os.listdir("/proc/self/fd")) - before < 300


def test_a_wrong_token_that_the_start_has_not_seen_is_named_by_its_file(tmp_path):
    (tmp_path / "web").mkdir()
    for number in range(100):  # of which the start looks at every second
        np.full(20, 60_000 if number == 1 else 3, np.uint16).tofile(tmp_path / f"web/{number:03}.bin")
    model = {"type": "WordLevel", "vocab": dict(zip("abcd", range(4), strict=True)), "unk_token": "a"}
    (tmp_path / "tokenizer.json").write_text(json.dumps({"version": "1.0", "model": model}))
    samples = load(tmp_path / "web", sequence=10, tokenizer=str(tmp_path / "tokenizer.json"))
    with pytest.raises(UsageError, match=r"001\.bin: token 60,000, expected ids below"):
        samples.batch(np.array([2]))


@pytest.mark.parametrize(
    ("other", "numbers", "text"),
    [
        ("web_mask_1.npy", np.ones(300, int), "web_train_1.npy is beside web_mask_1.npy, expected shards of one kind"),
        (
            "web_val_1.bin",
            np.ones(300, np.uint16),
            "web_train_1.npy is beside web_val_1.bin, expected shards of one kind",
        ),
        ("web_train_3.npy", np.full(300, -100, np.int16), "web_train_3.npy: a negative number"),
    ],
)
def test_files_that_may_be_no_shards_are_neither_read_nor_dropped(here, tmp_path, other, numbers, text):
    write_shards(tmp_path / "web", "npy")
    np.save(f"web/{other}", numbers) if other.endswith("npy") else numbers.tofile(f"web/{other}")
    code, _, err = here("--model", "gpt", "--data", "web")
    assert code == 2 and text in err
