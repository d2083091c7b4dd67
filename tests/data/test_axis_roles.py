"""The roles of axes, from labels and from `axes=`; files that are joined; new data; datasets of xarray."""

import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
from labelled_fields import WARNINGS, waves
from refusals import refused

from mpitrain.data import Schema, from_xarray, load
from mpitrain.data.catalogue import reader_of

pytestmark = pytest.mark.filterwarnings(*WARNINGS)
thorough = pytest.mark.thorough
LEAD = {"target": "u", "lead": 1}


def saved(path, dataset, **how):
    path.parent.mkdir(parents=True, exist_ok=True)
    dataset.to_netcdf(path, **how)
    return path


def along(axis, labels, scales=None, **attributes):
    """Return u with one more axis in front."""
    import xarray as xr

    entries = [waves(phase=at).u * scale for at, scale in enumerate(scales or [1] * len(labels))]
    return xr.concat(entries, axis).to_dataset().assign_coords({axis: (axis, labels, attributes)})


def everything(path, read=load, **options):
    """Return all samples of a path, in their order."""
    return read(path, schema=read(path, **options).schema)


# Roles.


@pytest.mark.thorough(except_for=["variables"])
@pytest.mark.parametrize(
    ("axis", "labels", "more", "place", "axes", "expected"),
    [
        ("quantity", ["p", "q"], {}, 3, None, "time (time), space (lat, lon), channel (quantity)"),
        ("quantity", ["p", "q"], {"scales": [1e3, 1e-3]}, 0, None, "time (time), space (lat, lon), channel (quantity)"),
        ("model", ["a", "b"], {}, 0, None, "time (time), space (lat, lon), member (model)"),
        ("e", [1, 2], {"standard_name": "realization"}, 2, None, "time (time), space (lat, lon), member (e)"),
        ("p", [500, 850], {"units": "hPa"}, 0, None, "time (time), space (p, lat, lon)"),
        ("p", [500, 850], {"units": "hPa"}, 1, "p=channel", "time (time), space (lat, lon), channel (p)"),
    ],
    ids=["variables", "variables first", "models", "members", "levels first", "levels as channels"],
)
def test_labels_give_the_roles_wherever_an_axis_stands(tmp_path, axis, labels, more, place, axes, expected):
    dataset, order = along(axis, labels, **more), ["time", "lat", "lon"]
    order.insert(place, axis)
    samples = everything(saved(tmp_path / "a.nc", dataset.transpose(*order)), **LEAD, axes=axes)
    schema, values = samples.schema, dataset.u.values
    assert schema.field_axes.described() == expected and Schema.from_json(schema.to_json()) == schema
    if "channel" in expected:
        assert schema.targets == tuple(f"u[{label}]" for label in labels)
        np.testing.assert_allclose(schema.target_deviation, values[:, :21].std(axis=(1, 2, 3)))
        np.testing.assert_array_equal(samples.test_targets[:], np.moveaxis(values, 0, -1)[1:])
    elif "member" in expected:
        np.testing.assert_array_equal(samples.test_targets[:][..., 0], np.concatenate(values[:, 1:]))
    else:
        np.testing.assert_array_equal(samples.test_targets[:][..., 0], values.swapaxes(0, 1)[1:])


@thorough
def test_two_axes_of_time_need_a_choice(tmp_path):
    archive = along("step", [0, 6, 12], standard_name="forecast_period", units="hours").transpose("time", ...)
    path = saved(tmp_path / "a.nc", archive)
    assert refused(load, path, **LEAD).endswith(
        "u has two axes of time, time and step, expected one; to step along step, add --axes step=time,time=member; "
        "to step along time, --axes step=member, step=channel or step=space"
    )
    samples = everything(path, **LEAD, axes="step=time,time=member")
    np.testing.assert_array_equal(samples.test_targets[:][..., 0], np.concatenate(archive.u.values[:, 1:]))
    assert samples.schema.forecast.lead_time() == "6 hours"
    both = saved(tmp_path / "b.nc", archive.expand_dims(number=[1, 2]) * [[[[[1]]]], [[[[2]]]]])
    targets = everything(both, **LEAD, axes="step=time,time=member").test_targets[:][..., 0]
    np.testing.assert_array_equal(targets, np.concatenate([samples.test_targets[:][..., 0] * by for by in (1, 2)]))


