"""A job of `mpitrain run --survive` on hosts that this machine makes up, and the faults that can befall them.

A host is a loopback address with a hostname of its own; or, for root, a network namespace, whose link can be cut. What
stands for ssh marks all processes of a host by a variable, and refuses a host that is down. Files in the job's folder
switch faults inside the ranks on and off: see `INSIDE`.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from deadlines import wait_until
from watching import alive

SSH = """#!/bin/sh
while [ "${1#-}" != "$1" ]; do case $1 in -o) shift;; esac; shift; done
host=h${1##*[.h]}
shift
[ ! -e "$OF_JOB/down-$host" ] || { echo "ssh: connect to host $host: No route to host" >&2; exit 255; }
mkdir -p "$TEMPORARY/$host"
# A login inherits no variables. Only those of these tests stay, as if they were in the user's profile.
for name in $(env | grep -o '^[A-Za-z_][A-Za-z0-9_]*=' | tr -d =); do
    case " PATH HOME PROFILE $PROFILE " in *" $name "*) ;; *) unset "$name";; esac
done
export ON_HOST=$host TMPDIR=$TEMPORARY/$host
[ -z "$AGENT" ] || exec "$AGENT" "$host" "$*"
exec unshare --map-root-user --uts sh -c "hostname $host; $*"
"""

INSIDE = '''
"""Faults inside the ranks. Each is on while the job's folder has a file of its name."""
import os

if {"OMPI_COMM_WORLD_RANK", "PMI_RANK", "SLURM_PROCID"} & os.environ.keys() and "PLANTS_FAULTS" in os.environ:
    import errno, resource, sys, threading, time
    from contextlib import suppress
    from pathlib import Path

    if sys.orig_argv[1:3] == ["-m", "mpitrain"]:
        import numpy as np
        from mpitrain.nn import Linear
        from mpitrain.training.store.run_folder import RunFolder
        from mpitrain.training.survive import recovery
        from mpitrain.training.survive.snapshots import SnapshotWriter
        from mpitrain.training.trainer import Trainer

        job, host = Path(os.environ["OF_JOB"]), os.environ.get("ON_HOST", "h1")
        time.sleep(3600 * (job / f"late-{host}").exists())
        recovery.SHARE = 0.5  # else a busy machine puts the next snapshot off until the run has ended
        forward, step, finish = Linear.forward, Trainer.step, SnapshotWriter.finish

        def wrong_forward(self, x, call):
            y, context = forward(self, x, call)
            if call.training and getattr(y, "size", 0) and (job / f"wrong-{host}").exists():
                y[(0,) * y.ndim] += np.float32(1e-3)
            return y, context

        def slow_step(self, *asked):
            with suppress(FileNotFoundError):
                time.sleep(float((job / "slow").read_text() or 0.04))
            if (job / f"flip-{host}").exists():
                (job / f"flip-{host}").unlink()
                self.strategy.masters.view(np.uint32)[5] ^= 1 << 20
            if (job / f"crash-{host}").exists():
                os.kill(os.getpid(), 9)
            if (job / f"stale-{host}").exists():
                (job / f"stale-{host}").unlink()
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
            if (job / f"nan-{host}").exists():
                self.strategy.masters[:] = np.nan
            if (job / f"bug-{host}").exists():
                raise ValueError("a bug")
            return step(self, *asked)

        def refuse_writes(event, given):
            if event == "open" and str(given[0]).endswith(".unfinished") and (job / f"mount-{host}").exists():
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

        sys.addaudithook(refuse_writes)

        def fill_disk():
            while True:
                resource.setrlimit(resource.RLIMIT_FSIZE, (0 if (job / "full").exists() else -1, -1))
                time.sleep(0.1)

        def opened(*arguments):  # later than the start of MPI, which needs files elsewhere
            threading.Thread(target=fill_disk, daemon=True).start()
            return lock(*arguments)

        def held_finish(self):
            if (job / f"hold-{host}").exists():
                (job / f"hold-{host}").rename(job / f"held-{host}")
                time.sleep(3600)
            found = finish(self)
            if self.world.rank == 0 and not found[1]:
                (job / "snapshots" / f"{time.time()}-{os.getpid()}").mkdir(parents=True)
            return found

        Linear.forward, Trainer.step, SnapshotWriter.finish = wrong_forward, slow_step, held_finish
        lock, RunFolder.lock = RunFolder.lock, opened
