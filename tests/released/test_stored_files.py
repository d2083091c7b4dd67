"""Stored files open, whole: what a release wrote gives the numbers that this release got from it."""

import json
import re
import shutil
from pathlib import Path

import pytest
from deadlines import LIMIT
from stored_runs import files_in, final_metrics, parse_eval, weights_digest
from stored_sweeps import trial_results, trial_states
from suites import FULL

from mpitrain import virtual
from mpitrain.collectives import ring
from mpitrain.collectives.catalogue import find
from mpitrain.interconnect import read
from mpitrain.tools.measure.costs.file import read_calibrations
from mpitrain.tools.sweeps import folder as sweep_folder
from mpitrain.training.store.formats import FORMAT
from mpitrain.tuning import Tuning, choose
from mpitrain.tuning.measured import read_tables

HERE = Path(__file__).parent
RUNS = {
    f"{path.parent.name}/runs/{name}": entry
    for path in sorted(HERE.glob("*/runs.json"))
    for name, entry in json.loads(path.read_text()).items()
}
SWEEPS = {
    f"{path.parent.name}/sweeps/{name}": entry
    for path in sorted(HERE.glob("*/sweeps.json"))
    for name, entry in json.loads(path.read_text()).items()
}
WITH_NOTES = {entry["made_by"] for run, entry in RUNS.items() if "-programs/" in run or "--lead" in entry["made_by"]}
"""The programs and options that print notes on their models or data before they train."""

QUICK = {"a2523c3": ("fit_own_layers", "fit_own_container", "table", "published")}
QUICK |= {"931fe60": ("table",), "3887757": ("table",), "b27cdc7": ("space", "fit_summary")}
QUICK |= {"a2523c3-programs": (), "931fe60-programs": ()}  # test_old_programs.py continues these
QUICK |= {"b27cdc7-fields": (), "format13": (), "db81d23": ("profiled",), "43d6af1": ("table",)}
QUICK |= {"b27cdc7-gaps": (), "ba89107": ()}  # test_old_padding.py has these
QUICK |= {"acee443-padding": ()}  # and test_counted_padding.py this
QUICK |= {"2c11962": ("table",), "f415e21": ("table",)}
"""The runs since 0.3.0 that `make test` takes. Their others are left to `make test-thorough`."""

ONE_OF_EACH_FORMAT = [
    "d70d923/runs/adamw",
    "dc2c79a/runs/data_parallel",
    "format3/runs/fit",
    "format4/runs/table",
    "format5/runs/frozen",
    "format6/runs/published",
    "a2523c3/runs/fit_own_layers",
    "format8/runs/table",
    "format9/runs/harvest",
    "format10/runs/fit_learners",
    "931fe60/runs/table",
    "format12/runs/mesh_sharded",
    "db81d23/runs/hybrid",
    "format14/runs/fit_marks",
    "43d6af1/runs/table",
    "format16/runs/fit_kept_state",
    "format17/runs/fit_history",
    "format18/runs/pretraining",
    "format19/runs/fedavg",
    "format20/runs/diloco",
]
"""The runs that `make test` also resumes: those of the command line on virtual ranks, and programs on real ones."""
OF_PROGRAMS = [run for run in ONE_OF_EACH_FORMAT if RUNS[run]["made_by"].endswith(".py")]
KILLED = [run for run, entry in RUNS.items() if entry["killed_after"]]


def is_slow(run):
    folder, _, name = run.split("/")
    return folder in QUICK and name not in QUICK[folder]


def cases(having=None):
    """Return the stored runs whose entry has this key, each in its suite."""
    return [
        pytest.param(run, marks=[pytest.mark.thorough] * is_slow(run))
        for run, entry in RUNS.items()
        if having is None or entry.get(having)
    ]


LOSS = 1e-4  # other kernels and processors round differently
SCORE = 0.01  # relative; rounding may put a sample into another class


def up_to_rounding(metrics):
    """Return the last metrics of a run, each with its tolerance."""
    return {
        key: pytest.approx(value, abs=LOSS) if key.endswith(("loss", "step")) else pytest.approx(value, rel=SCORE)
        for key, value in metrics.items()
    }


@pytest.fixture
def expected(stored, tmp_path):
    """The numbers of a stored run. A copy of it is in runs/stored."""
    shutil.copytree(HERE / stored, tmp_path / "runs/stored")
    shutil.copytree(HERE / "inputs", tmp_path / "inputs")
    return RUNS[stored]


