"""Sizes as text: every spelling that a release took keeps its number."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpitrain.base.messages.sizes import format_limit, format_size, parse_size

OF_NBYTES = {"0": 0, "4096": 4096, "7b": 7, "7iB": 7, "64k": 65_536, "1MB": 1_048_576, "3Gi": 3_221_225_472}
OF_MEMORY = {"1.5GiB": 1_610_612_736, "0.1 k": 102, "512 B": 512, "2.9": 2, "8 ": 8, "1.1T": 1_209_462_790_553}
OF_NETWORK_FILES = {"64 KiB": 65_536, "1.5   M": 1_572_864, "1e3K": 1_024_000, "25e-2 GiB": 268_435_456}
BEYOND_FLOATS = {"999999999999999999": 10**18 - 1, "999999999999999999G": (10**18 - 1) * 2**30}


@pytest.mark.parametrize("sizes", [OF_NBYTES, OF_MEMORY, OF_NETWORK_FILES, BEYOND_FLOATS])
def test_sizes_are_read_in_powers_of_1024(sizes):
    assert {text: parse_size(text) for text in sizes} == sizes


def test_other_text_is_no_size():
    wrong = ("", "K", "-1", "1X", "1,5G", ".5G", "1.G", "1KK", " 1K", "1K\n", "nan", "inf", "1/2", "1e999", "9" * 5000)
    assert [text for text in wrong if parse_size(text) is not None] == []


def test_sizes_are_shown_with_three_digits():
    shown = {
        0: "0 B",
        1000: "1000 B",
        1023: "1023 B",
        1024: "1 KiB",
        12_834: "12.5 KiB",
        1000 << 10: "1000 KiB",
        (1 << 20) - 1: "1 MiB",
        1.25 * 2**30: "1.25 GiB",
        5000 << 40: "5000 TiB",
    }
    assert {nbytes: format_size(nbytes) for nbytes in shown} == shown


@given(st.integers(1, 1 << 50))
def test_what_is_shown_can_be_typed(nbytes):
    assert parse_size(format_size(nbytes)) == pytest.approx(nbytes, rel=0.005)
    assert nbytes <= parse_size(format_limit(nbytes)) < 2 * nbytes + 1024
