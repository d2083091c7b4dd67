"""Data with a time axis, against xarray and cftime: joining, gaps, simulations, the hold-out, and what is refused."""

import os
from itertools import product

import h5py
import numpy as np
import pytest

from mpitrain.data import Batch, Schema, load
from mpitrain.data.readers.simulations import file_sets
from mpitrain.data.readers.simulations.calendars import Clock
from mpitrain.errors import UsageError

pytestmark = pytest.mark.filterwarnings(
    "ignore:numpy.ndarray size changed",  # of netCDF4's wheel
    "ignore:Setting the shape on a NumPy array",
    "ignore:Consolidated metadata",
    "ignore:this date/calendar/year zero convention",
)
thorough = pytest.mark.thorough
CALENDARS = ["standard", "proleptic_gregorian", "julian", "noleap", "all_leap", "360_day"]


def write(path, times, run=0, units="s", grid=(3, 4), x=None, **more):
    """Write a file whose field h is 1000 * run + time, with named axes as NetCDF has them. `more`: (axes, values)."""
    path.parent.mkdir(parents=True, exist_ok=True)
    times, space = np.asarray(times), ("z", "y", "x")[-len(grid) :]
    h = 1000.0 * run + np.nan_to_num(times).reshape(-1, *[1] * len(grid)) + np.zeros(grid)
    variables = {name: one for name, one in ({"h": (("time", *space), h)} | more).items() if one is not None}
    with h5py.File(path, "w") as file:
        for axes, values in variables.values():
            for axis, size in zip(axes, np.shape(values), strict=True):
                if axis not in file:
                    own = {"time": times, "x": x}.get(axis)
                    file.create_dataset(axis, data=np.arange(size) if own is None else own).make_scale(axis)
        if "time" in file:
            file["time"].attrs["units"] = units
        for name, (axes, values) in variables.items():
            for dimension, axis in zip(file.create_dataset(name, data=values).dims, axes, strict=True):
                dimension.attach_scale(file[axis])


def steps_of(samples):
    """The values of h in each sample, inputs and then targets: of those to train on, and of those held out."""
    parts = (samples.train_inputs, samples.train_targets), (samples.test_inputs, samples.test_targets)
    corner = (slice(None), *[0] * (len(samples.shape) - 1))
    return [np.hstack([rows[:][corner].reshape(len(rows), -1) for rows in part]).tolist() for part in parts]


def pairs_of(path, **options):
    """All samples in order, as `steps_of` gives them."""
    return steps_of(load(path, schema=load(path, target="h", **{"lead": 1} | options).schema))[1]


def pairs(*stretches):
    return [[time, time + 1] for first, last in stretches for time in range(first, last)]


def refusal(path, **options):
    with pytest.raises(UsageError) as caught:
        load(path, **options)
    return str(caught.value).replace(f"{path if os.path.isdir(path) else path.parent}", "DIR")


# Against xarray and cftime.


@pytest.mark.parametrize("calendar", CALENDARS)
def test_times_are_converted_as_cftime_does(calendar):
    import cftime

    random, endings = np.random.default_rng(0), ["", " 06:30", "T12:00:05Z", " 03:00:00 -02:00"]
    for _ in range(30):
        one, other = (
            f"{random.choice(['days', 'hours', 'minutes', 'seconds'])} since {random.integers(1, 2400):04}-"
            f"{random.integers(1, 13)}-{random.integers(15, 29)}{random.choice(endings)}"
            for _ in range(2)
        )
        times = random.integers(0, 9999, 3).astype(float)
        expected = cftime.date2num(cftime.num2date(times, other, calendar), one, calendar)
        np.testing.assert_allclose(Clock(one, calendar).converted(times, Clock(other, calendar)), expected, rtol=1e-13)


