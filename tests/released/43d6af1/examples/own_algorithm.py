"""An allreduce of one's own, in a program of one's own. docs/guides/write-your-own-algorithm.md continues from here.

python examples/own_algorithm.py                                   one process, needs no MPI
mpitrain run -n 4 examples/own_algorithm.py                        four ranks

The commands take the same file:

mpitrain prove --algorithm examples/own_algorithm.py               is it right, and what does it cost?
mpitrain draw --algorithm examples/own_algorithm.py                who sends what to whom?
mpitrain run -n 4 bench --algorithm examples/own_algorithm.py      how fast is it?
mpitrain run -n 4 train --algorithm examples/own_algorithm.py      trains a network with it
"""

import numpy as np

import mpitrain
from mpitrain.collectives.algorithm import collective, whole
from mpitrain.collectives.steps import Copy, Reduce, Send, Step


@collective("allreduce", chunks=whole)
def there_and_back(rank, size):
    """Sums travel up the line of ranks, the total travels back down: simple, and slow for many ranks."""
    if rank > 0:
        yield Step(recv=[Reduce(rank - 1, 0)])
    if rank < size - 1:
        yield Step(send=[Send(rank + 1, 0)])
        yield Step(recv=[Copy(rank + 1, 0)])
    if rank > 0:
        yield Step(send=[Send(rank - 1, 0)])


def main():
    with mpitrain.init() as world:
        numbers = np.full(5, world.rank + 1.0)
        world.allreduce(numbers, algorithm=there_and_back)  # proved before it runs for the first time
        if world.rank == 0:
            print(f"ranks: {world.size}, sum: {numbers}")


if __name__ == "__main__":
    main()
