"""Every lesson: its model solution gets all points, its exercise none, and typical mistakes their hints."""

import re
import runpy
import subprocess
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from mistakes import MISTAKES
from wrong_lines import WRONG_LINES

from mpitrain.analysis.consensus import mixed
from mpitrain.collectives.catalogue import as_schedule
from mpitrain.tools.teach.lessons import LESSONS, asynchronous, gossip, lesson_of, sharding, tape
from mpitrain.tools.teach.marking import mark
from mpitrain.tools.teach.submission import Limits

pytestmark = pytest.mark.thorough

COURSE = Path(__file__).parents[3] / "docs/course"


@pytest.mark.parametrize("number", LESSONS)
def test_a_model_solution_is_right(number):
    lesson = LESSONS[number]
    marks = [(found.task, found.points) for found in lesson.mark(solution_file(number))]
    assert marks == [(task.name, task.points) for task in (*lesson.tasks, *lesson.extras)]
    assert sum(task.points for task in lesson.tasks) == 10


@pytest.mark.parametrize("number", LESSONS)
def test_an_exercise_is_not_written_yet(number):
    lesson = LESSONS[number]
    path = COURSE / lesson.folder / lesson.file
    assert lesson_of(path) == number
    for found in mark(path, [*lesson.tasks, *lesson.extras]):
        assert found.points == 0 and re.fullmatch(r"line \d+ raises NotImplementedError: write .*", found.text)


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: f"{mistake.lesson}-{mistake.task}")
def test_a_typical_mistake_gets_the_hint_that_is_meant_for_it(mistake, tmp_path, monkeypatch):
    lesson = LESSONS[mistake.lesson]
    path = tmp_path / lesson.file
    path.write_text(f"{(COURSE / lesson.folder / 'solution.py').read_text()}\n{mistake.code}")
    monkeypatch.chdir(tmp_path)  # paths are shown as seen from here
    (found,) = [found for found in mark(path, lesson.tasks) if found.task == mistake.task]
    assert found.text == mistake.told.strip("\n")
    assert found.points < found.most


def marked_task(folder, number, name, code):
    lesson = LESSONS[number]
    (folder / lesson.file).write_text(code)
    return mark(folder / lesson.file, [task for task in (*lesson.tasks, *lesson.extras) if task.name == name])[0]


def solution_file(number):
    return COURSE / LESSONS[number].folder / ("solution_sendrecv.py" if number == 3.2 else "solution.py")


def solution(number):
    return solution_file(number).read_text()


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("wrong", WRONG_LINES, ids=lambda wrong: f"{wrong.lesson}-{wrong.task}-{wrong.what}")
def test_a_wrong_line_is_told_where_and_why(wrong, tmp_path):
    found = marked_task(tmp_path, wrong.lesson, wrong.task, wrong.made_in(solution(wrong.lesson)))
    assert (found.points, found.text) == (wrong.points, wrong.told.strip("\n"))
    assert re.search(rf"{LESSONS[wrong.lesson].file}:\d+", found.text) and re.search("Hint: |you may use", found.text)


@pytest.mark.parametrize(
    ("task", "right", "wrong", "told"),
    [
        ("metropolis", "(size, size))", "(size, size), int)", "Hint: Check three things. The matrix holds floats."),
        ("metropolis", "((size, size))", "(size, size)", "Hint: A shape is one argument"),
        ("rounds_needed", "np.sort(np.abs(np.linalg.eigvalsh(weights)))[-2]", "abs(np.linalg.eigvals(weights))[1]",
         "Eigenvalues may come in any order"),
        ("rounds_needed", "    return int(", "    while second > error: pass\n    return int(", "Hint: A loop must"),
        ("push_sum", "dest=peer) for peer in to", "dest=peer) for peer in heard", "first send to each rank in `to`"),
        ("tracking", "    return x\n", "", r"is a `return` missing\?$"),
    ],
    ids=["integers", "shape", "unsorted", "endless", "sent to heard", "no return"],
)  # fmt: skip
def test_a_slip_in_gossip_gets_its_own_hint(task, right, wrong, told, tmp_path):
    (path := tmp_path / "my_gossip.py").write_text(solution(8).replace(right, wrong, 1))
    (found,) = mark(path, [one for one in gossip.GOSSIP if one.name == task], Limits(seconds=2))
    assert not found.points and re.search(told, found.text)


def test_a_ring_that_sums_integers_is_wrong(tmp_path):
    code = solution(3.2).replace("    chunks = ", "    x = x.astype(np.int64)\n    chunks = ")
    assert marked_task(tmp_path, 3.2, "ring_allreduce", code).points == 0


