"""Pages tell the truth of today: what they show is what commands print, and whatever they tell people to type runs."""

import importlib
import json
import os
import re
import shlex
import subprocess
import sys
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, OutputChecker
from pathlib import Path

import h5py
import numpy as np
import pytest
from deadlines import LIMIT
from own_files import HEADER, plants, write_photos, write_table
from published import write_data, write_model
from safetensors.numpy import load_file
from wrong_programs import RING, source

from mpitrain.cli import main
from mpitrain.collectives.load import algorithms_in

pytestmark = pytest.mark.docs

ROOT = Path(__file__).parents[1]
PAGES = {
    path.name: path.read_text(encoding="utf-8") for path in ROOT.glob("docs/*/*.md") if path.parent.name != "course"
}
PAGES["README"] = (ROOT / "README.md").read_text(encoding="utf-8")
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)

SAME = re.compile(r"(python -m )?mpitrain (draw|exec --virtual|export-schedule|mesh|price|prove|scale) ")
"""Commands that print the same on every machine."""


def shown():
    """Such commands, the file of one's own and the exports that stand above them, and what they print."""
    for name, page in PAGES.items():
        head, own, exports = "", source(RING), ()
        for kind, block in BLOCK.findall(page):
            if kind == "python" and "@collective" in block:
                head = head or block.partition("@collective")[0]
                own = block if block.startswith(head) else head + block
            for example in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                command, _, output = example.partition("\n")
                if SAME.match(command):
                    marks = [pytest.mark.gate] * ("--ranks 65536" not in command)  # which takes a minute
                    yield pytest.param((*exports, command), own, output, id=f"{name}: {command}", marks=marks)
                    exports += (command,) * (" export-schedule " in command)


@pytest.mark.parametrize(("commands", "own", "output"), list(shown()))
def test_what_is_shown_is_printed(tmp_path, monkeypatch, capsys, commands, own, output):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "100")
    Path("my_ring.py").write_text(own)
    Path("examples").symlink_to(ROOT / "examples")
    algorithms_in.cache_clear()
    for command in commands:
        with pytest.raises(SystemExit):
            main(shlex.split(command.partition("mpitrain ")[2]))
        printed = "".join(capsys.readouterr())
    assert OutputChecker().check_output(output, printed, ELLIPSIS | NORMALIZE_WHITESPACE), printed


# Commands, shortened, and each in a folder of its own; and the programs in examples/.

SHORTER = {
    r"mpitrain (run -n \w+ )?(checkpoint|doctor|explain|mesh|models|prove|price|draw|scale|report|teach)\b": "",
    r"mpitrain (run -n \w+ )?(data|eval|predict|synthesise) ": "",
    "--help": "",
    "gallery": "-n 3",
    "submit": "--dry-run",
    "bench step": "--steps 1",
    "bench memory": "",
    "bench": "--rounds 2",
    "calibrate": "--nbytes 1K,64K --rounds 3",
    "tune": "--nbytes 1K --rounds 2",
    "generate": "--nbytes 10",
    "": "--steps 2",
}
"""What follows a command in which this stands, so that it takes seconds: the first that fits."""

WORDS = {
    "N": "2", "RUN": "$(ls -d runs/*)", "65536": "1024", "COLLECTIVE": "allreduce", "NAME": "ring",
    "RANKS": "4", "FILE": "my_ring.py", "PATH": "disc.npz",
}  # fmt: skip
"""What stands in the place of some words. Of alternatives, as in mlp|cnn, the first is taken."""

LEFT_OUT = (
    r"circle\.py|ddp\.py|stencil\.py|cuda|--size small|run -n 2 doctor --report|"
    r"--torch|--hosts|calibration\.\w+|autopsy|survive|images\.npy|new/|submissions|teach check|"
    r"bench COLLECTIVE|run -n \w+ examples|examples/ring|job\.py|program\.py|my_tree|trace\.json|calls$|runs/2|"
    r"--model \w+[\w-]*/|--model NAME|--layout (transformers|peft)|damaged\.toml|FILE\.xml|"
    r"eval runs/weighted|runs/\*\.nc|waves|RUN --data PATH|openmpi FILE|sbatch|exec benchmarks/|[^-]--\w+$"
)
"""Commands that need a GPU, quiet cores, or files that only other tests have; and parts of commands."""


