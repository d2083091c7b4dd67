"""What `pip install .` puts on another machine is whole, and what `make` installs for development is this folder."""

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from importlib import resources
from pathlib import Path

import pytest

pytestmark = pytest.mark.install
gate = pytest.mark.gate

ROOT = Path(__file__).parent.parent
INGREDIENTS = ["pyproject.toml", "setup.cfg", "setup.py", "README.md", "LICENSE", "mpitrain", "kernels", "docs"]


def install(folders, **environment):
    """A plain install in a folder of its own, by way of a source distribution, which must hold all that is needed.

    It is built from a copy, so that the clone stays free of build folders.
    """
    source, target = folders.mktemp("source"), folders.mktemp("installed")
    for name in INGREDIENTS:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        else:
            shutil.copy(ROOT / name, source)
    python(source, "-c", "from setuptools.build_meta import build_sdist; build_sdist('dist')")
    with tarfile.open(*source.glob("dist/*.tar.gz")) as archive:  # an install without a compiler would not miss these
        packed = {Path(name).name for name in archive.getnames() if "/kernels/native/" in name}
    assert packed >= {path.name for path in ROOT.glob("kernels/native/*.[ch]")}
    pip = ("-m", "pip", "install", "--no-deps", "--no-index", "--no-build-isolation", "--no-cache-dir")
    python(target, *pip, "--target", target, *source.glob("dist/*.tar.gz"), **environment)
    return target


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return install(tmp_path_factory, CC="no-such-compiler")


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    return install(tmp_path_factory, CFLAGS="-Ofast -ffast-math")  # as a cluster's modules may set them


def python(folder, *arguments, **environment):
    """What Python prints, run in a folder from which this clone is not found by chance."""
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=os.environ | environment, capture_output=True, text=True, check=True)


WHERE = "import mpitrain, mpitrain.kernels; print(mpitrain.__file__); print(mpitrain.kernels.__file__)"


@gate
def test_plain_install_stands_alone(installed, tmp_path):
    where = python(tmp_path, "-c", WHERE, PYTHONPATH=str(installed)).stdout.split()
    assert where == [f"{installed}/mpitrain/__init__.py", f"{installed}/mpitrain/kernels/__init__.py"]


@gate
def test_plain_install_has_every_file(installed):
    """The same modules, CUDA sources, images and tables as the clone: nothing forgotten in setup.cfg."""
    kinds = ("*.py", "*.cu", "*.cuh", "*.h", "*.gz", "*.csv", "*.toml", "*.js", "*.css", "py.typed")

    def files(folder):
        return {path.relative_to(folder) for kind in kinds for path in folder.rglob(kind)}

    kernels = {Path("kernels") / path for path in files(ROOT / "kernels") if path.parts[0] != "native"}
    course = {path.relative_to(ROOT / "docs") for path in (ROOT / "docs/course").glob("[1-9]*/my_*.py")}
    assert files(installed / "mpitrain") == files(ROOT / "mpitrain") | kernels | course | {Path("course/__init__.py")}
    assert (
        len(list((installed / "mpitrain/course").glob("*/lesson.ipynb"))) == len({one.parent for one in course}) == 12
    )
    assert [path for path in kernels if path.suffix == ".cu"]
    assert [path for path in files(installed / "mpitrain") if path.suffix == ".gz"]


@gate
def test_plain_install_has_the_licences(installed):
    """Ours, and the embedded images' own, whose terms are that it travels with them."""
    assert "Zalando" in (installed / "mpitrain" / "data" / "fashion6k" / "LICENSE").read_text()
    assert list(installed.glob("mpitrain-*.dist-info/**/LICENSE"))


@gate
def test_plain_install_runs(installed, tmp_path):
    done = python(tmp_path, "-m", "mpitrain", "train", "--help", PYTHONPATH=str(installed), NO_COLOR="1")
    assert "--epochs" in done.stdout


def test_plain_install_has_the_compiled_kernels_for_every_python(compiled, tmp_path):
    assert "Tag: cp311-abi3-" in next(compiled.glob("mpitrain-*.dist-info/WHEEL")).read_text()
    where = "import mpitrain.base.native as n; print(n.extension().__file__, n.kernel_path().name)"
    file, path = python(tmp_path, "-c", where, PYTHONPATH=str(compiled), MPITRAIN_KERNELS="auto").stdout.split()
    assert file == f"{compiled}/mpitrain/kernels/_native.abi3.so" and path != "numpy"


SIGMOID = """
import numpy as np
from mpitrain.nn import Call, Sigmoid
print(Sigmoid().forward(np.float32([1]), Call(False))[0][0], np.float32(1e-30) * np.float32(1e-10) > 0)
"""


def test_fast_math_in_cflags_changes_no_number(compiled, tmp_path):
    done = python(tmp_path, "-c", SIGMOID, PYTHONPATH=str(compiled), MPITRAIN_KERNELS="portable")
    sigmoid, keeps_subnormals = done.stdout.split()
    assert float(sigmoid) == pytest.approx(0.7310586) and keeps_subnormals == "True"


