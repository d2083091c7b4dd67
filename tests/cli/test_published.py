"""Published models from the command line: train, continue, evaluate, predict, generate and export; and the hub."""

import hashlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from own_files import write_photos
from published import TEMPLATE, VOCABULARY, add_tokens, write_data, write_model
from safetensors.numpy import load_file, save_file

from mpitrain.data import load
from mpitrain.models import pretrained, save_pretrained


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


@pytest.mark.thorough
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


@pytest.mark.thorough
def test_a_model_learns_the_answers_of_chats_and_gives_them(command, here, tmp_path):
    write_model(tmp_path / "tiny", "llama")
    command("--model tiny --data chats.jsonl --from-scratch --lr 0.02 --epochs 8 --warmup-steps 5 --folder run")
    assert max(line["lr"] for line in metrics("run")) == pytest.approx(0.02)  # as typed
    assert here("generate", "run", "--prompt", "how is the tea", "--temperature", "0")[1].strip() == "the tea is hot ."


@pytest.mark.thorough
def test_few_samples_get_enough_epochs_for_a_new_head(command, tmp_path):
    write_model(tmp_path / "tiny", "bert")
    command("--model tiny --data reviews.csv --target stars --inputs text --global-batch 6 --steps 1 --folder run")
    assert "\nepochs = 12\n" in Path("run/config.toml").read_text()  # 54 samples: 9 steps each


@pytest.mark.thorough
def test_another_tokenizer_brings_its_chat_template(command, tmp_path):
    for file in write_model(tmp_path / "tiny", "llama").glob("tokenizer*"):
        file.unlink()
    command("--model tiny --tokenizer tiny-plan --data chats.jsonl --steps 1 --folder run")
    command("checkpoint export run -o mine")
    assert Path("mine/tokenizer_config.json").read_bytes() == Path("tiny-plan/tokenizer_config.json").read_bytes()


@pytest.mark.gate
@pytest.mark.thorough
def test_all_files_of_the_tokenizer_reach_the_export_and_leave_it_again(command, tmp_path):
    add_files(write_model(tmp_path / "tiny", "llama"), MORE_FILES)
    shutil.copytree("tiny-plan", "run/pretrained")  # as a start leaves it that did not come to a checkpoint
    add_files(Path("run/pretrained"), MORE_FILES | {"types.json": "{}"})
    command("--model tiny --data chats.jsonl --steps 1 --folder run")
    command("checkpoint export run -o mine")
    assert all(Path("mine", name).exists() for name in MORE_FILES)
    save_pretrained(pretrained("tiny-plan", from_scratch=True), "mine")
    assert not any(Path("mine", name).exists() for name in MORE_FILES)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("llama, untied", "--tokenizer tiny-plan --data chats.jsonl --lora 2"),
        pytest.param("gpt2", "--tokenizer larger.json --data letters.txt", marks=pytest.mark.thorough),
        pytest.param("gpt2", "--tokenizer tiny-plan --data letters.txt --from-scratch", marks=pytest.mark.thorough),
        pytest.param("bert, masked words", "--tokenizer larger.json --data letters.txt", marks=pytest.mark.thorough),
        pytest.param(
            "bert", "--tokenizer larger.json --data reviews.csv --target stars --lora 2", marks=pytest.mark.thorough
        ),
    ],
)
def test_a_run_with_a_larger_tokenizer_learns_its_tokens_continues_and_exports(command, tmp_path, name, options):
    write_model(tmp_path / "tiny", name)
    add_tokens(tmp_path / "tiny-plan", "the tea", "the soup")
    shutil.copy("tiny-plan/tokenizer.json", "larger.json")
    options = f"--model tiny {options} --epochs 1 --global-batch 16" + " --inputs text" * ("stars" in options)
    assert "the table of tokens grows from 53 to 55 rows" in command(f"{options} --folder whole")
    command(f"{options} --folder run --steps 1")
    shutil.rmtree("tiny")
    command("--resume run")
    assert Path("run/weights.safetensors").read_bytes() == Path("whole/weights.safetensors").read_bytes()
    command("eval run")
    command("checkpoint export run -o mine")
    tables = [table for table in load_file("mine/model.safetensors").values() if table.shape[:-1] == (VOCABULARY + 2,)]
    assert tables and not any(np.array_equal(*table[VOCABULARY:]) for table in tables)
    assert not any("grows" in note for note in pretrained("mine").notes)


