"""Programs keep working: the names, parameters, commands and flags of every release, and its examples as they were."""

import inspect
import json
import subprocess
import sys
from pathlib import Path

import command_lines
import methods
import pytest
from deadlines import LIMIT
from python_names import broken_call, fault, find, parse_signature

HERE = Path(__file__).parent


def released(name):
    """Return the lines of all releases' lists of this name, each once."""
    lines = sorted({line for path in HERE.glob(f"*/{name}") for line in path.read_text().splitlines()})
    assert lines
    return lines


@pytest.mark.parametrize(
    "module",
    [
        pytest.param([], id="core"),
        pytest.param(["mpitrain.torch"], id="torch", marks=[pytest.mark.torch, pytest.mark.gate]),
        pytest.param(["mpitrain.keras"], id="keras", marks=pytest.mark.frameworks),
        pytest.param(["mpitrain.jax"], id="jax", marks=pytest.mark.frameworks),
    ],
)
def test_python_names_work(module, tmp_path):
    """In a process of its own, since some modules start MPI."""
    names = tmp_path / "names.txt"
    names.write_text("\n".join(released("names.txt")))
    command = sys.executable, HERE / "python_names.py", names, *module
    done = subprocess.run(command, text=True, capture_output=True, timeout=LIMIT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(done.stdout.split()[0]) > 0


@pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")  # its module may have moved
@pytest.mark.parametrize("line", released("records.txt"), ids=lambda line: line.split()[0])
def test_a_record_unpacks_as_it_did(line):
    """Programs write `loss, score = trainer.evaluate()`, which one more field would break."""
    name, *fields = line.split()
    kind = find(*name.split(":"))
    assert [*kind._fields] == fields, "make what is new an attribute of a subclass, as `Evaluation` does"
    assert [*tuple.__new__(kind, fields)] == fields


@pytest.mark.filterwarnings("ignore:.* is deprecated:DeprecationWarning")
@pytest.mark.parametrize("path", sorted(HERE.glob("*/methods.txt")), ids=lambda path: path.parent.name)
def test_methods_may_be_overridden_as_they_were(path):
    assert {line: why for line in path.read_text().splitlines() if (why := methods.override_fault(line))} == {}


def test_commands_and_flags_are_accepted():
    assert command_lines.missing(released("commands.txt"), command_lines.listing()) == []


@pytest.mark.thorough(except_for=["own_algorithm", "jax_training"])
@pytest.mark.parametrize(
    ("example", "arguments", "printed"),
    [
        ("own_algorithm.py", (), "ranks: 3, sum: [6. 6. 6. 6. 6.]"),
        ("own_loop.py", (), "step 400: loss 0.0"),
        ("own_network.py", (), "runs/disc"),
        ("own_strategy.py", ("--hidden", "8", "--steps", "11"), "accuracy"),
        ("paper_figure.py", ("ring,swing", "figure.svg"), "figure.svg"),
        ("virtual_ranks.py", (), "rank 3: crashed"),
        pytest.param("jax_training.py", (), "epoch 5", marks=pytest.mark.frameworks),
    ],
)
def test_the_examples_of_dc2c79a_run(launch, example, arguments, printed):
    job = launch(0 if example.startswith(("virtual", "paper")) else 3, HERE / "dc2c79a/examples" / example, *arguments)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert printed in out


@pytest.mark.thorough(except_for=["own_algorithm"])
@pytest.mark.parametrize(
    ("example", "ranks", "printed"), [("own_algorithm.py", 3, "there_and_back "), ("virtual_ranks.py", 0, "3: crashed")]
)
def test_the_examples_of_d70d923_run(launch, example, ranks, printed):
    job = launch(ranks, HERE / "d70d923/examples" / example)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert printed in out


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("example", "printed"),
    [
        ("gated_layer.py", "F1 of the best weights: 0.9"),
        ("cart_pole.py", "the pole stays up for"),
        ("heat_surrogate.py", "error of the surrogate"),
        ("knowledge_graph.py", "by chance: 1.7%"),
        ("own_network.py", "runs/disc"),
    ],
)
def test_the_examples_of_a2523c3_run(launch, example, printed):
    """Its other examples are those of dc2c79a, but for ring.py, which shows a deadlock."""
    job = launch(3, HERE / "a2523c3/examples" / example)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert printed in out


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("example", "printed"),
    [
        ("cart_pole.py", "the pole stays up for"),
        ("fourier_operator.py", "on a grid four times as fine"),
        ("gan.py", "mean distance from the circle"),
        ("graph_network.py", "judged rightly"),
        ("heat_physics.py", "against the closed form"),
        ("knowledge_graph.py", "by chance: 1.7%"),
        ("two_towers.py", "recall@1 among 500 items"),
        ("vae.py", "negative ELBO"),
    ],
)
def test_the_examples_of_931fe60_run(launch, example, printed):
    """These write only the forward. Its optuna_search.py needs Optuna, and its others are those of a2523c3."""
    job = launch(2, HERE / "931fe60/examples" / example)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert printed in out


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("example", "printed"), [("heat_physics.py", "after lbfgs: 0.0"), ("molecules.py", "forces of new molecules")]
)
def test_the_examples_of_3887757_run(launch, example, printed):
    """Its other programs that train are those of 931fe60, but for coupling/, which needs compilers."""
    job = launch(2, HERE / "3887757/examples" / example)
    out, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert printed in out


