"""Chats and pairs, however they are stored, as tokens with the loss on the answers."""

import csv
import gzip
import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest
from model_inputs import MARKS, TURNS, WORDS, chat, sentences, write_json, write_lines, write_text_model
from pyarrow import parquet
from refusals import refused

from mpitrain.data import IGNORED, Form, Schema, load, preprocessing_of
from mpitrain.data.readers.tables import lines
from mpitrain.data.text.chats import end_ids, is_dialogue, prompt_ids

TOKENS = [*MARKS["next token"], *WORDS]
PAIRS = list(zip(sentences(12), sentences(12, seed=1), strict=True))
SHOWN = [f"<s> <user> {prompt} </s> <assistant> {answer.upper()} </S>" for prompt, answer in PAIRS]


@pytest.fixture
def model(tmp_path):
    write_text_model(tmp_path / "model")
    return preprocessing_of(tmp_path / "model", "next token", longest=64)


def shown(batch):
    """Return each sample as text, with the tokens that count for the loss in capitals."""
    texts = []
    for inputs, targets, mask, counted in zip(*batch, strict=True):
        following = np.where(counted, targets, np.roll(inputs, -1))[mask]
        assert (following[:-1] == inputs[mask][1:]).all() and (targets[~counted] == IGNORED).all()
        assert not counted[~mask].any() and mask[: mask.sum()].all()
        words = [TOKENS[token].upper() if counted[at] else TOKENS[token] for at, token in enumerate(following)]
        texts.append(" ".join([TOKENS[inputs[0]], *words]))
    return texts


def everything(path, model, **options):
    """Return all samples in their order, as a run reads them that has only its stored schema."""
    schema = Schema.from_json(load(path, preprocessing=model, **options).schema.to_json())
    return shown(load(path, schema=schema).test_batch(slice(None)))


