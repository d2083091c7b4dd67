"""One start of the ranks of `mpitrain run`: from what was asked for to a launcher, a roll, and the outcome."""

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from mpitrain.base.process.signal_handlers import keep, raise_kept
from mpitrain.launch.environment import NO_INPUT, input_has_ended
from mpitrain.launch.hosts import Host
from mpitrain.launch.launcher import Launch, Machine, plan
from mpitrain.launch.lifeline import LIFELINE
from mpitrain.launch.logins import Logins
from mpitrain.launch.record import JobRecord, say
from mpitrain.launch.roll import Expected, Roll, Verdict
from mpitrain.launch.supervisor import Relay, Switchboard, supervise
from mpitrain.launch.times import TIMES

OF_BATCH_JOBS = ("SLURM_JOB_ID", "PBS_NODEFILE", "LSB_JOBID", "PE_HOSTFILE")
"""Variables of the batch systems from which launchers learn of other hosts by themselves."""


@dataclass(frozen=True)
class AskedJob:
    """The ranks that `run` is to start. `ranks`, `per_node`, `hosts` and `nodes` are as for `plan`.

    Attributes:
        machine: This machine.
        command: What each rank runs.
        allocation: The variables of SLURM that differ if the job has only those `nodes`.
        reads: Whether that may read what is typed.
        saves: What it does on SIGUSR1; see `supervise`.
        is_program: Whether it is a user's program.
        stall_abort: The seconds of --stall-abort, if there is such a limit.
        survives: Whether the ranks are started again after a failure.
        spares: Further hosts.
        logins: What logs in to hosts. Copies of a job share it, and the `relay`.
        relay: Passes signals on to the launcher.
        record: What the ranks are to know of their job, if it may start them again.
    """

    machine: Machine
    command: Sequence[str]
    reads: bool
    saves: str
    is_program: bool = False
    ranks: int | None = None
    per_node: int | None = None
    hosts: Sequence[Host] = ()
    nodes: Sequence[str] = ()
    allocation: Mapping[str, str] = field(default_factory=dict)
    stall_abort: int | None = None
    survives: bool = False
    spares: Sequence[Host] = ()
    logins: Logins = field(default_factory=Logins)
    relay: Relay = field(default_factory=Relay)
    record: JobRecord | None = None

    def launch(self, environment: Mapping[str, str]) -> Launch:
        """Return how to start the ranks from this `environment`."""
        return plan(
            environment, self.machine, self.ranks, self.command, self.per_node, self.hosts, self.logins.ssh, self.nodes
        )

    @property
    def is_outside(self) -> bool:
        """Whether no rank may run on this host."""
        return self.machine.has_host_file or ("SLURM_JOB_ID" in os.environ and "SLURMD_NODENAME" not in os.environ)

    @property
    def has_other_hosts(self) -> bool:
        """Whether ranks may run on other hosts."""
        return bool(self.hosts) or self.is_outside or any(name in os.environ for name in OF_BATCH_JOBS)

    def silence(self, by_srun: bool = False) -> int:
        """Return the seconds for which a host may be silent. With a limit for stalls, the ranks can report first."""
        if self.stall_abort is not None:
            return self.stall_abort + 2 * TIMES.ending
        return TIMES.silence_under_srun if by_srun and not self.survives else TIMES.silence

    def expected(self) -> Expected:
        """Return what a roll is to expect of this job."""
        launch = self.launch({**os.environ, **self.allocation})
        scheduler = "srun" if launch.family == "srun" else "slurm" * ("SLURM_JOB_ID" in os.environ)
        logins = {host.name: self.logins.known[host.name] for host in self.hosts}
        return Expected(
            launch.ranks,
            self.hosts,
            {name: login.hostname for name, login in logins.items()},
            launch.per_node,
            scheduler,
            self.silence(by_srun=scheduler == "srun"),
            [name for name, login in logins.items() if not login.reaches_run],
            self.is_outside,
            (self.stall_abort or TIMES.frozen) if self.survives else None,
            self.is_program,
        )

    def check_hosts(self) -> None:
        """Log in to the hosts, and say which of them cannot reach this one. Raise `UsageError` if one is unfit."""
        self.launch({**os.environ, **self.allocation})  # first, since a wrong option needs no login
        self.logins.check([host.name for host in self.hosts])
        if names := [name for name in dict(self.hosts) if not self.logins.known[name].reaches_run]:
            say(
                f"{', '.join(names)} cannot reach this host at TCP port {self.logins.port}, as behind a firewall; the "
                f"job goes on, but only the launcher can notice a loss there"
            )

    def run_once(self) -> Verdict:
        """Check the hosts, start the ranks, and return their outcome."""
        with closing(self.logins):
            self.check_hosts()
        return self.run(Switchboard(Roll(self.expected()), self.has_other_hosts), {})

    def run(self, board: Switchboard, variables: Mapping[str, str]) -> Verdict:
        """Start ranks that call a `board`, with these further `variables`, and return their outcome."""
        environment = {**os.environ, **self.allocation, **variables, LIFELINE: board.variable}
        environment |= {} if self.record is None else self.record.variables
        environment |= {NO_INPUT: "1"} if self.reads and input_has_ended(Path("/proc/self")) else {}
        launch = self.launch(environment)  # which hands the variables to other hosts
        sys.stdout.flush()
        if signal.getsignal(signal.SIGUSR1) is keep:
            signal.signal(signal.SIGUSR1, signal.SIG_DFL)
            raise_kept()
        return supervise(launch, environment | dict(launch.environment), board, self.relay, self.reads, self.saves)
