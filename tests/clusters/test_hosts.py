"""Jobs on plain hosts, reached by what stands for ssh: found to be alike, started, and ended everywhere."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from deadlines import LIMIT, wait_until
from failing_hosts import undisturbed
from suites import FULL
from watching import alive

sys.path.insert(0, str(Path(__file__).parents[2] / "benchmarks" / "hosts"))
import hosts as emulated

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="needs root and iproute2"),
]
SHORT = ("--hidden", "8", "--global-batch", "500", "--epochs", "1", "--progress", "plain")
FIRST_PARTS = """
from mpitrain.cli import main
from mpitrain.tools.doctor import evidence

nodes, *others = evidence.PARTS
evidence.PARTS = (nodes._replace(seconds=600), *(part._replace(measure=lambda _: ()) for part in others))
main(["doctor", "--report", "it.html"])
"""
"""The doctor's report without the parts that would use all their time on a slow link."""


@pytest.fixture
def hosts():
    """Three, h1 to h3, joined by links without a limit."""
    with emulated.up(3, None, 1500) as up:
        yield up


@pytest.fixture
def run(hosts, tmp_path):
    """`mpitrain run` with these words, on h1; gives its process."""
    network = f"{emulated.NETWORK}.0/24"
    settings = emulated.SETTINGS | {
        "PRTE_MCA_prte_if_include": network, "OMPI_MCA_btl_tcp_if_include": network, "OMPI_MCA_pml": "ob1",
        "OMPI_MCA_btl": "tcp,vader,self", "OMPI_MCA_oob_tcp_if_include": network,
    }  # fmt: skip

    def run(*words):
        command = (sys.executable, "-m", "mpitrain", "run", "--ssh", str(hosts.agent), *words)
        return subprocess.Popen(
            [str(hosts.agent), "h1", shlex.join(command)], env=os.environ | settings, text=True, cwd=tmp_path,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    return run


def ranks(hosts):
    """The processes of a job that runs."""
    found = subprocess.run(["pgrep", "-f", "^[^ ]*python -m mpitrain --hidden"], capture_output=True, text=True)
    return found.stdout.split()


def launcher_below(pid):
    """The one among the processes that this one has started."""
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        if Path(f"/proc/{child}/comm").read_text().strip() in ("prterun", "mpirun", "mpiexec", "mpiexec.hydra"):
            return int(child)
        if found := launcher_below(child):
            return found
    return 0 if Path(f"/proc/{pid}/comm").read_text().strip() not in ("prterun", "mpirun") else int(pid)


@pytest.mark.any_library
def test_a_job_on_three_hosts(run):
    out, _ = run("--hosts", "h1:2,h2:2,h3", "--preflight", *SHORT).communicate(timeout=LIMIT)
    assert "preflight: 5 ranks on 3 nodes are alike, links carry" in out
    assert re.search(r"ranks +│ 5, global batch 500", out), out


def test_two_hosts_share_weights_within_each_and_train_what_one_rank_does(run, tmp_path):
    shared = ("--mesh", "data=2,shard=2", "--weights", "shared", "--folder", "run")
    out, _ = run("--hosts", "h1:2,h2:2", *SHORT, *shared).communicate(timeout=LIMIT)
    assert (tmp_path / "run" / "summary.json").exists(), out
    found = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert found["test_loss"] == pytest.approx(undisturbed(tmp_path, *SHORT)["test_loss"], rel=1e-5)


def test_a_job_ends_everywhere_with_its_launcher(run, hosts):
    process = run("--hosts", "h1:2,h2:2,h3:2", "--hidden", "8", "--epochs", "99999", "--progress", "none")
    assert wait_until(lambda: len(ranks(hosts)) == 6)
    os.kill(launcher_below(process.pid), signal.SIGKILL)
    assert wait_until(lambda: not ranks(hosts))
    process.communicate(timeout=LIMIT)


def cut_h2_from_h3():
    """h1 reaches both others. What they send to each other is lost, as behind a firewall."""
    space = subprocess.run(["ip", "netns"], capture_output=True, text=True).stdout.split()
    prefix = next(name for name in space if name.endswith("-h2"))
    nowhere = ("lladdr", "02:00:00:00:00:99", "dev", "eth0", "nud", "permanent")
    subprocess.run(["ip", "-n", prefix, "neigh", "replace", f"{emulated.NETWORK}.3", *nowhere], check=True)


def test_a_link_that_is_cut_is_named(run, hosts):
    cut_h2_from_h3()
    out, _ = run("--hosts", "h1,h2,h3", "--preflight", *SHORT).communicate(timeout=LIMIT)
    assert "mpitrain: preflight: no messages pass between h2 and h3" in out, out
    assert "OMPI_MCA_btl_tcp_if_include" in out


def test_a_host_whose_cable_is_pulled_is_named(run, hosts, tmp_path):
    (tmp_path / "sleeps.py").write_text("import os, time\nopen(f'{os.getpid()}.pid', 'w')\ntime.sleep(3600)\n")
    process = run("--hosts", "h1,h2,h3", "sleeps.py")
    assert wait_until(lambda: len([*tmp_path.glob("*.pid")]) == 3)
    space = f"mpitrain{os.getpid()}-h2"
    subprocess.run(["ip", "-n", space, "link", "set", "eth0", "down"], check=True)
    out, _ = process.communicate(timeout=LIMIT)
    assert process.returncode == 69 and out.count("mpitrain: ") == 1, out
    assert "mpitrain: host h2 was lost, with rank 1: it has not answered for 30 s" in out
    assert wait_until(lambda: not any(alive(path.stem) for path in tmp_path.glob("*.pid")))


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (("--hosts", "h1:2,h9:2"), "host h9: "),
        (("--hosts", "h1:2;h2"), "--hosts h1:2;h2: expected hosts with their numbers of ranks, such as a:8,b:8"),
        (("--hosts", "h1,h2", "-n", "3"), "--hosts: expected no --ranks with it, but numbers behind the hosts"),
    ],
)
def test_hosts_that_cannot_be(run, words, told):
    process = run(*words, *SHORT)
    out, _ = process.communicate(timeout=LIMIT)
    assert process.returncode == 2 and out.startswith("mpitrain: ") and told in out, out


