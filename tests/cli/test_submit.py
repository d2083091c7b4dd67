"""The job script that `mpitrain submit` writes; tests/clusters gives it to a real SLURM."""

import os
import re
import subprocess
import sys

import pytest

from mpitrain.cli import main

SCRIPT = f"""\
#!/bin/bash
#SBATCH --signal=B:USR1@120
#SBATCH --job-name=cnn
#SBATCH --nodes=2-4
#SBATCH --account=physics
#SBATCH --time=2:00:00
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out

module load openmpi

set -uo pipefail
export SLURM_EXPORT_ENV=ALL  # the ranks get this script's variables, whatever --export has given to the script
job=$SLURM_JOB_ID  # but the last task of an array has the number of the whole array
[ -z "${{SLURM_ARRAY_TASK_ID:-}}" ] || job=${{SLURM_ARRAY_JOB_ID}}_${{SLURM_ARRAY_TASK_ID}}
run=${{1:-runs/cnn-$SLURM_JOB_ID}}
echo "job $job, start ${{SLURM_RESTART_COUNT:-0}}: $run on $SLURM_JOB_NODELIST"

# `mpitrain run` starts the ranks on all nodes that the job got, by the launcher that fits the MPI library.
{sys.executable} -m mpitrain run --ranks-per-node 8 --folder "$run" --model cnn --preflight &
training=$!

# The signal before the time limit comes to this script alone, which passes it on: the run saves itself, and ends.
warned=no
trap 'warned=yes; kill -USR1 $training' USR1
while wait $training; code=$?; kill -0 $training 2>/dev/null; do :; done  # a signal ends `wait`, too
[ $code != 138 ] || echo "the job has made no progress before its time limit: expected a longer --time"
[ $code != 143 ] || ! scontrol show job "$job" | tr -d "\\n" | grep -q "JobState=RUNNING.*PreemptTime=[0-9]" \
|| code=75  # preempted
if [ $code != 69 ]; then
    rm -f "$run.lost"
elif scontrol show job "$job" | grep -q JobState=RUNNING && echo "$SLURM_JOB_NODELIST" >> "$run.lost"; then
    [ "$(wc -l < "$run.lost")" -gt 3 ] || code=75  # a host was lost: go on from the last checkpoint, 3 times in a row
fi
[ $code = 0 ] || [ $code = 75 ] || [ ! -d "$run/checkpoints" ] || echo "to continue: mpitrain submit --resume $run"

if [ $code = 75 ]; then  # saved, but not finished
    echo "job $job goes back into the queue, and will continue by itself"
    scontrol requeue "$job"
fi
exit $code
"""


