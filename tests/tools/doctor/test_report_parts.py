"""The parts of `doctor --report` without MPI: what they conclude, what they notice, and what they keep private."""

import getpass
import math
import os
import time
from pathlib import Path

import pytest

from mpitrain import virtual
from mpitrain.parallel.mesh import SIDES
from mpitrain.tools.doctor import communication, trainings
from mpitrain.tools.doctor.part import Occasion
from mpitrain.tools.doctor.redaction import redacted


def records_of(measure, ranks, ends=math.inf):
    def program(world):
        occasion = Occasion(world, {}, Path("unused.html"), ends)
        return list(measure(occasion)), occasion.is_cut_short

    return virtual.run(program, ranks).results[0]


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
def test_every_dimension_trains_as_one_rank(ranks):
    records, _ = records_of(trainings.meshes, ranks)
    data = ranks // 2
    assert [record["mesh"] for record in records] == [
        f"data={2 * data}",
        *(f"data={data},{side}=2" for side in SIDES[1:]),
    ]
    assert max(record["difference"] for record in records) < trainings.TOLERANCE / 10


def test_a_large_job_takes_some_of_its_ranks(monkeypatch):
    monkeypatch.setattr(trainings, "MOST_ON_A_MESH", 3)
    monkeypatch.setattr(trainings, "SIDES", ("data",))
    assert [record["mesh"] for record in records_of(trainings.meshes, 8)[0]] == ["data=2"]


@pytest.mark.gate
@pytest.mark.thorough
def test_gradients_that_are_a_percent_too_small_are_noticed(monkeypatch):
    trainer = trainings.Trainer
    monkeypatch.setattr(
        trainings,
        "Trainer",
        lambda world, *given, lr, **more: trainer(world, *given, lr=lr * (1 - 0.01 * (world.size > 1)), **more),
    )
    records, _ = records_of(trainings.meshes, 2)
    assert min(record["difference"] for record in records) > trainings.TOLERANCE
    verdict, text, _ = trainings.judge_meshes(records)
    assert verdict == "FAIL" and "data=1,space=2" in text


def test_a_part_without_time_stops_before_its_next_step():
    assert records_of(trainings.meshes, 2, ends=time.monotonic()) == ([], True)


def test_the_slowest_node_is_named():
    nodes = [{"host": host, "step_seconds": seconds} for host, seconds in (("a", 0.05), ("b", 0.09), ("c", 0.052))]
    assert trainings.judge_nodes(nodes) == (
        "note",
        "a step of gpt nano without messages takes 52.0 ms on the median node, and 90.0 ms on the slowest, b",
        "all ranks wait for b: exclude it, or train with --balance",
    )
    assert [trainings.judge_nodes(two)[0] for two in (nodes[::2], nodes[:2])] == ["OK", "note"]


def test_scaling_counts_from_one_node():
    records = [
        {"ranks": ranks, "nodes": nodes, "step_seconds": seconds, "samples_per_second": 4 * ranks / seconds}
        for ranks, nodes, seconds in ((1, 1, 0.01), (8, 1, 0.04), (32, 4, 0.05), (16, 2, 0.045))
    ]
    assert trainings.judge_scaling(records)[1].endswith("on 4 nodes is 3.20 times that of one (80% of ideal)")
    assert trainings.judge_scaling([records[1], records[2] | {"step_seconds": 0.5}])[0] == "note"


def test_where_the_library_wins_is_said():
    records = [
        {"collective": name, "ranks": 8, "nbytes": nbytes, "ratio": ratio}
        for name, nbytes, ratio in (("allreduce", 64, 8), ("allreduce", 1 << 20, 0.5), ("bcast", 64, 2))
    ]
    verdict, text, remedy = communication.judge_collectives(records)
    assert (verdict, remedy.endswith("mpitrain tune allreduce")) == ("note", True)
    assert text.endswith(
        "ours are 2.00 times as fast. The library wins in 1 of 3 cases, by up to 2.0 times (allreduce of 1 MiB)"
    )
    assert communication.judge_collectives(records[::2])[0] == "OK"
    assert communication.judge_collectives([records[0] | {"ratio": 120}])[1].endswith("which is not plausible")


@pytest.mark.parametrize("alpha", [0.0, 4e-8])
def test_a_message_that_takes_no_time_is_not_ok(alpha):
    fit = {"file": "x.network.toml", "between": "nodes", "alpha": alpha, "beta": 1e-9}
    assert communication.judge_calibration([fit]) == (
        "note",
        "a message between nodes takes 0.0 us, and carries 1,000 MB/s, which is not plausible",
        "give each rank a core of its own, and measure again",
    )
    assert communication.judge_calibration([fit | {"alpha": 3e-7}])[0] == "OK"


def test_a_table_is_advised_only_if_it_gains():
    record = {"file": "x.tuning.json", "collective": "allreduce", "nbytes": 1024, "auto": "mpi ring", "best": "library"}
    assert len(communication.judge_tuning([record | {"gain": 1.1}, record | {"gain": None}])) == 2
    assert communication.judge_tuning([record | {"gain": 2.0}])[2].startswith("keep x.tuning.json, beside the")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("3.11 (/home/ada/env/bin/python), by mpi4py", "3.11 (<path>), by mpi4py"),
        ("No such file: 'runs/secret-project/a.csv'", "No such file: '<path>'"),
        ("MPITRAIN_TUNING=~/tables/a.json: cannot", "MPITRAIN_TUNING=<path> cannot"),
        ("on ada-laptop, as ada; not nevada", "on <user>-laptop, as <user>; not nevada"),
        ("401 for hf_abcdefgh", "401 for <secret>"),
        ("401 for hf_abcd...", "401 for <secret>"),
        ("Input/output error: '/scratch/A Project/x y.npy'", "Input/output error: '<path>'"),
        ("in /srv/My Own Work/env/lib.so", "in <path>"),
        ("clear /dev/shm, 11 MB/s; library / ours is false", "clear /dev/shm, 11 MB/s; library / ours is false"),
        ("/dev/shm/job-of-somebody", "<path>"),
    ],
)
def test_redacted(text, expected, monkeypatch):
    monkeypatch.setattr(getpass, "getuser", lambda: "ada")
    monkeypatch.setattr(os, "getcwd", lambda: "/srv/My Own Work")
    monkeypatch.setenv("HF_TOKEN", "hf_abcdefgh")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    assert redacted(text) == expected
