"""Pipeline parallelism: a network in stages, one for each rank, between which microbatches travel.

    rank 0    embed, block1, block2      -- activations -->      <-- gradients --
    rank 1    block3, block4, head       the loss

`pipeline_schedules.py` says what a stage does when; here a stage is cut out of the network, and does it.
"""

import json
import math
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from mpitrain.base.array import Array
from mpitrain.engines.agreement import texts
from mpitrain.errors import UsageError
from mpitrain.nn.container import Identity, Sequential, joined
from mpitrain.nn.cost import try_forward
from mpitrain.nn.declaration import declaration_of, overridden_passes
from mpitrain.nn.layer import Call, Finished, Later, Layer, Parameter
from mpitrain.nn.logits import DeferredLogits, sketched
from mpitrain.nn.loss import Scored
from mpitrain.nn.modules.outline import Group, Inlined
from mpitrain.ops.tape.traced import flattened, mapped
from mpitrain.parallel.pipeline_check import (
    ActivationShape,
    OwnLayerWatch,
    Shapes,
    arrays_in,
    of_gradient,
    shapes_of,
)
from mpitrain.parallel.pipeline_schedules import (
    Action,
    Backward,
    BackwardInput,
    BackwardWeights,
    Forward,
    Schedule,
    ScheduleEntry,
)
from mpitrain.parallel.pipeline_timeline import arrivals
from mpitrain.world import Event, Work, World

TYPES = ("float32", "float64", "float16", "bfloat16", "int64", "int32", "uint8", "bool")
"""Of what goes from stage to stage."""


class TiedParameters(Identity):
    """A parameter of another stage that this one uses, too: data pass it as they are."""

    def __init__(self, parameters: tuple[Parameter, ...]):
        self._parameters = parameters

    def parameters(self) -> tuple[Parameter, ...]:
        return self._parameters


def cuts(costs: Sequence[float], stages: int) -> list[int]:
    """Where to cut a row of layers into so many stages, so that the most expensive one costs least."""
    least, best = [[0.0, *([float("inf")] * stages)]], list[list[int]]()
    totals = np.cumsum([0.0, *costs])
    for end in range(1, len(costs) + 1):
        row, last = [float("inf")] * (stages + 1), [0] * (stages + 1)
        for stage in range(1, min(end, stages) + 1):
            options = [max(least[start][stage - 1], totals[end] - totals[start]) for start in range(end)]
            row[stage], last[stage] = min(options), int(np.argmin(options))
        least.append(row)
        best.append(last)
    found = [len(costs)]
    for stage in range(stages, 0, -1):
        found.append(best[found[-1] - 1][stage])
    return found[::-1]


def _check_chain(model: Layer) -> None:
    """Raise `UsageError` if a model has code around its layers, which no stage would run."""
    kind = type(model).__name__
    if isinstance(model, Inlined):
        raise UsageError(
            f"pipeline: the code of the module {kind} cannot be cut into stages, expected a Sequential of its blocks; "
            f"if it calls them in turn, write {_as_sequential(model)}, with a small Module for any code between them",
            agreed=True,
        )
    if overridden := overridden_passes(model):
        raise UsageError(
            f"pipeline: {kind} overrides {' and '.join(overridden)}, which no stage would run, expected a plain "
            f"Sequential; move that code into a layer or a Module among its layers",
            agreed=True,
        )


def _as_sequential(module: Inlined) -> str:
    """Return the code that makes a `Sequential` of the layers of a module, which it calls `model`."""
    layers, paths = [], []
    for name, layer in module.children().items():
        if isinstance(layer, Group):
            layers.append(f"*model.{name}{'.values()' * isinstance(getattr(module, name), dict)}")
            paths += [f"{name}.{key}." for key in layer.children()]
        elif declaration_of(layer).role != "weight":
            layers.append(f"model.{name}" if name else "...")
            paths.append(f"{name}.")

    def renamed(name: str) -> str:
        return next((f"{at}.{name.removeprefix(one)}" for at, one in enumerate(paths) if name.startswith(one)), name)

    ties = {renamed(user): renamed(owner) for user, owner in module.ties.items()}
    return f"nn.Sequential({', '.join([json.dumps(ties)] * bool(ties) + layers)})"


