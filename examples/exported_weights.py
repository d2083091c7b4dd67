"""Get the answers of `mpitrain predict` in PyTorch, from the weights that `mpitrain checkpoint export` writes.

    exported = Exported(network, "weights.safetensors")  # the network's modules have the names of our layers
    exported.answers(images)
    exported.answers([list(exported.features(row)) for row in csv.DictReader(file)])

Grey images need their axis of one channel. In a table, first convert cells with units, decimal commas or other forms of
dates, and spell each category as the metadata do.
"""

import json
import math
from datetime import datetime, timedelta

import numpy as np
import torch
from safetensors import safe_open

MISSING = {"", "na", "n/a", "#n/a", "<na>", "nan", "nat", "null", "none", "?", "-", "--", ".", "\\n"}
PERIODS = (365.2425, 7, 1)  # of the year, the week and the day, in days


def numbers(values):
    return torch.as_tensor(values, dtype=torch.float64)


class Exported:
    """A PyTorch network with exported weights, and the metadata that say how to normalise its inputs."""

    def __init__(self, network, path):
        with safe_open(path, "pt") as file:
            network.load_state_dict({name: file.get_tensor(name) for name in file.keys()})  # noqa: SIM118
            self.about = {key: json.loads(text) for key, text in file.metadata().items()}
        self.network = network.eval()

    def answers(self, raw):
        """Return the classes or numbers for raw samples: (samples, ..., channels), with NaN for missing values."""
        about = self.about
        x = ((numbers(raw) - numbers(about["mean"])) / numbers(about["deviation"])).nan_to_num()
        with torch.no_grad():
            y = self.network(x.float().movedim(-1, 1)).movedim(1, -1)  # PyTorch has the channels first
        if about["classes"]:
            return np.array(about["classes"])[y.argmax(-1).numpy()].tolist()
        return y * numbers(about["target_deviation"]) + numbers(about["target_mean"])

    def features(self, row):
        """Yield the raw features of a table's row, which has the text of each cell by the name of its column."""
        for column in self.about["columns"]:
            cell = row[column["name"]].strip()
            missing = cell.lower() in MISSING
            if column["kind"] == "category":
                similar = [value for value in column["values"] if value.casefold() == cell.casefold()]
                yield from (float(value == cell or [value] == similar) for value in column["values"])
            elif column["kind"] == "date":
                days = math.nan if missing else (datetime.fromisoformat(cell) - datetime(1970, 1, 1)) / timedelta(1)
                yield days
                yield from (wave(math.tau * days / period) for wave in (math.sin, math.cos) for period in PERIODS)
            else:
                yield math.nan if missing else float(cell)
            if column["gaps"]:
                yield float(missing)
