"""What guessing gets, and the results for each class or target: against scikit-learn, and on any mesh."""

import json
import math
import pickle

import numpy as np
import pytest
from sequences import WORDS, Sequences, tiny_gpt
from sklearn import metrics
from sklearn.dummy import DummyClassifier
from sklearn.utils.class_weight import compute_class_weight

import mpitrain
from mpitrain import Trainer, virtual
from mpitrain.data import IGNORED, Batch, Features, Stream
from mpitrain.device import find
from mpitrain.engines.devices.transport import reach_devices
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, LIKED, NEXT_TOKEN, NUMBERS, Task, balanced_weights
from mpitrain.nn import Attention, Layer, Linear, ReLU, Sequential, softmax_cross_entropy
from mpitrain.parallel.mesh import sides_of
from mpitrain.testing import assert_equals_serial
from mpitrain.training.loop.results import beside_guessing, check_details, listings
from mpitrain.training.scoring import evaluation, tallies

MESHES = ["data=1", "data=2", "data=3", "data=5", "data=2,pipeline=2,tensor=2"]


class Given:
    """Samples that are not normalised. All of them are held out, too."""

    def __init__(self, inputs, targets, target_mask=None):
        self.all = Batch(inputs.astype(np.float32), targets, None, target_mask)
        self.count = self.test_count = len(targets)

    def batch(self, indices):
        return self.all.rows(indices)

    test_batch = batch


def network(outputs):
    return Sequential(a=Linear(4, 6), b=ReLU(), c=Linear(6, 4), d=Linear(4, 6), e=ReLU(), f=Linear(6, outputs))


def evaluated(model, task, samples, mesh="data=1", **options):
    """Return the details, the outputs and the score of a new network. All ranks must have the same details."""

    def main(world):
        with Trainer(world, model(), task, samples, lr=0.1, global_batch=8, mesh=mesh, **options) as trainer:
            held_out = trainer.evaluate()
            outputs = trainer.predict(samples.all.inputs, samples.all.mask)
            return held_out.details(trainer), outputs, held_out.score

    first, *others = virtual.run(main, math.prod(sides_of(mesh).values())).results
    assert all(other[0] == first[0] for other in others)
    json.dumps(first[0], allow_nan=False)
    return first


class Echo(Linear):
    """Answers with its input, so that a test can choose the outputs."""

    def forward(self, x, call):
        return x.copy(), None


def of_outputs(outputs, targets, task, mesh="data=1"):
    return evaluated(lambda: Echo(1, 1), task, Given(outputs, targets), mesh)[0]


@pytest.fixture
def in_pieces(monkeypatch):
    """Count after every few numbers, as large data are counted."""
    monkeypatch.setattr(tallies, "AT_ONCE", 10)


def column(rows, key):
    return np.array([row[key] for row in rows], float)


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize(("shape", "classes"), [((131,), 2), ((3,), 2), ((23, 3, 5), 5)])
def test_classes_are_scored_as_by_scikit_learn(mesh, shape, classes, in_pieces):
    generator = np.random.default_rng(1)
    labels = generator.integers(0, min(classes, 4), shape)  # the fifth class never occurs
    if len(shape) > 1:
        labels[generator.random(shape) < 0.2] = IGNORED
    samples = Given(generator.integers(-2, 3, (*shape, 4)), labels)
    found, logits, score = evaluated(lambda: network(classes), CLASSES, samples, mesh)
    logits, truth = logits[labels >= 0], labels[labels >= 0]
    predicted, options = logits.argmax(axis=1), {"labels": range(classes), "zero_division": np.nan}
    assert found["confusion"] == metrics.confusion_matrix(truth, predicted, labels=range(classes)).tolist()
    each = metrics.precision_recall_fscore_support(truth, predicted, **options)
    for key, expected in zip(("precision", "recall", "f1", "count"), each, strict=True):
        np.testing.assert_allclose(column(found["classes"], key), expected)
    means = metrics.precision_recall_fscore_support(truth, predicted, average="macro", zero_division=0)
    assert list(found["macro"].values()) == pytest.approx(means[:3])
    assert found["guess"] == pytest.approx(DummyClassifier().fit(logits, truth).score(logits, truth))
    assert found["predictions"] == len(truth) and score == pytest.approx(metrics.accuracy_score(truth, predicted))
    if classes == 2:
        assert found["auc"] == pytest.approx(metrics.roc_auc_score(truth, logits[:, 1] - logits[:, 0]))


