"""`exec`: programs written for mpi4py from the command line, on virtual and on real ranks."""

import json
import re
import subprocess

import pytest
from deadlines import LIMIT

LOST = """\
import sys
from mpi4py import MPI
comm = MPI.COMM_WORLD
if comm.rank == 0:
    comm.send([1, 2], dest=1, tag=3)
comm.Barrier()
print("rank", comm.rank, *sys.argv[1:])
"""

RING = """\
import numpy as np
from mpi4py import MPI
comm = MPI.COMM_WORLD
rank, size = comm.rank, comm.size
own, other = np.full(100_000, rank), np.empty(100_000, int)
comm.Send(own, dest=(rank + 1) % size)
comm.Recv(other, source=(rank - 1) % size)
"""


@pytest.fixture
def write(tmp_path):
    return lambda text: (tmp_path / "program.py").write_text(text)


@pytest.mark.thorough
def test_on_virtual_ranks(mpitrain, write, tmp_path):
    write(LOST)
    command = "exec", "--virtual", 3, "--eager=64K", "--label", "--report", "--json", "r.json", "--trace", "t.json"
    code, out, err = mpitrain(*command, "program.py", "--report", "-v")
    assert code == 0
    assert err == "mpitrain: no rank received 20 bytes from rank 0 to rank 1, tag 3, sent at program.py:5\n"
    assert {f"[{rank}] rank {rank} --report -v" for rank in range(3)} <= set(out.splitlines())
    assert re.search(r"Barrier +│ program\.py:6 +│ +3 │", out)
    told = json.loads((tmp_path / "r.json").read_text())
    assert told["unreceived"] == [{"from": 0, "to": 1, "tag": 3, "bytes": 20, "line": "program.py:5"}]
    assert [row["rank"] for row in told["by_rank"]] == [0, 1, 2]
    assert sum(row["nbytes"] for row in told["by_rank"]) == told["bytes"]
    assert json.loads((tmp_path / "t.json").read_text())["traceEvents"]
    assert mpitrain("exec", "--virtual", 2, "--eager", "1K", "-m", "program", "x")[1].split() == [
        "rank", "0", "x", "rank", "1", "x",
    ]  # fmt: skip


CHOSEN = """\
import mpitrain, numpy as np
from mpi4py import MPI
comm = mpitrain.Communicator(MPI.COMM_WORLD, algorithm="ring")
data = comm.empty(4)
data[:] = comm.rank + 1
comm.Allreduce(MPI.IN_PLACE, data)
print(data[0], comm.size, comm.explain("allreduce", 16).algorithm)
"""


@pytest.mark.thorough
@pytest.mark.parametrize("options", [("--virtual", 3), ()])
def test_a_communicator_with_algorithms(mpitrain, write, options):
    write(CHOSEN)
    code, out, err = mpitrain("exec", *options, "program.py", ranks=1 if options else 3)
    assert (code, sorted(out.splitlines())) == (0, ["6.0 3 ring"] * 3), err


@pytest.mark.thorough
def test_a_deadlock_names_ranks_messages_and_lines(mpitrain, write):
    write(RING)
    code, out, err = mpitrain("exec", "--virtual", 3, "program.py")
    assert (code, out) == (1, "")
    assert err == (
        "mpitrain: deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, "
        "rank 2 waits for rank 0\n"
        "  rank 0: waiting in Send of 800,000 bytes to rank 1, tag 0, called at program.py:6\n"
        "  rank 1: waiting in Send of 800,000 bytes to rank 2, tag 0, called at program.py:6\n"
        "  rank 2: waiting in Send of 800,000 bytes to rank 0, tag 0, called at program.py:6\n"
    )


