"""Several networks and a step of one's own: what each learns, on any number of ranks, and what `fit` keeps of it."""

import json
import os
import re
import signal
from functools import partial, partialmethod

import numpy as np
import pytest

import mpitrain
from mpitrain import Diverged, Learner, StepTrainer, UsageError, fit, nn, virtual
from mpitrain.callbacks import Callback, EarlyStopping, KeepBest
from mpitrain.data import Features, Stream
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.engines.solo import SoloWorld
from mpitrain.models import NUMBERS
from mpitrain.optim import SGD, Adam, ParameterGroup
from mpitrain.parallel import DataParallel, ShardedGradients, ShardedOptimiser, allgather, strategy_named

rng = np.random.default_rng(0)
POINTS = rng.standard_normal((36, 3)).astype(np.float32)
TARGETS = rng.standard_normal((36, 2)).astype(np.float32)
SAMPLES = Features("points", None, POINTS[7:], TARGETS[7:], POINTS[:7], TARGETS[:7])
"""With a global batch of 13, the last step of an epoch has 3 samples: fewer than there may be ranks."""

PLAIN_SGD = partial(SGD, momentum=0)


class Generator(nn.Module):
    def __init__(self, width=5):
        self.up, self.norm = nn.Linear(2, width), nn.SyncBatchNorm(width)
        self.drop, self.down = nn.Dropout(0.25), nn.Linear(width, 3)

    def __call__(self, like):
        hidden = np.tanh(self.norm(self.up(self.random.normal((len(like), 2)))))
        self.add_loss("size", (hidden**2).mean(axis=1) / 10)
        return self.down(self.drop(hidden))


def critic_network():
    return nn.Sequential(up=nn.Linear(3, 4), tanh=nn.Tanh(), down=nn.Linear(4, 1))


def gan(world=None, width=5, names=("generator", "critic", "shadow"), of_critic=None, **options):
    """Return the trainer of a GAN with a gradient penalty, two updates of the critic, and a copy that follows."""
    generator = Learner(Generator(width), Adam, lr=lambda step, steps: 0.02 / (1 + step), average=0.5, freeze="up.bias")
    of_critic = {"optimiser": SGD, "lr": 0.05, "clip": 0.5, "groups": [ParameterGroup("down", 2)]} | (of_critic or {})
    critic, shadow = Learner(critic_network(), **of_critic), Learner(Generator(width), initial=generator)

    def critic_loss(real):
        fake = generator(real)
        between = real + critic.random.uniform((len(real), 1)) * (fake - real)
        slope = mpitrain.grad(lambda x: critic(x).sum())(between)
        return (critic(fake) - critic(real))[:, 0] + (np.linalg.norm(slope, axis=1) - 1) ** 2

    def step(batch):
        losses = [critic.learn(critic_loss, batch.inputs) for _ in range(2)]
        own = generator.learn(lambda x: -critic(generator(x))[:, 0], batch.inputs)
        shadow.follow(generator, 0.75)
        return {"generator": own, "critic": losses[-1], "fooled": critic(shadow(batch.inputs))[:, 0] > 0}

    def evaluate(batch):
        return {"gap": ((generator(batch.inputs) - batch.inputs) ** 2).sum(axis=1), "real": critic(batch.inputs)[:, 0]}

    learners = dict(zip(names, (generator, critic, shadow), strict=True))
    options = {"global_batch": 13, "epochs": 2, "precision": "fp64", "evaluate": evaluate} | options
    return StepTrainer(SoloWorld() if world is None else world, learners, step, SAMPLES, **options)


def trained(world, **options):
    with gan(world, **options) as trainer:
        steps = [trainer.step() for _ in range(4)]
        results = {f"{done.step} {name}": value for done in steps for name, value in done.results.items()}
        return dict(trainer.weights()) | results | dict(trainer.evaluate().metrics)


def assert_close(found, expected, tolerance=1e-9):
    assert found.keys() == expected.keys()
    for name, value in expected.items():
        is_statistic = name.endswith((".mean", ".variance"))  # which are float32, and which an evaluation uses
        loose = is_statistic or name == "gap"
        np.testing.assert_allclose(found[name], value, rtol=0, atol=max(tolerance, 1e-5 * loose), err_msg=name)


