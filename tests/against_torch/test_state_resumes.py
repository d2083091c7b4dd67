"""`mpitrain.torch.State` is never worse than a loop with `torch.save`: what it calls, keeps, refuses and says."""

import json
import os
import re
import shutil
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch")

with patch.dict(os.environ, TORCHELASTIC_RUN_ID="tests"):  # so that MPI stays off in this process
    from mpitrain.torch import State

from PIL import Image  # noqa: E402
from safetensors.torch import load_file  # noqa: E402
from suites import FULL  # noqa: E402
from torch import nn  # noqa: E402
from torch.optim import lr_scheduler as rates  # noqa: E402
from torch_resumes import OWN_LOADERS, WRAPPERS, Average, Program, by_hand, under_state  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402

pytestmark = [
    pytest.mark.torch,
    pytest.mark.filterwarnings("ignore:.*(fork|worker processes|set_vital|lr_scheduler.step|optimizer.step)"),
]

RELEASED = Path(__file__).parents[1] / "released"
POINTS = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def not_compiled():
    with torch.compiler.set_stance("force_eager"):
        yield


def warnings(caplog):
    found = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    caplog.clear()
    return found


def on(ranks, function):
    return virtual.run(function, ranks).results


def train(model, optimiser=None, folder="run", data=POINTS, world=None, after=None, more=None, **options):
    """Take 3 steps an epoch, and return the model's state."""
    optimiser = optimiser or torch.optim.Adam(model.parameters(), 0.05)
    state = State(folder, world=world, progress="none", model=model, optimiser=optimiser, **more or {})
    for step in state.steps(data, global_batch=4, seed=0, **options):
        optimiser.zero_grad()
        for x in step:
            step.backward(model(x).square().mean())
        optimiser.step()
        if after is not None:
            after(step)
    return model.state_dict()


def assert_same(found, expected, tolerance=0.0):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=tolerance)


SEEDS = [pytest.param(seed, marks=[pytest.mark.gate] * (seed in (1, 5))) for seed in range(700 if FULL else 42)]


@pytest.mark.torch(one_in=2)
@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_program_resumes_as_with_torch_save(seed, not_compiled, caplog):
    program = Program.draw(seed)
    expected, samples = by_hand(program, ".")
    if program.loader in ("set", "set_cut"):
        parts = [
            on(ranks, lambda world, start=start: under_state(program, "run", start, world))
            for start, ranks in enumerate(np.random.default_rng(seed).choice([1, 2, 3, 5, 8], 3).tolist())
        ]
        assert sorted(one for part in parts for _, seen in part for one in seen) == sorted(samples)
        torch.testing.assert_close(parts[-1][-1][0], expected, rtol=0, atol=1e-9)
    else:
        parts = [under_state(program, "run", start) for start in range(3)]
        assert [one for _, seen in parts for one in seen] == samples
        assert torch.equal(parts[-1][0], expected)
    assert list(load_file("run/weights.safetensors")) == ["0.0.weight", "0.0.bias", "1.0.weight", "1.0.bias"]
    assert [line for line in warnings(caplog) if not re.search("has left the loop|loss is inf", line)] == []
    assert (program.loader in OWN_LOADERS) == (json.loads(Path("run/summary.json").read_text())["algorithm"] == "")


# It calls the objects only as a plain loop would


@pytest.mark.parametrize("is_inside", [False, True])
def test_a_loader_is_not_asked_for_its_state_before_it_is_used(is_inside):
    calls = []

    class Loader:
        def __iter__(self):
            return iter(())

        def state_dict(self):
            calls.append("save")
            return {}

        def load_state_dict(self, state):
            calls.append("load")

    class Holder:
        def __init__(self):
            self.loader = Loader()
            self.state_dict, self.load_state_dict = self.loader.state_dict, self.loader.load_state_dict

    for steps, first in (2, []), (4, ["load"]):
        calls.clear()
        for _ in State("run", model=nn.Linear(1, 1), data=Holder() if is_inside else Loader()).steps(steps):
            calls.append("use")
        assert calls[: calls.index("use")] == first


