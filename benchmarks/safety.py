"""What it costs to be safe: mpirun -n 2 python benchmarks/safety.py

How long a step waits for a checkpoint, beside what it takes to write it; what the flight recorder adds to a call, and
timeline.json to a collective.

For 100 MiB, a step waited 12 ms for the copy in memory, and the thread wrote it to disk in 315 ms.
"""

import tempfile
import timeit
from pathlib import Path
from statistics import median

import numpy as np

import mpitrain
from mpitrain.data import Form
from mpitrain.engines.agreement import texts
from mpitrain.engines.perfetto import as_text, events_of
from mpitrain.engines.watch.tally import Tally
from mpitrain.training.store.checkpoint import Origin, Writer
from mpitrain.world import Activity, Event, Operation

CALLS, BLOCKS = 20_000, 40


def saving(world: mpitrain.World, folder: Path, nbytes: int) -> tuple[float, float]:
    """Seconds to begin a checkpoint of so many bytes on rank 0, and until it is whole."""
    writer, state = Writer(world, folder, 1), {"values": np.ones(nbytes // 4, np.float32)} if world.rank == 0 else {}
    begun, whole = [], []
    for step in range(1, 7):  # the first one gets the memory
        world.barrier()
        start = world.now()
        writer.begin(Origin(step, world.size, 1, {}, Form("features", (1,))), state)
        begun.append(world.now() - start)
        writer.finish()
        whole.append(world.now() - start)
    writer.close()
    return median(begun[1:]), median(whole[1:])


def noting() -> float:
    """Seconds that it takes to record a call in a loop."""
    tally = Tally()
    tally.open((0, 999), 0)
    note = tally.note(Operation("allreduce", "ring", "mpi", "sum", "float32", 1000, 4000))
    taken = min(timeit.repeat("note.end(note.begin())", globals={"note": note}, number=CALLS, repeat=9)) / CALLS
    tally.close()
    return taken


def observed(world: mpitrain.World) -> tuple[float, float]:
    """Seconds that a collective takes longer if the timeline hears of it, and that writing one down takes. Collective.

    Every second block of calls is observed.
    """
    array, heard = world.empty(1000), list[Event]()
    plan = world.plan("allreduce", array)
    taken: dict[bool, list[float]] = {False: [], True: []}
    observers = world.progress.observers
    for block in range(2 * BLOCKS):
        watched = block % 2 == 1
        observers[:] = [heard.append] if watched else []
        start = world.now()
        for _ in range(CALLS // BLOCKS):
            plan.run()
        taken[watched].append((world.now() - start) / (CALLS // BLOCKS))
    observers.clear()
    start, events = world.now(), heard[:5000]
    as_text(events_of(Activity("collective", 0, e.begun, e.ended or 0, nbytes=4000, what="allreduce") for e in events))
    return median(taken[True]) - median(taken[False]), (world.now() - start) / len(events)


def main() -> None:
    with mpitrain.init() as world, tempfile.TemporaryDirectory() as own:
        folder = Path(texts(world, own)[0])
        for nbytes in (1 << 20, 10 << 20, 100 << 20):
            begun, whole = saving(world, folder / str(nbytes), nbytes)
            if world.rank == 0:
                print(f"a checkpoint of {nbytes >> 20} MiB: a step waits {1e3 * begun:.1f} ms, of {1e3 * whole:.0f} ms")
        seconds = noting()
        if world.rank == 0:
            print(f"the flight recorder: {1e6 * seconds:.2f} us a call")
        hearing, writing = observed(world)
        if world.rank == 0:
            print(f"the timeline: {1e6 * hearing:.2f} us a collective, {1e6 * writing:.1f} us to write it down")
        world.barrier()


if __name__ == "__main__":
    main()
