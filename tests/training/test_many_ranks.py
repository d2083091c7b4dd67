"""What a rank pays to save and resume does not grow with the ranks; and what the system refuses is no damage."""

import errno
import json
import math
import os
import resource
import shutil
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import contextmanager
from contextvars import ContextVar
from fractions import Fraction
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from python_steps import steps_of_python

import mpitrain
from mpitrain import virtual
from mpitrain.data import Features, share
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.interconnect import Network
from mpitrain.models import CLASSES
from mpitrain.nn import BatchNorm, Linear, Sequential
from mpitrain.nn.layer import Cut
from mpitrain.optim import AdamW
from mpitrain.parallel import SHARDED, pieces
from mpitrain.parallel.pieces import EvenShare, Piece
from mpitrain.training.checks import capacity
from mpitrain.training.replica.terms import sums_by_name
from mpitrain.training.store import checkpoint
from mpitrain.training.store.checkpoint import Origin, Weights, Writer, newest, newest_in
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.saved_state import Index, SavedState, kind_of
from mpitrain.training.trainer import Trainer

POINTS = np.random.default_rng(0).normal(size=(136, 12)).astype(np.float32)
LABELS = np.arange(136) % 3
SAMPLES = Features("points", 3, POINTS[:128], LABELS[:128], POINTS[128:], LABELS[128:])


def fit(folder, world, epochs=2, norm=False, **options):
    middle = {"n": BatchNorm(16, local=True)} if norm else {}
    layers = {"a": Linear(12, 16, activation="tanh"), **middle, "b": Linear(16, 3)}
    arguments = {"lr": 0.01, "global_batch": 128, "epochs": epochs} | options
    return mpitrain.fit(
        Trainer(world, Sequential(**layers), CLASSES, SAMPLES, AdamW, **arguments), folder, progress="none"
    )


def on_nodes(program, ranks, on_a_node=4):
    return virtual.run(program, ranks, Network.nodes(on_a_node, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10)).results


def on_ranks(program, ranks):
    return virtual.run(program, ranks).results


def losses(folder):
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [(line["step"], line.get("loss"), line.get("test_loss")) for line in lines]


@pytest.fixture
def opened(monkeypatch):
    """Return a function for ranks to call first, and the files of checkpoints that each then opens to read."""
    here, found, opening = ContextVar("rank", default=None), defaultdict(list), Path.open

    def counted(path, mode="r", *arguments, **options):
        if "r" in mode and "checkpoints" in path.parts and here.get() is not None:
            found[here.get()].append(f"{path.parent.name}/{path.name.partition('-')[0]}")
        return opening(path, mode, *arguments, **options)

    def begin(world):
        here.set(world.rank)
        return world

    monkeypatch.setattr(Path, "open", counted)
    return begin, found


# The index.


def sharded_state(rank, size, tensors=30, elements=1009):
    """Return a rank's share of `tensors` that count on from each other, in buckets of three."""
    state = {}
    for number in range(tensors):
        offset = number % 3 * elements
        whole = Piece(np.arange(elements, dtype=np.float32) + number * elements, (elements,))
        state[f"values/t{number}"] = whole.shared(EvenShare(-offset, 3 * elements - offset, rank, size))
    return state


class Ranks:
    """The states of so many ranks, each made when it is asked for; `asked` are those."""

    def __init__(self, size):
        self.size, self.asked = size, set()

    def __getitem__(self, rank):
        self.asked.add(rank)
        return sharded_state(rank, self.size)


def test_a_rank_finds_its_share_in_as_many_steps_on_any_number_of_ranks():
    steps = []
    for size in 32, 1024, 32768:
        (kind,) = {kind_of(sharded_state(rank, size))[0] for rank in (0, 1, size // 3, size - 1)}
        index, states, rank = Index.of((kind, rank) for rank in range(size)), Ranks(size), size - 1
        own = sharded_state(rank, size)

        def read(index=index, states=states, own=own):
            saved = SavedState(states, index)
            for key, piece in own.items():
                found = saved.find(key)[(slice(piece.start, piece.start + piece.array.size),)]
                assert np.array_equal(found, piece.array)

        steps.append(steps_of_python(read))
        assert states.asked == {rank} and len(index.kinds) == 1
    assert max(steps) < 1.05 * min(steps)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 8, 100])