@thorough
@pytest.mark.parametrize("seed", range(18))
def test_samples_are_the_steps_that_xarray_joins(tmp_path, seed):
    import xarray as xr

    random, space = np.random.default_rng(seed), ("z", "y", "x")[seed % 3 :]
    lead, history, rollout = (int(number) for number in random.integers(1, 4, 3))
    times = xr.date_range("1999-12-20", periods=90, freq="2D", calendar=CALENDARS[seed % 6], use_cftime=True)
    grid = (2, 3, 5)[seed % 3 :]
    land = random.random(grid) < 0.2 * (seed % 2)
    fields = {name: np.where(land, np.nan, random.normal(280, 5, (90, *grid))) for name in "hu"}
    whole = xr.Dataset({name: (("time", *space), one, {"units": "m"}) for name, one in fields.items()}, {"time": times})
    whole["depth"] = space[-1:], random.random(grid[-1:])
    whole = whole.drop_isel(time=[40, 41])
    cuts, paths = [0, *np.sort(random.choice(np.arange(1, 88), 4, replace=False)), 88], []
    for name, start, stop in zip(random.permutation(5), cuts, cuts[1:], strict=False):
        axes = random.permutation(["time", *space]).tolist() if name else ["time", *space]
        part = whole.isel(time=slice(start, stop)).transpose(*axes)
        units = f"{random.choice(['days', 'hours', 'seconds'])} since {random.integers(1700, 2100)}-03-01"
        packed = {"dtype": "i2", "scale_factor": random.uniform(0.01, 0.02), "add_offset": 280.0, "_FillValue": -9999}
        paths.append(tmp_path / f"{name}.{'zarr' if seed % 5 == 4 else 'nc'}")
        (part.to_zarr if seed % 5 == 4 else part.to_netcdf)(paths[-1], encoding={"time": {"units": units}, "u": packed})
    opened = [xr.open_dataset(path, decode_times=xr.coders.CFDatetimeCoder(use_cftime=True)).load() for path in paths]
    joined = xr.combine_by_coords(opened, data_vars="minimal", compat="equals", join="exact").transpose("time", *space)

    options = {"inputs": ["h", "depth", "u"], "target": "u,h", "lead": lead, "history": history, "rollout": rollout}
    schema = load(tmp_path, **options).schema
    assert Schema.from_json(schema.to_json()) == schema and schema.axes == space
    assert (schema.forecast.step, schema.forecast.step_unit) == (2, "days")
    assert schema.forecast.newest == (2 * history - 1, 2 * history - 2) and schema.forecast.targets[0] == ("u", "m")
    span = lead * (history + rollout - 1)
    starts = np.array([at for at in range(88 - span) if (joined.time[at + span] - joined.time[at]).dt.days == 2 * span])
    inputs = [joined[name].values[starts + lead * step] for step in range(history) for name in "hu"]
    inputs = np.stack([*inputs, np.broadcast_to(joined.depth.values, inputs[0].shape)], axis=-1)
    later = [[joined[name].values[starts + lead * (history + step)] for name in "uh"] for step in range(rollout)]
    targets = np.moveaxis(np.array(later), (0, 1), (-2, -1))
    targets = targets[..., 0, :] if rollout == 1 else targets
    batch = Batch(*load(tmp_path, schema=schema).test_batch(slice(None)))
    expected = np.nan_to_num((inputs - schema.mean) / schema.deviation)
    np.testing.assert_allclose(batch.inputs, expected, atol=2e-5)
    expected = np.nan_to_num((targets - schema.target_mean) / schema.target_deviation)
    np.testing.assert_allclose(batch.targets, expected, atol=2e-5)
    np.testing.assert_array_equal(batch.target_mask, ~np.isnan(targets) if land.any() else None)


