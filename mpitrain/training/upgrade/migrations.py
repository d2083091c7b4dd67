"""The migrations from each format of a run's folder to the next; store/formats.py lists the formats.

They work in memory: to open a run never changes its files.
"""

import math
import re
import tomllib
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files.tensor_files import DamagedTensors, map_safetensors
from mpitrain.data import NAMES, Form, load
from mpitrain.models import CLASSES, MODELS, NEXT_BYTE, NUMBERS, Recipe
from mpitrain.nn.layout import Layout
from mpitrain.nn.marks import COUNTS_PADDING, READS_PADDING, UNREVERSED_MASK
from mpitrain.training.description.options import RECIPE_OPTIONS, unused_options
from mpitrain.training.store.damage import MISSING, Damaged, checking
from mpitrain.training.store.formats import FORMAT, Manifest
from mpitrain.training.upgrade.weights import NEVER_PADDED

UNNUMBERED = 2
"""The format of a manifest that names none."""


def _add_description(manifest: Manifest) -> Manifest:
    """Replace the text by which a run was known. That of the command line has its options.

    That of a program has only a checksum of its network. So it stays, as "text", and `run_texts.py` compares it.
    """
    rest = {name: value for name, value in manifest.items() if name != "configuration"}
    text = manifest["configuration"]
    if "\na network of " not in text:
        options = {key.replace("-", "_"): value for key, value in tomllib.loads(text).items()}
        options |= {name: "inf" for name, value in options.items() if value == math.inf}  # JSON has no such number
        if options.get("data") not in NAMES:
            options.pop("data", None)  # a path, which may change
        return rest | {"description": {"caller": "command", "options": options}}
    checksum = manifest.get("data") or "".join(re.findall(r"\(checksum (\w+)\)", text)[-1:])
    return rest | {"description": {"caller": "program", "text": text}, "data": checksum}


def _add_index(manifest: Manifest) -> Manifest:
    """Say that there is none: one rank makes it from the headers of the files.

    For a function as `lr`, such a run has stored the first and the highest rate. Today none is stored.
    """
    run = deepcopy(manifest.get("description", {}))
    for learner in run.get("learners", ()):
        for part in (run, learner) if learner.get("first_lr") is not None else ():
            part.get("options", {}).pop("lr", None)
    return manifest | {"kinds": None, "holders": None} | ({"description": run} if run else {})


def migrate_epoch(sums: np.ndarray, predictions: int) -> np.ndarray:
    """Return an epoch's sums as format 5 has them. Before, the losses were weighted by samples, not by targets."""
    if sums.shape != (4,):
        return sums
    loss, score, samples, seconds = sums
    return np.array([loss * predictions, score, samples, seconds, samples * predictions])


def _add_mask_rule(manifest: Manifest) -> Manifest:
    """Say that its recurrent layers did not reverse the mask. That matters only where a module may call them."""
    layers = (layer for one in manifest.get("description", {}).get("learners", ()) for layer in one["network"].values())
    containers = {layer["kind"] for layer in layers if "layers" in layer.get("settings", {})}
    return {"old_padding": UNREVERSED_MASK if containers - {"Sequential"} else ""} | manifest


def _add_old_rules(manifest: Manifest) -> Manifest:
    """Say that its layers have counted padding. Sizes that were NumPy's integers were stored as texts."""
    manifest = manifest | {"description": deepcopy(manifest["description"])}
    for learner in manifest["description"].get("learners", ()):
        for shapes in (layer.get("shapes", {}) for layer in learner["network"].values()):
            shapes |= {name: list(map(int, shape)) for name, shape in shapes.items()}
    rules = manifest["old_padding"].split()
    is_program = manifest["description"].get("caller") == "program"  # the command has no model that has changed
    if is_program and (manifest["samples"] or {}).get("kind") not in NEVER_PADDED:
        rules.append(COUNTS_PADDING)
    return manifest | {"old_padding": " ".join(rules)}


def _add_scaled_rate(manifest: Manifest) -> Manifest:
    """Say that the command line's rate is scaled to the batch. `read_options` says the same of its config.toml."""
    run = manifest["description"]
    if run.get("caller") == "command":
        run = run | {"options": run["options"] | {"scale_lr": True}}
    return manifest | {"description": run}


def _add_equal_weights(manifest: Manifest) -> Manifest:
    """Say that replicas with samples of their own count equally."""
    run = manifest["description"]
    if run.get("options", {}).get("non_iid", "none") != "none":
        run = run | {"options": run["options"] | {"replica_weights": "equal"}}
    return manifest | {"description": run}


