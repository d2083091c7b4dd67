"""`mpitrain run --survive`: whatever befalls a rank or a host, the run ends with the bits of an undisturbed one."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

import pytest
from deadlines import LIMIT, wait_until
from failing_hosts import SurvivingJob, has_namespaces, send, undisturbed
from patient_launcher import patient_launcher
from watching import alive

from mpitrain.errors import UsageError
from mpitrain.training.store.metric_fields import FIELDS
from mpitrain.training.store.run_folder import RunFolder, about_best

pytestmark = [pytest.mark.jobs, pytest.mark.skipif(not has_namespaces(), reason="needs namespaces")]

TRAINING = ("--hidden", "16", "16", "--global-batch", "8", "--epochs", "1", "--progress", "plain")
EXACT = (*TRAINING, "--reproducible", "--reproducible-parts", "4")
RUN = (*EXACT, "--folder", "run")
"""625 steps without a checkpoint before the end: only snapshots can save them."""


@pytest.fixture(scope="module")
def digest(tmp_path_factory):
    return undisturbed(tmp_path_factory.mktemp("undisturbed"), *EXACT)["parameters_sha256"]


def ends_undisturbed(job, digest, failures):
    """Return the lines of the metrics that tell of these failures."""
    assert job.outcome() == 0, job.output
    told = [line for line in job.metrics() if line["kind"] == "failure"]
    assert job.summary["parameters_sha256"] == digest and job.has_each_step_once()
    assert [line["event"] for line in told] == job.summary["failures"] and len(told) == failures, job.output
    assert set().union(*told) == {field.name for field in FIELDS if "failure" in field.kinds}
    assert all(job.lines.count(line["event"]) for line in told) and 0 < job.summary["useful_share"] <= 1
    return told


def resumes_undisturbed(job, digest):
    """Continue a run that has ended, from the step that its last line names."""
    step = int(re.search(r"--resume run continues from step (\d+)$", job.output)[1])
    command = [sys.executable, "-m", "mpitrain", "--resume", "run", "--mesh", "data=1"]
    subprocess.run(command, cwd=job.folder, check=True, capture_output=True)
    assert (job.summary["resumed_at"], job.summary["parameters_sha256"]) == (step, digest) and job.has_each_step_once()


@pytest.mark.any_library
@pytest.mark.gate
def test_a_spare_takes_the_place_of_a_killed_host(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, "--shard", "parameters", hosts=(1, 1), spares=(1,)) as job:
        job.await_snapshot()
        job.kill("h2")
        (told,) = ends_undisturbed(job, digest, 1)
        assert re.fullmatch(
            r"host 127.0.0.2 .*was lost.*; it goes on with 2 ranks, also on host 127.0.0.3", told["event"]
        )
        assert told["step"] > 0 and told["lost_seconds"] > 0 and job.summary["ranks"] == 2
        assert [path.name for path in job.run.glob("checkpoints/*")] == ["625"]
    subprocess.run([sys.executable, "-m", "mpitrain", "report", "run", "-o", "page.html"], cwd=tmp_path, check=True)
    assert "also on host 127.0.0.3" in (tmp_path / "page.html").read_text()


@pytest.mark.parametrize("strategy", ["sync", "diloco"])
def test_a_job_of_groups_drops_a_whole_replica(tmp_path, digest, strategy):
    words = RUN if strategy == "sync" else (*TRAINING, "--folder", "run")
    with SurvivingJob(tmp_path, *words, "--mesh", "data=2,shard=2", "--strategy", strategy, hosts=(2, 1, 1)) as job:
        job.await_snapshot()
        job.kill("h3")
        assert job.outcome() == 0 and "it goes on with 2 of 4 ranks" in job.output, job.output
        assert job.summary["mesh"] == "data=1,shard=2" and job.summary["resumed_at"] > 0 and job.has_each_step_once()
        assert (job.summary["parameters_sha256"] == digest) == (strategy == "sync")


def test_the_data_dimension_shrinks_and_grows_again(tmp_path, digest):
    """The snapshot's parts are on h3 and h4, which then have no ranks."""
    with SurvivingJob(tmp_path, *EXACT, "--mesh", "data=2,pipeline=2", "--run-dir", "runs", hosts=(1, 1, 1, 1)) as job:
        job.await_snapshot()
        (job.run,) = tmp_path.glob("runs/*")
        job.kill("h2")
        job.await_restart(1)
        assert len(job.ranks()) == 2 and job.lines[-1].endswith("; it goes on with 2 of 4 ranks")
        job.bring_back("h2")
        job.wait(lambda: len(job.ranks()) == 4)
        (told,) = ends_undisturbed(job, digest, 1)
        assert told["step"] > 0 and job.summary["mesh"] == "data=2,pipeline=2" and len([*tmp_path.glob("runs/*")]) == 1
        assert [line["event"].partition(";")[0] for line in job.metrics() if line["kind"] == "host"] == [
            "host 127.0.0.2 answers again, and is a spare",
            "the job takes hosts back after a snapshot",
        ]