@pytest.mark.filterwarnings("ignore:.*ill-defined", "ignore:y_pred contains classes")
@pytest.mark.parametrize("predicted", [[0] * 30, [0] * 27 + [2, 2, 1]], ids=["never predicted", "never true"])
def test_the_means_over_classes_are_those_of_a_classification_report(predicted):
    truth = np.array([0] * 29 + [1])
    found = of_outputs(np.eye(4)[predicted], truth, CLASSES)
    means = metrics.classification_report(truth, predicted, output_dict=True)["macro avg"]
    assert list(found["macro"].values()) == pytest.approx([means["precision"], means["recall"], means["f1-score"]])
    assert found["balanced_accuracy"] == pytest.approx(metrics.balanced_accuracy_score(truth, predicted))


def test_yes_or_no_has_two_classes_and_ties_count_half():
    generator = np.random.default_rng(0)
    truth = generator.integers(0, 2, 200)
    logits = np.round(truth + generator.normal(size=200)) * generator.choice([1.0, -1.0], 200, p=[0.8, 0.2])  # and -0
    found = of_outputs(logits, truth.astype(np.float32), LIKED, "data=3")
    assert found["auc"] == pytest.approx(metrics.roc_auc_score(truth, logits))
    assert found["confusion"] == metrics.confusion_matrix(truth, logits > 0).tolist()
    assert found["balanced_accuracy"] == pytest.approx(metrics.balanced_accuracy_score(truth, logits > 0))


@pytest.mark.thorough
def test_the_auc_of_very_many_outputs_is_close_and_the_same_on_any_ranks():
    generator = np.random.default_rng(0)
    truth = generator.integers(0, 2, (8, 40_000))
    logits = generator.normal(size=(*truth.shape, 2)).astype(np.float32) + truth[..., None] * np.float32([0, 1])
    one, five = (of_outputs(logits, truth, CLASSES, mesh)["auc"] for mesh in ("data=1", "data=5"))
    exact = metrics.roc_auc_score(truth.ravel(), (logits[..., 1] - logits[..., 0]).ravel())
    assert one == five != exact and one == pytest.approx(exact, abs=1e-6)


def test_of_many_classes_the_worst_are_listed():
    truth = np.arange(600) % 300
    predicted = np.where(truth % 3 == 0, 1, truth)
    found = of_outputs(np.eye(3000)[predicted], truth, CLASSES, "data=2")
    assert [one["name"] for one in found["classes"]] == [str(number) for number in range(0, 300, 3)]
    assert found["macro"]["f1"] == pytest.approx(metrics.f1_score(truth, predicted, average="macro"))
    assert "confusion" not in found and len(json.dumps(found)) < 10_000
    assert [one.title for one in listings(found)] == ["the 20 of 3,000 classes with the lowest F1"]


def test_a_large_confusion_matrix_is_shown_by_its_largest_mistakes():
    truth = np.arange(90) % 30
    found = of_outputs(np.eye(30)[np.where(truth == 7, 21, truth)], truth, CLASSES)
    assert listings(found)[1].rows == [["7 as 21", "3"]]


def r2_of_channels(truth, predicted):
    """Return R squared of each channel. Its positions are outputs of one unit, each with its own mean."""
    channels = (np.moveaxis(one.reshape(len(one), -1, one.shape[-1]), -1, 0) for one in (truth, predicted))
    return [metrics.r2_score(*pair, multioutput="variance_weighted") for pair in zip(*channels, strict=True)]


