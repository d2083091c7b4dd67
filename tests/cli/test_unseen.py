"""`eval` and a resume score no sample that the run has trained on, whatever has happened to its files."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest

import mpitrain
from mpitrain import nn
from mpitrain.data import Features, load
from mpitrain.data.samples.normalise import Statistics
from mpitrain.errors import UsageError
from mpitrain.models import NUMBERS

pytestmark = pytest.mark.thorough
RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(400, 16)).round(3), RANDOM.integers(2, size=400)
WORDS = ["".join(RANDOM.choice(list("abcdefgh"), 40)) for _ in X]


def table(path, rows, digits=3):
    lines = [",".join([*(f"{x:.{digits}f}" for x in X[row]), "ht"[Y[row]]]) for row in rows]
    Path(path).write_text("\n".join([",".join([*"abcdefghijklmnop", "side"]), *lines]) + "\n")


def texts(path, rows, digits=3):
    Path(path).write_text("text,side\n" + "".join(f"{WORDS[row]} is a word,{'ht'[Y[row]]}\n" for row in rows))


def corpus(path, rows, digits=3):
    Path(path).write_text("".join(f"{WORDS[row][:15]}\n" for row in rows))


def images(path, rows, digits=3):
    np.savez(path, images=X[rows].reshape(-1, 4, 4, 1).astype("f4" if digits == 3 else "f8"), labels=Y[rows])


KINDS = {
    "table": (table, ".csv", "--target side"),
    "texts": (texts, ".csv", "--target side --inputs text"),
    "corpus": (corpus, ".txt", "--sequence 16"),
    "images": (images, ".npz", "--model mlp"),
}


@pytest.mark.parametrize(("write", "ending", "options"), KINDS.values(), ids=KINDS)
def test_the_same_samples_are_accepted_anywhere_and_another_order_is_refused(here, write, ending, options):
    own, moved, new = (name + ending for name in ("own", "moved", "new"))
    rows, train = np.arange(300), f"--data {own} {options} --global-batch 8 --folder run --steps".split()

    def score(*more):
        code, out, error = here("eval", "run", *more)
        assert code == 0 or (code, error.count("\n")) == (2, 1), error
        return re.search(r"(\d+) held-out samples: (.*)", out).groups() if code == 0 else error

    write(own, rows)
    assert here(*train, 1)[0] == 0
    first = score()
    write(own, rows, digits=5)
    shutil.copy(own, moved)
    assert first == score() == score("--data", own) == score("--data", moved) and int(first[0]) < 40
    write(own, rows[::-1])
    shutil.copy(own, moved)
    assert "the data have changed" in score() and "the data have changed" in score("--data", own)
    assert "has trained on many of these samples" in score("--data", moved)
    assert "other samples are held out" in here(*train, 2)[2]
    write(new, np.arange(300, 400))
    assert int(score("--data", new)[0]) >= 99
    write(own, rows)
    assert score() == first and here(*train, 2)[0] == 0


def test_new_rows_may_repeat_those_of_a_table_with_few_values(here):
    for name, count in (("own.csv", 200), ("new.csv", 300)):
        rows = RANDOM.integers(3, size=(count, 3))
        Path(name).write_text("a,b,side\n" + "".join(f"{a},{b},{'htx'[side]}\n" for a, b, side in rows))
    assert here("--data", "own.csv", "--target", "side", "--steps", 1, "--folder", "run")[0] == 0
    assert "300 held-out samples" in here("eval", "run", "--data", "new.csv")[1]
    assert here("eval", "run", "--data", shutil.copy("own.csv", "moved.csv"))[1].split()[1] in ("19", "20", "21")


def test_a_program_goes_on_with_appended_rows_but_not_after_late_rows_have_moved(tmp_path):
    def fit(rows, steps):
        table(path := tmp_path / "a.csv", rows)
        samples = load(path, target="a", ignore="side")
        model = nn.Sequential(nn.Linear(15, 1))
        trainer = mpitrain.Trainer(mpitrain.init(), model, NUMBERS, samples, lr=0.01, global_batch=8, steps=steps)
        return mpitrain.fit(trainer, tmp_path / "run", progress="none")["resumed_at"]

    fit(range(300), 1)
    with pytest.raises(UsageError, match="other samples are held out"):
        fit([*range(270), *range(299, 269, -1)], 2)
    assert fit(range(400), 2) == 1


def test_a_program_of_0_7_0_keeps_the_scale_of_its_rounding_errors(tmp_path):
    x = np.c_[X[:, 0], np.where(Y, np.float32(0.1), np.nextafter(np.float32(0.1), 1))].astype(np.float32)
    today = Features("a", None, x[80:], x[80:, :1], x[:80], x[:80, :1])
    before = today.normalised_by(Statistics.of(x[80:]))

    def fit(samples, steps, folder):
        model = nn.Sequential(nn.Linear(2, 1))
        trainer = mpitrain.Trainer(mpitrain.init(), model, NUMBERS, samples, lr=0.01, global_batch=8, steps=steps)
        return mpitrain.fit(trainer, tmp_path / folder, progress="none")["parameters_sha256"]

    fit(before, 1, "run")
    assert fit(today, 2, "run") == fit(before, 2, "straight") != fit(today, 2, "new")


@pytest.mark.parametrize("usual", [0, 30])
def test_training_rows_are_known_in_a_table_of_copies(here, usual):
    rows = [*range(200), *range(200), *[0] * usual]  # so usual a row is in both parts
    table("own.csv", rows)
    assert (
        here("--data", "own.csv", "--target", "side", "--global-batch", "8", "--folder", "run", "--steps", "1")[0] == 0
    )
    table("sorted.csv", sorted(rows, reverse=True))
    assert "has trained on many of these samples" in here("eval", "run", "--data", "sorted.csv")[2]
    table("new.csv", [*range(200, 400), *[0] * usual])
    assert here("eval", "run", "--data", "new.csv")[0] == 0
