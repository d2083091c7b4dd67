"""`--join`."""

import json
import signal

import numpy as np
import pytest
from deadlines import LIMIT, wait_until

JOIN = "--strategy", "local(every=4)", "--join", "common"


def write_site(path, count, columns=("a", "b", "colour", "label"), flipped=False):
    random = np.random.default_rng(count)
    a, b = random.normal(size=(2, count))
    cells = {
        "a": [f"{one + 5:.6f}" for one in a],
        "b": [f"{one:.6f}" for one in b],
        "colour": random.choice(["red", "green", "blue"], count),
        "label": np.where((a + b > 0) ^ flipped, "yes", "no"),
    }
    path.write_text("\n".join(map(",".join, [columns, *zip(*(cells[name] for name in columns), strict=True)])) + "\n")
    return cells


def metrics(folder):
    text = (folder / "metrics.jsonl").read_text() if (folder / "metrics.jsonl").exists() else ""
    return [json.loads(line) for line in text.splitlines() if line.endswith("}")]


def test_a_member_reads_its_own_table_as_the_run_does_and_all_commands_read_the_folder(here, tmp_path):
    write_site(tmp_path / "north.csv", 200)
    cells = write_site(tmp_path / "south.csv", 900, ("label", "colour", "b", "a"))
    assert here(*JOIN, "--data", "north.csv", "--target", "label", "--epochs", 6, "--steps", 4)[0] == 0
    assert "open to --join, after 1 round" in here("runs", ".")[1]
    assert here("eval", "common")[0] == 0
    assert "with --target label, found --target colour" in here(*JOIN, "--data", "south.csv", "--target", "colour")[2]
    code, out, _ = here(*JOIN, "--data", "south.csv")
    assert code == 0
    assert "epoch 6/6" in out
    assert float(here("eval", "common", "--data", "north.csv")[1].split("accuracy ")[1].split("%")[0]) > 90
    held_out = out.partition("% on ")[2].split()[0]
    assert f" {held_out} held-out samples" in here("eval", "common", "--data", "south.csv")[1]  # not the trained ones
    assert here("predict", "common", "south.csv", "-o", "predicted.csv")[0] == 0
    assert (
        here("checkpoint", "verify", "common")[0]
        == here("checkpoint", "export", "common", "-o", "w.safetensors")[0]
        == 0
    )
    assert "finished" in here("runs", ".")[1]
    assert here("report", "common", "-o", "report.html")[0] == 0
    assert (tmp_path / "report.html").read_text().count("joins, with 1 rank") == 2
    stored = b"".join(path.read_bytes() for path in (tmp_path / "common").rglob("*") if path.is_file())
    assert not any(cell.encode() in stored for cell in cells["a"])


def test_no_file_in_the_folder_is_run_as_code(here, tmp_path):
    assert here(*JOIN, "--steps", 1)[0] == 0
    (code := tmp_path / "common/mine.py").write_text("open('has run', 'w')")
    config = tmp_path / "common/config.toml"
    config.write_text(config.read_text().replace("local(every=4)", str(code)))
    for command in (
        (*JOIN, "--steps", 1),
        ("eval", "common"),
        ("checkpoint", "export", "common"),
        ("report", "common"),
    ):
        assert here(*command)[0] == 0
    assert here("--join", "common")[0] == 2
    assert here("--resume", "common")[::2] == (
        2,
        "mpitrain: common holds a run that jobs join, expected the run of one job; give it as --join, or as "
        "--init-weights of a new run\n",
    )
    assert not (tmp_path / "has run").exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (
            ("--join", "common"),
            "--join: jobs meet once in many steps, so expected --strategy diloco or --strategy local",
        ),
        ((*JOIN, "--folder", "other"), "--folder: expected none with --join"),
        ((*JOIN, "--mesh", "pipeline=2", "--virtual", 2), "expected only data parallel ranks with --join"),
        (("run", "--survive", *JOIN), "--survive: expected none with --join"),
        (("submit", "--jobs", 2, "--dry-run"), "--jobs 2: expected 1 or more, with --join"),
        (("submit", "--jobs", 257, *JOIN), "--jobs 257: expected at most 256"),
    ],
)
def test_what_cannot_join_is_refused_before_there_is_a_folder(here, tmp_path, arguments, words):
    code, _, err = here(*arguments)
    assert (code, err.count("\n")) == (2, 1)
    assert words in err
    assert not (tmp_path / "common").exists()


