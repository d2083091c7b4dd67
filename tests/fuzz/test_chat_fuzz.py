"""Damaged templates, messages and settings of a tokenizer are read or refused in one line: nothing else happens."""

import json
import random
import re
from contextlib import suppress

import pytest
from chat_templates import STYLES, marked, plain
from model_inputs import chat, write_json, write_lines, write_text_model

from mpitrain.data import load, preprocessing_of
from mpitrain.data.text.prompts import Prompting
from mpitrain.errors import UsageError

pytestmark = pytest.mark.thorough

ODD = [None, True, 0, -1, 1e400, "", " ", "[", "{}", "[1]", "\ud800", [], {}, [None], [[]], {"content": 1}, {"a": {}}]
CODE = ["* 10**9", "| list", "[0]", "range(99999)", "messages", "tools", "loop", "none", "", "not", ".x", "~ m"]
CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{"a": 1}'}}
RECORD = {
    "messages": [
        *chat([{"type": "text", "text": "why"}]),
        {"role": "assistant", "content": "", "tool_calls": [CALL], "weight": 1},
        {"from": "function_call", "value": json.dumps(CALL["function"])},
        {"role": "tool", "content": "yes"},
        {"role": "assistant", "content": "good", "reasoning_content": "long"},
    ],
    "tools": [{"name": "f", "parameters": {"properties": {"a": None}}}],
    "chosen": "bad",
}
SETTINGS = {
    "tokenizer_class": "LlamaTokenizer",
    "eos_token": {"content": "</s>", "lstrip": False},
    "extra_special_tokens": ["<|im_end|>"],
    "added_tokens_decoder": {"30": {"content": "<|im_start|>", "special": True}},
    "model_input_names": ["input_ids"],
}


def damaged(value, draw):
    """Return a value of JSON in which one part is replaced by an odd one."""
    if not (isinstance(value, dict | list) and value) or draw.random() < 0.1:
        return draw.choice(ODD)
    key, copy = draw.choice(list(value) if isinstance(value, dict) else range(len(value))), value.copy()
    copy[key] = damaged(value[key], draw)
    return copy


@pytest.mark.parametrize("seed", range(4))
def test_nothing_but_a_refusal_goes_wrong(seed, tmp_path):
    draw = random.Random(seed)
    for number in range(150):
        folder, template = tmp_path / str(number), draw.choice([plain, marked])(draw.choice([*STYLES.values()]))
        what = draw.choice(["template", "record", "record", "settings", "tokenizer"])
        if what == "template":
            word = draw.choice([*re.finditer(r"[\w.]+", template)])
            template = template[: draw.choice(word.span())] + f" {draw.choice(CODE)} " + template[word.end() :]
        write_text_model(folder)
        settings = SETTINGS | {"chat_template": template}
        write_json(folder / "tokenizer_config.json", damaged(settings, draw) if what == "settings" else settings)
        if what == "tokenizer":
            write_json(folder / "tokenizer.json", damaged(json.loads((folder / "tokenizer.json").read_text()), draw))
        path = write_lines(folder / "a.jsonl", [RECORD, damaged(RECORD, draw) if what == "record" else RECORD])
        with suppress(UsageError):
            samples = load(path, preprocessing=preprocessing_of(folder, "next token"))
            samples.batch(slice(None))
            Prompting(samples.schema).ends()
            Prompting(samples.schema).ids({"prompt": "why"}, "prompt")
