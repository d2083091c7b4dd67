"""What a rank knows of `mpitrain run --survive`, which starts the ranks of a job again after each failure.

Each such start is an *attempt*. Needs nothing but Python.
"""

import json
import os
from functools import cache
from typing import NamedTuple

SURVIVE = "MPITRAIN_SURVIVE"
"""Holds the `Attempt`, as JSON."""


class Address(NamedTuple):
    """Where a keeper listens (keeper.py): on a host of this name, at a TCP `port` of these IP `addresses`."""

    hostname: str
    port: int
    addresses: list[str]


class Attempt(NamedTuple):
    """One start of the ranks of a job.

    Attributes:
        job: A random name of the job, which is no secret.
        number: 1 for the first start.
        first_ranks: The number of ranks in the first start. No later one has more.
        key: The secret of the job's keepers.
        hub: The keeper inside `run`.
        silence: Seconds without an answer after which a host is lost.
        ranks_start_keepers: False under SLURM, which would kill a keeper with the ranks that have started it.
    """

    job: str
    number: int
    first_ranks: int
    key: str
    hub: Address
    silence: int
    ranks_start_keepers: bool

    @property
    def variables(self) -> dict[str, str]:
        """The environment from which a process learns of this attempt."""
        return {SURVIVE: json.dumps(self, separators=(",", ":"))}


@cache
def current_attempt() -> Attempt | None:
    """Return the attempt of this process; None without --survive. Processes that it starts from now on have none."""
    if not (text := os.environ.pop(SURVIVE, "")):
        return None
    attempt = Attempt(*json.loads(text))
    return attempt._replace(hub=Address(*attempt.hub))
