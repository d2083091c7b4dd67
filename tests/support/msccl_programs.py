"""Files of MSCCL without mpitrain: random ones that are right, and GPUs that run a file as MSCCL's interpreter does."""

from collections import defaultdict, deque
from itertools import count
from random import Random
from xml.etree import ElementTree

import numpy as np

COLLECTIVES = ("allreduce", "reduce_scatter", "allgather", "bcast", "reduce", "gather", "scatter", "alltoall")
FIELDS = ("s", "type", "srcbuf", "srcoff", "dstbuf", "dstoff", "cnt", "depid", "deps", "hasdep")


def buffers(collective, size, chunks, is_root):
    """Return the chunks of a rank's input and output."""
    given = chunks // size if collective in ("allgather", "gather") else chunks
    wanted = chunks // size if collective in ("reduce_scatter", "scatter") else chunks
    return (
        given * (is_root or collective not in ("bcast", "scatter")),
        wanted * (is_root or collective not in ("reduce", "gather")),
    )


def promised(collective, inputs, rank, root):
    """Return a rank's output by NumPy; None if it has none."""
    size = len(inputs)
    if (collective in ("reduce", "gather") and rank != root) or (collective, rank) == ("exscan", 0):
        return None
    return {
        "allreduce": lambda: sum(inputs),
        "reduce": lambda: sum(inputs),
        "reduce_scatter": lambda: np.split(sum(inputs), size)[rank],
        "allgather": lambda: np.concatenate(inputs),
        "gather": lambda: np.concatenate(inputs),
        "bcast": lambda: inputs[root],
        "scatter": lambda: np.split(inputs[root], size)[rank],
        "alltoall": lambda: np.concatenate([np.split(given, size)[rank] for given in inputs]),
        "scan": lambda: sum(inputs[: rank + 1]),
        "exscan": lambda: sum(inputs[:rank]),
    }[collective]()


def runs_right(text, collective, root=0, seed=0, buffered=True):
    """Return True if all thread blocks end, in a random order, with the right outputs. A chunk is one number.

    Unless `buffered`, a send is done only once its message has been received.
    """
    algo, chance, numbers = ElementTree.fromstring(text), Random(seed), np.random.default_rng(seed)
    size, chunks = int(algo.get("ngpus")), int(algo.get("nchunksperloop"))
    if algo.get("coll") in ("gather", "scatter"):  # RCCL divides the count of one rank by it
        chunks *= size
    inputs, outputs, blocks, wires, flags = [], [], [], defaultdict(deque), defaultdict(lambda: -1)

    def block(rank, tb, memory):
        def at(end):
            first = int(step.get(f"{end}off"))
            return memory[step.get(f"{end}buf")][first : first + int(step.get("cnt"))]

        incoming = wires[int(tb.get("recv")), rank, tb.get("chan")]
        outgoing = wires[rank, int(tb.get("send")), tb.get("chan")]
        for number, step in enumerate(tb):
            kind = step.get("type")
            while step.get("depid") != "-1" and flags[rank, step.get("depid")] < int(step.get("deps")):
                yield False
            if kind == "nop":
                continue
            while kind not in ("s", "cpy", "re") and not incoming:
                yield False
            value = at("src").copy() if kind in ("s", "cpy", "re") else incoming.popleft()
            value = value + (at("src") if kind.startswith("rr") else at("dst") if kind == "re" else 0)
            if kind not in ("s", "rrs"):
                at("dst")[:] = value
            if kind.endswith("s"):
                outgoing.append(value)
                yield True
                while outgoing and not buffered:
                    yield False
            if step.get("hasdep") == "1":
                flags[rank, tb.get("id")] = number
            yield True

    for rank, gpu in enumerate(sorted(algo, key=lambda gpu: int(gpu.get("id")))):
        lengths = (*buffers(collective, size, chunks, rank == root), int(gpu.get("s_chunks")))
        memory = {name: numbers.integers(1 << 40, size=length) for name, length in zip("ios", lengths, strict=True)}
        if algo.get("inplace") == "1":
            whole = numbers.integers(1 << 40, size=chunks)
            for name in "io":
                memory[name] = np.split(whole, size)[rank] if 0 < len(memory[name]) < chunks else whole
        inputs.append(memory["i"].copy())
        outputs.append(memory["o"])
        blocks += [block(rank, tb, memory) for tb in gpu]
    waiting = []
    while blocks:
        one = blocks.pop(chance.randrange(len(blocks)))
        moved = next(one, None)
        waiting += [one] * (moved is not None)
        if moved is not False:
            blocks, waiting = blocks + waiting, []
    wanted = [promised(collective, inputs, rank, root) for rank in range(size)]
    return not waiting and all(a is None or np.array_equal(a, b) for a, b in zip(wanted, outputs, strict=True))


