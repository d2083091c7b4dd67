"""The files with which tiny published models describe their inputs, and data for them."""

import json
import wave

import numpy as np
import tokenizer_json

WORDS = ["the", "a", "film", "book", "is", "was", "good", "bad", "very", "not", "long", "short", "and", "why", "yes"]
TURNS = "{% for m in messages %}<{{ m.role }}> {{ m.content }} </s> {% endfor %}"
TEMPLATE = "{{ bos_token }}" + TURNS + "{% if add_generation_prompt %}<assistant> {% endif %}"
MARKS = {
    "next token": ["<unk>", "<s>", "</s>", "<system>", "<user>", "<assistant>", "<tool>"],
    "whole text": ["[UNK]", "[PAD]", "[CLS]", "[SEP]", "[MASK]"],
}


def write_text_model(folder, takes="next token", **config):
    """Write a tokenizer of whole words, and the `config` beside it. Return the tokens in the order of their ids."""
    tokens = [*MARKS[takes], *WORDS]
    ids, steps = tokenizer_json.numbered(tokens), {"pre_tokenizer": {"type": "WhitespaceSplit"}}
    if takes == "next token":
        model = {"type": "WordLevel", "vocab": ids, "unk_token": "<unk>"}
        single, pair = "<s> $A", "<s> $A <s>:1 $B:1"
        config = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": TEMPLATE} | config
    else:
        model = {"type": "WordPiece", "vocab": ids, "unk_token": "[UNK]"}
        model |= {"continuing_subword_prefix": "##", "max_input_chars_per_word": 100}
        steps["normalizer"] = tokenizer_json.BERT_NORMALISER
        single, pair = "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1"
        config = {"tokenizer_class": "BertTokenizer"} | config
    steps["post_processor"] = tokenizer_json.template(single, pair, {token: ids[token] for token in MARKS[takes]})
    folder.mkdir(exist_ok=True)
    tokenizer_json.write(folder / "tokenizer.json", model, MARKS[takes], **steps)
    write_json(folder / "tokenizer_config.json", config)
    return tokens


def write_json(path, content):
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(content))
    return path


def write_lines(path, records):
    path.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return path


def sentences(count, seed=0, longest=9):
    generator = np.random.default_rng(seed)
    return [" ".join(generator.choice(WORDS, generator.integers(1, longest + 1))) for _ in range(count)]


def chat(*contents):
    """Return the messages of a user and an assistant who take turns."""
    return [{"role": ("user", "assistant")[at % 2], "content": content} for at, content in enumerate(contents)]


def write_sounds(folder, lengths, rate=16000, channels=1):
    """Write noise of these lengths in two classes. Return the sounds in the order of their paths, from -1 to 1."""
    generator, sounds = np.random.default_rng(0), []
    for number, length in enumerate(lengths):
        path = folder / "ab"[2 * number // len(lengths)] / f"{number:02}.wav"
        path.parent.mkdir(parents=True, exist_ok=True)
        numbers = generator.integers(-3000, 1000 * (number + 1), (length, channels)).astype("<i2")
        with wave.open(str(path), "wb") as file:
            file.setparams((channels, 2, rate, length, "NONE", ""))
            file.writeframes(numbers.tobytes())
        sounds.append(numbers.mean(axis=1, dtype=np.float32) / 32768)
    return sounds
