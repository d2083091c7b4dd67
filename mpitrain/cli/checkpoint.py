"""`mpitrain checkpoint`: check what a run has saved, and take the weights elsewhere."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from cyclopts import Parameter

from mpitrain.errors import UsageError
from mpitrain.files import check_writable, write_asked
from mpitrain.training.checkpoint import newest_in, safetensors, verify
from mpitrain.training.run_folder import RunFolder
from mpitrain.training.trained import trained, weights_of

Layout = Literal["torch", "mpitrain"]


def checkpoint(
    action: Literal["verify", "export"],
    run: Path,
    *,
    output: Annotated[Path, Parameter(name=["--output", "-o"])] = Path("weights.safetensors"),
    layout: Layout = "torch",
    best: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Check what a run has saved, or take it elsewhere: mpitrain checkpoint export runs/20261223-152117-cnn -o FILE

    Parameters
    ----------
    action
        verify: read them all, and compare their checksums. export: write the weights of the newest one to one file.
    run
        Folder of the run.
    output
        File to export to.
    layout
        torch: PyTorch's names and shapes, for `load_state_dict`. mpitrain: ours, for --init-weights.
    best
        Export the weights of the run's best evaluation, not its last ones.
    """
    return _verify(run) if action == "verify" else _export(run, output, layout, best)


def _verify(run: Path) -> int:
    """1 if one is damaged."""
    folder, damaged = RunFolder(run), 0
    folder.check_format()
    if not folder.saved_steps:
        newest_in(run)  # says what is missing
    for step, path in folder.saved.items():
        try:
            verify(path)
            state = "readable (format 1 has no checksums)" if path == folder.format1 else "whole"
            print(f"step {step}: {state}, {_size(path)}")
        except UsageError as error:
            damaged = 1
            print(f"step {step}: {error}")
    return damaged


def _size(path: Path) -> str:
    sizes = [file.stat().st_size for file in path.glob("*.safetensors")]
    return f"{sum(sizes) / 1e6:,.1f} MB in {len(sizes)} file{'s' * (len(sizes) != 1)}"


def _export(run: Path, output: Path, layout: Layout, best: bool) -> int:
    check_writable("--output", output)
    arrays: Mapping[str, np.ndarray]
    if layout == "mpitrain":
        arrays = weights_of(run, newest_in(run), best)[0]
    else:
        from mpitrain.nn import in_torch

        if not RunFolder(run).config.exists():
            raise UsageError(
                f"{run}: no config.toml, expected a run of one of our models; for a network of your own use --layout "
                f"mpitrain, then mpitrain.nn.in_torch(model, arrays)"
            )
        network = trained(run, best)
        arrays = dict(in_torch(network.model, network.weights, network.form.shape[-1]))
    kinds = {name: (arrays[name].dtype, arrays[name].shape) for name in arrays}
    write_asked("--output", output, safetensors(kinds, (arrays[name] for name in kinds)))
    print(f"{output}: {len(kinds)} arrays, {output.stat().st_size / 1e6:,.1f} MB")
    return 0