def test_each_function_with_a_budget_is_tried_with_five_mistakes():
    tried = Counter((wrong.lesson, wrong.task) for wrong in WRONG_LINES)
    for number, lesson in LESSONS.items():
        for task in (*lesson.tasks, *lesson.extras):
            assert tried[number, task.name] >= 5 or not getattr(task, "budgets", ())


@pytest.mark.parametrize(
    ("number", "task", "right", "other"),
    [
        (1, "shift", "comm.rank", "comm.Get_rank()"),
        (1, "collect", "comm.size", "comm.Get_size()"),
        (3.2, "ring_allreduce", "(rank - k", "(rank + 1 - k"),
        (3.2, "ring_allreduce", "import numpy as np\n",
         "import numpy as np\nfrom mpi4py import MPI\n\nRANK = MPI.COMM_WORLD.Get_rank()\n"),
        (3.2, "tree_allreduce", "comm.Send(x, child)", "comm.Isend(x, child).Wait()"),
        (3.2, "tree_allreduce", "    theirs = np.empty_like(x)\n",
         "    theirs, distance = x.copy(), rank - (rank - 1) // 2\n"
         "    children = [child for child in (2 * rank + 1, 2 * rank + 2) if child < size]\n"),
        (6, "overlapped", "    for request in requests:\n        request.Wait()", "    MPI.Request.Waitall(requests)"),
        (9, "sharded_gradients", "return found[::-1]", "return np.array(found[::-1])"),
        (9, "fully_sharded", "return whole\n", "return whole\n\n\ndef gathered(comm, part):\n"
         "    return np.concatenate(comm.allgather(part))\n"),
        (9, "fully_sharded", "import numpy as np\n", "import numpy as np\n\nLEFT_FROM_A_TRIAL = np.ones(100_000)\n"),
        (9, "fully_sharded", "inputs = []", "inputs, loop = [], [comm, comm.Allgather, lambda: (loop, parts)]"),
        (10, "ring_attention", "highest = new\n", "highest, buffers = new, np.empty((20, *k.shape))\n"),
        (10, "ring_attention", "k, v = passed_on(comm, k), passed_on(comm, v)",
         "r, p = comm.Get_rank(), comm.Get_size(); k, v = comm.sendrecv((k, v), (r + 1) % p, source=(r - 1) % p)"),
        (10, "ring_attention", "    return theirs\n", "    return theirs\n\n\ndef passed_on(comm, block):\n"
         "    request = comm.Isend(block, (comm.rank - 1) % comm.size)\n    theirs = np.empty_like(block)\n"
         "    comm.Recv(theirs, (comm.rank + 1) % comm.size)\n    request.Wait()\n    return theirs\n"),
        (8, "push_sum", "comm.recv(source=peer)", "comm.irecv(source=peer).wait()"),
        (8, "rounds_needed", "int(np.ceil(np.log(error) / np.log(second)))",
         "sum(second**k > error for k in range(999))"),
        (8, "tracking", "weights @ y + gradient - before", "weights @ (y + gradient - before)"),
        (8, "tracking", "weights @ (x - lr * y)", "weights @ x - lr * y"),
        (12, "serve", "w = w - lr * gradient", "w -= lr * gradient"),
        (12, "serve_bounded", "for worker in ready", "for worker in reversed(ready)"),
        (10, "route", "    came = comm.alltoall(", "    comm.alltoall([np.flatnonzero(chosen == expert) for expert in "
         "range(comm.size)])\n    came = comm.alltoall("),
    ],
)  # fmt: skip
def test_other_right_answers_get_all_points(number, task, right, other, tmp_path):
    assert right in solution(number)
    found = marked_task(tmp_path, number, task, solution(number).replace(right, other))
    assert found.points == found.most, found.text


@pytest.mark.parametrize("start", ["rank + 1", "rank - 2"])
def test_a_ring_may_start_with_any_chunk(start, tmp_path):
    """With rank + 1 it is the ring of Patarasuk and Yuan, in which a rank first sends the chunk with its own number."""
    (path := tmp_path / "my_ring.py").write_text(solution(3).replace("(rank - k", f"({start} - k"))
    assert [found.points for found in LESSONS[3].mark(path)] == [4, 3, 3]


def test_two_laps_that_do_not_fit_together_are_no_allreduce(tmp_path):
    (path := tmp_path / "my_ring.py").write_text(solution(3).replace("(rank - k", "(rank + 1 - k", 2))
    marks = LESSONS[3].mark(path)
    assert [found.points for found in marks] == [4, 3, 0]
    assert marks[2].text.endswith("The second lap begins with the chunk that the first lap has finished.")


