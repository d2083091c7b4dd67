"""The command's global batch, where no option gives it."""

import pytest

from mpitrain.engines.solo import SoloWorld
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training


@pytest.mark.parametrize(("ranks", "batch"), [(1, 32), (5, 160), (16, 512), (17, 512), (4096, 512)])
@pytest.mark.parametrize("model", ["mlp", "cnn"])
def test_it_grows_with_the_ranks_up_to_512(model, ranks, batch):
    assert Config(model=model).completed().global_batch_on(ranks, 10**6) == batch


def test_a_batch_that_is_given_counts_for_each_rank():
    assert Config(batch=32).completed().completed().global_batch_on(64, 10**6) == 2048
    assert Config(global_batch=2048).completed().global_batch_on(64, 10**6) == 2048


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [13, 64, 256])
def test_the_default_training_learns_with_the_batch_of_many_ranks(tmp_path, ranks):
    """One rank computes what they would. The last batch of 13 ranks has only 8 samples."""
    batch = Config().completed().global_batch_on(ranks, 5000)
    config = Config(global_batch=batch, run_dir=tmp_path, progress="none").completed()
    assert run_training(SoloWorld(), config, None)["test_accuracy"] >= 0.8
