"""What goes together: every rule and every range, through the command line and through `Trainer`.

A new rule needs one line in `EXAMPLES`.
"""

import json
import math
import re
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
from forecasts import Drifting
from published import write_model
from task_data import write_task_data

from mpitrain import Learner, Network, StepTrainer, Trainer, fit, nn, virtual
from mpitrain.base.messages.spelling import flag
from mpitrain.cli.options import train_options
from mpitrain.data import Features, Graph, Stream, from_dataset, load
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES, NUMBERS, Task, embedding, pretrained
from mpitrain.optim import LBFGS, SGD, ParameterGroup
from mpitrain.parallel import SHARDED, DataParallel, SharedWeights, strategy_named
from mpitrain.parallel.mesh import SIDES
from mpitrain.training.command.train import run_training
from mpitrain.training.description import rules
from mpitrain.training.description.options import OPTIONS

POINTS = np.random.default_rng(0).uniform(-1, 1, (40, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])

# Options of the command line.
SEARCH = "--optimiser lbfgs"
LLAMA = "--model tiny/llama --data signs.npz"
ON_GPU = "--device emulated --graphs"
TINY = "--data signs.npz --hidden 4 4 --global-batch 8"

PREFERRING = "--model llama --data preferences.jsonl --target chosen,rejected"

# Arguments of `Trainer`, and those of `trained`.
PAIRS, PREFERENCES = ("bert", "embeddings", "pairs.csv"), ("llama", "preferences", "preferences.jsonl")
GPU = {"device": "emulated"}
GRAPHED = GPU | {"graphs": True}
SAME_BITS = {"reproducible": True}
STREAM = {"samples": Stream(lambda step: (POINTS, LABELS), 2, held_out=(POINTS, LABELS)), "global_batch": None}
OF_GRAPHS = {"samples": from_dataset([(Graph(POINTS[:count], []), 0) for count in range(1, 12)])}
OWN_LOSS = CLASSES._replace(loss=lambda *arguments, **options: CLASSES.loss(*arguments, **options))
SUMMED = partial(nn.SyncBatchNorm, 4)
MIXTURE = partial(nn.MixtureOfExperts, 4, 4, 2)
LOW_RANK = strategy_named("sync", "powersgd")
TOP_K = strategy_named("sync", "topk")
ROUNDED = strategy_named("sync", "bf16")
SEARCHING = {"optimiser": LBFGS}
SHARING = {"strategy": SharedWeights}
GROUP = {"mesh": "shard=2", "ranks": 2}
STAGES = {"mesh": "pipeline=2", "ranks": 2}
ALL_SHARDED = {"strategy": SHARDED["parameters"]}
RING_OF_3 = {"strategy": partial(DataParallel, algorithm="ring"), "ranks": 3}
FUNCTION = Task.from_function(lambda logits, labels: (logits**2).sum(axis=1))
BALANCED = {"class_weights": "balanced", "task": NUMBERS}
COUPLED = {"task": OWN_LOSS.with_whole_batch()}


class Orthogonal(SGD):
    def __init__(self, values, matrices=()):
        super().__init__(values)


class Holding(nn.Module):
    """Holds a world of so many ranks, if any."""

    def __init__(self, ranks=0):
        if ranks:
            self.world = type("Several", (SoloWorld,), {})()
            self.world.size = ranks

    def __call__(self, x):
        return x


class StaticHolding(Holding):
    static = True


class Example(NamedTuple):
    """Options of the command line and arguments of `Trainer` that break one rule. Empty: that caller cannot."""

    traits: str
    command: str
    program: dict[str, Any]


def example(traits, command="", *groups, **keywords):
    """Return the example for the rule with these two `traits`, named as in rules.py: first its head."""
    return Example(traits, command, {name: value for group in (*groups, keywords) for name, value in group.items()})


def with_ring(strategy):
    return partial(strategy, algorithm="ring")