@pytest.mark.thorough
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("shape", [(131, 1), (23, 3, 5, 2)])
def test_numbers_are_scored_as_by_scikit_learn(mesh, shape, in_pieces):
    generator = np.random.default_rng(0)
    truth = (generator.normal(size=shape) * (1 + np.arange(shape[-1])) + 5).astype(np.float32)
    samples = Given(generator.normal(size=(*shape[:-1], 4)), truth)
    found, predicted, rmse = evaluated(lambda: network(shape[-1]), NUMBERS, samples, mesh)
    truth, predicted = truth.astype(float), predicted.astype(float)
    r2, mean = r2_of_channels(truth, predicted), np.broadcast_to(truth.mean(axis=0), shape).reshape(-1, shape[-1])
    truth, predicted = (one.reshape(-1, shape[-1]) for one in (truth, predicted))
    scores = {"mae": metrics.mean_absolute_error, "rmse": metrics.root_mean_squared_error}
    for key, score in scores.items():
        np.testing.assert_allclose(column(found["targets"], key), score(truth, predicted, multioutput="raw_values"))
    assert found["mae"] == pytest.approx(metrics.mean_absolute_error(truth, predicted))
    assert [*column(found["targets"], "r2"), found["r2"]] == pytest.approx([*r2, np.mean(r2)])
    squares = [np.mean((truth - guess) ** 2) for guess in (mean, predicted)]
    assert found["guess"] / rmse == pytest.approx(math.sqrt(squares[0] / squares[1]))
    points = sorted(zip(np.indices(truth.shape)[1].ravel(), truth.ravel(), predicted.ravel(), strict=True))
    np.testing.assert_allclose(sorted(found["points"]), points, rtol=1e-6)


def test_many_targets_far_from_zero_have_an_exact_spread_and_a_fair_sample(in_pieces):
    generator = np.random.default_rng(0)
    truth = (1e6 + generator.normal(size=(70, 500))).astype(np.float32)
    predicted = truth + generator.normal(size=truth.shape).astype(np.float32) / 2
    one, three = (of_outputs(predicted, truth, NUMBERS, mesh) for mesh in ("data=1", "data=3"))
    expected = metrics.r2_score(truth.astype(float), predicted.astype(float))
    assert three["r2"] == pytest.approx(expected, rel=1e-9) and three["targets"] == []
    assert one["points"] == three["points"] and len(one["points"]) == 2000
    assert len({target for target, _, _ in one["points"]}) > 470  # 500 (1 - exp(-4)) = 491 are expected


def test_each_target_counts_alike_whatever_its_unit_and_the_warning_names_the_weak_ones():
    price, rate, noise = np.random.default_rng(0).normal(size=(3, 300)).astype(np.float32)
    truth = np.stack([1000 * price, rate, 0 * rate + 3, 0 * rate + 3], axis=1)
    predicted = np.stack([1000 * price + 100 * noise, noise / 10, truth[:, 2], rate], axis=1)
    found = of_outputs(predicted, truth, NUMBERS, "data=3")
    each = metrics.r2_score(truth, predicted, multioutput="raw_values")
    assert column(found["targets"], "r2") == pytest.approx(each, abs=1e-5) and list(each[2:]) == [1, 0]
    assert found["r2"] == pytest.approx(metrics.r2_score(truth, predicted), abs=1e-5) and found["beats_guess"]
    found = of_outputs(predicted[:, :2], truth[:, :2], NUMBERS)
    assert beside_guessing(found)["warning"] == "this does not clearly beat the baseline for target 2"
    for target in found["targets"]:  # as in the summary of an older version
        del target["beats_guess"]
    check_details(found)
    assert "warning" not in beside_guessing(found)
    found = of_outputs(predicted[:, :2] * [1, 20], truth[:, :2], NUMBERS)
    warning = "this does not clearly beat the baseline in the mean over the targets, nor for target 2"
    assert not found["beats_guess"] and beside_guessing(found)["warning"] == warning
    assert not of_outputs(predicted[:, 2:], truth[:, 2:], NUMBERS)["beats_guess"]  # guessing has no error either


