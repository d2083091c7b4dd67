"""engines/plain.py defines what a schedule computes: NumPy agrees with it, and every engine gives its bits."""

import ast
import inspect
import re
from contextlib import ExitStack
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from cases import CALLED, assert_same, case, contributions
from machine import promised
from mpi4py import MPI

import mpitrain.ops.emulated as xp
from mpitrain import virtual
from mpitrain.base.array import to_host
from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import KINDS, collective, whole
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, find
from mpitrain.collectives.mixing import push
from mpitrain.data import load
from mpitrain.device import find as find_device
from mpitrain.engines import plain as definition
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.mpi.plain_world import ByteComm, PlainWorld
from mpitrain.engines.mpi.world import MPIWorld
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import CollectiveMismatch
from mpitrain.training.command.build import build
from mpitrain.training.command.config import Config

pytestmark = pytest.mark.mpi

COMM = MPI.COMM_WORLD
ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def worlds():
    """By engine. They are unchecked, as a user's are."""
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setenv("MPITRAIN_CHECK", "0")
        made = {"plain": PlainWorld(COMM), "mpi": MPIWorld(COMM, engine="mpi"), "shared": MPIWorld(COMM)}
        patch.setenv("MPITRAIN_RANKS_PER_NODE", "2")
        made["between nodes"] = MPIWorld(COMM)
        patch.undo()
        yield {name: stack.enter_context(world) for name, world in made.items()}


@pytest.fixture
def world(worlds):
    return worlds["plain"]


def test_the_definition_is_short_and_needs_no_other_engine():
    text = Path(definition.__file__).read_text(encoding="utf-8")
    imported = {node.module for node in ast.walk(ast.parse(text)) if isinstance(node, ast.ImportFrom)}
    vocabulary = {"mpitrain.collectives.schedule", "mpitrain.collectives.steps", "mpitrain.engines.chunks"}
    assert {name for name in imported if name.startswith("mpitrain")} <= vocabulary
    assert len(text.splitlines()) <= 100


def test_the_architecture_quotes_the_code_and_its_allreduce_runs(capsys):
    page = (ROOT / "docs/explanation/architecture.md").read_text(encoding="utf-8")
    of_ring, of_engine, program = re.findall(r"(?s)```py\w*\n(.*?)```", page)
    for quoted, module in ((of_ring, ring), (of_engine, definition)):
        lines = map(str.strip, inspect.getsource(module).splitlines())
        assert all(line.strip() in lines for line in quoted.splitlines())  # in this order
    exec(program, {})
    assert capsys.readouterr().out == f"{np.arange(5.0) * COMM.size}\n"


@pytest.mark.skipif(COMM.size == 1, reason="one block is always equal")
def test_the_definition_alone_refuses_an_alltoall_of_unequal_blocks():
    with pytest.raises(ValueError, match=f"alltoall: 1 elements: expected a multiple of the {COMM.size} ranks"):
        definition.run(find("alltoall", "pairwise").schedule(COMM.size), np.ones(1), COMM)


@pytest.mark.parametrize("name", dict.fromkeys(name for name, _ in CALLED))
def test_the_definition_alone_gives_numpys_result_on_mpi4pys_communicator(name):
    data = contributions(COMM.size, 12 * COMM.size)
    blocks = data.reshape(COMM.size, COMM.size, 12)
    root = COMM.size - 1
    wanted = {
        "allgather": blocks.diagonal().T,
        "gather": blocks.diagonal().T,
        "bcast": data[root],
        "scatter": data[root],
        "alltoall": blocks[:, COMM.rank],
        "scan": data[: COMM.rank + 1].sum(0),
        "exscan": data[: COMM.rank].sum(0),
    }.get(name, data.sum(0))
    for algorithm in CATALOGUE[name].values():
        schedule = algorithm.schedule(COMM.size, **({"root": root} if algorithm.rooted else {}))
        output = definition.run(schedule, data[COMM.rank], COMM)
        chunk_of = ((np.arange(output.size) + 1) * schedule.chunks - 1) // output.size
        counts = [bool(promised(schedule, COMM.rank, chunk)) for chunk in chunk_of]
        assert_same(output[counts], wanted.ravel()[counts])


@collective("gossip", chunks=whole)
def lopsided(rank, size):
    """A custom gossip whose senders weight their messages: rank 0 sends to all, the others to their right."""
    heard_by = [{(source + 1) % size, *(range(size) if source == 0 else ())} - {source} for source in range(size)]
    yield push(heard_by[rank], {source for source in range(size) if rank in heard_by[source]})


def algorithms_of(name):
    """Return the catalogue's algorithms and custom ones, with parameters that do not depend on the nodes."""
    found = {**CATALOGUE[name]}
    if "hierarchical" in found:
        found["hierarchical"] = find(name, "hierarchical(ranks_per_node=2)")
    if name == "allreduce":
        found["custom"] = find(name, str(ROOT / "examples" / "own_algorithm.py"))
    return found | ({"custom": lopsided} if name == "gossip" else {})


def bits(world, name, dtype, count, place=np.copy):
    """Return the bytes of this rank's result by each algorithm. Sums of these numbers show their order."""
    data = np.random.default_rng(count).standard_normal((world.size, count)).astype(dtype)
    found = {}
    for label, algorithm in algorithms_of(name).items():
        given, room, arguments, wanted = case(name, data, world.rank, world.size - 1, algorithm.equal_blocks)
        if room is not None:
            arguments["received"] = place(np.zeros(room, dtype))
        if KINDS[name].reduces:
            arguments["op"] = "mean"
        buffer = None if given is None else place(given.astype(dtype))
        plan = world.plan(name, buffer, algorithm=algorithm, **arguments)
        result = plan.run()
        if wanted is not None or name == "gossip":
            found[label] = to_host(result).tobytes()
        plan.free()
    return found


