"""Turn a notebook into a page with its output and its films: python docs/site/lesson_pages.py NOTEBOOK

It prints Markdown. The cells run as in Jupyter: the value of a last expression is shown, unless a semicolon follows it.
"""

import ast
import base64
import io
import json
import linecache
import os
import re
import subprocess
import sys
import warnings
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

VARYING = {r"(?<=runs/)\d{8}-\d{6}": "YYYYMMDD-HHMMSS", r"\n\d+ virtual ranks, .* events in .*": ""}
"""What a training prints of the date and of the simulation's own speed, and what each build shows in its place."""

SETTINGS = {"COLUMNS": "100", "FORCE_COLOR": "", "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0", "PYTHONUTF8": "1"}
"""The environment variables on which the output depends."""


def lesson_page(notebook: Path) -> str:
    """Run a notebook in a process and a folder of its own, and return its page. An error in a cell ends the build."""
    command = [sys.executable, __file__, str(notebook.resolve())]
    with TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, env=os.environ | SETTINGS, stdout=subprocess.PIPE, encoding="utf-8")
    if done.returncode:
        sys.exit(f"{notebook}: a cell has failed, as shown above")
    return done.stdout


def run_cells(notebook: Path) -> str:
    """Return the Markdown of all cells, with the output of each below its code."""
    parts, names, number = [], {"__name__": "__main__"}, 0
    for cell in json.loads(notebook.read_text("utf-8"))["cells"]:
        source = "".join(cell["source"])
        if cell["cell_type"] != "code":
            parts.append(source)
            continue
        number += 1
        with redirect_stdout(io.StringIO()) as printed:
            value = run_cell(source, f"In[{number}]", names)
            is_film = hasattr(value, "_repr_html_")
            if value is not None and not is_film:
                print(repr(value))
        parts.append(f"```python\n{source}\n```")
        text = printed.getvalue().rstrip()
        for pattern, fixed in VARYING.items():
            text = re.sub(pattern, fixed, text)
        if text:
            parts.append(f"```{{code-block}} text\n:class: output\n\n{text}\n```")
        if is_film:
            parts.append(framed(value))
        parts += saved_plots()
    return "\n\n".join(parts)


def saved_plots() -> list[str]:
    """Save the open figures of Matplotlib here, under their labels, and close them. Return Markdown that shows them."""
    if (pyplot := sys.modules.get("matplotlib.pyplot")) is None:
        return []
    parts = []
    for figure in map(pyplot.figure, pyplot.get_fignums()):
        path = Path(f"{figure.get_label()}.png")
        figure.savefig(path, dpi=130, metadata={"Software": None})
        source = f"data:image/png;base64,{base64.b64encode(path.read_bytes()).decode()}"
        parts.append(f'```{{raw}} html\n<img alt="A plot: {path.stem.replace("_", " ")}" src="{source}">\n```')
    pyplot.close("all")
    return parts


def framed(film: Any) -> str:
    """Return the Markdown that shows a film as a notebook does. A backtick of its scripts would end the block."""
    return f"```{{raw}} html\n{film._repr_html_().replace('`', '&#96;')}\n```"


def run_cell(source: str, name: str, names: dict[str, Any]) -> Any:
    """Run a cell with these global `names`. Return the value that it shows, or None."""
    linecache.cache[name] = len(source), None, source.splitlines(keepends=True), name  # films show the code
    statements = ast.parse(source, name)
    shows = statements.body and isinstance(statements.body[-1], ast.Expr) and not source.rstrip().endswith(";")
    last = statements.body.pop() if shows else None
    exec(compile(statements, name, "exec"), names)
    return eval(compile(ast.Expression(last.value), name, "eval"), names) if last else None


if __name__ == "__main__":
    os.environ["MPLBACKEND"] = "agg"
    warnings.filterwarnings("ignore", "FigureCanvasAgg is non-interactive")
    print(run_cells(Path(sys.argv[1])))