def test_a_host_that_fails_again_before_a_snapshot_is_left_out(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, hosts=(1, 1)) as job:
        job.await_snapshot()
        job.kill("h2")
        job.await_restart(1)
        job.bring_back("h2")
        job.kill_in_snapshot("h2")
        job.await_restart(2)
        job.bring_back("h2")
        job.await_snapshot()
        job.await_snapshot()
        _, told = ends_undisturbed(job, digest, 2)
        assert "127.0.0.2 has failed again before a snapshot, and is left out for good" in told["event"]
        assert job.output.count("answers again") == job.summary["ranks"] == 1


def test_if_both_copies_are_lost_the_checkpoint_serves(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, "--shard", "optimiser", "--save-every", "20", hosts=(1, 1, 1, 1)) as job:
        job.wait(lambda: [*job.run.glob("checkpoints/*/manifest.json")])
        job.kill("h2", "h4")
        (told,) = ends_undisturbed(job, digest, 1)
        assert told["step"] in range(20, 625, 20) and "127.0.0.2" in told["event"] and "127.0.0.4" in told["event"]


def test_the_global_batch_stays_without_any_saved_state(tmp_path):
    with SurvivingJob(
        tmp_path, "--hidden", "8", "--batch", "5", "--epochs", "1", "--folder", "run", hosts=(1, 2)
    ) as job:
        job.kill_in_snapshot("h2")
        assert job.outcome() == 0 and (job.summary["ranks"], job.summary["global_batch"]) == (1, 15), job.output


@pytest.mark.parametrize("is_late", [False, True], ids=["at once", "when only the other rank has called"])
def test_a_failure_before_the_first_step_is_recorded(tmp_path, digest, is_late):
    if is_late:
        (tmp_path / "late-h2").touch()
    with SurvivingJob(tmp_path, *RUN, hosts=(1, 1), spares=(1,)) as job:
        job.wait(lambda: len(job.ranks()) == 2)
        job.wait(lambda: not is_late or "libmpi" in Path(f"/proc/{job.ranks()[0][0]}/maps").read_text())
        job.kill("h2")
        (told,) = ends_undisturbed(job, digest, 1)
        assert told["step"] == 0 and told["event"].count("127.0.0.2") == 1


def test_a_run_ends_with_a_snapshot_under_way(tmp_path):
    """It begins before the last step. Rank 1 has nothing to save, so no keeper will answer it."""
    with SurvivingJob(tmp_path, "-n", "2", *RUN, "--steps", "3", "--stall-warn", "20") as job:
        (tmp_path / "slow").write_text("3")
        assert job.process.wait(LIMIT) == 0 and "has waited" not in job.output, job.output


def test_a_job_that_no_longer_fits_says_what_it_needs(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, "--mesh", "pipeline=2", "--wait-for-hosts", "2s", hosts=(1, 1)) as job:
        job.await_snapshot()
        job.kill("h2")
        assert job.outcome() == 69
        assert "; the job needs 2 ranks, and the hosts that are left have 1: give it more, or --spare-" in job.lines[-1]
        resumes_undisturbed(job, digest)