def test_with_workers_only_workers_read_also_in_a_second_pass():
    class Numbers:
        def __len__(self):
            return 11

        def __getitem__(self, index):
            assert os.getpid() != parent
            return torch.tensor([index, torch.rand(())])

    parent, seen = os.getpid(), []
    for step in State("run", model=nn.Linear(1, 1)).steps(
        Numbers(), global_batch=4, epochs=2, microbatches=2, workers=2
    ):
        first, *others = (torch.cat(list(step)) for _ in range(3))
        assert all(torch.equal(first, other) for other in others)
        seen += first[:, 0].tolist()
    assert sorted(seen) == sorted([*range(11)] * 2)


# No setting is dropped in silence


def two_phases(optimiser, steps):
    phases = [rates.LinearLR(optimiser, 0.1, 1, 2), rates.LinearLR(optimiser, 1, 0, steps - 2)]
    return rates.SequentialLR(optimiser, phases, [2])


SCHEDULES = {
    "phases": (two_phases, 0.1),
    "cosine": (rates.CosineAnnealingLR, 0.1),
    "chained": (lambda one, steps: rates.ChainedScheduler([rates.PolynomialLR(one, steps), rates.StepLR(one, 4)]), 0.1),
    "cycle": (lambda one, steps: rates.OneCycleLR(one, 0.1, steps + 1), 0.1),
    "function": (lambda one, steps: rates.LambdaLR(one, lambda step: 1 - step / steps), 0.1),
    "restarts": (lambda one, steps: rates.CosineAnnealingWarmRestarts(one, steps // 3, 2, 0.001), 0.3),
    "rate": (lambda one, steps: rates.StepLR(one, 2), 0.001),
}


def scheduled(folder, schedule, rate, steps, before="", after="", until=None):
    """Return the rates of all groups in each step. The lines `before` and `after` are run around State."""
    model, seen = nn.Linear(4, 1), []
    optimiser = torch.optim.AdamW([{"params": [model.weight], "lr": rate}, {"params": [model.bias], "lr": 2 * rate}])
    names = {"optimiser": optimiser, "scheduler": schedule(optimiser, steps)}
    exec(before, lines := dict(names))
    state = State(folder, progress="none", model=model, **names)
    exec(after, lines)
    for _ in state.steps(until or steps):
        seen += [group["lr"] for group in optimiser.param_groups]
        optimiser.step()
        names["scheduler"].step()
    return seen


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_resume_follows_a_new_schedule_from_its_first_step(name, caplog):
    schedule, rate = SCHEDULES[name]
    scheduled("run", schedule, 0.1, 6, until=4)
    scheduled("run", schedule, 0.1, 6, until=5)
    assert not warnings(caplog)
    with pytest.raises(UsageError, match=r"run has ended at step 5, and .* has changed to"):
        scheduled("run", schedule, rate, 12, until=5)
    found = scheduled("run", schedule, rate, 12, until=7) + scheduled("run", schedule, rate, 12)
    assert found == scheduled("new", schedule, rate, 12)[10:] and len(warnings(caplog)) == 1


def test_the_lines_that_followed_a_new_schedule_by_hand_may_stay():
    before = "new = scheduler.state_dict(), [dict(group) for group in optimiser.param_groups]"
    after = (
        "done = scheduler.last_epoch; scheduler.load_state_dict(new[0]); "
        "[group.update(lr=own['lr']) for group, own in zip(optimiser.param_groups, new[1])]; "
        "[scheduler.step() for _ in range(done)]"
    )
    run = partial(scheduled, schedule=rates.CosineAnnealingLR, rate=0.1)
    run("run", steps=4)
    assert run("run", steps=9, before=before, after=after) == run("new", steps=9)[8:]


def test_other_phases_are_another_run():
    scheduled("run", two_phases, 0.1, 6, until=4)
    with pytest.raises(UsageError, match="found phases='LinearLR, StepLR'"):
        scheduled(
            "run", lambda one, _: rates.SequentialLR(one, [rates.LinearLR(one), rates.StepLR(one, 2)], [2]), 0.1, 6
        )


def with_a_cut(folder, steps, rate, schedule=None, cuts=True, then=None):
    """Return the rates of a program that cuts its own after step 3, and `then` sets one after State."""
    optimiser, seen = torch.optim.SGD((model := nn.Linear(4, 1)).parameters(), rate), []
    scheduler = schedule and schedule(optimiser)
    state = State(folder, model=model, optimiser=optimiser, scheduler=scheduler)
    if then is not None:
        optimiser.param_groups[0]["lr"] = then
    for step in state.steps(steps):
        seen.append(optimiser.param_groups[0]["lr"])
        optimiser.step()
        optimiser.param_groups[0]["lr"] *= 0.1 if cuts and step.number == 3 else 1
        if scheduler:
            scheduler.step()
    return seen


def chained(one, steps):
    return rates.ChainedScheduler([rates.LambdaLR(one, lambda at: 1 - at / steps), rates.ExponentialLR(one, 0.9)])


EDITS = {
    "rate": ({}, {"rate": 0.5}),
    "warm_rate": ({"schedule": partial(rates.LinearLR, total_iters=2)}, {"rate": 0.5}),
    "warm_up": tuple({"schedule": partial(rates.LinearLR, total_iters=steps)} for steps in (2, 1)),
    "chained": tuple({"schedule": partial(chained, steps=steps), "cuts": False} for steps in (9, 12)),
    "factor": tuple(
        {"schedule": partial(rates.MultiplicativeLR, lr_lambda=one)} for one in (lambda _: 0.9, lambda _: 1)
    ),
}


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_is_refused_if_the_rate_does_not_follow_from_it(name):
    old, new = EDITS[name]
    old = {"rate": 1.0} | old
    with_a_cut("run", 5, **old)
    with pytest.raises(UsageError, match="after State"):
        with_a_cut("run", 7, **old | new)
    assert with_a_cut("run", 7, **old) == with_a_cut("whole", 7, **old)[5:]
    if not name.startswith("warm"):
        expected = with_a_cut("new", 11, **old | new)
        found = with_a_cut("run", 9, **old | new, then=expected[7]) + with_a_cut("run", 11, **old | new)
        assert found == pytest.approx(expected[7:])


def test_a_rate_may_move_from_after_state_into_the_optimiser():
    found = [with_a_cut("run", 1, 0.1), with_a_cut("run", 2, 0.1, then=0.01), with_a_cut("run", 3, 0.01)]
    assert found == [[0.1], [0.01], [0.01]]


def with_plateaus(steps, decay=0.1, betas=(0.9, 0.99), patience=0, rate=0.1, interval=9, amsgrad=False, mode="min"):
    """Return the settings after some steps, of which the second halves the rates."""
    model = nn.Linear(4, 1)
    groups = [{"params": [model.weight], "lr": rate}, {"params": [model.bias], "weight_decay": decay}]
    optimiser = torch.optim.AdamW(groups, betas=betas, amsgrad=amsgrad)
    plateau = rates.ReduceLROnPlateau(optimiser, mode, 0.5, patience)
    scaler = torch.amp.GradScaler("cpu", growth_interval=interval)
    for step in State("run", model=model, optimiser=optimiser, plateau=plateau, scaler=scaler).steps(steps):
        plateau.step(1.0 if step.number < 3 else 1 / step.number)
    first, second = optimiser.param_groups
    found = {"decay": second["weight_decay"], "betas": first["betas"], "rate": 2 * first["lr"]}
    return found | {"patience": plateau.patience, "interval": scaler.get_growth_interval()}


@pytest.mark.parametrize(
    "changed",
    [{"decay": 0.2}, {"betas": (0.8, 0.9)}, {"patience": 4}, {"rate": np.float64(0.5)}, {"interval": 7}],
    ids=str,
)
def test_a_new_setting_is_applied_once(changed):
    first = with_plateaus(2)
    assert with_plateaus(3, **changed) == with_plateaus(4, **changed) == first | changed
    assert with_plateaus(5) == first


@pytest.mark.parametrize("changed", [{"amsgrad": True}, {"mode": "max"}], ids=str)
def test_a_setting_that_does_not_fit_the_stored_state_is_refused(changed):
    first = with_plateaus(2)
    with pytest.raises(UsageError, match="but the stored state replaces that"):
        with_plateaus(3, **changed)
    assert with_plateaus(3) == first


@pytest.mark.parametrize("ends", [[8], [3, 8], [4, 8], [6, 8]], ids=str)
def test_two_stages_with_one_optimiser_have_their_rates_wherever_the_job_was_cut(ends):
    seen = []
    for end in ends:
        optimiser = torch.optim.SGD((model := nn.Linear(4, 1)).parameters(), 8.0)
        scheduler = rates.StepLR(optimiser, 2, 0.5)
        for last in (4, 8)[: 1 + (end > 4)]:
            for _ in State("run", model=model, optimiser=optimiser, scheduler=scheduler).steps(min(end, last)):
                seen.append(optimiser.param_groups[0]["lr"])
                optimiser.step()
                scheduler.step()
            optimiser.param_groups[0]["lr"] = 6.0
    assert seen == [8, 8, 4, 4, 6, 6, 3, 3]


class Table:
    """A schedule that is computed ahead, as DINO's, and that can be iterated."""

    def __init__(self, optimiser, steps):
        self.optimiser, self.rates, self.done = optimiser, np.linspace(0.1, 0.01, steps + 1), 0

    def __iter__(self):
        return iter(self.rates)

    def step(self):
        self.done += 1
        self.optimiser.param_groups[0]["lr"] = self.rates[min(self.done, len(self.rates) - 1)].item()

    def state_dict(self):
        return {"rates": self.rates, "done": self.done}

    def load_state_dict(self, state):
        vars(self).update(state)


def test_a_new_schedule_of_another_class_is_refused_unless_the_program_sets_it():
    scheduled("run", Table, 0.1, 4)
    with pytest.raises(UsageError, match=r"scheduler\.rates has changed .* that the program sets it after State"):
        scheduled("run", Table, 0.1, 9)
    found = scheduled("run", Table, 0.1, 9, "new = scheduler.rates", "scheduler.rates = new")
    assert found[2:] == scheduled("new", Table, 0.1, 9)[10:]


def test_a_new_schedule_keeps_what_an_optimiser_counts_in_its_groups_and_a_new_key():
    def schedule(optimiser, steps):
        optimiser.param_groups[0]["k"] = 0
        optimiser.register_step_post_hook(lambda one, *_: one.param_groups[0].update(k=one.param_groups[0]["k"] + 1))
        return rates.CosineAnnealingLR(optimiser, steps)

    scheduled("run", schedule, 0.1, 6, until=2)
    before = "optimiser.param_groups[0]['scale'] = 0.5"
    scheduled(
        "run", schedule, 0.1, 9, before, "assert [optimiser.param_groups[0][key] for key in ('k', 'scale')] == [2, 0.5]"
    )


class Lazy:
    def __array__(self, *_, **__):
        raise AssertionError("it would read a whole file")


@dataclass(slots=True)
class Graphs:
    stores: list


BATCHES = {
    "object": lambda x: Graphs([{"x": x, "read_at": os.times().elapsed}, Lazy(), x.to("meta")]),
    "beside_labels": lambda x: (Graphs([x.numpy()]), 1),
    "sparse": lambda x: x.to_sparse(),
    "picture": lambda x: [Image.fromarray(x.numpy())],
}


@pytest.mark.parametrize("name", BATCHES)
def test_other_data_are_refused_whatever_holds_them_and_a_branch_takes_them(name):
    def start(data, epochs, folder="run", **options):
        state = State(folder, model=nn.Linear(1, 1), **options)
        for step in state.steps(data, global_batch=6, epochs=epochs, collate=lambda x: BATCHES[name](torch.stack(x))):
            list(step)
        return state.step

    start(POINTS, 1)
    start(POINTS * (1 + 1e-6), 2)  # as another processor may round them
    with pytest.raises(UsageError, match=r"run has trained on other samples.*start='.*run'"):
        start(POINTS.flip(0), 3)
    assert start(POINTS.flip(0), 3, "branch", start="run") == 6


@pytest.mark.parametrize(
    ("target", "other", "verb"),
    [
        ("mpitrain.torch.loop.arithmetic.cpu_model", lambda: "Other (R) 9", "may"),
        ("torch.nn.functional.conv2d", lambda x, y: torch.conv2d(x.double(), y.double()).float(), "will"),
    ],
)
def test_the_arithmetic_is_known_by_the_processor_and_by_results(target, other, verb, caplog):
    train(nn.Linear(4, 1), reproducible=True)
    with patch(target, other):
        for epochs in (2, 3):
            train(nn.Linear(4, 1), reproducible=True, epochs=epochs)
    assert [line.endswith(f"its bits {verb} differ") for line in warnings(caplog)] == [True]


# A healthy run is not ended


@pytest.mark.parametrize("clears", [True, False])
def test_two_players_go_on_after_a_scaler_has_skipped_their_steps(clears):
    def play(world):
        torch.manual_seed(0)
        model, scaler = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 1)).double(), torch.amp.GradScaler("cpu")
        first, second = (torch.optim.SGD(layer.parameters(), 0.1) for layer in model)
        state = world and State("run", world=world, model=model, first=first, second=second, scaler=scaler)
        steps = state.steps(POINTS.double(), global_batch=12, epochs=4) if world else [[POINTS.double()]] * 4
        for number, step in enumerate(steps):
            for optimiser in first, second:
                if clears or not world:
                    optimiser.zero_grad()
                model.requires_grad_(False)[optimiser is second].requires_grad_(True)
                for x in step:
                    loss = model(x).square().mean() * (torch.inf if number == 1 + (optimiser is second) else 1)
                    (step.backward if world else torch.Tensor.backward)(scaler.scale(loss))
                scaler.step(optimiser)
            scaler.update()
        return model.state_dict()

    assert_same(on(3, play)[-1], play(None), 1e-12)