def one_step(step, *learners, samples=SAMPLES, world=None, **options):
    """Return the trainer of learners that are called a, b and c, after one step."""
    world = SoloWorld() if world is None else world
    trainer = StepTrainer(
        world, dict(zip("abc", learners, strict=False)), step, samples, **{"global_batch": 29} | options
    )
    trainer.step()
    return trainer


def lines(folder, kind):
    found = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line for line in found if line["kind"] == kind]


@pytest.fixture(scope="module")
def on_one_rank():
    return trained(SoloWorld())


# What each network learns


def test_only_the_learner_moves_and_by_the_closed_form():
    weights = {"weight": rng.standard_normal((3, 2)), "bias": np.zeros(2)}
    judge = {"weight": rng.standard_normal((2, 1)), "bias": np.ones(1)}
    a = Learner(nn.Linear(3, 2), PLAIN_SGD, lr=0.1, initial=weights)
    b = Learner(nn.Linear(2, 1), PLAIN_SGD, lr=0.1, initial=judge)
    trainer = one_step(lambda batch: {"a": a.learn(lambda x: b(a(x))[:, 0] ** 2, batch.inputs)}, a, b, precision="fp64")
    x = SAMPLES.batch(np.arange(29))[0].astype(np.float64)
    y = x @ weights["weight"] @ judge["weight"] + 1
    found = dict(trainer.weights())
    assert np.allclose(found["a.weight"], weights["weight"] - 0.1 * x.T @ (2 * y @ judge["weight"].T) / 29, atol=1e-12)
    assert np.array_equal(found["b.weight"], judge["weight"])
    assert trainer.last_loss == pytest.approx((y**2).mean(), rel=1e-12)


def test_one_learner_takes_the_steps_of_a_trainer():
    options = {"global_batch": 13, "epochs": 2, "precision": "fp64"}
    usual = mpitrain.Trainer(SoloWorld(), nn.Linear(3, 2), NUMBERS, SAMPLES, Adam, lr=0.1, clip=0.3, **options)
    net = Learner(nn.Linear(3, 2), Adam, lr=0.1, clip=0.3, initial=dict(usual.weights()))

    def huber(batch):
        error = abs(net(batch.inputs) - batch.targets)
        return np.where(error < 1, error**2 / 2, error - 0.5).sum(axis=1)

    own = StepTrainer(SoloWorld(), {"net": net}, lambda batch: {"loss": net.learn(huber, batch)}, SAMPLES, **options)
    for _ in range(6):
        assert own.step().loss == pytest.approx(usual.step().loss, rel=1e-6)
    assert np.allclose(own.values, usual.values, atol=1e-6)


@pytest.mark.thorough(one_in=2)
@pytest.mark.parametrize("ranks", [1, 5, *(pytest.param(ranks, marks=pytest.mark.thorough) for ranks in (2, 3, 8))])
def test_many_ranks_equal_one(on_one_rank, ranks):
    for found in virtual.run(partial(trained, strategy=partial(DataParallel, bucket_bytes=1)), ranks).results:
        assert_close(found, on_one_rank)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": partial(ShardedOptimiser, bucket_bytes=1)},
        {"strategy": partial(ShardedGradients, bucket_bytes=1)},
        {"recompute": True},
    ],
)
def test_shards_and_recomputation_change_nothing(on_one_rank, options):
    assert_close(virtual.run(partial(trained, **options), 3).results[0], on_one_rank)


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
def test_other_precisions_take_nearly_the_same_first_step(precision):
    with np.errstate(over="ignore", invalid="ignore"):  # until the loss scale has come down
        exact, rounded = (gan(precision=one).step().results for one in ("fp64", precision))
    assert rounded["critic"] == pytest.approx(exact["critic"], abs=1e-4 if precision == "fp32" else 0.15)


def test_buckets_go_out_during_the_backward():
    def program(world):
        a, events = Learner(critic_network(), SGD, lr=0.1), []
        probe = nn.custom_gradient(lambda x: (x, lambda dy: events.append("backward") or dy))

        def loss(x):
            return a.network.layers["down"](probe(a.network.layers["up"](x)))[:, 0]

        strategy = type("Watched", (DataParallel,), {"finished": partialmethod(watched, events)})
        one_step(lambda batch: {"a": a.learn(loss, batch.inputs)}, a, world=world, strategy=strategy)
        return events

    def watched(strategy, events, unit):
        events.append(unit)
        DataParallel.finished(strategy, unit)

    assert virtual.run(program, 2).results[0] == ["a.down", "backward", "a.up"]


