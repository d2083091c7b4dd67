"""The hosts of a job that heals itself, as `run` reaches them: by ssh, through SLURM, or not at all."""

import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from mpitrain.base.process.resource_limits import slurm_cpus_of_nodes, slurm_runs
from mpitrain.errors import UsageError
from mpitrain.launch import slurm
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.environment import extra_start_seconds
from mpitrain.launch.hosts import Host, ranks_of
from mpitrain.launch.job import AskedJob
from mpitrain.launch.record import say
from mpitrain.launch.supervisor import LOOK
from mpitrain.launch.survive import host_keeper
from mpitrain.launch.survive.first_node import Guard
from mpitrain.launch.survive.hub import Hub
from mpitrain.launch.times import TIMES


class Site:
    """The hosts of --hosts and --spare-hosts. Those that only the launcher knows count as one, without a name.

    Attributes:
        hosts: Those that the job begins with.
        spares: The others.
    """

    ranks_start_keepers = True
    spares_option = "--spare-hosts"
    between_logins = TIMES.next_login

    def __init__(self, job: AskedJob):
        self._job = job
        self.hosts: Sequence[Host] = job.hosts or [Host("", job.launch(os.environ).ranks)]
        self.spares = job.spares

    def job_on(self, hosts: Sequence[Host]) -> AskedJob:
        """Return the job on some of the `hosts`."""
        return replace(self._job, hosts=hosts) if self._job.hosts else self._job

    def open(self, hub: Hub, attempt: Attempt) -> None:
        """Prepare the hosts for the first attempt. Raise `UsageError` if the job could not start without --survive."""
        self._job.check_hosts()
        hostnames = self.hostnames
        for host in self._job.hosts:
            hub.places.setdefault(hostnames[host.name], len(hub.places))

    def guard(self, hosts: Sequence[Host]) -> None:
        """Let some `hosts` of an attempt watch the host of `run`, where a batch system can do anything about it."""

    def close(self) -> None:
        """End what is under way on the hosts."""
        self._job.logins.close()

    @property
    def hostnames(self) -> Mapping[str, str]:
        """What the hosts call themselves, by their names, as far as that is known."""
        return {name: login.hostname for name, login in self._job.logins.known.copy().items()}

    def log_in(self, name: str) -> None:
        """Raise `UsageError` unless a host could run ranks now. For any thread."""
        self._job.logins.log_in(name)

    def has_given_up(self, name: str) -> bool:
        """Return whether a host that does not answer can never come back to this job."""
        return False


class SlurmSite(Site):
    """The nodes of a SLURM job, the last `spare_nodes` of which are spares."""

    ranks_start_keepers = False
    spares_option = "--spare-nodes"
    between_logins = TIMES.next_step

    def __init__(self, job: AskedJob, spare_nodes: int):
        self._job, nodes = job, slurm.nodes_of_job(os.environ)
        if (working := len(nodes) - spare_nodes) < 1:
            raise UsageError(f"--spare-nodes {spare_nodes}: expected fewer than the {len(nodes)} nodes of this job")
        self._cpus = dict(zip(nodes, slurm_cpus_of_nodes(os.environ), strict=False))
        launch = job.launch(os.environ)
        counts = [
            tasks for tasks, times in slurm_runs(os.environ.get("SLURM_TASKS_PER_NODE", "")) for _ in range(times)
        ]
        if launch.per_node or len(counts) != len(nodes) or sum(counts) != launch.ranks or (job.ranks and spare_nodes):
            counts = [launch.per_node or -(-launch.ranks // (working if job.ranks else len(nodes)))] * len(nodes)
        left, self.hosts, self.spares = job.ranks or min(launch.ranks, sum(counts[:working])), [], []
        for name, count in zip(nodes, counts, strict=True):
            (self.hosts if left > 0 else self.spares).append(Host(name, min(count, left) if left > 0 else count))
            left -= count
        self._steps: list[subprocess.Popen[bytes]] = []  # of the keepers; they end with the hub
        self._guards: list[Guard] = []

    def job_on(self, hosts: Sequence[Host]) -> AskedJob:
        is_even = len({host.ranks for host in hosts}) == 1
        ranks, per_node = (None, hosts[0].ranks) if is_even else (ranks_of(hosts), None)
        variables = slurm.narrowed(os.environ, hosts, self._cpus)
        return replace(self._job, ranks=ranks, per_node=per_node, nodes=[*dict(hosts)], allocation=variables)

    def open(self, hub: Hub, attempt: Attempt) -> None:
        self._hub, self._variables = hub, attempt.variables
        hub.places.update((host.name, place) for place, host in enumerate((*self.hosts, *self.spares)))
        names = [host.name for host in self.hosts]
        self._start_keepers(names)
        if not all(map(self._has_keeper, names)):
            say("not each node has a keeper of snapshots, as behind a firewall; after a failure, checkpoints may serve")

    def guard(self, hosts: Sequence[Host]) -> None:
        if (here := os.environ.get("SLURMD_NODENAME")) is None:  # after `salloc`
            return
        working, spares = ([name for name, _ in some if name != here] for some in (hosts, self.spares))
        self.close()
        self._guards = [*map(Guard, {*working[:1], *working[-1:], *spares[-1:]})]  # neighbours may fail together

    def close(self) -> None:
        for guard in self._guards:
            guard.close()

    @property
    def hostnames(self) -> Mapping[str, str]:
        return self._hub.hostnames.copy()

    def log_in(self, name: str) -> None:
        if not self._has_keeper(name) and not self._start_keepers([name]):
            raise UsageError("srun starts no step there")

    def has_given_up(self, name: str) -> bool:
        return slurm.has_lost(os.environ, name)

    def _has_keeper(self, name: str) -> bool:
        return self._hub.hostnames.get(name) in self._hub

    def _start_keepers(self, nodes: Sequence[str]) -> bool:
        """Start a step with a keeper on each of some nodes. Return True if it has run, perhaps behind a firewall."""
        step = subprocess.Popen(
            (*slurm.beside_ranks(os.environ, nodes), sys.executable, "-m", host_keeper.__name__),
            env=os.environ | self._variables,
            process_group=0,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        deadline = time.monotonic() + TIMES.login + extra_start_seconds(len(nodes))
        while not all(map(self._has_keeper, nodes)) and step.poll() is None and time.monotonic() < deadline:
            time.sleep(LOOK)
        if any(map(self._has_keeper, nodes)):
            self._steps.append(step)
            return True
        step.kill()
        return host_keeper.NO_KEEPER.encode() in step.communicate()[0]


def site_of(job: AskedJob, spare_nodes: int) -> Site:
    """Return the hosts of a job."""
    return SlurmSite(job, spare_nodes) if "SLURM_JOB_ID" in os.environ and not job.hosts else Site(job)
