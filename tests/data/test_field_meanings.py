"""What files of fields mean: their parts, their axes without a lead, their times, their levels and their units."""

import tracemalloc
from dataclasses import replace

import h5py
import numpy as np
import pytest
from labelled_fields import WARNINGS, opened, waves
from refusals import refused

from mpitrain.data import from_xarray, load
from mpitrain.data.catalogue import reader_of
from mpitrain.data.readers.simulations.units import units_differ
from mpitrain.errors import UsageError

pytestmark = pytest.mark.filterwarnings(*WARNINGS)
thorough = pytest.mark.thorough
LEAD, MAPS = {"target": "u", "lead": 1}, {"inputs": "u", "target": "v"}
both_ways = pytest.mark.parametrize("options", [LEAD, MAPS], ids=["lead", "maps"])


def save(folder, **files):
    for name, dataset in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        dataset.to_netcdf(folder / f"{name}.nc")
    return folder


def numbered(first, steps=12):
    """Return fields whose values are the number of their step."""
    whole = waves(first + steps)
    return (0 * whole + np.arange(first + steps)[:, None, None]).isel(time=slice(first, None))


def land():
    return waves().u.isel(time=0, drop=True).to_dataset(name="land")


def steps_in(rows):
    return {*np.asarray(rows[:])[:, 0, 0, 0].astype(int).tolist()}


def everything(path, **options):
    return load(path, schema=load(path, **options).schema)


def said(samples):
    return "\n".join(samples.report.notes)


@pytest.fixture
def predicted(here):
    def predict(data, options, new=None):
        options += " --steps 1 --global-batch 2 --folder run"
        assert here("--data", data, *options.split())[0] == 0
        code, out, error = here("predict", "run", new or data, "-o", "out.nc")
        assert code == 0, error
        return out + error

    return predict


# Parts.

NAMES = [
    ("era5_train", "era5_test"),
    ("fraudTrain", "fraudTest"),
    ("train/a", "test/a", "out_of_sample/a"),
    ("a_train_16", "a_val_16", "a_test_16"),
    ("train_x/a", "x_eval/a", "b"),
    ("case/train", "case/holdout"),
    ("train/a", "era5_val", "test/a"),
]


@pytest.mark.thorough(except_for=["lead-era5_train", "maps-train/a"])
@pytest.mark.parametrize("names", NAMES, ids=lambda names: names[0])
@both_ways
def test_files_are_for_what_tables_of_their_names_are_for(tmp_path, options, names):
    save(tmp_path / "fields", **{name: numbered(12 * at) for at, name in enumerate(names)}, static=land())
    for at, name in enumerate(names):
        (path := tmp_path / "tables" / f"{name}.csv").parent.mkdir(parents=True, exist_ok=True)
        path.write_text("u,v\n" + "".join(f"{step},{step + 0.5}\n" for step in range(12 * at, 12 * at + 12)))
    table = load(tmp_path / "tables", target="v", numbers="u")
    samples = load(tmp_path / "fields", **options | {"inputs": "u,land"})
    for part in ("train", "test"):
        found = steps_in(getattr(samples, f"{part}_inputs")) | steps_in(getattr(samples, f"{part}_targets"))
        assert found == {*np.asarray(getattr(table, f"{part}_targets")[:]).astype(int).ravel().tolist()}
    assert (samples.test_inputs[:][..., 1] == land().land.values).all() and "static" not in said(samples)
    assert all(name.partition("/")[0] in said(samples) for name in names[2:])


@thorough
@both_ways
@pytest.mark.parametrize("names", [("era5_train", "era5_test"), ("train/a", "test/a", "later/a")], ids=str)
def test_a_run_of_0_6_0_keeps_its_split(tmp_path, options, names):
    samples = load(save(tmp_path, **{name: numbered(12 * at) for at, name in enumerate(names)}), **options)
    old, own = (
        reader_of(samples)[0](schema=schema, purpose="train")
        for schema in (replace(samples.schema, field_rules=0), samples.schema)
    )
    assert max(steps_in(old.train_inputs)) > 12 > max(steps_in(own.train_inputs))