class Writer:
    """Takes instructions in an order in which they are right, and lets each wait for those that used its chunks."""

    def __init__(self, size, width, chance):
        self.width, self.chance, self.channels = width, chance, count(2)
        self.blocks = [{} for _ in range(size)]
        self.users, self.scratch, self.free = defaultdict(list), [0] * size, [[] for _ in range(size)]

    def spare(self, rank):
        """Return a place in scratch, which may have held any other chunks before."""
        if not self.free[rank]:
            self.free[rank].append((rank, "s", self.scratch[rank]))
            self.scratch[rank] += self.width
        return self.free[rank].pop(self.chance.randrange(len(self.free[rank])))

    def release(self, *places):
        for place in places:
            self.free[place[0]] += [place] * (place[1] == "s")

    def add(self, kind, source, target, send=-1, recv=-1, channel=0):
        rank = source[0]
        number, steps = self.blocks[rank].setdefault((send, recv, channel), (len(self.blocks[rank]), []))
        waits = [other for place in {source: 0, target: 0} for other in self.users[place][-1:] if other[0] != number]
        for other in waits[1:]:
            steps.append(["nop", "i", -1, "o", -1, 0, *other, 0])
        steps.append([kind, *source[1:], *target[1:], self.width, *(waits[0] if waits else (-1, -1)), 1])
        for place in (source, target):
            self.users[place].append((number, len(steps) - 1))

    def move(self, source, target, term=None, via=None):
        """Let `target` be `source`, plus the `term` of its own rank. `via` is the (type, source, target) between."""
        if source[0] == target[0]:
            self.add("cpy", source, target)
            return
        channel, last = next(self.channels) if via else self.chance.randrange(2), via[1] if via else source
        self.add("s", source, source, send=(via[1] if via else target)[0], channel=channel)
        if via:
            self.add(*via, send=target[0], recv=source[0], channel=channel)
        self.add("rrc" if term else "r", term or target, target, recv=last[0], channel=channel)

    def total(self, terms):
        """Add the terms, one of each rank, in a random tree. Return where the sum is."""
        while len(terms) > 1:
            self.chance.shuffle(terms)
            source, own, via = terms.pop(), terms.pop(), None
            if terms and self.chance.random() < 0.5:
                via = self.chance.choice(("rrs", "rrcs")), terms[-1], terms.pop()
            target = self.chance.choice((own, self.spare(own[0])))
            if target != own and self.chance.random() < 0.6:
                self.move(source, target, via=via)
                own, target = self.chance.sample((own, target), 2)
                self.add("re", own, target)
            else:
                self.move(source, target, own, via)
            self.release(source, *[own] * (own != target))
            terms.append(target)
        return terms[0]

    def spread(self, source, targets):
        """Copy to all targets, in a random tree, partly through the scratch of other ranks."""
        holders = [source]
        for target in self.chance.sample(targets, len(targets)):
            start, via = self.chance.choice(holders), None
            others = [rank for rank in range(len(self.blocks)) if rank not in (start[0], target[0])]
            if others and start[0] != target[0] and self.chance.random() < 0.4:
                holders.append(self.spare(self.chance.choice(others)))
                via = "rcs", holders[-1], holders[-1]
            self.move(start, target, via=via)
            holders.append(target)
        self.release(*holders)


def random_file(collective, size, seed):
    """Return the text of a right file and its root. It has every type of instruction, and blocks of several chunks."""
    chance = Random(f"{collective} {size} {seed}")
    root, width, units = chance.randrange(size), chance.randint(1, 2), chance.randint(1, 2)
    in_place = collective in ("allreduce", "reduce_scatter", "allgather") and chance.random() < 0.5
    writer, block, ranks = Writer(size, width, chance), width * units, range(size)

    def place(rank, name, chunk):
        if in_place:
            return rank, "o" if collective == "allgather" else "i", chunk
        is_block = buffers(collective, size, size * block, True)[name == "o"] < size * block
        return rank, name, chunk % block if is_block else chunk

    for chunk in range(0, size * block, width):
        owner = chunk // block
        if collective == "alltoall":
            for rank in ranks:
                writer.spread((rank, "i", chunk), [(owner, "o", rank * block + chunk % block)])
            continue
        givers = {"allgather": [owner], "gather": [owner], "bcast": [root], "scatter": [root]}.get(collective, ranks)
        takers = {"reduce_scatter": [owner], "scatter": [owner], "reduce": [root], "gather": [root]}
        whole = writer.total([place(rank, "i", chunk) for rank in givers])
        writer.spread(whole, [place(rank, "o", chunk) for rank in takers.get(collective, ranks)])
    coll = {"bcast": "broadcast", "gather": "custom", "scatter": "custom"}.get(collective, collective)
    lines = [f'<algo coll="{coll}" ngpus="{size}" nchunksperloop="{size * block}" inplace="{int(in_place)}">']
    for rank in ranks:
        given, wanted = buffers(collective, size, size * block, rank == root)
        lines.append(f'<gpu id="{rank}" i_chunks="{given}" o_chunks="{wanted}" s_chunks="{writer.scratch[rank]}">')
        for (send, recv, channel), (number, steps) in writer.blocks[rank].items():
            lines.append(f'<tb id="{number}" send="{send}" recv="{recv}" chan="{channel}">')
            for index, step in enumerate(steps):
                fields = (f'{name}="{value}"' for name, value in zip(FIELDS, (index, *step), strict=True))
                lines.append(f"<step {' '.join(fields)}/>")
            lines.append("</tb>")
        lines.append("</gpu>")
    return "\n".join([*lines, "</algo>"]), root
