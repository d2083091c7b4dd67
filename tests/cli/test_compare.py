"""The same training by several strategies, as one table."""

import re
from dataclasses import replace

import pytest

from mpitrain.cli.compare import compare
from mpitrain.errors import UsageError
from mpitrain.training.command import trials
from mpitrain.training.command.config import Config


@pytest.mark.thorough
def test_a_row_for_each_strategy(tmp_path, capsys):
    options = Config(virtual=2, epochs=1, hidden=(8,), global_batch=250, run_dir=tmp_path)
    compare(strategies="sync,local(every=2),sync+powersgd(rank=2)", options=options)
    out = capsys.readouterr().out
    rows = dict(re.findall(r"^│ (\S+) +│ +(\d\d\.\d\d)%", out, re.MULTILINE))
    assert list(rows) == ["sync", "local(every=2)", "sync+powersgd(rank=2)"]
    assert all(float(score) > 30 for score in rows.values())
    assert "2 ranks, 1 epoch, global batch 250" in out


def test_what_a_strategy_does_not_say_is_unknown(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    own = "from mpitrain.parallel.strategies.own_models import OwnModels\n\n\nclass Alone(OwnModels):\n    pass\n"
    (tmp_path / "alone.py").write_text(own)
    compare(strategies="alone.py", options=Config(virtual=2, epochs=1, hidden=(8,), global_batch=500, run_dir=tmp_path))
    assert re.search(r"^│ alone.py .* unknown │", capsys.readouterr().out, re.MULTILINE)


def test_a_wrong_name_is_refused_before_anything_runs(tmp_path):
    with pytest.raises(UsageError, match=r"^--strategy lokal: expected sync, local, "):
        compare(strategies="sync,lokal", options=Config(virtual=2, run_dir=tmp_path))
    assert not list(tmp_path.iterdir())


def test_a_strategy_that_diverges_is_a_row(here, monkeypatch):
    train = trials.train

    def too_fast_if_local(world, config, *more):
        return train(world, replace(config, lr=1e30) if config.strategy == "local" else config, *more)

    monkeypatch.setattr(trials, "train", too_fast_if_local)
    code, out, err = here("compare", "--strategies", "local,sync", "--steps", 8, "--hidden", 4)
    assert code == 1 and err.startswith("mpitrain: local: ")
    assert re.search(r"^│ local +│ +diverged │.*^│ sync +│ +\d+\.\d\d%", out, re.MULTILINE | re.DOTALL)
