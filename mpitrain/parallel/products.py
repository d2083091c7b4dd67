"""Inner products of vectors that all replicas have, whole or in shards: any number of them in one allreduce."""

import numpy as np

from mpitrain.data import share
from mpitrain.optim.products import Factors, from_digits, inner_products, product_digits
from mpitrain.world import World


def sum_products(
    world: World, loss: float, factors: Factors, *, is_sharded: bool, exact: bool, peers: World | None = None
) -> tuple[float, list[np.ndarray]]:
    """Return rank 0's `loss`, and the inner products of each pair of `factors`: the same bits on all ranks. Collective.

    Of whole vectors each rank takes a share, since processors of different kinds round differently. If the sums are
    `exact`, their bits do not depend on the number of ranks either. `peers` hold the same shard, and take the
    sums of the first.
    """
    count = len(factors[0][1])
    own = range(count) if is_sharded else share(count, world.rank, world.size)
    columns, multiply = slice(own.start, own.stop), product_digits if exact else inner_products
    sums = np.concatenate([multiply(rows[:, columns], vector[columns]) for rows, vector in factors])
    world.compute(flops=2 * len(sums) * len(own))
    first = np.array([loss if world.rank == 0 else 0.0]).view(sums.dtype)
    message = world.allreduce(np.concatenate([first, sums.ravel()]))
    message = message if peers is None else peers.bcast(message)
    sums = from_digits(message[1:].reshape(sums.shape)) if exact else message[1:]
    return float(message[:1].view(np.float64)[0]), np.split(sums, np.cumsum([len(rows) for rows, _ in factors])[:-1])
