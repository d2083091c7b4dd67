"""Options that have no effect are dropped, with a word."""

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


def test_momentum_is_ignored_by_an_optimiser_without_it(here, tmp_path):
    code, out, _ = here(*f"{SMALL} --optimiser adamw --momentum 0.9".split())
    assert (code, out) == (0, "--momentum is ignored: adamw does not take it\n")
    assert "momentum" not in options(tmp_path)
