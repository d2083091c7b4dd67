"""Chats and pairs, however they are stored, as tokens with the loss on the answers."""

import csv
import gzip
import json
import re
from dataclasses import replace
from functools import partial
from itertools import count, groupby

import numpy as np
import pyarrow as pa
import pytest
import tokenizer_json
import tokenizers
from chat_templates import CALLS, PROMPT, STYLES, marked, plain, turns
from editions import as_released
from model_inputs import MARKS, TURNS, WORDS, chat, sentences, write_json, write_lines, write_text_model
from pyarrow import parquet
from refusals import refused

from mpitrain.data import IGNORED, Form, Schema, load, preprocessing_of
from mpitrain.data.readers.tables import lines
from mpitrain.data.text.prompts import Prompting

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


@pytest.mark.thorough(except_for=["lists"])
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
    assert [TOKENS[number] for number in Prompting(schema).ids({"prompt": "why"}, "prompt")] == ["<s>", "why"]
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
        (chat([{"type": "image"}], "a"), 'message 1 of messages holds [{"type": "image"}], expected one text; fix or'),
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
    assert chats.dialogue and not documents.dialogue
    assert (
        " ".join(TOKENS[number] for number in Prompting(chats).ids({"prompt": "why"}, "prompt"))
        == "<s> <user> why </s> <assistant>"
    )
    assert " ".join(TOKENS[number] for number in Prompting(documents).ids({"prompt": "why"}, "prompt")) == "<s> why"
    assert Prompting(chats).ends() == Prompting(documents).ends() == {TOKENS.index("</s>")}


# With a token for each byte, so that a sample can be read as text.

CHATML = plain(STYLES["ChatML"])
THINKING = CHATML.replace("assistant\n{% endif %}", "assistant\n<think>\n{% endif %}")
DROPPING = "m.content.split('</think>')[-1]"
CALL = {"type": "function", "function": {"name": "tide", "arguments": {"port": "Brest"}}}
CALLED = '<call>tide {"port": "Brest"}</call><|im_end|>'


