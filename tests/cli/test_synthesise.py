"""`mpitrain synthesise`: what it prints, what it writes, and what it refuses."""

import re
from doctest import ELLIPSIS, OutputChecker
from pathlib import Path

import pytest

from mpitrain import virtual
from mpitrain.collectives.formats.msccl_import import read_msccl

TORUS = 'topology = "torus"\nshape = [3, 3]\nalpha = "1 us"\nbeta = "10 GB/s"\ngamma = 0\nports = "links"\n'


def test_the_file_takes_the_time_that_is_printed(here):
    Path("net.toml").write_text(TORUS)
    code, out, err = here("synthesise", "allgather", "--network", "net.toml", "--nbytes", 9_000_000)
    assert (code, err) == (0, "")
    # A rank gets 8 blocks of 100 us over 4 links.
    assert out.splitlines()[1:3] == [
        "  lower bound             200.00 us   1.00 x",
        "  synthesised             202.00 us   1.01 x  chunks: 9, steps: 2",
    ]
    assert out.endswith("proved, and written to allgather.xml: the synthesised algorithm\n")
    assert virtual.simulate(read_msccl("allgather.xml").schedule, 9_000_000, "net.toml") == pytest.approx(202e-6)
    assert " proved at sizes 9 (" in here("prove", "--algorithm", "allgather.xml")[1]


@pytest.mark.docs
def test_the_example_of_the_manual(here):
    page = (Path(__file__).parents[2] / "docs/guides/choose-and-tune-algorithms.md").read_text(encoding="utf-8")
    network, example = re.findall(r"^```\w*\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)[-2:]
    Path("damaged.toml").write_text(network)
    command, _, shown = example.partition("\n")
    assert OutputChecker().check_output(shown, here(*command.split()[2:])[1], ELLIPSIS)


def test_the_catalogue_is_written_where_it_wins(here):
    code, out, _ = here("synthesise", "--network", "flat", "-n", 4, "--nbytes", 8, "--output", "a.xml")
    assert code == 0 and out.endswith(", since nothing faster was found\n")
    assert virtual.simulate(read_msccl("a.xml").schedule, 0, "flat") == pytest.approx(2 * 1.5e-6)


@pytest.mark.parametrize("collective", ["allgather", "reduce_scatter", "allreduce"])
def test_one_rank_needs_no_time(here, collective):
    code, out, _ = here("synthesise", collective, "--network", "flat", "-n", 1)
    assert code == 0 and out.count(" 0.00 us") == 3
    assert read_msccl(f"{collective}.xml").size == 1


def test_faults_are_ignored_aloud(here):
    Path("net.toml").write_text(TORUS + '[[fault]]\ncrash = 1\nat = "1 us"\n')
    code, out, _ = here("synthesise", "allgather", "--network", "net.toml")
    assert code == 0 and "its stragglers and faults are ignored\n" in out


@pytest.mark.thorough
def test_real_ranks_train_with_it(here, mpitrain):
    Path("net.toml").write_text(TORUS.replace("[3, 3]", "[3]") + 'link = [{ between = [0, 1], beta = "4 GB/s" }]\n')
    assert here("synthesise", "--network", "net.toml")[1].endswith(": the synthesised algorithm\n")
    code, out, _ = mpitrain("train", "--algorithm", "allreduce.xml", "--steps", 2, "--hidden", 4, ranks=3)
    assert code == 0 and "allreduce.xml (requested, proved at 3 ranks)" in out


@pytest.mark.parametrize(
    ("arguments", "fault"),
    [
        ("bcast --network flat", "cannot synthesise 'bcast': expected one of allgather, reduce_scatter, allreduce"),
        ("--network flat -n 0", "--ranks 0: expected 1 to 256"),
        (
            "--network torus -n 65",
            "--ranks 65: 65 ranks on an interconnect for 64: torus 4 x 4 x 4, 1 us and 10 GB/s a link",
        ),
        ("--network large.toml", "--network large.toml has 1,024 ranks: expected at most 256; choose with -n"),
        ("--network flat --nbytes much", "--nbytes much: expected a number of bytes such as 4096, 64K or 100M"),
        ("--network flat --output a.py", "--output a.py: expected a name that ends in .xml"),
        (
            "allgather --network flat",
            "allgather.xml exists: expected --output with another name, or with this one to replace it",
        ),
    ],
)
def test_what_is_refused(here, arguments, fault):
    Path("large.toml").write_text(TORUS.replace("[3, 3]", "[32, 32]"))
    Path("allgather.xml").write_text("mine")
    assert here("synthesise", *arguments.split()) == (2, "", f"mpitrain: {fault}\n")
    assert Path("allgather.xml").read_text() == "mine"