def test_every_stored_run_has_its_numbers():
    assert RUNS
    assert set(RUNS) == {str(path.relative_to(HERE)) for path in HERE.glob("*/runs/*")}


def test_a_run_that_jobs_have_joined_evaluates_as_it_did_and_takes_another_job(here, tmp_path):
    shutil.copytree(HERE / "format19/joined", tmp_path / "joined")
    shutil.copytree(HERE / "inputs", tmp_path / "inputs")
    assert "21 held-out samples: loss 0.7107, accuracy 90.48%  (step 14)" in here("eval", "joined")[1]
    options = "--data inputs/plants.csv --hidden 4 --lr 0.02 --strategy diloco(every=4) --join joined"
    assert here(*options.split())[0] == 0
    assert "accuracy 100.00%  (step 240)" in here("eval", "joined")[1]


def test_a_joined_run_gives_its_best_weights_and_its_options(here, tmp_path):
    shutil.copytree(HERE / "format20/joined", tmp_path / "joined")
    shutil.copytree(HERE / "inputs", tmp_path / "inputs")
    assert "loss 0.6591, accuracy 85.71%  (step 20)" in here("eval", "joined")[1]
    assert "loss 0.7200, accuracy 80.95%  (step 18)" in here("eval", "joined", "--best")[1]
    assert here("--join", "joined")[0] == 0
    assert "(step 240)" in here("eval", "joined")[1]


def test_every_format_has_a_stored_run():
    formats = {json.loads(path.read_text()).get("format", 2) for path in HERE.rglob("manifest.json")}
    formats |= {1 for _ in HERE.rglob("state/checkpoint.safetensors")}
    assert formats == set(range(1, FORMAT + 1))


@pytest.mark.parametrize("stored", cases())
def test_a_run_is_listed_reported_verified_and_exported_without_a_change(here, expected, tmp_path):
    before = files_in(tmp_path / "runs")
    state = f"stopped, saved at step {expected['killed_after']}" if expected["killed_after"] else "finished"
    code, out, err = here("runs")
    assert (code, err) == (0, "") and re.search(rf"  {re.escape(state)}(  \d+ steps?, .*)?\n$", out)
    assert here("report", "runs/stored")[::2] == (0, "")
    page = (tmp_path / "report.html").read_text()
    assert state in page and "Not shown" not in page
    assert here("checkpoint", "verify", "runs/stored")[::2] == (0, "")
    assert here("checkpoint", "export", "runs/stored", "--layout", "mpitrain", "-o", "exported")[::2] == (0, "")
    assert weights_digest(tmp_path / "exported") == expected["weights"]
    assert files_in(tmp_path / "runs") == before


@pytest.mark.parametrize("stored", cases("eval"))
def test_a_run_evaluates_as_it_did(here, expected):
    code, out, err = here("eval", "runs/stored")
    assert (code, err) == (0, "")
    assert parse_eval(out) == expected["eval"] | {
        "loss": pytest.approx(expected["eval"]["loss"], abs=1.5 * LOSS),  # by one in the last digit that is printed
        "score": pytest.approx(expected["eval"]["score"], rel=SCORE),
    }


def assert_resumed_whole(stored, run, out):
    """Check the folder `run` and the output of a job that has continued a copy of the `stored` run."""
    expected = RUNS[stored]
    made_by = expected["made_by"]
    first_step = (HERE / stored / "metrics.jsonl").read_text().partition("\n")[0]
    out = out[out.find("runs/stored") :] if made_by in WITH_NOTES else out
    out = out.partition("\n")[2] if "harvest" in made_by and out.startswith(("line 202", "1 row")) else out  # its note
    assert out.startswith(f"runs/stored continues at step {expected['killed_after']} of ")  # nothing was dropped
    assert (run / "metrics.jsonl").read_text().startswith(first_step)
    assert final_metrics(run) == up_to_rounding(expected["final"])


