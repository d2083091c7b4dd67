"""Space ranks compute what one rank does: for each kind of layer, loss and result, with any slabs."""

from functools import partial

import numpy as np
import pytest
from fields import Fields, mixed_network, on
from states_in_memory import load_state

from mpitrain import Trainer, fit, grad, nn
from mpitrain.data import Stream, load
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, NUMBERS, Metric, Task, cnn, resnet, unet
from mpitrain.nn.loss import Scored
from mpitrain.optim import LBFGS, SGD, AdamW
from mpitrain.parallel import SHARDED
from mpitrain.parallel.space.picture import drawn
from mpitrain.testing import assert_equals_serial
from mpitrain.training.checks.hardware import Comparisons
from mpitrain.training.trainer.state import state_of

same = partial(assert_equals_serial, steps=2, global_batch=3)
thorough = partial(pytest.param, marks=pytest.mark.thorough)


def drawn_layer(generator, axes):
    """Return a layer with a window, of random settings, that takes 2 channels to 2."""
    kind, number = generator.integers(6), lambda low, high: int(generator.integers(low, high + 1))
    kernel, stride, dilation = number(1, 4), number(1, 3), number(1, 2)
    if kind < 2:
        mode = generator.choice(["zeros", "periodic", "reflect"])
        return getattr(nn, f"Conv{axes}d")(2, 2, kernel, stride, number(0, 3), dilation, padding_mode=str(mode))
    if kind == 2 and axes > 1:
        transposed = getattr(nn, f"ConvTranspose{axes}d")
        return transposed(2, 2, kernel, stride, number(0, 2), number(0, stride - 1), dilation)
    if kind < 4:
        return nn.Upsample(stride, str(generator.choice(["nearest", "linear"])))
    pooling = getattr(nn, f"{'Max' if kind == 4 else 'Average'}Pool{axes}d")
    return pooling(kernel, stride, number(0, kernel // 2))


@pytest.mark.thorough(one_in=3)
@pytest.mark.parametrize("seed", [*range(6), *map(thorough, range(6, 150))])
def test_random_windows_on_any_slabs(seed):
    generator, axes = np.random.default_rng(seed), seed % 3 + 1
    while True:
        shape = (int(generator.choice([1, 2, 5, 7, 13])), *[5] * (axes - 1), 2)
        model = nn.Sequential(nn.Linear(2, 2), *(drawn_layer(generator, axes) for _ in range(3)))
        try:
            nn.init_weights(model)
            result = model.predict(np.zeros((1, *shape), np.float32)).shape[1:]
            break
        except UsageError:  # a window does not fit
            continue
    same(model, Fields(shape, result), NUMBERS, mesh=f"space={generator.choice([2, 3, 5, 8])}", steps=1)


@pytest.mark.parametrize("mode", ["periodic", thorough("zeros"), thorough("reflect")])
@pytest.mark.parametrize(("axes", "mesh"), [(2, "space=3"), thorough(1, "data=4,space=2"), thorough(3, "space=2")])
def test_thick_slabs(axes, mesh, mode):
    convolution, shape = partial(getattr(nn, f"Conv{axes}d"), 2, 2, padding_mode=mode), (97, *[3] * (axes - 1), 2)
    model = nn.Sequential(convolution(3, padding=1), convolution(3, padding=2, dilation=2), convolution(5, padding=2))
    same(model, Fields(shape, shape), NUMBERS, mesh=mesh, microbatches=2, freeze=["2.weight"])


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("shape", "mesh"),
    [((11, 6, 2), "data=2,space=3"), thorough((23, 2), "space=5"), thorough((7, 4, 5, 2), "space=8")],
)
def test_a_unet_with_odd_sides(shape, mesh):
    same(unet(shape, 3, (3, 4, 4)), Fields(shape, shape[:-1], classes=3), mesh=mesh, microbatches=2, tolerance=1e-8)


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", ["space=3", *map(thorough, ["space=2", "space=8", "data=4,space=2"])])
def test_norms_dropout_and_branches(mesh):
    same(mixed_network(), Fields((7, 5, 2), (7, 5, 2)), NUMBERS, mesh=mesh, optimiser=AdamW, tolerance=1e-7)


@pytest.mark.thorough
@pytest.mark.parametrize("shard", [thorough("optimiser"), thorough("gradients"), "parameters"])
@pytest.mark.parametrize("in_module", [thorough(False), True])
def test_beside_sharding_and_recomputation(shard, in_module):
    model = Around(mixed_network()) if in_module else mixed_network()
    options = {"strategy": SHARDED[shard], "recompute": True, "clip": 0.1, "steps": 4}
    same(model, Fields((7, 5, 2), (7, 5, 2)), NUMBERS, mesh="data=2,space=2", **options)


class Around(nn.Module):
    """Mixes layers with code on split arrays, a term of the loss, noise, and a constant of the whole size."""

    def __init__(self, body):
        self.body, self.height = body, nn.Weight(np.linspace(0, 1, 7).reshape(7, 1, 1))

    def __call__(self, x):
        y = self.body(np.tanh(x + self.height + 0.1 * self.random.normal(x.shape)))
        self.add_loss("rough", (np.diff(y, axis=1) ** 2).mean(axis=(1, 2, 3)))
        return y - np.roll(y, 2, axis=1).mean(axis=1, keepdims=True)


@pytest.mark.parametrize("model", [thorough(partial(resnet, 8)), partial(cnn, channels=(2, 3))])
def test_a_classifier_whose_head_sees_whole_fields(model):
    same(model((9, 8, 2), 3), Fields((9, 8, 2), (), classes=3), mesh="space=3", tolerance=1e-8)


class Transposing(nn.Module):
    """Calls layers on arrays that are split along other axes, and on one that is not split."""

    def __init__(self):
        self.across = nn.Sequential(nn.Linear(2, 2), nn.GroupNorm(1, 2), nn.SyncBatchNorm(2), nn.LayerNorm(2))
        self.rows, self.whole = nn.Sequential(nn.GELU(), nn.Dropout(0.3), nn.LeakyReLU()), nn.Conv1d(2, 2, 3, padding=1)

    def __call__(self, x):
        y = self.across(x.swapaxes(1, 2)).swapaxes(1, 2)
        return y * self.rows(y[:, :, 0, 0])[..., None, None] + self.whole(y.mean(axis=1))[:, None]


@pytest.mark.thorough
def test_layers_along_other_axes():
    same(Transposing(), Fields((3, 4, 2), (3, 4, 2)), NUMBERS, mesh="space=5", tolerance=1e-7)


@pytest.mark.parametrize("kind", [thorough("own class"), "arrays"])
def test_replicas_of_space_ranks_compare_their_cores(kind):
    samples = Fields((7, 5, 2), (7, 5, 2))
    setting = mixed_network, NUMBERS, samples.as_arrays() if kind == "arrays" else samples
    assert on("data=2,space=2", lambda one: Comparisons(one).of_cores(), *setting).results == 4 * [(None, True)]


class Forces(nn.Module):
    """Predicts the gradient of an energy of the field, so that its training needs second derivatives."""

    def __init__(self, *layers):
        self.energy = nn.Sequential(*layers)

    def __call__(self, x):
        return grad(lambda x: (self.energy(x) ** 2).sum())(x)


@pytest.mark.thorough(except_for=["1-3"])
@pytest.mark.parametrize(("axes", "ranks"), [(1, 3), thorough(2, 2), (2, 8), thorough(3, 5)])
def test_second_derivatives(axes, ranks):
    first = getattr(nn, f"Conv{axes}d")(2, 4, 3, 2, 1, padding_mode="reflect")
    last = getattr(nn, f"ConvTranspose{axes}d")(4, 4, 3, 2) if axes > 1 else nn.Identity()
    model = Forces(first, nn.GroupNorm(2, 4), nn.Tanh(), nn.Dropout(0.2), last, nn.LayerNorm(4), nn.Linear(4, 1))
    shape = (7, *[4] * (axes - 1), 2)
    same(model, Fields(shape, shape), NUMBERS, mesh=f"space={ranks}", tolerance=1e-8, lr=1e-4)


@nn.custom_gradient
def clipped(x):
    return x, lambda dy: np.clip(dy, -0.01, 0.01)


class Clipped(nn.Layer):
    def forward(self, x, call):
        return x, None

    def backward_input(self, context, dy):
        return np.clip(dy, -0.01, 0.01)


class Decoding(nn.Module):
    def __init__(self):
        self.decode = nn.Linear(2, 40)

    def __call__(self, x):
        return self.decode(clipped(x)).reshape(-1, 5, 4, 2)


def test_a_backward_that_is_not_linear_and_a_field_that_is_not_split():
    model = nn.Sequential(nn.Linear(2, 2), nn.GlobalAveragePool(), Clipped(), nn.Linear(2, 2), Decoding())
    same(model, Fields((5, 4, 2), (5, 4, 2)).as_arrays(), NUMBERS, mesh="space=3", global_batch=6)


def test_a_frozen_beginning():
    same(mixed_network(), Fields((7, 5, 2), (7, 5, 2)), NUMBERS, mesh="space=2", freeze=["0", "1"])


def relative(output, targets):
    return np.linalg.norm(output - targets, axis=(1, 2)).sum(axis=-1) / np.abs(targets).max(axis=(1, 2, 3))


def by_hand(output, targets, scale):
    errors = np.roll(output, 1, axis=1) - targets
    return Scored(float((errors**2).sum()), 0.0, np.roll(2 * scale * errors, -1, axis=1))


LOSSES = {
    "for each sample": Task.from_function(relative, relative),
    "for each pixel": Task.from_function(lambda output, targets: np.gradient(output - targets, axis=1)[..., 0] ** 2),
    "with its gradient": Task(by_hand, targets="numbers"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("kind", ["own class", "arrays"])
def test_a_loss_gets_split_arrays(loss, kind):
    samples = Fields((3, 4, 2), (3, 4, 2))
    model = nn.Conv2d(2, 2, 3, padding=1)
    same(model, samples.as_arrays() if kind == "arrays" else samples, LOSSES[loss], mesh="data=2,space=4")


@pytest.mark.thorough(except_for=["task1-arrays"])
@pytest.mark.parametrize("kind", ["own class", "arrays"])
@pytest.mark.parametrize("task", [CLASSES, Task.from_function(lambda output, labels: (output[..., 0] - labels) ** 2)])
def test_labels_that_are_ignored_in_whole_slabs(task, kind):
    samples = Fields((6, 4, 2), (6, 4), classes=3)
    samples.targets[:, :3] = samples.targets[1] = -100
    same(nn.Conv2d(2, 3, 3, padding=1), samples.as_arrays() if kind == "arrays" else samples, task, mesh="space=3")


def results_of(trainer):
    trainer.step()
    found = trainer.evaluate()
    return found.metrics, found.details(trainer), trainer.predict(np.linspace(0, 1, 360).reshape(4, 9, 5, 2))


@pytest.mark.thorough
@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("kind", ["own class", "arrays"])
def test_metrics_details_and_predictions(whole, kind):
    worst = Metric(
        "worst", lambda y, t: [np.abs(y - t).max(axis=1).sum(), len(t)], lambda s: s[0] / s[1], False, whole=whole
    )
    samples = Fields((7, 5, 2), (7, 5, 2))
    setting = mixed_network, NUMBERS.with_metrics(worst), samples.as_arrays() if kind == "arrays" else samples
    (expected,) = on("data=1", results_of, *setting).results
    for metrics, details, predicted in on("data=2,space=3", results_of, *setting).results:
        assert metrics == pytest.approx(expected[0])
        assert all(details[key] == pytest.approx(expected[1][key]) for key in ("predictions", "guess", "mae", "r2"))
        np.testing.assert_allclose(predicted, expected[2], atol=1e-10)


def test_the_network_itself_predicts_afterwards():
    def both(trainer):
        trainer.step()
        inputs = np.linspace(0, 1, 70).reshape(1, 7, 5, 2)
        return trainer.predict(inputs), trainer.model.predict(inputs)

    for together, alone in on("space=2", both, mixed_network, NUMBERS, Fields((7, 5, 2), (7, 5, 2))).results:
        np.testing.assert_allclose(together, alone, atol=1e-10)


def test_a_rank_sends_one_row_to_each_neighbour_forward_and_backward():
    def sent(trainer):
        messages, start_send = [], trainer.world.start_send
        trainer.world.start_send = lambda x, peer, tag: messages.append((peer, x.nbytes)) or start_send(x, peer, tag)
        trainer.step()
        return sorted(messages)

    def model():
        return nn.Sequential(nn.Linear(2, 2), nn.Conv2d(2, 2, 3, padding=1))

    row = 3 * 5 * 2 * 8  # samples, columns, channels, bytes
    found = on("space=3", sent, model, NUMBERS, Fields((9, 5, 2), (9, 5, 2))).results
    assert found == [2 * [(1, row)], [(0, row), (0, row), (2, row), (2, row)], 2 * [(1, row)]]


class Smooth(nn.Layer):
    def forward(self, x, call):
        return x + np.roll(x, 1, axis=1), None


class Centred(nn.LeakyReLU):
    def forward(self, x, call):
        return super().forward(x - x.mean(axis=1, keepdims=True), call)


@pytest.mark.parametrize(
    ("layer", "words"),
    [
        (Centred, r"space: 0 \(Centred\) may mix positions"),
        (Smooth, r"space: 0 \(Smooth\) may mix positions, .* positionwise = True; else write it as a Module"),
        (partial(nn.GRU, 2, 2), r"space: 0 \(GRU\) may mix positions, .* or use a mesh without space"),
        (partial(nn.Attention, 2, 1), r"space: 0 \(Attention\) may mix positions"),
        (partial(nn.Conv1d, 2, 2, 3), r"space: the output has shape \(3, 5, 2\) and the targets shape \(3, 7, 2\)"),
    ],
)
def test_what_would_see_a_slab_alone_is_refused(layer, words):
    with pytest.raises(Exception, match=words):
        on("space=2", Trainer.step, lambda: nn.Sequential(layer()), NUMBERS, Fields((7, 2), (7, 2)))


def test_a_stream_gives_all_slabs_the_same_batch():
    samples = Fields((5, 4, 2), (5, 4, 2))

    def losses(mesh, rows):
        stream = partial(Stream, lambda step: samples.batch(rows(step)), 2, held_out=samples.test_batch(slice(None)))
        run = on(
            mesh,
            lambda one: (one.step().loss, one.evaluate().loss),
            mixed_network,
            NUMBERS,
            stream(),
            global_batch=None,
        )
        return run.results[-1]

    assert losses("space=3", lambda step: [step, 3]) == pytest.approx(losses("data=1", lambda step: [step, 3]))
    calls = iter(range(6))
    with pytest.raises(UsageError, match="space ranks have different batches in step 1"):
        losses("space=2", lambda step: [next(calls)])


@pytest.mark.parametrize(("first", "second"), [("space=3", "data=2"), thorough("data=1", "data=2,space=2")])
def test_a_checkpoint_continues_on_another_mesh(first, second):
    setting = mixed_network, NUMBERS, Fields((7, 5, 2), (7, 5, 2))
    options = {"optimiser": partial(SGD, momentum=0.9), "strategy": SHARDED["optimiser"]}

    def stopped(trainer):
        trainer.step()
        return state_of(trainer)

    def continued(trainer):
        load_state(trainer, *states)
        return [trainer.step().loss for _ in range(2)]

    states = on(first, stopped, *setting, **options).results
    (expected,) = on("data=1", lambda trainer: [trainer.step().loss for _ in range(3)], *setting, **options).results
    assert on(second, continued, *setting, **options).results[0] == pytest.approx(expected[1:], rel=1e-9)


@pytest.mark.thorough
def test_a_line_search():
    same(
        mixed_network(), Fields((7, 5, 2), (7, 5, 2)), NUMBERS, mesh="space=3", optimiser=LBFGS, lr=1.0, tolerance=1e-7
    )


@pytest.mark.thorough
def test_a_whole_run_reads_only_each_ranks_slab_of_a_file(tmp_path, monkeypatch):
    h5py = pytest.importorskip("h5py")
    inputs, targets = np.random.default_rng(0).random((2, 10, 600, 500, 1), np.float32)
    with h5py.File(tmp_path / "fields.h5", "w") as file:
        for name, array in {"x": inputs, "y": targets}.items():
            file.create_dataset(name, data=array, chunks=(1, 100, 500, 1))
    samples, read = load(tmp_path / "fields.h5", inputs="x", target="y"), h5py.Dataset.__getitem__
    rows = []

    def counted(dataset, index, **options):
        found = read(dataset, index, **options)
        rows.append(found.shape[1] if found.size else 0)
        return found

    monkeypatch.setattr(h5py.Dataset, "__getitem__", counted)
    on(
        "space=3",
        lambda one: fit(one, tmp_path / "run", progress="none"),
        partial(nn.Conv2d, 1, 1, 1),
        NUMBERS,
        samples,
    )
    assert max(rows) == 200


def test_the_picture_of_the_halos():
    """With stride 2, row r of the result reads the rows 2 r - 1 to 2 r + 1."""
    assert """
         holds   computes on    result
rank 0   0-2     . 0-1          0
rank 1   3-5     [1-2 <0] 3-5   1-2
rank 2   6-9     [5 <1] 6-9     3-4
""" in drawn(3)