@thorough
@both_ways
def test_files_beside_train_are_trained_on_but_never_one_that_is_named_test(tmp_path, options):
    def loaded(*names):
        files = {name: numbered(12 * at) for at, name in enumerate(names)}
        return load(save(tmp_path / names[0][:4], **files), **options)

    samples = loaded("train/a", "more/a")
    assert max(steps_in(samples.train_inputs)) > 12 and "so more is trained on" in said(samples)
    samples = loaded("era5", "era5_test")
    assert max(steps_in(samples.train_targets)) == 11 < min(steps_in(samples.test_inputs))
    assert "are all named to be held out" in refused(loaded, "a_val", "a_test")


@thorough
def test_a_test_file_that_is_too_short_is_not_trained_on(tmp_path):
    samples = load(save(tmp_path, train=numbered(1, 30), test=numbered(0, 1)), **LEAD)
    assert min(steps_in(samples.train_inputs)) == 1 and "held-out files have fewer than 2 steps" in said(samples)


@thorough
@pytest.mark.parametrize("options", [{"target": "u,v", "lead": 1}, MAPS], ids=["lead", "maps"])
def test_a_variable_beside_the_parts_follows_their_times(tmp_path, options):
    whole = numbered(0, 24)
    samples = load(
        save(tmp_path, v_train=numbered(0)[["v"]], v_test=numbered(12)[["v"]], u=whole[["u"]]),
        **options | {"inputs": "v", "target": "u"},
    )
    assert max(steps_in(samples.train_targets)) == 11 < min(steps_in(samples.test_targets))


@thorough
@both_ways
@pytest.mark.parametrize("name", ["std_dev", "static_train", "train/static", "val/static", "test_mask"])
def test_a_constant_serves_all_parts_whatever_its_file_is_called(tmp_path, options, name):
    files = {"training_data/era5_train": numbered(0), "training_data/era5_test": numbered(12), name: land()}
    samples = load(save(tmp_path, **files), **options | {"inputs": "u,land"})
    assert max(steps_in(samples.train_targets)) == 11 < min(steps_in(samples.test_inputs))
    assert (samples.test_inputs[:][..., 1] == land().land.values).all()


@pytest.mark.parametrize("names", [("idx_train", "idx_val"), ("train", "val"), ("test/idx",)], ids=str)
def test_parts_of_other_arrays_do_not_split_the_samples(tmp_path, names):
    np.savez(tmp_path / "all.npz", x=np.arange(40.0).reshape(40, 1), y=np.arange(40) / 7)
    for name in names:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        np.savez(tmp_path / name, idx=np.arange(5))
    samples = load(tmp_path)
    assert sorted([*samples.train_inputs[:].ravel(), *samples.test_inputs[:].ravel()]) == [*range(40)]


@thorough
@pytest.mark.parametrize(("train", "test"), [((0, 30), (0, 12)), ((6, 24), (0, 12)), ((0, 18), (12, 12))], ids=str)
def test_steps_of_a_test_file_are_held_out_though_the_training_file_has_them_too(tmp_path, train, test):
    samples = load(save(tmp_path, train=numbered(*train), test=numbered(*test)), **LEAD)
    held = steps_in(samples.test_inputs) | steps_in(samples.test_targets)
    assert held == {*range(test[0], sum(test))} and held.isdisjoint(steps_in(samples.train_targets))


@thorough
def test_a_forcing_that_comes_split_decides_also_if_it_is_longer(tmp_path):
    save(tmp_path, u=numbered(0, 24)[["u"]], v_train=numbered(0)[["v"]], v_test=numbered(12, 15)[["v"]])
    samples = load(tmp_path, **LEAD, inputs="u,v")
    assert max(steps_in(samples.train_targets)) == 11 < min(steps_in(samples.test_inputs))


@thorough
@pytest.mark.parametrize("what", ["unit", "level", "grid"])
def test_a_held_out_part_may_have_another_grid_but_no_other_unit_or_level(tmp_path, what):
    test = at_level(numbered(12), 850 if what == "level" else 500)
    test = test.assign_coords(lon=test.lon + 90 * (what == "grid"))
    train = at_level(numbered(0), 500)
    train.u.attrs["units"], test.u.attrs["units"] = "K", "degC" if what == "unit" else "kelvin"
    save(tmp_path, train=train, test=test)
    assert load(tmp_path, **MAPS, edition=4 if what == "grid" else 3).test_count == 12
    if what != "grid":
        assert {"unit": "degC", "level": "along level"}[what] in refused(load, tmp_path, **MAPS)


