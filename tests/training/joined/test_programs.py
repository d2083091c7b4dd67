"""`fit(trainer, join=folder)`."""

import json
import os
import stat
from functools import partial

import numpy as np
import pytest

import mpitrain
from mpitrain import callbacks, models, nn, virtual
from mpitrain.base.files.access import NOTED, note_source
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError


def points(count=96, seed=0, shift=0.0):
    x = np.random.default_rng(seed).normal(size=(count + 32, 4)).astype(np.float32)
    y = (x[:, 0] + x[:, 1] > 0).astype(np.int64)
    return Features("points", 2, x[32:] + shift, y[32:], x[:32] + shift, y[:32])


def network(width=6):
    return nn.Sequential(nn.Linear(4, width), nn.BatchNorm(width), nn.ReLU(), nn.Linear(width, 2))


def trainer(world=None, model=None, samples=None, strategy="local(every=4)", task=models.CLASSES, **options):
    options = {"lr": 0.1, "global_batch": 16, "epochs": 3, "schedule": "cosine", **options}
    model, samples = model or network(), samples or points()
    return mpitrain.Trainer(world or SoloWorld(), model, task, samples, strategy=strategy, **options)


def join(folder, world=None, callbacks=(), **options):
    return mpitrain.fit(trainer(world, **options), join=folder, callbacks=callbacks, progress="none")


def lines(folder, kind):
    return [one for one in map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()) if one["kind"] == kind]


@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (1, {}),
        (2, {"freeze": "0.*"}),
        pytest.param(3, {"microbatches": 2}, marks=pytest.mark.thorough),
        pytest.param(5, {"device": "emulated"}, marks=pytest.mark.thorough),
        pytest.param(8, {}, marks=pytest.mark.thorough),
    ],
)
def test_a_lone_member_of_local_trains_as_sync(tmp_path, ranks, options):
    def program(world):
        mpitrain.fit(trainer(world, strategy="sync", **options), tmp_path / "sync", progress="none")
        return join(tmp_path / "joined", world, **options)

    summary = virtual.run(program, ranks).results[0]
    expected, found = (mpitrain.load(tmp_path / name, network()).predict(np.eye(4)) for name in ("sync", "joined"))
    np.testing.assert_allclose(found, expected, atol=1e-4)
    assert (summary["steps"], summary["member"]["rounds"]) == (18, 6)


def test_if_all_are_gone_the_next_one_goes_on_with_other_samples_and_the_same_schedule(tmp_path):
    rates, batches = [], []

    class Notes(callbacks.Callback):
        def after_step(self, run, done):
            rates.append(done.lr)
            batches.append(tuple(run.trainer.batches.dealt(done.step - 1, 0).samples))

    for steps in (10, 22, None):
        join(tmp_path, samples=points(960), epochs=1, steps=steps, callbacks=[Notes()])
        assert (tmp_path / "summary.json").exists() == (steps is None)
    np.testing.assert_allclose(rates, 0.05 * (1 + np.cos(np.pi * np.arange(60) / 60)), rtol=1e-6)
    ticketed = [one for batch in (*batches[:10], *batches[15:32], *batches[37:52]) for one in batch]
    assert len(set(ticketed)) == len(ticketed)  # in its first round, a newcomer draws at random
    events = [line["event"].split(" ", 1)[1] for line in lines(tmp_path, "member")]
    assert events[1::2] == ["leaves after 10 steps", "leaves after 22 steps", "leaves after 28 steps"]
    assert set(events[::2]) == {"joins, with 1 rank and 960 samples"}
    assert join(tmp_path, samples=points(960), epochs=1)["steps"] == 0


