"""Collectives have the gradient of the sum of all ranks' results: that of one rank which has the arrays of all."""

import re
from copy import deepcopy
from functools import partial

import ml_dtypes
import numpy as np
import pytest
from collective_gradients import CASES, Case, check, drawn, loss, on_one_rank

import mpitrain
from mpitrain import UsageError, nn, parallel, virtual
from mpitrain.analysis.consensus import mixed
from mpitrain.collectives import ring
from mpitrain.collectives.algorithm import collective, per_rank
from mpitrain.collectives.catalogue import CATALOGUE
from mpitrain.data import Features
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.models import CLASSES, Task
from mpitrain.nn.loss import Scored
from mpitrain.ops import emulated
from mpitrain.parallel import DataParallel, ShardedGradients, ShardedOptimiser, ShardedParameters
from mpitrain.testing import assert_equals_serial

thorough = partial(pytest.param, marks=pytest.mark.thorough)
SIZES = [1, 2, 3, 5, 8]


def on_ranks(size, program, *arguments, **options):
    return virtual.run(lambda world: program(world, *arguments, **options), size).results


@pytest.mark.thorough(except_for=["gossip push-3"])
@pytest.mark.parametrize("size", [1, thorough(2), 3, thorough(5), thorough(8)])
@pytest.mark.parametrize("name", CASES)
def test_results_and_two_derivatives_equal_those_of_one_rank(name, size):
    on_ranks(size, check, CASES[name])


@pytest.mark.parametrize("name", CASES)
def test_the_gradients_of_one_rank_are_its_finite_differences(name):
    case, step = CASES[name], 1e-6
    xs, directions = ([drawn(case.shape(rank, 3), rank + seed, float) for rank in range(3)] for seed in (0, 50))

    def total(distance):
        ys = case.alone([x + distance * direction for x, direction in zip(xs, directions, strict=True)])
        return sum(loss(y, rank) for rank, y in enumerate(ys))

    gradients = [own[1] for own in on_one_rank(case.alone, case.shape, 3, np.float64)]
    slope = sum((dx * direction).sum() for dx, direction in zip(gradients, directions, strict=True))
    assert (total(step) - total(-step)) / (2 * step) == pytest.approx(slope, abs=1e-7)


TYPES = {np.complex128: 1e-12, np.float32: 1e-5, np.float16: 0.02, ml_dtypes.bfloat16: 0.15}


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("dtype", TYPES)
@pytest.mark.parametrize("name", [name for name in CASES if name not in ("allreduce max", "allreduce min")])
def test_other_types_keep_their_type_on_the_host_and_on_a_device(name, dtype):
    def program(world):
        check(world, CASES[name], dtype, tolerance=TYPES[dtype])
        with reach_devices(world, find("emulated")) as reaching:
            check(reaching, CASES[name], dtype, emulated, TYPES[dtype])

    on_ranks(3, program)


@pytest.mark.kernels
@pytest.mark.parametrize("name", ["allreduce max", "allgather columns", "shift open", "gossip push"])
def test_a_device_has_the_gradients_of_the_host(name):
    def program(world):
        with reach_devices(world, find("emulated")) as reaching:
            check(reaching, CASES[name], xp=emulated)

    on_ranks(2, program)


ALGORITHMS = [
    (name, algorithm)
    for name in ("allreduce", "reduce", "bcast", "allgather", "reduce_scatter", "alltoall", "alltoall counts", "shift")
    for algorithm, found in CATALOGUE["alltoall" if name == "shift" else name.split()[0]].items()
    if not (found.equal_blocks and name in ("alltoall counts", "shift"))
]


@pytest.mark.thorough
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize(("name", "algorithm"), ALGORITHMS)
def test_every_algorithm_has_the_gradients_of_one_rank(name, algorithm, size):
    on_ranks(size, check, CASES[name].using(algorithm))


@pytest.mark.thorough
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("number", [None, 0, 1, 2])
@pytest.mark.parametrize("algorithm", CATALOGUE["gossip"])
def test_every_gossip_has_the_gradients_of_its_proved_matrix(algorithm, number, size):
    weights = mixed(CATALOGUE["gossip"][algorithm].schedule(size, **({} if number is None else {"round": number})))
    case = Case(partial(parallel.gossip, round=number), lambda xs: list(np.tensordot(weights, np.stack(xs), 1)))
    on_ranks(size, check, case.using(algorithm))


