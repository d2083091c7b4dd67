"""The flight recorder: what ranks have called last, and where one of them went another way."""

import os
import re
import signal

import pytest
from deadlines import LIMIT, wait_until

from mpitrain.cli import main
from mpitrain.engines.solo import SoloWorld
from mpitrain.engines.watch.autopsy import read
from mpitrain.engines.watch.recorder import Recorder

pytestmark = pytest.mark.jobs

HEAD = """\
import os, signal, sys, time
import numpy as np
import mpitrain

world = mpitrain.init()
gradient = np.ones(1000, np.float32)
odd = world.rank == 1
"""
FIRST = HEAD.count("\n") + 1
CALL = r"allreduce\(count=1000, dtype=float32, op=sum, algorithm=\S+, engine=\w+\)"


def test_the_line_where_a_rank_went_another_way_is_named(launch, tmp_path):
    """It skips a call under an if, long before the others wait for it."""
    program = """\
for step in range(30):
    world.allreduce(gradient)
    if not (odd and step == 7):
        world.allreduce(gradient)
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", MPITRAIN_STALL_WARN="1", MPITRAIN_STALL_ABORT="3", MPITRAIN_CHECK="0")
    told = "".join(process.communicate(timeout=LIMIT))
    assert process.returncode != 0
    assert re.search(
        rf"collective \d+ was the first that ranks called from different lines: ranks 0, 2 at program.py:{FIRST + 3}, "
        rf"rank 1 at program.py:{FIRST + 1}",
        told,
    ), told


def autopsy(capfd, folder):
    capfd.readouterr()
    with pytest.raises(SystemExit) as ending:
        main(["autopsy", str(folder)])
    return ending.value.code, "".join(capfd.readouterr())


@pytest.mark.gate
def test_what_killed_ranks_have_called_last(launch, tmp_path, capfd):
    """Rank 1 first, then, since the launcher ends the job, all others."""
    program = """\
for step in range(40):
    world.allreduce(gradient)
if odd:
    from pathlib import Path
    from mpitrain.engines.watch.autopsy import read
    while sum(len(flight.records) for flight in read(Path("calls")).values()) < 41 + 40 + 41:
        time.sleep(0.05)
    os.abort()
world.barrier()
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    launch(3, "program.py", MPITRAIN_RECORD=str(tmp_path / "calls"), MPITRAIN_CHECK="0").communicate(timeout=LIMIT)
    code, told = autopsy(capfd, tmp_path / "calls")
    assert code == 0
    assert re.fullmatch(
        rf"collective \d+: rank 1 of 3 has not arrived\n"
        rf"  ranks 0, 2: in barrier\(\) at program.py:{FIRST + 8} since ..:..:..; the process has ended\n"
        rf"  rank 1: in no call since ..:..:.., the last was {CALL} at program.py:{FIRST + 1}; the process has ended\n",
        told,
    )


@pytest.mark.parametrize(("a_node", "files"), [(1, 5), (2, 3), (5, 1)])
def test_a_node_has_one_file(launch, tmp_path, a_node, files):
    (tmp_path / "program.py").write_text(f"{HEAD}for _ in range(3):\n    world.allreduce(gradient)\n")
    launch(5, "program.py", MPITRAIN_RECORD="calls", MPITRAIN_RANKS_PER_NODE=str(a_node)).communicate(timeout=LIMIT)
    assert len([*(tmp_path / "calls").iterdir()]) == files
    numbers = {rank: [one.number for one in flight.records] for rank, flight in read(tmp_path / "calls").items()}
    assert numbers == {rank: [1, 2, 3] for rank in range(5)}


