"""The gossips for unequal data in a PyTorch loop: around PyTorch's optimisers they compute what they do around ours."""

import os
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch.utils.checkpoint import checkpoint  # noqa: E402

with patch.dict(os.environ, TORCHELASTIC_RUN_ID="tests"):  # so that MPI stays off in this process
    from mpitrain.torch import State

from mpitrain import optim, virtual  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402
from tests.parallel.strategies.test_corrections import LONG, NAMES, best, problem, trained  # noqa: E402

pytestmark = pytest.mark.torch

RATES = [0.0, 0.02, *np.linspace(0.1, 0.001, 16).tolist()]
SGD = partial(torch.optim.SGD, momentum=0.9)
NEVER = 1e9  # a limit that clips nothing, but lets `gossip` track the gradients


def looped(folder, name, kind, rates=RATES, scale=None, unused=False, topology=None, clip=None, closure=False):
    """Return the models of 3 ranks. `unused`: rank 0's loss does not depend on them."""
    a, b = map(torch.from_numpy, problem(3))

    def program(world):
        model = torch.nn.ParameterList([torch.zeros(12, dtype=torch.float64), torch.zeros(1, dtype=torch.float64)])
        optimiser, seen = kind(model.parameters(), lr=1.0), []
        scaler = torch.amp.GradScaler("cpu", init_scale=scale or 1.0, enabled=bool(scale))
        state = State(folder, world=world, progress="none", model=model, optimiser=optimiser, scaler=scaler)
        steps = state.steps(torch.zeros(3 * len(rates) + 3), global_batch=3, strategy=name, topology=topology)
        for step, rate in zip(steps, [*rates, 0.0], strict=True):
            seen.append(model[0].detach().numpy().copy())
            optimiser.param_groups[0]["lr"] = rate

            def descend(step=step):
                for _ in step:
                    loss = (a[world.rank] * (model[0] - b[world.rank]) ** 2).sum() / 2
                    step.backward(scaler.scale(model[1].square().sum() if unused and world.rank == 0 else loss))
                if clip:
                    scaler.unscale_(optimiser)
                    torch.nn.utils.clip_grad_norm_(model.parameters(), clip)

            if closure:
                optimiser.step(descend)
            else:
                descend()
                scaler.step(optimiser)
            scaler.update()
        return seen[-1]

    return np.array(virtual.run(program, 3).results)


@pytest.mark.parametrize("name", [name for name in NAMES if name != "relaysum"])  # whose halves lie elsewhere
def test_with_sgd(tmp_path, name):
    rates = RATES[name == "quasi_global" :]  # a step at the rate 0 does not show its velocity
    wanted = trained(name, 3, optim.SGD, rates, clip=NEVER)
    np.testing.assert_allclose(looped(tmp_path, name, SGD, rates), wanted, atol=1e-12)


@pytest.mark.parametrize(("closure", "scale"), [(False, 1024.0), (True, None)])
@pytest.mark.parametrize("name", ["gossip", "tracking"])
def test_the_loop_clips_the_corrected_gradient_also_in_a_closure(tmp_path, name, closure, scale):
    found = looped(tmp_path, name, SGD, scale=scale, clip=0.5, closure=closure)
    np.testing.assert_allclose(found, trained(name, 3, optim.SGD, RATES, clip=0.5), atol=1e-5)


def test_a_parameter_that_is_frozen_on_the_way_keeps_its_mean(tmp_path):
    a, b = map(torch.from_numpy, problem(3))

    def program(world):
        model = torch.nn.ParameterList(torch.zeros(2, 12, dtype=torch.float64).unbind())
        optimiser = torch.optim.Adam(model.parameters(), lr=0.1)
        state = State(tmp_path, world=world, progress="none", model=model, optimiser=optimiser)
        for number, step in enumerate(state.steps(torch.zeros(18), global_batch=3, strategy="tracking")):
            if number == 3:
                frozen = model[0].requires_grad_(False).numpy().copy()
            for _ in step:
                step.backward((a[world.rank] * (model[0] + model[1] - b[world.rank]) ** 2).sum())
            optimiser.step()
        return frozen, model[0].numpy()

    before, after = np.mean(virtual.run(program, 3).results, axis=0)
    np.testing.assert_allclose(after, before, atol=1e-12)


