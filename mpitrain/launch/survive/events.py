"""The events that policy.py gets, and its actions. Hosts have the user's names, and folders absolute paths."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from mpitrain.launch.hosts import Host
from mpitrain.launch.roll import Roll, Verdict


class Begun(NamedTuple):
    """The job has begun."""


class Tick(NamedTuple):
    """A second has passed."""


class Heard(NamedTuple):
    """The roll has news."""


class Signalled(NamedTuple):
    """A signal asks the job to end. Ranks that run have got it, too."""

    number: int


class LinkCut(NamedTuple):
    """A keeper says that the link between two hosts, which once answered, is silent."""

    first: str
    second: str


class Start(NamedTuple):
    """Start the ranks of an attempt. `Started` follows, and later `Ended`."""

    number: int
    hosts: Sequence[Host]
    compares_cores: bool


class Started(NamedTuple):
    """The ranks speak to this `roll`. They are killed once it is doomed."""

    roll: Roll


class Ended(NamedTuple):
    """The launcher has ended, and this would be the job's outcome without --survive."""

    verdict: Verdict


class CallKeepers(NamedTuple):
    """Ask all keepers for a sign of life, without waiting for the hosts `but`. `Called` follows."""

    but: Sequence[str]


class Called(NamedTuple):
    """The keepers of these hosts have `ended`, or are `silent`."""

    ended: Collection[str]
    silent: Collection[str]


class Probe(NamedTuple):
    """Log in to some `hosts`; ahead of others if that `is_urgent`. `Answered` follows for each."""

    hosts: Sequence[str]
    is_urgent: bool


class Answered(NamedTuple):
    """A login has ended, with a `fault` if the host cannot run ranks. If that `is_final`, it will never come back."""

    host: str
    fault: str = ""
    is_final: bool = False


class TryDisk(NamedTuple):
    """Write into the folders that are locked. `DiskTried` follows."""


class DiskTried(NamedTuple):
    """The disk has this `fault`, or none."""

    fault: str


class Lock(NamedTuple):
    """Keep other jobs out of a `folder`, also between attempts. `DiskTried` follows if its disk is absent."""

    folder: str


class Unlock(NamedTuple):
    """Let other jobs into a `folder` again."""

    folder: str


class Fence(NamedTuple):
    """Take the folders from the ranks of the last attempt, which may live on a host that is cut off."""


class KeepOptions(NamedTuple):
    """Read the options that a run has just stored in its `folder`, for later attempts."""

    folder: str


class Save(NamedTuple):
    """Make a checkpoint of each whole snapshot that is newer than its run's last one."""


class Say(NamedTuple):
    """Print a `line`. With a `kind` it goes into the metrics, too."""

    line: str
    kind: str = ""


class End(NamedTuple):
    """End the job."""

    verdict: Verdict


Event = Begun | Tick | Heard | Signalled | LinkCut | Started | Ended | Called | Answered | DiskTried
Action = Start | CallKeepers | Probe | TryDisk | Lock | Unlock | Fence | KeepOptions | Save | Say | End
