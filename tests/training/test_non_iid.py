"""--non-iid: who has which samples, and that the batches follow that on any mesh, with any strategy, after a resume."""

import pickle
from collections import Counter

import numpy as np
import pytest

import mpitrain
from mpitrain import models, nn, virtual
from mpitrain.data import Features, Stream, load
from mpitrain.data.non_iid import NonIID
from mpitrain.errors import UsageError

LABELS = np.random.default_rng(0).integers(0, 6, 150)
POINTS = np.random.default_rng(1).normal(size=(150, 4)).astype(np.float32)
SAMPLES = Features("points", 6, POINTS[:130], LABELS[:130], POINTS[130:], LABELS[130:])
slow = pytest.mark.thorough


def table_of(text, groups, replicas, seed=0):
    """Return how many samples each replica has of each group."""
    table = np.zeros((replicas, groups.max() + 1), int)
    np.add.at(table, (NonIID.parse(text).owners(groups, replicas, seed), groups), 1)
    return table


@pytest.mark.parametrize("alpha", [0.1, 1, 100])
def test_the_shares_of_a_class_have_the_variance_of_a_dirichlet_distribution(alpha):
    size, replicas = 400, 5
    shares = table_of(f"dirichlet({alpha})", np.arange(300 * size) % 300, replicas) / size
    total = replicas * alpha  # Dirichlet-multinomial
    assert shares.var() == pytest.approx(0.2 * 0.8 * (size + total) / (1 + total) / size, rel=0.1)


@pytest.mark.parametrize(("count", "replicas"), [(1000, 48), (50, 48), (48, 48), (5000, 4096)])
def test_no_replica_is_empty(count, replicas):
    sizes = table_of("dirichlet(0.001)", np.arange(count) % 3, replicas).sum(axis=1)
    assert sizes.min() >= min(8, count // replicas)


@pytest.mark.parametrize(("each", "replicas"), [(2, 5), (2, 16), (1, 10), (4, 3), (3, 7), (10, 2)])
def test_each_replica_has_so_many_classes(each, replicas):
    table = table_of(f"classes({each})", np.arange(1000) % 10, replicas)
    assert ((table > 0).sum(axis=1) == each).all()
    assert np.ptp((table > 0).sum(axis=0)) <= 1


def test_sites_stay_together_or_apart():
    sites = np.repeat(np.arange(5), [60, 10, 30, 20, 1])
    assert table_of("by(site)", sites, 2).tolist() == [[60, 0, 0, 0, 1], [0, 10, 30, 20, 0]]
    assert ((table := table_of("by(site)", sites, 8)) > 0).sum(axis=1).tolist() == [1] * 8
    assert table.sum(axis=1).tolist() == [20, 20, 20, 10, 15, 15, 20, 1]


class Watched:
    """The samples in a program's own class, which notes those that are asked for."""

    count, test_count, test_batch = 130, 20, staticmethod(SAMPLES.test_batch)

    def __init__(self):
        self.asked = []

    def batch(self, indices):
        self.asked += indices.tolist()
        return SAMPLES.batch(indices)


def trainer_of(world, samples=SAMPLES, task=models.CLASSES, **options):
    model = nn.Sequential(
        nn.Linear(samples.shape[0] if hasattr(samples, "shape") else 4, 8), nn.ReLU(), nn.Linear(8, 6)
    )
    usual = {"lr": 0.05, "global_batch": 20, "epochs": 3, "seed": 3, "non_iid": "dirichlet(0.3)"}
    return mpitrain.Trainer(world, model, task, samples, **usual | options)


@pytest.mark.parametrize(
    "strategy", ["sync", "adpsgd", *(pytest.param(one, marks=slow) for one in ("dpsgd", "server"))]
)
def test_a_replica_goes_through_its_own_samples_in_shuffled_passes(strategy):
    def program(world):
        samples = Watched()
        with trainer_of(world, samples, strategy=strategy, slowdown=1.0 + 2 * (world.rank == 1)) as trainer:
            samples.asked.clear()
            done = trainer.step()
            while not (done.met if trainer.pace else done.step == 21):
                done = trainer.step()
            return samples.asked

    owners, drawn = NonIID.parse("dirichlet(0.3)").owners(LABELS[:130], 3, 3), virtual.run(program, 3).results
    assert sum(map(len, drawn)) == 3 * 130
    for replica, asked in enumerate(drawn):
        own = np.flatnonzero(owners == replica).tolist()
        passes = [asked[start : start + len(own)] for start in range(0, len(asked), len(own))]
        assert all(sorted(one) == own for one in passes[:-1])
        assert Counter(passes[-1]) <= Counter(own)
        assert len({tuple(one) for one in passes}) == len(passes)


def weights_after(folder, ranks, **options):
    def program(world):
        with trainer_of(world, **options) as trainer:
            mpitrain.fit(trainer, folder, progress="none")
            return np.array(trainer.values)

    return virtual.run(program, ranks).results[0]


@slow
@pytest.mark.parametrize("strategy", ["sync", "local(every=2)", "local(every=2, share=0.7)"])
@pytest.mark.parametrize(
    ("ranks", "options"),
    [
        (3, {"microbatches": 4}),
        (6, {"mesh": "data=3,shard=2"}),
        (6, {"mesh": "data=3,tensor=2"}),
        (6, {"mesh": "data=3,pipeline=2", "microbatches": 2}),
    ],
)
def test_any_mesh_with_as_many_replicas_trains_the_same(tmp_path, strategy, ranks, options):
    expected = weights_after(tmp_path / "plain", 3, strategy=strategy)
    np.testing.assert_allclose(
        weights_after(tmp_path / "other", ranks, strategy=strategy, **options), expected, atol=1e-5
    )


@slow
def test_a_resume_keeps_the_deal_or_refuses(tmp_path):
    expected = weights_after(tmp_path / "whole", 3)
    weights_after(tmp_path / "run", 3, steps=9)
    other_labels = Features("points", 6, POINTS[:130], LABELS[:130][::-1], POINTS[130:], LABELS[130:])
    for ranks, options, words in [
        (2, {}, "has dealt the samples to 3 replicas, expected the same deal, found 2 replicas"),
        (3, {"samples": other_labels}, "expected the same deal, found other samples"),
        (3, {"non_iid": None}, r"saved with non_iid='dirichlet\(0.3\)'"),
    ]:
        with pytest.raises(UsageError, match=words):
            weights_after(tmp_path / "run", ranks, **options)
    np.testing.assert_array_equal(weights_after(tmp_path / "run", 3), expected)
    np.testing.assert_array_equal(weights_after(tmp_path / "run", 2), expected)  # it has ended, and is only loaded


NUMBERS = Features("numbers", None, POINTS[:130], POINTS[:130, :1], POINTS[130:], POINTS[130:, :1])


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"non_iid": "dirichlet(0)"}, "expected dirichlet"),
        ({"non_iid": "classes(1.5)"}, "expected dirichlet"),
        ({"non_iid": 0.1}, "expected dirichlet"),
        ({"non_iid": "classes(2)"}, r"6 classes for 2 replicas: expected classes\(3\) to classes\(6\)"),
        ({"non_iid": "by(site)"}, "expected a table with a target"),
        ({"samples": NUMBERS, "task": models.NUMBERS}, "expected one class for each sample, which numbers lacks"),
        ({"samples": Stream(SAMPLES.batch, 3, example=POINTS), "global_batch": None}, "found a Stream"),
        ({"global_batch": 1}, "expected one for each of 2 replicas"),
        ({"balance": True}, "the data of fast replicas would count more"),
        ({"reproducible": True}, "depends on the number of replicas"),
    ],
)
def test_what_cannot_be_dealt_is_refused(options, words):
    with pytest.raises(UsageError, match=words):
        virtual.run(lambda world: trainer_of(world, **options), 2)


