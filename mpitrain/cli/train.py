"""`python -m mpitrain [train]`: train on all ranks, with options from the command line and from files."""

import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

from cyclopts import Parameter

from mpitrain.base.files import first_bytes
from mpitrain.base.files.output_checks import check_nothing_lost, check_outputs
from mpitrain.cli.inputs import training_files
from mpitrain.cli.option_files import run_with_options
from mpitrain.cli.options import check_join, checked_options
from mpitrain.engines.agreement import agreed
from mpitrain.engines.cores import limit_blas_threads
from mpitrain.errors import UsageError
from mpitrain.launch.attempt import current_attempt
from mpitrain.launch.environment import environment_rank
from mpitrain.launch.lifeline import for_launcher
from mpitrain.training.command.config import Config
from mpitrain.training.command.flags import GROUPS
from mpitrain.training.command.train import run_training
from mpitrain.training.description.options import FROM_FILES
from mpitrain.training.loop.signals import EndedOutsideSteps, Signals
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.world import World

if TYPE_CHECKING:
    from mpitrain.interconnect import Network

DEFAULTS = Config()

FILES = GROUPS[FROM_FILES]


def train(
    *,
    config: Annotated[Path | None, Parameter(negative="", group=FILES)] = None,
    resume: Annotated[Path | None, Parameter(negative="", group=FILES)] = None,
    folder: Annotated[Path | None, Parameter(negative="", group=FILES)] = None,
    join: Annotated[Path | None, Parameter(negative="", group=FILES)] = None,
    preflight: Annotated[bool, Parameter(negative="", group=FILES)] = False,
    options: Annotated[Config, Parameter(name="*")] = DEFAULTS,
) -> int:
    """Train a model on all ranks: mpitrain run -n 8 [options]

    Or on virtual ranks, in one process: python -m mpitrain train --virtual 64 --network cluster

    Parameters
    ----------
    config
        TOML file with any of these options, without the dashes. Options on the command line take precedence.
    resume
        Folder of a run to continue. The result is the same as if the run had never stopped: bit by bit, or up to
        rounding on another number of ranks. With --folder, a new run branches from it, or from one of its
        checkpoints, such as RUN/checkpoints/24. Without a folder: the newest run in runs/.
    folder
        Folder of this run, instead of a new one in --run-dir. The run starts there, or continues if it has begun.
    join
        Folder of a run that several jobs train together, with --strategy diloco or local. The first job begins it;
        others come and go, and need no other option. They may have their own --data, batch and device.
    preflight
        First check that all ranks run the same software, and that messages pass between the nodes.
    """
    try:
        checked, notes = checked_options(options, run_with_options(resume, folder))
    except UsageError as error:
        raise error if resume is None else UsageError(f"{RunFolder(resume).config}: {error}") from None
    for note in notes:
        print(note, flush=True)
    signals = Signals()
    attempt = current_attempt()
    first_ranks = attempt.first_ranks if attempt is not None and attempt.number > 1 and not checked.virtual else None
    training = partial(
        run_training, config=checked, resumed=resume, signals=signals, into=folder, first_ranks=first_ranks
    )
    if join is not None:
        from mpitrain.training.command.joining import join_training

        check_join(checked, resume, folder)
        training = partial(join_training, config=checked, path=join, signals=signals, given=options)
    check_trace([checked], config)
    if checked.virtual is not None:
        return for_launcher(_on_virtual_ranks(checked, lambda world: training(world) is not None, signals))
    with _real_world(checked, signals, preflight) as world:
        summary = training(world)
    return for_launcher(signals.code if summary is None else 0)


def check_trace(trainings: Sequence[Config], config_file: Path | None = None) -> None:
    """Raise `UsageError` if --trace cannot be written, or would replace a file that one of the `trainings` reads."""
    if (trace := trainings[0].trace) is not None:
        from mpitrain.engines.perfetto import HEAD

        is_earlier_trace = first_bytes(trace).startswith(HEAD)  # which may lie in the folder of the data
        check_outputs(
            {"--trace": trace}, () if is_earlier_trace else chain([config_file], *map(training_files, trainings))
        )


