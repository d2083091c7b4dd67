"""Write the reference as Markdown for Sphinx: a page for each public module."""

import ast
import re
from textwrap import dedent

from public_names import Definition, arguments_of, decorators, exported, lineage, members, parse, public_modules

SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises):\n((?:(?: {4}.*)?\n)+)", re.MULTILINE)
FIELDS = {"Args": "param", "Attributes": "ivar", "Raises": "raises"}
LONGEST_VALUE = 70
"""Characters of a constant's value up to which it is shown."""


def reference_pages() -> dict[str, str]:
    """Return the page of each module. A name that several modules offer is described in the first."""
    offered = {module: exported(module) for module in public_modules()}
    homes: dict[tuple[str, str], str] = {}
    for module, names in offered.items():
        for name, definition in names.items():
            homes.setdefault(definition[:2], f"{module}.{name}")
    pages = {}
    for module, names in offered.items():
        parts = [f"# {module}", f"```{{py:module}} {module}\n```", markdown(ast.get_docstring(parse(module)) or "")]
        elsewhere = []
        for name, definition in names.items():
            if isinstance(definition.node, ast.Module):
                elsewhere += [f"{{py:mod}}`{definition.module}`"] if definition.module in offered else []
            elif (home := homes[definition[:2]]) != f"{module}.{name}":
                elsewhere.append(f"{{py:obj}}`{home}`")
            else:
                parts.append(_entry(name, definition, homes))
        if elsewhere:
            parts.insert(3, f"It also offers {', '.join(elsewhere)}.")
        pages[module] = "\n\n".join(parts) + "\n"
    return pages


def _entry(name: str, definition: Definition, homes: dict[tuple[str, str], str], in_class: bool = False) -> str:
    """Return the directive that describes a class, a function, a constant or a member of a class."""
    node, options, body = definition.node, "", [markdown(definition.docstring)]
    if isinstance(node, ast.ClassDef):
        role, name = "class", f"{name}({ast.unparse(arguments_of(definition))})"
        body += _class_body(definition, homes)
    elif isinstance(node, ast.FunctionDef):
        result = ast.unparse(node.returns).strip("'") if node.returns else "Any"
        if decorators(node) & {"property", "cached_property"}:
            role, options = "property", f":type: {result}\n"
        else:
            role, name = "method" if in_class else "function", f"{name}({ast.unparse(arguments_of(definition))})"
            name += f" -> {result}"
            options = "".join(f":{one}:\n" for one in decorators(node) & {"classmethod", "staticmethod"})
    else:
        role = "attribute" if in_class else "data"
        single = not isinstance(getattr(node, "targets", [None])[0], ast.Tuple)
        if node.value and single and len(value := ast.unparse(node.value)) <= LONGEST_VALUE:
            options = f":value: {value!r}\n" if value[0] in "{['" else f":value: {value}\n"
    fence = "`" * (5 if in_class else 6)
    return f"{fence}{{py:{role}}} {name}\n{options}\n" + "\n\n".join(body) + f"\n{fence}"


def _class_body(kind: Definition, homes: dict[tuple[str, str], str]) -> list[str]:
    """Return the members that have a docstring, with those of base classes that have no entry of their own."""
    parts, shown = [], {}
    for base in lineage(kind):
        if base is not kind and base[:2] in homes:
            parts.append(f"Extends {{py:class}}`~{homes[base[:2]]}`.")
            break
        shown |= {name: one for name, one in members(base).items() if one.docstring and name not in shown}
    if "__init__" in shown:
        parts.insert(0, markdown(shown["__init__"].docstring))
    public = {name: one for name, one in shown.items() if not name.startswith("_") or name == "__call__"}
    return parts + [_entry(name, member, homes, in_class=True) for name, member in public.items()]


def markdown(docstring: str) -> str:
    """Return a docstring in Google's style as Markdown. Examples, pictures and tables keep their spaces."""
    text, *rest = SECTION.split(docstring + "\n")
    parts = [_paragraphs(text)]
    for title, section, after in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        entries, _, example = section.partition("\n\n")
        if title in FIELDS:
            for entry in re.split(r"\n(?=\S)", dedent(entries)):
                names, _, meaning = entry.partition(":")
                parts.append(f":{FIELDS[title]} {_prose(names)}: {_prose(meaning)}")
        else:
            parts.append(f":{title.lower()}: {_prose(entries)}")
        parts.append(_paragraphs(f"{example}\n{after}"))
    return "\n\n".join(filter(None, parts))


def _paragraphs(text: str) -> str:
    parts = []
    blocks = r"^ {4}.*(?:\n+ {4}.*)*|^>>> .*(?:\n.+)*|^.+(?:\n(?!>>> ).+)*"
    for block in re.findall(blocks, text, re.MULTILINE):
        if block.startswith("- "):
            parts += [f"- {_prose(item)}" for item in re.split(r"(?:^|\n)- ", block)[1:]]
        elif block.startswith(("    ", ">>> ")) or re.search(r"\S {3,}\S|\n {4}", block):
            block = dedent(block)
            parts.append(f"```{_language(block)}\n{block}\n```")
        else:
            parts.append(_prose(block))
    return "\n\n".join(parts)


def _language(block: str) -> str:
    if block.startswith(">>> "):
        return "pycon"
    try:
        ast.parse(block)
    except SyntaxError:
        return "text"
    return "python"


def _prose(text: str) -> str:
    """Return text in one line, in which only backticks have a meaning to Markdown."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    parts[::2] = [re.sub(r"([*_<\[\\{])", r"\\\1", part) for part in parts[::2]]
    return "".join(parts)
