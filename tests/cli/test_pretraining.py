"""The settings of a pretraining: a typed rate, a schedule in steps, betas, sizes, and a fixed sample to evaluate."""

import json
import math
import re
import shutil
import tomllib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import mpitrain
from mpitrain import models, virtual
from mpitrain.device import peak_of
from mpitrain.models.recipe import SIZES, Size
from mpitrain.training.command.config import Config
from mpitrain.training.loop.results import final_mean

TINY = "--model gpt --data web.npy --layers 1 --width 8 --heads 2 --sequence 4 --global-batch 64 --folder run"
OLD = Path(__file__).parents[1] / "released/2c11962/runs/data_parallel"  # --lr 0.05 --global-batch 250


@pytest.fixture
def train(here):
    """Runs the tiny GPT with more options."""
    np.save("web.npy", np.random.default_rng(0).integers(0, 11, 4000))
    return lambda options: here(*TINY.split(), *options.split())


def lines(kind, run="run"):
    return [one for one in map(json.loads, Path(run, "metrics.jsonl").read_text().splitlines()) if one["kind"] == kind]


def stored(name, run="run"):
    return tomllib.loads(Path(run, "config.toml").read_text()).get(name)


def nanogpt_rate(step, peak=6e-4, least=6e-5, warmup=3, steps=20):
    if step < warmup:
        return peak * (step + 1) / warmup
    return least + (peak - least) * (1 + math.cos(math.pi * (step - warmup) / (steps - warmup))) / 2


def test_the_schedule_has_the_typed_rates_and_length_also_after_a_stop(train, here):
    assert train("--lr 6e-4 --min-lr 6e-5 --warmup-steps 3 --schedule-steps 20 --steps 7 --betas 0.9 0.95")[0] == 0
    code, out, _ = here("--resume", "run")
    assert code == 0 and [one["lr"] for one in lines("step")] == pytest.approx(list(map(nanogpt_rate, range(20))))
    assert lines("evaluation")[-1]["step"] == 20  # which ends no epoch
    summary = json.loads(Path("run/summary.json").read_text())
    assert summary["tokens_per_second"] == 4 * summary["samples_per_second"] and "tokens/s" in out


@pytest.mark.parametrize(("options", "rate"), [("", 2 * 3e-3), ("--lr 1e-3", 1e-3), ("--lr 1e-3 --scale-lr", 2e-3)])
def test_only_a_recipes_rate_is_scaled_and_a_run_stores_the_rate_itself(train, options, rate):
    for steps in (1, 2):
        assert train(f"{options} --steps {steps} --schedule constant --warmup-steps 0")[::2] == (0, "")
    assert [one["lr"] for one in lines("step")] == [rate, rate] and (stored("lr"), stored("scale-lr")) == (rate, False)


@pytest.mark.parametrize(
    ("typed", "rate"), [((), 0.05 * 250 / 256), (("--lr", 0.05), 0.05 * 250 / 256), (("--lr", 0.1), 0.1)]
)
def test_a_run_of_an_earlier_release_keeps_its_scaled_rate_until_another_is_typed(here, typed, rate):
    shutil.copytree(OLD, "run")
    for steps in (21, 22):
        assert here("--folder", "run", "--steps", steps, *typed)[0] == 0
    assert [one["lr"] for one in lines("step")[-2:]] == pytest.approx([rate * 40 / 60, rate * 39 / 60])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--lr 1e-4 --min-lr 1e-3", "--min-lr 0.001: expected at most the rate, 0.0001"),
        ("--min-lr 1e-5 --schedule constant", "--min-lr 1e-05: expected a --schedule that falls, such as cosine"),
        ("--betas 0.9", "--betas 0.9: expected two numbers of 0 or more and less than 1"),
    ],
)
def test_settings_that_cannot_hold_are_refused(train, options, text):
    code, _, err = train(options)
    assert (code, err.splitlines()[-1]) == (2, f"mpitrain: {text}")


def test_sizes_that_cannot_hold_are_refused(here):
    assert (
        "--width 100: expected a multiple of the 12 heads"
        in here("--model", "gpt", "--size", "124M", "--width", 100)[2]
    )
    assert "--layers 2: expected --model gpt with it" in here("--layers", 2)[2]


@pytest.mark.parametrize("name", ["124M", "774M", "1558M"])
def test_a_size_has_the_parameters_of_its_name(name):
    parameters = sum(math.prod(one.shape) for one in models.gpt(SIZES[name], 50_257).parameters())
    assert f"{round(parameters / 1e6)}M" == name