EXAMPLES = [
    example("EXPERTS_OPTION NO_GPT", "--experts 2"),
    example("LAYERS NO_GPT", "--layers 2"),
    example("WIDTH NO_GPT", "--width 8"),
    example("HEADS NO_GPT", "--heads 2"),
    example("WHOLE_BATCH EVAL_SAMPLES", "", COUPLED, eval_samples=2),
    example("GRAPH_SAMPLES EVAL_SAMPLES", "", OF_GRAPHS, eval_samples=2),
    example("PER_TOKEN NO_EXPERTS", "--model gpt --experts-per-token 1"),
    example("PER_TOKEN FEWER_EXPERTS", "--model gpt --experts 2 --experts-per-token 3"),
    example("LORA BUILT_IN", "--lora 2"),
    example("FROM_SCRATCH BUILT_IN", "--from-scratch"),
    example("LORA_ALPHA NO_LORA", f"{LLAMA} --lora-alpha 4"),
    example("LORA_MODULES NO_LORA", f"{LLAMA} --lora-modules q_proj"),
    example("FROM_SCRATCH LORA", f"{LLAMA} --from-scratch --lora 2"),
    example("FROM_SCRATCH INIT_WEIGHTS", f"{LLAMA} --from-scratch --init-weights run"),
    example("PUBLISHED HIDDEN", f"{LLAMA} --hidden 4"),
    example("PUBLISHED CHANNELS", f"{LLAMA} --channels 4"),
    example("PUBLISHED SIZE", f"{LLAMA} --size small"),
    example("CNN MANY_CHANNELS", "--model cnn --channels 2 2 2"),
    example("REINITIALISE RANDOM_START", "--reinitialise fc1"),
    example("NESTEROV NO_MOMENTUM", "--nesterov --momentum 0", nesterov=True, momentum=0),
    example("CLASS_WEIGHTS NO_CLASSES", "--data plane.npz --class-weights balanced", BALANCED),
    example("LOSS NO_NUMBERS", "--data signs.npz --loss absolute", loss="absolute"),
    example("ROLLOUT CUT_NETWORK", "", STAGES, samples=Drifting()),
    example("ROWS CUT_ROWS", "--model bert --data pairs.csv --global-batch 8", published=PAIRS),
    example("REFERENCE FROM_SCRATCH", f"{PREFERRING} --from-scratch"),
    example("REFERENCE INIT_WEIGHTS", f"{PREFERRING} --init-weights llama/model.safetensors"),
    example("REFERENCE GRAPHS", f"{PREFERRING} {ON_GPU}", GRAPHED, published=PREFERENCES),
    example("REFERENCE LAYER_SIDES", f"{PREFERRING} --virtual 2 --mesh pipeline=2", STAGES, published=PREFERENCES),
    example("REFERENCE PLANNED", f"{PREFERRING} --mesh auto", mesh="auto", published=PREFERENCES),
    example("OWN_STEP MODEL_SIDES", "", STAGES, own_step=True),
    example("OWN_STEP PLANNED", mesh="auto", own_step=True),
    example("OWN_STEP SHARDED_PARAMETERS", "", ALL_SHARDED, own_step=True),
    example("OWN_STEP OWN_MODELS", strategy="local", own_step=True),
    example("OWN_STEP MICROBATCHES", microbatches=2, own_step=True),
    example("OWN_STEP GRAPHS", "", GRAPHED, own_step=True),
    example("OWN_STEP REPRODUCIBLE", "", SAME_BITS, own_step=True),
    example("OWN_STEP BALANCE", balance=True, own_step=True),
    example("LINE_SEARCH OWN_STEP", "", SEARCHING, own_step=True),
    example("LINE_SEARCH COMPRESS", f"{SEARCH} --compress bf16", SEARCHING, strategy=ROUNDED),
    example("LINE_SEARCH STRATEGY", f"{SEARCH} --strategy local", SEARCHING, strategy="local"),
    example("LINE_SEARCH CLIP", f"{SEARCH} --clip 1", SEARCHING, clip=1.0),
    example("LINE_SEARCH HALF", f"{SEARCH} --precision fp16", SEARCHING, precision="fp16"),
    example("LINE_SEARCH INT16", f"{SEARCH} --precision int16", SEARCHING, precision="int16"),
    example("LINE_SEARCH GROUPS", "", SEARCHING, groups=[ParameterGroup("fc1", lr_scale=2)]),
    example("LINE_SEARCH CUDA_GRAPHS", f"{SEARCH} {ON_GPU}", SEARCHING, GRAPHED),
    example("LINE_SEARCH BALANCE", f"{SEARCH} --balance", SEARCHING, balance=True),
    example("LINE_SEARCH EXPERTS", f"{SEARCH} --model gpt --experts 2", SEARCHING, layer=MIXTURE),
    example("LINE_SEARCH PARAMETER_SIDES", f"{SEARCH} --mesh pipeline=2", SEARCHING, STAGES),
    example("STREAM GLOBAL_BATCH", "", STREAM, global_batch=8),
    example("STREAM PLANNED", "", STREAM, mesh="auto"),
    example("GRAPH_SAMPLES PLANNED", "", OF_GRAPHS, mesh="auto"),
    example("GRAPH_SAMPLES CUT_PASSES", "", OF_GRAPHS, STAGES),
    example("GRAPH_SAMPLES GRAPHS", "", OF_GRAPHS, GRAPHED),
    example("GRAPH_SAMPLES WHOLE_BATCH", "", OF_GRAPHS, COUPLED),
    example("GRAPH_SAMPLES OWN_STEP", "", OF_GRAPHS, own_step=True),
    example("MICROBATCHES SMALLER_BATCH", "--global-batch 8 --microbatches 9", microbatches=9),
    example("TF32 NO_CUDA", "--precision tf32", precision="tf32"),
    example("GPU INT16", "--device emulated --precision int16", device="emulated", precision="int16"),
    example("CUDA_GRAPHS EXPERTS", f"{ON_GPU} --model gpt --experts 2", GRAPHED, layer=MIXTURE),
    example("GRAPHS DYNAMIC_MODULE", "", GRAPHED, layer=Holding),
    example("GRAPHS WHOLE_BATCH", "", GRAPHED, COUPLED),
    example("GRAPHS CUT_PASSES", f"{ON_GPU} --mesh tensor=2", GRAPHED, mesh="tensor=2", ranks=2),
    example("GRAPHS PLANNED", f"{ON_GPU} --mesh auto", GRAPHED, mesh="auto"),
    example("GRAPHS SHARDED_GRADIENTS", f"{ON_GPU} --shard gradients", GRAPHED, strategy=SHARDED["gradients"]),
    example("GRAPHS SUMMED_STATISTICS", "--virtual 2 --graphs --model wav", graphs=True, layer=SUMMED, ranks=2),
    example("SHARED GPU", "--weights shared --device emulated", GPU, strategy=SharedWeights),
    example("SHARED_BY_ALL ALGORITHM", "--weights shared --algorithm ring", strategy=with_ring(SharedWeights)),
    example("SHARED SHARD", "--weights shared --shard optimiser", weights="shared", shard="optimiser"),
    example("SHARED_BY_ALL SEVERAL_NODES", f"--weights shared {TINY} --virtual 9 --network cluster", SHARING, ranks=8),
    example("COMPRESS SHARED_BY_ALL", "--compress bf16 --weights shared", compress="bf16", weights="shared"),
    example("COMPRESS SHARD_OVER_ALL", "--compress bf16 --shard optimiser", compress="bf16", shard="optimiser"),
    example("COMPRESS UNUSED_ALGORITHM", "--compress topk --algorithm ring", strategy=with_ring(TOP_K)),
    example("TOPOLOGY NO_GRAPH", "--topology star", topology="star"),
    example(
        "TOPOLOGY OWN_GRAPH", "--strategy d2(graph=ring) --topology star", strategy="d2(graph=ring)", topology="star"
    ),
    example("TOP_K FP64", "--compress topk --precision fp64", strategy=TOP_K, precision="fp64"),
    example("STRATEGY SHARED_BY_ALL", "--strategy local --weights shared", strategy="local", weights="shared"),
    example("STRATEGY SHARD_OVER_ALL", "--strategy local --shard optimiser", strategy="local", shard="optimiser"),
    example("HYBRID UNSHARDED", "--mesh shard=2 --shard none", GROUP, shard="none"),
    example("HYBRID POWER_SGD", "--mesh shard=2 --compress powersgd", GROUP, strategy=LOW_RANK),
    example("HYBRID WHOLE_VECTORS", "", GROUP, strategy=type("Mine", (DataParallel,), {})),
    example("STRATEGY UNUSED_ALGORITHM", "--strategy sgp --algorithm ring", strategy="sgp", algorithm="ring"),
    example("OWN_PACE CUDA_GRAPHS", f"--strategy adpsgd {ON_GPU}", GRAPHED, strategy="adpsgd"),
    example("OWN_PACE MODEL_SIDES", "--strategy server --mesh tensor=2", strategy="server", mesh="tensor=2", ranks=2),
    example("OWN_PACE STREAM", "", STREAM, strategy="adpsgd", ranks=3),
    example("MEMORY NOT_PLANNED", "--memory 1G", memory="1G"),
    example("INTERLEAVED ODD_MICROBATCHES", "--mesh pipeline=2 --pipeline interleaved --microbatches 3", STAGES,
            pipeline="interleaved", microbatches=3),
    example("EXPERT_SIDE SOME_EXPERTS_FROZEN", "", layer=MIXTURE, freeze="*.expert1.*", mesh="expert=2", ranks=2),
    example("SCHEDULE NO_PIPELINE", "--pipeline gpipe", pipeline="gpipe"),
    example("PIPELINE SHARDED_GRADIENTS", "--mesh pipeline=2 --shard parameters", ALL_SHARDED, STAGES),
    example("TENSOR WHOLE_MATRICES", optimiser=Orthogonal, mesh="tensor=2", ranks=2),
    example("SPACE OWN_COLLECTIVES", "", layer=partial(Holding, 2), mesh="space=2", ranks=2),
    example("OWN_COLLECTIVES OWN_PACE", "", layer=partial(Holding, 2), strategy="adpsgd", ranks=2),
    example("OWN_COLLECTIVES REPRODUCIBLE", "", SAME_BITS, layer=partial(Holding, 2), ranks=2),
    example("OWN_COLLECTIVES GRAPHS", "", GRAPHED, layer=partial(StaticHolding, 2), ranks=2),
    example("PIPELINE WORLD_OF_SEVERAL_STAGES", "", STAGES, layer=partial(Holding, 2)),
    example("WHOLE_BATCH OWN_MODELS", "", COUPLED, strategy="local"),
    example("WHOLE_BATCH SEQUENCE", "", COUPLED, mesh="sequence=2", ranks=2),
    example("SPACE CUT_NETWORK", "--mesh pipeline=2,space=2", mesh="pipeline=2,space=2", ranks=4),
    example("SPACE WHOLE_BATCH", "", COUPLED, mesh="space=2", ranks=2),
    example("SEQUENCE LOSS_OF_WHOLE_SEQUENCES", "", task=OWN_LOSS, mesh="sequence=2", ranks=2),
    example("MESH OTHER_RANKS", f"{TINY} --mesh tensor=2 --virtual 5", mesh="tensor=2", ranks=5),
    example("REPRODUCIBLE COMPRESS", "--reproducible --compress bf16", SAME_BITS, strategy=ROUNDED),
    example("REPRODUCIBLE STRATEGY", "--reproducible --strategy local", SAME_BITS, strategy="local"),
    example("REPRODUCIBLE SHARED", "--reproducible --weights shared", SAME_BITS, strategy=SharedWeights),
    example("REPRODUCIBLE GPU", "--reproducible --device emulated", SAME_BITS, GPU),
    example("REPRODUCIBLE INNER_SIDES", "--reproducible --mesh tensor=2", SAME_BITS, mesh="tensor=2", ranks=2),
    example("REPRODUCIBLE STREAM", "", SAME_BITS, STREAM),
    example("REPRODUCIBLE MORE_RANKS_THAN_PARTS", f"{TINY} --reproducible --virtual 9", SAME_BITS, ranks=9),
    example("REPRODUCIBLE UNORDERED_ALGORITHM", "--reproducible --algorithm ring --virtual 3", SAME_BITS, RING_OF_3),
    example("BALANCE REPRODUCIBLE", "--balance --reproducible", SAME_BITS, balance=True),
    example("BALANCE CUDA_GRAPHS", f"{ON_GPU} --balance", GRAPHED, balance=True),
    example("BALANCE OWN_MODELS", "--balance --strategy local", strategy="local", balance=True),
    example("BALANCE STREAM", "", STREAM, balance=True),
    example("NON_IID STREAM", "", STREAM, non_iid="classes(2)"),
    example(
        "NON_IID ROWS",
        "--model bert --data pairs.csv --global-batch 6 --non-iid classes(1)",
        {"published": PAIRS, "global_batch": 6, "non_iid": "classes(1)"},
    ),
    example("NON_IID BALANCE", "--non-iid classes(2) --balance", non_iid="classes(2)", balance=True),
    example("NON_IID REPRODUCIBLE", "--non-iid classes(2) --reproducible", SAME_BITS, non_iid="classes(2)"),
    example("NON_IID PLANNED", "--non-iid classes(2) --mesh auto", non_iid="classes(2)", mesh="auto"),
    example("PARTS NOT_REPRODUCIBLE", "--reproducible-parts 4", reproducible_parts=4),
    example("SLOW MISSING_RANKS", f"{TINY} --slow 3:2 --virtual 3", slow="3:2", ranks=3),
    example("NETWORK UNPLANNED_REAL", "--network cluster", network="cluster"),
    example("LATENCY UNPLANNED_REAL", "--latency 5ms"),
    example("BANDWIDTH UNPLANNED_REAL", "--bandwidth 1Gb/s"),
    example("TRACE REAL", "--trace trace.json"),
    example("VIRTUAL ENGINE", "--virtual 2 --engine mpi"),
    example("VIRTUAL MPI_LIBRARY", "--virtual 2 --algorithm library"),
]  # fmt: skip