def test_a_run_that_hangs_is_looked_at_while_it_does(launch, tmp_path, capfd):
    """Its records are in its folder, and go when it ends well."""
    options = ("-m", "mpitrain", "--global-batch", "3", "--hidden", "8", "--progress", "none", "--steps", "99999")
    process = launch(3, *options)
    assert wait_until(lambda: any(path.stat().st_size > 999 for path in tmp_path.glob("runs/*/metrics.jsonl")))
    (run,) = tmp_path.glob("runs/*")
    assert len([*(run / "calls").iterdir()]) == 1 and list(read(run / "calls")) == [0, 1, 2]
    code, told = autopsy(capfd, run)
    assert code == 0 and told.count("the process is running") >= 1 and "mpitrain/" in told
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=LIMIT)
    launch(3, *options[:-1], "5").communicate(timeout=LIMIT)
    finished = max(tmp_path.glob("runs/*"))
    assert (finished / "summary.json").exists() and not (finished / "calls").exists()


@pytest.mark.parametrize(
    "absent", ["time.sleep(3600)", "os.kill(os.getpid(), signal.SIGSTOP)"], ids=["asleep", "stopped"]
)
def test_why_the_job_ended_is_said_again(launch, tmp_path, capfd, absent):
    """A rank that was stopped goes on while its launcher ends it."""
    (tmp_path / "program.py").write_text(f"{HEAD}if odd:\n    {absent}\nworld.barrier()\n")
    limits = {"MPITRAIN_STALL_WARN": "1", "MPITRAIN_STALL_ABORT": "2", "MPITRAIN_CHECK": "0"}
    launch(3, "program.py", MPITRAIN_RECORD=str(tmp_path / "calls"), **limits).communicate(timeout=LIMIT)
    code, told = autopsy(capfd, tmp_path / "calls")
    assert code == 0 and told.startswith("the last report was:\nmpitrain: rank 0 of 3 has waited for")
    report, _, recorded = told.partition("as recorded:")
    assert "; rank 1 has not arrived\n" in report and ": rank 1 of 3 has not arrived\n" in recorded


@pytest.mark.parametrize(
    ("was", "becomes"),
    [
        ('"rank": 0', '"rank": [0]'),
        ('"size": 2', '"size": 0'),
        ('"size": 2', f'"size": {10**18}'),
        ('"pid": ', '"pid": 1e999, "x": '),
    ],
)
def test_damaged_records_are_one_line(tmp_path, capfd, was, becomes):
    Recorder().keep(tmp_path, 0, 2, SoloWorld())
    (path,) = tmp_path.iterdir()
    path.write_bytes(path.read_bytes().replace(was.encode(), becomes.encode()))
    code, told = autopsy(capfd, tmp_path)
    assert code == 2 and told.startswith(f"mpitrain: {path}: damaged (")


@pytest.mark.any_library
def test_a_rank_that_froze_in_a_call_is_named_after_its_end(launch, tmp_path, capfd):
    """All have made the same calls: only the report of those that waited knows it."""
    program = """\
time.sleep(0 if odd else 1)  # or the odd rank might finish the call as it starts it
work = world.start_allreduce(gradient, algorithm="ring")
if odd:
    os.kill(os.getpid(), signal.SIGSTOP)
work.wait()
"""
    (tmp_path / "program.py").write_text(HEAD + program)
    process = launch(3, "program.py", MPITRAIN_RECORD=str(tmp_path / "calls"), MPITRAIN_STALL_WARN="1")
    waiting = re.compile(rb"\n\d stalled .*4,000 bytes")  # not in `init`, which may take long on a busy machine
    assert wait_until(lambda: any(waiting.search(path.read_bytes()) for path in tmp_path.glob("calls/*")))
    os.kill(read(tmp_path / "calls")[1].pid, signal.SIGKILL)
    process.communicate(timeout=LIMIT)
    code, told = autopsy(capfd, tmp_path / "calls")
    assert code == 0 and "; rank 1 has not arrived\n" in told.partition("as recorded:")[0], told


def test_a_folder_without_records(tmp_path, capfd):
    assert autopsy(capfd, tmp_path) == (
        2, f"mpitrain: {tmp_path}: no calls are recorded there: expected the folder of a run that has not ended well, "
        f"or the one that MPITRAIN_RECORD named\n",
    )  # fmt: skip