def test_submit_makes_an_array_of_members(here):
    script = here("submit", "--jobs", 8, "--dry-run", *JOIN)[1]
    assert "#SBATCH --array=0-7\n" in script
    assert "run=${1:-common}\n" in script
    assert '--join "$run"' in script
    assert "--resume" not in script
    assert "#SBATCH --array=0-255\n" in here("submit", "--jobs", 256, "--dry-run", *JOIN)[1]


def test_the_training_loss_of_a_member_is_of_its_last_steps_and_not_of_a_whole_round(here, tmp_path):
    assert here("--strategy", "local(every=20)", "--join", "common", "--schedule-steps", 20, "--hidden", 16)[0] == 0
    summary = json.loads((tmp_path / "common/summary.json").read_text())
    assert summary["final_train_loss"] < 0.9 * summary["train_loss"]


def test_a_member_that_names_no_rate_or_decay_takes_those_of_the_run(here):
    assert here(*JOIN, "--steps", 1, "--lr", 0.03, "--weight-decay", 0.02)[0] == 0
    assert "with --lr 0.03, found --lr 0.04" in here(*JOIN, "--steps", 1, "--lr", 0.04)[2]
    assert here(*JOIN, "--steps", 1)[0] == 0


def test_a_member_needs_no_option_but_the_folder(here, tmp_path):
    write_site(tmp_path / "north.csv", 200)
    own = "--data", "north.csv", "--target", "label", "--hidden", 5, "--optimiser", "lion", "--clip", 2, "--seed", 3
    assert here(*JOIN, *own, "--freeze", "fc1.*", "--epochs", 4, "--global-batch", 20, "--steps", 4)[0] == 0
    assert here("--join", "common", "--batch", 10, "--seed", 1, "--steps", 2)[0] == 0
    assert here("--join", "common")[0] == 0
    summary = json.loads((tmp_path / "common/summary.json").read_text())
    assert (summary["data"], round(summary["epochs"]), summary["global_batch"]) == ("north.csv", 4, 20)


def test_a_shared_folder_cannot_make_a_member_read_its_private_data(here, tmp_path):
    write_site(tmp_path / "north.csv", 200)
    (tmp_path / "north.csv").chmod(0o600)
    (tmp_path / "common").mkdir()
    (tmp_path / "common").chmod(0o2770)
    assert here(*JOIN, "--data", "north.csv", "--steps", 1)[0] == 0
    assert "closed to the others who may write there; if you want" in here("--join", "common")[2]
    assert here("--join", "common", "--data", "north.csv", "--steps", 1)[0] == 0


def test_the_weights_of_a_run_bring_its_model_and_its_data(here, tmp_path):
    (tmp_path / "book.txt").write_text("the king and the queen of this land will come\n" * 400)
    gpt = "--model", "gpt", "--layers", 1, "--width", 16, "--heads", 2, "--sequence", 16, "--data", "book.txt"
    assert here(*gpt, "--schedule-steps", 3, "--folder", "first")[0] == 0
    assert here("--init-weights", "first", *JOIN, "--schedule-steps", 2)[0] == 0
    assert here("--init-weights", "first/weights.safetensors", "--folder", "next", "--schedule-steps", 2)[0] == 0
    first, *others = (json.loads((tmp_path / one / "summary.json").read_text()) for one in ("first", "common", "next"))
    assert [(one["parameters"], one["data"]) for one in others] == [(first["parameters"], "book.txt")] * 2


def test_no_command_scores_the_rows_that_any_site_has_trained_on(here, tmp_path):
    for name, count in ("north", 200), ("south", 300):
        write_site(tmp_path / f"{name}.csv", count)
        assert here(*JOIN, "--data", f"{name}.csv", "--epochs", 9, "--steps", 4, "--seed", count)[0] == 0
    assert here("--join", "common", "--data", "south.csv", "--seed", 1, "--steps", 1)[0] == 0
    assert here("--init-weights", "common", "--epochs", 1, "--folder", "next")[0] == 0
    for name in "north", "south":
        header, *rows = (tmp_path / f"{name}.csv").read_text().splitlines()
        (tmp_path / "sorted.csv").write_text("\n".join([header, *sorted(rows)]) + "\n")
        for command in ("--join", "common"), ("--init-weights", "common"), ("eval", "common"), ("eval", "next"):
            code, _, err = here(*command, "--data", "sorted.csv")
            assert (code, "has trained on many" in err) == (2, True), (name, command)