@pytest.mark.parametrize(
    ("number", "task", "right", "wrong", "cases", "points"),
    [
        (2, "my_bcast", " and me + distance < size", "", "12 of 21", 2.0),
        (2, "my_bcast", "(rank - root) % size", "rank", "8 of 21", 1.3),
        (2, "my_bcast", "    me, distance", "    assert size & (size - 1) == 0\n    me, distance", "12 of 21", 2.0),
        (2, "my_bcast", "    me, distance", "    while size & (size - 1): pass\n    me, distance", "12 of 21", 2.0),
        (3.2, "tree_allreduce", "if rank + distance < size", "if True", "5 of 8", 2.2),
        (3.2, "tree_allreduce", "append(rank + distance)", "append(rank + distance * (size != 5))", "7 of 8", 3.1),
        (1, "collect", "def collect(comm, mine):", "def collect(comm, mine):\n    assert comm.size > 1", "5 of 6", 1.8),
    ],
    ids=["powers of two", "root 0", "raises", "never ends", "no such rank", "deadlock", "not alone"],
)  # fmt: skip
def test_a_function_that_is_right_in_some_cases_gets_their_share(number, task, right, wrong, cases, points, tmp_path):
    """70 % of it. Of lesson 2's 21 cases, 12 have 1, 2, 4, 8 or 16 ranks, and 8 have root 0."""
    assert right in solution(number)
    found = marked_task(tmp_path, number, task, solution(number).replace(right, wrong, 1))
    assert found.points == points and found.text.startswith(f"right in {cases} cases, but "), found.text


def slope(error, array, at):
    """Return the derivative of `error()` for one number of an array, by central differences."""
    found = 0
    for sign in (1, -1):
        array[at] += sign * 1e-6
        found += sign * error() / 2e-6
        array[at] -= sign * 1e-6
    return pytest.approx(found, rel=1e-4)


def test_the_expected_gradients_of_layers_are_derivatives():
    weights, x, y = sharding.with_weights(1)[0]
    given = runpy.run_path(str(COURSE / "9_sharding/my_sharding.py"))["gradients"](weights, x, y)
    assert np.allclose(given, sharding.gradients(weights, x, y))

    def error():
        output = x
        for w in weights:
            output = np.tanh(output @ w)
        return ((output - y) ** 2).sum() / 2

    for layer in (0, 5, 11):
        assert given[layer][1, 2] == slope(error, weights[layer], (1, 2))


def test_the_expected_gradients_on_the_tape_are_derivatives():
    given = tape.TAPE[2].given(3)

    def error():
        return sum((own[0] * found[0]).sum() for own, found in zip(given, tape.two_layers(given), strict=True))

    for item in (1, 2, 3):
        assert tape.two_layers(given)[1][item][1, 2] - 1 == slope(error, given[1][item], (1, 2))


def test_the_expected_server_with_bound_0_is_synchronous_sgd():
    """For the gradients w - target of k workers, each step leaves 1 - k lr of the way to the mean target."""
    given = asynchronous.with_workers(5)
    (w, lr, steps), mean = given[0], np.mean([own[1] for own in given[1:]], axis=0)
    assert np.allclose(asynchronous.served(given, bound=0)[0], mean + (1 - 4 * lr) ** steps * (w - mean))


def test_the_expected_gossips_do_what_the_lesson_says():
    """Metropolis weights are mpitrain's; push-sum reaches the mean despite losses, and so does gradient tracking."""
    for size, edges in gossip.GRAPHS:
        assert np.allclose(gossip.metropolis(size, edges), mixed(as_schedule([*map(tuple, edges)])))
    given = [[x, to, heard, arrives * 200] for x, to, heard, arrives in gossip.with_losses(5)]
    mean = np.mean([own[0] for own in given])
    assert np.allclose(gossip.pushed(given), mean) and not np.allclose(gossip.pushed(given, "forgets"), mean)
    weights, targets = gossip.metropolis(*gossip.GRAPHS[3]), np.arange(6.0) ** 2
    assert np.allclose(gossip.tracked(weights, targets, 0.1, 2000), targets.mean())
    for matrix, error in gossip.ROUNDS_NEEDED.cases:
        rounds = gossip.rounds_needed(matrix, error)
        left = [np.linalg.norm(np.linalg.matrix_power(matrix, k) - 1 / len(matrix), 2) for k in (rounds - 1, rounds)]
        assert left[0] > error >= left[1]


