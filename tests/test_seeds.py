"""The same tree runs the same tests: property tests draw the same examples, whatever ran before them."""

import importlib
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st


def examples():
    drawn = []

    @given(st.integers(0, 10**9))
    @settings(max_examples=300)
    def draw(number):
        drawn.append(number)

    draw()
    return drawn


def test_examples_do_not_depend_on_earlier_runs_or_imports(request, tmp_path, monkeypatch):
    if request.config.getoption("--hypothesis-profile"):
        pytest.skip("new examples were asked for")
    before = examples()
    (tmp_path / "imported_later.py").write_text(f"NUMBERS = {list(range(123_456, 124_456))}")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("imported_later")
    after = examples()
    del sys.modules["imported_later"]
    assert after == before