class PipelineSplit:
    """A network in so many parts in a row, dealt to the stages in turn; `costs` by the name of a layer. `UsageError` if
    it is no row of enough layers."""

    def __init__(self, model: Any, costs: Mapping[str, float], stages: int, parts: int = 1):
        _check_chain(model)
        rows, inside = list[list[str]](), False
        for name, layer in model.children().items():  # what tensor ranks have between two layers does not travel
            declared = declaration_of(layer)
            if not (inside or (rows and declared.role == "cap")):  # nor do the logits before their cap
                rows.append([])
            rows[-1].append(name)
            inside = declared.cut == "columns" or (inside and declared.cut != "rows")
        if not isinstance(model, Sequential) or len(rows) < stages * parts:
            raise UsageError(
                f"pipeline: {stages * parts} parts need a Sequential of as many layers or more, found "
                f"{type(model).__name__} of {len(rows)}",
                agreed=True,
            )
        self.model, self.stages = model, stages
        edges = cuts([sum(costs.get(name, 0.0) for name in row) for row in rows], stages * parts)
        self.names = [[name for row in rows[start:stop] for name in row] for start, stop in pairwise(edges)]

    def stage(self, number: int) -> tuple[Sequential, list[Layer]]:
        """All layers of a stage, with the names that they have in the whole, and its parts."""
        parts = [{name: self.model.layers[name] for name in names} for names in self.names[number :: self.stages]]
        own = {name: layer for part in parts for name, layer in part.items()}
        ties = {user: owner for user, owner in self.model.ties.items() if user.partition(".")[0] in own}
        held: dict[str, Layer] = {}
        for name, layer in self.model.layers.items():
            used = tuple(one for one in layer.parameters() if joined(name, one.name) in ties.values())
            if used and name not in own:
                held[name] = TiedParameters(used)
        parts[-1] = held | parts[-1]
        whole = Sequential(ties, **held, **own)
        whole._cut_from = self.model
        chains = [whole] if len(parts) == 1 else [Sequential(**part) for part in parts]
        for chain, names in zip(chains, self.names[number :: self.stages], strict=True):
            chain._stand_in(self.model, names)
        return whole, list(chains)

    def places_of_ties(self) -> dict[str, list[int]]:
        """Return, for each tied parameter, the places of the parts that use it, in order."""
        at = {name: place for place, names in enumerate(self.names) for name in names}
        found: dict[str, set[int]] = {}
        for user, owner in self.model.ties.items():
            found.setdefault(owner, set()).update(at[name.partition(".")[0]] for name in (user, owner))
        return {owner: sorted(places) for owner, places in found.items()}

    def tied(self) -> dict[str, tuple[int, ...]]:
        """Return the parameters that several stages have, each with these stages."""
        homes = {owner: {place % self.stages for place in places} for owner, places in self.places_of_ties().items()}
        return {owner: tuple(sorted(stages)) for owner, stages in homes.items() if len(stages) > 1}


class Microbatch(NamedTuple):
    """What a stage must know of a microbatch. `inputs` are asked for by the first stage, `loss` by the last."""

    samples: int
    inputs: Callable[[], Any]
    call: Call
    loss: Callable[..., Scored]  # of the output; a second argument takes the place of the `batch`
    passed: Callable[[int, bool], None]  # after each forward, and each `BackwardInput`: of which part, and whether back
    finished: Finished | None = None
    accumulate: bool = False
    batch: Callable[[], Any] = tuple  # returns this rank's `Batch`
    scored: Callable[[Any, Any], None] | None = None  # gets its sums of loss and score


class LossSums:
    """The sums of loss and score over the microbatches of a pass so far."""

    def __init__(self) -> None:
        self.sums: tuple[Any, Any] = 0.0, 0.0

    def add(self, microbatch: Microbatch, loss_sum: Any, score_sum: Any) -> None:
        """Add the sums of a microbatch, and tell it of them if it asks for that."""
        if microbatch.scored is not None:
            microbatch.scored(loss_sum, score_sum)
        self.sums = self.sums[0] + loss_sum, self.sums[1] + score_sum


