"""Kept checkpoints, branches, settings, folders that nobody names, profiles, and the time for data."""

import hashlib
import json
import math
import re
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from combination_models import MODELS, TASKS, Drawn

import mpitrain
from mpitrain import Trainer, UsageError, data, models, nn, optim, virtual
from mpitrain.cli import main
from mpitrain.engines.solo import SoloWorld
from mpitrain.parallel.mesh import sides_of

POINTS = np.random.default_rng(0).standard_normal((47, 5)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0) * 1
SAMPLES = data.Features("signs", 2, POINTS, LABELS, POINTS[:7], LABELS[:7])


def small():
    return nn.Sequential(fc1=nn.Linear(5, 9), drop=nn.Dropout(0.1), fc2=nn.Linear(9, 2))


def trainer_on(world, model=small, samples=SAMPLES, **options):
    options = {"lr": 0.02, "global_batch": 16, "epochs": 4} | options
    return Trainer(world, model(), models.CLASSES, samples, optim.AdamW, **options)


def fitted(folder, ranks=1, options=None, **more):
    def program(world):
        return mpitrain.fit(trainer_on(world, **options or {}), folder, **{"progress": "none", "keep": 9} | more)

    return virtual.run(program, ranks).results[0]


def steps_in(folder):
    return [
        one for one in map(json.loads, Path(folder, "metrics.jsonl").read_text().splitlines()) if one["kind"] == "step"
    ]


