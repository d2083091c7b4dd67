"""The readers of tags, texts that belong together, preferences and transcripts; and the metrics of these tasks."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from published import write_data, write_model
from refusals import refused
from task_data import LETTERS, write_jsonl, write_task_data, write_task_model

from mpitrain.data import IGNORED, catalogue, load
from mpitrain.data.loading.request import Options
from mpitrain.data.samples.batch import unpacked_targets
from mpitrain.data.samples.entities import entities
from mpitrain.data.samples.letters import Speller
from mpitrain.models import embedding, pretrained
from mpitrain.models.objectives import edit_distance, tagging, transcription

WORDS, TAGS = ["tea", "good.", "#"], ["B-DISH", "O", "O"]
PAIRS = list(zip(WORDS, TAGS, strict=True))


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    write_task_model(folder / "wav2vec2", "wav2vec2", "transcription", LETTERS)
    return {name: pretrained(write_model(folder / name, name)).published for name in ("bert", "llama")} | {
        "wav2vec2": pretrained(folder / "wav2vec2").published
    }


@pytest.fixture
def read(models, tmp_path, monkeypatch):
    """Writes a file, if it gets a content, and loads it for a tiny model."""
    monkeypatch.chdir(tmp_path)

    def run(model, name, content=None, **options):
        if isinstance(content, list):
            write_jsonl(tmp_path / name, content)
        elif content is not None:
            (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return load(tmp_path / name, preprocessing=models[model].preprocessing, **options)

    return run


def conll(line, before=""):
    return (before + "".join(line.format(n + 1, *pair) for n, pair in enumerate(PAIRS)) + "\n") * 3


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.txt", conll("{1} NN B-NP {2}\n", "-DOCSTART- -X- -X- O\n\n")),
        ("a.tsv", conll("{1}\t{2}\n").replace("\n", "\r\n").encode("utf-16")),
        ("a.tsv", "Word\tTag\n" + conll("{1}\t{2}\n")),
        ("a.iob2", conll("{0}\t{1}\t{2}\t-\t-\n", "# text = tea good. #\n")),
        ("a.conll", "# sentence0\n0 tea B-DISH\n1 good. O\n2 # O\n\n" * 3),
        ("a.conll", conll("{0} {1} NN {2}\n")),
        ("a.conll", "".join(f"{n} {word} {tag}\n" + "\n" * (word == "#") for n in "789" for word, tag in PAIRS)),
        ("a.conll", conll("t{0}\t{1}\t{2}\n")),
        ("a.conll", conll("#7\t{1}\t{2}\n")),
        ("a.tsv", conll("doc\t{0}\t{1}\t{2}\n")),
        ("a.conllu", conll("{0}\t{1}\t_\t{2}" + "\t_" * 6 + "\n", "#Source\n")),
        ("a.conll", conll("{1} _ _ {2}\n", "# id 7f\tdomain=en\n")),
        ("a.conll", conll("{1} {2}\n", "# sentence0\n")),
        ("a.tsv", conll("{0}\t{1}\t{2}\tO\n", "#\ta source\t[2009-10-17]\n")),
        ("a.conllu", conll("{0}\t{1}\t_\t{2}" + "\t_" * 6 + "\n", "1-2" + "\t_" * 9 + "\n")),
        ("a.jsonl", [{"id": 1, "tokens": WORDS, "pos_tags": [1, 2, 3], "ner_tags": TAGS}] * 3),
        ("a.csv", "words,tags\n" + f'"{WORDS}","{TAGS}"\n' * 3),
        ("a.csv", "words,tags\n" + f"{np.array(WORDS)},{np.array(TAGS)}\n" * 3),
    ],
)
def test_the_first_token_of_each_word_has_its_tag(read, name, content):
    samples = read("bert", name, content)
    assert (samples.count + samples.test_count, samples.schema.classes) == (3, ("O", "B-DISH"))
    batch = samples.test_batch(slice(1))
    assert batch.inputs.tolist() == [[1, 12, 16, 8, 0, 2]]
    assert batch.targets.tolist() == [[IGNORED, 1, 0, IGNORED, 0, IGNORED]]


def test_a_sentence_may_begin_with_the_word_hash(read):
    batch = read("bert", "a.conll", "# O\ntea B-DISH\n\n" * 3).test_batch(slice(1))
    assert batch.targets.tolist() == [[IGNORED, 0, 1, IGNORED]]


@pytest.mark.parametrize(
    ("line", "tags", "is_word", "is_noted"),
    [
        *((line, "B-X O", False, False) for line in ("# DOC-A", "#text=Ivo sings", "#id=7", "## TWO", "#a b c", "# 1")),
        *((line, "B-X O", True, False) for line in ("# O", "#tea O", "#tea B-NEW", "##s B-X")),
        *((line, "B-X O", False, True) for line in ("#begin document", "#tea", "#text=Type O")),
        ("# B-52", "B-X O", True, True),
        ("# DOC-A", "NN VB", False, True),
        ("# SYM", "NN VB", True, True),
        ("#tea HT", "NN VB", True, True),
        ("# #", "NN VB", True, False),
        ("#tea HASHTAG", "B-X O", True, True),
        ("# .", "NN .", True, True),
        ("# en", "es en", False, True),
        ("# 0", "0 1", False, True),
    ],
)
def test_the_other_tags_show_whether_a_line_is_a_comment(read, line, tags, is_word, is_noted):
    samples = read("bert", "a.conll", "{}\ntea {}\nis {}\n\n".format(line, *tags.split()) * 3)
    found = [samples.schema.classes[tag] for tag in samples.test_batch(slice(1)).targets[0] if tag != IGNORED]
    assert found == line.split()[1:] * is_word + tags.split()
    assert ("3 lines with # could be comments or words" in str(samples.report.notes)) == is_noted


@pytest.mark.parametrize("line", ["##s X", "#tea hashtag"])
def test_a_word_inside_a_sentence_may_have_a_tag_that_no_other_has(read, line):
    samples = read("bert", "a.conll", f"tea B-X\n{line}\nis O\n#end document\n\n" * 3)
    assert set(samples.schema.classes) == {"B-X", line.split()[1], "O"}


@pytest.mark.parametrize(("line", "is_noted"), [("My corpus", True), ("Export 2024", True), ("Ivo B-PER", False)])
def test_a_title_that_is_read_as_a_word_gets_a_note(read, line, is_noted):
    samples = read("bert", "a.conll", f"{line}\n\n" + "tea B-X\nis O\n\n" * 3)
    assert ("if that is a title" in str(samples.report.notes)) == is_noted


def test_a_run_that_took_comments_for_words_goes_on_so(read):
    new = read("bert", "a.conll", "# DOC-A\ntea B-X\nis O\n\n" * 3).schema
    old = replace(new, target_spelling="", classes=(*new.classes, "DOC-A"))
    for schema, tags in ((new, [1, 0]), (old, [2, 1, 0])):
        assert read("bert", "a.conll", schema=schema).test_batch(slice(1)).targets[0, 1:-1].tolist() == tags


def test_a_file_whose_words_are_in_another_column_than_in_the_first_shows_its_own(read, tmp_path):
    (tmp_path / "both").mkdir()
    (tmp_path / "both/train.conll").write_text(conll("{1} NN {2}\n"))
    (tmp_path / "both/test.conll").write_text(conll("7 {1} {2}\n"))
    assert read("bert", "both").test_batch(slice(1)).inputs.tolist() == [[1, 12, 16, 8, 0, 2]]


def test_a_text_file_with_the_tags_of_bmes_is_no_plain_text(read):
    samples = read("bert", "a.txt", "tea B-X\nsoup M-X\nis M-X\nhot E-X\n\n" * 3)
    assert sorted(samples.schema.classes) == ["B-X", "E-X", "M-X"]


def test_a_second_column_of_entities_is_named_and_can_be_chosen(read):
    samples = read("bert", "a.conll", "tea B-NP B-DISH\nis O O\n\n" * 3)
    assert "column 2 marks entities, too, and is not used: the tags are those of column 3" in str(samples.report.notes)
    chosen = read("bert", "a.conll", target="2")
    assert chosen.schema.classes == ("O", "B-NP") and "marks entities" not in str(chosen.report.notes)
    assert read("bert", "a.conll", schema=chosen.schema).test_batch(slice(1)).targets[0, 1] == 1


@pytest.mark.parametrize(
    ("text", "words"), [("हिंदी भाषा.", ["हिंदी", "भाषा", "."]), ("e\u0301te\u0301!", ["e\u0301te\u0301", "!"])]
)
def test_vowel_signs_and_accents_stay_in_their_word(read, text, words):
    schema = read("bert", "a.conll", conll("{1} {2}\n")).schema
    (path := Path("new.txt")).write_text(f"{text}\n")
    samples = catalogue.read(path, None, Options(), schema=schema, purpose="predict")
    assert [word for _, word in samples.report.keys.rows()] == words


def test_the_tag_minus_100_does_not_count(read):
    samples = read("bert", "a.jsonl", [{"tokens": ["tea", "good", "tea"], "labels": [-100, 0, 1]}] * 3)
    assert samples.schema.classes == ("0", "1")
    assert samples.test_batch(slice(1)).targets.tolist() == [[IGNORED, IGNORED, 0, 1, IGNORED]]


def test_a_long_sentence_loses_no_word(read):
    samples = read("bert", "a.conll", conll("{1} {2}\n"), sequence=4)
    assert samples.count + samples.test_count == 9
    assert "3 sentences of more than 4 tokens cut into several samples" in " ".join(samples.report.notes)


@pytest.mark.parametrize(
    ("model", "name", "content", "told"),
    [
        ("bert", "a.conll", "tea B-X\nis O\n\nsoup\n", "a.conll: line 4: 1 column, expected 2"),
        ("bert", "a.conll", "tea O\n\nis O\n", "1 different tag (O), expected 2 to"),
        (
            "bert",
            "a.jsonl",
            [{"words": WORDS, "tags": TAGS[1:]}],
            "1: 3 words and 2 tags, expected a tag for each",
        ),
        (
            "bert",
            "a.jsonl",
            [{"query": "tea", "positive": [{"text": "hot"}]}] * 2,
            "1: a list or an object in positive, expected one text",
        ),
        ("wav2vec2", "a.csv", "path,text\ngone.wav,a b\n", "line 2: no file 'gone.wav', expected the path of a sound"),
    ],
)
def test_what_cannot_be_learnt_is_refused(read, model, name, content, told):
    assert told in refused(read, model, name, content)


def test_the_texts_of_a_row_stay_neighbours(read, tmp_path):
    write_task_data(tmp_path)
    samples = read("bert", "pairs.csv")
    order = samples.order_of_epoch(6, 0, 1).reshape(-1, 3)
    assert (samples.count, samples.test_count) == (54, 6) and (np.diff(order[:, 0]) < 0).any()
    assert sorted(order.tolist()) == np.arange(54).reshape(-1, 3).tolist()


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_of_a_list_of_positives_the_first_is_learnt_with_a_note(read, name):
    rows = [{"query": f"how is word{n}", "pos": ["the tea", "the soup"]} for n in range(9)]
    content = rows if name == "a.jsonl" else "query,pos\n" + "".join(f'{r["query"]},"{r["pos"]}"\n' for r in rows)
    samples = read("bert", name, content, inputs=["query", "pos"])
    batch = samples.test_batch(slice(2))
    assert batch.inputs[1, batch.mask[1]].tolist() == [1, 11, 12, 2]
    assert "9 rows with a list in pos, of which only the first text is used" in " ".join(samples.report.notes)


def test_a_question_that_the_answers_repeat_stands_once(read):
    def chat(answer):
        return [{"role": role, "content": text} for role, text in (("system", "dear"), ("user", "tea"), answer)]

    row = {"chosen": chat(("assistant", "hot")), "rejected": chat(("assistant", "cold"))}
    alone, asked = (
        read("llama", name, [one] * 2, target="chosen,rejected").test_batch(slice(1)).inputs[0]
        for name, one in (("a.jsonl", row), ("b.jsonl", {"prompt": "tea"} | row))
    )
    assert asked.tolist() == alone.tolist()


@pytest.mark.parametrize(
    ("known", "word", "letters"),
    [
        (["c", "h", "ch", "a"], "chach", ["ch", "a", "ch"]),
        (["\u095c", "a"], "a\u095c", ["a", "\u095c"]),  # which NFC takes apart
        (["e", "\u0301"], "\xe9", ["e", "\u0301"]),
        (["\xe9"], "e\u0301", ["\xe9"]),
    ],
)
def test_letters_are_the_tokens_of_the_model(known, word, letters):
    assert Speller(known, by_tokens=True).letters(word) == letters


def test_pairs_with_a_score_are_not_taken_for_matches(read):
    rows = [
        {"sentence1": f"the tea was good {n}", "sentence2": f"the soup is hot {n}", "score": n / 7} for n in range(12)
    ]
    assert "expected one column with the text" in refused(read, "bert", "a.jsonl", rows)


def test_preferences_may_be_chats(read):
    def chat(answer):
        return [{"role": "user", "content": "tea"}, {"role": "assistant", "content": answer}]

    pairs = [{"prompt": "tea", "chosen": "hot", "rejected": "cold soup"}] * 2
    chats = [{"chosen": chat("hot"), "rejected": chat("cold soup")}] * 2
    unanswered = [
        {"conversations": chat("")[:1], "chosen": {"from": "gpt", "value": "hot"}, "rejected": "cold soup"}
    ] * 2
    for name, rows in zip("abcd", (pairs, chats, [pairs[0] | chats[0]] * 2, unanswered), strict=True):
        _, (labels,) = read("llama", f"{name}.jsonl", rows, target="chosen,rejected").test_batch(slice(1)).inputs
        assert [own[own != IGNORED].tolist() for own in labels] == [[18, 2], [19, 13, 2]]
    equal = [{"prompt": "tea", "chosen": "hot", "rejected": "hot"}]
    assert "no two different answers" in refused(read, "llama", "e.jsonl", equal, target="chosen,rejected")


@pytest.mark.parametrize(
    ("model", "row", "learnt", "told"),
    [
        ("llama", {"prompt": "tea", "chosen": "hot", "rejected": "cold"}, "prompt", "--target chosen,rejected trains"),
        ("bert", {"question": "the tea", "answer": "the tea is hot"}, "answer", "--inputs question answer trains"),
        ("bert", {"title": "the tea is good", "body": "the tea is hot"}, "body", "--inputs title body trains"),
    ],
)
def test_a_table_that_release_0_3_0_read_keeps_its_task(read, model, row, learnt, told):
    samples = read(model, "a.jsonl", [row] * 99)
    assert (samples.schema.task, samples.schema.columns[0].name) == ("", learnt)
    assert told in " ".join(samples.report.notes)


def test_folders_of_sounds_stay_classes_beside_their_texts(read, tmp_path):
    write_data(tmp_path)
    (tmp_path / "sounds/metadata.csv").write_text("file_name,text\nlow/0.wav,a\nhigh/1.wav,b\nlow/2.wav,c\n")
    assert read("wav2vec2", "sounds").schema.classes == ("high", "low")
    assert read("wav2vec2", "sounds/metadata.csv").schema.task == "transcription"


@pytest.mark.parametrize(("task", "classes"), [("tags", ["O", "B-DISH"]), ("embeddings", None)])
def test_without_a_task_an_encoder_predicts_masked_words_as_in_release_0_3_0(tmp_path, task, classes):
    folder = write_task_model(tmp_path / "tiny", "bert", task, classes)
    assert pretrained(folder).task_name == "masked words"
    assert pretrained(folder, task=task).classes == tuple(classes or ())


def test_texts_are_spelt_in_the_letters_of_the_model(read, tmp_path):
    write_task_data(tmp_path)
    texts = ["Ab-c, é!", "Ab-c, é!", "", "ab" * 99]
    samples = read("wav2vec2", "a.jsonl", [{"audio": {"path": "speech/0.wav"}, "sentence": text} for text in texts])
    (letters,) = samples.test_batch(slice(1)).targets["letters"]
    assert "".join(samples.schema.classes[number] for number in letters) == "AB|C|É"
    assert samples.schema.classes == (*LETTERS, "É") and samples.count == 1
    assert sum("left out" in note for note in samples.report.notes) == 3


def test_a_network_for_a_task_refuses_other_data(models, tmp_path):
    (tmp_path / "a.txt").write_text("the tea is good " * 99)
    preprocessing = pretrained(models["bert"].folder, task="embeddings").preprocessing
    assert "expected a table with pairs of texts" in refused(load, tmp_path / "a.txt", preprocessing=preprocessing)
    assert "task 'tags', expected 'next token' or 'preferences'" in refused(
        pretrained, models["llama"].folder, task="tags"
    )


def test_a_model_that_was_published_for_a_task_reads_classes_too(models, tmp_path):
    write_data(tmp_path)
    samples = load(tmp_path / "sounds", preprocessing=pretrained(models["wav2vec2"].folder).preprocessing)
    assert samples.schema.classes == ("high", "low")


def test_other_steps_of_sentence_transformers_are_refused(tmp_path):
    folder = write_model(tmp_path / "tiny", "bert")
    (folder / "modules.json").write_text(
        json.dumps([{"type": "sentence_transformers.models.Dense", "path": "2_Dense"}])
    )
    assert "modules.json: Dense is not supported, expected Transformer, Pooling" in refused(
        pretrained, folder, task="embeddings"
    )


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ("B-A I-A B-A O I-B I-A", {(0, 2, "A"), (2, 3, "A"), (4, 5, "B"), (5, 6, "A")}),
        ("S-A B-A E-A I-A U-A B-B L-B", {(0, 1, "A"), (1, 3, "A"), (3, 4, "A"), (4, 5, "A"), (5, 7, "B")}),
        ("B-A M-A M-A E-A S-A O M-A", {(0, 4, "A"), (4, 5, "A"), (6, 7, "A")}),
        ("B M E S B E", {(0, 3, ""), (3, 4, ""), (4, 6, "")}),
    ],
)
def test_entities_are_those_of_conlleval(tags, expected):
    assert entities(tags.split()) == expected


def test_f1_counts_whole_entities_of_each_sentence():
    (f1,) = tagging(["O", "B-A", "I-A"]).metrics
    truth, predicted = np.array([[1, IGNORED, 2], [2, 0, 1]]), np.array([[1, 0, 2], [2, 2, 0]])
    assert f1.value(f1.sums(np.eye(3)[predicted], truth)) == pytest.approx(2 / (3 / 1 + 2 / 1))


def test_the_word_error_rate_is_the_edit_distance_over_the_words():
    assert edit_distance("kitten", "sitting") == 3
    (wer,) = transcription(LETTERS).metrics
    heard = np.eye(7)[[[4, 4, 1, 4, 3, 5, 3, 6, 6]]]  # AA B, and C beyond the last frame
    targets = {"letters": np.array([[4, 4, 3, 6, 3, 5, IGNORED]]), "frames": np.array([7])}
    assert wer.value(wer.sums(heard, targets)) == 1 / 3


def test_recall_takes_the_positives_and_negatives_of_all_rows():
    vectors = np.eye(4)[[0, 0, 1, 1, 2, 3]]  # the second anchor is nearest to the first row's negative
    assert embedding(3).loss(vectors, None, None).score_sum / 6 == 0.5
    assert embedding(3).loss(np.eye(4)[[0] * 6], None, None).score_sum / 6 == 0.25  # equal vectors only guess


def test_recall_counts_the_same_text_in_another_row_as_a_hit(read):
    rows = [{"query": f"how is word{n}", "passage": f"the {('tea', 'soup')[n // 3]} is hot"} for n in range(4)]
    schema = read("bert", "a.jsonl", rows, inputs=["query", "passage"]).schema
    targets = unpacked_targets(read("bert", "a.jsonl", schema=schema).test_batch(slice(8)).targets)
    vectors = np.eye(2)[[0, 0, 0, 0, 1, 0, 1, 1]]  # only the third query is nearest to the other passage
    assert embedding(2).loss(vectors, targets, None).score_sum / 8 == 3 / 4