@thorough
def test_a_named_first_axis_that_may_be_no_time_is_refused(tmp_path):
    import xarray as xr

    for step in range(12):
        saved(tmp_path / f"ocean.{step}.nc", xr.Dataset({"u": (("k", "j", "i"), np.full((5, 3, 4), float(step)))}))
    assert refused(load, tmp_path, **LEAD).endswith("add --axes k=time; if each file is one step, --axes file=time")
    assumed = load(tmp_path, **LEAD, edition=3)
    assert not any("--axes" in note for note in load(tmp_path, **LEAD, axes="k=time").report.notes)
    assert everything(tmp_path, **LEAD, axes="file=time").test_targets[:][:, 0, 0, 0, 0].tolist() == [*range(1, 12)]
    released = load(tmp_path, **LEAD, edition=2)
    assert released.shape == assumed.shape == load(tmp_path, **LEAD, axes="k=time").shape == (3, 4, 1)
    assert load(tmp_path, schema=replace(released.schema, edition=3)).test_count == 12 * 4


@thorough
def test_dates_win_over_a_counter(tmp_path):
    for day in range(12):
        own = waves(1, phase=day).drop_vars("time").rename(time="time_counter")
        date = "time_counter", [11.0 - day], {"units": "days since 2015-01-01"}
        saved(tmp_path / f"{day}.nc", own.assign_coords(time_counter=[0.0], time_centered=date))
    first = everything(tmp_path, **LEAD).test_inputs[:][:, 0, 0, 0]
    np.testing.assert_allclose(first, np.sin(np.arange(11, 0, -1)))


# Joining.


@thorough
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u", "target": "v"}], ids=str)
@pytest.mark.parametrize("is_scalar", [False, True])
def test_files_of_levels_and_of_variables_are_joined(tmp_path, options, is_scalar):
    whole = along("level", [500, 850], units="hPa").transpose("time", ...)
    whole["v"] = 2 * whole.u
    for name in "uv":
        for at in (0, 1):
            saved(tmp_path / "set" / f"{name}{1 - at}.nc", whole[[name]].isel(level=at if is_scalar else [at]))
    found, expected = (everything(path, **options) for path in (tmp_path / "set", saved(tmp_path / "a.nc", whole)))
    for ours, theirs in zip(found.test_batch(slice(None))[:2], expected.test_batch(slice(None))[:2], strict=True):
        np.testing.assert_array_equal(ours, theirs)
    saved(tmp_path / "set" / "u0.nc", whole[["u"]].isel(level=1 if is_scalar else [1], time=slice(9)))
    assert "u is split along level, and some pieces are missing" in refused(load, tmp_path / "set", **options)


@thorough
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u", "target": "v"}], ids=str)
def test_samples_and_parts_are_no_tiles(tmp_path, options):
    for part, labels in (("train", [4, 3, 2, 1, 0]), ("valid", [5, 6])):
        dataset = along("trajectory_id", labels).assign(v=lambda one: -one.u, time=np.arange(24.0))
        for name, some in (("a", slice(None)),) if part == "valid" else (("a", slice(2)), ("b", slice(None, 1, -1))):
            saved(
                tmp_path / part / f"{name}.nc",
                dataset.isel(trajectory_id=some, lon=slice(None) if "lead" in options else 0),
            )
    samples = load(tmp_path, **options)
    steps = 23 if "lead" in options else 1
    assert (samples.count, samples.test_count) == (5 * steps, 2 * steps)
    np.testing.assert_allclose(samples.train_inputs[::steps].reshape(5, -1)[:, 0], np.sin([0, 1, 4, 3, 2]))


