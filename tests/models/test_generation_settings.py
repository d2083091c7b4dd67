"""The generation_config.json of a pretrained model: each setting applies, or is refused."""

import json
from itertools import islice

import numpy as np
import pytest
from published import write_model

from mpitrain.errors import UsageError
from mpitrain.models import decoding as generation
from mpitrain.models import pretrained


def model_with(folder, **settings):
    write_model(folder / "tiny", "llama")
    (folder / "tiny/generation_config.json").write_text(json.dumps(settings))
    return pretrained(folder / "tiny")


@pytest.mark.parametrize("penalty", [0.2, 3])
def test_tokens_of_the_prompt_and_of_the_answer_are_penalised_once(tmp_path, penalty):
    model, ids = model_with(tmp_path, repetition_penalty=penalty), [3, 9, 9, 20]
    found = list(islice(generation.generate(model, ids, temperature=0), 16))
    for _ in range(16):
        logits = model.predict(np.array([ids]))[0, -1]
        logits[ids] /= float(penalty) ** np.sign(logits[ids])
        ids.append(int(logits.argmax()))
    assert found == ids[4:]


def drawn(model, count=12, **options):
    return list(islice(generation.generate(model, [3, 9], **options), count))


def test_a_setting_that_is_not_implemented_is_refused_where_it_counts(tmp_path):
    harmless = {"num_beams": 1, "length_penalty": 2, "stop_strings": [], "use_cache": True}
    drawn(model := model_with(tmp_path, typical_p=0.5, **harmless), temperature=0)
    with pytest.raises(UsageError, match=r"typical_p 0.5 is not supported, expected none; to generate without this"):
        drawn(model)


def test_the_model_has_the_defaults_of_the_draws(tmp_path):
    plain = model_with(tmp_path / "plain")
    greedy, warm = drawn(plain, temperature=0), drawn(plain, temperature=2, top=5)
    assert drawn(plain) == drawn(plain, temperature=0.8) != greedy != warm
    assert drawn(model_with(tmp_path / "a", do_sample=False)) == drawn(model_with(tmp_path / "b", top_p=0)) == greedy
    assert drawn(model := model_with(tmp_path / "c", temperature=2, top_k=5)) == warm
    assert drawn(model, temperature=0) == drawn(model, top=1) == greedy


@pytest.mark.parametrize("penalty", [0, "1.1"])
def test_a_penalty_must_be_a_positive_number(tmp_path, penalty):
    with pytest.raises(UsageError, match=r"repetition_penalty \S+ is not supported, expected a number above 0"):
        next(generation.generate(model_with(tmp_path, repetition_penalty=penalty), [3]))
