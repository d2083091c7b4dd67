"""Replicas that are groups of ranks, beside plain replicas. combinations.py joins them with all other options."""

import json
from contextlib import nullcontext, suppress
from functools import partial

import numpy as np
import pytest
from traffic import on_nodes, traffic

import mpitrain
from mpitrain import Trainer, UsageError, nn, optim
from mpitrain.data import Features, Stream
from mpitrain.errors import WrongBits
from mpitrain.models import CLASSES, mlp
from mpitrain.nn.cost import owned
from mpitrain.parallel import DataParallel, OwnModels, ShardedGradients, strategy_named
from mpitrain.parallel.strategies.buckets import BucketBuffers
from mpitrain.parallel.strategies.local import LocalSGD
from mpitrain.training.loop.summary import digest

POINTS = np.random.default_rng(0).standard_normal((47, 5)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0) * 1
SAMPLES = Features("signs", 2, POINTS, LABELS, POINTS[:7], LABELS[:7])
SMALL, DEEP = partial(mlp, 5, 2, (9, 7)), partial(mlp, 5, 2, (512,) * 9)
BUCKETS = partial(DataParallel, bucket_bytes=1)
STRATEGIES = ["sync", "local(every=2)", "diloco(every=3)", "dpsgd", "sgp", "median", "trimmed_mean"]
STRATEGIES += ["gossip", "tracking", "d2"]
PLACES = [{"shard": "optimiser"}, {"shard": "gradients"}, {}, {"weights": "shared"}]


def trainer_on(world, shards, strategy="sync", model=SMALL, optimiser=optim.AdamW, **options):
    options = {"lr": 0.02, "global_batch": 11, "clip": 0.5, "precision": "fp64", "epochs": 9} | options
    return Trainer(world, model(), CLASSES, SAMPLES, optimiser, strategy, **{"mesh": f"shard={shards}"} | options)


def after_steps(replicas, shards, *given, steps=6, result=None, **options):
    def program(world):
        with trainer_on(world, shards, *given, **options) as trainer:
            losses = [trainer.step().loss for _ in range(steps)]
            return result(trainer) if result else np.concatenate([losses, *(w.ravel() for _, w in trainer.weights())])

    return on_nodes(program, replicas * shards, shards).results[-1]


def fitted(folder, replicas, shards, *given, **options):
    def program(world):
        mpitrain.fit(trainer := trainer_on(world, shards, *given, **options), folder, progress="none")
        return np.concatenate([array.ravel() for _, array in trainer.weights()])

    return on_nodes(program, replicas * shards, shards).results[-1]


@pytest.mark.thorough(one_in=5)
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(("replicas", "shards"), [(2, 2), (3, 2), (1, 5), (2, 4), (5, 3)])
def test_groups_compute_what_plain_replicas_do(replicas, shards, strategy):
    run = partial(after_steps, strategy=BUCKETS if strategy == "sync" else strategy, microbatches=2, average=0.5)
    expected = run(replicas, 1)
    for place in PLACES:
        np.testing.assert_allclose(run(replicas, shards, **place), expected, atol=1e-10, rtol=0, err_msg=str(place))


@pytest.mark.thorough
@pytest.mark.parametrize("name", optim.OPTIMISERS)
def test_each_optimiser_takes_its_norms_over_the_group(name):
    run = partial(after_steps, optimiser=optim.OPTIMISERS[name], steps=2, clip=0.1 * (name != "lbfgs"))
    np.testing.assert_allclose(run(2, 3), run(1, 1), atol=1e-9, rtol=0)


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("freeze", [(), ["*", "!fc3.bias"]], ids=["all", "shards of no and of one number"])
def test_a_run_resumes_with_other_shards(tmp_path, monkeypatch, strategy, freeze):
    monkeypatch.setattr("mpitrain.parallel.pieces.LEAST_PORTION", 8)
    for shards, steps in (2, 2), (3, 4), (1, 6), (2, 8):
        found = fitted(tmp_path / "run", 3, shards, strategy, steps=steps, freeze=freeze)
    np.testing.assert_allclose(found, fitted(tmp_path / "plain", 3, 1, strategy, steps=8, freeze=freeze), atol=1e-10)
    assert len([*tmp_path.glob("run/checkpoints/8/*.safetensors")]) == 6 or freeze
    ours, plain = (json.loads((tmp_path / name / "summary.json").read_text()) for name in ("run", "plain"))
    for key in ("train_loss", "test_loss", "apart", "strategy", "replicas_alike"):
        assert ours.get(key) == pytest.approx(plain.get(key), abs=1e-10)