@thorough
def test_the_line_of_the_changelog_gives_oblong_maps_the_shape_and_scale_of_series(tmp_path):
    path = saved(tmp_path / "a.nc", waves())
    assert load(path, inputs="u", target="v").shape == (4, 6, 1)
    series = load(path, inputs="u", target="v", kinds=("series",))
    assert series.shape == (4, 6)
    np.testing.assert_allclose(series.batch(np.arange(series.count))[0].mean(axis=(0, 1)), np.zeros(6), atol=1e-5)


FRAMES = {
    "continued": lambda file: np.arange(12) + 12 * file,
    "falling": lambda file: np.arange(12)[::-1],
    "uneven": lambda file: np.arange(12) ** 2,
    "even": lambda file: 100 * np.arange(12),
}


@pytest.mark.thorough(except_for=["lead-3-continued"])
@pytest.mark.parametrize("frames", FRAMES.values(), ids=FRAMES)
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u", "target": "v"}], ids=["lead", "maps"])
def test_a_run_reads_frames_again_as_in_its_training(tmp_path, options, count, frames):
    import xarray as xr

    for file in range(count):
        u = ("frame", "y", "x"), np.random.default_rng(file).normal(size=(12, 4, 4))
        saved(tmp_path / f"{file}.nc", xr.Dataset({"u": u, "v": u}, {"frame": frames(file)}))
    trained = load(tmp_path, **options, edition=3)
    again = reader_of(trained)[0](schema=trained.schema, purpose="train")
    assert (again.count, again.test_count) == (trained.count, trained.test_count)
    np.testing.assert_array_equal(again.batch(np.arange(again.count)), trained.batch(np.arange(trained.count)))
    assert load(tmp_path, schema=trained.schema).test_count == count * (11 if options is LEAD else 12)


@thorough
def test_depths_that_are_members_are_not_joined_in_time(tmp_path):
    for part in range(2):
        later = waves().isel(time=slice(12 * part, 12 * part + 12))
        saved(tmp_path / f"{part}.nc", later.assign_coords(depth=((), 10.0 * part, {"positive": "down"})))
    assert everything(tmp_path, **LEAD).test_count == 23  # as in 0.5.0, with a note
    assert (
        load(tmp_path, schema=load(tmp_path, **LEAD, axes="depth=member").schema, axes="depth=member").test_count == 22
    )


def test_a_first_axis_that_is_labelled_as_space_is_not_the_time(tmp_path):
    path = saved(tmp_path / "a.nc", waves(1).isel(time=0, drop=True))
    assert "nothing says that one is the time" in refused(load, path, **LEAD)


@thorough
def test_files_with_another_scalar_depth_are_simulations_with_a_warning(tmp_path):
    for depth in (1.0, 2.0):
        saved(tmp_path / f"{depth}.nc", waves(phase=depth).assign_coords(depth=((), depth, {"positive": "down"})))
    assumed = everything(tmp_path, **LEAD)
    assert any("if each depth is a simulation, add --axes depth=member" in note for note in assumed.report.notes)
    found = [everything(tmp_path, **LEAD, axes=f"depth={role}") for role in ("member", "channel")]
    assert [one.test_inputs.shape for one in found] == [(46, 4, 6, 1), (23, 4, 6, 2)]
    np.testing.assert_array_equal(assumed.test_targets[:], found[0].test_targets[:])


@thorough
@pytest.mark.parametrize("options", [{"target": "u,v", "lead": 1}, {"inputs": "u", "target": "v"}], ids=str)
@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda v: v.isel(member=[1, 0, 2]), "expected the same"),
        (lambda v: v.assign_coords(member=[7, 8, 9]), "expected the same"),
        (lambda v: v.assign_coords(lon=v.lon - 180), "bring it to that grid"),
        (lambda v: v.isel(lon=[1, 0, 2, 3, 4, 5]), "the labels of lon are in another order"),
    ],
    ids=["order", "members", "grid", "unsorted"],
)
def test_variables_in_their_own_files_must_have_the_same_labels(tmp_path, options, change, text):
    whole = along("member", [1, 2, 3]).u
    saved(tmp_path / "u.nc", whole.to_dataset())
    saved(tmp_path / "v.nc", change(whole).to_dataset(name="v"))
    assert text in refused(load, tmp_path, **options, axes=None if "lead" in options else "time=channel")


