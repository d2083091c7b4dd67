"""Write fields in a layout of field_layouts.py, and observe how they are read, learnt and predicted."""

from pathlib import Path

import commands
import h5py
import numpy as np
import xarray as xr
from observing import is_stored, observe, observe_arrays

import mpitrain
from mpitrain import data, models, nn

STEPS = 12
GRIDS = {"square": {"lat": 8, "lon": 8}, "oblong": {"lat": 4, "lon": 8}, "line": {"lon": 8}}
LABELS = {
    "lat": (40.0 + np.arange(8), {"units": "degrees_north"}),
    "lon": (2.0 * np.arange(8), {"units": "degrees_east"}),
    "level": ([850.0, 700.0, 500.0, 300.0], {"units": "hPa"}),
    "member": ([0, 1], {}),
    "variable": (["salt", "heat"], {}),
}
AXES = {"levels": {"level": 4}, "members": {"member": 2}, "channels": {"variable": 2}, "flat": {}}
FOLDERS = {"third": ("train", "test", "out_of_sample")}
FOLDERS |= {"valid": ("train", "valid"), "test": ("train", "test"), "valid+test": ("train", "valid", "test")}


def fields(layout, number, start=0):
    """Return the variables u and v of one simulation, from the step `start` on. Their scales differ."""
    sizes = {layout["first"]: STEPS} | AXES[layout["axis"]] | GRIDS[layout["grid"]]
    step, *others = np.indices(tuple(sizes.values()))
    angle = 0.3 * (start + step) + number + sum((0.4 + 0.3 * place) * index for place, index in enumerate(others))
    u = np.sin(angle) + 0.2 * others[0] + 0.5 * number
    v = 100 + 10 * np.cos(angle)
    if layout["holes"]:
        u[..., 2] = np.nan
    labels = {name: (name, LABELS[name][0][:size], LABELS[name][1]) for name, size in sizes.items() if name in LABELS}
    if layout["first"] == "time":
        labels["time"] = ("time", 6.0 * (start + np.arange(STEPS)), {"units": "hours since 2020-01-01"})
    variables = {"u": (list(sizes), u.astype("f4"), {"units": "m/s"}), "v": (list(sizes), v.astype("f4"))}
    return xr.Dataset(variables, labels)


def files(layout):
    """Return the content of each file, by its path without the ending."""
    match layout["files"]:
        case "single":
            return {"all": fields(layout, 0)}
        case "periods":
            return {f"part{number}": fields(layout, 0, number * STEPS) for number in range(3)}
        case "simulations":
            return {f"wave{number}": fields(layout, number) for number in range(3)}
        case "named":
            return {f"era_{name}": fields(layout, 0, at * STEPS) for at, name in enumerate(("train", "test"))}
        case "variables":
            return {name: fields(layout, 0)[[name]] for name in ("u", "v")}
        case "depths":
            depths = [{"depth": ((), 10.0 * number + 5, {"units": "m", "positive": "down"})} for number in range(3)]
            return {f"at{number}": fields(layout, number).assign_coords(depths[number]) for number in range(3)}
    return {f"{name}/wave": fields(layout, number) for number, name in enumerate(FOLDERS[layout["files"]])}


def write(dataset, path):
    """Write a dataset in the format of the path's ending. HDF5 and .npz get no names of axes."""
    path.parent.mkdir(parents=True, exist_ok=True)
    arrays = {name: variable.values for name, variable in dataset.items()}
    match path.suffix:
        case ".nc":
            dataset.to_netcdf(path)
        case ".zarr":
            dataset.to_zarr(path, zarr_format=2)
        case ".npz":
            np.savez(path, **arrays)
        case ".h5":
            with h5py.File(path, "w") as file:
                file.update(arrays)


def observe_samples(samples):
    """Record the split, the names, the scales and the batches of samples."""
    observe("split", [samples.count, samples.test_count])
    for name in ("inputs", "targets"):
        observe(f"names of {name}", getattr(samples.schema, name))
    for name in ("mean", "deviation", "target_mean", "target_deviation"):
        observe(f"scale: {name}", getattr(samples.schema, name))
    for name, batch in (("training", samples.batch(slice(None))), ("held-out", samples.test_batch(slice(None)))):
        observe_arrays(f"{name} inputs", batch[0])
        observe_arrays(f"{name} targets", batch[1])


def observe_predictions(path):
    """Let the command predict with the run, and record the names, axes, coordinates and numbers that it writes."""
    Path("predicted.nc").unlink(missing_ok=True)
    commands.command("predict", "run", path, "-o", "predicted.nc")
    predicted = xr.load_dataset("predicted.nc", decode_times=False, decode_timedelta=False)
    observe("names of outputs", [f"{name}({', '.join(variable.dims)})" for name, variable in predicted.items()])
    for variable in predicted.values():
        observe_arrays("outputs", variable.values)


def train_by_command(path, options):
    """Observe the commands `train` and `predict`. A stored run predicts before it resumes."""
    if is_stored():
        observe_predictions(path)
    flags = [word for name, value in options.items() for word in (f"--{name}", value)]
    commands.train("--data", path, *flags, "--model", "unet", "--global-batch", 2)
    if not is_stored():
        observe_predictions(path)


def train_by_program(path, options):
    """Observe `load`, and a `fit` on its samples."""
    samples = data.load(path, **options)
    if not is_stored():
        observe_samples(samples)
        np.save("channels.npy", [samples.schema.shape[-1], len(samples.schema.target_mean)])
    model = nn.Linear(*np.load("channels.npy").tolist())  # a user's program has these numbers in its text
    with mpitrain.init() as world:
        trainer = mpitrain.Trainer(world, model, models.NUMBERS, samples, lr=1e-3, global_batch=2, epochs=6)
        mpitrain.fit(trainer, "program", progress="none")


def read(layout, options):
    """Write the files of a layout, unless the old side has stored them, and train on them in both ways."""
    paths = {Path(f"fields/{name}.{layout['format']}"): dataset for name, dataset in files(layout).items()}
    if not is_stored():
        for path, dataset in paths.items():
            write(dataset, path)
    path = str(*paths) if len(paths) == 1 else "fields"
    train_by_command(path, options)  # first, since other shapes end the program
    train_by_program(path, options)


def read_scattered(write_randomly, seed, options):
    """Let that function write the files of a seed, and train on them in both ways."""
    if not is_stored():
        _, names = write_randomly(Path("fields"), np.random.default_rng(seed))
        Path("axes.txt").write_text(f"{names['level']}=channel")
    if "lead" in options:
        options = options | {"axes": Path("axes.txt").read_text()}
    train_by_command("fields", options)
    train_by_program("fields", options)
