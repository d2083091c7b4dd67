"""The curve of the loss in a notebook, as one picture that is drawn again while the run goes on."""

import math
import sys
import time
from collections.abc import Sequence

WIDTH, HEIGHT, LEFT, MARGIN = 640, 260, 64, 28

POINTS = 300
"""The most points in a curve. Each is the mean loss of some steps."""

REFRESH_SECONDS = 1.0

Points = Sequence[tuple[int, float]]


def is_in_notebook() -> bool:
    """Return whether this is the kernel of a notebook."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


class LossCurve:
    """Shows the losses of a run that ends at the step `last`."""

    def __init__(self, last: int):
        self._last = last
        self._sums: dict[int, tuple[int, float, int]] = {}  # for each point: its last step, the sum and the count
        self._held_out: list[tuple[int, float]] = []
        self._drawn = -math.inf
        self._handle = None

    def add(self, step: int, loss: float, is_held_out: bool = False) -> None:
        """Take the loss of a step, or of the evaluation after it."""
        if not math.isfinite(loss):
            return
        if is_held_out:
            self._held_out.append((step, loss))
        else:
            _, total, count = self._sums.get(point := step * POINTS // self._last, (0, 0.0, 0))
            self._sums[point] = step, total + loss, count + 1
        if time.monotonic() > self._drawn + REFRESH_SECONDS:
            self.draw()

    def draw(self) -> None:
        """Show the curve as it is now."""
        if not self._sums:
            return
        display = sys.modules["IPython.display"]
        training = [(step, total / count) for step, total, count in self._sums.values()]
        picture = display.SVG(_picture(training, self._held_out, self._last))
        if self._handle is None:
            self._handle = display.display(picture, display_id=True)
        else:
            self._handle.update(picture)
        self._drawn = time.monotonic()


def _picture(training: Points, held_out: Points, last: int) -> str:
    losses = [loss for _, loss in (*training, *held_out)]
    low, high, right, bottom = min(losses), max(losses), WIDTH - MARGIN, HEIGHT - MARGIN
    scale = math.log if low > 0 and high > 10 * low else float

    def at(step: int, loss: float) -> tuple[float, float]:
        share = (scale(loss) - scale(low)) / (scale(high) - scale(low) or 1)
        return round(LEFT + (right - LEFT) * step / last, 1), round(bottom - (bottom - MARGIN) * share, 1)

    def text(x: float, y: float, content: str, anchor: str = "end", colour: str = "#3c4650") -> str:
        return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{content}</text>'

    parts = [f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>']
    parts += [f'<path d="M{LEFT} {MARGIN}V{bottom}H{right}" fill="none" stroke="#9aa4ad"/>']
    parts += [text(LEFT - 6, at(0, loss)[1] + 4, f"{loss:.3g}") for loss in {low, high}]
    parts += [text(LEFT, HEIGHT - 8, "0", "middle"), text(right, HEIGHT - 8, f"step {last:,}")]
    parts += [text(LEFT, 16, "loss (logarithmic)" if scale is math.log else "loss", "start")]
    for name, points, colour, x in (
        ("training", training, "#0072b2", right - 80),
        ("held out", held_out, "#d55e00", right),
    ):
        if points:
            path = " ".join("{},{}".format(*at(*point)) for point in points)
            parts += [f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>']
            parts += [
                '<circle cx="{}" cy="{}" r="3" fill="{}"/>'.format(*at(*points[-1]), colour),
                text(x, 16, name, colour=colour),
            ]
    size = f'width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" font-size="13"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" role="img" aria-label="loss" {size}>{"".join(parts)}</svg>'
