"""The steps of the manual that need PyTorch."""

import pytest
from page_reader import follow
from page_steps import pages_of, steps_for

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("page", pages_of("torch"))
def test_a_reader_can_follow_the_page(tmp_path, page):
    follow(steps_for(page, "torch"), tmp_path)
