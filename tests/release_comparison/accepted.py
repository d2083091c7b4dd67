"""The differences from the last release that are meant: the corrected results of the changelog, and its breaks."""

import re
from typing import NamedTuple


class Accepted(NamedTuple):
    """Why some observations of some programs differ. Both are regular expressions, which must match a whole name."""

    programs: str
    observations: str
    reason: str


ACCEPTED = (
    Accepted(
        "command-.*-strategy-diloco.*",
        "fresh: .*",
        "diloco keeps the rate and the decay of a recipe with AdamW, and adapts its momentum. Stored runs keep theirs.",
    ),
    Accepted(
        "combination-03",
        "fresh: trained predictions",
        "bf16 rounds in other places. With experts, one token of 35 then differs by more than the tolerance.",
    ),
)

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


def reason_for(program, observation):
    """Return why an observation of a program may differ from the last release's; None if it may not."""
    matching = (one for one in ACCEPTED if re.fullmatch(one.programs, program))
    return next((one.reason for one in matching if re.fullmatch(one.observations, observation)), None)