class Tempered(nn.Linear):
    def __init__(self, least, first=0):
        super().__init__(4, 2)
        self.temperature, self.least, self.first, self.calls = nn.Parameter(torch.tensor(1.0)), least, first, 0

    def forward(self, x):
        self.calls += 1
        with torch.no_grad():
            if self.calls > self.first:
                self.temperature.clamp_(min=self.least)
        return super().forward(x) * self.temperature


def test_a_clamp_is_refused_only_when_it_changes_a_parameter(caplog):
    train(Tempered(0.1), folder="within", microbatches=2, epochs=3)
    assert not warnings(caplog)
    with pytest.raises(UsageError, match=r"model\.temperature has changed in a microbatch"):
        train(model := Tempered(0.92), microbatches=2)
    assert model.calls == 6  # in step 3, which compares only what has been written to
    train(Tempered(0.1, first=4), folder="late", microbatches=2, epochs=3)
    with pytest.raises(UsageError, match=r"model\.temperature has changed in a microbatch"):
        train(model := Tempered(2.0, first=4), folder="once", microbatches=2)
    assert model.calls == 6


@pytest.mark.parametrize("name", ["table", "bias"])
def test_the_first_write_into_a_tensor_is_refused_in_any_step(name):
    def write(*_):
        model.table.clamp_(max=9)
        getattr(model, name).detach().add_(1)

    model = nn.Linear(4, 2)
    model.register_buffer("table", torch.ones(3))
    with pytest.raises(UsageError, match=rf"model\.{name} has (changed|been written to) in a microbatch"):
        train(model, microbatches=2, after=lambda step: step.number == 2 and model.register_forward_pre_hook(write))


