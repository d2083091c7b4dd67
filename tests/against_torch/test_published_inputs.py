"""Token ids, masks, pixels and sound are those of transformers and timm: for tiny local files, and published ones."""

import json
from pathlib import Path

import numpy as np
import pytest
from model_inputs import chat, sentences, write_json, write_lines, write_sounds, write_text_model

from mpitrain.data import IGNORED, load, preprocessing_of
from mpitrain.data.text.prompts import Prompting

pytestmark = pytest.mark.torch

ODD = ["Zoë paid $1,234.50 in 2024!", "你好,  world 🙂", "  def f(x):\n\treturn x**2", "It's NOT bad"]
TEXTS = [*ODD, *sentences(16, longest=14)]


def models(*published):
    return pytest.mark.parametrize("name", [pytest.param("tiny", marks=pytest.mark.gate), *published])


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))


def fetched(name):
    from huggingface_hub import snapshot_download

    files = ["*config.json", "tokenizer.json", "special_tokens_map.json", "vocab.txt"]
    return Path(snapshot_download(name, allow_patterns=files))


def text_model(name, takes, tmp_path, **config):
    """Return our preprocessing of a model, and transformers' tokenizer."""
    from transformers import AutoTokenizer

    folder = tmp_path / "model" if name == "tiny" else fetched(name)
    if name == "tiny":
        write_text_model(folder, takes, **config)
    return preprocessing_of(folder, takes), AutoTokenizer.from_pretrained(folder)


def all_samples(path, **options):
    """Return the schema of a training on the path, and all samples in their order, read through it."""
    schema = load(path, **options).schema
    return schema, load(path, schema=type(schema).from_json(schema.to_json())).test_batch(slice(None))


@models("distilbert/distilgpt2", "HuggingFaceTB/SmolLM2-135M-Instruct")
def test_documents_have_the_tokenizers_ids_and_its_end_between_them(name, tmp_path):
    preprocessing, theirs = text_model(name, "next token", tmp_path)
    path = write_lines(tmp_path / "a.jsonl", [{"text": text} for text in TEXTS])
    schema, (inputs, targets) = all_samples(path, preprocessing=preprocessing, sequence=4)
    expected = [number for text in TEXTS for number in (*theirs(text).input_ids, theirs.eos_token_id)]
    assert inputs.ravel().tolist() == expected[: inputs.size] and inputs.size >= len(expected) - 4
    assert targets.ravel().tolist() == expected[1 : inputs.size + 1]
    assert Prompting(schema).ids({"prompt": ODD[0]}, "prompt") == theirs(ODD[0]).input_ids


@models("HuggingFaceTB/SmolLM2-135M-Instruct")
def test_chats_have_the_ids_of_the_template_and_the_loss_on_the_answers(name, tmp_path):
    preprocessing, theirs = text_model(name, "next token", tmp_path)
    chats = [chat(*TEXTS[at : at + 2 + 2 * (at % 3)]) for at in range(12)]
    chats[1].insert(0, {"role": "system", "content": "be short"})
    path = write_lines(tmp_path / "a.jsonl", [{"messages": messages} for messages in chats])
    schema, batch = all_samples(path, preprocessing=preprocessing)

    def ids_of(messages, prompt=False):
        return theirs.apply_chat_template(messages, add_generation_prompt=prompt, return_dict=True)["input_ids"]

    for row, messages in enumerate(chats):
        ids = np.array(ids_of(messages))
        labels = np.full(len(ids), IGNORED)
        for place in (place for place, message in enumerate(messages) if message["role"] == "assistant"):
            start = len(ids_of(messages[:place], prompt=True))
            if ids[:start].tolist() != ids_of(messages[:place], prompt=True):
                start -= 1  # the last token of the prompt has merged with spaces that begin the answer
            stop = start + ids[start:].tolist().index(theirs.eos_token_id) + 1
            labels[start:stop] = ids[start:stop]
        assert batch.inputs[row, batch.mask[row]].tolist() == ids[: stop - 1].tolist()
        assert batch.targets[row, batch.mask[row]].tolist() == labels[1:stop].tolist()
    np.testing.assert_array_equal(batch.target_mask, batch.targets != IGNORED)
    assert Prompting(schema).ids({"prompt": ODD[0]}, "prompt") == ids_of(chat(ODD[0]), prompt=True)
    assert Prompting(schema).ends() == {theirs.eos_token_id}


