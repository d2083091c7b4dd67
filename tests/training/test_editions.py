"""A program whose run was begun under earlier rules for reading data."""

import pytest
from refusals import refused

import mpitrain
from mpitrain.data import load
from mpitrain.models import NUMBERS
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import SGD
from mpitrain.training.loop import fit
from mpitrain.training.trainer import Trainer


def test_a_run_whose_columns_are_read_otherwise_today_names_its_edition(tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))
    (path := tmp_path / "a.csv").write_text("size,y\n" + "".join(f"{n * 7 % 30}ha,{n / 7}\n" for n in range(100)))

    def run(epochs, **options):
        samples = load(path, **options)
        model = Sequential(fc=Linear(samples.shape[0], 1))
        trainer = Trainer(mpitrain.init(), model, NUMBERS, samples, SGD, lr=0.01, global_batch=10, epochs=epochs)
        fit(trainer, tmp_path / "run", progress="none")
        return samples.shape, trainer.done

    assert run(1, edition=2) == ((30,), 9)
    assert refused(run, 2).endswith("to continue this run, call load(..., edition=2)")
    assert run(2, edition=2) == ((30,), 18)


@pytest.mark.parametrize("edition", [0, 4, "2"])
def test_an_edition_that_there_never_was(edition):
    assert refused(load, "fashion", edition=edition).startswith(f"edition={edition!r}: expected 1 to 3")