@pytest.mark.filterwarnings("ignore:.*mask=")  # gaps.py leaves its masks to the layers
@pytest.mark.thorough(except_for=[run for run in ONE_OF_EACH_FORMAT if run not in OF_PROGRAMS])
@pytest.mark.parametrize("stored", KILLED)
def test_a_run_resumes_to_the_same_end_on_virtual_ranks(here, stored, expected, tmp_path):
    made_by, ranks = expected["made_by"], expected["ranks"]
    if made_by.endswith(".py"):
        code, out, err = here("exec", "--virtual", ranks, made_by, "runs/stored")
    else:
        code, out, err = here("--resume", "runs/stored", "--virtual", ranks)
        out = out.partition("\n")[2]  # the first line describes the virtual ranks
    assert code == 0, err
    assert_resumed_whole(stored, tmp_path / "runs/stored", out)


@pytest.mark.thorough(except_for=OF_PROGRAMS)
@pytest.mark.parametrize("stored", KILLED if FULL else ONE_OF_EACH_FORMAT)
def test_a_run_resumes_to_the_same_end(launch, stored, expected, tmp_path):
    made_by = expected["made_by"]
    command = (made_by, "runs/stored") if made_by.endswith(".py") else ("-m", "mpitrain", "--resume", "runs/stored")
    job = launch(expected["ranks"], *command)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert_resumed_whole(stored, tmp_path / "runs/stored", out)


def test_every_format_of_sweeps_has_a_stored_sweep():
    formats = {json.loads((HERE / stored / "sweep.json").read_text())["format"] for stored in SWEEPS}
    assert formats == set(range(1, sweep_folder.FORMAT + 1))


@pytest.mark.thorough(except_for=["931fe60"])
@pytest.mark.parametrize("stored", SWEEPS)
def test_a_sweep_is_listed_and_reported_and_continues_to_the_same_end(here, stored, tmp_path):
    expected, sweep = SWEEPS[stored], tmp_path / "sweep"
    shutil.copytree(HERE / stored, sweep)
    shutil.copytree(HERE / "inputs", tmp_path / "inputs")
    before = files_in(sweep)
    code, out, _ = here("runs", "sweep")
    assert (code, trial_states(out)) == (0, expected["states"])
    assert here("report", "sweep")[::2] == (0, "")
    assert files_in(sweep) == before

    code, _, err = here("sweep", "--folder", "sweep", *expected["continued_by"].split())
    assert code == 0, err
    assert trial_results(sweep) == {
        name: final if final == "diverged" else up_to_rounding(final) for name, final in expected["final"].items()
    }
    for name, state in expected["states"].items():  # nothing was trained again
        metrics = sweep / name / "metrics.jsonl"
        if state != "not started":
            assert metrics.read_bytes().startswith(before[metrics].partition(b"\n")[0])


def test_the_tuning_table_decides_as_it_did():
    (table,) = read_tables(HERE / "dc2c79a/tuning.json")
    assert len(table.collectives["allreduce"].seconds) == 29
    choice = choose("allreduce", 1024, Tuning(table.place, table.collectives))
    assert (choice.algorithm, choice.engine) == ("library", "mpi")
    assert "measured at 1 KiB, 2 ranks on 1 node, a core for each rank, Open MPI v5.0.11" in str(choice)
    assert "(4.7 us)" in str(choice) and "next best: shared binomial_tree (5.9 us)" in str(choice)


def test_the_files_that_users_gave_to_d70d923_load(here):
    first = HERE / "d70d923"
    (table,) = read_tables(first / "tuning.json")
    assert table.collectives["allreduce"].nbytes == (1024,)
    for name in ("calibration.json", "calibration.toml"):
        network = read(first / name)
        assert (network.alpha, network.beta, network.gamma) == pytest.approx((7.474e-6, 1.975e-10, 4.176e-10), rel=1e-3)
    assert len(read(first / "network_with_faults.toml").faults) == 2
    code, out, err = here("--config", first / "config.toml", "--virtual", 8, "--network", first / "network.toml")
    assert (code, err) == (0, "") and "step 20" in out


def test_the_cost_model_of_d70d923_predicts_as_it_did():
    (calibration,) = read_calibrations(HERE / "d70d923/calibration.json", "--predict")
    schedule = ring.allreduce.schedule(2)
    found = {engine: model.predict(schedule, 20_000) for engine, model in calibration.models.items()}
    assert found == pytest.approx({"shared": 6.6876038e-06, "mpi": 2.3490367e-05})


