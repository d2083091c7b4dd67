"""Where a module meets a loss, a layer or recomputation, a gradient is right or refused: never lost in silence."""

import subprocess
import sys

import numpy as np
import pytest

import mpitrain
from mpitrain import Learner, StepTrainer, UsageError, nn, virtual
from mpitrain.data import Features
from mpitrain.models import CLASSES, Task
from mpitrain.ops.tape.traced import constant
from mpitrain.optim import SGD

rng = np.random.default_rng(0)
POINTS, LABELS = rng.standard_normal((23, 4)).astype(np.float32), rng.integers(0, 3, 23)
SAMPLES = Features("points", 3, POINTS[7:], LABELS[7:], POINTS[:7], LABELS[:7])


def module_of(code, **attributes):
    model = type("Own", (nn.Module,), {"__call__": code})()
    vars(model).update(attributes)
    return model


def gradients(model, task=CLASSES, steps=1, **options):
    with mpitrain.init("solo") as world:
        trainer = mpitrain.Trainer(world, model, task, SAMPLES, lr=0.01, global_batch=8, precision="fp64", **options)
        for _ in range(steps):
            trainer.step()
        return trainer.gradients()


def assert_same(found, expected):
    for name, array in expected.items():
        assert array.any(), name
        np.testing.assert_allclose(found[name], array, rtol=1e-12, err_msg=name)


def cross_entropy(logits, labels):
    return -nn.log_softmax(logits)[np.arange(len(labels)), labels]


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (lambda net, y: y * net.scale, "scale"),
        (lambda net, y: net.head(y), "head"),
        (lambda net, y: y + net.head.values["bias"], "head"),
    ],
)
def test_a_loss_cannot_use_what_is_to_learn_but_may_use_what_is_frozen(use, name):
    def task_of(net):
        return Task.from_function(lambda y, labels: cross_entropy(use(net, y), labels))

    def network():
        return module_of(
            lambda self, x: self.body(x), body=nn.Linear(4, 3), head=nn.Linear(3, 3), scale=nn.Weight([2.0])
        )

    with pytest.raises(UsageError, match=rf"{__file__}:\d+: the loss uses {name} .*, which gets no gradient there"):
        gradients(net := network(), task_of(net))
    net = network()
    assert gradients(net, task_of(net), freeze=[name])["body.weight"].any()


def test_a_plain_input_of_a_layer_may_be_changed_after_the_call():
    def network(own):
        def code(self, x):
            ids, y = np.zeros(len(x), np.int64), 0
            for step in range(3):
                ids += 1
                y = y + x[:, step, None] * self.embed(own(ids))
            return y

        return module_of(code, embed=nn.Embedding(5, 3))

    assert_same(gradients(network(lambda ids: ids)), gradients(network(np.copy)))


def with_blocks(block, between):
    def code(self, x):
        factors = np.ones(4)
        for number, one in enumerate(2 * self.blocks):
            x = one(x, factors)
            between(one, factors, number)
        return self.head(x)

    blocks = [module_of(block, linear=nn.Linear(4, 4), scale=1.0, rng=np.random.default_rng(0)) for _ in range(2)]
    return module_of(code, blocks=blocks, head=nn.Linear(4, 3))


def scaled(self, x, factors):
    return x + np.tanh(self.linear(x) * factors) * self.scale


def test_a_plain_argument_of_a_recomputed_block_may_be_changed_after_the_call():
    def network():
        return with_blocks(scaled, lambda block, factors, number: factors.__setitem__(number, 0.5))

    assert_same(gradients(network(), recompute=True), gradients(network()))


@pytest.mark.parametrize(
    ("block", "between", "text"),
    [
        (scaled, lambda block, factors, number: setattr(block, "scale", 1 / (2 + number)), "blocks.1 .* other results"),
        (lambda self, x, _: self.linear(x) * self.rng.random(4), lambda *_: None, "blocks.1 .* other results"),
        (lambda self, x, own: self.linear(x) * own.__iadd__(1), lambda *_: None, "writes into a plain array"),
    ],
)
def test_a_block_that_cannot_be_recomputed_is_refused(block, between, text):
    with pytest.raises(UsageError, match=f"recompute: .*{text}"):
        gradients(with_blocks(block, between), recompute=True)


@pytest.mark.parametrize("recompute", [False, True])
def test_an_array_on_self_is_refused_in_the_loss(recompute):
    first = module_of(lambda self, x: setattr(self, "kept", y := self.linear(x)) or y, linear=nn.Linear(4, 3))
    task = Task.from_function(lambda y, labels: cross_entropy(y + first.kept, labels))
    with pytest.raises(UsageError, match="left in a variable by another forward"):
        gradients(nn.Sequential(first, nn.Linear(3, 3)), task, recompute=recompute)


def test_an_array_of_an_earlier_step_must_be_cut_off():
    def network(keep):
        def code(self, x):
            y = self.linear(x) + self.last
            self.last = keep(y.mean(axis=0)) if self.training else self.last
            return y

        return module_of(code, linear=nn.Linear(4, 3), last=0.0)

    with pytest.raises(UsageError, match="left in a variable by another forward"):
        gradients(network(lambda y: y), steps=2)
    assert gradients(network(nn.stop_gradient), steps=2)["linear.bias"].any()


def test_no_layer_may_overwrite_the_result_of_a_module():
    model = nn.Sequential(nn.Sequential(module_of(lambda self, x: np.tanh(x))), nn.ReLU(in_place=True), nn.Linear(4, 3))
    with pytest.raises(UsageError, match=r"layer 1 works in place on the result of the module 0\.0"):
        gradients(model)


def test_grad_through_experts_has_none_of_their_balancing_loss():
    seen = []

    def code(self, x):
        seen.append(nn.stop_gradient(mpitrain.grad(lambda at: (0 * self.experts(at[:, None])).sum())(x)))
        return self.head(x)

    gradients(module_of(code, experts=nn.MixtureOfExperts(4, 8, 5), head=nn.Linear(4, 3)))
    assert len(seen[-1]) == 8 and not seen[-1].any()


def test_a_loss_of_a_learner_may_fill_a_dict():
    learner, notes = Learner(nn.Linear(4, 3), SGD, lr=0.1), {}

    def loss(batch, own):
        own["rows"] = len(batch.inputs)
        return cross_entropy(learner(batch.inputs), batch.targets)

    def step(batch):
        return {"loss": learner.learn(loss, batch, notes)}

    with mpitrain.init("solo") as world:
        StepTrainer(world, {"one": learner}, step, SAMPLES, global_batch=8).step()
    assert notes == {"rows": 8}


def test_a_loss_with_state_is_called_once_in_a_step():
    def train(world):
        calls = []

        def loss(output, targets, scale):
            calls.append(len(output))
            return nn.softmax_cross_entropy(output, targets, scale)

        mpitrain.Trainer(world, nn.Linear(4, 3), Task(loss), SAMPLES, lr=0.1, global_batch=7).step()
        return calls

    assert sorted(virtual.run(train, 2).results) == [[3], [4]]


def test_views_of_a_kept_table_leave_nothing_behind():
    table = constant(POINTS)
    for _ in range(5000):
        table[1:]
    assert len(table.views) <= 257


@pytest.mark.thorough
def test_the_trainer_is_imported_without_half_types():
    code = "import sys; from mpitrain import Trainer; sys.exit('ml_dtypes' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
