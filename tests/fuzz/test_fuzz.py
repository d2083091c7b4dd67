"""Damaged files are refused in one line, or still valid; `make fuzz` tries many more."""

import subprocess
import sys

import fuzz
import pytest

pytestmark = pytest.mark.thorough


def test_damaged_files_are_one_line_or_valid():
    """200 for each reader, in a process of its own, whose memory is limited."""
    found = subprocess.run([sys.executable, fuzz.__file__], text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert found.returncode == 0, found.stdout[-6000:]
