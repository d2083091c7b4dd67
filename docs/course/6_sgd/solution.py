"""Lesson 6: a model solution."""

import numpy as np
from mpi4py import MPI


def part(comm, count):
    """The first `rest` ranks have one sample more."""
    each, rest = divmod(count, comm.size)
    first = comm.rank * each + min(comm.rank, rest)
    return first, first + each + (comm.rank < rest)


def gradient(comm, w, x, y):
    """The sum over all samples, divided by their number."""
    total = 2 * (x @ w - y) @ x
    comm.Allreduce(MPI.IN_PLACE, total)
    return total / comm.allreduce(len(x))


def train(comm, x, y, steps, lr):
    """All ranks take the same steps, since all have the same gradient."""
    first, stop = part(comm, len(x))
    w = np.zeros(x.shape[1])
    for _ in range(steps):
        w -= lr * gradient(comm, w, x[first:stop], y[first:stop])
    return w


def bucket_sum(comm, gradients):
    """Copy all gradients into one vector, sum that, and cut it again."""
    bucket = np.concatenate([gradient.ravel() for gradient in gradients])
    comm.Allreduce(MPI.IN_PLACE, bucket)
    sums, first = [], 0
    for gradient in gradients:
        sums.append(bucket[first : first + gradient.size].reshape(gradient.shape))
        first += gradient.size
    return sums


def overlapped(comm, backward, each):
    """A full bucket travels while the backward computes the next one."""
    waiting, buckets, requests = [], [], []

    def start():
        buckets.append(np.concatenate(waiting))
        requests.append(comm.Iallreduce(MPI.IN_PLACE, buckets[-1]))
        waiting.clear()

    for gradient in backward:
        waiting.append(gradient)
        if len(waiting) == each:
            start()
    if waiting:
        start()
    for request in requests:
        request.Wait()
    return np.concatenate(buckets)
