"""What a process has of its own, for each virtual rank: whoever runs finds its things in their places.

    main module, the program's own modules, installed packages that use mpi4py: many keep their rank at the top
    argv, path, the standard streams, warnings: see STATE
    the random numbers of `random` and of `numpy.random`, drawn from a seed for each rank
    handlers of `atexit`, which run at the rank's end
    the start method of `multiprocessing`, and its children; its threads: workers
    levels and handlers of `logging`: logging_by_rank; environment and current folder: system_by_rank
    PyTorch's generators and settings: torch_by_rank

Everything else is shared: the standard library, other packages, handlers of signals.
"""

import atexit
import builtins
import io
import logging
import multiprocessing
import random
import sys
import traceback
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from importlib.machinery import ExtensionFileLoader
from itertools import count
from types import ModuleType
from typing import Any, NamedTuple, TextIO
from weakref import WeakValueDictionary

import numpy as np

from mpitrain.base.process.ownership import Owner, owner_of
from mpitrain.engines.mpi.start import MPI
from mpitrain.engines.watch.stacks import outwards
from mpitrain.programs.logging_by_rank import Loggers, Settings
from mpitrain.programs.system_by_rank import System, Systems
from mpitrain.programs.torch_by_rank import Torches

STATE = (
    *((vars(sys), name) for name in ("argv", "stdin", "stdout", "stderr", "excepthook", "path")),
    *((vars(warnings), name) for name in ("filters", "showwarning", "_showwarnmsg_impl", "onceregistry")),
    *((vars(logging), name) for name in ("_handlers", "_handlerList", "_logRecordFactory", "_warnings_showwarning")),
    (vars(logging.Logger.manager), "_disable"),
    *((vars(multiprocessing.process), name) for name in ("_children", "_process_counter")),
    (vars(multiprocessing.context._default_context), "_actual_context"),
)
"""Where each rank finds something else: a dictionary, and a name in it."""

KNOWN = {"mpi4py", "mpitrain", "pytest_mpi"}
"""Packages that use MPI, and may be shared all the same."""


OF_PROCESS = KNOWN | sys.stdlib_module_names
"""Packages whose handlers of `atexit` are for the whole process."""


class Exit(NamedTuple):
    """A handler of `atexit`, and the module whose import has registered it, if any."""

    call: partial[Any]
    importer: str | None


class Process:
    """Of one rank. `state`: what it left behind in the places of STATE."""

    def __init__(self, seed: Any, state: Sequence[Any], system: System):
        self.modules: dict[str, ModuleType] = dict.fromkeys(("__main__", "__mp_main__"), sys.modules["__main__"])
        self.state, self.system = list(state), system
        self.logging: Settings | None = Settings()
        self.exits: list[Exit] = []
        self._random = random.Random(str(seed)).getstate()
        self._bits: Any = np.random.MT19937(seed)
        self._normal: Any = None  # NumPy draws two normal numbers at once, and keeps the second beside its bits

    def save_random(self) -> None:
        """Keep the state of the two generators. The objects are shared, since packages such as SciPy hold them."""
        self._random, self._bits = random.getstate(), np.random.mtrand.get_bit_generator()
        state: Any = np.random.get_state(legacy=False)
        self._normal = state if state["has_gauss"] else None

    def restore_random(self) -> None:
        random.setstate(self._random)
        np.random.mtrand.set_bit_generator(self._bits)
        if self._normal is not None:
            np.random.set_state(self._normal)


