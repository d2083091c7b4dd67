"""No token or password of a program reaches the folder of its run, or the report."""

import argparse
import json
from dataclasses import dataclass

import numpy as np
import pytest

from mpitrain import Trainer, fit, nn
from mpitrain.callbacks import Callback
from mpitrain.cli import main
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import CLASSES
from mpitrain.training.store.experiment import plain_settings

POINTS = np.random.default_rng(0).normal(size=(40, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])


@dataclass
class Login:
    user: str
    password: str


def with_secrets(word):
    names = "token hf_token HF_TOKEN accessToken wandb-api-key apiKey aws_secret_access_key passwd db_pass auth"
    names += " api_key_wandb token_hub db_pw"
    return dict.fromkeys(names.split(), word) | {
        "db": {"password": word, "host": "here"},
        "credentials": {"of_robot": word},
        "tokens": [word],
        "key": f"{word}4f9a0c",
        "curl": ["-H", f"Authorization: Basic {word}"],
        "signed": f"https://example.org/data?sig={word}",
        "db_url": f"postgresql://me:a/{word}@example.org/runs",
        "headers": {"Authorization": f"Bearer {word}"},
        "uri": f"postgresql://me:{word}@example.org/runs",
        "url": f"https://example.org/data?part=1&token={word}",
        "argv": ["train.py", "--api-key", word, f"--password={word}"],
        "command": f"train.py --lr 0.1 --hf-token {word}",
        "args": argparse.Namespace(lr=0.1, api_key=word),
        "logins": [Login("me", f"two words, {word}"), {"secret": word}],
        "notify": f"https://example.org/hooks/{word}XqZrTbNwKsLdPfHgYcVm",
    }


ORDINARY = {
    "max_tokens": 64,
    "use_auth_token": True,
    "token": None,
    "tokenizer": "bert-base-uncased",
    "key_heads": 2,
    "target_key": "sentiment_label",
    "metric_key": "val/top1_accuracy",
    "input_keys": ["image", "depth_map"],
    "eos_token": "<|endoftext|>",
    "num_tokens": "10B",
    "forward_pass": "fused",
    "keyword": "monkey",
    "monkey": "yes",
    "passes": "two",
    "commit": "acee4430299d5f1e8b7c6d5e4f3a2b1c0d9e8f7a",
    "model": "VisionTransformerWithRegisters",
    "data": "https://example.org/a@b/data.csv?max_tokens=64",
    "note": "one token for each key word",
    "argv": ["train.py", "--max-tokens", 64, "--name", "first"],
}


def test_ordinary_settings_stay():
    assert plain_settings(ORDINARY) == ORDINARY


def test_a_number_as_password_and_the_value_of_a_secret_variable_are_hidden(monkeypatch):
    monkeypatch.setenv("LAB_TOKEN", "opensesame")
    assert plain_settings({"password": 1234, "t": "opensesame"}) == {"password": "<secret>", "t": "<secret>"}


class Fetching(nn.Module):
    def __init__(self, hf_token):
        self.head, self.hf_token = nn.Linear(2, 2), hf_token

    def __call__(self, x):
        return self.head(x)


class Telling(Callback):
    def __init__(self, token):
        self.token, self.args = token, argparse.Namespace(hf_token=token, sent={"api_key": token, "count": 0})

    def on_start(self, run):
        self.session_token, self.url = self.token, f"https://me:{self.token}@example.org"
        self.headers = {"Authorization": f"Bearer {self.token}"}

    def after_evaluation(self, run, results):
        self.args.sent["count"] += 1
        run.stop("enough")


def train(folder, word):
    trainer = Trainer(SoloWorld(), Fetching(word), CLASSES, SAMPLES, lr=0.1, global_batch=16, epochs=2)
    return fit(trainer, folder, settings=with_secrets(word), callbacks=[Telling(word)], progress="none")


def files_with(word, folder):
    return [path.name for path in folder.rglob("*") if path.is_file() and word.encode() in path.read_bytes()]


def test_no_file_has_a_secret_and_a_new_one_is_no_change(tmp_path):
    first = train(tmp_path / "run", "opensesame")
    assert not files_with("opensesame", tmp_path) and files_with("example.org/runs", tmp_path)
    assert train(tmp_path / "run", "abracadabra") == first


def test_a_resumed_callback_has_its_counts_and_the_secrets_of_today(tmp_path):
    class Counting(Telling):
        def after_evaluation(self, run, results):
            self.args.sent["count"] += 1

    for epochs, word in ((1, "opensesame"), (3, "abracadabra")):
        trainer = Trainer(SoloWorld(), Fetching(word), CLASSES, SAMPLES, lr=0.1, global_batch=16, epochs=epochs)
        fit(trainer, tmp_path, callbacks=[callback := Counting(word)], progress="none")
    assert vars(callback.args) == {"hf_token": word, "sent": {"api_key": word, "count": 3}}
    assert (callback.session_token, callback.headers) == (word, {"Authorization": f"Bearer {word}"})


@pytest.mark.thorough
def test_a_report_lacks_the_secrets_that_a_release_has_stored(tmp_path):
    train(tmp_path / "run", "opensesame")
    stored = tmp_path / "run/mpitrain.json"
    stored.write_text(json.dumps(json.loads(stored.read_text()) | {"settings": {"token": "opensesame", "a": "plain"}}))
    with pytest.raises(SystemExit, match="0"):
        main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "page.html")])
    assert files_with("opensesame", tmp_path) == ["mpitrain.json"] and "page.html" in files_with("plain", tmp_path)