@pytest.mark.thorough
def test_diloco_starts_from_the_stored_weights_also_in_a_shard_that_began_as_zeros(tmp_path):
    def model():
        return nn.Sequential(nn.Linear(5, 4), nn.LayerNorm(4), nn.Linear(4, 2))

    for strategy, steps in ("sync", 2), ("diloco(every=2)", 6):
        options = {"steps": steps, "freeze": ["0", "2"]}
        plain, found = (fitted(tmp_path / str(one), 2, one, strategy, model, **options) for one in (1, 2))
    np.testing.assert_allclose(found, plain, atol=1e-10)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("shard", ["optimiser", "gradients", "parameters"])
def test_a_reproducible_run_keeps_its_hash(shard, precision):
    options = {"reproducible": True, "reproducible_parts": 11, "precision": precision, "optimiser": optim.LAMB}
    run = partial(after_steps, strategy=BUCKETS, steps=2, result=digest, **options)
    assert {run(*mesh, shard=shard) for mesh in [(1, 2), (2, 4), (3, 3), (5, 2), (2, 5)]} == {run(1, 1)}


class Halfway(OwnModels):
    """Moves each model halfway to a mean that is weighted by the losses, before each step."""

    elementwise = True
    sums = 1.0, 0.0

    def begin(self, step):
        weight = float(self.sums[0]) / self.world.allreduce(np.array([float(self.sums[0])]))
        self.masters[...] = (self.masters + self.world.allreduce(self.masters * weight)) / 2


@pytest.mark.thorough
def test_a_custom_strategy_gets_shards_only_if_it_says_so():
    found = after_steps(2, 3, Halfway, shard="optimiser", steps=4)
    np.testing.assert_allclose(found, after_steps(2, 1, Halfway, steps=4), atol=1e-10)
    subclass = type("Mine", (LocalSGD,), {})
    for strategy in subclass, lambda *given, **options: subclass(*given, **options):
        with pytest.raises(
            UsageError, match=r"^strategy='(Mine|<lambda>)': .* say so by elementwise=True in its class"
        ):
            after_steps(2, 2, strategy)


@pytest.mark.thorough
@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize("compress", ["fp16", "qsgd", "topk(share=0.5)"])
def test_compression_outlives_the_overflows_of_float16(compress, shards):
    def program(world):
        trainer = trainer_on(world, shards, strategy_named("sync", compress), precision="fp16")
        trainer.update.loss_scale = optim.LossScale(2.0**21, interval=4)
        with np.errstate(all="ignore"):
            losses = [trainer.step().loss for _ in range(30)]
        assert 2 < trainer.update.skipped < 15 and np.mean(losses[-5:]) < np.mean(losses[:5]) / 2

    on_nodes(program, 2 * shards, shards)


