"""`mpitrain scale`: what it prints and writes."""

import json
from functools import partial

import pytest


@pytest.fixture
def scale(here, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    return partial(here, "scale")


def test_the_table_of_a_network_worked_out_by_hand(scale, tmp_path):
    """64 images a second are a second a step. Two ranks exchange 553,430,176 bytes in one bucket that is full when
    computing ends: 2 (0.001 + n / 2 / 10^9) = 0.555 s; four: 6 (0.001 + n / 4 / 10^9) = 0.836 s."""
    (tmp_path / "net.toml").write_text("alpha = 0.001\nbeta = 1e-9\ngamma = 0\n")
    code, out, err = scale(
        "--model", "vgg16", "--network", "net.toml", "--ranks", "4", "1..2", "--samples", 64, "--bucket-bytes", "1G"
    )  # fmt: skip
    assert (code, err) == (0, "")
    lines = [line.split() for line in out.splitlines()]
    assert lines[0] == ["net:", "flat,", "1000", "us", "and", "1", "GB/s"]
    assert "\nvgg16: batch 64 for each rank, 64 samples/s alone (5.93 Tflop/s)\n553 MB of gradients\n" in out
    assert ["ranks", "step", "ms", "compute", "exposed", "samples/s", "efficiency", "overlap", "algorithm"] in lines
    assert ["1", "1,000.0", "1,000.0", "0.0", "64", "100.0", "%", "100.0", "%"] in lines
    assert ["2", "1,555.4", "1,000.0", "555.4", "82", "64.3", "%", "64.3", "%", "ring"] in lines
    assert ["4", "1,836.1", "1,000.0", "836.1", "139", "54.5", "%", "54.5", "%", "ring"] in lines
    assert "Horovod" not in out and "- no rank is ever late" in out
    assert max(map(len, out.splitlines()[:8])) <= 80


def test_on_horovods_machine_published_figures_stand_beside_ours(scale):
    code, out, err = scale("--model", "vgg16", "inception3", "--ranks", 512)
    assert (code, err) == (0, "")
    lines = [line.split() for line in out.splitlines()]
    assert ["512", "vgg16", "68", "%", "83.3", "%", "+15.3", "53.6", "%", "-14.4"] in lines
    assert ["512", "inception3", "90", "%", "94.2", "%", "+4.2", "84.7", "%", "-5.3"] in lines
    assert "- buckets of 64 MiB (Horovod, docs/tensor-fusion)" in out
    assert out.count("\n- ") == 16


@pytest.mark.parametrize(
    ("options", "gone"),
    [
        (("--cycle", "0.02"), {"a bucket is sent when it is full"}),
        (("--algorithm", "ring", "--bucket-bytes", "1M"), {"buckets of 64 MiB"}),
        (
            ("--speed", "1e12", "--batch", "8"),
            {"a GPU alone trains", "resnet50 and gpt2 run", "64 images", "8 sequences"},
        ),
    ],
)
def test_what_an_option_decides_is_no_longer_assumed(scale, options, gone):
    usual, out = (scale("--model", "vgg16", "--ranks", 1, *more)[1] for more in ((), options))
    left = set(usual.splitlines()) - set(out.splitlines())
    assert {line for line in left if line.startswith("- ")} == {
        line for line in usual.splitlines() if line.startswith(tuple(f"- {start}" for start in gone))
    }


def test_a_range_doubles_and_ends_with_its_end(scale):
    out = scale("--model", "vgg16", "--network", "flat", "--ranks", "3..20", "7,1")[1]
    assert [int(line.split()[0]) for line in out.splitlines() if line[:6].strip().isdigit()] == [1, 3, 6, 7, 12, 20]


def test_what_the_file_says_of_trouble_is_told_not_to_count(scale, tmp_path):
    (tmp_path / "net.toml").write_text("alpha = 0\nbeta = 0\ngamma = 0\nspeeds = { 1 = 0.5 }\n")
    out = scale("--model", "vgg16", "--network", "net.toml", "--ranks", 2)[1]
    assert "- speeds, stragglers and faults in the interconnect's file are ignored (not modelled)" in out


def test_all_numbers_are_written(scale, tmp_path):
    assert scale("--model", "resnet101", "--ranks", "1,512", "--json", "scale.json")[0] == 0
    written = json.loads((tmp_path / "scale.json").read_text())
    one, many = written["models"]["resnet101"]
    assert (one["ranks"], one["efficiency"], one["exposed_s"]) == (1, 1, 0)
    assert many["computing_s"] == pytest.approx(64 / 119.4)
    assert many["step_s"] == pytest.approx(many["computing_s"] + many["exposed_s"])
    assert many["efficiency"] == pytest.approx(many["computing_s"] / many["step_s"])
    assert many["samples_a_second"] == pytest.approx(512 * 64 / many["step_s"])
    assert [(found["ranks"], found["published"]) for found in written["published"]][1:] == [(128, 0.9), (512, 0.9)]
    assert ["buckets of 64 MiB", "Horovod, docs/tensor-fusion"] in written["assumptions"]


@pytest.mark.thorough
def test_the_cheapest_algorithm_is_named(scale):
    out = scale("--model", "resnet50", "--network", "flat", "--ranks", 4096, "--algorithm", "auto")[1]
    (line,) = [line for line in out.splitlines() if line.startswith("  4096")]
    assert line.split()[-1] in ("halving_doubling", "circulant")  # equal rounds and bytes at a power of two


def test_a_bound_is_marked_as_one(scale):
    told = "- ≤: an upper bound, as if all ranks that can share a link always did (analysis/price)"
    shared = scale("--model", "resnet50", "--ranks", 16, "--algorithm", "swing")[1]
    assert "% ≤ swing" in shared and told in shared
    flat = scale("--model", "resnet50", "--ranks", 16, "--algorithm", "swing", "--network", "flat")[1]
    assert "% swing" in flat and told not in flat


@pytest.mark.thorough
@pytest.mark.parametrize("network", ["horovod", "flat"])
def test_the_picture_names_what_is_drawn(scale, tmp_path, network):
    pytest.importorskip("matplotlib")
    code, _, err = scale("--model", "vgg16", "--network", network, "--ranks", "1..64", "--plot", "scale.svg")
    assert (code, err) == (0, "")
    picture = (tmp_path / "scale.svg").read_text()
    texts = ["How far training scales", "vgg16", "without overlap", "published by Horovod"]
    assert [text in picture for text in texts] == [True, True, True, network == "horovod"]
