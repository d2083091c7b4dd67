"""Data as a published model expects them. The suite torch compares the numbers with those of transformers and timm."""

from dataclasses import replace

import numpy as np
import pytest
from editions import as_released
from model_inputs import WORDS, chat, sentences, write_json, write_lines, write_sounds, write_text_model
from own_files import write_photos
from padded import TASK
from refusals import refused

from mpitrain import Trainer, init, virtual
from mpitrain.data import IGNORED, Form, Schema, load, preprocessing_of
from mpitrain.data.samples.labelled import WholeTexts
from mpitrain.data.text.chats import Chats
from mpitrain.nn import Attention, Dropout, Embedding, GlobalAveragePool, Linear, Sequential
from mpitrain.parallel import Mesh
from mpitrain.training.batches import Batches

BIT = {"image_processor_type": "BitImageProcessor"}


def text_model(tmp_path, takes, **options):
    """Return the preprocessing of a tiny model, and its tokens."""
    tokens = write_text_model(tmp_path / "model", takes)
    return preprocessing_of(tmp_path / "model", takes, **options), np.array(tokens)


def other_model(tmp_path, takes, **settings):
    return preprocessing_of(write_json(tmp_path / "model/preprocessor_config.json", settings).parent, takes)


def write_text(path, count):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(" ".join(np.random.default_rng(count).choice(WORDS, count)))
    return path


def stored(samples):
    schema = Schema.from_json(samples.schema.to_json())
    assert schema == samples.schema and hash(schema) == hash(samples.schema)
    return schema


@pytest.mark.parametrize(
    ("takes", "file", "settings", "named"),
    [
        ("whole text", "tokenizer_config", {"truncation_side": "left"}, 'truncation_side "left"'),
        ("next token", "tokenizer_config", {"auto_map": {"AutoTokenizer": "a.B"}}, "auto_map {"),
        ("next token", "tokenizer_config", {"chat_template": [{"name": "rag", "template": ""}]}, "chat_template ["),
        ("images", "preprocessor_config", {"image_processor_type": "CLIPImageProcessor"}, "image_processor_type"),
        ("images", "preprocessor_config", BIT | {"do_center_crop": False}, "size null"),
        ("images", "preprocessor_config", BIT | {"crop_size": 225}, "crop_size 225"),
        ("images", "preprocessor_config", BIT | {"crop_size": {"height": 9, "width": 200}}, "crop_size {"),
        ("images", "preprocessor_config", {"size": {"height": 8, "width": 8}}, "size {"),
        ("images", "preprocessor_config", {"do_center_crop": True}, "do_center_crop true"),
        ("images", "preprocessor_config", {"image_std": [1, 0, 1]}, "image_std [1, 0, 1]"),
        ("images", "config", {"pretrained_cfg": {"crop_mode": "border"}}, 'crop_mode "border"'),
        ("sound", "preprocessor_config", {"feature_size": 80}, "feature_size 80"),
    ],
)
def test_a_setting_that_is_not_implemented_is_refused_by_name(takes, file, settings, named, tmp_path):
    path = write_json(tmp_path / f"{file}.json", settings)
    line = refused(preprocessing_of, tmp_path, takes)
    assert line.startswith(f"{path}: {named}") and " is not supported, expected " in line


@pytest.mark.parametrize("content", ["", "[PAD] \n[UNK] \n"])
def test_a_vocabulary_without_the_unknown_token_is_refused(tmp_path, content):
    write_json(tmp_path / "config.json", {"model_type": "distilbert"})
    (path := tmp_path / "vocab.txt").write_text(content)
    line = refused(preprocessing_of, tmp_path, "whole text")
    assert line == f"{path}: no line [UNK], expected the model's own file; fetch it again"


def test_a_template_in_its_own_file_wins(tmp_path):
    write_text_model(tmp_path)
    (tmp_path / "chat_template.jinja").write_text("mine")
    assert preprocessing_of(tmp_path, "next token").template == "mine"


def test_a_class_of_tokenizers_that_is_not_known_is_refused(tmp_path):
    write_text_model(tmp_path, tokenizer_class="OddTokenizerFast")
    text, model = write_text(tmp_path / "a.txt", 2600), preprocessing_of(tmp_path, "next token")
    assert "the tokenizer class OddTokenizer is not supported" in refused(load, text, preprocessing=model)
    (tmp_path / "copy.json").write_bytes((tmp_path / "tokenizer.json").read_bytes())
    samples = load(text, preprocessing=model, tokenizer=str(tmp_path / "copy.json"))
    assert load(text, preprocessing=model, schema=samples.schema).schema.tokenizer == samples.schema.tokenizer