@thorough
def test_eval_refuses_the_test_file_that_a_run_of_0_6_0_has_trained_on(tmp_path, here, monkeypatch):
    save(tmp_path / "set", era5_train=numbered(0), era5_test=numbered(12))
    for run, rules in (("new", 1), ("old", 0)):
        with monkeypatch.context() as patch:
            patch.setattr("mpitrain.data.loading.request.FIELD_RULES", rules)
            options = f"--data set --target u --lead 1 --channels 2 --steps 1 --global-batch 2 --folder {run}"
            assert here(*options.split())[0] == 0
        code, _, error = here("eval", run, "--data", "set/era5_test.nc")
        assert (code, "has trained on many" in error) == ((2, True) if run == "old" else (0, False))
        assert here("eval", run)[0] == 0


def test_arrays_that_name_their_parts_keep_them(tmp_path):
    for part, count in (("train", 20), ("test", 7)):
        np.savez(tmp_path / f"flow_{part}.npz", **{f"x_{part}": np.eye(count, 3), f"y_{part}": np.arange(count) / 7})
    assert (load(tmp_path).count, load(tmp_path).test_count) == (20, 7)


@pytest.mark.parametrize(("count", "words"), [(12, "1 of every 2"), (40, "1 of every 4"), (400, "4 of every 40")])
def test_the_words_for_blocks_give_their_true_share(tmp_path, count, words):
    np.savez(tmp_path / "a.npz", x=np.eye(count, 3), y=np.arange(count) / 7)
    samples, (held, period) = load(tmp_path / "a.npz"), map(int, words.split()[::3])
    assert samples.report.split == f"the last {words}" and samples.test_count * period == count * held


@thorough
@pytest.mark.parametrize("options", [LEAD, MAPS | {"axes": "time=time"}], ids=["lead", "maps"])
@pytest.mark.parametrize("layout", ["members", "named", "overlapping"])
def test_no_held_out_date_is_trained_on(tmp_path, options, layout):
    files = {
        "members": {"all": numbered(0, 25).expand_dims(member=range(5))},
        "named": {"train": numbered(0, 24), "val": numbered(0, 24) + 0.5},
        "overlapping": {"train": numbered(0, 24), "val": numbered(16, 24) + 0.5},
    }[layout]
    save(tmp_path, **files)
    for edition in (3, 4):
        samples = load(tmp_path, **options, edition=edition)
        trained = steps_in(samples.train_inputs) | steps_in(samples.train_targets)
        assert trained.isdisjoint(steps_in(samples.test_inputs) | steps_in(samples.test_targets)) == (edition == 4)
        assert trained >= {*range(16)}


# Without a lead.


@pytest.mark.thorough(except_for=["beside-u,land"])
@pytest.mark.parametrize("inputs", ["u,land", "land,u"])
@pytest.mark.parametrize("place", ["beside", "own file", "one step", "turned"])
def test_a_constant_is_repeated_for_each_sample(tmp_path, place, inputs):
    constant = land().expand_dims(time=waves().time[:1]) if place == "one step" else land()
    constant = constant.isel(lat=slice(None, None, -1)).transpose("lon", "lat") if place == "turned" else constant
    files = {"a": waves().merge(constant)} if place == "beside" else {"a": waves(), "b": constant}
    path = save(tmp_path, **files) / "a.nc" if place == "beside" else save(tmp_path, **files)
    expected = (
        waves().merge(land())[inputs.split(",")].to_dataarray("channel").transpose("time", "lat", "lon", "channel")
    )
    np.testing.assert_array_equal(everything(path, inputs=inputs, target="v").test_inputs[:], expected)


@thorough
def test_new_data_have_the_constants_of_the_run(tmp_path):
    first = waves(1)[["u"]].rename(u="w")
    save(tmp_path / "fixed", a=waves(), w=first)
    save(tmp_path / "changing", a=waves(), w=waves()[["u"]].rename(u="w"))
    save(tmp_path / "one", a=waves().isel(time=[9]), w=first)
    fixed, changing = (load(tmp_path / name, inputs="u,w", target="v") for name in ("fixed", "changing"))
    assert "w has a single time" in said(fixed) and load(tmp_path / "one", schema=fixed.schema).test_count == 1
    assert "give both for the same times" in refused(load, tmp_path / "fixed", schema=changing.schema)


