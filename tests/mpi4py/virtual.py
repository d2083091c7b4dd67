"""mpi4py's own tests on virtual ranks.

    python tests/mpi4py/virtual.py FOLDER 3 8 [MODULE ...]      on 3, then on 8; the folder is `test` of mpi4py's source

All ranks run a module's tests one after the other, in one job. A test that ends the job, by a deadlock say, has failed,
and the others go on in a new one. Every test passes or stands in one of the tables below.
"""

import sys
import time
import unittest
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from suites import tests_in

from mpitrain.programs.run import run

EAGER = 64 << 10  # as MPI libraries have it, on which these tests rely

LEFT_OUT = {
    "test_datatype": "the library's own, and a minute long",
    "test_doc": "help texts",
    "test_dynproc": "processes that start others",
    "test_environ": "the process, which the ranks share",
    "test_file": "files", "test_io": "files",
    "test_session": "sessions",
    "test_spawn": "processes that start others",
    "test_threads": "threads",
    "test_ulfm": "ranks that fail, and others that go on",
    "test_cco_buf_inter": "intercommunicators", "test_cco_obj_inter": "intercommunicators",
    "test_cco_nb_buf_inter": "intercommunicators", "test_comm_inter": "intercommunicators",
    "test_util_dtlib": "datatypes, which are the library's own, and a minute long",
    "test_util_pool": "threads",
}  # fmt: skip
"""Modules, and what they need that virtual ranks have not."""

OF_ONE = {"test_msgspec": "messages of a rank to itself, a minute long"}
"""Modules for which one rank is enough."""

HANDLES = "handles are for C, which cannot reach virtual ranks; those of communicators are of one rank alone"
SHARED = "ranks share mpi4py's own modules"

EXCEPT = {
    "test_handle": HANDLES,
    "test_objmodel.TestObjModel.testCAPI": HANDLES,
    "test_objmodel.TestObjModel.testHandle": HANDLES,
    "test_objmodel.TestObjModel.testReduce": "it has a session",
    "test_objmodel.TestObjModel.testSafeFreeConstant": "a copy of COMM_SELF stays what it is",
    "test_p2p_buf.TestP2PBufSelf.testConstructor": HANDLES,
    "test_p2p_buf.TestP2PBufWorld.testConstructor": HANDLES,
    "test_p2p_buf.TestP2PBufSelfDup.testConstructor": HANDLES,
    "test_p2p_buf.TestP2PBufWorldDup.testConstructor": HANDLES,
    "test_grequest.TestGrequest.testConstructor": HANDLES,
    "Inter": "intercommunicators",
    "testCommLock": "a table of mpi4py's own",
    "testImportFutures": "threads",
    "testImportUtil": "threads",
    "testRecvObjArg": "recv(buf) warns there that this is of no use",
    "test_cffi.TestCFFI.testHandleAddress": HANDLES,
    "test_ctypes.TestCTYPES.testHandleAdress": HANDLES,
    "test_errhandler.TestErrhandlerComm.testCreate": SHARED,
    "test_errhandler.TestErrhandlerWin.testCreate": SHARED,
    "test_pickle": SHARED,
    "testBigMPI": SHARED,
}
"""Tests that are left out, by a part of their names, and why."""


class Results:
    """Of the tests of a module on all ranks: what went wrong, by their names."""

    def __init__(self, ranks: int):
        self.names: list[str] = []
        self.begun = [0] * ranks
        self.failed: dict[str, str] = {}


def few_types(ranks: int) -> None:
    """Three types of numbers in NumPy's arrays, one on many ranks: what depends on them is the library's."""
    import arrayimpl

    arrayimpl.ArrayBackends[:] = [arrayimpl.ArrayNumPy]
    types = arrayimpl.ArrayNumPy.TypeMap
    arrayimpl.ArrayNumPy.TypeMap = {
        code: datatype for code, datatype in types.items() if code in ("hfD" if ranks < 8 else "d")
    }


def run_module(name: str, ranks: int) -> Results:
    results, first = Results(ranks), 0

    def program() -> None:
        from mpi4py import MPI

        few_types(ranks)
        tests = tests_in(name, but=EXCEPT)
        results.names = [test.id() for test in tests]
        for number, test in enumerate(tests[first:], first):
            results.begun[MPI.COMM_WORLD.rank] = number
            result = unittest.TestResult()
            test.run(result)
            for _, text in (*result.failures, *result.errors):
                if "GreenletExit" not in text:  # of ranks that end with the job
                    results.failed[test.id()] = text
            MPI.COMM_WORLD.barrier()

    while first == 0 or first < len(results.names):
        try:
            run(program, ranks, eager=EAGER)
            break
        except Exception as error:
            if not results.names:
                raise
            last = min(results.begun)
            results.failed.setdefault(results.names[last], f"{type(error).__name__}: {error}")
            first = last + 1
    return results


def run_all(folder: str, ranks: int, modules: list[str]) -> int:
    """How many tests have failed."""
    sys.path.insert(0, folder)
    left_out = LEFT_OUT if ranks == 1 else {**LEFT_OUT, **OF_ONE}
    found = sorted(path.stem for path in Path(folder).glob("test_*.py") if path.stem not in left_out)
    begun, passed, wrong = time.perf_counter(), 0, 0
    for name in modules or found:
        results = run_module(name, ranks)
        passed += len(results.names) - len(results.failed)
        wrong += len(results.failed)
        for test, text in results.failed.items():
            print(f"\n{test} on {ranks} virtual ranks\n{text}")
    seconds = time.perf_counter() - begun
    print(f"{ranks} virtual ranks: {passed} passed, {wrong} failed, in {seconds:.0f} s", flush=True)
    return wrong


def main() -> None:
    """Each number of ranks in a process of its own, the most expensive ones first."""
    folder, *numbers = sys.argv[1:]
    ranks = sorted((int(number) for number in numbers if number.isdigit()), reverse=True)
    modules = [name for name in numbers if not name.isdigit()]
    with ProcessPoolExecutor(mp_context=get_context("spawn")) as pool:
        if sum(pool.map(partial(run_all, folder, modules=modules), ranks)):
            sys.exit(1)


if __name__ == "__main__":
    main()
