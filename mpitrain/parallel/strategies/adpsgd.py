"""AD-PSGD: each rank trains at its own pace, and two models become their mean without that anybody waits for others.

    rank 0   gradient ....... | mean with 1 | gradient ....... | mean with 3 |
    rank 1   gradient .............................. | gradient ......................

Ranks with an even number look for a partner among the odd ones, as in the paper. An odd rank learns on a copy of its
model, since others may change the model meanwhile; when it is ready, it adds to the model what it has learnt. A lock
guards that model.

    Lian, Zhang, Zhang and Liu, Asynchronous decentralized parallel stochastic gradient descent, ICML 2018
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from mpitrain.base.array import Array, assign, namespace
from mpitrain.base.scalars import generator_of
from mpitrain.collectives.catalogue import GraphLike
from mpitrain.collectives.graph_weights import tree_from
from mpitrain.errors import UsageError
from mpitrain.nn.layout import Layout
from mpitrain.ops.flat import tiles_of
from mpitrain.parallel.strategies.own_models import OwnModels
from mpitrain.parallel.strategies.strategy import wide
from mpitrain.parallel.tickets import Locks
from mpitrain.parallel.update import Update
from mpitrain.world import World

PIECES = 16
PIECE = 1 << 14
"""The most pieces in which a model travels between nodes, and the fewest numbers in one: each costs a round trip."""


class ADPSGD(OwnModels):
    """Asynchronous decentralised SGD (AD-PSGD): pairs of ranks average their models, and no rank waits for the rest.

    A rank looks for a partner after `every` steps of its own: any of the other side, or its neighbours in a `graph`.
    """

    own_pace = True
    algorithms = "pairwise means"
    why = "each rank at its own pace"

    def __init__(
        self,
        world: World,
        layout: Layout,
        updating: Callable[..., Update],
        *,
        every: int = 1,
        graph: GraphLike = "",
        seed: int = 0,
        dtype: Any = np.float32,
        **options: Any,
    ):
        super().__init__(world, layout, updating, seed=seed, dtype=dtype, **options)
        self.every = every
        self.is_passive = world.rank % 2 == 1
        self.neighbours: Sequence[int] = range(1, world.size, 2)
        if graph:
            self._take_graph(graph)
        self.window = world._window_of_some(layout.count, wide(dtype), True)  # a passive rank's model, for the others
        self.locks = Locks(world)
        self.before = self.masters.copy()  # of a passive rank: its model as it last saw it in the window
        self._partners = generator_of(seed, world.rank)
        self._steps = 0
        self._show()

    def _take_graph(self, graph: GraphLike) -> None:
        """Let the ranks at an odd distance from rank 0 be the passive ones. Each edge must have one at one end."""
        from mpitrain.analysis.consensus import checked_graph, links_of

        found = checked_graph(graph, self.world.size, means=False)
        links = links_of(found, self.world.size, "adpsgd")
        is_passive = {0: True}
        for rank, parent in tree_from(0, links).items():
            is_passive[rank] = not is_passive[parent]
        if edge := next((f"{a} {b}" for a in is_passive for b in links[a] if is_passive[a] == is_passive[b]), ""):
            raise UsageError(
                f"adpsgd(graph={found.name}): the edge {edge} closes an odd cycle: expected a bipartite graph, "
                f"such as chain, star, or ring on an even number of ranks",
                agreed=True,
            )
        self.graph_name = found.name
        self.is_passive = is_passive[self.world.rank]
        self.neighbours = links[self.world.rank]

    def learn(self, lr: float) -> bool:
        self._steps += 1
        is_due = self.world.size > 1 and self._steps % self.every == 0
        if is_due and not self.is_passive:
            with self.exchanging():
                self._take_mean_with(self.neighbours[int(self._partners.integers(len(self.neighbours)))])
        moved = super().learn(lr)
        if is_due and self.is_passive:
            with self.exchanging(), self.locks.taken(self.world.rank):
                self._add_learnt()
        return moved

    def _take_mean_with(self, partner: int) -> None:
        """Replace this rank's model and that of a passive `partner` by their mean."""
        with self.locks.taken(partner):
            if (theirs := self.window.reach(partner)) is None:
                self._take_mean_in_pieces(partner)
                return
            self.window.flush(partner)
            _to_mean(self.masters, theirs)
            self.window.flush(partner)
        self.world.note_transfer(theirs.nbytes, self.world.rank, partner)
        self.world.note_transfer(theirs.nbytes, partner, self.world.rank)

    def _take_mean_in_pieces(self, partner: int) -> None:
        """Get the partner's model piece by piece. Each piece's mean travels back while the next one comes."""
        count = len(self.masters)
        theirs = self.before  # an active rank has no other use for it
        length = max(PIECE, -(-count // PIECES))
        pieces = [slice(start, start + length) for start in range(0, count, length)]
        for earlier, piece in pairwise([None, *pieces, None]):
            if piece is not None:  # first, so that its request does not queue behind the mean
                self.window.get(theirs[piece], partner, piece.start)
            if earlier is not None:
                _to_mean(self.masters[earlier], theirs[earlier])
                self.window.put(theirs[earlier], partner, earlier.start)
            self.window.flush(partner)

    def _add_learnt(self) -> None:
        """Add what this passive rank has learnt to its model in the window, and go on with a copy of that."""
        self.window.flush()
        for tile in tiles_of(self.masters):
            own = self.masters[tile]
            before = self.before[tile]
            shown = self.window.local[tile]
            own -= before
            own += namespace(own).asarray(shown)
            before[...] = own
            assign(shown, own)
        self.window.flush()

    def _show(self) -> None:
        """Put this rank's model into the window. Collective."""
        self.before[...] = self.masters
        assign(self.window.local, self.masters)
        self.window.flush()
        self.world.barrier()

    def met(self) -> None:
        """Take what others have written here since this rank's last step."""
        if self.is_passive:
            self._add_learnt()
            self.publish()
        self.world.barrier()

    def load_state(self, state: Mapping[str, Array]) -> None:
        super().load_state(state)
        self._show()

    def close(self) -> None:
        super().close()
        self.locks.close()
        self.window.free()


def _to_mean(first: Array, second: Array) -> None:
    """Replace both vectors by their mean."""
    for tile in tiles_of(first):
        mean = first[tile]
        mean += namespace(first).asarray(second[tile])
        mean *= 0.5
        assign(second[tile], mean)
