"""`--survive`: a job that starts its ranks again after a failure, from snapshots in memory."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.survive.host_keeper import start_keeper as start_keeper
    from mpitrain.survive.job_files import JobFiles as JobFiles
    from mpitrain.survive.recovery import Recovery as Recovery
    from mpitrain.survive.restarts import Restarts as Restarts
    from mpitrain.survive.sites import site_of as site_of
    from mpitrain.survive.snapshots import newest_snapshot as newest_snapshot

FOLDERS = ("survive",)
COMMANDS: tuple[str, ...] = ()

offer_lazily(
    __name__,
    {
        "survive.host_keeper": "start_keeper",
        "survive.job_files": "JobFiles",
        "survive.recovery": "Recovery",
        "survive.restarts": "Restarts",
        "survive.sites": "site_of",
        "survive.snapshots": "newest_snapshot",
    },
)
