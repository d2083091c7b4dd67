"""The steps of the manual that need PyTorch."""

import json

import pytest
from page_reader import follow
from page_steps import pages_of, steps_for

pytestmark = pytest.mark.torch


def check_that_the_copy_of_the_gpt_trains_as_the_command(folder):
    command, copy = (json.loads((folder / "runs" / run / "summary.json").read_text()) for run in ("laptop", "edited"))
    assert copy["test_loss"] == command["test_loss"] == pytest.approx(1.3, abs=0.15)


CHECKS = {"pretrain-a-gpt": check_that_the_copy_of_the_gpt_trains_as_the_command}
"""What a page promises of the files that its steps leave."""


@pytest.mark.parametrize("page", pages_of("torch"))
def test_a_reader_can_follow_the_page(tmp_path, page):
    follow(steps_for(page, "torch"), tmp_path)
    if page in CHECKS:
        CHECKS[page](tmp_path)
