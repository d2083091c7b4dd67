"""Published models from the command line: train, continue, evaluate, predict, generate and export; and the hub."""

import hashlib
import json
import re
import shutil
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from own_files import write_photos
from published import write_data, write_model
from safetensors.numpy import load_file

from mpitrain.data import load
from mpitrain.models import pretrained


@pytest.fixture
def command(here, tmp_path):
    """Runs a command that must succeed, beside the tests' data; gives what it prints."""

    def run(line):
        code, out, err = here(*line.split())
        assert code == 0, out + err
        return out

    write_data(tmp_path)
    return run


def metrics(run, kind="step"):
    lines = map(json.loads, Path(run, "metrics.jsonl").read_text().splitlines())
    return [line for line in lines if line["kind"] == kind]


@pytest.mark.parametrize(
    ("name", "data", "score"),
    [
        ("gpt2", "letters.txt --shard parameters", "perplexity"),
        ("llama", "chats.jsonl --lora 2 --mesh tensor=3", "perplexity"),
        ("bert", "reviews.csv --target stars --inputs text", "accuracy"),
        ("bert", "letters.txt", "perplexity"),
        ("resnet", "photos", "accuracy"),
        ("wav2vec2", "sounds", "accuracy"),
    ],
)
def test_a_run_continues_evaluates_and_exports_without_the_original(command, tmp_path, name, data, score):
    write_photos(tmp_path / "photos")
    write_model(tmp_path / "tiny", name)
    options = f"--model tiny --data {data} --virtual 3 --epochs 2 --global-batch 16 --progress plain"
    command(f"{options} --folder whole")
    command(f"{options} --folder run --steps 1")
    shutil.rmtree("tiny")
    command("--resume run")
    assert Path("run/weights.safetensors").read_bytes() == Path("whole/weights.safetensors").read_bytes()
    held_out = metrics("run", "epoch")[-1]["test_loss"]
    assert float(re.search(rf"loss (\S+), {score} ", command("eval run"))[1]) == pytest.approx(held_out, abs=2e-4)
    command("checkpoint export run --layout transformers -o mine/")
    again = options.replace("tiny", "mine").replace("--lora 2", "")
    assert "new layers" not in command(f"{again} --folder again --steps 1 --lr 1e-12")
    if name != "resnet":  # whose running statistics have moved
        assert float(re.search(r"loss (\S+),", command("eval again"))[1]) == pytest.approx(held_out, abs=2e-4)


def test_a_model_learns_the_answers_of_chats_and_gives_them(command, here, tmp_path):
    write_model(tmp_path / "tiny", "llama")
    command("--model tiny --data chats.jsonl --from-scratch --lr 0.02 --epochs 8 --warmup-steps 5 --folder run")
    assert max(line["lr"] for line in metrics("run")) == pytest.approx(0.02)  # as typed
    assert here("generate", "run", "--prompt", "how is the tea", "--temperature", "0")[1].strip() == "the tea is hot ."


def test_few_samples_get_enough_epochs_for_a_new_head(command, tmp_path):
    write_model(tmp_path / "tiny", "bert")
    command("--model tiny --data reviews.csv --target stars --inputs text --global-batch 6 --steps 1 --folder run")
    assert "\nepochs = 12\n" in Path("run/config.toml").read_text()  # 54 samples: 9 steps each


def test_another_tokenizer_brings_its_chat_template(command, tmp_path):
    for file in write_model(tmp_path / "tiny", "llama").glob("tokenizer*"):
        file.unlink()
    command("--model tiny --tokenizer tiny-plan --data chats.jsonl --steps 1 --folder run")
    command("checkpoint export run -o mine")
    assert Path("mine/tokenizer_config.json").read_bytes() == Path("tiny-plan/tokenizer_config.json").read_bytes()