@slow
@pytest.mark.parametrize("options", [{}, {"ignore": "site"}, {"target": "x", "inputs": "code"}])
def test_a_table_is_dealt_by_a_column(tmp_path, options):
    """The column `code` gives the site away. Some rows lack the target, and are left out."""
    sites = np.random.default_rng(0).integers(0, 4, 200)
    lines = [f"{['a', 'b', 'c', ''][site]},{site},{at % 7 / 2},{'yn'[at % 2]}" for at, site in enumerate(sites)]
    lines[5::11] = ["a,0,,"] * len(lines[5::11])
    (tmp_path / "t.csv").write_text("\n".join(["site,code,x,label", *lines]))
    samples = load(tmp_path / "t.csv", **options)
    codes, names = NonIID.parse("by(Site)").column(samples, "t")
    assert [names[code] for code in codes] == [
        ["a", "b", "c", "(empty)"][int(x)] for x in samples.train_inputs[:][:, 0]
    ]
    with pytest.raises(UsageError, match="did you mean site"):
        NonIID.parse("by(sites)").column(samples, "t")
    if samples.classes is None:  # as for a worker process
        assert pickle.loads(pickle.dumps(samples)).count == samples.count


@slow
@pytest.mark.parametrize(("sites", "words"), [(["Oslo", "OSLO"], "may be one site"), (["", ""], "is empty, expected")])
def test_a_doubtful_column_is_refused(tmp_path, sites, words):
    lines = (f"{sites[at % 2]},{at % 7 / 2},{'yn'[at % 3 % 2]}" for at in range(30))
    (tmp_path / "t.csv").write_text("\n".join(["site,x,label", *lines]))
    with pytest.raises(UsageError, match=words):
        NonIID.parse("by(site)").column(load(tmp_path / "t.csv", ignore="site"), "t")
    if sites[0]:
        confirmed = load(tmp_path / "t.csv", ignore="site", categories="site")
        assert sorted(NonIID.parse("by(site)").column(confirmed, "t")[1]) == ["OSLO", "Oslo"]