def mean_field():
    """Return outputs that are the same pattern for all samples, and targets that are this pattern plus noise."""
    pattern = np.tile(np.linspace(-3, 3, 16)[:, None], (20, 1, 2))
    return pattern, (pattern + np.random.default_rng(0).normal(0, 0.3, pattern.shape)).astype(np.float32)


@pytest.mark.parametrize("hidden", [0, 3])
def test_the_mean_field_does_not_beat_guessing(hidden, in_pieces):
    predicted, truth = mean_field()
    counted = np.tile(np.arange(16) >= hidden, (20, 1))  # the same in all samples, as land is in a map of the sea
    found = evaluated(lambda: Echo(1, 1), NUMBERS, Given(predicted, truth, counted), "data=3")[0]
    assert (found["guessed_by"], found["beats_guess"]) == ("always the mean at each position", False)
    assert found["r2"] == pytest.approx(np.mean(r2_of_channels(truth[:, hidden:], predicted[:, hidden:])), abs=1e-5)


@pytest.mark.parametrize("mesh", ["data=1", "data=2"])
@pytest.mark.parametrize("why", ["padded", "large", "shapes"])
def test_other_fields_have_one_mean_for_each_channel(why, mesh, monkeypatch):
    predicted, truth = mean_field()
    counted = np.arange(16) < 16 - np.arange(20)[:, None] * (why == "padded") // 2
    samples = Given(predicted, truth, counted)
    if why == "large":
        monkeypatch.setattr(tallies, "MOST_CELLS", 31)
    if why == "shapes":
        monkeypatch.setattr(evaluation, "EVALUATED_AT_ONCE", 10)
        samples.test_batch = lambda part: Batch(
            *(one[part].reshape(-1, *((4, 4) if part.start else (2, 8)), 2) for one in samples.all[:2])
        )
    found = evaluated(lambda: Echo(1, 1), NUMBERS, samples, mesh)[0]
    assert found["guessed_by"] == "always the mean, the same at all positions"
    assert found["r2"] == pytest.approx(metrics.r2_score(truth[counted], predicted[counted]))


def test_masked_numbers_do_not_count():
    generator = np.random.default_rng(0)
    truth, predicted = generator.normal(size=(2, 40, 3)).astype(np.float32)
    counted = generator.random((40, 3)) < 0.7
    found = evaluated(lambda: Echo(1, 1), NUMBERS, Given(predicted, truth, counted), "data=2")[0]
    expected = [metrics.r2_score(truth[counted[:, i], i], predicted[counted[:, i], i]) for i in range(3)]
    assert column(found["targets"], "r2") == pytest.approx(expected, rel=1e-5)


def test_what_is_not_defined_is_none():
    found = of_outputs(np.zeros((7, 1)), np.full((7, 1), 0.1, np.float32), NUMBERS, "data=3")
    assert (found["r2"], found["guess"], found["beats_guess"]) == (0, 0, False)
    alone = Given(np.zeros((9, 1)), np.ones((9, 1), np.float32))
    alone.test_count = 1
    found = evaluated(lambda: Echo(1, 1), NUMBERS, alone)[0]
    assert (found["r2"], found["guess"], found["beats_guess"]) == (None, 0, False) and listings(found)
    found = of_outputs(np.ones((7, 2)), np.zeros(7, int), CLASSES)
    assert found["auc"] is None and listings(found)[0].rows[1] == ["1", "-", "-", "-", "0"]
    assert of_outputs(np.ones((7, 2)), np.zeros(7, int), Task(softmax_cross_entropy)) is None


@pytest.mark.thorough
def test_a_reproducible_run_has_the_same_details_on_any_ranks():
    generator = np.random.default_rng(0)
    samples = Given(generator.normal(size=(211, 4)), generator.normal(size=(211, 2)).astype(np.float32))
    found = [evaluated(lambda: network(2), NUMBERS, samples, f"data={n}", reproducible=True)[0] for n in (1, 3, 8)]
    assert found[0] == found[1] == found[2]


