"""The console for all tables and colours. Text is shown as it is: `[late]` is no style, and `:smile:` no picture."""

from typing import Any

import rich.console
from rich.text import Text

from mpitrain.escaping import for_terminal


class Console(rich.console.Console):  # noqa: TID251
    """rich's console without markup, which escapes control characters."""

    def __init__(self, **options: Any):
        super().__init__(markup=False, emoji=False, **options)

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(for_terminal(text), **options)


def styled(text: str, style: str = "") -> Text:
    """Return `text` in a style, such as "bold"."""
    return Text(for_terminal(text), style)