@thorough
def test_an_input_is_repeated_along_the_space_that_it_lacks(tmp_path):
    whole = waves().assign(co2=("time", np.arange(24.0)), zonal=lambda one: one.u.mean("lon"))
    expected = whole[["co2", "zonal", "u"]].to_dataarray("channel").transpose("time", "lat", "lon", "channel")
    found = everything(save(tmp_path, a=whole) / "a.nc", inputs="co2,zonal,u", target="v")
    np.testing.assert_array_equal(found.test_inputs[:], expected)


@thorough
def test_an_ensemble_on_levels_has_a_map_for_each_member_and_time(tmp_path):
    import xarray as xr

    scale = xr.DataArray([1, 2], {"level": ("level", [850, 500], {"units": "hPa"})}) + xr.DataArray(
        [0, 5, 9], dims="number"
    )
    whole = (waves(4, shape=(8, 12)) * scale).transpose("number", "time", "level", ...)
    samples = everything(save(tmp_path, a=whole) / "a.nc", **MAPS)
    assert samples.schema.field_axes.described() == "time (time), space (lat, lon), member (number), channel (level)"
    np.testing.assert_array_equal(samples.test_inputs[:], whole.u.transpose(..., "level").values.reshape(12, 8, 12, 2))


@thorough
def test_the_cells_of_a_mesh_are_space(tmp_path):
    mesh = waves().stack(cell=("lat", "lon")).reset_index("cell")
    path = save(tmp_path, a=mesh) / "a.nc"
    assert load(path, **MAPS).batch(slice(2))[1].shape == (2, 24, 1)
    assert load(path, **MAPS, axes="cell=channel").shape == (24,)  # as in 0.6.0


def test_only_arrays_without_labels_have_a_range_of_pixels(tmp_path):
    rain = 40 * abs(waves(shape=(4, 4))) / waves(shape=(4, 4)).max()
    save(tmp_path, wet=rain, dry=rain / 99)
    for name, factor in (("wet", 1), ("dry", 1 / 99)):
        np.savez(tmp_path / name, u=rain.u.values * factor, v=np.arange(24) / 7)
    for ending, factor in ((".nc", 1), (".npz", 255)):
        found = load(tmp_path / f"dry{ending}", schema=load(tmp_path / f"wet{ending}", **MAPS).schema)
        np.testing.assert_allclose(found.test_inputs[:][..., 0], rain.u * factor / 99, 1e-6)


@thorough
@both_ways
def test_coordinates_are_not_called_unused(tmp_path, options):
    whole = (
        waves()
        .assign_coords(area=waves().u[0].drop_vars("time"))
        .assign(w=lambda one: one.u, lat_bounds=(("lat", "two"), np.ones((4, 2))))
    )
    whole.lat.attrs["bounds"] = "lat_bounds"
    assert said(load(save(tmp_path, a=whole) / "a.nc", **options)).endswith(
        "not used: v, w" if options is LEAD else "not used: w"
    )


# Times.


@thorough
@pytest.mark.parametrize(
    ("units", "times", "calendar", "last"),
    [
        ("day as %Y%m%d.%f", 20200229.75 - np.arange(24)[::-1] / 4, "proleptic_gregorian", "2020-03-01 00:00:00"),
        ("day as %Y%m%d.%f", 20200230 - np.arange(24)[::-1], "360_day", "2020-03-01 00:00:00"),
        ("month as %Y%m.%f", [*range(201901, 201913), *range(202001, 202013)], "standard", "2021-01-01 00:00:00"),
        ("YYYYMMDDHH", range(2020123100, 2020123124), "standard", "2021-01-01 00:00:00"),
        ("YYYYMMDDHHMM", range(202012310000, 202012312400, 100), "standard", "2021-01-01 00:00:00"),
        ("seconds since 2020-01-31 00:00:00 0:00", 3600 * np.arange(24), "standard", "2020-02-01 00:00:00"),
    ],
)
def test_a_forecast_has_the_next_date(tmp_path, predicted, units, times, calendar, last):
    save(
        tmp_path, a=waves().assign_coords(time=("time", np.array(times, float), {"units": units, "calendar": calendar}))
    )
    predicted("a.nc", "--target u --lead 1 --channels 2")
    assert str(opened("out.nc").time.values[-1]) == last


