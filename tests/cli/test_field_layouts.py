"""One field in random layouts gives the same samples and the same forecast."""

import contextlib
import io

import numpy as np
import pytest
from labelled_fields import WARNINGS, field, opened, write_randomly

from mpitrain import data
from mpitrain.cli import main
from mpitrain.training.store.checkpoint import newest_in, read_schema

pytestmark = [pytest.mark.thorough, pytest.mark.filterwarnings(*WARNINGS)]


def run_quietly(*words):
    with pytest.raises(SystemExit) as ended, contextlib.redirect_stdout(io.StringIO()):
        main([*map(str, words)])
    assert ended.value.code == 0


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("layouts")
    field().to_netcdf(folder / "plain.nc")
    options = "--target u,t --lead 2 --history 2 --axes level=channel --channels 2 --steps 2 --global-batch 2"
    run_quietly("--data", folder / "plain.nc", *options.split(), "--folder", folder / "run")
    run_quietly("predict", folder / "run", folder / "plain.nc", "--rollout", 2, "-o", folder / "forecast.nc")
    return folder


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("seed", range(40))
def test_any_layout_gives_the_same_samples_and_forecast(trained, tmp_path, seed):
    whole, names = write_randomly(tmp_path / "set", np.random.default_rng(seed))
    axes = {names["level"]: "channel"}
    samples = data.load(tmp_path / "set", schema=read_schema(newest_in(trained / "run")), axes=axes)
    steps = np.concatenate([whole.u.values[..., np.newaxis], np.moveaxis(whole.t.values, 1, -1)], axis=-1)
    np.testing.assert_array_equal(samples.test_inputs[:], np.concatenate([steps[:-4], steps[2:-2]], axis=-1))
    np.testing.assert_array_equal(samples.test_targets[:], steps[4:])

    own = data.load(tmp_path / "set", target="u,t", lead=2, history=2, axes=axes).schema
    scales = [dict(zip(one.targets, one.target_deviation, strict=True)) for one in (own, samples.schema)]
    assert scales[0] == pytest.approx(scales[1]) and own.forecast.lead_time() == "16 hours"

    more = "--rollout", 2, "--axes", f"{names['level']}=channel", "-o", tmp_path / "out.nc"
    run_quietly("predict", trained / "run", tmp_path / "set", *more)
    found, expected = opened(tmp_path / "out.nc"), opened(trained / "forecast.nc")
    found = found.rename({new: old for old, new in names.items() if old not in (new, "time")})
    for name in "ut":
        own = found[name].sortby([axis for axis in ("level", "lat", "lon") if axis in found[name].dims])
        np.testing.assert_allclose(own.transpose(*expected[name].dims), expected[name], rtol=1e-5, atol=1e-6)
        assert own.lat.equals(whole.lat) and own.lon.equals(whole.lon)
    assert whole.sel(time=found.time[:-4]).time.values.tolist() == [
        [*whole.time.values[at::2][:2]] for at in range(4, 15)
    ]
