"""Embeddings of a knowledge graph by TransE (Bordes et al. 2013): mpitrain run -n 3 examples/knowledge_graph.py

People and relations are vectors, and a fact (head, relation, tail) holds if head + relation is near tail. The network
ranks all people as the tail of each fact of a family tree; hits@10 counts the held-out tails among its first ten.
"""

import numpy as np

import mpitrain
from mpitrain.data import from_dataset
from mpitrain.models import CLASSES, Metric
from mpitrain.nn import Module, Weight, initialise

PEOPLE, RELATIONS = 600, ("spouse", "parent", "child", "sibling", "grandparent", "grandchild")


def family_tree(generator):
    """Yield facts. People 2k and 2k + 1 are a couple; the first of them is a child of an earlier couple."""
    parents = {}
    for person in range(0, PEOPLE, 2):
        yield from [(person, "spouse", person + 1), (person + 1, "spouse", person)]
        if person:
            first = 2 * int(generator.integers(person // 6, person // 4 + 1))
            parents[person] = (first, first + 1)
    for person, couple in parents.items():
        for kind, elders in (("", couple), ("grand", parents.get(couple[0], ()))):
            for elder in elders:
                yield from [(person, f"{kind}parent", elder), (elder, f"{kind}child", person)]
        yield from ((person, "sibling", other) for other in parents if other != person and parents[other] == couple)


class TransE(Module):
    """Takes (head, relation) to a score for every tail: -|head + relation - tail|^2 / 2, up to a constant."""

    def __init__(self):
        self.people = Weight((PEOPLE, 32), initialise.normal(0.1))
        self.relations = Weight((len(RELATIONS), 32), initialise.normal(0.1))

    def __call__(self, x):
        target = self.people[x[:, 0]] + self.relations[x[:, 1]]
        return target @ self.people.T - (self.people**2).sum(axis=1) / 2


def hits(scores, tails):
    """Count the facts whose tail is among the best ten, and all facts."""
    as_good = (scores >= scores[np.arange(len(tails)), tails, None]).sum(axis=1)
    return [np.sum(as_good <= 10), len(tails)]


tree = family_tree(np.random.default_rng(0))
facts = [([head, RELATIONS.index(relation)], tail) for head, relation, tail in tree]
task = CLASSES.with_metrics(Metric("hits@10", hits, lambda total: total[0] / total[1]))

with mpitrain.init() as world:
    samples = from_dataset(facts, held_out=0.1, name="family")
    trainer = mpitrain.Trainer(world, TransE(), task, samples, "adam", lr=0.03, global_batch=256, epochs=10)
    summary = mpitrain.fit(trainer, "runs/family")
    if world.rank == 0:
        print(f"hits@10: {summary['test_hits@10']:.1%}; by chance: {10 / PEOPLE:.1%}")
