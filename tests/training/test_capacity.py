"""Too little memory for a network: one line, before anything is allocated, with a remedy that fits."""

import itertools
import resource
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from mpitrain import Trainer, UsageError, nn, virtual
from mpitrain.data import Features, Images
from mpitrain.models import CLASSES, NUMBERS, mlp
from mpitrain.optim import AdamW
from mpitrain.parallel import frozen
from mpitrain.training.checks import capacity
from mpitrain.training.checks.capacity import Limit

MIB = 1 << 20
POINTS = np.zeros((10, 255), np.float32)
SAMPLES = Features("points", 256, POINTS, np.arange(10), POINTS, np.arange(10))


def fault(monkeypatch, ranks, free, shard=None, **options):
    """Return what all ranks say to a network of 2 MiB, with so many MiB `free` on their node."""
    monkeypatch.setattr(capacity, "CHECKED_FROM", 0)
    monkeypatch.setattr(capacity.gc, "collect", lambda: 0)  # which takes long, for each rank
    monkeypatch.setattr(capacity, "limits", lambda: [Limit("node", "on node7", int(free * MIB))])

    def program(world):
        try:
            Trainer(
                world,
                mlp(255, 256, (256,) * 7),
                CLASSES,
                SAMPLES,
                AdamW,
                shard=shard,
                lr=1,
                global_batch=10,
                **options,
            )
        except UsageError as error:
            return error.agreed and str(error)
        return None

    (said,) = set(virtual.run(program, ranks).results)
    return said


def test_the_line_has_both_numbers_and_a_remedy(monkeypatch):
    assert fault(monkeypatch, 5, 39) == (
        "too little memory for 526,080 parameters: 5 ranks need 40.1 MiB for them, their gradients and the "
        "optimiser's state, and 39 MiB are free on node7; use --shard optimiser, or train fewer parameters (--lora, "
        "--freeze)"
    )
    assert fault(monkeypatch, 5, 39, "optimiser") is None


@pytest.mark.thorough
def test_the_remedy_for_another_strategy_is_a_larger_group(monkeypatch):
    """DiLoCo with Adam has 8 vectors of 2 MiB; a group has them once, and each of its ranks two buffers besides."""
    said = fault(monkeypatch, 4, 63, strategy="diloco")
    assert "4 ranks need 64.2 MiB" in said and "use --mesh data=2,shard=2 --shard parameters" in said
    assert fault(monkeypatch, 4, 49, strategy="diloco", mesh="shard=2") is None
    assert "use --mesh data=1,shard=4 --shard parameters" in fault(
        monkeypatch, 4, 47, strategy="diloco", mesh="shard=2"
    )


@pytest.mark.thorough
def test_snapshots_count(monkeypatch):
    """With Adam, parameters and gradients take 16 bytes, and four snapshots 48, shared by the nodes."""
    monkeypatch.setattr(capacity, "current_attempt", lambda: SimpleNamespace(number=1))
    assert "5 ranks need 64.2 MiB for them, their gradients, the optimiser's state and the snapshots of --survive" in (
        fault(monkeypatch, 5, 60)
    )
    assert fault(monkeypatch, 5, 65) is None


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
def test_what_fits_is_not_refused(monkeypatch, ranks):
    exactly = ranks * 16 * 526_080 / MIB
    assert fault(monkeypatch, ranks, exactly) is None
    assert fault(monkeypatch, ranks, exactly - 0.01).startswith("too little memory")
    assert fault(monkeypatch, ranks, exactly / 2, freeze="!fc8") is None


def test_nodes_that_divide_the_frozen_weights_need_less(monkeypatch):
    """Each rank is a node. Whole copies take 5 x 1.76 MiB; divided ones 1.76 MiB, and 5 buffers of 0.5 MiB."""
    monkeypatch.setattr(frozen, "CONSTANT_FROM", 0)
    assert "; use --shard parameters" in fault(monkeypatch, 5, 10.5, "gradients", freeze="!fc8")
    assert fault(monkeypatch, 5, 10.5, "parameters", freeze="!fc8") is None


def test_without_a_remedy_on_these_nodes(monkeypatch):
    assert fault(monkeypatch, 2, 1).endswith(
        "; split the model over more nodes (--mesh pipeline=N or tensor=N), or use more memory, or fewer ranks on a "
        "node"
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("options", "start"),
    [
        ("--hidden 20000 20000 --batch 8", "mpitrain: too little memory for 400,"),
        ("--hidden 300000 --batch 2000", "mpitrain: out of memory (unable to allocate "),
    ],
)
def test_under_a_real_limit(tmp_path, options, start):
    """The parameters do not fit, or the activations of a step."""
    (tmp_path / "points.csv").write_text("x,y\n" + "".join(f"{x / 7},{'ab'[x % 2]}\n" for x in range(2000)))
    ended = subprocess.run(
        [sys.executable, "-m", "mpitrain", *f"--data points.csv --target y --progress none {options}".split()],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (1500 * MIB,) * 2),
    )
    assert ended.returncode == 2 and "Traceback" not in ended.stderr
    assert ended.stderr.splitlines()[-1].startswith(start)


def fault_of_fields(monkeypatch, ranks, free, **options):
    """Return what all ranks say to 2 fields of 2^20 pixels, if each has so many MiB `free` for itself."""
    fields = np.zeros((2, 1024, 1024, 1), np.float32)
    samples = Images("fields", None, fields, fields, fields[:1], fields[:1])
    keys = itertools.count()
    monkeypatch.setattr(capacity.gc, "collect", lambda: 0)
    monkeypatch.setattr(capacity, "limits", lambda: [Limit(str(next(keys)), "on node7", free * MIB)])

    def program(world):
        model = nn.Sequential(nn.Conv2d(1, 4, 3, padding=1), nn.Conv2d(4, 1, 1))
        try:
            Trainer(world, model, NUMBERS, samples, lr=1, global_batch=2, mesh=f"space={ranks}", **options)
        except UsageError as error:
            return error.agreed and str(error)
        return None

    (said,) = set(virtual.run(program, ranks).results)
    return said


def test_large_fields_count(monkeypatch):
    """The two layers keep their inputs: 1 and 4 numbers of 4 bytes for each pixel."""
    assert fault_of_fields(monkeypatch, 1, 30) == (
        "too little memory for these fields: a rank needs at least 40 MiB in a step, and 30 MiB are free on node7; use "
        "--microbatches 2"
    )
    assert "; use -n 4 --mesh space=4 on enough nodes" in fault_of_fields(monkeypatch, 1, 15)
    assert fault_of_fields(monkeypatch, 4, 15) is None