@pytest.mark.gate
def test_a_template_has_the_settings_and_functions_that_transformers_gives_it(tmp_path):
    template = """{% set seen = namespace(n=0) %}
{% for m in messages %}
    {% if m.role == 'system' %}{% continue %}{% endif %}
    {% set seen.n = seen.n + 1 %}
<{{ m.role }}> {{ 'very ' * seen.n }}{{ (' <tool> ' | tojson) }} {{ 'yes' if strftime_now('%Y') | int > 2000 }} why
    {%- if tools is none and documents is none %} not{% endif %} {% generation %}{{ m.content }}{% endgeneration %} {{ eos_token }}
{% endfor %}"""  # noqa: E501
    preprocessing, theirs = text_model("tiny", "next token", tmp_path, chat_template=template)
    messages = [{"role": "system", "content": "long"}, *chat("a film", "good", "a book", "bad")]
    _, batch = all_samples(write_lines(tmp_path / "a.jsonl", [{"messages": messages}] * 2), preprocessing=preprocessing)
    assert batch.inputs[0].tolist() == theirs.apply_chat_template(messages, return_dict=True)["input_ids"][:-1]


@models(
    "google-bert/bert-base-uncased",
    "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    "FacebookAI/roberta-base",
    pytest.param("FacebookAI/xlm-roberta-base", marks=pytest.mark.published),
    "answerdotai/ModernBERT-base",
)
@pytest.mark.parametrize("columns", [["text"], ["premise", "hypothesis"]])
def test_texts_and_pairs_are_framed_cut_and_padded_alike(name, columns, tmp_path):
    preprocessing, theirs = text_model(name, "whole text", tmp_path)
    texts = [TEXTS * 5, sentences(100, seed=1, longest=14)][: len(columns)]
    rows = [dict(zip(columns, row, strict=True), stars=1 + at % 5) for at, row in enumerate(zip(*texts, strict=True))]
    path = write_lines(tmp_path / "a.jsonl", rows if name != "tiny" else rows[4:20] * 5)
    texts = texts if name != "tiny" else [some[4:20] * 5 for some in texts]
    for sequence in (None, 11, 12):
        _, batch = all_samples(path, preprocessing=preprocessing, target="stars", sequence=sequence)
        expected = theirs(
            *texts, padding="max_length" if sequence else True, truncation=True, max_length=sequence or 512
        )
        ids, types = batch.inputs if len(columns) == 2 else (batch.inputs, 0 * batch.inputs)
        assert ids.tolist() == expected.input_ids
        assert types.tolist() == expected.get("token_type_ids", (0 * ids).tolist())
        assert batch.mask.tolist() == expected.attention_mask


@pytest.mark.gate
def test_the_config_of_a_tokenizer_decides_about_small_letters(tmp_path):
    preprocessing, theirs = text_model("tiny", "whole text", tmp_path, do_lower_case=False)
    path = write_lines(tmp_path / "a.jsonl", [{"text": "a Good film", "label": at % 2} for at in range(10)])
    ids = all_samples(path, preprocessing=preprocessing)[1].inputs[0].tolist()
    assert ids == theirs("a Good film").input_ids and theirs.unk_token_id in ids