@collective("allgather", chunks=per_rank)
def own(rank, size):
    yield from ring.allgather(rank, size)


@pytest.mark.parametrize(
    ("name", "algorithm", "backward"),
    [
        ("allreduce", "swing", ("allreduce", "swing")),
        ("allgather", "ring", ("reduce_scatter", "ring")),
        ("bcast", "chain(segments=3)", ("reduce", "chain(segments=3)")),
        ("allgather", "neighbour_exchange", ("reduce_scatter", "auto")),
        ("allgather", own, ("reduce_scatter", "auto")),
    ],
)
def test_the_backward_takes_the_algorithm_of_the_same_name_or_auto(name, algorithm, backward):
    def program(world):
        heard, x = [], np.ones(4)
        world.observe(lambda event: heard.append((event.operation.collective, event.operation.algorithm)))
        mpitrain.grad(lambda x: CASES[name].shared(world, x, algorithm=algorithm).sum())(x)
        getattr(world, backward[0])(np.ones(16 if name == "allgather" else 4), algorithm=backward[1])
        assert heard[-2] == heard[-1]

    on_ranks(4, program)


def test_ranks_that_tie_for_a_maximum_share_its_gradient():
    def program(world):
        x = np.array([1.0, world.rank, min(world.rank, 1)])
        return mpitrain.grad(lambda x: parallel.allreduce(world, x, "max").sum())(x).tolist()

    assert on_ranks(3, program) == [[1, 0, 0], [1, 0, 1.5], [1, 3, 1.5]]


def test_a_rank_takes_part_where_its_array_is_a_constant_and_where_it_uses_no_result():
    def program(world):
        def result(x):
            y = parallel.allreduce(world, np.float64(5) if world.rank == 0 else x**2)
            return 0.0 if world.rank == 1 else y**2

        return mpitrain.grad(result)(1.0), mpitrain.grad(mpitrain.grad(result))(1.0)

    # The sum is 2 s^2 with s = 5 + a^2 + b^2; its gradients 8 s a and 8 s b have the sum 8 s (a + b).
    assert on_ranks(3, program) == [(0, 0), (56, 88), (56, 88)]


def test_arrays_without_a_gradient_on_any_rank_have_no_backward():
    def program(world):
        def result(x):
            count = parallel.allreduce(world, len(x))
            return x.sum() / count / float(parallel.allreduce(world, nn.stop_gradient(x).sum(), "mean"))

        heard = []
        world.observe(lambda event: heard.append(event.operation.op))
        return mpitrain.grad(result)(np.ones(2)).tolist(), len(heard) - heard.count("max")  # by which ranks compare

    assert on_ranks(2, program) == [([1 / 8, 1 / 8], 2)] * 2


# Errors

X = np.ones((3, 2))
DIFFERENT = {
    r"ranks 0, 2: allreduce of float64 \(3, 2\) .*; rank 1: allreduce of float64 \(2, 3\) ": (
        lambda world, odd: parallel.allreduce(world, X.T if odd else X)
    ),
    r"allgather of float64 \(any, 2\) .*; rank 1: allgather of float64 \(any\) ": (
        lambda world, odd: parallel.allgather(world, X[0] if odd else X)
    ),
    r"rank 1: shift of float32": lambda world, odd: parallel.shift(world, X.astype("f4" if odd else "f8")),
    r"distance=1, .* rank 1: .* distance=-1": lambda world, odd: parallel.shift(world, X, -1 if odd else 1),
    r"round=0, .* rank 1: .* round=1": lambda world, odd: parallel.gossip(world, X, int(odd)),
    r"0, 2: reduce .* rank 1: bcast ": lambda world, odd: (parallel.bcast if odd else parallel.reduce)(world, X),
    r"rank 1: alltoall with counts \[3, 0, 0\]": (
        lambda world, odd: parallel.alltoall(world, X, 0, 1, [3, 0, 0] if odd else None)
    ),
    r"inside 0 .* rank 1: allreduce inside 1 calls of grad": lambda world, odd: (mpitrain.grad if odd else partial)(
        lambda x: parallel.allreduce(world, x).sum()
    )(X),
}


