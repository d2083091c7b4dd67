"""A student's file in a process of its own, under limits: it runs there, and only data come back.

`ask` starts the process with questions, such as which steps a function yields on 4 ranks, or what it returns there.
Questions and answers are JSON. Who marks them never loads the file. In a lesson's process our finished algorithms
cannot be imported.
"""

import builtins
import importlib
import json
import math
import os
import re
import resource
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from fractions import Fraction
from functools import partial
from io import StringIO
from itertools import islice
from operator import index
from pathlib import Path
from traceback import walk_tb
from types import FrameType, GeneratorType, ModuleType
from typing import IO, Any, NamedTuple

import numpy as np

from mpitrain.base.process.ownership import is_ours
from mpitrain.collectives import steps
from mpitrain.collectives.algorithm import Algorithm, collective, per_rank, per_segment, whole
from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.source_lines import file_of, in_words, line_raised, lines, spot
from mpitrain.collectives.steps import Chunks, Combine, Copy, Move, Reduce, Send, Side, Space, Step
from mpitrain.errors import ScheduleError
from mpitrain.tools.teach.watching import CALLERS, CallWatch, frames_in

Answer = dict[str, Any]


class Limits(NamedTuple):
    """What each function may take: `seconds` of CPU time, MiB of `memory`, and `wall_seconds` on a busy machine."""

    seconds: float = 30
    memory: int = 4096
    wall_seconds: float = 300


LIMITS = Limits()

LAST_WORDS = 2.0
"""Seconds in which a process that is stopped may say where it is."""

MOST_ITEMS = 10_000
"""That a generator may yield; and letters that are kept of what is printed."""


def ask(path: Path, questions: Sequence[Mapping[str, Any]], limits: Limits) -> list[Answer]:
    """An answer to each question; one that says `fault` if there is no other.

    A function that never ends costs only its own answer: the process starts again with the next question.
    """
    found: list[Answer] = []
    while len(found) < len(questions):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            answers = Path(folder) / "answers.json"
            left = questions[len(found) :]
            fault = _run(path, {"limits": limits, "answers": str(answers), "questions": left}, limits)
            loaded = answers.exists()
            made: list[Answer] = json.loads(answers.read_text()) if loaded else []
        found += made
        if len(made) < len(left):
            function = f" in {left[len(made)]['function']}" if loaded else ""
            found += [{"fault": f"{path.name}{function}: {fault}"}] * (1 if loaded else len(left))
    return found


def _run(path: Path, asked: Mapping[str, Any], limits: Limits) -> str:
    """Let the process answer; why it has not come to its end, if so."""
    command = [sys.executable, "-m", "mpitrain.tools.teach.submission", path.name]
    environment = os.environ | {
        "OPENBLAS_NUM_THREADS": "1", "MPI4PY_RC_INITIALIZE": "0", "PYTHONPATH": str(Path(__file__).parents[3]),
        "MPITRAIN_PROGRESS": "auto", "TMPDIR": str(Path(asked["answers"]).parent),
    }  # fmt: skip
    with tempfile.TemporaryFile() as questions, tempfile.TemporaryFile() as said:
        questions.write(json.dumps(asked).encode())
        questions.seek(0)
        with subprocess.Popen(
            command,
            env=environment,
            cwd=path.parent,
            start_new_session=True,
            stdin=questions,
            stdout=subprocess.DEVNULL,
            stderr=said,  # no pipe: what the student has started may hold it open
        ) as process:
            try:
                is_overdue = _wait_for_answers(process, Path(asked["answers"]), limits.wall_seconds)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # with all that it has started
        errors = _read(said)
    stopped = re.search(r"\nstopped( at line \d+|)\n", errors)
    where = stopped[1] if stopped else ""
    if is_overdue:
        return f"it has not ended after {limits.wall_seconds:g} s{where}: does it sleep, or wait for something?"
    if stopped or process.returncode == -signal.SIGXCPU:
        return f"it computes for more than {limits.seconds:g} s{where}: does a loop never end?"
    if process.returncode < 0:
        return f"it has crashed, with signal {-process.returncode}: {signal.strsignal(-process.returncode)}"
    return errors.strip().rpartition("\n")[2] or f"the process ended with code {process.returncode}"


