"""Replicas with samples of their own: how much each counts, what they have in common, and who takes a round.

Most models here are one number, which learns the mean of its targets: the loss of a sample is (bias - target)^2.
"""

import json

import numpy as np
import pytest

import mpitrain
from mpitrain import models, nn, virtual
from mpitrain.data import Features, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import Diverged, UsageError
from mpitrain.parallel import OwnModels
from mpitrain.parallel.strategies.local import draw_round

slow = pytest.mark.thorough
SIZES = (60, 6, 12, 3, 39, 9, 21, 30)
MEANS = (1.0, -2.0, 3.0, 0.5, -1.0, 2.0, 0.0, -0.5)


class Site:
    """The samples of a replica, which all have its mean as their target."""

    test_count, predictions = 2, 1

    def __init__(self, replica, sizes=SIZES):
        self.count, self.mean = sizes[replica], MEANS[replica]

    def batch(self, indices):
        count = len(np.arange(self.count)[indices])
        return np.zeros((count, 1), np.float32), np.full((count, 1), self.mean, np.float32)

    def test_batch(self, indices):
        return (np.zeros((2, 1), np.float32)[indices],) * 2


def pooled(replicas, of=MEANS):
    return np.average(of[:replicas], weights=SIZES[:replicas])


def trainer_of(world, strategy="sync", optimiser="sgd", replicas=None, samples=None, model=None, **options):
    replicas = replicas or world.size
    usual = {"lr": 0.1, "global_batch": 2 * replicas + 1, "epochs": 1000, "non_iid": "own", "loss": "squared"}
    usual |= {"momentum": 0} if optimiser == "sgd" else {}
    usual |= {"initial": {"weight": np.zeros((1, 1), np.float32), "bias": np.zeros(1, np.float32)}} if not model else {}
    samples = samples or Site(world.rank * replicas // world.size)
    model = model or nn.Linear(1, 1)
    return mpitrain.Trainer(world, model, models.NUMBERS, samples, optimiser, strategy, **usual | options)


def bias_after(steps, ranks, *arguments, **options):
    """Return the evaluated model after some steps."""

    def program(world):
        with trainer_of(world, *arguments, schedule_steps=steps, **options) as trainer:
            done = trainer.step()
            while not (done.met if trainer.pace else done.step == steps):
                done = trainer.step()
            return dict(trainer.weights())["bias"].item()

    return virtual.run(program, ranks).results[0]


def one_rank_reaches(steps, target, **options):
    samples = Site(0, [1000])
    samples.mean = target
    return bias_after(steps, 1, samples=samples, non_iid=None, **options)


@pytest.mark.thorough(except_for=["sync-3", "sync-5", "local-3"])
@pytest.mark.parametrize("ranks", [1, 2, 3, 5, 8])
@pytest.mark.parametrize(
    "strategy", ["sync", pytest.param("local(every=3)", id="local"), "server(staleness=0)", "dpsgd", "sgp", "d2"]
)
def test_sgd_takes_the_steps_of_the_pooled_data(strategy, ranks):
    """All losses curve alike, so local steps change nothing. In the first step, a gossip only has a lower rate."""
    is_gossip = strategy in ("dpsgd", "sgp", "d2")
    steps = 1 if is_gossip else 17  # beyond the short last step of an epoch, and within a round
    lr = 0.1 * (min(1, 2 * np.mean(SIZES[:ranks]) / SIZES[0]) if is_gossip else 1)
    assert bias_after(steps, ranks, strategy) == pytest.approx(one_rank_reaches(steps, pooled(ranks), lr=lr), abs=1e-5)


def test_equal_weights_give_the_mean_of_the_replicas():
    found = bias_after(5, 3, replica_weights="equal", global_batch=6)
    assert found == pytest.approx(one_rank_reaches(5, np.mean(MEANS[:3])), abs=1e-6)


@slow
@pytest.mark.parametrize("strategy", ["sync", "local(every=3)", "local(every=3, share=0.7)"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (3, {"microbatches": 2}),
        (3, {"graphs": True}),
        (6, {"mesh": "data=3,shard=2"}),
        (6, {"mesh": "data=3,shard=2", "shard": "parameters"}),
    ],
)
def test_weights_hold_on_any_mesh(strategy, ranks, options):
    assert bias_after(20, ranks, strategy, replicas=3, **options) == pytest.approx(
        bias_after(20, 3, strategy), abs=1e-5
    )


class Noisy(Site):
    """Adam follows the mean gradient only where the gradients have noise. Here it is the same on all replicas."""

    def __init__(self, replica):
        super().__init__(replica, (400, 40, 80, 20, 60))
        self.targets = np.float32([0, 1, 1, 1, 1][replica] + 4 * (np.arange(self.count) % 2 - 0.5))[:, None]

    def batch(self, indices):
        return 0 * self.targets[indices], self.targets[indices]


class StepThenMix(OwnModels):
    def learn(self, lr):
        moved = super().learn(lr)
        self.world.gossip(self.masters, self.number, algorithm="ring")
        return moved


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("optimiser", ["sgd", "adam"])
@pytest.mark.parametrize(
    "strategy",
    [
        *(
            "sync",
            "local",
            "diloco(every=4)",
            "diloco(every=4, graph=ring)",
            "gossip",
            "dpsgd",
            "sgp",
            "tracking",
            "d2",
        ),
        *("quasi_global", "relaysum", "adpsgd", "server", StepThenMix, "sync+sign", "local+bf16", "dpsgd+bf16"),
        "diloco(every=4, momentum=0.5)+topk(share=1)",
    ],
)
def test_each_strategy_ends_near_the_minimum_of_the_pooled_loss(strategy, optimiser):
    """That is at 1/3. With equal weights it is at 0.8. Adam's second moments differ a little between replicas."""
    if (strategy, optimiser) == ("quasi_global", "adam"):
        return
    name, _, compress = strategy.partition("+") if isinstance(strategy, str) else (strategy, "", "")
    options = {"lr": 0.02, "schedule": "linear", "schedule_steps": 300, "global_batch": 20}

    def program(world):
        samples = Noisy(world.rank)
        with trainer_of(world, name, optimiser, None, samples, compress=compress or None, **options) as trainer:
            done = trainer.step()
            while not (done.met if trainer.pace else done.step == 300):
                done = trainer.step()
            return dict(trainer.weights())["bias"].item()

    assert virtual.run(program, 5).results[0] == pytest.approx(1 / 3, abs=0.1 if optimiser == "sgd" else 0.2)


@slow
@pytest.mark.parametrize("strategy", ["adpsgd", "server"])
def test_a_slow_rank_counts_as_much_as_a_fast_one(strategy):
    """Both have equally many samples, around 1 and -2."""

    def program(world):
        options = {"lr": 0.01, "global_batch": 4, "schedule_steps": 400, "slowdown": 1 + 2 * world.rank}
        with trainer_of(world, strategy, samples=Site(world.rank, (40, 40)), **options) as trainer:
            while not trainer.step().met:
                world.compute(seconds=1e-3 * (1 + 1.5 * world.rank))
            return dict(trainer.weights())["bias"].item()

    assert virtual.run(program, 2).results[0] == pytest.approx(-0.5, abs=0.1)


@pytest.mark.thorough(except_for=["sync", "gossip"])
@pytest.mark.parametrize("strategy", ["sync", "gossip", "local", "server(staleness=0)"])
def test_the_logged_loss_is_that_of_the_pooled_data(tmp_path, strategy):
    def program(world):
        with trainer_of(world, strategy, lr=0.0, global_batch=39, epochs=1) as trainer:
            mpitrain.fit(trainer, tmp_path, progress="none")

    def loss_of(replica):
        return virtual.run(lambda world: trainer_of(world, samples=Site(replica)).step().loss, 1).results[0]

    virtual.run(program, 3)
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    losses = [line.get("train_loss", line.get("loss")) for line in lines if {"loss", "train_loss"} & line.keys()]
    assert losses == pytest.approx([pooled(3, [loss_of(replica) for replica in range(3)])] * 3)


@pytest.mark.kernels
def test_a_graph_on_a_device_sends_the_weighted_loss(tmp_path):
    """Real ranks run ahead, and have the sums within their graph. One rank shows that, if its samples weigh 1/2."""

    def loss_on(device):
        with trainer_of(SoloWorld(), device=device, epochs=1) as trainer:
            trainer.batches.sample_weight = lambda step: 0.5
            mpitrain.fit(trainer, tmp_path / device, progress="none")
        lines = map(json.loads, (tmp_path / device / "metrics.jsonl").read_text().splitlines())
        return [line["loss"] for line in lines if "loss" in line]

    assert loss_on("emulated") == pytest.approx(loss_on("cpu"), rel=1e-4)


def points_of(replica, held_out=True):
    """Return samples whose first input is near the replica's mean, and whose second is the same in each replica."""
    random = np.random.default_rng(replica)
    count = SIZES[replica] + (replica + 2) * held_out
    inputs = np.column_stack([MEANS[replica] + random.normal(size=count), np.full(count, replica), np.full(count, 7)])
    inputs, labels = inputs.astype(np.float32), (np.arange(count) % 3 == 0).astype(int) + (replica == 1)
    size = SIZES[replica]
    return Features("points", 3, inputs[:size], labels[:size], inputs[size:], labels[size:])


class Normed(nn.Module):
    def __init__(self):
        self.norm, self.head = nn.BatchNorm(3, local=True), nn.Linear(3, 3)

    def __call__(self, x):
        return self.head(self.norm(x))


def classifier_of(world, samples=None, **options):
    usual = {"lr": 0.05, "global_batch": 12, "epochs": 2, "non_iid": "own"}
    return mpitrain.Trainer(world, Normed(), models.CLASSES, samples or points_of(world.rank), **usual | options)


@pytest.mark.thorough(except_for=["3"])
@pytest.mark.parametrize("ranks", [1, 2, 3, 5])
def test_a_run_has_one_normalisation_and_the_held_out_samples_of_all(ranks):
    sites = [points_of(replica, held_out=replica != 2) for replica in range(ranks)]
    trained, labels, held_out, answers = (
        np.concatenate([getattr(site, name) for site in sites])
        for name in ("train_inputs", "train_targets", "test_inputs", "test_targets")
    )

    def program(world):
        with classifier_of(world, sites[world.rank], class_weights="balanced") as trainer:
            trainer.step()
            weights = trainer.task.objective.class_weights
            return (
                trainer.samples.statistics,
                trainer.steps_an_epoch,
                weights,
                trainer.evaluate(),
                trainer.predict(held_out),
            )

    for statistics, steps, weights, evaluation, logits in virtual.run(program, ranks).results:
        np.testing.assert_allclose(statistics.mean, trained.mean(axis=0), atol=1e-6)
        np.testing.assert_allclose(statistics.deviation[0], trained[:, 0].std(), rtol=1e-6)
        assert statistics.deviation[2] == 7  # a constant gets its own size
        assert steps == -(-len(trained) // 12)
        totals = np.bincount(labels) * np.asarray(weights)[: labels.max() + 1]
        np.testing.assert_allclose(totals, totals.mean(), rtol=1e-6)
        assert evaluation.score == pytest.approx(np.mean(logits.argmax(axis=1) == answers))


def fitted(folder, ranks=3, sites=None, **options):
    """Train, and return the weights that the trainer evaluates."""

    def program(world):
        with classifier_of(world, points_of((sites or range(ranks))[world.rank]), **options) as trainer:
            mpitrain.fit(trainer, folder, progress="none")
            return dict(trainer.weights())

    return virtual.run(program, ranks).results[0]


@pytest.mark.thorough(except_for=["fedavg"])
@pytest.mark.parametrize(
    "strategy", ["sync", "local(every=4)", "diloco(every=4)", "gossip", "fedavg(every=4, share=0.7)"]
)
def test_a_run_stores_the_model_that_it_evaluates_and_resumes_bit_by_bit(tmp_path, strategy):
    from mpitrain.training.store.checkpoint import Weights, newest_in

    expected = fitted(tmp_path / "whole", strategy=strategy)
    evaluated = fitted(tmp_path / "run", strategy=strategy, steps=6)
    for name, stored in Weights(newest_in(tmp_path / "run")).items():
        np.testing.assert_allclose(stored, evaluated[name], atol=1e-6, err_msg=name)
    for name, found in fitted(tmp_path / "run", strategy=strategy).items():
        np.testing.assert_array_equal(found, expected[name], err_msg=name)


@slow
def test_a_resume_keeps_the_samples_and_the_weights_of_the_replicas(tmp_path):
    expected = fitted(tmp_path / "whole", replica_weights="equal")
    fitted(tmp_path / "run", replica_weights="equal", steps=6)
    with pytest.raises(UsageError, match="expected the same deal, found other samples"):
        fitted(tmp_path / "run", sites=(0, 2, 1))
    with pytest.raises(UsageError, match="saved with replica_weights='equal', found replica_weights='samples'"):
        fitted(tmp_path / "run", replica_weights="samples")
    np.testing.assert_array_equal(fitted(tmp_path / "run")["head.weight"], expected["head.weight"])


class Penalised(nn.Module):
    """A perceptron that adds its input to the loss."""

    static = True

    def __init__(self):
        self.first, self.second = nn.Linear(1, 4), nn.Linear(4, 1)

    def __call__(self, x):
        self.add_loss("input", x[:, 0])
        return self.second(np.tanh(self.first(x)))


class WithInputs(Site):
    """Its inputs are its targets. Their number in a batch has to be counted."""

    predictions = None

    def batch(self, indices):
        return (super().batch(indices)[1],) * 2


@slow
@pytest.mark.parametrize("graphs", [False, True])
def test_a_gradient_and_the_terms_are_those_of_one_batch_with_all_samples(graphs):
    class Pooled(WithInputs):
        def batch(self, indices):
            return (np.repeat(np.float32(MEANS[:3]), SIZES[:3])[indices, None],) * 2

    def program(world):
        alone = {"samples": Pooled(0, [78]), "global_batch": 78, "non_iid": None}
        options = alone if world.size == 1 else {"samples": WithInputs(world.rank), "graphs": graphs}
        with trainer_of(world, model=Penalised(), **options) as trainer:
            steps = [trainer.step() for _ in range(14)]
            return [*(done.loss for done in steps), steps[-1].terms["input"], *trainer.values]

    np.testing.assert_allclose(virtual.run(program, 3).results[0], virtual.run(program, 1).results[0], atol=1e-5)


@slow
def test_a_step_of_your_own_has_the_weights_too():
    def program(world):
        model = nn.Linear(1, 1)
        learner = mpitrain.Learner(model, "sgd", lr=0.1)

        def loss(batch):
            return ((model(batch.inputs) - batch.targets) ** 2)[:, 0]

        def step(batch):
            return {"loss": learner.learn(loss, batch), "target": batch.targets[:, 0]}

        options = {"global_batch": 7, "epochs": 100, "non_iid": "own"}
        with mpitrain.StepTrainer(world, {"line": learner}, step, Site(world.rank), **options) as trainer:
            results = [trainer.step().results["target"] for _ in range(150)]
            return *results, dict(trainer.weights())["line.bias"].item()

    assert virtual.run(program, 3).results[0] == pytest.approx([pooled(3)] * 151, abs=2e-3)


@slow
def test_running_statistics_count_by_the_samples():
    """The second input is the replica's number. After one step, a running mean has a tenth of its batch's mean."""

    def program(world):
        with classifier_of(world, strategy="dpsgd") as trainer:
            trainer.step()
            return dict(trainer.weights())["norm.mean"][1]

    assert virtual.run(program, 3).results[0] == pytest.approx(0, abs=1e-6)  # as the pooled inputs are normalised


@slow
def test_tables_are_read_by_the_schema_of_the_largest(tmp_path):
    for site, (count, kinds) in enumerate([(40, "bc"), (90, "abc")]):
        lines = (f"{site + at % 7 / 4},{kinds[at % len(kinds)]}" for at in range(count))
        (tmp_path / f"{site}.csv").write_text("\n".join(["x,kind", *lines]))
    sites = [load(tmp_path / f"{site}.csv", target="kind") for site in range(2)]

    def program(world):
        options = {"lr": 0.1, "global_batch": 16, "non_iid": "own"}
        with mpitrain.Trainer(world, nn.Linear(1, 3), models.CLASSES, sites[world.rank], **options) as trainer:
            mpitrain.fit(trainer, tmp_path / "run", progress="none")
            return trainer.samples

    first, second = virtual.run(program, 2).results
    assert first.schema.to_json() == second.schema.to_json() == sites[1].schema.to_json()
    assert set(first.train_targets[:].tolist()) == {1, 2}
    assert first.test_count == sites[0].test_count + sites[1].test_count


class OtherHeldOut(Site):
    def test_batch(self, indices):
        return self.batch(np.arange(2)[indices])


@pytest.mark.parametrize(
    ("samples", "options", "words"),
    [
        (Site, {"non_iid": None}, "rank 1 has other samples than rank 0, .* add non_iid='own'"),
        (Site, {"mesh": "shard=2"}, "rank 1 has other samples than the first rank of the same replica"),
        (OtherHeldOut, {}, "rank 1 has other held-out samples than rank 0"),
        (lambda rank: Site(rank, (5, 0)), {}, "rank 1 has no samples to train on"),
        (lambda rank: points_of(0) if rank else Site(0), {}, "ranks have shape None, .* expected the same"),
        (Site, {"strategy": "local(share=1.5)"}, "expected more than 0, and at most 1"),
    ],
)
def test_what_makes_no_run_is_refused(samples, options, words):
    with pytest.raises(UsageError, match=words):
        virtual.run(lambda world: trainer_of(world, samples=samples(world.rank), **options), 2)


@pytest.mark.parametrize("count", [1, 2, 3, 5, 7])
def test_a_round_has_so_many_replicas_and_on_average_the_weights_of_all(count):
    weights, random = np.array(SIZES) / np.mean(SIZES), np.random.default_rng(0)
    rounds = np.array([draw_round(weights, count, random) for _ in range(2000)])
    assert (np.count_nonzero(rounds, axis=1) == count).all()
    np.testing.assert_allclose(rounds.mean(axis=1), 1)
    assert (abs(rounds.mean(axis=0) - weights) <= 4 * rounds.std(axis=0) / 2000**0.5 + 1e-9).all()


@pytest.mark.thorough(except_for=["5-0.4"])
@pytest.mark.parametrize(("ranks", "share", "count"), [(1, 0.1, 1), (2, 0.1, 1), (3, 0.7, 2), (5, 0.4, 2), (8, 0.4, 3)])
def test_only_the_drawn_replicas_compute_and_count(ranks, share, count):
    def program(world):
        rounds, samples = [], Site(world.rank, [50] * ranks)
        with trainer_of(world, f"fedavg(every=2, share={share})", samples=samples) as trainer:
            for _ in range(6):
                before = trainer.flops
                taken = trainer.step().samples + trainer.step().samples
                rounds.append((taken > 0, trainer.flops > before, trainer.values[-1 if trainer.values[-1] else 0]))
        return rounds

    took_part, computed, biases = np.array(virtual.run(program, ranks).results).T
    np.testing.assert_array_equal(took_part, computed)
    assert (took_part.sum(axis=1) == count).all()
    assert ranks == 1 or len(np.unique(took_part, axis=0)) > 1
    way, bias = one_rank_reaches(2, 1.0), 0.0  # the share of the way to the mean that a round goes
    for drawn, found in zip(took_part, biases, strict=True):
        bias += way * (np.average(MEANS[:ranks], weights=drawn) - bias)
        np.testing.assert_allclose(found, bias, atol=1e-6)


class SitsOut(OwnModels):
    def learn(self, lr):
        return False


class Overflows(OwnModels):
    def learn(self, lr):
        return self.update.apply(self.gradients + np.inf, lr)


class Steep(nn.Module):
    """The output is 0, and its gradient is not finite."""

    def __init__(self):
        self.line = nn.Linear(1, 1)

    def __call__(self, x):
        return np.sqrt(0 * self.line(x))


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_learn_that_sits_out_is_no_divergence_unless_a_gradient_is_not_finite():
    assert bias_after(3, 2, SitsOut) == 0
    for strategy, make in (Overflows, lambda: None), (SitsOut, Steep):
        with pytest.raises(Diverged):
            virtual.run(lambda world, one=strategy, make=make: trainer_of(world, one, model=make()).step(), 2)


def test_gossip_weighs_the_loss_where_batch_norm_passes_its_gradients_to_other_replicas():
    """A weight on the rate alone would leave those sums without weights."""

    def first_gradient(world, replica_weights):
        model = nn.Sequential(nn.BatchNorm(1))
        with trainer_of(world, "gossip", model=model, replica_weights=replica_weights) as trainer:
            trainer.step()
            return trainer.gradients()["0.bias"].item()

    def program(world):
        return first_gradient(world, "samples") / first_gradient(world, "equal")

    assert virtual.run(program, 3).results == pytest.approx(np.array(SIZES[:3]) / np.mean(SIZES[:3]), rel=1e-5)