class PipelineStage:
    """One rank's part in a pass; `world` are the stages in order. One stage alone is a whole network.

    `parts` are its layers, in as many parts as the schedule wants. Of all parts of the network, in a row, each rank has
    one, then each has another one.

    A stage whose result does not fit the next one's buffer must not leave the others waiting. It notes its `fault`,
    finishes the pass with placeholders, and returns NaN as its loss. Whoever sums the losses then calls `raise_fault`.
    """

    def __init__(self, world: World, schedule: Schedule, parts: Sequence[Layer], empty: Callable[..., Array]):
        self.world, self.schedule, self.parts, self.empty = world, schedule, parts, empty
        self.last = world.size * len(parts) - 1
        self.comes: list[Shapes] = [None] * len(parts)  # into each part
        self.goes: list[Shapes] = [None] * len(parts)
        self.splits = world.size > 1 and any(isinstance(a, BackwardInput) for a in schedule(0, world.size, world.size))
        self.lowest = 0  # the place of the first part that learns: no gradient goes further back
        self.waits: list[tuple[float, float]] = []  # for others: from when to when
        self.awaited: list[Event] = []  # messages for which a device has waited
        self.watch = OwnLayerWatch(parts if world.size > 1 else ())
        self._plain_parts = list(parts)  # without the wrappers that they may get
        self.fault = ""

    def place(self, part: int) -> int:
        """Of one of its parts among all of the network."""
        return part * self.world.size + self.world.rank

    def wait(self, work: Work) -> Array:
        """Wait for a message, and note for how long."""
        entered = self.world.now()
        result = work.wait()
        if work.event is None:
            self.waits.append((entered, self.world.now()))
        else:  # the device waits, and the host hears later for how long
            self.awaited.append(work.event)
        return result

    def find_lowest(self) -> None:
        """Agree on the first part of the network that has a parameter to learn. Collective."""
        places = [self.place(number) for number, part in enumerate(self.parts) if part.is_trainable()]
        self.lowest = int(self.world.allreduce(np.array([min(places, default=self.last)]), "min")[0])

    def learn_shapes(self, x: Any, call: Call) -> list[Any]:
        """What goes from part to part for a batch like `x`; gives what comes into each part here. Collective."""
        before, behind = (self.world.rank - 1) % self.world.size, (self.world.rank + 1) % self.world.size
        found, sent = [], list[Work]()
        for number, part in enumerate(self.parts):
            if self.place(number) > 0:
                length = self.world.recv(np.zeros(1, np.int64), before, number)
                text = self.world.recv(np.zeros(int(length[0]), np.uint8), before, number)
                self.comes[number] = _decoded(json.loads(text.tobytes()))
                x = self.filled(call.counts[0] if call.counts else 1, self.comes[number], 0)
            found.append(x)
            with self.watch.watching():
                y = try_forward(sketched(part) if self.place(number) == self.last else part, x, call)
            if self.place(number) < self.last:
                self.goes[number] = shapes = self._travelling(y, part)
                text = np.frombuffer(json.dumps(mapped(_encoded, shapes)).encode(), np.uint8).copy()
                tag = (self.place(number) + 1) // self.world.size
                sent += [self.world.start_send(one, behind, tag) for one in (np.array([len(text)], np.int64), text)]
        for work in sent:
            work.wait()
        self.raise_fault(self.world)
        return found

    def _travelling(self, y: Any, part: Layer) -> Shapes:
        """Return the shapes of the result of a `part`. If it cannot travel, note the fault, and return others."""
        if isinstance(y, tuple | list | dict):
            if type(y) is not tuple:
                self._cannot_send(f"layer {list(part.children())[-1]}", f"a {type(y).__name__}")
            return tuple(self._travelling(one, part) for one in (y.values() if isinstance(y, dict) else y))
        if (shape := ActivationShape.of(y)) is None:
            self._cannot_send(f"layer {list(part.children())[-1]}", "None" if y is None else "a single number")
            return ActivationShape((), np.dtype(TYPES[0]))
        if shape.dtype.name in TYPES:
            return shape
        maker = self.watch.maker_of(shape.dtype)
        self.fault = self.fault or (
            f"pipeline: {self.watch.named(maker) if maker else 'the input'} makes stage {self.world.rank} "
            f"send {shape.dtype.name}, expected one of {', '.join(TYPES)}; convert it with .astype"
        )
        return ActivationShape(shape.sizes, np.dtype(TYPES[0]))

    def _cannot_send(self, maker: str, found: str) -> None:
        self.fault = self.fault or (
            f"pipeline: {maker} makes stage {self.world.rank} send {found}, expected an array with a row for each "
            f"sample, or a plain tuple of such arrays; for a term of the loss, use add_loss"
        )

    def expected(self, part: int, leaves: bool, back: bool) -> Shapes:
        """Return the shapes of what `leaves` a `part`, or else comes into it, forward or `back`."""
        shapes = (self.goes if leaves != back else self.comes)[part]
        return of_gradient(shapes) if back else shapes

    def fits(self, batch: Any, part: int, samples: int, back: bool) -> bool:
        """Return whether the neighbour expects this result of a `part`, forward or `back`. Else note the fault."""
        expected = self.expected(part, True, back)
        if shapes_of(batch) == expected and all(len(array) == samples for array in arrays_in(batch)):
            return True
        layers = self._plain_parts[part]
        self.fault = self.fault or self.watch.describe(layers, self.world.rank, batch, samples, expected, back)
        return False

    def buffers(self, samples: int, shapes: Shapes) -> Any:
        """Return memory for a batch."""
        return mapped(lambda shape: shape and self.empty((samples, *shape.sizes), shape.dtype), shapes)

    def filled(self, samples: int, shapes: Shapes, number: float) -> Any:
        """Return a placeholder for a batch, with this `number` everywhere; with 0 in arrays of integers."""
        batch = self.buffers(samples, shapes)
        for array in arrays_in(batch):
            array[...] = 0 if array.dtype.kind in "biu" else number
        return batch

    def raise_fault(self, world: World) -> None:
        """Raise `UsageError` on all ranks of `world` if the stage of any has a fault. Collective in a pipeline."""
        if self.world.size > 1:
            own, self.fault = self.fault, ""
            if fault := next(filter(None, texts(world, own)), ""):
                raise UsageError(fault, agreed=True)

    def run(
        self, microbatches: Sequence[Microbatch], forward_done: Callable[[Any, Any], None] | None = None
    ) -> tuple[Any, Any]:
        """All microbatches through this stage; the sums of loss and score, 0 but in the last stage.

        `forward_done` is called with these sums after the last forward; None: there is no backward.
        """
        if self.world.size == 1:
            return self._follow_schedule(microbatches, forward_done)
        with self.watch.watching():
            sums = self._follow_schedule(microbatches, forward_done)
        return (math.nan, math.nan) if self.fault else sums

    def _follow_schedule(
        self, microbatches: Sequence[Microbatch], forward_done: Callable[[Any, Any], None] | None
    ) -> tuple[Any, Any]:
        schedule = self.schedule if forward_done is not None else _forwards(len(self.parts))
        program = list(schedule(self.world.rank, self.world.size, len(microbatches)))
        if not self.last:
            expected: Sequence[Sequence[Action]] = [()] * len(program)
        elif self.world.orders_messages:
            expected = arrivals(
                ScheduleEntry(schedule, len(self.parts)), self.world.size, len(microbatches), self.world.rank
            )
        else:  # what the next action needs can come while this one is computed
            expected = tuple(tuple(program[number : number + 2]) for number in range(len(program)))
        last = max((number for number, action in enumerate(program) if isinstance(action, Forward)), default=-1)
        under_way = PipelinePass(self, microbatches)
        for number, action in enumerate(program):
            for near in expected[number]:
                under_way.expect(near)
            if isinstance(action, Forward):
                following = program[number + 1] if number + 1 < len(program) else None
                under_way.run_forward(action, isinstance(following, Backward) and tuple(following) == tuple(action))
            elif self.place(action.part) < self.lowest:
                pass
            elif isinstance(action, BackwardWeights):
                under_way.run_weights(action)
            else:
                under_way.run_backward(action)
            if number == last and forward_done is not None:
                forward_done(*under_way.losses.sums)
        return under_way.ended()


