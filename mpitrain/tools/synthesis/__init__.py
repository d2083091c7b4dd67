"""Make an allgather, a reduce-scatter or an allreduce for one network, without a solver."""
