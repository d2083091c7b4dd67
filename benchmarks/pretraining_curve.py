"""Draw the curve of docs/guides/pretrain-a-gpt.md, from the run that its first command leaves.

python benchmarks/pretraining_curve.py runs/laptop docs/pictures/pretraining.svg
"""

import json
import sys
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

CURVES = {
    "loss": {"label": "training batch", "color": "#56b4e9", "linewidth": 0.6},
    "test_loss": {"label": "held-out text", "color": "#d55e00", "marker": "o", "markersize": 4},
}
"""How each field of metrics.jsonl is drawn."""


def main(run: str, picture: str) -> None:
    lines = [json.loads(line) for line in Path(run, "metrics.jsonl").read_text(encoding="utf-8").splitlines()]
    figure = Figure(figsize=(6.5, 3.2), layout="constrained")
    axes = figure.subplots()
    for field, style in CURVES.items():
        losses = {line["step"]: line[field] for line in lines if field in line}
        axes.plot(list(losses), list(losses.values()), **style)
    axes.set(xlabel="step", ylabel="loss, in nats per byte", xlim=(0, None), ylim=(0, None))
    axes.grid(color="0.9")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "pretraining"}):
        figure.savefig(picture, metadata={"Date": None})


if __name__ == "__main__":
    main(*sys.argv[1:])