@pytest.mark.torch
def test_the_pytorch_loop_of_db81d23_learns(launch, tmp_path):
    """Its other examples are those of 3887757, but for one declaration in own_strategy.py. 0.7.0 has the same code."""
    job = launch(2, HERE / "db81d23/examples/pytorch_loop.py")
    _, err = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, err
    assert json.loads((tmp_path / "runs/spirals/summary.json").read_text())["test_accuracy"] > 0.9


# The guards themselves.


@pytest.mark.parametrize(
    "new", ["(a, b=1, *, c=2)", "(a=0, b=1, d=3, *, c=2, e=4)", "(a, b=1, c=2)", "(a, b=1, **others)"]
)
def test_a_signature_may_grow(new):
    assert broken_call(parse_signature("(a, b=..., *, c=...)"), parse_signature(new)) is None


@pytest.mark.parametrize(
    "new",
    [
        "(a, b=1)",  # one is gone
        "(x, b=1, *, c=2)",  # renamed
        "(a, b, *, c=2)",  # no longer optional
        "(a, b=1, *, c=2, d)",  # a new one must be given
        "(a, d=3, b=1, *, c=2)",  # moved
        "(a, *, b=1, c=2)",  # by name only
        "(a, /, b=1, *, c=2)",  # by position only
    ],
)
def test_a_signature_that_breaks_a_call_is_noticed(new):
    assert broken_call(parse_signature("(a, b=..., *, c=...)"), parse_signature(new))


@pytest.mark.parametrize("parameters", ["(self, x)", "(self, x, call, more)"])
def test_a_method_that_has_gained_or_lost_a_parameter_is_noticed(parameters):
    assert methods.override_fault("mpitrain.nn:Linear.forward(self, x, call)") is None
    assert methods.override_fault(f"mpitrain.nn:Linear.forward{parameters}")


def test_an_optional_parameter_breaks_an_override_too():
    assert methods.broken_override(parse_signature("(self, x)"), lambda self, x, more=None: None)


def test_any_number_of_arguments_stays_so():
    assert broken_call(parse_signature("(*layers)"), inspect.Signature())


@pytest.mark.parametrize(
    "line",
    ["mpitrain.gone", "mpitrain.nn:Gone", "mpitrain.nn:Layout.gone", "mpitrain.nn:Layout.of(network)"],
)
def test_a_name_that_is_gone_is_noticed(line):
    assert fault(line)


def test_the_models_of_the_releases_are_still_built_in():
    """--model takes any name now, so the list of choices cannot notice one that is gone."""
    from mpitrain.models import MODELS

    lines = [line for file in Path(__file__).parent.glob("*/commands.txt") for line in file.read_text().splitlines()]
    offered = {line.rpartition(" ")[2] for line in lines if line.startswith("train --model = ")}
    assert offered and offered <= MODELS.keys()


def test_a_flag_or_a_choice_that_is_gone_is_noticed():
    gone = ["gone", "train --gone", "train --optimiser = gone", "train --lr", "eval #2 = --run", "eval --run optional"]
    assert command_lines.missing([*gone, "train --lr = 0.1"], command_lines.listing()) == gone