MIGRATIONS: Mapping[int, Manifest | Callable[[Manifest], Manifest]] = {
    2: {},
    3: {"schema": ""},  # such a run reads its data by the rules that it began with: see command/reading.py
    4: {},  # it has no frozen parameters and no callbacks; see also `migrate_epoch`
    5: {},  # it has no pretrained model
    6: {"instruction_set": ""},  # it is not reproducible
    7: _add_description,
    8: {},  # `Schema.from_json` knows the edition of a schema that names none
    9: {},  # it has one learner, without a name
    10: {"frozen": {}},  # the checkpoint's own files have the frozen weights
    11: _add_index,
    12: {"old_padding": READS_PADDING},  # the state of its recurrent layers has passed through all padding
    13: _add_mask_rule,
    14: {},  # only the program's objects tell a PyTorch loop's wrappers: see torch/loop/loading.py
    15: _add_old_rules,
    16: {},  # it has its lists by rows, and all attributes belong to its weights
    17: _add_scaled_rate,
    18: _add_equal_weights,
    19: {},  # joined.py converts the ledger of a joined run
}
"""For each older format, what turns its manifest into one of the next: the keys that it lacks, or a function."""


def migrate(manifest: Manifest) -> Manifest:
    """Return a manifest in today's format. Raise `KeyError` for a format that has no migration."""
    while (found := manifest.get("format", UNNUMBERED)) != FORMAT:
        migration = MIGRATIONS[found]
        manifest = migration(manifest) if callable(migration) else manifest | deepcopy(migration)
        manifest = manifest | {"format": found + 1}
    return manifest


# From format 1 to format 2.

FORMAT1_FOLDER, FORMAT1_FILE = "state", "checkpoint.safetensors"

UNREADABLE: tuple[type[Exception], ...] = (*MISSING, KeyError, TypeError, OverflowError)
"""What a damaged file of format 1 raises, besides `FAULTS`."""

Shapes = dict[str, tuple[int, ...]]


def format1_step(folder: Path) -> int:
    """Return the step of the checkpoint of format 1 in `folder`; 0 if it is damaged, which its reader will report."""
    try:
        with checking(folder / FORMAT1_FILE, "", *UNREADABLE):
            return max(0, int(map_safetensors(folder / FORMAT1_FILE).tensors["done"].item()))
    except Damaged:
        return 0


def from_format1(folder: Path) -> tuple[Manifest, dict[str, np.ndarray]]:
    """Return the manifest and the state that format 2 has for the checkpoint of format 1 in `folder`.

    Format 1 does not say how inputs were normalised: the manifest's "samples" is None, except for text. Raise
    `Damaged` if the file is damaged.
    """
    path = folder / FORMAT1_FILE
    with checking(path, "expected a checkpoint of mpitrain 0.1.0", *UNREADABLE):
        tensors, about = map_safetensors(path)
        arrays = {name: np.array(tensor) for name, tensor in tensors.items()}
        options, ranks = tomllib.loads(about["configuration"]), int(about["ranks"])
        recipe = _recipe(options)
        text = Form("text", (recipe.gpt_size.sequence,), 256) if options["model"] == "gpt" else None
        parameters, buffers = _shapes(folder.parent, options["model"], recipe)
        manifest = {
            "step": int(arrays["done"].item()),
            "ranks": ranks,
            "blas_threads": int(about["blas_threads"]),
            "configuration": _configuration(about["configuration"], options, ranks),
            "samples": text and text._asdict(),
        }
        return manifest, _named_state(arrays, parameters, buffers)


def _recipe(options: Mapping[str, Any]) -> Recipe:
    given = {key.replace("-", "_"): value for key, value in options.items()}
    return replace(MODELS[options["model"]].recipe, **{name: given[name] for name in RECIPE_OPTIONS & given.keys()})


def _configuration(text: str, options: Mapping[str, Any], ranks: int) -> str:
    """Return the options with the global batch, and without those that the optimiser does not take."""
    unused = unused_options(options["optimiser"])
    lines = [line for line in text.splitlines() if line.partition(" = ")[0] not in unused]
    lines += ["nesterov = false"] * ("nesterov" in unused)
    lines += [] if "global-batch" in options else [f"global-batch = {options['batch'] * ranks}"]
    return "".join(f"{line}\n" for line in lines)