def test_copies_of_an_unseeded_model_follow_it_and_other_tensors_do_not():
    def start(world):
        torch.manual_seed(world.rank)
        model = nn.Sequential(nn.Linear(4, 4), nn.Sequential(nn.Sequential(nn.Sequential(nn.Linear(4, 4))))).bfloat16()
        average, noise = Average(model), Average(nn.Linear(4, 4).bfloat16())
        average.shadows = [one.float() for one in average.shadows]
        average.whole = deepcopy(model)
        if world.rank < 2:  # not on every rank
            noise.shadows[0].copy_(model[0].weight.detach())
        before = [one.clone() for one in noise.shadows]
        State("run", world=world, model=model, average=average, noise=noise)
        assert all(map(torch.equal, before, noise.shadows))
        assert_same(average.whole.state_dict(), model.state_dict())
        assert all(
            torch.equal(one.float(), copy) for one, copy in zip(model.parameters(), average.shadows, strict=True)
        )
        return model.state_dict()

    first, *_, last = on(3, start)
    assert_same(last, first)


@pytest.mark.parametrize("options", [{"microbatches": 2}, {"reproducible": True, "reproducible_parts": 2}], ids=str)
def test_uneven_counts_overflow_no_earlier_than_in_one_process(options):
    """A term's gradient in fp16 is the scale times the weight of the term, and 65,504 is the largest number."""

    def run(folder, scale):
        torch.manual_seed(0)
        model, scaler = nn.Linear(1, 1, bias=False), torch.amp.GradScaler("cpu", scale)
        optimiser = torch.optim.SGD(model.parameters(), 0.1)
        state = State(folder, model=model, optimiser=optimiser, scaler=scaler)
        for step in state.steps(range(2), global_batch=2, epochs=4, **options):
            optimiser.zero_grad()
            for count, _ in zip((1, 127), step, strict=True):
                with torch.autocast("cpu", torch.float16):
                    loss = model(torch.full((count, 1), 2.0**-10)).float().mean()
                step.backward(scaler.scale(loss), count)
            scaler.step(optimiser)
            scaler.update(scale * (64 if scale > 1 else 1) if step.number == 1 else None)
        return model.weight.item(), scaler.get_scale()

    assert run("run", 2.0**16) == (pytest.approx(run("small", 1.0)[0], abs=1e-6), 2.0**22)


