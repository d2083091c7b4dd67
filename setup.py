"""The kernels for CPUs, which setup.cfg has no way to declare. Everything else stands there."""

import os
import sysconfig
from glob import glob

from setuptools import Extension, setup

# These also undo -Ofast and -ffast-math, which a cluster's modules may put into CFLAGS.
EXACT = ["-O3", "-fno-fast-math", "-fno-unsafe-math-optimizations", "-pthread"]

KERNELS = Extension(
    "mpitrain.kernels._native",
    sources=[
        *(f"kernels/native/{name}.c" for name in ("module", "threads", "executor", "wire", "calls")),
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

if __name__ == "__main__":
    # A free-threaded Python has no limited API, and the kernels rely on the GIL. The variable is set by the Makefile,
    # whose editable installs share one build.
    if sysconfig.get_config_var("Py_GIL_DISABLED") or os.environ.get("MPITRAIN_KERNELS_ARE_BUILT"):
        setup()
    else:
        setup(ext_modules=[KERNELS], options={"bdist_wheel": {"py_limited_api": "cp311"}})