class Activated(torch.nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).tanh()


@pytest.mark.parametrize("calls", ["once", "recomputed", "twice"])
def test_batch_norm_takes_a_fifth_of_its_own_batch_unless_it_is_called_twice(tmp_path, calls):
    """With constant weights the gradient is that of all ranks' losses, with each rank's moments mixed so."""
    x, y = torch.from_numpy(np.random.default_rng(0).standard_normal((2, 3, 5, 2, 4)))
    x += torch.arange(3).view(3, 1, 1, 1)

    def program(world):
        norm, own = Activated(2, momentum=0.3, dtype=torch.float64), x[world.rank].clone()
        optimiser = torch.optim.SGD(norm.parameters(), lr=0)
        state = State(tmp_path, world=world, progress="none", model=norm, optimiser=optimiser)
        for step in state.steps(torch.zeros(150), global_batch=3, strategy="gossip(graph=direct)"):
            for _ in step:
                given = own.clone().requires_grad_()
                found = checkpoint(norm, given, use_reentrant=False) if calls == "recomputed" else norm(given)
                if calls == "twice":
                    norm(own + 9)
                step.backward((found * y[world.rank]).sum())
            optimiser.step()
        assert "forward" not in vars(norm)
        return given.grad, norm.running_mean

    def pooled(values):
        own = values.mean((1, 3), keepdim=True)
        return own if calls == "twice" else 0.2 * own + 0.8 * own.mean(0)

    gradients, running = map(torch.stack, zip(*virtual.run(program, 3).results, strict=True))
    scale = (pooled(x * x) - pooled(x) ** 2 + 1e-5) ** -0.5
    normal = (x - pooled(x)) * scale
    dy = y * (1 - normal.tanh() ** 2)
    wanted = scale * dy - pooled(scale * dy) - (x - pooled(x)) * pooled(scale**2 * dy * normal)
    np.testing.assert_allclose(gradients, wanted, atol=1e-3)
    if calls != "twice":
        np.testing.assert_allclose(running[0], x.mean((0, 1, 3)), atol=1e-3)


@pytest.mark.parametrize("name", ["gossip", "tracking"])
@pytest.mark.parametrize(("fused", "scale"), [(False, None), (False, 1024.0), (True, 1024.0)])
def test_with_adam(tmp_path, name, fused, scale):
    found = looped(tmp_path, name, partial(torch.optim.Adam, fused=fused), scale=scale)
    np.testing.assert_allclose(found, trained(name, 3, optim.Adam, RATES), atol=1e-10)


@pytest.mark.parametrize(("closure", "decay"), [(False, 0.0), (True, 0.3)])
@pytest.mark.parametrize(
    ("kind", "options"),
    [("AdamW", {}), ("AdamW", {"betas": (0.0, 0.9)}), ("Adagrad", {})],
    ids=["smoothed", "decoupled", "l2"],
)
def test_longer_steps_are_those_of_our_optimisers_and_leave_the_settings(tmp_path, kind, options, closure, decay):
    made = []

    def make(parameters, lr):
        made.append(getattr(torch.optim, kind)(parameters, lr=lr, weight_decay=decay, **options))
        return made[-1]

    wanted = trained("gossip", 3, partial(getattr(optim, kind), weight_decay=decay, **options), LONG)
    found = looped(tmp_path, "gossip", make, LONG, closure=closure)
    np.testing.assert_allclose(found, wanted, atol=5e-3 if decay else 1e-8)  # a loop adds the drift after the decay
    assert [one.param_groups[0]["weight_decay"] for one in made] == [decay] * 3


def test_relaysum_ends_at_the_best_for_all(tmp_path):
    np.testing.assert_allclose(looped(tmp_path, "relaysum", SGD, [0.005] * 150), best(3), atol=0.05)