@pytest.mark.thorough
def test_only_the_strategy_sends_between_nodes():
    """An allreduce of two replicas sends each number once in each direction, whatever the microbatches."""

    def between(steps, strategy):
        with traffic() as sent:
            after_steps(2, 2, strategy, DEEP, steps=steps, result=id, microbatches=2, precision="fp32")
        return sum(nbytes for (source, target), nbytes in sent.items() if source // 2 != target // 2)

    count = nn.Layout.of(DEEP()).count
    assert between(1, "sync") == pytest.approx(2 * 4 * count, rel=0.01)
    assert between(3, strategy_named("diloco(every=3)", "qsgd")) == pytest.approx(2 * count, rel=0.01)


@pytest.mark.parametrize("place", PLACES, ids=str)
def test_shards_go_to_other_replicas_during_the_backward(place):
    def started(trainer):
        counts, finished = [], trainer.strategy.finished
        trainer.strategy.finished = lambda unit: finished(unit) or counts.append(len(trainer.strategy.outer._under_way))
        trainer.step()
        return counts

    assert after_steps(2, 2, BUCKETS, steps=0, result=started, **place) == [0, 1, 2]


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_rank_holds_its_share_and_two_layers(strategy):
    def held(trainer):
        kept = trainer.strategy
        fields = [
            field for one in (getattr(kept, "inner", kept), kept.between_replicas) for field in vars(one).values()
        ]
        arrays = [field.rooms if isinstance(field, BucketBuffers) else field for field in fields]
        return sum(owned([arrays, trainer.update.state()]).values())

    whole, half = (after_steps(2, one, strategy, DEEP, steps=0, result=held, precision="fp32") for one in (1, 2))
    assert half == pytest.approx(whole / 2 + 2 * 2 * 4 * 512 * 513, rel=0.01)


@pytest.mark.thorough
def test_a_flipped_bit_in_a_shard_of_the_state_is_found(tmp_path):
    class Flip(mpitrain.callbacks.Callback):
        def after_step(self, run, done):
            run.trainer.update.optimiser.mean.view(np.uint8)[5] ^= run.world.rank == 3

    def program(world):
        mpitrain.fit(trainer_on(world, 2, steps=1), tmp_path, callbacks=[Flip()], progress="none")

    with pytest.raises(WrongBits, match=r"state of rank 3 .* differ from those of the other replicas"):
        on_nodes(program, 6, 2)


def test_a_sharded_class_says_what_the_group_divides():
    assert after_steps(1, 2, ShardedGradients, steps=0, result=lambda one: type(one.strategy.inner)) is ShardedGradients
    assert after_steps(2, 1, shard="gradients", steps=0, result=lambda one: type(one.strategy)) is ShardedGradients
    with pytest.raises(UsageError, match=r"^shard='optimiser': expected none with strategy=ShardedGradients"):
        after_steps(1, 1, ShardedGradients, shard="optimiser")


def test_weights_are_not_shared_between_nodes():
    with pytest.raises(UsageError, match=r"^weights='shared': .* rank 2 would share .* a multiple of 2"):
        on_nodes(lambda world: trainer_on(world, 2, weights="shared"), 4, 3)


class Delayed(optim.Optimiser):
    """Steps by the gradient of two steps ago."""

    def __init__(self, values):
        super().__init__(values, past=np.zeros((2, len(values))))

    def step(self, gradients, lr, scale=1.0, copy=None):
        self.values -= lr * self.own["past"][0]
        self.own["past"][...] = self.own["past"][1].copy(), gradients


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize(
    "options", [{}, {"strategy": "local"}, {"mesh": None, "shard": "optimiser"}, {"mesh": "tensor=2"}], ids=str
)
def test_stacked_vectors_resume_on_the_same_division_and_are_named_on_another(tmp_path, caplog, options):
    run = partial(fitted, optimiser=Delayed, model=partial(mlp, 5, 2, (8,)), **options)
    run(tmp_path / "run", 2, 2, steps=2)
    np.testing.assert_array_equal(run(tmp_path / "run", 2, 2, steps=4), run(tmp_path / "whole", 2, 2, steps=4))
    with pytest.raises(UsageError, match=r"the saved optimiser.past is divided in another way"):
        run(tmp_path / "run", 2, 3, steps=5, mesh="shard=3")
    run(tmp_path / "run", 1, 1, steps=5, mesh=None)
    assert caplog.text.count("has none that fits: optimiser.past") == 1


@pytest.mark.parametrize("name", ["every", "outer_lr"])
def test_a_setting_that_the_outer_strategy_would_not_see_is_refused(name):
    def assign(trainer):
        with pytest.raises(AttributeError, match=f"has no effect on a mesh with shard; set strategy.outer.{name}"):
            setattr(trainer.strategy, name, 2)
        return getattr(trainer.strategy.outer, name)

    assert after_steps(1, 2, strategy="diloco(every=3)", steps=1, result=assign) != 2


@pytest.mark.thorough
def test_a_program_reaches_its_strategy_and_may_fail_within_a_consensus():
    def go_on(trainer):
        strategy = getattr(trainer.strategy, "outer", trainer.strategy)
        strategy.every, strategy.outer_lr = 2, strategy.outer_lr / 2
        with suppress(KeyError), trainer.consensus():
            raise KeyError
        return [trainer.step().loss for _ in range(4)]

    run = partial(after_steps, strategy="diloco(fragments=1)", steps=1, result=go_on)
    assert run(2, 2, shard="optimiser") == pytest.approx(run(2, 1), abs=1e-10)


@pytest.mark.thorough
@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_program_that_forgets_the_groups_gets_warnings(caplog, is_wrong):
    class Holding(nn.Module):
        def __init__(self, world):
            self.world, self.body = world, SMALL()

        def __call__(self, x):
            return self.body(x)

    def program(world):
        mesh = mpitrain.parallel.Mesh(world, shard=2)
        ranks = mesh["data"] if is_wrong else mesh["data", "shard"]
        stream = Stream(lambda step: (POINTS + ranks.rank, LABELS), 2, held_out=(POINTS, LABELS))
        Trainer(world, Holding(ranks), CLASSES, stream, lr=0.1, mesh=mesh).step()

    with pytest.raises(UsageError, match="its collectives miss samples") if is_wrong else nullcontext():
        on_nodes(program, 4, 3)
    assert caplog.text.count("span two nodes") == (not is_wrong)


@pytest.mark.thorough
def test_what_a_function_hides_is_refused_once_it_is_made():
    with pytest.raises(UsageError, match="it shards the shards"):
        after_steps(1, 2, lambda *given, **options: ShardedGradients(*given, **options))
    with pytest.raises(UsageError, match="PowerSGD needs whole matrices"):
        after_steps(1, 2, lambda *given, **options: strategy_named("sync", "powersgd")(*given, **options))