@pytest.mark.thorough
def test_sequence_ranks_count_each_position_once():
    samples = Sequences(padded=True)
    one, cut = (evaluated(tiny_gpt, CLASSES, samples, mesh)[0] for mesh in ("data=1", "data=2,sequence=2"))
    assert one == cut
    labels = samples.all.targets[:7][samples.all.mask[:7] & (samples.all.targets[:7] >= 0)]
    chances = [
        (np.sum(np.delete(labels, i) == label) + 1) / (len(labels) - 1 + WORDS) for i, label in enumerate(labels)
    ]
    found = evaluated(tiny_gpt, NEXT_TOKEN, samples, "sequence=3")[0]
    assert found["guess"] == pytest.approx(np.exp(-np.log(chances).mean())) and not found["beats_guess"]
    generator = np.random.default_rng(0)
    fields = Given(generator.normal(size=(9, 7, 4)), generator.normal(size=(9, 7, 2)).astype(np.float32))

    def attending():
        return Sequential(Attention(4, 2), Linear(4, 2))

    one, cut = (evaluated(attending, NUMBERS, fields, mesh)[0] for mesh in ("data=1", "sequence=2"))
    assert cut["r2"] == pytest.approx(one["r2"])
    np.testing.assert_allclose(cut["points"], one["points"], atol=1e-5)


@pytest.mark.parametrize(
    ("count", "rare", "wrong", "clear"),
    [
        (5000, 210, 160, False),  # 96.8 % for 95.8 %
        (5000, 130, 80, False),  # 98.4 % for 97.4 %
        (5000, 50, 5, True),  # less than a point better, but with a tenth of the errors
        (1000, 500, 400, True),
        (20, 10, 8, False),  # the same shares may be chance
    ],
)
def test_a_small_gain_does_not_clearly_beat_guessing(count, rare, wrong, clear):
    truth = (np.arange(count) < rare) * 1
    found = of_outputs(np.eye(2)[np.where(np.arange(count) < wrong, 0, truth)], truth, CLASSES)
    assert found["beats_guess"] == clear == ("warning" not in beside_guessing(found))


@pytest.mark.parametrize(("factor", "clear"), [(0.01, False), (0.2, True), (-1, False)])
def test_numbers_must_explain_some_of_the_variance(factor, clear):
    truth = np.random.default_rng(0).normal(size=(300, 1)).astype(np.float32)
    assert of_outputs(factor * truth, truth, NUMBERS)["beats_guess"] == clear


class Noise(Layer):
    def forward(self, x, call):
        return x + np.float32(call.samples)[:, None], None

    def backward_input(self, context, dy):
        return dy


@pytest.mark.parametrize("mesh", ["data=1", "data=3", "data=2,pipeline=2"])
def test_layers_know_their_samples_outside_training(mesh):
    numbers = np.arange(150, dtype=np.float32)[:, None]
    samples = Given(0 * numbers, 2 * numbers)

    def model():
        return Sequential(a=Linear(1, 1, bias=False), b=Noise(), c=Echo(1, 1), d=Noise())

    _, outputs, rmse = evaluated(model, NUMBERS, samples, mesh)
    assert rmse == 0 and (outputs == 2 * numbers).all()
    assert (Noise().predict(0 * numbers, batch=64) == numbers).all()


def test_an_evaluation_still_unpacks_and_pickles():
    samples = Given(np.ones((9, 4)), np.arange(9) % 2)

    def main(world):
        return Trainer(world, network(2), CLASSES, samples, lr=0.1, global_batch=3).evaluate()

    loss, score = held_out = virtual.run(main, 1).results[0]
    assert pickle.loads(pickle.dumps(held_out)) == (loss, score)


# Class weights.