def test_other_data_get_the_normalisation_of_the_run_and_lengthen_it(tmp_path):
    first, other = points(), trainer(samples=points(160, seed=1, shift=0.5))
    join(tmp_path, samples=first, steps=4)
    mpitrain.fit(other, join=tmp_path, progress="none")
    np.testing.assert_allclose(other.samples.statistics, first.statistics)
    assert sum(line["samples"] for line in lines(tmp_path, "step")) == 3 * (96 + 160)
    inputs = np.eye(4, dtype=np.float32)
    np.testing.assert_allclose(mpitrain.load(tmp_path, network()).predict(inputs), other.predict(inputs), atol=1e-5)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"model": network(7)}, "its members train with .*6.*, found .*7"),
        ({"lr": 0.2}, "lr=0.1, found lr=0.2"),
        ({"schedule_steps": 40}, "epochs=3, found schedule_steps=40"),
        ({"strategy": "local(every=5)"}, "every=4 in the strategy, found every=5"),
        ({"strategy": "diloco(every=4)"}, "outer_lr=1.0 in the strategy, found outer_lr=0.7"),
        ({"optimiser": "adam"}, "SGD as the optimiser, found Adam"),
        ({"replica_weights": "equal"}, "replica_weights='samples', found replica_weights='equal'"),
        ({"strategy": "sync"}, "expected strategy='diloco' or strategy='local'"),
        ({"strategy": "diloco(fragments=2)"}, r"diloco\(fragments=...\): expected none with join="),
        ({"compress": "bf16"}, "compress='bf16': expected none with join="),
        ({"average": 0.9}, "average=0.9: expected none with join="),
        ({"callbacks": [callbacks.KeepBest()]}, "the highest accuracy as the best, found the lowest loss"),
        ({"callbacks": [callbacks.KeepBest("mine")]}, "expected one of loss, accuracy with join="),
    ],
)
def test_another_job_is_refused_by_the_difference(tmp_path, options, words):
    join(tmp_path, steps=1)
    before = sorted(tmp_path.rglob("*"))
    own, others = (
        trainer(**{name: one for name, one in options.items() if name != "callbacks"}),
        options.get("callbacks"),
    )
    strategy = own.strategy
    with pytest.raises(UsageError, match=words):
        mpitrain.fit(own, join=tmp_path, callbacks=others or ())
    assert own.strategy is strategy
    assert sorted(tmp_path.rglob("*")) == before


class Own(nn.Module):
    def __init__(self, activation=np.tanh, scale=1.0):
        self.first, self.norm, self.drop, self.last = nn.Linear(4, 6), nn.BatchNorm(6), nn.Dropout(0.2), nn.Linear(6, 2)
        self._code = lambda x: activation(scale * x)

    def __call__(self, x):
        return self.last(self.drop(self._code(self.norm(self.first(x)))))


def own_task(sign=1):
    return models.Task.from_function(lambda logits, y: -nn.log_softmax(sign * logits)[np.arange(len(y)), y])


@pytest.mark.parametrize("site", [0, 1])
@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        (models.CLASSES, {"model": partial(Own, np.cos)}, "a model that computes other outputs"),
        (models.CLASSES, {"model": partial(Own, scale=-1.0)}, "a model that computes other outputs"),
        (own_task(), {"task": own_task(-1)}, "a task that gives other losses"),
        (models.CLASSES.with_class_weights([1, 1]), {"task": models.CLASSES.with_class_weights([1, 50])}, "a task"),
    ],
)
def test_a_program_that_computes_something_else_is_refused(tmp_path, first, second, words, site):
    join(tmp_path, model=Own(), task=first, steps=4)
    with pytest.raises(UsageError, match=f"found {words}"):
        join(tmp_path, model=second.get("model", Own)(), task=second.get("task", first), samples=points(seed=site))


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_the_same_program_joins_with_other_ranks_data_and_seed_and_after_its_own_steps(tmp_path, precision):
    common = {"task": own_task(), "precision": precision, "epochs": 9}
    founder = trainer(model=Own(), steps=4, **common)
    mpitrain.fit(founder, join=tmp_path, progress="none")
    other = {"samples": points(160, seed=1, shift=9), "seed": 3, "global_batch": 9, "steps": 4}
    assert virtual.run(lambda world: join(tmp_path, world, model=Own(), **common, **other), 3).results[0]["steps"] == 4
    assert join(tmp_path, model=Own(), device="emulated", steps=1, **common)["steps"] == 1
    assert join(tmp_path, model=Own(), init_weights=tmp_path, steps=1, **common)["steps"] == 1