@gate
def test_without_a_compiler_it_installs_and_trains_and_says_what_is_lost(installed, tmp_path):
    target = shutil.copytree(installed, tmp_path / "installed")
    # With -S the clone, which is installed for development, cannot lend its extension.
    found = {"PYTHONPATH": f"{target}:{sysconfig.get_path('purelib')}", "COLUMNS": "200", "MPITRAIN_KERNELS": ""}
    done = python(tmp_path, "-S", "-m", "mpitrain", "--steps", "2", **found)
    why = "the kernels are not compiled, since the compiler no-such-compiler was not found"
    assert f"numpy ({why}: steps take" in " ".join(done.stdout.replace("│", "").split())
    assert done.stderr.count(f"{why}, so NumPy computes") == 1
    assert "install or load gcc or clang, or set CC to one, then install mpitrain again" in done.stderr
    assert not python(tmp_path, "-S", "-m", "mpitrain", "--steps", "2", **found | {"MPITRAIN_KERNELS": "numpy"}).stderr
    (target / "mpitrain/kernels/_native.abi3.so").write_text("built for another machine")
    done = python(tmp_path, "-S", "-m", "mpitrain", "--steps", "2", **found)
    assert "numpy (the kernels do not load here: " in done.stdout


def build_in_place(folder, source, **environment):
    """Run setup.py on sources that are empty but for module.c. Return its record of a failure, or None."""
    (folder / "kernels/native").mkdir(parents=True, exist_ok=True)
    for name in ("threads", "executor", "wire", "calls", "bfloat16_tiles"):
        (folder / f"kernels/native/{name}.c").touch()
    (folder / "kernels/native/module.c").write_text(source)
    python(folder, ROOT / "setup.py", "build_ext", "--inplace", "--force", **environment)
    record = folder / "kernels/not_built.txt"
    assert record.exists() != (folder / "kernels/_native.abi3.so").exists()
    return record.read_text() if record.exists() else None


@gate
def test_a_failed_build_leaves_its_reason_and_no_older_extension(tmp_path):
    assert build_in_place(tmp_path, "") is None
    assert "module.c:1:2: error: #error too old" in build_in_place(tmp_path, "#error too old")
    assert "Python's headers are missing" in build_in_place(tmp_path, "#include <elsewhere/Python.h>")
    assert "-no-such-option" in build_in_place(tmp_path, "", CFLAGS="-no-such-option")
    assert "cannot find -lnowhere" in build_in_place(tmp_path, "", LDFLAGS="-lnowhere")
    assert "CC names no compiler" in build_in_place(tmp_path, "", CC="")
    for said, reason in (("No licence", 'said "No licence"'), ("Fehler: Python.h: fehlt", "headers are missing")):
        (tmp_path / "cc").write_text(f"echo '{said}' >&2; exit 1")
        assert reason in build_in_place(tmp_path, "", CC="sh cc")
    assert build_in_place(tmp_path, "") is None


@gate
def test_it_builds_where_only_one_compiler_can_run_at_a_time(tmp_path):
    assert build_in_place(tmp_path, "", CC=f"flock --nonblock {tmp_path}/lock gcc") is None


@gate
def test_a_compiler_without_the_instructions_for_bfloat16_builds_the_rest(tmp_path):
    shutil.copytree(ROOT / "kernels/native", tmp_path / "kernels/native", ignore=shutil.ignore_patterns("path_*"))
    (tmp_path / "immintrin.h").write_text("#error no such instructions")
    for name in ("threads", "executor", "wire", "calls"):
        (tmp_path / f"kernels/native/{name}.c").write_text("")
    assert build_in_place(tmp_path, "", CFLAGS="-I.") is None


FREE_THREADED = """
import runpy, sys, sysconfig
sysconfig.get_config_vars()["Py_GIL_DISABLED"] = 1
sys.argv[1:] = ["--quiet", "dist_info", "--output-dir", sys.argv[1]]
runpy.run_path("setup.py", run_name="__main__")
"""


@gate
def test_a_free_threaded_python_is_not_asked_for_the_limited_api(tmp_path):
    """It has none, and setuptools would refuse in the first step of `pip install`."""
    python(ROOT, "-c", FREE_THREADED, tmp_path)
    assert list(tmp_path.glob("mpitrain-*.dist-info/METADATA"))


@gate
def test_editable_install_is_this_folder(tmp_path):
    where = python(tmp_path, "-c", WHERE).stdout.split()
    assert where == [f"{ROOT}/mpitrain/__init__.py", f"{ROOT}/kernels/__init__.py"]


@gate
def test_kernels_are_found_by_name():
    assert [file.name for file in resources.files("mpitrain.kernels").iterdir() if file.name.endswith(".cu")]
