"""`mpitrain.torch.State` on virtual ranks, beside plain loops of PyTorch. test_state_jobs.py has real ranks."""

import json
import os
import random
import re
import runpy
import shutil
import signal
from collections import Counter, deque
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch")

with patch.dict(os.environ, TORCHELASTIC_RUN_ID="tests"):  # so that MPI stays off in this process
    from mpitrain.torch import State

from safetensors.torch import load_file  # noqa: E402
from torch import nn  # noqa: E402
from torch_loops import BATCH, SAMPLES, TRAININGS, build, train, update  # noqa: E402

import mpitrain  # noqa: E402
from mpitrain import virtual  # noqa: E402
from mpitrain.data import epoch_order  # noqa: E402
from mpitrain.errors import Diverged, UsageError, WrongBits  # noqa: E402
from mpitrain.testing import check_count  # noqa: E402

pytestmark = pytest.mark.torch

ROOT = Path(__file__).parents[2]
RELEASED = sorted(ROOT.glob("tests/released/*/torch_runs/*.safetensors"))
POINTS = torch.randn(13, 4, generator=torch.Generator().manual_seed(0))
NAMES = [pytest.param(name, marks=[pytest.mark.gate] * (name == "cnn")) for name in TRAININGS]


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.fixture
def float64():
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


def on(ranks, function, *given, **options):
    *others, last = virtual.run(lambda world: function(*given, world=world, **options), ranks).results
    for one in others if isinstance(last, dict) else ():
        assert_same(one, last)
    return last


def assert_same(found, expected, tolerance=0.0):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=tolerance)


def metrics(kind):
    lines = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    return [line for line in lines if line["kind"] == kind]


def usual(step, model, optimiser, state):
    optimiser.zero_grad()
    for batch in step:
        step.backward(model(batch).abs().square().mean())
    optimiser.step()


def linear():
    return nn.Sequential(nn.Linear(4, 3), nn.Tanh(), nn.Linear(3, 2))


def loop(folder="run", body=usual, make=linear, data=POINTS, world=None, kind=torch.optim.Adam, more=dict, **options):
    """Train a small model, 3 steps an epoch; return its state."""
    torch.manual_seed(1 + (world.rank if world else 0))
    model = make()
    optimiser = kind(model.parameters(), 0.05)
    state = State(folder, world=world, progress="none", model=model, optimiser=optimiser, **more())
    for step in state.steps(data, **({} if isinstance(data, int) else {"global_batch": 5}) | options):
        body(step, model, optimiser, state)
    return model.state_dict()


class Box:
    def __init__(self, content=None):
        self.content = content

    def state_dict(self):
        return {"content": self.content}

    def load_state_dict(self, state):
        self.content = state["content"]


# The steps


@pytest.mark.torch(one_in=2)
@pytest.mark.parametrize("name", NAMES)
def test_the_bits_are_the_same_on_any_ranks_and_through_resumes(name):
    expected = train(name, "alone", reproducible=True)
    assert any(not torch.equal(one, expected[key]) for key, one in build(name)[0].model.state_dict().items())
    for ranks in (2, 3, 5, 8):
        assert_same(on(ranks, train, name, f"on{ranks}", reproducible=True), expected)
    on(3, train, name, "run", until=2, reproducible=True)
    on(1, train, name, "run", until=5, reproducible=True)
    assert_same(on(5, train, name, "run", reproducible=True), expected)
    assert [line["step"] for line in metrics("step")] == [1, 2, 3, 4, 5, 6]
    assert len({json.loads(path.read_text())["parameters_sha256"] for path in Path().glob("*/summary.json")}) == 1
    assert_same(load_file("run/weights.safetensors"), expected)