@pytest.mark.thorough
def test_an_adapter_is_exported_only_for_the_weights_that_it_was_trained_on(command, here, tmp_path):
    write_model(tmp_path / "tiny", "llama")
    for name, first in (("adapted", "--lora 2"), ("changed", "--lr 0.1")):
        command(f"--model tiny --data letters.txt {first} --steps 2 --folder {name}")
        start = f"--init-weights {name} --reinitialise *.lora_*"
        command(f"--model tiny --data letters.txt --lora 2 {start} --steps 1 --folder {name}2")
    assert here("checkpoint", "export", "adapted2", "--layout", "peft", "-o", "a")[::2] == (0, "")
    code, _, error = here("checkpoint", "export", "changed2", "--layout", "peft", "-o", "b")
    assert code == 2 and "is frozen with other values than" in error and not Path("b").exists()


def add_own_head(folder):
    tensors = load_file(folder / "model.safetensors")
    head = tensors["model.embed_tokens.weight"][::-1].copy()
    save_file(tensors | {"lm_head.weight": head}, folder / "model.safetensors")
    return head


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_keeps_the_head_that_the_weights_have_despite_their_settings(command, tmp_path):
    head = add_own_head(write_model(tmp_path / "tiny", "llama"))
    assert "the head is not tied" in command("--model tiny --data letters.txt --lora 2 --steps 1 --folder run")
    command("--model tiny --data letters.txt --lora 2 --init-weights run --steps 1 --folder later")
    shutil.rmtree("tiny")
    command("--resume later --steps 2")
    command("checkpoint export later -o mine")
    assert np.array_equal(load_file("mine/model.safetensors")["lm_head.weight"], head)
    assert json.loads(Path("mine/config.json").read_text())["tie_word_embeddings"] is False


@pytest.mark.thorough
def test_a_stored_run_keeps_its_network_whatever_the_models_files_say_today(command, tmp_path):
    write_model(tmp_path / "tiny", "llama")
    command("--model tiny --data letters.txt --steps 1 --folder run")
    add_own_head(tmp_path / "tiny")
    for folder in ("tiny", "run/pretrained"):  # as release 0.3.0 left a run whose tokenizer had unused tokens
        add_tokens(Path(folder), "<pad>")
    command("--resume run --steps 2")
    command("checkpoint export run -o mine")
    tensors = load_file("mine/model.safetensors")
    assert "lm_head.weight" not in tensors and len(tensors["model.embed_tokens.weight"]) == VOCABULARY


@pytest.mark.thorough
def test_a_new_head_is_named_and_predicts_by_name(command, tmp_path):
    write_model(tmp_path / "tiny", "bert, masked words")
    out = command("--model tiny --data reviews.csv --target stars --inputs text --lr 0.01 --epochs 8 --folder run")
    assert "new layers, with random weights: pool, head\n" in out and "the pretrained head is not used: cls\n" in out
    stars = [line.split(",")[1] for line in Path("reviews.csv").read_text().splitlines()[1:]]
    assert command("predict run reviews.csv").split() == stars
    command("checkpoint export run -o mine")
    assert json.loads(Path("mine/config.json").read_text())["id2label"] == {"0": "1", "1": "5"}


@pytest.mark.gate
@pytest.mark.thorough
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


@pytest.mark.thorough
def test_neither_a_run_nor_an_export_overwrites_the_users_model(command, here, tmp_path):
    write_model(tmp_path / "tiny", "gpt2")
    shutil.copytree("tiny-plan", "own/pretrained")
    code, _, err = here(*["--model", "own/pretrained", "--from-scratch", "--data", "letters.txt", "--folder", "own"])
    assert code == 2 and "own holds pretrained/" in err and Path("own/pretrained/config.json").exists()
    command("--model tiny --data letters.txt --steps 1 --folder run")
    code, _, err = here("checkpoint", "export", "run", "-o", "tiny")
    assert code == 2 and "which would be lost" in err


@pytest.mark.thorough
def test_the_convolutions_of_wav2vec2_are_frozen_by_its_recipe(command, tmp_path):
    before = load_file(write_model(tmp_path / "tiny", "wav2vec2") / "model.safetensors")
    command("--model tiny --data sounds --steps 2 --folder run")
    command("checkpoint export run -o mine")
    for name, tensor in load_file("mine/model.safetensors").items():
        assert "k_proj.bias" in name or np.array_equal(tensor, before[name]) == ("feature_extractor" in name), name


