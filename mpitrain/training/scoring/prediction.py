"""Distributed prediction: the samples are cut into blocks, which the ranks compute in turns.

    turn 1    | rank 0 | rank 1 |
    turn 2                      | rank 0 | rank 0 | rank 1 | rank 1 |       quick and small turns grow

The blocks are the same on any number of ranks, and so are the bits of their outputs, unless a mesh cuts the model.
"""

import math
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.files.tensor_files import release_pages
from mpitrain.base.graph import Graph, arrays_of
from mpitrain.data.samples.batch import Batch
from mpitrain.data.samples.scaling import Scaling
from mpitrain.engines.agreement import agreed, rows, texts
from mpitrain.errors import UsageError
from mpitrain.nn.layer import INFERENCE, Call, Layer
from mpitrain.nn.loss import Scored
from mpitrain.nn.predict import (
    checked_inputs,
    concatenated,
    pixels_in,
    prepared_rows,
    samples_at_once,
)
from mpitrain.ops.indices import raise_bad_index
from mpitrain.ops.product_precision import Products
from mpitrain.ops.tape.traced import flattened
from mpitrain.parallel.mesh import OWN_SAMPLES, Mesh
from mpitrain.training.bar import Bar
from mpitrain.training.replica import Replica
from mpitrain.training.scoring.turns import Consume, Results, in_order
from mpitrain.world import World

TURN_SECONDS, TURN_BYTES = 1.0, 1 << 20
"""A turn doubles in size while its time and memory stay below these limits. Each turn waits for the slowest rank."""


class Inference:
    """Forward passes through a `replica` on a `mesh`. The layers get this `call`, completed for each batch.

    Attributes:
        is_coupled: Whether the ranks communicate in a pass, so that all must compute equally many batches.
    """

    is_coupled = True

    def __init__(self, replica: Replica, mesh: Mesh, precision: str, call: Call = INFERENCE):
        self.mesh = mesh
        self._replica = replica
        self.products = Products(precision)
        self._call = call

    def outputs(self, batch: Batch, samples: range, counts: tuple[int, ...]) -> Any:
        """Return the outputs for a batch on the host; None on all but one of the ranks that share its samples.

        `counts` has the number of samples of each tensor rank. Collective if the ranks are coupled.
        """
        replica, found = self._replica, list[Any]()

        def keep(output: Any, own: Batch, call: Call) -> Scored:
            found.append(self._kept(replica.whole_outputs(output, call.positions)))
            return Scored(0.0, 0.0, None)

        def computed(flops: float) -> None:
            self.mesh.world.compute(flops=flops)

        call = self._call._replace(samples=np.array(samples, np.int64), counts=counts)
        with self.products:
            replica.partition.stage.run([replica.microbatch(lambda: batch, call, keep, computed, targets=False)])
        replica.partition.waits()  # which would pile up, as would the terms
        replica.terms.begin()
        return found[0] if found and not self.mesh.place(("sequence", "space")) else None

    def _kept(self, outputs: Any) -> Any:
        """Return a batch's outputs in the form in which they are sent to other ranks; by default, unchanged."""
        return outputs

    def end_turn(self) -> None:
        """Raise `UsageError` if a stage of a pipeline could not send its result. Collective."""
        self._replica.partition.stage.raise_fault(self.mesh.world)

    def close(self) -> None:
        """Free the resources that only these passes use. By default there are none."""


class Member(NamedTuple):
    """One model of a prediction, with functions that `read` a slice of samples and `finish` their outputs."""

    network: Inference
    read: Callable[[slice], Batch]
    finish: Callable[[Any, slice], Any]


class _InPass(Exception):
    """A wrapper that carries a `UsageError` past `agreed`, which the other ranks, still in the pass, never reach."""


@contextmanager
def _errors_of_passes() -> Iterator[None]:
    try:
        yield
    except _InPass as carrier:
        raise carrier.__cause__ or carrier from None


