"""A program whose run was begun under earlier rules for reading data."""

import re
from dataclasses import replace

import pytest
from refusals import refused

import mpitrain
from mpitrain.data import load
from mpitrain.models import NUMBERS
from mpitrain.nn import Linear, Sequential
from mpitrain.optim import SGD
from mpitrain.training.loop import fit
from mpitrain.training.trainer import Trainer


@pytest.mark.thorough
def test_a_run_whose_columns_are_read_otherwise_today_goes_on_as_it_began(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))
    (path := tmp_path / "a.csv").write_text("size,y\n" + "".join(f"{n * 7 % 30}ha,{n / 7}\n" for n in range(100)))

    def run(folder, epochs, **options):
        samples = load(path, **options)
        model = Sequential(fc=Linear(samples.shape[0], 1))
        trainer = Trainer(mpitrain.init(), model, NUMBERS, samples, SGD, lr=0.01, global_batch=10, epochs=epochs)
        summary = fit(trainer, tmp_path / folder, progress="none")
        return summary["resumed_at"], summary["parameters_sha256"], model.predict(samples.batch(slice(3))[0]).tolist()

    assert (load(path, edition=2).shape, load(path).shape) == ((30,), (1,))
    run("run", 1, edition=2)
    assert run("run", 2) == (9, *run("straight", 2, edition=2)[1:])
    assert "the run goes on with its data as it has read them so far" in capsys.readouterr().err


@pytest.mark.gate
@pytest.mark.thorough(except_for=["other2-True"])
@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("other", [{"inputs": ["b"]}, {"inputs": ["a", "b"], "ignore": "a"}, {"inputs": ["b", "c"]}])
def test_a_program_that_asks_for_other_columns_is_not_given_those_of_the_run(tmp_path, monkeypatch, other, is_older):
    monkeypatch.setenv("MPITRAIN_CACHE", str(tmp_path / "cache"))
    rows = "".join(f"{n * 7 % 30},{n * 3 % 11},{n * 5 % 13},{n / 7}\n" for n in range(50))
    (path := tmp_path / "a.csv").write_text(f"a,b,c,y\n{rows}")

    def run(samples):
        model = Sequential(fc=Linear(samples.shape[0], 1))
        fit(
            Trainer(mpitrain.init(), model, NUMBERS, samples, lr=0.01, global_batch=10),
            tmp_path / "run",
            progress="none",
        )

    first = load(path, inputs=["a", "b"])
    run(replace(first, schema=replace(first.schema, roles=(), options=None)) if is_older else first)
    assert re.search(
        "holds another run|the data have changed|other samples are held out", refused(run, load(path, **other))
    )


@pytest.mark.parametrize("edition", [0, 5, "2"])
def test_an_edition_that_there_never_was(edition):
    assert refused(load, "fashion", edition=edition).startswith(f"edition={edition!r}: expected 1 to 4")