@pytest.mark.parametrize("text", DIFFERENT)
def test_ranks_that_differ_all_get_an_error_and_can_go_on(text):
    def program(world):
        with pytest.raises(UsageError, match=rf"test_collectives.py:\d+: the ranks differ in a collective: .*{text}"):
            DIFFERENT[text](world, world.rank == 1)
        assert parallel.allreduce(world, 1) == 3

    on_ranks(3, program)


WRONG = {
    "allreduce: the first argument is an array, expected a World": lambda world: parallel.allreduce(X, world),
    "bcast: found object, expected an array of numbers on every rank": lambda world: parallel.bcast(world, None),
    "allreduce: op 'prod' has no gradient here": lambda world: parallel.allreduce(world, X, "prod"),
    "reduce: op 'max' has no gradient here, expected one of sum, mean;": lambda world: parallel.reduce(world, X, "max"),
    "allgather: axis 0, expected an axis of the shape ()": lambda world: parallel.allgather(world, 1.0),
    "reduce_scatter: counts [2], expected": lambda world: parallel.reduce_scatter(world, X, counts=[2]),
}


@pytest.mark.parametrize("text", WRONG)
def test_wrong_arguments_are_named(text):
    with mpitrain.init("solo") as world, pytest.raises(UsageError, match=re.escape(f"parallel.{text}")):
        WRONG[text](world)


@pytest.mark.parametrize(
    ("method", "arguments", "function"),
    [
        *((name, (), name) for name in ("allreduce", "reduce", "bcast", "allgather", "reduce_scatter", "gossip")),
        ("start_alltoall", (), "alltoall"),
        ("gather", (), "allgather"),
        ("send", (0,), "shift"),
    ],
)
def test_a_worlds_own_calls_name_the_function_that_has_a_gradient(method, arguments, function):
    def refuse(world, x):
        with pytest.raises(UsageError, match=rf"test_collectives.py:\d+: world\.\w+ .*parallel\.{function}\(world, x"):
            mpitrain.grad(lambda x: getattr(world, method)(x, *arguments))(x)

    with mpitrain.init("solo") as world, reach_devices(world, find("emulated")) as reaching:
        refuse(world, X)
        refuse(reaching, emulated.asarray(X))
    on_ranks(1, refuse, X)


# In a training

rng = np.random.default_rng(0)
POINTS, LABELS = rng.standard_normal((31, 4)).astype(np.float32), rng.integers(0, 3, 31)
SAMPLES = Features("points", 3, POINTS[3:], LABELS[3:], POINTS[:3], LABELS[:3])


class Attend(nn.Module):
    """Each sample attends to those of all ranks."""

    def __init__(self, world):
        self.world, self.key = world, nn.Linear(4, 4)

    def __call__(self, x):
        keys = parallel.allgather(self.world, self.key(x))
        return x + nn.softmax(x @ keys.T) @ keys


class Smooth(nn.Module):
    """A stencil along the global batch: the first and the last row of a rank need a row of its neighbours."""

    def __init__(self, world):
        self.world, self.mix = world, nn.Linear(4, 4)

    def __call__(self, x):
        before, after = parallel.shift(self.world, x[-1:], 1, False), parallel.shift(self.world, x[:1], -1, False)
        padded = np.concatenate([before, x, after])
        return np.tanh(x + self.mix(padded[:-2] - padded[2:] / 2))


class Coupled(nn.Module):
    def __init__(self, world, kind, between):
        self.blocks = [kind(world), between(4), kind(world)]
        self.first, self.head = nn.Linear(4, 4), nn.Linear(4, 3)

    def __call__(self, x):
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def trained(world, kind, between=nn.SyncBatchNorm, **options):
    """Return the losses of two steps, the held-out loss, and all weights."""
    options = {"lr": 0.1, "global_batch": 7, "precision": "fp64", "optimiser": mpitrain.optim.SGD} | options
    with mpitrain.Trainer(world, Coupled(world, kind, between), CLASSES, SAMPLES, **options) as trainer:
        losses = [trainer.step().loss, trainer.step().loss, trainer.evaluate().loss]
        return np.concatenate([losses, *(array.ravel() for _, array in trainer.weights())])