def rule_of(one):
    head, other = (getattr(rules, name) for name in one.traits.split())
    (found,) = (rule for rule in rules.RULES if rule.head is head and rule.other is other)
    return found


def examples(caller):
    return [pytest.param(one, id=one.traits.replace(" ", "-")) for one in EXAMPLES if getattr(one, caller)]


def with_own_step(world, model, task, samples, lr, optimiser=SGD, **options):
    return StepTrainer(world, {"only": Learner(model, optimiser, lr=lr)}, lambda batch: None, samples, **options)


def with_task(name, task, data):
    """Return a tiny pretrained model for a task, that task, and samples from a file of `task_files`."""
    model = pretrained(name, task=None if task == "masked words" else task)
    return model, embedding(3) if task == "embeddings" else model.task, load(data, preprocessing=model.preprocessing)


@pytest.fixture
def task_files(one, tmp_path, monkeypatch):
    """Writes tiny models and their data, if the example needs any."""
    monkeypatch.chdir(tmp_path)
    if "published" in one.program or one.command.startswith(PREFERRING):
        write_task_data(tmp_path)
        write_model(tmp_path / "llama", "llama")
        write_model(tmp_path / "bert", "bert, masked words")


def trained(
    ranks=1, layer=nn.ReLU, device=None, task=CLASSES, samples=SAMPLES, own_step=False, published=(), **options
):
    """Train a small network with a `layer` in its middle, or one `with_task`, for 3 steps. Return its parameters."""

    def program(world):
        model, own_task, own_samples = (
            nn.Sequential(fc1=nn.Linear(2, 4), middle=layer(), fc2=nn.Linear(4, 2)),
            task,
            samples,
        )
        if published:
            model, own_task, own_samples = with_task(*published)
        keywords = {"lr": 0.5, "global_batch": 8, "device": device} | options
        with (with_own_step if own_step else Trainer)(world, model, own_task, own_samples, **keywords) as trainer:
            for _ in range(3):
                trainer.step()
            return b"".join(array.tobytes() for _, array in trainer.weights())

    nodes_of_four = Network.nodes(4, (1e-6, 1e-10), (1e-5, 1e-9), 1e-10)
    return program(SoloWorld()) if ranks == 1 else virtual.run(program, ranks, nodes_of_four).results[0]


