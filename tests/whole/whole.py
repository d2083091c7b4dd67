"""Run all steps that have not yet passed on these files: python3 tests/whole/whole.py [K/N], by `make test-all`.

With K/N it runs the K-th of N parts. With --store-times it only copies the measured times into steps.tsv.

The outcome of each step is recorded as soon as it ends, so a run that was interrupted goes on where it stopped. Steps
that failed the last time come first. A failure ends nothing, and nothing is tried again within a run.
"""

import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from steps import file_hashes, hash_of, parts_of, read_steps, store_times
from suites import share

RECORD = "build/test-all.json"
"""For each step's command: whether it has `passed`, on files of which `hash`, and in how many `seconds`."""

NOT_INHERITED = {"MAKEFLAGS", "MAKEOVERRIDES", "ARGS", "ONLY", "SEED", "RELEASE", "NEW", "PYTEST_ADDOPTS"}
"""The variables that could narrow a step, whose pass would then be remembered for all of it."""


def read_record(root):
    """Return the record of earlier runs. One that is missing or damaged is empty, so all steps run."""
    try:
        return json.loads((root / RECORD).read_text(encoding="utf-8"))
    except (FileNotFoundError, ValueError):
        return {}


def add_to_record(root, command, outcome):
    """Store the outcome of one step, beside those that other runs have stored meanwhile."""
    draft = root / f"{RECORD}.{os.getpid()}"
    draft.parent.mkdir(exist_ok=True)
    draft.write_text(json.dumps(read_record(root) | {command: outcome}, indent=1) + "\n", encoding="utf-8")
    draft.replace(root / RECORD)


def run_step(step, root, is_full):
    """Run a step and record its outcome. A pass is remembered only if its files have not changed meanwhile."""
    print(f"test-all: make {step.command}", flush=True)
    before, began = hash_of(step, root, file_hashes(root), is_full), time.monotonic()
    variables = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
    code = subprocess.run(["make", *shlex.split(step.command)], cwd=root, env=variables).returncode
    seconds = round(time.monotonic() - began)
    is_unchanged = before == hash_of(step, root, file_hashes(root), is_full)
    outcome = {"passed": code == 0, "hash": before if is_unchanged else "", "seconds": seconds, "full": is_full}
    add_to_record(root, step.command, outcome)


def state_of(step, root, hashes, record, is_full):
    """Return "passed", "FAILED", or "not run" if the step has no outcome on the files with these `hashes`."""
    outcome = record.get(step.command, {})
    if outcome.get("hash") != hash_of(step, root, hashes, is_full):
        return "not run"
    return "passed" if outcome["passed"] else "FAILED"


def report(steps, root, is_full):
    """Print the state and the time of each step. Return True if all have passed on the present files."""
    hashes, record = file_hashes(root), read_record(root)
    states = {step: state_of(step, root, hashes, record, is_full) for step in steps}
    times = {step: record[step.command]["seconds"] for step in steps if states[step] != "not run"}
    print()
    for step, state in states.items():
        print(f"{f'{times[step]} s' if step in times else '':>7}  {state:7}  make {step.command}")
    passed = list(states.values()).count("passed")
    minutes = sum(times.values()) / 60
    print(f"test-all: {passed} of {len(steps)} steps have passed on these files; they took {minutes:.0f} minutes")
    return passed == len(steps)


def run_all(steps, root, is_full):
    """Run the steps that have not passed, the last failures first. Return the exit code."""
    record = read_record(root)
    try:
        for step in sorted(steps, key=lambda step: record.get(step.command, {}).get("passed", True)):
            if state_of(step, root, file_hashes(root), record, is_full) != "passed":
                run_step(step, root, is_full)
    except KeyboardInterrupt:
        report(steps, root, is_full)
        return 130
    return 0 if report(steps, root, is_full) else 1


def main(root, part="1/1"):
    if part == "--store-times":
        outcomes = read_record(root).items()
        store_times(root, {command: one["seconds"] for command, one in outcomes if one["passed"] and not one["full"]})
        return 0
    try:
        number, count = share(part)
        file_hashes(root)
    except ValueError:
        print(f"test-all: PART={part}: expected K/N, such as 3/8 for the third of eight parts", file=sys.stderr)
        return 2
    except (subprocess.CalledProcessError, FileNotFoundError):
        print(f"test-all: git lists no files in {root}: expected a clone; or run the steps one by one", file=sys.stderr)
        return 2
    is_full = os.environ.get("FULL") == "1"
    steps = [step for step in read_steps(root) if is_full or not step.is_thinned_out]
    return run_all(parts_of(steps, count)[number - 1], root, is_full)


if __name__ == "__main__":
    sys.exit(main(Path(__file__).resolve().parents[2], *sys.argv[1:]))
