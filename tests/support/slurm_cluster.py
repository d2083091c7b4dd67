"""A SLURM cluster for as long as a test needs it: several nodes on this machine, each with a hostname of its own.

Needs root, and Debian's slurm-wlm, munge and libpmix-dev. Nothing outside its folder is touched.
"""

import os
import signal
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from deadlines import LIMIT, wait_until

CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={folder}/munge.socket,cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n/spool
TmpFS={folder}/%n/tmp
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
JobCompType=jobcomp/filetxt
JobCompLoc={folder}/finished
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=450
SlurmdParameters=config_overrides
SwitchType=switch/none
PlugStackConfig={folder}/plugstack.conf
MailProg=/bin/true
ReturnToService=2
TreeWidth=65533
KillWait=5
SlurmdTimeout={patience}
PropagateResourceLimits=NONE
SchedulerParameters=sched_interval=2,batch_sched_delay=0,bf_interval=2,sched_min_interval=0
NodeName=n[1-{nodes}] NodeHostname={host} NodeAddr=127.0.0.1 Port=[{first}-{last}] {cores} RealMemory=2000
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
PartitionName=urgent Nodes=ALL PriorityTier=2 MaxTime=INFINITE State=UP
PartitionName=capped Nodes=ALL MaxMemPerNode=1900 MaxTime=INFINITE State=UP
"""


class Cluster:
    """`environment` is that of a user on its login node. Each node has so many `gpus`, which are links to /dev/null.

    A silent node is down after `patience` seconds.
    """

    def __init__(
        self, folder: Path, nodes: int = 4, cores: int = 4, threads: int = 1, gpus: int = 0, patience: int = 30
    ):
        self.folder, self.nodes, port = folder, nodes, free_ports(nodes + 1)
        for name in ("state", *(f"n{n}/{part}" for n in range(1, nodes + 1) for part in ("spool", "tmp"))):
            (folder / name).mkdir(parents=True)
        (folder / "plugstack.conf").touch()
        names = "".join(f"127.0.0.1 n{n}\n" for n in range(1, nodes + 1))
        (folder / "hosts").write_text(Path("/etc/hosts").read_text() + names)
        devices = [folder / f"gpu{number}" for number in range(gpus)]
        for device in devices:
            device.symlink_to(os.devnull)
        (folder / "gres.conf").write_text("".join(f"Name=gpu Type=a100 File={device}\n" for device in devices))
        gres = f" Gres=gpu:a100:{gpus}" if gpus else ""
        (folder / "slurm.conf").write_text(CONFIGURATION.format(
            host=socket.gethostname().partition(".")[0], port=port, first=port + 1, last=port + nodes, nodes=nodes,
            cores=f"Sockets=1 CoresPerSocket={cores} ThreadsPerCore={threads}{gres}", folder=folder,
            patience=patience,
        ) + "GresTypes=gpu\n" * bool(gpus))  # fmt: skip
        key = folder / "munge.key"
        key.touch(mode=0o600)
        key.write_bytes(os.urandom(128))
        path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
        self.environment = os.environ | {"SLURM_CONF": f"{folder}/slurm.conf", "HOME": str(folder), "PATH": path}
        self("munged", "--force", *(f"--{name}={folder}/{file}" for name, file in MUNGE.items()))
        self("slurmctld", "-c")
        for node in range(1, nodes + 1):
            start = f"hostname n{node}; mount --bind {folder}/hosts /etc/hosts; exec slurmd -N n{node}"
            self("unshare", "--uts", "--mount", "sh", "-c", start)
        self.wait(self.idle)

    def idle(self) -> bool:
        """Whether no node has anything to do."""
        return self("sinfo", "-h", "-t", "idle", "-o", "%D").strip() == str(self.nodes)

    def __call__(self, *command: object, code: int | None = 0, **options: str) -> str:
        """What it prints, errors included; `options` are further variables of the environment."""
        done = subprocess.run(
            [*map(str, command)], env=self.environment | options, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=LIMIT, cwd=options.get("PWD"),
        )  # fmt: skip
        assert code is None or done.returncode == code, done.stdout
        return done.stdout

    def wait(self, holds, log: Path | None = None) -> None:
        assert wait_until(holds, pause=0.2), f"{self('squeue', code=None)}\n{log.read_text() if log else ''}"

    def state(self, job: str) -> str:
        """Such as COMPLETED, of a job that has ended for good."""
        finished = self.folder / "finished"
        lines = finished.read_text().splitlines() if finished.exists() else []
        found = [line.partition("JobState=")[2].split()[0] for line in lines if line.startswith(f"JobId={job} ")]
        return found[-1] if found else ""

    def close(self) -> None:
        self("scancel", "--signal=KILL", "--user=root", code=None)
        time.sleep(0.5)
        for file in self.folder.glob("*.pid"):
            subprocess.run(["kill", file.read_text().strip()])
        time.sleep(0.5)
        mark = f"SLURM_CONF={self.environment['SLURM_CONF']}".encode()
        for process in Path("/proc").glob("[0-9]*"):  # a node's daemons wait for ever for steps that were frozen
            with suppress(OSError):
                is_daemon = (process / "comm").read_text().strip() in ("slurmd", "slurmstepd")
                if is_daemon and mark in (process / "environ").read_bytes().split(b"\0"):
                    os.kill(int(process.name), signal.SIGKILL)


MUNGE = {
    "key-file": "munge.key", "socket": "munge.socket", "pid-file": "munged.pid", "log-file": "munged.log",
    "seed-file": "munge.seed",
}  # fmt: skip


def free_ports(count: int) -> int:
    """The first of so many, one after the other."""
    for first in range(21000 + os.getpid() % 5000, 32000, count):
        sockets = [socket.socket() for _ in range(count)]
        try:
            for number, each in enumerate(sockets):
                each.bind(("127.0.0.1", first + number))
            return first
        except OSError:
            continue
        finally:
            for each in sockets:
                each.close()
    raise OSError("no free ports")
