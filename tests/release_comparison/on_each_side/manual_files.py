"""Make the files that the manual's code and commands name, with the release's own support for its tests."""

from pathlib import Path

import commands
import h5py
import numpy as np
from observing import is_stored
from own_files import HEADER, plants, write_table
from published import write_data, write_model


def write_small_files():
    """Write a table, features and fields, unless the old side has stored them."""
    if is_stored():
        return
    draw = np.random.default_rng(0)
    write_table(Path("plants.csv"), [HEADER, *plants()])
    np.savez("disc.npz", features=draw.random((500, 2), np.float32), labels=np.arange(500) % 2)
    with h5py.File("fields.nc", "w") as file:
        file["u"], file["v"] = draw.random((2, 40, 16, 16), np.float32)


def train(options, ranks):
    """Train as a command of the manual does. If its run is stored, first observe what that predicts."""
    write_small_files()
    if is_stored():
        commands.observe_loaded_run()
    commands.train(*options, ranks=ranks)


def train_for_inference():
    """Train the runs that the guide to inference uses, unless the old side has stored them."""
    if is_stored():
        return
    write_data(Path())
    fields = np.random.default_rng(0).random((40, 16, 16, 1), np.float32)
    np.savez("fields.npz", images=fields, targets=fields + 1)
    np.save("new.npy", fields)
    commands.command("--model", "unet", "--data", "fields.npz", "--steps", 2, "--folder", "runs/fields")
    commands.command("checkpoint", "export", "runs/fields", "-o", "fields.onnx")
    llama = write_model(Path("tiny"), "llama")
    commands.command("--model", llama, "--data", "chats.jsonl", "--steps", 1, "--folder", "runs/chats")


def simulate(simulation):
    """Run the code that writes the files of the guide to simulations, unless the old side has stored them."""
    if not is_stored():
        exec(simulation, {})
