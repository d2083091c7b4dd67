"""What to say about a command line that the parser refuses, and whose meaning is open: one line, with a hint."""

import os
from collections.abc import Sequence
from difflib import get_close_matches
from itertools import groupby, pairwise

from cyclopts import CoercionError, CycloptsError, MissingArgumentError, UnknownOptionError, UnusedCliTokensError

from mpitrain.cli.guesses import OTHER_COMMANDS, options_of_command
from mpitrain.cli.parser import NAMES, RANK_OPTION, command_of
from mpitrain.collectives.load import is_program

SITE = (
    "for one job: mpitrain submit --dry-run ... | sbatch --OPTION=...; for all jobs: the table [submit] of "
    "~/.config/mpitrain.toml"
)
RANKS = "for several ranks use mpitrain run -n N; in a SLURM job, mpitrain submit --nodes N --ranks-per-node N"
HABITS = {
    ("-N", "--nodes", "--nnodes", "--workers", "--num-workers"): RANKS,
    ("--clients", "--num-clients"): "each rank is a client: use -n N, or --virtual N to simulate them in one process",
    (
        "--gpus",
        "--gres",
    ): "use -n N --device cuda, for N ranks on GPUs; in a SLURM job, mpitrain submit --gpus-per-node N",
    ("--backend",): "omit it: ranks communicate by MPI, and by NCCL with --device cuda; --engine chooses how on CPUs",
    ("-o", "--out", "--output", "--output-dir"): "use --folder for the folder of this run, or --run-dir for all runs",
    ("--amp",): "use --precision bf16 or fp16",
    ("--zero",): "use --shard optimiser, gradients or parameters",
    ("--gradient-accumulation-steps",): "use --microbatches, which divides --batch into parts",
    ("--tp", "--pp"): "use --mesh tensor=N,pipeline=N",
    ("--hostfile", "--hosts"): "use mpitrain run --hosts a:8,b:8",
    ("--survive", "--dry-run"): "it is an option of mpitrain run and mpitrain submit",
    ("--ntasks", "--qos", "--dependency", "--constraint", "--cpus-per-task"): SITE,
    ("--mem",): "in a SLURM job, mpitrain submit --mem 64G",
    ("--mpi",): "mpitrain run chooses it for srun; --dry-run shows which",
    ("-x",): "set the variable before the command, as in NAME=1 mpitrain run ...",
    ("status", "ps"): "mpitrain runs shows the state of each run, and mpitrain doctor that of this machine",
    ("list", "ls"): "use mpitrain runs, mpitrain models or mpitrain algorithms",
    ("plot", "show"): "mpitrain report shows the curves of a run, and mpitrain draw an algorithm",
}
"""What people type for a training who know other programs, and what to do here."""


def describe_mistake(error: CycloptsError, arguments: Sequence[str]) -> str:
    """Return the line for an error of the parser. `arguments` are those after `mpitrain`."""
    from mpitrain.training.description.misplaced import is_comparable, remedy_for

    known, command = options_of_command(arguments), command_of(arguments)

    def remedy(word: str) -> str:
        if "--mesh" not in known or "--strategy" not in known:  # it is no training
            return ""
        habit = next((line for words, line in HABITS.items() if word in words), "")
        return habit or remedy_for(word, "compare" if command == "compare" else "command")

    if isinstance(error, UnusedCliTokensError):
        word = (error.unused_tokens or ["?"])[0]
        rows = ([*row] for comparable, row in groupby(arguments, is_comparable) if comparable)
        row = next((row for row in rows if word in row), [word])  # as in --algorithm ring tree
        return f"unexpected {word!r}: {remedy(','.join(row)) or _expected_for(word, command)}"
    if isinstance(error, UnknownOptionError):
        option = (error.token.keyword or error.token.value).partition("=")[0]
        if RANK_OPTION.fullmatch(option) and command == "submit":
            return f"{option}: use --nodes N --ranks-per-node N"
        if RANK_OPTION.fullmatch(option) and command == "generate":
            return f"{option}: use --tokens N for the length, or mpitrain run -n N generate for several ranks"
        if command == "draw" and is_program("".join(arguments[1:2])):
            return f"Unknown option: {option}. If it is the program's: draw {arguments[1]} -n 4 -- {option} ..."
        if habit := remedy(option.replace("_", "-")):
            return f"{option}: {habit}"
        near = get_close_matches(option[2:], sorted(name[2:] for name in known if name[:2] == "--"), 1, 0.7)
        words = [word for argument in arguments for word in argument.split("=", argument.startswith("--"))]
        other = "" if near or "--strategy" in words else remedy(dict(pairwise(words)).get(option, option[2:]))
        hint = f" Did you mean --{near[0]}?" if near else other and f" Instead, {other}"
        return f"Unknown option: {option}.{hint}"
    if isinstance(error, CoercionError) and error.token and error.argument:
        word, choices = error.token.value, error.argument.get_choices()
        if choices and remedy(word):
            return f"{error.argument.name} {word}: expected one of {', '.join(choices)}; {remedy(word)}"
    if isinstance(error, MissingArgumentError) and error.argument and error.argument.name == "--non-iid":
        return '--non-iid: expected how to deal the samples: "dirichlet(0.1)", "classes(2)" or "by(COLUMN)"'
    return " ".join(str(error).split())


def _expected_for(word: str, command: str) -> str:
    """Return what is expected in the place of a word that stands behind no option."""
    if command in NAMES and command not in ("train", "run", "submit"):
        return f"expected options there; see mpitrain {command} --help"
    if word.endswith(".py"):
        return "to run a program, use mpitrain run -n N FILE" if os.path.exists(word) else "no such file"
    if os.path.exists(word):
        return "expected an option before it: --data, --model, --config or --resume"
    near = [OTHER_COMMANDS[word]] if word in OTHER_COMMANDS else get_close_matches(word, NAMES, 1)
    return "expected a command that mpitrain --help lists" + "".join(f"; did you mean {name}?" for name in near)
