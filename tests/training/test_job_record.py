"""A requeued job is the same job: its options, its trainings, its progress, and the warning of its time limit."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import job_histories
import numpy as np
import pytest
from deadlines import LIMIT
from suites import FULL

import mpitrain
from mpitrain import Trainer, UsageError, data, models, nn, optim, virtual
from mpitrain.callbacks import Callback, KeepBest
from mpitrain.cli import main
from mpitrain.engines.solo import SoloWorld
from mpitrain.launch import slurm
from mpitrain.launch.record import JobRecord
from mpitrain.training.loop import edits, signals
from mpitrain.training.store import folder_lock

POINTS = np.random.default_rng(0).standard_normal((24, 3)).astype(np.float32)
SAMPLES = data.Features("points", None, POINTS, POINTS[:, :1], POINTS[:7], POINTS[:7, :1])


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Begins a start of job 7, in an empty folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(signals, "PROCESS", signals._Process())
    handler = signal.getsignal(signal.SIGUSR1)

    def start(number):
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(number))

    yield start
    signal.signal(signal.SIGUSR1, handler)


class Ending(Callback):
    """Ends a run after a step from the second on, as a signal does that comes just before it."""

    def __init__(self, step):
        self._step = step

    def after_step(self, run, done):
        if done.step == self._step - 1:
            run._signals.ending = signal.SIGUSR1


def penalised(penalty):
    return models.Task.from_function(lambda y, target: ((y - target) ** 2 + penalty * y * y).sum(axis=1))


def model_of():
    return nn.Sequential(up=nn.Linear(3, 4), norm=nn.BatchNorm(4), head=nn.Linear(4, 1))


def fitted(world, task=models.NUMBERS, path=None, callbacks=(), settings=None, **options):
    """Return the summary of 6 steps, or the exit code."""
    model = model_of()
    trainer = Trainer(
        world, model, task, SAMPLES, optim.AdamW, **{"lr": 0.05, "global_batch": 8, "epochs": 2} | options
    )
    try:
        return mpitrain.fit(trainer, path, callbacks=callbacks, settings=settings, progress="none")
    except SystemExit as end:
        return end.code


def on(ranks, *arguments, **options):
    return virtual.run(lambda world: fitted(world, *arguments, **options), ranks).results[0]


# Trainings without a path

WAYS = {
    "alone": (1, {}),
    "frozen in bf16": (2, {"precision": "bf16", "freeze": "up", "average": 0.5}),
    "sharded": (3, {"shard": "parameters"}),
    "pipeline": (2, {"mesh": "pipeline=2"}),
    "diloco": (2, {"strategy": "diloco(every=2)"}),
    "compressed": (5, {"strategy": partial(mpitrain.parallel.strategy_named("sync", "topk(share=0.5)"))}),
}


@pytest.mark.thorough(except_for=["alone"], one_in=2)
@pytest.mark.parametrize("way", WAYS)
def test_a_training_continues_its_own_folder_and_passes_over_that_of_another_loss(start, way, caplog):
    ranks, options = WAYS[way]
    train = partial(on, ranks, **options)
    expected = [train(penalised(penalty), callbacks=[Ending(0)])["parameters_sha256"] for penalty in (0, 3)]
    start(0)
    before = {*Path("runs").iterdir()}
    train(penalised(0), callbacks=[Ending(2)])
    (first,) = {*Path("runs").iterdir()} - before
    start(1)
    other = train(penalised(3), callbacks=[Ending(0)])
    assert caplog.text.count("fit begins a new run") == 1 and "settings=" in caplog.text
    own = train(penalised(0), callbacks=[Ending(0)])
    assert [own["parameters_sha256"], other["parameters_sha256"]] == expected
    assert own["folder"] == str(first) != other["folder"]


@pytest.mark.parametrize("settings", [None, {"penalty": 0}])
def test_the_result_of_a_finished_run_is_taken_with_the_same_callbacks_or_with_settings(start, settings):
    starts = enumerate([[], [], [KeepBest()]])
    first, same, other = (start(at) or on(1, callbacks=some, settings=settings)["folder"] for at, some in starts)
    assert first == same and (first == other) == (settings is not None)


def test_a_training_that_may_be_another_is_refused_until_settings_name_it(start):
    for settings in None, {"penalty": 0}:
        start(0)
        on(1, callbacks=[Ending(2)], settings=settings)
    start(1)
    with pytest.raises(UsageError, match=r"cannot tell whether runs/.* has this training: .* or settings="):
        on(1, callbacks=[Ending(0)], epochs=3)
    assert on(1, callbacks=[Ending(0)], epochs=3, settings={"penalty": 0})["resumed_at"] == 2


@pytest.mark.thorough
def test_a_training_continues_on_other_ranks(start):
    start(0)
    on(2, callbacks=[Ending(2)], precision="bf16")
    start(1)
    assert on(3, callbacks=[Ending(0)], precision="bf16")["resumed_at"] == 2


def test_a_loss_that_a_callback_changes_continues(start):
    def train(end):
        penalty = 0.0

        class Anneal(Ending):
            def after_step(self, run, done):
                nonlocal penalty
                penalty = done.step / 2
                super().after_step(run, done)

        task = models.Task.from_function(lambda y, target: ((y - target) ** 2 + penalty * y * y).sum(axis=1))
        return on(1, task, callbacks=[Anneal(end)])

    start(0)
    train(2)
    start(1)
    assert train(0)["resumed_at"] == 2


class Noisy:
    """Samples with noise from a generator of their own."""

    count, test_count = 24, 7

    def __init__(self):
        self._draw = np.random.default_rng(0)

    def batch(self, indices):
        return POINTS[indices] + self._draw.random((), np.float32), POINTS[indices, :1]

    def test_batch(self, indices):
        return self.batch(np.arange(7)[indices])


@pytest.mark.thorough
def test_noisy_samples_train_as_outside_a_job_and_continue(start):
    def train(end):
        trainer = Trainer(
            SoloWorld(), nn.Sequential(nn.Linear(3, 1)), models.NUMBERS, Noisy(), lr=0.1, global_batch=8, epochs=2
        )
        with suppress(SystemExit):
            return mpitrain.fit(
                trainer, callbacks=[Ending(end)], save_every=1, settings={"end": bool(end)}, progress="none"
            )

    assert train(0)["parameters_sha256"] == (start(0) or train(0)["parameters_sha256"])
    train(2)
    start(1)
    assert train(9)["resumed_at"] == 2


@pytest.mark.thorough
def test_a_member_of_an_ensemble_takes_its_own_folder_though_that_has_no_checkpoint(start):
    class Killed(Callback):
        def on_start(self, run):
            raise SystemExit(137)

    def member(number, *callbacks):
        weights = dict(
            Trainer(SoloWorld(), model_of(), models.NUMBERS, SAMPLES, lr=0, global_batch=8, seed=number).weights()
        )
        return fitted(SoloWorld(), callbacks=callbacks, settings={"same": 1}, initial=weights)

    expected = member(1)["parameters_sha256"]
    start(0)
    assert member(0)["parameters_sha256"] != expected and member(1, Killed()) == 137
    start(1)
    assert member(1)["parameters_sha256"] == expected


@pytest.mark.thorough
def test_a_training_with_another_schedule_begins_anew(start):
    def train(peak, end):
        return on(1, callbacks=[Ending(end)], lr=lambda step, steps: peak * (1 - step / steps))

    start(0)
    train(0.1, 2)
    start(1)
    assert [train(peak, 0)["resumed_at"] for peak in (0.2, 0.1)] == [0, 2]


# Progress


@pytest.mark.thorough(except_for=["a new folder that is kept"])
@pytest.mark.parametrize(
    ("paths", "steps", "codes"),
    [
        ("aaaa", (2, 4, 6, 8), [75, 75, 75, 75]),
        ("abcd", (2, 4, 6, 8), [75, 75, 138, 138]),
        ("abbb", (2, 2, 4, 6), [75] * 4),
    ],
    ids=["one folder", "dated folders", "a new folder that is kept"],
)
def test_a_job_that_only_begins_again_stops_asking_for_requeues(start, paths, steps, codes):
    found = [
        start(at) or fitted(SoloWorld(), path=paths[at], callbacks=[Ending(steps[at])], epochs=4) for at in range(4)
    ]
    assert found == codes


@pytest.mark.parametrize(("results", "is_stuck"), [("xyz", False), ("xxx", True)])
def test_a_training_that_ends_is_progress_unless_its_result_is_an_old_one(start, results, is_stuck):
    for number, result in enumerate(results):
        start(number)
        JobRecord.current().note("opened", f"run-{number}", 0)
        JobRecord.current().note("left", f"run-{number}", 6, result)
    assert JobRecord.current().is_stuck() is is_stuck


@pytest.mark.thorough
def test_a_study_that_gives_up_its_interrupted_trials_makes_progress(start):
    for number in range(4):
        start(number)
        fitted(SoloWorld(), path=f"whole-{number}", seed=number)
        assert fitted(SoloWorld(), path=f"cut-{number}", callbacks=[Ending(2)]) == 75


def test_the_steps_of_a_start_that_was_killed_count(start):
    for number, entries in enumerate([[("opened", "a", 0)], [("opened", "a", 5), ("left", "a", 5, "")]]):
        start(number)
        for entry in entries:
            JobRecord.current().note(*entry)
    assert JobRecord.current().is_stuck() is False


@pytest.mark.parametrize("line", [b"[1, 2", b"\xff\0", b'"text"', b"[]", b'[0, "opened"]', b'["0", "began"]', b"{}"])
def test_a_damaged_line_of_the_history_is_passed_over(start, line):
    start(0)
    JobRecord.current().note("began")
    with open(JobRecord.current().history, "ab") as history:
        history.write(b"\n" + line)
    start(1)
    JobRecord.current().note("began")
    assert JobRecord.current().is_stuck()


# Options

OPTIONS = 'hidden = [2]\nglobal-batch = 500\nprogress = "none"\nsteps = {}\n'


def steps_of_command(folder="run"):
    with pytest.raises(SystemExit) as end:
        main(["--config", "run.toml", "--folder", folder])
    assert end.value.code == 0
    return json.loads(Path(folder, "summary.json").read_text())["steps"]


@pytest.mark.thorough(except_for=["edited"])
@pytest.mark.parametrize("edit", ["edited", "damaged", "removed"])
def test_a_later_start_keeps_the_options_of_the_first(start, capfd, edit):
    start(0)
    Path("run.toml").write_text(OPTIONS.format(1))
    steps_of_command()
    Path("run.toml").write_text(OPTIONS.format(2) if edit == "edited" else "[")
    if edit == "removed":
        Path("run.toml").unlink()
    start(1)
    assert steps_of_command() == 1
    assert capfd.readouterr().err.count("run.toml has changed since the job began; the job keeps its options") == 1


@pytest.mark.thorough
@pytest.mark.parametrize("folders", ["ab", "aa"])
def test_a_script_may_write_its_options_itself(start, folders):
    for number in (0, 1):
        start(number)
        found = [
            Path("run.toml").write_text(OPTIONS.format(steps)) and steps_of_command(one)
            for steps, one in enumerate(folders, 1)
        ]
        assert found == ([2, 2] if (number, folders) == (1, "aa") else [1, 2])


@pytest.mark.thorough
def test_a_dry_run_changes_nothing_and_a_command_that_comes_later_has_the_first_options_too(start):
    def dry_run():
        with pytest.raises(SystemExit):
            main(["run", "--dry-run", "-n", "1", "--config", "run.toml", "--folder", "a"])

    start(0)
    Path("run.toml").write_text(OPTIONS.format(1))
    dry_run()
    steps_of_command("a")
    Path("run.toml").write_text(OPTIONS.format(2))
    start(1)
    dry_run()
    assert [steps_of_command(folder) for folder in "ab"] == [1, 1]


@pytest.mark.thorough
def test_a_file_that_the_job_has_written_in_this_start_is_read(start, monkeypatch, capfd):
    for number in (0, 1):
        start(number)
        monkeypatch.setenv("SLURM_JOB_START_TIME", str(int(os.stat(".").st_mtime) - 1))
        Path("run.toml").write_text(OPTIONS.format(number + 1))
        assert steps_of_command() == number + 1
    assert "run.toml has changed since the job began; this command reads it as it is now" in capfd.readouterr().err


def submitted(tmp_path, *words, site=""):
    """Return a function that runs the script of `submit` as a job, and returns what it has printed.

    A training runs without a launcher. In the place of a program runs record.py.
    """
    (tmp_path / ".config").mkdir()
    (tmp_path / ".config" / "mpitrain.toml").write_text(site)
    for name in ("scontrol", "scancel", "sbatch", "srun", "sinfo"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$@" >> {name}.asked\n')
        (tmp_path / name).chmod(0o755)
    variables = os.environ | {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    options = {"cwd": tmp_path, "text": True, "timeout": LIMIT, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    command = [sys.executable, "-m", "mpitrain", "submit", "--dry-run", "--no-preflight", *words]
    script = subprocess.run(command, env=variables, check=True, **options).stdout
    (tmp_path / "job.sh").write_text(
        script.replace("-m mpitrain run", "-m mpitrain" if "--config" in words else "record.py")
    )

    def run(job, *arguments):
        job = {"SLURM_JOB_ID": str(job), "SLURM_JOB_NODELIST": "n1"}
        return subprocess.run(["bash", "job.sh", *arguments], env=variables | job, **options).stdout

    return run


@pytest.mark.jobs
@pytest.mark.parametrize("site", ["", "[submit]\nrequeue = false\n"], ids=["requeued", "chained"])
def test_a_job_of_submit_has_the_options_of_that_moment(tmp_path, site):
    (tmp_path / "it's $a.toml").write_text(OPTIONS.format(1) + 'name = "it\'s `a` $b"\n')
    run = submitted(tmp_path, "--config", "it's $a.toml", "--folder", "run", site=site)
    (tmp_path / "it's $a.toml").write_text(OPTIONS.format(2))
    assert "has changed since the job began" in run(7)
    assert json.loads((tmp_path / "run/summary.json").read_text())["steps"] == 1
    assert "it's `a` $b" in (tmp_path / "run/config.toml").read_text()


def test_a_job_of_an_array_of_files_has_their_options_of_that_moment(tmp_path, here):
    for name, steps in ("a.toml", 11), ("b.toml", 12):
        (tmp_path / name).write_text(OPTIONS.format(steps))
    script = here("submit", "--dry-run", "--array", "config=a.toml,b.toml")[1]
    assert re.findall(r'"steps": (\d+)', script) == ["11", "12"]


@pytest.mark.thorough
def test_a_requeued_job_passes_its_finished_stages(here, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    small = "--hidden", 2, "--global-batch", 2500
    stages = [(*small, "--folder", "run", "--steps", steps, "--lr", lr) for steps, lr in ((1, 0.1), (3, 0.01))]
    assert [here(*stage)[0] for stage in (*stages, stages[0])] == [0, 0, 2]
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert [here(*stage)[0] for stage in stages] == [0, 0]
    assert here(*small, "--folder", "run", "--steps", 2, "--lr", 0.5)[0] == 2  # which this job has never trained


@pytest.mark.thorough
def test_a_requeued_job_finds_the_runs_that_it_has_not_named(here, monkeypatch, tmp_path):
    def runs_after(*rates):
        codes = [here("--hidden", 2, "--global-batch", 2500, "--steps", 2, "--lr", lr)[0] for lr in rates]
        assert not any(codes)
        return len(list(tmp_path.glob("runs/*-mlp*")))

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert runs_after(0.1, 0.1, 0.2) == 3
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert runs_after(0.2, 0.1) == 3
    monkeypatch.setenv("SLURM_RESTART_COUNT", "2")
    assert runs_after(0.1, 0.1, 0.2) == 3 and runs_after(0.1, 0.3) == 5


@pytest.mark.jobs
def test_jobs_that_continue_each_other_have_one_record(tmp_path):
    (tmp_path / "own.py").touch()
    (tmp_path / "record.py").write_text(
        "from mpitrain.launch.record import JobRecord\nrecord = JobRecord.current()\n"
        "record.compare_programs(['own.py'])\nprint('record', record.name, record.start)\nexit(75)"
    )
    run = submitted(tmp_path, "own.py", site="[submit]\nrequeue = false\n")
    assert re.findall("record.*|has changed", run(7)) == ["record 7 0"]
    (tmp_path / "own.py").write_text("pass")
    assert (tmp_path / "sbatch.asked").read_text().endswith("job.sh  7 1\n")
    assert re.findall("record.*|has changed", run(8, "", "7", "1")) == ["has changed", "record 7 1"]


def test_a_record_that_another_job_has_left_in_the_environment_does_not_count(start, monkeypatch):
    start(3)
    monkeypatch.setenv(*JobRecord("7", 3, {"/a": {}}).variables.popitem())
    assert JobRecord.current().options == {"/a": {}}
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    assert (JobRecord.current().name, JobRecord.current().options) == ("8", {})


# Signals

STAGES = """
import os, signal, sys, time
import numpy as np
import mpitrain
from mpitrain import data, models, nn

