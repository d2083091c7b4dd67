"""What a resume may change, and how a refusal names what it may not: for the command line, and for `fit`."""

import re
import tomllib
from functools import partial

import numpy as np
import pytest
from stored_runs import files_in

from mpitrain import Trainer, fit, nn, virtual
from mpitrain.data import Features
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.models import CLASSES
from mpitrain.nn.container import descendants
from mpitrain.optim import SGD, AdamW, linear_decay
from mpitrain.parallel import ShardedOptimiser
from mpitrain.training.description.changes import changes, network_changes, stored, stored_network
from mpitrain.training.description.network import describe_network
from mpitrain.training.description.options import Options
from mpitrain.training.description.run import Description
from mpitrain.training.upgrade.migrations import migrate

POINTS = np.random.default_rng(0).uniform(-1, 1, (40, 2)).astype(np.float32)
LABELS = (POINTS[:, 0] > 0).astype(np.int64)
SAMPLES = Features("signs", 2, POINTS[8:], LABELS[8:], POINTS[:8], LABELS[:8])


def refusal(folder, was, now):
    return (
        f"{folder} holds another run: it was saved with {was}, found {now}; undo that change, or choose another folder"
    )


# The command line.


@pytest.fixture
def resumed(here, tmp_path):
    """Trains one step with some options, and a second one with others; gives what `here` does."""
    np.savez(tmp_path / "signs.npz", x=POINTS, y=LABELS)

    def run(before, after, by="--resume"):
        batch = "" if "--global-batch" in before else "--global-batch 8"
        start = f"--data signs.npz --hidden 4 4 {batch} --progress none --folder run --steps 1 {before}"
        assert here(*start.split())[::2] == (0, "")
        files = files_in(tmp_path / "run")
        code, out, err = here(*f"{by} run --steps 2 {after}".split())
        assert code == 0 or files_in(tmp_path / "run") == files
        return code, re.sub(r"\d+ virtual ranks, .*\n", "", out), err

    return run


@pytest.mark.thorough(except_for=["optimiser lion"])
@pytest.mark.parametrize(
    ("before", "after", "was"),
    [
        ("--average 0.9", "--average 0.5", None),
        ("", "--average 0.5", "--average 0.0"),
        ("--schedule cosine", "--schedule constant", None),
        ("--optimiser adamw", "--optimiser lion", None),
        ("--weight-decay 0.1", "--weight-decay 0.2", None),
        ("", "--hidden 4 5", "--hidden 4 4"),
        ("", "--global-batch 4", "--global-batch 8"),
        ("", "--nesterov", "no --nesterov"),
        ("", "--freeze fc1 fc2", "no --freeze"),
        ("", "--class-weights balanced", "no --class-weights"),
    ],
)
def test_the_command_line_names_the_flag_and_both_values(resumed, here, before, after, was):
    was = was or before
    assert resumed(before, after, by="--folder") == (2, "", f"mpitrain: {refusal('run', was, after)}\n")
    assert here("--resume", "run", *after.split())[::2] == (
        2,
        f"mpitrain: {after.split()[0]} cannot change when a run is resumed: it was saved with {was}, found {after}; "
        f"omit it, or start a new run\n",
    )


@pytest.mark.thorough
@pytest.mark.parametrize(
    "after",
    [
        "--epochs 7 --eval-every 3 --patience 4 --save-every 5 --keep 1",
        "--microbatches 2 --recompute",
        "--virtual 2 --mesh tensor=2",
        "--virtual 2 --shard optimiser --algorithm ring --bucket-bytes 64",
        "--virtual 2 --strategy local",
    ],
)
def test_the_command_line_may_change_how_a_run_computes_and_how_long(resumed, after):
    assert resumed("", after) == (0, "run continues at step 1 of 2\n", "")


@pytest.mark.thorough
def test_the_command_line_may_repeat_what_a_run_has(resumed):
    again = "--seed 0 --hidden 4 4 --average 0"
    assert resumed("", again, by="--folder") == (0, "run continues at step 1 of 2\n", "")