@thorough
def test_tiles_whose_entries_differ_are_refused(tmp_path):
    whole = along("feature", ["p", "q"]).transpose("time", ...)
    saved(tmp_path / "west.nc", whole.isel(lon=slice(3)))
    saved(tmp_path / "east.nc", whole.isel(lon=slice(3, 6), feature=[1, 0]))
    assert "other labels of feature than in" in refused(load, tmp_path, **LEAD)


@thorough
def test_a_forcing_of_one_simulation_does_not_serve_another(tmp_path):
    saved(tmp_path / "a.nc", waves())
    saved(tmp_path / "b.nc", waves(phase=1)[["u"]])
    assert "b.nc: it has only one of v and u" in refused(load, tmp_path, inputs="u,v", **LEAD)


@thorough
def test_one_differing_step_cuts_a_record_only_there(tmp_path):
    for part in range(6):
        own = waves(60).isel(time=slice(10 * part - (part == 3), 10 * part + 10))
        saved(tmp_path / f"u_{part}.nc", own + 0.05 * (part >= 3))
    samples = load(tmp_path, **LEAD)
    assert samples.report.format == "6 files with 61 steps of 2 simulations"
    assert "u_2.nc and u_3.nc have different values at the same time: no sample spans both" in samples.report.notes


@thorough
def test_members_and_regions_do_not_continue_each_other(tmp_path):
    for part in range(2):
        own = waves().isel(time=slice(12 * part, 12 * part + 12))
        saved(tmp_path / "members" / f"{part}.nc", own.expand_dims(member=[part]))
        place = ("y", "x"), 30.0 * part + np.ones((4, 6)), {"units": "degrees_north"}
        saved(
            tmp_path / "regions" / f"{part}.nc",
            own.drop_vars(["lat", "lon"]).rename(lat="y", lon="x").assign_coords(lat=place),
        )
    assert [everything(tmp_path / name, **LEAD).test_count for name in ("members", "regions")] == [22, 22]


@thorough
def test_beside_valid_test_is_unused_except_in_an_older_run(tmp_path):
    for phase, part in enumerate(("train", "valid", "test")):
        saved(tmp_path / part / "a.nc", waves(10, phase=phase))
    assert load(tmp_path, **LEAD, edition=3).test_count == 9
    assert load(tmp_path, **LEAD, edition=2).test_count == 18


@thorough
@pytest.mark.parametrize("form", ["NETCDF3_CLASSIC", "NETCDF3_64BIT", "NETCDF3_64BIT_DATA"])
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u", "target": "v"}], ids=str)
def test_netcdf3_is_read_whole_or_refused(tmp_path, form, options):
    how = {"encoding": {"v": {"dtype": "i2", "scale_factor": 0.01, "add_offset": 100.0, "_FillValue": -9999}}}
    old, new = (
        saved(tmp_path / "3.nc", waves(), format=form, engine="netcdf4", **how),
        saved(tmp_path / "4.nc", waves(), **how),
    )
    for ours, theirs in zip(
        *(everything(path, **options).test_batch(slice(None))[:2] for path in (old, new)), strict=True
    ):
        np.testing.assert_array_equal(ours, theirs)
    (tmp_path / "cut.nc").write_bytes(old.read_bytes()[: -8 if "CLASSIC" in form else -999])
    assert "cut.nc: truncated" in refused(load, tmp_path / "cut.nc", **options)


@thorough
def test_steps_of_three_months_are_even(tmp_path):
    assert everything(saved(tmp_path / "a.nc", waves(24, "QS")), **LEAD).test_count == 23


# Without a lead.


