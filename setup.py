"""The packages and the kernels for CPUs, which setup.cfg has no way to declare. Everything else stands there."""

import os
import re
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from glob import glob
from pathlib import Path
from typing import Any

from setuptools import Extension, find_packages, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import BaseError, CCompilerError

ELSEWHERE = {"mpitrain.course": "docs/course", "mpitrain.kernels": "kernels"}
"""The folders outside mpitrain/ that are installed as packages."""

# These also undo -Ofast and -ffast-math, which a cluster's modules may put into CFLAGS.
EXACT = ["-O3", "-fno-fast-math", "-fno-unsafe-math-optimizations", "-pthread"]

KERNELS = Extension(
    "mpitrain.kernels._native",
    sources=[
        *(f"kernels/native/{name}.c" for name in ("module", "threads", "executor", "wire", "calls", "bfloat16_tiles")),
        *sorted(glob("kernels/native/path_*.c")),
    ],
    depends=sorted(glob("kernels/native/*.[ch]")),
    # No -march: login nodes and compute nodes differ. Products and sums are fused only where the source says so.
    extra_compile_args=[*EXACT, "-std=c11", "-g0", "-ffp-contract=off", "-fno-math-errno", "-fvisibility=hidden"],
    extra_link_args=EXACT,
    libraries=["m"],
    py_limited_api=True,
    optional=True,  # without a compiler the installation goes on, and NumPy computes
)


class BuildKernels(build_ext):
    """Compiles the sources side by side. pip hides a failure, so its reason is installed for base/native.py."""

    fault = ""

    def run(self) -> None:
        super().run()
        library = Path(self.get_ext_fullpath(KERNELS.name))
        reason = library.with_name("not_built.txt")
        reason.unlink(missing_ok=True)
        if self.fault:
            library.unlink(missing_ok=True)  # of older sources
            reason.parent.mkdir(parents=True, exist_ok=True)
            reason.write_text(self.fault, encoding="utf-8")

    def build_extension(self, extension: Extension) -> None:
        compile_in_turn = self.compiler.compile

        def compile_again(source: str, options: dict[str, Any]) -> list[str]:
            """Compile a source alone: a login node may have memory for only one compiler at a time."""
            try:
                return compile_in_turn([source], **options)
            except CCompilerError:
                if Path(source).stem != "bfloat16_tiles":
                    raise
            # These instructions need gcc 11 and binutils 2.36, or clang 12. Clusters mix such versions freely.
            return compile_in_turn([source], **options | {"macros": [*options["macros"], ("WITHOUT_TILES", "1")]})

        def compile_at_once(sources: list[str], **options: Any) -> list[str]:
            # Only the three paths take long. On two cores they end sooner together than two and then one.
            with ThreadPoolExecutor(len(sources)) as pool:
                results = {source: pool.submit(compile_in_turn, [source], **options) for source in sources}
            objects = []
            for source, result in results.items():
                objects += compile_again(source, options) if result.exception() else result.result()
            return objects

        self.compiler.compile = compile_at_once
        try:
            with copied_stderr() as messages:
                super().build_extension(extension)
        except (BaseError, CCompilerError, OSError) as error:
            self.fault = explain_failure(self.compiler.compiler_so[0], [*filter(str.strip, messages)] or [str(error)])
            raise


@contextmanager
def copied_stderr() -> Iterator[list[str]]:
    """Give a list that has, after the block, the lines that this process and its children wrote to stderr."""
    lines: list[str] = []
    original = os.dup(2)
    with tempfile.TemporaryFile("w+", errors="replace") as file:
        os.dup2(file.fileno(), 2)
        try:
            yield lines
        finally:
            os.dup2(original, 2)
            os.close(original)
            file.seek(0)
            lines += file.read().splitlines()
            print(*lines, sep="\n", file=sys.stderr)


def explain_failure(compiler: str, messages: list[str]) -> str:
    """Return two lines: why the build has failed, and what to do before the next installation."""
    if compiler.startswith("-"):
        return "CC names no compiler\nunset CC, or set it to gcc or clang"
    if not shutil.which(compiler):
        return f"the compiler {compiler} was not found\ninstall or load gcc or clang, or set CC to one"
    # The compiler may speak another language, or ask for a licence.
    faults = (line for line in messages if re.search(r"(?i)\berror\b|\bld: (?!warning)|Python\.h ?: ", line))
    first = min(faults, key=lambda line: "bfloat16_" in line, default=messages[0])  # the build goes on without tiles
    if "Python.h" in first:
        return "Python's headers are missing\ninstall them (python3-dev or python3-devel)"
    remedy = "check CC, CFLAGS and LDFLAGS (gcc from 8.5 on and clang work; pip install -v shows all messages)"
    return f'{compiler} said "{first.strip()[:200]}"\n{remedy}'


if __name__ == "__main__":
    packages = {"packages": [*find_packages(include=["mpitrain*"]), *ELSEWHERE], "package_dir": ELSEWHERE}
    # A free-threaded Python has no limited API, and the kernels rely on the GIL. The variable is set by the Makefile,
    # whose editable installs share one build.
    if sysconfig.get_config_var("Py_GIL_DISABLED") or os.environ.get("MPITRAIN_KERNELS_ARE_BUILT"):
        setup(**packages)
    else:
        wheel = {"bdist_wheel": {"py_limited_api": "cp311"}}
        setup(**packages, ext_modules=[KERNELS], cmdclass={"build_ext": BuildKernels}, options=wheel)