def test_the_guides_ways_for_a_fixed_order_and_two_denominators():
    def terms(model, x):
        squares = model(x).square()
        return [(squares[mask].mean(), mask.sum()) for mask in (x > 0, x < -0.5)]

    def run(world):
        torch.manual_seed(0)
        model, points = nn.Linear(4, 4, bias=False).double(), POINTS.double()
        optimiser = torch.optim.SGD(model.parameters(), 0.1)
        for x in () if world else points.split(5)[:2]:
            optimiser.zero_grad()
            sum(loss for loss, _ in terms(model, x)).backward()
            optimiser.step()
        state = world and State("run", world=world, model=model, optimiser=optimiser)
        for step in state.steps(range(12), global_batch=5, drop_last=True) if world else ():
            own, gradients = points[(step.number - 1) * 5 :][:5][world.rank :: world.size], []
            for term in range(2):
                optimiser.zero_grad()
                for _ in step:
                    step.backward(*terms(model, own)[term])
                gradients.append(model.weight.grad.clone())
            model.weight.grad += gradients[0]
            optimiser.step()
        return model.state_dict()

    assert_same(on(3, run)[-1], run(None), 1e-12)


# Names, layouts and files


def blocks(wrap):
    torch.manual_seed(0)
    return nn.Sequential(*(wrap(nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4))) for _ in range(2)))


