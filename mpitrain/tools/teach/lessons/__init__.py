"""The lessons: what is to be filled in, how it is marked, and the hints for wrong answers that many give."""

import re
from collections.abc import Mapping, Sequence
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

from mpitrain.errors import UsageError
from mpitrain.tools.teach.lessons.asynchronous import ASYNCHRONOUS
from mpitrain.tools.teach.lessons.gossip import GOSSIP
from mpitrain.tools.teach.lessons.messages import MESSAGES
from mpitrain.tools.teach.lessons.parallel import PARALLEL
from mpitrain.tools.teach.lessons.schedules import NODES, PRICES, RINGS, TREES
from mpitrain.tools.teach.lessons.sendrecv import SENDRECV
from mpitrain.tools.teach.lessons.sgd import BUCKETS, SGD
from mpitrain.tools.teach.lessons.sharding import SHARDING
from mpitrain.tools.teach.lessons.tape import TAPE
from mpitrain.tools.teach.lessons.tokens import TOKENS
from mpitrain.tools.teach.marking import Mark, Task, mark
from mpitrain.tools.teach.source import is_begun
from mpitrain.tools.teach.submission import LIMITS, Limits


class Lesson(NamedTuple):
    """`folder`: in docs/course. `file`: the exercise there. Its `tasks` have 10 points; `extras` are counted apart."""

    title: str
    folder: str
    file: str
    tasks: Sequence[Task]
    extras: Sequence[Task] = ()

    def read(self, name: str) -> bytes:
        """A file of the lesson."""
        return files("mpitrain.course").joinpath(self.folder, name).read_bytes()

    def mark(self, path: Path, limits: Limits = LIMITS) -> list[Mark]:
        """Mark all tasks of a student's file, and the extra tasks that are begun."""
        begun = [task for task in self.extras if is_begun(path, task.name)]
        marks = mark(path, [*self.tasks, *begun], limits)
        return [found._replace(extra=number >= len(self.tasks)) for number, found in enumerate(marks)]


LESSONS: Mapping[float, Lesson] = {
    1: Lesson("Messages and deadlock", "1_messages", "my_messages.py", MESSAGES),
    2: Lesson("Broadcast trees", "2_trees", "my_trees.py", TREES),
    3: Lesson("Ring allreduce", "3_ring", "my_ring.py", RINGS),
    3.2: Lesson("Ring and tree with real messages", "3_ring", "my_sendrecv.py", SENDRECV),
    4: Lesson("Recursive doubling and prices", "4_prices", "my_prices.py", PRICES),
    5: Lesson("Hierarchies", "5_nodes", "my_nodes.py", NODES),
    6: Lesson("Data-parallel training by hand", "6_sgd", "my_sgd.py", SGD, BUCKETS),
    7: Lesson("Tensor and pipeline parallelism", "7_parallel", "my_parallel.py", PARALLEL),
    8: Lesson("Gossip", "8_gossip", "my_gossip.py", GOSSIP),
    9: Lesson("Sharding", "9_sharding", "my_sharding.py", SHARDING),
    10: Lesson("Long sequences and experts", "10_tokens", "my_tokens.py", TOKENS),
    11: Lesson("Gradients of collectives", "11_tape", "my_tape.py", TAPE),
    12: Lesson("Asynchronous SGD", "12_async", "my_async.py", ASYNCHRONOUS),
}
"""By their numbers. 3.2 is the second part of lesson 3, with its own file and points."""

NUMBERS = {str(number): number for number in LESSONS}


def lesson_of(path: Path) -> float:
    """Return the lesson of a file, by its name, its first lines or its functions. `UsageError` if none tells."""
    if path.suffix == ".ipynb":
        raise UsageError(f"{path}: this is a notebook: expected the exercise, such as my_ring.py")
    for number, lesson in LESSONS.items():
        named = rf"{Path(lesson.file).stem}[ ()\d-]*\.py$"  # "Ana_my_ring (1).py"
        if re.search(named, path.name, re.IGNORECASE) and path.exists():
            return number
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}; `mpitrain teach start 3` makes an exercise") from None
    if (found := re.search(r"Lesson (3\.2|\d+)", text)) and found[1] in NUMBERS:
        return NUMBERS[found[1]]
    defined = set(re.findall(r"^def (\w+)", text, re.MULTILINE))
    for number, lesson in LESSONS.items():
        if 2 * sum(task.name in defined for task in lesson.tasks) > len(lesson.tasks):
            return number
    raise UsageError(f'{path}: expected "Lesson 1" to "Lesson {max(LESSONS)}" in its first line, as in the exercise')
