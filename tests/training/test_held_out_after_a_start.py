"""The rows that mpitrain holds out were never trained on, also not by the run that gives the first weights."""

import random

import numpy as np
import pytest

import mpitrain
from mpitrain import UsageError, data, models, nn, virtual
from mpitrain.callbacks import KeepBest
from mpitrain.training.batches.same_data import fingerprint, known_by
from mpitrain.training.description.options import Options

GENERATOR = np.random.default_rng(0)
POINTS, LABELS = GENERATOR.normal(size=(400, 4)).astype(np.float32), GENERATOR.integers(2, size=400)
REFUSAL = "has trained on many samples that are now held out, expected none; keep its data in their old order"
FIRST, REORDERED, LONGER, OTHER = np.arange(200), np.arange(200)[::-1], np.arange(300), np.arange(200, 400)


def write_table(path, rows):
    lines = [",".join([*map(str, POINTS[row].round(3)), ("no", "yes")[LABELS[row]]]) for row in rows]
    path.write_text("\n".join(["a,b,c,d,label", *lines]))
    return path


@pytest.mark.parametrize(
    "start", ["--init-weights first", "--init-weights first/weights.safetensors", "--resume first/checkpoints/5"]
)
@pytest.mark.parametrize(
    ("rows", "is_refused"),
    [(REORDERED, True), (FIRST, False), (LONGER, False), (OTHER, False)],
    ids=["reordered", "same", "longer", "other"],
)
@pytest.mark.thorough
def test_the_command(here, tmp_path, start, rows, is_refused):
    write_table(tmp_path / "table.csv", FIRST)
    assert here(*["--data", "table.csv", "--folder", "first", "--steps", "5"])[0] == 0
    write_table(tmp_path / "table.csv", rows)
    code, _, errors = here(*f"--data table.csv --folder second --steps 9 {start}".split())
    assert (code, REFUSAL in errors) == (2 * is_refused, is_refused), errors


@pytest.mark.thorough(except_for=["1-mpitrain.load-from_dataset"])
@pytest.mark.parametrize("reader", ["load", "from_dataset"])
@pytest.mark.parametrize("start", ["init_weights", "mpitrain.load", "the same model", "a branch"])
@pytest.mark.parametrize("ranks", [1, pytest.param(3, marks=pytest.mark.thorough)])
def test_a_program(tmp_path, ranks, start, reader):
    def samples_of(rows):
        if reader == "load":
            (folder := tmp_path / str(rows[0])).mkdir()
            return data.load(write_table(folder / "table.csv", rows))
        return data.from_dataset([(POINTS[row], LABELS[row]) for row in rows], 0.2)

    first, reordered, other = map(samples_of, (FIRST, REORDERED, OTHER))

    def main(world, folder, later):
        def train(model, samples, name, epochs, start=None, **options):
            trainer = mpitrain.Trainer(
                world, model, models.CLASSES, samples, lr=0.1, global_batch=40, epochs=epochs, **options
            )
            return mpitrain.fit(trainer, folder / name, start=start, progress="none")

        train(model := nn.Sequential(nn.Linear(4, 2)), first, "first", 1)
        if start != "the same model":
            model = nn.Sequential(nn.Linear(4, 2))
        if start == "mpitrain.load":
            mpitrain.load(folder / "first", model)
        keyword = {"init_weights": "init_weights", "a branch": "start"}.get(start)
        return train(model, later, "second", 2, **({keyword: folder / "first"} if keyword else {}))["steps"]

    with pytest.raises(UsageError, match=REFUSAL):
        virtual.run(lambda world: main(world, tmp_path / "a", reordered), ranks)
    assert virtual.run(lambda world: main(world, tmp_path / "b", other), ranks).results[0] > 0


