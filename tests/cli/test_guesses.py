"""What newcomers type: a line with one meaning does what the real line does, and any other is refused with a hint."""

import os
import re
import shlex
import tomllib

import pytest

from mpitrain.cli.guesses import OTHER_OPTIONS, with_command
from mpitrain.cli.options import train_options
from mpitrain.cli.parser import NAMES, parser
from mpitrain.errors import UsageError

TINY = ("--virtual", 2, "--hidden", 4, "--steps", 1)


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("model.py", "table.csv", "run.toml"):
        (tmp_path / name).touch()


COMMAND_LINES = {
    "-n 2": "run -n 2",
    "train --nproc=2 --model cnn": "run -n 2 train --model cnn",
    "-n2 compare ring": "run -n 2 compare ring",
    "bench ring -np 2": "run -np 2 bench ring",
    "run --num-proc 2 compare": "run -n 2 compare",
    "--nproc_per_node 2 model.py -n 5": "run --nproc_per_node 2 model.py -n 5",
    "-np 2 python model.py -n 5": "run -np 2 python model.py -n 5",
    "-n 2 --standalone model.py -n 5": "run -n 2 --standalone model.py -n 5",
    "ring -n 2": "run -n 2 ring",
    "exec -n 2 model.py -n 5": "run -n 2 exec model.py -n 5",
    "--algorithm model.py -n 2": "run -n 2 --algorithm model.py",
    "-n 2 draw ring": "draw ring -n 2",
    "model.py -n 5": "exec model.py -n 5",
    "train table.csv": "train --data table.csv",
    "run.toml": "--config run.toml",
    "-n 2 resume runs/a": "run -n 2 --resume runs/a",
    "export runs/a": "checkpoint export runs/a",
    **{same: same for same in ("run -n 2 draw -n 3", "exec model.py -n 5", "run model.py --nproc 5", "price -n 2")},
    **{unclear: unclear for unclear in ("table.csv", "train model.py", "trian", "generate run -n 100", "submit -n 2")},
}


@pytest.mark.parametrize(("typed", "real"), COMMAND_LINES.items(), ids=COMMAND_LINES)
def test_a_line_gets_the_command_that_it_means(files, typed, real):
    assert with_command(typed.split(), 1) == real.split()


def test_a_launcher_has_already_started_the_ranks(files):
    assert with_command(["-n", "2", "--steps", "1"], 2) == ["--steps", "1"]
    assert with_command(["run", "-n", "2", "model.py", "-n", "5"], 2) == ["exec", "model.py", "-n", "5"]
    with pytest.raises(UsageError, match=r"^-n 3: a launcher has already started 2 ranks; omit it, or omit the launc"):
        with_command(["-n", "3"], 2)


def test_other_names_of_options_stand_for_real_ones():
    commands = [parser()[name] for name in NAMES if parser()[name].default_command]
    known = {name for command in commands for one in command.assemble_argument_collection() for name in one.names}
    assert {real.split()[0] for real in OTHER_OPTIONS} <= known


WORDS = {
    "--algorithm gossip": "--strategy gossip",
    "--strategy tree": "--algorithm binomial_tree",
    "--strategy Rabenseifner": "--algorithm halving_doubling",
    "--strategy FedAvg(every=4) --algorithm ring-allreduce": "--strategy local(every=4) --algorithm ring",
    "--strategy choco": "--strategy dpsgd --compress topk",
    "--algorithm choco --compress sign": "--strategy dpsgd --compress sign",
    "--strategy fsdp --optimizer Adam --model MLP": "--shard parameters --optimiser adam --model mlp",
}


@pytest.mark.thorough(except_for=["--strategy tree"])
@pytest.mark.parametrize(("typed", "real"), WORDS.items(), ids=WORDS)
def test_a_word_goes_to_its_option(files, typed, real):
    assert train_options(typed.split()) == train_options(real.split())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("content", "typed", "real"),
    [
        ('algorithm = "gossip"', "", "--strategy gossip"),
        ('algorithm = "gossip"', "--strategy sync", ""),
        ('strategy = "gossip"', "--strategy tree", "--algorithm tree"),
        ('algorithm = "ring"', "--strategy tree", "--algorithm tree"),
        ('compress = "sign"', "--strategy choco", "--strategy dpsgd --compress sign"),
    ],
)
def test_a_file_takes_the_same_words_and_the_command_line_beats_it(files, tmp_path, content, typed, real):
    (tmp_path / "run.toml").write_text(content)
    assert train_options(["--config", "./run.toml", *typed.split()]) == train_options(real.split())