@thorough
@pytest.mark.parametrize(("units", "first"), [("YYYYDDD", 2021342), ("day as %Y%m%d.%f", 0), ("YYYYMMDD.HH", 20200108)])
def test_no_time_is_computed_from_digits_that_are_not_understood(tmp_path, predicted, units, first):
    save(tmp_path, a=waves().assign_coords(time=("time", first + np.arange(24), {"units": units})))
    assert "are not read as dates" in predicted("a.nc", "--target u --lead 1 --channels 2")
    np.testing.assert_array_equal(opened("out.nc").time, [*range(first + 1, first + 24), np.nan])


@thorough
@pytest.mark.parametrize(
    ("names", "counts", "lead"),
    [("dates", True, "6 hours"), ("created dates", False, "6 hours"), ("created valid", False, "1 step")],
)
def test_dates_are_the_time_only_if_it_is_clear_which(tmp_path, names, counts, lead):
    apart = {"created": np.timedelta64(3, "s"), "dates": np.timedelta64(6, "h"), "valid": np.timedelta64(6, "h")}
    dates = {name: ("time", np.datetime64("2020-01-01") + np.arange(24) * apart[name]) for name in names.split()}
    whole = waves().assign_coords(time=np.arange(24)) if counts else waves().drop_vars("time")
    assert load(save(tmp_path, a=whole.assign(dates)), **LEAD).schema.forecast.lead_time() == lead


@thorough
def test_the_periods_of_a_spectrum_are_space(tmp_path):
    spectra = waves().isel(lat=0, drop=True).rename(lon="period")
    spectra.period.attrs = {"units": "seconds"}
    assert load(save(tmp_path, a=spectra), **LEAD).shape == (6, 1)


@thorough
def test_dates_are_found_by_their_type_and_shown_as_dates(tmp_path):
    dates = np.datetime64("2005-01-01T06", "s") + np.delete(np.arange(25), 9) * np.timedelta64(6, "h")
    path = save(tmp_path, a=waves().drop_vars("time").assign(dates=("time", dates))) / "a.nc"
    samples = load(path, **LEAD)
    assert samples.schema.forecast.lead_time() == "6 hours" and "after the time 2005-01-03 06:00:00:" in said(samples)
    old = replace(samples.schema, field_rules=0, forecast=replace(samples.schema.forecast, step=1, step_unit="steps"))
    assert (load(path, schema=samples.schema).test_count, load(path, schema=old).test_count) == (22, 23)


@thorough
def test_durations_are_a_time_and_stay_durations(tmp_path, predicted):
    import xarray as xr

    hours = np.arange(24).astype("m8[6h]").astype("m8[ns]")
    save(tmp_path, a=waves().assign_coords(time=hours).rename(time="prediction_timedelta").transpose("lat", ...))
    predicted("a.nc", "--target u --lead 1 --channels 2")
    np.testing.assert_array_equal(xr.load_dataset("out.nc").time[:-1], hours[1:])


def test_a_small_file_with_very_many_times_is_refused_before_they_are_read(tmp_path):
    with h5py.File(tmp_path / "a.nc", "w") as file:
        file.create_dataset("time", (40_000_000,), "f8", chunks=(1 << 16,)).make_scale("time")
        file.create_dataset("u", (40_000_000, 2), "f4", chunks=(1 << 16, 2)).dims[0].attach_scale(file["time"])
    tracemalloc.start()
    text, (_, peak) = refused(load, tmp_path / "a.nc", **LEAD), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert "more than 256 MiB" in text and peak < 256 << 20


# Levels and units.


def at_level(dataset, level, unit="hPa"):
    return dataset.assign_coords(level=((), level, {"units": unit}))


def levels_in(path, name):
    with h5py.File(path) as file:
        assert np.isnan(file[name].attrs["_FillValue"]).all()
        names = file[name].attrs.get("coordinates", b"").decode().split()
        return [file[one][()] for one in names if one.startswith("level")]


@thorough
@pytest.mark.parametrize(("new", "is_axis"), [("set", False), ("set/u.nc", False), ("set/u.nc", True)])
@pytest.mark.parametrize("lead", ["--lead 1", ""])
def test_a_target_is_written_with_its_own_level_and_unit(tmp_path, predicted, lead, new, is_axis):
    whole = waves().assign(v=lambda one: one.v.assign_attrs(units="K"))
    files = {"u": at_level(whole[["u"]], 500), "v": at_level(whole[["v"]], 850)}
    save(tmp_path / "set", **{name: one.expand_dims("level", 1) if is_axis else one for name, one in files.items()})
    predicted("set", f"--inputs u --target {'u,v' if lead else 'v'} --channels 2 --model unet {lead}", new)
    assert levels_in("out.nc", "v") == [850] and opened("out.nc").v.units == "K"
    assert not lead or levels_in("out.nc", "u") == [500]


