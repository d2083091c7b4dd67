"""`--data PATH` from the first look to the predictions, on one rank and on several."""

import csv
import json
import re
import shutil
import tomllib

import numpy as np
import pytest
from deadlines import LIMIT
from own_files import HEADER, plants, write_photos, write_table, write_tokenizer
from safetensors.numpy import load_file

ROWS = plants()
PLANTS = "--data", "plants.csv", "--target", "species"


@pytest.fixture
def told(here, tmp_path):
    """Runs a command that must succeed, beside plants.csv; gives its output."""
    write_table(tmp_path / "plants.csv", [HEADER, *ROWS])

    def run(*arguments):
        code, out, err = here(*arguments)
        assert code == 0, err
        return out

    return run


def score(line):
    return float(re.search(r"(?:accuracy|RMSE) ([\d.]+)", line)[1])


def test_data_shows_what_would_be_read(told, tmp_path):
    assert told("data", "plants.csv", "--target", "species") == (
        "data      plants.csv: CSV with commas\n"
        "samples   269 to train on, 31 held out (a tenth of each class, by a hash)\n"
        "inputs    6 features from 3 columns\n"
        "            height  number\n"
        "            soil    3 categories: Löss, clay, sand\n"
        "            width   number, some missing\n"
        "target    species: 3 classes: alder (90), birch (95), cedar (115)\n"
        "not used  id: it only numbers the rows\n"
        "a sample  [-0.243, 1, 0, 0, -0.221, 0] -> birch\n"
        "model     mlp\n"
        "note      column id is left out: it only numbers the rows; --numbers id keeps it\n"
        "note      missing cells: 27 of width\n"
    )
    assert [path.name for path in (tmp_path / "runs").iterdir()] == [".mpitrain-cache"]


@pytest.mark.thorough
def test_a_table_is_learnt_scored_and_predicted_without_the_training_file(told, here, tmp_path):
    write_table(tmp_path / "plants.csv", [HEADER, *([*row[:4], row[4].replace("cedar", "=cedar()")] for row in ROWS)])
    assert "mlp on plants.csv" in told(*PLANTS, "--folder", "run", "--epochs", 12)
    (tmp_path / "plants.csv").unlink()
    later = [[*row[:4], row[4].replace("cedar", "=cedar()")] for row in plants(100, seed=1) if row[4] != "alder"]
    write_table(tmp_path / "later.csv", [row[::-1] for row in (HEADER, *later)], separator=";", decimal=",")
    line = told("eval", "run", "--data", "later.csv")
    assert f"{len(later)} held-out samples" in line and score(line) > 90
    write_table(tmp_path / "new.csv", [row[:4] for row in (HEADER, *later)])
    names = told("predict", "run", "new.csv").splitlines()
    assert 100 * np.mean([name == row[4] for name, row in zip(names, later, strict=True)]) == pytest.approx(
        score(line), abs=0.01
    )
    told("predict", "run", "new.csv", "-o", "out.csv")
    told("predict", "run", "new.csv", "-o", "out.npy")
    header, *rows = csv.reader((tmp_path / "out.csv").read_text().splitlines())
    assert header == ["id", "species", "probability"]
    assert [row[:2] for row in rows] == [
        [str(row[0]), name.replace("=", "'=")] for row, name in zip(later, names, strict=True)
    ]
    chances = np.exp(np.load(tmp_path / "out.npy"))
    np.testing.assert_allclose([float(row[2]) for row in rows], chances.max(axis=1) / chances.sum(axis=1), atol=1e-4)
    assert here("predict", "run", "new.csv", "-o", "new.csv")[0] == 2


