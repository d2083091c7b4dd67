"""Seeded runs on virtual ranks, with any options that the rules allow together. So any refusal is a failure.

    python tests/support/combinations.py --seeds 2000 [--seed FIRST]

Each run must
    - store the model that it evaluates, with all copies of a parameter equal;
    - compute what one rank does in float64, or as many plain replicas if each has a model. Compression and asynchronous
      strategies have no such oracle, nor does a run in float16 that skips a step;
    - end with the same bits if it is resumed on the same mesh, or if a branch goes on in another folder;
    - keep what a callback writes into its weights.

A failure is shrunk to the fewest options that still fail. A new option needs a line in `OPTIONS` and in `keywords`.
"""

import argparse
import logging
import math
import random
import sys
import tempfile
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import cache, partial
from itertools import combinations, product, takewhile
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from combination_models import MODELS, TASKS, Drawn
from numpy_scalars import smallest

import mpitrain
from mpitrain import UsageError, optim, parallel, virtual
from mpitrain.callbacks import Callback
from mpitrain.device import find
from mpitrain.nn.container import descendants
from mpitrain.nn.selection import frozen_parameters
from mpitrain.parallel.mesh import SIDES
from mpitrain.training.description import rules
from mpitrain.training.trainer.assembly import _with_facts
from mpitrain.training.trainer.keywords import IN_GROUPS, translated

WITH_ALLREDUCE = ("sync", "local(every=2)", "diloco(every=3)")
GOSSIPS = ("gossip", "dpsgd", "sgp", "tracking", "d2", "quasi_global", "relaysum")
STRATEGIES = (*WITH_ALLREDUCE, *GOSSIPS, "median", "trimmed_mean", "adpsgd", "server")
OPTIONS = {
    "model": tuple(MODELS),
    "data": (1, 2, 3),
    "pipeline": (1, 2, 3),
    "shard": (1, 2, 3),
    "tensor": (1, 2, 3),
    "sequence": (1, 2, 3),
    "expert": (1, 2),
    "space": (1, 2, 3),
    "schedule": ("1f1b", "gpipe", "zero_bubble", "interleaved"),
    "microbatches": (1, 2, 3),
    "recompute": (False, True),
    "sharded": (None, "optimiser", "gradients", "parameters", "shared"),
    "buckets": (False, True),
    "strategy": STRATEGIES,
    "topology": (None, "chain", "exponential", "base(1)", "star", "random_matching"),
    "non_iid": (None, "dirichlet(1)"),
    "replica_weights": (None, "equal"),
    "compress": (None, "bf16", "fp16", "topk(share=0.2)", "qsgd", "sign", "powersgd(rank=2)"),
    "algorithm": (None, "ring"),
    "optimiser": tuple(optim.OPTIMISERS),
    "clip": (math.inf, 0.5),
    "average": (0.0, 0.5),
    "freeze": (None, "first half", "last", "vectors"),
    "ties": (False, True),
    "masks": (False, True),
    "precision": ("fp64", "fp32", "bf16", "fp16"),
    "batch": (6, 7, 23),  # the last leaves one sample for each second step, and none for most ranks
    "reproducible": (False, True),
    "graphs": (False, True),
    "resume": (None, "same mesh", "other mesh", "branch"),
    "writes": (False, True),
}
"""The values of each option. A failure shrinks towards the first."""

PLAIN = {name: values[0] for name, values in OPTIONS.items()}
COSTLY = ("microbatches", "recompute", "sharded", "precision", "resume", "reproducible")
STEPS = 4

TOLERANCES = {"fp64": 1e-6, "fp32": 2e-3, "fp16": 0.05, "bf16": 0.1}
"""Running statistics are float32 in any precision, and optimisers that divide by a gradient magnify its rounding."""


def ranks_of(run):
    return math.prod(run[side] for side in SIDES)


