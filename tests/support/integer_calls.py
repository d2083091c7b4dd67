"""Calls of worlds and communicators whose integers all pass through `n`: `int`, or a type of NumPy.

The numbers fit into 8 bits, but their sums and products do not. Each function returns the text of its results, which
also shows the types.
"""

import numpy as np

INTEGERS = (np.int8, np.uint8, np.uint64, np.int32, np.int64)


def of_world(world, n):
    rank, size, last = world.rank, world.size, n(world.size - 1)
    after, before = n((rank + 1) % size), n((rank - 1) % size)
    lengths = [100 + other for other in range(size)]
    found = []
    for counts in ([*map(n, lengths)], np.array(lengths, n), tuple(map(n, lengths))) * 2:  # again from the cache
        whole, own = np.arange(sum(lengths)) + 1.0 * rank, np.full(lengths[rank], 1.0 * rank)
        found += [
            world.allgather(whole.copy(), counts),
            world.reduce_scatter(whole.copy(), counts=counts),
            world.gather(own, root=last, counts=counts),
            world.start_scatter(whole, own.copy(), last, counts).wait(),
            world.alltoall(whole, None, counts, np.full(size, lengths[rank], n)),
            world.reduce(whole.copy(), root=last),
            world.gossip(whole.copy(), n(127)),
        ]
    plan = world.plan("gather", own, root=last, counts=counts)
    found += [plan.run(), plan.operation, world.explain("allreduce", n(100)), world.empty(n(100)).shape]
    plan.free()
    sending = world.start_send(own, after, n(127))
    while world.probe(before, n(127)) is None:
        world.sleep(1e-4)
    found.append(world.probe(before, n(127)))
    receiving = world.start_recv(np.zeros(200), before, n(127))
    found += [receiving.wait(), receiving.envelope, sending.wait()]
    part = world.split(n(127 - rank % 2), n(100 - rank))
    found += [part.rank, part.size, part.allreduce(np.ones(1))]
    part.close()
    window = world.window(n(127), "float64")
    window.put(np.full(7, rank + 1.0), after, n(120))
    window.accumulate(np.ones(7), after, n(100))
    found.append(window.fetch_add(n(100), after, n(90)))
    window.flush(after)
    world.barrier()
    window.get(got := np.zeros(40), after, n(87))
    window.flush()
    window.free()
    return text_of([*found, got])


def of_communicator(comm, n):
    from mpi4py import MPI

    rank, size, last = comm.rank, comm.size, n(comm.size - 1)
    after, before = n((rank + 1) % size), n((rank - 1) % size)
    lengths = [100 + other for other in range(size)]
    own, whole = np.full(lengths[rank], 1.0 * rank), np.zeros(sum(lengths))
    found = []
    for counts in ([*map(n, lengths)], np.array(lengths, n)) * 2:
        comm.Allgatherv(own, [whole, counts])
        comm.Gatherv(own, [whole, counts], last)
        comm.Reduce_scatter(whole, own, counts)
        comm.Scatterv([whole, counts], own, last)
        comm.Ibcast([whole, n(100), MPI.DOUBLE], last).Wait()
        comm.Reduce([whole, (n(100), n(0)), MPI.DOUBLE], [own, n(100), MPI.DOUBLE], root=last)
        found += [own.copy(), whole.copy()]
    comm.Gather(own[:100], whole[: 100 * size], last)
    comm.Scatter(whole[: 100 * size], own[:100], last)
    found += [own.copy(), comm.bcast(rank, last), comm.gather(rank, last), comm.reduce(rank, root=last)]
    found.append(comm.scatter(lengths, last))
    status = MPI.Status()
    comm.Sendrecv([own, n(100), MPI.DOUBLE], after, n(127), [whole, n(100), MPI.DOUBLE], before, n(127), status)
    found += [whole, status.source, status.tag, comm.sendrecv(rank, after, n(127), None, before, n(127))]
    receiving = comm.irecv(n(127), before, n(5))
    comm.send(rank, after, n(5))
    found += [receiving.wait(), comm.explain("allreduce", n(100)), comm.empty(n(100)).shape]
    part = comm.Split(n(127 - rank % 2), n(100 - rank))
    grid, line = comm.Create_cart([n(size), n(1)], [n(1), n(0)]), comm.Create_cart(np.array([size], n))
    graph = comm.Create_graph([n(other + 1) for other in range(size)], np.arange(size, dtype=n))
    ring = comm.Create_dist_graph_adjacent([before], [after], [n(3)], [n(3)])
    edges = comm.Create_dist_graph([n(rank)], [n(1)], [after], [n(2)])
    row = grid.Sub([n(1), n(0)])
    found += [part.rank, grid.topo, line.topo, row.topo, graph.topo, graph.Get_neighbors(last)]
    found += [grid.Shift(n(0), n(127)), line.Shift(n(0), n(1)), grid.Get_coords(last), line.Get_cart_rank([last])]
    found += [ring.Get_dist_neighbors(), edges.Get_dist_neighbors(), ring.neighbor_allgather(rank)]
    found.append(comm.Get_group().Incl([last]).Translate_ranks([n(0)], comm.Get_group()))
    for made in (part, grid, line, graph, ring, edges, row):
        made.Free()
    return text_of(found)


def text_of(results):
    return [repr(one.tolist() if isinstance(one, np.ndarray) else one) for one in results]
