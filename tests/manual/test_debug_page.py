"""The promise of the guide to debugging that its commands do not show."""

import re

import pytest
from page_reader import follow, shell
from page_steps import PAGES, steps_for

pytestmark = pytest.mark.docs


def test_one_process_repeats_the_fault_of_three_ranks(tmp_path):
    program, command, *_ = steps_for("debug-a-training", "docs")
    fault = r"step 7.*: (inf first .* from sample 177)"
    on_three_ranks = re.search(fault, follow([program, command], tmp_path))[1]
    branch = re.search(r"`(mpitrain\.fit\(trainer, .*?start=.*?)`", PAGES["debug-a-training"])[1]
    (tmp_path / "model.py").write_text(program.text.partition("mpitrain.fit")[0] + branch)
    assert re.search(fault, shell("python model.py", tmp_path, may_fail=True))[1] == on_three_ranks