def _encoded(shape: ActivationShape) -> dict[str, Any]:
    return {"sizes": shape.sizes, "dtype": shape.dtype.name}


def _decoded(found: Any) -> Shapes:
    if isinstance(found, list):
        return tuple(map(_decoded, found))
    return ActivationShape(tuple(found["sizes"]), np.dtype(found["dtype"]))


@cache
def _forwards(parts: int) -> Schedule:
    """Return the schedule of a pass without a backward."""
    return lambda stage, stages, count: (Forward(number, part) for part in range(parts) for number in range(count))


class PipelinePass:
    """The microbatches that are on their way through a stage, and what is kept of them."""

    def __init__(self, stage: PipelineStage, microbatches: Sequence[Microbatch]):
        self.stage, self.world, self.microbatches = stage, stage.world, microbatches
        self.losses = LossSums()
        self._contexts: dict[Any, Any] = {}  # of forwards, by microbatch and part
        self._gradients: dict[int, Any] = {}  # of the loss
        self._unfit: dict[Any, Any] = {}  # placeholders for the gradients of results that could not be sent
        self._put_off: dict[Any, Later] = {}
        self._arriving: dict[Any, tuple[Any, list[Work]]] = {}  # buffers, and the messages that fill them
        self._sent: list[Work] = []

    def run_forward(self, action: Forward, backward_is_next: bool) -> None:
        microbatch, place = self.microbatches[action.microbatch], self.stage.place(action.part)
        x = microbatch.inputs() if place == 0 else self._arrived(action)
        call = microbatch.call if place >= self.stage.lowest else microbatch.call._replace(forgetting=True)
        self.stage.watch.suspect = None
        y, context = self.stage.parts[action.part].forward(x, call)
        microbatch.passed(action.part, False)
        if not call.forgetting:
            self._contexts[tuple(action)] = context
        del context
        if place < self.stage.last:
            if not self.stage.fits(y, action.part, microbatch.samples, back=False):
                if not call.forgetting:
                    self._unfit[tuple(action)] = mapped(self._unfit_gradient, y)
                y = self.stage.filled(microbatch.samples, self.stage.goes[action.part], 0)
            self._send(y, place + 1, action.microbatch, 0)
            return
        if backward_is_next and isinstance(y, DeferredLogits):
            y.accumulate = microbatch.accumulate
        scored = microbatch.loss(y)
        self.losses.add(microbatch, scored.loss_sum, scored.score_sum)
        self._gradients[action.microbatch] = scored.gradient

    def run_backward(self, action: Backward | BackwardInput) -> None:
        microbatch, place = self.microbatches[action.microbatch], self.stage.place(action.part)
        # In a list, so that the layers alone hold it, and can free it early.
        dy = [self._gradients.pop(action.microbatch) if place == self.stage.last else self._arrived(action)]
        if self._unfit:
            dy = [self._unfit.pop(tuple(action), dy.pop())]
        self.stage.watch.suspect = None
        later: dict[str, Any] = {}
        if isinstance(action, BackwardInput):
            later["later"] = self._put_off[tuple(action)] = []
        dx = self.stage.parts[action.part].backward(
            self._contexts.pop(tuple(action)),
            dy.pop(),
            microbatch.accumulate,
            microbatch.finished,
            place > self.stage.lowest,
            **later,
        )
        if later:
            microbatch.passed(action.part, True)
        if place > self.stage.lowest:
            expected = self.stage.expected(action.part, leaves=True, back=True)
            dx = self._with_zeros(dx, expected, microbatch.samples)
            if not self.stage.fits(dx, action.part, microbatch.samples, back=True):
                dx = self.stage.filled(microbatch.samples, expected, math.nan)
            self._send(dx, place - 1, action.microbatch, 1)

    def _unfit_gradient(self, y: Any) -> Array | None:
        shape = of_gradient(ActivationShape.of(y))
        return shape and self.stage.filled(len(y), shape, math.nan)

    def _with_zeros(self, dx: Any, expected: Shapes, samples: int) -> Any:
        """Return the gradient of a tuple with zeros where a layer has returned None for an array of floats."""
        if not isinstance(expected, tuple):
            return dx
        (shapes, nested), parts = flattened(expected), flattened(dx)[0]
        parts = [None] * len(shapes) if dx is None else parts
        if len(parts) != len(shapes):
            return dx
        pairs = zip(parts, shapes, strict=True)
        return nested(shape and (self.stage.filled(samples, shape, 0) if one is None else one) for one, shape in pairs)

    def run_weights(self, action: BackwardWeights) -> None:
        for compute in self._put_off.pop(tuple(action)):
            compute()

    def expect(self, action: Action) -> None:
        """Make room for what an action needs from another stage."""
        stage, forward, place = self.stage, isinstance(action, Forward), self.stage.place(action.part)
        if (
            isinstance(action, BackwardWeights)
            or _key(action) in self._arriving
            or place == (0 if forward else stage.last)
        ):
            return
        if not forward and place < stage.lowest:
            return
        shapes = stage.expected(action.part, leaves=False, back=not forward)
        batch = stage.buffers(self.microbatches[action.microbatch].samples, shapes)
        peer = (self.world.rank + (-1 if forward else 1)) % self.world.size
        tag = self._tag(place, action.microbatch, not forward)
        self._arriving[_key(action)] = (
            batch,
            [self.world.start_recv_in_order(one, peer, tag) for one in arrays_in(batch)],
        )

    def ended(self) -> tuple[Any, Any]:
        """Once all that was sent has arrived: the sums of loss and score."""
        for work in self._sent:
            self.stage.wait(work)
        return self.losses.sums

    def _arrived(self, action: Action) -> Any:
        batch, works = self._arriving.pop(_key(action))
        for work in works:
            self.stage.wait(work)
        return batch

    def _send(self, batch: Any, place: int, microbatch: int, back: int) -> None:
        """To the stage that has this place in the row."""
        self._sent = [work for work in self._sent if not work.test()]  # which keep their arrays
        peer, tag = place % self.world.size, self._tag(place, microbatch, back)
        self._sent += [self.world.start_send_in_order(array, peer, tag) for array in arrays_in(batch)]

    def _tag(self, place: int, microbatch: int, back: int) -> int:
        return (microbatch * (self.stage.last + 1) + place) * 2 + back


def _key(action: Action) -> tuple[bool, int, int]:
    """What an action waits for: forward or back."""
    return isinstance(action, Forward), action.microbatch, action.part