def on_ranks(config: Config, program: Callable[[World], bool], signals: Signals, preflight: bool = False) -> int:
    """Run a program on the real or virtual ranks that `config` names, while `signals` listen. Return the exit code.

    The program returns True if it has finished, and False if a signal has ended it before.
    """
    if config.virtual is not None:
        return _on_virtual_ranks(config, program, signals)
    with _real_world(config, signals, preflight) as world:
        has_finished = program(world)
    return 0 if has_finished else signals.code


@contextmanager
def _real_world(config: Config, signals: Signals, preflight: bool) -> Iterator[World]:
    """Yield the world of all ranks, while `signals` listen. An interruption outside of the steps ends the job."""
    from mpitrain.engines.init import init

    if preflight and environment_rank(os.environ) is not None:
        from mpitrain.cli.early_start import run_preflight

        run_preflight(Path(str(config.data)).expanduser() if config.has_path else config.data_dir)
    with (
        signals.heard(),
        init(
            config.engine, stall_warn=config.stall_warn, stall_abort=config.stall_abort, tuning=config.tuning
        ) as world,
    ):
        try:
            agreed(world, lambda: None)  # a rank whose options have failed says so here
            signals.note(world, "began")
            yield world
        except EndedOutsideSteps as ending:
            _end_unprepared(world, signals, ending)
        except KeyboardInterrupt as interruption:  # other ranks may sit in a message that will never come
            if world.rank == 0:
                print(f"mpitrain: {str(interruption) or 'interrupted'}", file=sys.stderr, flush=True)
                time.sleep(0.1)  # for the launcher to pass it on
            else:
                time.sleep(0.15)  # rank 0 speaks first; Open MPI kills all of us 0.2 s after the signal
            world.abort(130)


def _end_unprepared(world: World, signals: Signals, ending: EndedOutsideSteps) -> NoReturn:
    """End the job with the signal's exit code, and without waiting for threads that still read or download."""
    if not ending.agreed and world.size > 1:
        signals.abort(world, f"mpitrain: {ending}")
    if world.rank == 0:
        signals.answer(f"mpitrain: {ending}")
    world.close()
    if "mpi4py.MPI" in sys.modules:
        from mpitrain.engines.mpi.start import MPI, run_endings

        run_endings()
        MPI.Finalize()
    sys.stdout.flush()
    os._exit(for_launcher(signals.code))


def _on_virtual_ranks(config: Config, program: Callable[[World], bool], signals: Signals) -> int:
    """Run the program in this process, print what its world cost, and return the exit code."""
    from mpitrain.engines.virtual.run import run

    network = network_of(config)
    assert config.virtual is not None
    print(f"{config.virtual} virtual ranks, {network}; {network.speed / 1e9:g} Gflop/s a rank", flush=True)
    limit_blas_threads(1)  # one rank runs at a time, and its bits must not depend on the cores
    with signals.heard():
        try:
            outcome = run(program, config.virtual, network, config.seed, config.trace is not None)
        except EndedOutsideSteps as ending:
            signals.answer(f"mpitrain: {ending}")
            return signals.code
    print(outcome, flush=True)
    if config.trace is not None:
        from mpitrain.engines.perfetto import write_trace

        check_nothing_lost({"--trace": config.trace}, inputs=())  # only now is the new run there
        write_trace(config.trace, outcome.activities)
    return 0 if any(outcome.results) else signals.code


def network_of(config: Config) -> "Network":
    """That of the virtual ranks, some of which may be slow."""
    from mpitrain.interconnect import Straggler, read

    assert config.virtual is not None
    launched = environment_rank(os.environ)
    if launched is not None and launched.size != 1:
        raise UsageError(
            f"--virtual {config.virtual}: expected no launcher, found {launched.launcher} with {launched.size} ranks: "
            f"virtual ranks run in one process",
            agreed=True,
        )
    network = read(config.network or "flat")
    slow = [Straggler(factor, ranks=(rank,)) for rank, factor in config.slowdowns.items() if rank < config.virtual]
    network = replace(network, stragglers=(*network.stragglers, *slow))
    try:
        network.check_ranks(config.virtual)
    except ValueError as error:
        raise UsageError(f"--virtual {config.virtual}: {error}") from None
    return network