@pytest.mark.thorough
def test_the_command_line_warns_of_another_rate(resumed):
    code, _, err = resumed("--lr 0.5", "--lr 0.25")
    assert code == 0 and "--lr 0.5 has changed to --lr 0.25; the run continues with that" in err


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("before", "ranks", "left"),
    [
        ("--virtual 3 --slow 2:4", 2, None),
        ("--virtual 3 --slow 1:2.0,2:4.0", 2, "1:2.0"),
        ("--virtual 3 --mesh data=3", 2, None),
        ("--virtual 4 --mesh data=2,tensor=2", 2, "tensor=2"),
        ("--virtual 2 --mesh data=1,pipeline=2", 4, "pipeline=2"),
    ],
)
def test_a_stored_option_gives_way_to_other_ranks(resumed, tmp_path, before, ranks, left):
    flag, value = before.split()[2:]
    what = "is dropped" if left is None else f"becomes {flag} {left}"
    note = f"{flag} {value} of the run {what}: the new ranks do not go with it\n"
    assert resumed(before, f"--virtual {ranks}") == (0, f"{note}run continues at step 1 of 2\n", "")
    assert tomllib.loads((tmp_path / "run/config.toml").read_text()).get(flag[2:]) == left


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("before", "after", "blamed"),
    [
        ("--virtual 3 --slow 2:4", "--virtual 2 --slow 2:5", "--slow 2:5: expected ranks below 2"),
        ("--virtual 3 --mesh data=3", "--virtual 2 --mesh data=4", "--mesh data=4: expected "),
    ],
)
def test_what_is_typed_anew_does_not_give_way(resumed, before, after, blamed):
    code, _, err = resumed(before, after)
    assert code == 2 and err.startswith(f"mpitrain: {blamed}")


@pytest.mark.thorough
def test_a_batch_beyond_all_samples_may_be_typed_again(resumed):
    assert resumed("--global-batch=5000", "--global-batch 5000", "--folder")[0] == 0


def test_no_clipping_of_format_7_is_that_of_today():
    manifest = migrate({"format": 7, "configuration": 'data = "fashion"\nclip = inf\n'})
    for clip in (np.inf, 0):
        options = Options(data="fashion", clip=clip)
        assert not list(changes(manifest["description"], stored(Description(options=options), options)))


# Programs.


class Shift(nn.Layer):
    """It keeps its argument under that name."""

    def __init__(self, by=1.0):
        self.by = by

    def forward(self, x, call):
        return x + self.by, None

    def backward_input(self, context, dy):
        return dy


class Renamed(Shift):
    """It keeps its argument under another name."""

    def __init__(self, halves):
        self.distance = self.by = halves / 2


class Configured(Shift):
    """It keeps a part of its argument."""

    def __init__(self, config):
        self.config, self.by = config, config["by"]


class Open(Shift):
    """Its constructor names no argument."""

    def __init__(self, *numbers):
        self.far = self.by = numbers[0]


class Spare(Shift):
    """Only a shape shows its argument."""

    def __init__(self, shapes):
        self.by, self._shapes = 0.0, shapes

    def buffers(self):
        return tuple(nn.Buffer(name, shape, 0.0) for name, shape in self._shapes.items())


def network(middle=None, name="middle"):
    return nn.Sequential(fc1=nn.Linear(2, 4), **{name: middle or nn.ReLU()}, fc2=nn.Linear(4, 2))


def trained(folder, steps, model=network, ranks=1, task=CLASSES, **options):
    """Train, or continue, until step `steps`. Return the summary."""

    def program(world):
        keywords = {"lr": 0.5, "global_batch": 8, "epochs": 4, "steps": steps} | options
        return fit(Trainer(world, model(), task, SAMPLES, **keywords), folder, progress="none")

    return program(SoloWorld()) if ranks == 1 else virtual.run(program, ranks).results[0]


def around(layer, *arguments):
    return {"model": lambda: network(nn.Sequential(inner=layer(*arguments)))}


INNER = "layer middle.inner"