@pytest.fixture
def said(monkeypatch):
    """The messages that rules have made, each with its rule."""
    found, message = {}, rules.Rule.message

    def noted(rule, run):
        found[text := message(rule, run)] = rule
        return text

    monkeypatch.setattr(rules.Rule, "message", noted)
    return found


@pytest.fixture
def command(here, tmp_path):
    """Runs the command line in a folder with small data. A first "-n 2" stands for a launcher."""
    np.savez(tmp_path / "signs.npz", x=POINTS, y=LABELS)
    np.savez(tmp_path / "plane.npz", x=POINTS, y=POINTS.sum(axis=1))

    def run(text):
        words = ["--progress", "none", *text.split()]
        if words[2] != "-n":
            return here(*words)
        config = train_options(words[4:]).config
        with pytest.raises(UsageError) as refusal:
            virtual.run(lambda world: run_training(world, config), int(words[3]))
        return 2, "", f"mpitrain: {refusal.value}\n"

    return run


def test_every_rule_has_an_example():
    names = {id(value): name for name, value in vars(rules).items() if isinstance(value, rules.Trait)}
    assert all(id(trait) in names for rule in rules.RULES for trait in rule[:2]), "give each trait a name in rules.py"
    wanted = [f"{names[id(rule.head)]} {names[id(rule.other)]}" for rule in rules.RULES]
    wanted.remove("TORCH_LOOP OWN_PACE")  # in against_torch/test_state.py
    missing = [traits for traits in wanted if traits not in {one.traits for one in EXAMPLES}]
    lines = "".join(f'\n    example("{traits}", "--options", keyword=value),' for traits in missing)
    assert not missing, f"add to EXAMPLES in {Path(__file__).name}:{lines}"
    assert all(one.command or one.program for one in EXAMPLES)


