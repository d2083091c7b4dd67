"""Whatever the manual tells people to type runs, and prints what the page shows. test_readme.py has the README."""

import json
import shlex

import numpy as np
import pytest
from page_reader import SAME, follow, provide, shows
from page_steps import pages_of, steps_for

from mpitrain.collectives.load import algorithms_in

pytestmark = pytest.mark.docs


def check_that_forecasts_beat_persistence(folder):
    for run, share in (("waves", 0.35), ("own-waves", 0.7)):
        for variable in json.loads((folder / run / "summary.json").read_text())["details"]["forecast"]["variables"]:
            assert (np.array(variable["rmse"]) < share * np.array(variable["persistence"])).all(), (run, variable)


CHECKS = {"train-on-your-own-data": check_that_forecasts_beat_persistence}
"""What a page promises of the files that its steps leave."""


@pytest.mark.parametrize("page", pages_of("docs"))
def test_a_reader_can_follow_the_page(tmp_path, page):
    follow(steps_for(page, "docs"), tmp_path)
    if page in CHECKS:
        CHECKS[page](tmp_path)


def is_exact(step):
    return bool(step.output and SAME.match(step.text))


@pytest.mark.gate
@pytest.mark.parametrize("page", [page for page in pages_of("docs") if any(map(is_exact, steps_for(page, "docs")))])
def test_what_is_the_same_on_every_machine_is_shown_exactly(tmp_path, here, page):
    """The quick part of the test above, for the gate."""
    for step in steps_for(page, "docs"):
        provide(step, tmp_path)
        if is_exact(step):
            algorithms_in.cache_clear()
            _, out, err = here(*shlex.split(step.text.partition("mpitrain ")[2]))
            assert shows(step.output, out + err), f"{step.text}\n{out}{err}"
