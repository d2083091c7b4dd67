"""The console for all tables and colours. Text is shown as it is: `[late]` is no style, and `:smile:` no picture."""

from typing import IO, Any

import rich.console
from rich.text import Text

from mpitrain.base.messages.escaping import for_terminal


class Console(rich.console.Console):  # noqa: TID251
    """rich's console without markup, which escapes control characters."""

    def __init__(self, **options: Any):
        super().__init__(markup=False, emoji=False, **options)

    @property
    def file(self) -> IO[str]:
        """The stream itself. rich looks behind one proxy only, and a live bar puts a second around `EscapingStream`."""
        file = super().file
        while hasattr(file, "rich_proxied_file"):
            file = file.rich_proxied_file
        return file

    @file.setter
    def file(self, new_file: IO[str]) -> None:
        self._file = new_file

    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(for_terminal(text), **options)


def styled(text: str, style: str = "") -> Text:
    """Return `text` in a style, such as "bold"."""
    return Text(for_terminal(text), style)