def test_a_new_head_is_named_and_predicts_by_name(command, tmp_path):
    write_model(tmp_path / "tiny", "bert, masked words")
    out = command("--model tiny --data reviews.csv --target stars --inputs text --lr 0.01 --epochs 8 --folder run")
    assert "new layers, with random weights: pool, head\n" in out and "the published head is not used: cls\n" in out
    stars = [line.split(",")[1] for line in Path("reviews.csv").read_text().splitlines()[1:]]
    assert command("predict run reviews.csv").split() == stars
    command("checkpoint export run -o mine")
    assert json.loads(Path("mine/config.json").read_text())["id2label"] == {"0": "1", "1": "5"}


def test_an_exported_regression_answers_in_the_unit_of_the_data(command, tmp_path):
    write_model(tmp_path / "tiny", "bert")
    command("--model tiny --data reviews.csv --target price --inputs text --steps 1 --folder run")
    command("checkpoint export run -o mine")
    Path("one.csv").write_text("text\nthe tea\n")
    predicted = float(command("predict run one.csv"))
    assert pretrained("mine").predict(np.array([[1, 11, 12, 2]])).item() == pytest.approx(predicted, rel=1e-5)
    assert predicted > 1000
    command("--model mine --data reviews.csv --target price --inputs text --steps 1 --lr 1e-12 --folder again")
    assert float(command("predict again one.csv")) == pytest.approx(predicted, rel=1e-5)


def test_neither_a_run_nor_an_export_overwrites_the_users_model(command, here, tmp_path):
    write_model(tmp_path / "tiny", "gpt2")
    shutil.copytree("tiny-plan", "own/pretrained")
    code, _, err = here(*["--model", "own/pretrained", "--from-scratch", "--data", "letters.txt", "--folder", "own"])
    assert code == 2 and "own holds pretrained/" in err and Path("own/pretrained/config.json").exists()
    command("--model tiny --data letters.txt --steps 1 --folder run")
    code, _, err = here("checkpoint", "export", "run", "-o", "tiny")
    assert code == 2 and "which would be lost" in err


def test_the_convolutions_of_wav2vec2_are_frozen_by_its_recipe(command, tmp_path):
    before = load_file(write_model(tmp_path / "tiny", "wav2vec2") / "model.safetensors")
    command("--model tiny --data sounds --steps 2 --folder run")
    command("checkpoint export run -o mine")
    for name, tensor in load_file("mine/model.safetensors").items():
        assert "k_proj.bias" in name or np.array_equal(tensor, before[name]) == ("feature_extractor" in name), name


def test_load_takes_the_preprocessing_of_a_model(command, tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "gpt2"))
    assert load("letters.txt", preprocessing=model.preprocessing).batch(np.arange(1))[0][0, :3].tolist() == [9, 10, 11]


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--model resnet2", "or owner/name on the Hugging Face hub; did you mean resnet20?"),
        ("--model gpt2 --data letters.txt", "did you mean openai-community/gpt2?"),
        ("--model ./tyni --data letters.txt", "./tyni: no such folder, expected a folder with config.json"),
        ("--model tiny", "expected --data with it"),
        ("--model tiny --data sounds", "sounds"),
        ("--model gpt --lora 8", "--lora 8: expected a published --model with it"),
        ("--model tiny --data letters.txt --lora 99", "--lora 99: expected a rank from 1 to 24"),
        ("--model tiny --data letters.txt --lora 2 --from-scratch", "--lora 2: expected none with --from-scratch"),
        ("--model tiny --data letters.txt --size small", "--size small: expected none for a published model"),
        ("--model tiny --data letters.txt --sequence 17", "--sequence 17"),
    ],
)
def test_one_line_before_anything_is_trained(command, here, tmp_path, line, told):
    write_model(tmp_path / "tiny", "gpt2")
    code, _, err = here(*line.split())
    assert code == 2 and told in err and err.count("\n") == 1 and not list(tmp_path.glob("runs/2*"))


COMMIT = "a" * 40


def digest(name):
    return hashlib.sha1(name.encode()).hexdigest()