def test_a_parameter_learns_although_one_rank_never_uses_it(tmp_path):
    a, b = (one[1:] for one in problem(3))
    found = looped(tmp_path, "tracking", torch.optim.SGD, [0.2] * 100, unused=True)
    np.testing.assert_allclose(found[0], (a * b).sum(0) / a.sum(0), atol=0.01)


def test_a_loop_takes_no_share_since_its_optimiser_cannot_sit_out(tmp_path):
    with pytest.raises(UsageError, match="has a share"):
        looped(tmp_path, "fedavg(share=0.5)", SGD)


def test_quasi_global_refuses_adam(tmp_path):
    with pytest.raises(UsageError, match="expected the optimiser SGD"):
        looped(tmp_path, "quasi_global", torch.optim.Adam)


@pytest.mark.parametrize("scale", [None, 1024.0])
def test_gossip_limits_a_step_by_the_loss(tmp_path, scale):
    a, b = problem(3)
    share = 3 * (a * b * b).sum(1, keepdims=True) / 2 / (5 * (a * a * b * b).sum(1, keepdims=True))
    found = looped(tmp_path, "gossip(graph=direct)", SGD, [5.0], scale=scale)
    assert share.max() < 1
    np.testing.assert_allclose(found[0], (5 * share * a * b).mean(0), atol=1e-12)


def test_a_topology_is_the_graph_of_the_strategy(tmp_path):
    edges = [(0, 1), (1, 2)]
    wanted = trained("gossip", 3, optim.SGD, RATES, graph="chain", clip=NEVER)
    np.testing.assert_allclose(looped(tmp_path, "gossip", SGD, topology=edges), wanted, atol=1e-12)
    with pytest.raises(UsageError, match="topology='graph#"):
        looped(tmp_path, "gossip", SGD, topology="ring")


@pytest.mark.parametrize("repairs", [False, True])
@pytest.mark.parametrize("options", [{"strategy": "gossip"}, {"strategy": "tracking"}, {"compress": "bf16"}], ids=str)
def test_one_gradient_that_is_not_finite_leaves_no_trace(tmp_path, options, repairs):
    """The loop skips that step, or repairs its gradient. All ranks still end at the minimum of the mean loss."""

    def program(world):
        model = torch.nn.ParameterList([torch.zeros(2)])
        optimiser = torch.optim.SGD(model.parameters(), lr=0.3)
        state = State(tmp_path, world=world, progress="none", model=model, optimiser=optimiser)
        for number, step in enumerate(state.steps(torch.zeros(120), global_batch=2, **options)):
            for _ in step:
                loss = (model[0] - 2 * world.rank).square().sum() / 2
                step.backward(loss + (model[0][0].abs().sqrt() if number == world.rank == 0 else 0))
            if repairs:
                model[0].grad.nan_to_num_()
            if model[0].grad.isfinite().all():
                optimiser.step()
            optimiser.zero_grad()
        return model[0].detach().numpy()

    np.testing.assert_allclose(virtual.run(program, 2).results, 1, atol=0.01)


def test_adam_gets_the_gradient_that_a_closure_or_a_hook_has_clipped(tmp_path):
    def clipping(parameters, lr):
        optimiser = torch.optim.Adam(parameters := list(parameters), lr=lr)

        def clip(*_):
            torch.nn.utils.clip_grad_norm_(parameters, 0.5)

        optimiser.register_step_pre_hook(clip)
        return optimiser

    wanted = trained("gossip", 3, optim.Adam, RATES, clip=0.5)
    np.testing.assert_allclose(looped(tmp_path / "a", "gossip", clipping), wanted, atol=1e-5)
    np.testing.assert_allclose(
        looped(tmp_path / "b", "gossip", torch.optim.Adam, clip=0.5, closure=True), wanted, atol=1e-5
    )


def test_a_hook_after_the_step_sees_the_programs_rate(tmp_path):
    seen = []

    def watched(parameters, lr):
        optimiser = torch.optim.RMSprop(parameters, lr=lr)
        optimiser.register_step_post_hook(lambda one, *_: seen.append(one.param_groups[0]["lr"]))
        return optimiser

    looped(tmp_path, "gossip", watched, LONG)
    assert sorted(seen) == sorted([*LONG, 0.0] * 3)