def commands():
    """Lines of blocks, and text between backticks if it has arguments; but for those whose output is compared."""
    compared = {example.values[0][-1] for example in shown()}
    for page in PAGES.values():
        lines = [line for kind, block in BLOCK.findall(page) if not kind for line in block.splitlines()]
        for paragraph in BLOCK.sub("", page).split("\n\n"):
            lines += re.findall(r"`([^`]+)`", paragraph)
        for line in lines:
            command = " ".join(line.removeprefix("$ ").partition("  #")[0].split())
            whole = re.match(r"(mpirun -n \w+ )?python -m mpitrain|(mpirun -n \w+ )?mpitrain [a-z]+ \S", command)
            if whole and command not in compared and not re.search(LEFT_OUT, command):
                yield command


def shell(command, folder, seconds=LIMIT):
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    }  # fmt: skip
    done = subprocess.run(
        command, shell=True, cwd=folder, env=environment, text=True, errors="replace", capture_output=True,
        timeout=seconds,
    )  # fmt: skip
    assert done.returncode == 0 and "Traceback" not in done.stderr, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


ELSEWHERE = {"gan.py", "jax_training.py", "optuna_search.py", "pytorch_loop.py", "ring.py", "shallow_water.py"}
"""ring.py is a deadlock. The guide to simulations, tests/training and the frameworks' suites have the others."""


@pytest.mark.parametrize("command", dict.fromkeys(commands()))
def test_commands_of_the_pages(tmp_path, command):
    if "start" not in command:
        (tmp_path / "my_ring.py").write_text(source(RING))
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "my_torus.toml").write_text('topology = "torus"\nshape = [3, 3]\nalpha = 1e-6\nbeta = 1e-10\ngamma = 0')
    np.savez(tmp_path / "disc.npz", features=np.eye(50, 2, dtype="float32"), labels=np.arange(50) % 2)
    for name in ("plants.csv", "next_year.csv"):
        write_table(tmp_path / name, [HEADER, *plants()])
    if "lossy.toml" in command:
        page = PAGES["describe-an-interconnect.md"].partition("`lossy.toml`:")[2]
        (tmp_path / "lossy.toml").write_text(BLOCK.search(page)[2])
    if "fields.nc" in command:
        with h5py.File(tmp_path / "fields.nc", "w") as file:
            file["u"], file["v"] = np.random.default_rng(0).random((2, 20, 16, 16), np.float32)
    (tmp_path / "questions.txt").write_text("Why?\nWho?\n")
    if "photos/" in command:
        write_photos(tmp_path / "photos")
    if "RUN next_year" in command or "RUN --data next_year" in command:
        shell("python -m mpitrain --data plants.csv --target species --steps 1", tmp_path)
    elif "fit.csv" in command:
        write_table(tmp_path / "fit.csv", [["x", "target"], *([x, np.sin(x)] for x in np.linspace(0, 3, 50).tolist())])
        shell("python -m mpitrain --data fit.csv --steps 1", tmp_path)
    elif "RUN" in command:
        shell("python -m mpitrain --model gpt --steps 1", tmp_path)
    more = next(more for words, more in SHORTER.items() if re.search(words, command))
    more = "" if more.partition(" ")[0] in command.split() else more
    assert shell(" ".join([*(WORDS.get(word, word.partition("|")[0]) for word in command.split()), more]), tmp_path)


PROMISED = {
    "gated_layer.py": (r"f1 has not improved in 5 evaluations.*F1 of the best weights: ([\d.]+)", 0.9, 1),
    "cart_pole.py": (r"the pole stays up for (\d+) of 200 ticks", 196, 200),
    "knowledge_graph.py": (r"hits@10: ([\d.]+)%; by chance: 1.7%", 85, 100),
    "heat_surrogate.py": (r"error of the surrogate: ([\d.]+)%", 0, 3),
    "vae.py": (r"negative ELBO: ([\d.]+) nats, of which KL: [67]\.", 11.4, 12.4),
    "two_towers.py": (r"recall@1 among 500 items: ([\d.]+)%; loss: (1\.9|2\.0)", 72, 75),
    "fourier_operator.py": (r"relative error on a grid four times as fine: ([\d.]+)%", 0, 2),
    "graph_network.py": (r"nodes of new graphs that are judged rightly: ([\d.]+)%", 99.5, 100),
    "molecules.py": (r"forces of new molecules, RMSE over the standard deviation: ([\d.]+)%", 0, 10),
    "heat_physics.py": (r"after adam: 0\.[2-9].*after lbfgs: ([\d.]+)%", 0, 0.1),
}
"""What the examples of the library print, and between which numbers that lies."""

