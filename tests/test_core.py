"""Imports form no circle, the core works without what is optional, and the manual shows the default command's path."""

import ast
import json
import shutil
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from deadlines import LIMIT

from mpitrain.cli.early_start import NOT_SENT
from mpitrain.training.loop.float_errors import ON_BEHALF

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/explanation/architecture.md").read_text(encoding="utf-8")
SEARCHES = """
    nn.object_search parallel.undeclared_state training.checks.same_outputs training.checks.trial
    training.loop.edits training.loop.resumed_objects training.loop.sample_arrays training.loop.set_by_callbacks
    training.loop.stream_state training.loop.unnamed
"""
OPTIONAL = f"""
    {SEARCHES}
    analysis.scaling collectives.formats data.parsing data.readers data.text engines.communicator inference jax keras
    launch.survive models.cnn models.decoding models.gpt models.published.model models.resnet models.unet
    nn.layers.experts nn.layers.recurrent nn.torch_export ops.emulated optim.lamb optim.lars optim.lbfgs optim.muon
    parallel.compressors parallel.expert parallel.planning parallel.sequence parallel.tensor programs tools torch
    training.command.pretrained training.survive
""".split()
SHORT = ("--steps", "3", "--progress", "none")


def output(launch, ranks, *arguments, **environment):
    job = launch(ranks, *arguments, **environment)
    out, errors = job.communicate(timeout=LIMIT)
    assert job.returncode == 0, errors[-3000:]
    return out


@pytest.fixture
def core(tmp_path, launch):
    """Runs a command with a copy of the package that lacks what is optional; gives its output."""
    package = tmp_path / "mpitrain"  # in the working directory, so it comes first
    shutil.copytree(ROOT / "mpitrain", package, ignore=shutil.ignore_patterns("kernels"))
    shutil.copytree(ROOT / "kernels", package / "kernels")
    for name in OPTIONAL:
        path = package.joinpath(*name.split("."))
        shutil.rmtree(path) if path.is_dir() else path.with_suffix(".py").unlink()
    # An editable installation would find the modules that are missing here in the checkout.
    (tmp_path / "core.py").write_text(
        "import runpy, sys\n"
        "sys.meta_path[:] = [one for one in sys.meta_path if 'editable' not in one.__module__]\n"
        "runpy.run_module('mpitrain', run_name='__main__')\n"
    )
    return lambda ranks, *arguments: output(launch, ranks, "core.py", *arguments)


def weights_of(folder):
    return (folder / "weights.safetensors").read_bytes()


@pytest.mark.thorough
def test_the_core_alone_trains_on_a_mesh_resumes_and_gossips(core, launch, tmp_path):
    mesh = ("--mesh", "data=2,pipeline=2", "--progress", "none", "--epochs", "1")
    core(4, *mesh, "--folder", "alone")
    core(4, "--resume", "alone", "--epochs", "2")
    core(3, "--strategy", "gossip", *SHORT, "--folder", "gossip")
    shutil.rmtree(tmp_path / "mpitrain")
    output(launch, 4, "-m", "mpitrain", *mesh, "--folder", "whole")
    output(launch, 4, "-m", "mpitrain", "--resume", "whole", "--epochs", "2")
    assert weights_of(tmp_path / "alone") == weights_of(tmp_path / "whole")
    assert json.loads((tmp_path / "gossip" / "summary.json").read_text())["strategy"] == "CorrectedGossip"


@pytest.mark.thorough
def test_the_core_alone_proves_draws_prices_and_writes_a_job_script(core):
    assert "ring" in core(0, "prove", "allreduce", "--algorithm", "ring", "--ranks", "5")
    assert "rank" in core(0, "draw", "allreduce", "--algorithm", "ring", "--ranks", "3")
    assert "ring" in core(0, "price", "--ranks", "8")
    assert "#SBATCH" in core(0, "submit", "--nodes", "2", "--dry-run")
    with pytest.raises(AssertionError, match=r"mpitrain\.tools"):
        core(0, "doctor")


MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in (ROOT / "mpitrain").rglob("*.py")
}


