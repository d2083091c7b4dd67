"""The programs that both sides run: those of a release's examples, manual and generator, and those of this folder."""

import json
import re
import shlex
from collections.abc import Callable
from functools import cache, partial
from itertools import product
from typing import NamedTuple

import field_layouts
from observations import observations_of
from sides import ON_EACH_SIDE

COMBINATIONS = 24
LAYOUTS = 40
SCATTERED = 16

OTHER_FRAMEWORKS = re.compile(r"^(import|from) (jax|keras|optuna|peft|tensorflow|torch|transformers)\b", re.MULTILINE)
"""The environment of the tests has none of these."""

SHORTER = {
    "SIMULATIONS, OUTPUTS, STEPS_BETWEEN = 20, 20,": "SIMULATIONS, OUTPUTS, STEPS_BETWEEN = 4, 10,",
    "for _ in range(100):": "for _ in range(4):",
    'Fault("crash", 3, 0.05)': 'Fault("crash", 3, 0.002)',
    'curves("allreduce", 1024,': 'curves("allreduce", 16,',
    "ranks=64, network": "ranks=16, network",
    "print(outcome)": "print(outcome.results)",  # the outcome itself shows a measured time
}
"""Changes to code that takes long without training. on_each_side/observing.py shortens all trainings."""


class Program(NamedTuple):
    """A program, whose name begins with its kind. `write` returns its text; that may need a build of the release."""

    name: str
    write: Callable[[], str]


def fixed(name, *lines):
    """Return the program that has these lines."""
    return Program(name, lambda: "\n".join(lines) + "\n")


def shortened(text):
    """Return the code of an example or a page with the changes of `SHORTER`."""
    for old, new in SHORTER.items():
        text = text.replace(old, new)
    return text


def support_of(side):
    """Return the line with which a program can import from tests/support of a side."""
    return f"import sys; sys.path.append({str(side.source / 'tests/support')!r})"


# Examples

STARTS = {
    "ring.py": "commands.command('exec', '--virtual', 3, {path!r}, expected=1)",
    "own_strategy.py": "commands.train('--strategy', {path!r}, ranks=2)",
}
"""How the examples start that are not simply run."""

ON_REAL_RANKS = ("heat_surrogate.py", "own_network.py")
MEASURING = ("paper_figure.py",)


def examples(release):
    """Yield the release's examples, and some of them once more, on two real ranks."""
    for path in release.files(r"examples/\w+\.py"):
        name = path.removeprefix("examples/")
        file = str(release.source / path)
        text = shortened(release.read(path))
        if name in STARTS:
            yield fixed(f"example-{name}", "import commands", STARTS[name].format(path=file))
        elif name not in MEASURING and not OTHER_FRAMEWORKS.search(text):
            yield fixed(f"example-{name}", text)
        if name in ON_REAL_RANKS:
            yield fixed(f"example-{name}-on-2-ranks", "import commands", f"commands.on_real_ranks(2, {file!r})")


# The manual

BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)

PAGES = r"README\.md|docs/(?!course/)[\w/-]+\.md"

LEFT_OUT = re.compile(r"communicator|debug|frameworks|gpus?$|metrics|model-inputs|pretrained|programs|pytorch")
"""Words in the names of the pages whose code is not a whole program, fails on purpose, or needs a GPU, another
framework or a download."""

PREPARATIONS = {
    "README": "manual_files.write_small_files()",
    "inference": "manual_files.train_for_inference()",
    "simulation": "manual_files.simulate({simulation!r})",
    "data": "manual_files.simulate({simulation!r})",
    "trainer": "from mpitrain import nn; from mpitrain.models import Task",
}
"""What the code of a page takes for granted, by the last word of its name."""

TRAINING = re.compile(r"(?:^|`|\$ )(?:python -m )?mpitrain (?:run -n (\d) )?(?:train )?(--[^`#\n]*)", re.MULTILINE)
NOT_RUNNABLE = re.compile(
    r"\.py|RUN|--(folder|help|hosts|install|resume|size|survive|virtual)|--model \S+/|cuda|resnet|--mesh auto|--balance"
)
"""Commands that need other files, hosts, a GPU or much time, or whose results depend on measured times."""