def test_a_site_that_would_train_on_the_held_out_rows_of_another_is_refused_and_that_one_goes_on(here, tmp_path):
    for site, counts in ("first", (200, 60)), ("second", (150, 50)):
        (tmp_path / site).mkdir()
        for name, count in zip(("train", "val"), counts, strict=True):
            write_site(tmp_path / site / f"{name}.csv", count)
    with (tmp_path / "second/train.csv").open("a") as file:
        file.write((tmp_path / "first/val.csv").read_text().partition("\n")[2])
    assert here(*JOIN, "--data", "first", "--steps", 1)[0] == 0
    assert "would train on many samples that common holds out" in here(*JOIN, "--data", "second")[2]
    assert here("--join", "common", "--steps", 1)[0] == 0


def test_a_site_with_ratings_on_another_scale_is_refused(here, tmp_path):
    rows = np.random.default_rng(0).integers(1, [30, 30, 6], (400, 3))
    for name, factor in ("stars", 1), ("points", 20):
        np.savetxt(tmp_path / f"{name}.csv", rows * [1, 1, factor], "%d", ",", header="user,item,rating", comments="")
    assert here(*JOIN, "--model", "dlrm", "--data", "stars.csv", "--steps", 1)[0] == 0
    assert "ratings from 20 to 100, expected the run's scale" in here("--join", "common", "--data", "points.csv")[2]


def leave(*jobs):
    for job in jobs:
        job.send_signal(signal.SIGUSR1)
    assert [job.communicate(timeout=LIMIT) and job.returncode for job in jobs] == [75] * len(jobs)


@pytest.mark.thorough
def test_real_jobs_come_and_go(launch, mpitrain, tmp_path):
    """Jobs of 1 and 2 ranks begin at once. One is killed, one frozen for a while, and one warned."""
    options = "--strategy", "diloco", "--join", "common", "--epochs", "100000", "--global-batch", "64"
    killed, frozen, warned = (launch(0, "-m", "mpitrain", *options) for _ in range(3))
    pair = launch(0, "-m", "mpitrain", "run", "-n", "2", *options)

    def events(word):
        return [line["event"].split()[0] for line in metrics(tmp_path / "common") if word in line.get("event", "")]

    wait_until(lambda: len(set(events("joins"))) == 4)
    killed.kill()
    frozen.send_signal(signal.SIGSTOP)
    leave(warned)
    wait_until(lambda: metrics(tmp_path / "common")[-1].get("members") == 1 and len(set(events("is missing"))) >= 2)
    frozen.send_signal(signal.SIGCONT)
    wait_until(lambda: metrics(tmp_path / "common")[-1].get("members") == 2)
    code, out, _ = mpitrain("eval", "common")
    assert code == 0
    assert float(out.split("accuracy ")[1].split("%")[0]) > 70
    leave(frozen, pair)


@pytest.mark.thorough
def test_sites_count_by_their_samples(launch, mpitrain, tmp_path):
    """Two small sites have the opposite labels of a large one. The pooled data follow the large one."""
    for name, count in ("large", 3000), ("north", 60), ("south", 61):
        write_site(tmp_path / f"{name}.csv", count, flipped=name != "large")
    options = *JOIN, "--target", "label", "--epochs", "100000"
    assert mpitrain(*options, "--data", "large.csv", "--steps", 1)[0] == 0
    jobs = [launch(0, "-m", "mpitrain", *options, "--data", f"{name}.csv") for name in ("large", "north", "south")]
    wait_until(lambda: sum(line.get("members") == 3 for line in metrics(tmp_path / "common")) > 50)
    scores = [line["test_accuracy"] for line in metrics(tmp_path / "common") if "test_accuracy" in line]
    leave(*jobs)
    assert 0.85 < np.median(scores[-3:]) < 0.99  # the small sites' held-out samples count, too
