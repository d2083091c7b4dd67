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
    "install": "dist",
    "bring-your-pytorch-training": "torch",
    "pretrain-a-gpt": "torch",
    "fine-tune-a-pretrained-model": "published",
    "train-on-gpus": "cuda",
}
SUITE_OF_WORDS = {"benchmarks/": "benchmarks", "--hosts": "slurm"}


def suites_of(page):
    """Return the suite that can run each step of a page: by its words, or by the page; else `docs`."""
    usual = SUITE_OF_PAGE.get(page, "docs")
    return [
        next((suite for words, suite in SUITE_OF_WORDS.items() if words in step.text), usual) for step in steps_of(page)
    ]


def steps_for(page, suite):
    """Return the steps of a page that belong to a suite."""
    return [step for step, own in zip(steps_of(page), suites_of(page), strict=True) if own == suite]


def pages_of(suite):
    """Return the pages with something to run in this suite."""
    return [page for page in PAGES if steps_for(page, suite)]


def commands_of(suite):
    """Return the commands of all pages that belong to a suite."""
    return [step.text for page in PAGES for step in steps_for(page, suite) if step.kind == "command"]