def _shapes(run: Path, model: str, recipe: Recipe) -> tuple[Shapes, Shapes]:
    """Return the shapes of the parameters and of the buffers by name, each in the order of their flat vector.

    The order follows from the network, whatever its inputs are, and the shapes are those in the file of weights. So the
    data are needed only if the run was killed before it had written that file.
    """
    try:
        shapes = {name: tensor.shape for name, tensor in map_safetensors(run / "weights.safetensors").tensors.items()}
    except (DamagedTensors, *MISSING):
        path = tomllib.loads((run / "config.toml").read_text()).get("data-dir")
        form = Form.of(load(recipe.data, path, sequence=recipe.gpt_size.sequence))
        shapes = Layout.of(MODELS[model].build(form, recipe)).shapes
    side, tables = 2 ** max(8, len(recipe.channels)), sum(name.startswith("table") for name in shapes)
    any_form = Form(MODELS[model].kinds[0], (side, side, 1), 2, cardinalities=(2,) * tables)
    layout = Layout.of(MODELS[model].build(any_form, recipe))
    return {slot.name: shapes[slot.name] for slot in layout.slots}, {b.name: shapes[b.name] for b in layout.buffers}


def _named_state(arrays: Mapping[str, np.ndarray], parameters: Shapes, buffers: Shapes) -> dict[str, np.ndarray]:
    """Return the state under the names of format 2, with every flat vector cut into its parameters."""
    state = {f"statistics/{name}": one[np.newaxis] for name, one in _cut(arrays["replica.buffers"], buffers).items()}
    state |= {f"values/{name}": one for name, one in _cut(arrays["replica.values"], parameters).items()}
    state |= {name: arrays[name] for name in ("done", "last_loss", "epoch")}
    for key, array in arrays.items():
        if key.startswith("update.") and key != "update.average.kept":  # which no run has used
            vector = key.removeprefix("update.")
            parts = _cut(array, parameters).items() if array.ndim else ()
            state |= {f"{vector}/{name}": one for name, one in parts} or {vector: array}
    return state


def _cut(vector: np.ndarray, shapes: Shapes) -> dict[str, np.ndarray]:
    ends = np.cumsum([0, *map(math.prod, shapes.values())])
    if vector.shape != (ends[-1],) or vector.dtype != np.float32:
        raise ValueError(f"a vector of {vector.shape} {vector.dtype} for a network of {ends[-1]} numbers")
    return {name: vector[ends[i] : ends[i + 1]].reshape(shape) for i, (name, shape) in enumerate(shapes.items())}


JUDGES = {"balanced_accuracy": True, "f1": True, "wer": False, "accuracy": True, "recall": True, "preferred": True}
JUDGES |= dict.fromkeys(("bits_per_byte", "perplexity", "rmse"), False)
"""What has judged the runs of the command line up to 0.4.0: the first that a run has; and whether higher is better."""


WRITTEN_TOGETHER = ({"failures", "useful_share", "snapshot_seconds"}, {"details", "held_out_samples"})
"""Keys that we write into a summary all or none."""


def _without_clashes(summary: dict[str, Any]) -> dict[str, Any]:
    """Drop the entries that are named like ours, but must be a callback's. Up to 0.5.0, a summary did not list them."""
    foreign = {key for keys in WRITTEN_TOGETHER if not keys <= summary.keys() for key in keys}
    foreign |= {key for key in ("best", "judged_by") if not isinstance(summary.get(key), dict | None)}
    return {key: value for key, value in summary.items() if key not in foreign}


def migrate_summary(summary: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a summary.json with what earlier formats lack and can be known."""
    summary = _without_clashes(summary)
    for score in (task.score for task in (CLASSES, NEXT_BYTE, NUMBERS) if "mesh" not in summary):
        if f"test_{score.key}" in summary:
            shown = {"score": score.label, "shown_score": score.shown(summary[f"test_{score.key}"])}
            summary = {**shown, "mesh": f"data={summary.get('ranks')}", "bytes_a_step": 0, **summary}
    key = next((key for key in JUDGES if isinstance(summary.get(f"test_{key}"), float)), None)
    if "judged_by" in summary or key is None:
        return summary
    judge = {"key": key, "label": summary.get("score"), "shown": summary.get("shown_score")}
    if key in ("balanced_accuracy", "f1", "wer"):
        judge |= {"label": key.replace("_", " "), "shown": f"{summary[f'test_{key}']:.2%}"}
    batch = summary.get("global_batch") if key == "recall" else None
    return summary | {"judged_by": judge | {"higher_is_better": JUDGES[key], "batch": batch}}
