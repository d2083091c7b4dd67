"""What trainers hold of their world, and how it is freed if a program never closes them.

`fit` leaves its trainer open, so a sweep would keep the shared memory and the communicators of every run. To free them
is collective, which a garbage collector cannot be. So the next trainer of that world frees what no rank uses any more.
"""

import weakref
from collections.abc import Callable

import numpy as np

from mpitrain.parallel.mesh import Mesh
from mpitrain.world import World

Held = list[tuple[weakref.ref[object], Callable[[], None]]]
"""Objects of the program, and for each what frees its resources."""


class Resources:
    """The things that one trainer must close, without a reference to the trainer."""

    def __init__(self, *closers: Callable[[], None]):
        self._closers = list(closers)

    def add(self, *closers: Callable[[], None]) -> None:
        """Take more things to close."""
        self._closers += closers

    @property
    def closed(self) -> bool:
        return not self._closers

    def close(self) -> None:
        """Close them in their order, once. Collective."""
        while self._closers:
            self._closers.pop(0)()


def close_when_unused(world: World, trainer: object, close: Callable[[], None], mesh: Mesh) -> None:
    """Note that `close` is to be called once the trainer is gone, and that the mesh is to be closed once it is gone."""
    if world.size > 1:
        held = _held(world)
        held[:] = [(owner, closer) for owner, closer in held if owner() is not mesh and owner() is not trainer]
        worlds = Resources(*(part.close for part in mesh.worlds[1:]))
        held += [(weakref.ref(trainer), close), (weakref.ref(mesh), worlds.close)]


def close_unused(world: World) -> None:
    """Free what belongs to trainers and meshes that are gone on all ranks. Collective."""
    if held := _held(world):
        gone = world.allreduce(np.array([int(owner() is None) for owner, _ in held]), "min").tolist()
        closers = [close for (_, close), is_gone in zip(held, gone, strict=True) if is_gone]
        held[:] = [entry for entry, is_gone in zip(held, gone, strict=True) if not is_gone]
        for close in closers:
            close()


def _held(world: World) -> Held:
    """Return the world's list, which lives as long as the world does."""
    return vars(world).setdefault("_held_by_trainers", [])
