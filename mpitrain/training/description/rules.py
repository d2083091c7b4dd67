"""What goes together: one table for the command line, `Trainer`, the planner, `submit` and docs/reference/limits.md.

A `Trait` is something that a run may have, such as CUDA graphs or a pipeline. A `Rule` names two that clash. Which
values one option takes is part of its declaration, in options.py.
"""

import re
from collections.abc import Callable, Iterator
from math import gcd, inf, prod
from typing import Any, NamedTuple

from mpitrain.base.messages.spelling import named, spelled, worded
from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.catalogue import CATALOGUE, LIBRARY, find
from mpitrain.errors import UsageError
from mpitrain.models import Recipe
from mpitrain.models.catalogue import A_PRETRAINED_MODEL
from mpitrain.optim import OPTIMISERS
from mpitrain.optim.optimiser import needs_of
from mpitrain.parallel import SHARDED, Strategy
from mpitrain.parallel.mesh import OWN_PARAMETERS, SIDES, misfit, shown
from mpitrain.training.description.options import AUTO, OPTIONS, Options
from mpitrain.training.description.run import Description

Test = Callable[[Description], object]
Words = Callable[[Description], str]


class Trait(NamedTuple):
    """Something that a run may have.

    Attributes:
        label: Its name in the docs' table.
        option: The option that gives it; None if none does.
        holds: Whether a run is known to have it.
        words: How a message names it, if not by that option and its value.
    """

    label: str
    option: str | None
    holds: Test
    words: Words | None = None

    def named_in(self, run: Description) -> str:
        """Return what a message about this run calls it."""
        return self.words(run) if self.words else self.label if self.option is None else run.given(self.option)


class Rule(NamedTuple):
    """Two traits that no run may have both.

    Attributes:
        head: The one in whose row the docs show the rule.
        other: The one that clashes with it.
        blamed: The one of these with which the message begins, and which a resume may drop.
        expected: The rest of the message. `{it}` stands for the trait that is not blamed, and `{--name}` or
            `{--name value}` for an option.
        harmless: The blamed one merely has no effect. So the message is a warning, and the run goes on.
        instead: The value that a resume takes in the place of the blamed one, if not the option's default.
    """

    head: Trait
    other: Trait
    blamed: Trait
    expected: str | Words
    harmless: bool = False
    instead: Callable[[Description], Any] | None = None

    def message(self, run: Description) -> str:
        """Return the line that says what is wrong."""
        text = self.expected if isinstance(self.expected, str) else self.expected(run)
        text = re.sub(r"\{--(\w+) ?([^}]*)\}", _option_in_message, text)
        cause = self.other if self.blamed is self.head else self.head
        return f"{self.blamed.named_in(run)}: expected {text.replace('{it}', cause.named_in(run))}"


def _option_in_message(found: re.Match[str]) -> str:
    name, value = found.groups()
    return spelled(name, value or True) if value or name == "reproducible" else named(name)


class Conflict(UsageError):
    """A run breaks a `rule`."""

    rule: Rule


def excludes(head: Trait, other: Trait, expected: str | Words, **more: Any) -> Rule:
    """Return the rule that, with `head`, the `other` trait is wrong."""
    return Rule(head, other, other, expected, **more)


def needs(head: Trait, lack: Trait, expected: str | Words, **more: Any) -> Rule:
    """Return the rule that `head` is wrong where a run has this `lack`."""
    return Rule(head, lack, head, expected, **more)


# The traits.


def given(option: str, label: str = "", usual: object = None) -> Trait:
    """Return the trait that an option is given: it has another value than None, False or the `usual` one."""
    label = label or f"`--{option.replace('_', '-')}`"
    return Trait(label, option, lambda run: getattr(run.options, option) not in (None, False, usual))


def omitted(option: str) -> Trait:
    """Return the trait that an option is not given."""
    return Trait(f"no `--{option.replace('_', '-')}`", option, lambda run: not getattr(run.options, option))


def among(option: str, label: str, *values: object) -> Trait:
    """Return the trait that an option has one of these values."""
    return Trait(label, option, lambda run: getattr(run.options, option) in values)


def with_sides(label: str, *sides: str) -> Trait:
    """Return the trait that the mesh has more than one rank along one of these sides."""
    return Trait(label, "mesh", lambda run: any(run.options.sides.get(side, 1) > 1 for side in sides))


def _optimiser_with(need: str, label: str) -> Trait:
    """Return the trait that an optimiser has this one of its `Needs`."""

    def holds(run: Description) -> bool:
        if run.learners:
            return any(getattr(learner, need) for learner in run.learners)
        return run.options.optimiser is not None and getattr(needs_of(OPTIMISERS[run.options.optimiser]), need)

    def words(run: Description) -> str:
        kinds = (learner.optimiser.kind for learner in run.learners if getattr(learner, need))
        return run.given("optimiser") if run.options.optimiser else f"optimiser={next(kinds)}"

    return Trait(label, "optimiser", holds, words)