def test_another_loss_or_rate_is_refused_also_after_the_founder_has_loaded_weights(tmp_path):
    mpitrain.fit(trainer(strategy="sync", steps=3), tmp_path / "first", progress="none")
    common = {"task": own_task(), "lr": lambda step, steps: 0.1 * (1 - step / steps), "schedule": None, "steps": 2}
    join(tmp_path / "run", init_weights=tmp_path / "first", **common)
    for other, words in [({"task": own_task(-1)}, "other losses"), ({"lr": lambda step, steps: 0.1}, "other rates")]:
        with pytest.raises(UsageError, match=words):
            join(tmp_path / "run", **common | other)
    assert join(tmp_path / "run", samples=points(160, seed=1), **common)["steps"] == 2  # whose schedule is longer


def test_sites_with_the_same_labels_and_held_out_samples_are_two(tmp_path):
    own = points()
    rows = np.random.default_rng(1).permuted(own.train_inputs, axis=0)  # with the same normalisation
    join(tmp_path, samples=own, steps=4)
    join(tmp_path, samples=Features("points", 2, rows, own.train_targets, own.test_inputs, own.test_targets))
    assert sum(line["samples"] for line in lines(tmp_path, "step")) == 3 * 2 * 96


def test_a_data_set_that_draws_is_one_site_with_any_seed(tmp_path):
    class Noisy(list):
        def __getitem__(self, index):
            x, y = super().__getitem__(index)
            return x + np.random.normal(size=4).astype(np.float32), y

    own = points()
    items = Noisy(zip(own.train_inputs, own.train_targets, strict=True))
    for seed, steps in ((0, 4), (1, None)):
        join(tmp_path, samples=mpitrain.data.from_dataset(items, items), seed=seed, steps=steps)
    assert sum(line["samples"] for line in lines(tmp_path, "step")) == 3 * 96


def test_members_may_differ_in_seed_batch_and_device_but_not_in_frozen_weights(tmp_path):
    join(tmp_path / "all", steps=1)
    assert join(tmp_path / "all", seed=1, global_batch=8, device="emulated")["steps"] == (3 * 96 - 16) // 8
    join(tmp_path / "frozen", steps=1, freeze="0.*")
    with pytest.raises(UsageError, match="certain frozen weights, found others"):
        join(tmp_path / "frozen", seed=1, freeze="0.*")


def test_a_run_is_lengthened_also_after_its_end_and_a_job_with_the_old_length_goes_on(tmp_path):
    join(tmp_path)
    first = (tmp_path / "weights.safetensors").read_bytes()
    assert join(tmp_path, epochs=5, steps=4)["steps"] == 4
    assert not (tmp_path / "summary.json").exists()
    assert join(tmp_path)["steps"] == 2 * 6 - 4
    assert json.loads((tmp_path / "summary.json").read_text())["steps"] == 5 * 6
    assert (tmp_path / "weights.safetensors").read_bytes() != first


@pytest.mark.parametrize(("keeping", "pick"), [((), "accuracy"), ([callbacks.KeepBest("loss", mode="max")], "loss")])
def test_a_run_keeps_its_best_weights_and_as_many_results_as_asked_for(tmp_path, keeping, pick):
    mpitrain.fit(trainer(epochs=6), join=tmp_path, callbacks=keeping, keep=5, progress="none")
    assert len(list((tmp_path / "checkpoints").iterdir())) == 5
    best = max(lines(tmp_path, "epoch"), key=lambda line: (line[f"test_{pick}"], -line["test_loss"]))
    assert json.loads((tmp_path / "summary.json").read_text())["best"]["step"] == best["step"]
    logits = mpitrain.load(tmp_path, network(), best=True).predict((own := points()).test_inputs)
    loss = -nn.log_softmax(logits)[np.arange(32), own.test_targets].mean()
    assert loss == pytest.approx(best["test_loss"], rel=1e-4)