def imports_in(node):
    """Yield the modules of ours that some code imports when it runs, also within its functions."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.ImportFrom):
            names = (f"{child.module}.{alias.name}" for alias in child.names)
            yield from (name if name in MODULES else child.module for name in names)
        elif not (isinstance(child, ast.If) and getattr(child.test, "id", "") == "TYPE_CHECKING"):
            yield from imports_in(child)


def test_no_files_import_each_other_in_a_circle():
    imports = {name: set(imports_in(ast.parse(path.read_bytes()))) & MODULES.keys() for name, path in MODULES.items()}
    # As in mpi4py, a communicator's methods make its own subclasses.
    imports["mpitrain.programs.mpi.communicators"].remove("mpitrain.programs.mpi.topologies")
    TopologicalSorter({name: others - {name} for name, others in imports.items()}).prepare()  # CycleError names one


def test_what_is_named_in_strings_exists():
    assert [name for name in ON_BEHALF if name.startswith("mpitrain") and name not in MODULES] == []
    assert [folder for folder in NOT_SENT if not (ROOT / "mpitrain" / folder).is_dir()] == []


def test_names_that_are_loaded_on_use_are_those_that_type_checkers_see():
    files = [path for path in (ROOT / "mpitrain").rglob("*.py") if "\noffer_lazily(" in path.read_text("utf-8")]
    assert files
    for path in files:
        body = ast.parse(path.read_bytes()).body
        (call,) = (one.value for one in body if ast.unparse(one).startswith("offer_lazily("))
        homes = ast.literal_eval(call.args[1])
        offered = {(f"mpitrain.{home}", name) for home, names in homes.items() for name in names.split()}
        imports = (line for one in body if isinstance(one, ast.If) for line in one.body)
        assert offered <= {(line.module, alias.name) for line in imports for alias in line.names}, path


FOLLOW = """
import json, runpy, sys

def name_of(frame):
    return [frame.f_code.co_filename.rpartition("/mpitrain/")[2], frame.f_code.co_qualname]

def note(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "_proceed":
        calls = []
        while frame:
            if (frame.f_globals.get("__package__") or "").startswith("mpitrain"):
                calls.insert(0, name_of(frame))
            frame = frame.f_back
        if any(name == "BucketedStrategy.finished" for _, name in calls):
            found.append(calls)
            at_first_step.update(sys.modules)
            sys.setprofile(None)

found, at_first_step = [], set()
sys.setprofile(note)
try:
    runpy.run_module("mpitrain", run_name="__main__")
finally:
    loaded = [name for name in sys.modules if name.startswith("mpitrain")]
    print(json.dumps([found[0], loaded, [name for name in loaded if name not in at_first_step]]), flush=True)
"""


@pytest.mark.thorough
@pytest.mark.gate
def test_the_default_command_takes_the_path_of_the_manual_and_loads_nothing_optional(launch):
    calls, loaded, late = json.loads(output(launch, 2, "-c", FOLLOW, *SHORT, MPITRAIN_CHECK="0").splitlines()[-1])
    listed = PAGE.partition("## From the command to the bytes")[2].split("```")[1]
    assert calls == [line.split()[:2] for line in listed.splitlines()[1:]]
    assert len(calls) <= 28
    assert [name for name in loaded if f"{name}.".startswith(tuple(f"mpitrain.{one}." for one in OPTIONAL))] == []
    assert len(loaded) <= 495
    assert late == []  # the installation may change while a run trains


def test_a_function_that_is_loaded_on_use_is_not_hidden_by_its_module(launch):
    code = "import mpitrain.models.gpt, mpitrain.models; print(type(mpitrain.models.gpt).__name__)"
    assert output(launch, 0, "-c", code).strip() == "function"


PROGRAM = """
import sys
import numpy as np
import mpitrain
from mpitrain import data, models, nn

class Counting(nn.Module):
    def __init__(self):
        self.linear = nn.Linear(2, 2)
        self.seen = np.zeros(2, np.float32)

    def __call__(self, x):
        return self.linear(x) + self.seen

class Noting(mpitrain.callbacks.Callback):
    def after_step(self, run, *_):
        at_first_step.extend([] if at_first_step else sys.modules)
        run.trainer.model.seen = run.trainer.model.seen + 1

at_first_step = []
rows = [(np.float32([at, 1]), at % 2) for at in range(16)]
samples = data.from_dataset(rows[:12], rows[12:])
world = mpitrain.init()
trainer = mpitrain.Trainer(world, Counting(), models.CLASSES, samples, "sgd", lr=0.01, global_batch=4, epochs=4)
mpitrain.fit(trainer, "run", callbacks=[Noting()], progress="none")
print([name for name in sys.modules if name.startswith("mpitrain") and name not in at_first_step])
"""


@pytest.mark.thorough
def test_a_program_has_loaded_the_searches_of_its_objects_by_the_first_step(launch):
    assert output(launch, 0, "-c", PROGRAM).splitlines()[-1] == "[]"