@thorough
def test_files_of_one_step_and_files_of_one_variable(tmp_path):
    import xarray as xr

    h = np.arange(12.0)[:, None, None, None] + np.zeros((1, 3, 4))
    whole = xr.Dataset(
        {"h": (("time", "depth", "y", "x"), h), "nu": 0.5}, {"time": xr.date_range("2000", periods=12, freq="MS")}
    )
    for step in range(12):
        whole.isel(time=step).to_netcdf(tmp_path / f"snapshot{step}.nc")
    assert pairs_of(tmp_path / "snap*.nc", inputs=["h", "nu"]) == [[step, 0.5, step + 1] for step in range(11)]
    for name, part in product("hu", (slice(0, 5), slice(5, 12))):
        (whole.h * (-1 if name == "u" else 1)).rename(name)[part].to_netcdf(tmp_path / f"by_{name}_{part.start}.nc")
    xr.Dataset({"bed": (("x", "y"), np.full((4, 3), 7))}).to_netcdf(tmp_path / "by_static.nc")
    assert pairs_of(tmp_path / "by_*", inputs=["u", "bed"]) == [[-step, 7, step + 1] for step in range(11)]
    (tmp_path / "by_u_5.nc").unlink()
    assert refusal(tmp_path / "by_*", inputs="u", target="h", lead=1) == (
        "DIR/by_*: the forcing u has 5 steps in 1 simulation, and lacks some for the sample at the time 2000-06-01, "
        "expected it at the inputs of each prediction; give it for more times, or a lower --rollout"
    )
    assert refusal(tmp_path / "by_*", target="h,u", lead=1) == (
        "DIR/by_*: u has 5 steps in 1 simulation, expected 12 in 1 as h has; give both for the same times"
    )


# Joining.


def test_restarts_are_joined_and_gaps_are_not_spanned(tmp_path):
    write(tmp_path / "9.h5", range(8))
    write(tmp_path / "10.h5", [5, 6, 7, 8, 9, 8, 9, 10, 13, 14, np.nan])
    write(tmp_path / "11.h5", [17, 16, 15])
    write(tmp_path / "copy of 11.h5", [15, 16, 17])
    assert pairs_of(tmp_path) == pairs((0, 10), (13, 17))
    assert load(tmp_path, target="h", lead=1).report.notes == (
        "8 steps stored twice, as after a restart: the later one is used",
        "1 gap where a step is not 1 second, the first after the time 10 s: no sample spans one",
    )
    assert pairs_of(tmp_path, lead=3) == [[time, time + 3] for time in (*range(8), 13, 14)]


@pytest.mark.parametrize("name", ["run{}/{}.h5", "run{}_2000-0{}.h5"])
def test_independent_simulations_stay_apart(tmp_path, name):
    for run, part in product(range(2), range(2)):
        write(tmp_path / name.format(run, part), range(5 * part, 5 * part + 5), run)
    assert pairs_of(tmp_path) == pairs((0, 9), (1000, 1009))


def test_simulations_from_one_initial_state_stay_apart(tmp_path):
    for run in (1, 2):
        write(tmp_path / f"{run}.h5", range(5), h=(("time", "x"), run * np.arange(5.0)[:, None] + np.zeros(3)))
    assert pairs_of(tmp_path) == [[run * time, run * (time + 1)] for run in (1, 2) for time in range(4)]