def imbalanced(shape=(61,)):
    generator = np.random.default_rng(0)
    return generator.normal(size=(*shape, 4)).astype(np.float32), generator.choice(3, shape, p=[0.7, 0.2, 0.1])


def test_balanced_weights_are_those_of_scikit_learn():
    inputs, labels = imbalanced((700,))
    expected = compute_class_weight("balanced", classes=np.arange(3), y=labels)
    assert balanced_weights(Features("x", 4, inputs, labels, inputs[:2], labels[:2])) == pytest.approx([*expected, 1])
    inputs, labels = imbalanced((300, 5))
    labels[::2, 1] = IGNORED
    expected = compute_class_weight("balanced", classes=np.arange(3), y=labels[labels >= 0])
    assert balanced_weights(Given(inputs, labels)) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("ranks", "device", "graphs"),
    [
        *((ranks, "cpu", False) for ranks in (1, 2, 3, 5, 8)),
        *(pytest.param(1, "emulated", graphs, marks=pytest.mark.kernels) for graphs in (False, True)),
    ],
)
def test_class_weights_weigh_the_training_loss_alone(ranks, device, graphs):
    (inputs, labels), weights = imbalanced(), np.array([0.5, 2.0, 7.0])
    task = CLASSES.with_class_weights(weights)

    def main(world):
        options = {"lr": 0.1, "global_batch": 61, "epochs": 4, "device": find(device), "graphs": graphs}
        with Trainer(world, Linear(4, 3), task, Given(inputs, labels), **options) as trainer:
            for _ in range(3):
                trainer.step()
            return trainer.predict(inputs), trainer.evaluate(), trainer.step().loss, trainer.gradients()["bias"]

    if device == "cpu":
        logits, held_out, loss, gradient = virtual.run(main, ranks).results[0]
    else:
        with mpitrain.init("solo") as world, reach_devices(world, find(device)) as reaching:
            logits, held_out, loss, gradient = main(reaching)
            np.testing.assert_array_equal(main(world)[0], logits)  # the trainer reaches the device by itself
    chances = np.exp(logits.astype(float))
    chances /= chances.sum(axis=1, keepdims=True)
    assert loss == pytest.approx(metrics.log_loss(labels, chances, sample_weight=weights[labels], normalize=False) / 61)
    np.testing.assert_allclose(gradient, weights[labels] @ (chances - np.eye(3)[labels]) / 61, atol=1e-6)
    assert held_out.loss == pytest.approx(metrics.log_loss(labels, chances))
    recall = metrics.balanced_accuracy_score(labels, logits.argmax(axis=1))
    assert held_out.metrics["balanced_accuracy"] == pytest.approx(recall)


@pytest.mark.thorough
def test_class_weights_train_alike_on_a_mesh_with_ignored_labels():
    task = CLASSES.with_class_weights(np.linspace(0.1, 3, WORDS))
    assert_equals_serial(tiny_gpt(), Sequences(padded=True), task, mesh="data=2,pipeline=2,sequence=2", steps=2)


def test_wrong_class_weights_are_one_line():
    for weights in ("balanced", [1, -1], [0, 0], [1, np.nan], [[1, 2]], {0: 1}):
        with pytest.raises(UsageError, match="expected a number of 0 or more for each class"):
            CLASSES.with_class_weights(weights)
    with pytest.raises(UsageError, match="expected a task with the loss softmax_cross_entropy"):
        NUMBERS.with_class_weights([1, 2])
    with pytest.raises(UsageError, match="expected classes as targets"):
        balanced_weights(Given(np.ones((3, 1)), np.ones((3, 1))))
    with pytest.raises(UsageError, match="for a Stream, give weights yourself"):
        balanced_weights(Stream(lambda step: imbalanced(), 3, example=np.ones((1, 4), np.float32)))
    task = CLASSES.with_class_weights([1, 2])
    with mpitrain.init("solo") as world, pytest.raises(UsageError, match="need 3 class weights, found 2"):
        Trainer(world, Linear(4, 3), task, Given(*imbalanced()), lr=0.1, global_batch=8).step()