@pytest.mark.gate
@pytest.mark.thorough
@pytest.mark.parametrize("one", examples("command"))
def test_the_command_line_refuses_or_warns(command, said, task_files, tmp_path, one):
    if rule_of(one).harmless:
        code, _, err = command(f"{one.command} {TINY} --steps 1")
        assert code == 0 and [rule for text, rule in said.items() if text in err] == [rule_of(one)]
        return
    code, _, err = command(one.command)
    message, rule = err.removeprefix("mpitrain: ").removesuffix("\n"), rule_of(one)
    assert code == 2 and said.get(message) is rule, err
    assert message.startswith(flag(rule.blamed.option)) and "\n" not in message
    keywords = "|".join(OPTIONS.keys() - SIDES)
    assert not re.search(rf"[`{{}}]|\b({keywords})=", message)
    assert not [*tmp_path.glob("runs/[!.]*")]


@pytest.mark.thorough(except_for=["SCHEDULE-NO_PIPELINE"])
@pytest.mark.parametrize("one", examples("program"))
def test_a_trainer_refuses_or_warns(said, task_files, caplog, one):
    rule = rule_of(one)
    if rule.harmless:
        assert np.isfinite(np.frombuffer(trained(**one.program), np.float32)).all()
        (warning,) = (line for line in caplog.messages if "tokenizer.json" not in line)
        message = warning.removesuffix("; the training goes on")
    else:
        with pytest.raises(UsageError) as refusal:
            trained(**one.program)
        message = str(refusal.value)
    assert said.get(message) is rule, message
    assert not re.search(r"--\w|[`{}]|= ", message)
    if rule.blamed.words is None:
        assert message.startswith(f"{rule.blamed.option}=")


