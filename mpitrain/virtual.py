"""Virtual ranks: the same program on hundreds of them, in one process.

Each rank calls your function with its world:

    from mpitrain import virtual

    def main(world):
        return world.allreduce(np.ones(3))[0]

    virtual.run(main, ranks=64, network="cluster").results

The results come in rank order:

    >>> mpitrain.virtual.run(lambda world: world.allreduce(np.ones(1))[0], ranks=8).results[0]
    np.float64(8.0)
"""

from mpitrain.engines.perfetto import write_trace
from mpitrain.engines.virtual.dry_run import simulate
from mpitrain.engines.virtual.run import Outcome, run
from mpitrain.errors import Deadlock, RankFailed
from mpitrain.interconnect import Fault, Network, Straggler

__all__ = ["Deadlock", "Fault", "Network", "Outcome", "RankFailed", "Straggler", "run", "simulate", "write_trace"]