def one(record, model, tmp_path, **options):
    found = everything(write_lines(tmp_path / "a.jsonl", [record] * 2), model, **options)
    return found[: len(found) // 2]


def write_csv(path, records):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([records[0], *(record.values() for record in records)])


LAYOUTS = {
    "messages": lambda prompt, answer: {"id": 7, "messages": chat(prompt, answer)},
    "sharegpt": lambda prompt, answer: {
        "conversations": [{"from": "human", "value": prompt}, {"from": "GPT", "value": answer}]
    },
    "parts": lambda prompt, answer: {"messages": chat(*([{"type": "text", "text": one}] for one in (prompt, answer)))},
    "completion": lambda prompt, answer: {"prompt": prompt, "completion": answer},
    "lists": lambda prompt, answer: {"prompt": chat(prompt), "completion": chat(prompt, answer)[1:]},
    "chosen": lambda prompt, answer: {"prompt": prompt, "chosen": chat(prompt, answer)},
    "alpaca": lambda prompt, answer: {
        **dict(zip(("instruction", "input"), prompt.partition(" ")[::2], strict=True)),
        "output": answer,
        "text": "all of it",
    },
    "question": lambda prompt, answer: {"Answer": answer, "Question ": prompt},
}
FORMATS = {
    "a.jsonl": write_lines,
    "a.json": lambda path, records: path.write_text(json.dumps(records, indent=2), "utf-16"),
    "a.jsonl.gz": lambda path, records: path.write_bytes(gzip.compress(write_lines(path, records).read_bytes())),
    "a.csv": write_csv,
    "a.parquet": lambda path, records: parquet.write_table(pa.Table.from_pylist(records), path, row_group_size=5),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_way_to_store_them_gives_the_same_samples(layout, model, tmp_path):
    for name, write in FORMATS.items():
        write(tmp_path / name, [LAYOUTS[layout](*pair) for pair in PAIRS])
        assert everything(tmp_path / name, model) == SHOWN, name


def test_bare_lists_mixed_layouts_and_columns_of_any_name(model, tmp_path):
    bare = [chat(*pair) for pair in PAIRS]
    assert everything(write_lines(tmp_path / "a.jsonl", bare), model) == SHOWN
    assert everything(write_json(tmp_path / "a.json", bare), model) == SHOWN
    mixed = [LAYOUTS[("messages", "completion")[at % 2]](*pair) for at, pair in enumerate(PAIRS)]
    assert everything(write_lines(tmp_path / "b.jsonl", mixed), model) == SHOWN
    path = write_lines(tmp_path / "c.jsonl", [{"de": prompt, "en": answer, "by": "me"} for prompt, answer in PAIRS])
    assert everything(path, model, inputs="de", target="en") == SHOWN
    assert refused(load, path, preprocessing=model, target="en") == (
        f"{path}: answers in en, expected prompts for them in one of the other columns (de, by); name it with --inputs"
    )


def test_text_that_spells_a_list_is_messages_only_if_it_has_roles(model, tmp_path):
    write_csv(tmp_path / "a.csv", [{"messages": np.array(chat(*pair))} for pair in PAIRS])  # as pandas saves Parquet
    assert everything(tmp_path / "a.csv", model) == SHOWN
    record = {"prompt": "why", "completion": '[{"from": "Bern"}]'}
    assert one(record, model, tmp_path) == ["<s> <user> why </s> <assistant> <UNK> <UNK> </S>"]


def test_a_file_in_many_pieces_is_the_same(model, tmp_path, monkeypatch):
    monkeypatch.setattr(lines, "PIECE", 300)
    records = [LAYOUTS["messages"](*pair) for pair in PAIRS]
    assert everything(write_lines(tmp_path / "a.jsonl", records), model) == SHOWN
    path = write_lines(tmp_path / "b.jsonl", [*records, {"messages": 3}])
    assert refused(load, path, preprocessing=model).startswith(f"{path}: line 13: messages is 3, expected a list")


def test_only_the_answers_of_a_long_chat_count(model, tmp_path):
    messages = [{"role": "assistant", "content": "yes"}, *chat("why", "good", "a film", "bad", "a book", "long", "and")]
    messages[4]["weight"] = 0
    assert one({"messages": messages, "system": "short"}, model, tmp_path) == [
        "<s> <system> short </s> <assistant> YES </S> <user> why </s> <assistant> GOOD </S> <user> a film </s> "
        "<assistant> bad </s> <user> a book </s> <assistant> LONG </S>"
    ]
    assert one({"instruction": "a", "output": "film", "history": [["why", "not"]]}, model, tmp_path) == [
        "<s> <user> why </s> <assistant> not </s> <user> a </s> <assistant> FILM </S>"
    ]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (  # it shortens earlier answers
            "{% for m in messages %}<{{ m.role }}> {{ m.content if loop.last else m.content.split()[-1] }} </s> "
            "{% endfor %}{{ '<assistant> ' if add_generation_prompt }}".replace(
                "loop.last", "loop.last or loop.index0 % 2 == 0"
            ),
            [
                "<user> why </s> <assistant> VERY GOOD </S>",
                "<user> why </s> <assistant> good </s> <user> and </s> <assistant> BAD </S>",
            ],
        ),
        (  # it always begins the next answer
            TURNS + "<assistant> yes",
            ["<user> why </s> <assistant> VERY GOOD </S> <user> and </s> <assistant> BAD </S>"],
        ),
        (  # it has no end token
            "{% for m in messages %}{{ m.content }} {% endfor %}",
            ["why VERY GOOD </S>", "why very good and BAD </S>"],
        ),
    ],
)
def test_unusual_templates(template, expected, model, tmp_path):
    messages = chat("why", "very good", "and", "bad")
    assert one({"messages": messages}, replace(model, template=template), tmp_path) == expected


def test_a_model_without_a_template_takes_pairs_only(model, tmp_path):
    model = replace(model, template="")
    assert one({"question": "why a film", "answer": "not bad"}, model, tmp_path) == ["<s> why a film NOT BAD </S>"]
    schema = load(tmp_path / "a.jsonl", preprocessing=model).schema
    assert [TOKENS[number] for number in prompt_ids(schema, "why")] == ["<s>", "why"]
    path = write_lines(tmp_path / "b.jsonl", [{"messages": chat("why", "not")}] * 2)
    assert refused(load, path, preprocessing=model).startswith(f"{path}: chats, but the model has no chat template;")


