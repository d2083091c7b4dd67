"""One start of the ranks of `mpitrain run`: from what was asked for to a launcher, a roll, and the outcome."""

import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from mpitrain.launch.hosts import Host, Login, check_alike
from mpitrain.launch.launcher import Launch, Machine, plan
from mpitrain.launch.lifeline import LIFELINE
from mpitrain.launch.roll import ENDING, SILENCE, SILENCE_UNDER_SRUN, Expected, Roll, Verdict
from mpitrain.launch.supervisor import Relay, Switchboard, supervise

OF_BATCH_JOBS = ("SLURM_JOB_ID", "PBS_NODEFILE", "LSB_JOBID", "PE_HOSTFILE")
"""Variables of the batch systems from which launchers learn of other hosts by themselves."""


@dataclass(frozen=True)
class AskedJob:
    """The ranks that `run` is to start. `ranks`, `per_node`, `hosts`, `ssh` and `nodes` are as for `plan`.

    Attributes:
        machine: This machine.
        command: What each rank runs.
        allocation: The variables of SLURM that differ if the job has only those `nodes`.
        reads: Whether that may read what is typed.
        saves: What it does on SIGUSR1; see `supervise`.
        stall_abort: The seconds of --stall-abort, if there is such a limit.
        survives: Whether the ranks are started again after a failure.
        spares: Further hosts, which are checked with the others.
        logins: What that check has shown, by name. Copies of a job share it, and the `relay`.
        relay: Passes signals on to the launcher.
    """

    machine: Machine
    command: Sequence[str]
    reads: bool
    saves: str
    ranks: int | None = None
    per_node: int | None = None
    hosts: Sequence[Host] = ()
    ssh: str = "ssh"
    nodes: Sequence[str] = ()
    allocation: Mapping[str, str] = field(default_factory=dict)
    stall_abort: int | None = None
    survives: bool = False
    spares: Sequence[Host] = ()
    logins: dict[str, Login] = field(default_factory=dict)
    relay: Relay = field(default_factory=Relay)

    def launch(self, environment: Mapping[str, str]) -> Launch:
        """Return how to start the ranks from this `environment`."""
        return plan(
            environment, self.machine, self.ranks, self.command, self.per_node, self.hosts, self.ssh, self.nodes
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
            return self.stall_abort + 2 * ENDING
        return SILENCE_UNDER_SRUN if by_srun and not self.survives else SILENCE

    def run(self, variables: Mapping[str, str], prepare: Callable[[Roll], None] = lambda roll: None) -> Verdict:
        """Start the ranks with these further `variables`, and return their outcome. `prepare` gets their roll first."""
        environment = {**os.environ, **self.allocation, **variables}
        launch = self.launch(environment)
        scheduler = "srun" if launch.family == "srun" else "slurm" * ("SLURM_JOB_ID" in os.environ)
        silence = self.silence(by_srun=scheduler == "srun")
        expected = Expected(launch.ranks, self.hosts, {}, launch.per_node, scheduler, silence, outside=self.is_outside)
        board = Switchboard(Roll(expected), self.has_other_hosts)
        if self.hosts:
            self._check_hosts(board)
        prepare(board.roll)
        environment[LIFELINE] = board.variable
        launch = self.launch(environment)  # which hands the variable to other hosts
        sys.stdout.flush()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR1])
        return supervise(launch, environment | dict(launch.environment), board, self.relay, self.reads, self.saves)

    def _check_hosts(self, board: Switchboard) -> None:
        """Log in to the hosts, once. Note in the roll their hostnames, and which of them cannot reach the `board`."""
        if not self.logins:
            with board.answering_probes() as way_back:
                self.logins.update(check_alike([*self.hosts, *self.spares], self.ssh, way_back))
            if names := [name for name, login in self.logins.items() if not login.reaches_run]:
                print(
                    f"mpitrain: {', '.join(names)} cannot reach this host at TCP port {board.port}, as behind a "
                    f"firewall; the job goes on, but only the launcher can notice a loss there",
                    file=sys.stderr, flush=True,
                )  # fmt: skip
        hostnames = {host.name: self.logins[host.name].hostname for host in self.hosts}
        unwatched = [name for name in hostnames if not self.logins[name].reaches_run]
        board.roll.expect(board.roll.expected._replace(hostnames=hostnames, unwatched=unwatched))
