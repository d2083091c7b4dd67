"""Programs written for mpi4py on virtual ranks: what each rank has of its own, what its calls take, how it ends."""

import gc
import io
import logging
import os
import random
import subprocess
import sys
import threading
import time
from contextlib import redirect_stdout
from dataclasses import replace

import numpy as np
import pytest

from mpitrain.errors import Deadlock, UsageError
from mpitrain.interconnect import Network, Straggler
from mpitrain.launch.library import description
from mpitrain.programs.run import on_ranks, program_of, run, with_comm

pytestmark = [pytest.mark.jobs, pytest.mark.gate]


def results(program, ranks, *args, **named):
    return run(program, ranks, *args, **named).outcome.results


def test_each_rank_has_modules_arguments_and_random_numbers_of_its_own(tmp_path, monkeypatch, capsys):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "settings_of_rank.py").write_text(
        "from mpi4py import MPI\nrank = MPI.COMM_WORLD.Get_rank()\ncalls = []\n"
    )
    (tmp_path / "script.py").write_text("""
import random, sys
import numpy as np
from mpi4py import MPI
import settings_of_rank
comm = MPI.COMM_WORLD
settings_of_rank.calls.append(comm.rank)
sys.argv.append(str(comm.rank))
random.seed(comm.rank); np.random.seed(comm.rank)
comm.Barrier()
found = settings_of_rank.rank, settings_of_rank.calls, sys.argv[1:], random.random(), np.random.rand()
print(*found, sep=";")
""")
    program, arguments = program_of([str(tmp_path / "script.py"), "--fast"])
    random.seed(8)
    run(program, 3, arguments=arguments)
    after = random.random()
    for rank, line in enumerate(sorted(capsys.readouterr().out.splitlines())):
        drawn = random.Random(rank).random(), np.random.RandomState(rank).rand()
        assert line == f"{rank};[{rank}];['--fast', '{rank}'];{drawn[0]};{drawn[1]}"
    assert after == random.Random(8).random()


def test_lines_are_printed_whole(capsys):
    def program():
        from mpi4py import MPI

        for word in ("one", "two"):
            print(word, end=" ")
            MPI.COMM_WORLD.Barrier()
        print(MPI.COMM_WORLD.rank)
        print("no end", end="")

    run(program, 2, label=True)
    assert sorted(capsys.readouterr().out.splitlines()) == [
        "[0] no end", "[0] one two 0", "[1] no end", "[1] one two 1",
    ]  # fmt: skip


def test_the_output_is_left_alone_after_the_run():
    """From Python 3.13 on, a flush of a closed file by the garbage collector prints a traceback."""
    flushes = []

    class Output(io.StringIO):
        def flush(self):
            flushes.append(self.closed)

    with Output() as output, redirect_stdout(output):
        gc.disable()
        try:
            run(lambda: print("a line"), 2)
            assert output.getvalue() == "a line\n" * 2
            output.close()
        finally:
            gc.enable()
    gc.collect()
    assert flushes and not any(flushes)


def test_a_message_takes_its_price():
    """alpha + beta n, as on every virtual network; sleep is work, and a slow rank sleeps longer."""
    network = replace(Network.flat(1e-3, 1e-6, 0), stragglers=(Straggler(3.0, ranks=(1,)),))

    def program():
        from mpi4py import MPI

        comm, data = MPI.COMM_WORLD, np.zeros(1000, np.uint8)
        begun = MPI.Wtime()
        if comm.rank == 0:
            comm.Send(data, 1)
        else:
            comm.Recv(data, 0)
        received = MPI.Wtime()
        time.sleep(2)
        return received - begun, MPI.Wtime() - received

    for (taken, slept), factor in zip(results(program, 2, network), (1, 3), strict=True):
        assert taken == pytest.approx(2e-3, abs=1e-5)
        assert slept == pytest.approx(2 * factor, abs=1e-5)