def test_a_frozen_host_with_rank_0_never_writes_again(tmp_path, digest):
    """It holds the lock of the folder, and goes on when the run has ended."""
    with SurvivingJob(tmp_path, *RUN, "--save-every", "10", "--stall-abort", "3", hosts=(0, 1, 1)) as job:
        job.wait(lambda: len(job.metrics()) > 25)
        job.freeze(job.ranks()[0][1])
        (tmp_path / "slow").unlink()
        assert job.process.wait(LIMIT) == 0, job.output
        files = {path: path.stat().st_mtime_ns for path in job.run.rglob("*")}
        (told,) = ends_undisturbed(job, digest, 1)
        assert "it has not answered for " in told["event"]
        assert files == {path: path.stat().st_mtime_ns for path in job.run.rglob("*")}


@pytest.mark.parametrize(("number", "what"), [(signal.SIGKILL, "died"), (signal.SIGSTOP, r"been frozen for \d+ s")])
def test_a_rank_is_replaced_while_its_host_lives(tmp_path, digest, number, what):
    with SurvivingJob(tmp_path, "-n", "3", *RUN, "--stall-warn", "1", "--stall-abort", "6") as job:
        job.await_snapshot()
        os.kill(victim := job.ranks()[1][0], number)
        (told,) = ends_undisturbed(job, digest, 1)
        assert re.fullmatch(rf"rank 1 on host \S+ has {what}; it goes on with 3 ranks", told["event"]) and told["step"]
        assert not alive(victim) and (number == signal.SIGKILL or "has waited" in job.output)


@pytest.mark.parametrize(("fault", "options"), [("wrong", ("--shard", "parameters")), ("flip", ())])
def test_wrong_numbers_are_found_and_undone(tmp_path, digest, fault, options):
    with SurvivingJob(tmp_path, *RUN, *options, hosts=(1, 1, 1), spares=(1,)) as job:
        job.await_snapshot()
        job.plant(fault, "h2")
        job.await_restart(1)
        assert sorted(host for _, host in job.ranks().values()) == ["h1", "h3", "h4"]
        (told,) = ends_undisturbed(job, digest, 1)
        assert " of rank 1 on host h2 " in told["event"] and ("for good" in told["event"]) == (fault == "wrong")


def test_a_flipped_bit_in_a_shard_is_found_and_undone(tmp_path):
    exact = *TRAINING, "--reproducible", "--reproducible-parts", "8"
    digest = undisturbed(tmp_path, *exact)["parameters_sha256"]
    with SurvivingJob(tmp_path, *exact, "--folder", "run", "--mesh", "data=3,shard=2", hosts=(2, 1, 1, 2)) as job:
        job.await_snapshot()
        job.plant("flip", "h3")
        (told,) = ends_undisturbed(job, digest, 1)
        assert " of rank 3 on host h3 " in told["event"]


@pytest.mark.parametrize("strategy", ["local", "gossip", "adpsgd", "server"])
def test_replicas_with_models_of_their_own_go_on(tmp_path, strategy):
    with SurvivingJob(tmp_path, "-n", "3", *TRAINING, "--strategy", strategy, "--folder", "run") as job:
        job.await_snapshot()
        os.kill(job.ranks()[2][0], signal.SIGKILL)
        assert job.outcome() == 0 and len(job.summary["failures"]) == 1, job.output
        assert job.summary["resumed_at"] > 0 and job.summary["test_accuracy"] > 0.4


def test_frozen_weights_stay_in_the_folder(tmp_path):
    inputs = Path(__file__).parents[2] / "released/inputs"
    options = ("--model", inputs / "tiny-llama", "--data", inputs / "chats.jsonl", "--lora", "2", "--global-batch", "2")
    options += ("--reproducible", "--reproducible-parts", "2", "--epochs", "1")
    with SurvivingJob(tmp_path, *options, "--folder", "run", hosts=(1, 1)) as job:
        (tmp_path / "slow").write_text("0.5")
        job.await_snapshot()
        job.kill("h2")
        ends_undisturbed(job, undisturbed(tmp_path, *options)["parameters_sha256"], 1)
        assert len([*job.run.glob("frozen/*")]) == 1