ENDS = {
    "sys.exit('no data')": (1, "mpitrain: the job ended with exit code 1, on virtual rank 1 of 2, at 0 s: no data"),
    "comm.Abort(7)": (7, "mpitrain: the job ended with exit code 7, on virtual rank 1 of 2, at 0 s"),
    "1 // 0": (1, "ZeroDivisionError: integer division or modulo by zero"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("line", ENDS)
def test_a_rank_ends_the_job(mpitrain, write, line):
    write(
        f"import sys\nfrom mpi4py import MPI\ncomm = MPI.COMM_WORLD\nif comm.rank == 1:\n    {line}\ncomm.Barrier()\n"
    )
    expected, text = ENDS[line]
    code, _, err = mpitrain("exec", "--virtual", 2, "program.py")
    assert code == expected
    assert text in err
    assert "mpitrain/" not in err


@pytest.mark.thorough
@pytest.mark.parametrize("command", [["program.py"], ["-m", "program"]])
def test_a_syntax_error_is_all_that_is_shown(mpitrain, write, command):
    write("comm = \n")
    code, _, err = mpitrain("exec", "--virtual", 2, *command)
    assert code == 1
    assert "SyntaxError: invalid syntax" in err
    assert 'program.py", line 1' in err
    assert "Traceback" not in err


WRONG = {
    "": "exec: expected a script, as in exec --virtual 8 script.py",
    "--virtual 2 none.py": "exec none.py: expected a Python script, found no such file",
    "--virtual 2 -m": "exec -m: expected a module, as in exec --virtual 8 -m package.module",
    "--virtual 2 --network nowhere program.py": "--network nowhere: expected a TOML file",
    "--virtual 2 --eager many program.py": "--eager many: expected ",
    "--virtual 0 program.py": "--virtual 0: expected ",
    "--virtual 2 --fast program.py": "exec: unknown option --fast",
    "--label program.py": "exec --label: expected --virtual too, as in exec --virtual 8 --label ...",
    "--virtual 2 --algorithm ring program.py": "exec --virtual: expected no --algorithm or --torch",
    "--virtual 2 --slow 5:2 program.py": "--slow 5:2: expected ranks below 2, found 5",
}


@pytest.mark.thorough
@pytest.mark.parametrize("options", WRONG)
def test_what_is_wrong_in_one_line(mpitrain, write, options):
    write(LOST)
    code, out, err = mpitrain("exec", *options.split())
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert err.startswith(f"mpitrain: {WRONG[options]}")


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("--virtual", 2)])
def test_a_script_for_torchrun(mpitrain, write, options):
    write("import os\nos.environ['LOCAL_RANK']\n")
    code, _, err = mpitrain("exec", *options, "program.py")
    wanted = "program.py: LOCAL_RANK is not set: for a script written for torchrun use mpitrain run -n 4 exec "
    assert code == 2 and err.endswith(f"mpitrain: {wanted}--torch program.py\n") and "Traceback" not in err


@pytest.mark.thorough
def test_on_real_ranks(mpitrain, write):
    write(LOST)
    code, out, _ = mpitrain("exec", "program.py", "--report", ranks=3)
    assert code == 0
    assert sorted(out.splitlines()) == [f"rank {rank} --report" for rank in range(3)]


@pytest.mark.thorough
def test_a_report_of_real_ranks(mpitrain, write, tmp_path):
    write(RING.replace("comm.Send(own", "request = comm.Isend(own") + "request.Wait()\ncomm.barrier()\n")
    assert mpitrain("exec", "--json", "r.json", "program.py", ranks=3)[0] == 0
    told = json.loads((tmp_path / "r.json").read_text())
    assert [(row["rank"], row["calls"], row["messages"], row["nbytes"]) for row in told["by_rank"]] == [
        (rank, 4, 1, 800_000) for rank in range(3)
    ]
    assert {(row["call"], row["line"], row["calls"]) for row in told["by_line"]} == {
        ("Isend", "program.py:6", 3), ("Recv", "program.py:7", 3), ("Wait", "program.py:8", 3),
        ("barrier", "program.py:9", 3),
    }  # fmt: skip


@pytest.mark.thorough
def test_a_wait_on_real_ranks_is_explained(mpitrain, write):
    write(RING)
    code, _, err = mpitrain(
        "exec", "program.py", ranks=2, MPITRAIN_STALL_WARN="1", MPITRAIN_STALL_ABORT="2", MPITRAIN_CHECK="0"
    )
    assert code != 0
    assert re.search(r"rank 0 of 2 has waited for more than 1 s in Send of 800,000 bytes to rank 1, tag 0\n", err)
    for rank in range(2):
        assert re.search(
            rf"rank {rank}: waiting in Send of 800,000 bytes to rank {1 - rank}, tag 0, .*called at program.py:6\n", err
        )