def _wait_for_answers(process: subprocess.Popen[bytes], answers: Path, seconds: float) -> bool:
    """Wait for the end of the process. If no new answer comes for so many `seconds`, stop it and return True."""
    size, since = 0, time.monotonic()
    while time.monotonic() - since < seconds:
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.25)
            return False
        if answers.exists() and answers.stat().st_size > size:
            size, since = answers.stat().st_size, time.monotonic()
    process.terminate()  # it says where it is
    with suppress(subprocess.TimeoutExpired):
        process.wait(LAST_WORDS)
    return True


def _read(file: IO[bytes]) -> str:
    """Return the end of what the process has written: it may be gigabytes."""
    file.seek(max(0, file.seek(0, os.SEEK_END) - MOST_ITEMS))
    return file.read().decode(errors="replace")


# In the process.


def main() -> None:
    asked = json.loads(sys.stdin.buffer.read())
    limits = Limits(*asked["limits"])
    resource.setrlimit(resource.RLIMIT_AS, (limits.memory << 20,) * 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    path, out = sys.argv[1], Path(asked["answers"])
    for number in (signal.SIGTERM, signal.SIGPROF):
        signal.signal(number, partial(say_where, path))
    with _cpu_limit(limits.seconds):
        read = attempted(path, partial(prepare, path, asked["questions"][0]))
    answers: list[Answer] = []
    for question in asked["questions"]:
        out.write_text(json.dumps(answers))  # what is there counts, should this one never end
        with _cpu_limit(limits.seconds):
            made = attempted(path, partial(KINDS[question["kind"]], path, question)) if "fault" not in read else read
        answers.append(made)
    out.write_text(json.dumps(answers))


def prepare(path: str, question: Mapping[str, Any]) -> Answer:
    """Run what the student's code does outside its functions: should that never end, it is waited for only once."""
    if "files" not in question:
        guard()
        load_on_a_rank(path)
    else:
        del os.environ["MPI4PY_RC_INITIALIZE"]  # tests without the mark mpi run on one real rank
        if question["kind"] == "run_test":
            by_pytest("collect", path, question)
    return {}


def by_pytest(function: str, path: str, question: Mapping[str, Any]) -> Any:
    """Call a function of pytest_runs.py. Lessons need no pytest."""
    from mpitrain.tools.teach import pytest_runs

    return getattr(pytest_runs, function)(question)


@contextmanager
def _cpu_limit(seconds: float) -> Iterator[None]:
    """Send SIGPROF when the block has computed for so long. A loop in C runs no handler: there SIGXCPU follows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_CPU)
    end = math.ceil(time.process_time() + seconds + LAST_WORDS)
    resource.setrlimit(resource.RLIMIT_CPU, (end if hard == resource.RLIM_INFINITY else min(end, hard), hard))
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        resource.setrlimit(resource.RLIMIT_CPU, (soft, hard))


def say_where(path: str, number: int, frame: FrameType | None) -> None:
    """End the process, and name the line of the outermost function that it runs of the student's file."""
    own = frames_in(path, frame)
    where = f" at line {own[-1].f_lineno}" if own else ""
    os.write(2, f"\nstopped{where}\n".encode())
    os._exit(1)


def attempted(path: str, action: Callable[[], Answer]) -> Answer:
    """What the student's code gives, or its fault; and what it has `printed`."""
    PRINTED.seek(0)
    PRINTED.truncate()
    with redirect_stdout(PRINTED):
        try:
            found = action()
            json.dumps(found)
        except MemoryError as error:
            where = line_raised(error.__traceback__, path)
            found = {"fault": f"{where}{where and ': '}it needs more memory than it may have"}
        except Exception as error:  # in the student's code, or for it
            found = {"fault": _told(error, path), "kind": type(error).__name__}
    return found | {"printed": PRINTED.getvalue()[:MOST_ITEMS]}


PRINTED = StringIO()


def used(function: Any) -> list[str]:
    """The names that it uses, such as those of other functions."""
    return list(getattr(getattr(function, "__code__", None), "co_names", ()))


def _told(error: Exception, path: str) -> str:
    where = line_raised(error.__traceback__, str(Path(path).absolute())) or line_raised(error.__traceback__, path)
    own = [line for frame, line in walk_tb(error.__traceback__) if frame.f_code.co_filename == path]
    if own and own[0] != own[-1]:
        where += f", called in line {own[0]}"
    if isinstance(error, SyntaxError):
        return f"{spot(path, error.lineno or 1)}: {error.msg}"
    fault = str(error) if is_ours(type(error)) else in_words(error).rstrip()
    fault = re.sub(r"called at .*teach/watching\.py:\d+", "as the check's worker", fault)
    notes = [note for note in getattr(error, "__notes__", []) if not note.startswith("on virtual rank")]
    told = not where or re.match(rf"{re.escape(Path(path).name)}:\d+", fault)  # it says where by itself
    return ": ".join([*([] if told else [where]), fault, *notes])


# What a student's file may import of mpitrain: the vocabulary, and nothing finished.


class Stand(ModuleType):
    """In the place of mpitrain. What a notebook does with it, such as `mpitrain.play(...)`, does nothing here."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return lambda *arguments, **options: None


def stand(name: str, **content: Any) -> ModuleType:
    found = Stand(name) if name == "mpitrain" else ModuleType(name)
    vars(found).update(content)
    return found


WORDS_OF = stand(
    "mpitrain.collectives.algorithm", collective=collective, per_rank=per_rank, whole=whole, per_segment=per_segment
)
COLLECTIVES = stand("mpitrain.collectives", steps=steps, algorithm=WORDS_OF)
STANDS = {
    "mpitrain": stand("mpitrain", collectives=COLLECTIVES, ScheduleError=ScheduleError),
    "mpitrain.collectives": COLLECTIVES, "mpitrain.collectives.steps": steps,
    "mpitrain.collectives.algorithm": WORDS_OF,
}  # fmt: skip


def guard() -> None:
    """From now on only mpitrain itself imports mpitrain: others get what stands for it.

    A clone has the model solutions in docs, beside mpitrain.
    """
    import_, import_module = builtins.__import__, importlib.import_module

    def importer() -> str:
        return str(sys._getframe(2).f_globals.get("__name__"))

    def stands_for(name: str, importer: str) -> ModuleType | None:
        ours = importer.partition(".")[0] in ("mpitrain", "__main__", "importlib")
        if ours or name.partition(".")[0] not in ("mpitrain", "docs"):
            return None
        if name not in STANDS:
            expected = " and ".join(list(STANDS)[2:])
            raise ImportError(f"{name} cannot be imported in an exercise: of mpitrain only {expected}")
        return STANDS[name]

    def guarded(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        found = None if level else stands_for(name, importer())
        if found is None:
            return import_(name, globals, locals, fromlist, level)
        for part in fromlist or ():
            if f"{name}.{part}" not in STANDS and not hasattr(found, part):
                stands_for(f"{name}.{part}", "")
        return found if fromlist else STANDS["mpitrain"]

    def guarded_module(name: str, package: str | None = None) -> ModuleType:
        return stands_for(name, importer()) or import_module(name, package)

    builtins.__import__ = guarded
    importlib.import_module = guarded_module


def load(path: str) -> dict[str, Any]:
    """What the file defines."""
    try:
        return runpy.run_path(path, run_name=f"own.{Path(path).stem}")
    except SystemExit:
        raise ScheduleError('it calls sys.exit(): put that below a line `if __name__ == "__main__":`') from None


def load_on_a_rank(path: str) -> dict[str, Any]:
    """Return what the file defines. One for mpi4py may ask for its rank at the top: it gets a virtual one."""
    if b"mpi4py" in Path(path).read_bytes():
        from mpitrain.programs.mpi.place import is_running
        from mpitrain.programs.run import run

        if not is_running():
            return run(partial(load, path), 1, arguments=(path,)).outcome.results[0]
    return load(path)


def function_in(path: str, question: Mapping[str, Any]) -> Any:
    found = load_on_a_rank(path).get(question["function"])
    if not callable(found):
        raise ScheduleError(f"{path} has no function {question['function']}")
    return found


def schedules(path: str, question: Mapping[str, Any]) -> Answer:
    """All ranks' steps, at each size and root that is asked for."""
    found = function_in(path, question)
    if not isinstance(found, Algorithm) or found.collective != question["collective"]:
        expected = f'@collective("{question["collective"]}", chunks=...)'
        raise ScheduleError(f"{path}: expected the line {expected} above {question['function']}")

    def of_case(size: int, root: int) -> Answer:
        one = found.schedule(size, **({"root": root} if found.rooted else {}))
        programs = [
            [(encoded(step), line) for step, line in zip(one.program(rank), _lines(one, found, rank), strict=False)]
            for rank in range(size)
        ]
        return {"chunks": one.chunks, "programs": programs}

    made = [attempted(path, partial(of_case, *case)) for case in question["cases"]]
    code, file = getattr(found.steps, "__code__", None), Path(file_of(found.steps) or path).absolute()
    line = code.co_firstlineno if code else 1
    return {"schedules": made, "file": str(file), "line": line, "used": used(found.steps)}


def _lines(one: Schedule, algorithm: Algorithm, rank: int) -> list[int | None]:
    with redirect_stdout(StringIO()):  # it has run before
        return lines(algorithm(rank, one.size, **one.parameters), algorithm.steps)


def on_ranks(path: str, question: Mapping[str, Any]) -> Answer:
    """Return what a function of (comm, ...) gives on each of some virtual ranks, in which line, and what it costs."""
    from mpitrain.tools.teach.costs import run_measured

    def of_case(given: Sequence[Any]) -> Answer:
        def call(comm: Any, watch: CallWatch) -> Any:
            function, arguments = function_in(path, question), arrays(given[comm.rank])
            with watch.memory(function, arguments):
                return plain(CALLERS[question["caller"]](watch, function, comm, *arguments))

        return {"ranks": run_measured(call, len(given), path, question["measures"])}

    made = [attempted(path, partial(of_case, case)) for case in question["cases"]]
    return {"cases": made, "used": used(function_in(path, question))}


def alone(path: str, question: Mapping[str, Any]) -> Answer:
    """Return what a function gives for each of some arguments, and in which line; a generator has a line for each."""
    function, results, places = function_in(path, question), [], []
    for arguments in question["cases"]:
        watch = CallWatch(path)
        result = watch.call(function, *map(arrays, arguments))
        if isinstance(result, GeneratorType):
            result = watch.items(result, MOST_ITEMS)
        results.append(plain(result))
        places.append(watch.lines)
    return {"results": results, "lines": places, "used": used(function)}


KINDS: Mapping[str, Callable[[str, Mapping[str, Any]], Answer]] = {
    "schedules": schedules, "on_ranks": on_ranks, "alone": alone,
    "list_tests": partial(by_pytest, "list_tests"), "run_test": partial(by_pytest, "run_test"),
}  # fmt: skip

# Values as JSON.


def plain(value: Any) -> Any:
    """Numbers, arrays and lists of them; of all else what it is."""
    if isinstance(value, np.ndarray):
        if value.dtype.kind not in "biuf":
            return {"other": f"an array of {value.dtype.name}"}
        return {"array": value.ravel().tolist(), "shape": value.shape, "dtype": value.dtype.name}
    if isinstance(value, np.generic):
        return plain(value.item())
    if isinstance(value, GeneratorType):
        return plain(list(islice(value, MOST_ITEMS)))
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if value is None or isinstance(value, bool | int | float | str):
        return value
    return {"other": f"a {type(value).__name__}"}


def arrays(value: Any) -> Any:
    """From `plain`."""
    if isinstance(value, dict):
        return np.array(value["array"], value["dtype"]).reshape(value["shape"]) if "array" in value else value
    return [arrays(item) for item in value] if isinstance(value, list) else value


def encoded(item: Any) -> Any:
    """A step, and what it is made of."""
    if isinstance(item, Space | Side):
        return item.value
    if isinstance(item, Fraction):
        return str(item)
    if isinstance(item, tuple):
        return [type(item).__name__, *map(encoded, item)]
    return item if item is None else index(item)  # a rank may be a number of NumPy's


JOINED = (steps.JoinedSend, steps.JoinedCopy, steps.JoinedReduce)
PARTS = {kind.__name__: kind for kind in (Step, Send, Copy, Reduce, Move, Combine, Chunks, *JOINED)}
WORDS = {word.value: word for word in (*Space, *Side)}


def decoded(item: Any) -> Any:
    """From `encoded`."""
    if isinstance(item, str):
        return WORDS.get(item) or Fraction(item)
    if not isinstance(item, list):
        return item
    kind, *parts = item
    return PARTS[kind](*map(decoded, parts)) if kind in PARTS else tuple(map(decoded, parts))


if __name__ == "__main__":
    main()