def test_a_sweep_goes_on(tmp_path, digest):
    words = ("sweep", "--vary", "seed=0,1,2", *EXACT, "--folder", "sweep")
    with SurvivingJob(tmp_path, *words, hosts=(1, 1, 1)) as job:
        job.wait(lambda: job.snapshots >= 6)
        job.kill("h2")
        assert job.outcome() == 0, job.output
        trials = sorted(tmp_path.glob("sweep/seed=*"))
        summaries = [json.loads((trial / "summary.json").read_text()) for trial in trials]
        assert summaries[0]["parameters_sha256"] == digest and all(map(job.has_each_step_once, trials))
        assert [(one["resumed_at"] > 0, len(one["failures"])) for one in summaries] == [(True, 1)] * 3


def test_a_job_waits_for_a_host_that_reboots_and_keeps_its_options_and_its_folder(tmp_path, digest, mpitrain):
    (tmp_path / "options.toml").write_text('mesh = "pipeline=2"\n')
    (tmp_path / "down-h3").touch()
    with SurvivingJob(tmp_path, *RUN, "--config", "options.toml", hosts=(1, 1), spares=(1,)) as job:
        job.await_snapshot()
        for file in (tmp_path / "options.toml", job.run / "config.toml"):
            file.write_text("lr = 7.0\n")
        job.kill("h2")
        job.wait(lambda: "it waits up to 300 s" in job.output and [*job.run.glob("checkpoints/*/manifest.json")])
        assert "restarting" in mpitrain("runs", str(tmp_path))[1] and "the spare 127.0.0.3 does not" in job.output
        with pytest.raises(UsageError, match="is still running"):
            RunFolder.at(job.run)
        job.bring_back("h2")
        assert ends_undisturbed(job, digest, 1)[0]["step"] > 0 and job.summary["mesh"] == "data=1,pipeline=2"


@pytest.mark.parametrize(("how", "code"), [("an exception", 1), ("Ctrl-C in a restart", 130)])
def test_the_newest_snapshot_becomes_a_checkpoint(tmp_path, digest, how, code):
    with SurvivingJob(tmp_path, *RUN, "--shard", "parameters", hosts=(1, 1)) as job:
        job.await_snapshot()
        if how == "an exception":
            job.plant("bug", "h2")
        else:
            job.plant("late", "h1")
            job.kill("h2")
            job.wait(lambda: "it goes on" in job.output and job.ranks())
            job.process.send_signal(signal.SIGINT)
        assert job.outcome() == code and not [*job.run.glob(".lock*")], job.output
        resumes_undisturbed(job, digest)


@pytest.mark.parametrize(("fault", "failures", "ranks"), [("stale", 1, 2), ("crash", 3, 1)])
def test_a_host_that_is_half_dead(tmp_path, digest, fault, failures, ranks):
    with SurvivingJob(tmp_path, *RUN, hosts=(1, 1)) as job:
        job.await_snapshot()
        job.plant(fault, "h2")
        told = ends_undisturbed(job, digest, failures)
        assert job.summary["ranks"] == ranks and all("on host 127.0.0.2" in line["event"] for line in told)


@pytest.mark.jobs(one_in=2)
@pytest.mark.parametrize("until", ["a later snapshot", "the last step", "a rank has died"])
@pytest.mark.parametrize("disk", ["full", "absent"])
def test_a_run_outlives_its_disk(tmp_path, digest, disk, until):
    options = ("--eval-every", "100", "--shard", "optimiser")
    with SurvivingJob(tmp_path, "-n", "2", *RUN, *options) as job:
        job.await_snapshot()
        (tmp_path / "full").touch() if disk == "full" else job.run.rename(tmp_path / "away")
        job.wait(lambda: "the training goes on without checkpoints" in job.output)
        if until == "the last step":
            (tmp_path / "slow").unlink()
            job.wait(lambda: "epoch 1/1" in job.output)
        else:
            job.await_snapshot()
            job.await_snapshot()
        if until == "a rank has died":
            os.kill(job.ranks()[0][0], signal.SIGKILL)
            job.wait(lambda: "the job waits up to 600 s for the disk" in job.output)
        (tmp_path / "full").unlink() if disk == "full" else (tmp_path / "away").rename(job.run)
        assert job.outcome() == 0 and bool(job.summary["resumed_at"]) == (until == "a rank has died"), job.output
        assert job.summary["parameters_sha256"] == digest and job.has_each_step_once()
        evaluations = {line["step"]: line["test_accuracy"] for line in job.metrics() if "test_accuracy" in line}
        assert [*evaluations] == [*range(100, 625, 100), 625]
        assert about_best(job.run / "best.safetensors")["value"] == max(evaluations.values())


