"""A cache of the hub without its list of files serves only for data that need none of the files that it may lack."""

import shutil

import pytest
from published import write_model

from mpitrain.data import load
from mpitrain.errors import UsageError
from mpitrain.models.published.source import Published

pytest.importorskip("tokenizers")


def test_a_file_that_may_be_missing_is_refused_for_the_data_that_need_it(tmp_path):
    write_model(folder := tmp_path / "models--our--tiny/snapshots/1234", "llama")
    (folder / "tokenizer_config.json").unlink()
    (text := tmp_path / "text.txt").write_text("a b " * 500)
    (pairs := tmp_path / "pairs.jsonl").write_text('{"prompt": "a", "completion": "b"}\n' * 20)

    def read(data, folder=folder):
        return load(data, preprocessing=Published(folder, "our/tiny").preprocessing, sequence=8)

    with pytest.raises(UsageError, match=r"1234: the cache has no tokenizer_config\.json, and the hub does not"):
        read(text)
    (folder / "tokenizer_config.json").write_text("{}")
    read(text)
    with pytest.raises(UsageError, match=r"the cache has no chat_template\.jinja, .* give a copy of that folder$"):
        read(pairs)
    read(pairs, shutil.copytree(folder, tmp_path / "copy"))
    (absent := folder.parents[1] / ".no_exist/1234").mkdir(parents=True)  # as huggingface_hub notes it
    (absent / "chat_template.jinja").touch()
    read(pairs)