WAITS = {
    "comm.Probe(tag=5)": "Probe from any rank, tag 5",
    "MPI.Request.Waitall([comm.irecv(tag=2), comm.isend(0, 0)])":
        "Waitall of irecv from any rank, tag 2, isend to rank 0, tag 0",
    "MPI.Request.Waitall([comm.Iallreduce(MPI.IN_PLACE, [bytearray(800_000), MPI.DOUBLE])])":
        "start_allreduce of 800,000 bytes (algorithm direct, engine shared)",
    "comm.irecv(None, 0, 3).wait()": "wait of irecv from rank 0, tag 3",
    "comm.sendrecv(1, 1, 0, None, 0, 4)": "sendrecv from rank 0, tag 4",
    "comm.Barrier()": "Barrier",
}  # fmt: skip


@pytest.mark.thorough
@pytest.mark.parametrize("line", WAITS)
def test_each_wait_in_words(mpitrain, write, line):
    """Rank 0 has ended: who waits for it, or for anybody, waits in vain."""
    write(f"from mpi4py import MPI\ncomm = MPI.COMM_WORLD\nif comm.rank == 1:\n    {line}\n")
    code, _, err = mpitrain("exec", "program.py", ranks=2, MPITRAIN_STALL_ABORT="2", MPITRAIN_CHECK="0")
    assert code != 0
    assert f"rank 1: waiting in {WAITS[line]}, " in err
    assert "called at program.py:4" in err


FILE = """
from array import array
from mpi4py import MPI
comm = MPI.COMM_WORLD
file = MPI.File.Open(comm, "numbers", MPI.MODE_CREATE | MPI.MODE_RDWR)
file.Iwrite_at(comm.rank, bytes([65 + comm.rank])).Wait()
file.Close()
comm.Barrier()
if comm.rank == 0:
    print(open("numbers").read())
    comm.recv(source=1)
"""


@pytest.mark.thorough
def test_a_file_silences_reports_only_while_it_is_open(mpitrain, write):
    write(FILE)
    code, out, err = mpitrain("exec", "program.py", ranks=2, MPITRAIN_STALL_WARN="1", MPITRAIN_STALL_ABORT="2")
    assert (code != 0, out) == (True, "AB\n")
    assert "rank 0" in err and "recv from rank 1" in err


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [0, 2])
def test_a_missing_script_is_one_line_on_real_ranks(mpitrain, ranks):
    code, out, err = mpitrain("exec", "nothere.py", ranks=ranks)
    assert (code, out) == (2, "")
    assert err.count("mpitrain: exec nothere.py: expected a Python script, found no such file\n") == 1
    assert "Traceback" not in err


OWN = """\
import atexit, logging, logging.config, multiprocessing, os, random, subprocess, sys, time
from random import random as draw
import mpi4py
mpi4py.rc(initialize=False, finalize=False)
from mpi4py import MPI
import numpy as np
states = [MPI.Is_initialized()]
MPI.Init_thread()
comm, found = MPI.COMM_WORLD, {}
rank = comm.rank
os.makedirs(f"{sys.argv[1]}/{rank}")
os.chdir(f"{sys.argv[1]}/{rank}")
os.dup2(os.open("errors", os.O_WRONLY | os.O_CREAT), 2)
os.environ[f"ONLY_{rank}"] = os.environ["MINE"] = str(rank)
sys.path.insert(0, f"of rank {rank}")
os.umask(rank)
random.seed(rank), np.random.seed(rank)
logging.config.dictConfig({
    "version": 1, "root": {"level": ["INFO", "WARNING", "DEBUG"][rank], "handlers": ["file"]},
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "root.log", "mode": "w"}},
})
solver = logging.getLogger("solver")
solver.addHandler(logging.FileHandler("solver.log"))
solver.propagate = rank == 0
logging.disable(logging.WARNING if rank == 2 else 0)
found["first normal"] = np.random.randn()
comm.Barrier()
for level in (logging.INFO, logging.WARNING, logging.ERROR):
    logging.log(level, "root %d of rank %d", level, rank)
    solver.log(level, "solver %d of rank %d", level, rank)
    comm.Barrier()
found["random"] = draw(), np.random.randn()
found["child"] = subprocess.getoutput("echo $MINE-$ONLY_0-$ONLY_1-$ONLY_2; basename $(pwd -P)")
os.system("echo from the child of $MINE >&2")
found["input"], found["path"], found["bytes"] = sys.stdin.readline(), sys.path[0], os.environb[b"MINE"]
child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(0.01,))
child.start(), child.join()
found["umask"] = os.umask(0o22)
print("never closed", file=(left_open := open("open", "w")))
found["files"] = {name: open(name).read() for name in ("errors", "root.log", "solver.log")}

def last():
    states.append(MPI.Is_finalized())
    MPI.Finalize()
    open("found", "w").write(repr((found, child.exitcode, states, MPI.Is_finalized())))

atexit.register(last)
atexit.register(lambda: found.update(total=comm.allreduce(rank + 1)))
atexit.register(never := lambda: found.clear())
atexit.unregister(never)
states.append(MPI.Is_initialized())
"""