def test_without_an_eos_token_documents_end_where_the_model_stops(tmp_path):
    tokens = write_text_model(tmp_path, eos_token=None)
    write_json(tmp_path / "config.json", {"eos_token_id": [tokens.index("<tool>")]})
    path = write_lines(tmp_path / "a.jsonl", [{"text": "a good film"}] * 40)
    inputs, _ = load(path, preprocessing=preprocessing_of(tmp_path, "next token"), inputs="text", sequence=6).batch(
        slice(1)
    )
    assert [tokens[number] for number in inputs[0]] == ["<s>", "a", "good", "film", "<tool>", "<s>"]


def test_data_of_another_kind_are_refused(tmp_path):
    images, sound, (text, _) = (
        *(other_model(tmp_path, one) for one in ("images", "sound")),
        text_model(tmp_path, "next token"),
    )
    assert refused(load, "topics", preprocessing=images) == "topics: text, expected images, which this model takes"
    assert refused(load, "fashion", preprocessing=text).endswith(": images, expected text, which this model takes")
    assert refused(load, "lectures", preprocessing=sound).endswith(": ratings, expected sound, which this model takes")
    assert "series of 12 channels, expected sounds of one" in refused(load, "vowels", preprocessing=sound)


# Text to continue.


def test_documents_begin_and_end_with_the_models_tokens(tmp_path):
    model, tokens = text_model(tmp_path, "next token", vocabulary=32)
    texts = [write_text(tmp_path / "texts" / name, count).read_text() for name, count in (("a", 40), ("b", 60))]
    samples = load(tmp_path / "texts", preprocessing=model)
    inputs, _ = load(tmp_path / "texts", schema=stored(samples)).test_batch(slice(None))
    assert f"<s> {texts[0]} </s> <s> {texts[1]}".startswith(" ".join(tokens[inputs.ravel()])) and inputs.size == 99
    assert samples.classes == 32
    assert samples.report.notes == ("the text has only 103 tokens, so a window has 9; --sequence sets the length",)


def test_a_window_has_256_tokens_unless_the_model_has_fewer_positions(tmp_path):
    (model, _), path = text_model(tmp_path, "next token"), write_text(tmp_path / "a.txt", 2600)
    assert [load(path, preprocessing=replace(model, longest=n)).shape for n in (0, 100, 1024)] == [
        (256,),
        (100,),
        (256,),
    ]


def test_a_tokenizer_with_more_tokens_than_the_model_gives_the_vocabulary(tmp_path):
    model, tokens = text_model(tmp_path, "next token", vocabulary=21)
    path = write_text(tmp_path / "a.txt", 200)
    assert load(path, preprocessing=model).classes == len(tokens) == 22
    assert refused(load, "text", path, preprocessing=model).startswith(  # a reader by its name keeps the old rule
        "the model's tokenizer: token 21 ('yes'), expected ids below 21, the rows of the model's table;"
    )


def test_a_model_without_a_tokenizer_needs_one_or_tokens(tmp_path):
    text_model(tmp_path, "next token")
    model, path = preprocessing_of(tmp_path, "next token", vocabulary=30), write_text(tmp_path / "a.txt", 200)
    assert refused(load, path, preprocessing=model) == (
        f"{path}: the model has no tokenizer.json, expected one to turn text into tokens; name one with --tokenizer, "
        f"or give token files"
    )
    assert load(path, preprocessing=model, tokenizer=str(tmp_path / "model")).classes == 30
    (np.arange(200) % 20).astype("<u2").tofile(tmp_path / "a.bin")
    assert load(tmp_path / "a.bin", preprocessing=model).classes == 30
    assert "token 19, expected ids below 19, like the model's" in refused(
        load, tmp_path / "a.bin", preprocessing=replace(model, vocabulary=19)
    )


# Whole texts.


def write_reviews(path, count=50, **columns):
    rows = zip(*(sentences(count, seed, longest) for seed, longest in enumerate(columns.values())), strict=True)
    return write_lines(path, [dict(zip(columns, row, strict=True), stars=1 + at % 5) for at, row in enumerate(rows)])


