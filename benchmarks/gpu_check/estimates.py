"""Measure the steps whose times docs/explanation/how-the-gpu-code-works.md estimates for an A100.

Those are of the GPU's own time, so the step with graphs is the one to compare: there the GPU does not wait for Python.
"""

import gc
import tempfile
from collections.abc import Iterator
from pathlib import Path

from clone import ROOT
from gpu_models import TITLES, trainer_for, write_files
from machine import scale
from results import FAILED, SKIPPED, Row, fault
from timing import seconds_per_call

from mpitrain.device import Device

PAGE = ROOT / "docs/explanation/how-the-gpu-code-works.md"
COLUMN = "estimated ms"


def stated() -> dict[str, float]:
    """Return the milliseconds in the table of the manual, by the name of their step."""
    table = next(part for part in PAGE.read_text(encoding="utf-8").split("\n\n") if f"| {COLUMN} |" in part)
    head, _, *body = ([cell.strip() for cell in line.split("|")[1:]] for line in table.splitlines())
    names = {title: name for name, title in TITLES.items()}
    return {names[cells[0]]: float(cells[head.index(COLUMN)]) for cells in body}


def rows(device: Device) -> Iterator[Row]:
    """Yield a row for each step. Without a real GPU, one tiny step runs instead, to test this part."""
    steps = stated() if scale(device) == "full" else {"tiny": min(stated().values())}
    for name, estimate in steps.items():
        title, beside = TITLES.get(name, name), f"estimated for an A100: {estimate:g} ms"
        try:
            with tempfile.TemporaryDirectory() as parent:
                plain, graphed = _milliseconds(name, Path(parent), device)
        except (ImportError, MemoryError) as error:
            yield Row("estimate", title, f"{fault(error)}; {beside}", SKIPPED)
        except Exception as error:
            yield Row("estimate", title, f"{fault(error)}; {beside}", FAILED)
        else:
            result = f"{plain:.1f} ms, with graphs {graphed:.1f} ms; {beside}"
            yield Row("estimate", title, result if name in TITLES else "runs")


def _milliseconds(name: str, parent: Path, device: Device) -> Iterator[float]:
    """Yield the time of a step without graphs, and then with them."""
    for graphs in (False, True):
        gc.collect()
        device.xp.get_default_memory_pool().free_all_blocks()
        with trainer_for(name, write_files(name, parent), device, graphs) as trainer:
            yield 1e3 * seconds_per_call(device.xp.cuda, trainer.step)
        del trainer