def test_load_takes_the_preprocessing_of_a_model(command, tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "gpt2"))
    assert load("letters.txt", preprocessing=model.preprocessing).batch(np.arange(1))[0][0, :3].tolist() == [9, 10, 11]


@pytest.mark.thorough
@pytest.mark.gate
@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("--model resnet2", "or owner/name on the Hugging Face hub; did you mean resnet20?"),
        ("--model gpt2 --data letters.txt", "did you mean openai-community/gpt2?"),
        ("--model ./tyni --data letters.txt", "./tyni: no such folder, expected a folder with config.json"),
        ("--model tiny", "expected --data with it"),
        ("--model tiny --data sounds", "sounds"),
        ("--model gpt --lora 8", "--lora 8: expected a pretrained --model with it"),
        ("--model tiny --data letters.txt --lora 99", "--lora 99: expected a rank from 1 to 24"),
        ("--model tiny --data letters.txt --lora 2 --from-scratch", "--lora 2: expected none with --from-scratch"),
        ("--model tiny --data letters.txt --size small", "--size small: expected none for a pretrained model"),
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
    """A hub with the models `our/tiny`, which is the server's folder, `our/tiny-lora` beside it, and `our/gated`."""

    def do_GET(self):
        folder, path = self.server.folder, self.path.partition("?")[0]
        folder = folder.with_name("served-lora") if "our/tiny-lora" in path else folder
        files = {file.relative_to(folder).as_posix(): file for file in folder.rglob("*") if file.is_file()}
        name = path.partition("/resolve/")[2].partition("/")[2]
        self.server.asked.append(path)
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
        if name not in files:
            return self.answer(404, **{"X-Repo-Commit": COMMIT, "X-Error-Code": "EntryNotFound"})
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
        server.folder, server.sent, server.asked = write_model(tmp_path / "served", "gpt2"), [], []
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
def test_one_rank_downloads_and_then_the_cache_serves_without_a_network(hub, mpitrain):
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, ranks=3, **hub.variables)
    assert code == 0, err
    assert sorted(hub.sent) == ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]
    assert mpitrain("--model", "our/tiny", *TRAINING, **hub.no_network)[0] == 0


MORE_FILES = {
    "chat_template.jinja": TEMPLATE,
    "additional_chat_templates/tool_use.jinja": TEMPLATE,
    "chat_template.json": json.dumps({"chat_template": TEMPLATE}),
    "added_tokens.json": "{}",
    "generation_config.json": '{"eos_token_id": 2}',
}


def add_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def fetch_as_another_program(hub, call):
    code = f"import huggingface_hub as hub; {call}"
    subprocess.run([sys.executable, "-c", code], env=os.environ | hub.variables, check=True, capture_output=True)


SOME_FILES = (
    "[hub.hf_hub_download('our/tiny', name) for name in ('config.json', 'model.safetensors', 'tokenizer.json')]"
)


@pytest.mark.jobs
@pytest.mark.parametrize(
    "call", [SOME_FILES, "hub.snapshot_download('our/tiny', allow_patterns=['*.json', '*.safetensors'])"]
)
def test_a_cache_that_lacks_a_file_is_completed_and_then_asks_nobody(hub, mpitrain, tmp_path, call):
    add_files(hub.folder, MORE_FILES)
    fetch_as_another_program(hub, call)
    assert mpitrain("--model", "our/tiny", *TRAINING, "--folder", "run", **hub.variables)[0] == 0
    assert {name: (tmp_path / "run/pretrained" / name).read_text() for name in MORE_FILES} == MORE_FILES
    hub.asked.clear()
    code, out, err = mpitrain("--model", "our/tiny", "--tokenizer", "our/tiny", *TRAINING, **hub.variables)
    assert (code, hub.asked) == (0, []) and "hub" not in out + err


