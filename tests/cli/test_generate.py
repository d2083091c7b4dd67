"""A trained gpt writes on."""

import shutil

import pytest

from mpitrain.cli import main


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """The folder of a run of two steps."""
    folder = tmp_path_factory.mktemp("runs")
    with pytest.raises(SystemExit) as ending:
        main(["--model", "gpt", "--sequence", "8", "--steps", "2", "--progress", "plain", "--run-dir", str(folder)])
    assert ending.value.code == 0
    return next(folder.iterdir())


def generated(run, capfdbinary, *options):
    with pytest.raises(SystemExit) as ending:
        main(["generate", str(run), *options])
    out, err = capfdbinary.readouterr()
    return ending.value.code, out, err.decode()


@pytest.mark.thorough
def test_so_many_bytes_after_the_prompt(run, capfdbinary):
    code, out, _ = generated(run, capfdbinary, "--prompt", "If", "--nbytes", "20")
    assert (code, out[:2], len(out)) == (0, b"If", 2 + 20 + 1)


@pytest.mark.thorough
def test_a_seed_is_a_text(run, capfdbinary):
    texts = [generated(run, capfdbinary, "--nbytes", "30", "--seed", seed)[1] for seed in "112"]
    assert texts[0] == texts[1] != texts[2]


@pytest.mark.thorough
def test_a_device_draws_the_same_text(run, capfdbinary):
    on_host, on_device = (generated(run, capfdbinary, "--nbytes", "7", "--device", one) for one in ("cpu", "emulated"))
    assert on_device == on_host and on_host[0] == 0


@pytest.mark.thorough
def test_the_likeliest_byte_is_the_only_one_of_the_top_one(run, capfdbinary):
    sure = [
        generated(run, capfdbinary, "--nbytes", "9", *options)[1]
        for options in (("--temperature", "0"), ("--top", "1"))
    ]
    assert sure[0] == sure[1]


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("--nbytes", "0"), "--nbytes 0: expected 1 or more"),
        (("--temperature", "-1"), "--temperature -1.0: expected 0 or more"),
        (("--top", "0"), "--top 0: expected 1 or more"),
        (("--prompt", ""), "--prompt: expected some text, found none"),
    ],
)
def test_what_cannot_be_asked(run, capfdbinary, options, told):
    assert generated(run, capfdbinary, *options) == (2, b"", f"mpitrain: {told}\n")


@pytest.mark.thorough
def test_a_checkpoint_in_the_place_of_its_run(run, capfdbinary):
    newest = max((run / "checkpoints").iterdir(), key=lambda path: int(path.name))
    code, out, _ = generated(newest, capfdbinary)
    assert code == 0 and out == generated(run, capfdbinary)[1]


def test_what_is_no_run(tmp_path, capfdbinary):
    code, out, err = generated(tmp_path, capfdbinary)
    assert (code, out) == (2, b"")
    assert err == (
        f"mpitrain: {tmp_path}: expected the folder of a run: cannot read {tmp_path}/config.toml: No such file or "
        "directory\n"
    )


@pytest.mark.parametrize(
    ("old", "new", "told"),
    [
        ("sequence = 8", "sequence = 0", "config.toml: --sequence 0: expected 1 or more"),
        ("sequence = 8", "sequence = 9", "checkpoints/2: found (8, 128) for positions.weight, expected shape (9, 128)"),
        ('"nano"', '"huge"', "config.toml: size = 'huge': expected one of nano, small, medium"),
    ],
)  # fmt: skip
def test_a_configuration_that_does_not_fit_is_one_line(run, tmp_path, capfdbinary, old, new, told):
    shutil.copytree(run, tmp_path / "run")
    path = tmp_path / "run" / "config.toml"
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new, 1))
    code, out, err = generated(tmp_path / "run", capfdbinary)
    assert (code, out, err.count("\n")) == (2, b"", 1) and told in err


def test_a_run_of_another_model(tmp_path, capfdbinary):
    with pytest.raises(SystemExit):
        main(["--steps", "1", "--hidden", "4", "--progress", "none", "--run-dir", str(tmp_path)])
    (run,) = tmp_path.iterdir()
    told = f"mpitrain: {run}: a run of model mlp, expected a run of gpt, GPT-2 or Llama\n"
    assert generated(run, capfdbinary)[2] == told