def test_any_box_comes_from_shares_of_cuts(size):
    whole, random = np.arange(5 * 12.0).reshape(5, 12), np.random.default_rng(size)
    cuts = [Piece(whole[:, a:b].ravel(), whole.shape, Cut(1, a, b)) for a, b in ((0, 5), (5, 12))]
    states = [{"w": cut.shared(EvenShare(-7, 50, rank, size))} for rank in range(size) for cut in cuts]
    found = SavedState(states).find("w")
    for _ in range(30):
        box = tuple(slice(*sorted(random.integers(0, side + 1, 2).tolist())) for side in whole.shape)
        assert np.array_equal(found[box], whole[box])
    del states[max(range(len(states)), key=lambda number: states[number]["w"].array.size)]
    assert SavedState(states).find("w") is None


# Files.


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("ranks", [5, 10, 24, 64])
@pytest.mark.parametrize("strategy", [SHARDED["parameters"], "local"], ids=["sharded", "local"])
def test_a_rank_opens_only_its_own_file_and_continues_to_the_same_bits(tmp_path, opened, ranks, strategy):
    begin, files = opened
    train = partial(fit, strategy=strategy, norm=True)
    straight = on_ranks(partial(train, tmp_path / "a"), ranks)
    on_ranks(partial(train, tmp_path / "b", steps=1), ranks)
    resumed = on_ranks(lambda world: train(tmp_path / "b", begin(world)), ranks)
    assert resumed[0]["parameters_sha256"] == straight[0]["parameters_sha256"]
    assert losses(tmp_path / "a") == losses(tmp_path / "b")
    assert all(files[rank] == [f"1/{rank}"] for rank in range(1, ranks))
    assert len(json.loads((tmp_path / "b/checkpoints/2/manifest.json").read_text())["kinds"]) == 2


@pytest.mark.thorough
@pytest.mark.parametrize(("was", "now"), [(8, 2), (8, 3), (3, 8)])
def test_on_other_ranks_each_opens_the_files_of_its_share(tmp_path, opened, was, now):
    begin, files = opened
    train = partial(fit, strategy=SHARDED["optimiser"])
    straight = fit(tmp_path / "a", SoloWorld())
    on_ranks(partial(train, tmp_path / "b", steps=1), was)
    resumed = on_ranks(lambda world: train(tmp_path / "b", begin(world)), now)
    assert resumed[0]["test_loss"] == pytest.approx(straight["test_loss"], rel=1e-5)
    for rank in range(1, now):
        own = set(share(259, rank, now))
        assert set(files[rank]) == {f"1/{old}" for old in range(was) if own & set(share(259, old, was))}


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    "options", [{}, {"mesh": "tensor=2"}, {"freeze": "a"}, {"precision": "bf16", "average": 0.9}],
    ids=["plain", "tensor", "frozen", "half"],
)  # fmt: skip
@pytest.mark.parametrize(("least", "nodes"), [(10**6, 1), (1, 3)], ids=["small", "large"])
def test_nodes_divide_a_large_state(tmp_path, monkeypatch, opened, least, nodes, options):
    monkeypatch.setattr(pieces, "LEAST_PORTION", least)
    begin, files = opened
    train = partial(fit, **options)
    straight = on_nodes(partial(train, tmp_path / "a"), 10)
    on_nodes(partial(train, tmp_path / "b", steps=1), 10)
    shutil.copytree(tmp_path / "b", tmp_path / "c")
    writers = {4 * node + place for node in range(nodes) for place in range(2 if "mesh" in options else 1)}
    assert {int(path.name.partition("-")[0]) for path in tmp_path.glob("b/checkpoints/1/*-*")} == writers
    resumed = on_nodes(lambda world: train(tmp_path / "b", begin(world)), 10)
    assert {one["parameters_sha256"] for one in resumed} == {straight[0]["parameters_sha256"]}
    assert losses(tmp_path / "a") == losses(tmp_path / "b")
    if not options:
        assert {rank: own for rank, own in files.items() if rank} == {rank: [f"1/{rank}"] for rank in writers - {0}}
    alone = train(tmp_path / "c", SoloWorld(), mesh=None)
    assert alone["test_loss"] == pytest.approx(straight[0]["test_loss"], rel=0.02)


def test_no_piece_is_smaller_than_64_mib():
    sizes = [0, (128 << 20) - 1, 128 << 20, 1 << 40]
    found = on_nodes(lambda world: [pieces.portion_of(world, nbytes) for nbytes in sizes], 10)
    assert [count for _, count in found[0]] == [1, 1, 2, 3]
    assert [own[2][0] for own in found] == [0, None, None, None, 1, *[None] * 5]