@pytest.mark.thorough
def test_a_run_stores_the_real_options_and_says_each_once(here, tmp_path):
    def stored():
        options = tomllib.loads((tmp_path / "run/config.toml").read_text())
        return options["strategy"], options["algorithm"], options["weight-decay"]

    code, _, err = here("--algorithm", "gossip", "--wd=0.25", *TINY, "--folder", "run")
    assert (code, stored()) == (0, ("gossip", "auto", 0.25))
    assert err == "mpitrain: --algorithm gossip means --strategy gossip\nmpitrain: --wd means --weight-decay\n"
    assert here("resume", "run", "--strategy", "tree", "--steps", 2)[0] == 0
    assert stored() == ("sync", "binomial_tree", 0.25)


@pytest.mark.thorough
def test_ranks_say_it_once(launch):
    process = launch(2, "-m", "mpitrain", "-n", "2", "--strategy", "tree", "--hidden", "4", "--steps", "1")
    out, err = process.communicate()
    assert (process.returncode, err.count("is not needed"), err.count("means --algorithm")) == (0, 1, 1), err
    assert "ranks: 2" in out


SAME_OUTPUT = {
    "price ring tree": "price allreduce --algorithm ring,tree",
    "price tree bcast --size 1K": "price bcast --algorithm tree --nbytes 1K",
    "prove ring --nproc 3": "prove --algorithm ring -n 3",
    "draw --strategy gossip -n 2": "draw gossip -n 2",
    "draw ring all-reduce": "draw allreduce --algorithm ring",
    "export-schedule ring -o ring.xml": "export-schedule --algorithm ring --output ring.xml",
    "run --dry-run --standalone --nnodes 1 -np 2 model.py --standalone": "run --dry-run -n 2 model.py --standalone",
    "-n 2 --dry-run ring cnn": "run --dry-run -n 2 --algorithm ring --model cnn",
    "submit --dry-run train --bf16": "submit --dry-run --precision bf16",
    "-V": "--version",
}


@pytest.mark.thorough(except_for=["price ring tree"])
@pytest.mark.parametrize(("typed", "real"), SAME_OUTPUT.items(), ids=SAME_OUTPUT)
def test_a_guess_prints_what_the_real_line_prints(here, files, typed, real):
    def printed(line):
        code, out, err = here(*line.split())
        return code, re.sub(r"[\d.]+ s\b", "", out), err

    assert printed(real) == (0, printed(typed)[1], "")


@pytest.mark.thorough
def test_comparisons_and_sweeps_take_the_same_words(here, tmp_path):
    assert here("compare", "fedavg", "choco+sign", "--algorithm", "ring,tree", *TINY)[0] == 0
    assert here("sweep", "--vary", "strategy=tree,gossip", "--folder", "sweep", *TINY)[0] == 0
    stored = [tomllib.loads(path.read_text()) for path in tmp_path.glob("*/*/config.toml")]
    assert sorted((one["strategy"], one.get("compress", one["algorithm"])) for one in stored) == [
        ("dpsgd", "sign"), ("gossip", "auto"), ("local", "auto"), ("sync", "binomial_tree"), ("sync", "binomial_tree"),
        ("sync", "ring"),
    ]  # fmt: skip


HINTS = {
    "status": "mpitrain runs shows",
    "--backend gloo": "ranks communicate by MPI",
    "--output out": "use --folder",
    "--algorithm gossip --strategy local": "expected one allreduce; use --strategy gossip",
    "--strategy choco --compress none": "use a compressor with it",
    "--strategy bf16": "use --compress bf16 or --precision bf16",
    "ring tree": "compare --strategies ring,tree",
    "mlp --model cnn": "use --model mlp",
    "--tensorboard table.csv": "expected an option before it",
    "--gradient-accumulation-steps 2": "which divides --batch",
    "bench ring tree.bcast": "expected algorithms of one collective",
}


@pytest.mark.thorough(except_for=["status"])
@pytest.mark.parametrize(("typed", "hint"), HINTS.items(), ids=HINTS)
def test_a_line_with_several_meanings_is_refused(here, files, typed, hint):
    code, out, err = here(*shlex.split(typed))
    assert (code, out) == (2, "") and hint in err.splitlines()[-1] and "runs" not in os.listdir()


def test_without_a_run_eval_and_resume_take_the_newest_and_say_so(here, tmp_path):
    assert here("eval")[::2] == (2, "mpitrain: expected the folder of a run, since runs/ has none with a checkpoint\n")
    for name in ("older", "newer"):
        assert here(*TINY, "--folder", f"runs/{name}")[0] == 0
    for command in (["eval"], ["--resume", "--steps", 2], ["--steps", 3, "--resume"]):
        code, _, err = here(*command)
        assert (code, err) == (0, "the newest run is runs/newer\n")
    assert (tmp_path / "runs/newer/checkpoints/3").exists()


def test_a_bare_non_iid_and_onnx_get_their_words(here):
    assert '"dirichlet(0.1)"' in here("--non-iid")[2]
    assert "--onnx means --layout onnx" in here("export", "--onnx")[2]
