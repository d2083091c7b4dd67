"""Each refusal of the reader of fields has a remedy that works, with only the extra `arrays` installed."""

import ast
import re
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from labelled_fields import WARNINGS, waves
from refusals import refused

from mpitrain.data import load, readers
from mpitrain.data.catalogue import reader_of

pytestmark = pytest.mark.filterwarnings(*WARNINGS)
LEAD, BOTH, MAPS = {"target": "u", "lead": 1}, {"target": "u,v", "lead": 1}, {"inputs": "u", "target": "v"}
NOT_IN_THE_EXTRA = "dask", "scipy", "h5netcdf", "bottleneck", "numbagg", "flox"


class Case(NamedTuple):
    """A refusal, of which `text` is a piece.

    `files` makes the data, by their names. The remedy is what `fix` makes of them, where None removes a file, and
    further options: `then`. Those in `axes` must stand in the refusal. A `run` has learnt from what that makes.
    """

    text: str
    files: Any
    options: dict = LEAD
    fix: Any = lambda **files: {}
    then: dict = {}  # noqa: RUF012
    run: Any = None


def along(dataset, axis, labels, place=1, **attributes):
    wider = dataset.expand_dims({axis: labels}, place).copy(deep=True)
    return wider.assign_coords({axis: (axis, labels, attributes)})


def levels(labels=(500, 850), **options):
    return along(waves(**options), "level", list(labels), units="hPa")


def counted(steps=24, unit="hours since 2020-01-01", times=None):
    return waves(steps).assign_coords(time=("time", np.arange(steps) if times is None else times, {"units": unit}))


def unit(dataset, name, text):
    return dataset.assign({name: dataset[name].assign_attrs(units=text)} if name in dataset.data_vars else {}).pipe(
        lambda one: one if name in one.data_vars else one.assign_coords({name: one[name].assign_attrs(units=text)})
    )


def one(make, *more):
    return lambda: {"a": make(*more)}


def halves(change, make=waves):
    return lambda: {"a": make().isel(time=slice(12)), "b": change(make().isel(time=slice(12, None)))}


def by_variable(change, make=waves):
    return lambda: {"a": make()[["u"]], "b": change(make()[["v"]])}


def tiles(change):
    return lambda: {"a": levels().isel(lon=slice(3)), "b": change(levels().isel(lon=slice(3, None)))}


def mask(value=1.0):
    return (0 * waves().u.isel(time=0, drop=True) + value).to_dataset(name="land")


def members(labels=(1, 2)):
    return along(waves(), "member", list(labels), 0)


def regions(north):
    place = ("y", "x"), north + np.arange(24.0).reshape(4, 6), {"units": "degrees_north"}
    return waves().drop_vars(["lat", "lon"]).rename(lat="y", lon="x").assign_coords(place=place)


def versions():
    both = along(waves(), "expver", [1, 5])
    return both.where((both.expver == 1) == (both.time < both.time[12]))


def well():
    """Arrays without names of axes, as The Well has them: (simulations, steps, x, y), and a vector."""
    scalar = np.random.default_rng(0).normal(size=(2, 12, 4, 6))
    return {"u": scalar, "v": np.stack([scalar, -scalar], -1), "time": np.arange(12.0)}


def texts(order):
    return waves(12).assign_coords(time=[f"2020-01-{day + 1:02}" for day in order])