def write_images(folder):
    """Write images of many proportions in two classes, and return them in the order of their paths."""
    from PIL import Image

    generator, images = np.random.default_rng(0), []
    sizes = [(375, 500), (500, 333), (28, 28), (224, 224), (97, 301), (61, 50), (50, 59), (50, 63), (41, 40), (9, 14)]
    for number, size in enumerate(sizes):
        path = folder / "ab"[number // 5] / f"{number}.{('jpg', 'png')[number % 2]}"
        path.parent.mkdir(parents=True, exist_ok=True)
        image = Image.fromarray(generator.integers(0, 256, (*size, 3), np.uint8))
        image.convert({2: "L", 5: "P"}.get(number, "RGB")).save(path)
        with Image.open(path) as saved:
            images.append(saved.convert("RGB"))
    return images


def assert_same_pixels(folder, transform, tmp_path):
    """Compare image files, and grey images in an array, with what `transform` makes of each: (3, height, width)."""
    from PIL import Image

    grey = np.random.default_rng(1).integers(0, 256, (10, 28, 28), np.uint8)
    np.savez(tmp_path / "grey.npz", images=grey, labels=np.arange(10) % 2)
    files, arrays = write_images(tmp_path / "photos"), [Image.fromarray(one).convert("RGB") for one in grey]
    for path, images in (("photos", files), ("grey.npz", arrays)):
        _, (ours, _) = all_samples(tmp_path / path, preprocessing=preprocessing_of(folder, "images"))
        expected = np.stack([np.asarray(transform(image)) for image in images]).transpose(0, 2, 3, 1)
        np.testing.assert_allclose(ours, expected, atol=2e-6, rtol=1e-6)


@pytest.mark.parametrize(
    "model",
    [
        pytest.param({"size": {"shortest_edge": 31}, "crop_pct": 0.9, "resample": 2}, marks=pytest.mark.gate),
        {"size": 384, "image_mean": [0.1, 0.2, 0.3], "image_std": 0.7},
        {"size": 32, "do_normalize": False, "do_rescale": False},
        "microsoft/resnet-50",
    ],
    ids=str,
)
def test_pixels_are_those_of_transformers(model, tmp_path):
    from transformers import ConvNextImageProcessorPil

    local = tmp_path / "model" / "preprocessor_config.json"
    folder = fetched(model) if isinstance(model, str) else write_json(local, model).parent
    processor = ConvNextImageProcessorPil.from_pretrained(folder)
    assert_same_pixels(folder, lambda image: processor(image).pixel_values[0], tmp_path)


@pytest.mark.parametrize(
    ("kind", "model"),
    [
        pytest.param("Bit", {"size": {"shortest_edge": 49}, "crop_size": 27}, marks=pytest.mark.gate),
        ("Bit", {"size": 400, "crop_size": {"height": 390, "width": 390}}),
        ("Bit", {"size": {"height": 40, "width": 60}, "crop_size": {"height": 30, "width": 45}}),
        ("ViT", {"size": {"height": 31, "width": 40}}),
        ("ViT", {"size": 384}),
        ("DeiT", {"size": 41, "crop_size": 32}),
        ("ViT", "google/vit-base-patch16-224"),
        ("Bit", "facebook/dinov2-small"),
    ],
    ids=str,
)
def test_pixels_for_transformers_of_images_are_those_of_their_processors(kind, model, tmp_path):
    import transformers

    local, named = tmp_path / "model" / "preprocessor_config.json", {"image_processor_type": f"{kind}ImageProcessor"}
    folder = fetched(model) if isinstance(model, str) else write_json(local, model | named).parent
    processor = getattr(transformers, f"{kind}ImageProcessorPil").from_pretrained(folder)
    assert_same_pixels(folder, lambda image: processor(image).pixel_values[0], tmp_path)


@pytest.mark.parametrize(
    "model",
    [
        {"input_size": [3, 32, 32], "crop_pct": 0.9, "std": [0.3, 0.2, 0.1]},
        {"input_size": [3, 32, 48], "crop_mode": "squash", "interpolation": "bilinear"},
        "timm/resnet18.a1_in1k",
    ],
    ids=str,
)
@pytest.mark.published
def test_pixels_are_those_of_timm(model, tmp_path):
    import published_in_torch  # noqa: F401  (lets timm import torchvision)
    from timm.data import create_transform, resolve_data_config

    local = tmp_path / "model" / "config.json"
    folder = fetched(model) if isinstance(model, str) else write_json(local, {"pretrained_cfg": model}).parent
    settings = json.loads((folder / "config.json").read_text())["pretrained_cfg"]
    assert_same_pixels(folder, create_transform(**resolve_data_config(pretrained_cfg=settings)), tmp_path)


@pytest.mark.parametrize(
    "model",
    [
        pytest.param({"return_attention_mask": True, "padding_value": -1.0}, marks=pytest.mark.gate),
        pytest.param({"do_normalize": False}, marks=pytest.mark.gate),
        "facebook/wav2vec2-base-960h",
    ],
    ids=str,
)
def test_sounds_are_normalised_one_by_one_and_padded_as_by_transformers(model, tmp_path):
    from transformers import Wav2Vec2FeatureExtractor

    local = tmp_path / "model" / "preprocessor_config.json"
    folder = fetched(model) if isinstance(model, str) else write_json(local, model).parent
    extractor = Wav2Vec2FeatureExtractor.from_pretrained(folder)
    sounds = write_sounds(tmp_path / "sounds", range(900, 2100, 100))
    _, ours = all_samples(tmp_path / "sounds", preprocessing=preprocessing_of(folder, "sound"))
    expected = extractor.pad(extractor(sounds, sampling_rate=16000), padding=True, return_tensors="np")
    np.testing.assert_allclose(ours[0][..., 0], expected.input_values, atol=1e-6)
    assert [mask.tolist() for mask in ours[2:3]] == [expected[key].tolist() for key in expected if "mask" in key]