def test_each_update_and_each_step_draws_new_numbers():
    a, drawn = Learner(nn.Linear(3, 1), SGD, lr=0.1), []

    def loss(x):
        drawn.append(float(a.random.normal((len(x),)).sum()))
        return a(x)[:, 0]

    def step(batch):
        drawn.append(float(a.random.normal((29,)).sum()))
        a.learn(loss, batch.inputs)
        a.learn(loss, batch.inputs)

    one_step(step, a, epochs=2).step()
    assert len(set(drawn)) == 6


def test_a_network_without_an_optimiser_computes_as_in_an_evaluation_and_others_as_in_training():
    def network():
        return nn.Sequential(linear=nn.Linear(3, 3), norm=nn.BatchNorm(3), drop=nn.Dropout(0.5))

    a, b, c, seen = Learner(nn.Linear(3, 3), SGD, lr=0.1), Learner(network(), SGD, lr=0.1), Learner(network()), {}

    def loss(x):
        seen.update(b=np.array(nn.stop_gradient(b(x))), c=np.array(nn.stop_gradient(c(x))), x=np.array(x))
        return a(x).sum(axis=1)

    found = dict(one_step(lambda batch: {"a": a.learn(loss, batch.inputs)}, a, b, c).weights())
    assert np.allclose(seen["c"], (seen["x"] @ found["c.linear.weight"] + found["c.linear.bias"]), atol=1e-4)
    assert (seen["b"] == 0).mean() > 0.3
    variance = (seen["x"] @ found["b.linear.weight"]).var(axis=0, ddof=1)
    assert np.allclose(found["b.norm.variance"], 0.9 + 0.1 * variance) and (found["c.norm.variance"] == 1).all()


def test_a_follower_is_the_moving_average_of_weights_and_statistics():
    def network():
        return nn.Sequential(linear=nn.Linear(3, 2), norm=nn.BatchNorm(2))

    student = Learner(network(), SGD, lr=0.1, freeze="linear.bias")
    teacher = Learner(network(), initial=student)

    def step(batch):
        student.learn(lambda x: ((student(x) - batch.targets) ** 2).sum(axis=1), batch.inputs)
        teacher.follow(student, 0.9)

    trainer = StepTrainer(SoloWorld(), {"teacher": teacher, "student": student}, step, SAMPLES, global_batch=10)
    average = {name: one for name, one in trainer.weights() if name.startswith("student.")}
    for _ in range(3):
        trainer.step()
        now = dict(trainer.weights())
        average = {name: 0.9 * one + 0.1 * now[name] for name, one in average.items()}
    for name, one in average.items():
        assert np.allclose(now[name.replace("student", "teacher")], one, atol=1e-6)


def test_a_term_counts_only_for_the_network_that_adds_it():
    a, b = Learner(Generator(), SGD, lr=0.1), Learner(nn.Linear(3, 1), SGD, lr=0.1)

    def step(batch):
        return {name: one.learn(lambda x: 0 * b(a(x))[:, 0], batch.inputs) for name, one in {"a": a, "b": b}.items()}

    terms = StepTrainer(SoloWorld(), {"a": a, "b": b}, step, SAMPLES, global_batch=29).step().results
    assert terms["b"] == 0 and terms["a"] == pytest.approx(terms["size"]) and terms["size"] > 0.01


def test_a_stream_weighs_each_rank_by_its_samples():
    def program(world):
        a = Learner(nn.Linear(3, 1), PLAIN_SGD, lr=1.0, initial={"weight": np.zeros((3, 1)), "bias": np.zeros(1)})
        own = [slice(0, 0), slice(0, 2), slice(2, 7)][world.rank]
        stream = Stream(lambda step: (POINTS[own], TARGETS[own]), steps=1, example=POINTS[:1])
        step = lambda batch: {"a": a.learn(lambda x: a(x)[:, 0], batch.inputs)}  # noqa: E731
        return dict(one_step(step, a, samples=stream, world=world, global_batch=None).weights())["a.weight"][:, 0]

    assert np.allclose(virtual.run(program, 3).results[0], -POINTS[:7].mean(axis=0))


