"""The ranks share the samples of a prediction, in blocks.

    turn 1    | rank 0 | rank 1 |
    turn 2                      | rank 0 | rank 0 | rank 1 | rank 1 |       quick and small turns grow

The blocks are the same on any number of ranks, and so are the bits of their outputs, unless a mesh cuts the network.
"""

import io
import math
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple

import numpy as np

from mpitrain.array import Array
from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.scaling import Scaling
from mpitrain.device import find
from mpitrain.engines.agreement import agreed, from_rank_0, texts, vector_from
from mpitrain.errors import UsageError
from mpitrain.files import write_asked
from mpitrain.graph import Graph, arrays_of
from mpitrain.models.forecast import unrolled
from mpitrain.nn.layer import Layer
from mpitrain.nn.predict import (
    SAMPLES_AT_ONCE,
    checked_inputs,
    concatenated,
    pixels_in,
    prepared_rows,
    rows_of,
    samples_at_once,
)
from mpitrain.outputs import check_outputs, mapped_files
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.tape.traced import flattened, mapped
from mpitrain.tensor_files import releasable, release_pages
from mpitrain.training.inference.frozen_network import FrozenNetwork, placement_of
from mpitrain.training.inference.turns import Consume, Results, in_order
from mpitrain.training.trainer.evaluation import inputs_checksum
from mpitrain.world import World

TURN_SECONDS, TURN_BYTES = 1.0, 1 << 20
"""A turn doubles while it takes less time, and holds less memory. After each the ranks wait for the slowest."""


class Member(NamedTuple):
    """A network, a function that will `read` some of its samples, and one that will `finish` their outputs."""

    network: FrozenNetwork
    read: Callable[[slice], Batch]
    finish: Callable[[Any, slice], Any]


def predict_all(members: Sequence[Member], count: int, at_once: int, consume: Consume, progress: str) -> None:
    """Compute `count` samples by networks on one mesh, `at_once` in a block. Collective.

    On rank 0, `consume` gets an iterator over the blocks: for each, a list with the outputs of each member.
    """
    blocks = max(1, math.ceil(count / at_once))
    world = members[0].network.mesh.world
    in_order(world, _turns(members, count, at_once, blocks), blocks, consume, "predicting", progress)


def _turns(members: Sequence[Member], count: int, at_once: int, blocks: int) -> Iterator[Results]:
    mesh, is_coupled = members[0].network.mesh, any(member.network.is_coupled for member in members)
    places, place, stages = mesh.size(OWN_SAMPLES), mesh.place(OWN_SAMPLES), mesh.sides["pipeline"]
    tensor_ranks = [rank - mesh.at["tensor"] for rank in range(mesh.sides["tensor"])]  # counted from this one

    def samples_of(block: int) -> range:
        return range(min(count, block * at_once), min(count, (block + 1) * at_once))

    def read(own: range) -> Iterator[tuple[int, list[Batch]]]:
        for block in own:
            yield block, [member.read(_as_slice(samples_of(block))) for member in members]
            release_pages()

    def compute(batches: Iterable[tuple[int, list[Batch]]], each: int) -> Results:
        results = {}
        for block, given in batches:
            samples, counts = samples_of(block), tuple(len(samples_of(block + at * each)) for at in tensor_ranks)
            found = [one.network.outputs(batch, samples, counts) for one, batch in zip(members, given, strict=True)]
            if found[0] is not None and block < blocks:
                results[block] = found
        return results

    first, each = 0, 1 if stages == 1 else 4 * stages  # a pipeline fills and drains in each turn
    while first < blocks:
        begun, each = perf_counter(), min(each, math.ceil((blocks - first) / places))
        own, held = range(first + place * each, first + (place + 1) * each), list[tuple[int, list[Batch]]]()
        if is_coupled:  # all read before any computes: a rank that fails to must not leave the others waiting
            agreed(mesh.world, partial(held.extend, read(own)))
            results = compute(held, each)
        else:
            results = agreed(mesh.world, partial(compute, read(range(blocks)[_as_slice(own)]), each))
        for member in members:
            member.network.raise_fault()
        cost = max((perf_counter() - begun) / TURN_SECONDS, _bytes_in([held, results]) / TURN_BYTES)
        first += places * each
        each *= 2 if mesh.world.allreduce(np.array([cost]), "max")[0] < 1 else 1
        yield {  # after the turn's last collective, since it may fail on one rank
            block: [one.finish(y, _as_slice(samples_of(block))) for one, y in zip(members, found, strict=True)]
            for block, found in results.items()
        }


def _as_slice(span: range) -> slice:
    return slice(span.start, span.stop)


def _bytes_in(tree: Any) -> int:
    return sum(
        _bytes_in(arrays_of(one)) if isinstance(one, Graph) else getattr(one, "nbytes", 0) for one in flattened(tree)[0]
    )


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
        world = self._world
        mapped(releasable, given := (inputs, mask))
        inputs, mask, count = agreed(world, lambda: checked_inputs(*given))
        if len(set(texts(world, inputs_checksum(inputs, mask)))) > 1:
            raise UsageError("predict: the ranks have different inputs, expected the same on all", agreed=True)
        if output is not None:
            from_rank_0(world, partial(_check_npy, Path(output), given))

        def read(part: slice) -> Batch:
            rows = prepared_rows(self._model, inputs, part, self._scaling, np.float32)
            return Batch(rows, np.empty(0), None if mask is None else mask[part])

        def finish(outputs: Any, part: slice) -> Any:
            if output is not None and (not isinstance(outputs, np.ndarray) or len(outputs) != part.stop - part.start):
                raise UsageError(f"output={output}: expected a model with one output, and a row for each sample")
            return self._scaling.masked(rows_of(inputs, part), self._scaling.outputs(outputs))

        def consume(blocks: Iterator[list[Any]]) -> None:
            if output is None:
                found.append(concatenated([outputs for (outputs,) in blocks]))
            else:
                write_asked("output", Path(output), npy_parts(count, (outputs for (outputs,) in blocks)))

        found: list[Any] = []
        example = agreed(world, lambda: read(slice(0, 1)).inputs)
        example = example if count else mapped(lambda none: np.zeros((1, *none.shape[1:]), none.dtype), example)
        member = Member(self._network_for(example), read, finish)
        predict_all([member], count, samples_at_once(SAMPLES_AT_ONCE, pixels_in(inputs)), consume, "auto")
        if output is not None:
            return None
        return pickle.loads(vector_from(world, np.frombuffer(pickle.dumps(found), np.uint8)).data)[0]

    def _network_for(self, example: Any) -> FrozenNetwork:
        """Return the network on the mesh. The stages of a pipeline are set up for inputs of one shape."""
        shapes = [getattr(one, "shape", None) for one in flattened(example)[0]]
        if self._network is None or (shapes != self._shapes and self._mesh.sides["pipeline"] > 1):
            if self._network is not None:
                self._network.close()
            self._network, self._shapes = self._make(example), shapes
        return self._network


def _check_npy(path: Path, inputs: Any) -> None:
    if path.suffix.lower() != ".npy":
        raise UsageError(f"output={path}: expected a name that ends in .npy; `mpitrain predict` writes other formats")
    check_outputs({"output": path}, mapped_files(flattened(inputs)[0]))