@pytest.mark.parametrize("name", NAMES)
def test_it_computes_what_a_plain_loop_does(name, float64):
    (model, dataset, loss, collate, _), optimiser, scheduler = build(name, is_random=False)
    for epoch in range(2):
        for indices in torch.from_numpy(epoch_order(SAMPLES, 5, epoch)).split(BATCH):
            optimiser.zero_grad()
            mean = loss(collate([dataset[index] for index in indices.tolist()]))[0]
            mean.backward()
            update(model, optimiser, scheduler, mean.item())
    assert_same(train(name, "alone", is_random=False), model.state_dict())
    for ranks, options in {1: {"microbatches": 3}, 2: {}, 3: {"reproducible": True}, 5: {"microbatches": 7}}.items():
        assert_same(on(ranks, train, name, f"on{ranks}", is_random=False, **options), model.state_dict(), 1e-10)


STRATEGIES = [
    {},
    {"algorithm": str(ROOT / "examples/own_algorithm.py")},
    {"compress": "powersgd(rank=1)"},
    {"compress": "sign"},
    {"strategy": "local(every=3)", "compress": "qsgd"},
    {"strategy": "diloco(every=4, momentum=0.3)"},
    {"strategy": "dpsgd"},
    {"strategy": "sgp"},
    {"strategy": "gossip"},
    {"strategy": "gossip", "sync_steps": 2},
    {"strategy": "tracking"},
    {"strategy": "d2"},
    {"strategy": "relaysum"},
    {"strategy": "diloco(every=2, graph=ring)"},
    {"strategy": "diloco(every=2)", "compress": "topk(share=0.5)"},
    {"strategy": "median"},
    {"strategy": f"{ROOT}/examples/own_strategy.py(every=3)"},
]


@pytest.mark.torch(one_in=2)
@pytest.mark.parametrize("options", STRATEGIES, ids=lambda one: "-".join(Path(str(text)).name for text in one.values()))
def test_a_strategy_learns_and_resumes(options):
    expected = on(3, train, "cnn", "whole", **options)
    on(3, train, "cnn", "run", until=4, **options)
    assert_same(on(3, train, "cnn", "run", **options), expected)
    assert_same(load_file("run/weights.safetensors"), expected)
    shutil.rmtree("run")
    on(3, loop, **options)
    on(2, loop, epochs=15, **options)
    assert metrics("epoch")[-1]["train_loss"] < metrics("epoch")[0]["train_loss"] / 3


def test_quasi_global_momentum_resumes():
    options = {"strategy": "quasi_global", "kind": partial(torch.optim.SGD, momentum=0.9)}
    on(3, loop, **options)
    assert_same(on(3, loop, epochs=3, **options), on(3, loop, "whole", epochs=3, **options))


@pytest.mark.parametrize("strategy", ["local(every=4)", "diloco(every=3, fragments=3)", "sgp", "gossip", "sync"])
def test_the_mean_model_is_the_stored_one_and_changes_nothing(strategy):
    seen = []

    def body(step, model, optimiser, state):
        usual(step, model, optimiser, state)
        with state.mean_model():
            seen.append({name: one.clone() for name, one in model.state_dict().items()})

    options = {"make": with_batch_norm, "data": POINTS[:12], "global_batch": 6, "epochs": 3, "strategy": strategy}
    found = on(3, loop, body=body, **options)
    for one in seen[-3:]:
        assert_same(one, load_file("run/weights.safetensors"), 1e-6)
    assert_same(found, on(3, loop, "unseen", **options))


def with_batch_norm():
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))


def test_a_change_after_the_mean_model_is_kept():
    def body(step, model, optimiser, state):
        with state.mean_model():
            pass
        usual(step, model, optimiser, state)
        with state.mean_model():
            pass
        model[0].bias.data.fill_(step.number)

    on(3, loop, body=body, strategy="dpsgd")
    assert on(3, loop, body=body, strategy="dpsgd")["0.bias"].tolist() == pytest.approx([3, 3, 3])


