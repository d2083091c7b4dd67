"""Overrides that change no result. Up to 0.5.0, pipelines and second derivatives passed over every override.

That was right for a method that only checks, counts or prints, and then hands its arguments to `super()`. Such programs
keep working. The judgement here reads the source, so that it calls nothing, and errs on the side of no. A pipeline then
tries any other `forward` (parallel/pipeline_trial.py).
"""

import ast
import inspect
import textwrap
from functools import cache
from typing import Any

from mpitrain.process.ownership import is_ours

REPORTING = ("print", "append", "debug", "info", "warning")


@cache
def only_passes_on(kind: type, name: str) -> bool:
    """Return whether each override of a method in a program's class gives what the built-in one does."""
    methods = [vars(base)[name] for base in kind.__mro__ if name in vars(base) and not is_ours(base)]
    return bool(methods) and all(_passes_on(method, name) for method in methods)


def _passes_on(method: Any, name: str) -> bool:
    try:
        (code,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
    except (OSError, TypeError, SyntaxError, ValueError):
        return False
    if not isinstance(code, ast.FunctionDef) or code.decorator_list:
        return False
    starred = [stars + one.arg for stars, one in (("*", code.args.vararg), ("**", code.args.kwarg)) if one]
    call = f"super().{name}({', '.join([*(one.arg for one in code.args.args[1:]), *starred])})"
    lines = [ast.unparse(one) for one in code.body if not _only_looks(one)]
    result = "".join(lines[:1]).partition(" = ")[0]
    return lines in (
        [call],
        [f"return {call}"],
        *([f"{result} = {call}", f"return {y}"] for y in (result, f"({result})")),
    )


def _only_looks(statement: ast.stmt) -> bool:
    """Return whether a statement is a docstring, a check, a count or a report."""
    match statement:
        case ast.If(body=body, orelse=others):
            return all(map(_only_looks, body + others))
        case ast.Expr(value=ast.Call(func=function)):
            return ast.unparse(function).rpartition(".")[2] in REPORTING
        case ast.AugAssign(target=ast.Attribute(value=ast.Name()), op=ast.Add(), value=ast.Constant(value=1)):
            return True
        case ast.Assert() | ast.Raise() | ast.Expr(value=ast.Constant()):
            return True
    return False
