"""A trained model on all ranks of a world, for programs."""

import io
import os
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.array import Array
from mpitrain.base.files import write_asked
from mpitrain.base.files.output_checks import check_outputs, mapped_files
from mpitrain.base.files.tensor_files import releasable
from mpitrain.data.samples.scaling import Scaling
from mpitrain.device import find
from mpitrain.engines.agreement import agreed, from_rank_0
from mpitrain.errors import UsageError
from mpitrain.inference.frozen_network import FrozenNetwork, placement_of
from mpitrain.models.forecast import unrolled
from mpitrain.nn.layer import Layer
from mpitrain.nn.predict import (
    SAMPLES_AT_ONCE,
    pixels_in,
    rows_of,
    samples_at_once,
)
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.mesh import Mesh
from mpitrain.training.scoring.prediction import Member, RawInputs, predict_all, predict_on_all
from mpitrain.world import World


def npy_parts(samples: int, blocks: Iterable[np.ndarray]) -> Iterator[bytes]:
    """Yield the bytes of a .npy file with a row for each of so many `samples`, which come in `blocks`."""
    for number, outputs in enumerate(blocks):
        if number == 0:
            header = io.BytesIO()
            about = {"descr": outputs.dtype.str, "fortran_order": False, "shape": (samples, *outputs.shape[1:])}
            np.lib.format.write_array_header_1_0(header, about)
            yield header.getvalue()
        yield outputs.tobytes()


class Predictor:
    """A trained model on all ranks of a world.

    `mpitrain.load(folder, world=world)` makes it, from a run's model, weights and scaling, and its own arguments `mesh`
    and `precision`.

    The ranks of a node share one copy of large weights. Nodes divide those that are too large for one.

        model = mpitrain.load("runs/fields", world=mpitrain.init())
        model.predict(fields, output="results.npy")
    """

    def __init__(
        self, world: World, model: Layer, weights: Mapping[str, Any], scaling: Scaling, mesh: str | None, precision: str
    ):
        device, model = find("cpu"), unrolled(model, scaling.forecast)
        sides, sharded = placement_of(world, weights.values(), device, mesh, {})
        self._world, self._mesh, self._model, self._scaling = world, Mesh(world, **sides), model, scaling
        self._make = partial(
            FrozenNetwork, model, weights, mesh=self._mesh, sharded=sharded, device=device, precision=precision
        )
        self._network: FrozenNetwork | None = None
        self._shapes: list[Any] = []

    def predict(self, inputs: Any, mask: Array | None = None, *, output: str | Path | None = None) -> Any:
        """Compute the model's outputs, scaled as by `Layer.predict`. The ranks share the samples. Collective.

        Args:
            inputs: An array with one sample in each row, a tuple of such, or a list of graphs; the same on all ranks.
                Of a mapped file, as from `np.load(path, mmap_mode="r")`, each rank reads only its share.
            mask: For padded sequences, (samples, length): True at the real positions.
            output: Write the outputs to this .npy file, block by block, so that no rank holds them all.

        Returns:
            On every rank, one row for each sample; of a forecast, with all steps of its rollout, and NaN where the
            newest input is missing. None if there is an `output`.

        Raises:
            UsageError: The ranks have different inputs, the model does not take them, or the file cannot be written.
        """
        world, output = self._world, None if output is None else os.path.expanduser(output)
        mapped(releasable, given := (inputs, mask))
        inputs, _, count = raw = RawInputs.on_all(world, *given)
        if output is not None:
            from_rank_0(world, partial(_check_npy, Path(output), given))
        read = partial(raw.read, self._model, self._scaling, np.float32)

        def finish(outputs: Any, part: slice) -> Any:
            if output is not None and (not isinstance(outputs, np.ndarray) or len(outputs) != part.stop - part.start):
                raise UsageError(f"output={output}: expected a model with one output, and a row for each sample")
            return self._scaling.masked(rows_of(inputs, part), self._scaling.outputs(outputs))

        example = agreed(world, lambda: read(slice(0, 1)).inputs)
        example = example if count else mapped(lambda none: np.zeros((1, *none.shape[1:]), none.dtype), example)
        member = Member(self._network_for(example), read, finish)
        at_once = samples_at_once(SAMPLES_AT_ONCE, pixels_in(inputs))
        if output is None:
            return predict_on_all(member, count, at_once, "auto")

        def write(blocks: Iterator[list[Any]]) -> None:
            write_asked("output", Path(output), npy_parts(count, (outputs for (outputs,) in blocks)))

        predict_all([member], count, at_once, write, "auto")
        return None

    def close(self) -> None:
        """Free the memory that the ranks share. A later `predict` takes it again. Collective."""
        if self._network is not None:
            self._network.close()
            self._network = None

    def _network_for(self, example: Any) -> FrozenNetwork:
        """Return the network on the mesh. The stages of a pipeline are set up for inputs of one shape."""
        shapes = [getattr(one, "shape", None) for one in flattened(example)[0]]
        if self._network is None or (shapes != self._shapes and self._mesh.sides["pipeline"] > 1):
            self.close()
            self._network, self._shapes = self._make(example), shapes
        return self._network


def _check_npy(path: Path, inputs: Any) -> None:
    if path.suffix.lower() != ".npy":
        raise UsageError(f"output={path}: expected a name that ends in .npy; `mpitrain predict` writes other formats")
    check_outputs({"output": path}, mapped_files(flattened(inputs)[0]))
