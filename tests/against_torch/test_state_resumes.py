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
def test_the_lines_of_the_warning_follow_a_new_schedule(name, caplog):
    schedule, rate = SCHEDULES[name]
    scheduled("run", schedule, 0.1, 6, until=4)
    scheduled("run", schedule, 0.1, 6, until=5)
    assert not warnings(caplog)
    scheduled("run", schedule, rate, 12, until=6)
    (line,) = warnings(caplog)
    if name != "cycle":  # whose old schedule has no further step
        scheduled("run", schedule, rate, 12, until=7)
        assert warnings(caplog)[0] == line
    lines = re.search(r"before State: (.*)\n  and after State: (.*)", line).groups()
    found = scheduled("run", schedule, rate, 12, *lines, until=9)
    found += scheduled("run", schedule, rate, 12, *lines, until=10)
    found += scheduled("run", schedule, rate, 12)
    assert found == scheduled("new", schedule, rate, 12)[-len(found) :] and not warnings(caplog)


@pytest.mark.parametrize(
    ("changed", "line"),
    [
        ({"decay": 0.2}, ": optimiser.param_groups[1]['weight_decay'] = 0.2"),
        ({"betas": (0.8, 0.9)}, "[0]['betas'] = (0.8, 0.9); optimiser.param_groups[1]['betas'] = (0.8, 0.9)"),
        ({"patience": 4}, ": plateau.patience = 4"),
        ({"rate": np.float64(0.5)}, " for one start: optimiser.param_groups[0]['lr'] = 0.5"),
        ({"interval": 7}, ": scaler._growth_interval = 7"),
    ],
)
def test_the_line_of_the_warning_applies_a_new_setting(changed, line, caplog):
    def start(steps, after="", decay=0.1, betas=(0.9, 0.99), patience=0, rate=0.1, interval=9):
        model = nn.Linear(4, 1)
        groups = [{"params": [model.weight], "lr": rate}, {"params": [model.bias], "weight_decay": decay}]
        optimiser = torch.optim.AdamW(groups, betas=betas)
        names = {"optimiser": optimiser, "plateau": rates.ReduceLROnPlateau(optimiser, patience=patience)}
        names["scaler"] = torch.amp.GradScaler("cpu", growth_interval=interval)
        state = State("run", model=model, **names)
        exec(after, dict(names))
        for _ in state.steps(steps):
            names["plateau"].step(1.0)

    start(2)
    start(3, **changed)
    (found,) = warnings(caplog)
    assert found.endswith(line)
    start(4, found.rpartition(": ")[2], **changed)
    start(5, **changed)
    assert not warnings(caplog)


def test_a_schedule_that_is_a_function_is_followed_without_a_warning(caplog):
    def schedule(optimiser, steps):
        return rates.LambdaLR(optimiser, lambda step: (step + 1) / steps)

    scheduled("run", schedule, 0.1, 4)
    assert scheduled("run", schedule, 0.1, 8)[2:] == scheduled("new", schedule, 0.1, 8)[10:] and not warnings(caplog)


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


def test_a_schedule_in_an_array_gets_a_warning_and_its_lines(caplog):
    scheduled("run", Table, 0.1, 4)
    scheduled("run", Table, 0.1, 9, until=5)
    lines = re.search(r"before State: (.*)\n  and after State: (.*)", *warnings(caplog)).groups()
    assert scheduled("run", Table, 0.1, 9, *lines)[2:] == scheduled("new", Table, 0.1, 9)[12:] and not warnings(caplog)


def test_a_new_key_of_a_group_and_a_rate_of_0_get_warnings(caplog):
    def schedule(optimiser, steps):
        return rates.LambdaLR(optimiser, lambda step: 1 - step / steps)

    scheduled("run", schedule, 0.1, 4)
    assert scheduled("run", schedule, 0.1, 8, "optimiser.param_groups[1]['scale'] = 0.5")[0] == 0
    lost, idle = warnings(caplog)
    assert lost.endswith("after State: optimiser.param_groups[1]['scale'] = 0.5") and "has the rate 0" in idle


def test_the_lines_for_a_schedule_keep_what_an_optimiser_counts_in_its_groups(caplog):
    def schedule(optimiser, steps):
        optimiser.param_groups[0]["k"] = 0
        optimiser.register_step_post_hook(lambda one, *_: one.param_groups[0].update(k=one.param_groups[0]["k"] + 1))
        return rates.CosineAnnealingLR(optimiser, steps)

    scheduled("run", schedule, 0.1, 6, until=2)
    scheduled("run", schedule, 0.1, 9, until=3)
    before, after = re.search(r"before State: (.*)\n  and after State: (.*)", *warnings(caplog)).groups()
    scheduled("run", schedule, 0.1, 9, before, f"{after}; assert optimiser.param_groups[0]['k'] == 3")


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
def test_other_data_get_a_warning_whatever_holds_them(name, caplog):
    for epochs, data in enumerate((POINTS, POINTS, -POINTS), 1):
        state = State("run", model=nn.Linear(1, 1))
        for step in state.steps(data, global_batch=6, epochs=epochs, collate=lambda x: BATCHES[name](torch.stack(x))):
            list(step)
        assert ["the data have changed" in line for line in warnings(caplog)] == [True] * (epochs == 3)


def test_a_batch_without_a_fingerprint_gets_a_warning(caplog):
    State("run", model=nn.Linear(1, 1)).steps(POINTS, global_batch=6, collate=lambda some: object())
    assert "a resume on other data will get no warning" in caplog.text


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
    assert sum("model.temperature was written to in a microbatch" in line for line in warnings(caplog)) == 1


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
    assert "scheduler._schedulers[1].total_iters has changed from 7 to 13" in caplog.text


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


def test_the_line_for_a_scheduler_that_is_added_gives_its_rates(caplog):
    def start(steps, has_scheduler, line=""):
        model, seen = nn.Linear(4, 1), []
        optimiser = torch.optim.AdamW(model.parameters(), 0.5)
        scheduler = rates.LinearLR(optimiser, 0.25, total_iters=3) if has_scheduler else None
        state = State("run", model=model, optimiser=optimiser, scheduler=scheduler)
        exec(line, {"optimiser": optimiser})
        for step in state.steps(steps):
            if has_scheduler and not line and step.number == 3:
                break
            seen.append(optimiser.param_groups[0]["lr"])
            optimiser.step()
            if has_scheduler:
                scheduler.step()
        return seen

    start(2, False)
    start(4, True)
    line = re.search("after State for one start: (.*)", "\n".join(warnings(caplog)))[1]
    assert start(4, True, line) + start(7, True) == pytest.approx([0.125, 0.25, 0.375, 0.5, 0.5])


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
