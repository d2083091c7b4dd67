"""Read a page of the manual as the steps that its reader takes, from top to bottom.

    a block after a line that ends in `name.ext`:    is saved as that file
    any other block of Python                        continues the page's one program
    a block without a language                       has a command in each line, or `$ command` and its output
    a whole command between backticks                is run at its place

Blocks of any other language, such as `text`, are only shown.
"""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
PAGES = {path.stem: path.read_text("utf-8") for path in sorted(ROOT.glob("docs/*/*.md")) if path.stem != "README"}

PART = re.compile(
    r"(?:`(?P<file>[\w./-]+\.\w+)`:\n\n)?^```(?P<language>\w*)\n(?P<block>.*?)^```$|`(?P<code>[^`]+)`",
    re.MULTILINE | re.DOTALL,
)
WHOLE_COMMAND = re.compile(r"(mpirun -n \d+ )?(python (-m mpitrain |benchmarks/)|mpitrain [a-z-]+ )\S")
PLACEHOLDER = re.compile(r"(?<= )[A-Z]+\b(?![:-])|\.\.\.|\w\|\w")
"""Marks a command in prose as a pattern, as in `mpitrain autopsy RUN`."""


class Step(NamedTuple):
    """A file to save, a part of the program, or a command; and the output that the page shows for it."""

    kind: str
    text: str
    output: str = ""
    file: str = ""

    @property
    def makes(self):
        """The files and folders that the step writes, as far as it names them."""
        named = re.findall(r"(?:--folder|-o|--out|--output) (\S+)", self.text) if self.kind == "command" else []
        return [name.rstrip("/") for name in (*named, self.file) if name]

    def uses(self, other):
        return any(name in self.text for name in other.makes)


def steps_of(page):
    steps = []
    for part in PART.finditer(PAGES[page]):
        block = part["block"]
        if block is None:
            command = " ".join(part["code"].split())
            if WHOLE_COMMAND.match(command) and not PLACEHOLDER.search(command):
                steps.append(Step("command", command))
        elif part["file"] and part["language"] not in ("", "text"):
            steps.append(Step("file", block, file=part["file"]))
        elif part["language"] == "python":
            steps.append(Step("python", block, "\n".join(re.findall(r"print\(.*\)  # (.*)", block))))
        elif not part["language"]:
            steps += commands_in(block.replace("\\\n", ""))
    return steps


def commands_in(block):
    examples = re.split(r"^\$ ", block, flags=re.MULTILINE)[1:] or filter(None, block.splitlines())
    for example in examples:
        line, _, output = example.partition("\n")
        yield Step("command", " ".join(line.partition("  #")[0].split()), output)


SUITE_OF_PAGE = {
    "bring-your-pytorch-training": "torch",
    "fine-tune-a-pretrained-model": "published",
    "train-on-gpus": "cuda",
}
SUITE_OF_WORDS = {
    r"^(pip|python3? -m venv|source|module|MPICC=|make (?!-C))|llama\.cpp|PBS_": "by hand",
    r"benchmarks/": "benchmarks",
    r"\bkeras\b|\bjax\b|optuna": "frameworks",
    r"--model [\w-]+/\w|pretrained\(\"[\w-]+/\w": "published",
    r"import torch|from (torch|transformers|peft)|--torch|safetensors\.torch": "torch",
    r"\bcuda\b|cupy": "cuda",
    r"^(sbatch|srun)|--hosts": "slurm",
    r"^make -C|rod_": "coupling",
}
"""The suite that can run a step with these words: the first that fits. All other steps belong to the suite `docs`."""


def suites_of(page):
    """Return the suite of each step. A step that uses a file needs what the maker of that file needs."""
    steps, suites = steps_of(page), []
    for step in steps:
        own = (suite for words, suite in SUITE_OF_WORDS.items() if re.search(words, step.text))
        of_makers = (suite for other, suite in zip(steps, suites, strict=False) if step.uses(other) and suite != "docs")
        suites.append(next(own, None) or next(of_makers, None) or SUITE_OF_PAGE.get(page, "docs"))
    return suites


def steps_for(page, suite):
    """Return the steps of a page that belong to a suite, and the earlier ones that write what these use."""
    chosen = []
    for step, own in reversed([*zip(steps_of(page), suites_of(page), strict=True)]):
        if own == suite or any(later.uses(step) for later in chosen):
            chosen.insert(0, step)
    return chosen


def pages_of(suite):
    """Return the pages with something to run in this suite."""
    return [page for page in PAGES if any(step.kind != "file" for step in steps_for(page, suite))]