@pytest.mark.parametrize("wrap", [nn.DataParallel, lambda one: nn.DataParallel(WRAPPERS["both"](one))])
def test_a_wrapper_is_no_part_of_a_name(wrap, not_compiled):
    expected = train(blocks(lambda one: one), folder="whole", epochs=3)
    for epochs, wrapper in enumerate((wrap, lambda one: one, wrap), 1):
        train(blocks(wrapper), epochs=epochs)
    assert_same(load_file("run/weights.safetensors"), expected)


def test_a_layer_that_is_called_module_keeps_its_name():
    model = torch.optim.swa_utils.AveragedModel(nn.Linear(4, 1))
    train(model)
    assert_same(load_file("run/weights.safetensors"), model.state_dict())


@pytest.mark.parametrize("wrappers", ["both", "none"])
@pytest.mark.parametrize("release", ["ba89107", "format15"])
def test_a_stored_run_with_wrappers_resumes_with_and_without_them(release, wrappers, not_compiled, caplog, here):
    program = {}
    exec((RELEASED / "inputs/torch_wrapped.py").read_text(), program)
    for folder in ("run", "longer"):
        shutil.copytree(RELEASED / release / "torch_wrapped", folder)
    assert here("checkpoint", "export", "run")[0] == 0 and "0.weight" in load_file("weights.safetensors")
    found = program["train"]("run", WRAPPERS[wrappers])
    assert_same(found, load_file(RELEASED / release / "torch_wrapped.safetensors"), 1e-5)
    assert not [line for line in warnings(caplog) if "its bits" not in line]
    program["train"]("longer", WRAPPERS[wrappers], epochs=5)
    assert "scheduler._schedulers[1].total_iters=7 has changed to 13" in caplog.text


