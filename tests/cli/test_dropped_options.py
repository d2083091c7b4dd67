"""Options that have no effect are dropped, with a word."""

import json
import tomllib

import pytest

SMALL = "--hidden 4 4 --global-batch 8 --progress none --folder run --steps 1"


def options(tmp_path):
    return tomllib.loads((tmp_path / "run/config.toml").read_text())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("before", "after", "dropped"),
    [
        ("--mesh pipeline=2 --pipeline zero_bubble", "--mesh data=2", "--pipeline zero_bubble"),
        ("--shard parameters", "--mesh pipeline=2", "--shard parameters"),
        ("--shard optimiser", "--strategy local", "--shard optimiser"),
        ("--algorithm ring", "--strategy sgp", "--algorithm ring"),
    ],
)
def test_a_resumed_run_drops_what_only_its_old_options_needed(here, tmp_path, before, after, dropped):
    assert here(*f"--virtual 2 {SMALL} {before}".split())[::2] == (0, "")
    code, out, err = here(*f"--resume run --steps 2 {after}".split())
    assert (code, err) == (0, "")
    assert out.startswith(f"{dropped} of the run is dropped: the new options do not go with it\n")
    assert "run continues at step 1 of 2" in out
    assert dropped.split()[1] not in options(tmp_path).values()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("before", "ranks", "note"),
    [
        ("2 --mesh pipeline=2", 3, "--mesh pipeline=2 of the run is dropped"),
        ("2 --mesh pipeline=2 --pipeline zero_bubble", 1, "--mesh pipeline=2 of the run is dropped"),
        ("4 --mesh pipeline=2,tensor=2", 6, "--mesh pipeline=2,tensor=2 of the run becomes --mesh pipeline=2"),
        ("4 --mesh shard=4", 6, "--mesh shard=4 of the run becomes --mesh shard=2"),
        ("4 --mesh data=2,shard=2 --shard optimiser", 5, "--mesh data=2,shard=2 of the run is dropped"),
        ("4 --algorithm torus(rows=2)", 5, "--algorithm torus(rows=2) of the run is dropped"),
        ("4 --network small.toml", 5, "small.toml of the run is dropped"),
    ],
)
def test_what_does_not_fit_the_new_ranks_gives_way(here, tmp_path, before, ranks, note):
    links = 'alpha = "1 us"\nbeta = "1 GB/s"\ngamma = "1 GB/s"\n'
    (tmp_path / "small.toml").write_text(f'topology = "torus"\nshape = [2, 2]\n{links}')
    assert here(*f"--virtual {before} {SMALL}".split())[::2] == (0, "")
    code, out, err = here(*f"--resume run --steps 3 --virtual {ranks}".split())
    assert (code, err) == (0, "") and f"{note}: the new ranks do not go with it\n" in out
    assert here(*f"{SMALL} --folder whole --steps 3".split())[0] == 0
    resumed, whole = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("run", "whole"))
    assert resumed["test_loss"] == pytest.approx(whole["test_loss"], rel=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize("before", ["--strategy gossip", "--strategy local --shard optimiser", "--weights shared"])
def test_replicas_of_shards_go_on_as_single_ranks(here, before):
    assert here(*f"--virtual 4 --network cluster --mesh shard=2 {before} {SMALL}".split())[::2] == (0, "")
    code, out, err = here(*["--resume", "run", "--steps", "3", "--virtual", "3"])
    assert code == 0 and "--mesh shard=2 of the run is dropped" in out, err


@pytest.mark.thorough
def test_a_typed_mesh_does_not_give_way(here):
    assert here(*f"--virtual 2 {SMALL}".split())[0] == 0
    code, _, err = here(*["--resume", "run", "--steps", "2", "--virtual", "3", "--mesh", "pipeline=2"])
    assert code == 2 and "expected 2 ranks, found 3" in err


@pytest.mark.thorough
def test_options_that_are_typed_together_are_still_refused(here):
    assert here(*f"--virtual 2 {SMALL}".split())[0] == 0
    code, _, err = here("--resume", "run", "--steps", 2, "--strategy", "local", "--shard", "optimiser")
    assert code == 2 and "--shard optimiser: expected none with --strategy local" in err


@pytest.mark.thorough
def test_a_run_of_virtual_ranks_continues_on_real_ones(here, mpitrain, tmp_path):
    assert here(*f"--virtual 3 --network cluster {SMALL}".split())[0] == 0
    code, out, err = mpitrain("--resume", "run", "--steps", 2, ranks=2)
    assert (code, err) == (0, "")
    assert out == "--virtual 3 of the run is dropped: it continues on real ranks\nrun continues at step 1 of 2\n"


@pytest.mark.thorough
def test_a_run_of_the_engine_solo_continues_on_several_ranks(here, mpitrain):
    assert here(*f"--engine solo {SMALL}".split())[0] == 0
    code, out, err = mpitrain("--resume", "run", "--steps", 2, ranks=2)
    assert (code, err) == (0, "") and out.startswith("--engine solo of the run is dropped")


def test_momentum_is_ignored_by_an_optimiser_without_it(here, tmp_path):
    code, out, _ = here(*f"{SMALL} --optimiser adamw --momentum 0.9".split())
    assert (code, out) == (0, "--momentum is ignored: adamw does not take it\n")
    assert "momentum" not in options(tmp_path)
