"""`mpitrain help COMMAND`, and every `--help`. The options of a training are shown once, a group at a time."""

from collections.abc import Sequence
from difflib import get_close_matches
from io import StringIO
from typing import NamedTuple

from cyclopts import App
from cyclopts.help import DefaultFormatter, HelpEntry, HelpPanel, InlineText

from mpitrain.base.messages.console import Console
from mpitrain.base.messages.spelling import flag
from mpitrain.cli.parser import NAMES, parser
from mpitrain.errors import UsageError

TRAIN = """Usage: mpitrain [run -n RANKS] [OPTIONS]

Train a model. Options that you omit get values that suit the model.

  mpitrain run -n 4 --algorithm ring           on 4 processes
  mpitrain --virtual 16 --strategy gossip      on 16 simulated ranks
  mpitrain --data table.csv --target price     on your own data
"""

USUAL = {
    "Ring, tree and gossip": {
        "--algorithm NAME": "The allreduce that sums the gradients: ring, tree, and more (see `mpitrain algorithms`). "
        "Default: auto.",
        "--strategy NAME": "How ranks learn from each other. sync (default): an allreduce in every step. gossip: each "
        "rank averages with a neighbour. local: an allreduce every 8 steps. And more.",
        "--topology NAME": "Who gossips with whom: ring, torus, star, or a file.",
        "--compress NAME": "Send less: bf16, fp16, topk, qsgd, sign or powersgd.",
        "--non-iid HOW": 'Give the ranks unequal data, such as "dirichlet(0.1)".',
        "--virtual N": "Simulate N ranks in one process, without MPI.",
    },
    "Model and data": {
        "--model NAME": "mlp, cnn, gpt, and more (see `mpitrain models`); or a pretrained model. Default: one that "
        "suits the data.",
        "--data PATH": "A file or folder with a table, images, arrays, text or audio. Default: a small data set "
        "that is included.",
        "--target COLUMN": "The column or array to predict.",
    },
    "Training": {
        "--epochs N": "Passes over the training data.",
        "--steps N": "Stop after N steps; --resume continues from there.",
        "--batch N": "Samples for each rank in each step.",
        "--lr RATE": "Learning rate. Default: one that suits model and batch.",
        "--optimiser NAME": "sgd, adam, adamw, and more.",
        "--seed N": "Seed of the weights and the sample order. Default: 0.",
        "--device NAME": "cpu (default), or cuda: GPUs, which ranks may share.",
        "--precision NAME": "fp32 (default), bf16, fp16, and more.",
    },
    "Pretraining, with --model gpt": {
        "--layers N": "Transformer blocks. Also --width and --heads, or --size.",
        "--sequence N": "Bytes or tokens in one sample: the context length.",
        "--schedule-steps N": "Length of the training in steps, instead of --epochs.",
    },
    "Files": {
        "--folder PATH": "Where this run is saved. Default: a new folder in runs/.",
        "--resume RUN": "Continue the run in this folder.",
        "--config FILE": "Read options from a TOML file.",
    },
}
"""The options that most people need, in few words."""

GROUPS = {
    "model": ("Model and data", "Architecture", "sizes of the GPT and other models, LoRA, initial weights"),
    "strategy": ("Strategy", "all strategies and topologies, slow ranks"),
    "communication": ("Communication", "engines, buckets, reports of stalls"),
    "virtual": ("Virtual ranks", "the simulated interconnect: latency, bandwidth"),
    "batches": ("Batches", "global batch, gradient accumulation, augmentation"),
    "optimisation": ("Optimisation", "learning rate schedule, decay, clipping, early stopping"),
    "computation": ("Computation", "devices, precisions, CUDA graphs"),
    "parallelism": ("Parallelism", "pipeline and tensor parallelism, ZeRO and FSDP"),
    "output": ("Resuming, and options from files", "Output", "checkpoints, resuming, TensorBoard, profiles"),
    "data": (
        "Model and data",
        "What to read from the data",
        "How a file is written",
        "columns, tokenizers, forecasts, CSV formats",
    ),
}
"""By the word that asks for them: the headings of some options of a training, and what is found there."""