@pytest.mark.parametrize(
    ("traits", "to_a_command", "to_a_program"),
    [
        (
            "GRAPHS SHARDED_GRADIENTS",
            "--shard gradients: expected none or optimiser with --graphs",
            "shard='gradients': expected none or optimiser with graphs=True",
        ),
        (
            "PARTS NOT_REPRODUCIBLE",
            "--reproducible-parts 4: expected --reproducible with it",
            "reproducible_parts=4: expected reproducible=True with it",
        ),
    ],
)
def test_a_message_is_in_the_words_of_its_caller(command, traits, to_a_command, to_a_program):
    (one,) = (one for one in EXAMPLES if one.traits == traits)
    assert command(one.command)[2] == f"mpitrain: {to_a_command}\n"
    with pytest.raises(UsageError) as refusal:
        trained(**one.program)
    assert str(refusal.value) == to_a_program


def test_an_optimiser_of_a_program_is_refused_by_its_own_name():
    with pytest.raises(UsageError, match=r"^optimiser=Orthogonal: .* since it needs whole matrices"):
        trained(optimiser=Orthogonal, mesh="tensor=2", ranks=2)


def test_the_docs_have_the_table_of_the_rules():
    page = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text()
    found = re.search(r"^\| option \| does not work with \|\n(\|.*\n)+", page, re.MULTILINE)
    rows = {}
    for rule in rules.RULES:
        rows.setdefault(rule.head.label, []).append(rule.other.label + " (*)" * rule.harmless)
    table = "| option | does not work with |\n| --- | --- |\n"
    table += "".join(f"| {head} | {'; '.join(others)} |\n" for head, others in rows.items())
    assert found and found[0] == table, f"replace the table in docs/reference/limits.md by this one:\n{table}"