def parts_of(report):
    return {part["name"]: part for part in json.loads(report.read_text())["parts"]}


def test_the_report_of_the_doctor_names_a_slow_link(run, hosts, tmp_path):
    """What h3 sends to h2 passes at 80 Mbit/s."""
    space = subprocess.run(["ip", "netns"], capture_output=True, text=True).stdout.split()
    h3 = next(name for name in space if name.endswith("-h3"))
    for words in (
        "qdisc add dev eth0 root handle 1: htb",
        "class add dev eth0 parent 1: classid 1:1 htb rate 80mbit",
        f"filter add dev eth0 parent 1: protocol ip u32 match ip dst {emulated.NETWORK}.2 flowid 1:1",
    ):
        subprocess.run(["tc", "-n", h3, *words.split()], check=True)
    (tmp_path / "program.py").write_text(FIRST_PARTS)
    words = ("doctor", "--report", "it.html") if FULL else ("program.py",)
    out, _ = run("--hosts", "h1:2,h2,h3", *words).communicate(timeout=3 * LIMIT)
    parts = parts_of(tmp_path / "it.json")
    assert parts["links"]["verdict"] == "note" and "(h2 and h3)" in parts["links"]["text"], out
    assert [node["host"] for node in parts["nodes"]["records"]] == ["h1", "h2", "h3"]
    failures = [part["text"] for part in parts.values() if part["verdict"] == "FAIL"]
    assert all(text.startswith("interrupted after") for text in failures), out  # as load may cause


def test_the_report_of_the_doctor_names_a_cut_link(run, hosts, tmp_path):
    cut_h2_from_h3()
    out, _ = run("--hosts", "h1,h2,h3", "doctor", "--report", "it.html").communicate(timeout=LIMIT)
    assert parts_of(tmp_path / "it.json")["links"]["text"] == "messages do not pass on 1 link: h2 and h3", out
    assert json.loads((tmp_path / "it.json").read_text())["job"]["nodes"] == 3
