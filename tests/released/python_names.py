"""List the Python names that this checkout offers, or report those of a release that no longer work.

    python tests/released/python_names.py > RELEASE/names.txt      needs PyTorch, TensorFlow and JAX
    python tests/released/python_names.py RELEASE/names.txt [MODULE]

A line is `module:name`, or `module:Class.member`, with the parameters of what can be called. Offered are the names in
every `__all__`, those that the docs and examples import or mention, and of their classes the members that these show.
A module that needs a framework is checked only if it is the MODULE.
"""

import ast
import dis
import inspect
import json
import re
import sys
from importlib import import_module
from inspect import Parameter, Signature
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).parents[2]
FRAMEWORKS = ("mpitrain.torch", "mpitrain.keras", "mpitrain.jax")
POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)

# Does a name still work?


def find(module, path):
    """Return what `from module import name` gives, or a member of it: None for an attribute of instances."""
    if not path:
        return import_module(module)
    name, *members = path.split(".")
    thing = getattr(__import__(module, fromlist=[name]), name)
    for member in members:
        if inspect.isclass(thing) and not hasattr(thing, member) and member in members_of(thing):
            return None
        thing = getattr(thing, member)
    return thing


def members_of(kind):
    """Return the names that a class of ours has, or that its methods give to its instances."""
    names = set()
    for base in filter(is_ours, kind.__mro__):
        names |= {*vars(base), *inspect.get_annotations(base)}
        for method in map(inspect.unwrap, filter(inspect.isfunction, vars(base).values())):
            names |= {step.argval for step in dis.get_instructions(method) if step.opname == "STORE_ATTR"}
    return names


def is_ours(thing):
    return getattr(thing, "__module__", "").partition(".")[0] == "mpitrain"


def parse_signature(parameters):
    """Return the signature that text such as "(a, b=..., *, c)" describes."""
    return inspect.signature(eval(f"lambda {parameters[1:-1]}: None", {}))


def broken_call(old, new):
    """Return why a call that fits the signature `old` does not mean the same with `new`; None if all calls do."""
    named = [parameter for parameter in old.parameters.values() if parameter.kind not in VARIADIC]
    required = [parameter for parameter in named if parameter.default is Parameter.empty]
    lost = {p.kind for p in old.parameters.values()} - {p.kind for p in new.parameters.values()}
    if lost & set(VARIADIC):
        return "it no longer takes any number of arguments"
    # The extreme calls: all arguments and the fewest, each by position and by name. An argument's value is its name.
    for given in (named, required):
        for by_position in (POSITIONAL, (Parameter.POSITIONAL_ONLY,)):
            arguments = [parameter.name for parameter in given if parameter.kind in by_position]
            keywords = {parameter.name: parameter.name for parameter in given if parameter.kind not in by_position}
            try:
                bound = new.bind(*arguments, **keywords).arguments
            except TypeError as error:
                return str(error)
            for name, value in bound.items():
                if isinstance(value, str) and value != name and old.parameters[value].kind != Parameter.POSITIONAL_ONLY:
                    return f"{name!r} has taken the place of {value!r}"
    return None


def fault(line):
    """Return why the name in this line of a list no longer works, or None."""
    module, path, parameters = re.fullmatch(r"([\w.]+):?([\w.]*)(\(.*\))?", line).groups()
    try:
        thing = find(module, path)
    except (ImportError, AttributeError) as error:
        return str(error)
    if parameters is None or type(thing).__name__ == "_OldAttribute":  # test_old_names.py calls these
        return None
    if not callable(thing):
        return "it can no longer be called"
    return broken_call(renamed(parse_signature(parameters), thing), inspect.signature(thing))


def renamed(old, thing):
    """Return a signature with today's names for the keywords that `old_names` translates."""
    methods = (thing.__new__, thing.__init__) if inspect.isclass(thing) else (thing,)
    names = {key: new for method in methods for key, new in getattr(method, "old_keywords", {}).items()}
    parameters = [(names.get(name, name), parameter) for name, parameter in old.parameters.items()]
    orders = [[name for name in getattr(method, "old_order", ()) if name != "self"] for method in methods]
    if [name for name, _ in parameters] in orders:  # which it turns into keywords
        parameters = [(name, parameter.replace(kind=Parameter.KEYWORD_ONLY)) for name, parameter in parameters]
    return Signature([parameter.replace(name=name) for name, parameter in parameters if name])


