"""The hint for `rank - 1 % size`, where brackets are missing: Python takes % before + and -."""

import ast
from pathlib import Path


def bracket_hint(path: Path, function: str) -> str:
    """Return the hint for the first such sum in that function of the file; "" if there is none. Nothing is run."""
    try:
        module = ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
        return ""
    found = [node for node in module.body if isinstance(node, ast.FunctionDef) and node.name == function]
    sums = [node for node in ast.walk(found[-1]) if isinstance(node, ast.BinOp)] if found else []
    wrapped = [part for node in sums if isinstance(node.op, ast.Mod) for part in ast.walk(node.left)]
    for node in sorted(sums, key=lambda node: (node.lineno, node.col_offset)):
        last = node.right
        if node not in wrapped and isinstance(last, ast.BinOp) and _lacks_brackets(node, last):
            meant = ast.BinOp(ast.BinOp(node.left, node.op, last.left), ast.Mod(), last.right)
            return (
                f"Brackets are missing in line {node.lineno}: in {ast.unparse(node)}, % applies to "
                f"{ast.unparse(last.left)} alone. Write {ast.unparse(meant)}."
            )
    return ""


def _lacks_brackets(node: ast.BinOp, last: ast.BinOp) -> bool:
    """Return whether `node` adds or subtracts `last`, which is one number or name modulo the size."""
    of_size = isinstance(last.op, ast.Mod) and "size" in ast.unparse(last.right)
    single = not isinstance(last.left, ast.BinOp) or isinstance(last.left.op, ast.Pow | ast.Mult)
    return isinstance(node.op, ast.Add | ast.Sub) and of_size and single and "size" not in ast.unparse(node.left)