@pytest.mark.thorough
def test_each_rank_has_what_it_has_under_mpirun(launch, write, tmp_path):
    write(OWN)
    exec_ = "-m", "mpitrain", "exec"
    found = {}
    for name, ranks, before in (("mpirun", 3, ()), ("real", 3, exec_), ("virtual", 0, (*exec_, "--virtual", "3"))):
        job = launch(ranks, *before, tmp_path / "program.py", tmp_path / name, stdin=subprocess.PIPE)
        _, errors = job.communicate("for rank 0\n", timeout=LIMIT)
        assert job.returncode == 0, errors
        found[name] = [(tmp_path / name / str(rank) / "found").read_text() for rank in range(3)]
        assert (tmp_path / name / "2/open").read_text() == "never closed\n"
    assert "'total': 6}, 0, [False, True, False], True)" in found["mpirun"][2]
    assert found["real"] == found["mpirun"]
    assert found["virtual"] == found["mpirun"]


@pytest.mark.thorough
def test_a_rank_that_finalizes_early_is_reported(mpitrain, write):
    write("from mpi4py import MPI\nMPI.COMM_WORLD.rank or MPI.COMM_WORLD.recv(source=1)\nMPI.Finalize()\n")
    code, _, err = mpitrain("exec", "program.py", ranks=2)
    assert (code, "rank 1 of 2 has ended, and rank 0 waits for it" in err) == (1, True), err


@pytest.mark.thorough
def test_a_report_of_a_program_that_finalizes(mpitrain, write):
    write("from mpi4py import MPI\nMPI.COMM_WORLD.Barrier()\nMPI.Finalize()\n")
    code, out, _ = mpitrain("exec", "--report", "program.py", ranks=2)
    assert (code, out.count("program.py:2")) == (0, 1)


WRONG_TYPES = {
    "comm.Send(long, 1) if comm.rank == 0 else comm.Recv(short, 0)": "rank 0 sends 3 x float64 (24 bytes) at "
    "program.py:4; rank 1 receives into 3 x int32 (12 bytes) at program.py:4",
    "comm.Send(long, 1) if comm.rank == 0 else comm.Recv([short, 3, MPI.INT], 0)": "rank 1 receives into 3 x int32 "
    "(12 bytes) as count 3, MPI_INT at program.py:4",
    "comm.Send(short, 1) if comm.rank == 0 else comm.Irecv(long, 0).Wait()": "rank 0 sends 3 x int32 (12 bytes) at "
    "program.py:4; rank 1 receives into 3 x float64 (24 bytes) at program.py:4",
    "comm.send([0] * 99, 1) if comm.rank == 0 else comm.Recv(short, 0)": "rank 0 sends a pickled object at program",
    "comm.Bcast(long.astype(int) if comm.rank else long)": "rank 1 passes 3 x int64 (24 bytes) at program.py:4",
    "comm.Gather(long, np.zeros(6, 'i'))": "rank 0 passes 3 x float64 (24 bytes) and 6 x int32 (24 bytes) to Gather at "
    "program.py:4",
}


@pytest.mark.thorough
@pytest.mark.parametrize("line", WRONG_TYPES)
def test_a_buffer_of_the_wrong_type_is_named(mpitrain, write, line):
    names = "comm, long, short = MPI.COMM_WORLD, np.ones(3), np.ones(3, 'i')"
    write(f"import numpy as np\nfrom mpi4py import MPI\n{names}\n{line}")
    code, _, err = mpitrain("exec", "--virtual", 2, "program.py")
    assert (code, WRONG_TYPES[line] in err) == (1, True), err
