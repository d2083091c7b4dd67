"""`--mesh auto` takes the first choice of `mpitrain mesh`, says why, and a run continues with it."""

import json
import re
import tomllib

import pytest

from mpitrain.training.checks import capacity

MODEL = ("--model", "mlp", "--hidden", 256, 256, "--global-batch", 32)
VIRTUAL = ("--virtual", 4, "--network", "ethernet")


def stored(tmp_path):
    """The options and the summary of the run in the folder `run`."""
    folder = tmp_path / "run"
    return tomllib.loads((folder / "config.toml").read_text()), json.loads((folder / "summary.json").read_text())


def trained(here, *options):
    code, out, err = here("train", "--folder", "run", *options)
    assert (code, err) == (0, "")
    return out


@pytest.mark.gate
@pytest.mark.thorough
def test_it_takes_the_first_choice_says_why_and_stores_it(here, tmp_path):
    table = here("mesh", *MODEL, "-n", 4, "--network", "ethernet", "--memory", "2M")[1].splitlines()
    first, second = (line[line.index("--mesh") :] for line in table[4:6])
    out = trained(here, *MODEL, *VIRTUAL, "--mesh", "auto", "--memory", "2M", "--steps", 2)
    assert re.search(
        rf"^--mesh auto takes {first}: the fastest choice that fits, [\d.]+ ms a step and [\d.]+ \wiB of 2 MiB on a "
        rf"rank; next is {second}, [\d.]+ ms; plain data parallelism would need [\d.]+ MiB$",
        out,
        re.MULTILINE,
    )
    options, summary = stored(tmp_path)
    assert (options["mesh"], options["chosen"]) == ("auto", first)
    assert first.startswith(f"--mesh {summary['mesh']} ")
    assert summary["mesh"] != "data=4"


@pytest.mark.thorough
def test_given_options_stay(here, tmp_path):
    trained(here, *MODEL, *VIRTUAL, "--mesh", "auto", "--shard", "gradients", "--microbatches", 2, "--steps", 1)
    assert stored(tmp_path)[0]["chosen"].endswith("--shard gradients --microbatches 2")


@pytest.mark.thorough
def test_a_run_keeps_its_choice_on_the_same_ranks_and_plans_again_on_others(here, tmp_path):
    trained(here, *MODEL, *VIRTUAL, "--mesh", "auto", "--memory", "2M", "--steps", 1)
    chosen = stored(tmp_path)[0]["chosen"]
    assert f"--mesh auto keeps {chosen}, " in trained(here, "--mesh", "auto", "--network", "flat", "--steps", 2)
    assert "--mesh auto takes" in trained(here, "--virtual", 3, "--steps", 3)
    assert stored(tmp_path)[1]["ranks"] == 3
    assert "--mesh auto" not in trained(here, "--mesh", "data=3", "--steps", 4)
    assert stored(tmp_path)[0].keys().isdisjoint({"chosen", "memory"})


@pytest.mark.thorough
def test_the_microbatches_of_an_earlier_mesh_are_not_kept(here, tmp_path):
    trained(here, *MODEL, "--virtual", 2, "--mesh", "pipeline=2", "--steps", 1)
    assert stored(tmp_path)[0]["microbatches"] == 8
    trained(here, "--mesh", "auto", "--steps", 2)
    assert "microbatches" not in stored(tmp_path)[0]


@pytest.mark.thorough
def test_a_reproducible_run_has_the_bits_of_one_rank(here, tmp_path):
    same = (*MODEL, "--reproducible", "--reproducible-parts", 4, "--steps", 2)
    trained(here, *same, "--virtual", 6, "--mesh", "auto")
    assert re.fullmatch(r"data=[1-3],pipeline=\d", stored(tmp_path)[1]["mesh"])
    assert here("train", *same, "--folder", "alone")[0] == 0
    alone = json.loads((tmp_path / "alone" / "summary.json").read_text())
    assert stored(tmp_path)[1]["parameters_sha256"] == alone["parameters_sha256"]


@pytest.mark.thorough
def test_batch_norm_gets_microbatches_only_for_its_memory(here):
    asked = ("mesh", "--model", "resnet20", "-n", 2, "--network", "flat", "--top", 99)
    assert set(re.findall(r"--microbatches (\d+)", here(*asked)[1])) == {"1"}
    assert "1" not in re.findall(r"--microbatches (\d+)", here(*asked, "--memory", "6M")[1] or "--microbatches 1")


def test_real_ranks_plan_for_the_memory_that_is_free(here, monkeypatch):
    monkeypatch.setattr(capacity, "limits", lambda: [capacity.Limit("node", "on node7", 1 << 20)])
    code, _, err = here("train", *MODEL, "--mesh", "auto")
    assert code == 2
    assert err.startswith(
        "mpitrain: --mesh auto, with 85% of the memory that is free on node7: nothing fits into 870 KiB"
    )


@pytest.mark.thorough(except_for=["options1"])
@pytest.mark.parametrize(
    ("options", "text"),
    [
        (["--memory", "1G"], "--memory 1G: expected --mesh auto with it"),
        (
            ["--mesh", "auto", "--chosen", "x"],
            "chosen = 'x': expected options as --mesh auto stores them; omit it",
        ),
        (
            ["--mesh", "auto", "--model", "gpt", "--data", "fashion"],
            "--data fashion: images, expected text for model gpt; use other data, or a model for images",
        ),
        (
            ["--mesh", "auto", "--virtual", "3", "--memory", "1K"],
            "--memory 1K: nothing fits into 1 KiB on each of 3 ranks",
        ),
    ],
)
def test_one_line_for_what_is_wrong(here, options, text):
    code, _, err = here("train", *options)
    assert code == 2
    assert err.startswith(f"mpitrain: {text}")
    assert err.count("\n") == 1
    assert "on rank" not in err


@pytest.mark.thorough
def test_a_device_has_its_own_memory(here):
    """The emulated one has 80 GiB."""
    assert " of 68 GiB on a rank" in trained(here, *MODEL, "--mesh", "auto", "--device", "emulated", "--steps", 1)


@pytest.mark.gate
@pytest.mark.thorough
def test_a_strategy_keeps_a_replica_on_each_rank(here, tmp_path):
    trained(here, *MODEL, *VIRTUAL, "--mesh", "auto", "--strategy", "local", "--steps", 1)
    assert stored(tmp_path)[0]["chosen"] == "--mesh data=4 --microbatches 1"


def test_a_job_plans_when_it_starts(here):
    code, out, _ = here(
        "submit", "--nodes", "2-4", "--dry-run", "--model", "gpt", "--mesh", "auto", "--network", "cluster"
    )
    assert code == 0
    assert "--mesh auto --network cluster" in out


@pytest.mark.jobs
def test_on_real_ranks(mpitrain, tmp_path):
    code, out, err = mpitrain(*MODEL, "--mesh", "auto", "--memory", "3M", "--steps", 2, "--folder", "run", ranks=2)
    assert (code, err, out.count("--mesh auto takes")) == (0, "", 1)
    options, summary = stored(tmp_path)
    assert options["chosen"].startswith(f"--mesh {summary['mesh']} ")


@pytest.mark.thorough
def test_a_resume_keeps_typed_microbatches_that_equal_the_stored_ones(here, tmp_path):
    assert here("--hidden", 4, "--virtual", 2, "--microbatches", 4, "--steps", 1, "--folder", "run")[0] == 0
    assert here("--resume", "run", "--mesh", "auto", "--microbatches", 4, "--steps", 2)[0] == 0
    assert "--microbatches 4" in (tmp_path / "run/config.toml").read_text()
