"""A loop under `mpitrain.torch.State` is right, or refused on all ranks in its first steps; its healthy twin is not."""

import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

torch = pytest.importorskip("torch")

with patch.dict(os.environ, TORCHELASTIC_RUN_ID="tests"):  # so that MPI stays off in this process
    from mpitrain.torch import State

from torch import nn, optim  # noqa: E402
from torch.nn.functional import cross_entropy, mse_loss  # noqa: E402
from torch.optim import lr_scheduler as rates  # noqa: E402
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset  # noqa: E402

from mpitrain import virtual  # noqa: E402
from mpitrain.errors import UsageError  # noqa: E402

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:.*(lr_scheduler.step|optimizer.step)")]

POINTS = torch.randn(40, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
LABELS = (POINTS[:, 0] > 0).long()


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def train(world, prepare, folder, epochs, **options):
    """Return the weights after 4 steps an epoch, or the refusal and its step. `prepare` may change the program."""
    torch.manual_seed(0)
    model = nn.Linear(4, 4).double()
    own = SimpleNamespace(model=model, optimiser=optim.SGD(model.parameters(), 0.1), rank=world.rank, kept={})
    own.data, own.loss = TensorDataset(POINTS, LABELS), lambda x, y: [cross_entropy(model(x), y)]
    own.update, own.after, number = lambda: own.optimiser.step(), lambda step: None, 0
    prepare(own)
    try:
        state = State(folder, world=world, progress="none", model=model, optimiser=own.optimiser, **own.kept)
        for step in state.steps(own.data, global_batch=10, epochs=epochs, seed=0, **options):
            number = step.number
            model.zero_grad()
            for batch in step:
                step.backward(*own.loss(*(own.look_up(batch) if hasattr(own, "look_up") else batch)))
            own.update()
            own.after(step)
    except UsageError as error:
        return f"{error} in step {number}"
    return model.weight.tolist()


def on(ranks, prepare, folder="run", epochs=2, **options):
    first, *others = virtual.run(
        partial(train, prepare=prepare, folder=folder, epochs=epochs, **options), ranks
    ).results
    assert all(one == first for one in others)
    return first


def assert_resumes(prepare):
    on(2, prepare, "parts", 1)
    np.testing.assert_allclose(on(3, prepare, "parts"), on(1, prepare, "whole"), atol=1e-12)


# What State lacks


class Noam:
    def __init__(self, optimiser):
        self.optimiser, self.done = optimiser, 0

    def step(self):
        self.done += 1
        self.optimiser.param_groups[0]["lr"] = 0.1 / self.done

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        vars(self).update(state)


def each_epoch(own):
    scheduler = rates.StepLR(own.optimiser, 1)
    own.after = lambda step: step.ends_epoch and scheduler.step()
    return scheduler


def plateau_beside_a_warm_up(own):
    own.kept["warm_up"] = rates.LinearLR(own.optimiser, total_iters=2)
    plateau = rates.ReduceLROnPlateau(own.optimiser, patience=2)
    own.after = lambda step: (own.kept["warm_up"].step(), plateau.step(1.0))
    return plateau


def custom(own):
    scheduler = Noam(own.optimiser)
    own.after = lambda step: scheduler.step()
    return scheduler


def scaled(own):
    scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=3)
    own.loss = lambda x, y: [scaler.scale(cross_entropy(own.model(x), y))]
    own.update = lambda: (scaler.step(own.optimiser), scaler.update())
    return scaler


def second_optimiser(own):
    second = optim.Adam([own.model.bias])
    own.after = lambda step: second.step()
    return second


def temperature(own):
    tensors = nn.ParameterList([nn.Parameter(torch.ones((), dtype=torch.float64))])
    own.loss = lambda x, y: [cross_entropy(own.model(x) * tensors[0], y)]
    own.after = lambda step: (tensors[0].data.sub_(0.1 * tensors[0].grad), tensors.zero_grad())
    return tensors


@pytest.mark.parametrize("make", [each_epoch, plateau_beside_a_warm_up, custom, scaled, second_optimiser, temperature])
def test_what_state_lacks_is_refused_at_once(make):
    found = on(3, make)
    assert "State does not have" in found and found.endswith(
        ("in step 4",) if make is each_epoch else ("step 1", "step 2")
    )
    assert not [*Path().glob("run/checkpoints/*")]
    if make is not temperature:  # which no optimiser has
        assert_resumes(lambda own: own.kept.update(more=make(own)))


def after_an_interrupted_scaler(own):
    """Until its `update`, a scaler keeps the optimiser's address. A later optimiser may get the same one."""
    own.scaler = torch.amp.GradScaler("cpu", 4.0)
    own.scaler.scale(own.model.bias.sum()).backward()
    own.scaler.unscale_(own.optimiser)


