"""`mpitrain submit` queues only what can run on every number of nodes that the job may get."""

import pytest

SWEEP = "sweep --folder F"


@pytest.fixture
def submitted(here, tmp_path, monkeypatch):
    """Makes a dry run; gives its error without the program's name, or "" if it shows a script."""
    monkeypatch.setenv("HOME", str(tmp_path))

    def run(options):
        code, out, err = here("submit", "--dry-run", *options.split())
        assert (code, out.startswith("#!/bin/bash")) == ((2, False) if err else (0, True))
        return err.removeprefix("mpitrain: ").removesuffix("\n")

    return run


@pytest.mark.thorough(except_for=["trial 2"])
@pytest.mark.parametrize(
    ("options", "fault"),
    [
        (
            "--nodes 2-4 --ranks-per-node 4 --reproducible",
            "--nodes 2-4: on 3 of them with 4 ranks each, --reproducible: expected a part for each data parallel rank, "
            "found 12 ranks for 8 parts; start a run with --reproducible-parts 16, or use fewer ranks",
        ),
        (
            "--nodes 2-4 --ranks-per-node 2 --mesh data=2,pipeline=2",
            "--nodes 2-4: on 3 of them with 2 ranks each, --mesh data=2,pipeline=2: expected 4 ranks, found 6",
        ),
        ("--nodes 2,4,5 --ranks-per-node 1 --mesh pipeline=2", "--nodes 2,4,5: on 5 of them with 1 rank each, --mesh"),
        (
            "--nodes 1-2 --weights shared",
            "--nodes 1-2: on 2 of them with 1 rank each, --weights shared: expected ranks",
        ),
        pytest.param("--nodes 2-3 --mesh data=6", "--nodes 2-3: on 2 of them with 1 rank", marks=pytest.mark.thorough),
        ("--nodes 1-2 --gpus-per-node 2 --slow 2:3", "--nodes 1-2: on 1 of them with 2 ranks each, --slow 2:3: "),
        (
            "--ranks-per-node 3 --reproducible --array reproducible-parts=4,2",
            "--nodes 1: on 1 of them with 3 ranks each, --reproducible: expected a part for each data parallel rank, "
            "found 3 ranks for 2 parts",
        ),
        (
            f"--nodes 2 --ranks-per-node 3 {SWEEP} --ranks-per-trial 3 --vary mesh=data=3,tensor=2",
            "--ranks-per-trial 3: mesh=tensor=2: --mesh tensor=2: expected 2 ranks, found 3",
        ),
        (
            f"--nodes 2 --ranks-per-node 2 {SWEEP} --vary lr=1,2 --mesh pipeline=2",
            "--ranks-per-trial 1: lr=1: --mesh pipeline=2: expected 2 ranks, found 1",
        ),
        (
            f"--nodes 1-2 --ranks-per-node 2 {SWEEP} --vary lr=1,2 --ranks-per-trial 3",
            "--nodes 1-2: on 1 of them with 2 ranks each, --ranks-per-trial 3: expected at most 2",
        ),
        (
            f"--nodes 1-2 --ranks-per-node 3 {SWEEP} --vary weights=own,shared --ranks-per-trial 2",
            "--nodes 1-2: on 2 of them with 3 ranks each, weights=shared: --weights shared: expected ranks of one node",
        ),
    ],
)
def test_a_job_that_could_fail_on_its_ranks_is_refused(submitted, options, fault):
    assert submitted(options).startswith(fault)


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        "--nodes 2-4 --ranks-per-node 2 --reproducible --mesh pipeline=2",
        "--nodes 2-6:2 --ranks-per-node 1 --mesh pipeline=2",
        "--nodes 1-3 --mesh tensor=4",  # on nodes of 4 cores, or 8
        "--ranks-per-node 1 --virtual 4 --mesh data=2,tensor=2",
        f"--nodes 2-4 --ranks-per-node 8 {SWEEP} --vary lr=1,2 --reproducible",
        f"--nodes 2-3 --ranks-per-node 5 {SWEEP} --vary lr=1,2 --ranks-per-trial 4 --mesh data=2,pipeline=2",
        f"--nodes 2-3 --ranks-per-node 4 {SWEEP} --vary lr=1,2 --ranks-per-trial 2 --weights shared",
        f"--nodes 2-3 {SWEEP} --vary lr=1,2 --ranks-per-trial 3 --weights shared",
    ],
)
def test_a_job_that_can_run_is_taken(submitted, options):
    assert submitted(options) == ""


def test_a_stored_mesh_gives_way_to_the_ranks_of_the_job(submitted, tmp_path):
    (tmp_path / "old").mkdir()
    (tmp_path / "old/config.toml").write_text('mesh = "data=4,pipeline=2"\nslow = "7:2"\n')
    assert submitted("--nodes 1-3 --ranks-per-node 2 --resume old") == ""
    assert submitted("--ranks-per-node 3 --resume old") == ""
    assert "3 ranks each, --mesh pipeline=2" in submitted("--ranks-per-node 3 --resume old --mesh pipeline=2")
