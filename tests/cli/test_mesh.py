"""`mpitrain mesh` says what ranks hold, and lists the ways to share a training."""

import json
import re
import shlex
from functools import partial

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.cli.mesh import Planned, mesh
from mpitrain.data import Features
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, mlp
from mpitrain.optim import Adam
from mpitrain.parallel import SHARDED
from mpitrain.parallel.footprint import footprint
from mpitrain.parallel.strategies.buckets import BucketBuffers
from mpitrain.parallel.strategies.maker import Maker
from mpitrain.training.trainer import Trainer

POINTS = np.random.default_rng(0).standard_normal((40, 64)).astype(np.float32)
SAMPLES = Features("points", 64, POINTS, np.arange(40) % 8, POINTS, np.arange(40) % 8)


@pytest.mark.parametrize("shard", SHARDED)
def test_a_rank_holds_what_the_list_says(shard):
    """Four ranks that share a network by each strategy."""

    def numbers(array):
        return sum(room.size for room in array.rooms.values()) if isinstance(array, BucketBuffers) else array.size

    strategy = partial(SHARDED[shard], bucket_bytes=1)

    def main(world):
        model = mlp(64, 8, (64, 64, 64))
        trainer = Trainer(world, model, CLASSES, SAMPLES, Adam, strategy, lr=0.1, global_batch=8)
        trainer.step()
        kept = trainer.strategy
        own = 0 if shard is None else kept.masters.size
        sums = 0 if kept.keeps_gradients else kept.own_gradients.size
        state = sum(array.size for array in trainer.update.optimiser.own.values() if array.ndim)
        return trainer.layout, (own + numbers(kept.values), sums + numbers(kept.gradients), state)

    for layout, found in virtual.run(main, 4).results:
        np.testing.assert_allclose(found, np.divide(footprint(layout, 4, Maker.of(strategy), 2)[:3], 4), atol=8)


LLAMA_3_8B = {
    "model_type": "llama", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
    "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128256, "max_position_embeddings": 8192,
    "rope_theta": 500000.0,
}  # fmt: skip
UNITS = {"B": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40, "s": 1, "ms": 1e-3}
ROW = re.compile(r" *([\d.]+) (\w+) +([\d.,]+) (m?s) +(\d+) % +[\d.]+ \w+  (--mesh .*)")


def listed(out):
    """The bytes, the seconds and the options of each choice."""
    rows = [found for found in map(ROW.fullmatch, out.splitlines()) if found]
    return [(float(row[1]) * UNITS[row[2]], float(row[3].replace(",", "")) * UNITS[row[4]], row[6]) for row in rows]


def folder_with(tmp_path, config, name="model"):
    (tmp_path / name).mkdir()
    (tmp_path / name / "config.json").write_text(json.dumps(config))
    return f"./{name}"


def test_meshes_that_fit_are_listed(capsys):
    mesh(ranks=2)
    out = capsys.readouterr().out
    assert "gpt on 2 ranks, adamw" in out
    meshes = {options.split()[1] for *_, options in listed(out)}
    assert meshes == {"data=2", "data=1,tensor=2", "data=1,pipeline=2", "data=1,sequence=2"}
    mesh(ranks=2, options=Planned(model="dlrm"))
    assert "pipeline" not in capsys.readouterr().out


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [64, 1024])
def test_eight_billion_parameters_need_only_their_config(here, tmp_path, ranks):
    model = folder_with(tmp_path, LLAMA_3_8B, "[bold]llama")
    code, out, err = here(
        "mesh", "--model", model, "-n", ranks, "--network", "cluster", "--memory", "16G", "--global-batch", 512
    )
    assert (code, err) == (0, "")
    assert out.startswith(
        f"./[bold]llama on {ranks:,} ranks, adamw, fp32: 8,030,261,248 parameters, 512 samples of 256"
    )
    sizes, seconds, _ = zip(*listed(out), strict=True)
    assert len(sizes) == 10
    assert 16 * 8.03e9 / ranks < min(sizes) <= max(sizes) <= 16 * 2**30
    assert list(seconds) == sorted(seconds)
    # 6 operations for each token and each parameter but the embedding's (Kaplan et al. 2020), at 50 Gflop/s.
    assert seconds[0] == pytest.approx(6 * 7.5e9 * 512 * 256 / ranks / 50e9, rel=0.25)


