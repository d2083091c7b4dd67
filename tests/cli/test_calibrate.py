"""`mpitrain calibrate`, on real ranks and on paper. No time is asserted."""

import pytest

from mpitrain.analysis.price import price
from mpitrain.cli import main
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.interconnect import Network, read
from mpitrain.tools.measure.calibration import flat_network
from mpitrain.tools.measure.costs.model import Sample

pytestmark = pytest.mark.thorough


def test_what_is_calibrated_is_a_network(mpitrain, tmp_path):
    code, out, err = mpitrain("calibrate", "--rounds", 1, "--nbytes", "1K,64K", "--out", "c.toml", ranks=2)
    assert (code, err) == (0, "")
    text = (tmp_path / "c.toml").read_text()
    assert text.startswith("# 2 ranks on 1 node, ")
    assert out == f"{text}\nc.toml: use it with mpitrain price --network c.toml\n"
    assert str(read(tmp_path / "c.toml")).startswith("c: flat, ")


ONE_LINE_FAULTS = {
    ("calibrate",): "calibrate: one rank alone sends nothing; start more, with mpitrain run -n 2",
    ("calibrate", "--rounds", "0"): "--rounds 0: expected 1 or more",
    ("calibrate", "--nbytes", "x"): "--nbytes x: expected a number of bytes such as 4096, 64K or 100M",
}


@pytest.mark.parametrize("arguments", ONE_LINE_FAULTS, ids=" ".join)
def test_faults_are_one_line(tmp_path, monkeypatch, capsys, arguments):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as ending:
        main(list(arguments))
    assert (ending.value.code, capsys.readouterr().err) == (2, f"mpitrain: {ONE_LINE_FAULTS[arguments]}\n")


@pytest.mark.parametrize("costs", [(2e-6, 3e-10, 5e-11), (0, 3e-10, 0)])
def test_a_flat_network_is_found_again(costs):
    """Also where least squares alone would find numbers below 0: a disturbed sample draws gamma there."""
    schedules = [
        CATALOGUE["allreduce"][name].schedule(4) for name in ("ring", "recursive_doubling", "halving_doubling")
    ]
    samples = [
        Sample(schedule, nbytes, float(price(schedule, nbytes, Network.flat(*costs))))
        for schedule in schedules
        for nbytes in (1 << 10, 1 << 20)
    ]
    assert flat_network(samples) == pytest.approx(costs)
    disturbed = [*samples[:-1], samples[-1]._replace(seconds=0.8 * samples[-1].seconds)]
    assert min(flat_network(disturbed)) >= 0