@pytest.mark.thorough(except_for=["order0"])
@pytest.mark.parametrize("order", [("time", "lat", "lon"), ("lat", "time", "lon"), ("lon", "lat", "time")])
def test_maps_are_fields_whose_missing_targets_do_not_count(tmp_path, order):
    dataset = waves().where(lambda one: one.lat > 40)
    schema = load(saved(tmp_path / "a.nc", waves().where(lambda one: one.lat > 40)), inputs="u", target="v").schema
    other = dataset.transpose(*order).isel(lat=slice(None, None, -1)).rename(lat="row")
    samples = load(saved(tmp_path / "b.nc", other), schema=schema)
    _, targets, _, counted = samples.test_batch(slice(None))
    assert samples.shape == (4, 6, 1) and samples.predictions is None and schema.missing_with == (0,)
    np.testing.assert_array_equal(counted[..., 0], dataset.v.notnull())
    np.testing.assert_allclose(
        (targets * schema.target_deviation + schema.target_mean)[:, 1:, :, 0], dataset.v[:, 1:], 1e-6
    )


@thorough
def test_members_are_samples_if_the_axes_say_so(tmp_path):
    dataset = along("member", [3, 5]).assign(v=lambda one: -one.u)
    path = saved(tmp_path / "a.nc", dataset)
    assert "add --axes time=time for a sample at each entry" in refused(load, path, inputs="u", target="v")
    samples = everything(path, inputs="u", target="v", axes="time=time")
    np.testing.assert_array_equal(samples.test_targets[:][..., 0], np.concatenate(dataset.v.values))


@thorough
def test_files_of_one_step_are_samples_without_a_lead(tmp_path):
    for step in range(12):
        saved(tmp_path / "set" / f"{11 - step}.nc", waves().isel(time=step))
    samples = everything(tmp_path / "set", inputs="u", target="v")
    np.testing.assert_array_equal(samples.test_targets[:][..., 0], waves().v[:12])
    assert load(tmp_path / "set" / "0.nc", schema=samples.schema).test_inputs.shape == (1, 4, 6, 1)


# New data.


@thorough
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u", "target": "v"}], ids=str)
def test_an_axis_is_turned_by_its_direction_and_not_by_its_ends(tmp_path, options):
    def with_axes(lon, depth, positive):
        places = {"lon": ("lon", lon, {"units": "degrees_east"}), "lat": ("lat", depth, {"positive": positive})}
        return waves().assign_coords(places).rename(lat="depth")

    options = options | {"axes": "depth=space"}
    expected = everything(saved(tmp_path / "a.nc", with_axes([-6, -4, -2, 0, 2, 4], [0, 1, 2, 3], "down")), **options)
    across = with_axes([354, 356, 358, 0, 2, 4], [0, -1, -2, -3], "up")
    for name, other in (
        ("b.nc", across),
        ("c.nc", across.isel(lon=slice(None, None, -1), depth=slice(None, None, -1))),
    ):
        np.testing.assert_array_equal(
            load(saved(tmp_path / name, other), schema=expected.schema).test_inputs[:], expected.test_inputs[:]
        )
    unsorted = saved(tmp_path / "d.nc", across.isel(depth=[1, 0, 2, 3]))
    assert "depth is in another order than in the run" in refused(load, unsorted, schema=expected.schema)


@thorough
def test_columns_in_another_order_and_another_unit_are_refused(tmp_path):
    rows = waves().isel(lon=0, drop=True)
    schema = load(saved(tmp_path / "a.nc", rows), inputs="u", target="v").schema
    falling = saved(tmp_path / "b.nc", rows.isel(lat=slice(None, None, -1)))
    assert "lat is in another order than in the run" in refused(load, falling, schema=schema)
    rows.u.attrs["units"] = "km/h"
    assert "u in 'km/h', expected 'm/s' as in the run" in refused(load, saved(tmp_path / "c.nc", rows), schema=schema)


@thorough
def test_runs_on_other_entries_do_not_share_what_is_missing(tmp_path):
    whole = along("feature", ["p", "q", "r"]).transpose("time", ...)
    runs = [load(saved(tmp_path / f"{other}.nc", whole.sel(feature=["p", other])), **LEAD).schema for other in "qr"]
    whole.u[5, 2] = np.nan
    path = saved(tmp_path / "new.nc", whole)
    assert [load(path, schema=schema).complete for schema in runs] == [True, False]