@pytest.mark.thorough
def test_a_device_computes_what_the_host_does(on_one_rank):
    device = find("emulated")

    def program(host):
        with reach_devices(host, device) as world:
            return trained(world, device=device, precision="fp32")

    assert_close(virtual.run(program, 2).results[0], on_one_rank, 1e-4)


@pytest.mark.thorough
def test_a_loss_may_gather_from_all_ranks():
    def program(world):
        a, b = (Learner(nn.Linear(3, 2), SGD, lr=0.1) for _ in range(2))

        def loss(x):
            return nn.logsumexp(a(x) @ allgather(world, b(x)).T, axis=1) - (a(x) * b(x)).sum(axis=1)

        def step(batch):
            return {"a": a.learn(loss, batch.inputs), "b": b.learn(loss, batch.inputs)}

        trainer = one_step(step, a, b, world=world, global_batch=13, precision="fp64")
        trainer.step()
        trainer.step()
        return dict(trainer.weights())

    assert_close(virtual.run(program, 5).results[0], program(SoloWorld()))


# With fit


def test_a_result_of_some_steps_has_the_mean_of_those(tmp_path):
    a = Learner(nn.Linear(3, 1), SGD, lr=0.1)
    trainer = StepTrainer(
        SoloWorld(), {"a": a}, lambda batch: {"rare": 7.0} if trainer.done == 1 else {}, SAMPLES, global_batch=13
    )
    assert fit(trainer, tmp_path, progress="none")["train_rare"] == 7


@pytest.mark.thorough
def test_what_each_rank_keeps_for_itself_continues(tmp_path):
    def program(world, folder, steps):
        a = Learner(nn.Sequential(nn.Linear(3, 8), nn.BatchNorm(8, local=True)), SGD, lr=0.1)
        b = Learner(nn.Sequential(nn.Linear(3, 8), nn.BatchNorm(8, local=True)), initial=a)

        def step(batch):
            a.learn(lambda x: ((a(x) - b(x) - 1) ** 2).sum(axis=1), batch.inputs)
            b.follow(a, 0.5)

        options = {"global_batch": 10, "epochs": 2, "steps": steps, "strategy": strategy_named("sync", "topk")}
        trainer = StepTrainer(world, {"a": a, "b": b}, step, SAMPLES, **options)
        return fit(trainer, tmp_path / folder, progress="none")["parameters_sha256"]

    runs = ("run", 2), ("run", 6), ("straight", 6)
    _, continued, straight = (
        virtual.run(partial(program, folder=name, steps=steps), 2).results for name, steps in runs
    )
    assert continued == straight


@pytest.mark.thorough
def test_a_run_that_continues_equals_one_that_never_stopped(tmp_path):
    straight = fit(gan(epochs=3), tmp_path / "straight", progress="none")
    fit(gan(epochs=3, steps=4), tmp_path / "run", progress="none")
    summary = fit(gan(epochs=3), tmp_path / "run", progress="none")
    assert summary["resumed_at"] == 4 and summary["parameters_sha256"] == straight["parameters_sha256"]
    for name in ("train_critic", "train_size", "test_gap"):
        found, expected = ([line[name] for line in lines(tmp_path / run, "epoch")] for run in ("run", "straight"))
        assert found == expected


@pytest.mark.thorough
def test_a_run_continues_on_other_ranks_and_with_another_strategy(tmp_path, on_one_rank):
    def program(world, steps, **options):
        trainer = gan(world, steps=steps, **options)
        fit(trainer, tmp_path, progress="none")
        return dict(trainer.weights())

    virtual.run(partial(program, steps=2, strategy=ShardedOptimiser), 3)
    found = virtual.run(partial(program, steps=4), 2).results[0]
    assert_close(found, {name: on_one_rank[name] for name in found})


