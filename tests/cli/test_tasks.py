"""Tags, embeddings, preferences and transcription from the command line: from a file to an export."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from published import write_model
from safetensors.numpy import load_file
from task_data import LETTERS, TAGS, sentences, write_jsonl, write_task_data, write_task_model

import mpitrain
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import embedding, preference, pretrained, save_pretrained
from mpitrain.optim import AdamW

RUNS = {
    "tags": ("bert", "tags.conll", ""),
    "embeddings": ("bert", "pairs.csv", "--global-batch 18"),
    "preferences": ("llama", "preferences.jsonl --target chosen,rejected", ""),
    "transcription": ("wav2vec2, large", "speech", ""),
}
thorough = pytest.mark.thorough


@pytest.fixture
def command(here, tmp_path):
    """Runs a command beside the tests' data, and gives what it prints. It must end with `code`."""

    def run(line, code=0):
        found, out, err = here(*line.split())
        assert found == code, out + err
        return out + err if code else out

    write_task_data(tmp_path)
    return run


def train(command, task, more, code=0):
    name, data, options = RUNS[task]
    if not Path("tiny").exists():
        write_model(Path("tiny").absolute(), name)
    return command(f"train --model tiny --data {data} {options} --lr 0.01 {more}", code)


def run_folder(name="tiny"):
    return next(Path("runs").glob(f"*-{name}"))


def summary(name="tiny"):
    return json.loads((run_folder(name) / "summary.json").read_text())


@pytest.mark.thorough
def test_tags_are_learnt_scored_and_predicted(command):
    train(command, "tags", "--steps 25 --dropout 0")
    assert summary()["test_f1"] == 1 and summary()["best"]["metric"] == "f1"
    assert "accuracy 100.00%, f1 1.0000" in command(f"eval {run_folder()} --data tags.jsonl")
    Path("new.txt").write_text("tea soup was good\n\nword1 soup was\n")
    expected = "tea\tB-DISH\nsoup\tI-DISH\nwas\tO\ngood\tO\n\nword1\tB-DISH\nsoup\tI-DISH\nwas\tO\n\n"
    assert command(f"predict {run_folder()} new.txt") == expected
    command(f"predict {run_folder()} tags.conll -o out.csv")
    rows = [line.split(",")[:3] for line in Path("out.csv").read_text().splitlines()]
    wanted = [[str(n), *pair] for n, one in enumerate(sentences(), 1) for pair in zip(*one, strict=True)]
    assert rows == [["sentence", "word", "tag"], *wanted]


@thorough
def test_embeddings_are_learnt_scored_and_predicted(command):
    train(command, "embeddings", "--steps 4")
    scored = command(f"eval {run_folder()}")
    assert f"loss {summary()['test_loss']:.4f}, recall " in scored
    Path("new.txt").write_text("the tea\n\nthe tea was good thank you\nthe tea\n")
    command(f"predict {run_folder()} new.txt -o vectors.npy")
    vectors = np.load("vectors.npy")
    assert vectors.shape == (4, 24) and np.allclose(np.linalg.norm(vectors, axis=1), 1)
    np.testing.assert_allclose(vectors[0], vectors[3], atol=1e-6)
    assert "20 rows" in command(f"predict {run_folder()} pairs.csv -o vectors.csv")


@pytest.mark.parametrize("lora", ["", pytest.param("--lora 2", marks=thorough)])
def test_preferences_are_learnt_scored_and_predicted(command, lora):
    train(command, "preferences", f"--steps 8 {lora}")
    first = json.loads((run_folder() / "metrics.jsonl").read_text().splitlines()[0])
    assert first["loss"] == pytest.approx(np.log(2)) and first["preferred"] == 0.5
    shutil.rmtree("tiny")
    assert "share in the right order 100.00%" in command(f"eval {run_folder()} --data preferences.jsonl")
    ratios = np.loadtxt(command(f"predict {run_folder()} preferences.jsonl").splitlines())
    assert ratios.shape == (20, 2) and (ratios[:, 0] > ratios[:, 1]).all()
    command(f"generate {run_folder()} --prompt tea")


@thorough
@pytest.mark.parametrize(
    ("options", "tolerance"),
    [("", 1e-3), ("--lora 2 --microbatches 2 --recompute", 1e-3), ("--lora 2 --precision bf16", 0.1)],
)
def test_preferences_on_a_device_have_the_losses_of_the_host(command, options, tolerance):
    losses = []
    for device in ("cpu", "emulated"):
        train(command, "preferences", f"--steps 3 --name {device} --device {device} {options}")
        lines = map(json.loads, (run_folder(device) / "metrics.jsonl").read_text().splitlines())
        losses.append([line["loss"] for line in lines if line["kind"] == "step"])
    assert losses[1] == pytest.approx(losses[0], rel=tolerance) and losses[1][-1] < 0.69


