"""Over random tokenizers, settings, templates and texts, a model is trained on the ids that transformers gives it."""

import json
import random

import numpy as np
import pytest
from chat_templates import STYLES, marked, plain
from model_inputs import write_lines

from mpitrain.data import Schema, load, preprocessing_of
from mpitrain.data.text.prompts import Prompting

pytestmark = pytest.mark.torch

LAYOUTS = ("bytes", "llama", "pieces", "unigram")


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))


def read(folder, takes, records, **options):
    """Return the stored schema of a training on the records, and all of them as they are read through it."""
    path = write_lines(folder / f"{len(list(folder.iterdir()))}.jsonl", records)
    schema = Schema.from_json(load(path, preprocessing=preprocessing_of(folder, takes), **options).schema.to_json())
    return schema, load(path, schema=schema).test_batch(slice(None))


def rows(batch):
    """Return the ids of each sample, and for each whether it has a loss."""
    return [
        ([*inputs[mask].tolist(), int(targets[mask][-1])], [0, *counts[mask].astype(int).tolist()])
        for inputs, targets, mask, counts in zip(*batch, strict=True)
    ]


def shown(tokenizer, ids, mask):
    """Return ids as their tokens, with a star before those that have a loss."""
    return ["*" * loss + token for token, loss in zip(tokenizer.convert_ids_to_tokens(ids), mask, strict=True)]


def draw_chat(draw, style):
    from tiny_tokenizers import text

    messages = [{"role": "system", "content": text(draw)}] * (draw.random() < 0.3)
    with_tools = style in ("tools", "named") and draw.random() < 0.6
    for _ in range(draw.randint(1, 3)):
        messages.append({"role": "user", "content": text(draw)})
        if with_tools and draw.random() < 0.6:
            call = {"type": "function", "function": {"name": "f", "arguments": {"a": text(draw), "b": None}}}
            messages.append({"role": "assistant", "content": "", "tool_calls": [call]})
            messages.append({"role": "tool", "content": text(draw)})
        reasoning = {"reasoning_content": text(draw)} if "reasoning" in style else {}
        messages.append({"role": "assistant", "content": text(draw), **reasoning})
    return {"messages": messages, "tools": [{"name": "f", "description": text(draw)}] if with_tools else None}


def as_stored(record):
    """Return a chat as OpenAI's format has it: the arguments of a call are JSON in a string."""
    record = json.loads(json.dumps(record))
    for call in (call for message in record["messages"] for call in message.get("tool_calls", ())):
        call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
    return record


def check_chats(tmp_path, layout, style, draw):
    from tiny_tokenizers import write_tokenizer
    from transformers import AutoTokenizer

    templates = {"default": STYLES["ChatML"], "tool_use": STYLES[style]} if style == "named" else {}
    templates = templates or {"default": STYLES[style]}
    own = {name: (marked if style == "own marks" else plain)(one) for name, one in templates.items()}
    folder = write_tokenizer(tmp_path / style, layout, draw, own)
    theirs, records = AutoTokenizer.from_pretrained(folder), [draw_chat(draw, style) for _ in range(6)]
    schema, batch = read(folder, "next token", [as_stored(record) for record in records])
    expected = []
    for messages, tools in (record.values() for record in records):
        answers = [at for at, message in enumerate(messages) if message["role"] == "assistant"]
        is_rewritten = style == "reasoning of the last turn"
        for at in answers if is_rewritten else answers[-1:]:
            ids = theirs.apply_chat_template(messages[: at + 1], tools, return_dict=False)
            template = marked(templates["tool_use" if tools and style == "named" else "default"])
            found = theirs.apply_chat_template(
                messages[: at + 1], tools, chat_template=template, return_assistant_tokens_mask=True
            )
            assert found["input_ids"] == ids
            mask = np.trim_zeros(found["assistant_masks"], "b")
            if is_rewritten:
                start = len(mask) - mask[::-1].index(0)
                mask = [0] * start + mask[start:]
            expected.append((ids[: len(mask)], mask))
    for ours, (ids, mask) in zip(rows(batch), expected, strict=True):
        assert shown(theirs, *ours) == shown(theirs, ids, mask), style
    assert schema.vocabulary == len(theirs)
    if style != "own marks":
        assert {ids[-1] for ids, _ in expected} | {theirs.eos_token_id} == Prompting(schema).ends(), style
        question = [{"role": "user", "content": "why"}]
        ours = Prompting(schema).ids({"prompt": "why"}, "prompt")
        found = theirs.apply_chat_template(
            [*question, {"role": "assistant", "content": "the film"}],
            chat_template=marked(templates["default"]),
            return_assistant_tokens_mask=True,
        )
        assert ours == found["input_ids"][: found["assistant_masks"].index(1)], style


