"""Which columns of a table of ratings are user, item and rating, and how the others are read."""

import re
from collections.abc import Sequence

from mpitrain.data.readers.tables.columns import ID_NAME
from mpitrain.data.readers.tables.doubts import is_in_doubt
from mpitrain.data.readers.tables.table import USUAL, Table
from mpitrain.data.samples.table_keys import Column, ColumnKind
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
    is_new = schema is None and request.rules.drops_by_name
    target, named = table.resolved("--target", request.options.target), _by_name(table)
    names = [name for name in table.names if not table.is_index(name) and not (is_new and name in _ignored(table))]
    if is_new and not target:
        target = [name for name in names if folded(name) in USUAL]
        rivals = [*target, *(name for name in names if ROLES["rating"].fullmatch(folded(name)) and named)]
        if len(rivals) > 1:
            raise UsageError(
                f"{table.source.path}: the columns {listed(rivals)}, expected one to predict; name it with --target, "
                f"and leave out the other with --ignore if it tells the answer"
            )
    if named:
        return named
    if len(names) > 3 and table.profile(names[0]).counts_rows:
        del names[0]
    names = [name for name in names if name not in target]
    if is_new and target:
        names.sort(key=lambda name: _unlikeness_to_ids(table, name))
    elif is_new and len(names) > 3:
        _check_third(table, names)
    names = names[: 3 - len(target)] + target
    if len(names) != 3:
        raise UsageError(
            f"{table.source.path}: the columns {listed(table.names)}, expected user, item, rating and perhaps more"
        )
    if schema is not None and table.source.has_header and request.rules.fits_new_data:
        table.place(table.source, schema.columns[0].name)  # says what is missing
        table.place(table.source, schema.columns[1].name)
    request.note(f"the columns {names[0]}, {names[1]} and {names[2]} are taken for user, item and rating")
    return names


def _ignored(table: Table) -> list[str]:
    """Return the columns that --ignore names, and those that --inputs and --target do not."""
    options = table.request.options
    chosen = table.resolved("--inputs", options.inputs) if table.request.rules.drops_by_name else []
    kept = [*chosen, *table.resolved("--target", options.target)]
    others = [name for name in table.names if chosen and name not in kept and folded(name) not in USUAL]
    return [*table.resolved("--ignore", options.ignore), *others]


def _unlikeness_to_ids(table: Table, name: str) -> int:
    """Return a number by which columns are sorted: the first two are taken for user and item."""
    profile = table.profile(name)
    may_be_ids = profile.kind == "category" or (profile.whole and profile.low >= 0)
    signs = [
        *(ROLES[role].fullmatch(folded(name)) for role in ("user", "item")),
        may_be_ids and profile.filled == profile.rows and not profile.counts_rows,
        may_be_ids,
    ]
    return next((rank for rank, sign in enumerate(signs) if sign), len(signs))


def _check_third(table: Table, names: Sequence[str]) -> None:
    """Raise `UsageError` unless the third of these columns holds stars, and no other one may be the target."""
    third = table.profile(names[2])
    binary = [name for name in names if (table.profile(name).values, name == names[2]) == (["0", "1"], False)]
    if binary or third.kind != "number" or third.low < 0 or third.high > 5:
        raise UsageError(
            f"{table.source.path}: cannot tell which of the columns {listed(names)} is predicted; name it with "
            f"--target, such as --target {(binary or names[2:])[0]}"
        )


def columns_of(table: Table, roles: Sequence[str]) -> tuple[list[Column], list[str]]:
    """Return how user, item and the further columns are read, and the columns about which the user must decide."""
    request, schema, options = table.request, table.request.schema, table.request.options
    if schema is not None:
        names = [*roles[:2], *(column.name for column in schema.columns[2:])]
        kinds = [
            one.kind if not one.values else _id_kind(table, name)
            for name, one in zip(names, schema.columns, strict=True)
        ]
        known = zip(names, kinds, schema.columns, strict=True)
        return [table.column(name, kind, one.spelling) for name, kind, one in known], []
    ignored, categories = _ignored(table), table.resolved("--categories", options.categories)
    by_name = request.rules.drops_by_name and request.rules.drops_rating_columns == "useless"
    numbers = [*table.resolved("--numbers", options.numbers), *table.resolved("--serial-dates", options.serial_dates)]
    numbers, columns, undecided = numbers * request.rules.drops_by_name, [], []
    for name in [*roles[:2], *(name for name in table.names if name not in (*roles, *ignored))]:
        profile, further = table.profile(name), name not in roles and name not in categories
        useless = table.is_index(name) or profile.counts_rows or profile.all_different or not profile.filled
        if request.rules.drops_rating_columns == "index":  # which was taken for the user
            useless = table.is_index(name) or (profile.counts_rows and name == table.names[0])
        if by_name and further and name in numbers:
            useless = False
        elif by_name and further and useless and not table.is_index(name):
            table.make_sure([name] * (not profile.filled))
            undecided += [name] * is_in_doubt(name, profile)
        if further and useless and request.rules.drops_rating_columns != "none":
            why = "it only names the rows" if profile.filled else f"its sample is empty; --categories {name} keeps it"
            request.note(f"{f'column {name}' if name else 'the first column'} is left out: {why}")
        elif further and profile.kind == "date" and request.rules.reads_rating_dates:
            columns.append(table.column(name, "date"))
        else:
            many = further and profile.kind == "number" and (profile.distinct > MOST_IDS or name in numbers)
            categories += [name] * bool(by_name and many and name not in numbers and ID_NAME.fullmatch(name))
            columns.append(
                table.column(name, "category" if name in categories else "number" if many else _id_kind(table, name))
            )
    return columns, undecided


def _id_kind(table: Table, name: str) -> ColumnKind:
    """Return how ids are read: as numbers, which is faster, if the sample has nothing else."""
    profile = table.profile(name)
    return "number" if profile.kind == "number" and profile.pure and not profile.codes else "category"
