"""Write the parts of the manual that follow from the code: all commands, and the fields of metrics.jsonl."""

import inspect
import io
import re
from collections.abc import Iterator

from cyclopts import App
from cyclopts.help import HelpEntry
from rich.console import Console

from mpitrain.cli.help import page_of
from mpitrain.cli.parser import COMMANDS, parser
from mpitrain.training.store.metric_fields import FIELDS, KINDS

CODE = re.compile(r"`[^`]+`|(?<![\w-])--?[a-z][\w-]*|(?P<special>[\\*_<>|$\[\]`])")
"""In a text of the help: code, an option, or a character that Markdown would take for markup."""


def generated_pages() -> dict[str, str]:
    """Return the text that the site adds to the end of a page, by the page's path."""
    return {"docs/reference/commands.md": commands_page(), "docs/reference/metrics.md": metrics_page()}


def metrics_page() -> str:
    """Return the tables of the kinds of lines, and of their fields."""
    kinds = [(f"`{kind}`", when) for kind, when in KINDS.items()]
    fields = [
        (f"`{field.name}`", "all" if field.kinds == tuple(KINDS) else ", ".join(field.kinds), field.meaning)
        for field in FIELDS
    ]
    parts = ["## Kinds of lines", _table(("kind", "written"), kinds)]
    return "\n\n".join([*parts, "## Fields", _table(("field", "in lines of kind", "meaning"), fields)])


def commands_page() -> str:
    """Return a section for each command, in the groups of `mpitrain --help`."""
    parts = []
    for title, names in COMMANDS.items():
        parts.append(f"## {title}")
        for name in names:
            parts += _sections(parser()[name], [name])
    return "\n\n".join(parts)


def _sections(command: App, words: list[str]) -> Iterator[str]:
    """Yield the heading, the description and the options of a command, and then those of its subcommands."""
    yield f"### mpitrain {' '.join(words)}"
    description = inspect.cleandoc(command.help).partition("Parameters\n---")[0]
    summary, _, rest = description.partition("\n\n")
    what, colon, example = " ".join(summary.split()).partition(": mpitrain ")
    yield f"{_markdown(what)}: `mpitrain {example}`" if colon else _markdown(what)
    yield from map(_markdown, rest.split("\n\n"))
    page = page_of(words)
    for panel in page.panels:
        if panel.format == "parameter" and panel.entries:
            title = "option" if panel.title == "Parameters" else _markdown(str(panel.title))
            yield _table((title, "meaning", "default"), [_row(entry) for entry in panel.entries])
    if page.shared:
        yield _markdown(page.shared)
    for name in command:
        if not name.startswith("-"):
            yield from _sections(command[name], [*words, name])


def _row(entry: HelpEntry) -> tuple[str, str, str]:
    """Return the names, the meaning and the default of an option."""
    plain = io.StringIO()
    Console(file=plain, width=10_000, color_system=None).print(entry.description or "")
    meaning = _markdown(plain.getvalue())
    if entry.choices:
        meaning += f" One of {', '.join(f'`{choice}`' for choice in entry.choices)}."
    default = "" if entry.default in (None, "", "False") else f"`{entry.default}`"
    names = ", ".join(f"`{name}`" for name in entry.all_options or [entry.positional_label])
    return names, meaning, "required" if entry.required else default


def _markdown(text: str) -> str:
    """Return a paragraph of the help as one line of Markdown, with options as code."""
    return CODE.sub(
        lambda found: f"\\{found[0]}" if found["special"] else f"`{found[0].strip('`')}`", " ".join(text.split())
    )


def _table(head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ("---",) * len(head), *rows))
