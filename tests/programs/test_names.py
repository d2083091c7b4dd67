"""Every public name of mpi4py's is ours on virtual ranks, or says that it is missing, or concerns one process alone.

What is none of these would run on the one process that the library knows, and be wrong without a word.
"""

import inspect

import pytest
from mpi4py import MPI

from mpitrain.programs.mpi.module import OF_ONE_RANK, OURS, module

pytestmark = [pytest.mark.jobs, pytest.mark.gate]

OF_THE_PROCESS = {
    "Get_error_class", "Get_error_string", "Add_error_class", "Remove_error_class", "Add_error_code",
    "Remove_error_code", "Add_error_string", "Remove_error_string", "Get_address", "Aint_add", "Aint_diff",
    "Compute_dims", "Alloc_mem", "Free_mem", "Is_thread_main", "Get_version",
    "Get_library_version", "Get_abi_version", "Get_abi_info", "Get_abi_fortran_info", "Get_hw_resource_info",
    "Pcontrol", "get_vendor",
}  # fmt: skip
"""Functions that the library may answer."""

SHARED = {
    "Datatype", "Status", "Grequest", "Op", "Info", "Errhandler", "buffer", "memory", "BottomType", "InPlaceType",
    "BufferAutomaticType", "Pickle", "Exception",
}  # fmt: skip
"""Classes whose objects know of no other rank."""


def public(thing):
    return {name for name in dir(thing) if not name.startswith("_")}


def test_functions_and_classes():
    names = module()
    for name in public(MPI):
        library, found = getattr(MPI, name), getattr(names, name)
        if inspect.isclass(library):
            assert (found is library) == (name in SHARED), name
        elif inspect.isroutine(library):
            assert (found is library) == (name in OF_THE_PROCESS), name


@pytest.mark.parametrize("name", OURS)
def test_methods(name):
    ours, library = OURS[name], getattr(MPI, name)
    kept = "Comm" if issubclass(ours, MPI.Comm) else "Request" if issubclass(ours, MPI.Request) else name
    for method in public(library):
        owner = next(kind for kind in ours.__mro__ if method in vars(kind))
        if owner.__dict__ is not getattr(MPI, owner.__name__, type).__dict__:
            continue
        assert method in OF_ONE_RANK.get(kept, "").split(), f"{name}.{method} would run on one rank alone"


def test_what_is_missing_says_so():
    for call in (MPI.File, MPI.Session):
        ours = OURS[call.__name__]
        for method in public(call):
            with pytest.raises(
                NotImplementedError, match="does not exist on virtual ranks: run this program with mpir"
            ):
                getattr(ours, method)()