@thorough
@both_ways
def test_another_level_is_refused_and_another_spelling_is_not(tmp_path, options):
    same = at_level(waves(), 85000, "Pa")
    same.u.attrs["units"] = "m s**-1"
    save(tmp_path, run=at_level(waves(), 850).expand_dims("level", 1), same=same, other=at_level(waves(), 200))
    schema = load(tmp_path / "run.nc", **options).schema
    assert "u at level 200 hPa, expected level 850 hPa" in refused(load, tmp_path / "other.nc", schema=schema)
    save(tmp_path, dropped=at_level(waves(), 200).drop_vars("level"))
    assert all(load(tmp_path / name, schema=schema).test_count for name in ("same.nc", "dropped.nc"))


SPELLINGS = [
    ["m/s", "m s-1", "m s**-1", "m.s^-1", "metres per second", "m s⁻¹", "meter second-1", "m s^{-1}", "m s^(-1)"],
    ["ms-1"],
    ["m s-2", "m/s2"],
    ["kg m-2 s-1", "kg/m2/s", "kg/(m^2 s)", "kg s**-1 m**-2"],
    ["K", "kelvin", "degK", "degrees K"],
    ["degC", "°C", "degree_Celsius", "Celsius", "deg C"],
    ["mm/day", "mm d-1"],
    ["mm"],
    ["Mm"],
    ["hPa", "millibars", "mb"],
    ["Pa"],
    ["kg/kg", "kg kg**-1"],
    ["g/kg"],
    ["mol/mol"],
    ["1/s", "s-1"],
    ["1e-3 m"],
    ["m"],
    ["%", "percent"],
    ["1", "(0 - 1)"],
    ["‰"],
    ["degrees", "Degree"],
    ["m^0.5"],
    ["m^1.5"],
]


def test_units_differ_unless_they_are_spellings_of_one():
    every = [(unit, number) for number, some in enumerate(SPELLINGS) for unit in some]
    assert [(one, other) for one, a in every for other, b in every if units_differ(one, other) != (a != b)] == []
    assert not units_differ("", "m")


# Datasets.


@thorough
@both_ways
def test_a_lazy_dataset_is_read_by_its_chunks_and_huge_ones_by_steps(tmp_path, options, monkeypatch):
    import xarray as xr

    from mpitrain.data.parsing.datasets import _Array

    waves(96).to_zarr(tmp_path / "a.zarr", encoding={name: {"chunks": (48, 4, 6)} for name in "uv"})
    reads, read = [], _Array.__getitem__
    monkeypatch.setattr(_Array, "__getitem__", lambda *given: reads.append(found := read(*given)) or found)
    for kept, expected in ((1 << 20, {48}), (1 << 12, {1})):
        for module in ("forecasts", "joined_files"):
            monkeypatch.setattr(f"mpitrain.data.readers.simulations.{module}.KEPT", kept)
        samples = from_xarray(xr.open_dataset(tmp_path / "a.zarr", engine="zarr"), **options)
        assert sorted(samples.order_of_epoch(4, 0, 0)[0 : samples.count]) == [*range(samples.count)]
        reads.clear()
        samples.batch(np.arange(3))
        assert {len(one) for one in reads} <= expected and (reads or kept > 1 << 12)


def level(value, first=0, name="u", **scalars):
    """Return 12 steps of a field that is about `value` everywhere."""
    field = (0.001 * numbered(first).u + value).to_dataset(name=name)
    return field.assign_coords({key: ((), one, {"standard_name": "realization"}) for key, one in scalars.items()})


def values_in(rows):
    return np.unique(np.asarray(rows[:])[:, 0, 0].round(), axis=0).tolist()


@pytest.mark.thorough(except_for=["pieces1-run{run:02}/out_{piece}"])
@pytest.mark.parametrize(
    "name", ["run{run}/out_{piece}", "run{run}_{piece}", "run{run:02}/out_{piece}", "2020-01-0{run}/run{run}_{piece}"]
)
@pytest.mark.parametrize("pieces", [(1, 2, 3), (2,)])
def test_a_constant_follows_the_number_of_the_simulation_and_not_of_the_piece(tmp_path, name, pieces):
    for run in (1, 2, 3):
        save(tmp_path, **{f"bed_{run}": 0 * land() + run})
        save(tmp_path, **{name.format(run=run, piece=piece): level(run, 12 * piece) for piece in pieces})
    samples = everything(tmp_path, **LEAD, inputs="u,land")
    assert values_in(samples.test_inputs) == [[1, 1], [2, 2], [3, 3]]


