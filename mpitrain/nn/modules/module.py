"""Layers of which the user writes only the forward, in plain NumPy. The tape finds the backward.

    module.py             what a user writes: `Module` and `Weight`; how attributes become layers
    recording.py          one forward: the module's code runs on traced arrays
    calls.py              what happens when that code calls a layer; most are one step of the tape (layer_step.py)
    exchanges.py          which of them wait for other ranks
    module_backward.py    its backward: where gradients of parameters go, and when a unit is reported
    outline.py            what all these must know of the layers in a module; its blocks

Only the outermost module of a forward has a tape. The modules and `Sequential`s in it record on that one.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from functools import cache, partial, wraps
from typing import Any, Self

import numpy as np

from mpitrain.base.array import Array
from mpitrain.errors import UsageError
from mpitrain.nn.container import Container, own_lists
from mpitrain.nn.declaration import Declaration, TorchName
from mpitrain.nn.layer import BOUND_ARRAYS, RECORDING, UNBOUND, Call, Finished, Hook, Later, Layer, Parameter
from mpitrain.nn.modules.calls import call_module
from mpitrain.nn.modules.masks import forward_with_masks
from mpitrain.nn.modules.module_backward import run_backward
from mpitrain.nn.modules.outline import Conditions, Group, Inlined, Outline
from mpitrain.nn.modules.random_numbers import RandomNumbers
from mpitrain.nn.modules.recording import Recording, check_thread, present_recording
from mpitrain.ops.tape.refusals import refusal
from mpitrain.ops.tape.traced import Operand, constant, plain

LONG = 256
"""Items. A longer list or dict that begins with a number or a text is data, and is not searched for layers."""

OWN_METHODS = frozenset(
    """
    adds at backward backward_input backward_weights bind buffers children is_trainable parameters place
    prepare_backward store_gradient units
    """.split()  # noqa: SIM905
)
"""What mpitrain calls on every layer, so that a module cannot have something else by these names."""


class Weight(Layer, Operand):
    """A parameter of a module's own. In the module's code it is an array: `x * self.gain`, `self.table[ids]`.

        self.gain = Weight(np.ones(width))
        self.table = Weight((count, width), initialise.normal(0.02))

    Its name is that of the attribute. Its numbers are real; make complex ones as `w[0] + 1j * w[1]`.

    Args:
        start: The initial values; or, with `initialise`, the shape.
        initialise: Draws the initial values from the run's seed; see `mpitrain.nn.initialise`.

    Raises:
        UsageError: A shape comes without `initialise`, or the values are not real numbers.
    """

    positionwise = True

    def __init__(self, start: Any, initialise: Callable[..., Array] | None = None):
        if initialise is None:
            array = np.array(start)
            if array.dtype.kind not in "biuf" or (isinstance(start, tuple) and array.dtype.kind in "iu"):
                found = start if isinstance(start, tuple) else f"values of {array.dtype}"
                raise refusal(
                    f"Weight({found}): expected real initial values, such as np.zeros((3, 4)), or a shape and a "
                    f"function that draws them, such as Weight((3, 4), nn.initialise.normal(0.02))"
                )
            start, initialise = array.shape, partial(_given, array)
        if not callable(initialise):
            raise refusal("Weight: expected initial values alone, or a shape and a function such as nn.initialise.ones")
        self.shape: tuple[int, ...] = tuple(map(int, start)) if np.ndim(start) else (int(start),)
        self.initialise = initialise

    def parameters(self) -> tuple[Parameter, ...]:
        return (Parameter("", self.shape, self.initialise),)

    def resolved(self) -> Array:
        """Return the present values: traced in a module's code, else plain."""
        if RECORDING.get() is None:
            check_thread(self)
        if RECORDING.get() is None and self.values is UNBOUND:
            raise refusal(
                "this Weight has no values yet, expected its use in __call__; to scale its start, write "
                "nn.Weight(0.1 * values), or give it a function such as nn.initialise.normal(0.1)"
            )
        value = self.values[""]
        if _is_in_a_step():
            return present_recording().watched(constant(value), self, "")
        return value.resolved() if isinstance(value, Operand) else value

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type in which the model computes."""
        return np.dtype(plain(self).dtype)

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.shape)

    @property
    def size(self) -> int:
        """The number of elements."""
        return int(np.prod(self.shape))

    def __bool__(self) -> bool:
        return True

    def _declare(self) -> Declaration:
        return Declaration(mixes="nothing", role="weight", torch_names={"": TorchName("")})


def _is_in_a_step() -> bool:
    """Return whether the step of a `StepTrainer` runs now, outside of any module."""
    return (recording := RECORDING.get()) is not None and recording.conditions.lend is not None


def _given(array: np.ndarray, generator: Any, shape: tuple[int, ...]) -> np.ndarray:
    return array


class _OfForward:
    """A property of the forward that runs now. A module may still have an attribute of its own by that name."""

    def __init__(self, function: Callable[..., Any]):
        self._function, self.__doc__ = function, function.__doc__

    def __get__(self, module: Any, kind: type | None = None) -> Any:
        return self if module is None else self._function(module)


class Module(Inlined):
    """The base class of layers of which you write only the forward: `__call__`, in plain NumPy.

        class Block(nn.Module):
            def __init__(self, width):
                self.norm = nn.LayerNorm(width)
                self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

            def __call__(self, x):
                return x + self.down(np.tanh(self.up(self.norm(x))))

    Its layers and its `Weight`s are its attributes, also in lists, tuples and dicts. It may call them in any order,
    many times or never. Buckets go out earliest if the attributes are set in the order of their use. A batch that is a
    tuple becomes several arguments, and several results are a tuple. docs/guides/modules.md has the rest.

    Attributes:
        ties: Tied weights, as for `Container`: `self.ties = {"head.weight": "embed.weight"}`.
        not_stored: The names of attributes that no run is to store, such as a large table. It stores all other arrays,
            and whatever else the training changes.
        as_stored: The names of attributes that files of weights have even if the outputs do not need them. A constant
            among them gets the stored numbers, even if this model was built with others.
        static: Set it in a class whose code never branches on data. `graphs=True` needs it. On a GPU, the code must not
            draw random numbers or take arrays from the host, either.
        positionwise: Set it in a class whose code computes each position of a sequence alone. Sequence ranks need it.
    """

    static = False

    __parts: Container | None = None  # the layers as they were last found, with those that repeat copied and tied
    __found: tuple[tuple[str, Any], ...] = ()
    __ties: Mapping[str, str] = {}
    __source: "Module | None" = None
    __outline: Outline | None = None
    _conditions = Conditions()

    def __init__(self) -> None:
        pass

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "forward" in vars(cls):
            raise refusal(f"{cls.__name__} defines forward, expected __call__(self, x) in a Module; rename it")
        if taken := sorted(OWN_METHODS & vars(cls).keys()):
            raise refusal(
                f"{cls.__name__} defines {taken[0]}, which a Module has of its own: expected another name; for a "
                f"backward of your own, derive from nn.Layer, or use nn.custom_gradient"
            )
        if cls.__call__ is not Module.__call__ and not hasattr(cls.__call__, "own_code"):
            cls.__call__ = _entered(cls.__call__)  # type: ignore[method-assign]

    def __setattr__(self, name: str, value: Any) -> None:
        if isinstance(old := vars(self).get(name), Weight) and not isinstance(value, Layer):
            write = f'expected a write, {name}.values[""][...] = new'
            if _is_in_a_step():
                raise refusal(f"{name} is a Weight, and would be replaced by an array: {write}")
            if value is not None and vars(old).get("values"):
                raise refusal(f"{name} is a Weight, and would be replaced by a constant that does not learn: {write}")
        has_layers = name in (*BOUND_ARRAYS, "path", "forward") and any(_layers_in(name, value))
        is_no_method = name in OWN_METHODS and (isinstance(value, Layer) or not callable(value))
        if has_layers or is_no_method or (name in BOUND_ARRAYS and not isinstance(value, Mapping)):
            raise refusal(f"self.{name}: every layer has an attribute of this name, expected another; rename it")
        if isinstance(value, Parameter):
            raise refusal(f"self.{name} is a Parameter, expected nn.Weight(shape, initialise) in a Module")
        super().__setattr__(name, value)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the outline, which knows layers by their addresses."""
        own = vars(self).items()
        return {name: value for name, value in own if name != "_Module__outline" and type(value) is not Hook}

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        """Compute the module's result. A subclass defines this."""
        raise UsageError(f"{self.path or type(self).__name__} has no __call__, expected __call__(self, x) in a Module")

    # What its code can ask for

    @_OfForward
    def training(self) -> bool:
        """True in a training step; False in evaluation and inference."""
        return present_recording().is_training(self)

    @_OfForward
    def mask(self) -> Array | None:
        """The padding mask of the batch, (batch, length): True at the real positions. None if all are real."""
        return present_recording().mask()

    @_OfForward
    def random(self) -> RandomNumbers:
        """Random numbers that do not depend on the ranks: `self.random.normal(x.shape)`."""
        return present_recording().random_numbers(self)

    def add_loss(self, name: str, term: Array) -> None:
        """Add a term to the loss, such as a KL divergence. Its mean over the global batch counts, and is logged.

        Args:
            name: What the logs call it. Terms of one name are added up.
            term: One number for each sample, (batch,).

        Raises:
            UsageError: The term has another shape.
        """
        present_recording().add_loss(self, name, term)

    # Its layers

    @property
    def _source(self) -> "Module":
        """The module whose code this one runs: itself, unless it is a copy with other layers."""
        return self if self.__source is None else self.__source

    def children(self) -> Mapping[str, Layer]:
        return self._parts().layers

    @property
    def ties(self) -> dict[str, str]:
        """The tied weights: those that were given, and those of layers that two of its modules share."""
        return self._parts().ties

    @ties.setter
    def ties(self, ties: Mapping[str, str]) -> None:
        self.__ties, self.__parts = dict(ties), None

    def _parts(self) -> Container:
        """Return the layers that the attributes hold now."""
        if self.__source is None:
            first: dict[int, tuple[str, Layer]] = {}  # a layer under several names is known by the first
            for path, layer in _held_by(self):
                first.setdefault(id(layer), (path, layer))
            found = tuple(first.values())
            if self.__parts is None or [(p, id(x)) for p, x in found] != [(p, id(x)) for p, x in self.__found]:
                _check_no_cycle(self, type(self).__name__, {})
                _check_dataclass(type(self))
                self.__parts, self.__found = Container(_grouped(found), self.__ties), found
        assert self.__parts is not None
        return self.__parts

    def _attributes(self) -> dict[str, Layer]:
        """Return the layers that its code has, by their paths."""
        self._parts()
        return dict(self.__found)

    def _with_layers(self, layers: Mapping[str, Layer]) -> Self:
        """Return a copy that runs this module's code, with its attributes as they are then, on other layers."""
        parts, found = self._parts()._with_layers(layers), copy(self)
        found.__parts, found.__source = parts, self._source
        return found

    def place(self, path: str) -> None:
        self.__outline = None
        super().place(path)

    def _outline(self) -> Outline:
        """Return what a forward must know of the layers."""
        if self.__outline is None:
            self.__outline = Outline(self)
        return self.__outline

    # As a layer

    def _apply(self, x: Any) -> Any:
        """Call the module's code with a batch. A tuple becomes several arguments, if it takes several."""
        return self._source(*x) if isinstance(x, tuple) and _takes_several(type(self).__call__) else self._source(x)

    def forward(self, x: Any, call: Call) -> tuple[Any, Any]:
        run = partial(Recording.of_forward, self._outline(), call=call, conditions=self._conditions)
        return forward_with_masks(self, x, call, run)

    def backward(
        self,
        context: Any,
        dy: Any,
        accumulate: bool = False,
        finished: Finished | None = None,
        input_gradient: bool = True,
        later: Later | None = None,
    ) -> Any:
        """Go back through the tape of one forward, and empty it. Arguments: see `Layer.backward`."""
        gradients = [dy]  # so that the tape alone holds it, and can free it early
        del dy
        return run_backward(context, gradients, accumulate, finished, input_gradient, later)

    def backward_input(self, context: Any, dy: Any) -> Any:
        return run_backward(own_lists(context), [dy], weights=False)