def test_an_interrupted_scaler_that_goes_on_is_refused():
    def prepare(own):
        after_an_interrupted_scaler(own)
        own.update = lambda: (own.scaler.step(own.optimiser), own.scaler.update())

    assert "State does not have the GradScaler" in on(3, prepare)


def test_a_tensor_that_joins_late_is_refused_also_on_ranks_without_samples():
    def prepare(own):
        scale = torch.ones(1, requires_grad=True)
        second, plain = optim.SGD([scale], 0.1), own.loss

        def after(step):
            if step.number >= 8:
                second.step()
                own.loss = lambda x, y: [scale * plain(x, y)[0]]

        own.after = after

    assert on(8, prepare, epochs=9).endswith("make it anew each time in step 10")


@pytest.mark.parametrize(("period", "first"), [(2, 0), (2, 1), (11, 0)])
def test_a_head_that_learns_in_some_steps_is_refused(period, first):
    def prepare(own):
        head, plain, numbers = nn.Linear(4, 4).double(), own.loss, [1]
        second = optim.Adam(head.parameters())
        own.loss = lambda x, y: plain(head(x) if numbers[-1] % period == first else x, y)
        own.after = lambda step: (step.number % period == first and second.step(), numbers.append(step.number + 1))

    assert "that State does not have" in on(2, prepare, epochs=9)


def test_a_scheduler_that_is_made_in_the_loop_is_refused_beside_another():
    def prepare(own):
        schedulers = [rates.LinearLR(own.optimiser, total_iters=2)]
        own.kept["warm_up"] = schedulers[0]

        def after(step):
            if step.number == 3:
                schedulers.append(rates.CosineAnnealingLR(own.optimiser, 9))
            schedulers[-1].step()

        own.after = after

    assert "does not have the CosineAnnealingLR" in on(2, prepare)


def test_a_new_gradient_at_the_address_of_a_used_one_is_not_dropped(tmp_path):
    model = nn.Linear(4, 4).double()
    optimiser = optim.SGD(model.parameters(), 0.1)
    state = State(tmp_path / "run", progress="none", model=model, optimiser=optimiser)
    with pytest.raises(UsageError, match=r"step 2: model.bias has a gradient .* expected zero_grad"):
        for step in state.steps(TensorDataset(POINTS, LABELS), global_batch=10, epochs=1):
            for x, y in step:
                step.backward(cross_entropy(model(x), y))
            optimiser.step()
            address = id(model.bias.grad)
            optimiser.zero_grad()
            made = [torch.ones_like(model.bias) for _ in range(1000)]
            model.bias.grad = min(made, key=lambda one: id(one) != address)


def test_with_its_own_loader_a_loop_must_give_all_that_it_optimises():
    first, second = nn.Linear(1, 1), nn.Linear(1, 1)
    optimiser = optim.SGD(second.parameters())
    with pytest.raises(UsageError, match="the SGD that steps, nor its module"):
        for _ in State("run", first=first).steps(3):
            optimiser.step()
    for _ in State("both", first=first, second=second).steps(3):
        optimiser.step()
    with pytest.raises(UsageError, match="loader= is a plain DataLoader"):
        State("loader", first=first, loader=DataLoader(POINTS))


def by_hand(own):
    group = own.optimiser.param_groups[0]
    group["initial_lr"] = 0.1
    own.after = lambda step: own.optimiser.param_groups[0].update(lr=0.1 / step.number)


def inputs_and_a_teacher(own):
    teacher, offset = nn.Linear(4, 4).double(), torch.ones(4, requires_grad=True)
    own.loss = lambda x, y: [mse_loss(own.model(x.requires_grad_() + offset), teacher(x))]


def optimisers_without_a_past(own):
    plain = optim.SGD([own.model.bias], 0.1)
    own.after = lambda step: (plain.step(), optim.Adam([own.model.weight]).step())


def phases(own):
    parts = [rates.LinearLR(own.optimiser, total_iters=2), rates.LambdaLR(own.optimiser, lambda step: 0.9**step)]
    own.kept["scheduler"] = rates.SequentialLR(own.optimiser, parts, [2])
    own.after = lambda step: own.kept["scheduler"].step()


def after_a_finder(own):
    own.finder = rates.ExponentialLR(own.optimiser, 1.1)
    own.finder.step()
    by_hand(own)


def with_a_new_base(own):
    scheduler = own.kept["scheduler"] = rates.LambdaLR(own.optimiser, lambda epoch: 0.9**epoch)
    own.after = lambda step: step.ends_epoch and (scheduler.step(), setattr(scheduler, "base_lrs", [0.01]))