def pages(release):
    """Yield a program for each page of the release's manual: all its blocks of Python in a row."""
    simulation = shortened(release.read("examples/shallow_water.py"))
    for path in release.files(PAGES):
        page = path.rpartition("/")[2].removesuffix(".md")
        blocks = [block for block in BLOCK.findall(release.read(path)) if not OTHER_FRAMEWORKS.search(block)]
        if blocks and not LEFT_OUT.search(page):
            preparation = PREPARATIONS.get(page.rpartition("-")[2], "").format(simulation=simulation)
            yield fixed(
                f"page-{page}", support_of(release), "import manual_files", preparation, *map(shortened, blocks)
            )


def commands(release):
    """Yield a program for each command of the release's manual that trains. Its ranks are virtual."""
    manual = "\n".join(map(release.read, release.files(PAGES)))
    for ranks, options in sorted({(ranks or "1", options.strip()) for ranks, options in TRAINING.findall(manual)}):
        if not NOT_RUNNABLE.search(options):
            words = shlex.split(options)
            name = "-".join(["command", ranks, *(word.strip("-/") for word in words)])
            yield fixed(name, support_of(release), "import manual_files", f"manual_files.train({words}, {ranks})")


# The generators

DRAW = """
import combinations
from observing import observe

for seed in range({count}):
    run = combinations.drawn(seed)
    observe("runs", [run, combinations.keywords(run), combinations.ranks_of(run)])
"""


@cache
def drawn_combinations(release):
    """Return the run of each seed, as the release's own generator draws it."""
    drawn = observations_of("draws", support_of(release) + DRAW.format(count=COMBINATIONS), release)
    assert drawn.exit_code == 0, drawn.output
    return drawn.values["runs"]


def write_combination(release, seed):
    """Return the text of the program that trains the run of a seed."""
    start = f"combination_run.train(*json.loads({json.dumps(drawn_combinations(release)[seed])!r}))"
    return f"{support_of(release)}\nimport json, combination_run\n{start}\n"


def combinations(release):
    """Yield a program for each seed of the generator of combinations."""
    for seed in range(COMBINATIONS):
        yield Program(f"combination-{seed:02}", partial(write_combination, release, seed))


def layouts(release):
    """Yield a program for each seed of the generator of layouts."""
    for seed in range(LAYOUTS):
        layout, options = field_layouts.drawn(seed)
        name = f"layout-{seed:02}-{field_layouts.name_of(layout, options)}"
        yield fixed(name, "import layout_run", f"layout_run.read({layout}, {options})")
    for files, options in product(("named", "third"), ({"target": "u", "lead": 1}, {"inputs": "u", "target": "v"})):
        layout = {"first": "time", "files": files, "grid": "oblong", "axis": "flat", "format": "nc", "holes": False}
        name = f"layout-{field_layouts.name_of(layout, options)}"
        yield fixed(name, "import layout_run", f"layout_run.read({layout}, {options})")


def scattered(release):
    """Yield programs for one field in random pieces, formats and orders of axes, with and without a lead."""
    writer = (ON_EACH_SIDE.parents[1] / "support/labelled_fields.py").read_text(encoding="utf-8")
    for seed in range(SCATTERED):
        options = {"target": "u,t", "lead": 2} if seed % 2 else {"inputs": "t", "target": "u"}
        name = f"scattered-{seed:02}-{'lead' if seed % 2 else 'maps'}"
        yield fixed(name, writer, "import layout_run", f"layout_run.read_scattered(write_randomly, {seed}, {options})")


def short_programs(release):
    """Yield the functions of masks.py, subclasses.py and callbacks.py."""
    for module in ("masks", "subclasses", "callbacks"):
        text = (ON_EACH_SIDE / f"{module}.py").read_text(encoding="utf-8")
        for function in re.findall(r"^def ([a-z]\w+)\(\)", text, re.MULTILINE):
            yield fixed(f"{module}-{function}", f"import {module}", f"{module}.{function}()")


KINDS = (examples, pages, commands, combinations, layouts, scattered, short_programs)
