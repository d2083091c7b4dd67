"""The generation_config.json of a pretrained model: its repetition penalty applies, and the rest is named."""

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
def test_tokens_of_the_prompt_and_of_the_answer_are_penalised_once(tmp_path, penalty, caplog):
    model, ids = model_with(tmp_path, repetition_penalty=penalty), [3, 9, 9, 20]
    found = list(islice(generation.generate(model, ids, temperature=0), 16))
    for _ in range(16):
        logits = model.predict(np.array([ids]))[0, -1]
        logits[ids] /= float(penalty) ** np.sign(logits[ids])
        ids.append(int(logits.argmax()))
    assert found == ids[4:] and "not applied" not in caplog.text


@pytest.mark.parametrize(("temperature", "more"), [(0, ""), (0.7, ", top_p"), (1, ", temperature, top_p")])
def test_one_warning_names_the_settings_that_would_change_answers(tmp_path, temperature, more, caplog):
    harmless = {"num_beams": 1, "length_penalty": 2, "suppress_tokens": [], "use_cache": True, "top_k": 5}
    model = model_with(tmp_path, forced_eos_token_id=0, min_length=4, temperature=0.7, top_p=0.8, **harmless)
    next(generation.generate(model, [3], temperature=temperature, top=5))
    (warning,) = (text for text in caplog.messages if "not applied" in text)
    assert warning.endswith(f": forced_eos_token_id, min_length{more}")


@pytest.mark.parametrize("penalty", [0, "1.1"])
def test_a_penalty_must_be_a_positive_number(tmp_path, penalty):
    with pytest.raises(UsageError, match=r"repetition_penalty \S+ is not supported, expected a number above 0"):
        next(generation.generate(model_with(tmp_path, repetition_penalty=penalty), [3]))