@pytest.fixture
def read(tmp_path):
    """Return a function that reads records by a template. It returns the texts, with « and » around what is learnt."""
    model = {"type": "BPE", "vocab": tokenizer_json.numbered(tokenizer_json.byte_letters()), "merges": []}
    steps = dict.fromkeys(("pre_tokenizer", "decoder"), tokenizer_json.BYTE_LEVEL)
    tokenizer_json.write(tmp_path / "tokenizer.json", model, ["<|endoftext|>", "<|im_start|>", "<|im_end|>"], **steps)
    loaded, numbers = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json")), count()
    decode = partial((loaded.compile() if hasattr(loaded, "compile") else loaded).decode, skip_special_tokens=False)

    def read(template, *records, ending=".jsonl", edition=None, **options):
        write_json(tmp_path / "tokenizer_config.json", {"eos_token": "<|im_end|>", "chat_template": template})
        path = tmp_path / f"{next(numbers)}{ending}"
        FORMATS[f"a{ending}"](path, [*records, *records])
        read.samples = load(path, preprocessing=preprocessing_of(tmp_path, "next token"), **options)
        read.samples = as_released(read.samples, edition) if edition else read.samples
        read.notes = [note.partition("; the first")[0] for note in read.samples.report.notes]
        batch, texts = load(path, schema=Schema.from_json(read.samples.schema.to_json())).test_batch(slice(None)), []
        for inputs, targets, mask, counts in zip(*batch, strict=True):
            tokens = zip([*inputs[mask], targets[mask][-1]], [False, *counts[mask]], strict=True)
            parts = [([int(one) for one, _ in some], loss) for loss, some in groupby(tokens, lambda token: token[1])]
            texts.append("".join(("«{}»" if loss else "{}").format(decode(ids)) for ids, loss in parts))
        return texts[: len(texts) // 2]

    return read


def learnt(texts):
    return [answer for text in texts for answer in re.findall("«(.*?)»", text, re.DOTALL)]


def answered(**more):
    return {"messages": [*chat("Q"), {"role": "assistant", "content": "A"} | more]}


@pytest.mark.parametrize("template", [CHATML, THINKING, plain(STYLES["Phi"]), plain(STYLES["always a header"])])
def test_an_answer_may_be_any_text_that_the_template_has_too(template, read):
    answers = ["d", "assistant", "<", "Q", "<|im_start|>assistant\nQ", "7013580002"]
    found = learnt(
        read(template.replace("<|end|>", "<|endoftext|>"), *({"messages": chat("Q", one)} for one in answers))
    )
    assert found == [one + ("<|endoftext|>" if "<|end|>" in template else "<|im_end|>") for one in answers]


@pytest.mark.parametrize(
    ("template", "more"),
    [
        (THINKING.replace("m.content", DROPPING), {"content": "<think>\nR\n</think>\n\nA"}),
        (THINKING.replace("m.content", DROPPING), {"content": "R\n</think>\n\nA"}),
        (THINKING.replace("m.content", DROPPING), {"reasoning": "R"}),
        (THINKING, {"content": [{"type": "thinking", "thinking": "R"}, {"type": "text", "text": "A"}]}),
        (CHATML.replace("m.content", DROPPING), {"content": "<think>\nR\n</think>\n\nA"}),
        (plain(STYLES["reasoning of the last turn"]), {"thinking": "R"}),
    ],
)
def test_reasoning_is_learnt_after_the_templates_prompt(template, more, read):
    (text,) = read(template, answered(**more))
    assert text.replace("«", "").endswith("assistant\n<think>\nR\n</think>\n\nA<|im_end|>»") and not read.notes
    assert (
        len(Prompting(read.samples.schema).ids({"prompt": "Q"}, "prompt"))
        == read.samples.batch(slice(1)).target_mask.argmax() + 1
    )


def test_marks_say_what_is_learnt_and_the_end_token_is_added(read):
    template = marked(turns("{{ m.content }}", "").replace("«", "Well: «").replace("»", "»<|im_end|>")) + PROMPT
    assert learnt(read(template, {"messages": chat("Q", "A", "Q", "B")})) == ["A<|im_end|>", "B<|im_end|>"]


@pytest.mark.parametrize("switch", [{"weight": "0"}, {"training": False}, {"Train": "false"}, {"masked": True}])
def test_a_key_may_switch_the_loss_off(switch, read):
    messages = [*answered(**switch)["messages"], *answered(content="B", loss=1)["messages"]]
    assert learnt(read(CHATML, {"messages": messages})) == ["B<|im_end|>"] and not read.notes


@pytest.mark.parametrize(
    "more",
    [
        {"tool_calls": [CALL]},
        {"tool_calls": json.dumps([CALL])},
        {"tool_calls": [{"id": "a", "function": {"name": "tide", "arguments": '{"port":"Brest"}'}}]},
        {"tool_calls": [CALL["function"]]},
        {"function_call": CALL["function"]},
        {"role": "function_call", "content": json.dumps(CALL["function"])},
    ],
)
def test_every_way_to_store_a_call_gives_the_same(more, read):
    assert learnt(read(plain(STYLES["tools"]), answered(**{"content": None} | more))) == [CALLED] and not read.notes


def test_arguments_become_text_for_a_template_that_takes_only_that(read):
    template = plain(STYLES["tools"]).replace("call.function.arguments | tojson", "'' + call.function.arguments")
    assert learnt(read(template, answered(content="", tool_calls=[CALL]))) == [CALLED]


EMPTY_BLOCK = plain(
    turns("{% if m.reasoning %}[mind]{{ m.reasoning }}[/mind]{% endif %}" + CALLS + "{{ m.content }}")
) + PROMPT.replace("assistant\n", "assistant\n[mind][/mind]")


@pytest.mark.parametrize(
    ("more", "end"),
    [
        ({}, "[mind][/mind]«A<|im_end|>»"),
        ({"content": "", "tool_calls": [CALL]}, f"[mind][/mind]«{CALLED}»"),
        ({"tool_calls": [CALL]}, f"[mind][/mind]«{CALLED.replace('</call>', '</call>A')}»"),
        ({"reasoning": "R"}, "[mind]«R[/mind]A<|im_end|>»"),
        ({"content": "", "reasoning": "R", "tool_calls": [CALL]}, f"[mind]«R[/mind]{CALLED}»"),
    ],
)
def test_calls_and_reasoning_are_learnt_if_the_prompt_ends_with_an_empty_block(more, end, read):
    (text,) = read(EMPTY_BLOCK, answered(**more))
    assert text == f"<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n{end}" and not read.notes


def test_reasoning_is_learnt_whole_if_the_template_rewrites_earlier_turns(read):
    answer = "{% if m.reasoning and loop.last %}[to]self {{ m.reasoning }}{% endif %}[to]user {{ m.content }}"
    messages = [*answered(reasoning="R")["messages"], *answered(content="B", reasoning="S")["messages"]]
    template = "{{ 'Go on. ' if add_generation_prompt }}" + plain(turns(answer)) + PROMPT
    assert learnt(read(template, {"messages": messages})) == [
        "[to]self R[to]user A<|im_end|>",
        "[to]self S[to]user B<|im_end|>",
    ]


def test_a_call_is_learnt_or_counted_if_the_template_is_particular(read):
    def calls(template, **more):
        first = answered(**{"content": "", "tool_calls": [CALL]} | more)["messages"]
        found = learnt(read(plain(turns(template)) + PROMPT, {"messages": first + chat("Q", "B")}))
        return found[:-1], [note.removesuffix(", which the model's chat template leaves out") for note in read.notes]

    only_null = "{# <think> #}{% if m.content is none %}" + CALLS + "{% else %}{{ m.content }}{% endif %}"
    left_out = ["2 rows with calls of tools"]
    assert calls(only_null) == calls(only_null, content=None) == ([CALLED], [])
    assert calls(only_null, content="A") == (["A<|im_end|>"], left_out)
    assert calls(only_null, reasoning="R") == ([CALLED], ["2 rows with reasoning beside a call of a tool"])
    assert calls("{{ m.content }}{% if tools %}" + CALLS + "{% endif %}") == ([], left_out)
    only_first = "{{ m.content }}" + CALLS.replace("m.tool_calls or []", "(m.tool_calls or [])[:1]")
    assert calls(only_first, tool_calls=[CALL, CALL]) == ([CALLED], left_out)


def part(text, **more):
    return {"type": "text", "text": text} | more


@pytest.mark.parametrize(
    "more",
    [
        {"content": [part("A", train=False), part("C", weight=0)]},
        {"content": [part("A", train=False), part("C")], "train": False},
        {"content": "", "tool_calls": [CALL | {"train": False}]},
    ],
)
def test_parts_and_calls_may_switch_the_loss_off(more, read):
    messages = answered(**more)["messages"] + chat([part("Q", train=False), part("?")], [part("B", train=True)])
    assert learnt(read(plain(STYLES["tools"]), {"messages": messages})) == ["B<|im_end|>"] and not read.notes


@pytest.mark.parametrize("ending", [".jsonl", ".csv", ".parquet"])
def test_a_column_that_marks_bad_answers_is_named(ending, read):
    records = [
        {"prompt": "Q", "completion": "A", "label": at > 0, "weight": at // 2 * 0.5, "seen": True} for at in range(3)
    ]
    assert "column label may mark some rows as wrong" in refused(read, CHATML, *records, ending=ending)
    assert len(read(CHATML, *(record | {"label": True} for record in records), ending=ending)) == 3
    assert read.notes[1:] == [
        "column weight (0 to 0.5) has no effect: all rows are learnt, whatever it says; remove those that it marks as "
        "wrong; --ignore weight confirms"
    ]


def test_a_string_is_messages_only_on_evidence(read):
    odd, standard = json.dumps([{"author": "AI", "text": "A"}]), json.dumps(chat("Q", "A")[1:])
    for ending in (".jsonl", ".parquet"):
        assert learnt(read(CHATML, {"prompt": "Q", "completion": odd}, ending=ending)) == [f"{odd}<|im_end|>"]
        assert not read.notes
    assert odd in read(CHATML, {"prompt": odd, "completion": "B"})[0] and not read.notes
    assert learnt(read(CHATML, {"prompt": "Q", "completion": standard})) == [f"{standard}<|im_end|>"]
    assert read.notes == [
        "2 rows whose completion spells messages, but is taken as text; store a list if messages are meant"
    ]
    for record, ending in (
        ({"prompt": chat("Q"), "completion": standard}, ".jsonl"),
        ({"prompt": "Q", "completion": odd}, ".csv"),
    ):
        assert learnt(read(CHATML, record, ending=ending)) == ["A<|im_end|>"]
        assert read.notes == ["2 rows whose completion is a text that spells messages, and is read as these messages"]


def test_release_0_3_took_such_a_string_for_messages_and_learnt_all_parts(read):
    answers = [json.dumps([{"author": "AI", "text": "A"}]), [part("B", train=False)]]
    found = read(CHATML, *({"prompt": "Q", "completion": one} for one in answers), edition=2)
    assert learnt(found) == ["A<|im_end|>", "B<|im_end|>"]


def test_parquet_gives_what_json_gives(read):
    """The keys of a tool are in alphabetical order, since pyarrow 18 sorts them when it writes."""
    other = {"type": "function", "function": {"name": "rate", "arguments": {"coin": "yen"}}}
    records = [
        answered(content="", tool_calls=[call]) | {"tools": [{"about": {key: "text"}, "name": "f"}]}
        for call, key in ((CALL, "port"), (other, "coin"))
    ]
    template = plain(STYLES["tools"])
    assert read(template, *records, ending=".parquet") == read(template, *records) and not read.notes


def test_a_chat_without_its_last_answer_gets_the_chosen_one(read):
    record = {"conversations": chat("Q", "A", "Q"), "chosen": {"from": "gpt", "value": "B"}, "rejected": "C"}
    assert learnt(read(CHATML, record)) == ["B<|im_end|>"]
    assert read.notes[1].startswith("not used: rejected; the chats are in other columns;")
    assert (
        learnt(read(CHATML, answered() | {"answer": "42"})) == ["A<|im_end|>"] and "not used: answer" in read.notes[0]
    )
    assert learnt(read(CHATML, {"chosen": chat("Q", "A"), "rejected": chat("Q", "B")})) == ["A<|im_end|>"]


@pytest.mark.parametrize(
    ("template", "record", "note"),
    [
        (CHATML, answered(score=3), 'with the key "score" in a message, which is not understood and has no effect'),
        (CHATML, answered(content=[part("A", tone="x")]), 'with the key "tone" in a part of a message, which is not'),
        (CHATML, {"prompt": "Q", "completion": [part("A", tone="x")]}, 'with the key "tone" in a part of a message'),
        (
            CHATML,
            answered(label=False),
            'with the key "label" in a message, which is not understood and has no effect on the loss; train: false',
        ),
        (
            marked(turns().replace("«", "{{ m.reasoning }}«")) + PROMPT,
            answered(reasoning="R"),
            "with reasoning that the model's chat template does not mark as generation",
        ),
        (CHATML, {"messages": chat(None, "A")}, "with an empty message of the user"),
        (CHATML, answered(weight=0.5), "with a weight other than 0 or 1 in a message, which counts as 1"),
        (CHATML, answered(tool_calls=[CALL]), "with calls of tools, which the model's chat template leaves out"),
        (
            CHATML,
            answered() | {"tools": [{"name": "f"}]},
            "with tools, which the model's chat template leaves out",
        ),
        (CHATML, answered(reasoning="R"), "with reasoning that is not learnt: the model has no chat template that"),
        (THINKING, answered(), "without reasoning, though the model's prompt ends with <think>: the answer is learnt"),
        (
            CHATML.replace("in messages", "in messages if m.role != 'system'"),
            answered() | {"system": "S"},
            "with a message of the role system, which the model's chat template leaves out",
        ),
    ],
)
def test_what_has_no_effect_is_named(template, record, note, read):
    assert learnt(read(template, record)) == ["A<|im_end|>"]
    assert len(read.notes) == 1 and read.notes[0].startswith(f"2 rows {note}")


@pytest.mark.parametrize(
    ("record", "why"),
    [
        (answered(train="perhaps"), 'a message has train "perhaps", expected true or false'),
        (
            answered(content=[part("A", train=False), part("B")]),
            "message 2 has a loss for only some of its parts, expected one for all or for none",
        ),
        (answered(tool_calls="tide"), 'message 2 has the tool_calls "tide", expected a list of objects'),
        (answered(tool_calls=[{"id": 1}]), 'message 2 has the call {"id": 1}, expected one with a name and arguments'),
        (
            answered(tool_calls=[{"name": "f", "arguments": "{a"}]),
            'message 2 has the arguments "{a", expected an object of JSON',
        ),
        (answered() | {"tools": "none"}, 'the tools are "none", expected a list of objects'),
    ],
)
def test_a_fault_in_a_message_does_not_reach_the_template(record, why, read):
    assert refused(read, plain(STYLES["tools"]), record).endswith(f"line 1: {why}; fix or remove it")


def test_a_run_of_release_0_3_keeps_its_tokens_and_losses(read):
    """The expected texts are what that release gave."""
    records = [answered(content="d", training=False), answered(content="a\r\nb")]
    before = "<|endoftext|><|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n"
    assert read(THINKING, *records, edition=2) == [f"{before}d«<|im_end|>»", f"{before}«a\nb<|im_end|>»"]
    assert Prompting(read.samples.schema).ids({"prompt": "Q"}, "prompt")[0] == 256 and read.samples.schema.edition == 2
    assert read(THINKING, *records) == [f"{before.removeprefix('<|endoftext|>')}<think>\n«a\r\nb<|im_end|>»"]


def test_new_chats_are_cut_where_the_model_ends_or_where_the_user_said(model, tmp_path):
    short = write_lines(tmp_path / "a.jsonl", [{"messages": chat("why", "good")}] * 2)
    long = write_lines(tmp_path / "b.jsonl", [{"messages": chat("why", "very " * words)} for words in (30, 90)])
    for sequence, lengths in ((None, [35, 64]), (20, [20, 20])):
        schema = Schema.from_json(load(short, preprocessing=model, sequence=sequence).schema.to_json())
        assert (
            schema.shape == (6,) and load(long, schema=schema).test_batch(slice(None)).mask.sum(1).tolist() == lengths
        )