@pytest.mark.thorough
def test_a_signal_saves_the_run(tmp_path):
    class Interrupt(Callback):
        def after_step(self, run, step):
            if step.step == 1:
                os.kill(os.getpid(), signal.SIGTERM)

    with pytest.raises(SystemExit):
        fit(gan(), tmp_path / "run", callbacks=[Interrupt()], progress="none")
    summary, straight = (fit(gan(), tmp_path / name, progress="none") for name in ("run", "straight"))
    assert summary["resumed_at"] == 2 and summary["parameters_sha256"] == straight["parameters_sha256"]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"width": 6}, "generator: outputs=5 in layer up, found generator: outputs=6 in layer up"),
        ({"of_critic": {"optimiser": Adam}}, "critic: SGD as the optimiser, found critic: Adam as the optimiser"),
        ({"of_critic": {"average": 0.5}}, "critic: average=0.0, found critic: average=0.5"),
        ({"of_critic": {"freeze": "up.bias"}}, "critic: critic.up.bias learning, found critic: critic.up.bias frozen"),
        ({"names": ("generator", "judge", "shadow")}, "the learners critic, generator, shadow, found the learners gen"),
    ],
)
def test_another_run_is_refused_by_what_has_changed(tmp_path, change, told):
    fit(gan(steps=1), tmp_path, progress="none")
    with pytest.raises(UsageError, match=re.escape(f"holds another run: it was saved with {told}")):
        fit(gan(**change), tmp_path)


@pytest.mark.thorough
def test_a_learning_rate_and_a_clip_may_change_with_a_warning(tmp_path, capsys):
    fit(gan(steps=1), tmp_path, progress="none")
    fit(gan(of_critic={"lr": 0.01, "clip": 1}), tmp_path, progress="none")
    said = "".join(capsys.readouterr())
    assert "critic: lr=0.05 has changed to critic: lr=0.01" in said and "critic: clip=0.5 has changed to" in said


def test_each_network_is_loaded_by_its_name(tmp_path):
    trainer = gan()
    fit(trainer, tmp_path, callbacks=[KeepBest("gap", mode="min")], progress="none")
    weights = dict(trainer.weights())  # the generator's are its moving average
    for name, network in {"generator": Generator(), "critic": critic_network(), "shadow": Generator()}.items():
        found = mpitrain.load(tmp_path, network, name=name).at("down").values["weight"]
        assert np.array_equal(found, weights[f"{name}.down.weight"].astype(np.float32))
        mpitrain.load(tmp_path, network, name=name, best=True)
    with pytest.raises(UsageError, match="name=None, expected name= with one of generator, critic, shadow"):
        mpitrain.load(tmp_path, Generator())


@pytest.mark.thorough
def test_a_loaded_teacher_keeps_its_weights(tmp_path):
    first = mpitrain.Trainer(SoloWorld(), nn.Linear(3, 2), NUMBERS, SAMPLES, lr=0.1, global_batch=13)
    fit(first, tmp_path, progress="none")
    teacher, student = Learner(mpitrain.load(tmp_path, nn.Linear(3, 2))), Learner(nn.Linear(3, 2), SGD, lr=0.1)

    def step(batch):
        student.learn(lambda x: ((student(x) - teacher(x)) ** 2).sum(axis=1), batch.inputs)

    trainer = one_step(step, student, teacher, epochs=200)
    for _ in range(199):
        trainer.step()
    assert np.allclose(student.network.predict(POINTS), first.predict(POINTS), atol=1e-3)


def test_callbacks_watch_results_by_name(tmp_path):
    summary = fit(
        gan(epochs=50), tmp_path, callbacks=[EarlyStopping("real", 1, min_delta=9, mode="max")], progress="none"
    )
    assert (summary["steps"], summary["stopped"]) == (6, "real has not improved in 1 evaluation")
    steps, epoch = lines(tmp_path, "step")[:3], lines(tmp_path, "epoch")[0]
    assert epoch["train_critic"] == pytest.approx(sum(one["critic"] * one["samples"] for one in steps) / 29)
    assert summary["test_gap"] == lines(tmp_path, "epoch")[-1]["test_gap"]