@thorough
@pytest.mark.parametrize("options", [{"target": "u,v", "lead": 1}, {"inputs": "u,v", "target": "w"}], ids=str)
def test_variables_meet_a_run_by_their_names(tmp_path, options):
    path = saved(tmp_path / "a.nc", waves().assign(w=lambda one: one.u * one.v))
    expected = everything(path, **options)
    np.testing.assert_array_equal(
        load(path, schema=expected.schema, inputs="v,u").test_inputs[:], expected.test_inputs[:]
    )


@thorough
def test_entries_meet_a_run_by_their_labels(tmp_path):
    dataset = along("feature", ["p", "q", "r"]).transpose("time", ...)
    expected = everything(saved(tmp_path / "a.nc", dataset.sel(feature=["r", "p"])), **LEAD)
    found = load(saved(tmp_path / "b.nc", dataset), schema=expected.schema)
    np.testing.assert_array_equal(found.test_inputs[:], expected.test_inputs[:])
    assert refused(load, saved(tmp_path / "c.nc", dataset.sel(feature=["p", "q"])), schema=expected.schema).endswith(
        "feature has p, q, expected r, p as in the run; select these"
    )


@thorough
def test_axes_of_another_kind_than_the_runs_are_refused(tmp_path):
    schema = load(saved(tmp_path / "a.nc", waves()), **LEAD).schema
    section = waves().rename(lat="depth")
    section.depth.attrs["units"] = "m"
    assert refused(load, saved(tmp_path / "b.nc", section), schema=schema).endswith(
        "the axis depth in m, expected one like lat in degrees_north of the run; give data on such an axis"
    )


@thorough
def test_a_curvilinear_grid_is_turned_by_its_latitudes(tmp_path):
    dataset = waves()
    place = ("y", "x"), (dataset.lat + dataset.lon / 99).values, {"units": "degree_north"}
    dataset = dataset.drop_vars(["lat", "lon"]).rename(lat="y", lon="x").assign_coords(XLAT=place)
    expected = everything(saved(tmp_path / "a.nc", dataset), **LEAD)
    found = load(saved(tmp_path / "b.nc", dataset.isel(y=slice(None, None, -1))), schema=expected.schema)
    np.testing.assert_array_equal(found.test_inputs[:], expected.test_inputs[:])


# Forcings and missing cells.


def test_a_forcing_is_read_at_each_step_of_a_rollout(tmp_path):
    whole = waves(30)
    saved(tmp_path / "u.nc", whole[["u"]].isel(time=slice(4, 24)))
    saved(tmp_path / "v.nc", whole[["v"]])
    samples = everything(tmp_path, inputs="v,u", target="u", lead=2, history=2, rollout=3)
    u, v, schema = whole.u.values, whole.v.values, samples.schema
    expected = np.stack([one[at : at + 12] for one, at in ((v, 4), (u, 4), (v, 6), (u, 6), (v, 8), (v, 10))], axis=-1)
    mean, deviation = (np.array(one)[[0, 1, 0, 1, 0, 0]] for one in (schema.mean, schema.deviation))
    np.testing.assert_allclose(samples.test_batch(slice(None))[0], (expected - mean) / deviation, atol=1e-5)
    assert samples.shape == (4, 6, 4)


@thorough
def test_only_cells_that_persistence_has_count(tmp_path):
    dataset = waves()[["u"]]
    dataset["u"] = dataset.u.where(np.random.default_rng(0).random(dataset.u.shape) > 0.3)
    samples, is_there = everything(saved(tmp_path / "a.nc", dataset), **LEAD), dataset.u.notnull().values
    np.testing.assert_array_equal(samples.test_batch(slice(None)).target_mask[..., 0], is_there[1:] & is_there[:-1])
    change = np.sqrt(np.nanmean(np.diff(dataset.u[:21], axis=0) ** 2))
    assert samples.schema.forecast.changes[0] * samples.schema.deviation[0] == pytest.approx(change)


# xarray.


