"""Programs give the results that they gave on the last release, and its stored models predict what they did there."""

import os

import pytest
from accepted import FAILING, ONLY_EXIT_CODE, reason_for
from differences import differences, tolerance_for
from observations import observations_of
from programs import KINDS
from sides import LAST, MissingHistory, Side

pytestmark = pytest.mark.release

try:
    OLD = Side(os.environ.get("RELEASE") or LAST)
    NEW = Side(os.environ.get("NEW"))
    PROGRAMS = {kind.__name__: list(kind(OLD)) for kind in KINDS}
    MISSING = None
except MissingHistory as error:
    PROGRAMS = {"history": [None]}
    MISSING = str(error)


@pytest.fixture(scope="module", autouse=True)
def sides(request):
    if MISSING and hasattr(request.config, "workerinput"):
        request.session.shouldfail = MISSING  # xdist prints it and exits with 2; it would take `exit` for a crash
        pytest.skip("nothing is compared")
    if MISSING:
        pytest.exit(MISSING, returncode=2)
    yield
    OLD.close()
    NEW.close()


def phases_on_old_side(program):
    """Return the old side's observations in each phase, but only "fresh" if that fails or stores no run."""
    fresh = observations_of(program.name, program.write(), OLD)
    if fresh.exit_code or not any(fresh.folder.glob("**/checkpoints")):
        return {"fresh": fresh}
    return {"fresh": fresh, "stored": observations_of(program.name, program.write(), OLD, fresh.folder)}


@pytest.mark.parametrize(
    "program", [one for some in PROGRAMS.values() for one in some], ids=lambda program: program and program.name
)
def test_same_results(program):
    phases = phases_on_old_side(program)
    report = []
    for phase, old in phases.items():
        if old.exit_code == 0:
            stored = phases["fresh"].folder if phase == "stored" else None
            new = observations_of(program.name, program.write(), NEW, stored)
            found = [
                f"{observation}: {text}"
                for observation, text in differences(phase, old, new, tolerance_for(program.write()))
                if not reason_for(program.name, observation)
            ]
            if found:
                report += [*found, f"  {OLD.name}: {old.folder}", f"  {NEW.name}: {new.folder}"]
    if report:
        pytest.fail("\n".join(report), pytrace=False)
    if old.exit_code:
        message = f"{program.name} compares nothing in the phase {phase}, since it fails on {OLD.name}: {old.error}"
        (pytest.fail if OLD.name == LAST and program.name not in FAILING else pytest.skip)(message)
    if OLD.name == LAST and not old.values and program.name not in ONLY_EXIT_CODE:
        pytest.fail(f"{program.name} observes nothing; see ONLY_EXIT_CODE in accepted.py")


@pytest.mark.parametrize("kind", PROGRAMS)
def test_each_kind_has_programs(kind):
    assert len(PROGRAMS[kind]) >= 10