@pytest.mark.jobs
def test_without_a_network_a_file_that_is_or_may_be_missing_is_refused(hub, mpitrain, tmp_path):
    add_files(hub.folder, MORE_FILES)
    fetch_as_another_program(hub, SOME_FILES)
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, **hub.no_network)
    assert code == 2 and "the cache has no tokenizer_config.json, and the hub does not say whether" in err
    assert mpitrain("--model", "our/tiny", *TRAINING, **hub.variables)[0] == 0
    next(tmp_path.glob("cache/hub/*/snapshots/*/chat_template.jinja")).unlink()
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, **hub.no_network | {"HF_HUB_OFFLINE": "1"})
    assert code == 2 and "our/tiny: chat_template.jinja is not in the cache, and the Hugging Face hub cannot" in err


@pytest.mark.jobs
def test_an_adapter_on_the_hub_that_names_another_model_is_refused(hub, mpitrain):
    add_files(hub.folder, {"adapter_config.json": '{"base_model_name_or_path": "our/base"}'})
    code, _, err = mpitrain("--model", "our/tiny", *TRAINING, **hub.variables)
    assert code == 2 and "our/tiny: weights, and an adapter for our/base, expected one of the two" in err


@pytest.mark.jobs
@pytest.mark.thorough
def test_an_adapter_alone_on_the_hub_finds_its_base_and_then_asks_nobody(hub, mpitrain, tmp_path):
    served = hub.folder.with_name("served-lora")
    save_pretrained(pretrained(hub.folder, lora=2, lora_modules="c_fc"), served, layout="peft")
    settings = json.loads((served / "adapter_config.json").read_text())
    settings |= {"base_model_name_or_path": "our/tiny", "revision": "main"}
    add_files(served, {"adapter_config.json": json.dumps(settings)})
    code, out, err = mpitrain("--model", "our/tiny-lora", "--lora", 2, "--folder", "run", *TRAINING, **hub.variables)
    assert code == 0 and "goes on learning, beside our/tiny@main" in out + err
    hub.asked.clear()
    code, out, err = mpitrain("--model", "our/tiny-lora", *TRAINING, **hub.variables)
    assert code == 0 and "is added to the weights of our/tiny@main" in out + err and not hub.asked
    assert mpitrain("checkpoint", "export", "run", "--layout", "peft", "-o", "out", **hub.no_network)[0] == 0
    assert json.loads((tmp_path / "out/adapter_config.json").read_text()) == settings


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "data", "modules"),
    [
        ("llama", "chats.jsonl", "q_proj v_proj"),
        pytest.param("bert, masked words", "reviews.csv --target stars", "query value", marks=pytest.mark.thorough),
        pytest.param("bert, masked words", "reviews.csv --target price", "query value", marks=pytest.mark.thorough),
    ],
)
def test_an_exported_adapter_goes_on_where_its_run_ended(command, tmp_path, name, data, modules):
    def loss(run):
        return float(re.search(r"loss ([\d.]+)", command(f"eval {run}"))[1])

    base, common = write_model(tmp_path / "tiny", name), f"--data {data} --dropout 0"
    command(f"--model tiny {common} --lora 2 --lora-alpha 3 --lora-modules {modules} --lr 0.05 --steps 3 --folder a")
    assert f"an adapter for {base}" in command("checkpoint export a --layout peft -o first")
    command(f"--model first {common} --lr 1e-9 --steps 1 --folder merged")
    command(f"--model first {common} --lora 2 --lr 1e-9 --steps 1 --folder b")
    assert loss("b") == pytest.approx(loss("a"), abs=2e-4) == loss("merged")
    settings = json.loads((tmp_path / "first/adapter_config.json").read_text())
    assert (settings["r"], settings["lora_alpha"], settings["target_modules"]) == (2, 3, modules.split())
    for folder in (base, tmp_path / "first"):
        shutil.rmtree(folder)
    command("--resume b --steps 2")
    command("checkpoint export b --layout peft -o second")
    assert json.loads((tmp_path / "second/adapter_config.json").read_text()) == settings


@pytest.mark.jobs
def test_a_tokenizer_on_the_hub_needs_no_model_beside_it(hub, mpitrain, tmp_path):
    shutil.copytree(hub.folder, tmp_path / "tiny")
    (hub.folder / "config.json").unlink()
    code, _, err = mpitrain("--model", "tiny", "--tokenizer", "our/tiny", *TRAINING, **hub.variables)
    assert (code, sorted(hub.sent)) == (0, ["tokenizer.json", "tokenizer_config.json"]), err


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