class Page(NamedTuple):
    """The help of a command: its `panels` of options, and a sentence on those that it shares with `train`, if any."""

    panels: list[HelpPanel]
    shared: str


class _PanelCollector(DefaultFormatter):
    """Prints the usage and the description of a command, and only keeps its panels of options."""

    def __init__(self) -> None:
        super().__init__()
        self.panels: list[HelpPanel] = []

    def __call__(self, console: object, options: object, panel: HelpPanel) -> None:
        self.panels.append(panel)


def help(*words: str) -> None:
    """Explain a command: mpitrain help train

    Parameters
    ----------
    words
        A command. After train, you may name a group of its options, one option such as lora, or all.
    """
    console = Console(highlight=False)
    if not words:
        parser(is_overview=True).help_print([])
    elif words == ("train",):
        _print_usual(console)
    elif words[0] == "train" or words[0] not in NAMES:
        _print(console, _panels_about(words[words[0] == "train"]))
    else:
        page = page_of([words[0], *(word for word in words[1:2] if word in parser()[words[0]])], console)
        _print(console, page.panels)
        if page.shared:
            console.print(page.shared)


def _print(console: Console, panels: Sequence[HelpPanel]) -> None:
    for panel in panels:
        DefaultFormatter()(console, console.options, panel)


def _print_usual(console: Console) -> None:
    """Print the usual options of a training, and the way to all others."""
    groups = {word: about for word, (*_, about) in GROUPS.items()} | {"all": "all options; or name one, such as lora"}
    console.print(TRAIN)
    for title, rows in (USUAL | {"More options: mpitrain help train GROUP": groups}).items():
        texts = {name: InlineText.from_format(text, "plaintext") for name, text in rows.items()}
        entries = [HelpEntry(positive_names=(name,), description=text) for name, text in texts.items()]
        _print(console, [HelpPanel(title=title, format="command", entries=entries)])


def _panels_about(topic: str) -> list[HelpPanel]:
    """Return the options of a training that a word asks for: all, a group, or one by its name or a value."""
    from mpitrain.training.description.misplaced import options_for

    panels, names = page_of(["train"]).panels, {flag(name) for name in (topic.lstrip("-"), *[*options_for(topic)][:1])}
    if topic == "all":
        return panels
    if topic in GROUPS:
        return [panel for panel in panels if panel.title in GROUPS[topic]]
    for panel in panels:
        panel.entries = [entry for entry in panel.entries if not names.isdisjoint(entry.names)]
        if panel.entries:
            return [panel]
    near = "".join(f"; did you mean {one}?" for one in get_close_matches(topic, [*NAMES, *GROUPS], 1))
    raise UsageError(f"help {topic}: expected a command, an option of train, or one of {', '.join(GROUPS)}, all{near}")


def page_of(words: Sequence[str], console: Console | None = None) -> Page:
    """Return the options of the command that `words` name. Print its usage and description to the `console`."""
    command = parser()
    for word in words:
        command = command[word]
    collector = _PanelCollector()
    usual, command.help_formatter = command.help_formatter, collector
    try:
        parser().help_print(words, console=console or Console(file=StringIO()))
    finally:
        command.help_formatter = usual
    shared = [] if words[0] == "train" else _shared_with_train(command)
    for panel in collector.panels:
        panel.entries = [entry for entry in panel.entries if set(entry.names).isdisjoint(shared)]
    panels = [panel for panel in collector.panels if panel.entries]
    if "--epochs" in shared:
        return Page(panels, "It also takes all options of train: see `mpitrain help train`.")
    way = "`mpitrain help train OPTION` explains each."
    return Page(panels, f"It also takes these options of train: {', '.join(shared)}. {way}" if shared else "")


def _shared_with_train(command: App) -> list[str]:
    """Return the options of a command that `train` has with the same explanation."""
    arguments = command.assemble_argument_collection() if command.default_command else []
    if not (explained := [one for one in arguments if one.keys and one.show and one.parameter.help]):
        return []
    from mpitrain.training.description.options import OPTIONS

    helps = {flag(name): one.help for name, one in OPTIONS.items()}
    return [one.name for one in explained if one.parameter.help == helps.get(one.name)]
