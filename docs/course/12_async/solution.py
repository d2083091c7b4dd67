"""Lesson 12: a model solution."""

import numpy as np


def serve(comm, w, lr, steps):
    """Whoever comes first is served first."""
    for _ in range((comm.size - 1) * steps):
        worker, gradient = comm.recv()
        w = w - lr * gradient
        comm.send(w, dest=worker)
    return w


def staleness(order):
    """The server's steps number the versions of w. A worker gets the version after its own push."""
    seen, found = {}, []
    for version, worker in enumerate(order):
        found.append(version - seen.get(worker, 0))
        seen[worker] = version + 1
    return found


def serve_bounded(comm, w, lr, steps, bound):
    """A push of the slowest worker may free several others."""
    pushes = dict.fromkeys(range(1, comm.size), 0)
    waiting = []
    for _ in range((comm.size - 1) * steps):
        worker, gradient = comm.recv()
        w = w - lr * gradient
        pushes[worker] += 1
        waiting.append(worker)
        ready = [one for one in waiting if pushes[one] - min(pushes.values()) <= bound]
        for worker in ready:
            comm.send(w, dest=worker)
            waiting.remove(worker)
    return w


def average_pairs(comm, w, pairs):
    """All ranks follow one order of the meetings, so they never wait for each other in a circle."""
    for a, b in pairs:
        if comm.rank in (a, b):
            partner = b if comm.rank == a else a
            theirs = np.empty_like(w)
            comm.Sendrecv(w, dest=partner, recvbuf=theirs, source=partner)
            w = (w + theirs) / 2
    return w
