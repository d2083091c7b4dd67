"""One rank reads the program from the disk, and the others get its code through MPI.

A rank imports hundreds of modules, with several operations on files for each. Thousands of ranks that do so at the same
time bring down a shared file system. So:

    rank 0     imports the command, starts MPI, and sends the compiled modules down a tree
    others     start MPI at once, and import from memory

A module keeps the path of its source, so tracebacks show their lines. Rank 0 sends what it has loaded, and what a
training may load of our own on use. Extensions and other modules come from the disk. So does everything on a rank with
another installation, or which the code does not reach.

A few ranks on one host share its cache of files. So they all import at once, and no code is sent.
"""

import gc
import marshal
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from importlib.machinery import ExtensionFileLoader, ModuleSpec, SourceFileLoader
from types import CodeType

from mpitrain.base.process.garbage_collection import collector_paused
from mpitrain.launch.environment import LaunchedRank, extra_start_seconds, ranks_on_host
from mpitrain.launch.installation import PACKAGE, fingerprint
from mpitrain.launch.library import NoMpi

DEADLINE = 20.0
"""Seconds in which the code must have reached all ranks of a small job."""

FEW_RANKS = 16
"""So many on one host import side by side."""

LOADING = threading.Event()
"""Set while MPI runs but the ranks have no world yet. `init` clears it."""

Modules = dict[str, tuple[str, list[str] | None, bytes | None]]
"""By a module's name: its file, its folders if it is a package, and its marshalled code unless it is an extension."""


@contextmanager
def loaded_once(launched: LaunchedRank, load: Callable[[], None], omitted: Collection[str]) -> Iterator[None]:
    """Start MPI. In this block, ranks get the modules that `load` imports from rank 0. Collective.

    They get all others of ours, too, but for the `omitted` folders. An exception in the block ends the job.
    """
    at_hand, failure, modules = set(sys.modules), None, Modules()
    is_sent = launched.size is None or launched.size > min(FEW_RANKS, ranks_on_host(os.environ))
    try:
        with collector_paused():
            if launched.rank == 0 or not is_sent:
                load()  # before MPI starts, so that the limit for the start counts this time
            if launched.rank == 0 and is_sent:
                modules = _pack_unloaded(omitted) | _pack(sys.modules.keys() - at_hand)
            gc.freeze()  # modules are no garbage
    except Exception as error:  # the others wait in MPI, and not every launcher would end them
        failure = error
    try:
        from mpitrain.engines.mpi.start import MPI
    except NoMpi:  # the command meets it again, and reports it
        yield
        return
    from mpitrain.engines.watch.endings import say_last

    finder = _Finder()
    sys.meta_path.insert(0, finder)
    LOADING.set()
    try:
        if failure is None or launched.rank != 0:  # if all have failed, only rank 0 says so
            finder.modules = _broadcast(modules, at_hand if is_sent else sys.modules)
        if failure is not None:
            raise failure
        yield
    except (Exception, KeyboardInterrupt) as error:
        if not LOADING.is_set():
            raise  # to the hook of the world
        if isinstance(error, KeyboardInterrupt):
            MPI.COMM_WORLD.Abort(130)
        import traceback

        say_last(f"mpitrain: rank {launched.rank} of {MPI.COMM_WORLD.size} failed:\n{traceback.format_exc().rstrip()}")
        MPI.COMM_WORLD.Abort(1)
    finally:
        sys.meta_path.remove(finder)
        _drop_late_code()


def _broadcast(packed: Modules, at_hand: Collection[str]) -> Modules:
    """Pass rank 0's modules down the tree: those `packed`, and later ones not `at_hand`. Return those it may use."""
    from mpitrain.engines.mpi import tree
    from mpitrain.engines.mpi.start import MPI
    from mpitrain.engines.watch.endings import say

    comm, own = MPI.COMM_WORLD, fingerprint()
    seconds = DEADLINE + extra_start_seconds(comm.size)
    if comm.rank == 0:
        from mpitrain.engines.mpi import watchdog, world  # noqa: F401 - all ranks need these, once MPI runs

        message = own, packed | _pack(sys.modules.keys() - at_hand - packed.keys())
    elif message := tree.receive(comm, tree.parent(comm.rank), tree.CODE, seconds):
        tree.reached.add(tree.parent(comm.rank))
    else:
        return {}
    below, deadline = tree.children(comm.rank, comm.size), time.monotonic() + seconds
    for child, request in zip(below, tree.send(comm, message, below, tree.CODE), strict=True):
        if tree.all_end_by([request], deadline):
            tree.reached.add(child)
        else:
            say(f"mpitrain: rank {comm.rank} could not send its code to rank {child} within {seconds:g} s")
    if comm.rank == 0:  # so that all ranks run the same code, even if the files change
        return {name: module for name, module in packed.items() if name not in sys.modules}
    return message[1] if message[0] == own else {}


def _drop_late_code() -> None:
    """Receive the code if it has come too late: MPICH aborts in MPI_Finalize over a long message that nobody took."""
    from mpitrain.engines.mpi import tree
    from mpitrain.engines.mpi.start import MPI

    comm = MPI.COMM_WORLD
    if not MPI.Is_finalized() and comm.rank != 0 and tree.parent(comm.rank) not in tree.reached:
        tree.receive(comm, tree.parent(comm.rank), tree.CODE, 1.0)


def _pack(names: Collection[str]) -> Modules:
    """Return those of these loaded modules that Python's usual loaders have read from files."""
    modules: Modules = {}
    for name in names:
        spec = getattr(sys.modules[name], "__spec__", None)
        if spec is not None and spec.name == name and type(spec.loader) in (SourceFileLoader, ExtensionFileLoader):
            code, folders = spec.loader.get_code(name), spec.submodule_search_locations
            modules[name] = spec.origin, folders and list(folders), code and marshal.dumps(code)
    return modules


def _pack_unloaded(omitted: Collection[str]) -> Modules:
    """Return the modules of ours that a rank may import later, on use. This does not run them."""
    modules: Modules = {}
    for file in PACKAGE.rglob("*.py"):
        name = ".".join(file.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")
        if name in sys.modules or any(file.is_relative_to(PACKAGE / folder) for folder in omitted):
            continue
        folders = [str(file.parent)] if file.stem == "__init__" else None
        with suppress(OSError, SyntaxError, ValueError):  # such as an editor's lock file; whoever needs it will see why
            modules[name] = str(file), folders, marshal.dumps(SourceFileLoader(name, str(file)).get_code(name))
    return modules


class _Finder:
    """Finds rank 0's modules without a look at the disk."""

    def __init__(self) -> None:
        self.modules: Modules = {}

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self.modules:
            return None
        file, folders, code = self.modules[name]
        loader = _Loader(name, file, self.modules) if code else ExtensionFileLoader(name, file)
        spec = ModuleSpec(name, loader, origin=file)
        spec.submodule_search_locations = folders
        spec.has_location = True
        return spec


class _Loader(SourceFileLoader):
    """Gives a module's code from memory, once. Its source and its data files come from the disk."""

    def __init__(self, name: str, file: str, modules: Modules):
        super().__init__(name, file)
        self._modules = modules

    def get_code(self, fullname: str) -> CodeType | None:
        _, _, code = self._modules.pop(fullname, ("", None, None))  # all of it takes 12 MB a rank
        return marshal.loads(code) if code else super().get_code(fullname)