def test_one_seed_gives_one_order():
    """Of messages that come at the same time."""

    def program():
        from mpi4py import MPI

        comm, status = MPI.COMM_WORLD, MPI.Status()
        if comm.rank:
            return comm.send(comm.rank, 0, tag=10 * comm.rank)
        found = []
        for _ in range(comm.size - 1):
            assert comm.recv(status=status) == status.source == status.tag / 10
            found.append(status.source)
        return found

    orders = [results(program, 9, seed=seed)[0] for seed in (1, 1, 2, 3)]
    assert orders[0] == orders[1]
    assert len(set(map(tuple, orders))) > 1
    assert all(sorted(order) == [*range(1, 9)] for order in orders)


def test_a_program_that_asks_for_ever():
    def program():
        from mpi4py import MPI

        while not MPI.COMM_WORLD.Iprobe():
            pass

    with pytest.raises(Deadlock, match=r"rank \d asks again and again for what never comes, at .*test_run.py:\d+"):
        run(program, 2)


def test_threads_are_refused():
    def program():
        from mpi4py import MPI

        found = []

        def call():
            try:
                MPI.COMM_WORLD.Get_rank()
            except RuntimeError as error:
                found.append(str(error))

        thread = threading.Thread(target=call)
        thread.start()
        thread.join()
        return found[0]

    assert results(program, 1) == [
        "MPI was called from a thread of the program's: virtual ranks cannot; call it in the main one"
    ]
    with pytest.raises(ImportError, match="needs threads, which virtual ranks have not"):
        run(lambda: __import__("mpi4py.futures"), 1)


def test_one_program_at_a_time():
    with pytest.raises(RuntimeError, match="virtual ranks of another program are at work in this process"):
        on_ranks(lambda comm: on_ranks(lambda inner: inner.rank, 2), 2)
    assert on_ranks(lambda comm: comm.rank, 2) == [0, 1]


def test_computing_takes_its_time_if_asked():
    def program():
        from mpi4py import MPI

        long, begun = 0.02 * (MPI.COMM_WORLD.rank + 1), MPI.Wtime()
        until = time.thread_time() + long
        while time.thread_time() < until:
            pass
        return MPI.Wtime() - begun

    assert max(results(program, 2)) < 1e-5
    first, second = results(program, 2, timed=True)
    assert first >= 0.02
    assert second >= 0.04