@pytest.mark.parametrize(
    ("template", "why"),
    [
        ("{{ raise_exception('roles must alternate') }}", "line 1: the model's chat template refuses it (roles must"),
        ("{{ messages.append(1) }}", "access to attribute 'append' of 'list' object is unsafe"),
        ("{{ messages.__class__.__name__ }}", "access to attribute '__class__' of 'list' object is unsafe"),
        ("{% for %}", "the model's chat template is broken ("),
        ("yes", "line 1: the model's chat template leaves out message 2"),
    ],
)
def test_a_template_that_fails_is_one_line(template, why, model, tmp_path):
    assert why in refused(one, {"messages": chat("why", "not")}, replace(model, template=template), tmp_path)


@pytest.mark.parametrize(
    ("messages", "why"),
    [
        (
            ["why", "not"],
            'message 1 of messages is "why", expected one with a role, such as {"role": "user", "content"',
        ),
        ([{"role": "Anna", "content": "a"}], 'message 1 of messages has the role "Anna", expected system, user, assi'),
        ([{"role": "user", "says": "a"}], 'message 1 of messages is {"role": "user", "says": "a"}, expected one with'),
        (chat([{"type": "image"}], "a"), 'message 1 of messages holds [{"type": "image"}], expected one text; mend or'),
    ],
)
def test_a_wrong_message_is_named_with_its_line(messages, why, model, tmp_path):
    path = write_lines(tmp_path / "a.jsonl", [{"messages": chat("why", "not")}, {"messages": messages}])
    assert refused(load, path, preprocessing=model).startswith(f"{path}: line 2: {why}")


def test_what_is_cut_or_left_out_is_counted(model, tmp_path):
    pairs = [("why", "good"), ("why", ""), ("a " * 4, "very very bad"), ("a " * 5, "good"), ("", "a"), ("and", "yes")]
    path = write_lines(tmp_path / "a.jsonl", [LAYOUTS["completion"](*pair) for pair in pairs])
    samples = load(path, preprocessing=model, sequence=8)
    assert samples.report.notes == (
        "2 rows without a prompt and its answer left out; the first is line 2 of a.jsonl",
        "1 sample left out: no answer begins within 8 tokens; --sequence sets the length",
        "1 sample cut after 8 tokens (the longest has 12); --sequence sets the length",
    )
    assert everything(path, model, sequence=8)[1] == "<s> <user> a a a a </s> <assistant> VERY"
    assert Form.of(samples)[:3] == ("text", (8,), len(TOKENS)) and load(path, preprocessing=model).shape == (11,)
    assert "the shortest prompt has 5 tokens" in refused(load, path, preprocessing=model, sequence=4)
    assert refused(load, path, preprocessing=model, sequence=65) == (
        "--sequence 65: expected at most 64, the positions that the model has"
    )


def test_what_is_held_out(model, tmp_path):
    records = [LAYOUTS["messages"](*pair) for pair in PAIRS]
    samples = load(write_lines(tmp_path / "a.jsonl", records), preprocessing=model)
    train, test = shown(samples.batch(slice(None))), shown(samples.test_batch(slice(None)))
    assert sorted(train + test) == sorted(SHOWN) and len(test) in (1, 2)
    assert [array.shape for array in samples.batch(np.empty(0, int))] == [(0, *samples.shape)] * 4
    (tmp_path / "split").mkdir()
    write_lines(tmp_path / "split/train.jsonl", records[:8])
    write_lines(tmp_path / "split/val.jsonl", [LAYOUTS["question"](*pair) for pair in PAIRS[8:]])
    samples = load(tmp_path / "split", preprocessing=model)
    assert (shown(samples.batch(slice(None))), shown(samples.test_batch(slice(None)))) == (SHOWN[:8], SHOWN[8:])


def test_a_prompt_is_a_turn_only_after_training_on_chats(model, tmp_path):
    path = write_lines(tmp_path / "a.jsonl", [LAYOUTS["alpaca"](*pair) for pair in PAIRS * 3])
    chats, documents = (load(path, preprocessing=model, inputs=inputs).schema for inputs in (None, "text"))
    assert is_dialogue(chats) and not is_dialogue(documents)
    assert " ".join(TOKENS[number] for number in prompt_ids(chats, "why")) == "<s> <user> why </s> <assistant>"
    assert " ".join(TOKENS[number] for number in prompt_ids(documents, "why")) == "<s> why"
    assert end_ids(chats) == end_ids(documents) == {TOKENS.index("</s>")}
