"""A command on virtual ranks, in this process."""

from unittest import mock

from greenlet import getcurrent

from mpitrain import virtual
from mpitrain.cli.parser import parser
from mpitrain.engines import init
from mpitrain.errors import UsageError


def on_ranks(ranks, line, network="flat"):
    """Run a command line on all ranks. Return what each has returned, or the text of its `UsageError`."""
    command, bound, _ = parser().parse_args(line.split(), exit_on_error=False)
    worlds = {}

    def program(world):
        worlds[getcurrent()] = world
        try:
            return command(*bound.args, **bound.kwargs)
        except UsageError as error:
            assert error.agreed, error
            return str(error)

    with mock.patch.object(init, "own_world", lambda: worlds[getcurrent()]):
        return list(virtual.run(program, ranks, network).results)