'''

SETTINGS = {
    "OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "UCX_TLS": "tcp", "OMPI_MCA_mpi_yield_when_idle": "1",
}  # fmt: skip

OF_TESTS = ("PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH", "MPI4PY_LIBMPI", "LANG")
OF_TESTS += tuple(name for name in os.environ if name.startswith("OPENBLAS_"))
"""The variables that other hosts get from this one, beside those that a test sets.

Hosts compare their bits only if BLAS has the same threads and kernels on them.
"""

RANK = re.compile(rb"\0(?:OMPI_COMM_WORLD|PMI)_RANK=(\d+)\0")


def has_namespaces():
    return subprocess.run("unshare --map-root-user --uts true", shell=True, capture_output=True).returncode == 0


def send(processes, number):
    """Signal some processes. If it kills, they die together, as on a host that fails: none sees the end of another."""
    if number == signal.SIGKILL:
        send(processes, signal.SIGSTOP)
    for pid in processes:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


class SurvivingJob:
    """`mpitrain run --survive` with some `words`, in a `folder`. It runs on h1, and its run is folder/run.

    `hosts` and `spares` give the ranks of h1, h2 and so on; without any, all is on this host. `network`: what
    benchmarks/hosts has made. With `faults`, the ranks obey the files of `INSIDE`, and begin with slow steps.
    """

    def __init__(self, folder, *words, hosts=(), spares=(), network=None, faults=True, survive=True, **variables):
        self.folder, self._network = Path(folder), network
        self.run, self._were_down = self.folder / "run", set()
        self._temporary = tempfile.TemporaryDirectory(prefix="t-")  # Open MPI's sockets want a short path
        (self.folder / "ssh").write_text(SSH)
        (self.folder / "ssh").chmod(0o755)
        variables |= SETTINGS | {"OF_JOB": str(folder), "AGENT": str(network.agent) if network else ""}
        variables |= dict.fromkeys(("TEMPORARY", "TMPDIR"), self._temporary.name)
        variables["OMPI_MCA_btl_tcp_if_include"] = "eth0" if network else "lo"
        if faults:
            (self.folder / "sitecustomize.py").write_text(INSIDE)
            (self.folder / "slow").touch()
            paths = filter(None, (str(folder), os.environ.get("PYTHONPATH")))
            variables |= {"PLANTS_FAULTS": "1", "PYTHONPATH": os.pathsep.join(paths)}
        variables["PROFILE"] = " ".join(name for name in (*OF_TESTS, *variables) if not name.startswith("MPITRAIN_"))
        named = [f"{self.name(f'h{number}')}:{ranks}" for number, ranks in enumerate((*hosts, *spares), 1)]
        where = [
            "--hosts",
            ",".join(one for one in named[: len(hosts)] if not one.endswith(":0")),
            "--ssh",
            str(self.folder / "ssh"),
        ] * bool(hosts)
        where += ["--spare-hosts", ",".join(named[len(hosts) :])] * bool(spares)
        command = [sys.executable, "-m", "mpitrain", "run", *["--survive"] * survive, *where, *map(str, words)]
        with (self.folder / "output").open("w") as output:
            self.process = subprocess.Popen(
                [network.agent, "h1", f"exec {shlex.join(command)}"] if network else command, cwd=folder,
                env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip

    def __enter__(self):
        return self

    def __exit__(self, *_):
        send(self.processes(), signal.SIGKILL)
        self.process.wait()
        self._temporary.cleanup()

    def name(self, host):
        """Return the name of a host, such as h2, on the command line."""
        return host if self._network else f"127.0.0.{host[1:]}"

    # What can be seen

    @property
    def output(self):
        return (self.folder / "output").read_text(errors="replace")

    @property
    def lines(self):
        """Ours on the screen."""
        return re.findall(r"mpitrain: (.*)", self.output)

    def _environments(self):
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                variables = b"\0" + (entry / "environ").read_bytes()
                if f"\0OF_JOB={self.folder}\0".encode() in variables and alive(entry.name):
                    host = re.search(rb"\0ON_HOST=(\w+)", variables)
                    yield int(entry.name), host[1].decode() if host else "h1", variables

    def processes(self, host=None):
        """Return the numbers of those that live, on one host or on all."""
        return [pid for pid, there, _ in self._environments() if host in (None, there)]

    def ranks(self, also_down=False):
        """Return the process and the host of each rank, by its number. Hosts that are down do not count, by default."""
        found = ((RANK.search(variables), pid, host) for pid, host, variables in sorted(self._environments())[::-1])
        counted = (one for one in found if also_down or not self._has(f"down-{one[2]}"))
        return {int(rank[1]): (pid, host) for rank, pid, host in counted if rank}

    def metrics(self, run=None):
        with suppress(FileNotFoundError):
            lines = ((run or self.run) / "metrics.jsonl").read_text().splitlines()
            return [json.loads(line) for line in lines if line.endswith("}")]
        return []

    @property
    def summary(self):
        return json.loads((self.run / "summary.json").read_text())

    @property
    def snapshots(self):
        """How many are complete so far."""
        return len(os.listdir(self.folder / "snapshots")) if self._has("snapshots") else 0

    def _has(self, name):
        return (self.folder / name).exists()

    def wait(self, holds):
        assert wait_until(lambda: holds() or self.process.poll() is not None) and holds(), self.output

    def await_snapshot(self):
        """Wait until one more is complete."""
        later = self.snapshots + 1
        self.wait(lambda: self.snapshots >= later)

    def await_steps(self):
        """Wait for two more steps. The ranks may be about to start again, to take a host back."""
        first = self.metrics()[-1:]
        self.wait(lambda: (last := self.metrics()[-2:]) and first[0] not in last and last[0]["kind"] == "step")

    def await_restart(self, failures):
        """Wait until the run has taken a step after so many failures in all."""

        def has_stepped():
            kinds = [line["kind"] for line in self.metrics()]
            return kinds.count("failure") >= failures and "step" in kinds[len(kinds) - kinds[::-1].index("failure") :]

        self.wait(has_stepped)

    def outcome(self):
        """Let the job take its steps at full speed, and return its exit code once it has left nothing behind."""
        (self.folder / "slow").unlink(missing_ok=True)
        assert wait_until(lambda: self.process.poll() is not None), self.output
        for down in self.folder.glob("down-*"):
            self.bring_back(down.name.removeprefix("down-"))
        assert wait_until(lambda: not self.processes()), f"processes are left: {self.processes()}"
        assert not [*self.folder.rglob(".lock*")] or self.process.returncode, self.output
        return self.process.returncode

    def files_left(self):
        """Return the files in the temporary folders of the hosts that have never been down; a reboot clears others."""
        folder = Path(self._temporary.name)
        files = (path for path in folder.rglob("*") if not path.is_dir())
        return [path for path in files if path.relative_to(folder).parts[0] not in self._were_down]

    def has_each_step_once(self, run=None):
        steps = [line["step"] for line in self.metrics(run) if line["kind"] == "step"]
        return steps == list(range(1, json.loads(((run or self.run) / "summary.json").read_text())["steps"] + 1))

    # Faults

    def kill(self, *hosts):
        self._take_down(hosts, signal.SIGKILL)

    def freeze(self, *hosts):
        self._take_down(hosts, signal.SIGSTOP)

    def cut(self, host):
        (self.folder / f"down-{host}").touch()
        self._set_link(host, "down")

    def set_route(self, first, second, is_cut):
        """Let two hosts lose all packets to each other, or no longer."""
        for here, there in (first, second), (second, first):
            address = re.search(r"inet ([\d.]+)", self._ip(there, "-4 address show eth0"))[1]
            nobody = "replace {} lladdr 02:00:00:00:00:99 nud permanent" if is_cut else "delete {}"
            self._ip(here, f"neighbour {nobody.format(address)} dev eth0")

    def bring_back(self, host):
        """Let a host answer again; what was frozen there goes on."""
        if self._network:
            self._set_link(host, "up")
        send(self.processes(host), signal.SIGCONT)
        (self.folder / f"down-{host}").unlink()
        self._were_down.add(host)

    def plant(self, fault, host):
        """Switch one of `INSIDE` on: wrong, flip, hold, crash, stale, mount, nan or bug."""
        (self.folder / f"{fault}-{host}").touch()

    def kill_in_snapshot(self, host):
        self.plant("hold", host)
        self.wait(lambda: self._has(f"held-{host}"))
        (self.folder / f"held-{host}").unlink()
        self.kill(host)

    def _take_down(self, hosts, number):
        for host in hosts:
            (self.folder / f"down-{host}").touch()
        send([pid for host in hosts for pid in self.processes(host)], number)

    def _set_link(self, host, state):
        self._ip(host, f"link set eth0 {state}")

    def _ip(self, host, words):
        return subprocess.check_output(["ip", "-n", f"mpitrain{os.getpid()}-{host}", *words.split()], text=True)


def undisturbed(folder, *words):
    """Return the summary of a training with these words on one rank."""
    command = [sys.executable, "-m", "mpitrain", *map(str, words), "--folder", str(Path(folder, "undisturbed"))]
    subprocess.run(command, check=True, capture_output=True)
    return json.loads(Path(folder, "undisturbed", "summary.json").read_text())