def assert_trains_as_one_rank(size, kind, between=nn.SyncBatchNorm, **options):
    (expected,) = on_ranks(1, trained, kind, between)
    for found in on_ranks(size, trained, kind, between, **options):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


def test_a_module_that_exchanges_halos_trains_as_on_one_rank():
    assert_trains_as_one_rank(3, Smooth)


@pytest.mark.thorough
def test_a_module_that_gathers_all_samples_trains_as_on_one_rank():
    assert_trains_as_one_rank(3, Attend, strategy=partial(ShardedParameters, bucket_bytes=1), recompute=True)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("size", SIZES[1:])
@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("strategy", [DataParallel, ShardedOptimiser, ShardedGradients, ShardedParameters])
def test_it_does_so_with_every_sharding_and_with_ranks_that_have_no_samples(strategy, recompute, size):
    assert_trains_as_one_rank(size, Attend, strategy=partial(strategy, bucket_bytes=1), recompute=recompute)


@pytest.mark.thorough
def test_it_does_so_on_a_device():
    def program(host):
        with reach_devices(host, device := find("emulated")) as world:
            return trained(world, Attend, device=device, precision="fp32")

    np.testing.assert_allclose(on_ranks(3, program)[1], on_ranks(1, trained, Attend)[0], atol=1e-4)


class Detour(nn.Module):
    """Lets the next rank compute a function of each sample. So no sample depends on another."""

    def __init__(self, world):
        self.world, self.mix = world, nn.Linear(4, 4)

    def __call__(self, x):
        return parallel.shift(self.world, np.tanh(self.mix(parallel.shift(self.world, x))), -1)


@pytest.mark.thorough
def test_each_microbatch_has_its_own_exchanges():
    assert_trains_as_one_rank(3, Detour, between=nn.LayerNorm, microbatches=3)


def test_a_loss_that_gathers_its_negatives_trains_as_on_one_rank():
    def program(world):
        def contrast(output):
            return nn.logsumexp(output @ parallel.allgather(world, output).T, axis=1).sum()

        def scored(output, targets, scale):
            total, gradient = mpitrain.value_and_grad(contrast)(output)
            return Scored(float(total), 0.0, scale * gradient)

        options = {"lr": 0.1, "global_batch": 7, "precision": "fp64"}
        with mpitrain.Trainer(world, nn.Sequential(nn.Linear(4, 3)), Task(scored), SAMPLES, **options) as trainer:
            return trainer.step().loss, trainer.step().loss, trainer.evaluate().loss

    np.testing.assert_allclose(on_ranks(5, program), 5 * on_ranks(1, program), rtol=1e-10)


def test_a_collective_on_one_rank_alone_is_named_where_ranks_compare_their_layers():
    class Lonely(Attend):
        def __call__(self, x):
            return super().__call__(x) if self.world.rank == 1 and self.training else x

    def program(world):
        with pytest.raises(UsageError, match=r"ranks 0, 2 at blocks.1, rank 1 at parallel.allgather"):
            trained(world, Lonely)

    on_ranks(3, program)


def test_a_copy_of_a_module_has_the_same_world_or_the_one_that_is_asked_for():
    with mpitrain.init("solo") as world, mpitrain.init("solo") as other:
        assert deepcopy(Attend(world)).world is world
        assert deepcopy(Attend(world), {id(mpitrain.World): other}).world is other


@pytest.mark.parametrize("mesh", ["data=3", thorough("data=2,pipeline=2")])
def test_assert_equals_serial_gives_each_copy_the_ranks_that_have_other_samples(mesh):
    with mpitrain.init("solo") as world:
        model = nn.Sequential(Attend(world), nn.Linear(4, 4), Attend(world), nn.Linear(4, 3))
        assert_equals_serial(model, SAMPLES, mesh=mesh, steps=2)