def _data_ranks(run: Description) -> int:
    """Return the size of the mesh's data side; 1 as long as that is not known."""
    sides = run.options.sides
    if run.ranks is None or "data" in sides or run.options.mesh == AUTO:
        return sides.get("data", 1)
    return max(1, run.ranks.size // prod(sides.values()))


def _sample_ranks(run: Description) -> int:
    """Return the number of ranks that divide the parts of a reproducible run."""
    return _data_ranks(run) * run.options.sides.get("shard", 1)


def _summing(run: Description) -> type[Strategy]:
    """Return the synchronous strategy to which a run's --algorithm applies."""
    return SHARDED[None if run.options.is_hybrid else run.options.sharding]


def _between_replicas(trait: Trait) -> Trait:
    """Return the trait that a run has this one, and a mesh that has no `shard` and is not left to the planner."""
    return trait._replace(
        label=f"{trait.label} on a mesh without `shard`",
        holds=lambda run: trait.holds(run) and not (run.options.is_hybrid or (trait is SHARD and PLANNED.holds(run))),
    )


def _summing_in_tree(run: Description, names: list[str]) -> list[str]:
    """Return those of some algorithms that are proved to add the gradients in the fixed tree."""
    from mpitrain.analysis.sum_tree import sum_tree

    collectives = _summing(run).collectives
    found = {name: find(collectives[0], name) for name in names}
    return [name for name, one in found.items() if isinstance(one, Algorithm) and sum_tree(one, _data_ranks(run))]


def _in_tree_instead(run: Description) -> str:
    collectives = _summing(run).collectives
    common = [name for name in CATALOGUE[collectives[0]] if all(name in CATALOGUE[one] for one in collectives)]
    plain = [name for name in common if not getattr(find(collectives[0], name), "parameters", None)]
    names = " or ".join(["auto", *sorted(_summing_in_tree(run, plain))])
    return f"{names} with {{it}}: others are not proved to sum in the fixed tree on {_data_ranks(run)} ranks"


def _sums_statistics(run: Description) -> bool:
    """Return whether a batch norm on a CPU exchanges its sums. Reproducible parts and own models have their own."""
    if run.ranks is None or run.ranks.size == 1 or run.options.reproducible or GPU.holds(run):
        return False
    has_peers = run.exchange.one_model or run.exchange.mixes_statistics or run.options.is_hybrid
    return has_peers and any(one.network.sums_statistics for one in run.learners)


def _mesh_that_fits(run: Description) -> str | None:
    """Return the mesh in which each dimension keeps its largest divisor that the ranks allow, and data takes the rest.

    A model that can be cut in so many parts can also be cut in a divisor of them.
    """
    assert run.ranks is not None
    left, kept = run.ranks.size, {}
    for side, size in run.options.sides.items():
        if side != "data":
            kept[side] = gcd(size, left)
            left //= kept[side]
    return shown(kept) or None


def _slow_ranks_left(run: Description) -> str | None:
    size = run.ranks.size if run.ranks else 0
    return ",".join(f"{rank}:{factor}" for rank, factor in run.options.slowdowns.items() if rank < size) or None


PUBLISHED = Trait("a pretrained model", "model", lambda run: run.options.is_published)
BUILT_IN = Trait("a built-in model", "model", lambda run: not run.options.is_published)
NO_GPT = Trait("another model than gpt", "model", lambda run: run.options.model != "gpt")
CNN = among("model", "`--model cnn`", "cnn")
MANY_CHANNELS = Trait(
    "more than two `--channels`", "channels", lambda run: len(run.options.channels or ()) not in (1, 2)
)
HIDDEN, CHANNELS, SIZE = given("hidden", usual=()), given("channels", usual=()), given("size", usual=Recipe.size)
LAYERS, WIDTH, HEADS = given("layers"), given("width"), given("heads")
LORA, FROM_SCRATCH, INIT_WEIGHTS = given("lora"), given("from_scratch"), given("init_weights")
LORA_ALPHA, LORA_MODULES, NO_LORA = given("lora_alpha"), given("lora_modules"), omitted("lora")
REINITIALISE = given("reinitialise")
RANDOM_START = Trait(
    "a built-in model without `--init-weights`",
    None,
    lambda run: run.options.init_weights is None and not run.options.is_published,
)
EXPERTS_OPTION, PER_TOKEN = given("experts"), given("experts_per_token")
NO_EXPERTS = omitted("experts")
FEWER_EXPERTS = Trait(
    "fewer `--experts`", "experts", lambda run: 0 < (run.options.experts or 0) < (run.options.experts_per_token or 0)
)
EXPERTS = Trait(
    "experts",
    "experts",
    lambda run: run.options.experts or any(learner.network.experts for learner in run.learners),
    lambda run: run.given("experts") if run.options.experts else "the model's experts",
)
SOME_EXPERTS_FROZEN = Trait(
    "only some experts of a layer frozen",
    None,
    lambda run: any(learner.network.unevenly_frozen for learner in run.learners),
    lambda run: f"only some experts of {max(one.network.unevenly_frozen for one in run.learners)} frozen",
)
SUMMED_STATISTICS = Trait(
    "batch norm over several ranks",
    "batch_norm",
    _sums_statistics,
    lambda run: worded("--batch-norm sync", "a BatchNorm") + " over several ranks",
)

NESTEROV, NO_MOMENTUM = given("nesterov"), among("momentum", "`--momentum 0`", 0)
WHOLE_MATRICES = _optimiser_with("whole_matrices", "a custom optimiser that takes `matrices`")
LINE_SEARCH = _optimiser_with("repeated_passes", "`--optimiser lbfgs`")
CLIP = given("clip")
EVAL_SAMPLES = given("eval_samples")
GROUPS = Trait("parameter groups", None, lambda run: any(one.groups for one in run.learners), lambda run: "groups=")

STREAM = Trait("a `Stream`", None, lambda run: run.stream, lambda run: "a Stream")
GRAPH_SAMPLES = Trait(
    "samples that are a `Graph`", None, lambda run: run.graph_samples, lambda run: "batches of graphs"
)
LOSS_OF_WHOLE_SEQUENCES = Trait(
    "a loss of your own that is not `positionwise`", None, lambda run: not run.task.positionwise, lambda run: "the task"
)
WHOLE_BATCH = Trait(
    "a task `with_whole_batch()`", None, lambda run: run.task.whole_batch, lambda run: "a loss of the whole batch"
)

REFERENCE = Trait("preferences", None, lambda run: run.task.has_reference)
ROWS = Trait("embeddings", None, lambda run: run.task.samples_in_row)
CUT_ROWS = Trait(
    "a global batch that cuts a row of texts",
    "global_batch",
    lambda run: run.task.global_batch % (run.task.samples_in_row or 1),
    lambda run: spelled("global_batch", run.task.global_batch),
)
CLASS_WEIGHTS = among("class_weights", "`--class-weights balanced`", "balanced")
NO_CLASSES = Trait("other targets than classes", None, lambda run: not run.task.has_classes, lambda run: run.task.name)
LOSS = given("loss", "`--loss squared` or `absolute`")
NO_NUMBERS = Trait("other targets than numbers", None, lambda run: not run.task.has_numbers)
ROLLOUT = Trait(
    "`--rollout` above 1", None, lambda run: run.task.rollout > 1, lambda run: spelled("rollout", run.task.rollout)
)
DYNAMIC_MODULE = Trait(
    "a module that is not `static`",
    None,
    lambda run: any(learner.network.dynamic for learner in run.learners),
    lambda run: f"the module {next(one.network.dynamic for one in run.learners if one.network.dynamic)}",
)
OWN_COLLECTIVES = Trait(
    "a module that holds a world of several ranks",
    None,
    lambda run: any(learner.network.ranks > 1 for learner in run.learners),
)
WORLD_OF_SEVERAL_STAGES = Trait(
    "a module that holds a world with more ranks than a stage has",
    None,
    lambda run: (
        run.ranks
        and any(one.network.ranks * run.options.sides.get("pipeline", 1) > run.ranks.size for one in run.learners)
    ),
)
OWN_STEP = Trait("a `StepTrainer`", None, lambda run: run.own_step, lambda run: "a step of your own")
TORCH_LOOP = Trait("`mpitrain.torch.State`", None, lambda run: run.torch_loop, lambda run: "a PyTorch loop")
GLOBAL_BATCH = given("global_batch")
MICROBATCHES = given("microbatches", usual=1)
SMALLER_BATCH = Trait(
    "a smaller global batch",
    "global_batch",
    lambda run: 0 < (run.options.global_batch or 0) < (run.options.microbatches or 1) and not run.options.reproducible,
)

GPU = given("device", "a GPU", usual="cpu")
NO_CUDA = given("device", "another device than `cuda`", usual="cuda")
TF32 = among("precision", "`--precision tf32`", "tf32")
INT16 = among("precision", "`--precision int16`", "int16")
HALF = among("precision", "`--precision bf16` or `fp16`", "bf16", "fp16")
FP64 = among("precision", "`--precision fp64`", "fp64")
GRAPHS, BALANCE = given("graphs"), given("balance")
NON_IID = given("non_iid", usual="none")
CUDA_GRAPHS = Trait("`--graphs` on a GPU", "graphs", lambda run: GRAPHS.holds(run) and GPU.holds(run))

MESH, MEMORY = given("mesh", usual=AUTO), given("memory")
PLANNED = among("mesh", "`--mesh auto`", AUTO)
NOT_PLANNED = Trait("no `--mesh auto`", "mesh", lambda run: run.options.mesh != AUTO)
PIPELINE = with_sides("a pipeline", "pipeline")
NO_PIPELINE = Trait(
    "a mesh without a pipeline", "mesh", lambda run: run.options.stages == 1 and run.options.mesh != AUTO
)
TENSOR, SEQUENCE = with_sides("tensor ranks", "tensor"), with_sides("sequence ranks", "sequence")
SPACE = with_sides("space ranks", "space")
INNER_SIDES = with_sides("tensor, sequence, space or expert ranks", "tensor", "sequence", "space", "expert")
LAYER_SIDES = with_sides("pipeline, tensor, sequence or space ranks", "pipeline", "tensor", "sequence", "space")
PARAMETER_SIDES = with_sides("pipeline, tensor or expert ranks", *OWN_PARAMETERS)
EXPERT_SIDE = with_sides("expert ranks", "expert")
MODEL_SIDES = with_sides("a mesh with other dimensions than `data`", *SIDES[1:])
HYBRID = with_sides("a mesh with `shard`", "shard")
CUT_PASSES = with_sides("a mesh with other dimensions than `data` and `shard`", *OWN_PARAMETERS, "sequence", "space")
CUT_NETWORK = with_sides("pipeline, tensor, sequence or expert ranks", "pipeline", "tensor", "sequence", "expert")
SCHEDULE = given("pipeline", "another `--pipeline` than `1f1b`", usual="1f1b")
INTERLEAVED = among("pipeline", "`--pipeline interleaved`", "interleaved")
ODD_MICROBATCHES = Trait(
    "`--microbatches` that are no multiple of the stages",
    "microbatches",
    lambda run: (run.options.microbatches or 0) % run.options.stages and not run.options.reproducible,
)
SHARD = given("shard", usual="none")
SHARDED_GRADIENTS = Trait(
    "`--shard gradients` or `parameters`",
    "shard",
    lambda run: not run.exchange.keeps_gradients or run.options.sharding in ("gradients", "parameters"),
    lambda run: spelled("shard", run.options.sharding) if run.options.is_hybrid else run.given("shard"),
)
SHARDED_PARAMETERS = Trait("`--shard parameters`", "shard", lambda run: not run.exchange.keeps_values)
SHARED = among("weights", "`--weights shared`", "shared")
SHARD_OVER_ALL, SHARED_BY_ALL = _between_replicas(SHARD), _between_replicas(SHARED)
UNSHARDED = Trait("`--shard none`", "shard", lambda run: run.options.shard == "none" and not SHARED.holds(run))

STRATEGY = given("strategy", "another `--strategy` than `sync`", usual="sync")
OWN_MODELS = Trait("a `--strategy` with a model for each replica", "strategy", lambda run: not run.exchange.one_model)
OWN_PACE = Trait("an asynchronous `--strategy`", "strategy", lambda run: run.exchange.own_pace)
COMPRESS = given("compress")
TOPOLOGY = given("topology")
NO_GRAPH = Trait("a `--strategy` without a topology", "strategy", lambda run: not run.exchange.takes_graph)
OWN_GRAPH = Trait(
    "a `--strategy` with `graph=`", "strategy", lambda run: re.search(r"\bgraph *=", run.options.strategy)
)
TOP_K = Trait("`--compress topk`", "compress", lambda run: (run.options.compress or "").lower().startswith("topk"))
POWER_SGD = Trait("`--compress powersgd`", "compress", lambda run: "powersgd" in (run.options.compress or "").lower())
WHOLE_VECTORS = Trait(
    "a custom strategy that is not `elementwise`", "strategy", lambda run: not run.exchange.elementwise
)
ALGORITHM = Trait(
    "a named `--algorithm`",
    "algorithm",
    lambda run: run.own_algorithm or run.options.algorithm != "auto",
    lambda run: spelled("algorithm", run.own_algorithm or run.options.algorithm),
)
UNUSED_ALGORITHM = ALGORITHM._replace(
    label="a named `--algorithm`, where it chooses its own",
    holds=lambda run: ALGORITHM.holds(run) and not run.exchange.takes_algorithm,
)
MPI_LIBRARY = among("algorithm", "`--algorithm library`", LIBRARY)
UNORDERED_ALGORITHM = Trait(
    "algorithms that do not sum in its tree, such as `library`, or `ring` on more than 2 ranks",
    "algorithm",
    lambda run: run.ranks and run.options.algorithm != "auto" and not _summing_in_tree(run, [run.options.algorithm]),
)
REPRODUCIBLE, NOT_REPRODUCIBLE, PARTS = given("reproducible"), omitted("reproducible"), given("reproducible_parts")

VIRTUAL, REAL = given("virtual"), Trait("real ranks", "virtual", lambda run: run.options.virtual is None)
UNPLANNED_REAL = REAL._replace(
    label="real ranks, unless `--mesh auto` plans for it", holds=lambda run: REAL.holds(run) and NOT_PLANNED.holds(run)
)
ENGINE, TRACE, NETWORK, SLOW = given("engine", usual="auto"), given("trace"), given("network"), given("slow")
LATENCY, BANDWIDTH = given("latency"), given("bandwidth")
SEVERAL_NODES = Trait("several nodes", None, lambda run: run.ranks and run.ranks.several_nodes)
OTHER_RANKS = Trait(
    "a number of ranks that its dimensions do not give",
    None,
    lambda run: run.ranks and misfit(run.options.sides, run.ranks.size),
)
MISSING_RANKS = Trait(
    "fewer ranks than it names", None, lambda run: run.ranks and max(run.options.slowdowns, default=0) >= run.ranks.size
)
MORE_RANKS_THAN_PARTS = Trait(
    "more data parallel ranks than parts", None, lambda run: _sample_ranks(run) > (run.options.parts or inf)
)

OF_SIDES = (
    PARAMETER_SIDES,
    LAYER_SIDES,
    EXPERT_SIDE,
    TENSOR,
    SEQUENCE,
    SPACE,
    INNER_SIDES,
    MODEL_SIDES,
    CUT_PASSES,
    HYBRID,
    MORE_RANKS_THAN_PARTS,
    UNORDERED_ALGORITHM,
    ODD_MICROBATCHES,
)
"""The traits by which the planner leaves out a mesh."""

A_PUBLISHED_MODEL = f"a pretrained {{--model}} with it, such as {A_PRETRAINED_MODEL}"
ITS_OWN_SIZES = "none for a pretrained model: its config.json has its sizes"
VIRTUAL_RANKS = "{--virtual} and a number of ranks with it"
THE_REFERENCE = "none for {it}, whose reference is the {--model}; to go on from a run, export it, and give that folder"
ONLY_DATA_RANKS = "data parallel ranks alone for {it}; sharding and LoRA save memory"
WITHIN_REPLICAS = "or {--mesh shard=N}, which makes a replica of N ranks, such as those of a node"

RULES = (
    *(needs(one, NO_GPT, "{--model} gpt with it") for one in (LAYERS, WIDTH, HEADS, EXPERTS_OPTION)),
    needs(PER_TOKEN, NO_EXPERTS, "{--experts} with it"),
    needs(PER_TOKEN, FEWER_EXPERTS, lambda run: f"at most the {run.options.experts} of {{--experts}}"),
    needs(LORA, BUILT_IN, A_PUBLISHED_MODEL),
    needs(LORA_ALPHA, NO_LORA, "{--lora} and a rank with it"),
    needs(LORA_MODULES, NO_LORA, "{--lora} and a rank with it"),
    needs(FROM_SCRATCH, BUILT_IN, A_PUBLISHED_MODEL),
    excludes(FROM_SCRATCH, LORA, "none with {it}, which starts from random weights"),
    excludes(FROM_SCRATCH, INIT_WEIGHTS, "none with {it}, which starts from random weights"),
    excludes(PUBLISHED, HIDDEN, ITS_OWN_SIZES),
    excludes(PUBLISHED, CHANNELS, ITS_OWN_SIZES),
    excludes(PUBLISHED, SIZE, ITS_OWN_SIZES),
    excludes(CNN, MANY_CHANNELS, "one or two convolutions"),
    needs(REINITIALISE, RANDOM_START, "{--init_weights} with it"),
    needs(NESTEROV, NO_MOMENTUM, lambda run: f"a {worded('--momentum', 'momentum')} above 0 with it, found 0"),
    *(excludes(one, EVAL_SAMPLES, "none with {it}, which needs all samples") for one in (WHOLE_BATCH, GRAPH_SAMPLES)),
    needs(CLASS_WEIGHTS, NO_CLASSES, "classes to predict, found {it}; omit it"),
    needs(LOSS, NO_NUMBERS, "regression targets with it, found {it}; omit it"),
    excludes(
        ROLLOUT, CUT_NETWORK, "ranks that each have the whole model with {it}; sharding and recomputation save memory"
    ),
    excludes(
        ROWS,
        CUT_ROWS,
        lambda run: f"a multiple of {run.task.samples_in_row}, since it counts texts, and each row has so many",
    ),
    excludes(REFERENCE, FROM_SCRATCH, THE_REFERENCE),
    excludes(REFERENCE, INIT_WEIGHTS, THE_REFERENCE),
    excludes(REFERENCE, GRAPHS, "none for {it}, whose labels the host reads within the forward"),
    excludes(REFERENCE, LAYER_SIDES, ONLY_DATA_RANKS),
    excludes(REFERENCE, PLANNED, ONLY_DATA_RANKS),
    excludes(OWN_STEP, MODEL_SIDES, "data parallel ranks alone with {it}, which calls whole models"),
    excludes(OWN_STEP, PLANNED, "data parallel ranks alone with {it}, which calls whole models"),
    excludes(OWN_STEP, SHARDED_PARAMETERS, "gradients at most with {it}, which may call any model at any time"),
    excludes(OWN_STEP, OWN_MODELS, "sync with {it}, whose models must be the same on all ranks"),
    excludes(OWN_STEP, MICROBATCHES, "1 with {it}, which gets a rank's whole share of the batch"),
    excludes(OWN_STEP, GRAPHS, "none with {it}, whose code a graph would not run again"),
    excludes(OWN_STEP, REPRODUCIBLE, "none with {it}, which cannot be cut into fixed parts"),
    excludes(OWN_STEP, BALANCE, "none with {it}, in which ranks wait for each other at each update"),
    excludes(TORCH_LOOP, OWN_PACE, "a synchronous one, such as local, with {it}, whose ranks all take each step"),
    needs(LINE_SEARCH, OWN_STEP, "another optimiser with {it}, which a line search cannot repeat; or a Trainer"),
    excludes(LINE_SEARCH, COMPRESS, "no compression with {it}, whose line search needs the exact gradient"),
    excludes(LINE_SEARCH, STRATEGY, "sync with {it}, whose line search needs one model and its exact gradient"),
    excludes(LINE_SEARCH, CLIP, "none with {it}, whose line search limits the steps"),
    excludes(LINE_SEARCH, HALF, "fp32 or fp64 with {it}, whose line search compares losses that differ little"),
    excludes(LINE_SEARCH, INT16, "fp32 or fp64 with {it}, whose line search compares losses that differ little"),
    excludes(LINE_SEARCH, GROUPS, "none with {it}, which moves all parameters along one line"),
    excludes(LINE_SEARCH, CUDA_GRAPHS, "none with {it}, which repeats the passes of a step"),
    excludes(LINE_SEARCH, BALANCE, "none with {it}, whose steps differ in their number of passes"),
    needs(LINE_SEARCH, EXPERTS, "another optimiser with {it}: their routing makes the loss jump"),
    excludes(LINE_SEARCH, PARAMETER_SIDES, "no pipeline, tensor or expert ranks with {it}; sharding saves memory"),
    excludes(STREAM, GLOBAL_BATCH, "none with {it}, which has its own batches"),
    excludes(STREAM, PLANNED, "sizes such as data=2 with {it}, whose batches the planner does not know"),
    excludes(GRAPH_SAMPLES, PLANNED, "data parallel ranks alone with {it}; sharding and microbatches save memory"),
    excludes(GRAPH_SAMPLES, CUT_PASSES, "data parallel ranks alone with {it}; sharding and microbatches save memory"),
    excludes(GRAPH_SAMPLES, GRAPHS, "none with {it}, whose sizes differ: a graph repeats one pass"),
    excludes(GRAPH_SAMPLES, WHOLE_BATCH, "a loss of each graph, node or edge alone with {it}"),
    excludes(GRAPH_SAMPLES, OWN_STEP, "a Trainer with {it}"),
    needs(MICROBATCHES, SMALLER_BATCH, lambda run: f"at most the {run.options.global_batch} samples of a step"),
    excludes(TF32, NO_CUDA, "cuda with {it}, a mode of its tensor cores", harmless=True),
    excludes(GPU, INT16, "tf32, bf16 or fp16 with {it}: int16 is a mode of CPUs"),
    excludes(CUDA_GRAPHS, EXPERTS, "none with {it}: their tokens are routed on the host"),
    needs(
        GRAPHS,
        DYNAMIC_MODULE,
        lambda run: (
            "none with {it}, since a graph repeats one pass; if its code never branches on data"
            + ", draws random numbers or takes arrays from the host" * bool(GPU.holds(run))
            + ", say so by static=True in its class"
        ),
    ),
    needs(GRAPHS, WHOLE_BATCH, "none with {it}: a graph cannot gather the outputs between its layers"),
    excludes(GRAPHS, CUT_PASSES, "data parallel ranks alone with {it}"),
    excludes(GRAPHS, PLANNED, "none with {it}"),
    excludes(GRAPHS, SHARDED_GRADIENTS, "none or optimiser with {it}"),
    needs(GRAPHS, SUMMED_STATISTICS, "none with {it}, whose sums no graph can hold: steps are plain", harmless=True),
    excludes(SHARED, GPU, "cpu with {it}"),
    excludes(SHARED_BY_ALL, ALGORITHM, "auto with {it}, which sends no gradients"),
    excludes(SHARED, SHARD, "none with {it}, which divides the same"),
    needs(
        SHARED_BY_ALL, SEVERAL_NODES, f"ranks of one node, which share their memory; found {{it}}; {WITHIN_REPLICAS}"
    ),
    excludes(COMPRESS, SHARED_BY_ALL, f"own with {{it}}; {WITHIN_REPLICAS}"),
    excludes(COMPRESS, SHARD_OVER_ALL, f"none with {{it}}; {WITHIN_REPLICAS}"),
    excludes(COMPRESS, UNUSED_ALGORITHM, "auto with {it}, which chooses its own"),
    needs(TOPOLOGY, NO_GRAPH, "none with {it}, which takes no graph; or {--strategy gossip}, dpsgd, sgp or diloco"),
    needs(TOPOLOGY, OWN_GRAPH, "none with {it}, which names its graph; give that only once"),
    excludes(TOP_K, FP64, "fp32 with {it}"),
    excludes(STRATEGY, SHARED_BY_ALL, f"own with {{it}}; {WITHIN_REPLICAS}"),
    excludes(STRATEGY, SHARD_OVER_ALL, f"none with {{it}}; {WITHIN_REPLICAS}"),
    excludes(HYBRID, UNSHARDED, "optimiser, gradients or parameters with {it}; or a mesh without shard"),
    excludes(HYBRID, POWER_SGD, "another compression with {it}, such as qsgd: PowerSGD needs whole matrices"),
    excludes(
        HYBRID,
        WHOLE_VECTORS,
        "one that works on a shard of the vectors with {it}; if yours treats each element alone, say so by "
        "elementwise=True in its class",
    ),
    excludes(STRATEGY, UNUSED_ALGORITHM, "auto with {it}, which chooses its own"),
    excludes(OWN_PACE, CUDA_GRAPHS, "none with {it}"),
    excludes(OWN_PACE, MODEL_SIDES, "data parallel ranks alone with {it}, each of which goes at its own pace"),
    needs(OWN_PACE, STREAM, "a synchronous strategy for {it}, or Samples"),
    needs(MEMORY, NOT_PLANNED, "{--mesh auto} with it"),
    needs(SCHEDULE, NO_PIPELINE, "{--mesh pipeline=2} or more with it", harmless=True),
    excludes(INTERLEAVED, ODD_MICROBATCHES, lambda run: f"a multiple of the {run.options.stages} stages with {{it}}"),
    excludes(
        PIPELINE, SHARDED_GRADIENTS, "none or optimiser with {it}, whose microbatches would each send all gradients"
    ),
    excludes(
        TENSOR, WHOLE_MATRICES, "another optimiser with {it}, since it needs whole matrices; or a mesh without tensor"
    ),
    needs(EXPERT_SIDE, SOME_EXPERTS_FROZEN, "a mesh without expert with {it}; or freeze all of them, or none"),
    excludes(OWN_COLLECTIVES, OWN_PACE, "a synchronous one with {it}, since all ranks must make its calls together"),
    excludes(OWN_COLLECTIVES, REPRODUCIBLE, "none with {it}, whose results depend on the ranks"),
    excludes(OWN_COLLECTIVES, GRAPHS, "none with {it}: a graph cannot exchange between its layers"),
    needs(PIPELINE, WORLD_OF_SEVERAL_STAGES, "no pipeline with {it}; or give the module mesh['data', 'shard']"),
    excludes(WHOLE_BATCH, OWN_MODELS, "sync with {it}, which needs one model for all samples"),
    excludes(WHOLE_BATCH, SEQUENCE, "a mesh without sequence with {it}, since a rank has only a part of each sample"),
    excludes(
        SEQUENCE,
        LOSS_OF_WHOLE_SEQUENCES,
        "a loss that is a sum over single positions with {it}, since a rank has only a part of each sequence; if yours "
        "is, say so by Task(..., positionwise=True)",
    ),
    excludes(SPACE, CUT_NETWORK, "only data and shard ranks beside space"),
    needs(SPACE, WHOLE_BATCH, "a mesh without space with {it}, since a rank has only a slab of each sample"),
    needs(SPACE, OWN_COLLECTIVES, "a mesh without space with {it}; such a module divides its fields itself"),
    needs(
        MESH,
        OTHER_RANKS,
        lambda run: misfit(run.options.sides, run.ranks.size if run.ranks else 0),
        instead=_mesh_that_fits,
    ),
    excludes(REPRODUCIBLE, COMPRESS, "no compression with {it}: each rank would round its own gradient"),
    excludes(REPRODUCIBLE, STRATEGY, "sync with {it}: the results of others depend on the ranks"),
    excludes(REPRODUCIBLE, SHARED, "own with {it}"),
    excludes(REPRODUCIBLE, GPU, "cpu with {it}: no order of the sums is fixed on GPUs"),
    excludes(
        REPRODUCIBLE, INNER_SIDES, "only data, shard and pipeline ranks with {it}: others split the sums of a sample"
    ),
    needs(REPRODUCIBLE, STREAM, "Samples with it, found {it}, which is another on each rank"),
    needs(
        REPRODUCIBLE,
        MORE_RANKS_THAN_PARTS,
        lambda run: (
            f"a part for each data parallel rank, found {_sample_ranks(run)} ranks for {run.options.parts} parts; "
            f"start a run with {spelled('reproducible_parts', 1 << (_sample_ranks(run) - 1).bit_length())}, or "
            f"use fewer ranks"
        ),
    ),
    excludes(REPRODUCIBLE, UNORDERED_ALGORITHM, _in_tree_instead),
    needs(BALANCE, REPRODUCIBLE, "none with {it}: the shares change the rounding"),
    needs(BALANCE, CUDA_GRAPHS, "none with {it}, which records batches of one size"),
    needs(BALANCE, OWN_MODELS, "none with {it}, whose result would depend on the shares"),
    needs(BALANCE, STREAM, "Samples with it, found {it}, which has its own batches"),
    needs(NON_IID, STREAM, "Samples with it, found {it}, in which each rank brings its own"),
    needs(NON_IID, ROWS, "samples that stand alone, found texts that belong together in rows"),
    excludes(NON_IID, BALANCE, "none with {it}: the data of fast replicas would count more"),
    excludes(NON_IID, REPRODUCIBLE, "none with {it}, whose deal depends on the number of replicas"),
    excludes(NON_IID, PLANNED, "sizes such as data=4 with {it}, whose deal depends on the number of replicas"),
    needs(PARTS, NOT_REPRODUCIBLE, "{--reproducible} with it"),
    needs(
        SLOW,
        MISSING_RANKS,
        lambda run: f"ranks below {run.ranks and run.ranks.size}, found {max(run.options.slowdowns)}",
        instead=_slow_ranks_left,
    ),
    needs(NETWORK, UNPLANNED_REAL, lambda run: worded(VIRTUAL_RANKS, "{--mesh auto} with it")),
    needs(LATENCY, UNPLANNED_REAL, lambda run: worded(VIRTUAL_RANKS, "{--mesh auto} with it")),
    needs(BANDWIDTH, UNPLANNED_REAL, lambda run: worded(VIRTUAL_RANKS, "{--mesh auto} with it")),
    needs(TRACE, REAL, VIRTUAL_RANKS),
    excludes(VIRTUAL, ENGINE, "none with {it}"),
    excludes(VIRTUAL, MPI_LIBRARY, "one of our algorithms with {it}: the MPI library cannot run on virtual ranks"),
)


def check_ranges(options: Options) -> None:
    """Raise `UsageError` for the first option whose value is outside its range."""
    for name, declaration in OPTIONS.items():
        value = getattr(options, name)
        for allowed in () if value is None and getattr(Options, name) is None else declaration.ranges:
            if not allowed.has(value):
                raise UsageError(f"{spelled(name, value)}: expected {allowed.expected}")


def broken(run: Description) -> Iterator[Rule]:
    """Yield the rules that a run is known to break."""
    return (rule for rule in RULES if rule.head.holds(run) and rule.other.holds(run))


def check(run: Description) -> list[str]:
    """Raise `Conflict` for the first rule that a run breaks. Return a warning for each one that is harmless."""
    warnings = []
    for rule in broken(run):
        if not rule.harmless:
            conflict = Conflict(rule.message(run))
            conflict.rule = rule
            raise conflict
        warnings.append(rule.message(run))
    return warnings
