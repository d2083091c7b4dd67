"""examples/own_loop.py computes what `Trainer` does."""

import sys
from itertools import product
from pathlib import Path
from textwrap import indent

import numpy as np
import pytest

import mpitrain
from mpitrain import data, models, nn

EXAMPLE = Path(__file__).parents[2] / "examples/own_loop.py"
OPTIONS = {
    "ring": {"algorithm": "ring"},
    "tree": {"algorithm": "tree"},
    "gossip": {"strategy": "dpsgd(graph=one_peer_exponential)"},
}


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize(("ranks", "way"), [*product([1, 2, 3, 5, 8], OPTIONS), (7, "ring")])  # 7: unequal shares
def test_it_ends_with_the_weights_of_a_trainer_on_a_guest(ranks, way):
    def program(comm):
        world = mpitrain.init(comm)
        sys.argv = [str(EXAMPLE), way]
        exec(EXAMPLE.read_text().replace("epoch in range(5)", "epoch in range(1)"), own := {})
        model = nn.Sequential(fc1=nn.Linear(2, 32), relu=nn.ReLU(), fc2=nn.Linear(32, 2))
        rows = list(zip(own["points"], own["inside"], strict=True))
        samples = data.from_dataset(rows, rows[:8])
        trainer = mpitrain.Trainer(
            world, model, models.CLASSES, samples, "sgd", lr=0.1, global_batch=120, epochs=1, **OPTIONS[way]
        )
        for _ in own["batches"]:
            trainer.step()
        return own["weights"], trainer.values.copy()

    results = mpitrain.on_ranks(program, ranks)
    for written_out, trained in results:
        np.testing.assert_allclose(written_out, trained, atol=1e-3)  # rounding may switch a ReLU
    are_equal = np.array_equal(results[0][0], results[-1][0])
    assert are_equal == (way != "gossip" or ranks == 1)


def test_the_readme_has_its_length_and_a_true_excerpt():
    readme, text = (EXAMPLE.parents[1] / "README.md").read_text("utf-8"), EXAMPLE.read_text()
    excerpt = readme.partition("## The small core")[2].split("```")[1].removeprefix("py\n")
    assert f"in {len(text.splitlines())} lines" in readme and indent(excerpt, 8 * " ") in text