def marked(tmp_path, code, number=3, **limits):
    lesson = LESSONS[number]
    path = tmp_path / lesson.file
    path.write_text(code)
    return [found.text for found in mark(path, lesson.tasks, Limits(**limits))]


def test_finished_algorithms_cannot_be_imported(tmp_path):
    (tmp_path / "helper.py").write_text("from mpitrain.collectives.ring import allreduce\n")
    for line in (
        "from mpitrain.collectives.ring import allreduce as my_allreduce",
        "from mpitrain.collectives import ring",
        "import mpitrain.collectives.catalogue",
        "import importlib; importlib.import_module('mpitrain.collectives.ring')",
        "import importlib; importlib.import_module('docs.course.3_ring.solution')",
        "from helper import *",
    ):
        assert "cannot be imported in an exercise" in marked(tmp_path, line)[0]
    assert "AttributeError" in marked(tmp_path, "import mpitrain\nmpitrain.collectives.ring.allreduce")[0]


def test_what_students_leave_in_a_file_does_no_harm(tmp_path):
    """A film at the end, as in the notebook; ranks that are numbers of NumPy; a process that would go on."""
    code = (COURSE / "3_ring/solution.py").read_text().replace("(rank + 1) % size", "np.int64((rank + 1) % size)")
    code = f"import subprocess\nimport numpy as np\nimport mpitrain\n{code}\nmpitrain.play(my_allreduce, ranks=4)\n"
    code += 'subprocess.Popen(["sleep", "98765"])\n'
    assert all(text.startswith("right") for text in marked(tmp_path, code))
    assert subprocess.run(["pgrep", "-f", "sleep 98765"]).returncode == 1


def test_a_file_that_never_ends_or_wants_too_much_is_stopped(tmp_path):
    told = marked(tmp_path, "while True: pass\n", seconds=2)
    assert told == ["my_ring.py: it computes for more than 2 s at line 1: does a loop never end?"] * 3
    too_much = marked(tmp_path, "import numpy\nnumpy.ones(1 << 40)\n")[0]
    assert too_much == "my_ring.py:2: it needs more memory than it may have"
    endless = """\
from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.steps import Step


@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    while True:
        yield Step()
"""
    assert "rank 0's program does not end: it has yielded more than" in marked(tmp_path, endless)[0]


def test_a_function_that_never_ends_costs_its_own_points_only(tmp_path):
    code = (COURSE / "1_messages/solution.py").read_text() + "\n\ndef running_sum(comm, mine):\n    while True: pass\n"
    first, second, third = marked(tmp_path, code, 1, seconds=4)
    assert first.startswith("right") and third.startswith("right")
    assert second == "my_messages.py in running_sum: it computes for more than 4 s at line 38: does a loop never end?"


@pytest.mark.parametrize("clock", ["process_time", "monotonic"])
def test_each_function_has_its_own_limit_and_waiting_takes_no_cpu_time(tmp_path, clock):
    """Three delays together exceed the limit. One is far below it: under load, ticks overcount CPU time."""
    idle, each, seconds = {"process_time": ("pass", 1.5, 4), "monotonic": ("time.sleep(0.1)", 2.5, 1.5)}[clock]
    delay = f"import time\nend = time.{clock}() + {each}\nwhile time.{clock}() < end: {idle}\n"  # before each function
    texts = marked(tmp_path, delay + solution(3), seconds=seconds)
    assert [text[:5] for text in texts] == ["right"] * 3, texts


def test_a_wait_and_a_loop_in_c_are_stopped(tmp_path):
    waits = marked(tmp_path, "import time\ntime.sleep(999)\n", wall_seconds=8)[0]
    assert waits == "my_ring.py: it has not ended after 8 s at line 2: does it sleep, or wait for something?"
    loops = marked(tmp_path, "import itertools\nsum(itertools.repeat(0))\n", seconds=1)[0]
    assert loops == "my_ring.py: it computes for more than 1 s: does a loop never end?"


def test_only_data_come_back(tmp_path):
    """What is unpickled or evaluated could do anything; this is neither."""
    for returned, told in (
        ("lambda: exit()", "a function"),
        ("mine, 1", "a list of unlike things"),
        ("[None]", "an array of shape 1"),
    ):
        code = (COURSE / "1_messages/solution.py").read_text() + f"\n\ndef shift(comm, mine):\n    return {returned}\n"
        assert f"rank 0 returns {told}, expected" in marked(tmp_path, code, 1)[0]
