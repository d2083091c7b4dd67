"""Typical mistakes, each made by changing the model solution a little: the points, and the message word by word."""

from typing import NamedTuple


class WrongLines(NamedTuple):
    """`changes` replaces the first occurrence of each text, from the task's function on."""

    lesson: int
    task: str
    what: str
    points: float
    changes: dict[str, str]
    told: str

    def made_in(self, solution: str) -> str:
        before, head, rest = solution.partition(f"def {self.task}(")
        for right, wrong in self.changes.items():
            assert right in rest
            rest = rest.replace(right, wrong, 1)
        return before + head + rest


WRONG_LINES = (
    WrongLines(3.2, "ring_allreduce", "all send first", 0, {
        "comm.Sendrecv(chunks[(rank - k) % size], right, recvbuf=theirs, source=left)": "comm.Send(chunks[(rank - k) % size], right); comm.Recv(theirs, left)",
    }, """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in Send of 704 bytes to rank 1, tag 0, called at my_sendrecv.py:14
  rank 1: waiting in Send of 704 bytes to rank 2, tag 0, called at my_sendrecv.py:14
  rank 2: waiting in Send of 704 bytes to rank 0, tag 0, called at my_sendrecv.py:14
Hint: Each message needs two ranks at the same time: one sends to the other, which receives from it. If all send first, or all receive first, nobody continues. Sendrecv does both at once.
"""),
    WrongLines(3.2, "ring_allreduce", "the sum is a new array", 0, {
        "mine += theirs": "mine = mine + theirs",
    }, """\
my_sendrecv.py:18, 3 ranks: rank 0 returns 81.5 at [0], expected 165.5
Hint: Add in the first lap, by +=, and replace in the second. Send on the chunk that came last.
"""),
    WrongLines(3.2, "ring_allreduce", "equal chunks only", 2.2, {
        "np.array_split": "np.split",
    }, """\
right in 5 of 8 cases, but my_sendrecv.py:10: ValueError: array split does not result in an equal division
Hint: Chunks may differ in length: cut with np.array_split, and receive into np.empty_like of the right chunk.
"""),
    WrongLines(3.2, "ring_allreduce", "each chunk in two messages", 3.5, {
        "comm.Sendrecv(chunks[(rank - k) % size], right, recvbuf=theirs, source=left)": "for half in (slice(8), slice(8, None)): comm.Sendrecv(chunks[(rank - k) % size][half], right, recvbuf=theirs[half], source=left)",
    }, """\
my_sendrecv.py:14, 3 ranks: right, but rank 0 sends 6 messages, most in this Sendrecv: 4 are enough
Hint: A chunk that goes around passes size - 1 links: so there are size - 1 steps.
"""),
    WrongLines(3.2, "ring_allreduce", "whole arrays go around", 3.5, {
        "    for k in range(1, size):": "    passed = x.copy()\n    for k in range(1, size):\n        comm.Sendrecv_replace(passed, right, source=left)\n        x += passed\n    return x\n    for k in ():",
    }, """\
my_sendrecv.py:13, 3 ranks: right, but rank 0 sends 4,224 bytes, most in this Sendrecv_replace: 2,816 are enough
Hint: Send one chunk in each step.
"""),
    WrongLines(3.2, "ring_allreduce", "the library does it", 0, {
        "    return x": "    return comm.allreduce(x)",
    }, """\
my_sendrecv.py:18: uses comm.allreduce: here you may use Send, Recv, Sendrecv only
"""),
    WrongLines(3.2, "tree_allreduce", "powers of two only", 2.2, {
        "if rank + distance < size": "if True",
    }, """\
right in 5 of 8 cases, but my_sendrecv.py:30: Exception: MPI_ERR_RANK: invalid rank: rank 3: expected 0 to 2
Hint: Not every rank has a partner in each round: is rank + distance below comm.size?
"""),
    WrongLines(3.2, "tree_allreduce", "all send to rank 0", 3.5, {
        "    theirs =": "    children, distance = range(1, size) if rank == 0 else [], rank\n    theirs =",
    }, """\
my_sendrecv.py:37, 4 ranks: right, but rank 0 sends 3 messages, most in this Send: 2 are enough
Hint: Halve the number of ranks that have a sum in each round. Then double the number of those that have the total.
"""),
    WrongLines(3.2, "tree_allreduce", "a chain", 3.5, {
        "    theirs =": "    children, distance = range(rank + 1, size)[:1], 1\n    theirs =",
    }, """\
my_sendrecv.py:35, 8 ranks: right, but rank 6 takes 0.0296 s, and waits longest in this Recv: 0.0253 s are enough
Hint: Halve the number of ranks that have a sum in each round. Then double the number of those that have the total.
"""),
    WrongLines(3.2, "tree_allreduce", "nothing is added", 0, {
        "x += theirs": "x[:] = theirs",
    }, """\
my_sendrecv.py:37, 3 ranks: rank 0 returns 66.5 at [0], expected 165.5
Hint: Add all that comes before you send the sum up. Then pass the total down the same tree.
"""),
    WrongLines(3.2, "tree_allreduce", "the total is not passed on", 1.3, {
        "reversed(children)": "children if rank == 0 else []",
    }, """\
right in 3 of 8 cases, but deadlock at 0.00845 s: no rank can continue; rank 3 waits for rank 2, which has ended
  rank 3: waiting in Recv of 2,112 bytes from rank 2, any tag, called at my_sendrecv.py:34
  ranks 0-2: ended
Hint: Others wait for a message of this rank: it must send before it returns.
"""),
    WrongLines(6, "bucket_sum", "a call for each gradient", 1.4, {
        "comm.Allreduce(MPI.IN_PLACE, bucket)": "for piece in np.split(bucket, np.cumsum([g.size for g in gradients])[:-1]): comm.Allreduce(MPI.IN_PLACE, piece)",
    }, """\
my_sgd.py:33, 3 ranks: right, but rank 0 makes 4 calls, most with this Allreduce: 1 would do
Hint: Put all gradients into one vector first: np.concatenate. Then sum that.
"""),
    WrongLines(6, "bucket_sum", "no ravel", 0, {
        "[gradient.ravel() for gradient in gradients]": "gradients",
    }, """\
my_sgd.py:32: ValueError: all the input arrays must have same number of dimensions, but the array at index 0 has 2 dimension(s) and the array at index 1 has 1 dimension(s)
Hint: Matrices and vectors do not fit together. Make a vector of each first: gradient.ravel().
"""),
    WrongLines(6, "bucket_sum", "the offset stays", 0, {
        "first += gradient.size": "pass",
    }, """\
my_sgd.py:38, 3 ranks, sum 1: rank 0 has 3.09 at [0], expected -2
Hint: All pieces begin at 0: each must begin where the last one ends.
"""),
    WrongLines(6, "bucket_sum", "the originals are returned", 0, {
        "return sums": "return gradients",
    }, """\
my_sgd.py:38, 3 ranks, sum 0: rank 0 has 2.04 at [0, 0], expected 3.09
Hint: These are the rank's own gradients. The bucket is a copy: the sums are there, so cut them out of it.
"""),
    WrongLines(6, "bucket_sum", "no reshape", 0, {
        ".reshape(gradient.shape)": "",
    }, """\
my_sgd.py:38, 3 ranks, sum 0: rank 0 has an array of shape 240, expected 10 x 24
Hint: Cut the bucket into pieces, and give each the shape of its gradient: piece.reshape(gradient.shape).
"""),
    WrongLines(6, "bucket_sum", "len for size", 0, {
        "first : first + gradient.size": "first : first + len(gradient)",
    }, """\
my_sgd.py:36: ValueError: cannot reshape array of size 10 into shape (10,24)
Hint: A gradient has gradient.size numbers. len(gradient) counts only its rows.
"""),
    WrongLines(6, "bucket_sum", "an allreduce of the list", 0, {
        "return sums": "return comm.allreduce(gradients)",
    }, """\
my_sgd.py:38, 3 ranks: rank 0 returns 12 values, expected a list of 4: sum 0 to sum 3
Hint: allreduce adds with +, and + joins lists. Put all gradients into one vector first: np.concatenate. Then sum that.
"""),
    WrongLines(6, "bucket_sum", "the bucket is returned", 0, {
        "return sums": "return bucket",
    }, """\
my_sgd.py:38, 3 ranks: rank 0 returns one value, expected a list of 4: sum 0 to sum 3
Hint: Cut the bucket into pieces, and give each the shape of its gradient: piece.reshape(gradient.shape).
"""),
    WrongLines(6, "overlapped", "the last bucket is forgotten", 0.3, {
        "if waiting:": "if False:",
    }, """\
right in 1 of 6 cases, but my_sgd.py:58, 3 ranks: rank 0 returns an array of shape 720, expected 840
Hint: The last bucket may have fewer gradients: start its Iallreduce after the loop.
"""),
    WrongLines(6, "overlapped", "it waits at once", 2.1, {
        "waiting.clear()": "waiting.clear(), requests[-1].Wait()",
    }, """\
my_sgd.py:48, 3 ranks: right, but rank 0 takes 0.0230 s, and waits longest in this Wait: 0.0166 s are enough
Hint: Nothing is sent while the backward computes. Start each bucket inside the loop, by Iallreduce, and wait only after the loop.
"""),
    WrongLines(6, "overlapped", "the backward ends first", 2.1, {
        "in backward:": "in list(backward):",
    }, """\
my_sgd.py:57, 3 ranks: right, but rank 0 takes 0.0230 s, and waits longest in this Wait: 0.0166 s are enough
Hint: Nothing is sent while the backward computes. Start each bucket inside the loop, by Iallreduce, and wait only after the loop.
"""),
    WrongLines(6, "overlapped", "it never waits", 0, {
        "request.Wait()": "pass",
    }, """\
my_sgd.py:47: rank 0 does not wait for its Iallreduce: call wait() on what it returns
Hint: Iallreduce only starts a sum. Call Wait() on every request, and do not read or change a bucket before that.
"""),
    WrongLines(6, "overlapped", "no buckets", 2.1, {
        "len(waiting) == each": "True",
    }, """\
my_sgd.py:47, 3 ranks: right, but rank 0 makes 7 calls, most with this Iallreduce: 4 would do
Hint: Collect `each` gradients, then make one call for them.
"""),
    WrongLines(6, "overlapped", "the bucket is not emptied", 0, {
        "waiting.clear()": "pass",
    }, """\
my_sgd.py:58, 3 ranks: rank 0 returns an array of shape 1080, expected 840
Hint: Return one vector, with each gradient once. After a bucket has left, begin an empty one.
"""),
    WrongLines(6, "overlapped", "it waits for the last request only", 0, {
        "in requests:": "in requests[-1:]:",
    }, """\
my_sgd.py:47: rank 0 does not wait for its Iallreduce: call wait() on what it returns
Hint: Iallreduce only starts a sum. Call Wait() on every request, and do not read or change a bucket before that.
"""),
    WrongLines(6, "overlapped", "one gradient too many in a bucket", 2.1, {
        "== each": "> each",
    }, """\
my_sgd.py:47, 3 ranks: right, but rank 0 makes only 3 of the 4 calls that are expected
Hint: The buckets are too large: start one as soon as it has `each` gradients.
"""),
    WrongLines(6, "overlapped", "always two in a bucket", 2.1, {
        "== each": "== 2",
    }, """\
my_sgd.py:47, 2 ranks: right, but rank 0 makes 4 calls, most with this Iallreduce: 3 would do
Hint: Collect `each` gradients, then make one call for them.
"""),
    WrongLines(6, "overlapped", "an empty last bucket", 1.8, {
        "if waiting:": "if True:",
    }, """\
right in 5 of 6 cases, but my_sgd.py:46, called in line 55: ValueError: need at least one array to concatenate
Hint: The last bucket may be empty: start it only if it has gradients.
"""),
    WrongLines(7, "my_pipeline", "later stages go further ahead", 0, {
        "min(stages - stage - 1, microbatches)": "min(stage, microbatches)",
    }, """\
my_parallel.py:27, 4 stages, 8 microbatches: deadlock: stage 0 waits in B0 for B0 of stage 1, stage 1 waits in F1 for F1 of stage 0
Hint: F3 waits for F3 of the stage before, and B3 for B3 of the next one. So before a backward, a stage must do at least the forwards that the next stage does before that backward.
"""),
    WrongLines(7, "my_pipeline", "a backward before its forward", 0, {
        "if ahead + microbatch < microbatches:\n            yield f\"F{ahead + microbatch}\"\n        yield f\"B{microbatch}\"": "yield f\"B{microbatch}\"\n        if ahead + microbatch < microbatches:\n            yield f\"F{ahead + microbatch}\"",
    }, """\
my_parallel.py:25, 4 stages, 8 microbatches: deadlock: stage 3 waits in B0 for its own F0
Hint: A stage can do B3 only after its own F3.
"""),
    WrongLines(7, "my_pipeline", "too few forwards ahead", 2.1, {
        "min(stages - stage - 1, microbatches)": "min(1, stages - stage - 1)",
    }, """\
my_parallel.py:27, 4 stages, 8 microbatches: it takes 69 units of time, 33 are enough; stage 0 waits 8 of them for B0
Hint: Before its first backward, a stage does one forward, and one more for each later stage.
"""),
    WrongLines(7, "my_pipeline", "GPipe for 8 microbatches only", 0.4, {
        "min(stages - stage - 1, microbatches)": "microbatches = 8",
    }, """\
right in 1 of 5 cases, but my_parallel.py:23, 2 stages, 4 microbatches: stage 0 yields F4, expected F0 to F3 and B0 to B3
Hint: The number of microbatches varies, and the first is 0: use range(microbatches).
"""),
    WrongLines(7, "my_pipeline", "only one forward overlaps", 1.7, {
        "ahead = min(stages - stage - 1, microbatches)": "order = [f\"{kind}{number}\" for number in range(microbatches) for kind in \"FB\"]\n    if stage == 0: order[1:3] = order[2:0:-1]\n    yield from order\n    return",
    }, """\
my_parallel.py:23, 4 stages, 8 microbatches: it takes 93 units of time, 33 are enough; stage 0 waits 9 of them for B2
Hint: Before its first backward, a stage does one forward, and one more for each later stage.
"""),
    WrongLines(9, "sharded_step", "the gradient is not summed", 0, {
        "own_sum(comm, g)": "np.split(g, comm.size)[comm.rank]",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has 1.943 at [0], expected 2.007
Hint: This is the gradient of the rank's own samples: Reduce_scatter_block sums those of all ranks.
"""),
    WrongLines(9, "sharded_step", "an allreduce", 2.1, {
        "own_sum(comm, g)": "np.split(comm.allreduce(g), comm.size)[comm.rank]",
    }, """\
my_sharding.py:33, 3 ranks: right, but rank 1 sends 18,149 bytes, most in this allreduce: 10,240 are enough
Hint: A rank needs only its part of the sum. Reduce_scatter_block sends half as much as Allreduce. And m never travels.
"""),
    WrongLines(9, "sharded_step", "no allgather", 0, {
        "gathered(comm, mine), m": "mine, m",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has an array of shape 320, expected 960
Hint: This is only a part of w: Allgather gives all parts to all ranks.
"""),
    WrongLines(9, "sharded_step", "all take the first part", 0, {
        "np.split(w, comm.size)[comm.rank]": "w[: len(m)]",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has 2.034 at [320], expected -0.4763
Hint: All ranks have taken the first part of w: take np.split(w, comm.size)[comm.rank].
"""),
    WrongLines(9, "sharded_step", "the whole w meets a part of m", 0, {
        "np.split(w, comm.size)[comm.rank]": "w",
    }, """\
my_sharding.py:34: ValueError: operands could not be broadcast together with shapes (960,) (320,)
Hint: m is only this rank's part. So take the same part of w and of the summed gradient.
"""),
    WrongLines(9, "sharded_step", "the mean", 0, {
        "own_sum(comm, g)": "own_sum(comm, g) / comm.size",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has 2.019 at [0], expected 2.007
Hint: This is the mean of the ranks' gradients: take their sum, and do not divide.
"""),
    WrongLines(9, "sharded_step", "the arrays are swapped", 0, {
        "m = 0.9 * m + own_sum(comm, g)": "comm.Reduce_scatter_block(np.empty_like(m), g)",
    }, """\
my_sharding.py:33: ValueError: message: cannot infer count, number of entries 320 is not a multiple of required number of blocks 3
Hint: Check both arrays. In Allgather(part, whole) and Reduce_scatter_block(whole, part), the whole has comm.size times the rows of a part.
"""),
    WrongLines(9, "sharded_step", "the call's result is used", 0, {
        "gathered(comm, mine), m": "comm.Allgather(mine, w), m",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has nothing, expected an array of shape 960: is a `return` missing? (Recv and Allreduce write into an array, and return nothing.)
Hint: Calls in capitals return nothing: they write into their second array.
"""),
    WrongLines(9, "sharded_step", "the step takes the gradient", 0, {
        "+ own_sum(comm, g)": "+ (g := own_sum(comm, g))",
        "- lr * m": "- lr * g",
    }, """\
my_sharding.py:35, 3 ranks, w: rank 0 has 2.022 at [0], expected 2.007
Hint: w has moved by the gradient, without the momentum: w = w - lr * m, with the new m.
"""),
    WrongLines(9, "sharded_step", "a length is a float", 0, {
        "own_sum(comm, g)": "np.empty(len(w) / comm.size)",
    }, """\
my_sharding.py:33: TypeError: expected a sequence of integers or a single integer, got '320.0'
Hint: Lengths and positions are whole numbers: divide by //, not by /.
"""),
    WrongLines(9, "sharded_gradients", "all gradients are kept", 2.1, {
        "own_sum(comm, dw)": "dw",
        "found[::-1]": "[own_sum(comm, dw) for dw in found[::-1]]",
    }, """\
my_sharding.py:47, 4 ranks: right, but rank 0 keeps 61,440 bytes at one time, most in `found`: 55,296 are enough
Hint: The whole gradients of all layers are kept. Sum each one at once, inside the backward's loop, and keep only the part.
"""),
    WrongLines(9, "sharded_gradients", "an allreduce", 2.1, {
        "own_sum(comm, dw)": "np.split(comm.allreduce(dw), comm.size)[comm.rank]",
    }, """\
my_sharding.py:47, 3 ranks: right, but rank 1 sends 94,932 bytes, most in this allreduce: 36,864 are enough
Hint: A rank needs only its part of the sum. Reduce_scatter_block sends half as much as Allreduce.
"""),
    WrongLines(9, "sharded_gradients", "the gradient is not summed", 0, {
        "own_sum(comm, dw)": "np.split(dw, comm.size)[comm.rank]",
    }, """\
my_sharding.py:48, 3 ranks, the gradient of layer 0: rank 0 has -0.07412 at [0, 0], expected 1.067
Hint: This is the gradient of the rank's own samples: Reduce_scatter_block sums those of all ranks.
"""),
    WrongLines(9, "sharded_gradients", "the last layer comes first", 0, {
        "found[::-1]": "found",
    }, """\
my_sharding.py:48, 3 ranks, the gradient of layer 0: rank 0 has 0.9911 at [0, 0], expected 1.067
Hint: The backward begins at the last layer: turn the list around.
"""),
    WrongLines(9, "sharded_gradients", "one array for all layers", 0, {
        "dy, found = x - y, []": "dy, found, part = x - y, [], own_sum(comm, w)",
        "found.append(own_sum(comm, dw))": "comm.Reduce_scatter_block(dw, part), found.append(part)",
    }, """\
my_sharding.py:48, 3 ranks, the gradient of layer 1: rank 0 has 1.067 at [0, 0], expected 3.545
Hint: All items of the list are one array, which each layer overwrites: receive into a new one for each layer.
"""),
    WrongLines(9, "sharded_gradients", "outputs for inputs", 0, {
        "inputs.append(x)": "inputs.append(forward(w, x))",
    }, """\
my_sharding.py:48, 3 ranks, the gradient of layer 0: rank 0 has 5.163 at [0, 0], expected 1.067
Hint: Compare with `gradients`: each backward gets the weights and the input of its own layer, and the dy of the layer after it. dy belongs to this rank's samples: do not send it.
"""),
    WrongLines(9, "sharded_gradients", "a slice keeps the whole gradient", 2.1, {
        "found.append(own_sum(comm, dw))": "comm.Reduce_scatter_block(MPI.IN_PLACE, dw), found.append(dw[: len(dw) // comm.size])",
        "inputs = []": "from mpi4py import MPI\n    inputs = []",
    }, """\
my_sharding.py:48, 5 ranks: right, but rank 0 keeps 42,560 bytes at one time, most in `found`: 35,840 are enough
Hint: A slice is no copy: it keeps its whole array in memory. Take .copy() of the part that you need.
"""),
    WrongLines(9, "sharded_gradients", "requests keep the whole gradients", 2.1, {
        "dy, found = x - y, []": "dy, found, requests = x - y, [], []",
        "found.append(own_sum(comm, dw))": "found.append(np.empty_like(dw[:: comm.size])), requests.append(comm.Ireduce_scatter_block(dw, found[-1]))",
        "return found": "for request in requests: request.Wait()\n    return found",
    }, """\
my_sharding.py:47, 3 ranks: right, but rank 0 keeps 78,720 bytes at one time, most in `requests`: 64,512 are enough
Hint: The whole gradients of all layers are kept. Sum each one at once, inside the backward's loop, and keep only the part.
"""),
    WrongLines(9, "fully_sharded", "objects keep the layers", 2.8, {
        "inputs = []": "class Layer:\n        def __init__(self, w): self.w = w\n    inputs, layers = [], []",
        "x = forward(gathered(comm, part), x)": "w = gathered(comm, part)\n        layers.append(Layer(w))\n        x = forward(w, x)",
        "gathered(comm, parts[layer])": "layers[layer].w",
    }, """\
my_sharding.py:59, 3 ranks: right, but rank 0 keeps 83,328 bytes at one time, most in `layers`: 64,512 are enough
Hint: All layers are kept whole. Gather a layer only when it is needed, and forget it then: the backward gathers it again. Of a gradient keep only the part.
"""),
    WrongLines(9, "fully_sharded", "closures keep the layers", 2.8, {
        "inputs = []": "inputs, tape = [], []",
        "x = forward(gathered(comm, part), x)": "w = gathered(comm, part)\n        tape.append((lambda w: lambda: w)(w))\n        x = forward(w, x)",
        "gathered(comm, parts[layer])": "tape[layer]()",
    }, """\
my_sharding.py:57, 3 ranks: right, but rank 0 keeps 83,328 bytes at one time, most in `tape`: 64,512 are enough
Hint: All layers are kept whole. Gather a layer only when it is needed, and forget it then: the backward gathers it again. Of a gradient keep only the part.
"""),
    WrongLines(9, "fully_sharded", "default arguments keep the layers", 2.8, {
        "inputs = []": "inputs, tape = [], []",
        "x = forward(gathered(comm, part), x)": "w = gathered(comm, part)\n        tape.append(lambda w=w: w)\n        x = forward(w, x)",
        "gathered(comm, parts[layer])": "tape[layer]()",
    }, """\
my_sharding.py:57, 3 ranks: right, but rank 0 keeps 83,328 bytes at one time, most in `tape`: 64,512 are enough
Hint: All layers are kept whole. Gather a layer only when it is needed, and forget it then: the backward gathers it again. Of a gradient keep only the part.
"""),
    WrongLines(9, "fully_sharded", "a global keeps the layers", 2.8, {
        "inputs = []": "global WHOLE\n    inputs, WHOLE = [], []",
        "x = forward(gathered(comm, part), x)": "w = gathered(comm, part)\n        WHOLE.append(w)\n        x = forward(w, x)",
        "gathered(comm, parts[layer])": "WHOLE[layer]",
    }, """\
my_sharding.py:58, 3 ranks: right, but rank 0 keeps 83,328 bytes at one time, most in `WHOLE`: 64,512 are enough
Hint: All layers are kept whole. Gather a layer only when it is needed, and forget it then: the backward gathers it again. Of a gradient keep only the part.
"""),
    WrongLines(9, "fully_sharded", "all layers are gathered first", 2.8, {
        "inputs = []": "inputs, weights = [], [gathered(comm, part) for part in parts]",
        "for part in parts:": "for w in weights:",
        "forward(gathered(comm, part), x)": "forward(w, x)",
        "gathered(comm, parts[layer])": "weights[layer]",
    }, """\
my_sharding.py:53, 3 ranks: right, but rank 0 keeps 83,328 bytes at one time, most in `weights`: 64,512 are enough
Hint: All layers are kept whole. Gather a layer only when it is needed, and forget it then: the backward gathers it again. Of a gradient keep only the part.
"""),
    WrongLines(9, "fully_sharded", "no allgather", 0, {
        "forward(gathered(comm, part), x)": "forward(part, x)",
    }, """\
my_sharding.py:8, called in line 56: ValueError: matmul: Input operand 1 has a mismatch in its core dimension 0, with gufunc signature (n?,k),(k,m?)->(n?,m?) (size 8 is different from 24)
Hint: A layer needs its whole matrix: gather the parts of all ranks first, one below the other.
"""),
    WrongLines(9, "fully_sharded", "the backward does not gather", 0, {
        "forward(gathered(comm, part), x)": "forward(w := gathered(comm, part), x)",
        "gathered(comm, parts[layer])": "w",
    }, """\
my_sharding.py:61, 3 ranks, the gradient of layer 0: rank 0 has 1.211 at [0, 0], expected 1.067
Hint: Every backward has used the last layer's weights: gather each layer again.
"""),
    WrongLines(9, "fully_sharded", "an allreduce", 2.8, {
        "own_sum(comm, dw)": "np.split(comm.allreduce(dw), comm.size)[comm.rank]",
    }, """\
my_sharding.py:60, 3 ranks: right, but rank 1 sends 168,660 bytes, most in this allreduce: 110,592 are enough
Hint: A layer needs three calls: an Allgather before its forward, another before its backward, and a Reduce_scatter_block of its gradient.
"""),
    WrongLines(9, "fully_sharded", "the parts are stacked", 0, {
        "forward(gathered(comm, part), x)": "forward(np.hstack(comm.allgather(part)), x)",
    }, """\
my_sharding.py:8, called in line 56: ValueError: matmul: Input operand 1 has a mismatch in its core dimension 0, with gufunc signature (n?,k),(k,m?)->(n?,m?) (size 8 is different from 24)
Hint: A layer needs its whole matrix: gather the parts of all ranks first, one below the other.
"""),
    WrongLines(9, "fully_sharded", "the call's result is used", 0, {
        "forward(gathered(comm, part), x)": "forward(comm.Allgather(part, np.empty((x.shape[1],) * 2)), x)",
    }, """\
my_sharding.py:8, called in line 56: ValueError: matmul: Input operand 1 does not have enough dimensions (has 0, gufunc core with signature (n?,k),(k,m?)->(n?,m?) requires 1)
Hint: Calls in capitals return nothing: they write into their second array.
"""),
    WrongLines(10, "ring_attention", "the values stay", 0, {
        "k, v = passed_on(comm, k), passed_on(comm, v)": "k = passed_on(comm, k)",
    }, """\
my_tokens.py:25, 3 ranks: rank 0 returns 0.1269 at [0, 0], expected -0.3523
Hint: The keys have travelled without their values: pass on both k and v.
"""),
    WrongLines(10, "ring_attention", "the sums do not shrink", 0, {
        "np.exp(highest - new)": "1",
    }, """\
my_tokens.py:25, 3 ranks: rank 0 returns -0.2593 at [1, 0], expected -0.3843
Hint: When the highest score rises, the earlier sums must shrink: multiply both by np.exp(old - new).
"""),
    WrongLines(10, "ring_attention", "each block by itself", 0, {
        "top * shrink + weights @ v": "top + weights @ v / weights.sum(axis=1, keepdims=True)",
        "top / bottom": "top / comm.size",
    }, """\
my_tokens.py:25, 3 ranks: rank 0 returns -0.5606 at [0, 0], expected -0.3523
Hint: This is the mean of the blocks' results, but a block with high scores must count more. Add up both sums over all blocks, then divide.
"""),
    WrongLines(10, "ring_attention", "no highest score", 1.8, {
        "np.exp(highest - new), np.exp(scores - new)": "1, np.exp(scores)",
    }, """\
right in 5 of 6 cases, but my_tokens.py:25, 5 ranks: rank 0 returns nan at [1, 0], expected -0.53
Hint: The scores are large here, and np.exp overflows. Subtract the highest score so far. Each query has its own.
"""),
    WrongLines(10, "ring_attention", "one pass too many", 2.1, {
        "if step > 0:": "if True:",
    }, """\
my_tokens.py:9, 3 ranks: right, but rank 0 sends 9,216 bytes, most in this Sendrecv: 6,144 are enough
Hint: Only k and v travel, comm.size - 1 times: after the last step nobody needs them.
"""),
    WrongLines(10, "ring_attention", "all send first", 0, {
        "k, v = passed_on(comm, k), passed_on(comm, v)": "comm.Send(k, (comm.rank + 1) % comm.size), comm.Recv(k, (comm.rank - 1) % comm.size)",
    }, """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in Send of 1,536 bytes to rank 1, tag 0, called at my_tokens.py:18
  rank 1: waiting in Send of 1,536 bytes to rank 2, tag 0, called at my_tokens.py:18
  rank 2: waiting in Send of 1,536 bytes to rank 0, tag 0, called at my_tokens.py:18
Hint: Each message needs two ranks at the same time: one sends to the other, which receives from it. If all send first, or all receive first, nobody continues. Sendrecv does both at once.
"""),
    WrongLines(10, "ring_attention", "an allgather", 0, {
        "k, v = passed_on(comm, k), passed_on(comm, v)": "k, v = comm.allgather(k)[comm.rank - 1], comm.allgather(v)[comm.rank - 1]",
    }, """\
my_tokens.py:18: uses comm.allgather: here you may use Send, Recv, Sendrecv only
"""),
    WrongLines(10, "ring_attention", "all blocks are kept", 2.1, {
        "highest, top, bottom = -np.inf, 0, 0": "highest, top, bottom, seen = -np.inf, 0, 0, []",
        "highest = new": "highest, seen = new, [*seen, k, v]",
    }, """\
my_tokens.py:24: right, but a rank keeps 11,520 bytes on 4 ranks, and 23,808 on 8: `seen` grows most
Hint: More ranks must not need more memory on each. Use each block when it comes, pass it on, and forget it and its scores.
"""),
    WrongLines(10, "causal_attention", "no mask", 0, {
        "scores[keys > queries[:, None]] = -np.inf": "pass",
    }, """\
my_tokens.py:43, 3 ranks: rank 0 returns -0.3523 at [0, 0], expected 1.94
Hint: The queries have seen later tokens: set those scores to -np.inf.
"""),
    WrongLines(10, "causal_attention", "one mask for all blocks", 0, {
        "keys > queries[:, None]": "np.arange(len(k)) > np.arange(len(q))[:, None]",
    }, """\
my_tokens.py:43, 3 ranks: rank 0 returns -0.1598 at [0, 0], expected 1.94
Hint: Every block has the mask of the rank's own. Compare positions in the whole sequence: the block of rank r begins at r * len(k).
"""),
    WrongLines(10, "causal_attention", "the wrong owner", 0, {
        "comm.rank - step": "comm.rank + step",
    }, """\
my_tokens.py:43, 3 ranks: rank 1 returns -0.7562 at [0, 0], expected -0.4752
Hint: Blocks come from the left: after `step` passes, this rank has that of rank (comm.rank - step) % comm.size.
"""),
    WrongLines(10, "causal_attention", "the mask is reversed", 0, {
        "keys > q": "keys < q",
    }, """\
my_tokens.py:43, 3 ranks: rank 0 returns -0.3523 at [0, 0], expected 1.94
Hint: The mask is the wrong way round: a query sees the keys before it, and its own.
"""),
    WrongLines(10, "causal_attention", "a token does not see itself", 0, {
        "keys > q": "keys >= q",
    }, """\
my_tokens.py:43, 3 ranks: rank 0 returns nan at [0, 0], expected 1.94
Hint: A query has seen no key so far: -inf - -inf is nan. Begin with the rank's own block, and let each query see its own key.
"""),
    WrongLines(10, "causal_attention", "it stops after the blocks that it needs", 0, {
        "range(comm.size)": "range(comm.rank + 1)",
    }, """\
deadlock at 0.00154 s: no rank can continue; rank 1 waits for rank 0, which has ended
  rank 1: waiting in Sendrecv of 1,536 bytes from rank 0, any tag, called at my_tokens.py:9
  rank 2: waiting in Sendrecv for send of 1,536 bytes to rank 0, tag 0, called at my_tokens.py:9
  rank 0: ended
Hint: A rank must pass on every block, also those that it does not need itself.
"""),
    WrongLines(10, "causal_attention", "hidden scores are 0", 0, {
        "]] = -np.inf": "]] = 0",
    }, """\
my_tokens.py:43, 3 ranks: rank 0 returns -0.1299 at [0, 0], expected 1.94
Hint: A score of 0 still has a weight, since np.exp(0) is 1. Set hidden scores to -np.inf.
"""),
    WrongLines(10, "causal_attention", "all values and scores are kept", 2.1, {
        "highest, top, bottom = -np.inf, 0, 0": "highest, top, bottom, seen = -np.inf, 0, 0, []",
        "highest = new": "highest, seen = new, [*seen, (scores, v)]",
    }, """\
my_tokens.py:42: right, but a rank keeps 9,408 bytes on 4 ranks, and 16,704 on 8: `seen` grows most
Hint: More ranks must not need more memory on each. Use each block when it comes, pass it on, and forget it and its scores.
"""),
    WrongLines(10, "causal_attention", "all scores are kept", 2.1, {
        "highest, top, bottom = -np.inf, 0, 0": "highest, top, bottom, seen = -np.inf, 0, 0, []",
        "highest = new": "highest, seen = new, [*seen, scores]",
    }, """\
my_tokens.py:42: right, but a rank keeps 7,536 bytes on 4 ranks, and 8,688 on 8: `seen` grows most
Hint: More ranks must not need more memory on each. Use each block when it comes, pass it on, and forget it and its scores.
"""),
    WrongLines(10, "route", "the order is lost", 0, {
        "return y": "return np.concatenate(back)",
    }, """\
my_tokens.py:53, 3 ranks: rank 0 returns -10.62 at [0, 0], expected -5.087
Hint: The results are right, but sorted by expert. Put each result into the row of its token: y[chosen == expert] = what that expert has sent.
"""),
    WrongLines(10, "route", "the results are not sent back", 0, {
        "comm.alltoall([tokens @ w for tokens in came])": "[tokens @ w for tokens in came]",
    }, """\
my_tokens.py:52: ValueError: shape mismatch: value array of shape (4,40) could not be broadcast to indexing result of shape (6,40)
Hint: What a rank receives belongs to other ranks. Send the results back first: a second alltoall, with one item for each rank, in the order in which they came.
"""),
    WrongLines(10, "route", "the rank's own expert", 0, {
        "return y": "return x @ w",
    }, """\
my_tokens.py:53, 3 ranks: rank 0 returns -8.701 at [0, 0], expected -5.087
Hint: All tokens have gone through this rank's expert: send each to the rank that it has chosen, and multiply there.
"""),
    WrongLines(10, "route", "the weights travel", 2.8, {
        "came = comm.alltoall([x[chosen == expert] for expert in range(comm.size)])": "experts = comm.allgather(w)",
        "comm.alltoall([tokens @ w for tokens in came])": "[x[chosen == expert] @ experts[expert] for expert in range(comm.size)]",
    }, """\
my_tokens.py:48, 3 ranks: right, but rank 0 sends 20,754 bytes, most in this allgather: 11,136 are enough
Hint: A token goes only to its own expert, and its result comes back: two alltoalls. The weights stay where they are.
"""),
    WrongLines(10, "route", "an expert without tokens is left out", 1.4, {
        "in range(comm.size)": "in np.unique(chosen)",
    }, """\
right in 3 of 6 cases, but my_tokens.py:48: ValueError: expecting 4 items, got 3
Hint: alltoall needs a list with one item for each rank, also for an expert that no token has chosen: use range(comm.size).
"""),
    WrongLines(10, "route", "a rank without tokens leaves", 2.3, {
        "came = ": "if not len(x): return x\n    came = ",
    }, """\
right in 5 of 6 cases, but deadlock at 24 us: no rank can continue; rank 2 waits for rank 1, which has ended
  ranks 0, 4: waiting in alltoall for recv of 8 bytes from rank 2, called at my_tokens.py:49
  ranks 2, 3: waiting in alltoall for recv of 8 bytes from rank 1, called at my_tokens.py:49
  rank 1: ended
  rank 3 has not received 8 bytes from rank 0
Hint: All ranks must make both calls, also a rank without tokens: its expert has work.
"""),
    WrongLines(10, "route", "no columns on a rank without tokens", 2.3, {
        "return y": "return np.array(list(y))",
    }, """\
right in 5 of 6 cases, but my_tokens.py:53, 5 ranks: rank 1 returns an array of shape 0, expected 0 x 40
Hint: Rank 1 has no tokens here. Its result has no rows, but all columns, and np.array([]) has none: begin with y = np.empty((len(x), w.shape[1])).
"""),
    WrongLines(11, "all_gather", "a slice for a sum", 0, {
        "own_sum(comm, y.gradient)": "np.split(y.gradient, comm.size)[comm.rank]",
    }, """\
my_tape.py:56, 3 ranks, x.gradient: rank 0 has 3.041 at [0, 0], expected 3.361
Hint: This is only what this rank has done with x. All ranks have used x: sum their gradients for these rows, by a reduce-scatter.
"""),
    WrongLines(11, "all_gather", "an allreduce", 2.1, {
        "own_sum(comm, y.gradient)": "np.split(comm.allreduce(y.gradient), comm.size)[comm.rank]",
    }, """\
my_tape.py:56, 3 ranks: right, but rank 1 sends 10,983 bytes, most in this allreduce: 6,144 are enough
Hint: A rank needs only its own rows of the sum. Reduce_scatter_block sends half as much as Allreduce.
"""),
    WrongLines(11, "all_gather", "the gradient is replaced", 0, {
        "+=": "=",
    }, """\
my_tape.py:56, 3 ranks, x.gradient: rank 0 has 2.361 at [0, 0], expected 3.361
Hint: x.gradient has lost what other uses of x had added: write +=, not =.
"""),
    WrongLines(11, "all_gather", "the backward is called", 0, {
        "append(backward)": "append(backward())",
    }, """\
my_tape.py:59: the tape holds NoneType, expected functions only
Hint: Put the function itself on the tape, without calling it: tape.append(backward).
"""),
    WrongLines(11, "all_gather", "nothing is put on the tape", 0, {
        "tape.append(backward)": "pass",
    }, """\
my_tape.py:59, 3 ranks, x.gradient: rank 0 has 1 at [0, 0], expected 3.361
Hint: Nothing was added to x.gradient. Is the backward on the tape, and does it read y.gradient when it runs?
"""),
    WrongLines(11, "all_gather", "a Value is sent", 0, {
        "gathered(comm, x.array)": "gathered(comm, x)",
    }, """\
my_tape.py:39, called in line 53: TypeError: object of type 'Value' has no len()
Hint: MPI and NumPy work on arrays: x.array and y.gradient. The operations of the tape work on Values.
"""),
    WrongLines(11, "reduce_scatter", "only the own rows get a gradient", 0, {
        "x.gradient += gathered(comm, y.gradient)": "np.split(x.gradient, comm.size)[comm.rank] += y.gradient",
    }, """\
my_tape.py:67, 3 ranks, x.gradient: rank 0 has 1 at [8, 0], expected 0.381
Hint: Only this rank's rows have a gradient. The other rows of x have gone into the results of other ranks: allgather y.gradient.
"""),
    WrongLines(11, "reduce_scatter", "the own gradient is repeated", 0, {
        "gathered(comm, y.gradient)": "np.tile(y.gradient, (comm.size, 1))",
    }, """\
my_tape.py:67, 3 ranks, x.gradient: rank 0 has 3.041 at [8, 0], expected 0.381
Hint: This is the rank's own y.gradient, repeated. Each rank has a different one: allgather them.
"""),
    WrongLines(11, "reduce_scatter", "the gradient is divided", 0, {
        "gathered(comm, y.gradient)": "gathered(comm, y.gradient) / comm.size",
    }, """\
my_tape.py:67, 3 ranks, x.gradient: rank 0 has 1.68 at [0, 0], expected 3.041
Hint: Each term of a sum gets the whole gradient: do not divide.
"""),
    WrongLines(11, "reduce_scatter", "the backward is the forward", 0, {
        "gathered(comm, y.gradient)": "own_sum(comm, y.gradient)",
    }, """\
my_tape.py:47, called in line 67: ValueError: mismatch in send count 64 and receive count 48
Hint: Check both arrays. In Allgather(part, whole) and Reduce_scatter_block(whole, part), the whole has comm.size times the rows of a part.
"""),
    WrongLines(11, "reduce_scatter", "the forward does not sum", 0, {
        "own_sum(comm, x.array)": "np.split(x.array, comm.size)[comm.rank]",
    }, """\
my_tape.py:70, 3 ranks, y.array: rank 0 has -0.644 at [0, 0], expected -0.02
Hint: These are rows of this rank's x: y has the sum over all ranks.
"""),
    WrongLines(11, "reduce_scatter", "an array is returned", 0, {
        "return y": "return y.array",
    }, """\
my_tape.py:70: it returns an array, expected a Value
Hint: The next operation needs a Value, for its gradient: return y, not y.array.
"""),
    WrongLines(11, "two_layers", "no collectives", 0, {
        "all_gather(comm, tape, x)": "x",
        "reduce_scatter(comm, tape, matmul(tape, hidden, v))": "matmul(tape, hidden, v)",
    }, """\
my_tape.py:77, 3 ranks, y.array: rank 0 has 1.421 at [0, 0], expected 6.726
Hint: The rank's rows have met only its own part of the weights. Gather all rows first, and sum the parts at the end.
"""),
    WrongLines(11, "two_layers", "the parts are not summed", 0, {
        "reduce_scatter(comm, tape, matmul(tape, hidden, v))": "matmul(tape, hidden, v)",
    }, """\
my_tape.py:77, 3 ranks, y.array: rank 0 has an array of shape 24 x 24, expected 8 x 24
Hint: This is a part of each sum, for all rows: end with reduce_scatter.
"""),
    WrongLines(11, "two_layers", "an allgather beside the tape", 0, {
        "all_gather(comm, tape, x)": "Value(gathered(comm, x.array))",
    }, """\
my_tape.py:77, 3 ranks, x.gradient: rank 0 has 1 at [0, 0], expected 3.973
Hint: The gradient does not reach x: some step is not on the tape. Use all_gather, matmul, relu and reduce_scatter for all steps, and no call of comm or NumPy.
"""),
    WrongLines(11, "two_layers", "the relu comes last", 0, {
        "relu(tape, matmul(tape, whole, w))": "matmul(tape, whole, w)",
        "reduce_scatter(comm, tape, matmul(tape, hidden, v))": "relu(tape, reduce_scatter(comm, tape, matmul(tape, hidden, v)))",
    }, """\
my_tape.py:77, 3 ranks, y.array: rank 0 has 23.4 at [0, 0], expected 6.726
Hint: The order is: all_gather, matmul with w, relu, matmul with v, reduce_scatter.
"""),
    WrongLines(11, "two_layers", "the weights are gathered", 0, {
        "whole, w)": "whole, all_gather(comm, tape, w))",
    }, """\
my_tape.py:16, called in line 76: ValueError: matmul: Input operand 1 has a mismatch in its core dimension 0, with gufunc signature (n?,k),(k,m?)->(n?,m?) (size 72 is different from 24)
Hint: Do not gather the weights: each rank multiplies all rows of x by its own part of w.
"""),
    WrongLines(11, "two_layers", "the results travel twice", 2.8, {
        "return reduce_scatter(comm, tape, matmul(tape, hidden, v))": "y = all_gather(comm, tape, reduce_scatter(comm, tape, matmul(tape, hidden, v)))\n    return reduce_scatter(comm, tape, matmul(tape, y, Value(np.eye(y.array.shape[1]) / comm.size)))",
    }, """\
my_tape.py:40, 3 ranks: right, but rank 0 sends 24,576 bytes, most in this Allgather: 12,288 are enough
Hint: One all_gather before the first layer and one reduce_scatter after the second are enough: nothing is sent between the layers.
"""),
    WrongLines(10, "route", "a result in the shape of x", 0, {
        "np.empty((len(x), w.shape[1]))": "np.empty_like(x)",
    }, """\
my_tokens.py:52: ValueError: shape mismatch: value array of shape (6,40) could not be broadcast to indexing result of shape (6,32)
Hint: w is not square, so results and tokens differ in length: begin with y = np.empty((len(x), w.shape[1])).
"""),
    WrongLines(12, "serve", "the workers in turn", 0, {
        "comm.recv()": "comm.recv(source=1 + _ % (comm.size - 1))",
    }, """\
my_async.py:12, 3 ranks: rank 0 returns [-8.2419 -6.8968 -4.1995], expected [-5.9398 -7.5902 -3.1392]; it was given [ 20. -26. 4.], 0.125, 6
Hint: The server takes the workers in turn, so all wait for the slowest. comm.recv() takes whoever comes first.
"""),
    WrongLines(12, "serve", "the old w", 0, {
        "comm.send(w,": "comm.send(w + lr * gradient,",
    }, """\
my_async.py:12, 3 ranks: rank 0 returns [-7.3603 -6.468 -3.4785], expected [-5.9398 -7.5902 -3.1392]; it was given [ 20. -26. 4.], 0.125, 6
Hint: The worker gets the old w: take the step first, and then answer.
"""),
    WrongLines(12, "serve", "too few gradients", 0, {
        "(comm.size - 1) * steps": "steps",
    }, """\
my_async.py:12: the server returns, but a worker has more gradients
Hint: There are (comm.size - 1) * steps gradients, and each needs an answer, also a worker's last one.
"""),
    WrongLines(12, "serve", "too many gradients", 0, {
        "(comm.size - 1)": "comm.size",
    }, """\
deadlock at 23.1 s: no rank can continue; nobody sends what a rank awaits from any rank
  rank 0: waiting in recv from any rank, any tag, called at my_async.py:9
  ranks 1, 2: ended
Hint: The workers have ended. Rank 0 is no worker: there are (comm.size - 1) * steps gradients.
"""),
    WrongLines(12, "serve", "the message is not unpacked", 0, {
        "worker, gradient =": "gradient =",
    }, """\
my_async.py:10: TypeError: can't multiply sequence by non-int of type 'float'
Hint: A message has two items: worker, gradient = comm.recv().
"""),
    WrongLines(12, "staleness", "its own push counts", 0, {
        "version + 1": "version",
    }, """\
my_async.py:21: staleness([1 2 2 1]) returns [0 1 1 3], expected [0 1 0 2]
Hint: A worker's own last push is in the w that it has got: do not count it.
"""),
    WrongLines(12, "serve_bounded", "less than the bound", 0, {
        "<= bound": "< bound",
    }, """\
my_async.py:37, 3 ranks: rank 0 returns [-7.1267 -7.5045 -3.8092], expected [-6.4841 -7.6327 -3.4836]; it was given [ 20. -26. 4.], 0.125, 6, 1
Hint: Workers wait one push too early: a lead of exactly `bound` is allowed.
"""),
    WrongLines(12, "serve_bounded", "the server counts as a worker", 0, {
        "range(1, comm.size)": "range(comm.size)",
    }, """\
deadlock at 6.02 s: no rank can continue; rank 1 waits for rank 0, which waits for no other rank
  rank 0: waiting in recv from any rank, any tag, called at my_async.py:29
  ranks 1, 2: waiting in recv from rank 0, any tag, as the check's worker
Hint: Check three things. The slowest is one of the workers, not rank 0, which never pushes. After each push, look at ALL waiting workers; a loop that removes from its own list skips some. Each gets the newest w.
"""),
    WrongLines(12, "serve_bounded", "no bound", 0, {
        "<= bound": "<= steps",
    }, """\
my_async.py:37, 3 ranks: rank 0 returns [-5.9398 -7.5902 -3.1392], expected [-6.4841 -7.6327 -3.4836]; it was given [ 20. -26. 4.], 0.125, 6, 1
Hint: No worker has waited. Hold back the answer while a worker is too far ahead of the slowest.
"""),
    WrongLines(12, "serve_bounded", "answered twice", 0, {
        "waiting.remove(worker)": "pass",
    }, """\
deadlock at 3.6 s: no rank can continue; rank 0 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in send of 151 bytes to rank 2, tag 0, called at my_async.py:35
  rank 1: waiting in recv from rank 0, any tag, as the check's worker
  rank 2: waiting in send of 155 bytes to rank 0, tag 0, as the check's worker
Hint: Only a worker that has pushed waits for w. Answer it only once.
"""),
    WrongLines(12, "average_pairs", "only one takes the mean", 0, {
        "/ 2": "/ 2 if comm.rank == a else w",
    }, """\
my_async.py:48, 3 ranks: rank 0 returns [ 1.75 -3.5 -8.75], expected [ 2.9375 -2.625 -8.1875]
Hint: Check two things. BOTH ranks of a pair take the mean of their present models. And they name the source: else a rank may get the message of a later meeting.
"""),
    WrongLines(12, "average_pairs", "both send first", 0, {
        "comm.Sendrecv(w, dest=partner, recvbuf=theirs, source=partner)": "comm.Send(w, partner); comm.Recv(theirs, partner)",
    }, """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 0
  rank 0: waiting in Send of 24 bytes to rank 1, tag 0, called at my_async.py:46
  ranks 1, 2: waiting in Send of 24 bytes to rank 0, tag 0, called at my_async.py:46
Hint: Both ranks of a pair send and receive at once, by Sendrecv. All others go on to the next pair.
"""),
    WrongLines(12, "serve", "polling", 0, {
        "worker, gradient =": "while not comm.iprobe(): pass\n        worker, gradient =",
    }, """\
my_async.py:9: uses comm.iprobe: here you may use Send, Recv, Sendrecv only
Hint: Polling takes time, and so may change the order of the pushes. Just call comm.recv(): it waits for the next.
"""),
    WrongLines(12, "average_pairs", "a mean without an axis", 0, {
        "(w + theirs) / 2": "np.mean([w, theirs])",
    }, """\
my_async.py:46: Exception: MPI_ERR_TRUNCATE: message truncated: recv of 8 bytes from rank 2, any tag: the message has 24 bytes, but the array has room for 8: rank 2 sends 3 x float64 (24 bytes) at my_async.py:46; rank 0 receives into 1 x float64 (8 bytes) at my_async.py:46
Hint: np.mean([w, theirs]) is a single number: give it axis=0.
"""),
    WrongLines(12, "average_pairs", "always the second", 0, {
        "b if comm.rank == a else a": "b",
    }, """\
deadlock at 3 us: no rank can continue; rank 0 waits for rank 1, which has ended
  ranks 0, 2: waiting in Sendrecv for recv of 24 bytes from rank 1, any tag, send of 24 bytes to rank 1, tag 0, called at my_async.py:46
  rank 1: ended
Hint: The partner is the OTHER rank of the pair, which may be its first or its second. And return only after the last pair.
"""),
    WrongLines(8, "metropolis", "no diagonal", 0, {
        " + np.diag(1 - weights.sum(axis=1))": "",
    }, """\
my_gossip.py:12: metropolis(3, [[0 1] [1 2]]) returns 0 at [0, 0], expected 0.6667
Hint: The diagonal is missing: a rank keeps 1 minus the rest of its row.
"""),
    WrongLines(8, "metropolis", "one direction", 0, {
        "weights[a, b] = weights[b, a] =": "weights[a, b] =",
    }, """\
my_gossip.py:12: metropolis(3, [[0 1] [1 2]]) returns 0 at [1, 0], expected 0.3333
Hint: An edge is listed once, but counts for both ends: set weights[b, a], too.
"""),
    WrongLines(8, "metropolis", "plain means", 0, {
        "weights[a, b] = weights[b, a] = 1 / (1 + max(degrees[a], degrees[b]))": "weights[a, b], weights[b, a] = 1 / (1 + degrees[a]), 1 / (1 + degrees[b])",
    }, """\
my_gossip.py:12: metropolis(3, [[0 1] [1 2]]) returns 0.5 at [0, 0], expected 0.6667
Hint: Each rank takes a plain mean here. Then the columns do not add up to 1, and ranks with many neighbours count too much. Take the larger of BOTH ends' numbers of neighbours.
"""),
    WrongLines(8, "metropolis", "the rank itself is not counted", 0, {
        "1 + max(": "max(",
    }, """\
my_gossip.py:12: metropolis(3, [[0 1] [1 2]]) returns 0.5 at [0, 0], expected 0.6667
Hint: Add 1 to the number of neighbours: the rank itself counts, too.
"""),
    WrongLines(8, "metropolis", "the smaller degree", 0, {
        "max(": "min(",
    }, """\
my_gossip.py:12: metropolis(3, [[0 1] [1 2]]) returns 0.5 at [0, 0], expected 0.6667
Hint: Take the larger number of neighbours. With the smaller one, a busy rank gives away more than it has.
"""),
    WrongLines(8, "rounds_needed", "signs count", 0, {
        "np.sort(np.abs(np.linalg.eigvalsh(weights)))": "np.linalg.eigvalsh(weights)",
    }, """\
my_gossip.py:18: rounds_needed([[0.075 0.025 0.675 0.225] [0.025 0.075 0.225 0.675] [0.675 0.225 0.075 0.025] [0.225 0.675 0.025 0.075]], 0.01) returns 7, expected 21
Hint: Sort the absolute values. Eigenvalues may come in any order, and one near -1 fades as slowly as one near 1.
"""),
    WrongLines(8, "rounds_needed", "the largest eigenvalue", 0, {
        "[-2]": "[-1]",
    }, """\
my_gossip.py:18: OverflowError: cannot convert float infinity to integer
Hint: The largest eigenvalue is 1: it belongs to the mean, which never fades. Take the second largest absolute value.
"""),
    WrongLines(8, "rounds_needed", "rounded down", 0, {
        "np.ceil": "",
    }, """\
my_gossip.py:18: rounds_needed([[0.75 0.25] [0.25 0.75]], 0.01) returns 6, expected 7
Hint: After so many rounds a little too much is left: round up.
"""),
    WrongLines(8, "rounds_needed", "the gap for the eigenvalue", 0, {
        "np.log(second)": "np.log(1 - second)",
    }, """\
my_gossip.py:18: rounds_needed([[0.075 0.025 0.675 0.225] [0.025 0.075 0.225 0.675] [0.675 0.225 0.075 0.025] [0.225 0.675 0.025 0.075]], 0.01) returns 3, expected 21
Hint: Each round leaves the share s, the second largest absolute value of the eigenvalues. Find the smallest k with s ** k <= error.
"""),
    WrongLines(8, "push_sum", "no division", 0, {
        "own[0] / own[1]": "own[0]",
    }, """\
my_gossip.py:30, 3 ranks: rank 0 returns 23.0455, expected 22.9746; it was given 26., [1 2], [2], 4
Hint: x alone piles up at ranks that hear many others: return x / weight.
"""),
    WrongLines(8, "push_sum", "all is kept", 0, {
        "own = share +": "own = own +",
    }, """\
my_gossip.py:30, 3 ranks: rank 0 returns 23.3916, expected 22.9746; it was given 26., [1 2], [2], 4
Hint: The sum over all ranks grows here: a rank keeps only its own share.
"""),
    WrongLines(8, "push_sum", "split by those heard", 0, {
        "len(to)": "len(heard)",
    }, """\
my_gossip.py:30, 3 ranks: rank 0 returns 23.7259, expected 22.9746; it was given 26., [1 2], [2], 4
Hint: Split by the ranks that you send to: into len(to) + 1 shares.
"""),
    WrongLines(8, "push_sum", "no share is kept", 0, {
        "(len(to) + 1)": "len(to)",
        "share + sum": "sum",
    }, """\
my_gossip.py:25: ZeroDivisionError: division by zero
Hint: A rank keeps a share, too: there are len(to) + 1.
"""),
    WrongLines(8, "push_sum", "blocking sends", 0, {
        "[comm.isend(share, dest=peer) for peer in to]": "[comm.send(share, dest=peer) for peer in to][:0]",
    }, """\
deadlock at 0 s: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in send of 143 bytes to rank 1, tag 0, called at my_gossip.py:26
  rank 1: waiting in send of 143 bytes to rank 2, tag 0, called at my_gossip.py:26
  rank 2: waiting in send of 143 bytes to rank 0, tag 0, called at my_gossip.py:26
Hint: comm.send may wait for its receiver. Start all sends with comm.isend, then receive from each rank in `heard`, and then wait for the sends.
"""),
    WrongLines(8, "robust_push_sum", "shares, not totals", 0, {
        "sent = sent + own": "sent = own",
        " - seen[peer]": "",
    }, """\
my_gossip.py:48, 3 ranks: rank 0 returns 22.8017, expected 22.9455
Hint: A lost share is gone for ever here. Send the total of all shares so far, and remember the last total that has ARRIVED from each rank.
"""),
    WrongLines(8, "robust_push_sum", "whole totals are added", 0, {
        " - seen[peer]": "",
    }, """\
my_gossip.py:48, 3 ranks: rank 0 returns 22.8625, expected 22.9455
Hint: Old shares count again and again. Add only what is new: the total, minus the last one that has arrived.
"""),
    WrongLines(8, "robust_push_sum", "a lost total is remembered", 0, {
        "    seen[peer] = total": "seen[peer] = total",
    }, """\
my_gossip.py:48, 3 ranks: rank 0 returns 22.8017, expected 22.9455
Hint: A lost share is gone for ever here. Send the total of all shares so far, and remember the last total that has ARRIVED from each rank.
"""),
    WrongLines(8, "robust_push_sum", "lost messages are used", 0, {
        "if has_arrived": "if True",
    }, """\
my_gossip.py:48, 3 ranks: rank 0 returns 22.9961, expected 22.9455
Hint: This uses the lost messages, too: look at arrives[round][k].
"""),
    WrongLines(8, "robust_push_sum", "lost messages are not received", 0, {
        "total = comm.recv(source=peer)": "total = comm.recv(source=peer) if has_arrived else 0",
    }, """\
deadlock at 9.07 us: no rank can continue; rank 0 waits for rank 1, rank 1 waits for rank 2, rank 2 waits for rank 0
  rank 0: waiting in send of 143 bytes to rank 1, tag 0, called at my_gossip.py:47
  rank 1: waiting in send of 143 bytes to rank 2, tag 0, called at my_gossip.py:47
  rank 2: waiting in send of 143 bytes to rank 0, tag 0, called at my_gossip.py:47
Hint: Receive the lost messages, too, but do not use them. comm.send may wait for its receiver. Start all sends with comm.isend, then receive from each rank in `heard`, and then wait for the sends.
"""),
    WrongLines(8, "tracking", "y is not mixed", 0, {
        "y = weights @ y": "y = y",
    }, """\
my_gossip.py:60: tracking([[0.75 0.25] [0.25 0.75]], [0. 8.], 0.5, 2) returns [1.75 4.25], expected [2.25 3.75]
Hint: Each rank follows its own gradient here, so the models stay apart. Mix y, too: weights @ y.
"""),
    WrongLines(8, "tracking", "y begins as 0", 0, {
        "y = gradient": "y = 0 * gradient",
    }, """\
my_gossip.py:60: tracking([[0.75 0.25] [0.25 0.75]], [0. 8.], 0.5, 2) returns [0. 0.], expected [2.25 3.75]
Hint: y must begin as the first gradient, or its mean is never right.
"""),
    WrongLines(8, "tracking", "the old gradient stays", 0, {
        " - before": "",
    }, """\
my_gossip.py:60: tracking([[0.75 0.25] [0.25 0.75]], [0. 8.], 0.5, 2) returns [3.25 6.75], expected [2.25 3.75]
Hint: y piles up all gradients: add the new one, and subtract the one before.
"""),
    WrongLines(8, "tracking", "a star for the product", 0, {
        "weights @ (x": "weights * (x",
    }, """\
my_gossip.py:60: tracking([[0.75 0.25] [0.25 0.75]], [0. 8.], 0.5, 2) returns an array of shape 2 x 2, expected 2
Hint: Check three things. weights @ x mixes; weights * x does not. x moves by the old y. The change of the gradient is the one at the new x, minus the one at the old x.
"""),
    WrongLines(8, "tracking", "plain dpsgd", 0, {
        "lr * y": "lr * gradient",
    }, """\
my_gossip.py:60: tracking([[0.75 0.25] [0.25 0.75]], [0. 8.], 0.5, 2) returns [1.75 4.25], expected [2.25 3.75]
Hint: Each rank follows its own gradient here, so the models stay apart. Mix y, too: weights @ y.
"""),
)  # fmt: skip