@thorough
@pytest.mark.parametrize(
    "options",
    [{"target": "u,v", "lead": 1, "rollout": 2}, {"inputs": "u,v", "target": "w"}, {"inputs": "u,v", "target": "kind"}],
    ids=str,
)
def test_a_dataset_gives_the_samples_of_its_file(tmp_path, options):
    import xarray as xr

    dataset = waves(calendar="noleap").assign(w=lambda one: one.u * one.v, kind=("time", ["wet", "dry"] * 12))
    expected = load(saved(tmp_path / "a.nc", dataset), **options)
    with xr.open_dataset(tmp_path / "a.nc") as lazy, xr.open_dataset(tmp_path / "a.nc", decode_cf=False) as raw:
        for found in (from_xarray(one, **options) for one in (dataset, lazy, raw)):
            assert found.schema.mean == expected.schema.mean and found.schema.forecast == expected.schema.forecast
            for ours, theirs in zip(found.batch(slice(None))[:2], expected.batch(slice(None))[:2], strict=True):
                np.testing.assert_array_equal(ours, theirs)
    assert (
        refused(from_xarray, dataset.u.values) == "from_xarray: ndarray, expected a Dataset, or a DataArray with a name"
    )


@thorough
@pytest.mark.parametrize("options", [LEAD, {"inputs": "u,v", "target": "w"}], ids=str)
def test_a_dataset_is_read_lazily(options, monkeypatch):
    import xarray as xr
    from xarray.core import indexing

    class Endless(xr.backends.BackendArray):
        shape, dtype, read = (20_000, 128, 128), np.dtype(np.float32), 0

        def __getitem__(self, key):
            return indexing.explicit_indexing_adapter(key, self.shape, indexing.IndexingSupport.BASIC, self.rows)

        def rows(self, index):
            found = np.broadcast_to(np.float32(0.5), self.shape)[index]
            Endless.read += found.size // 128**2
            return found

    monkeypatch.setattr("mpitrain.data.loading.assemble.MEASURED", 64)
    lazy = xr.Variable(("time", "y", "x"), indexing.LazilyIndexedArray(Endless()))
    samples = from_xarray(xr.Dataset(dict.fromkeys("uvw", lazy)), **options)
    samples.batch(np.arange(3))
    assert 0 < Endless.read < 5_000


@thorough
def test_datasets_with_the_types_of_pandas_are_read_or_refused():
    import pandas as pd

    times = pd.date_range("2020-01-01", periods=24, freq="D")
    for index in (times.tz_localize("Asia/Tokyo"), times.to_period()):
        assert from_xarray(waves().assign_coords(time=index), **LEAD).schema.forecast.lead_time() == "1 day"
    assert from_xarray(waves().groupby_bins("lon", 3).mean(), **LEAD, axes="lon_bins=space").shape == (3, 4, 1)
    assert "is empty, expected values" in refused(from_xarray, waves().sel(lat=slice(43, 40)), **LEAD)
    stacked = along("member", [1, 2]).stack(both=("time", "member")).transpose("both", ...)
    assert "unstack it" in refused(from_xarray, stacked, **LEAD)


@thorough
def test_xarray_is_needed_neither_by_ranks_nor_by_older_runs(tmp_path):
    saved(tmp_path / "a.nc", waves())
    program = """
import sys
from mpitrain import data
from mpitrain.errors import UsageError
if sys.argv[1] == "absent":
    sys.modules["xarray"] = None
    try:
        data.load("a.nc", target="u", lead=1)
    except UsageError as error:
        print(error)
samples = data.load("a.nc", target="u", lead=1, edition=2 if sys.argv[1] == "absent" else 4)
if sys.argv[1] == "absent":
    data.load("a.nc", schema=samples.schema).test_batch(slice(2))
samples.test_batch(slice(2))
print(sys.modules.get("xarray") is not None, samples.schema.field_axes is not None, *samples.report.notes[:1])
"""

    def start(how):
        return subprocess.Popen([sys.executable, "-c", program, how], cwd=tmp_path, stdout=subprocess.PIPE, text=True)

    refusal, older = start("absent").communicate()[0].splitlines()
    assert "reading its coordinates" in refusal and "xarray" in refusal and older.startswith("False False")
    ranks = [start("there") for _ in range(3)]
    assert sorted(one.communicate()[0][:10] for one in ranks) == ["False True", "False True", "True True "]