def saved_by(folder, ranks, steps=(1,)):
    def program(world):
        writer = Writer(world, folder / "checkpoints", 2)
        for step in steps:
            writer.begin(Origin(step, ranks, 1, {}, None), sharded_state(world.rank, ranks, 6))
        writer.finish()
        writer.close()

    virtual.run(program, ranks)
    return RunFolder(folder)


def held_in(folder):
    """Return how many files below a folder this process has open or mapped."""
    links = (os.path.realpath(f"/proc/self/fd/{number}") for number in os.listdir("/proc/self/fd"))
    return len({path for path in (*links, *Path("/proc/self/maps").read_text().split()) if str(folder) in path})


@pytest.mark.thorough(except_for=["20"])
@pytest.mark.parametrize("ranks", [20, 128, 1000])
def test_a_reader_holds_few_files_and_opens_a_small_one_once(tmp_path, opened, ranks):
    begin, files = opened
    saved_by(tmp_path, ranks)
    begin(SoloWorld())
    found = newest_in(tmp_path)
    weights = {name: np.asarray(array) for name, array in Weights(found).lazy().items()}
    assert np.array_equal(np.concatenate([*weights.values()]), np.arange(6 * 1009))
    assert held_in(tmp_path) <= 6 < len(found.states)
    assert Counter(files[0]) == {"1/manifest.json": 2} | {f"1/{rank}": 1 for rank in range(ranks)}


def test_a_checkpoint_of_format_11_is_read_with_few_files(tmp_path):
    path = tmp_path / "checkpoints/1"
    states = [{key: piece._replace(even=None) for key, piece in sharded_state(r, 20, 3).items()} for r in range(20)]
    virtual.run(lambda world: _save(world, tmp_path, states[world.rank]), 20)
    manifest = json.loads((path / "manifest.json").read_text()) | {"format": 11}
    manifest = {name: value for name, value in manifest.items() if name not in ("kinds", "holders", "checksum")}
    (path / "manifest.json").write_text(json.dumps(manifest | {"checksum": checkpoint._checksum(manifest)}))
    weights = Weights(newest_in(tmp_path))
    assert np.array_equal(np.concatenate([*weights.values()]), np.arange(3 * 1009)) and held_in(tmp_path) <= 6


def _save(world, folder, state):
    writer = Writer(world, folder / "checkpoints", 1)
    writer.begin(Origin(1, world.size, 1, {}, None), state)
    writer.finish()
    writer.close()


@pytest.mark.thorough
def test_commands_work_with_more_shards_than_open_files(tmp_path):
    def few_files():
        resource.setrlimit(resource.RLIMIT_NOFILE, (24, 24))

    train = "--virtual 40 --shard optimiser --hidden 8 --global-batch 40 --folder run --steps"
    for words in f"{train} 1", f"{train} 2", "eval run", "checkpoint verify run", "checkpoint export run -o exported":
        command = [sys.executable, "-m", "mpitrain", *words.split()]
        done = subprocess.run(command, cwd=tmp_path, text=True, capture_output=True, preexec_fn=few_files, check=False)
        assert done.returncode == 0, done.stderr


# Damage, and what is none.


@pytest.mark.thorough
@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8])
def test_damage_in_any_file_is_found_on_any_ranks(tmp_path, ranks):
    run = saved_by(tmp_path, 5, (1, 2))
    for path in sorted(run.checkpoints.glob("2/*.safetensors")):
        whole = path.read_bytes()
        path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
        assert set(virtual.run(lambda world: newest(world, run).origin.step, ranks).results) == {1}
        path.write_bytes(whole)


