"""Which columns of a table of ratings are user, item and rating, and how the others are read."""

import re
from collections.abc import Sequence

from mpitrain.data.readers.tables.table import Table
from mpitrain.data.samples.schema import Column, ColumnKind
from mpitrain.data.wording import folded, listed
from mpitrain.errors import UsageError

MOST_IDS = 100
"""A further column with more different numbers is a feature."""

ROLES = {
    "user": re.compile(r"(u|user|customer|student|reviewer|member)[ _-]?(id)?"),
    "item": re.compile(r"(i|item|movie|product|book|song|business|anime|lecturer)[ _-]?(id)?|asin|isbn"),
    "rating": re.compile(r"(book[ _-])?ratings?|stars|overall|score"),
}
"""The usual names of the three columns, in small letters."""


def _by_name(table: Table) -> list[str] | None:
    """Return the columns of user, item and rating if their names say it."""
    found = [[name for name in table.names if pattern.fullmatch(folded(name))] for pattern in ROLES.values()]
    if table.request.options.target:
        found[2] = table.resolved("--target", table.request.options.target)
    return [names[0] for names in found] if all(len(names) == 1 for names in found) else None


def looks_like_ratings(table: Table) -> bool:
    """Return whether a table has users, items and their ratings: by its names, or in a layout of MovieLens.

    Raise `UsageError` if its names say so, but its numbers are no stars, and nothing says what to predict.
    """
    if table.source.has_header:
        roles = _by_name(table)
        rated = roles and ROLES["rating"].fullmatch(folded(roles[2])) and table.profile(roles[2]).kind == "number"
        return bool(roles and rated and not table.request.options.inputs and _are_stars(table, roles[2]))
    if table.request.options.target or len(table.names) not in (3, 4):
        return False
    user, item, rating = table.profiles[:3]
    return user.whole and item.whole and rating.kind == "number" and 0 <= rating.low < rating.high <= 5


def _are_stars(table: Table, name: str) -> bool:
    """Return whether a column with the name of ratings is meant as likes."""
    request, profile = table.request, table.profile(name)
    in_range, named = profile.low >= 0 and profile.high <= 5, bool(request.options.target)
    if not request.rules.checks_task or (in_range and not (named and folded(name) == "score")):
        return True
    likes = f"--model dlrm predicts whether {name} is 4 or more"
    if not named:
        raise UsageError(
            f"{table.source.path}: {name} from {profile.low:g} to {profile.high:g} beside users and items, expected 1 "
            f"to 5 for ratings; --target {name} predicts it as it is, and {likes}"
        )
    request.note(f"{name} is predicted as it is; {likes}, from the users and items")
    return False


def roles_of(table: Table) -> list[str]:
    """Return the columns of user, item and rating."""
    request, schema = table.request, table.request.schema
    if not table.source.has_header and len(table.names) <= 4 and table.names[0] == "1":
        table.rename(["user", "item", "rating", "timestamp"][: len(table.names)])
    if schema is not None and schema.columns:
        known = [schema.columns[0].name, schema.columns[1].name, *schema.targets]
        if all(map(table.has, known[: 2 if request.purpose == "predict" else 3])):
            return known
    if not request.rules.finds_rating_columns and schema is None:
        return table.names[:3]
    if named := _by_name(table):
        return named
    names = [name for name in table.names if not table.is_index(name)]
    if len(names) > 3 and table.profile(names[0]).counts_rows:
        del names[0]
    target = table.resolved("--target", request.options.target)
    names = [name for name in names if name not in target][: 3 - len(target)] + target
    if len(names) != 3:
        raise UsageError(
            f"{table.source.path}: the columns {listed(table.names)}, expected user, item, rating and perhaps more"
        )
    if schema is not None and table.source.has_header and request.rules.fits_new_data:
        table.place(table.source, schema.columns[0].name)  # says what is missing
        table.place(table.source, schema.columns[1].name)
    request.note(f"the columns {names[0]}, {names[1]} and {names[2]} are taken for user, item and rating")
    return names


def columns_of(table: Table, roles: Sequence[str]) -> list[Column]:
    """Return how user, item and the further columns are read."""
    request, schema, options = table.request, table.request.schema, table.request.options
    if schema is not None:
        names = [*roles[:2], *(column.name for column in schema.columns[2:])]
        kinds = [
            one.kind if not one.values else _id_kind(table, name)
            for name, one in zip(names, schema.columns, strict=True)
        ]
        return [
            table.column(name, kind, one.spelling) for name, kind, one in zip(names, kinds, schema.columns, strict=True)
        ]
    ignored, categories = table.resolved("--ignore", options.ignore), table.resolved("--categories", options.categories)
    columns = []
    for name in [*roles[:2], *(name for name in table.names if name not in (*roles, *ignored))]:
        profile, further = table.profile(name), name not in roles and name not in categories
        useless = table.is_index(name) or profile.counts_rows or profile.all_different or not profile.filled
        if request.rules.drops_rating_columns == "index":  # which was taken for the user
            useless = table.is_index(name) or (profile.counts_rows and name == table.names[0])
        if further and useless and request.rules.drops_rating_columns != "none":
            why = "it only names the rows" if profile.filled else f"its sample is empty; --categories {name} keeps it"
            request.note(f"{f'column {name}' if name else 'the first column'} is left out: {why}")
        elif further and profile.kind == "date" and request.rules.reads_rating_dates:
            columns.append(table.column(name, "date"))
        else:
            many = further and profile.kind == "number" and profile.distinct > MOST_IDS
            columns.append(
                table.column(name, "category" if name in categories else "number" if many else _id_kind(table, name))
            )
    return columns


def _id_kind(table: Table, name: str) -> ColumnKind:
    """Return how ids are read: as numbers, which is faster, if the sample has nothing else."""
    profile = table.profile(name)
    return "number" if profile.kind == "number" and profile.pure and not profile.codes else "category"
