"""The help: short for a training, with a way to every option, and no option explained twice."""

import re

import pytest

from mpitrain.base.messages.spelling import flag
from mpitrain.cli.help import GROUPS, page_of
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.parallel.strategies.catalogue import STRATEGIES
from mpitrain.training.description.options import OPTIONS

PUBLIC = {flag(name) for name in OPTIONS} - {"--chosen"} | {"--config", "--resume", "--folder", "--preflight", "--join"}


def options_in(page):
    return re.findall(r"^│ (?:\*  |   )?(--[\w-]+) ", page, re.MULTILINE)


def test_a_training_shows_its_usual_options_on_one_page(here, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    code, page, _ = here("train", "--help")
    shown = options_in(page)
    assert code == 0 and len(page.splitlines()) <= 70 and max(map(len, page.splitlines())) <= 80
    assert len(shown) == 23 and set(shown) <= PUBLIC and shown[:3] == ["--algorithm", "--strategy", "--topology"]
    assert {"--layers", "--sequence", "--schedule-steps"} <= set(shown)
    assert here("help", "train") == here("--model", "cnn", "-h") == (0, page, "")
    assert all(f"│ {group} " in page for group in GROUPS)


@pytest.mark.thorough
def test_the_groups_lead_to_every_public_option(here):
    assert {name for group in GROUPS for name in options_in(here("help", "train", group)[1])} == PUBLIC
    assert sorted(options_in(here("help", "train", "all")[1])) == sorted(PUBLIC)
    assert options_in(here("help", "lora")[1]) == ["--lora"] and options_in(here("help", "ring")[1]) == ["--algorithm"]
    assert here("help", "trian")[2].endswith("; did you mean train?\n")


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["compare", "sweep", "bench memory", "mesh", "eval", "predict", "data"])
def test_other_commands_point_to_the_options_of_train(here, command):
    page = here(*command.split(), "--help")[1]
    assert page.startswith("Usage: ") and "--target" not in options_in(page)
    assert "mpitrain help train" in " ".join(page.split())
    assert re.search("all options|--target", page_of(command.split()).shared)


@pytest.mark.thorough
def test_algorithms_lists_every_name(here):
    listed = re.findall(r"^(\w+)", here("algorithms")[1], re.MULTILINE)
    assert {*CATALOGUE["allreduce"], *CATALOGUE["gossip"], *STRATEGIES} <= set(listed)