def test_a_large_text_is_evaluated_on_a_sample_and_eval_takes_the_same(train, here, monkeypatch):
    monkeypatch.setattr("mpitrain.training.command.train.EVALUATED_TOKENS", 80)
    assert train("--steps 1")[0] == 0
    loss = json.loads(Path("run/summary.json").read_text())["test_loss"]
    assert stored("eval-samples") == 20 and f"20 held-out samples: loss {loss:.4f}" in here("eval", "run")[1]
    assert "99 held-out samples" in here("eval", "run", "--eval-samples", 0)[1]


@pytest.mark.thorough(except_for=["3"])
@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8])
def test_the_sample_is_spread_over_all_held_out_ones_and_is_the_same_on_any_ranks(ranks):
    targets = np.arange(1003, dtype=np.float32)[:, np.newaxis]

    def read(indices):
        return targets[indices], targets[indices]

    samples = SimpleNamespace(count=1003, test_count=1003, batch=read, test_batch=read)
    task = models.Task.from_function(lambda output, target: (0 * output + target).sum(axis=1))

    def program(world, taken):
        with mpitrain.Trainer(
            world, mpitrain.nn.Linear(1, 1), task, samples, lr=0.1, batch=1, eval_samples=taken
        ) as own:
            return own.evaluate().loss

    starts = [2 * part + (1003 - 32) * part // 16 for part in range(16)]
    assert virtual.run(lambda world: program(world, 32), ranks).results[0] == pytest.approx(np.mean(starts) + 0.5)
    assert virtual.run(lambda world: program(world, 2000), ranks).results[0] == pytest.approx(501)


def test_a_large_batch_is_cut_into_microbatches(train, monkeypatch):
    monkeypatch.setattr("mpitrain.training.command.train.BYTES_AT_ONCE", 10 * 4 * (64 * 8 + 8 * 11))  # for 10 samples
    assert train("--steps 1 --virtual 2")[0] == 0 and stored("microbatches") == 4


def test_the_export_takes_the_newest_run_and_has_its_sizes(train, here):
    assert here("checkpoint", "export", "-o", "mine")[0] == 2
    train("--steps 1")
    Path("runs").mkdir()
    shutil.move("run", "runs")
    assert here("checkpoint", "export", "--layout", "transformers", "-o", "mine")[::2] == (
        0,
        "the newest run is runs/run\n",
    )
    config = json.loads(Path("mine/config.json").read_text())
    assert [config[name] for name in ("n_layer", "n_embd", "n_head", "n_positions", "vocab_size")] == [1, 8, 2, 4, 11]


def test_a_gpt_that_is_no_gpt_2_is_not_exported(tmp_path):
    with pytest.raises(mpitrain.UsageError, match="GPT-2 has none"):
        models.save_pretrained(models.gpt(Size(1, 8, 2, 4), experts=2), tmp_path)
    changed = models.gpt(Size(1, 8, 2, 4))
    changed.layers["norm"] = mpitrain.nn.LayerNorm(8, 1e-3)
    with pytest.raises(TypeError, match=r"expected a model from pretrained\(\) or gpt\(\)"):
        models.save_pretrained(changed, tmp_path)


def test_a_subclass_with_the_name_of_its_layer_is_not_exported(tmp_path):
    class LayerNorm(mpitrain.nn.LayerNorm):
        def forward(self, x, call):
            return super().forward(x + x[..., ::-1], call)

    changed = models.gpt(Size(1, 8, 2, 4))
    changed.layers["norm"] = LayerNorm(8)
    with pytest.raises(TypeError, match="with unchanged layers"):
        models.save_pretrained(changed, tmp_path)


def test_a_small_top_p_leaves_only_the_likeliest_token(here):
    here(
        "--model",
        "gpt",
        "--layers",
        1,
        "--width",
        8,
        "--sequence",
        8,
        "--steps",
        1,
        "--eval-samples",
        1,
        "--folder",
        "run",
    )
    greedy, narrow, wide = (
        mpitrain.generate("run", ["a"], max_new_tokens=6, **one) for one in ({"temperature": 0}, {"top_p": 1e-6}, {})
    )
    assert greedy == narrow != wide
    assert here("generate", "run", "--top-p", 2)[::2] == (2, "mpitrain: --top-p 2.0: expected 0 to 1, such as 0.9\n")


def test_the_peak_of_a_gpu_goes_by_its_whole_name():
    names = ["NVIDIA H100 80GB HBM3", "NVIDIA H100 PCIe", "NVIDIA A100-SXM4-40GB MIG 1g.5gb", "NVIDIA RTX A1000"]
    assert [peak_of(name, "bf16") / 1e12 for name in names] == [989, 756, 0, 0]


def test_a_run_is_finished_at_the_end_of_its_schedule(train, here):
    for steps, state in ((60, "stopped"), (70, "finished")):  # an epoch has 15
        assert train(f"--epochs 1 --schedule-steps 70 --steps {steps}")[0] == 0
        assert state in here("runs", ".")[1]


def test_a_gossip_that_began_on_one_rank_takes_longer_steps_on_several(train):
    assert train("--strategy gossip --steps 1")[0] == train("--virtual 2 --steps 2")[0] == 0
    assert any(b"smoothed" in file.read_bytes() for file in Path("run/checkpoints/2").iterdir())


def test_a_sweep_takes_its_rates_as_they_are_also_with_the_options_of_an_old_run(here):
    options = ("--config", OLD / "config.toml", "--run-dir", "runs", "--steps", 1, "--folder", "sweep")
    assert here("sweep", "--vary", "lr=0.1", *options)[0] == 0 and lines("step", "sweep/lr=0.1")[0]["lr"] == 0.1


@pytest.mark.parametrize("compress", [None, "topk"])
@pytest.mark.parametrize("model", [*models.MODELS, "distilbert/distilgpt2"])
def test_diloco_changes_only_a_recipe_that_has_another_optimiser(model, compress):
    usual, found = Config(model=model).recipe, Config(model=model, strategy="diloco", compress=compress).recipe
    if usual.optimiser == "adamw":
        assert found == usual
    else:
        assert (found.optimiser, found.lr, found.weight_decay) == ("adamw", 1e-3, 0.01)


def test_a_stored_sweep_keeps_the_defaults_that_diloco_had_for_a_gpt(train, here):
    sweep = "sweep", *TINY.split(), "--strategy", "diloco", "--schedule-steps", 1, "--vary", "seed=1"
    assert here(*sweep)[0] == 0
    assert (stored("lr", "run/seed=1"), stored("weight-decay", "run/seed=1")) == (2 * 3e-3, 0.1)
    record = json.loads(Path("run/sweep.json").read_text())
    del record["prefers_strategy"]
    Path("run/sweep.json").write_text(json.dumps(record))
    for _ in range(2):  # the sweep writes its record again
        shutil.rmtree("run/seed=1")
        assert here(*sweep)[0] == 0
        assert (stored("lr", "run/seed=1"), stored("weight-decay", "run/seed=1")) == (2 * 1e-3, 0.01)
        assert stored("strategy", "run/seed=1") == "diloco(momentum=0.9)"


@pytest.mark.parametrize("ranks", ["", "--virtual 3 --strategy gossip"])
def test_the_training_loss_is_of_the_last_steps_also_across_an_epoch_and_a_resume(train, here, ranks):
    np.save("web.npy", np.arange(1780) % 11)  # 40 steps an epoch
    assert train(f"--global-batch 10 --lr 0.01 --warmup-steps 0 --steps 40 {ranks}")[0] == 0
    out = here("--resume", "run", "--steps", 41)[1]
    steps, summary = lines("step"), json.loads(Path("run/summary.json").read_text())
    assert [one["epoch"] for one in steps[-3:]] == [1, 1, 2]
    end = np.mean([one["loss"] for one in steps[-3:]])
    assert end < 0.8 * lines("epoch")[0]["train_loss"]
    assert (summary["final_train_loss"], summary["train_loss"]) == pytest.approx((end, steps[-1]["loss"]))
    assert re.search(f"training loss +│ {end:#.4g} ", out)
    del summary["final_train_loss"]  # as in an older run
    Path("run/summary.json").write_text(json.dumps(summary))
    assert here("report", "run", "-o", "run.html")[0] == 0
    assert re.search(rf"training loss(<[^>]*>|\s)+{end:.4g}\b", Path("run.html").read_text())


def test_the_end_is_no_longer_than_an_epoch_and_its_steps_count_by_their_samples():
    steps = [{"loss": 9.0, "samples": 3, "epoch": 1 + step // 2} for step in range(198)]
    steps += [{"loss": 1.0, "samples": 3, "epoch": 100}, {"loss": 5.0, "samples": 1, "epoch": 100}]
    assert final_mean(steps) == 2