@pytest.mark.gate
@pytest.mark.thorough(except_for=["Tanh as layer middle.inner"])
@pytest.mark.parametrize(
    ("before", "after", "was", "now"),
    [
        ({"average": 0.9}, {"average": 0.5}, "average=0.9", "average=0.5"),
        ({}, {"average": 0.5}, "average=0.0", "average=0.5"),
        ({}, {"seed": 1}, "seed=0", "seed=1"),
        ({}, {"precision": "fp64"}, "precision='fp32'", "precision='fp64'"),
        ({}, {"decays": "weights"}, "decays='all'", "decays='weights'"),
        ({}, {"optimiser": AdamW}, "SGD as the optimiser", "AdamW as the optimiser"),
        (
            {"optimiser": AdamW},
            {"optimiser": partial(AdamW, betas=(0.9, 0.95))},
            "betas=(0.9, 0.999) in the optimiser",
            "betas=(0.9, 0.95) in the optimiser",
        ),
        (
            {},
            {"model": partial(network, name="relu")},
            "layers=('fc1', 'middle', 'fc2') in the model",
            "layers=('fc1', 'relu', 'fc2') in the model",
        ),
        (around(nn.Tanh), around(nn.Sigmoid), f"Tanh as {INNER}", f"Sigmoid as {INNER}"),
        (around(nn.Dropout, 0.5), around(nn.Dropout, 0.1), f"p=0.5 in {INNER}", f"p=0.1 in {INNER}"),
        (around(Shift, 1), around(Shift, 2), f"by=1 in {INNER}", f"by=2 in {INNER}"),
        (around(Configured, {"by": 1}), around(Configured, {"by": 2}), f"by=1 in {INNER}", f"by=2 in {INNER}"),
        (around(Open, 1), around(Open, 2), f"far=1 in {INNER}", f"far=2 in {INNER}"),
        ({}, {"task": CLASSES.with_class_weights([1, 9])}, "no class weights", "class weights"),
        (around(Renamed, 1), around(Renamed, 3), f"distance=0.5 in {INNER}", f"distance=1.5 in {INNER}"),
        (
            around(Spare, {"count": (2, 3)}),
            around(Spare, {"count": (3, 2)}),
            f"count of shape (2, 3) in {INNER}",
            f"count of shape (3, 2) in {INNER}",
        ),
        (around(Spare, {}), around(Spare, {"count": (1,)}), f"no count in {INNER}", f"count of shape (1,) in {INNER}"),
    ],
)
def test_fit_names_the_field_and_both_values(tmp_path, before, after, was, now):
    trained(tmp_path, 1, **before)
    files = files_in(tmp_path)
    with pytest.raises(UsageError) as refused:
        trained(tmp_path, 2, **after)
    assert str(refused.value) == refusal(tmp_path, was, now)
    assert files_in(tmp_path) == files


def test_a_schedule_is_called_once_for_each_step_that_is_taken(tmp_path):
    calls = []

    def rate(step, steps):
        calls.append((step, steps))
        return 0.5

    trained(tmp_path, 2, lr=rate)
    trained(tmp_path, 3, lr=rate)
    assert calls == [(0, 16), (1, 16), (2, 16)]


@pytest.mark.thorough
@pytest.mark.parametrize(("before", "after"), [(1.0, None), (None, 0.01), (1.0, 0.01)])
def test_another_clip_is_taken_with_a_warning(tmp_path, capsys, before, after):
    hashes = set()
    for name, clip in (("same", before), ("other", after)):
        trained(tmp_path / name, 1, clip=before, lr=5.0)
        hashes.add(trained(tmp_path / name, 2, clip=clip, lr=5.0)["parameters_sha256"])
    assert f"clip={before} has changed to clip={after}; the run continues with that" in capsys.readouterr().err
    assert len(hashes) == 2


def test_a_function_in_the_place_of_a_number_is_noticed(tmp_path):
    trained(tmp_path, 1)
    with pytest.raises(UsageError, match=r"lr=0\.5 has changed to a function as lr"):
        trained(tmp_path, 1, lr=lambda step, steps: 0.1)


def test_a_schedule_of_one_argument_is_refused_at_once(tmp_path):
    with pytest.raises(TypeError, match="lr: expected a function of two arguments"):
        trained(tmp_path, 1, lr=lambda step: 0.1)


@pytest.mark.parametrize("options", [{"global_batch": 1e6}, {"global_batch": np.inf}, {"seed": np.array([1, 2])}])
def test_unusual_numbers_of_a_release_train_and_resume(tmp_path, options):
    trained(tmp_path, 1, **options)
    assert trained(tmp_path, 2, **options)["resumed_at"] == 1


def test_a_schedule_may_be_another_function_and_follow_more_epochs(tmp_path, capsys):
    trained(tmp_path, 1, lr=partial(linear_decay, 0.5))
    assert trained(tmp_path, 2, lr=lambda step, steps: linear_decay(0.5, step, steps))["resumed_at"] == 1
    assert capsys.readouterr().err == ""
    assert trained(tmp_path, 3, lr=partial(linear_decay, 0.5), epochs=9)["resumed_at"] == 2