def _entered(code: Callable[..., Any]) -> Callable[..., Any]:
    """Return a module's `__call__` so that the recording hears of each call, or begins with it."""

    @wraps(code)
    def entered(module: Module, *arguments: Any, **options: Any) -> Any:
        recording = RECORDING.get()
        is_outermost = getattr(type(module).__call__, "own_code", None) is code  # else a subclass has called it
        if not is_outermost or not (recording is None or recording.conditions.concern_calls):
            return code(module, *arguments, **options)
        return call_module(module, lambda given: code(module, *given[0], **given[1]), (arguments, options))

    entered.own_code = code  # type: ignore[attr-defined]
    return entered


@cache
def _takes_several(code: Callable[..., Any]) -> bool:
    kinds = [parameter.kind for parameter in inspect.signature(code).parameters.values()][1:]
    positions = sum(kind <= inspect.Parameter.POSITIONAL_OR_KEYWORD for kind in kinds)
    return positions > 1 or inspect.Parameter.VAR_POSITIONAL in kinds


def _held_by(module: Module) -> Iterator[tuple[str, Layer]]:
    """Yield the layers in the attributes of a module, with their paths."""
    for name, value in vars(module).items():
        if not name.startswith("_Module__") and name not in BOUND_ARRAYS:
            yield from _layers_in(name, value)