def test_a_spare_replaces_a_host_whose_mount_is_stale(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, "--shard", "optimiser", "--save-every", "50", hosts=(1, 1), spares=(1,)) as job:
        job.plant("mount", "h2")
        (told,) = ends_undisturbed(job, digest, 1)
        assert re.fullmatch(r"rank 1 on host 127.0.0.2 .*Stale file handle.* also on host 127.0.0.3", told["event"])


def test_the_snapshot_before_a_divergence_is_not_saved(tmp_path):
    with SurvivingJob(tmp_path, "-n", "1", *RUN) as job:
        job.await_snapshot()
        job.plant("nan", "h1")
        assert job.outcome() == 1 and not RunFolder(job.run).saved_steps, job.output


def test_a_run_gives_up_on_its_disk(tmp_path, digest):
    """The disk is full for the ranks alone, so the keeper can write the snapshot, and `run` the metrics."""
    with SurvivingJob(tmp_path, "-n", "1", *RUN, MPITRAIN_TIME_SCALE="0.05") as job:
        job.await_snapshot()
        (tmp_path / "full").touch()
        assert job.process.wait(LIMIT) == 2 and "the disk has failed for 30 s: cannot write run/" in job.output
        resumes_undisturbed(job, digest)


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and iproute2")
@pytest.mark.parametrize("link", ["between two hosts", "of run"])
def test_a_link_is_cut(tmp_path, digest, monkeypatch, link):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "benchmarks" / "hosts")
    settings = {"MPITRAIN_TIME_SCALE": "0.5", "MPITRAIN_PORTS": "20000-20003", "MPITRAIN_INTERFACE": "eth0"}
    with (
        import_module("hosts").up(3, None, 1500) as network,
        SurvivingJob(tmp_path, *RUN, "--shard", "optimiser", hosts=(0, 1, 1), network=network, **settings) as job,
    ):
        job.await_snapshot()
        if link == "of run":
            for host in ("h2", "h3"):  # for what stands for ssh
                (tmp_path / f"down-{host}").touch()
            job.cut("h1")
            # Where a rank ends over its peer, the launcher's daemon stays beside the keeper until the link is back.
            job.wait(lambda: "it waits up to" in job.output and not job.ranks(also_down=True))
            for host in ("h1", "h2", "h3"):
                job.bring_back(host)
        else:
            job.set_route("h2", "h3", is_cut=True)
        (told,) = ends_undisturbed(job, digest, 1)
        assert told["step"] > 0 and job.summary["ranks"] == 1 + (link == "of run"), job.output
        assert link == "of run" or told["event"].startswith("the link between the hosts h2 and h3 is cut; ")


KILLED = [137, 9, 14, 255]
"""The exit codes of launchers for a rank that was killed. 14: another one has aborted over its closed socket."""