def test_a_pair_has_token_types_and_loses_the_end_of_its_longer_text(tmp_path):
    model, tokens = text_model(tmp_path, "whole text", longest=8)
    rows = [
        {"sentence1": "the film was very very long", "sentence2": "why not", "stars": 1 + at % 5} for at in range(50)
    ]
    samples = load(write_lines(tmp_path / "a.jsonl", rows), preprocessing=model, target="stars")
    assert samples.schema.classes == ("1", "2", "3", "4", "5") and Form.of(samples)[:3] == ("texts", (8,), 5)
    assert "50 texts cut to 8 tokens (the longest has 11)" in samples.report.notes
    other = write_lines(tmp_path / "b.jsonl", [rows[0], {"sentence2": "a book", "sentence1": "yes", "stars": 4}])
    (ids, types), targets, mask, _ = load(other, schema=stored(samples)).test_batch(slice(None))
    assert [" ".join(row) for row in tokens[ids]] == [
        "[CLS] the film was [SEP] why not [SEP]",
        "[CLS] yes [SEP] a book [SEP] [PAD] [PAD]",
    ]
    assert types.tolist() == [[0, 0, 0, 0, 0, 1, 1, 1], [0, 0, 0, 1, 1, 1, 0, 0]]
    assert mask.sum(axis=1).tolist() == [8, 6] and targets.tolist() == [0, 3]
    assert refused(load, other, preprocessing=model, target="stars", sequence=4) == (
        "--sequence 4: expected 5 or more, since 3 are special tokens"
    )


def test_a_new_text_is_cut_where_the_model_ends_or_where_the_user_said(tmp_path):
    model, _ = text_model(tmp_path, "whole text", longest=40)
    short = write_reviews(tmp_path / "a.jsonl", text=3)
    long = write_lines(tmp_path / "b.jsonl", [{"text": "good " * words, "stars": 1} for words in (20, 50)])

    def lengths(schema):
        return load(long, schema=schema).test_batch(slice(None)).mask.sum(axis=1).tolist()

    samples = load(short, preprocessing=model, target="stars", inputs="text")
    assert samples.shape == (5,) and lengths(stored(samples)) == [22, 40]
    assert lengths(stored(load(short, preprocessing=model, target="stars", inputs="text", sequence=9))) == [9, 9]
    assert lengths(stored(as_released(samples, 2))) == [5, 5]


def test_folders_of_texts_are_classes_and_one_folder_is_a_text(tmp_path):
    model, _ = text_model(tmp_path, "whole text")
    for number in range(12):
        write_text(tmp_path / "texts" / ("neg", "pos")[number % 2] / f"{number}.txt", 20 + number)
    samples = load(tmp_path / "texts", preprocessing=model)
    assert (samples.kind, samples.shape, samples.schema.classes) == ("texts", (33,), ("neg", "pos"))
    assert load(tmp_path / "texts", schema=stored(samples)).test_batch(slice(2)).mask.sum() == 22 + 32
    assert load(tmp_path / "texts/neg", preprocessing=model).kind == "text"


def test_masked_words_have_the_shares_of_the_paper(tmp_path):
    model, tokens = text_model(tmp_path, "whole text")
    path = write_text(tmp_path / "a.txt", 50_000)
    samples = load(path, preprocessing=model, sequence=102)
    inputs, targets, _, chosen = samples.batch_of_epoch(slice(None), 3, 1)
    whole = tokens[np.where(chosen, targets, inputs)]
    assert whole[:, 1:-1].ravel().tolist() == path.read_text().split()[:45_000] and samples.test_count == 50
    assert {*whole[:, 0], *whole[:, -1]} == {"[CLS]", "[SEP]"} and not chosen[:, [0, -1]].any()
    assert (chosen.sum(axis=1) == 15).all() and (targets[~chosen] == IGNORED).all() and samples.classes == len(tokens)
    shares = [np.mean(tokens[inputs[chosen]] == "[MASK]"), np.mean(inputs[chosen] == targets[chosen])]
    assert shares == pytest.approx([0.8 + 0.1 / len(tokens), 0.1 + 0.1 / len(tokens)], abs=0.015)
    assert abs(chosen[:, 1:-1].mean(axis=0) - 0.15).max() < 0.07
    np.testing.assert_array_equal(samples.batch_of_epoch(np.array([7, 2]), 3, 1).inputs, inputs[[7, 2]])
    np.testing.assert_array_equal(samples.test_batch(slice(3, 4)).inputs, samples.test_batch(slice(None)).inputs[3:4])
    assert samples.batch(np.empty(0, int)).inputs.shape == (0, 102)


def test_each_epoch_and_seed_masks_other_words(tmp_path):
    model, _ = text_model(tmp_path, "whole text")
    samples = load(write_text(tmp_path / "a.txt", 500), preprocessing=model, sequence=42)

    def chosen(seed, step):
        batches = Batches(init("solo"), samples, samples.count, 2, seed=seed)
        batches.begin(step)
        return batches.take(step, 0).target_mask[np.argsort(batches.dealt(step, 0).samples)].tobytes()

    assert len({chosen(0, 0), chosen(0, 0), chosen(0, 1), chosen(1, 0)}) == 3


# Padding.