@pytest.mark.parametrize(
    "names",
    [
        [f"{0.25 * at}" for at in range(14)],
        [f"{2.5e-5 * at:g}" for at in range(14)],
        [f"1.{at}" for at in range(14)],
        [f"{1e-3 * at:.3e}" for at in range(14)],
    ],
    ids=["fractions", "exponents", "counters", "padded exponents"],
)
def test_files_of_one_step_are_in_the_order_of_their_numbers(tmp_path, names):
    for step, name in enumerate(names):
        np.savez(tmp_path / f"u_{name}.npz", u=np.full((4, 4), step, np.float32))
    samples = everything(tmp_path, **LEAD, axes="file=time")
    assert np.asarray(samples.test_inputs[:])[:, 0, 0, 0].tolist() == list(range(13))
    assert "comes before" in said(samples)


def test_members_that_a_scalar_coordinate_labels_are_neither_joined_nor_mixed(tmp_path):
    folder = save(tmp_path / "a", r1=level(1, number=1), r2=level(2, 12, number=2))
    assert everything(folder, **LEAD).test_count == 2 * 11
    folder = save(tmp_path / "b", old=level(1), new=level(1, 12, number=0))  # as ERA5 from its two services
    assert everything(folder, **LEAD).test_count == 23
    folder = save(tmp_path / "c", **{f"u_r{at}": level(at, number=at) for at in (1, 2, 3)})
    save(folder, **{f"v_r{at}": level(at, name="v", number=at) for at in (1, 3, 4)})
    with pytest.raises(UsageError, match="v has the member 3 where u has 2"):
        load(folder, target="u,v", lead=1, edition=3)


def test_starts_of_forecasts_as_the_times_get_a_note(tmp_path):
    fields = numbered(0, 20).assign_coords(step=((), 24, {"standard_name": "forecast_period", "units": "hours"}))
    fields.time.attrs["standard_name"] = "forecast_reference_time"
    assert "also in predictions: add step to them" in said(load(save(tmp_path, a=fields), **LEAD))


def test_the_remedy_for_files_without_an_ending_works(tmp_path):
    for first in (0, 12):
        numbered(first).to_netcdf(tmp_path / f"wrfout_{first}")
    with pytest.raises(UsageError, match="give them as a pattern in quotes") as refusal:
        load(tmp_path, **LEAD)
    assert everything(str(refusal.value).split("'")[-2], **LEAD).test_count == 23


@thorough
def test_eval_accepts_a_further_simulation_unless_it_moves_the_held_out_ones(here, tmp_path):
    folder = save(tmp_path / "data", **{f"run{at}": level(at) for at in range(5)})
    options = "--target u --lead 1 --channels 2 --steps 1 --folder run"
    assert here("--data", folder, *options.split())[0] == 0
    save(folder, run5=level(5))
    assert here("eval", "run")[0] == 0
    save(folder, run0=level(0, 12))
    assert "it may have trained on samples that are now held out" in here("eval", "run")[2]


@pytest.mark.parametrize("packing", [{}, {"zlib": True}], ids=["plain", "packed"])
def test_a_file_that_is_written_again_is_read_anew_while_earlier_samples_live(tmp_path, packing):
    loaded = []
    for value, steps in (1, 12), (100, 12), (7, 10):
        level(value).isel(time=slice(steps)).to_netcdf(tmp_path / "a.nc", encoding={"u": packing})
        loaded.append(everything(tmp_path, **LEAD))
        inputs = np.asarray(loaded[-1].test_inputs[:])
        assert len(inputs) == steps - 1 and (inputs.round() == value).all()
        assert loaded[-1].schema.mean == pytest.approx([value], abs=0.1)