where, name = sys.argv[1:]
x = np.random.default_rng(0).normal(size=(16, 3)).astype(np.float32)

def at(place):
    if where.startswith(place) and (world.rank == world.size - 1 or place == "between"):
        os.kill(os.getpid(), signal.Signals[name])

class Late(mpitrain.callbacks.Callback):
    def after_evaluation(self, run, results):
        at("evaluation")
        if "fails" in where:
            raise KeyError

    def on_end(self, run):
        at("end")

def train(folder, *callbacks):
    samples = data.from_dataset(list(zip(x, x[:, :1])))
    model = nn.Sequential(nn.Linear(3, 1))
    trainer = mpitrain.Trainer(world, model, models.NUMBERS, samples, lr=0.1, global_batch=2, epochs=1)
    mpitrain.fit(trainer, folder, callbacks=callbacks, progress="none")

with mpitrain.init() as world:
    try:
        train("first", Late())
        at("between")
    except KeyError:
        time.sleep(3600 if "long" in where else 0)
    except KeyboardInterrupt:
        if "click" in where:
            sys.exit(1)
        print("caught")
    train("second")
"""


@pytest.mark.jobs
@pytest.mark.parametrize(
    ("ranks", "where", "name", "code"),
    [
        (0, "evaluation", "SIGTERM", 143),
        (0, "evaluation", "SIGINT", 130),
        (2, "evaluation", "SIGUSR1", 75),
        (0, "evaluation fails", "SIGUSR1", 75),
        (2, "end", "SIGUSR1", 75),
        (0, "between", "SIGUSR1", 75),
        (2, "between", "SIGUSR1", 75),
        (0, "between, caught", "SIGUSR1", 75),
        (0, "between, as by click", "SIGUSR1", 75),
        (0, "evaluation fails before long work", "SIGUSR1", 75),
    ],
)
def test_a_signal_is_not_forgotten_at_the_end_of_a_training_nor_after_it(launch, tmp_path, ranks, where, name, code):
    (tmp_path / "stages.py").write_text(STAGES)
    job = launch(ranks, *(["-m", "mpitrain", "run", "-n", "2"] if "," in where else []), "stages.py", where, name)
    out, err = job.communicate(timeout=LIMIT)
    assert (job.returncode, (tmp_path / "second/summary.json").exists()) == (code, False), err
    assert ("caught" in out) == ("caught" in where)


@pytest.mark.jobs
def test_seeded_histories_end_with_their_undisturbed_results():
    count = "12" if FULL else "2"  # `make soak` takes the same seeds, and more
    done = subprocess.run(
        [sys.executable, job_histories.__file__, "--histories", count], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.jobs
def test_the_histories_find_a_training_that_takes_over_another(tmp_path):
    trainings = [{"kind": "unnamed", "differs": "module"}] * 2
    plan = {"trainings": trainings, "interruptions": [(12, "SIGKILL")], "skips": True, "edits": False}
    program = (
        f"import job_histories, {edits.__name__} as edits\nedits.is_same = lambda *_: True\n"
        f"edits.ProgramTrials.other_result = lambda *_: ''\n"
        f"print(job_histories.outcome_of({plan}, {str(tmp_path)!r}))"
    )
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    said = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True)
    assert "exit codes [-9, 0], wrong or missing results ['1']" in said.stdout, said.stderr


# Branches, and the time that is left


def test_the_refusal_of_a_branch_names_its_start(start):
    on(1, path="first")
    trainer = Trainer(SoloWorld(), nn.Sequential(nn.Linear(3, 1)), models.NUMBERS, SAMPLES, lr=0.1, global_batch=8)
    with pytest.raises(
        UsageError, match=r"^a branch from first/checkpoints/3 must be the same run: that was saved with"
    ):
        mpitrain.fit(trainer, "branch", start="first/checkpoints/3")


@pytest.mark.thorough(except_for=["evaluated"])
@pytest.mark.parametrize("step", [2, 3], ids=["within an epoch", "evaluated"])
def test_the_best_weights_of_a_branch_are_no_worse_than_its_start(start, step):
    def train(folder, lr, **more):
        trainer = Trainer(
            SoloWorld(), nn.Sequential(nn.Linear(3, 1)), models.NUMBERS, SAMPLES, lr=lr, global_batch=8, epochs=3
        )
        return mpitrain.fit(trainer, folder, callbacks=[KeepBest()], save_every=1, keep=9, progress="none", **more)

    assert train("first", 0.1)["best"]["step"] > step
    assert train("branch", 30.0, start=f"first/checkpoints/{step}")["best"]["step"] == step
    best, first = (
        mpitrain.load(*one[:1], nn.Sequential(nn.Linear(3, 1)), best=one[1])
        for one in (("branch", True), (f"first/checkpoints/{step}", False))
    )
    np.testing.assert_array_equal(best.predict(POINTS), first.predict(POINTS))


def test_the_time_that_is_left_includes_what_happens_between_steps(start, capfd):
    fitted(SoloWorld(), path="runs/a", callbacks=[Ending(2)], epochs=3)
    fitted(SoloWorld(), path="runs/a", callbacks=[Ending(5)], epochs=3)
    began = os.stat("runs/a/mpitrain.json").st_mtime
    os.utime("runs/a/metrics.jsonl", (began + 360, began + 360))
    with pytest.raises(SystemExit):
        main(["runs"])
    assert "4 steps, 8.0 min" in capfd.readouterr().out


# Sites


@pytest.mark.parametrize(
    ("switch", "version", "is_given"),
    [("hpe_slingshot", "24.05.1", True), ("hpe_slingshot", "22.05.8", False), ("none", "24.05.1", False)],
)
def test_keepers_and_guards_take_no_part_of_slingshot(monkeypatch, switch, version, is_given):
    settings = f"SLURM_VERSION           = {version}\nSwitchType              = switch/{switch}\n"
    monkeypatch.setattr(slurm, "answer", lambda *_: (0, settings))
    monkeypatch.setattr(slurm, "_without_fabric", slurm._without_fabric.__wrapped__)
    assert ("--network=no_vni" in slurm.beside_ranks({}, ["n1", "n2"])) == is_given


@pytest.mark.parametrize(
    ("mount", "state", "is_refused"),
    [
        ("beegfs rw", "RUNNING", True),
        ("lustre rw,localflock", "RUNNING", True),
        ("beegfs rw", "PENDING", False),
        ("gpfs rw", "RUNNING", False),
    ],
)
def test_where_locks_stay_within_a_node_slurm_says_whether_a_folder_is_in_use(
    start, tmp_path, monkeypatch, mount, state, is_refused
):
    (tmp_path / "mounts").write_text(f"disk / ext4 rw 0 0\nserver {tmp_path.resolve()} {mount} 0 0\n")
    monkeypatch.setattr(folder_lock, "MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(slurm, "answer", lambda *_: (0, f"7 {state}\n"))
    start(0)
    with monkeypatch.context() as other_node:
        other_node.setattr(folder_lock.socket, "gethostname", lambda: "another-node")
        other_node.setattr(folder_lock, "_remove", lambda path: None)
        folder_lock.FolderLock(tmp_path).release(False)  # the lock of another node is in nobody's way
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    assert folder_lock.is_locked(tmp_path) == is_refused
    if is_refused:
        with pytest.raises(UsageError, match=r"is still running: .* remove .*\.lock-slurm"):
            fitted(SoloWorld(), path=tmp_path)
