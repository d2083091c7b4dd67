"""Predictions of time and memory, the choice of a mesh, and schedules that are synthesised or read from files."""

from typing import TYPE_CHECKING

from mpitrain.process.lazy_names import offer_lazily

if TYPE_CHECKING:
    from mpitrain.collectives.formats.msccl_import import read_msccl as read_msccl
    from mpitrain.planning.auto_mesh import with_arrangement as with_arrangement
    from mpitrain.planning.auto_mesh import with_choice as with_choice

FOLDERS = ("planning", "scaling", "synthesis", "collectives.formats")
COMMANDS = ("mesh", "scale", "synthesise", "export_schedule")

offer_lazily(
    __name__, {"collectives.formats.msccl_import": "read_msccl", "planning.auto_mesh": "with_arrangement with_choice"}
)