class Described(nn.Linear):
    """Has its arguments in its state, as neuraloperator's models do."""

    def __init__(self, activation):
        super().__init__(4, 2)
        self.arguments = {"activation": activation, "kind": nn.Conv1d, "embedding": nn.Identity(), "modes": (4, 4)}

    def state_dict(self):
        return super().state_dict() | {"_metadata": self.arguments}

    def load_state_dict(self, state):
        self.loaded = state.pop("_metadata")
        return super().load_state_dict(state)


def test_functions_in_a_modules_state_are_known_by_their_names(here):
    train(Described(nn.functional.gelu))
    train(model := Described(nn.functional.gelu), epochs=2)
    assert model.loaded == model.arguments
    assert here("checkpoint", "export", "run")[0] == 0 and set(load_file("weights.safetensors")) == {"weight", "bias"}
    with pytest.raises(UsageError, match=r"\['_metadata'\]\['activation'\] was gelu, found relu"):
        train(Described(nn.functional.relu), epochs=3)


def images(layout, folder, epochs, **options):
    torch.manual_seed(0)
    model = nn.Conv2d(2, 3, (2, 1)).to(memory_format=layout)
    optimiser = torch.optim.Adam(model.parameters(), 0.05, fused=True)
    return train(model, optimiser, folder, POINTS.view(12, 2, 2, 1), epochs=epochs, **options)


@pytest.mark.parametrize("order", [1, -1])
def test_the_memory_format_may_change_at_a_resume(order):
    first, second = (torch.contiguous_format, torch.channels_last)[::order]
    images(first, "run", 1)
    assert_same(images(second, "run", 2), images(first, "whole", 2), 1e-6)
    images(first, "local", 1, strategy="local")
    with pytest.raises(UsageError, match=r"model\.weight has another memory format"):
        images(second, "local", 2, strategy="local")


def partly_frozen(world, folder, epochs, thaws=0, more=None, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 600), nn.Linear(600, 600), nn.Linear(600, 1))
    model[:2].requires_grad_(False)

    def change(step):
        if step.number == thaws:
            model[0].requires_grad_(True)
            model[1].bias.data += 1

    options = options or {"reproducible": True}
    return train(model, None, folder, world=world, after=change, more=more, epochs=epochs, **options)


def bytes_in(pattern):
    return sum(file.stat().st_size for file in Path().glob(pattern))