LONGER = {"heat_surrogate.py": 64, "molecules.py": 76}
"""The lines of those that compute their data from a physical model."""

IN_THE_GATE = ("gated_layer.py", "two_towers.py")


@pytest.mark.docs(one_in=2)
@pytest.mark.parametrize(
    ("launcher", "example"),
    [
        pytest.param(launcher, example, marks=[pytest.mark.gate] if launcher and example in IN_THE_GATE else [])
        for example in PROMISED
        for launcher in ("", "mpirun -n 3 ")
    ],
)
def test_the_examples_of_the_library_learn(tmp_path, launcher, example):
    pattern, least, most = PROMISED[example]
    printed = shell(f"{launcher}python {ROOT / 'examples' / example}", tmp_path)
    assert least <= float(re.search(pattern, printed, re.DOTALL)[1]) <= most


@pytest.mark.gate
@pytest.mark.parametrize("example", PROMISED)
def test_they_are_short_and_use_public_names(example):
    text = (ROOT / "examples" / example).read_text()
    assert len(text.splitlines()) <= LONGER.get(example, 60) and not re.search(r"\._[a-z]", text)
    used = [(module, names.split(", ")) for module, names in re.findall(r"from (mpitrain\S*) import (.*)", text)]
    for module, names in [*used, ("mpitrain", re.findall(r"\bmpitrain\.(\w+)\(", text))]:
        assert set(names) - {"nn"} <= set(importlib.import_module(module).__all__)


@pytest.mark.gate
def test_the_code_of_the_library_page_runs(tmp_path):
    uses = (
        "with mpitrain.init() as world:\n"
        "    trainer = mpitrain.Trainer(world, model, task, samples, lr=0.1, global_batch=64, freeze='encoder',\n"
        "                               groups=groups)\n"
        "    print(mpitrain.fit(trainer, 'b', callbacks=[StopWhenOverfitting()])['frozen_parameters'], 'frozen')\n"
        "    mpitrain.Trainer(world, nn.Linear(2, 1), mpitrain.models.NUMBERS, Sums(), lr=0.1, global_batch=9).step()\n"
        "print('right:', (classes == inside).mean() > 0.95)\n"
    )
    blocks = [
        block
        for kind, block in BLOCK.findall(PAGES["train-from-python.md"] + PAGES["rules-of-the-trainer.md"])
        if kind == "python"
    ]
    (tmp_path / "page.py").write_text("\n".join([*blocks, uses]))
    assert shell("python page.py", tmp_path).endswith("96 frozen\nright: True\n")


@pytest.mark.gate
@pytest.mark.parametrize("page", ["modules.md", "modules.md", "modules.md", "tutorial.md"])
def test_the_code_of_the_pages_on_modules_prints_what_they_say(tmp_path, page):
    code = "\n".join(block for kind, block in BLOCK.findall(PAGES[page]) if kind == "python")
    (tmp_path / "page.py").write_text(code)
    printed = shell("python page.py", tmp_path)
    said = re.findall(r"print\(.*\)  # (.*)", code)
    assert said and all(f"\n{line}\n" in f"\n{printed}" for line in said), printed