def predict_all(members: Sequence[Member], count: int, at_once: int, consume: Consume, progress: str) -> None:
    """Predict `count` samples with each of the `members` on one mesh, in blocks of `at_once` samples. Collective.

    On rank 0, `consume` gets an iterator over the blocks: for each, a list with the outputs of each member.
    """
    blocks = max(1, math.ceil(count / at_once))
    world = members[0].network.mesh.world
    with _errors_of_passes():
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

    def finish(results: Results) -> Results:
        raise_bad_index()
        return {
            block: [one.finish(y, _as_slice(samples_of(block))) for one, y in zip(members, found, strict=True)]
            for block, found in results.items()
        }

    first, each = 0, 1 if stages == 1 else 4 * stages  # a pipeline fills and drains in each turn
    while first < blocks:
        begun, each = mesh.world.now(), min(each, math.ceil((blocks - first) / places))
        own, held = range(first + place * each, first + (place + 1) * each), list[tuple[int, list[Batch]]]()
        if is_coupled:  # all read before any computes: a rank that fails to must not leave the others waiting
            agreed(mesh.world, partial(held.extend, read(own)))
            try:
                results = compute(held, each)
            except UsageError as error:
                raise _InPass from error
        else:
            results = agreed(mesh.world, partial(compute, read(range(blocks)[_as_slice(own)]), each))
        for member in members:
            member.network.end_turn()
        cost = max((mesh.world.now() - begun) / TURN_SECONDS, _bytes_in([held, results]) / TURN_BYTES)
        first += places * each
        each *= 2 if mesh.world.allreduce(np.array([cost]), "max")[0] < 1 else 1
        yield agreed(mesh.world, partial(finish, results))


def _as_slice(span: range) -> slice:
    return slice(span.start, span.stop)


def _bytes_in(tree: Any) -> int:
    return sum(
        _bytes_in(arrays_of(one)) if isinstance(one, Graph) else getattr(one, "nbytes", 0) for one in flattened(tree)[0]
    )


def predict_on_all(member: Member, count: int, at_once: int, progress: str) -> Any:
    """Predict `count` samples with one model, and return the concatenated outputs on every rank. Collective."""
    world, blocks = member.network.mesh.world, max(1, math.ceil(count / at_once))
    found: dict[int, Any] = {}
    with _errors_of_passes(), closing(Bar("predicting", blocks, progress if world.rank == 0 else "none")) as bar:
        for results in _turns([member], count, at_once, blocks):
            found |= results
            bar.show(int(world.allreduce(np.array([len(found)]))[0]))
    own = np.frombuffer(pickle.dumps(found) if found else b"", np.uint8)
    sizes = rows(world, np.array([own.size]))[:, 0]
    every = np.empty(sizes.sum(), np.uint8)
    every[sizes[: world.rank].sum() :][: own.size] = own
    for message in np.split(world.allgather(every, sizes.tolist()), sizes[sizes > 0].cumsum()[:-1]):
        found |= pickle.loads(message.data)
    return concatenated([found.pop(block)[0] for block in range(blocks)])


class RawInputs(NamedTuple):
    """The raw `inputs` of a program's prediction, their `mask`, and the number of their `samples`."""

    inputs: Any
    mask: np.ndarray | None
    samples: int

    @classmethod
    def on_all(cls, world: World, inputs: Any, mask: Any) -> "RawInputs":
        """Check the arguments of `predict`. Raise `UsageError` if they differ between ranks. Collective."""
        try:
            asked = cls(*checked_inputs(inputs, mask))
            said = texts(world, f"predict {_checksum(asked.inputs, asked.mask)}")
        except UsageError as error:
            said = texts(world, f"refuse {error}")
        if not all(text.startswith(("predict ", "refuse ")) for text in said):
            raise UsageError("predict: not all ranks call it, expected all; for one rank alone, use model.predict")
        if fault := next((text for text in said if text.startswith("refuse ")), ""):
            raise UsageError(fault.removeprefix("refuse "), agreed=True)
        if len(set(said)) > 1:
            raise UsageError(
                "predict: the ranks have different inputs, expected the same on all; for a rank's own inputs, use "
                "model.predict",
                agreed=True,
            )
        return asked

    def read(self, model: Layer, scaling: Scaling, dtype: Any, part: slice) -> Batch:
        """Return the slice `part` of the samples as a batch, prepared for a `model` that computes in `dtype`."""
        rows = prepared_rows(model, self.inputs, part, scaling, dtype)
        return Batch(rows, np.empty(0), None if self.mask is None else self.mask[part])


def _checksum(inputs: Any, mask: np.ndarray | None) -> str:
    """Return a text with the shape of each input array and of the mask, and a sum over some rows of each."""
    inputs = tuple(arrays_of(inputs)) if isinstance(inputs, Graph) else inputs
    arrays = [*(inputs if isinstance(inputs, tuple) else (inputs,)), *(() if mask is None else (mask,))]
    some = [one[:: len(one) // samples_at_once(64, pixels_in(one)) + 1] for one in arrays]
    sums = (np.nansum(np.abs(rows, dtype=float)) for rows in some)
    return " ".join(f"{one.shape} {total:.4g}" for one, total in zip(arrays, sums, strict=True))
