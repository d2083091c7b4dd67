"""The metadata of exported weights: what another program must know of the data to get the run's answers.

Each key but `RUN_FORMAT` is a field of the run's `Schema`, and its value is JSON.
docs/reference/runs-and-checkpoints.md lists them.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path

from mpitrain.base.files import parsing
from mpitrain.base.files.tensor_files import map_safetensors
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import counted
from mpitrain.training.store.damage import reading

FIELDS = (
    "kind", "shape", "mean", "deviation", "value_range", "columns", "classes", "targets", "target_mean",
    "target_deviation", "rate", "tokenizer", "vocabulary", "inputs", "field_axes",
)  # fmt: skip

RUN_FORMAT = "run_format"
"""The key for the format of run folders of the release that has made the export. It is missing up to 0.6.0."""

LONGEST = 20_000_000
"""The most characters of one value. The safetensors library opens no file whose header has more than 100 MB."""


def metadata_of(schema: Schema) -> dict[str, str]:
    """Return the metadata for weights that were trained on data of this schema, without values that are too long."""
    fields = {name: getattr(schema, name) for name in FIELDS}
    fields["columns"] = [column._asdict() for column in schema.columns]
    fields["field_axes"] = asdict(schema.known_axes)
    return {name: text for name, value in fields.items() if len(text := json.dumps(value)) <= LONGEST}


def describe_metadata(schema: Schema, metadata: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines that tell the user what the network expects, and what the metadata hold."""
    scaled = any(schema.target_mean) or any(one != 1 for one in schema.target_deviation)
    if schema.mean:
        yield "the model expects normalised inputs: (x - mean) / deviation"
    if scaled:
        yield "its outputs are normalised: the prediction is y * target_deviation + target_mean"
    held = {
        "mean": schema.mean and "mean and deviation",
        "target_mean": scaled and "target_mean and target_deviation",
        "columns": schema.columns and counted(len(schema.columns), "column"),
        "classes": schema.classes and counted(len(schema.classes), "class"),
        "tokenizer": schema.tokenizer and "the tokenizer",
    }
    if words := [text for name, text in held.items() if text and name in metadata]:
        yield f'the metadata of the file hold {", ".join(words)}; see "PyTorch" in docs/guides/inference.md'
    if lacking := [name for name in FIELDS if name not in metadata]:
        yield f"too long for the metadata: {', '.join(lacking)}; take them from schema.json in the run's checkpoint"


def exported_schema(path: Path) -> Schema | None:
    """Return the schema in the metadata of a file of weights; None if it has none. Raise `UsageError` if damaged."""
    expected = "expected those that `mpitrain checkpoint export` writes"
    with parsing(f"{path}: damaged metadata", expected, OSError, TypeError, AttributeError), reading(path):
        metadata = map_safetensors(path).about
        if not {"kind", "target_mean"} <= metadata.keys():
            return None
        schema = Schema.from_json(json.dumps({name: json.loads(metadata[name]) for name in FIELDS if name in metadata}))
        for means, deviations in ((schema.mean, schema.deviation), (schema.target_mean, schema.target_deviation)):
            if not all(abs(mean) < 1e300 and 0 < one < 1e300 for mean, one in zip(means, deviations, strict=True)):
                raise ValueError("a mean is not finite, or a deviation is not positive")
        names = (*schema.classes, *schema.targets, *schema.inputs, *(column.name for column in schema.columns))
        if not all(isinstance(name, str) for name in names):
            raise ValueError("a name is not text")
        return schema
