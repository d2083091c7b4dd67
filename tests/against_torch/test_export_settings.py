"""The settings of generation, and those that an export writes for its inputs, mean the same in transformers."""

import json
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from PIL import Image  # noqa: E402
from published import write_data, write_model  # noqa: E402

from mpitrain.data import load  # noqa: E402
from mpitrain.data.samples.settings import Settings  # noqa: E402
from mpitrain.models import generate, pretrained, save_pretrained  # noqa: E402
from mpitrain.models.generation_settings import TokenChoice  # noqa: E402

pytestmark = pytest.mark.torch


def test_greedy_answers_follow_the_settings(tmp_path):
    folder, prompt = write_model(tmp_path / "tiny", "llama"), [7, 9, 9, 20]

    def answer(settings):
        (folder / "generation_config.json").write_text(json.dumps(settings))
        theirs = transformers.AutoModelForCausalLM.from_pretrained(folder)
        expected = theirs.generate(torch.tensor([prompt]), do_sample=False, max_new_tokens=10)[0, 4:].tolist()
        assert list(islice(generate(pretrained(folder), prompt, temperature=0), len(expected))) == expected
        return expected

    plain = answer({})
    for settings in (
        {"no_repeat_ngram_size": 1},
        {"no_repeat_ngram_size": 2, "repetition_penalty": 0.5},
        {"suppress_tokens": plain[:2]},
        {"begin_suppress_tokens": plain[:1]},
        {"bad_words_ids": [plain[1:3], [prompt[-1], plain[0]]]},
        {"eos_token_id": plain[0], "min_new_tokens": 3},
        {"eos_token_id": plain[0], "min_length": 6},
    ):
        assert answer(settings) != plain


@pytest.mark.parametrize("seed", range(20))
def test_draws_have_the_same_probabilities(seed):
    draw = np.random.default_rng(seed)
    logits = draw.normal(0, 2, 50)
    given = {
        "temperature": (draw.uniform(0.5, 2), transformers.TemperatureLogitsWarper),
        "top_k": (int(draw.integers(1, 60)), transformers.TopKLogitsWarper),
        "top_p": (draw.uniform(0.3, 1), transformers.TopPLogitsWarper),
        "min_p": (draw.uniform(0, 0.2), transformers.MinPLogitsWarper),
        "epsilon_cutoff": (draw.uniform(0, 0.1), transformers.EpsilonLogitsWarper),
    }
    given = {name: pair for name, pair in given.items() if name == "temperature" or draw.random() < 0.6}
    scores = torch.tensor(logits[None])
    for value, warper in given.values():
        scores = warper(value)(None, scores)
    choice = TokenChoice(Settings(Path(), {name: value for name, (value, _) in given.items()}), None, None, ())
    np.testing.assert_allclose(choice._chances(logits), scores.softmax(-1)[0], atol=1e-12)


@pytest.mark.parametrize("name", ["resnet", "dinov2"])
def test_the_processor_has_the_size_of_the_training(tmp_path, name):
    model = pretrained(write_model(tmp_path / "tiny", name), classes=2)
    images = np.random.default_rng(0).integers(0, 256, (12, 56, 112, 3), np.uint8)
    np.savez(tmp_path / "images.npz", images=images, labels=np.arange(12) % 2)
    samples = load(tmp_path / "images.npz", preprocessing=model.preprocessing, image_size=(28, 56))
    save_pretrained(model, tmp_path / "mine", schema=samples.schema)
    expected = load(tmp_path / "images.npz", schema=samples.schema).test_batch(slice(1))[0]
    assert json.loads((tmp_path / "mine/preprocessor_config.json").read_text())["image_processor_type"][:3] == "Bit"
    processor = transformers.BitImageProcessorPil.from_pretrained(tmp_path / "mine")
    found = processor(Image.fromarray(images[0]), return_tensors="np").pixel_values
    np.testing.assert_allclose(np.moveaxis(found, 1, -1), expected, atol=1e-5)
    assert pretrained(tmp_path / "mine").preprocessing.size == (28, 56)


@pytest.mark.parametrize(("name", "data"), [("gpt2", "letters.txt"), ("bert", "reviews.csv")])
def test_a_class_that_does_not_fit_the_vocabulary_is_not_exported(here, tmp_path, name, data):
    write_data(tmp_path)
    write_model(tmp_path / "tiny", name)
    assert here("--model", "tiny", "--data", data, "--steps", 1, "--folder", "run")[0] == 0
    assert here("checkpoint", "export", "run", "-o", "mine")[0] == 0
    vocabulary = json.loads(Path("tiny/tokenizer.json").read_text())["model"]["vocab"]
    found = transformers.AutoTokenizer.from_pretrained("mine")("the tea was good", add_special_tokens=False)
    assert found.input_ids == [vocabulary[word] for word in ("the", "tea", "was", "good")]


def test_the_extractor_has_the_length_to_which_a_model_without_a_mask_was_padded(here, tmp_path):
    write_data(tmp_path)
    folder = write_model(tmp_path / "tiny", "wav2vec2")
    (folder / "preprocessor_config.json").write_text('{"sampling_rate": 8000, "return_attention_mask": false}')
    assert here("--model", "tiny", "--data", "sounds", "--steps", 1, "--folder", "run")[0] == 0
    assert "max_length=extractor.max_length" in here("checkpoint", "export", "run", "-o", "mine")[2]
    length = load("sounds", preprocessing=pretrained(folder).preprocessing).shape[0]
    assert transformers.AutoFeatureExtractor.from_pretrained("mine").max_length == length


def test_a_run_generates_once_a_refused_setting_is_removed(here, tmp_path):
    write_data(tmp_path)
    (write_model(tmp_path / "tiny", "llama") / "generation_config.json").write_text('{"num_beams": 4}')
    assert here("--model", "tiny", "--data", "letters.txt", "--steps", 1, "--folder", "run")[0] == 0
    code, _, error = here("generate", "run", "--tokens", 2)
    assert code == 2 and "run/pretrained/generation_config.json: num_beams 4 is not supported" in error
    Path("run/pretrained/generation_config.json").write_text("{}")
    assert here("generate", "run", "--tokens", 2)[0] == 0