@pytest.mark.parametrize(
    ("number", "ranks", "changes"),
    [
        (0, 3, {}),
        (1, 3, {"[177] = 0": "[177, 1] = np.nan"}),
        (2, 1, {"points[177] = 0": "", "lr=0.1": "lr=1e4"}),
        (4, 3, {"np.sqrt((x * x).sum(axis=1, keepdims=True))": "x[:, 9]"}),
    ],
)
def test_the_guide_to_debugging_shows_what_is_printed(tmp_path, number, ranks, changes):
    blocks = BLOCK.findall(PAGES["debug-a-training.md"])
    program, branch = (block for kind, block in blocks if kind == "python")
    for old, new in changes.items():
        program = program.replace(old, new)
    (tmp_path / "model.py").write_text(program)
    printed = shell(f"! mpitrain run -n {ranks} model.py 2>&1 </dev/null", tmp_path).replace(f"{tmp_path}/", "")
    shown = [block for kind, block in blocks if not kind][number]
    assert OutputChecker().check_output(f"...{shown.strip()}...", printed, ELLIPSIS), printed
    if not changes:
        (tmp_path / "model.py").write_text(program.partition("mpitrain.fit")[0] + branch)
        assert shown.replace(", rank 2", "").removesuffix("; ...\n") in shell("! python model.py 2>&1", tmp_path)


def test_the_stencil_of_the_guide_is_learnt_on_a_split_field(tmp_path):
    program, command = re.search(
        r"`stencil.py`:\s+```python\n(.*?)```\s+```\n(.*?)```", PAGES["share-a-model-between-ranks.md"], re.DOTALL
    ).groups()
    (tmp_path / "stencil.py").write_text(program)
    shell(command, tmp_path)
    assert "space=4" in json.loads((tmp_path / "runs/stencil/summary.json").read_text())["mesh"]
    learnt = load_file(tmp_path / "runs/stencil/weights.safetensors")["mix.weight"]
    assert learnt.ravel().tolist() == pytest.approx([0.2, 0], abs=0.02)


def test_the_code_of_the_guide_to_inference_runs(tmp_path):
    """tests/against_torch has the other libraries."""
    write_data(tmp_path)
    fields = np.random.default_rng(0).random((40, 8, 8, 1), np.float32)
    np.savez(tmp_path / "fields.npz", images=fields, targets=fields + 1)
    np.save(tmp_path / "new.npy", fields)
    shell("mpitrain --model unet --data fields.npz --steps 2 --folder runs/fields", tmp_path)
    llama = write_model(tmp_path / "tiny", "llama")
    shell(f"mpitrain --model {llama} --data chats.jsonl --steps 1 --folder runs/chats", tmp_path)
    own = [block for kind, block in BLOCK.findall(PAGES["inference.md"]) if kind == "python"][:3]
    checks = "print(len(answers), np.allclose(results, np.load('results.npy')[:10], atol=1e-4))"
    (tmp_path / "page.py").write_text("\n".join([*own, checks]))
    assert shell("python page.py", tmp_path) == "2 True\n"


def test_the_guide_leads_to_a_forecast_that_beats_persistence(tmp_path):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    for kind, block in BLOCK.findall(PAGES["train-on-your-own-data.md"]):
        if kind == "python":
            (tmp_path / "page.py").write_text(block)
            shell("python page.py", tmp_path)
        for example in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, _, output = example.partition("\n")
            printed = shell(command.replace("run -n 4 ", ""), tmp_path, 3 * LIMIT)  # the same batches on one core
            own, found = (re.sub(r"\d\.\d+", "0", text) for text in (output, printed))
            assert OutputChecker().check_output(own, found, ELLIPSIS | NORMALIZE_WHITESPACE), printed
    for run, share in (("waves", 0.35), ("own-waves", 0.7)):
        for variable in json.loads((tmp_path / run / "summary.json").read_text())["details"]["forecast"]["variables"]:
            assert (np.array(variable["rmse"]) < share * np.array(variable["persistence"])).all(), (run, variable)


EXAMPLES = sorted({path.name for path in (ROOT / "examples").glob("*.py")} - ELSEWHERE - PROMISED.keys())


@pytest.mark.docs(one_in=2)
@pytest.mark.parametrize("launcher", ["", "mpirun -n 3 "])
@pytest.mark.parametrize("example", EXAMPLES)
def test_the_examples(tmp_path, launcher, example):
    if launcher and example == "virtual_ranks.py":
        pytest.skip("its ranks are virtual")
    assert shell(f"{launcher}python {ROOT / 'examples' / example}", tmp_path)
