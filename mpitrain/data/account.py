"""The account of some data, which is shown before training: the role of each column or axis, and one sample.

input: query, passage
not used: id: it only numbers the rows
a sample: '[CLS] rain in the north [SEP]', '[CLS] take an umbrella [SEP]'
"""

from collections import defaultdict
from typing import Any

import numpy as np

from mpitrain.base.messages.escaping import one_line
from mpitrain.base.messages.log import logger
from mpitrain.data.samples.batch import IGNORED, as_batch, unpacked_targets
from mpitrain.data.samples.schema import Schema, schema_in
from mpitrain.data.wording import listed, shortened

MOST_SHOWN, MOST_NUMBERS = 300, 12
"""The characters of one text of a sample, and the numbers of one array."""


def account_of(samples: Any) -> list[tuple[str, str]]:
    """Return a label and a line for each role, and for one sample; for fields one for their axes; else none."""
    schema = schema_in(samples)
    if schema is not None and schema.field_axes is not None and schema.field_axes.axes:
        return [("axes", one_line(schema.field_axes.described()))]
    if schema is None or not schema.roles:
        return []
    groups = defaultdict[tuple[str, str], list[str]](list)
    for column, use, why in schema.roles:
        groups[use, why].append(f"column {column}" if column.isdigit() else column or "the first column")
    lines = [(use, listed(groups[use, ""], 40)) for use in ("input", "target") if (use, "") in groups]
    lines += [("not used", f"{listed(names, 40)}: {why}") for (use, why), names in groups.items() if use == "unused"]
    return [(label, one_line(text)) for label, text in [*lines, ("a sample", _first_sample(samples, schema))]]


def log_account(samples: Any) -> None:
    """Log the account of the samples."""
    for label, text in account_of(samples):
        logger.info("%s: %s", label, text)


def _first_sample(samples: Any, schema: Schema) -> str:
    """Return the first sample as the model gets it, and its target."""
    batch = as_batch(samples.batch(np.arange(schema.samples_in_row or 1)), samples.name)
    inputs = batch.inputs if isinstance(batch.inputs, tuple) else (batch.inputs,)
    targets = unpacked_targets(batch.targets)
    if schema.kind in ("text", "texts"):
        rows = inputs[0].reshape(-1, inputs[0].shape[-1])
        shown = [_text(schema, ids if batch.mask is None else ids[batch.mask[at]]) for at, ids in enumerate(rows)]
    else:
        shown = [_numbers(array[0]) for array in inputs]
    if targets is None or schema.samples_in_row:
        return ", ".join(shown)
    own = next(iter(targets.values()))[0] if isinstance(targets, dict) else targets[0]
    own = np.ravel(own if batch.target_mask is None else own[batch.target_mask[0]])
    if schema.classes:
        target = " ".join(schema.classes[number] for number in own[own != IGNORED].astype(int))
    else:
        target = _text(schema, own[own != IGNORED]) if schema.kind == "text" else _numbers(own)
    return f"{', '.join(shown)} -> {shortened(target, MOST_SHOWN)}"


def _text(schema: Schema, ids: np.ndarray) -> str:
    if schema.tokenizer:
        from mpitrain.data.text.tokenizer import tokenizer_of

        text = tokenizer_of(schema).decode(ids.tolist())
    else:
        text = ids[ids < 256].astype(np.uint8).tobytes().decode(errors="replace")
    return repr(shortened(text, MOST_SHOWN))


def _numbers(array: np.ndarray) -> str:
    first = ", ".join(f"{number:.3g}" for number in np.ravel(array)[:MOST_NUMBERS].tolist())
    return f"[{first}{', ...' * (np.size(array) > MOST_NUMBERS)}]"