@pytest.mark.thorough(except_for=["a,b,d-True"])
@pytest.mark.parametrize(("columns", "is_refused"), [("a,b,c,d,e", True), ("a,b,d", True), ("a,b,c,d,y", False)])
def test_the_rows_are_known_among_other_columns(here, tmp_path, columns, is_refused):
    assert here("--data", str(write_table(tmp_path / "table.csv", FIRST)), "--folder", "first", "--steps", "5")[0] == 0
    known = dict(zip("abcd", POINTS.T.round(3), strict=True)) | dict(zip("exy", POINTS[::-1].T, strict=False))
    if not is_refused:  # the same stations in another year
        known["c"] = known["x"]
    lines = [
        ",".join([*(str(known[name][row]) for name in columns.split(",")), ("no", "yes")[LABELS[row]]])
        for row in REORDERED
    ]
    (tmp_path / "table.csv").write_text("\n".join([f"{columns},label", *lines]))
    code, _, errors = here(
        *["--data", "table.csv", "--folder", "second", "--target", "label", "--init-weights", "first"]
    )
    assert (code, REFUSAL in errors) == (2 * is_refused, is_refused), errors


@pytest.mark.thorough
def test_a_run_knows_the_rows_of_the_runs_before_it(here, tmp_path):
    def train(rows, *options):
        return here("--data", str(write_table(tmp_path / f"{rows[0]}.csv", rows)), *options)

    assert train(FIRST, "--folder", "first", "--steps", "5")[0] == 0
    assert train(OTHER, "--folder", "second", "--steps", "2", "--init-weights", "first")[0] == 0
    assert here("--resume", "second", "--steps", "3")[0] == 0
    assert REFUSAL in train(REORDERED, "--folder", "third", "--init-weights", "second")[2]
    assert train(FIRST, "--folder", "fourth", "--steps", "2", "--init-weights", "second")[0] == 0


def test_a_program_answers_for_its_own_split_and_may_begin_anew(tmp_path):
    model, items = nn.Sequential(nn.Linear(4, 2)), list(zip(POINTS, LABELS, strict=True))

    def train(folder, samples, **options):
        trainer = mpitrain.Trainer(
            mpitrain.init("solo"), model, models.CLASSES, samples, lr=0.1, global_batch=8, steps=1, **options
        )
        return mpitrain.fit(trainer, tmp_path / folder, progress="none")["steps"]

    assert train("first", data.from_dataset(items)) == 1
    assert train("anew", data.from_dataset(items[::-1]), reinitialise="*") == 1
    assert train("own", data.from_dataset(items[100:], items[:100])) == 1


# Samples that are drawn at random are the same data.

OPTIONS = Options()
DRAWS = {
    "np.random": lambda seed: np.random.seed(seed) or np.random.random,
    "random": lambda seed: random.seed(seed) or random.random,
    "Generator": lambda seed: np.random.default_rng(seed).random,
    "RandomState": lambda seed: np.random.RandomState(seed).rand,
    "Random": lambda seed: random.Random(seed).random,
    "a new one each time": lambda seed: lambda: np.random.default_rng().random(),
}


class Flipped:
    """Points, each with a random sign that is its target."""

    def __init__(self, draw):
        self.draw = draw

    def __len__(self):
        return 128

    def __getitem__(self, index):
        flip = int(self.draw() < 0.5)
        return (POINTS[index] + 1) * (1 - 2 * flip), flip


@pytest.mark.thorough(except_for=["random"])
@pytest.mark.parametrize("kind", DRAWS)
def test_a_resume_keeps_the_best_weights_of_random_targets(tmp_path, kind, caplog):
    held_out = [((point + 1) * (1 - 2 * (at % 2)), at % 2) for at, point in enumerate(POINTS[128:192])]

    def best(steps):
        samples, model = data.from_dataset(Flipped(DRAWS[kind](0)), held_out), nn.Sequential(nn.Linear(4, 2))
        options = {"lr": lambda step, total: 0.1 if step < 8 else 500.0, "global_batch": 32, "epochs": 4}
        trainer = mpitrain.Trainer(mpitrain.init("solo"), model, models.CLASSES, samples, steps=steps, **options)
        return mpitrain.fit(trainer, tmp_path, callbacks=[KeepBest("loss")])["best"]["value"]

    assert best(8) >= best(None) and "changed" not in caplog.text


@pytest.mark.parametrize("kind", ["Generator", "RandomState", "Random"])
def test_each_rank_may_draw_its_samples_and_no_check_draws_for_it(kind):
    def main(world):
        draw = DRAWS[kind](world.rank)
        samples = data.from_dataset(Flipped(draw), Flipped(draw))
        assert fingerprint(samples, known_by(world, samples, None, OPTIONS), OPTIONS)
        return draw()

    assert virtual.run(main, 3).results == [DRAWS[kind](rank)() for rank in range(3)]