def padded_samples(tmp_path, kind):
    if kind is WholeTexts:
        model, _ = text_model(tmp_path, "whole text")
        return load(write_reviews(tmp_path / "a.jsonl", text=12), preprocessing=model, target="stars")
    model, _ = text_model(tmp_path, "next token")
    records = [{"messages": chat(*sentences(2, seed))} for seed in range(25)]
    return load(write_lines(tmp_path / "a.jsonl", records), preprocessing=model)


@pytest.mark.thorough(except_for=["WholeTexts"])
@pytest.mark.parametrize("kind", [Chats, WholeTexts])
def test_to_cut_off_spare_padding_changes_no_result(kind, tmp_path, monkeypatch):
    samples = padded_samples(tmp_path, kind)

    def program(world):
        pooling = {} if kind is Chats else {"pool": GlobalAveragePool()}
        attention = Attention(8, 2, causal=kind is Chats)
        model = Sequential(
            embed=Embedding(22, 8), drop=Dropout(0.2), attention=attention, **pooling, head=Linear(8, samples.classes)
        )
        trainer = Trainer(world, model, TASK, samples, lr=0.1, precision="fp64", global_batch=4, microbatches=2)
        return [*(trainer.step().loss for _ in range(4)), trainer.evaluate().loss]

    trimmed = virtual.run(program, 3).results[0]  # one rank has no samples
    monkeypatch.setattr(kind, "trimmable", False)
    assert trimmed == pytest.approx(program(init("solo")), rel=1e-12)


@pytest.mark.parametrize(("sides", "trims"), [({"data": 2}, True), ({"tensor": 2}, False), ({"pipeline": 2}, False)])
def test_ranks_that_exchange_activations_keep_one_length(sides, trims, tmp_path):
    samples = padded_samples(tmp_path, Chats)

    def program(world):
        batches = Batches(world, samples, 2, 1, mesh=Mesh(world, **sides))
        return batches.checked(samples.batch(slice(1))).inputs.shape[1]

    real = samples.batch(slice(1)).mask.sum()
    assert real < samples.shape[0] and virtual.run(program, 2).results[0] == (real if trims else samples.shape[0])


# Images and sound.


def test_images_get_the_models_size_colours_and_statistics(tmp_path):
    model = other_model(tmp_path, "images", size=16, image_mean=[0, 0.5, 1], image_std=0.25)
    samples = load("fashion", preprocessing=model, augment=True)
    assert samples.shape == (16, 16, 3) and samples.augment and Form.of(samples).mean == (0, 127.5, 255)
    for name, images in (("bytes", np.full((12, 5, 7), 51, np.uint8)), ("first", np.full((12, 1, 9, 9), 0.2))):
        np.savez(tmp_path / f"{name}.npz", images=images, labels=np.arange(12) % 2)
        inputs, _ = load(tmp_path / f"{name}.npz", schema=stored(samples)).test_batch(slice(None))
        np.testing.assert_allclose(inputs, np.broadcast_to([0.8, -1.2, -3.2], (12, 16, 16, 3)), rtol=1e-6)
    np.savez(tmp_path / "signed.npz", images=-np.ones((12, 5, 5)), labels=np.arange(12) % 2)
    assert "pixels from -1 to -1, expected 0 to 255" in refused(load, tmp_path / "signed.npz", preprocessing=model)
    write_photos(tmp_path / "photos", 10)
    for path in (tmp_path / "photos", tmp_path / "bytes.npz"):
        samples = load(path, preprocessing=model, image_size=(6, 10))
        assert load(path, schema=stored(samples)).test_batch(slice(1))[0].shape == (1, 6, 10, 3)


def test_a_model_without_a_processor_gets_the_usual_one_with_a_note(tmp_path):
    samples = load("fashion", preprocessing=preprocessing_of(tmp_path, "images"))
    assert samples.shape == (224, 224, 3) and samples.report.notes[0].startswith("the model has no preprocessor_config")


def test_sounds_get_the_models_rate_and_one_channel(tmp_path):
    write_sounds(tmp_path / "sounds", range(200, 800, 50), rate=8000, channels=2)
    model = other_model(tmp_path, "sound", return_attention_mask=True)
    samples = load(tmp_path / "sounds", preprocessing=model, sequence=1400)
    assert samples.report.notes[-1].startswith("1 sound cut after 1,400 samples") and Form.of(samples).mean == ()
    sounds, _, mask, _ = load(tmp_path / "sounds", schema=stored(samples)).test_batch(slice(None))
    assert sounds.shape == (12, 1400, 1) and mask.sum(axis=1).tolist() == [*range(400, 1500, 100), 1400]
    for sound, real in zip(sounds, mask, strict=True):
        assert (sound[real].mean(), sound[real].std()) == pytest.approx((0, 1), abs=1e-4) and not sound[~real].any()
    assert len(load(tmp_path / "sounds", preprocessing=replace(model, masked=False)).batch(slice(0))) == 2