@pytest.mark.parametrize("evaluates", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_the_screen_and_the_commands_show_the_results(tmp_path, capsys, here, evaluates):
    fit(gan() if evaluates else gan(evaluate=None), "runs/gan", progress="plain")
    shown = capsys.readouterr().out
    assert re.search(r"epoch 2/2  step 6 .*critic [-\d.]+ ", shown) and ("held-out gap" in shown) == evaluates
    for command in ("report runs/gan", "checkpoint verify runs/gan", "checkpoint export runs/gan --layout mpitrain"):
        assert here(*command.split())[::2] == (0, "")
    assert "finished" in here("runs")[1]
    page = (tmp_path / "report.html").read_text()
    assert "Not shown" not in page and "fooled" in page and ("held-out gap" in page) == evaluates


# What is refused


def test_a_loss_that_is_not_finite_names_its_learner(tmp_path):
    with pytest.raises(Diverged, match=r"critic, step 1: inf first in critic.*, after its last update; .* diverged"):
        fit(gan(of_critic={"lr": 1e308, "clip": 0}), tmp_path, progress="none")


@pytest.mark.parametrize(
    ("step", "told"),
    [
        (
            lambda a, b, x: a.learn(lambda: a(x)),
            "returns float32 of shape (29, 1), expected a float for each of the 29",
        ),
        (lambda a, b, x: a.learn(lambda: a(x).mean()), "leave the mean over the samples to learn"),
        (lambda a, b, x: a.learn(lambda y: y[:, 0], a(x)), "a.learn: the loss does not call a, so it has no gradient"),
        (lambda a, b, x: a.learn(a(x)[:, 0]), "a.learn: found a result, expected the function itself"),
        (lambda a, b, x: a.learn(lambda: a.learn(a, x)), "learn: expected a call in the step of a StepTrainer"),
        (lambda a, b, x: b.learn(b, x), "b.learn: b has no optimiser"),
        (lambda a, b, x: a.follow(b, 0.5), "a.follow: a has an optimiser"),
        (lambda a, b, x: b.follow(a, 0.5), "for weight, b has shape (3, 2) and a has shape (3, 1)"),
        (lambda a, b, x: b.follow(a, 2), "decay=2): expected 0 to 1"),
        (lambda a, b, x: a.learn(lambda: nn.Linear(3, 1)(x)), "this Linear belongs to no model of the run"),
        (lambda a, b, x: Learner(nn.Linear(3, 1), SGD, lr=1).learn(a, x), "is not the trainer's, expected one of a, b"),
        (lambda a, b, x: 1.0, "the step returns float, expected a dict of results by name"),
        (lambda a, b, x: {"y": b(x)}, "the result y is float32 of shape (29, 2), expected a number for each"),
        (lambda a, b, x: {"lr": 1.0}, "a result has the name 'lr', expected one that the run does not use"),
    ],
)
def test_a_wrong_step_gets_one_line(step, told):
    a, b = Learner(nn.Linear(3, 1), SGD, lr=0.1), Learner(nn.Linear(3, 2))
    with pytest.raises(UsageError, match=re.escape(told)):
        one_step(lambda batch: step(a, b, batch.inputs), a, b)


def test_ranks_that_take_different_steps_are_named():
    def program(world):
        a, b = (Learner(nn.Linear(3, 1), SGD, lr=0.1) for _ in range(2))
        one = (a, a, b)[world.rank]
        one_step(lambda batch: {"one": one.learn(lambda x: one(x)[:, 0], batch.inputs)}, a, b, world=world)

    with pytest.raises(UsageError, match=r"different steps: ranks 0.*1 at a\.learn, rank 2 at b\.learn; expected"):
        virtual.run(program, 3)


def test_wrong_learners_are_refused():
    shared = nn.Linear(3, 1)
    with pytest.raises(UsageError, match=r"b\.0 is the same object as a, expected each layer in one learner"):
        one_step(print, Learner(shared, SGD, lr=0.1), Learner(nn.Sequential(shared)))
    with pytest.raises(UsageError, match="none has an optimiser"):
        one_step(print, Learner(shared))
    with pytest.raises(UsageError, match=r"learner a: freeze wieght: matches no parameter.*did you mean weight"):
        one_step(print, Learner(shared, SGD, lr=0.1, freeze="wieght"))
    with pytest.raises(TypeError, match="'clip'; give it to a Learner"):
        one_step(print, Learner(shared, SGD, lr=0.1), clip=1)
    with pytest.raises(TypeError, match=r"Learner\(lr=...\): expected an optimiser with it"):
        Learner(shared, lr=0.1)