@pytest.mark.thorough
@pytest.mark.parametrize("target", ["price", "price,tax"])
def test_numbers_come_back_in_their_own_unit(told, tmp_path, target):
    areas = np.random.default_rng(0).uniform(30, 200, 400).round(1)
    truth = np.c_[3000 * areas, -20 * areas][:, : 1 + target.count(",")]
    for name, rows in zip(("old.csv", "a.csv"), np.split(np.c_[areas, truth], 2), strict=True):
        write_table(tmp_path / name, [["area", *target.split(",")], *rows.tolist()])
    truth = truth[200:]
    told("--data", "old.csv", "--target", target, "--folder", "run", "--epochs", 15)
    found = np.array([line.split() for line in told("predict", "run", "a.csv").splitlines()], float)
    assert (np.sqrt(np.mean((found - truth) ** 2, axis=0)) < 0.1 * truth.std(axis=0)).all()
    assert score(told("eval", "run", "--data", "a.csv")) == pytest.approx(
        np.sqrt(np.mean((found - truth) ** 2)), rel=1e-3
    )


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_resumes_bit_by_bit_when_its_file_has_moved(told, here, tmp_path):
    told(*PLANTS, "--folder", "whole", "--epochs", 2, "--ignore", "soil")
    told(*PLANTS, "--folder", "parts", "--epochs", 2, "--ignore", "soil", "--steps", 5)
    shutil.move(tmp_path / "plants.csv", tmp_path / "moved.csv")
    assert "have changed" not in told("--resume", "parts", "--data", "moved.csv")
    assert len({(tmp_path / run / "weights.safetensors").read_bytes() for run in ("whole", "parts")}) == 1
    assert tomllib.loads((tmp_path / "parts/config.toml").read_text())["data"] == str(tmp_path / "moved.csv")
    (tmp_path / "parts/checkpoints/18/schema.json").write_text('{"kind": "features"}')
    code, out, err = here("eval", "parts")
    assert code == 0 and "18/schema.json: damaged" in err and "(step 9)" in out


@pytest.mark.thorough
def test_a_configuration_may_have_a_mark_and_a_home(told, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    options = (
        'data = "~/plants.csv"\ntarget = "species"\nignore = ["soil"]\nrun-dir = "~/all"\nnetwork = "~/net.toml"\n'
    )
    (tmp_path / "run.toml").write_text(options, encoding="utf-8-sig")
    (tmp_path / "net.toml").write_text('alpha = "1 us"\nbeta = "1 GB/s"\ngamma = "1 GB/s"\n', encoding="utf-8-sig")
    told("--config=~/run.toml", "--virtual", 5, "--steps", 2)
    assert load_file(next(tmp_path.glob("all/*-plants/weights.safetensors")))["fc1.weight"].shape[0] == 3


@pytest.mark.thorough
def test_photos_and_arrays_of_another_range(told, here, tmp_path):
    write_photos(tmp_path / "photos")
    assert "cnn on photos" in told("--data", "photos", "--folder", "run", "--epochs", 10, "--channels", 4)
    assert told("predict", "run", "photos/light/01.jpg") == "light\n"
    assert told("predict", "run", "photos/dark").splitlines()[:2] == ["00.png\tdark", "02.BMP\tdark"]
    np.save(tmp_path / "a.npy", np.stack([np.full((13, 13, 3), grey / 255) for grey in (30, 120)]))
    assert here("predict", "run", "a.npy") == (
        0,
        "dark\nlight\n",
        "the range of the pixels is 0.117647 to 0.471, the run's is 0 to 255: converted, times 255\n",
    )
    assert here("eval", "run", "--data", "plants.csv")[2] == (
        "mpitrain: plants.csv: rows of features, expected images like those that the model was trained on\n"
    )


@pytest.mark.thorough
def test_texts_with_labels_are_learnt(told, tmp_path):
    random = np.random.default_rng(0)
    lines = [
        {
            "review": " ".join(random.permutation(["the", "film", "was", "so", ("good", "poor")[n % 2]])),
            "stars": 5 - n % 2 * 4,
        }
        for n in range(120)
    ]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, lines)))
    assert "textcnn on a.jsonl" in told(
        "--data", "a.jsonl", "--target", "stars", "--folder", "run", "--channels", 16, "--epochs", 25
    )
    write_table(tmp_path / "new.csv", [["review"], ["so good was the film"], ["poor film was so the"]])
    assert told("predict", "run", "new.csv") == "5\n1\n"
    (tmp_path / "one.txt").write_text("so good was the film")
    assert told("predict", "run", "one.txt") == "5\n"


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_keeps_its_tokenizer(told, tmp_path):
    text = "one two three four " * 100
    (tmp_path / "a.txt").write_text(text)
    write_tokenizer(tmp_path / "words.json", text)
    options = "--sequence", 5, "--steps", 20, "--warmup-steps", 0, "--folder", "run"
    assert "perplexity" in told("--data", "a.txt", "--tokenizer", "words.json", *options)
    (tmp_path / "words.json").unlink()
    assert (
        told("generate", "run", "--prompt", "one two", "--nbytes", 4, "--temperature", 0)
        == "one two three four one two\n"
    )