class Hub(BaseHTTPRequestHandler):
    """A hub with the models `our/tiny`, which is the server's folder, and `our/gated`."""

    def do_GET(self):
        files, path = {file.name: file for file in self.server.folder.iterdir()}, self.path.partition("?")[0]
        name = path.rpartition("/")[2]
        if "our/tiny" not in path:
            return self.answer(401, **{"X-Error-Code": "GatedRepo" if "our/gated" in path else "RepoNotFound"})
        if "/tree/" in path:
            listed = [
                {"type": "file", "path": one, "size": files[one].stat().st_size, "oid": digest(one)} for one in files
            ]
            return self.answer(200, json.dumps(listed).encode())
        if path.startswith("/api/"):
            about = {"id": "our/tiny", "sha": COMMIT, "siblings": [{"rfilename": one} for one in files]}
            return self.answer(200, json.dumps(about).encode())
        if self.command == "GET":
            self.server.sent.append(name)
        return self.answer(200, files[name].read_bytes(), **{"X-Repo-Commit": COMMIT, "ETag": digest(name)})

    do_HEAD = do_GET

    def answer(self, status, content=b"", **headers):
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(content)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(content if self.command == "GET" else b"")

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(tmp_path):
    """A server on this machine, with the `variables` that lead to it, and those that lead to no network."""
    write_data(tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        server.folder, server.sent = write_model(tmp_path / "served", "gpt2"), []
        (server.folder / "pytorch_model.bin").write_text("never to be fetched")
        common = {
            "HF_HOME": str(tmp_path / "cache"),
            "HF_HUB_CACHE": str(tmp_path / "cache/hub"),
            "NO_PROXY": "127.0.0.1",
        }
        common |= {"HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_TOKEN": ""}
        server.variables = common | {"HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}"}
        server.no_network = common | {"HF_ENDPOINT": f"http://127.0.0.1:{closed.getsockname()[1]}"}
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


TRAINING = ("--data", "letters.txt", "--steps", "1")


@pytest.mark.jobs
@pytest.mark.gate
def test_one_rank_downloads_and_then_the_cache_serves_without_a_network(hub, mpitrain):
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, ranks=3, **hub.variables)
    assert code == 0, err
    assert sorted(hub.sent) == ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]
    assert mpitrain("--model", "our/tiny", *TRAINING, **hub.no_network)[0] == 0


@pytest.mark.jobs
def test_submit_fetches_before_it_queues(hub, mpitrain, tmp_path):
    (sbatch := tmp_path / "sbatch").write_text("#!/bin/sh\nls cache/hub/*/snapshots/*/ > seen.txt\necho 7\n")
    sbatch.chmod(0o755)
    code, _, err = mpitrain(
        "submit", "--model", "our/tiny", *TRAINING, PATH=f"{tmp_path}:/usr/bin:/bin", **hub.variables
    )
    assert code == 0 and "model.safetensors" in (tmp_path / "seen.txt").read_text(), err


@pytest.mark.jobs
@pytest.mark.parametrize(
    ("name", "online", "told"),
    [
        ("distilbert/distilgtp2", True, "no such model on the Hugging Face hub; did you mean distilbert/distilgpt2?"),
        ("our/gated", True, "our/gated: a gated model, expected access to it"),
        ("our/tiny", False, "our/tiny: not in the cache, and the Hugging Face hub cannot be reached"),
    ],
)
def test_a_model_that_cannot_be_fetched_gets_one_line(hub, mpitrain, name, online, told):
    code, _, err = mpitrain(
        "--model", name, *TRAINING, "--progress", "none", **(hub.variables if online else hub.no_network)
    )
    assert code == 2 and told in err and err.count("\n") == 1


@pytest.mark.jobs
def test_no_weights_are_downloaded_for_a_model_that_is_refused(hub, mpitrain):
    (hub.folder / "config.json").write_text('{"model_type": "t5"}')
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, **hub.variables)
    assert (code, hub.sent) == (2, ["config.json"]) and 'model_type = "t5" is not supported' in err
