"""The short name tree; and words in the wrong place, whose errors give a line that works."""

import json
import re
import shlex

import numpy as np
import pytest

import mpitrain
from mpitrain import nn, virtual
from mpitrain.cli.options import train_options
from mpitrain.collectives import hierarchical
from mpitrain.collectives.catalogue import CATALOGUE, find
from mpitrain.data import from_dataset
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES
from mpitrain.optim import SGD

TINY = ("--virtual", 3, "--hidden", 4, "--steps", 1)
SAMPLES = from_dataset([(np.float32([n, 1]), n % 2) for n in range(20)])
GPU = "use --device cuda, which computes with CuPy and sends by NCCL"
COMPARE = "use mpitrain run -n 8 compare --strategies ring,tree, which trains with each in turn"


def test_tree_is_the_binomial_tree_of_every_collective_and_parameter():
    having = [collective for collective, family in CATALOGUE.items() if "binomial_tree" in family]
    assert len(having) == 6 and all(find(one, "tree") is CATALOGUE[one]["binomial_tree"] for one in having)
    full = find("allreduce", "hierarchical(outer=binomial_tree)")
    assert find("allreduce", "hierarchical(outer=tree)") == hierarchical.allreduce.with_given(outer="tree") == full


def test_a_custom_algorithm_keeps_the_word_tree(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tree.py").write_text(
        "from mpitrain.collectives.algorithm import collective, whole\n"
        "@collective('allreduce', chunks=whole, shape='line')\n"
        "def tree(rank, size, shape):\n"
        "    yield from ()\n"
    )
    assert find("allreduce", "tree.py:tree(shape=tree)").name == "tree(shape=tree)"


@pytest.mark.parametrize(
    "command",
    ["draw --algorithm {}", "prove --algorithm {} -n 3", "price --algorithm {},ring", "scale --algorithm {} --ranks 4"],
)
def test_commands_print_the_same_for_both_names(here, command):
    short, full = (here(*command.format(name).split()) for name in ("tree", "binomial_tree"))
    assert short[0] == 0 and re.sub(r"[\d.]+ m?s\b", "", short[1]) == re.sub(r"[\d.]+ m?s\b", "", full[1])


def test_summaries_and_stored_files_have_the_full_names(here, tmp_path):
    option, short, full = "algorithm", "tree", "binomial_tree"
    code, out, _ = here(f"--{option}", short, *TINY, "--folder", "run")
    assert code == 0 and f"│ {full} " in out
    assert f'{option} = "{full}"\n' in (tmp_path / "run/config.toml").read_text()
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b'"tree"' not in stored
    (tmp_path / "short.toml").write_text(f'{option} = "{short}"')
    assert getattr(train_options(["--config", "short.toml"]).config, option) == full


@pytest.mark.thorough
def test_a_sweep_continues_under_either_name(here, tmp_path):
    for names in ("tree,ring", "binomial_tree,ring"):
        assert here("sweep", "--vary", f"algorithm={names}", "--folder", "all", *TINY)[0] == 0
    assert sorted(path.parent.name for path in tmp_path.glob("all/*/summary.json")) == [
        "algorithm=binomial_tree",
        "algorithm=ring",
    ]


MISPLACED = {
    "--exponential": "Unknown option: --exponential. Instead, use --strategy 'sgp(graph=exponential)'",
    "--compress gossip": "--compress gossip: expected a compressor; use --strategy gossip",
    "--algorithm nccl": f"--algorithm nccl: expected one allreduce; {GPU}",
    "--engine nccl": f"--engine nccl: expected one of auto, mpi, shared, plain, solo; {GPU}",
    "--transport=mpi": "Unknown option: --transport. Instead, use --engine mpi",
    "--algorithm ring,tree": f"--algorithm ring,tree: expected one allreduce; {COMPARE}",
    "--algorithm ring tree": f"unexpected 'tree': {COMPARE}",
}


@pytest.mark.thorough(except_for=["--engine nccl", "--algorithm ring tree"])
@pytest.mark.parametrize(("typed", "line"), MISPLACED.items(), ids=MISPLACED)
def test_a_word_in_the_wrong_place(here, tmp_path, typed, line):
    assert here(*typed.split()) == (2, "", f"mpitrain: {line}\n") and not list(tmp_path.iterdir())
    if "--strategies" not in line:
        train_options(shlex.split(line.partition("use ")[2].partition(", which")[0]))