PROGRAM = """
import os, shutil, signal, sys, time
import numpy as np
import mpitrain
from mpitrain import nn
from mpitrain.callbacks import Callback
from mpitrain.data import Features
from mpitrain.models import CLASSES

how = sys.argv[1]
points = np.random.default_rng(0).uniform(-1, 1, (2000, 2)).astype(np.float32)
inside = (np.hypot(*points.T) < 0.8).astype(np.int64)
samples = Features("disc", 2, points[80:], inside[80:], points[:80], inside[:80])


class Fault(Callback):
    def after_step(self, run, done):
        if done.step == 5 and run.world.rank == 1:
            if how == "raises":
                raise ValueError("no such batch")
            if how == "has a bug" or (how == "meets a fault" and not os.path.exists("met")):
                os.makedirs("met", exist_ok=True)
                raise OSError("Caught OSError in DataLoader worker process 0")
            if how == "is killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if how == "is killed once" and not os.path.exists("killed"):
                os.mkdir("killed")
                os.kill(os.getpid(), signal.SIGKILL)
            if how == "is slow":
                time.sleep(9)
                while "has waited" not in open("output").read():
                    time.sleep(0.1)
            if how == "hangs" and not os.path.exists("hung"):
                os.mkdir("hung")
                time.sleep(3600)
        if done.step == 5 and how == "deadlocks":
            run.world.recv(np.zeros(1), 1 - run.world.rank)


class Odd(nn.Tanh):
    def forward(self, x, call):
        is_odd = world.rank == 0 if how == "uses the rank" else os.environ.get("ON_HOST") == "h2"
        return super().forward(x + np.float32(is_odd), call)


with mpitrain.init() as world:
    if world.rank == 0:
        print("the top", flush=True)
    if how == "has no fit" and world.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "has no fit":
        world.barrier()
    activation = Odd if how in ("uses the rank", "has a wrong core") else nn.Tanh
    model = nn.Sequential(nn.Linear(2, 8), activation(), nn.Linear(8, 2))
    mesh = "data=2,pipeline=2" if how == "shrinks" else None
    lr = 1e38 if how == "diverges" else 0.1
    trainer = mpitrain.Trainer(world, model, CLASSES, samples, lr=lr, global_batch=8, reproducible=True, mesh=mesh)
    folder = f"runs/{time.time()}" if how == "is dated" else None if how == "names no folder" else "run"
    if how == "clears its folder":
        shutil.rmtree(folder, ignore_errors=True)
    mpitrain.fit(trainer, folder, callbacks=[Fault()], keep=-1 if how == "is refused" else 2, progress="none")
"""


@pytest.mark.parametrize(
    ("how", "codes", "starts", "text"),
    [
        ("raises", [1], 1, "ValueError: no such batch"),
        ("meets a fault", [0], 2, "perhaps by a fault of the machine: OSError at "),
        ("has a bug", [1], 2, "OSError: Caught OSError in DataLoader worker process 0"),
        ("diverges", [1], 1, "try a smaller learning rate"),
        ("is refused", [2], 1, "keep"),
        ("has no fit", KILLED, 1, ""),
        ("is killed", KILLED, 3, "has died; the job ends, since 2 restarts made no progress"),
        ("is slow", [0], 1, "has waited"),
        ("hangs", [0], 2, "the job ends because stall-abort is 4 s"),
        ("deadlocks", [1], 3, "the job ends because stall-abort is 4 s"),
    ],
)
def test_what_is_no_failure_of_the_machine(tmp_path, how, codes, starts, text):
    (tmp_path / "program.py").write_text(PROGRAM)
    limits = (
        {"MPITRAIN_STALL_WARN": "2", "MPITRAIN_STALL_ABORT": "4"} if how in ("is slow", "hangs", "deadlocks") else {}
    )
    with SurvivingJob(tmp_path, "-n", "2", "program.py", how, faults=False, **limits) as job:
        assert job.outcome() in codes and job.output.count("the top") == starts and text in job.output, job.output


@pytest.mark.parametrize(
    ("how", "code", "said"),
    [("uses the rank", 2, "expected one model"), ("has a wrong core", 0, "127.0.0.2 is left out")],
)
def test_a_model_that_uses_the_rank_is_told_from_a_core_that_is_wrong_from_the_start(tmp_path, how, code, said):
    (tmp_path / "program.py").write_text(PROGRAM)
    with SurvivingJob(tmp_path, "program.py", how, hosts=(0, 1, 1, 1), faults=False) as job:
        assert job.outcome() == code and said in job.output, job.output
        assert code or job.summary["ranks"] == 2