@pytest.mark.gate
@pytest.mark.thorough
def test_a_run_inside_of_its_data_is_no_part_of_them(here, tmp_path):
    (tmp_path / "a.txt").write_text("one two three " * 50)
    assert here("--data", ".", "--sequence", 4, "--steps", 1, "--folder", "runs/it")[0] == 0
    assert here("eval", "runs/it")[1].startswith(f"{tmp_path.name}, 17 held-out samples")


def test_running_out_of_memory_is_one_line(here, monkeypatch):
    code, _, err = here("--hidden", 10**7, 10**7)
    assert code == 2 and re.fullmatch(r"mpitrain: too little memory for 100,007,960,000,010 parameters: .*\n", err)
    monkeypatch.setattr("mpitrain.training.trainer.assembly.check_memory", lambda *arguments, **options: None)
    code, _, err = here("--hidden", 10**7, 10**7)
    assert code == 2 and re.fullmatch(r"mpitrain: out of memory.*; use a smaller --batch .*\n", err)


@pytest.mark.jobs
@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
def test_ranks_prepare_together_and_augment_alike(mpitrain, told, tmp_path, ranks):
    write_photos(tmp_path / "photos", 200)
    options = "--data", "photos", "--augment", "--model", "mlp", "--steps", 9, "--hidden", 8
    code, _, err = mpitrain(*options, "--folder", "many/run", "--progress", "live", ranks=ranks)
    assert code == 0 and "decoding images" in err
    told(*options, "--folder", "one/run")
    told(*options[:2], *options[3:], "--folder", "one/plain")
    many, one, plain = (
        load_file(tmp_path / run / "weights.safetensors")["fc1.weight"] for run in ("many/run", "one/run", "one/plain")
    )
    assert abs(many - one).max() < 1e-5 < 1e-3 < abs(plain - one).max()


PIECES = """
import mpitrain, os, sys, time
from pathlib import Path
from mpitrain.data.readers.tables import delimited, lines
from mpitrain.training.command.config import Config
from mpitrain.training.command.preparation import Ranks
from mpitrain.training.command.reading import samples_for

lines.PIECE = 503
with mpitrain.init(stall_abort=2) as world:
    def read(name):
        try:
            data = samples_for(world, Config(data=name, target="species"))
            return data.batch(slice(None))[0].tolist()
        except mpitrain.UsageError as error:
            return str(error)

    found = [read("plants.csv"), read("wrong.csv"), read("gone.csv" if world.rank == 1 else "plants.csv")]
    found.append(Ranks(world, Path(), "none").map("", lambda n: time.sleep(2.5 * (n == 1)) or world.rank, range(4)))
    Path(f"{world.rank}.json").write_text(__import__("json").dumps(found))
"""


@pytest.mark.jobs
@pytest.mark.gate
def test_ranks_share_a_table_agree_on_its_first_fault_and_do_not_stall(launch, tmp_path, monkeypatch):
    from mpitrain.data import load

    write_table(tmp_path / "plants.csv", [HEADER, *ROWS[:100], [], *ROWS[100:]])
    write_table(
        tmp_path / "wrong.csv", [HEADER, *([n, "<0.5" if n in (130, 170, 290) else h, *rest] for n, h, *rest in ROWS)]
    )
    job = launch(3, "-c", PIECES)
    _, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "own"))
    for rank in range(3):
        features, wrong, gone, workers = json.loads((tmp_path / f"{rank}.json").read_text())
        assert features == load(tmp_path / "plants.csv", target="species").batch(slice(None))[0].tolist()
        assert wrong.startswith("wrong.csv: line 132, column height: '<0.5'")
        assert gone.startswith("gone.csv: no such file") and gone.endswith("(on rank 1 of 3)")
        assert workers == [0, 1, 2, 0]
