"""List the methods that a program may override, or report those of a release whose overrides no longer work.

    python tests/released/methods.py RELEASE/names.txt > RELEASE/methods.txt
    python tests/released/methods.py RELEASE/methods.txt

These are all public methods of the released classes that programs extend, whether the docs mention them or not: the
reference shows them. An override takes the parameters of its release, so ours must not get any more.
"""

import inspect
import re
import sys
import warnings
from pathlib import Path

from python_names import FRAMEWORKS, VARIADIC, describe, fault, find, is_ours, parse_signature

EXTENDED = {"Layer", "Optimiser", "Strategy", "Callback", "Compressor"}
"""The base classes that the docs ask users to extend."""


def listing(names):
    """Return a line for each public method of the extensible classes among the lines of a list of `names`."""
    lines = set()
    for module, name in re.findall(r"^([\w.]+):(\w+)(?:\(|$)", names, re.MULTILINE):
        kind = None if module.startswith(FRAMEWORKS) else find(module, name)
        if inspect.isclass(kind) and EXTENDED & {base.__name__ for base in kind.__mro__}:
            methods = (key for key, value in vars(kind).items() if inspect.isfunction(value) and is_ours(value))
            lines |= {describe(module, f"{name}.{method}") for method in methods if not method.startswith("_")}
    return sorted(lines)


def broken_override(old, method):
    """Return why an override with the signature `old` cannot take the calls that fit `method`; None if it can."""
    if set(VARIADIC) <= {parameter.kind for parameter in old.parameters.values()}:
        return None
    known = {*old.parameters, *getattr(method, "old_keywords", {}).values()}
    new = [one.name for one in inspect.signature(method).parameters.values() if one.name not in known]
    return f"an override of the release does not take {', '.join(new)}" if new else None


def override_fault(line):
    """Return why an override of the method in this line of a list no longer works, or None."""
    module, path, parameters = re.fullmatch(r"([\w.]+):([\w.]+)(\(.*\))", line).groups()
    if why := fault(f"{module}:{path}"):
        return why
    old, method = parse_signature(parameters), find(module, path)
    is_adapted = [*old.parameters] == getattr(method, "old_order", None)  # by compat/names.py
    return None if is_adapted else fault(line) or broken_override(old, method)


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    text = (path := Path(sys.argv[1])).read_text()
    if path.name == "names.txt":
        print(*listing(text), sep="\n")
    else:
        sys.exit("\n".join(f"{line}: {why}" for line in text.splitlines() if (why := override_fault(line))) or 0)
