"""`mpitrain checkpoint`: check what a run has saved, and take the weights elsewhere."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from cyclopts import Parameter

from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs
from mpitrain.base.files.tensor_files import safetensors
from mpitrain.base.messages.escaping import one_line
from mpitrain.base.messages.log import logger
from mpitrain.base.messages.sizes import format_size
from mpitrain.cli.runs import newest_run
from mpitrain.data.samples.scaling import Scaling
from mpitrain.data.wording import listed
from mpitrain.engines.solo import SoloWorld
from mpitrain.errors import UsageError
from mpitrain.inference.frozen_network import check_finite
from mpitrain.inference.trained import saved_network, saved_run, weights_of
from mpitrain.models import Pretrained
from mpitrain.models.published.export import check_base, save_pretrained
from mpitrain.nn.layers.lora import share_adapters
from mpitrain.nn.notes import annotate
from mpitrain.nn.state_in_weights import for_a_file, refuse_lacking
from mpitrain.training.store.checkpoint import newest_in, read_schema, verify
from mpitrain.training.store.damage import Damaged
from mpitrain.training.store.export_metadata import RUN_FORMAT, describe_metadata, metadata_of
from mpitrain.training.store.formats import FORMAT
from mpitrain.training.store.rounds import is_joined
from mpitrain.training.store.run_folder import RunFolder
from mpitrain.training.store.torch_state import TorchWeights, is_of_torch, refuse_torch
from mpitrain.training.weights.initial import schema_of_run

Layout = Literal["torch", "mpitrain", "transformers", "peft", "onnx"]


def checkpoint(
    action: Literal["verify", "export"],
    run: Path | None = None,
    *,
    output: Annotated[Path | None, Parameter(name=["--output", "-o"], negative="")] = None,
    layout: Layout | None = None,
    dtype: Literal["float32", "bfloat16", "float16"] | None = None,
    best: Annotated[bool, Parameter(negative="")] = False,
) -> int:
    """Check what a run has saved, or take it elsewhere: mpitrain checkpoint export runs/20261223-152117-cnn -o FILE

    Parameters
    ----------
    action
        verify: read them all, and compare their checksums. export: write the weights of the newest one.
    run
        Folder of the run. Default: the newest in runs/.
    output
        File to export to, by default weights.safetensors or network.onnx; for --layout transformers or peft a folder.
    layout
        torch: PyTorch's names and shapes, for `load_state_dict`. mpitrain: ours, for --init-weights. transformers: a
        folder for `from_pretrained`. peft: a folder with only the adapters of --lora, for `PeftModel`. onnx: the
        whole function from raw inputs to results, for ONNX Runtime. Default: onnx for a name that ends so, transformers
        for a pretrained model, else torch. The metadata of a file hold the normalisation, the columns and the classes.
    dtype
        Type of the weights, for --layout transformers or peft. Default: the published type where that rounds nothing,
        else float32.
    best
        Export the weights of the run's best evaluation, not its last ones.
    """
    run = run or newest_run()
    if action == "verify":
        return _verify(run)
    published = RunFolder(run).pretrained.exists()
    ending = "" if output is None else output.suffix.lower()
    layout = layout or ("onnx" if ending == ".onnx" else "transformers" if published else "torch")
    if ending == ".nc" or (ending == ".onnx" and layout != "onnx"):
        remedy = "NetCDF is for the results of mpitrain predict" if ending == ".nc" else "or omit --layout"
        raise UsageError(f"--output {output}: expected a name with another ending for --layout {layout}; {remedy}")
    if layout == "torch" and not (best or dtype) and is_of_torch(run):
        return _export_state_dict(run, output or Path("weights.safetensors"))
    refuse_torch(run)
    if layout in ("transformers", "peft"):
        return _export_folder(run, output, layout, dtype, best)
    if dtype is not None:
        raise UsageError(f"--dtype {dtype}: expected --layout transformers with it")
    if layout == "onnx":
        return _export_onnx(run, output or Path("network.onnx"), best)
    if layout == "torch" and published:
        raise UsageError("--layout torch: expected transformers for a pretrained model; its file is a state_dict, too")
    return _export(run, output or Path("weights.safetensors"), layout, best)


def _verify(run: Path) -> int:
    """1 if one is damaged."""
    folder, damaged = RunFolder(run), 0
    folder.check_format()
    if not folder.saved_steps:
        newest_in(run)  # says what is missing
    unit = "round" if is_joined(folder) else "step"
    for step, path in folder.saved.items():
        try:
            verify(path)
            state = "readable (format 1 has no checksums)" if path == folder.format1 else "whole"
            print(f"{unit} {step}: {state}, {_size(path)}")
        except (UsageError, FileNotFoundError) as error:
            if step not in RunFolder(folder.path).saved:
                print(f"{unit} {step}: the run has replaced it meanwhile")
            elif isinstance(error, Damaged):
                damaged = 1
                print(f"{unit} {step}: {error}")
            else:
                raise
    return damaged


def _size(path: Path) -> str:
    sizes = [file.stat().st_size for file in path.glob("*.safetensors")]
    return f"{format_size(sum(sizes))} in {len(sizes)} file{'s' * (len(sizes) != 1)}"


def _export_state_dict(run: Path, output: Path) -> int:
    check_outputs({"--output": output}, inputs=())
    weights = TorchWeights(newest_in(run))
    if weights.lacks_tensors or not weights.kinds:
        found = f"safetensors cannot hold {weights.omitted[0]}" if weights.omitted else "it has no module"
        raise UsageError(f"{run}: {found}, expected a model of tensors; load the run by mpitrain.torch.State")
    write_asked("--output", output, weights.content())
    if weights.omitted:
        logger.warning("%s lacks %s, which only the checkpoints can hold", output, listed(weights.omitted))
    print(f"{output}: {len(weights.kinds)} tensors, {format_size(output.stat().st_size)}")
    return 0


def _export_folder(run: Path, output: Path | None, layout: str, dtype: str | None, best: bool) -> int:
    if not RunFolder(run).config.exists() and RunFolder(run).saved_steps:
        keyword = ', layout="peft"' * (layout == "peft")
        raise UsageError(
            f"{run}: a run of your own program, expected one of the command line; call "
            f"mpitrain.models.save_pretrained(mpitrain.load(run, model), folder{keyword})"
        )
    config, saved = saved_run(run)
    if not config.is_published and (config.model, layout) != ("gpt", "transformers"):
        expected = "gpt or of a pretrained model" if layout == "transformers" else "a pretrained model"
        raise UsageError(f"--layout {layout}: expected a run of {expected}, found {config.model}; use torch")
    if output is None:
        raise UsageError("--output: expected the folder to export to, such as -o mine/")
    assert saved.origin.samples is not None
    schema = read_schema(saved)
    model = config.build_network(saved.origin.samples, schema)
    weights = weights_of(run, saved, best)[0]
    share_adapters(model, weights)
    if isinstance(model, Pretrained):
        model.always_frozen += config.freeze or ()
        if layout == "peft" and config.init_weights is not None:
            check_base(model, weights)
    written = save_pretrained(model, output, weights, dtype=dtype, schema=schema, layout=layout)
    print(f"{output}: {written.tensors} tensors, {written.dtype}, {format_size(written.nbytes)}")
    if isinstance(model, Pretrained) and layout == "peft":
        labels = f"; load it with {model._task.outputs_setting}={len(model.classes)}" if model.classes else ""
        print(f"an adapter for {model.published.base}{labels}")
    return 0


def _export_onnx(run: Path, output: Path, best: bool) -> int:
    from mpitrain.inference.onnx.export import PRETRAINED, export_onnx, random_samples

    check_outputs({"--output": output}, inputs=())
    if RunFolder(run).pretrained.exists():
        raise UsageError(f"{run}: {PRETRAINED}")
    if not RunFolder(run).config.exists() and RunFolder(run).saved_steps:
        raise UsageError(
            f"{run}: a run of your own program, expected one of the command line; call "
            f"mpitrain.export_onnx(mpitrain.load(run, model), inputs, file)"
        )
    saved = saved_network(SoloWorld(), run, best=best)
    assert saved.form is not None
    model = saved.bound()
    annotate(model, scaling=Scaling.of(saved.form, saved.schema))
    print(f"{output}: {export_onnx(model, random_samples(saved.form, saved.schema.forecast), output)}")
    if saved.schema.kind == "features" and saved.schema.columns:
        print(one_line(f"the input has, in this order: {listed(saved.schema.feature_names(), 20)}"))
    return 0


def _export(run: Path, output: Path, layout: Layout, best: bool) -> int:
    check_outputs({"--output": output}, inputs=())
    arrays: Mapping[str, np.ndarray]
    if layout == "mpitrain":
        saved = newest_in(run)
        arrays, schema = for_a_file(weights_of(run, saved, best)[0]), schema_of_run(saved, saved.origin.samples)
        refuse_lacking(arrays)
    else:
        from mpitrain.inference.onnx.export import random_samples
        from mpitrain.nn import in_torch

        if not RunFolder(run).config.exists():
            raise UsageError(
                f"{run}: no config.toml, expected a run of one of our models; for a model of your own use --layout "
                f"mpitrain, then mpitrain.nn.in_torch(model, arrays)"
            )
        network = saved_network(SoloWorld(), run, best=best)
        assert network.form is not None
        weights, schema = {name: check_finite(np.asarray(one)) for name, one in network.weights.items()}, network.schema
        arrays = dict(in_torch(network.model, weights, network.form.shape[-1], inputs=random_samples(network.form)))
    kinds = {name: (arrays[name].dtype, arrays[name].shape) for name in arrays}
    metadata = metadata_of(schema) | {RUN_FORMAT: str(FORMAT)}
    write_asked("--output", output, safetensors(kinds, (arrays[name] for name in kinds), metadata))
    print(f"{output}: {len(kinds)} arrays, {format_size(output.stat().st_size)}")
    for line in describe_metadata(schema, metadata):
        print(line)
    return 0