@pytest.mark.thorough
def test_the_command_of_the_first_choice_trains(here):
    _, out, _ = here("mesh", "-n", 4, "--network", "ethernet", "--model", "mlp", "--hidden", 64, 32, "--memory", "1M")
    words = shlex.split(out.splitlines()[-1].removeprefix("Train with it: "))
    assert words[:4] == ["mpitrain", "run", "-n", "4"]
    assert " ".join(words).endswith(listed(out)[0][2])
    assert here("train", "--virtual", 4, *words[4:], "--steps", 1)[::2] == (0, "")


@pytest.mark.thorough(except_for=["shard none"])
@pytest.mark.parametrize(
    ("fixed", "holds"),
    [
        ("--shard parameters", lambda options: "--shard parameters" in options and "pipeline" not in options),
        ("--shard none", lambda options: "--shard" not in options),
        ("--microbatches 2", lambda options: "--microbatches 2" in options),
        ("--microbatches 0", lambda options: "--microbatches 0" not in options),  # as in training: the default
        ("--recompute", lambda options: options.endswith("--recompute")),
        ("--pipeline gpipe", lambda options: ("pipeline=" in options) == ("--pipeline gpipe" in options)),
        ("--optimiser lbfgs", lambda options: "tensor" not in options),
        ("--reproducible", lambda options: re.match(r"--mesh data=\d(,pipeline=\d)?( |$)", options)),
        ("--mesh data=2,tensor=2 --global-batch 8", lambda options: options.startswith("--mesh data=2,tensor=2 ")),
    ],
)
def test_options_narrow_the_list(here, fixed, holds):
    found = listed(here("mesh", "-n", 4, "--top", 99, *fixed.split())[1])
    assert len(found) > 2
    assert all(holds(options) for *_, options in found)


def test_snapshots_are_four_times_a_ranks_share_of_the_state(here):
    asked = ("mesh", "--model", "gpt", "--size", "small", "-n", 8, "--mesh", "data=8", "--shard", "parameters")
    asked += ("--global-batch", 8, "--recompute")
    out = here(*asked, "--survive")[1]
    more = listed(out)[0][0] - listed(here(*asked)[1])[0][0]
    assert more == pytest.approx(4 * 12 * 86e6 / 8, rel=0.03) and "mpitrain run -n 8 --survive " in out


@pytest.mark.thorough(except_for=["precision bf16"])
@pytest.mark.parametrize("less", ["--precision bf16", "--optimiser sgd", "--lora 4", "--sequence 16"])
def test_options_that_save_memory(here, tmp_path, less):
    model = folder_with(tmp_path, {"model_type": "gpt2", "n_layer": 2, "vocab_size": 1000})
    asked = ("mesh", "--model", model, "-n", 1, "--microbatches", 1, "--global-batch", 16)
    assert listed(here(*asked, *less.split())[1])[0][0] < 0.95 * listed(here(*asked)[1])[0][0]


@pytest.mark.thorough(except_for=["resnet", "wav2vec2"])
@pytest.mark.parametrize("kind", ["bert", "resnet", "wav2vec2"])
def test_other_families_are_listed(here, tmp_path, kind):
    code, out, _ = here("mesh", "--model", folder_with(tmp_path, {"model_type": kind}), "-n", 2)
    assert code == 0
    assert "--mesh data=2 " in out
    assert "sequence=" not in out


