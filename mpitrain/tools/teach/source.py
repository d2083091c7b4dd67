"""What the text of a student's file shows, without running it: functions that are begun, and missing brackets."""

import ast
from pathlib import Path


def is_begun(path: Path, function: str) -> bool:
    """Return whether the file has that function, and it is no longer as the exercise has left it."""
    nodes = _nodes(path, function)
    return bool(nodes) and not any(isinstance(node, ast.Name) and node.id == "NotImplementedError" for node in nodes)


def _nodes(path: Path, function: str) -> list[ast.AST]:
    """Return all nodes of the file's last function of that name; none if it is missing, or the file is no Python."""
    try:
        module = ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError, RecursionError, MemoryError):
        return []
    found = [node for node in module.body if isinstance(node, ast.FunctionDef) and node.name == function]
    return list(ast.walk(found[-1])) if found else []


def bracket_hint(path: Path, function: str) -> str:
    """Return the hint for the first sum like `rank - 1 % size` in that function of the file; "" if there is none."""
    sums = [node for node in _nodes(path, function) if isinstance(node, ast.BinOp)]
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
    if isinstance(node.left, ast.Constant) and isinstance(last.right, ast.BinOp):  # 1 + k % (size - 1) skips rank 0
        return False
    of_size = isinstance(last.op, ast.Mod) and "size" in ast.unparse(last.right)
    single = not isinstance(last.left, ast.BinOp) or isinstance(last.left.op, ast.Pow | ast.Mult)
    return isinstance(node.op, ast.Add | ast.Sub) and of_size and single and "size" not in ast.unparse(node.left)