def _check_dataclass(kind: type) -> None:
    """Raise `UsageError` for a dataclass whose objects cannot have the attributes of a module."""
    if (options := vars(kind).get("__dataclass_params__")) and (options.frozen or "__slots__" in vars(kind)):
        raise UsageError(
            f"{kind.__name__}: a module needs plain attributes, expected @dataclass without frozen or slots"
        )


def _check_no_cycle(layer: Layer, path: str, around: Mapping[int, str]) -> None:
    """Raise `UsageError` if a layer leads back to itself, or to one of those `around` it: their paths by address."""
    if id(layer) in around:
        raise refusal(
            f"{path} is {around[id(layer)]} itself, expected modules that do not hold each other; give the inner one "
            f"only the layer or Weight that it shares, or pass the outer one as an argument of its call"
        )
    for name, inner in _held_by(layer) if isinstance(layer, Module) else layer.children().items():
        _check_no_cycle(inner, f"{path}.{name}", {**around, id(layer): path})


def _layers_in(path: str, value: Any) -> Iterator[tuple[str, Layer]]:
    """Yield the layers in an attribute with their paths, through lists, tuples and dicts."""
    if isinstance(value, Layer):
        yield path, value
    elif isinstance(value, (list, tuple, dict)) and value and not isinstance(value, Conditions):
        items = value.values() if isinstance(value, dict) else value
        if len(value) > LONG and isinstance(next(iter(items)), str | int | float):
            return
        for key, item in zip(value if isinstance(value, dict) else range(len(value)), items, strict=True):
            if not isinstance(item, (Layer, list, tuple, dict)):
                continue
            for pair in _layers_in(f"{path}.{key}", item):
                if "." in str(key) or key == "":
                    raise UsageError(f"{path}: a layer has the key {key!r}, expected a name without a dot")
                yield pair


def _grouped(found: tuple[tuple[str, Layer], ...]) -> dict[str, Layer]:
    """Return layers by the first name of their paths: those of one list or dict as one `Group`."""
    names: dict[str, list[tuple[str, Layer]]] = {}
    for path, layer in found:
        name, _, rest = path.partition(".")
        names.setdefault(name, []).append((rest, layer))
    return {name: Group(_grouped(tuple(own))) if own[0][0] else own[0][1] for name, own in names.items()}