def check_documents_and_pairs(tmp_path, layout, draw):
    from tiny_tokenizers import text, write_tokenizer
    from transformers import AutoTokenizer

    folder = write_tokenizer(tmp_path / "plain", layout, draw, model_type=draw.choice(["gpt2", "llama"]))
    theirs, texts = AutoTokenizer.from_pretrained(folder), [text(draw, 12).strip() for _ in range(30)]

    def begun(text):
        """Return the ids of a text, without what BERT's tokenizer puts after it."""
        found = theirs(text, return_special_tokens_mask=True)
        return found.input_ids[: len(np.trim_zeros(1 - np.array(found.special_tokens_mask), "b"))]

    _, (inputs, _) = read(folder, "next token", [{"text": one} for one in texts], sequence=4, inputs="text")
    expected = [number for one in texts for number in (*begun(one), theirs.eos_token_id)]
    assert inputs.ravel().tolist() == expected[: inputs.size] and inputs.size >= len(expected) - 4
    pairs = [(text(draw), text(draw)) for _ in range(30)]
    schema, batch = read(folder, "next token", [{"prompt": prompt, "completion": answer} for prompt, answer in pairs])
    for (prompt, answer), (ids, mask) in zip(pairs, rows(batch), strict=True):
        first, whole = begun(prompt), [*begun(prompt + answer), theirs.eos_token_id]
        assert ids[: mask.index(1)] == first == Prompting(schema).ids({"prompt": prompt}, "prompt") and all(
            mask[len(first) :]
        )
        if whole[: len(first)] == first and first[-1] != theirs.unk_token_id:
            assert ids == whole
        elif layout in ("bytes", "llama"):  # a token would reach across, but the model is served with the prompt alone
            assert theirs.decode(ids) == theirs.decode(whole)


def check_whole_texts(tmp_path, layout, draw):
    from tiny_tokenizers import text, write_tokenizer
    from transformers import AutoTokenizer

    folder = write_tokenizer(tmp_path / "whole", layout, draw, model_type="bert")
    theirs = AutoTokenizer.from_pretrained(folder)
    for columns in (["text"], ["premise", "hypothesis"]):
        records = [{name: text(draw).strip() for name in columns} | {"label": "ab"[at % 2]} for at in range(20)]
        _, batch = read(folder, "whole text", records, inputs=columns, target="label", sequence=24)
        ids, types = batch.inputs if len(columns) == 2 else (batch.inputs, 0 * batch.inputs)
        for record, *ours, real in zip(records, ids, types, batch.mask, strict=True):
            expected = theirs(*(record[name] for name in columns), truncation=True, max_length=24)
            assert ours[0][real].tolist() == expected.input_ids
            assert ours[1][real].tolist() == expected.get("token_type_ids", [0] * real.sum())


@pytest.mark.torch(one_in=3)
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.gate), *range(1, 12)])
def test_ids_and_losses_are_those_of_transformers(seed, layout, tmp_path):
    draw = random.Random(f"{seed} {layout}")
    styles = list(STYLES)
    for style in styles if seed else styles[LAYOUTS.index(layout) :: len(LAYOUTS)]:
        check_chats(tmp_path, layout, style, draw)
    check_documents_and_pairs(tmp_path, layout, draw)
    check_whole_texts(tmp_path, layout, draw)


@pytest.mark.parametrize(
    ("model_type", "layout", "named"),
    [(kind, "llama", "LlamaTokenizer") for kind in ("mistral", "mixtral", "phi3")]
    + [(kind, "llama", named) for kind in ("gemma2", "gemma3_text") for named in ("GemmaTokenizer", None)]
    + [
        (kind, "bytes", named)
        for kind in ("qwen2", "qwen3")
        for named in ("LlamaTokenizerFast", "Qwen2Tokenizer", None)
    ]
    + [("qwen2", "bytes", "PreTrainedTokenizerFast"), ("qwen3_moe", "bytes", None), ("olmo2", "bytes", "GPT2Tokenizer")]
    + [("smollm3", "bytes", "PreTrainedTokenizerFast")],
)
@pytest.mark.parametrize("seed", range(3))
def test_each_family_of_decoders_gets_the_class_that_transformers_takes(seed, model_type, layout, named, tmp_path):
    from tiny_tokenizers import text, write_tokenizer
    from tokenizers import Tokenizer
    from transformers import AutoTokenizer

    draw = random.Random(seed)
    folder = write_tokenizer(tmp_path / "tiny", layout, draw, model_type=model_type)
    (folder / "config.json").write_text(json.dumps({"model_type": model_type}))
    settings = json.loads((file := folder / "tokenizer_config.json").read_text()) | {"tokenizer_class": named}
    file.write_text(json.dumps({name: one for name, one in settings.items() if one or name != "tokenizer_class"}))
    ours = Tokenizer.from_str(preprocessing_of(folder, "next token").tokenizer)
    theirs = AutoTokenizer.from_pretrained(folder)
    for one in (text(draw, 12) + " <|im_end|> the end" for _ in range(20)):
        assert ours.encode(one).ids == theirs(one).input_ids