def with_a_function_of_the_state(own):
    share = own.kept["share"] = nn.ParameterList([nn.Parameter(torch.ones(()), requires_grad=False)])
    scheduler = own.kept["scheduler"] = rates.LambdaLR(own.optimiser, lambda _: share[0].item())
    own.after = lambda step: (scheduler.step(), share[0].mul_(0.9))


SCHEDULED = [by_hand, phases, after_a_finder, with_a_new_base, with_a_function_of_the_state]


@pytest.mark.parametrize(
    "prepare", [inputs_and_a_teacher, optimisers_without_a_past, after_an_interrupted_scaler, *SCHEDULED]
)
def test_a_loop_that_lacks_nothing_resumes(prepare):
    assert_resumes(prepare)


# First values


def random_features(own, seed=None):
    own.model.features = torch.from_numpy(np.random.default_rng(seed).normal(size=4))


@pytest.mark.parametrize("prepare", [random_features, lambda own: own.optimiser.param_groups[0].update(lr=own.rank)])
def test_ranks_that_begin_differently_are_refused(prepare):
    assert "expected the same on all ranks; make it with one seed" in on(3, prepare)


@pytest.mark.filterwarnings("ignore:.*weight_norm")
def test_a_weight_that_each_forward_computes_may_differ():
    def start(world):
        torch.manual_seed(world.rank)
        with torch.no_grad():
            (model := nn.utils.weight_norm(nn.Linear(4, 4)))(torch.ones(4))
        State("run", world=world, model=model)
        return model(torch.ones(4)).tolist()

    first, second = virtual.run(start, 2).results
    assert first == second


def test_a_tensor_that_is_not_saved_must_be_made_again_unless_it_changes():
    on(1, random_features, epochs=1)
    assert "a tensor model.features that no state_dict has" in on(1, random_features)
    assert_resumes(partial(random_features, seed=0))

    def cache(own):
        random_features(own)
        own.after = lambda step: own.model.features.add_(1)

    on(1, cache, "cache", 1)
    assert on(1, cache, "cache") == on(1, lambda own: None, "plain")


# Data


class Augmented:
    def __init__(self, data, draw):
        self.data, self.draw = data, draw

    def __len__(self):
        return len(self.data)

    def __getitem__(self, index):
        x, y = self.data[index]
        return x + self.draw(), y


def chosen(seed):
    return np.random.default_rng(seed).permutation(40)[:36]


def with_the_same_ends(seed):
    indices = [0, *np.sort(1 + np.random.default_rng(seed).permutation(38)[:34]), 39]
    return TensorDataset(POINTS[indices], LABELS[indices])


def balanced(seed, is_sorted=False):
    """Return a split whose labels are the same for any seed."""
    classes = [np.random.default_rng(seed).permutation(np.flatnonzero(one == LABELS))[:16] for one in (0, 1)]
    indices = np.stack(classes, 0 if is_sorted else 1).ravel()
    return TensorDataset(POINTS[indices], LABELS[indices])


class Files(Dataset):
    """Holds paths in a new folder each time, beside their labels."""

    def __init__(self, seed, hold=list):
        folder, self.draw = np.random.default_rng().integers(1 << 30), np.random.default_rng().random
        self.rows = hold([(f"/{folder}/images/{index}", at % 2) for at, index in enumerate(chosen(seed))])

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        path, label = self.rows.iloc[index] if hasattr(self.rows, "iloc") else self.rows[index]
        return POINTS[int(path.split("/")[-1])] + self.draw(), label


class Hidden:
    """Shows only its labels, as one that reads a database."""

    def __init__(self, data):
        self.labels, self.read = [data[index][1] for index in range(len(data))], lambda index: data[index]

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        return self.read(index)


def rarely(generator):
    return lambda: float(generator.random() < 0.03)


SPLITS = {
    "balanced": balanced,
    "balanced_hidden": lambda seed: Hidden(balanced(seed)),
    "balanced_noise": lambda seed: Augmented(balanced(seed, is_sorted=True), np.random.default_rng().random),
    "rare_noise": lambda seed: Augmented(balanced(seed), rarely(np.random.default_rng())),
    "files": Files,
    "frame": lambda seed: Files(seed, pytest.importorskip("pandas").DataFrame),
    "joined": lambda seed: ConcatDataset([Files(1), TensorDataset(POINTS[:0]), Files(seed)]),
    "subset": lambda seed: Subset(TensorDataset(POINTS, LABELS), chosen(seed)),
    "sorted": with_the_same_ends,
    "seeded_noise": lambda seed: Augmented(SPLITS["subset"](seed), partial(torch.rand, ())),
    "custom_noise": lambda seed: Augmented(SPLITS["subset"](seed), np.random.default_rng().random),
    "noise_alone": lambda seed: Subset(
        Augmented(TensorDataset(POINTS, 0 * LABELS), np.random.default_rng().random), chosen(seed)
    ),
}


