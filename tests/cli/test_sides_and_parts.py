"""--reproducible, --experts and the sequence side, from the command line."""

import json
import re
from pathlib import Path

import pytest

from mpitrain.models.recipe import SIZES, Size

PLANTS = Path(__file__).parents[1] / "released/inputs/plants.csv"
TABLE = ("--data", PLANTS, "--target", "height", "--hidden", 8, "--batch", 2, "--epochs", 2, "--reproducible")


def outcome(run):
    """Return every loss of a run, and the checksum of its parameters."""
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    losses = [(line["step"], name, value) for line in lines for name, value in line.items() if name.endswith("loss")]
    return losses, json.loads((run / "summary.json").read_text())["parameters_sha256"]


@pytest.mark.jobs
def test_the_same_bits_on_real_and_virtual_ranks_and_across_a_resume(mpitrain, tmp_path):
    def train(*arguments, cache, **how):
        code, _, err = mpitrain(*arguments, MPITRAIN_CACHE=str(tmp_path / cache), **how)
        assert (code, err) == (0, "")

    train(*TABLE, "--folder", "one", cache="a", OMP_NUM_THREADS="2", OPENBLAS_NUM_THREADS="2")
    train(*TABLE, "--folder", "virtual", "--virtual", 7, "--bucket-bytes", 16, cache="b")
    train(*TABLE, "--folder", "resumed", "--steps", 3, "--shard", "gradients", "--engine", "mpi", ranks=3, cache="c")
    train("--resume", "resumed", "--steps", 1000, "--mesh", "pipeline=2", "--engine", "auto", "--shard", "none",
          ranks=2, cache="d")  # fmt: skip
    assert outcome(tmp_path / "one") == outcome(tmp_path / "virtual") == outcome(tmp_path / "resumed")
    assert "global-batch = 16\n" in (tmp_path / "resumed/config.toml").read_text()


@pytest.mark.jobs
def test_a_resume_on_another_instruction_set_says_so(mpitrain):
    assert mpitrain(*TABLE, "--folder", "run", "--steps", 1, MPITRAIN_KERNELS="portable")[0] == 0
    code, _, err = mpitrain("--resume", "run", "--steps", 2, MPITRAIN_KERNELS="numpy")
    assert code == 0 and re.search(r"computed on \S+ portable, and continues on \S+ numpy.*: its bits will differ", err)


@pytest.mark.thorough(except_for=["algorithm bruck"])
@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ("--reproducible --strategy adpsgd", "--strategy adpsgd: expected sync with --reproducible"),
        ("--reproducible --compress topk", "--compress topk: expected no compression with --reproducible"),
        ("--reproducible --virtual 3 --algorithm ring", "not proved to sum in the fixed tree on 3 ranks"),
        ("--reproducible-parts 4", "--reproducible-parts 4: expected --reproducible with it"),
        ("--reproducible --reproducible-parts 0", "--reproducible-parts 0: expected 1 to 65536"),
        ("--experts 4", "--experts 4: expected --model gpt with it"),
        ("--model gpt --experts 2 --experts-per-token 3", "--experts-per-token 3: expected at most the 2 of --experts"),
        ("price sequence --algorithm bruck", "--algorithm bruck: expected ring for sequence"),
    ],
)
def test_mistakes(here, arguments, told):
    code, _, err = here(*arguments.split())
    assert code == 2 and told in err and err.count("\n") == 1


@pytest.mark.gate
@pytest.mark.thorough
def test_experts_are_trained_evaluated_and_reported(here, monkeypatch, tmp_path):
    monkeypatch.setitem(SIZES, "nano", Size(layers=2, width=8, heads=2, sequence=8))
    (tmp_path / "text.txt").write_text("".join(f"{n} times {n} is {n * n}\n" for n in range(100)))
    options = "--model gpt --data text.txt --experts 3 --virtual 4 --mesh expert=2,sequence=2 --steps 2 --folder run"
    code, out, _ = here(*options.split())
    assert code == 0 and "load of experts" in out
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    code, out, _ = here("eval", "run")
    samples = int(re.search(r"(\d+) held-out samples", out)[1])
    assert code == 0 and f"loss {summary['test_loss']:.4f}" in out
    assert [(len(counts), sum(counts)) for counts in summary["expert_loads"].values()] == [(3, 2 * 8 * samples)] * 2
    assert here("report", "run")[0] == 0
    first = summary["expert_loads"]["block1.mlp.body.experts"]
    assert f"<td>block1.mlp.body.experts<td>{first[0] / sum(first):.1%}" in (tmp_path / "report.html").read_text()


def test_the_ring_is_drawn_and_priced(here):
    code, out, _ = here("draw", "sequence", "-n", 2)
    assert code == 0 and "rank 0   0 3      0:0 3:0 3:3   3:1 3:2\nrank 1   1 2      1:1 2:1 2:2   1:0 2:0\n" in out
    code, out, _ = here("price", "sequence", "-n", 4, "--nbytes", 4000, "--alpha", 1e-6, "--beta", 1e-9, "--gamma", 0)
    assert re.search(r"forward +│ +6\.00 .*\n.*backward +│ +12\.00", out)  # 3 messages of 1 us and 1,000 bytes