CHANNELS = {"axes": "level=channel"}
WITH_LAND = LEAD | {"inputs": "u,land"}
CASES = [
    Case(
        "are all named to be held out",
        lambda: {"a_val": waves().isel(time=slice(12)), "a_test": waves().isel(time=slice(12, None))},
        fix=lambda a_val, a_test: {"a_val": None, "a_train": a_val},
    ),
    Case(
        "the names do not say which simulations belong together",
        lambda: {
            f"{name}_{at}": waves(phase=at)[[name]] for name, runs in (("u", (1, 2)), ("v", (1, 3))) for at in runs
        },
        BOTH,
        lambda v_3, **others: {"v_3": None, "v_2": v_3},
    ),
    Case(
        "select that level",
        lambda: {"a": levels().isel(level=0)},
        fix=lambda a: {"a": a.drop_vars("level")},
        run=lambda: levels().isel(level=1),
    ),
    # The roles of axes.
    Case(
        "has other members than the files that lack it",
        lambda: {"a": along(waves(), "member", [1, 2, 3]), "b": along(mask(), "member", [2, 3, 1], 0).cumsum("member")},
        LEAD | {"inputs": "u,land"},
        lambda a, b: {"b": b.sel(member=[1, 2, 3])},
    ),
    Case("expected one of the axes of", one(levels), LEAD | {"axes": "lev=channel"}, then={"axes": None}),
    Case("along expver", one(versions), fix=lambda a: {"a": a.isel(expver=0).combine_first(a.isel(expver=1))}),
    Case(
        "along expver",
        lambda: {"a": versions().assign(w=versions().u)},
        MAPS | {"inputs": "u,w"},
        then={"axes": "expver=channel"},
    ),
    *(
        Case("two axes of time", lambda: {"a": along(waves(), "ahead", [*range(12)], units="hours")}, then={"axes": it})
        for it in ("ahead=time,time=member", "ahead=member", "ahead=channel", "ahead=space")
    ),
    Case(
        "are unsorted text",
        one(texts, [1, 0, *range(2, 12)]),
        fix=lambda a: {"a": a.assign_coords(time=a.time.values.astype("M8[ns]"))},
    ),
    Case(
        "nothing says that one is the time",
        lambda: {"a": waves().drop_vars("time").rename(time="k").transpose("lat", ...)},
        then={"axes": "k=time"},
    ),
    Case(
        "call it time",
        lambda: {"a": waves().drop_vars("time").rename(time="z")},
        LEAD | {"edition": 2},
        lambda a: {"a": a.rename(z="time")},
    ),
    Case("of 1 to 3 dimensions", lambda: {"a": along(levels(), "band", [1, 2])}, then={"axes": "level=channel"}),
    Case(
        "expected at most 3",
        lambda: {"a": along(levels(), "band", [1, 2, 3])},
        MAPS | {"axes": "band=space"},
        then={"axes": "level=channel"},
    ),
    *(
        Case("each sample of", one(members, range(12)), MAPS, then={"axes": f"time={role}"})
        for role in ("time", "channel", "space")
    ),
    Case("as in --axes", lambda: {"a": along(waves().isel(lat=0, lon=0), "run", [1, 2])}, then={"axes": "run=space"}),
    Case(
        "one number at each time",
        lambda: {"a": waves().isel(lat=0, lon=[0])},
        fix=lambda a: {"a": a.assign(later=a.u.shift(time=-1))},
        then={"inputs": "u", "target": "later", "lead": None},
    ),
    # Variables on one grid.
    Case("expected the grid of the other fields", one(well), BOTH, then={"axes": "dim_4=channel"}),
    Case(
        "expected the grid of the other fields",
        by_variable(lambda v: v.rename(level="depth"), levels),
        BOTH,
        then={"axes": "depth=channel,level=channel"},
    ),
    Case(
        "expected the grid of the other fields",
        by_variable(lambda v: v.isel(lon=[0, 2, 4])),
        BOTH,
        lambda a, b: {"b": b.reindex_like(a, method="nearest")},
    ),
    Case(
        "different entries along",
        by_variable(lambda v: v.assign_coords(level=[200, 300]), levels),
        BOTH | CHANNELS,
        lambda a, b: {"b": b.rename(level="upper")},
        {"axes": {"level": "channel", "upper": "channel"}},
    ),
    Case(
        "among them",
        lambda: {"a": waves().assign(w=waves().v.rename(lon="x_stag"))},
        {"inputs": "u,w", "target": "v"},
        lambda a: {"a": a.assign(w=a.w.rename(x_stag="lon"))},
    ),
    Case("choose other variables", lambda: {"a": waves().assign(u=waves().u.astype(str))}, then={"target": "v"}),
    Case(
        "unstack it",
        lambda: {"a": members().stack(both=("time", "member")).reset_index("both").transpose("both", ...)},
        fix=lambda a: {"a": a.set_index(both=("time", "member")).unstack()},
    ),
    Case("of another region", lambda: {"a": regions(0)[["u"]], "b": regions(60)[["v"]]}, BOTH, then={"target": "u"}),
    Case("; convert it", halves(lambda b: unit(b, "u", "km/h")), fix=lambda a, b: {"b": unit(b / 3.6, "u", "m s-1")}),
    Case(
        "expected it in both or in none",
        lambda: {"a": waves(), "b": mask().rename(land="u")},
        fix=lambda a, b: {"b": None},
    ),
    Case(
        "has other entries along",
        lambda: {"a": levels(), "b": levels((500, 700, 850), start="2021-01-01")},
        LEAD | CHANNELS,
        lambda a, b: {"b": b.sel(level=a.level)},
    ),
    Case(
        "are in another order than in",
        halves(lambda b: b.isel(lon=[1, 0, 2, 3, 4, 5])),
        fix=lambda a, b: {"b": b.sel(lon=a.lon)},
    ),
    Case(
        "runs from",
        by_variable(lambda v: v.assign_coords(lon=v.lon + 0.5)),
        BOTH,
        lambda a, b: {"b": b.reindex_like(a, method="nearest")},
    ),
    Case(
        "it has only one of",
        lambda: {"a": waves(), "b": waves(phase=1)[["u"]]},
        LEAD | {"inputs": "u,v"},
        lambda a, b: {"a": a[["u"]], "c": a[["v"]]},
    ),
    Case(
        "expected as many as the other variables",
        lambda: {"a": members((1, 2, 3)), "b": along(mask(), "member", [1, 2], 0)},
        WITH_LAND,
        lambda a, b: {"b": b.reindex(member=a.member, method="nearest")},
    ),
    Case(
        "into a folder of their own",
        lambda: {"a": waves(), "b": mask(), "c": mask(2)},
        WITH_LAND,
        lambda a, b, c: {"a": None, "b": None, "own/a": a, "own/b": b},
    ),
    Case(
        "choose another --target",
        lambda: {"a": waves(), "b": levels().u[0].drop_vars("time").to_dataset(name="land")},
        LEAD | {"target": "land", "inputs": "v", "axes": "file=time"},
        then={"target": "v"},
    ),
    # Pieces of a field.
    Case(
        "some pieces are missing",
        lambda: tiles(lambda b: b)() | {"c": levels(start="2021-01-01").isel(lon=slice(3))},
        fix=lambda a, b, c: {"c": None},
    ),
    Case(
        "in different units",
        tiles(lambda b: unit(b, "lon", "radians")),
        fix=lambda a, b: {"b": unit(b, "lon", "degrees_east")},
    ),
    Case(
        "expected the same in all pieces",
        tiles(lambda b: b.assign_coords(lat=b.lat + 0.1)),
        fix=lambda a, b: {"b": b.reindex(lat=a.lat, method="nearest")},
    ),
    Case(
        "has other axes or another unit",
        tiles(lambda b: unit(b, "u", "km/h")),
        fix=lambda a, b: {"b": unit(b, "u", "m/s")},
    ),
    # Times.
    Case(
        "expected units that can be converted",
        halves(lambda b: b.convert_calendar("noleap")),
        fix=lambda a, b: {"b": b.convert_calendar("standard")},
    ),
    Case(
        "no time coordinate",
        halves(lambda b: b.drop_vars("time")),
        fix=lambda a, b: {"b": b.assign_coords(time=waves().time[12:])},
    ),
    Case(
        "are missing, expected a time",
        one(counted, 24, "s", [np.nan] * 24),
        fix=lambda a: {"a": a.assign_coords(time=waves().time)},
    ),
    Case(
        "save the file with as many times",
        lambda: {"a": {"u": waves().u.values, "time": np.arange(9.0)}},
        fix=lambda a: {"a": a | {"time": np.arange(24.0)}},
    ),
    Case(
        "give both for the same times",
        by_variable(lambda v: v.isel(time=slice(20))),
        BOTH,
        lambda a, b: {"a": a.sel(time=b.time)},
    ),
    Case(
        "has the member",
        by_variable(lambda v: v.isel(member=[1, 0, 2]), lambda: members((1, 2, 3))),
        BOTH,
        lambda a, b: {"b": b.sel(member=a.member)},
    ),
    Case(
        "uneven steps",
        lambda: {"a": waves(300, "1h").isel(time=np.cumsum([4, 6, 9, 7] * 6))},
        fix=lambda a: {"a": a.resample(time="6h").nearest()},
    ),
    Case(
        "each file has one step",
        lambda: {f"s{at}": waves().isel(time=[at]).drop_vars("time") for at in range(12)},
        then={"axes": "file=time"},
    ),
    Case("at most", one(waves), LEAD | {"lead": 24}, then={"lead": 2}),
    Case("as many others to hold out", one(waves), LEAD | {"lead": 14}, then={"lead": 2}),
    Case(
        "the files to train on have fewer",
        lambda: {"train": waves(3), "test": waves(start="2021-01-01")},
        LEAD | {"lead": 4},
        then={"lead": 2},
    ),
    Case(
        "and lacks some for the sample",
        by_variable(lambda v: v.isel(time=slice(9))),
        LEAD | {"inputs": "u,v"},
        lambda a, b: {"b": waves()[["v"]]},
    ),
    # Options of a forecast.
    Case("expected --target, too", one(waves), {"lead": 1}, then={"target": "u"}),
    Case("give it to --inputs", lambda: {"a": waves(), "b": mask()}, {"target": "u,land", "lead": 1}, then=WITH_LAND),
    Case("none has time", lambda: {"a": waves(), "b": mask()}, LEAD | {"inputs": "land"}, then=WITH_LAND),
    # Without a lead.
    Case(
        "expected it in each part",
        lambda: {
            "x_train": waves(12)[["u"]],
            "x_test": waves()[["u"]].isel(time=slice(12, None)),
            "y": waves(12)[["v"]],
        },
        MAPS,
        lambda **_: {"y": None, "y_train": waves(12)[["v"]], "y_test": waves()[["v"]].isel(time=slice(12, None))},
    ),
    Case(
        "would serve the same times in two parts",
        lambda: {"x_train": waves()[["u"]], "x_test": waves(phase=1)[["u"]], "y": waves()[["v"]]},
        MAPS,
        lambda y, **_: {"y": None, "y_train": y, "y_test": waves(phase=1)[["v"]]},
    ),
    Case(
        "or give one file of the constant",
        lambda: {"a": waves(), "land_train": mask(), "land_test": mask(2)},
        MAPS | {"inputs": "u,land"},
        lambda **_: {"land_test": None},
    ),
    Case(
        "expected its samples first",
        lambda: {"train": waves(), "val": waves(start="2021-01-01").isel(time=0)},
        MAPS,
        lambda train, val: {"val": val.expand_dims("time")},
    ),
    Case("expected the shape", halves(lambda b: b.isel(lon=slice(4))), MAPS, lambda a, b: {"b": None}),
    Case("is missing, expected it as in", halves(lambda b: b[["u"]]), MAPS, lambda a, b: {"b": None}),
    Case(
        "give as many",
        lambda: {name: {"u": np.eye(12), "v": np.arange(count) / 7} for name, count in (("a", 12), ("b", 11))},
        MAPS,
        lambda a, b: {"b": b | {"u": b["u"][:11]}},
    ),
    Case(
        "expected the same samples in the same order",
        by_variable(lambda v: v.isel(case=[1, 0, *range(2, 24)]), lambda: counted(24, "").rename(time="case")),
        MAPS,
        lambda a, b: {"b": b.sel(case=a.case)},
    ),
    # New data for a run.
    Case("sort it so", lambda: {"a": waves().isel(lat=[1, 0, 2, 3])}, fix=lambda a: {"a": a.sortby("lat")}, run=waves),
    Case(
        "select these",
        one(levels, (500, 700)),
        LEAD | CHANNELS,
        lambda a: {"a": levels((500, 700, 850)).sel(level=[500, 850])},
        run=levels,
    ),
    Case(
        "give data on such an axis", lambda: {"a": unit(waves(), "lat", "m")}, fix=lambda a: {"a": waves()}, run=waves
    ),
    Case("resample the data", one(waves, 48, "3h"), fix=lambda a: {"a": a.resample(time="6h").mean()}, run=waves),
    Case(
        "as in the run; convert it",
        lambda: {"a": unit(waves(), "u", "km/h")},
        fix=lambda a: {"a": unit(a / 3.6, "u", "m s**-1")},
        run=waves,
    ),
    Case("select such fields", one(levels), fix=lambda a: {"a": a.isel(level=0)}, run=waves),
    Case(
        "the channel axes of",
        lambda: {"a": along(waves(), "feature", ["p", "q"])},
        fix=lambda a: {},
        then={"axes": {"feature": "member"}},
        run=waves,
    ),
]

