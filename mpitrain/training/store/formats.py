"""The formats in which runs are stored.

    1    release 0.1.0: one file of flat vectors, state/checkpoint.safetensors, and no manifest
    2    release 0.2.0: checkpoints/STEP, with arrays by name and a manifest that has no number
    3    the same, with "format" in the manifest
    4    the same, with schema.json in a checkpoint and its checksum in the manifest
    5    the same, with frozen parameters, the state of callbacks, and the number of targets in an epoch's sums
    6    the same, with the files of a published model in pretrained/, and its preprocessing in the schema
    7    the same, with the instruction set of a reproducible run in the manifest, and with experts
    8    the same, with the description of the run in the manifest, in the place of a text
    9    the same, with the edition of the rules that read the data, and more of a tokenizer's settings, in the schema
    10   the same, with several learners by name, where a program has written the step
    11   the same, with constant frozen weights once, in frozen/ and in their type; and the edition of a published model
    12   the same, with an index in the manifest; a large state in a file for each node; in calls/ a file for each node;
         in the metrics a line for each failure; in the schema the role of each column
    13   the same, or the state of a PyTorch loop (torch_state.py), whose metrics may lack the loss; in the schema the
         role of each axis, and the scale of a forecast's changes
    14   the same, with a mark among the statistics for each recurrent layer that an earlier release has trained
    15   the same; a PyTorch loop has its frozen weights in frozen/, no wrappers in its names, its first settings in the
         description, and the processor with a checksum in its instruction set
    16   the same, with marks for any layer, and several for one; a batch norm has the setting `local`;
         the attributes of custom layers, and each rank's state of callbacks, streams and generators (rank_states.py);
         those of custom optimisers and strategies; the steps that each parameter has missed;
         which strategy has made the state, and the robust mean of the running statistics (weights/saving.py)
    17   the same; long lists of callbacks by columns (nn/columns.py), the arrays of the samples that callbacks have
         changed, and which attributes of custom layers belong in a file of weights (nn/state_in_weights.py)
    18   the same; the command line's `lr` is the rate itself, unless `scale-lr` is true; gossip's factor on its steps
    19   the same; replicas count by their samples, unless `replica_weights` is "equal"; their weights in a mean;
         or the result of a round of a run that jobs join, with its ledger (rounds.py)
    20   the same; a joined run has checksums of each site's samples, best weights, and signs of life (signs.py)

The entry "run" of a state may have the readings of a program's trials (loop/edits.py), the shapes of the inputs,
checksums of the held-out and of some training samples (batches/held_out.py), and a mark that the data were read with
seeded generators. A run may have mpitrain.json (experiment.py). Readers need none of these, and pass over what they do
not know.

upgrade/migrations.py turns each into the next, and tests/released/ has stored samples of each.
"""

from pathlib import Path
from typing import Any

from mpitrain.errors import UsageError

Manifest = dict[str, Any]

FORMAT = 20
"""The format that this version writes, and the newest that it reads."""


def refuse_newer(manifest: object, path: Path) -> None:
    """Raise `UsageError` if `manifest`, the JSON in the file `path`, names a newer format than this version reads.

    Only the number is looked at: a newer format may have changed everything else, the checksum too.
    """
    found = manifest.get("format") if isinstance(manifest, dict) else None
    if isinstance(found, int) and found > FORMAT:
        raise UsageError(
            f"{path}: format {found}, expected {FORMAT} or older: a newer mpitrain has stored this run; upgrade "
            f"mpitrain to use it"
        )