@thorough
def test_sounds_are_transcribed(command):
    train(command, "transcription", "--steps 2")
    assert f"wer {summary()['test_wer']:.4f}" in command(f"eval {run_folder()}")
    assert re.fullmatch(r"3\.wav\t[abc <>unk]*\n", command(f"predict {run_folder()} speech/3.wav"))
    assert "20 rows" in command(f"predict {run_folder()} speech -o texts.csv")
    assert "expected a table for transcription" in command(f"predict {run_folder()} speech -o texts.npy", 2)


@thorough
def test_transcription_learns_to_spell(command):
    train(command, "transcription", "--steps 150 --epochs 99 --dropout 0 --freeze !* --eval-every 150")
    assert command(f"predict {run_folder()} speech/2.wav") == "2.wav\tb a\n"


@thorough
@pytest.mark.parametrize("lora", ["", "--lora 2"])
@pytest.mark.parametrize("task", RUNS)
def test_a_run_continues_and_exports_without_the_original(command, task, lora):
    train(command, task, f"--steps 6 --name whole {lora}")
    train(command, task, f"--steps 3 --name halves {lora}")
    shutil.rmtree("tiny")
    command(f"train --resume {run_folder('halves')} --steps 6")
    for name in ("whole", "halves"):
        command(f"checkpoint export {run_folder(name)} -o {name}")
    whole, halves = (load_file(f"{name}/model.safetensors") for name in ("whole", "halves"))
    assert all(np.array_equal(whole[name], halves[name]) for name in whole)
    assert pretrained("whole").published.task == task.replace("preferences", "next token")


@thorough
@pytest.mark.parametrize(
    ("task", "options"),
    [(task, "--virtual 3 --shard parameters --microbatches 2 --recompute") for task in RUNS]
    + [(task, "--virtual 4 --mesh pipeline=2,tensor=2") for task in RUNS if task != "preferences"],
)
def test_ranks_compute_what_one_does(command, task, options):
    train(command, task, "--steps 4 --name one")
    train(command, task, f"--steps 4 --name many {options}")
    one, many = ({key: value for key, value in summary(name).items() if "test_" in key} for name in ("one", "many"))
    assert many == pytest.approx(one, rel=1e-3)


@thorough
@pytest.mark.parametrize(
    ("task", "options", "told"),
    [
        ("preferences", "--from-scratch", "--from-scratch: expected none for preferences"),
        (
            "preferences",
            "--virtual 2 --mesh pipeline=2",
            "--mesh pipeline=2: expected data parallel ranks alone for preferences",
        ),
        ("transcription", "--class-weights balanced", "expected classes to predict, found transcription in speech"),
    ],
)
def test_options_that_a_task_does_not_allow(command, task, options, told):
    assert told in train(command, task, options, 2)


@thorough
def test_a_batch_has_whole_rows(command):
    write_model(Path("tiny").absolute(), "bert")
    told = command("train --model tiny --data pairs.csv --global-batch 8", 2)
    assert "--global-batch 8: expected a multiple of 3, since it counts texts" in told


@thorough
@pytest.mark.parametrize(
    ("name", "task", "known", "data", "module", "new"),
    [
        ("roberta", "tags", TAGS[::-1], "more.jsonl", "classifier", ["B-NEW"]),
        ("wav2vec2", "transcription", LETTERS[:-1], "speech", "lm_head", ["C"]),
    ],
)
def test_a_published_head_is_kept_and_grows(command, tmp_path, name, task, known, data, module, new):
    write_task_model(tmp_path / "tiny", name, task, known)
    write_jsonl(tmp_path / "more.jsonl", [{"words": ["tea", "is", "you"], "tags": ["B-DISH", "O", "B-NEW"]}] * 10)
    command(f"train --model tiny --data {data} --steps 1 --lr 1e-12")
    command(f"checkpoint export {run_folder()} -o out")
    assert list(pretrained("out", task=task).classes) == known + new
    before, after = (load_file(f"{folder}/model.safetensors")[f"{module}.weight"] for folder in ("tiny", "out"))
    np.testing.assert_allclose(after, [*before, before.mean(axis=0)], atol=1e-7)


@thorough
@pytest.mark.parametrize(
    ("task", "told"),
    [
        ("tags", "for each word, 4 classes: O (40), B-DISH (26), I-DISH (20), B-PER (13)"),
        ("embeddings", "anchor is to be close to positive, and not to negative"),
        ("preferences", "chosen is to be more likely than rejected"),
        ("transcription", "letters: <pad> <unk> | a b c"),
    ],
)
def test_the_command_data_says_which_task_it_finds(command, task, told):
    write_model(Path("tiny").absolute(), RUNS[task][0])
    assert told in command(f"data {RUNS[task][1]} --model tiny")