BY_OPTIONS = {
    "name as many": ({"inputs": "u,v"}, {"inputs": "v"}),
    "as in the run; omit it": ({"lead": 2}, {}),
}
ELSEWHERE = "the run has held out fewer", "correct the units, or write .npy"


def save(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        for old in folder.glob(f"{name}.n*"):
            old.unlink()
        if isinstance(content, dict):
            np.savez(folder / f"{name}.npz", **content)
        elif content is not None:
            content.to_netcdf(folder / f"{name}.nc")
    return folder


@pytest.fixture
def only_the_extra(monkeypatch):
    from xarray.namedarray.utils import module_available

    for name in (name for name in (*sys.modules, *NOT_IN_THE_EXTRA) if name.partition(".")[0] in NOT_IN_THE_EXTRA):
        monkeypatch.setitem(sys.modules, name, None)
    module_available.cache_clear()
    yield
    module_available.cache_clear()


@pytest.mark.thorough
@pytest.mark.parametrize("case", CASES, ids=[case.text for case in CASES])
def test_the_remedy_works(tmp_path, case, only_the_extra):
    options, files = case.options, case.files()
    if case.run:
        options = {"schema": load(save(tmp_path / "run", {"a": case.run()}), **options).schema}
    said = refused(load, save(tmp_path / "set", files), **options)
    assert case.text in said and (not isinstance(axes := case.then.get("axes"), str) or axes in said)
    assert load(save(tmp_path / "set", case.fix(**files)), **options | case.then).test_batch(slice(2))[0].size


@pytest.mark.thorough
def test_the_remedies_for_the_options_of_a_run_work(tmp_path):
    trained = load(save(tmp_path, {"a": waves()}), **LEAD)
    for text, (wrong, right) in BY_OPTIONS.items():
        assert text in refused(load, tmp_path, schema=trained.schema, **wrong)
        assert load(tmp_path, schema=trained.schema, **right).test_count == 23

    def held_out(rollout):
        return reader_of(load(tmp_path, **LEAD, rollout=rollout))[0](schema=trained.schema, purpose="train")

    assert ELSEWHERE[0] in refused(held_out, 4) and held_out(2).test_count == 1


@pytest.mark.thorough
def test_times_that_are_no_dates_can_be_written_as_npy(tmp_path, here):
    save(tmp_path, {"a": counted(24, "days since 2020-02-30")})
    assert (
        here(
            "--data",
            tmp_path / "a.nc",
            *["--target", "u", "--lead", "1", "--steps", "1", "--channels", "2", "--folder"],
            tmp_path / "run",
        )[0]
        == 0
    )
    ended = [here("predict", tmp_path / "run", tmp_path / "a.nc", "-o", tmp_path / name) for name in ("b.csv", "b.npy")]
    assert ELSEWHERE[1] in ended[0][2] and [one[0] for one in ended] == [2, 0]


def test_each_refusal_has_a_case():
    folder = Path(readers.__file__).parent
    known = {*(case.text for case in CASES), *BY_OPTIONS, *ELSEWHERE}
    for file in (*folder.glob("simulations/*.py"), folder / "named_axes.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "UsageError":
                text = "".join(
                    getattr(part, "value", "") if isinstance(part, ast.Constant) else "{}"
                    for part in node.args[0].values
                )
                assert any(piece in text for piece in known) or not re.search(r"\w", text), f"{file}:{node.lineno}"
