"""`mpitrain prove`: prove the catalogue's algorithms, and what their cards say, at every size up to one."""

import time
from typing import Annotated

from cyclopts import Parameter

from mpitrain.cli.arguments import Ranks, algorithms, asked_for, check_ranks, own_size, ranks_for, with_steps
from mpitrain.collectives.catalogue import CATALOGUE, collectives_of, listed, near, own_file
from mpitrain.collectives.graphs import graph_of
from mpitrain.collectives.schedule import spell
from mpitrain.collectives.step_table import table_of
from mpitrain.errors import ScheduleError, UsageError


def prove(
    collective: str | None = None,
    *others: Annotated[str, Parameter(group="Parameters")],
    algorithm: str | None = None,
    topology: str | None = None,
    ranks: Ranks | None = None,
) -> None:
    """Prove that algorithms are correct, and that they cost what their descriptions say.

    For every number of ranks from 1 to --ranks, and every root: each contribution arrives exactly once, every rank ends
    with what the collective promises, and no rank waits for ever, even if every send waits for its receiver.

    Parameters
    ----------
    collective
        allreduce, reduce_scatter, allgather, bcast, reduce, gather, scatter, alltoall, scan, exscan, barrier or gossip.
        Default: all.
    others
        Algorithms, as in `prove ring tree`. You may omit the collective before them.
    algorithm
        An algorithm of the collective, or a file with your own: my_ring.py, my_ring.py:my_allreduce, or MSCCL's
        ring.xml. Default: all.
    topology
        The graph of a gossip: a name such as base(2), or a file with edges or a matrix.
    ranks
        The largest number of ranks. Default: 16. An XML file is proved for its own number, and its own root;
        an algorithm with sides=4+4 for the 16 ranks of that torus.
    """
    from mpitrain.analysis import card
    from mpitrain.analysis.card import measured
    from mpitrain.analysis.consensus import apart_in, periodic_in
    from mpitrain.analysis.prove import applicable, shown, with_sizes
    from mpitrain.analysis.prove import prove as proved

    families = asked_for([collective, *others], algorithm, topology, everywhere=True)
    if None in families and (algorithm := families[None]) is not None:
        if not all(own_file(name) or collectives_of(name) for name in listed(algorithm)):
            names = {name for family in CATALOGUE.values() for name in family}
            raise UsageError(f"no algorithm {algorithm!r}: expected {near(algorithm, names)}")
        families = asked_for([algorithm], None, everywhere=True)
    for family, named in (dict.fromkeys(CATALOGUE) if None in families else families).items():
        assert family is not None
        for asked in algorithms(family, named).values():
            found = with_steps(asked, "prove")
            began = time.perf_counter()
            table, most = table_of(found), ranks_for([found], ranks, 16)
            only, is_graph = own_size(found), graph_of(found) is not None
            check_ranks(most, max(256, (only or 0) if table or is_graph else 0))
            if only and only > most and not (table or is_graph):
                raise UsageError(f"--ranks {most}: expected {only}, the product of the sides of {found}")
            sizes = applicable(found, range(1, most + 1) if only is None else [most if is_graph else min(most, only)])
            proofs = []
            for schedule in [table.schedule] if table else (one for size in sizes for one in found.schedules(size)):
                try:
                    proofs.append(proved(schedule))
                except ScheduleError as error:
                    raise with_sizes(error, schedule) from None
                card.check(schedule, proofs[-1])
            seconds = time.perf_counter() - began
            roots = "" if not found.rooted else f", root {table.root}" if table else ", all roots"
            print(f"{found!s:34} proved at sizes {shown(sizes)}{roots} ({seconds:.2f} s)")
            if family == "gossip" and (apart := [size for size in sizes if apart_in(found, size)]):
                print(f"    but at sizes {shown(apart)} some ranks never hear of others")
            if family == "gossip" and (swinging := [size for size in sizes if periodic_in(found, size)]):
                print(f"    but at sizes {shown(swinging)} it is periodic, so the ranks never agree")
            claims = card.claims(found)
            if only and not claims.keys() >= set(card.LINES):  # one size shows no formula
                claims = {name: card.spelled(name, cost) for name, cost in card.costs(proofs[0]).items()} | claims
            elif not claims.keys() >= set(card.LINES):
                missing = ", ".join(line for line in card.LINES if line not in claims)
                lacks = f"its summary of costs lacks {missing}" if claims else "it has no summary of costs yet"
                chosen = "".join(f", with {name}={spell(value)}" for name, value in found.parameters)
                print(f"    {lacks}: a guess for the docstring, which fits these sizes{chosen}; -n tries more\n")
                claims = measured(proofs) | claims
            claims["alike"] = "yes" if all(proof.alike for proof in proofs) else "no"
            claims["order"] = "rank" if all(proof.ordered for proof in proofs) else "any"
            for name, claim in claims.items():
                print(f"    {name:9}  {claim}")
    print(f"\n{card.NAMES}")
    print(
        "alike: do all ranks get exactly the same bits? "
        "order: rank = data are added in the order of the ranks, any = in some other order"
    )