class Processes:
    """Those of all ranks; `entering` is called with the one that is about to run, None for whoever started the job."""

    def __init__(self, ranks: int, arguments: Sequence[str], seed: int, label: bool):
        self.lines = [Lines(sys.stdout, f"[{rank}] " if label else "") for rank in range(ranks)]
        self._systems, self._loggers = Systems(ranks), Loggers()
        self._torches = Torches(ranks, seed)
        now = {name: where[name] for where, name in STATE}
        self._children: list[set[Any]] = [set() for _ in range(ranks)]
        self._all = []
        for rank, lines in enumerate(self.lines):
            state = {name: copy(thing) if isinstance(thing, (list, dict)) else thing for name, thing in now.items()}
            state.update(argv=list(arguments), stdout=lines, _handlers=WeakValueDictionary(), _handlerList=[])
            state.update(_children=self._children[rank], _process_counter=count(1))
            if rank:
                state["stdin"] = io.TextIOWrapper(io.BytesIO())
            self._all.append(Process([seed, rank], list(state.values()), self._systems.of_ranks[rank]))
        self.now = self._outside = Process(0, list(now.values()), self._systems.outside)
        self._outside.logging = None
        self._shared: set[str] = set()
        self._count = 0  # of all modules that the one who runs found

    def entering(self, rank: int | None) -> None:
        entered, left = self._outside if rank is None else self._all[rank], self.now
        if entered is left:
            return
        if len(sys.modules) != self._count:
            self._sort_modules(left)
        for name in left.modules:
            if name in sys.modules:
                left.modules[name] = sys.modules.pop(name)
        left.state = [where[name] for where, name in STATE]
        left.save_random()
        self.now, self._loggers.now = entered, entered.logging
        sys.modules.update(entered.modules)
        for (where, name), thing in zip(STATE, entered.state, strict=True):
            where[name] = thing
        entered.restore_random()
        self._systems.enter(entered.system)
        self._torches.enter(rank)
        self._count = len(sys.modules)

    def end_rank(self) -> None:
        """Call the running rank's handlers of `atexit`, the last first, and close its handlers of `logging`.

        As in Python, an exception of a handler is only printed; but not that for a call which virtual ranks lack.
        """
        self._sort_modules(self.now)
        exits = self.now.exits
        while own_ones := [one for one in exits if one.importer not in self._shared]:
            exits.remove(own_ones[-1])
            try:
                own_ones[-1].call()
            except NotImplementedError:
                raise
            except (Exception, SystemExit):
                print(f"Exception ignored in atexit callback: {own_ones[-1].call.func!r}", file=sys.stderr)
                traceback.print_exc()
        logging.shutdown(vars(logging)["_handlerList"])

    def _sort_modules(self, process: Process) -> None:
        """Some have been imported: which are its own?"""
        known = self._shared | process.modules.keys()
        new = {name: module for name, module in sys.modules.items() if name not in known}
        using_mpi = {name.partition(".")[0] for name, module in new.items() if uses_mpi(module)} - KNOWN
        for name, module in new.items():
            if own(module) or (name.partition(".")[0] in using_mpi and not in_c(module)):
                process.modules[name] = module
            else:
                self._shared.add(name)
        if process.logging is not None:
            process.logging.share(self._shared)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Let ranks run."""
        ask = builtins.input
        sys.meta_path.insert(0, NO_FUTURES)

        def asked(prompt: object = "") -> str:
            print(prompt, end="")
            if isinstance(sys.stdout, Lines):
                sys.stdout.finish()  # or nobody would see what is asked for
            return ask()

        builtins.input = asked
        with self._systems.in_place(), self._loggers.in_place(), self._torches.in_place(), self._own_exits():
            try:
                yield
            finally:
                self.entering(None)
                vars(multiprocessing.process)["_children"].update(*self._children)  # Python ends them at its own end
                for lines in self.lines:
                    lines.finish()
                sys.meta_path.remove(NO_FUTURES)
                builtins.input = ask

    @contextmanager
    def _own_exits(self) -> Iterator[None]:
        """Keep what ranks register with `atexit`. What is for the whole process, or has not run, goes to Python's."""
        register, unregister = atexit.register, atexit.unregister
        lasting = True  # a shared module may keep the two functions below

        def register_own(function: Any, /, *arguments: Any, **keywords: Any) -> Any:
            caller = sys._getframe(1)
            if not lasting or caller.f_globals.get("__name__", "").partition(".")[0] in OF_PROCESS:
                return register(function, *arguments, **keywords)
            importing = (frame for frame in outwards(caller) if frame.f_code.co_name == "<module>")
            importer = next((frame.f_globals.get("__name__") for frame in importing), None)
            self.now.exits.append(Exit(partial(function, *arguments, **keywords), importer))
            return function

        def unregister_own(function: Any) -> None:
            self.now.exits[:] = [one for one in self.now.exits if one.call.func != function]
            unregister(function)

        vars(atexit).update(register=register_own, unregister=unregister_own)
        try:
            yield
        finally:
            lasting = False
            vars(atexit).update(register=register, unregister=unregister)
            for process in self._all:
                if process.modules.get("__main__") is not self._outside.modules["__main__"]:  # it has run a script
                    register(_clear, list(process.modules.values()))
            for process in (self._outside, *self._all):
                for call, _ in process.exits:
                    register(call.func, *call.args, **call.keywords)


def _clear(modules: Sequence[ModuleType]) -> None:
    """Empty modules, as Python does at its end. Left to the garbage collector, open files would lose their buffers."""
    for module in modules:
        for name in reversed([name for name in vars(module) if not name.startswith("__")]):
            vars(module)[name] = None


def own(module: ModuleType) -> bool:
    """Whether it is the program's: not installed, and not written in C."""
    path = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
    if path is None or in_c(module):
        return False
    return owner_of(module) is Owner.USER


def in_c(module: ModuleType) -> bool:
    return isinstance(getattr(module, "__loader__", None), ExtensionFileLoader)


def uses_mpi(module: ModuleType) -> bool:
    """Whether it has the name MPI, or something of it, at its top."""
    return any(
        getattr(thing, "__name__", None) == MPI.__name__ or isinstance(thing, MPI.Comm)
        for thing in tuple(getattr(module, "__dict__", {}).values())
        if issubclass(type(thing), (ModuleType, MPI.Comm))  # `isinstance` would wake proxies, which may warn
    )


class NoFutures:
    """Its threads would wait for ever."""

    def find_spec(self, name: str, *rest: Any) -> None:
        if name == "mpi4py.futures":
            raise ImportError(f"{name} needs threads, which virtual ranks have not: run this program with mpirun")


NO_FUTURES: Any = NoFutures()


class Lines(io.TextIOBase):
    """Standard output of one rank, which prints whole lines, with a label before each."""

    def __init__(self, output: TextIO, label: str):
        self._output, self._label, self._begun = output, label, ""

    def write(self, text: str) -> int:
        *lines, self._begun = (self._begun + text).split("\n")
        if lines:
            self._output.write("".join(f"{self._label}{line}\n" for line in lines))
        return len(text)

    def finish(self) -> None:
        """A line without an end."""
        if self._begun:
            self.write("\n")
        self._output.flush()

    def flush(self) -> None:
        self._output.flush()

    def __del__(self) -> None:
        """Do not flush, as files do: the output belongs to the caller, who may have closed it."""

    def fileno(self) -> int:
        return self._output.fileno()

    def isatty(self) -> bool:
        return self._output.isatty()

    @property
    def encoding(self) -> str:  # type: ignore[override]
        return self._output.encoding

    def __getattr__(self, name: str) -> Any:
        """Such as `buffer`."""
        return getattr(self._output, name)