@pytest.mark.parametrize("options", [{"strategy": "diloco(every=2)"}, {"strategy": "dpsgd"}, {"compress": "topk"}])
def test_the_first_steps_are_synchronous(options):
    expected = on(3, loop, "sync", epochs=2)
    assert_same(on(3, loop, "early", epochs=2, sync_steps=6, **options), expected)
    whole = on(3, loop, "whole", epochs=4, sync_steps=6, **options)
    assert not torch.equal(whole["0.weight"], on(3, loop, "sync", epochs=4)["0.weight"])
    for epochs in (1, 2, 3, 4):
        found = on(3, loop, epochs=epochs, sync_steps=6, **options)
    assert_same(found, whole)
    with pytest.raises(UsageError, match="saved with sync_steps=6, found sync_steps=20"):
        on(3, loop, epochs=5, sync_steps=20, **options)


@pytest.mark.parametrize("factor", [1000, np.nan])
def test_the_median_protects_running_statistics_from_a_faulty_first_rank(factor):
    def body(step, model, optimiser, state):
        optimiser.zero_grad()
        for batch in step:
            step.backward(model(batch * (factor if state.world.rank == 0 else 1)).square().mean())
        optimiser.step()

    found = on(3, loop, body=body, make=with_batch_norm, data=POINTS[:12], global_batch=12, epochs=5, strategy="median")
    assert found["1.running_var"].max() < 2
    assert found["1.num_batches_tracked"] == 5


def test_an_edited_strategy_begins_anew_from_the_mean():
    text = "from mpitrain.parallel.strategies.{0} import {1}\nclass {2}({1}): pass\n"
    Path("mine.py").write_text(text.format("local", "LocalSGD", "First"))
    on(3, loop, strategy="mine.py")
    mean = load_file("run/weights.safetensors")
    Path("mine.py").write_text(text.format("diloco", "DiLoCo", "Second"))

    def body(step, model, optimiser, state):
        if step.number == 4:
            assert_same(model.state_dict(), mean)
        usual(step, model, optimiser, state)

    on(3, loop, body=body, epochs=2, strategy="mine.py")


def test_local_sgd_in_every_step_is_data_parallel_sgd(float64):
    options = {"data": POINTS[:12].double(), "global_batch": 6, "kind": torch.optim.SGD, "epochs": 2}
    assert_same(on(3, loop, "local", strategy="local(every=1)", **options), loop(**options), 1e-12)


def test_the_median_is_that_of_the_ranks_gradients():
    def body(step, model, optimiser, state):
        for batch in step:
            step.backward(model(batch).mean())
        assert torch.equal(model.weight.grad[0], POINTS[:5].median(dim=0).values)

    on(5, loop, body=body, make=partial(nn.Linear, 4, 1), data=POINTS[:5], strategy="median")


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_workers_change_no_bit():
    train("cnn", "run", until=2, workers=2, microbatches=2)
    assert_same(train("cnn", "run", workers=1, microbatches=2), train("cnn", "whole", microbatches=2))


@pytest.mark.parametrize(("count", "drop_last", "seen"), [(1, False, 1), (13, False, 13), (13, True, 10)])
def test_an_epoch_has_each_sample_once(count, drop_last, seen):
    found = Counter()

    def body(step, *_):
        found.update((step.epoch, index) for batch in step for index in batch.tolist())

    for epochs, ranks in enumerate((8, 2, 3), 1):
        on(ranks, loop, body=body, data=range(count), epochs=epochs, drop_last=drop_last)
    assert list(found.values()) == [1] * 3 * seen


def test_running_statistics_move_once_by_the_mean_of_the_batch():
    found = on(2, loop, make=partial(nn.BatchNorm1d, 4), global_batch=13, microbatches=2)
    assert found["num_batches_tracked"] == 1
    torch.testing.assert_close(found["running_mean"], 0.1 * POINTS.mean(dim=0))


def test_a_forward_on_rank_0_alone_changes_the_statistics_of_all():
    def body(step, model, optimiser, state):
        if state.world.rank == 0:
            model(9 * POINTS)
        usual(step, model, optimiser, state)

    options = {"body": body, "make": partial(nn.BatchNorm1d, 4), "reproducible": True, "reproducible_parts": 2}
    assert_same(on(2, loop, **options), loop("alone", **options))