@pytest.fixture
def told(tmp_path, monkeypatch, capfd):
    """What a dry run prints, with these settings of the site."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old").mkdir()
    (tmp_path / "old" / "config.toml").write_text('model = "cnn"\n')  # of a run

    def told(*options, site=""):
        (tmp_path / ".config").mkdir(exist_ok=True)
        (tmp_path / ".config" / "mpitrain.toml").write_text(site)
        with pytest.raises(SystemExit) as ending:
            main(["submit", "--dry-run", *options])
        out, err = capfd.readouterr()
        if ending.value.code == 0:
            assert subprocess.run(["bash", "-n"], input=out, text=True).returncode == 0
        return out + err

    return told


def test_the_whole_script(told):
    site = '[submit]\naccount = "physics"\nsetup = "module load openmpi"\n'
    options = ("--nodes", "2-4", "--ranks-per-node", "8", "--time", "2:00:00", "--model", "cnn")
    assert told(*options, site=site) == SCRIPT


@pytest.mark.thorough(except_for=["lines4", "lines5"])
@pytest.mark.parametrize(
    ("options", "lines"),
    [
        (
            ("--gpus-per-node", "4"),
            ["#SBATCH --gpus-per-node=4", " --ranks-per-node 4 ", " --device cuda --preflight &"],
        ),
        (
            ("--array", "seed=0-9"),
            ["--array=0-9\n", "%A-%a.out", "values=({0..9})", '--seed "${values[$SLURM_ARRAY_TASK_ID]}" &'],
        ),
        (("--array", "lr=0.1,3e-2"), ["--array=0-1", "values=(0.1 3e-2)", '--lr "${values[$SLURM_ARRAY_TASK_ID]}" &']),
        (
            ("--run-dir", "my runs", "--no-preflight"),
            ["run=${1:-'my runs/mlp-'$SLURM_JOB_ID}\n", "--run-dir 'my runs' &"],
        ),
        (
            ("-N", "2-8:2", "--survive", "--spare-nodes", "2"),
            ["--nodes=4-10:2\n", "#SBATCH --no-kill\n", " run --survive --spare-nodes 2 --folder "],
        ),
        (("--time", "UNLIMITED"), ["#SBATCH --time=UNLIMITED\n", "USR1@120\n"]),
        (("-t", "4", "-N", "2"), ["#SBATCH --time=4\n", "#SBATCH --nodes=2\n", "USR1@60\n"]),
        (("--name", "wide"), ["#SBATCH --job-name=wide\n", "run=${1:-runs/wide-$SLURM_JOB_ID}\n"]),
        (("--array", "seed=5-9%2"), ["--array=0-4%2\n", "values=({5..9})"]),
        (("--resume=old", "--epochs", "9"), ["run=${1:-old}\n", '--resume "$run" --epochs 9 --preflight &']),
        (("--folder", "x", "--array", "seed=1,2"), ["run=${1:-x-$SLURM_ARRAY_TASK_ID}\n"]),
        (
            ("--array", "folder=a,b"),
            ['values=(a b)\nrun=${1:-"${values[$SLURM_ARRAY_TASK_ID]}"}\n', ' run --folder "$run" --preflight &'],
        ),
        (("--array", "folder=a,b", "--folder", "c"), ["expected another folder for each run, and no --folder"]),
        (("--array", "folder=a,./a"), ["expected another folder for each run"]),
        (("--array", "run-dir=a,b"), ["or folder= with each run's"]),
        (("--folder=~/x",), ["run=${1:-/", "/x}\n"]),
        (("--folder", "my run"), ["run=${1:-'my run'}\n", '--folder "$run" --preflight &']),
    ],
)
def test_options(told, options, lines):
    text = told(*options)
    for line in lines:
        assert line in text, text


@pytest.mark.thorough(except_for=["o out.nc"])
@pytest.mark.parametrize("line", ["predict old new.csv -o out.nc", "eval old", "generate old --prompts questions.txt"])
def test_inference_gets_all_ranks_and_the_gpus(told, line):
    text = told("--nodes", "2", "--gpus-per-node", "4", *line.split())
    assert f" run --ranks-per-node 4 {line} --device cuda &" in text and f"--job-name={line.split()[0]}\n" in text
    assert "expected no --array" in told("--array", "seed=0-3", *line.split())
    assert "#SBATCH" not in told(*line.split(), "--epochs", "3")


def test_the_doctor_is_no_training_and_finds_the_gpus_by_itself(told):
    text = told("--nodes", "2", "--gpus-per-node", "4", "doctor", "--report", "it.html")
    assert " run --ranks-per-node 4 doctor --report it.html &" in text and "#SBATCH --no-requeue\n" in text


@pytest.mark.gate
@pytest.mark.thorough
def test_options_without_a_value(told):
    text = told(site="[submit]\ncontiguous = true\nspread-job = false\nexclusive = false\n")
    assert "#SBATCH --contiguous\n" in text and "spread-job" not in text and "exclusive" not in text
    assert "#SBATCH --exclusive=user\n" in told(site='[submit]\nexclusive = "user"\n')
    text = told("--no-exclusive", "--ranks-per-node", "3")
    assert "exclusive" not in text and "#SBATCH --ntasks-per-node=3\n#SBATCH --ntasks-per-core=1\n" in text


@pytest.mark.thorough(except_for=["mem 64G"])
@pytest.mark.parametrize(
    ("words", "site", "variables", "asked"),
    [
        ("", "", {}, ["mem=0"]),
        ("--mem 64G", "", {}, ["mem=64G"]),
        ("--no-exclusive", "", {}, []),
        ("--no-exclusive --mem=900", "", {}, ["mem=900"]),
        ("", 'exclusive = "user"', {}, []),
        ("", "mem = false", {}, []),
        ("", 'mem-per-cpu = "2G"', {}, ["mem-per-cpu=2G"]),
        ("--mem 1T", 'mem-per-gpu = "2G"', {}, ["mem=1T"]),
        ("", "", {"SBATCH_MEM_PER_CPU": "2G"}, []),
    ],
)
def test_a_whole_node_comes_with_its_memory(told, monkeypatch, words, site, variables, asked):
    """sbatch(1): --exclusive gives no memory, --mem=0 gives all, and the options for memory exclude each other."""
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert re.findall(r"#SBATCH --(mem.*)", told(*words.split(), site=f"[submit]\n{site}")) == asked


def test_a_dry_run_names_variables_that_would_beat_its_lines(told, monkeypatch):
    for name in ("SBATCH_ACCOUNT", "SBATCH_TIMELIMIT", "SBATCH_PARTITION"):
        monkeypatch.setenv(name, "9")
    line = "mpitrain: SBATCH_ACCOUNT, SBATCH_TIMELIMIT would beat this script's lines: unset before sbatch\n"
    assert told("-A", "mine", "-t", "30").endswith(line)


@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("-N 2 --no-exclusive train.py --nodes 5 -t", "run train.py --nodes 5 -t &"),
        ("-J train -p eval train.py -p 0.5", "run train.py -p 0.5 &"),
        ("--name train -t 9 train.py", "run train.py &"),
        ("exec --torch train.py --time x", "run exec --torch train.py --time x &"),
        (
            "--array max_lr=1,2 python -u train.py",
            'run python -u train.py --max_lr "${values[',
        ),
    ],
)
def test_what_follows_a_program_is_the_programs(told, tmp_path, words, command):
    (tmp_path / "train.py").touch()
    text = told(*words.split())
    assert command in text and "#SBATCH --job-name=train\n" in text and "#SBATCH --no-requeue\n" in text


def test_a_job_that_is_too_short_to_begin_ends_with_a_line(told, tmp_path):
    (tmp_path / "python").write_text("#!/bin/sh\nkill -USR1 $$\n")
    (tmp_path / "python").chmod(0o755)
    text = told("--time", "1").replace(sys.executable, str(tmp_path / "python"))
    environment = os.environ | {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n1", "SLURM_CPUS_ON_NODE": "2"}
    done = subprocess.run(["bash"], input=text, env=environment, stdout=subprocess.PIPE, text=True)
    line = "the job has made no progress before its time limit: expected a longer --time"
    assert (done.returncode, done.stdout.splitlines()[1:]) == (138, [line])


@pytest.mark.thorough
@pytest.mark.parametrize(("state", "codes"), [("RUNNING", [75, 75, 75, 69]), ("CANCELLED", [69])])
def test_a_run_that_has_lost_a_host_comes_back_but_not_for_ever(told, tmp_path, state, codes):
    for name, text in {"python": "exit 69", "scontrol": f'echo "$1" >> asked; echo JobState={state}'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    text = told("--folder", "it").replace(sys.executable, str(tmp_path / "python"))
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n1", "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    assert [subprocess.run(["bash"], input=text, env=os.environ | job, text=True).returncode for _ in codes] == codes
    assert (tmp_path / "asked").read_text().count("requeue") == codes.count(75)


def test_a_chain_of_jobs_that_save_nothing_ends(told, tmp_path):
    for name, text in {"python": "exit 75", "sbatch": 'echo "$@" > asked', "scontrol": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    text = told("--folder", "it", site="[submit]\nrequeue = false\n").replace(sys.executable, str(tmp_path / "python"))
    job = os.environ | {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n1", "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def next_job(*arguments):
        code = subprocess.run(["bash", "-s", *arguments], input=text, env=job, text=True).returncode
        return code, (tmp_path / "asked").read_text().split()[-5:]

    (tmp_path / "scratch").mkdir()
    (tmp_path / "it").symlink_to("scratch")
    codes, arguments = [], []
    for _ in range(4):
        code, arguments = next_job(*arguments)
        codes.append(code)
    assert codes == [75, 75, 75, 138]
    (tmp_path / "it/manifest.json").touch()
    assert next_job(*arguments)[0] == 75


def test_where_jobs_may_not_be_requeued(told):
    text = told(site="[submit]\nrequeue = false\n")
    assert "#SBATCH --no-requeue" in text and "scontrol requeue" not in text
    assert '--dependency="afternotok:$job" --kill-on-invalid-dep=yes' in text and 'scancel "$next"' in text


@pytest.mark.parametrize("command", ["submit", "run"])
def test_data_that_are_missing_are_reported_before_anything_starts(command, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(SystemExit) as ending:
        main([command, "--data", "idx", "--data-dir", "nowhere"])
    told = "mpitrain: nowhere: no such folder, expected a folder of IDX files; check --data-dir\n"
    assert (ending.value.code, capsys.readouterr().err) == (2, told)


@pytest.mark.gate
@pytest.mark.thorough(except_for=["options11", "array 0"])
@pytest.mark.parametrize(
    ("options", "site", "fault"),
    [
        (("--array", "0-9"), "", "--array 0-9: expected an option and its values, such as seed=0-9 or lr=0.1,0.03"),
        (("--model", "foo"), "", "--model foo: expected auto, mlp, cnn,"),
        (("--time", "1h"), "", "--time 1h: expected minutes, or hours as in 2:00:00"),
        (("--mem", "1.5G"), "", "--mem 1.5G: expected a whole number with K, M, G or T, such as 64G, or 0 for all"),
        (("--gpus", "1"), "", "; in a SLURM job, mpitrain submit --gpus-per-node N"),
        (("--spare-nodes", "1"), "", "--spare-nodes 1: expected 0 or more, and --survive with it"),
        (("--batch", "0"), "", "--batch 0: expected 1 or more"),
        (("--array", "sead=0-9"), "", "Unknown option: --sead. Did you mean --seed?"),
        ((), "submit = 3", "expected a table [submit] with options of sbatch, `setup` and `requeue`"),
        ((), "[submit", "not TOML"),
        ((), '[submit]\nrequeue = "false"', "requeue = 'false': expected true or false, without quotes"),
        (("exec", "--torch", "no.py"), "", "no.py: no such file, expected a program"),
    ],
)
def test_faults(told, options, site, fault):
    text = told(*options, site=site)
    assert text.startswith("mpitrain: ") and fault in text and text.count("\n") == 1
