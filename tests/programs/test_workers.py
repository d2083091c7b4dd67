"""`multiprocessing` on virtual ranks gives what it gives under mpirun, or says what it cannot do."""

import multiprocessing
import queue
import re
import threading
from concurrent.futures import ProcessPoolExecutor

import pytest

from mpitrain.programs import workers
from mpitrain.programs.run import on_ranks

pytestmark = pytest.mark.jobs

TOP = """
import multiprocessing, os, random, sys, time
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple
from mpi4py import MPI

comm = MPI.COMM_WORLD
RANK = comm.rank

class Square(NamedTuple):
    value: int
    ranks: tuple

def square(number):
    time.sleep(0.01)
    return Square((number + RANK) ** 2, (RANK, comm.Get_rank(), int(os.environ["MINE"])))

def talk(_=None):
    comm.Barrier()

def write(name):
    time.sleep(0.05)
    open(name, "w").close()

def slowly(count):
    for number in range(count):
        time.sleep(0.01)
        yield number

def mingle():
    for _ in range(20):
        comm.Barrier()
        sum(range(100_000))

def show(squares):
    assert {type(one) for one in squares} == {Square} and {one.ranks for one in squares} == {(RANK,) * 3}, squares
    print(RANK, sum(one.value for one in squares))

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[1])
    os.environ["MINE"] = str(RANK)
"""

METHODS = ["fork", "spawn", "forkserver"]

SQUARES = ["0 285", "1 385", "2 505"]  # of the ten numbers from the rank on


@pytest.fixture
def printed(mpitrain, tmp_path):
    """Runs TOP and then `body` on virtual ranks; gives the lines that the ranks print, sorted."""

    def run(body, method="fork", ranks=3, top=TOP):
        (tmp_path / "program.py").write_text(top + body)
        code, out, err = mpitrain("exec", "--virtual", ranks, "program.py", method)
        assert code == 0 and "multiprocessing pool" not in err, out + err
        return sorted(line for line in out.splitlines() if re.match(r"\d (?!virtual)", line))

    return run


@pytest.mark.parametrize("method", METHODS)
def test_pools_work_while_their_ranks_talk(printed, method):
    body = """
    with multiprocessing.Pool(1) as pool, ProcessPoolExecutor(1) as executor:
        lazy = pool.imap(square, slowly(10))
        mingle()
        called = []
        note = lambda _: called.append(os.environ["MINE"])
        single = [pool.apply_async(square, (number,), callback=note) for number in range(10)]
        futures = [executor.submit(square, number) for number in range(10)]
        mingle()
        show(list(lazy))
        show([one.get() for one in single])
        show([one.result() for one in futures])
        assert called == [str(RANK)] * 10
        assert sorted(child.name[-2:] for child in multiprocessing.active_children()) == ["-1", "-2"]
"""
    assert printed(body, method) == sorted(SQUARES * 3)


def test_workers_that_replace_others_are_of_the_same_rank(printed):
    body = """
    with multiprocessing.Pool(1, maxtasksperchild=1) as pool:
        later = pool.map_async(square, range(10), chunksize=1)
        mingle()
        show(later.get())
"""
    assert printed(body) == SQUARES


def test_an_iterable_draws_the_random_numbers_of_its_rank(printed):
    body = """
    random.seed(RANK)
    with multiprocessing.Pool(1) as pool:
        later = pool.imap(abs, (random.random() for _ in slowly(20)))
        mingle()
        same = random.Random(RANK)
        print(RANK, list(later) == [same.random() for _ in range(20)])
"""
    assert printed(body) == ["0 True", "1 True", "2 True"]


def test_a_pool_goes_on_while_its_rank_waits_for_another(printed):
    body = """
    with multiprocessing.Pool(1) as pool:
        if RANK == 0:
            later = pool.imap(write, map(str, slowly(5)))
        while RANK == 1 and not os.path.exists("4"):
            time.sleep(1)
        comm.Barrier()
    print(RANK, "done")
"""
    assert printed(body, ranks=2) == ["0 done", "1 done"]


def test_an_executor_finishes_its_tasks_after_the_programs_end(printed, tmp_path):
    body = """
    executor = ProcessPoolExecutor(1)
    for number in range(5):
        executor.submit(write, f"{RANK}-{number}.done")
"""
    printed(body)
    assert len(list(tmp_path.glob("*.done"))) == 15


@pytest.mark.parametrize(("method", "top"), [("fork", ""), ("spawn", ""), ("spawn", "talk()\n")])
def test_a_worker_that_communicates_is_refused(printed, method, top):
    body = """
    with multiprocessing.Pool(1) as pool:
        try:
            pool.apply(talk)
        except RuntimeError as error:
            print(RANK, error)
"""
    refusal = (
        "MPI was called in a child process of a virtual rank, such as a worker of multiprocessing: it can only ask for "
        'its rank and size; call MPI in the rank itself, below if __name__ == "__main__"'
    )
    program = TOP.replace("if __name__", f"{top}if __name__")
    assert printed(body, method, 2, program) == [f"0 {refusal}", f"1 {refusal}"]


def test_an_iterable_may_wait_for_its_rank(monkeypatch, capsys):
    monkeypatch.setattr(workers, "PATIENCE", 0.1)

    def program(comm):
        numbers, begun = queue.SimpleQueue(), threading.Event()

        def source():
            begun.set()
            yield from iter(numbers.get, None)

        with multiprocessing.get_context("fork").Pool(1) as pool:
            later = pool.imap(abs, source())
            begun.wait()
            numbers.put(comm.allreduce(-1))
            numbers.put(None)
            return list(later)

    assert on_ranks(program, 2) == [[2], [2]]
    assert "has spent 0.1 s in its iterable or in a callback" in capsys.readouterr().err


def test_ranks_that_share_a_pool_are_told(capsys):
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as shared:

        def program(comm):
            result = shared.submit(abs, -comm.rank).result()
            comm.Barrier()
            return result

        assert on_ranks(program, 3) == [0, 1, 2]
    assert "use the same multiprocessing pool or queue" in capsys.readouterr().err


def test_a_name_that_python_lacks_concerns_only_programs_with_a_pool(monkeypatch, capsys):
    monkeypatch.setattr(workers, "USES", (*workers.USES, (ProcessPoolExecutor, "_renamed")))

    def program(comm):
        with multiprocessing.get_context("fork").Pool(1) as pool:
            return pool.apply(abs, [-comm.rank])

    assert on_ranks(lambda comm: comm.allreduce(1), 2) == [2, 2]
    assert capsys.readouterr().err == ""
    assert on_ranks(program, 2) == [0, 1]
    assert capsys.readouterr().err == (
        "mpitrain: this Python has no ProcessPoolExecutor._renamed, so a multiprocessing pool or queue may see the "
        "modules, random numbers and environment of another virtual rank: run the program with mpirun\n"
    )