WRONG = {
    "numbers of another type": (
        lambda MPI, comm: comm.Recv(np.zeros(4), 0) if comm.rank else comm.Send(np.arange(4), 1),
        "the message has int64, but the array float64",
    ),
    "too short": (
        lambda MPI, comm: comm.Recv(np.zeros(3), 0) if comm.rank else comm.Send(np.zeros(4), 1),
        "the message has 32 bytes, but the array has room for 24",
    ),
    "no such rank": (lambda MPI, comm: comm.send(1, comm.size), "rank 2: expected 0 to 1"),
    "a long object for irecv": (
        lambda MPI, comm: comm.irecv(source=0).wait() if comm.rank else comm.send(bytes(40_000), 1),
        "room for 32,768 bytes, found 40,0",
    ),
    "a source in the place of a buffer": (
        lambda MPI, comm: [comm.recv(1), comm.recv(2)] if comm.rank == 0 else comm.send("from", 0),
        "room for 1 bytes, found 19: expected recv(source=...), or a longer buffer",
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_an_error_says_what_was_wrong(name):
    call, text = WRONG[name]

    def program():
        from mpi4py import MPI

        call(MPI, MPI.COMM_WORLD)

    with pytest.raises(RuntimeError) as caught:
        run(program, 2)
    assert text in "\n".join(caught.value.__notes__)


def test_a_missing_argument_is_told_with_the_name_that_was_called():
    def program():
        from mpi4py import MPI

        found = []
        for name in ("Allreduce", "Iscan", "Sendrecv", "send"):
            with pytest.raises(TypeError) as caught:
                getattr(MPI.COMM_WORLD, name)(np.zeros(1))
            found.append(str(caught.value).partition(" ")[0])
        return found

    assert results(program, 1) == [["Allreduce()", "Iscan()", "Sendrecv()", "send()"]]


def test_a_receive_that_nobody_waits_for():
    def program():
        from mpi4py import MPI

        comm = MPI.COMM_WORLD
        comm.isend(1, 0, tag=comm.rank)
        if comm.rank == 0:
            request = comm.irecv(source=0)
            comm.irecv(source=1)
            request.wait()

    finished = run(program, 2, eager=9)
    ((rank, name, site),) = finished.unwaited
    assert (rank, name, site[0]) == (0, "irecv", __file__)
    assert finished.left_over == []


def test_a_collective_that_nobody_waits_for_although_it_has_ended():
    def program():
        from mpi4py import MPI

        comm, arrays = MPI.COMM_WORLD, np.ones((2, 3))
        comm.Iallreduce(MPI.IN_PLACE, arrays[0])
        comm.Ibcast(arrays[1]).Wait()
        comm.Barrier()

    assert sorted(found[:2] for found in run(program, 2).unwaited) == [(0, "Iallreduce"), (1, "Iallreduce")]


def test_what_each_rank_leaves_open_is_its_own(capsys, monkeypatch):
    """stdout, logging, arguments, the environment: as of processes."""

    def program():
        from mpi4py import MPI

        comm = MPI.COMM_WORLD
        if comm.rank:
            sys.stdout = io.StringIO()
        sys.argv = [str(comm.rank)]
        os.environ["OF_RANK"] = str(comm.rank)
        log = io.StringIO()
        logging.basicConfig(format=f"[{comm.rank}] %(message)s", stream=log)
        comm.Barrier()
        print("printed by", comm.rank)
        logging.warning("said")
        return sys.argv, os.environ["OF_RANK"], log.getvalue()

    monkeypatch.setattr(logging.getLogger(), "handlers", [])  # pytest's
    assert results(program, 2) == [([str(rank)], str(rank), f"[{rank}] said\n") for rank in range(2)]
    assert capsys.readouterr().out == "printed by 0\n"
    assert "OF_RANK" not in os.environ


def test_a_message_that_was_probed_is_received():
    """By the next receive alike: one that was sent earlier and comes later does not get in its way."""

    def program():
        from mpi4py import MPI

        comm, status = MPI.COMM_WORLD, MPI.Status()
        if comm.rank:
            comm.send(bytes(10_000 if comm.rank == 1 else 1), 0)
            return None
        found = []
        for _ in range(2):
            comm.probe(status=status)
            data = comm.recv()
            found.append((status.source, len(data)))
        return found

    assert results(program, 3, eager=1 << 20)[0] == [(2, 1), (1, 10_000)]


@pytest.mark.parametrize("size", [1, 2, 3])
def test_left_and_right_in_a_small_ring(size):
    """What goes to the left neighbour is what it gets from the right one, also if both are one rank."""

    def program():
        from mpi4py import MPI

        ring = MPI.COMM_WORLD.Create_cart([size], periods=True)
        given, found = np.array([10 * ring.rank, 10 * ring.rank + 1]), np.empty(2, int)
        ring.Neighbor_alltoall(given, found)
        return found.tolist(), ring.neighbor_alltoall(given.tolist())

    for rank, found in enumerate(results(program, size)):
        wanted = [10 * ((rank - 1) % size) + 1, 10 * ((rank + 1) % size)]
        assert found == (wanted, wanted)


def test_persistent_collectives_start_in_any_order():
    def program():
        from mpi4py import MPI

        comm = MPI.COMM_WORLD
        one, hundred, sums = np.full(1, 1), np.full(1, 100), np.zeros((2, 1), int)
        first = comm.Allreduce_init(one, sums[0])
        second = comm.Allreduce_init(hundred, sums[1], info=MPI.INFO_NULL)
        for _ in range(2):
            MPI.Prequest.Startall([first, second][:: 1 if comm.rank else -1])
            MPI.Request.Waitall([first, second])
        return sums.ravel().tolist()

    assert results(program, 2) == [[2, 200], [2, 200]]


@pytest.mark.any_library
def test_who_looks_at_its_memory_lets_time_pass():
    def program():
        from mpi4py import MPI

        comm = MPI.COMM_WORLD
        flag = np.zeros(1)
        window = MPI.Win.Create(flag, comm=comm)
        if comm.rank == 0:
            window.Put(np.ones(1), 1)
        while comm.rank == 1 and not flag[0]:
            window.Sync()
        window.Free()
        return flag[0]

    if description().startswith("Open MPI v4"):
        with pytest.raises(UsageError, match=r"Create on virtual ranks: .* or Open MPI 5.0 or later"):
            results(program, 2)
    else:
        assert results(program, 2) == [0, 1]


def test_nobody_sends():
    with pytest.raises(
        Deadlock, match="nobody sends what a rank awaits from any rank\n  ranks 0, 1: waiting in recv from"
    ):
        run(lambda: __import__("mpi4py.MPI").MPI.COMM_WORLD.recv(), 2)


def test_a_report_adds_up():
    def program():
        from mpi4py import MPI

        comm = MPI.COMM_WORLD
        if comm.rank == 0:
            comm.Send(np.zeros(100), 1, tag=4)
            comm.Send(np.zeros(3), 1, tag=5)
        elif comm.rank == 1:
            time.sleep(1)
            comm.Recv(np.zeros(100), 0)

    finished = run(program, 3, eager=24, report=True)
    sent, received = finished.report.totals(lambda call: call.name).values()
    assert (sent.calls, sent.messages, sent.nbytes) == (2, 2, 824)
    assert (received.calls, received.messages) == (1, 0)
    assert finished.waiting == pytest.approx([1, 0, 0], abs=1e-4)
    (lost,) = finished.left_over
    assert (lost.source, lost.target, lost.context.tag, lost.send.array.nbytes) == (0, 1, 5, 24)


def test_mpi4py_is_as_it_was():
    import mpi4py.MPI

    before = mpi4py.MPI, time.sleep
    run(lambda: None, 2)
    with pytest.raises(ZeroDivisionError):
        run(lambda: 1 // 0, 2)
    assert (mpi4py.MPI, time.sleep) == before


def test_an_array_is_not_sent_and_received_at_once():
    """Real MPI refuses it, too."""

    def program(comm):
        array = np.ones(3)
        comm.Allreduce(array, array)

    with pytest.raises(ValueError, match=r"expected MPI\.IN_PLACE as the first argument"):
        run(with_comm(program), 2)


def test_a_shared_package_logs_as_it_has_set_up_and_as_each_rank_says(tmp_path, monkeypatch):
    (folder := tmp_path / "site-packages").mkdir()
    (folder / "chatty.py").write_text(
        "import atexit, logging\nsaid = []\nlog = logging.getLogger('chatty')\nlog.setLevel('INFO')\n"
        "log.addHandler(handler := logging.Handler())\nhandler.emit = lambda record: said.append(record.msg)\n"
        "atexit.register(said.clear)\n"
    )
    monkeypatch.syspath_prepend(folder)

    def talk(comm):
        chatty = __import__("chatty")
        if comm.rank != 1:
            logging.getLogger("chatty").setLevel("ERROR")
        comm.Barrier()
        chatty.log.info(comm.rank)

    for seed in range(4):  # whichever rank imports it
        on_ranks(talk, 3, seed=seed)
        assert sys.modules.pop("chatty").said == [1]
        del logging.Logger.manager.loggerDict["chatty"]


def test_nothing_of_a_rank_stays_behind(tmp_path):
    def change(comm):
        os.chdir(tmp_path)
        os.environ["LEFT_BEHIND"] = "yes"
        os.dup2(os.open(os.devnull, os.O_RDONLY), 1)
        logging.getLogger().setLevel(1)

    def state():
        return os.getcwd(), subprocess.getoutput("echo $LEFT_BEHIND"), os.fstat(1).st_ino, logging.getLogger().level

    before = state()
    on_ranks(change, 3)
    assert state() == before