@contextmanager
def failing(monkeypatch, owner, name, where, error):
    """Let a call of the system raise an `error` for the paths of which `where` says so."""
    working = getattr(owner, name)

    def call(path, *arguments, **options):
        if where(str(path)):
            raise error
        return working(path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(owner, name, call)
        yield


REFUSALS = errno.EMFILE, errno.EDQUOT, errno.ENOSPC, errno.ETIMEDOUT, errno.ESTALE, errno.EIO, errno.EACCES, None


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("owner", "name", "part"),
    [
        (Path, "open", "/2/0-"),
        (Path, "open", "/2/manifest"),
        (Path, "stat", "/2/manifest"),
        (os, "listdir", "/checkpoints"),
    ],
)
def test_what_the_system_refuses_is_no_damage(tmp_path, monkeypatch, owner, name, part):
    fit(tmp_path, SoloWorld())
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    for code in REFUSALS:
        error = MemoryError() if code is None else OSError(code, os.strerror(code))
        with failing(monkeypatch, owner, name, lambda path: part in path, error), pytest.raises(UsageError) as raised:
            fit(tmp_path, SoloWorld(), epochs=3)
        text = str(raised.value).replace(str(tmp_path), "")
        assert text.startswith("cannot read /checkpoints") and text.endswith(", then try again")
        assert os.strerror(code or errno.ENOMEM) in text and "damage" not in text
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == before


@pytest.mark.parametrize(("owner", "name", "part"), [(Path, "read_text", "metrics.jsonl"), (os, "open", "")])
def test_a_resume_that_cannot_lock_or_read_its_metrics_says_so(tmp_path, monkeypatch, owner, name, part):
    fit(tmp_path, SoloWorld(), steps=1)
    error = OSError(errno.EIO, os.strerror(errno.EIO))
    refused = failing(monkeypatch, owner, name, lambda path: str(tmp_path / part) in path, error)
    with refused, pytest.raises(UsageError, match="Input/output error; check the file system, then try again"):
        fit(tmp_path, SoloWorld())


@pytest.mark.parametrize("holders", [[[0, -1], [0, 1]], [[0, 0], [7, 1]], [[0, 0]], "none"])
def test_an_index_that_does_not_fit_the_files_is_refused(tmp_path, holders):
    path = saved_by(tmp_path, 2).checkpoints / "1/manifest.json"
    manifest = json.loads(path.read_text()) | {"holders": holders}
    del manifest["checksum"]
    path.write_text(json.dumps(manifest | {"checksum": checkpoint._checksum(manifest)}))
    with pytest.raises(UsageError, match="expected that of a checkpoint of this version"):
        newest_in(tmp_path)


def test_a_file_that_one_node_does_not_see_is_no_damage(tmp_path, monkeypatch):
    run, blind = saved_by(tmp_path, 3, (1, 2)), ContextVar("blind", default=False)

    def program(world):
        blind.set(world.rank == 2)
        with pytest.raises(UsageError, match="rank 0 finds it whole, but rank 2 did not: expected a disk that all"):
            newest(world, run)

    with failing(monkeypatch, Path, "open", lambda path: blind.get(), FileNotFoundError()):
        virtual.run(program, 3)


# Messages.


@pytest.mark.thorough
@pytest.mark.parametrize("sizes", [(2, 4, 8), (16, 64, 128)])
def test_no_rank_gets_a_row_from_each_to_resume_step_evaluate_and_save(tmp_path, monkeypatch, sizes):
    """A gather ends on rank 0 alone, and so does a scatter begin. The bytes of other calls reach every rank."""
    monkeypatch.setattr(capacity, "CHECKED_FROM", 0)

    def program(folder, world):
        heard = []
        world.observe(lambda event: heard.append(event.operation))
        fit(folder, world, norm=True)
        return [one for one in heard if one.collective not in ("gather", "scatter")]

    found = []
    for ranks in sizes:
        on_ranks(partial(fit, tmp_path / str(ranks), steps=1, norm=True), ranks)
        heard = on_ranks(partial(program, tmp_path / str(ranks)), ranks)[-1]
        found.append((len(heard), sum(one.nbytes for one in heard)))
    calls, nbytes = zip(*found, strict=True)
    assert max(calls) - min(calls) <= 4 and max(nbytes) < min(nbytes) + 100


@pytest.mark.parametrize("ranks", [2, 3, 5, 8])
def test_terms_are_summed_exactly(ranks):
    numbers = [1e308, 0.1, -1e308, 5e-324, -3.0, 1e-17, 2.5e300, -2.5e300, -0.7]
    summands = [("a", one) for one in numbers] + [("b", 1.0), ("b", -math.inf), ("c", math.inf), ("c", -math.inf)]
    for found in virtual.run(lambda world: sums_by_name(world, summands[world.rank :: ranks]), ranks).results:
        assert (found["a"], found["b"]) == (float(sum(map(Fraction, numbers))), -math.inf) and math.isnan(found["c"])
