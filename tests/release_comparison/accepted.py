"""The differences between releases that are meant: the corrected results of the changelog, and its breaks."""

import re
from typing import NamedTuple


class Accepted(NamedTuple):
    """Why some observations of some programs differ. Both are regular expressions, which must match a whole name."""

    programs: str
    observations: str
    reason: str


TRAINING = "(fit's (held-out )?losses|trained predictions)"
COMMAND = "(command's (held-out )?losses|outputs)"
SAMPLES = "(scale: .*|variable channels.npy|(shape of )?(training|held-out) (inputs|targets))"
ALL_OF_SHAPE = f"({SAMPLES}|{TRAINING}|{COMMAND}|parameters|names of .*|shape of (trained predictions|outputs))"
OTHER_WIDTH = "stored: exit code before shape of loaded predictions"
"""A program whose model has the old number of channels is refused. The stored run of the command is still compared."""

TRAINED_ON_TESTS = Accepted(
    "layout-time-(named|third)-.*",
    f"fresh: (split|{SAMPLES}|{TRAINING}|{COMMAND}|shape of trained predictions)",
    "A file era_test.nc beside era_train.nc, and a folder beside train/ and test/, were trained on.",
)

ACCEPTED = {
    ((0, 5, 0), (0, 6, 0)): (
        Accepted(
            "layout-.*-oblong-flat-(nc|zarr)-maps",
            f"fresh: {ALL_OF_SHAPE}|{OTHER_WIDTH}",
            "A break: load gave oblong maps as (4, 8), and now as (4, 8, 1).",
        ),
        Accepted(
            "masks-(lstm|gru)_(with_left_padding|with_holes.*)",
            f"fresh: {TRAINING}",
            "The state of a recurrent layer passed through left padding and holes.",
        ),
        Accepted(
            "masks-lstm_loaded_on_ranks",
            f"fresh: ({TRAINING}|predictions of ranks)",
            "The state of a recurrent layer passed through holes.",
        ),
        Accepted(
            "callbacks-order_of_passes_rate_and_callbacks",
            "(fresh|stored): calls",
            "A function as lr is called after the passes of its step again, as it was up to 0.4.0.",
        ),
        Accepted(
            "layout-.*-channels-.*",
            f"fresh: {ALL_OF_SHAPE}|{OTHER_WIDTH}",
            "An axis of variables was taken for space.",
        ),
        Accepted(
            r"layout-.*-valid\+test-.*",
            "fresh: (split|(shape of )?held-out (inputs|targets)|.* held-out losses|trained predictions)",
            "The folder test/ beside valid/ was held out, too.",
        ),
        Accepted(
            "layout-.*-holes-lead-rollout",
            f"fresh: {TRAINING}",
            "A break: missing cells, such as land, were filled with the model's outputs in a rollout.",
        ),
        Accepted(
            "layout-.*-lead.*",
            f"fresh: {COMMAND}",
            "A break: the gain of the built-in U-Net was learnt, and now follows from the usual change.",
        ),
    ),
    ((0, 5, 0), (0, 7, 0)): (TRAINED_ON_TESTS,),
    ((0, 6, 0), (0, 7, 0)): (
        Accepted(
            "masks-lstm_on_reversed_left_padding",
            f"fresh: {TRAINING}",
            "An LSTM with a reversed input skipped real positions, since its mask was not reversed.",
        ),
        TRAINED_ON_TESTS,
    ),
    ((0, 7, 0), (0, 8, 0)): (
        Accepted(
            r"layout-(\d+-)?time-(valid|test|valid\+test|third|simulations)-.*",
            f"fresh: (split|{SAMPLES}|{TRAINING}|{COMMAND}|shape of trained predictions|.* evaluated steps)",
            "Held-out dates were trained on in other files.",
        ),
        Accepted(
            "callbacks-(order_of_passes.*|passes_with_recomputation|calls_of_(a_module|a_loss|samples))",
            "(fresh|stored): calls",
            "A break: a program's model, loss, rate and samples are also called outside of steps, to compare them.",
        ),
        Accepted(
            "example-gated_layer.*",
            "(fresh|stored): exit code before .*",
            "A break: a custom metric counted as better if it was higher, also an error.",
        ),
        Accepted(
            "subclasses-(checking_forward|forward_that_names_its_class|counting_forward)_on_a_pipeline",
            "(fresh|stored): exit code before .*",
            "A break: a pipeline skipped an override that seemed only to watch, also if it changed the gradient.",
        ),
        Accepted(
            "example-own_strategy.py|command-.*-strategy-.*|combination-(01|09|22)|callbacks-.*_with_local_sgd",
            "(fresh|stored): (command|fit)'s losses",
            "Where replicas have models of their own, the loss of a step was that of rank 0 alone.",
        ),
        Accepted(
            "command-.*-strategy-(adpsgd.*|gossip)",
            "fresh: command's held-out losses",
            "adpsgd scored some held-out samples twice, and others never. A break: gossip was short for dpsgd.",
        ),
    ),
    ((0, 8, 0), (0, 9, 0)): (
        Accepted(
            "callbacks-calls_of_samples",
            "(fresh|stored): calls",
            "Some samples are read twice at a start, since random ones were taken for changed data.",
        ),
    ),
}
"""By the old release, and by the first release that differs from it."""


GONE = ()
"""What the last release's reference has, and today's lacks. The changelog has the upgrade step of each."""

FAILING = (
    "subclasses-checking_forward_on_a_pipeline",
    "subclasses-counting_forward_on_a_pipeline",
    "subclasses-forward_that_names_its_class_on_a_pipeline",
)
"""The programs that fail on the last release, and so compare nothing."""

ONLY_EXIT_CODE = (
    "example-ring.py",
    "page-describe-an-interconnect",
    "page-fields-and-forecasts",
    "page-rules-of-the-trainer",
    "page-strategies",
    "page-write-your-own-algorithm",
)
"""The programs of the last release that observe nothing: they only define things, or end in a deadlock on purpose."""


def reason_for(program, observation, old, new):
    """Return why an observation of a program may differ between two versions; None if it may not."""
    for (before, since), entries in ACCEPTED.items():
        if old == before and new >= since:
            for entry in entries:
                if re.fullmatch(entry.programs, program) and re.fullmatch(entry.observations, observation):
                    return entry.reason
    return None