def thawing(step, model, optimiser, state):
    if step.number in (1, 3):
        model[0].requires_grad_(step.number == 3)
        model[2].requires_grad_(step.number == 1)
    usual(step, model, optimiser, state)


def searching(step, model, optimiser, state):
    def closure():
        optimiser.zero_grad()
        for batch in step:
            step.backward(model(batch).square().mean())
        return step.loss

    optimiser.step(closure)


def in_autocast(step, model, optimiser, state):
    usual(step, torch.autocast("cpu", torch.bfloat16)(model), optimiser, state)


class Aliased(nn.Module):
    """Autograd gives both parameters views of one gradient."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Parameter(torch.randn(4)), nn.Parameter(torch.randn(4))

    def forward(self, x):
        return x * (self.a.view(1, 4) + self.b.view(1, 4))


MODELS = {
    "aliased": {"make": Aliased, "kind": torch.optim.SGD},
    "thawing": {"body": thawing, "make": lambda: nn.Sequential(linear()[0].requires_grad_(False), *linear()[1:])},
    "lbfgs": {"body": searching, "kind": partial(torch.optim.LBFGS, max_iter=2)},
    "autocast": {"body": in_autocast, "kind": torch.optim.SGD},
    "bfloat16": {"make": lambda: linear().bfloat16(), "data": POINTS.bfloat16(), "kind": torch.optim.NAdam},
    "complex": {"make": partial(nn.Linear, 4, 2, dtype=torch.cfloat), "data": POINTS * (1 + 2j)},
    "spectral": {"make": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(4, 3))},
    "channels_last": {
        "make": lambda: nn.Conv2d(2, 3, (2, 1)).to(memory_format=torch.channels_last),
        "data": POINTS.view(13, 2, 2, 1),
        "kind": partial(torch.optim.Adam, fused=True),
    },
}


@pytest.mark.parametrize("name", MODELS)
def test_unusual_models_behave_as_in_one_process(name):
    options = MODELS[name]
    expected = loop("whole", epochs=2, reproducible=True, **options)
    on(3, loop, reproducible=True, **options)
    assert_same(on(2, loop, epochs=2, reproducible=True, **options), expected)
    assert_same(load_file("run/weights.safetensors"), expected)
    for ranks in (1, 3):
        assert_same(
            on(ranks, loop, f"on{ranks}", epochs=2, **options),
            expected,
            0.03 if name in ("autocast", "bfloat16") else 1e-4,
        )


@pytest.mark.parametrize("name", TRAININGS)
def test_the_check_tells_a_right_count_from_the_samples(name):
    model, dataset, loss, collate, _ = build(name)[0]
    check_count(model, loss, dataset, collate=collate, samples=7)
    with pytest.raises(AssertionError, match="count must be what the mean divides by"):
        check_count(model, lambda batch: loss(batch)[0], dataset, collate=collate, samples=7)
    assert model.training and all(one.grad is None for one in model.parameters())


def test_a_scaler_changes_nothing_also_on_ranks_without_samples():
    def scaled(world, epochs):
        def body(step, model, optimiser, state):
            optimiser.zero_grad()
            for batch in step:
                step.backward(scaler.scale(model(batch).abs().square().mean()))
            scaler.step(optimiser)
            scaler.update()

        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        return loop(body=body, world=world, epochs=epochs, more=partial(dict, scaler=scaler))

    on(8, scaled, epochs=1)
    assert_same(on(8, scaled, epochs=2), on(8, loop, "plain", epochs=2))
    assert metrics("step")[-1]["loss"] < 1


def test_two_players_take_turns_as_in_a_plain_loop(float64):
    def play(world):
        torch.manual_seed(0)
        model = linear()
        first, second = (torch.optim.Adam(layer.parameters(), 0.1) for layer in model[::2])
        state = world and State("run", world=world, model=model, first=first, second=second)
        for step in state.steps(POINTS.double(), global_batch=13, epochs=3) if world else [[POINTS.double()]] * 3:
            for sign, optimiser in (1, first), (-1, second):
                optimiser.zero_grad()
                for batch in step:
                    (step.backward if world else torch.Tensor.backward)(sign * model(batch).square().mean())
                optimiser.step()
        return model.state_dict()

    assert_same(on(3, play), play(None), 1e-10)


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_workers_see_the_data_set_of_each_epoch():
    def body(step, *_):
        data[:] = [step.epoch] * 7
        assert {one for batch in step for one in batch.tolist()} == {step.epoch}

    loop(body=body, data=(data := [0] * 7), epochs=3, workers=1)


# The state


@pytest.mark.parametrize(("offset", "different"), [(0, 1), (1, 3)])
def test_further_ranks_draw_other_numbers_if_the_program_seeds_them_so(offset, different):
    def drawing(world, steps):
        torch.manual_seed(offset * world.rank)
        drawn.extend(torch.rand(1).item() for _ in State("run", world=world, box=Box()).steps(steps))

    drawn = []
    on(1, drawing, steps=1)
    on(3, drawing, steps=2)
    assert len(set(drawn)) == 1 + different


@pytest.mark.gate
def test_other_ranks_get_the_mean_of_the_errors_of_compression():
    def body(step, model, optimiser, state):
        if step.number == 4:
            np.testing.assert_allclose(state._run.passes.exchange.state()["error"], sum(errors) / 3, atol=1e-7)
        usual(step, model, optimiser, state)

    on(3, loop, compress="powersgd(rank=1)")
    files = sorted(Path("run/checkpoints/3").glob("*.safetensors"))
    errors = [load_file(file)[f"{rank}:strategy/error"] for rank, file in enumerate(files)]
    on(2, loop, body=body, compress="powersgd(rank=1)", epochs=2)


def test_a_signal_in_the_last_step_ends_the_program():
    def body(step, *rest):
        usual(step, *rest)
        if step.ends_epoch:
            signal.raise_signal(signal.SIGUSR1)

    with pytest.raises(SystemExit, match="75"):
        loop(body=body)
    assert_same(loop(body=body), loop("whole"))
    assert Path("run/summary.json").exists()


@pytest.mark.gate
def test_values_come_back_with_their_types():
    content = {
        (1, "a"): [Counter({3: 2}), deque([1.5], 4), {2}, b"\0", -np.inf, 2**70, range(3), None, np.float32(0.1)],
        0: torch.tensor(True),
        "0": (torch.empty(0, 2), torch.bfloat16, torch.Size([2]), np.arange(3, dtype="u4"), torch.tensor(1j)),
    }
    on(2, loop, more=lambda: {"box": Box(content)})
    loop(more=partial(dict, box=(box := Box())))
    assert repr(box.content) == repr(content)


def test_the_generators_go_on_as_without_a_resume_and_without_microbatches():
    def draw():
        return random.random(), np.random.rand(), torch.rand(1).item()

    def body(*given):
        usual(*given)
        drawn.append(draw())

    drawn = []
    for seed in (2, 3):
        random.seed(seed), np.random.seed(seed)
        loop(body=body, epochs=seed - 1)
    random.seed(2), np.random.seed(2), torch.manual_seed(1), linear()
    assert drawn == [draw() for _ in range(6)]


def test_a_state_of_each_rank_stays_with_it():
    def counting(world, steps):
        state = State("run", world=world, loader=(box := Box([])))
        for _ in state.steps(steps):
            box.content += [world.rank] * world.rank
        return box.content

    on(3, counting, steps=2)
    assert on(3, counting, steps=5) == [2] * 10
    with pytest.raises(UsageError, match="loader has a state for each of 3 ranks, found 2 ranks; continue on 3"):
        on(2, counting, steps=9)


@pytest.mark.gate
def test_one_rank_stops_the_run_and_the_commands_read_it(here):
    def body(step, model, optimiser, state):
        usual(step, model, optimiser, state)
        state.log(norm=model[0].weight.norm(), **{"test_accuracy": 0.75} if step.ends_epoch else {})
        if step.number == 4 and state.world.rank == 2:
            state.stop("enough")

    found = on(3, loop, body=body, epochs=9)
    assert_same(loop(epochs=9), found)
    assert metrics("step")[-1]["norm"] == found["0.weight"].norm().item() and len(metrics("step")) == 4
    assert "0.75" in (out := here("runs", ".")[1]) and "finished early" in out
    assert here("report", "run", "-o", "page.html")[0] == 0 and "Not shown" not in Path("page.html").read_text()
    assert here("checkpoint", "export", "run")[0] == 0
    assert_same(load_file("weights.safetensors"), found)
    for words in (
        "eval run",
        "generate run",
        "predict run page.html",
        "--resume run",
        "checkpoint export run -o a.onnx",
    ):
        code, _, err = here(*words.split())
        assert code == 2 and "a run of mpitrain.torch.State" in err, (words, err)


def test_a_stored_run_resumes():
    stored = ROOT / "tests/released/format13"
    shutil.copytree(stored / "torch_loop", "run")
    found = on(2, train, "cnn", "run", is_random=False, strategy="local(every=3)")
    assert (
        metrics("step")[0]["seconds"]
        == json.loads((stored / "torch_loop/metrics.jsonl").read_text().split("\n")[0])["seconds"]
    )
    assert_same(found, load_file(stored / "torch_loop.safetensors"), 1e-5)


@pytest.mark.parametrize("stored", RELEASED, ids=lambda path: f"{path.parents[1].name}-{path.stem}")
def test_a_run_of_a_release_resumes_to_its_end(stored, monkeypatch, caplog):
    run = shutil.copytree(stored.with_suffix(""), stored.stem)
    steps = []
    step = torch.optim.AdamW.step
    monkeypatch.setattr(torch.optim.AdamW, "step", lambda self: steps.append(step(self)))
    found = on(2, runpy.run_path(ROOT / "tests/released/inputs/torch_loop.py")["train"], run)
    assert len(steps) == 2 * (12 - 5) and "damaged" not in caplog.text  # two have a seed of 20 digits
    assert_same(found, load_file(stored), 1e-5)


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (
            {"make": lambda: nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))},
            "1='Tanh' in model, found 1='ReLU'",
        ),
        ({"make": lambda: linear()[:1]}, r"2.weight of shape \(2, 3\) in model, found no 2.weight"),
        ({"kind": torch.optim.AdamW}, "Adam as optimiser, found AdamW"),
        ({"kind": lambda some, lr: torch.optim.Adam([*some][::-1], lr)}, "one list of parameters in optimiser"),
        ({"global_batch": 4}, "global_batch=5, found global_batch=4"),
        ({"data": POINTS[1:]}, r"len\(dataset\)=13"),
        ({"data": 9}, "global_batch=5, found global_batch=None"),
    ],
)
def test_another_run_is_refused(change, line):
    loop()
    with pytest.raises(UsageError, match=f"run holds another run: it was saved with {line}"):
        loop(**change)


def test_a_resume_says_what_has_changed(caplog):
    loop(reproducible=True, threads=2)
    loop(reproducible=True, epochs=2)
    assert json.loads(Path("run/summary.json").read_text())["instruction_set"].endswith("2 threads")
    loop(reproducible=True, epochs=3, threads=1, kind=lambda some, lr: torch.optim.Adam(some, 0.1))
    for line in ("with 1 thread: its bits will differ", "['lr']=0.05 has changed to 0.1"):
        assert caplog.text.count(line) == 1


@pytest.mark.parametrize("target", ["torch.__version__", "torch.backends.cpu.get_cpu_capability"])
def test_a_resume_by_another_pytorch_or_processor_says_so(target, caplog):
    loop(reproducible=True)
    with patch(target, "9.9" if "version" in target else lambda: "9.9"):
        loop(reproducible=True, epochs=2)
    assert re.search(r"and continues by PyTorch .*9\.9.*: its bits will differ", caplog.text)


def test_the_nodes_divide_a_large_state(monkeypatch):
    monkeypatch.setattr("mpitrain.parallel.pieces.LEAST_PORTION", 64)
    run = partial(loop, reproducible=True, reproducible_parts=17, seed=0)
    virtual.run(lambda world: run(world=world), 17, network="cluster")
    sizes = [
        load_file(file)["state.model/0.weight"].numel() for file in Path("run/checkpoints/3").glob("*.safetensors")
    ]
    assert sizes == [4, 4, 4]
    assert_same(on(2, run, epochs=2), run("whole", epochs=2))


def test_tensorboard_reads_the_losses():
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    loop(more=lambda: {"tensorboard": True})
    events = EventAccumulator(str(next(Path("run").rglob("events.*")))).Reload()
    series = [
        [make_ndarray(one.tensor_proto).item() for one in events.Tensors(tag)] for tag in events.Tags()["tensors"]
    ]
    assert pytest.approx([line["loss"] for line in metrics("step")]) in series


def test_a_compiled_model_resumes_without_compilation():
    loop(make=lambda: torch.compile(linear(), backend="aot_eager"))
    assert_same(loop(epochs=2), loop("whole", epochs=2))


def test_a_group_that_is_added_in_the_loop_resumes():
    def add_group(step, model, optimiser, state):
        if step.number == 2:
            optimiser.add_param_group({"params": model[0].parameters(), "lr": 0.01})
        model.zero_grad()
        usual(step, model, optimiser, state)

    run = partial(loop, body=add_group, kind=lambda some, lr: torch.optim.Adam(list(some)[2:], lr))
    run()
    assert_same(run(epochs=2), run("whole", epochs=2))


def test_weights_that_are_loaded_after_a_resume_are_refused():
    def start(steps):
        state = State("run", model=(model := linear()))
        nn.init.normal_(model[0].weight)
        list(state.steps(steps))

    start(1)
    with pytest.raises(UsageError, match=r"model\.0\.weight has changed since State has loaded step 1"):
        start(2)


def test_a_programs_files_among_the_checkpoints_stay():
    def body(step, *rest):
        usual(step, *rest)
        Path(f"run/checkpoints/{step.number}").mkdir(parents=True)
        Path(f"run/checkpoints/{step.number}/model.pt").touch()

    loop(body=body, epochs=4)
    assert [len([*Path("run/checkpoints").rglob(name)]) for name in ("model.pt", "*.safetensors")] == [12, 2]


@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
def test_the_workers_of_a_programs_loader_outlive_a_signal_and_hold_no_lock():
    state = State("run", model=linear())
    batches = iter(torch.utils.data.DataLoader(range(99), num_workers=1))
    for step in state.steps(9):
        assert next(batches) == step.number - 1
        assert os.system(f"kill {batches._workers[0].pid}") == 0
    assert State("run", model=linear()).step == 9


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x):
        self.seen.data += len(x)
        return super().forward(x)


def inside(action):
    return {"body": lambda step, model, optimiser, _: [action(step, model(x).sum(), optimiser) for x in step]}


def after(action, number=2):
    def body(step, model, optimiser, state):
        usual(step, model, optimiser, state)
        if step.number == number and state.world.rank == 1:
            action(model, optimiser)

    return {"body": body}


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ({"more": lambda: {"epoch": 3}}, "epoch= is of type int"),
        ({"more": lambda: {"box": Box([print])}}, r"box.state_dict\(\)\['content'\]\[0\] is of type builtin"),
        ({"make": partial(nn.LazyLinear, 2)}, "not initialised"),
        ({"kind": lambda some, lr: torch.optim.SGD([*some, nn.Parameter(torch.ones(7))], lr)}, r"shape \(7,\)"),
        ({"make": partial(nn.Embedding, 9, 2, sparse=True), "data": range(9)}, "model.weight has a sparse gradient"),
        ({"make": Counting}, "model.seen has changed in a microbatch"),
        ({"data": torch.utils.data.DataLoader(POINTS)}, "found a DataLoader"),
        ({"data": []}, "has 0 samples"),
        ({"data": 3}, "with a number, it only saves"),
        ({"global_batch": None}, "global_batch=None: expected a whole number"),
        ({"strategy": "median", "global_batch": 11}, "a batch has 2 samples, expected one for each"),
        (after(lambda model, _: model.register_buffer("late", torch.ones(1))), "model.late is new"),
        ({"algorithm": "rings"}, "expected ring"),
        ({"strategy": "adpsgd"}, "strategy='adpsgd': expected a synchronous one"),
        ({"strategy": "server"}, "expected a synchronous one"),
        ({"strategy": "local", "reproducible": True}, "expected sync with reproducible=True"),
        ({"reproducible_parts": 2, "reproducible": True}, "found 3 ranks for 2 parts"),
        ({"body": lambda step, *_: next(iter(step))}, "has not run to its end"),
        (inside(lambda step, loss, _: loss.backward()), r"expected step.backward\(loss\)"),
        (inside(lambda step, loss, _: step.backward(loss, -1)), "count=-1"),
        (inside(lambda step, loss, _: step.backward(loss)), "to accumulate gradients, use microbatches="),
        (inside(lambda step, loss, optimiser: optimiser.step()), "found it before the end"),
        (after(lambda _, optimiser: optimiser.param_groups[0].update(lr=1.0)), "optimiser differs between the ranks"),
    ],
)
def test_mistakes_are_refused(options, line):
    with pytest.raises(UsageError, match=line):
        on(3, loop, **options)


@pytest.mark.parametrize(
    ("value", "error", "line"), [(1.0, WrongBits, "of rank 1 on"), (np.inf, Diverged, "not finite")]
)
def test_a_spoiled_state_is_not_saved(value, error, line):
    with pytest.raises(error, match=line):
        on(3, loop, epochs=2, **after(lambda model, _: model[0].bias.data.fill_(value), 5))
    assert os.listdir("run/checkpoints") == ["3"]


def test_other_ways_point_here():
    with pytest.raises(UsageError, match=r"a PyTorch module, .*mpitrain\.torch\.State"):
        mpitrain.Trainer(mpitrain.init("solo"), linear(), None, None, lr=0.1)
    with pytest.raises(UsageError, match=r"Horovod's name; expected mpitrain\.torch\.State"):
        mpitrain.torch.init()


def test_a_branch_ends_as_its_origin_and_keeps_settings_and_the_wait_for_data():
    def program(world, path, **options):
        class Slow(list):
            def __getitem__(self, index):
                world.sleep(2.0)
                return super().__getitem__(index)

        torch.manual_seed(0)
        model = nn.Linear(4, 1)
        optimiser = torch.optim.Adam(model.parameters(), 0.1)
        state = State(path, world=world, model=model, optimiser=optimiser, save_every=1, keep=9, **options)
        for step in state.steps(Slow(POINTS), global_batch=8, epochs=3, reproducible=True):
            optimiser.zero_grad()
            for batch in step:
                step.backward(model(batch).square().mean())
            optimiser.step()
        return model.state_dict()

    expected = on(3, program, path="old", settings={"width": 4})
    assert_same(on(1, program, path="run", start="old/checkpoints/3"), expected)
    assert json.loads(Path("run/summary.json").read_text())["resumed_at"] == 3 and len(metrics("step")) == 6
    assert metrics("epoch")[-1]["data_seconds"] == pytest.approx(2.0 * len(POINTS))
    assert json.loads(Path("old/mpitrain.json").read_text())["settings"] == {"width": 4}


def test_short_names_continue_a_run_of_the_full_ones():
    def steps(world, epochs, **options):
        model = nn.Linear(4, 1)
        state = State("run", model=model, optimiser=torch.optim.SGD(model.parameters(), 0.1), world=world)
        numbers = []
        for step in state.steps(POINTS, global_batch=13, epochs=epochs, **options):
            for x in step:
                step.backward(model(x).square().mean())
            numbers.append(step.number)
        return numbers

    assert on(3, steps, epochs=1, algorithm="tree") == [1]
    assert on(3, steps, epochs=2, algorithm="binomial_tree") == [2]
    assert on(3, steps, epochs=3, strategy="tree") == [3]
