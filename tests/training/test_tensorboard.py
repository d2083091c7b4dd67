"""Metrics for TensorBoard, read back by TensorBoard."""

import json
import subprocess
import sys

import pytest
from deadlines import LIMIT
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray


@pytest.mark.gate
@pytest.mark.thorough
def test_tensorboard_shows_what_the_metrics_say(tmp_path):
    arguments = ["train", "--virtual", "2", "--steps", "5", "--tensorboard", "--progress", "none"]
    subprocess.run([sys.executable, "-m", "mpitrain", *arguments], cwd=tmp_path, check=True, timeout=LIMIT)
    (run,) = tmp_path.glob("runs/*")
    lines = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    found = EventAccumulator(str(run / "tensorboard"))
    found.Reload()
    losses = [(event.step, make_ndarray(event.tensor_proto)) for event in found.Tensors("step/loss")]
    assert losses == [(line["step"], pytest.approx(line["loss"])) for line in lines if line["kind"] == "step"]