@pytest.mark.parametrize("thaws", [0, 1, 5])
def test_frozen_weights_are_written_once_and_may_change(thaws, here):
    with patch("mpitrain.torch.loop.frozen.LEAST_BYTES", np.inf):
        expected = partly_frozen(None, "whole", 4, thaws)
    on(3, partial(partly_frozen, folder="run", epochs=2, thaws=thaws))
    files = {file: file.stat().st_mtime_ns for file in Path("run/frozen").iterdir()}
    on(2, partial(partly_frozen, folder="run", epochs=3, thaws=thaws))
    assert_same(partly_frozen(None, "branch", 4, thaws, more={"start": "run/checkpoints/6"}), expected)
    assert_same(partly_frozen(None, "run", 4, thaws), expected)
    assert files == {file: file.stat().st_mtime_ns for file in Path("run/frozen").iterdir()}
    assert bytes_in("run/checkpoints/12/*") < 1e5 < 4 * 600 * 600 < bytes_in("run/frozen/*") < 1.5e6
    shutil.rmtree("run")
    assert here("checkpoint", "export", "branch")[0] == 0
    assert_same(load_file("weights.safetensors"), expected)


CHANGES = {
    "swap": lambda model: model[1].weight[0, :4].copy_(model[1].weight[0, [2, 3, 0, 1]]),
    "alias": lambda model: setattr(model[2].weight, "data", model[1].weight.data),
    "purge": lambda model: model[1].weight.add_(0.01),
}


@pytest.mark.parametrize("name", CHANGES)
def test_any_change_of_a_frozen_weight_is_stored(name):
    def run(epochs):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 400), *(nn.Linear(400, 400).requires_grad_(False) for _ in range(2)))

        def change(step):
            for file in Path("run/frozen").iterdir() if (name, step.number) == ("purge", 3) else ():
                file.unlink()
            if step.number == 4:
                CHANGES[name](model)

        return train(model, after=change, epochs=epochs)

    for epochs in (2, 3):
        expected = run(epochs)
        assert_same(load_file("run/weights.safetensors"), expected)


def test_a_new_run_gives_the_frozen_files_that_were_lost():
    partly_frozen(None, "run", 1)
    shutil.rmtree("run/frozen")
    expected = partly_frozen(None, "new", 2)
    shutil.copytree("new/frozen", "run/frozen")
    assert_same(partly_frozen(None, "run", 2), expected)


def test_replicas_with_their_own_models_share_the_frozen_files():
    run = partial(partly_frozen, strategy="local(every=2)")
    on(3, partial(run, folder="run", epochs=1))
    assert_same(on(3, partial(run, folder="run", epochs=2))[0], on(3, partial(run, folder="whole", epochs=2))[0])
    assert bytes_in("run/checkpoints/6/*") < 1e5 and bytes_in("run/frozen/*") < 1.5e6


def test_a_scheduler_may_be_added_and_removed():
    def start(steps, has_scheduler):
        model, seen = nn.Linear(4, 1), []
        optimiser = torch.optim.AdamW(model.parameters(), 0.5)
        scheduler = rates.LinearLR(optimiser, 0.25, total_iters=6) if has_scheduler else None
        for _ in State("run", model=model, optimiser=optimiser, scheduler=scheduler).steps(steps):
            seen.append(optimiser.param_groups[0]["lr"])
            optimiser.step()
            if has_scheduler:
                scheduler.step()
        return seen

    found = start(1, False) + start(3, True) + start(4, True) + start(5, False) + start(6, False)
    assert found == pytest.approx([0.5, 0.125, 0.1875, 0.25, 0.5, 0.5])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("convert", [torch.jit.script, lambda model: torch.jit.trace(model, POINTS)])
def test_torchscript_trains_and_resumes_as_the_plain_module(convert):
    def build(convert):
        torch.manual_seed(0)
        return nn.Sequential(convert(nn.Sequential(nn.Linear(4, 3), nn.Tanh())), nn.Linear(3, 1))

    train(build(convert), epochs=1)
    torch.testing.assert_close(train(build(convert), epochs=2), train(build(lambda it: it), folder="plain", epochs=2))


def test_a_module_may_resize_its_buffers_as_observers_of_quantisation_do():
    model = nn.Linear(4, 1)
    model.register_buffer("bounds", torch.zeros(1))
    for _ in State("run", model=model).steps(2):
        model.bounds.resize_(100).resize_(1)
    assert model.bounds.untyped_storage().resizable()
