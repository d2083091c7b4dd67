"""Under `exec`, calls have the parameters of mpi4py's, and wait for other ranks only where a library's do."""

import inspect

import like_mpi4py
import pytest
from deadlines import LIMIT
from mpi4py import MPI
from mpi4py_stubs import CLASSES, FUNCTIONS, methods_of

from mpitrain.engines import communicator
from mpitrain.engines.communicator import requests
from mpitrain.programs import real_ranks
from mpitrain.programs.mpi.module import OURS, module
from mpitrain.programs.run import on_ranks

pytestmark = pytest.mark.jobs

OF_REAL_RANKS = (
    *(communicator.Communicator, communicator.Intercommunicator, *communicator.TOPOLOGIES.values()),
    *(requests.CollectiveRequest, requests.CollectivePrequest, requests.AnnouncedRequest),
    *(real_ranks.Watched, real_ranks.Request, real_ranks.File),
)


def differences(owner, stubs):
    """Return the parameters that differ from the stubs', by function. Missing calls refuse any arguments."""
    found = {}
    for name, expected in stubs.items():
        function = getattr(owner, name)
        if function.__name__ != "refuse" and not inspect.isbuiltin(function):
            parameters = inspect.signature(function).parameters.values()
            ours = [(one.name, one.default is not one.empty) for one in parameters if one.name not in ("self", "cls")]
            if ours != expected:
                found[name] = ours, expected
    return found


@pytest.mark.gate
def test_the_parameters_are_those_of_the_stubs():
    assert methods_of(OURS["Cartcomm"])["send"] == [("obj", False), ("dest", False), ("tag", True)]
    assert differences(module(), FUNCTIONS) == {}
    assert differences(real_ranks.Start, {name: FUNCTIONS[name] for name in ("Init", "Init_thread", "Finalize")}) == {}
    for kind in (*OURS.values(), *OF_REAL_RANKS):
        assert differences(kind, methods_of(kind)) == {}, kind
    for name, kind in OURS.items():
        assert differences(kind, {"__new__": CLASSES[name]["__new__"]}) == {}, kind


def on_virtual_ranks(program, ranks):
    def main(comm):
        from mpi4py import MPI

        program(MPI, comm)

    on_ranks(main, ranks)


@pytest.mark.gate
@pytest.mark.parametrize("program", [*like_mpi4py.PROGRAMS, *like_mpi4py.FOR_OUR_ALGORITHMS])
def test_a_program_on_virtual_ranks(program):
    on_virtual_ranks(program, 3)


def test_a_wrong_keyword_is_refused_in_the_name_of_the_call():
    with pytest.raises(TypeError, match=r"^send\(\) missing a required argument: 'obj'"):
        on_ranks(lambda comm: comm.send(buf=1, dest=MPI.PROC_NULL), 1)


def test_a_window_takes_keywords_and_outlives_its_communicator():
    def program(MPI, comm):
        made = comm.Dup()
        window = MPI.Win.Allocate(size=4, comm=made)
        made.Free()
        pair = MPI.BYTE.Create_vector(2, 1, 2).Commit()
        window.Fence()
        window.Put(origin=[bytes([1, 2, 3]), 1, pair], target_rank=1 - comm.rank, target=(0, 2, MPI.BYTE))
        pair.Free()
        window.Fence()
        assert list(window.tomemory()[:2]) == [1, 3]
        window.Free()

    on_virtual_ranks(program, 2)


EXEC = "-m", "mpitrain", "exec"


@pytest.mark.parametrize(("ranks", "command"), [(2, ()), (2, EXEC), (0, (*EXEC, "--virtual", "2"))])
def test_the_programs_end_in_silence_as_with_plain_mpi4py(launch, ranks, command):
    job = launch(ranks, *command, like_mpi4py.__file__)
    assert (*job.communicate(timeout=LIMIT), job.returncode) == ("", "", 0)