WITH_DATA = [name for name in KINDS if name != "barrier"]


@pytest.mark.thorough(except_for=["float32-203", "gossip-bfloat16-203"])
@pytest.mark.parametrize(("dtype", "count"), [("float32", 203), ("float64", 70_001), ("float16", 2), ("bfloat16", 203)])
@pytest.mark.parametrize("name", WITH_DATA)
def test_every_engine_gives_the_bits_of_the_definition(worlds, name, dtype, count):
    arguments = name, ml_dtypes.bfloat16 if dtype == "bfloat16" else dtype, count
    found = {engine: bits(world, *arguments) for engine, world in worlds.items()}
    outcome = None if COMM.rank else virtual.run(lambda world: bits(world, *arguments), COMM.size)
    found["virtual"] = COMM.scatter(outcome and outcome.results)
    if COMM.size == 1:
        found["solo"] = bits(SoloWorld(), *arguments)
    wanted = found.pop("plain")
    assert [(engine, label) for engine in found for label in wanted if found[engine][label] != wanted[label]] == []


@pytest.mark.thorough
@pytest.mark.parametrize("transport", ["nccl", "staged", "cuda_aware"])
def test_every_transport_of_devices_gives_the_bits_of_the_definition(worlds, transport):
    with reach_devices(worlds["mpi"], find_device("emulated"), transport) as devices:
        for name in WITH_DATA:
            assert bits(devices, name, "float32", 203, xp.asarray) == bits(worlds["plain"], name, "float32", 203)


@pytest.fixture
def sent(world, monkeypatch):
    """The peer and the bytes of each message of the definition. No other engine may move a collective's data."""
    messages = []
    send = ByteComm.Isend

    def noted(comm, values, peer, tag):
        messages.append((peer, values.nbytes))
        return send(comm, values, peer, tag)

    monkeypatch.setattr(ByteComm, "Isend", noted)
    monkeypatch.setattr(MPIWorld, "_plan", None)
    monkeypatch.setattr(MPIWorld, "_opaque", None)
    return messages


@pytest.mark.parametrize("algorithm", CATALOGUE["barrier"])
def test_a_barrier_sends_the_messages_of_its_schedule(world, sent, algorithm):
    world.barrier(algorithm=algorithm)
    program = CATALOGUE["barrier"][algorithm].schedule(world.size).program(world.rank)
    assert [peer for peer, _ in sent] == [send.peer for step in program for send in step.send]


@pytest.mark.parametrize(
    ("options", "copies"),
    [
        ({"algorithm": "ring"}, lambda size: 2 * (size - 1)),
        ({"algorithm": "binomial_tree"}, lambda size: 2 * (size - 1)),
        ({"strategy": "dpsgd(graph=ring)"}, lambda size: size * min(2, size - 1)),
    ],
    ids=["ring", "tree", "gossip"],
)
def test_the_messages_of_a_training_pass_through_the_definition(worlds, sent, options, copies):
    """All ranks together send so many `copies` of the parameters in a step, and a few numbers such as the loss."""
    config = Config(global_batch=61, hidden=(32,), bucket_bytes=1, **options).completed()
    trainer = build(worlds["plain"], config, load("fashion"))
    trainer.step()
    sent.clear()
    for _ in range(4):
        trainer.step()
    nbytes = COMM.allreduce(sum(nbytes for _, nbytes in sent))
    assert nbytes == pytest.approx(4 * copies(COMM.size) * trainer.values.nbytes, rel=0.01)


def test_auto_and_a_split_stay_in_the_definition(world, sent):
    with world.split(0, -world.rank) as part:
        for nbytes in (8, 1 << 20):
            assert part.explain("allreduce", nbytes).engine == "plain"
            assert (part.allreduce(np.ones(nbytes // 8)) == world.size).all()
    assert bool(sent) == (world.size > 1)


def test_arrays_of_a_device_pass_through_the_definition(world, sent):
    with reach_devices(world, find_device("emulated")) as devices:
        sent.clear()
        assert (to_host(devices.allreduce(xp.ones(100), algorithm="ring")) == world.size).all()
    assert COMM.allreduce(sum(nbytes for _, nbytes in sent)) == 2 * (world.size - 1) * 800


def test_the_librarys_collective_runs_only_by_its_name(world):
    plan = world.plan("allreduce", np.ones(3), algorithm=LIBRARY)
    assert (plan.engine, plan.run().tolist()) == ("mpi", [world.size] * 3)
    plan.free()


def test_started_calls_and_plans_keep_their_messages_apart(world):
    """They are alike but for their numbers. Each rank starts the plans, and waits for all, in another order."""
    arrays = [np.full(1 << 15, float(number)) for number in range(6)]
    plans = [world.plan("allreduce", array, algorithm="ring") for array in arrays[:3]]
    works = [plans[(number + world.rank) % 3].start() for number in range(3)]
    works += [world.start_allreduce(array, algorithm="ring") for array in arrays[3:]]
    for number in range(6):
        works[(number - world.rank) % 6].wait()
    assert [set(array) for array in arrays] == [{number * world.size} for number in range(6)]


@pytest.mark.skipif(COMM.size == 1, reason="one rank differs from nobody")
def test_calls_that_differ_never_meet():
    with PlainWorld(COMM) as world:
        data = np.ones(8 + (world.rank == 1))
        with pytest.raises(CollectiveMismatch, match="count=9"):
            world.allreduce(data, algorithm="ring")
        assert (data == 1).all()
        assert (world.allreduce(data[:8], algorithm="ring") == world.size).all()