@thorough
@pytest.mark.parametrize("axes", [("member", "time", "x"), ("time", "realization", "x"), ("draw", "time", "x")])
def test_members_of_an_ensemble_are_simulations(tmp_path, axes):
    member = next(axis for axis in axes if axis not in ("time", "x"))
    for first in (0, 3):
        h = 1000.0 * np.arange(2)[:, None, None] + np.arange(first, first + 3)[:, None] + np.zeros(4)
        h = h.swapaxes(0, 1) if axes[0] == "time" else h
        write(tmp_path / f"{first}.h5", range(first, first + 3), h=(axes, h), nu=((member,), [7, 8]))
    expected = [[now, 7 + now // 1000, later] for now, later in pairs((0, 5), (1000, 1005))]
    assert pairs_of(tmp_path, inputs=["h", "nu"]) == expected


def test_files_without_times_are_separate_simulations(tmp_path):
    for run in range(2):
        np.savez(tmp_path / f"{run}.npz", h=1000.0 * run + np.arange(6)[:, None] + np.zeros(3))
    assert pairs_of(tmp_path) == pairs((0, 5), (1000, 1005))
    assert (
        "the axis dim_0 of h, of shape (6, 3), is taken for the time" in load(tmp_path, inputs="h", lead=1).report.notes
    )


def test_rounded_times_and_months_are_even(tmp_path):
    write(tmp_path / "rounded.h5", (5000 + 0.01 * np.arange(40)).astype("f4"), units="")
    assert len(pairs_of(tmp_path / "rounded.h5")) == 39
    months = np.arange("2000-01", "2002-01", dtype="M8[M]").astype("M8[D]").astype(int)
    write(tmp_path / "months.h5", np.delete(months, 7), units="days since 1970-1-1")
    assert len(pairs_of(tmp_path / "months.h5")) == 21


# The hold-out and the statistics.


@pytest.mark.parametrize(
    ("runs", "how"),
    [
        (1, "the end of the time"),
        (2, "the end of the time in each of 2 simulations"),
        pytest.param(7, "1 of 7 simulations", marks=thorough),
    ],
)
def test_no_step_is_both_trained_on_and_held_out(tmp_path, runs, how):
    for run in range(runs):
        write(tmp_path / f"{run}.h5", range(37), run)
    samples = load(tmp_path, target="h", lead=2, history=2, rollout=3)
    train, test = (np.unique(part) for part in steps_of(samples))
    assert samples.report.split == how and len(test) and not np.intersect1d(train, test).size
    assert (samples.count, samples.test_count) == ((6 * 29, 29) if runs == 7 else (19 * runs, 2 * runs))
    np.testing.assert_allclose([samples.schema.mean, samples.schema.deviation], [[train.mean()] * 2, [train.std()] * 2])
    inputs, targets = samples.batch(np.array([0, 2]))
    np.testing.assert_array_equal(targets[0, ..., 0, 0], inputs[1, ..., 1])  # an output is the next input, bit for bit
    assert samples.predictions == 3 * 4 * 3


def test_files_that_are_named_test_are_held_out(tmp_path):
    write(tmp_path / "train" / "a.h5", range(6))
    write(tmp_path / "test" / "a.h5", range(5, 9))
    assert steps_of(load(tmp_path, target="h", lead=1)) == [pairs((0, 4)), pairs((5, 8))]


# Reading.


@thorough
def test_few_files_are_open_and_a_second_start_opens_hardly_any(tmp_path, monkeypatch):
    for number in range(12):
        write(tmp_path / f"{number}.h5", [2 * number, 2 * number + 1])
    monkeypatch.setattr(file_sets, "MOST_OPEN", 3)
    before = len(h5py.h5f.get_obj_ids(types=h5py.h5f.OBJ_DATASET))
    samples = load(tmp_path, target="h", lead=1)
    samples.batch(np.arange(samples.count))
    assert len(h5py.h5f.get_obj_ids(types=h5py.h5f.OBJ_DATASET)) - before <= 3
    opened, open_file = [], h5py.File.__init__
    monkeypatch.setattr(
        h5py.File, "__init__", lambda file, name, *a, **k: (opened.append(name), open_file(file, name, *a, **k))[1]
    )
    load(tmp_path, target="h", lead=1, history=1).batch(np.array([0]))
    assert {path.name for path in opened if isinstance(path, os.PathLike)} == {"0.h5"}


@pytest.mark.parametrize(("chunk", "copied"), [(4, False), (100, True)])
@thorough
def test_chunks_of_many_steps_are_read_about_once_in_an_epoch(tmp_path, monkeypatch, chunk, copied):
    monkeypatch.setattr("mpitrain.data.readers.simulations.forecasts.KEPT", 140 * 64 * 8)
    with h5py.File(tmp_path / "long.h5", "w") as file:
        file.create_dataset("h", data=np.arange(600.0)[:, None] + np.zeros(64), chunks=(chunk, 8))
    samples, reads, read = load(tmp_path / "long.h5", target="h", lead=1), [], file_sets.OpenFiles.read
    monkeypatch.setattr(file_sets.OpenFiles, "read", lambda *given: reads.append(1) or read(*given))
    order = samples.order_of_epoch(8, 0, 0)
    batches = [samples.train_inputs[order[start : start + 8]][:, 0, 0] for start in range(0, samples.count, 8)]
    assert sorted(np.concatenate(batches)) == list(range(samples.count))
    assert len(reads) == 0 if copied else len(reads) <= 600 // chunk


def test_without_a_lead_files_are_one_set_of_samples(tmp_path):
    for name, first in (("b", 0), ("a", 6)):
        write(tmp_path / f"{name}.h5", range(first, first + 6), labels=(("time",), np.arange(first, first + 6) // 4))
    samples = load(tmp_path, schema=load(tmp_path / "*.h5", inputs="h").schema)
    assert samples.schema.forecast is None and samples.test_inputs[:][:, 0, 0].tolist() == list(range(12))
    assert samples.test_targets[:].tolist() == [step // 4 for step in range(12)]


# What is refused.


@pytest.mark.parametrize(
    ("other", "text"),
    [
        (
            {"grid": (3, 5)},
            "DIR/b.h5: h of shape 9 x 3 x 5 (time, y, x), expected the grid of the other fields, 3 x 4 (y, x); "
            "leave it out, or bring it to that grid, as xarray's reindex_like does",
        ),
        (
            {"x": [1, 2, 3, 4]},
            "DIR/b.h5: x runs from 1 over 3 to 4, expected 0 over 2 to 3 as in DIR/a.h5; bring it to that grid, as "
            "xarray's reindex_like does",
        ),
        (
            {"units": "days since 2000-01-01"},
            "DIR/b.h5: times in 'days since 2000-01-01', expected units that can be converted to 's' of DIR/a.h5; "
            "give only files of one kind, or save them with one kind of time, as xarray's convert_calendar does",
        ),
    ],
)
def test_files_that_do_not_fit_together_are_refused(tmp_path, other, text):
    write(tmp_path / "a.h5", range(9))
    write(tmp_path / "b.h5", range(9, 18), **other)
    assert refusal(tmp_path, target="h", lead=1) == text


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"lead": 1}, "--lead: expected --target, too, with some variables of DIR/a.h5: bed, h, u"),
        (
            {"target": "h", "history": 2},
            "--history 2: expected --lead, too, which says how many steps later the target is",
        ),
        ({"target": "h", "lead": 0}, "--lead 0: expected a whole number of steps, 1 or more"),
        (
            {"target": "h", "lead": 9},
            "DIR: at most 9 steps in a row, expected 10 for one sample; give more steps, or a lower --lead, --history"
            " or --rollout",
        ),
        (
            {"target": "h", "lead": 5},
            "DIR: 9 steps, expected 6 in a row to train on and as many others to hold out; give more steps, or a "
            "lower --lead, --history or --rollout",
        ),
        ({"target": "hh", "lead": 1}, "--target hh: expected one of the variables of DIR: bed, h, u; did you mean h?"),
        (
            {"inputs": "h", "target": "bed", "lead": 1},
            "--target bed: it has no time, expected a variable that changes; give it to --inputs",
        ),
        (
            {"target": "h", "lead": 1, "axes": "z=channel"},
            "--axes z=channel: expected one of the axes of DIR: time, y, x",
        ),
        (
            {"target": "h", "lead": 1, "axes": {"y": "level"}},
            "--axes y=level: expected each axis once, with one of the roles time, space, member, channel, as in "
            "level=channel,step=time",
        ),
        (
            {"inputs": "h,u", "target": "h"},
            "--target h: it is among the --inputs, too, expected another array, since the model would only copy it;"
            " to predict it at a later step, add --lead 1",
        ),
    ],
)
def test_wrong_options_are_refused(tmp_path, options, text):
    write(tmp_path / "a.h5", range(9), u=(("time",), np.ones(9)), bed=(("y", "x"), np.ones((3, 4))))
    assert refusal(tmp_path, **options) == text


def test_uneven_steps_and_other_steps_than_the_runs_are_refused(tmp_path):
    write(tmp_path / "uneven.h5", np.cumsum(np.linspace(1, 3, 9)))
    assert refusal(tmp_path / "uneven.h5", target="h", lead=1) == (
        "DIR/uneven.h5: uneven steps, of 1.25 s to 3 seconds, expected one length; bring them to even times, as "
        "xarray's resample and reindex do"
    )
    write(tmp_path / "run.h5", 6 * np.arange(9), units="hours since 2000-01-01")
    schema = load(tmp_path / "run.h5", target="h", lead=1).schema
    write(tmp_path / "same.h5", np.arange(9) / 4, units="days since 1900-01-01", grid=(5, 7))
    assert load(tmp_path / "same.h5", schema=schema, rollout=3).test_targets.shape == (6, 5, 7, 3, 1)
    write(tmp_path / "daily.h5", np.arange(9), units="days since 1900-01-01")
    assert refusal(tmp_path / "daily.h5", schema=schema) == (
        "DIR/daily.h5: steps of 1 day, expected 6 hours as in the run; resample the data"
    )
    assert refusal(tmp_path / "run.h5", schema=schema, lead=2) == "--lead 2: expected 1 as in the run; omit it"
    assert (
        refusal(tmp_path / "*.nc", lead=1)
        == "DIR/*.nc: no such file or folder, and none matches it as a pattern; check the path"
    )


def test_simulations_that_share_their_first_and_their_steady_state_stay_apart(tmp_path):
    for run in (1, 2):
        write(tmp_path / f"{run}.h5", range(9), h=(("time", "x"), np.outer([0, run, 3, 3, 3, 3, 3, 3, 3], [1, 1, 1])))
    assert len(pairs_of(tmp_path)) == 16


@pytest.mark.parametrize("options", [{"target": "f,h", "lead": 1}, {"inputs": "f", "target": "h"}], ids=str)
def test_simulations_that_share_a_forcing_stay_apart(tmp_path, options):
    for run in range(6):
        write(tmp_path / f"{run}.h5", range(5), run, f=(("time", "y", "x"), np.arange(60.0).reshape(5, 3, 4)))
    samples = load(tmp_path, **options)
    assert samples.count + samples.test_count == 6 * (5 - options.get("lead", 0))


@pytest.mark.parametrize(
    "names", ["out_{}.h5 static_{}.h5", "out{}.h5 static{}.h5", "h/run{}.h5 depth/run{}.h5", "{}/out_1.h5 {}/static.h5"]
)
def test_each_simulation_gets_its_own_constant(tmp_path, names):
    for run in range(3):
        out, static = (tmp_path / name for name in names.format(run, run).split())
        write(out, range(4), run)
        write(static, [], h=None, depth=(("y", "x"), np.full((3, 4), 1000.0 * run)))
    samples = load(tmp_path, inputs=["h", "depth"], target="h", lead=1)
    inputs = samples.batch(np.arange(samples.count))[0] * samples.schema.deviation + samples.schema.mean
    assert np.allclose(inputs[..., 0].round() // 1000, inputs[..., 1] / 1000, atol=1e-3)


def test_a_constant_of_no_clear_simulation_is_refused(tmp_path):
    write(tmp_path / "out.h5", range(9))
    for name, depth in {"deep": 9.0, "flat": 1.0}.items():
        write(tmp_path / f"{name}.h5", [], h=None, depth=(("y", "x"), np.full((3, 4), depth)))
    with pytest.raises(UsageError, match=r"out.h5: no depth, and deep.h5 and flat.h5 have different ones: expected"):
        load(tmp_path, inputs=["h", "depth"], target="h", lead=1)


def test_times_may_include_the_end_of_the_last_step(tmp_path):
    with h5py.File(tmp_path / "burgers.h5", "w") as file:
        file["h"] = (1000.0 * np.arange(2)[:, None] + np.arange(6))[..., None] + np.zeros(4)
        file["t-coordinate"] = np.arange(7.0)
    assert pairs_of(tmp_path) == pairs((0, 5), (1000, 1005))


def test_a_mask_of_a_single_time_is_a_constant(tmp_path):
    write(tmp_path / "h.h5", range(9))
    write(tmp_path / "mask.h5", [0], h=None, land=(("time", "y", "x"), np.eye(3, 4)[None]))
    samples = load(tmp_path, inputs=["h", "land"], target="h", lead=1, rollout=2)
    assert ((samples.batch(np.arange(samples.count))[0][..., 1] > 0) == np.eye(3, 4)).all()
