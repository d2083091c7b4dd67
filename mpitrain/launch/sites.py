"""The hosts of a job that heals itself, as `run` reaches them: by ssh, through SLURM, or not at all."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from mpitrain.allowance import slurm_cpus_of_nodes, slurm_runs
from mpitrain.errors import UsageError
from mpitrain.launch import keeper, slurm
from mpitrain.launch.attempt import Attempt
from mpitrain.launch.environment import extra_start_seconds
from mpitrain.launch.hosts import PATIENCE, Host, answering
from mpitrain.launch.hub import Hub
from mpitrain.launch.job import AskedJob
from mpitrain.launch.pool import ranks_of
from mpitrain.launch.supervisor import LOOK


class Site:
    """The hosts of a `job` that only its launcher knows. They count as one, without a name, which cannot be left out.

    Attributes:
        hosts: Those that the job begins with.
        spares: The others.
    """

    has_names, ranks_start_keepers = False, True
    spares_option = "--spare-hosts"
    seconds_between_looks = 3.0
    """How often the hosts that are away are tried."""

    def __init__(self, job: AskedJob):
        self._job = job
        self.hosts: Sequence[Host] = job.hosts or [Host("", job.launch(os.environ).ranks)]
        self.spares = job.spares

    def job_on(self, hosts: Sequence[Host]) -> AskedJob:
        """Return the job on some of the `hosts`."""
        return self._job

    def open(self, hub: Hub, attempt: Attempt) -> str:
        """Prepare the hosts for the first attempt. Return a warning, if there is one."""
        return ""

    @property
    def hostnames(self) -> Mapping[str, str]:
        """What the hosts call themselves, by their names, as far as that is known."""
        return {name: login.hostname for name, login in self._job.logins.items()}

    def answering(self, names: Sequence[str]) -> Collection[str]:
        """Return those of some hosts that could run ranks now."""
        return names


class SshSite(Site):
    """The hosts of --hosts and --spare-hosts."""

    has_names = True

    def job_on(self, hosts: Sequence[Host]) -> AskedJob:
        return replace(self._job, hosts=hosts)

    def answering(self, names: Sequence[str]) -> Collection[str]:
        logins = self._job.logins
        own = [name for name in names if logins[name].hostname == socket.gethostname()]
        found = answering([name for name in names if name not in own], self._job.ssh)
        for name, hostname in found.items():
            logins[name] = logins[name]._replace(hostname=hostname)
        return [*own, *found]


class SlurmSite(Site):
    """The nodes of a SLURM job, the last `spare_nodes` of which are spares. A node answers if it has a keeper."""

    has_names, ranks_start_keepers = True, False
    spares_option, seconds_between_looks = "--spare-nodes", 60.0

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
        self._steps: list[subprocess.Popen[bytes]] = []  # of the keepers; they end when the hub hangs up

    def job_on(self, hosts: Sequence[Host]) -> AskedJob:
        is_even = len({host.ranks for host in hosts}) == 1
        ranks, per_node = (None, hosts[0].ranks) if is_even else (ranks_of(hosts), None)
        variables = slurm.narrowed(os.environ, hosts, self._cpus)
        return replace(self._job, ranks=ranks, per_node=per_node, nodes=[*dict(hosts)], allocation=variables)

    def open(self, hub: Hub, attempt: Attempt) -> str:
        self._hub, self._variables = hub, attempt.variables
        if self._start_keepers([[host.name for host in (*self.hosts, *self.spares)]]):
            return ""
        return (
            "srun has not started a keeper of snapshots on each node; after a failure, a checkpoint may have to serve"
        )

    @property
    def hostnames(self) -> Mapping[str, str]:
        return self._hub.hostnames.copy()

    def answering(self, names: Sequence[str]) -> Collection[str]:
        self._start_keepers([[name] for name in names if not self._has_keeper(name)])  # a failed node fails its step
        return [*filter(self._has_keeper, names)]

    def _has_keeper(self, name: str) -> bool:
        return self._hub.hostnames.get(name) in self._hub

    def _start_keepers(self, groups: Sequence[Sequence[str]]) -> bool:
        """Start a step with keepers for each group of nodes. Return True if all nodes then have one."""
        steps = [
            subprocess.Popen(
                (*slurm.beside_ranks(os.environ, nodes), sys.executable, "-m", keeper.__name__),
                env=os.environ | self._variables, process_group=0, stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )
            for nodes in groups
        ]  # fmt: skip
        deadline = time.monotonic() + PATIENCE / 3 + extra_start_seconds(sum(map(len, groups)))
        for step, nodes in zip(steps, groups, strict=True):
            while not all(map(self._has_keeper, nodes)) and step.poll() is None and time.monotonic() < deadline:
                time.sleep(LOOK)
            if any(map(self._has_keeper, nodes)):
                self._steps.append(step)
            else:
                step.kill()
                step.wait()
        return all(self._has_keeper(name) for nodes in groups for name in nodes)


def site_of(job: AskedJob, spare_nodes: int) -> Site:
    """Return the hosts of a job."""
    if job.hosts:
        return SshSite(job)
    return SlurmSite(job, spare_nodes) if "SLURM_JOB_ID" in os.environ else Site(job)
