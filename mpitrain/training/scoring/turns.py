"""All ranks compute numbered results in turns, and rank 0 consumes them in order.

After each turn the ranks agree that none has failed. Then rank 0 receives their results one rank at a time, so its
memory does not grow with the number of ranks. The other ranks pay two small allreduces and one message a turn.
"""

import pickle
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from typing import Any

import numpy as np

from mpitrain.engines.agreement import TREE, agreed
from mpitrain.errors import UsageError
from mpitrain.training.bar import Bar
from mpitrain.world import World

TAG = 7919
"""The tag of messages with results. It keeps them apart from a program's messages with the default tag."""

Results = Mapping[int, Any]
Consume = Callable[[Iterator[Any]], object]


def in_order(world: World, turns: Iterator[Results], total: int, consume: Consume, title: str, progress: str) -> None:
    """Advance `turns` until the ranks have made results 0 to `total` - 1; consume them in order. Collective.

    Args:
        consume: Is called on rank 0, with an iterator over the results.
        title: The title of the progress bar.
        progress: The value of --progress.

    Raises:
        UsageError: On all ranks, if a turn has raised it on any, or `consume` has.
    """
    faults: list[UsageError] = []

    def checked(own: Results) -> Results:
        if faults:
            raise faults[0]
        return own

    def results() -> Iterator[Any]:
        waiting, due, done = dict[int, Any](), 0, 0
        with closing(Bar(title, total, progress if world.rank == 0 else "none")) as bar:
            while done < total:
                own = agreed(world, lambda: checked(next(turns, {})))
                done += int(world.allreduce(np.array([len(own)]))[0])
                for arrived in _at_first_rank(world, own):
                    waiting |= arrived
                    while due in waiting:
                        yield waiting.pop(due)
                        due += 1
                bar.show(done)

    every = results()
    try:
        if world.rank == 0:
            consume(every)
    except UsageError as error:
        if error.agreed:
            raise
        faults.append(error)
    deque(every, maxlen=0)  # here the other ranks work, and rank 0 tells them of its fault
    agreed(world, lambda: checked({}))


def _at_first_rank(world: World, own: Results) -> Iterator[Results]:
    """Yield the results of each rank on rank 0, and nothing on the others. Collective."""
    message = np.frombuffer(pickle.dumps(own) if own and world.rank else b"", np.uint8)
    sizes = world.gather(np.array([message.size]), algorithm=TREE)
    if sizes is None:
        if message.size:
            world.send(message, 0, TAG)
        return
    yield own
    for rank in np.flatnonzero(sizes).tolist():
        yield pickle.loads(world.recv(np.empty(int(sizes.flat[rank]), np.uint8), rank, TAG))
