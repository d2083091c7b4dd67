"""The plain engine: what a schedule computes, in MPI's messages and NumPy.

An algorithm, such as collectives/ring.py, yields the steps of one rank. `execute` takes them one after the other. That
is the definition: all other engines give the same bits, and the tests hold them to it.

    mpirun -n 8 python -m mpitrain --algorithm ring --engine plain

trains through this file. To see each message, put `print(send.peer, values)` or `breakpoint()` before `Isend`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction

import numpy as np
from mpi4py import MPI

from mpitrain.collectives.schedule import Schedule
from mpitrain.collectives.steps import INPUT, LEFT, OUTPUT, SCRATCH, Chunks, Copy, Move, Program, Side, Space
from mpitrain.engines.chunks import cuts_of, even_lengths, scratch_cuts

Memory = dict[Chunks, np.ndarray]  # for each range of chunks that a program names, a view of its numbers
Combiner = Callable[..., object]  # op(left, right, out=...), such as np.add


def run(schedule: Schedule, data: np.ndarray, comm: MPI.Comm, op: Combiner = np.add) -> np.ndarray:
    """Return this rank's output of a schedule, such as `ring.allreduce.schedule(comm.size)`, on mpi4py's `comm`."""
    if schedule.algorithm.collective == "alltoall" and data.size % comm.size:
        raise ValueError(f"alltoall: {data.size} elements: expected a multiple of the {comm.size} ranks")
    program = schedule.program(comm.rank)
    output = data.flatten()
    memory = lay_out(program, data.ravel(), output, dict.fromkeys(Space, even_lengths(data.size, schedule.chunks)))
    private = comm.Dup()  # so that no message of the program is taken for one of ours
    for requests in execute(program, memory, private, op, tag=0):
        MPI.Request.Waitall(requests)
    private.Free()
    return output


def execute(program: Program, memory: Memory, comm: MPI.Comm, op: Combiner, tag: int) -> Iterator[list[MPI.Request]]:
    """Take one rank's steps. Yield the requests of each: the caller waits for them, and may do other work meanwhile."""
    for step in program:
        # All messages of a step travel at once. They arrive in new arrays, so sends see the values from before.
        arrivals = [(receive, np.empty_like(memory[receive.chunks])) for receive in step.recv]
        requests = [comm.Irecv(values, receive.peer, tag) for receive, values in arrivals]
        for send in step.send:
            values = scale(memory[send.chunks], send.weight)
            requests.append(comm.Isend(values, send.peer, tag))

        yield requests

        # The listed order counts, not that of arrival. So a sum is rounded alike in every run.
        for receive, values in arrivals:
            own = memory[receive.chunks]
            if isinstance(receive, Copy):
                own[:] = values
            elif receive.weight is None:
                combine(own, values, op, receive.side)
            else:
                own[:] = mix(widen(own), widen(values), float(receive.weight))

        for action in step.local:
            if isinstance(action, Move):
                memory[action.target][:] = scale(memory[action.source], action.weight)
            else:
                combine(memory[action.target], memory[action.source], op, action.side)


def lay_out(program: Program, given: np.ndarray, output: np.ndarray, lengths: Mapping[Space, Sequence[int]]) -> Memory:
    """Find a program's chunks in the flat arrays `given` and `output`, and in new scratch. `lengths` count elements."""
    named = [chunks for step in program for chunks in step.named]
    used = max((stop for space, _, stop in named if space is SCRATCH), default=0)
    cuts = {space: cuts_of(lengths[space]) for space in (INPUT, OUTPUT)}
    cuts[SCRATCH] = scratch_cuts(lengths[SCRATCH], used)
    arrays = {INPUT: given, OUTPUT: output, SCRATCH: np.empty(cuts[SCRATCH][-1], output.dtype)}
    return {space[start:stop]: arrays[space][cuts[space][start] : cuts[space][stop]] for space, start, stop in named}


def combine(own: np.ndarray, incoming: np.ndarray, op: Combiner, side: Side) -> None:
    """Reduce `incoming` into `own`. The side matters to an operation that does not commute."""
    left, right = (incoming, own) if side is LEFT else (own, incoming)
    op(left, right, out=own)


def scale(values: np.ndarray, weight: Fraction | None) -> np.ndarray:
    """Return `values` times `weight`, in their own type. Only a gossip has weights."""
    return values if weight is None else (widen(values) * float(weight)).astype(values.dtype)


def mix(own: np.ndarray, incoming: np.ndarray, weight: float) -> np.ndarray:
    """Return (1 - weight) own + weight incoming, rounded so that a gossip leaves equal numbers as they are."""
    if weight == 0.5:  # halves are exact, and both partners get the same bits
        return 0.5 * own + 0.5 * incoming
    difference = np.subtract(incoming, own, out=np.zeros_like(own), where=incoming != own)  # inf - inf would be NaN
    return own + weight * difference


def widen(values: np.ndarray) -> np.ndarray:
    """Return floats of 16 bits as float32, so that a formula rounds to 16 bits only once."""
    return values.astype(np.float32) if values.itemsize == 2 else values
