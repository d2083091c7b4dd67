"""What newcomers type in Python works, or names the cure."""

import re

import pytest

import mpitrain
from mpitrain import data, models, nn, optim
from mpitrain.base.messages.python_guesses import CURES
from mpitrain.engines.solo import SoloWorld


@pytest.mark.parametrize(
    ("guess", "error", "cure"),
    [
        (lambda: nn.CrossEntropyLoss, AttributeError, "mpitrain.models.CLASSES"),
        (lambda: models.MLP, AttributeError, "use mpitrain.models.mlp"),
        (lambda: mpitrain.allreduce, AttributeError, "world.allreduce(array)"),
        (lambda: data.DataLoader, AttributeError, "data.from_dataset"),
        (lambda: SoloWorld().Get_rank(), AttributeError, "use world.rank"),
        (lambda: optim.Adam(nn.Linear(2, 2).parameters(), lr=0.1), TypeError, "optimiser='adam', lr=..."),
        (lambda: optim.AdamW([], lr=0.1), TypeError, "optimiser='adamw', lr=..."),
    ],
)
def test_a_guess_names_its_cure(guess, error, cure):
    with pytest.raises(error, match=re.escape(cure)):
        guess()


def test_the_cures_name_what_exists_and_no_guess_exists():
    for module, cures in CURES.items():
        found = mpitrain if module == "mpitrain" else getattr(mpitrain, module.partition(".")[2])
        assert not any(hasattr(found, name) for names in cures for name in names.split())
        for home, name in re.findall(r"\b(nn|data|models)\.(\w+)", " ".join(cures.values())):
            assert hasattr(getattr(mpitrain, home), name)


@pytest.mark.parametrize("name", ["fashion", "topics", "vowels"])
def test_the_length_of_samples_is_their_count(name):
    samples = data.load(name)
    assert len(samples) == samples.count > 0
