"""Seeded histories of jobs that hold one to four trainings, and are interrupted anywhere. See job_study.py.

    python tests/support/job_histories.py --histories 100 [--seed FIRST] [--torch]

SLURM is played by its variables: a job comes back after exit code 75, and after a kill. Each training must end with the
result of a job that nobody disturbed; or the job must end with code 138, and say that it has made no progress.
"""

import argparse
import json
import multiprocessing
import os
import random
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

import job_study
from deadlines import LIMIT

COMES_BACK = (75, 143, -signal.SIGTERM, -signal.SIGKILL)


def drawn(seed, with_torch=False):
    """Return the plan of a seed."""
    draw = random.Random(seed)
    kinds = ["named", "unnamed", "unnamed", "unnamed", "settings", "command", *["state"] * 2 * with_torch]
    differs = draw.choice(("loss", "module", "fold"))
    trainings = [{"kind": draw.choice(kinds), "differs": differs} for _ in range(draw.randint(1, 4))]
    signals = draw.choices(("SIGUSR1", "SIGTERM", "SIGKILL"), (4, 1, 2), k=draw.randint(1, 5))
    interruptions = [(draw.randint(1, 3 + 5 * len(trainings)), name) for name in signals]
    return {"trainings": trainings, "interruptions": interruptions, "skips": draw.random() < 0.5, "edits": True}


def _start(folder, variables):
    os.chdir(folder)
    os.environ.update(variables)
    with open("output", "a") as output:
        for descriptor in (1, 2):
            os.dup2(output.fileno(), descriptor)
    job_study.main()


def exit_code(folder, **variables):
    """Run the program once. A fork saves the time to import it."""
    process = multiprocessing.get_context("fork").Process(target=_start, args=(folder, variables))
    process.start()
    process.join(LIMIT)
    process.kill()
    assert process.exitcode is not None, "it hangs"
    return process.exitcode


def results_in(folder):
    return {path.name: path.read_text() for path in Path(folder).glob("results/*")}


def undisturbed(plan):
    """Return the results of a plan's trainings if nothing interrupts them."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "plan.json").write_text(json.dumps(plan | {"interruptions": []}))
        assert exit_code(folder) == 0, Path(folder, "output").read_text()
        return results_in(folder)


def outcome_of(plan, folder):
    """Play a job in a folder. Return "finished", "stuck", or what is wrong."""
    Path(folder, "plan.json").write_text(json.dumps(plan))
    codes, counts, expected = [], [0, 0], undisturbed(plan)
    while len(codes) <= len(plan["interruptions"]) and all(code in COMES_BACK for code in codes):
        codes.append(exit_code(folder, SLURM_JOB_ID="7", SLURM_RESTART_COUNT=str(len(codes))))
        counts.append(len(results_in(folder)))
    found, output = results_in(folder), Path(folder, "output").read_text()
    if codes[-1] == 0 and found == expected:
        return "finished"
    is_stuck = counts[-1] - counts[-3] <= 1  # the program may note a result in the start after its training
    if (
        codes[-1] == 138
        and is_stuck
        and "has made no progress" in output.splitlines()[-1]
        and found.items() <= expected.items()
    ):
        return "stuck"
    wrong = [name for name in expected if found.get(name) != expected[name]]
    return f"exit codes {codes}, wrong or missing results {wrong}: {plan}\n{output}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--histories", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--torch", action="store_true")
    given, outcomes = parser.parse_args(), Counter()
    if given.torch:
        import torch._dynamo  # noqa: F401 - which an optimiser imports, once for all forks

        import mpitrain.torch  # noqa: F401
    for seed in range(given.seed, given.seed + given.histories):
        with tempfile.TemporaryDirectory() as folder:
            outcome = outcome_of(drawn(seed, given.torch), folder)
        if outcome not in ("finished", "stuck"):
            print(f"seed {seed}: {outcome}", flush=True)
        outcomes[outcome if outcome in ("finished", "stuck") else "wrong"] += 1
    print(dict(outcomes))
    sys.exit(outcomes["wrong"] > 0)