@pytest.mark.parametrize(
    ("how", "code", "starts"), [("is killed once", 0, 2), ("meets a fault", 0, 2), ("raises", 1, 1)]
)
def test_a_program_behind_a_firewall(tmp_path, how, code, starts):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "sitecustomize.py").write_text("import socket\nsocket.socket.connect_ex = lambda *_: 0\n")
    with SurvivingJob(tmp_path, "program.py", how, hosts=(0, 2), faults=False, PYTHONPATH=str(tmp_path)) as job:
        assert (job.outcome(), job.output.count("the top")) == (code, starts), job.output
        assert "as behind a firewall" in job.output and not [*tmp_path.glob(".mpitrain*")]


def test_a_program_that_has_changed_and_begins_a_new_folder_is_told_so(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with SurvivingJob(tmp_path, "-n", "1", "program.py", "is dated") as job:
        job.await_snapshot()
        (tmp_path / "program.py").write_text(f"{PROGRAM}\n")
        os.kill(job.ranks()[0][0], signal.SIGKILL)
        assert job.outcome() == 0 and job.output.count("program.py has changed since the job began") == 1, job.output
        first, second = sorted(tmp_path.glob("runs/*"))
        assert f"the new folder {second}, and has not continued {first}" in job.output and RunFolder(first).saved_steps


def test_a_program_that_names_no_folder_keeps_its_own_through_a_restart(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with SurvivingJob(tmp_path, "-n", "2", "program.py", "names no folder") as job:
        job.await_snapshot()
        (job.run,) = tmp_path.glob("runs/*")
        os.kill(job.ranks()[1][0], signal.SIGKILL)
        assert job.outcome() == 0 and job.summary["resumed_at"] > 0 and job.has_each_step_once(), job.output
        assert [*tmp_path.glob("runs/*/")] == [job.run]


def test_a_folder_that_was_cleared_gets_no_snapshot_of_the_run_before(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    with SurvivingJob(tmp_path, "-n", "1", "program.py", "clears its folder") as job:
        job.await_snapshot()
        os.kill(job.ranks()[0][0], signal.SIGKILL)
        assert job.outcome() == 0 and "is not used: the metrics up to its step are gone" in job.output, job.output
        assert job.summary["resumed_at"] == 0 and job.has_each_step_once()


def test_a_wrong_core_that_cannot_be_left_out_ends_a_program_of_built_in_layers(tmp_path):
    core = """
forward = nn.Linear.forward
is_wrong = lambda: world.rank == 1 and os.path.exists("wrong")
nn.Linear.forward = lambda self, x, call: forward(self, x + np.float32(is_wrong()), call)
"""
    (tmp_path / "program.py").write_text(PROGRAM.replace("\nwith mpitrain", f"{core}\nwith mpitrain"))
    with SurvivingJob(tmp_path, "-n", "3", "program.py", "ends") as job:
        job.wait(job.metrics)
        (tmp_path / "wrong").touch()
        assert job.outcome() == 69 and "the results of rank 1 " in job.lines[-1], job.output


def test_snapshots_go_on_without_a_keeper_that_was_killed(tmp_path, digest):
    with SurvivingJob(tmp_path, *RUN, "--shard", "optimiser", hosts=(1, 1, 1)) as job:
        job.await_snapshot()
        send(
            [pid for pid in job.processes("h2") if b"keeper" in Path(f"/proc/{pid}/cmdline").read_bytes()],
            signal.SIGKILL,
        )
        job.wait(lambda: "a snapshot has failed" in job.output)
        step = job.metrics()[-1]["step"]
        job.await_snapshot()
        job.kill("h3")
        assert ends_undisturbed(job, digest, 1)[0]["step"] >= step


def test_a_program_goes_on_from_its_top(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "alone").mkdir()
    subprocess.run([sys.executable, "../program.py", "ends"], cwd=tmp_path / "alone", check=True)
    with SurvivingJob(tmp_path, "program.py", "shrinks", hosts=(2, 1, 1)) as job:
        job.await_snapshot()
        job.kill("h3")
        ends_undisturbed(job, json.loads((tmp_path / "alone/run/summary.json").read_text())["parameters_sha256"], 1)
        assert job.output.count("the top") == 2 and job.summary["mesh"] == "data=1,pipeline=2"


@pytest.mark.parametrize(("number", "code"), [(signal.SIGUSR1, 75), (signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_a_signal_to_run_ends_the_job(tmp_path, number, code):
    with SurvivingJob(tmp_path, *RUN, hosts=(1, 1)) as job:
        job.await_snapshot()
        job.process.send_signal(number)
        assert wait_until(lambda: not job.processes()) and job.process.wait() == code, job.output
        assert "goes on" not in job.output and (number == signal.SIGKILL or "saved at step" in job.output)
        assert not (job.run / "summary.json").exists()


@pytest.mark.parametrize("hosts", [(), (1, 1)], ids=["one host", "two hosts"])
def test_sigterm_to_all_processes_saves_a_run_without_survive(tmp_path, hosts):
    words = *["-n", "2"] * (not hosts), *RUN
    with ExitStack() as stack:
        with patient_launcher(tmp_path) as variables:
            job = stack.enter_context(SurvivingJob(tmp_path, *words, hosts=hosts, survive=False, **variables))
            job.wait(lambda: len(job.metrics()) > 10)
            taken = len(job.metrics())
            send(job.processes(), signal.SIGTERM)
            job.wait(
                lambda: any(int(path.parent.name) >= taken for path in job.run.glob("checkpoints/*/manifest.json"))
            )
        assert wait_until(lambda: not job.processes()) and job.process.wait() == 143, job.output


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--spare-hosts e", "--spare-hosts e: expected --survive and --hosts with it; add them, or omit it"),
        ("--survive --hosts a,b --spare-hosts b:2", "--spare-hosts b:2: b is among --hosts, expected other hosts"),
        ("--survive --hosts a --spare-hosts e;f", "--spare-hosts e;f: expected hosts with their numbers of ranks"),
        ("--survive --spare-nodes 1", "--spare-nodes 1: expected 0 or more, with --survive in a SLURM job"),
        ("--wait-for-hosts 5m", "--wait-for-hosts 5m: expected --survive with it"),
        ("--survive --wait-for-hosts soon", "--wait-for-hosts soon: expected seconds, or a time such as 30s"),
        ("--survive doctor", "--survive: expected a training, a sweep or a program, found doctor"),
    ],
)
def test_options_that_cannot_be(mpitrain, words, line):
    code, _, err = mpitrain("run", *words.split())
    assert code == 2 and err.startswith(f"mpitrain: {line}") and err.count("\n") == 1


OWN_CHECKPOINTS = """
import os, mpitrain

world, count = mpitrain.init(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if world.rank == 1 and count < 2:
    os.kill(os.getpid(), 9 // count)
world.barrier()
"""


@pytest.mark.parametrize("most", [0, 1, 2])
def test_a_program_with_its_own_checkpoints_restarts_after_an_error_and_after_a_kill(tmp_path, most):
    (tmp_path / "own.py").write_text(OWN_CHECKPOINTS)
    with SurvivingJob(tmp_path, "--max-restarts", most, "-n", 2, "own.py", faults=False) as job:
        assert (job.outcome() == 0) == (most == 2), job.output
        assert job.output.count("it goes on with 2 ranks") == most, job.output


@pytest.mark.skipif(not has_namespaces(), reason="needs namespaces")
def test_a_program_with_its_own_checkpoints_restarts_on_a_spare(tmp_path):
    lines = "import os, time, mpitrain", "print(f'size {mpitrain.init().size}', flush=True)"
    (tmp_path / "own.py").write_text("\n".join([*lines, "time.sleep(999 * (os.environ.get('ON_HOST') == 'h2'))"]))
    with SurvivingJob(tmp_path, "--max-restarts", 1, "own.py", hosts=(1, 1), spares=(1,), faults=False) as job:
        job.wait(lambda: job.output.count("size 2") == 2)
        job.kill("h2")
        assert job.outcome() == 0 and job.output.count("size 2") == 4, job.output