def test_the_tuning_table_and_the_calibrations_of_a2523c3_hold():
    (table,) = read_tables(HERE / "a2523c3/tuning.json")
    choice = choose("allreduce", 1024, Tuning(table.place, table.collectives))
    assert (choice.algorithm, choice.engine) == ("recursive_doubling", "shared") and "(46.5 us)" in str(choice)
    (calibration,) = read_calibrations(HERE / "a2523c3/calibration.json", "--predict")
    found = {engine: model.predict(ring.allreduce.schedule(2), 20_000) for engine, model in calibration.models.items()}
    assert found == pytest.approx({"shared": 3.7574498e-06, "mpi": 3.1305085e-05})
    network = read(HERE / "a2523c3/calibration.toml")
    assert (network.alpha, network.beta, network.gamma) == (7.566e-06, 1.156e-09, 0)


def test_the_calibration_prices_as_it_did(here):
    network = HERE / "dc2c79a/calibration.toml"
    code, out, err = here("price", "allreduce", "-n", 4, "--nbytes", "1M", "--network", network)
    assert (code, err) == (0, "")
    assert re.search(r"halving_doubling +│ +2,788 ", out)


@pytest.mark.parametrize(
    ("release", "algorithm", "time"),
    [
        ("931fe60", "recursive_multiplying", "(0.9 us)"),
        ("3887757", "recursive_doubling", "(0.5 us)"),
        ("db81d23", "multiport_swing", "(2.2 us)"),
        ("43d6af1", "recursive_multiplying", "(1.3 us)"),
        ("2c11962", "recursive_doubling", "(1.2 us)"),
        ("f415e21", "recursive_doubling", "(0.6 us)"),
    ],
)
def test_a_later_tuning_table_decides_as_it_did(release, algorithm, time):
    (table,) = read_tables(HERE / release / "tuning.json")
    choice = choose("allreduce", 1024, Tuning(table.place, table.collectives))
    assert (choice.algorithm, choice.engine) == (algorithm, "shared") and time in str(choice)


@pytest.mark.parametrize(
    ("release", "seconds", "costs"),
    [
        ("931fe60", {"shared": 2.8708302e-05, "mpi": 8.4204697e-05}, (4.549e-05, 3.323e-10, 0)),
        ("3887757", {"shared": 1.5209675e-06, "mpi": 1.3266141e-05}, (1.487e-06, 2.05e-10, 2.629e-11)),
        ("db81d23", {"shared": 3.3307616e-06, "mpi": 1.8696365e-05}, (2.619e-06, 7.33e-10, 0)),
        ("43d6af1", {"shared": 2.6804276e-06, "mpi": 1.6360257e-05}, (1.373e-06, 7.226e-10, 1.383e-10)),
        ("2c11962", {"shared": 2.7630498e-06, "mpi": 5.0988348e-05}, (1.143e-06, 8.336e-10, 2.77e-10)),
        ("f415e21", {"shared": 8.2071527e-07, "mpi": 7.5691473e-06}, (8.456e-07, 1.046e-10, 1.656e-11)),
    ],
)
def test_later_calibrations_predict_as_they_did(release, seconds, costs):
    (calibration,) = read_calibrations(HERE / release / "calibration.json", "--predict")
    found = {engine: model.predict(ring.allreduce.schedule(2), 20_000) for engine, model in calibration.models.items()}
    assert found == pytest.approx(seconds)
    network = read(HERE / release / "calibration.toml")
    assert (network.alpha, network.beta, network.gamma) == costs


def test_the_schedules_and_networks_of_931fe60_take_their_times():
    folder, mib = HERE / "931fe60", 1 << 20
    circulant = find("allreduce", str(folder / "circulant.xml")).schedule(6)
    assert virtual.simulate(circulant, 6 * mib, "flat") == pytest.approx(6 * 1.5e-6 + mib * (10 / 12.5e9 + 5 / 20e9))
    # The ranks beside the broken link get 15 of 16 blocks over their three others, in five steps.
    synthesised = find("allgather", str(folder / "synthesised.xml")).schedule(16)
    seconds = virtual.simulate(synthesised, 16 * mib, read(folder / "damaged_torus.toml"))
    assert seconds == pytest.approx(5 * 1e-6 + 15 * mib / (3 * 10e9))
    assert virtual.simulate(ring.allreduce.schedule(4), mib, read(folder / "graph.toml")) == pytest.approx(5.786381e-4)
