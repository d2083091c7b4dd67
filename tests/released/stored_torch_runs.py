"""Make the stored runs of `mpitrain.torch.State` for a release, and note their states at the end.

    python tests/released/stored_torch_runs.py FOLDER

Each is killed on 2 ranks after its checkpoint of step 5, in the middle of an epoch.
"""

import shutil
import sys
import tempfile
from pathlib import Path

from stored_runs import HERE, KILLED, python

WAYS = "plain", "reproducible", "compressed", "diloco"
TO_THE_END = """
import os, runpy, sys
from safetensors.torch import save_file

state = runpy.run_path("torch_loop.py")["train"](sys.argv[1])
if os.environ["PMIX_RANK"] == "0":
    save_file(state, sys.argv[2])
"""


def main(folder):
    stored = Path(folder).resolve() / "torch_runs"
    for way in WAYS:
        with tempfile.TemporaryDirectory() as work:
            shutil.copy(HERE / "inputs/torch_loop.py", work)
            python(work, "-c", KILLED.format(step=5), "torch_loop.py", way, ranks=2, check=False)
            shutil.copytree(Path(work, way), stored / way, ignore=shutil.ignore_patterns("calls"))
            python(work, "-c", TO_THE_END, way, stored / f"{way}.safetensors", ranks=2)


if __name__ == "__main__":
    main(*sys.argv[1:])
