"""Checkpoints: what comes back, what a crash leaves, and what is said of damaged ones."""

import itertools
import os
import random
import signal
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from mpitrain import virtual
from mpitrain.data import Form
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.nn.layer import Cut
from mpitrain.parallel.pieces import Piece
from mpitrain.training.command.config import Config
from mpitrain.training.command.train import run_training
from mpitrain.training.store.checkpoint import Origin, Weights, Writer, newest, newest_in
from mpitrain.training.store.run_folder import RunFolder

DESCRIPTION = {"caller": "command", "options": {"lr": 0.1, "seed": 3}}
ORIGIN = Origin(7, 3, 2, DESCRIPTION, Form("images", (2, 2, 1), 10, mean=(0.5,), deviation=(2.0,)))
KILLS = int(os.environ.get("KILLS", "20"))


def saved(folder, *steps, keep=9, state=None, **since):
    """A run's folder with checkpoints, in each of which `values` are its step."""
    writer = Writer(SoloWorld(), RunFolder(folder).checkpoints, keep, **since)
    for step in steps:
        writer.begin(ORIGIN._replace(step=step), state or {"values/w": np.full(1000, step, np.float32)})
    writer.finish()
    writer.close()
    return RunFolder(folder)


def test_a_checkpoint_comes_back_bit_by_bit(tmp_path):
    state = {"values": np.array([1 / 3, np.pi], np.float32), "done": np.array(7), "empty": np.zeros(0)}
    piece = Piece(np.ones(3), (4, 5), Cut(1, 2, 4), 3)
    found = newest(SoloWorld(), saved(tmp_path, 7, state=state | {"piece": piece}))
    (kept,) = found.states
    assert (found.origin, kept.keys()) == (ORIGIN, {*state, "piece"})
    for name, array in state.items():
        assert kept[name].tobytes() == array.tobytes()
        assert kept[name].dtype == array.dtype
    assert np.array_equal(kept["piece"].array, piece.array)
    assert kept["piece"][1:] == piece[1:]


def test_what_is_saved_is_what_was_there_when_it_began(tmp_path):
    """The run goes on, and changes its arrays, while they are written."""
    values = np.ones(1_000_000)
    writer = Writer(SoloWorld(), RunFolder(tmp_path).checkpoints, 1)
    writer.begin(ORIGIN, {"values": values})
    values[...] = 2
    writer.finish()
    assert (newest_in(tmp_path).states[0]["values"] == 1).all()


def test_the_newest_stay_and_later_ones_go(tmp_path):
    assert saved(tmp_path, 1, 2, 5, 9, keep=3).saved_steps == [9, 5, 2]
    assert saved(tmp_path, 4, keep=3, since=2).saved_steps == [4, 2]  # 5 and 9 are of a part that is done again


def test_a_damaged_one_does_not_count_among_those_that_stay(tmp_path):
    run = saved(tmp_path, 1, 2, keep=2)
    flip(next(run.checkpoints.glob("2/0-*.safetensors")))
    assert newest(SoloWorld(), run).origin.step == 1
    assert saved(tmp_path, 3, keep=2, since=1).saved_steps == [3, 1]


def flip(path):
    content = bytearray(path.read_bytes())
    content[-9] ^= 1
    path.write_bytes(content)


DAMAGES = {
    "damaged: its checksum is": lambda data, manifest: flip(data),
    "expected 4": lambda data, manifest: data.write_bytes(data.read_bytes()[:-5]),
    "No such file or directory, expected a part of the checkpoint": lambda data, manifest: data.unlink(),
    "manifest.json: damaged": lambda data, manifest: manifest.write_text(manifest.read_text()[:-9]),
    "manifest.json: damaged: expected another checksum": (
        lambda data, manifest: manifest.write_text(manifest.read_text().replace('"ranks": 3', '"ranks": 4'))
    ),
}


@pytest.mark.gate
@pytest.mark.thorough(except_for=["expected 4"])
@pytest.mark.parametrize("told", DAMAGES)
def test_the_one_before_a_damaged_one_is_taken(tmp_path, capfd, told):
    run = saved(tmp_path, 3, 8)
    (data,) = (run.checkpoints / "8").glob("0-*.safetensors")
    DAMAGES[told](data, run.checkpoints / "8" / "manifest.json")
    assert newest(SoloWorld(), run).origin.step == 3
    out = capfd.readouterr().err
    assert told in out and out.endswith("; step 3 is taken instead\n") and out.count("\n") == 1
    flip(next((run.checkpoints / "3").glob("0-*.safetensors")))
    with pytest.raises(UsageError, match="; no other checkpoint is there: start a new run"):
        newest(SoloWorld(), run)


@pytest.mark.thorough
def test_killed_while_writing_the_newest_whole_one_loads(tmp_path):
    """A process that saves again and again, killed at KILLS=20 random moments."""
    random.seed(1)
    began, loaded = time.monotonic(), 4
    run = saved(tmp_path, 1, 2, 3, 4)
    a_save = (time.monotonic() - began) / 4
    for kills in itertools.count():
        if kills >= KILLS and loaded > 4:  # some saves came to their end between the kills
            break
        assert kills < 10 * KILLS
        first = loaded + 1
        if (child := os.fork()) == 0:
            try:
                writer = Writer(SoloWorld(), run.checkpoints, 2)
                for step in range(first, first + 10_000):
                    writer.begin(ORIGIN._replace(step=step), {"values/w": np.full(100_000, step, np.float32)})
            finally:
                os._exit(1)
        time.sleep(random.random() * 10 * a_save * (1 + kills // KILLS))
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        found = newest(SoloWorld(), run)
        assert found.origin.step >= loaded
        loaded = found.origin.step
        assert (Weights(found)["w"] == loaded).all()


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
def test_stopped_at_any_step_it_ends_in_the_same_bits(tmp_path, precision):
    """At five random steps of forty, on three ranks."""
    settings = Config(
        precision=precision, epochs=4, global_batch=500, hidden=(8,), average=0.9, clip=1.0, progress="none",
        run_dir=tmp_path, virtual=3,
    ).completed()  # fmt: skip

    def run(settings, resumed=None):
        return virtual.run(lambda world: run_training(world, settings, resumed), 3).results[0]

    straight = run(replace(settings, name="straight"))["parameters_sha256"]
    for step in sorted(random.Random(precision).sample(range(1, 40), 5)):
        stopped = run(replace(settings, name=f"at-{step}", steps=step))
        assert run(replace(settings, name=f"at-{step}"), Path(stopped["folder"]))["parameters_sha256"] == straight