def contents(folder):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.fixture
def command(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(line, code=0):
        with pytest.raises(SystemExit) as ended:
            main(line.split())
        said = capsys.readouterr()
        assert ended.value.code == code, said
        return said.err if code else said.out

    return run


@pytest.mark.thorough
def test_a_step_of_8_ranks_is_repeated_on_one_process_to_the_bit(tmp_path):
    exact = {"reproducible": True}
    whole = fitted(tmp_path / "cluster", 8, exact)
    before = contents(tmp_path / "cluster")
    trainer = trainer_on(SoloWorld(), **exact)
    found = mpitrain.fit(trainer, tmp_path / "desk", start=tmp_path / "cluster/checkpoints/6", progress="none")
    assert found["parameters_sha256"] == whole["parameters_sha256"] and found["resumed_at"] == 6
    assert [one["loss"] for one in steps_in(tmp_path / "desk")] == [
        one["loss"] for one in steps_in(tmp_path / "cluster")
    ]
    assert contents(tmp_path / "cluster") == before


@pytest.mark.thorough
@pytest.mark.parametrize("frozen", [(), ["fc1"]], ids=str)
def test_a_branch_continues_by_the_same_words_without_its_origin(tmp_path, monkeypatch, frozen):
    monkeypatch.setattr("mpitrain.parallel.frozen.CONSTANT_FROM", 1)
    options, start = {"freeze": frozen, "lr": 0.001}, tmp_path / "old/checkpoints/3"
    fitted(tmp_path / "old", 2, {"freeze": frozen})
    expected = fitted(tmp_path / "whole", 3, options, start=start)
    fitted(tmp_path / "new", 3, options | {"steps": 7}, start=start)
    with pytest.raises(UsageError, match=r"new holds a run that has branched from .*3, expected a new folder"):
        fitted(tmp_path / "new", 1, options, start=tmp_path / "old/checkpoints/6")
    with pytest.raises(UsageError, match="old holds a run that began by itself"):
        fitted(tmp_path / "old", 1, options, start=start)
    shutil.rmtree(tmp_path / "old")
    found = fitted(tmp_path / "new", 3, options, start=start)
    assert (found["resumed_at"], found["parameters_sha256"]) == (7, expected["parameters_sha256"])
    assert [one["lr"] for one in steps_in(tmp_path / "new")] == [0.02] * 3 + [0.001] * 9


def test_a_kept_checkpoint_serves_as_a_run_but_is_never_written_to(tmp_path):
    fitted(tmp_path / "run")
    short, kept = fitted(tmp_path / "short", options={"epochs": 2}), tmp_path / "run/checkpoints/6"
    assert trainer_on(SoloWorld(), initial=kept).evaluate().loss == pytest.approx(short["test_loss"], abs=1e-6)
    found, expected = (mpitrain.load(one, small()).predict(POINTS) for one in (kept, tmp_path / "short"))
    np.testing.assert_array_equal(found, expected)
    with pytest.raises(UsageError, match=r"has no checkpoint of step 7, expected one that it has kept: 3, 6, 9, 12$"):
        mpitrain.load(kept.with_name("7"), small())
    with pytest.raises(UsageError, match=r"6: a checkpoint, expected the folder of a run; .* start="):
        fitted(kept)
    with pytest.raises(UsageError, match="one checkpoint, expected the folder of its run for the best"):
        mpitrain.load(kept, small(), best=True)


@pytest.mark.thorough
def test_commands_take_a_kept_checkpoint_and_branch_from_it(command, tmp_path):
    np.savez("signs.npz", features=POINTS, labels=LABELS)
    words = "--data signs.npz --hidden 4 --global-batch 16 --epochs 4 --keep 9 --reproducible"
    command(f"{words} --folder runs/a")
    command(f"{words} --steps 6 --folder runs/short")
    before = contents("runs/a")
    for line in "eval {}", "predict {} signs.npz", "checkpoint export {} -o out.safetensors":
        kept, exported = command(line.format("runs/a/checkpoints/6")), contents(".").get(Path("out.safetensors"))
        assert (kept, exported) == (command(line.format("runs/short")), contents(".").get(Path("out.safetensors")))
    assert "add --folder NEW" in command("--resume runs/a/checkpoints/6", 2)
    command("--resume runs/a/checkpoints/6 --folder runs/same")
    for more in "--steps 8", "":
        command(f"--resume runs/a/checkpoints/6 --folder runs/slow --lr 0.001 {more}")
        listing = command("runs")
        assert not more or re.search(r"stopped, saved at step 8", listing)
    hashes = [json.loads(Path(f"runs/{one}/summary.json").read_text()) for one in ("a", "same", "slow")]
    assert hashes[0]["parameters_sha256"] == hashes[1]["parameters_sha256"] and hashes[2]["resumed_at"] == 8
    assert re.search(r"runs/slow .* lr=0.001 .*losses unlike a's from step 8", listing)
    assert contents("runs/a") == before
    script = command("submit --dry-run --resume runs/a/checkpoints/6 --folder runs/job")
    assert "--resume runs/a/checkpoints/6" in script and "runs/job" in script


def test_runs_and_the_report_show_what_differs(command, caplog):
    class Fail(mpitrain.callbacks.Callback):
        def after_step(self, run, done):
            if done.step == 8:
                raise KeyError

    fitted("runs/a", settings={"noise": {"kind": "<b>", "size": np.float32(0.5)}, "act": np.tanh})
    with pytest.raises(KeyError):
        settings = {"noise": {"kind": "<b>", "size": 2}, "act": np.tanh}
        fitted("runs/b", options={"lr": 0.5}, settings=settings, callbacks=[Fail()])
    a, b = command("runs").splitlines()[1:]
    assert "Sequential" in a and a.endswith("lr=0.02 noise.size=0.5")
    assert re.search(r"  5 steps, [\d.]+ s +lr=0.5 noise.size=2; losses unlike a's from step 2$", b)
    command("report runs/a runs/b")
    page = Path("report.html").read_text()
    assert "first differ at step 2" in page and "<td>noise.size<td>0.5<td>2" in page and "<td><b>" not in page
    fitted("runs/b", options={"lr": 0.5}, settings={"noise": {"size": 3}})
    assert "the setting noise.size=2 has changed to 3" in caplog.text
    with pytest.raises(UsageError, match="expected a dict of values by name"):
        fitted("runs/c", settings=[1])


@pytest.mark.thorough
def test_a_folder_that_nobody_names_is_new_unless_the_job_is_requeued(command, monkeypatch):
    def program(*noises):
        return [fitted(None, options={"epochs": 1}, settings={"noise": noise})["folder"] for noise in noises]

    assert len({*program(0), *program(0)}) == 2
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    first = program(0, 1)
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert program(1, 0) == first[::-1] and len(set(first)) == 2
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    assert program(0)[0] not in first


@pytest.mark.thorough
@pytest.mark.parametrize(("before", "after"), [((1, 2), (2, 3)), ((1,), (1, 2))], ids=["skipping", "repeating"])
def test_trainings_that_look_alike_never_continue_each_other(command, monkeypatch, before, after):
    def hashes(factors):
        found = []
        for factor in factors:
            task = models.Task.from_function(lambda y, _, factor=factor: (factor * y * y).sum(axis=1))
            trainer = Trainer(SoloWorld(), small(), task, SAMPLES, lr=0.02, global_batch=16, steps=2)
            found.append(mpitrain.fit(trainer, progress="none")["parameters_sha256"])
        return found

    expected = hashes(after)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    hashes(before)
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert hashes(after) == expected and len(set(expected)) == 2


@pytest.mark.thorough
def test_a_branch_knows_its_origin_by_its_content_and_takes_its_best_weights(command, caplog):
    best = [mpitrain.callbacks.KeepBest("loss")]
    origins = [fitted(f"{seed}/run", options={"epochs": 2, "lr": 0.02 + seed / 99}, callbacks=best) for seed in (0, 1)]
    worse = {"options": {"lr": 30.0}, "callbacks": best}
    assert fitted("late", start="0/run/checkpoints/6", **worse)["best"] == origins[0]["best"]
    with pytest.raises(mpitrain.UsageError, match="late holds a run that has branched from another checkpoint, 0/run"):
        fitted("late", start="1/run/checkpoints/6", **worse)
    assert fitted("early", start="0/run/checkpoints/3", **worse)["best"]["step"] == 3
    assert "is of step 6, after the branch: its best weights are the best from step 3 on" in caplog.text
    with pytest.raises(mpitrain.UsageError, match="the run ends at step 3, expected steps that are left for a branch"):
        fitted("short", options={"epochs": 1}, start="0/run/checkpoints/6")


@pytest.mark.thorough
def test_a_branch_that_has_not_saved_itself_forgets_its_options(command):
    command("--model mlp --hidden 4 --steps 4 --save-every 2 --folder a --progress none")
    with np.errstate(all="ignore"):
        command("--resume a/checkpoints/2 --folder b --steps 4 --lr 1e38", 1)
    command("--resume a/checkpoints/2 --folder b --steps 4")
    assert len({json.loads(Path(one, "summary.json").read_text())["parameters_sha256"] for one in "ab"}) == 1


def test_a_file_of_the_user_with_the_name_of_ours_is_kept(tmp_path):
    (tmp_path / "mpitrain.json").write_text("{}")
    fitted(tmp_path, options={"steps": 1})
    assert (tmp_path / "mpitrain-given-1.json").read_text() == "{}"


@pytest.mark.thorough
@pytest.mark.parametrize("clip", [math.inf, 0.01])
@pytest.mark.parametrize(("mesh", "shard"), [("data=1", None), ("data=3", "gradients"), ("pipeline=2", None)])
def test_the_metrics_have_the_norm_of_the_gradient(tmp_path, mesh, shard, clip):
    trainer = trainer_on(SoloWorld())
    trainer.step()
    fitted(tmp_path, math.prod(sides_of(mesh).values()), {"steps": 1, "mesh": mesh, "shard": shard, "clip": clip})
    norm = np.linalg.norm(np.concatenate([one.ravel() for one in trainer.gradients().values()]))
    assert steps_in(tmp_path)[0]["gradient_norm"] == pytest.approx(norm, rel=1e-5)


def test_a_program_may_still_log_the_names_of_newer_fields(tmp_path):
    class Log(mpitrain.callbacks.Callback):
        def after_step(self, run, done):
            run.log(**{"gradient_norm": -1, "data_seconds": -2} if done.step % 2 else {})

    fitted(tmp_path, options={"steps": 3}, callbacks=[Log()])
    assert [one.get("gradient_norm") for one in steps_in(tmp_path)] == [-1, None, -1]

    class LogLate(mpitrain.callbacks.Callback):
        def after_evaluation(self, run, held_out):
            run.log(gradient_norm=-3)

    fitted(tmp_path / "late", options={"epochs": 2}, callbacks=[LogLate()])
    lines = map(json.loads, (tmp_path / "late" / "metrics.jsonl").read_text().splitlines())
    assert [one["gradient_norm"] for one in lines if "gradient_norm" in one] == [-3, -3]


def test_the_wait_for_data_is_a_part_of_computing_with_its_own_key(command):
    def program(world):
        class Slow(data.Features):
            def batch(self, indices):
                world.sleep(3.0 * world.rank)
                return super().batch(indices)

        samples = Slow("slow", 2, POINTS, LABELS, POINTS[:7], LABELS[:7])
        return mpitrain.fit(trainer_on(world, samples=samples, epochs=1), "run", progress="none")

    summary = virtual.run(program, 2).results[0]
    assert summary["data_seconds"] == pytest.approx(3 * 3.0 / 2) == pytest.approx(summary["computing_seconds"], 0.01)
    events = json.loads(Path("run/timeline.json").read_text())["traceEvents"]
    assert {(one["pid"], round(one["dur"])) for one in events if one["name"] == "data"} == {(1, 3_000_000)}
    command("report run")
    assert "For 100% of that time it waited for its data" in Path("report.html").read_text()


def test_a_profile_has_the_operations_and_the_memory_of_each_layer(command, monkeypatch):
    """The clock advances only in one module: by 1 s in its forward, and by 2 s in its backward."""
    now = [0.0]

    @nn.custom_gradient
    def slow(x):
        def pull(dy):
            now[0] += 2
            return dy

        now[0] += 1
        return x + 0, pull

    class Gate(nn.Module):
        def __call__(self, x):
            return np.tanh(slow(x))

    class Net(nn.Module):
        def __init__(self):
            self.up, self.gate, self.down = nn.Linear(5, 9, bias=False), Gate(), nn.Linear(9, 2, bias=False)

        def __call__(self, x):
            return self.down(self.gate(self.up(x)))

    def clock():
        now[0] += 1e-6
        return now[0]

    monkeypatch.setattr("mpitrain.nn.profile.time", type("time", (), {"perf_counter": staticmethod(clock)}))
    fitted("run", options={"model": Net, "global_batch": 47, "epochs": 9}, profile=True)
    rows = {row[0]: row[2:] for row in json.loads(Path("run/mpitrain.json").read_text())["profile"][0]}
    assert rows["gate"][:2] == pytest.approx([1, 2], abs=1e-3) and sum(rows["(the model)"][:2]) < 1e-3
    assert (rows["up"][2], rows["down"][2]) == (2 * 2 * 47 * 5 * 9, 3 * 2 * 47 * 9 * 2)
    assert (rows["up"][3], rows["gate"][3] + rows["down"][3]) == (4 * 47 * 5, 4 * 47 * 9)
    command("report run")
    assert "<td>gate (Gate)" in Path("report.html").read_text()


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("gpt", {"mesh": "pipeline=2,tensor=2", "pipeline": "zero_bubble", "microbatches": 2}),
        ("module", {"mesh": "data=2", "shard": "parameters", "recompute": True}),
        ("experts", {"mesh": "expert=2,sequence=2"}),
        ("fields", {"mesh": "space=3"}),
        ("subclasses", {"mesh": "pipeline=2", "reproducible": True}),
        ("lora", {"mesh": "data=2", "strategy": "adpsgd"}),
    ],
    ids=str,
)
def test_a_profile_changes_no_bit(tmp_path, capsys, name, options):
    def program(profile, world):
        kind = MODELS[name]
        given = kind.build(False), TASKS[kind.data], Drawn(kind.data, True)
        trainer = Trainer(world, *given, lr=0.05, global_batch=6, **options)
        return mpitrain.fit(trainer, tmp_path / str(profile), profile=profile)["parameters_sha256"]

    sides = sides_of(options["mesh"])
    assert len({virtual.run(partial(program, one), math.prod(sides.values())).results[0] for one in (False, True)}) == 1
    assert capsys.readouterr().out.count("by layer") == sides.get("pipeline", 1)