@pytest.mark.parametrize("name", SPLITS)
def test_another_split_is_refused_on_another_rank_and_at_a_resume(name):
    def split(seed):
        return lambda own: setattr(own, "data", SPLITS[name](seed + (seed == 0 and own.rank == 4)))

    assert "the ranks have different data sets" in on(5, split(0))
    assert isinstance(on(5, split(2), epochs=1), list)
    assert "has trained on other samples" in on(1, split(3))
    assert isinstance(on(2, split(2)), list)


def test_data_may_differ_on_purpose_behind_their_indices():
    def prepare(own):
        own.data, own.look_up = range(40), TensorDataset(POINTS + own.rank, LABELS).__getitem__

    assert isinstance(on(3, prepare), list)


def test_a_new_augmentation_needs_steps_that_are_left():
    def shifted(by):
        return lambda own: setattr(own, "data", Augmented(balanced(0, is_sorted=True), lambda: by))

    expected = on(2, shifted(0))
    assert "has ended at step 8, and the data have changed" in on(2, shifted(1))
    assert on(3, shifted(0)) == expected
    assert isinstance(on(2, shifted(1), epochs=3), list)


def test_random_samples_that_nothing_tells_apart_are_refused_until_a_subset_does():
    data = Hidden(Augmented(TensorDataset(POINTS, LABELS), np.random.default_rng().random))
    assert on(1, lambda own: setattr(own, "data", data)).endswith("Subset(all_samples, indices) in step 0")
    for ranks in 2, 3:
        assert isinstance(on(ranks, lambda own: setattr(own, "data", Subset(data, range(36))), epochs=ranks), list)


def test_a_reproducible_run_refuses_a_generator_that_it_cannot_seed():
    found = on(2, lambda own: setattr(own, "data", SPLITS["custom_noise"](0)), reproducible=True)
    assert found.startswith("reproducible=True: the data set gives other samples each time")


# Counts

WEIGHTS = torch.tensor([1.0, 5, 1, 1], dtype=torch.float64)
MEANS = {
    "ignored": lambda x, z, y: (cross_entropy(z, y.where(x[:, 1] > -1, -100)), (x[:, 1] > -1).sum()),
    "weighted": lambda x, z, y: (cross_entropy(z, y, WEIGHTS), WEIGHTS[y].sum()),
    "smoothed": lambda x, z, y: (
        cross_entropy(z, y.where(x[:, 1] > -1, -100), label_smoothing=0.1),
        (x[:, 1] > -1).sum(),
    ),
    "scaled": lambda x, z, y: (0.5 * cross_entropy(z, y, WEIGHTS).mean() / 2, WEIGHTS[y].sum()),
    "summed": lambda x, z, y: (cross_entropy(z, y, WEIGHTS, reduction="sum") / WEIGHTS[y].sum(), WEIGHTS[y].sum()),
    "masked": lambda x, z, y: ((z.square() * (x > 0)).sum() / (x > 0).sum(), (x > 0).sum()),
    "chosen": lambda x, z, y: (z[x > 0].square().mean(), (x > 0).sum()),
    "squares": lambda x, z, y: (mse_loss(z[x > 0], x[x > 0]), (x > 0).sum() / 4),
}


@pytest.mark.parametrize("name", MEANS)
def test_a_wrong_count_is_refused_where_the_batch_is_cut(name):
    def counting(parts):
        return lambda own: setattr(own, "loss", lambda x, y: MEANS[name](x, own.model(x), y)[:parts])

    for ranks, options in (2, {}), (1, {"microbatches": 2}), (3, {"reproducible": True}):
        assert "not in proportion to their counts" in on(ranks, counting(1), f"wrong{ranks}", **options)
    np.testing.assert_allclose(on(3, counting(2)), on(1, counting(1), "whole"), atol=1e-12)


def test_a_factor_may_make_a_mean_one_over_the_samples():
    def prepare(own):
        own.loss = lambda x, y: [cross_entropy(own.model(x), y, WEIGHTS) * WEIGHTS[y].sum() / len(y)]

    np.testing.assert_allclose(on(3, prepare), on(1, prepare, "whole"), atol=1e-12)


def test_many_divisors_may_be_rounded_to_bfloat16():
    torch.manual_seed(0)
    model, labels = (
        nn.Linear(1, 2).bfloat16(),
        torch.where(torch.arange(600) < torch.randint(257, 300, (64, 1)), 0, -100),
    )
    for step in State("run", model=model).steps(labels, global_batch=64, microbatches=64):
        for (y,) in step:
            step.backward(cross_entropy(model(torch.ones(600, 1).bfloat16()), y), (y == 0).sum())
