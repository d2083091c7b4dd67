"""`eval`, `predict` and `generate` give on a device what they give on the CPU, wherever the run was trained."""

import re
from pathlib import Path

import numpy as np
import pytest
from own_files import write_photos
from published import TINY_DECODERS, write_data, write_model
from task_data import write_task_data

from mpitrain.ops import launch

pytestmark = pytest.mark.kernels
thorough = pytest.mark.thorough

DEVICE = "emulated"


@pytest.fixture
def command(here, tmp_path):
    """Runs a command that must succeed, beside the tests' data; gives what it prints."""

    def run(line):
        code, out, err = here(*line.split())
        assert code == 0, out + err
        return out

    write_data(tmp_path)
    write_task_data(tmp_path)
    write_photos(tmp_path / "photos")
    return run


def train(command, model, data, device="cpu"):
    if not model.startswith("--"):
        write_model(Path("tiny").absolute(), model)
        model = "--model tiny"
    command(f"train {model} --data {data} --steps 2 --global-batch 6 --folder run --device {device}")


def assert_same_text(command, line):
    """The words must be equal, and the numbers close. Only with `--device` are kernels launched."""
    texts = []
    for option in ("", f"--device {DEVICE}"):
        before = launch._function.cache_info()  # each launch looks up its kernel
        texts.append(re.split(r"(-?\d+(?:\.\d+)?(?:e-?\d+)?)", command(f"{line} {option}")))
        assert (launch._function.cache_info() != before) == bool(option)
    on_host, on_device = texts
    assert on_device[::2] == on_host[::2]
    np.testing.assert_allclose(*(np.array(one[1::2], float) for one in texts), rtol=1e-3, atol=2e-4)


@thorough(except_for=["mlp"])
@pytest.mark.parametrize(
    ("model", "data", "trained_on"),
    [
        ("--model mlp --hidden 4", "photos", DEVICE),
        ("--model cnn --channels 2 3 --hidden 4", "photos", "cpu"),
        ("--model wav --channels 4 5", "sounds", "cpu"),
        ("--model textcnn", "reviews.csv --target stars --inputs text", "cpu"),
        ("bert", "reviews.csv --target stars --inputs text --lora 2 --precision bf16", DEVICE),
        ("bert", "tags.conll", "cpu"),
        ("bert", "pairs.csv", "cpu"),
        ("llama", "preferences.jsonl --target chosen,rejected", DEVICE),
        ("resnet", "photos", "cpu"),
        ("vit", "photos", "cpu"),
        ("wav2vec2, large", "speech", "cpu"),
    ],
)
def test_eval_and_predict(command, model, data, trained_on):
    train(command, model, data, trained_on)
    assert_same_text(command, "eval run")
    assert_same_text(command, f"predict run {data.split()[0]}")


@thorough(one_in=2)
@pytest.mark.parametrize("model", ["gpt2", "llama", *TINY_DECODERS])
def test_generate(command, model):
    """The text gets longer than the positions and the windows of these models."""
    train(command, model, "letters.txt")
    assert_same_text(command, "generate run --prompt dear --tokens 20 --seed 1")


def test_an_unknown_device(here):
    code, _, err = here("generate", "run", "--device", "tpu")
    assert code == 2 and "tpu" in err and "cuda" in err