@thorough
@pytest.mark.parametrize("lora", [None, 2])
def test_preferences_in_a_program(command, tmp_path, lora):
    tiny = write_model(tmp_path / "tiny", "llama", "bfloat16")
    model = pretrained(tiny, task="preferences", lora=lora)
    samples = mpitrain.data.load("preferences.jsonl", preprocessing=model.preprocessing)
    with mpitrain.Trainer(SoloWorld(), model, preference(beta=0.5), samples, AdamW, lr=0.01, global_batch=9) as trainer:
        assert trainer.evaluate() == pytest.approx((np.log(2), 0.5))
        mpitrain.fit(trainer, "run")
        assert trainer.evaluate().score == 1
        assert any(name.startswith("reference.") for name in dict(trainer.weights())) == (lora is None)
    model, ids = mpitrain.load("run", pretrained(tiny, task="preferences", lora=lora)), np.array([[5, 7, 20]])
    save_pretrained(model, "out")
    np.testing.assert_allclose(pretrained("out").predict(ids), model.predict(ids), atol=1e-4)


@thorough
def test_preferences_on_expert_ranks_are_those_of_one_rank(command, tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "mixtral"), task="preferences")
    samples = mpitrain.data.load("preferences.jsonl", preprocessing=model.preprocessing)
    mpitrain.testing.assert_equals_serial(model, samples, model.task, mesh="expert=2", steps=2)


@pytest.mark.parametrize("freeze", [["!block1"], ["*", "!*block1*"]])
def test_freeze_chooses_among_the_policy_and_never_the_reference(command, tmp_path, freeze):
    tiny = write_model(tmp_path / "tiny", "llama, untied")
    model = pretrained(tiny, task="preferences")
    samples = mpitrain.data.load("preferences.jsonl", preprocessing=model.preprocessing)
    with mpitrain.Trainer(SoloWorld(), model, model.task, samples, lr=0.1, global_batch=9, freeze=freeze) as trainer:
        assert {name.partition(".")[0] for name in model.shapes().keys() - trainer.frozen} == {"block1"}
    model = pretrained(tiny, task="preferences", lora=2)
    with pytest.raises(mpitrain.UsageError, match=r"freeze: block1\S+ would learn, expected it frozen, since the ref"):
        mpitrain.Trainer(SoloWorld(), model, model.task, samples, lr=0.1, global_batch=9, freeze=freeze)


def test_the_task_of_pairs_refuses_rows_with_a_negative(command, tmp_path):
    model = pretrained(write_model(tmp_path / "tiny", "bert"), task="embeddings")
    samples = mpitrain.data.load("pairs.csv", preprocessing=model.preprocessing)
    with pytest.raises(mpitrain.UsageError, match=r"3 texts in a row, expected 2 for this task; use .*\(texts=3\)"):
        mpitrain.Trainer(SoloWorld(), model, model.task, samples, lr=0.1, global_batch=18)
    mpitrain.Trainer(SoloWorld(), model, embedding(texts=3), samples, lr=0.1, global_batch=18).close()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("task", "key", "better", "worse"),
    [("tags", "f1", 0.5, 0.0), pytest.param("transcription", "wer", 0.5, 1.0, marks=thorough)],
)
def test_a_sweep_and_runs_judge_by_the_metric_of_the_task(command, task, key, better, worse):
    name, data, _ = RUNS[task]
    write_model(Path("tiny").absolute(), name)
    command(f"sweep --model tiny --data {data} --steps 1 --vary seed=1,2 --folder F")
    for best in (1, 2):  # whose loss and accuracy are the worse ones
        for seed in (1, 2):
            found = json.loads((path := Path(f"F/seed={seed}/summary.json")).read_text())
            own = {f"test_{key}": better if seed == best else worse, "test_loss": 1 + (seed == best)}
            path.write_text(json.dumps(found | own | {"test_accuracy": 0.9 - 0.5 * (seed == best)}))
        assert re.findall(r"F/seed=(\d)", command("runs F"))[0] == str(best)
    assert f"  {key} " in command("runs .")


@thorough
def test_recalls_of_different_batches_are_not_ranked_against_each_other(command):
    write_model(Path("tiny").absolute(), "bert")
    out = command("sweep --model tiny --data pairs.csv --steps 1 --vary global_batch=3,18 --folder F")
    assert re.findall(r"F/global-batch=(\d+)", out) == ["18", "3"]
    assert "warning: the recall depends on the global batch, so only trials with the same one are compared" in out