@pytest.mark.parametrize(
    ("typed", "ending"),
    [
        ("--schedul linear", "Did you mean --schedule?"),
        ("--model gossip", "unet, or a pretrained model; use --strategy gossip"),
        ("--strategy gossip --algorithm tree", "expected auto with --strategy gossip, which chooses its own"),
        ("compare --strategies tree+sign", "a compressor chooses its own algorithm; use sync+sign"),
    ],
)
def test_a_hint_fits_the_rest_of_the_line(here, typed, ending):
    code, _, err = here(*typed.split())
    assert code == 2 and err.endswith(f"{ending}\n")


def test_a_folder_or_a_file_may_have_such_a_name(here, tmp_path):
    (tmp_path / "ring").mkdir()
    (tmp_path / "ring,mine.py").write_text("")
    assert "use --algorithm" not in here("--model", "ring")[2]
    assert "compare" not in here("--algorithm", "ring,mine.py")[2]


def test_other_commands_do_not_point_to_options_of_training(here):
    assert here("draw", "--backend", "nccl")[2] == "mpitrain: Unknown option: --backend.\n"


def test_the_help_says_which_strategies_are_gossip(here):
    text = " ".join(here("help", "train", "strategy")[1].replace("│", " ").split())
    assert "By gossip with neighbours: gossip, which also suits unequal data; the published dpsgd," in text


def trainer(world, **options):
    return mpitrain.Trainer(world, nn.Linear(2, 2), CLASSES, SAMPLES, lr=0.1, global_batch=6, **options)


@pytest.mark.parametrize(
    ("given", "error", "algorithms"),
    [
        ({"collective": "ring"}, TypeError, "ring"),
        ({"strategy": "gossip", "graph": "direct"}, TypeError, "direct(round=0)"),
        ({"precision": "ring"}, UsageError, "ring"),
    ],
    ids=str,
)
def test_a_wrong_keyword_gets_one_that_works(given, error, algorithms):
    with pytest.raises(error) as raised:
        trainer(mpitrain.init("solo"), **given)
    remedy = str(raised.value).partition("; use ")[2]
    right = eval(f"dict({remedy})")
    assert virtual.run(lambda world: trainer(world, **right).strategy.algorithms, 3).results == [algorithms] * 3


def test_a_program_takes_the_words_of_the_command_line(capsys):
    def algorithms(**given):
        return virtual.run(lambda world: trainer(world, **given).strategy.algorithms, 3).results

    assert algorithms(strategy="tree") == ["binomial_tree"] * 3
    assert capsys.readouterr().out == "strategy='tree' means algorithm='binomial_tree'\n"
    assert algorithms(algorithm="gossip") == algorithms(strategy="gossip")


@pytest.mark.parametrize(
    ("given", "ending"),
    [
        ({"eval_every": 5}, "; give it to mpitrain.fit"),
        ({"optimizer": "adam"}, "; did you mean 'optimiser'?"),
        ({"batch_size": 2}, "; did you mean 'batch'?"),
        ({"strategy": "gossip", "neighbours": "ring"}, "argument 'neighbours'"),
        ({"precison": "bf16"}, "; did you mean 'precision'?"),
        ({"lr_schedule": "linear"}, "; did you mean 'schedule'?"),
    ],
    ids=str,
)
def test_a_remedy_does_not_lead_to_another_training(given, ending):
    with pytest.raises(TypeError, match=f"{re.escape(ending)}$"):
        trainer(mpitrain.init("solo"), **given)


def test_a_step_trainer_says_the_same():
    learners = {"one": mpitrain.Learner(nn.Linear(2, 2), SGD, lr=0.1)}
    with pytest.raises(TypeError, match=r"'collective'; use algorithm='ring'$"):
        mpitrain.StepTrainer(mpitrain.init("solo"), learners, print, SAMPLES, global_batch=6, collective="ring")


def test_a_program_stores_the_full_name(tmp_path):
    def program(world):
        mpitrain.fit(trainer(world, algorithm="tree"), tmp_path / "run")

    virtual.run(program, 2)
    assert json.loads((tmp_path / "run/summary.json").read_text())["algorithm"] == "binomial_tree"
    assert not any(b'"tree"' in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
