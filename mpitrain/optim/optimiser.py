"""What all optimisers are: values that are stepped in place, and arrays of their own that a checkpoint keeps."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from typing import Any, ClassVar, NamedTuple

from mpitrain.base.array import Array, namespace
from mpitrain.base.messages.python_guesses import RATE
from mpitrain.base.process.assignments import CheckedAttributes, parameters_of
from mpitrain.base.process.ownership import is_ours
from mpitrain.errors import UsageError
from mpitrain.ops.flat import Spans

RATES = ("lr", "learning_rate")
"""The attributes in which the optimisers of other libraries keep their rate."""


def check_not_negative(**options: float) -> None:
    for name, number in options.items():
        if not number >= 0:
            raise UsageError(f"{name.replace('_', ' ')} must be at least 0, found {number}")


def check_below_one(**options: float) -> None:
    """At least 0, less than 1: how much of an average is kept."""
    for name, number in options.items():
        if not 0 <= number < 1:
            raise UsageError(f"{name.replace('_', ' ')} must be at least 0 and less than 1, found {number}")


def check_betas(betas: tuple[float, float]) -> None:
    check_below_one(beta1=betas[0], beta2=betas[1])


class Needs(NamedTuple):
    """What an optimiser needs of a trainer besides its flat vector. Most traits stand for arguments of its constructor.

    Attributes:
        weights: The slices of the parameters that have two dimensions or more, as `weights`.
        norms: The norm of each of those. If ranks share them, it gets `reduce`, which sums over these ranks.
        whole_matrices: The hidden matrices, as `matrices`; if they are sharded, also `gathered`.
        exact_norms: In a reproducible run, its attribute `whole` is set to a function that gathers a parameter.
        repeated_passes: The loss and the gradient of a step's batch at values of its choice. Its `search` is called
            in the place of `step`, and its attribute `_sum` is set to a function that sums inner products over ranks.
        owned_matrices: As `whole_matrices`, but also on tensor ranks. If ranks hold parts of the matrices, its
            attribute `_owners` is set to their `MatrixOwners`.
    """

    weights: bool = False
    norms: bool = False
    whole_matrices: bool = False
    exact_norms: bool = False
    repeated_passes: bool = False
    owned_matrices: bool = False


def needs_of(making: Callable[..., "Optimiser"]) -> Needs:
    """Return the needs that an optimiser's class declares. A program's own has those for which it takes arguments."""
    kind = making.func if isinstance(making, partial) else making
    if declared := getattr(kind, "__dict__", {}).get("_needs"):
        return declared
    takes = parameters_of(making)
    return Needs("weights" in takes, "reduce" in takes, "matrices" in takes)


class Optimiser(CheckedAttributes):
    """The base class of optimisers, which update a flat vector of parameters in place.

    The learning rate comes with each step, so schedules are the caller's. Most optimisers take `weights`, the slices of
    the vector that decay: biases and the scales of norms are commonly left out.

    Args:
        values: the parameters, a flat vector of float32 or float64. Steps change it in place.
        **own: the optimiser's state, as arrays by name. Checkpoints keep them.

    Attributes:
        normalises: True if larger gradients do not make its steps longer, as in Lion. `gossip` lengthens such steps.
        decoupled: True if its `weight_decay` is added to the step, and not to the gradient.
    """

    normalises = False
    decoupled = False

    _needs = Needs()
    _recipe: ClassVar[Mapping[str, Any]] = {}  # the command line's defaults with it, in the place of the model's
    _working_vectors = 0  # like the values, which a step needs besides the state

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a built-in optimiser name the cure if it is called as PyTorch's are."""
        super().__init_subclass__(**options)
        if is_ours(cls) and (constructor := vars(cls).get("__init__")) is not None:

            @wraps(constructor)
            def refusing_rate(self: Optimiser, *arguments: Any, **keywords: Any) -> None:
                if "lr" in keywords:
                    raise TypeError(f"{cls.__name__}(lr=...): {RATE.format(name=cls.__name__.lower())}")
                constructor(self, *arguments, **keywords)

            cls.__init__ = refusing_rate  # type: ignore[method-assign]

    def __init__(self, values: Array, **own: Array):
        self.values, self.own = values, own

    def _set_weights(self, weights: Sequence[slice] | None) -> None:
        """Take the argument `weights` of a built-in optimiser. A trainer calls this if a subclass has omitted it."""
        self._weights, self.decayed = weights, Spans(weights, len(self.values))

    def _takes_argument(self, name: str) -> bool:
        return super()._takes_argument(name) or (name in RATES and not hasattr(self, name))

    def _why_in_vain(self, name: str) -> str:
        if name in RATES:
            return (
                "the rate comes with each step; give the trainer a function as `lr`, which may read your own variable"
            )
        return super()._why_in_vain(name)

    def step(self, gradients: Array, lr: float, scale: float | Array = 1.0, copy: Array | None = None) -> None:
        """Update the values by one step down `scale` * `gradients`.

        Args:
            gradients: a vector like the values, or float16 or bfloat16 beside values of float32. It is not changed.
            lr: the learning rate of this step.
            scale: a factor on the gradients, to clip them or to undo the scale of the loss: a number, or an array of
                one on the values' device. A trainer gives a custom optimiser the product as `gradients`, and 1.
            copy: a vector of float16 or bfloat16 that receives the new values, rounded.
        """
        raise NotImplementedError

    def state(self) -> dict[str, Array]:
        """Return the arrays that a checkpoint keeps besides the values, by name. They are not copies."""
        return dict(self.own)

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state.

        Args:
            state: what `state()` has returned earlier.

        Raises:
            UsageError: its names, shapes or dtypes differ from this optimiser's. Then nothing is changed.
        """
        load_arrays(self.own, state, "optimiser", type(self).__name__)


def load_arrays(own: Mapping[str, Array], state: Mapping[str, Array], what: str, kind: str) -> None:
    """Fill arrays from saved ones of the same names, shapes and dtypes. `UsageError`, and no change, if they differ."""
    if set(state) != set(own):
        raise UsageError(f"the saved {what} state has {_listed(state)}, expected {_listed(own)} of {kind}")
    for name, array in own.items():
        saved = state[name]
        if saved.shape != array.shape or saved.dtype != array.dtype:
            raise UsageError(
                f"{name} in the saved {what} state is {saved.shape} {saved.dtype}, expected {array.shape} "
                f"{array.dtype}; resume with the model that was saved"
            )
    for name, array in own.items():
        array[...] = namespace(array).asarray(state[name])


def _listed(state: Mapping[str, Array]) -> str:
    return ", ".join(sorted(state)) or "nothing"