@cache
def frozen_names(model, ties, freeze):
    built = example(model, ties)
    names = [one for one in built.parameters() if one.name not in frozen_parameters(built, ())]
    half, last = (one.name.partition(".expert")[0] for one in (names[len(names) // 2], names[-1]))  # no single experts
    vectors = [one for one in names if len(one.shape) == 1]
    chosen = {
        None: [],
        "first half": takewhile(lambda one: not one.name.startswith(half), names),
        "last": [one for one in names if one.name.startswith(last)],
        "vectors": vectors,
    }[freeze]
    return [one.name for one in chosen]


@cache
def example(model, ties):
    return MODELS[model].build(ties)


def arguments(run):
    """Return the arguments of `Trainer` that follow the model."""
    strategy = parallel.strategy_named(run["strategy"], run["compress"])
    strategy = partial(strategy, bucket_bytes=1) if run["buckets"] and has_one_model(run) else strategy
    strategy = partial(strategy, algorithm=run["algorithm"]) if run["algorithm"] else strategy
    data = MODELS[run["model"]].data
    return TASKS[data], Drawn(data, run["masks"]), optim.OPTIMISERS[run["optimiser"]], strategy


def keywords(run):
    same = (
        "microbatches",
        "recompute",
        "clip",
        "average",
        "precision",
        "reproducible",
        "graphs",
        "topology",
        "non_iid",
        "replica_weights",
    )
    return {name: run[name] for name in same} | {
        "mesh": ",".join(f"{side}={run[side]}" for side in SIDES),
        "pipeline": run["schedule"],
        "weights" if run["sharded"] == "shared" else "shard": run["sharded"],
        "freeze": frozen_names(run["model"], run["ties"], run["freeze"]),
        "global_batch": run["batch"],
        **({"reproducible_parts": 4} if run["reproducible"] else {}),
    }


def takes_writes(run):
    """Return whether docs/reference/rules-of-the-trainer.md promises that a write into any weight of this run lasts."""
    sharded = run["sharded"] or ("parameters" if run["shard"] > 1 else None)
    is_whole = run["pipeline"] == run["tensor"] == run["expert"] == 1 and sharded != "parameters"
    return is_whole and run["strategy"] != "server"


def written_weights(model):
    """Return the first and the last weight of a model. The option `freeze` may freeze either."""
    weights = [(layer, name) for _, layer in descendants(model) for name in getattr(layer, "values", ())]
    return [layer.values[name] for layer, name in (weights[0], weights[-1])]


class Pruning(Callback):
    """Sets every third number of two weights to zero."""

    def after_step(self, run, step):
        for weight in written_weights(run.trainer.model):
            weight[..., ::3] = 0


def suits_graph(run):
    """Return whether a run's strategy takes its topology, by the table in docs/guides/topologies.md."""
    name, topology, compress = run["strategy"].partition("(")[0], run["topology"], run["compress"]
    if topology is None:
        return True
    if name == "diloco":
        return not run["algorithm"] and (compress or "topk").startswith("topk")
    if name in ("d2", "relaysum", "adpsgd"):
        return topology in ("chain", "star")
    return name in GOSSIPS and not (compress and topology in ("base(1)", "random_matching"))


def is_allowed(run):
    """Return whether the mesh suits the model, and the run breaks no rule."""
    kind = MODELS[run["model"]]
    if any(run[side] > 1 and side not in kind.sides for side in SIDES[3:]):
        return False
    if run["pipeline"] * (2 if run["schedule"] == "interleaved" else 1) > kind.parts:
        return False
    if run["sharded"] == "shared" and ranks_of(run) > 8:  # a node of the network `cluster`
        return False
    if run["algorithm"] and run["strategy"] not in WITH_ALLREDUCE:  # the others have no such argument
        return False
    if not suits_graph(run) or (run["strategy"] == "quasi_global" and run["optimiser"] != "sgd"):
        return False
    if run["non_iid"] and kind.data != "images":  # only these have a class for each sample
        return False
    if run["writes"] and not takes_writes(run):
        return False
    try:
        task, samples, optimiser, strategy = arguments(run)
    except UsageError:  # this strategy cannot compress
        return False
    defaults = IN_GROUPS | {"optimiser": optimiser, "strategy": strategy, "lr": 0.1, "device": find("cpu")}
    world = SimpleNamespace(rank=0, size=ranks_of(run), node_size=ranks_of(run))
    described = translated(world, example(run["model"], run["ties"]), task, samples, defaults | keywords(run))
    return not any(rules.broken(_with_facts(world, *described)))


def pairs_in(run):
    return set(combinations(run.items(), 2))


def all_pairs(first=0):
    """Return each pair of values of two options, from the `first` value of each on."""
    values = [[(name, value) for value in some[first:]] for name, some in OPTIONS.items()]
    return [pair for two in combinations(values, 2) for pair in product(*two)]


def completed(pair):
    """Return a plain run that has this pair of options, with what these need; None if the pair is not allowed."""
    needs = {}, {"pipeline": 2}, {"pipeline": 2, "microbatches": 2}, {"pipeline": 3, "microbatches": 3}
    needs += ({"pipeline": 2, "reproducible": True},)
    needs = needs if "schedule" in dict(pair) else ({}, {"shard": 2})
    if dict(pair).get("topology"):
        needs = [need | {"strategy": "gossip", "data": 3} for need in needs] + [{"strategy": "gossip"}]
    others = product(needs, ("convolutions", "experts"), ("fp64", "fp32"))
    runs = (PLAIN | need | {"model": model, "precision": precision} | dict(pair) for need, model, precision in others)
    return next(filter(is_allowed, runs), None)


def drawn(seed):
    """Return the run of a seed. Seeds take the pairs of options in turn, and draw the rest."""
    draw, pairs = random.Random(seed), all_pairs(first=1)
    pair = dict(pairs[seed * 7919 % len(pairs)])
    if seed % 100 == 99:  # it adds a large mesh, which other seeds hardly ever draw
        large = [dict(one) for one in pairs if ranks_of(PLAIN | dict(one)) > 8]
        both = large[seed // 100 % len(large)] | pair
        pair = both if ranks_of(PLAIN | both) == 9 and completed(both) else pair
    run = completed(pair) or PLAIN
    most = max(ranks_of(run), draw.choices((3, 4, 6, 8, 12), (8, 24, 5, 2, 1))[0])  # many ranks take long
    mesh = ["model", *draw.sample(SIDES, len(SIDES))]  # first, since strategies that need plain replicas are many
    rest = [name for name in draw.sample(list(OPTIONS), len(OPTIONS)) if name not in mesh]
    for name in (name for name in mesh + rest if name not in pair):
        stays_plain = name in COSTLY or name in ("strategy", "compress", *SIDES[1:])
        other = run | {
            name: PLAIN[name]
            if stays_plain and draw.random() < (0.55 if name in COSTLY else 0.3)
            else draw.choice(OPTIONS[name])
        }
        run = other if other != run and ranks_of(other) <= most and is_allowed(other) else run
    return run


def on_other_mesh(run):
    """Return the same run on another mesh. It has as many replicas, if its results depend on that."""
    draw, other = (
        random.Random(run["model"] + keywords(run)["mesh"]),
        run | dict.fromkeys(SIDES[1:], 1) | {"schedule": "1f1b"},
    )
    other = other if is_allowed(other) else other | {"sharded": None}  # which some strategies take only in groups
    for name in draw.sample([*SIDES[depends_on_replicas(run) :], "sharded"], len(SIDES)):
        changed = other | {name: draw.choice([one for one in OPTIONS[name] if one != run[name]])}
        other = changed if ranks_of(changed) <= max(3, 2 * run["data"]) and is_allowed(changed) else other
    return other


def has_one_model(run):
    return run["strategy"] == "sync" and not run["compress"]


def depends_on_replicas(run):
    return not has_one_model(run) or bool(run["non_iid"])


def train(run, folder, steps=STEPS, start=None):
    """Train up to some step. Return the summary, and the outputs for the held-out samples."""
    lr = {"sgd": 0.03, "lars": 1.0, "lbfgs": 1.0}.get(run["optimiser"], 0.003)
    steps //= 2 if run["optimiser"] == "lbfgs" else 1  # each has many passes
    first_copies = {}

    def program(world):
        model = MODELS[run["model"]].build(run["ties"])
        options = {"lr": lr, "steps": steps} | keywords(run)
        options = smallest(options) if world.size > 1 else options  # the run to compare with has Python's numbers
        with mpitrain.Trainer(world, model, *arguments(run), **options) as trainer:
            callbacks = [Pruning()] if run["writes"] else []
            summary = mpitrain.fit(trainer, folder, callbacks=callbacks, start=start, progress="none")
            assert summary["replicas_alike"]
            for slot in () if trainer.strategy.part else trainer.layout.slots:
                bits = trainer.strategy.masters[slot.span].tobytes()
                assert first_copies.setdefault((trainer.mesh.at["data"], slot.name, slot.cut), bits) == bits, slot.name
            batch = trainer.samples.test_batch(slice(None))
            return SimpleNamespace(
                outputs=trainer.predict(batch.inputs, batch.mask),
                summary=summary,
                skipped=int(world.allreduce(np.array([trainer.update.skipped]))[0]),
            )

    return virtual.run(program, ranks_of(run), network="cluster" if run["sharded"] == "shared" else "flat").results[0]


def assert_close(found, expected, tolerance, what):
    errors = np.abs(np.subtract(found, expected)) / np.abs(expected).mean()
    distance = np.median(errors) if tolerance > 0.01 else errors.mean()  # in half types some tokens get other experts
    assert distance <= tolerance, f"{what}: differs by {distance:.2g}"


class Alarms(logging.Handler):
    """Fails on the warnings of the checks that a run makes of itself."""

    def emit(self, record):
        text = record.getMessage()
        assert not any(words in text for words in ("differ", "has changed", "anew", "draws random")), text


def check(run):
    """Raise an error unless a run does all that the top of this file says."""
    logger, alarms = logging.getLogger("mpitrain"), Alarms(logging.WARNING)
    logger.addHandler(alarms)
    try:
        with tempfile.TemporaryDirectory() as folder:
            _check(run, folder)
    finally:
        logger.removeHandler(alarms)


def _check(run, folder):
    kind, tolerance = MODELS[run["model"]], TOLERANCES[run["precision"]]
    if run["resume"]:
        train(run, f"{folder}/trunk" if run["resume"] == "branch" else f"{folder}/run", STEPS // 2)
    start = next(Path(folder).glob("trunk/checkpoints/*"), None)
    found = train(on_other_mesh(run) if run["resume"] == "other mesh" else run, f"{folder}/run", start=start)

    stored = mpitrain.load(f"{folder}/run", kind.build(run["ties"]))
    batch, is_half = Drawn(kind.data, run["masks"]).test_batch(slice(None)), "16" in run["precision"]
    outputs = stored.predict(batch.inputs, batch.mask)
    assert_close(outputs, found.outputs, tolerance if is_half else 1e-5, "the stored model")
    if run["writes"] and not run["average"] and run["strategy"] != "adpsgd":  # which mixes models of other steps
        assert not any(np.any(weight[..., ::3]) for weight in written_weights(stored)), "a write is not stored"

    if run["strategy"] in ("adpsgd", "server"):
        return
    if run["resume"] in ("same mesh", "branch"):
        np.testing.assert_array_equal(found.outputs, train(run, f"{folder}/whole").outputs, "a resume changes bits")
    if not (run["compress"] or found.skipped):  # float16 skips a step that overflows
        plain = {name: PLAIN[name] for name in (*SIDES, "schedule", "recompute", "sharded", "algorithm", "precision")}
        plain["graphs"] = False
        expected = train(run | plain | ({"data": run["data"]} if depends_on_replicas(run) else {}), f"{folder}/plain")
        assert_close(found.summary["train_loss"], expected.summary["train_loss"], tolerance, "the training loss")
        if not kind.local_statistics:
            assert_close(found.outputs, expected.outputs, tolerance, "the outputs")
            assert_close(found.summary["test_loss"], expected.summary["test_loss"], tolerance, "the held-out loss")


def fault_of(run):
    """Return the error of a run as text; "" if it passes."""
    try:
        check(run)
    except Exception:
        return traceback.format_exc(limit=-2)
    return ""


def shrunk(run, fails=fault_of):
    """Return the options that a failing run needs to fail."""
    before = None
    while before != (before := run):
        for name in OPTIONS:
            simpler = run | {name: PLAIN[name]}
            run = simpler if simpler != run and is_allowed(simpler) and fails(simpler) else run
    return {name: value for name, value in run.items() if value != PLAIN[name]}


def report_on(seed):
    """Return what fails of a seed, with a line that repeats it; "" if it passes."""
    if not fault_of(run := drawn(seed)):
        return ""
    needed = shrunk(run)
    return f"seed {seed}: check(PLAIN | {needed})\n{fault_of(PLAIN | needed)}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=0)
    given, failed = parser.parse_args(), 0
    with ProcessPoolExecutor() as pool:
        for report in filter(None, pool.map(report_on, range(given.seed, given.seed + given.seeds))):
            failed += 1
            print(report, flush=True)
    print(f"{failed} of {given.seeds} combinations failed")
    sys.exit(failed > 0)
