"""Damaged files are refused in one line, or still valid; `make fuzz` tries many more."""

import os
import subprocess
import sys
from pathlib import Path

import fuzz
import model_inputs
import pytest
from suites import FULL

pytestmark = pytest.mark.thorough


def test_damaged_files_are_one_line_or_valid():
    """Each reader runs in a process of its own, whose memory is limited."""
    support = {"PYTHONPATH": str(Path(model_inputs.__file__).parent)}
    options = {"text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "env": os.environ | support}
    found = subprocess.run([sys.executable, fuzz.__file__, f"--mutations={200 if FULL else 40}"], **options)
    assert found.returncode == 0, found.stdout[-6000:]