@pytest.mark.parametrize(
    ("layer", "arguments", "changed"),
    [
        (nn.Attention, (8, 2), {"causal": True, "rotary": 100.0, "bias": False, "key_heads": 1, "head_width": 2}),
        (nn.Attention, (8, 2), {"rotary": nn.Rotary([1]), "out_bias": False, "window": 3, "scale": 1, "cap": 9.0}),
        (partial(nn.Attention, rotary=nn.Rotary([1])), (8, 2), {"rotary": nn.Rotary([2]), "dropout": 0.1}),
        (partial(nn.Attention, norm=nn.RMSNorm), (8, 2), {"norm": partial(nn.RMSNorm, eps=1), "norm_all_heads": True}),
        (nn.AveragePool1d, (3,), {"stride": 1, "padding": 1}),
        (nn.BatchNorm, (4,), {"epsilon": 0.1, "momentum": 0.5}),
        (nn.Conv1d, (2, 4, 3), {"stride": 2, "padding": 1, "dilation": 2, "groups": 2, "bias": False}),
        (nn.Conv2d, (2, 4, 3), {"stride": 2, "padding": 1, "dilation": 2, "groups": 2, "bias": False}),
        (partial(nn.ConvTranspose2d, stride=2), (2, 4, 3), {"stride": 3, "padding": 1, "output_padding": 1}),
        (nn.Embedding, (9, 4), {"padding": 0}),
        (nn.GroupNorm, (2, 4), {"eps": 0.1}),
        (nn.LSTM, (2, 4), {"last": True}),
        (nn.LayerNorm, (4,), {"eps": 0.1, "bias": False}),
        (nn.Linear, (4, 4), {"bias": False, "transposed": True, "activation": "relu"}),
        (nn.MaxPool2d, (3,), {"stride": 1, "padding": 1}),
        (nn.MixtureOfExperts, (4, 8, 3), {"per_token": 1, "balance": 0.5, "activation": "relu"}),
    ],
)
def test_every_argument_that_changes_what_a_layer_computes_is_noticed(layer, arguments, changed):
    def described(**keywords):
        return stored_network(describe_network(layer(*arguments, **keywords)))

    assert not [*network_changes(described(), described())]
    unnoticed = [
        name for name, value in changed.items() if not [*network_changes(described(), described(**{name: value}))]
    ]
    assert unnoticed == []


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({}, {"epochs": 9, "microbatches": 2, "recompute": True}),
        ({}, {"ranks": 2, "mesh": "tensor=2"}),
        ({}, {"ranks": 3, "strategy": ShardedOptimiser}),
        ({"ranks": 4, "mesh": "data=2,pipeline=2", "slowdown": 2}, {}),
        ({}, {"clip": 0, "optimiser": partial(SGD, momentum=0.9)}),
    ],
)
def test_fit_may_change_how_a_run_computes_and_how_long(tmp_path, capsys, before, after):
    trained(tmp_path / "run", 1, **before)
    summary = trained(tmp_path / "run", 4, **after)
    assert summary["resumed_at"] == 1 and "changed" not in capsys.readouterr().err
    assert summary["test_loss"] == pytest.approx(trained(tmp_path / "straight", 4)["test_loss"], rel=1e-5)


@pytest.mark.thorough
@pytest.mark.parametrize("middle", [nn.ReLU, Shift, partial(Renamed, 1)], ids=["ours", "own", "renamed"])
def test_layers_may_gain_and_lose_attributes(tmp_path, capsys, middle):
    def model(**attributes):
        made = network(middle())
        for _, layer in descendants(made):
            vars(layer).update(attributes)
        return made

    for steps, attributes in enumerate(({}, {"verbose": False}, {}), 1):
        summary = trained(tmp_path / "run", steps, partial(model, **attributes))
    assert summary["resumed_at"] == 2 and capsys.readouterr().err == ""
    assert summary["parameters_sha256"] == trained(tmp_path / "straight", 3, model)["parameters_sha256"]


def test_an_attribute_that_is_no_argument_may_have_any_value(tmp_path):
    def model(calls):
        made = network(Shift())
        made.layers["fc1"].calls = made.layers["middle"].calls = calls
        return made

    trained(tmp_path, 1, partial(model, 0))
    assert trained(tmp_path, 2, partial(model, 7))["resumed_at"] == 1


def test_a_constructor_may_gain_an_argument(tmp_path):
    class Later(Shift):
        def __init__(self, by=1.0, verbose=False):
            self.by, self.verbose = by, verbose

    Later.__name__ = "Shift"
    trained(tmp_path, 1, **around(Shift))
    assert trained(tmp_path, 2, **around(Later))["resumed_at"] == 1


@pytest.mark.gate
@pytest.mark.thorough
def test_a_program_does_not_continue_a_run_of_the_command_line(resumed):
    assert resumed("", "")[0] == 0
    with pytest.raises(UsageError) as refused:
        trained("run", 3)
    assert str(refused.value) == refusal("run", "the options of the command line", "the options of a program")