@pytest.mark.thorough
@pytest.mark.parametrize("options", [{"target": "u,v", "lead": 1}, {**LEAD, "inputs": "u,v"}, MAPS], ids=str)
@pytest.mark.parametrize(
    "names", [("run{at}", "run{at}_v"), ("u_{at}", "v_{at:02}"), ("u/{at}/u_{side}", "v_{side}_{at}")], ids=str
)
def test_variables_in_files_of_their_own_are_paired_by_their_numbers(tmp_path, names, options):
    for at in (1, 2, 10, 11):
        for variable, name in zip("uv", names, strict=True):
            save(tmp_path, **{name.format(at=at, side="ba"[at % 2]): level(at, name=variable)})
    samples = everything(tmp_path, **options)
    inputs = np.asarray(samples.test_inputs[:]).round()
    other = inputs[..., 1:] if "lead" in options else np.asarray(samples.test_targets[:]).round()
    assert np.array_equal(inputs[..., :1], other) and "paired" not in said(samples)


def test_simulations_of_other_numbers_are_paired_only_in_an_older_run(tmp_path):
    save(tmp_path, **{f"u_r{at}i1": level(at) for at in (1, 2, 3)})
    save(tmp_path, **{f"v_r{at}i1": level(at, name="v") for at in (1, 3, 4)})
    assert "v_r1i1.nc with u_r1i1.nc, v_r3i1.nc with u_r2i1.nc" in refused(load, tmp_path, target="u,v", lead=1)
    assert load(tmp_path, target="u,v", lead=1, edition=3).count


@both_ways
def test_a_constant_may_have_a_time_without_dates_and_a_projection_may_be_free_text(tmp_path, options):
    fields = waves(20)
    fields.u.attrs["grid_mapping"] = "Lambert Conformal"
    save(tmp_path, fields=fields, coast=land().expand_dims(time=[0.0]))
    assert load(tmp_path, **options | {"inputs": "u,land"}).shape[-1] == 2


def test_files_keep_their_order_if_only_some_have_the_numbers_of_jobs(tmp_path):
    for at, folder in enumerate(("ctrl", "ctrl_warm", "ctrl_wet")):
        save(tmp_path / folder, **{f"out_{4711 + at}": level(at), "forcing": level(at, name="v")})
    samples = everything(tmp_path, **LEAD, inputs="u,v")
    assert values_in(samples.test_inputs) == [[0, 0], [1, 1], [2, 2]] and "paired" not in said(samples)


def test_the_members_of_one_file_are_paired_with_numbered_files_and_a_constants_are_refused(tmp_path):
    runs = [1, 2, 10]
    save(tmp_path, **{f"run{at}": level(at) for at in runs})
    stacked = (level(0, name="v").expand_dims(run=runs) + 0).pipe(lambda it: it + it.run)
    save(tmp_path, forcing=stacked, bed=stacked.isel(time=0, drop=True).rename(v="bed"))
    assert values_in(everything(tmp_path, **LEAD, inputs="u,v").test_inputs) == [[at, at] for at in runs]
    save(tmp_path, unlabelled=stacked.drop_vars("run").rename(v="w"))
    assert "member 2 with run10.nc" in refused(load, tmp_path, **LEAD, inputs="u,w")
    assert values_in(everything(tmp_path, **LEAD, inputs="u,w", edition=3).test_inputs) == [[at, at] for at in runs]
    with pytest.raises(UsageError, match="bed has other members than the files that lack it"):
        load(tmp_path, **LEAD, inputs="u,bed")


@thorough
@pytest.mark.parametrize("options", [{"inputs": "u", "target": "v"}, LEAD], ids=["maps", "lead"])
def test_an_evident_fill_value_is_refused_until_an_attribute_says_what_it_is(tmp_path, options):
    values = np.random.default_rng(0).normal(size=(24, 6, 5))
    values[:, 0, 0] = -9999
    for name, missing in (("plain", None), ("missing", -9999.0), ("number", np.nan)):
        with h5py.File(tmp_path / f"{name}.h5", "w") as file:
            file["v"] = values[:, 1:, 1:].mean(axis=(1, 2))
            attributes = file.create_dataset("u", data=values, fillvalue=-9999).attrs
            attributes.update({} if missing is None else {"missing_value": missing})
    assert "give the array the attribute missing_value" in refused(load, tmp_path / "plain.h5", **options)
    assert np.isnan(load(tmp_path / "missing.h5", **options).train_inputs[:]).any()
    for name, edition in (("number", 4), ("plain", 3)):
        assert load(tmp_path / f"{name}.h5", **options, edition=edition).train_inputs[:].min() == -9999