@pytest.mark.thorough
def test_what_nothing_fits_says_would_fit_does(here):
    code, out, err = here("mesh", "-n", 2, "--memory", "6M")
    found = re.fullmatch(
        r"mpitrain: --memory 6M: nothing fits into 6 MiB on each of 2 ranks, expected --memory (\d+)M or more "
        r"\(--mesh [^)]*\); use that much, or -n (\d+)\n",
        err,
    )
    assert (code, out) == (2, "")
    megabytes, ranks = map(int, found.groups())
    asked = [(2, megabytes), (2, megabytes - 1), (ranks, 6), (ranks // 2, 6)]
    assert [here("mesh", "-n", count, "--memory", f"{size}M")[0] for count, size in asked] == [0, 2, 0, 2]


@pytest.mark.gate
@pytest.mark.thorough(except_for=["sequence 9000", "n 13"])
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--memory lots", "--memory lots: expected the memory of a rank, such as 512M or 16G"),
        ("--memory 0G", "--memory 0G: expected the memory of a rank, such as 512M or 16G"),
        ("--top 0", "--top 0: expected 1 or more"),
        ("-n 5000", "--ranks 5000: expected 1 to 4096"),
        ("--global-batch 0", "--global-batch 0: expected 1 or more"),
        ("--microbatches 17", "--microbatches 17: expected at most the 16 samples of a step"),
        ("--model ./model --sequence 9000", "--sequence 9000: expected at most 8192, the positions that the model has"),
        ("--model textcnn", "--model textcnn: expected --data with it, since this model has no data of its own"),
        (
            "--reproducible -n 13",
            "no mesh of 13 ranks suits this model with these options; omit options that limit the mesh, such as "
            "--mesh, --shard, --pipeline or --reproducible, or use -n 12",
        ),
        (
            "-n 65 --network torus",
            "--network torus: 65 ranks on an interconnect for 64: torus 4 x 4 x 4, 1 us and 10 GB/s a link",
        ),
    ],
)
def test_one_line_for_what_is_wrong(here, tmp_path, options, text):
    folder_with(tmp_path, LLAMA_3_8B)
    assert here("mesh", *options.split()) == (2, "", f"mpitrain: {text}\n")


def test_a_mesh_is_drawn(capsys):
    mesh(options=Planned(mesh="pipeline=2,tensor=2"))
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in capsys.readouterr().out.splitlines()]
    drawn = {row[0]: row[1:] for row in rows if len(row) == 5}
    assert drawn["block1"] == ["50", "50", "", ""]
    assert drawn["block4"] == ["", "", "50", "50"]
    assert drawn["embed"] == ["100"] * 4  # whose table is that of the last layer, too
    with pytest.raises(UsageError, match=r"^tensor: 5 ranks cannot share 4 heads$"):
        mesh(options=Planned(mesh="tensor=5"))


def test_ranks_that_a_mesh_leaves_are_data_parallel(here):
    asked = ("mesh", "--model", "mlp", "--network", "cluster", "-n", 8, "--mesh")
    code, out, _ = here(*asked, "pipeline=2")
    assert code == 0 and "mpitrain run -n 8 " in out and "--mesh data=4,pipeline=2" in out
    code, _, err = here(*asked, "data=2,pipeline=2")
    assert code == 2 and "expected -n 4, found 8" in err


@pytest.mark.thorough
def test_reproducible_choices_name_no_microbatches(here):
    code, out, _ = here("mesh", "--model", "mlp", "-n", 3, "--reproducible")
    assert code == 0 and "--reproducible" in out and "--microbatches" not in out
    out = here("mesh", "--model", "mlp", "-n", 16, "--reproducible", "--reproducible-parts", 16)[1]
    assert "--reproducible-parts 16 --mesh data=16" in out


def test_ranks_without_samples_are_planned_where_no_other_mesh_may_shard(here):
    code, out, _ = here(
        "mesh", "--model", "mlp", "-n", 4, "--global-batch", 2, "--shard", "gradients", "--reproducible"
    )
    assert code == 0 and "--mesh data=4 --shard gradients" in out


def test_the_columns_of_a_table_can_be_named(here, tmp_path):
    (tmp_path / "a.csv").write_text("a,t,b\n" + "".join(f"{n / 7},{n % 2},{n / 3}\n" for n in range(50)))
    code, out, _ = here("mesh", "--model", "mlp", "-n", 2, "--data", "a.csv", "--target", "t", "--inputs", "b")
    assert code == 0 and "samples of 1 in a step" in out and "--target t --inputs b" in out


@pytest.mark.thorough
def test_auto_takes_the_smallest_groups_with_which_a_strategy_fits(here):
    """DiLoCo with Adam needs 32 bytes for each of 2 million parameters."""
    words = "--hidden", *[512] * 7, "--global-batch", 8, "--strategy", "diloco", "--steps", 1, "--shard", "parameters"
    code, out, err = here("train", "--virtual", 4, *words, "--mesh", "auto", "--memory", "45M")
    assert code == 0 and "--mesh auto takes --mesh data=2,shard=2 --shard parameters" in out + err


def test_the_pictures_show_the_groups(here):
    assert "replica 1   rank 3  = rank 4  = rank 5" in here("draw", "shard", "-n", 6)[1]
    assert re.search(r"fc1(\W+50){6}\W+fc2", here("mesh", "--model", "mlp", "--mesh", "data=3,shard=2")[1])