def check(path, framework=None):
    """Print each line of a list that no longer holds. Return the exit code."""
    lines = Path(path).read_text().splitlines()
    chosen = [line for line in lines if line.startswith(framework or FRAMEWORKS) == bool(framework)]
    faults = [f"{line}: {why}" for line in chosen if (why := fault(line))]
    print(*faults, f"{len(chosen) - len(faults)} of {len(chosen)} names work", sep="\n")
    return 1 if faults else 0


# What does this checkout offer?


def shown_code():
    """Return the code that the README, the docs, the notebooks and the examples show, as one text."""
    texts = [
        path.read_text() for folder in ("docs/course", "examples") for path in sorted((ROOT / folder).rglob("*.py"))
    ]
    pages = [path.read_text() for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))]
    for notebook in sorted((ROOT / "docs").rglob("*.ipynb")):
        for cell in json.loads(notebook.read_text())["cells"]:
            (texts if cell["cell_type"] == "code" else pages).append("".join(cell["source"]))
    for page in pages:
        texts += [block or f"`{span}`" for block, span in re.findall(r"```(.*?)```|`([^`]+)`", page, re.DOTALL)]
    return "\n".join(texts)


def offered_names(code):
    """Yield (module, name) for what is exported, and for what `code` imports or names in full."""
    for path in sorted((ROOT / "mpitrain").rglob("*.py")):
        if re.search(r"^__all__ = ", path.read_text(), re.MULTILINE):
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            yield from ((module, name) for name in import_module(module).__all__)
    for statement in re.findall(r"from mpitrain[\w.]* import (?:\([^)]*\)|[\w, ]+)", code):
        (found,) = ast.parse(statement).body
        yield from ((found.module, alias.name) for alias in found.names)
    for dotted in set(re.findall(r"(?<![/.])\bmpitrain(?:\.\w+)+", code)):
        module, _, name = dotted.rpartition(".")
        if not fault(f"{module}:{name}"):  # else it is the name of a file, or a member of a class
            yield module, name
    for module in FRAMEWORKS[2:]:  # all that it defines is for users
        tree = ast.parse(inspect.getsource(import_module(module)))
        names = [statement.name for statement in tree.body if isinstance(statement, ast.FunctionDef | ast.ClassDef)]
        yield from ((module, name) for name in names if not name.startswith("_"))


def offered_members(module, name, code):
    """Return the members of a class or module that `code` shows; all of the classes that mpitrain itself exports."""
    thing, members = find(module, name), set()
    if inspect.ismodule(thing) and thing.__name__.startswith("mpitrain"):
        shown = set(re.findall(rf"\b{name}\.(\w+)", code))
        members = {member for member, value in vars(thing).items() if member in shown and not inspect.ismodule(value)}
    elif isinstance(thing, SimpleNamespace):
        members = set(vars(thing))
    elif inspect.isclass(thing):
        members = {member for member in members_of(thing) if module == "mpitrain" or is_shown(thing, member, code)}
    return [member for member in members if not member.startswith("_")]


def is_shown(kind, member, code):
    """Return True if `code` uses this member of a class. Text has no types, so this guesses, on the generous side."""
    code = f"{code}\n{kind.__doc__}"
    if callable(getattr(kind, member, None)):
        return bool(re.search(rf"[.`]{member}\(", code)) or ("_" in member and f"`{member}`" in code)
    is_field = member in (*getattr(kind, "_fields", ()), *getattr(kind, "__dataclass_fields__", ()))
    owner = r"\w" if is_field else f"(self|samples|{kind.__name__.lower()})"
    return bool(re.search(rf"{owner}\.{member}\b", code))


def describe(module, path):
    """Return the line of a name: with its parameters, but without their types and default values."""
    thing = find(module, path)
    if not (callable(thing) and is_ours(thing)) or getattr(thing, "_is_protocol", False):
        return f"{module}:{path}"
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # a class that is built like one of Python's own, such as an exception
        return f"{module}:{path}"
    plain = [Parameter(p.name, p.kind, default=p.empty if p.default is p.empty else ...) for p in parameters]
    return f"{module}:{path}{Signature(plain)}".replace("=Ellipsis", "=...")


def listing():
    code, lines = shown_code(), set()
    for module, name in set(offered_names(code)):
        if inspect.ismodule(find(module, name)) and find(module, name).__name__ == f"{module}.{name}":
            lines.add(f"{module}.{name}")
            lines |= {describe(f"{module}.{name}", member) for member in offered_members(module, name, code)}
        else:
            lines.add(describe(module, name))
            lines |= {describe(module, f"{name}.{member}") for member in offered_members(module, name, code)}
    return sorted(lines)


if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit(check(*sys.argv[1:]))
    print(*listing(), sep="\n")
