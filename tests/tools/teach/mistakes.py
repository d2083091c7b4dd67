"""What students write: for each lesson some wrong answers, as they stand in the file after the model solution, and what
they are told, word by word.
"""

from typing import NamedTuple


class Mistake(NamedTuple):
    lesson: int
    task: str
    code: str
    told: str


MISTAKES = (
    Mistake(3, "my_allgather", """
@collective("allgather", chunks=per_rank)
def my_allgather(rank, size):
    for k in range(1, size):
        yield Step(send=[Send((rank + k) % size, rank)], recv=[Copy((rank - k) % size, (rank - k) % size)])
""", """\
right, but it takes 2 receivers for one rank, with 3 ranks: 1 is enough
Hint: In a ring, a rank sends to its right neighbour only.
"""),
    Mistake(2, "my_bcast", """
@collective("bcast", chunks=whole)
def my_bcast(rank, size, root):
    if rank == root:
        yield Step(send=[Send(other, 0) for other in range(size) if other != rank])
    else:
        yield Step(recv=[Copy(root, 0)])
""", """\
right, but it takes 3 messages at one rank, with 4 ranks: 2 are enough
Hint: Let every rank that has the data send them on in each round: then 2, 4, 8, ... ranks have them.
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    total = np.zeros_like(mine)
    if comm.rank > 0:
        comm.Recv(total, comm.rank - 1)
    total += mine
    comm.Send(total, comm.rank + 1)
    return total
""", """\
my_messages.py:42: Exception: MPI_ERR_RANK: invalid rank: rank 3: expected 0 to 2
Hint: Receive from comm.rank - 1 and send to comm.rank + 1, where there is such a rank: the last one has no next.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    theirs = np.empty_like(mine)
    comm.Irecv(theirs, (comm.rank - 1) % comm.size)
    comm.Send(mine, (comm.rank + 1) % comm.size)
    return theirs
""", """\
my_messages.py:39: rank 0 does not wait for its Irecv: call wait() on what it returns
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    comm.Sendrecv(mine, (comm.rank + 1) % comm.size, recvbuf=mine, source=(comm.rank - 1) % comm.size)
    return mine
""", """\
my_messages.py:38: ValueError: Sendrecv receives into the array that it sends: expected another array as recvbuf
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    rows = np.empty((comm.size, len(mine)))
    for rank in range(comm.size):
        comm.Recv(rows[rank], rank)
    comm.Send(mine, 0)
    return rows
""", """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 0
  ranks 0-2: waiting in Recv of 24 bytes from rank 0, any tag, called at my_messages.py:40
Hint: Only rank 0 receives, and copies its own array.
"""),
    Mistake(3, "my_reduce_scatter", """
@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    for k in range(1, size):
        yield Step(
            send=[Send((rank + 1) % size, (rank + k) % size)],
            recv=[Reduce((rank - 1) % size, (rank + k - 1) % size)],
        )
""", """\
my_ring.py:33, 3 ranks, at the end: rank 0's chunk 0 lacks the data of rank 1; no rank ever had the full sum
Hint: Check three things. A rank forwards the chunk that it has received in the step before. It adds what comes: Reduce, not Copy. There are size - 1 steps.
"""),
    Mistake(3, "my_allreduce", """
@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    for k in range(1, size):
        yield Step(
            send=[Send((rank + 1) % size, (rank + k) % size)],
            recv=[Reduce((rank - 1) % size, (rank + k - 1) % size)],
        )


@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield from my_reduce_scatter(rank, size)
    yield from my_allgather(rank, size)
""", """\
my_ring.py:33, 3 ranks, at the end: rank 0's chunk 0 lacks the data of rank 1; no rank ever had the full sum
Hint: my_reduce_scatter is still wrong: correct it first.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    theirs = np.empty_like(mine)
    comm.Send(mine, (comm.rank + 1) % comm.size)
    comm.Recv(theirs, (comm.rank - 1) % comm.size)
    return theirs
""", """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in Send of 24 bytes to rank 1, tag 0, called at my_messages.py:39
  rank 1: waiting in Send of 24 bytes to rank 2, tag 0, called at my_messages.py:39
  rank 2: waiting in Send of 24 bytes to rank 0, tag 0, called at my_messages.py:39
Hint: Each message needs two ranks at the same time: one sends to the other, which receives from it. If all send first, or all receive first, nobody continues. Sendrecv does both at once.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    theirs = np.empty_like(mine)
    comm.Sendrecv(mine, (comm.rank - 1) % comm.size, recvbuf=theirs, source=(comm.rank + 1) % comm.size)
    return theirs
""", """\
my_messages.py:40, 3 ranks: rank 0 returns [20. 21. 22.], expected [300. 301. 302.]; it was given [1. 2. 3.]
Hint: This comes from the next rank. The rank before is (comm.rank - 1) % comm.size.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    theirs = np.empty_like(mine)
    comm.Sendrecv(mine, (comm.rank + 1) % comm.size, recvbuf=theirs, source=(comm.rank - 1) % comm.size)
    return mine
""", """\
my_messages.py:40, 3 ranks: rank 0 returns [1. 2. 3.], expected [300. 301. 302.]; it was given [1. 2. 3.]
Hint: This is the rank's own array: return the one that it has received.
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    before = np.zeros_like(mine)
    if comm.rank > 0:
        comm.Recv(before, comm.rank - 1)
    if comm.rank < comm.size - 1:
        comm.Send(mine, comm.rank + 1)
    return before + mine
""", """\
my_messages.py:43, 3 ranks: rank 2 returns [320. 322. 324.], expected [321. 324. 327.]; it was given [300. 301. 302.]
Hint: Pass on the sum so far, and not only this rank's own array.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    return comm.gather(mine)
""", """\
my_messages.py:38: uses comm.gather: here you may use Send, Recv, Sendrecv only
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    rows = np.zeros((comm.size, len(mine)))
    if comm.rank > 0:
        comm.Send(mine, 0)
    else:
        for rank in range(1, comm.size):
            comm.Recv(rows[rank], rank)
        return rows
""", """\
my_messages.py:44, 3 ranks: rank 0 returns 0 at [0, 0], expected 1; it was given [1. 2. 3.]
Hint: Row 0 is missing: rank 0 sends nothing to itself, so copy its own array.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    if comm.rank > 0:
        return comm.Send(mine, 0)
    rows = [mine.copy()]
    for rank in range(1, comm.size):
        rows.append(comm.Recv(mine, rank))
    return rows
""", """\
my_messages.py:43, 3 ranks: rank 0 returns a list of unlike things, expected [[ 1. 2. 3.] [ 20. 21. 22.] [300. 301. 302.]]; it was given [1. 2. 3.]
Hint: Recv returns nothing: it writes into the array that it is given.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    if comm.rank > 0:
        return comm.Send(mine, 0)
    rows = np.empty((comm.size, len(mine)))
    rows[0] = mine
    for rank in range(1, comm.size):
        rows[rank] = comm.Recv(mine, rank)
    return rows
""", """\
my_messages.py:44, 3 ranks: rank 0 returns nan at [1, 0], expected 20; it was given [1. 2. 3.]
Hint: Recv returns nothing: it writes into the array that it is given.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    if comm.rank > 0:
        return comm.Send(mine, 0)
    rows = [mine]
    for rank in range(1, comm.size):
        comm.Recv(mine, rank)
        rows.append(mine)
    return np.array(rows)
""", """\
my_messages.py:44, 3 ranks: rank 0 returns 300 at [0, 0], expected 1; it was given [1. 2. 3.]
Hint: All these rows are one array: receive into another one each time.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    if comm.rank > 0:
        return comm.Send(mine, 0)
    rows = np.zeros((len(mine), comm.size))
    for rank in range(1, comm.size):
        comm.Recv(rows[:, rank], rank)
    return rows
""", """\
my_messages.py:42: BufferError: dlpack: buffer is not contiguous
Hint: A column is not one piece of memory: receive into a row.
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield from my_allgather(rank, size)
    yield from my_reduce_scatter(rank, size)
""", """\
my_ring.py:12, 2 ranks, round 2: rank 0 adds to chunk 0 the data of rank 0 a second time.
Hint: First comes the lap that sums, by Reduce, then the one that hands out the sums, by Copy: my_reduce_scatter, then my_allgather.
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    return my_reduce_scatter(rank, size) + my_allgather(rank, size)
""", """\
my_ring.py:32, 1 rank: rank 0's program raises TypeError: unsupported operand type(s) for +: 'generator' and 'generator'. Write a line with `yield from` for each
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield from my_reduce_scatter(rank, size)
    yield from my_allgather(rank)
""", """\
my_ring.py:33, 1 rank: rank 0's program raises TypeError: Algorithm.__call__() missing 1 required positional argument: 'size'. It needs both: (rank, size)
"""),
    Mistake(2, "my_bcast", """
@collective("bcast", chunks=whole)
def my_bcast(rank, size, root):
    if rank == root:
        for other in range(size):
            if other != root:
                yield Step(send=[Send(other, 0)])
    else:
        yield Step(recv=[Copy(root, 0)])
""", """\
right, but it takes 3 rounds, with 4 ranks: 2 are enough
Hint: Let every rank that has the data send them on in each round: then 2, 4, 8, ... ranks have them.
"""),
    Mistake(2, "my_bcast", """
@collective("bcast", chunks=whole)
def my_bcast(rank, size, root):
    distance = 1
    while distance < size:
        if rank < distance and rank + distance < size:
            yield Step(send=[Send(rank + distance, 0)])
        elif distance <= rank < 2 * distance:
            yield Step(recv=[Copy(rank - distance, 0)])
        distance *= 2
""", """\
right in 8 of 21 cases, but my_trees.py:38, 2 ranks, root=1, round 1: rank 0 sends chunk 0, which holds nothing yet: expected a Copy into it before
Hint: The root need not be rank 0: count ranks from the root.
"""),
    Mistake(2, "my_reduce", """
@collective("reduce", chunks=whole)
def my_reduce(rank, size, root):
    me, distance = (rank - root) % size, 1
    while distance < size:
        if me < distance and me + distance < size:
            yield Step(recv=[Reduce((rank + distance) % size, 0)])
        elif distance <= me < 2 * distance:
            yield Step(send=[Send((rank - distance) % size, 0)])
        distance *= 2
""", """\
right in 6 of 21 cases, but my_trees.py:38, 4 ranks, root=0, at the end: rank 0's chunk 0 lacks the data of rank 3; no rank ever had the full sum
Hint: Copy replaces what is there. To add, use Reduce; and add before the sum is sent on.
"""),
    Mistake(3, "my_reduce_scatter", """
@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(1, size - 1):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])
""", """\
my_ring.py, 2 ranks, at the end: rank 0's chunk 0 lacks the data of rank 1; no rank ever had the full sum
Hint: Check three things. A rank forwards the chunk that it has received in the step before. It adds what comes: Reduce, not Copy. There are size - 1 steps.
"""),
    Mistake(3, "my_allgather", """
@collective("allgather", chunks=per_rank)
def my_allgather(rank, size):
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(size - 1):
        yield Step(send=[Send(right, (rank + k) % size)], recv=[Copy(left, (rank + k - 1) % size)])
""", """\
my_ring.py:34, 3 ranks, round 2: rank 1 sends chunk 2, which holds nothing yet: expected a Copy into it before
Hint: In step k a rank forwards the chunk that it has received in the step before.
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield from my_reduce_scatter(rank, size)
    yield from my_reduce_scatter(rank, size)
""", """\
my_ring.py:12, 2 ranks, round 2: rank 0 adds to chunk 0 the data of rank 1 a second time
Hint: First comes the lap that sums, by Reduce, then the one that hands out the sums, by Copy: my_reduce_scatter, then my_allgather.
"""),
    Mistake(4, "my_allreduce", """
@collective("allreduce", chunks=whole)
def my_allreduce(rank, size):
    distance = 1
    while distance < size:
        yield Step(send=[Send(rank ^ 1, 0)], recv=[Reduce(rank ^ 1, 0)])
        distance *= 2
""", """\
my_prices.py:40, 4 ranks, round 2: rank 0 adds to chunk 0 the data of ranks 0, 1 a second time.
Hint: The partner must know nothing that this rank knows: take 1, 2, 4, ... ranks apart.
"""),
    Mistake(4, "my_allreduce", """
@collective("allreduce", chunks=whole)
def my_allreduce(rank, size):
    distance = 1
    while distance < size:
        yield Step(send=[Send((rank + distance) % size, 0)], recv=[Reduce((rank + distance) % size, 0)])
        distance *= 2
""", """\
my_prices.py:40, 4 ranks, round 1: rank 0 waits for a message from rank 1, but rank 1 sends to rank 2.
Hint: Both partners must name each other: rank ^ distance is the same pair seen from both sides.
"""),
    Mistake(4, "doubling_seconds", """
def doubling_seconds(p, n, alpha, beta, gamma):
    return log2(p) * (alpha + beta * n)
""", """\
my_prices.py:37: doubling_seconds(2, 1000, 2.e-06, 1.e-10, 5.e-11) returns 2.1e-06, expected 2.15e-06
Hint: Adding takes time, too: gamma.
"""),
    Mistake(4, "ring_seconds", """
def ring_seconds(p, n, alpha, beta, gamma):
    return 2 * (p - 1) * (alpha + beta * n / p + gamma * n / p)
""", """\
my_prices.py:37: ring_seconds(2, 1000, 2.e-06, 1.e-10, 5.e-11) returns 4.15e-06, expected 4.125e-06
Hint: Only the first lap adds: the second one copies finished sums.
"""),
    Mistake(5, "my_bcast", """
@collective("bcast", chunks=whole)
def my_bcast(rank, size, root):
    if rank == root:
        yield Step(send=[Send(other, 0) for other in range(size) if other != root])
    else:
        yield Step(recv=[Copy(root, 0)])
""", """\
right, but it takes 4 messages into a node of 4 ranks, with 5 ranks: 1 is enough
Hint: Send to one rank of each other node, and let that rank pass the data on inside its node.
"""),
    Mistake(5, "my_allreduce", """
@collective("allreduce", chunks=whole)
def my_allreduce(rank, size):
    first = rank - rank % NODE
    if rank != first:
        yield Step(send=[Send(first, 0)])
        yield Step(recv=[Copy(first, 0)])
    else:
        yield Step(recv=[Reduce(other, 0) for other in range(first + 1, min(first + NODE, size))])
        yield Step(send=[Send(other, 0) for other in range(first + 1, min(first + NODE, size))])
""", """\
right in 3 of 7 cases, but my_nodes.py:52, 5 ranks, at the end: rank 0's chunk 0 lacks the data of rank 4; no rank ever had the full sum
Hint: Sum inside the nodes first. Then sum at rank 0, and send the total back.
"""),
    Mistake(6, "part", """
def part(comm, count):
    each = count // comm.size
    return comm.rank * each, (comm.rank + 1) * each
""", """\
my_sgd.py:63, 3 ranks: rank 0 returns [0 3], expected [0 4]; it was given 11
Hint: Some samples belong to nobody: 11 // size leaves a rest.
"""),
    Mistake(6, "gradient", """
def gradient(comm, w, x, y):
    own = 2 * (x @ w - y) @ x / max(1, len(x))
    comm.Allreduce(MPI.IN_PLACE, own)
    return own / comm.size
""", """\
right in 2 of 6 cases, but my_sgd.py:64, 3 ranks: rank 0 returns [ 3.6048 -5.1725], expected [ 4.0228 -6.4297]
Hint: This is the mean of the ranks' means: a rank with few samples counts too much. Sum first, then divide by the number of all samples.
"""),
    Mistake(6, "gradient", """
def gradient(comm, w, x, y):
    return 2 * (x @ w - y) @ x / max(1, len(x))
""", """\
my_sgd.py:62, 3 ranks: rank 0 returns [ 8.6373 -10.8597], expected [ 4.0228 -6.4297]
Hint: This is the gradient of the rank's own samples: the ranks must sum theirs.
"""),
    Mistake(6, "train", """
def train(comm, x, y, steps, lr):
    first, stop = part(comm, len(x))
    w = np.zeros(x.shape[1])
    for _ in range(steps):
        w += lr * gradient(comm, w, x[first:stop], y[first:stop])
    return w
""", """\
my_sgd.py:66, 3 ranks: rank 0 returns [ 0.8011 -1.4943], expected [-0.1274 0.2564]
Hint: The error grows: go against the gradient, w - lr * gradient.
"""),
    Mistake(7, "by_columns", """
def by_columns(comm, x, w):
    return np.concatenate(comm.allgather(x @ w))
""", """\
my_parallel.py:31, 3 ranks: rank 0 returns an array of shape 9 x 2, expected 3 x 6
Hint: The parts stand one below the other: they are columns, so put them side by side (axis=1).
"""),
    Mistake(7, "by_rows", """
def by_rows(comm, x, w):
    return x @ w
""", """\
my_parallel.py:31, 3 ranks: rank 0 returns 2.422 at [0, 0], expected 3.817
Hint: This is a part of each sum: add the parts of all ranks.
"""),
    Mistake(7, "my_pipeline", """
def my_pipeline(stage, stages, microbatches):
    for microbatch in range(microbatches):
        yield f"F{microbatch}"
    for microbatch in range(microbatches):
        yield f"B{microbatch}"
""", """\
my_parallel.py:32, 4 stages, 8 microbatches: stage 0 keeps 8 microbatches at one time, 4 are enough
Hint: Begin the backwards early: then do one forward and one backward in turn.
"""),
    Mistake(7, "my_pipeline", """
def my_pipeline(stage, stages, microbatches):
    for microbatch in range(microbatches):
        yield f"F{microbatch}"
        yield f"B{microbatch}"
""", """\
my_parallel.py:33, 4 stages, 8 microbatches: no two stages ever work at the same time: it takes 96 units of time, 33 are enough; stage 0 waits 9 of them for B0
Hint: Before its first backward, a stage does one forward, and one more for each later stage.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    theirs = np.empty_like(mine)
    comm.Sendrecv(mine, (comm.rank + 1) % comm.size, theirs, (comm.rank - 1) % comm.size)
    return theirs
""", """\
my_messages.py:39: TypeError: message: expecting buffer or list/tuple
Hint: Recv needs an array to write into, such as np.empty_like(mine), and no number or list. In Sendrecv, write recvbuf=: comm.Sendrecv(mine, dest=..., recvbuf=theirs, source=...).
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    before = np.zeros_like(mine)
    comm.Recv(before, comm.rank - 1)
    comm.Send(before + mine, comm.rank + 1)
    return before + mine
""", """\
deadlock at 0 s: no rank can continue; rank 1 waits for rank 0, which waits for no other rank
  rank 0: waiting in Recv of 24 bytes from any rank, any tag, called at my_messages.py:39
  rank 1: waiting in Recv of 24 bytes from rank 0, any tag, called at my_messages.py:39
  rank 2: waiting in Recv of 24 bytes from rank 1, any tag, called at my_messages.py:39
Hint: A source of -1 means any rank. Rank 0 has no rank before it, so it must not receive.
"""),
    Mistake(3, "my_allgather", """
@collective("allgather", chunks=per_rank)
def my_allgather(rank, size):
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(size - 1):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(left, (rank - k - 1) % size)])
""", """\
my_ring.py:34, 2 ranks, round 1: rank 1 adds to chunk 0, which holds nothing yet: expected a Copy into it before
Hint: There is nothing to add to: use Copy.
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield my_reduce_scatter(rank, size)
    yield my_allgather(rank, size)
""", """\
my_ring.py:32, 1 rank: rank 0 yields a generator: expected a Step. To do its steps here, write `yield from`
Hint: To do the steps of another function: yield from my_reduce_scatter(rank, size).
"""),
    Mistake(7, "my_pipeline", """
def my_pipeline(stage, stages, microbatches):
    for microbatch in range(1, microbatches + 1):
        yield f"F{microbatch}"
        yield f"B{microbatch}"
""", """\
my_parallel.py:32, 4 stages, 8 microbatches: stage 0 yields F8, expected F0 to F7 and B0 to B7
Hint: The number of microbatches varies, and the first is 0: use range(microbatches).
"""),
    Mistake(6, "gradient", """
def gradient(comm, w, x, y):
    total = 2 * (x @ w - y) @ x
    comm.Allreduce(MPI.IN_PLACE, total)
    return total / (len(x) * comm.size)
""", """\
right in 2 of 6 cases, but my_sgd.py:64, 3 ranks: rank 0 returns [ 4.6932 -7.5013], expected [ 4.0228 -6.4297]
Hint: Sum over all ranks first. Then divide once, by the number of all samples: a rank may have none.
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    my_reduce_scatter(rank, size)
    yield from my_allgather(rank, size)
""", """\
my_ring.py, 2 ranks, at the end: rank 0's chunk 0 lacks the data of rank 1; no rank ever had the full sum
Hint: Two laps are needed, of size - 1 steps each. Is there a `yield from` before both?
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    before = np.zeros_like(mine)
    if comm.rank > 0:
        before = comm.Recv(before, comm.rank - 1)
    if comm.rank < comm.size - 1:
        comm.Send(before + mine, comm.rank + 1)
    return before + mine
""", """\
my_messages.py:42: TypeError: unsupported operand type(s) for +: 'NoneType' and 'float'
Hint: Recv returns nothing: it writes into the array that it is given.
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    rows = []
    if comm.rank > 0:
        comm.Send(mine, 0)
    else:
        for rank in range(1, comm.size):
            comm.Recv(rows, rank)
        return rows
""", """\
my_messages.py:43: ValueError: message: expecting 2 to 4 items
Hint: Recv needs an array to write into, such as np.empty_like(mine), and no number or list. In Sendrecv, write recvbuf=: comm.Sendrecv(mine, dest=..., recvbuf=theirs, source=...).
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    rows = np.zeros((comm.size, len(mine)))
    comm.Send(mine, 0)
    if comm.rank == 0:
        for rank in range(comm.size):
            comm.Recv(rows[rank], rank)
        return rows
""", """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 0
  ranks 0-2: waiting in Send of 24 bytes to rank 0, tag 0, called at my_messages.py:39
Hint: Only rank 0 receives, and copies its own array.
"""),
    Mistake(1, "shift", """
def shift(comm, mine):
    s = 0.0
    comm.Send(mine, (comm.rank + 1) % comm.size) if comm.rank else None
    comm.Recv(s, (comm.rank - 1) % comm.size)
    return s
""", """\
my_messages.py:40: TypeError: message: expecting buffer or list/tuple
Hint: Recv needs an array to write into, such as np.empty_like(mine), and no number or list. In Sendrecv, write recvbuf=: comm.Sendrecv(mine, dest=..., recvbuf=theirs, source=...).
"""),
    Mistake(2, "my_reduce", """
@collective("reduce", chunks=whole)
def my_reduce(rank, size, root):
    me, distance = (rank - root) % size, 1
    while distance < size:
        if me % (2 * distance) == 0:
            yield Step(recv=[Reduce((rank + distance) % size, 0)])
        else:
            yield Step(send=[Send((rank - distance) % size, 0)])
            return
        distance *= 2
""", """\
right in 12 of 21 cases, but my_trees.py:38, 3 ranks, root=0, round 1: rank 2 waits for a message from rank 0, which never sends it. Every Copy and Reduce needs a Send at the other rank.
Hint: Not every rank has a partner in each round.
"""),
    Mistake(5, "my_allreduce", """
@collective("allreduce", chunks=whole)
def my_allreduce(rank, size):
    first = rank - rank % NODE
    if rank != first:
        yield Step(send=[Send(first, 0)])
        yield Step(recv=[Copy(first, 0)])
    else:
        yield Step(recv=[Reduce(other, 0) for other in range(first + 1, first + 4)])
        yield Step(send=[Send(other, 0) for other in range(first + 1, first + 4)])
""", """\
right in 1 of 7 cases, but my_nodes.py:52, 1 rank, round 1: rank 0 receives from rank 1, but ranks are 0 to 0.
Hint: The last node may have fewer ranks: end at min(first + NODE, size).
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    yield from my_reduce_scatter
    yield from my_allgather
""", """\
my_ring.py:32, 1 rank: rank 0's program raises TypeError: 'Algorithm' object is not iterable
Hint: To do the steps of another function: yield from my_reduce_scatter(rank, size).
"""),
    Mistake(3, "my_allreduce", """
@collective("allreduce", chunks=per_rank)
def my_allreduce(rank, size):
    my_reduce_scatter(rank, size)
    my_allgather(rank, size)
""", """\
my_ring.py, 1 rank: expected a function that yields steps, found one that returns None: write `yield Step(...)`, or `yield from` to do the steps of another function
"""),
    Mistake(3, "my_reduce_scatter", """
@collective("reduce_scatter", chunks=per_rank)
def my_reduce_scatter(rank, size):
    left, right = (rank - 1) % size, (rank + 1) % size
    for k in range(1, size):
        yield Step(send=[Send(right, (rank - k) % size)], recv=[Reduce(lef, (rank - k - 1) % size)])
""", """\
my_ring.py:34, 2 ranks: rank 0's program raises NameError: name 'lef' is not defined. Did you mean left?
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    total = np.empty_like(mine)
    comm.Scan(mine, total)
    return total
""", """\
my_messages.py:39: uses comm.Scan: here you may use Send, Recv, Sendrecv only
"""),
    Mistake(1, "collect", """
def collect(comm, mine):
    if comm.rank > 0:
        comm.Send(mine, 0)
        return None
    rows = np.empty((comm.size, len(mine)), mine.dtype)
    rows[0] = mine
    for rank in range(1, comm.size):
        comm.Recv(rows[rank][:1], rank)
    return rows
""", """\
my_messages.py:44: Exception: MPI_ERR_TRUNCATE: message truncated: recv of 8 bytes from rank 1, any tag: the message has 24 bytes, but the array has room for 8: rank 1 sends 3 x float64 (24 bytes) at my_messages.py:39; rank 0 receives into 1 x float64 (8 bytes) at my_messages.py:44
Hint: The array must be of the message's length and type: np.empty_like(mine). What Send has sent needs Recv; what send (with a small s) has sent needs recv.
"""),
    Mistake(1, "running_sum", """
def running_sum(comm, mine):
    total = mine
    if comm.rank > 0:
        comm.Recv(total, comm.rank - 1)
        total += mine
    if comm.rank < comm.size - 1:
        comm.Send(total, comm.rank + 1)
    return total
""", """\
my_messages.py:44, 3 ranks: rank 1 returns [2. 4. 6.], expected [21. 23. 25.]; it was given [20. 21. 22.]
Hint: Recv has overwritten mine: after `total = mine` both names are one array. Take mine.copy().
"""),
    Mistake(2, "my_reduce", """
@collective("reduce", chunks=whole)
def my_reduce(rank, size, root):
    if rank == root:
        for other in range(size):
            yield Step(recv=[Reduce(other, 0)])
    else:
        yield Step(send=[Send(root, 0)])
""", """\
my_trees.py:37, 1 rank, root=0, round 1: rank 0 receives from itself: expected another rank, since it has its own data
"""),
    Mistake(4, "doubling_seconds", """
from math import log
def doubling_seconds(p, n, alpha, beta, gamma):
    return log(p) * (alpha + (beta + gamma) * n)
""", """\
my_prices.py:38: doubling_seconds(2, 0, 2.e-06, 1.e-10, 5.e-11) returns 1.3863e-06, expected 2.e-06
Hint: Take log2(p), not log(p).
"""),
    Mistake(6, "part", """
def part(comm, count):
    each = count / comm.size
    return comm.rank * each, (comm.rank + 1) * each
""", """\
my_sgd.py:63, 3 ranks: rank 0 returns [0. 3.6667], expected [0 4]; it was given 11
Hint: Samples cannot be cut: divide by //, which gives whole numbers.
"""),
    Mistake(6, "gradient", """
def gradient(comm, w, x, y):
    total = 2 * (x @ w - y) @ x
    g = comm.Allreduce(MPI.IN_PLACE, total)
    n = comm.allreduce(len(x))
    return g / n
""", """\
my_sgd.py:65: TypeError: unsupported operand type(s) for /: 'NoneType' and 'int'
Hint: Allreduce returns nothing: it writes into the array that it is given. gather and reduce return something at rank 0 only: allgather and allreduce do so at all ranks.
"""),
    Mistake(7, "by_rows", """
def by_rows(comm, x, w):
    return sum(comm.gather(x @ w))
""", """\
my_parallel.py:31: TypeError: 'NoneType' object is not iterable
Hint: Allreduce returns nothing: it writes into the array that it is given. gather and reduce return something at rank 0 only: allgather and allreduce do so at all ranks.
"""),
)  # fmt: skip