def test_the_best_weights_before_a_new_site_stay_beside_those_of_all(tmp_path):
    join(tmp_path, steps=10)
    before = (tmp_path / "best.safetensors").read_bytes()
    join(tmp_path, samples=points(160, seed=1))
    (kept,) = tmp_path.glob("best-*.safetensors")
    assert kept.read_bytes() == before != (tmp_path / "best.safetensors").read_bytes()


def test_the_best_weights_follow_the_sites_that_stay(tmp_path):
    for samples, steps in (points(), 4), (points(seed=1), 12), (points(), None):
        join(tmp_path, samples=samples, steps=steps, epochs=8, lr=0.01, callbacks=[callbacks.KeepBest()])
    best = json.loads((tmp_path / "summary.json").read_text())["best"]
    assert best["value"] == min(line["test_loss"] for line in lines(tmp_path, "epoch")[-4:])


def test_a_site_whose_data_keep_growing_ends_the_run(tmp_path):
    for count in range(96, 112, 4):
        join(tmp_path, samples=points(count), steps=1)
    join(tmp_path, samples=points(112))
    assert (tmp_path / "summary.json").exists()


def test_a_callback_may_log_any_name(tmp_path):
    logging = type("Logging", (callbacks.Callback,), {"after_step": lambda self, run, done: run.log(event=2.0)})
    join(tmp_path, callbacks=[logging()])
    assert {line["event"] for line in lines(tmp_path, "step")} == {2.0}


def test_a_member_whose_steps_reach_the_end_ends_the_run(tmp_path):
    join(tmp_path, steps=18)
    assert json.loads((tmp_path / "summary.json").read_text())["steps"] == 18


@pytest.mark.parametrize("hook", ["on_start", "after_evaluation", "on_end"])
def test_a_write_that_the_next_result_would_undo_is_refused(tmp_path, hook):
    model = nn.Linear(4, 2)

    def write(self, run, *results):
        model.values["bias"][...] += 1

    with pytest.raises(UsageError, match=f"{hook}: a callback has changed the model"):
        join(tmp_path, callbacks=[type("Writer", (callbacks.Callback,), {hook: write})()], epochs=1, model=model)


def test_the_two_kinds_of_runs_refuse_each_others_folders(tmp_path):
    join(tmp_path / "joined", steps=1)
    mpitrain.fit(trainer(steps=1), tmp_path / "alone", progress="none")
    with pytest.raises(UsageError, match="holds the run of one job"):
        join(tmp_path / "alone")
    for where in ({"path": tmp_path / "joined"}, {"path": tmp_path / "branch", "start": tmp_path / "joined"}):
        with pytest.raises(UsageError, match="holds a run that jobs join"):
            mpitrain.fit(trainer(), **where)


def test_a_damaged_result_is_named_with_the_way_on(tmp_path):
    join(tmp_path, steps=6)
    (file,) = tmp_path.glob("checkpoints/2/0-*")
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(UsageError, match=r"damaged.*remove .*checkpoints/2 to go on"):
        join(tmp_path)
    for path in file.parent.iterdir():
        path.unlink()
    file.parent.rmdir()
    assert join(tmp_path)["steps"] == 18 - 6  # the changes to round 1 are still there


@pytest.fixture
def private_data(tmp_path):
    noted, umask = set(NOTED), os.umask(0o022)
    (data := tmp_path / "data").touch(0o600)
    note_source(data)
    yield
    NOTED.intersection_update(noted)
    os.umask(umask)


def test_a_folder_is_closed_to_those_who_cannot_read_a_members_data(tmp_path, private_data):
    (tmp_path / "old").mkdir(0o755)
    for name in ("new", "old"):
        join(tmp_path / name, steps=1)
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o700


def test_a_group_can_use_and_remove_all_files_of_its_folder(tmp_path, private_data):
    (folder := tmp_path / "group").mkdir()
    folder.chmod(0o2775)
    with pytest.raises(UsageError, match="chmod o-rwx"):
        join(folder)
    folder.chmod(0o2770)
    join(folder, freeze="0.*")
    for path in (one for one in folder.rglob("*") if one.stat().st_size or one.is_dir()):
        assert path.stat().st_mode & 0o070 == (0o070 if path.is_dir() else 0o060), path