# The range of each option.


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("clip", -1.0, "a number above 0, or 0 for no limit"),
        ("clip", math.nan, "a number above 0, or 0 for no limit"),
        ("lr", -0.1, "0 or more"),
        ("lr", math.nan, "0 or more"),
        ("lr", math.inf, "a finite number"),
        ("average", 1.0, "0 or more and less than 1"),
        ("average", math.nan, "0 or more and less than 1"),
        ("global_batch", 0, "1 or more"),
        ("microbatches", -1, "1 or more"),
        ("epochs", 0, "1 or more"),
        ("steps", -1, "1 or more"),
        ("seed", -1, "0 or more"),
        ("reproducible_parts", 0, "1 to 65536"),
    ],
)
def test_both_refuse_a_value_outside_its_range(command, name, value, expected):
    assert command(f"{flag(name)}={value}")[::2] == (2, f"mpitrain: {flag(name)} {value}: expected {expected}\n")
    with pytest.raises(UsageError) as refusal:
        trained(**{name: value})
    assert str(refusal.value) == f"{name}={value}: expected {expected}"


@pytest.mark.parametrize(
    ("name", "value"),
    [("precision", None), ("seed", None), ("average", None), ("clip", "1"), ("global_batch", 8.5), ("lr", None)],
)
def test_a_value_of_another_type_is_named(name, value):
    with pytest.raises((UsageError, TypeError), match=f"^{name}={value!r}: expected "):
        trained(**{name: value})


@pytest.mark.thorough
def test_a_clip_of_0_is_no_limit(command, tmp_path):
    assert trained(clip=0) == trained(clip=math.inf) == trained() != trained(clip=0.1)
    hashes = {}
    for name, clip in (("zero", "--clip 0"), ("none", ""), ("small", "--clip 0.1")):
        assert command(f"{TINY} --steps 3 --lr 0.5 --folder {name} {clip}")[::2] == (0, "")
        hashes[name] = json.loads((tmp_path / name / "summary.json").read_text())["parameters_sha256"]
    assert hashes["zero"] == hashes["none"] != hashes["small"]


# Values of other types.


def passing_on(*arguments, **options):
    return DataParallel(*arguments, **options)


HALVED = ParameterGroup("fc1", 0.5)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("odd", "usual"),
    [
        (
            {"global_batch": np.int64(4), "epochs": np.int32(2), "seed": np.uint8(3), "microbatches": np.int64(2)},
            {"global_batch": 4, "epochs": 2, "seed": 3, "microbatches": 2},
        ),
        ({"lr": np.float32(0.5), "average": np.float64(0.5), "clip": np.inf}, {"average": 0.5}),
        ({"lr": 0}, {"lr": lambda step, steps: 0.0}),
        ({"steps": 0, "average": 0, "epochs": 1.5, "slowdown": 0}, {}),
        ({"freeze": None, "decays": None, "mesh": "", "pipeline": None, "graphs": 0, "reproducible": None}, {}),
        ({"recompute": 1, "reproducible_parts": 8, "mesh": "pipeline=1"}, {}),
        ({"freeze": {"fc1"}}, {"freeze": "fc1"}),
        ({"groups": iter([HALVED])}, {"groups": [HALVED]}),
        ({"seed": (1, 2)}, {"seed": [1, 2]}),
        ({"global_batch": 1000}, {"global_batch": 32}),
        ({"microbatches": 9} | SAME_BITS, SAME_BITS),
        ({"strategy": with_ring(passing_on), "ranks": 3}, RING_OF_3),
    ],
)
def test_odd_values_mean_what_they_meant(odd, usual):
    assert trained(**odd) == trained(**usual)


@pytest.mark.parametrize(
    "lr", [lambda step, _: [0.1, 0.2][step], lambda step, _: {0: 0.1, 1: np.float32(0.2)}.get(step)]
)
def test_a_rate_may_be_known_only_for_the_steps_that_are_taken(tmp_path, lr):
    model = nn.Sequential(nn.Linear(2, 2))
    trainer = Trainer(SoloWorld(), model, CLASSES, SAMPLES, lr=lr, global_batch=8, steps=2)
    assert fit(trainer, tmp_path, progress="none")["steps"] == 2


def test_the_batch_of_a_published_model_is_not_guessed():
    assert train_options(f"{LLAMA} --microbatches 16".split()).config.microbatches == 16
