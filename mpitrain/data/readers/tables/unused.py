"""What the user hears of the columns that a task does not use: their names, and which may change the meaning.

That is judged by their cells, never by their names.
"""

import shlex
from collections.abc import Mapping, Sequence

from mpitrain.data.loading.request import Request
from mpitrain.data.readers.tables.columns import Profile
from mpitrain.data.wording import few, listed, shortened
from mpitrain.errors import UsageError

FALSE = frozenset(("0", "0.0", "false", "no"))
ANSWERS = FALSE | {"1", "1.0", "-1", "true", "yes"}
MOST_VERDICTS = 5  # different words in a column, such as relevant, partial and irrelevant


def note_unused(request: Request, columns: Mapping[str, Profile | None], inputs: Sequence[str], why: str) -> None:
    """Note the unused `columns` that hold anything, and `why`. One of lists or objects has no profile.

    `inputs` are the columns that are read, if these have no target; else none.
    """
    filled = {name: one for name, one in columns.items() if one is None or (one.filled and not one.counts_rows)}
    if filled:
        remedy = "; --inputs and --target choose other columns" * (request.schema is None)
        request.note(f"not used: {listed(filled)}; {why}{remedy}")
    inputs = inputs if request.takes != "next token" else ()
    doubts = (_doubt(name, one, inputs) for name, one in filled.items() if one and request.schema is None)
    for note in few(filter(None, doubts), "may change the meaning, too"):
        request.note(note)


def refuse_verdicts(request: Request, columns: Mapping[str, Profile | None], are_pairs: bool) -> None:
    """Raise `UsageError` if an unused column says yes to some chats or pairs and no to others, or scores pairs."""

    def is_verdict(profile: Profile) -> bool:
        is_answer = {value.lower() for value in profile.values} <= ANSWERS and len(profile.values) > 1
        is_binary = profile.whole and profile.low in (-1, 0) and profile.high == 1
        is_score = profile.kind == "number" and not profile.whole and profile.distinct > 1
        return is_answer or is_binary or (are_pairs and is_score)

    if names := [name for name, one in columns.items() if one and is_verdict(one)]:
        raise UsageError(
            f"{request.path}: column {listed(names)} may mark some rows as wrong, expected only rows to learn; remove "
            f"those, or learn all with --ignore {shlex.join([*request.options.ignore, *names])}"
        )


def _doubt(name: str, profile: Profile, inputs: Sequence[str]) -> str:
    """Return a warning if an unused column may mark rows as right or wrong, or holds more text; else ""."""
    is_number = profile.kind == "number"
    is_count = profile.whole and (profile.distinct == profile.filled > 2 or (profile.low > 1 and profile.high > 10))
    is_score = is_number and not is_count and (profile.distinct > 1 or profile.high <= 0)
    is_verdict = not is_number and profile.words < 2 and 1 < profile.distinct <= min(MOST_VERDICTS, profile.filled - 1)
    is_flag = profile.distinct == 1 and profile.filled < profile.rows
    is_pair = profile.distinct == 2 < profile.filled
    if is_score or is_verdict or is_flag or is_pair or FALSE & {value.lower() for value in profile.values}:
        values = f"{profile.low:g} to {profile.high:g}" if is_number else listed(profile.values, 3)
        return (
            f"column {name} ({values}) has no effect: all rows are learnt, whatever it says; remove those that it "
            f"marks as wrong{f', or predict it with --target {name}' * bool(inputs)}; --ignore {name} confirms"
        )
    if profile.words >= 2 and profile.distinct > 2:
        remedy = f"--inputs {' '.join([*inputs, name])} adds it" if inputs else "--inputs or --target may name it"
        example = shortened(profile.example, 30)
        return f"column {name} has text that is not learnt, such as {example!r}; {remedy}; --ignore {name} confirms"
    return ""
