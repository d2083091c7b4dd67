"""The catalogue of commands, and the parser that is made from it."""

import os
import re
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from mpitrain import __version__
from mpitrain.base.messages.escaping import for_terminal
from mpitrain.launch.environment import environment_rank

if TYPE_CHECKING:  # it is loaded late: under a launcher, most ranks get it from rank 0
    from cyclopts import App, ArgumentCollection

COMMANDS = {
    "Train": {
        "train": "Train a model. The default; see mpitrain train --help.",
        "run": "Start a training, another command or a program on N ranks.",
        "submit": "The same in a SLURM job, which outlives its time limit.",
        "data": "Show how a file or folder would be read.",
        "models": "List the built-in models, and their recipes.",
        "mesh": "Plan how ranks share a model: memory and time of a step.",
        "sweep": "Search for hyperparameters, with many trials in one job.",
        "compare": "Train with several strategies, and compare them.",
        "runs": "List the runs in a folder.",
        "report": "Write a page about a run: curves, results, slow ranks.",
    },
    "Inference": {
        "eval": "Evaluate a run on held-out or new data.",
        "predict": "Predict classes, numbers or fields for new samples.",
        "generate": "Continue texts with a language model.",
        "checkpoint": "Verify a checkpoint, or export it: ONNX, transformers.",
    },
    "Programs written for mpi4py or PyTorch": {"exec": "Run one unchanged, on real or virtual ranks."},
    "Study collective algorithms, without MPI": {
        "algorithms": "List the algorithms, gossip graphs and strategies.",
        "draw": "Show what each rank sends, round by round.",
        "prove": "Prove an algorithm correct, also your own.",
        "price": "Predict what algorithms cost on an interconnect.",
        "scale": "Predict how far data parallel training scales.",
        "synthesise": "Make an algorithm for one interconnect.",
        "export-schedule": "Write an algorithm as MSCCL's XML, or as GOAL.",
        "gallery": "Write a site with animations of all algorithms.",
        "teach": "Take or teach a course of twelve lessons.",
    },
    "Check and measure your machine or cluster": {
        "doctor": "Check a job; --report FILE.html measures it, too.",
        "bench": "Time our collectives beside the MPI library's.",
        "tune": "Time all algorithms, so that auto takes the fastest.",
        "explain": "Say which algorithm auto takes, and why.",
        "calibrate": "Measure what a message costs, for predictions.",
        "autopsy": "Find where the ranks of a dead job went different ways.",
    },
    "Help": {"help": "Explain a command: mpitrain help train.", "version": "Print the version."},
}
"""By group, each command's line in `mpitrain --help`. A command is the function of its name in the file of its name,
which is loaded when the command is used."""

NAMES = [name for group in COMMANDS.values() for name in group]

RANK_OPTION = re.compile(
    r"(?P<name>-n|-np|--np|--ranks|--nprocs?|--num[-_]proc(s|esses)?|--nproc[-_]per[-_]node|--world[-_]size)"
    r"(=(?P<joined>.+)|(?P<digits>\d+))?"
)
"""The number of ranks, as mpirun, horovodrun, torchrun and accelerate ask for it."""

ABOUT = """Train neural networks on many MPI processes, with explicit collectives.

Try `mpitrain run -n 4`. For options: `mpitrain help COMMAND`."""


def command_of(arguments: Sequence[str]) -> str:
    """Return the first argument, or `train` if that is an option."""
    return arguments[0] if arguments and not arguments[0].startswith("-") else "train"


@cache  # a command line may be parsed several times
def say(note: str) -> None:
    """Print how a word of the command line is understood: on stderr, once, and only on rank 0."""
    if (launched := environment_rank(os.environ)) is None or launched.rank == 0:
        print(for_terminal(f"mpitrain: {note}"), file=sys.stderr, flush=True)


def complete_options(app: "App", commands: tuple[str, ...], arguments: "ArgumentCollection") -> None:
    """Give a training the options of its files. Expand `~` in all paths: a shell does not in --folder=~/x."""
    if any(argument.name == "--config" for argument in arguments):
        from mpitrain.cli.option_files import from_toml

        from_toml(app, commands, arguments)
    if any(argument.name == "--strategy" for argument in arguments):
        from mpitrain.cli.option_files import move_misplaced

        for note in move_misplaced(arguments):
            say(note)
    for argument in arguments:
        if Path in (argument.hint, *get_args(argument.hint)):
            argument.tokens[:] = [one.evolve(value=os.path.expanduser(one.value)) for one in argument.tokens]


@cache
def parser(is_overview: bool = False) -> "App":
    """Return the parser of all commands. The overview only lists them, with their lines of `COMMANDS`."""
    from cyclopts import App, Group, Parameter

    app = App(
        name="mpitrain",
        help=ABOUT,
        usage="Usage: mpitrain [COMMAND] [OPTIONS]",
        version=__version__,
        config=complete_options,
        suppress_keyboard_interrupt=False,
        default_parameter=Parameter(allow_repeating=True),  # the last counts, as scripts with "$@" at the end expect
    )
    groups = {title: Group(title, sort_key=(0, place)) for place, title in enumerate(COMMANDS)}
    app["--help"].show = app["--version"].show = False
    app.register_install_completion_command(group=groups["Help"], help="Let Tab complete commands and options.")
    for title, lines in COMMANDS.items():
        group = groups[title]
        for order, (name, line) in enumerate(lines.items()):
            function, listed = name.replace("-", "_"), line if is_overview else None
            app.command(f"mpitrain.cli.{function}:{function}", name=name, group=group, sort_key=order, help=listed)
    return app
