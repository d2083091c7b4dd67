"""A small solver that writes NetCDF files to learn from: python examples/shallow_water.py

It solves the shallow water equations in a closed basin, on a staggered grid. Each simulation begins with other bumps on
the surface. docs/guides/train-on-your-own-data.md trains a forecast on the files.
"""

from pathlib import Path

import netCDF4
import numpy as np

SIMULATIONS, OUTPUTS, STEPS_BETWEEN = 20, 20, 6
CELLS, DX, DT = 16, 1000.0, 10.0  # metres, seconds
DEPTH, GRAVITY, FRICTION = 40.0, 9.81, 1e-4  # metres, m / s^2, 1 / s


def simulate(generator):
    """Yield the height of the surface and the two velocities, at the centres of the cells."""
    (y, x), h = np.indices((CELLS, CELLS)), np.zeros((CELLS, CELLS))
    for row, column in generator.uniform(0, CELLS, (6, 2)):
        h += generator.normal() * np.exp(-((y - row) ** 2 + (x - column) ** 2) / generator.uniform(6, 18))
    u, v = np.zeros((CELLS, CELLS + 1)), np.zeros((CELLS + 1, CELLS))  # between the cells; 0 at the walls
    for _ in range(OUTPUTS):
        yield h.copy(), (u[:, 1:] + u[:, :-1]) / 2, (v[1:] + v[:-1]) / 2
        for _ in range(STEPS_BETWEEN):
            # The equations without the advection of momentum, which is small for such low waves.
            u[:, 1:-1] -= DT * (GRAVITY * np.diff(h, axis=1) / DX + FRICTION * u[:, 1:-1])
            v[1:-1] -= DT * (GRAVITY * np.diff(h, axis=0) / DX + FRICTION * v[1:-1])
            depth = DEPTH + np.pad(h, 1, mode="edge")
            east, north = u * (depth[1:-1, 1:] + depth[1:-1, :-1]) / 2, v * (depth[1:, 1:-1] + depth[:-1, 1:-1]) / 2
            h -= DT * (np.diff(east, axis=1) + np.diff(north, axis=0)) / DX


def write(path, states):
    """Write one simulation. mpitrain reads the names, the units and the coordinates.

    The times have no date: files with the same dates count as an ensemble, whose last dates are held out.
    """
    centres = (np.arange(CELLS) + 0.5) * DX
    coordinates = {"time": np.arange(OUTPUTS) * STEPS_BETWEEN * DT / 60, "y": centres, "x": centres}
    with netCDF4.Dataset(path, "w") as file:
        for (name, values), unit in zip(coordinates.items(), ("minutes", "m", "m"), strict=True):
            file.createDimension(name, len(values))
            variable = file.createVariable(name, "f8", (name,))
            variable[:], variable.units = values, unit
        for name, unit, values in zip("huv", ("m", "m/s", "m/s"), zip(*states, strict=True), strict=True):
            variable = file.createVariable(name, "f4", tuple(coordinates))
            variable[:], variable.units = np.array(values), unit


Path("runs").mkdir(exist_ok=True)
for number in range(SIMULATIONS):
    write(f"runs/waves-{number:02}.nc", simulate(np.random.default_rng(number)))
print(f"wrote {SIMULATIONS} simulations of {OUTPUTS} steps into runs/")
