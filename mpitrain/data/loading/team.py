"""Who prepares data. Readers hand their work to a team, and know nothing of ranks.

The team here is one process. `mpitrain.training.command.preparation` has the one that is all ranks of a world.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any


class Team:
    """Runs tasks, and gives every member the results. All members make the same calls, in the same order.

    Results pass through JSON, so tuples come back as lists. A task must not call the team.
    """

    size = 1

    def map(self, title: str, function: Callable[[Any], Any], tasks: Sequence[Any]) -> list[Any]:
        """Return `function(task)` for each task, in order. Raise the `UsageError` of the first task that has one.

        `title` says what is being done, for a progress bar.
        """
        return [json.loads(json.dumps(function(task))) for task in tasks]

    def once(self, action: Callable[[], Any], title: str = "") -> Any:
        """Return what `action` returns on the first member."""
        return self.map(title, lambda _: action(), [None])[0]
