"""Lists what code does with proxies. Each operation is also carried out, so a pass that is captured counts.

    y = np.tanh(x.T)        view    s1 = s0.T
                            empty   s2
                            write   np.tanh(s1, out=s2)

Whatever is no proxy is a constant of the record.
"""

import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from hashlib import blake2b
from itertools import count
from types import SimpleNamespace
from typing import Any, Literal, NamedTuple

import numpy as np

from mpitrain.base import native
from mpitrain.base.memory import empty
from mpitrain.base.process import set_to
from mpitrain.base.process.capturing import CAPTURE
from mpitrain.errors import UsageError
from mpitrain.nn.replay.proxy import ArrayProxy, FunctionProxy, Proxy, real
from mpitrain.ops.tape.refusals import users_line
from mpitrain.ops.tape.traced import flattened, mapped

NUMBERS = (np.ndarray, np.generic, int, float, complex)

IN_PLACE = {"add": (0, 1), "activation_backward": (0, 1), "bias_activation": (0,)}
"""The arguments that the result of a kernel may overwrite."""

COPIED_BYTES = 1 << 16
"""The largest constant of which a record keeps a copy. The code may go on to change that array, as in `t += dt`."""

CHANGED = "a plain array is changed after this use of it"

_NUMBERS = count()


class Symbol:
    """The name of a value in a record. It holds no array, so a capture needs no more memory than a plain pass.

    Attributes:
        number: Later symbols have higher numbers.
        base: The symbol of whose memory it is a view; else itself.
        form: The shape, the type and the strides of an array. Else None.
        address: That of an array in the capture, by which views of one base are compared.
        nbytes: The size of an array.
        is_private: Of a base: only the record's operations can reach its memory.
    """

    __slots__ = ("address", "base", "form", "is_private", "nbytes", "number")

    def __init__(self, value: Any, base: "Symbol | None" = None, is_private: bool = False):
        self.number = next(_NUMBERS)
        self.base: Symbol = base or self
        self.form = form_of(value)
        self.address = value.ctypes.data if self.form else 0
        self.nbytes = value.nbytes if self.form else 0
        self.is_private = is_private


def form_of(value: Any) -> Any:
    """Return the shape, the type and the strides of an array; None for anything else."""
    return (value.shape, value.dtype, value.strides) if isinstance(value, np.ndarray) else None


def outline_of(value: Any) -> Any:
    """Return all of a nested result on which a record relies: where its arrays are, their forms, and what is None."""
    if isinstance(value, np.ndarray):
        return value.shape, value.dtype, value.strides
    if isinstance(value, tuple | list):
        return list(map(outline_of, value))
    if isinstance(value, dict):
        return {key: outline_of(part) for key, part in value.items()}
    return None if value is None else "no array"


class Operation(NamedTuple):
    """One call of a record.

    Attributes:
        kind: It returns "empty" memory, a "view" or a "new" value, does a "write", or may have any "effect".
        function: A ufunc takes its `out` as the last argument.
        arguments: Symbols and constants.
        options: Constant keywords.
        result: The symbol of what it returns, if that is used.
        writes: The bases of the arguments that it changes.
        overwritable: The positions of the arguments whose memory the written array may have.
        line: The user's line, if each replay must check the result.
        expected: Then the `outline_of` that result.
    """

    kind: Literal["empty", "view", "new", "write", "effect"]
    function: Callable[..., Any]
    arguments: tuple[Any, ...]
    options: Mapping[str, Any] = {}
    result: Symbol | None = None
    writes: tuple[Symbol, ...] = ()
    overwritable: Sequence[int] = ()
    line: str = ""
    expected: Any = None

    @property
    def symbols(self) -> list[Symbol]:
        """The arguments that are no constants."""
        return [one for one in self.arguments if type(one) is Symbol]


class Capture:
    """The operations of one pass.

    Attributes:
        inputs: The symbols of the values that each replay is given.
        state: By their ids, the proxies of the arrays that outlive the pass, such as weights and their gradients.
        constants: By their content, the other arrays that operations read, each with its first line of use.
        fault: The user's line and the reason, if no replay would be right. Else empty.
        kernels: Functions that run a compiled kernel and list its call; None without compiled kernels.
    """

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.inputs: list[Symbol] = []
        self.state: dict[int, Proxy] = {}
        self.constants: dict[Any, tuple[np.ndarray, str]] = {}
        self.fault = ""
        self._errors = np.geterr()
        self._raised_at = ""
        self.kernels = None
        if (kernels := native.kernel_path().kernels) is not None:
            self.kernels = SimpleNamespace(**{name: partial(self._kernel, name) for name in vars(kernels)})

    @contextmanager
    def opened(self) -> Iterator[None]:
        """List the operations of the code in the `with` block."""
        try:
            with set_to(CAPTURE, self):
                yield
        except Exception as error:
            if self.fault:  # which has probably caused it
                raise UsageError(f"{self.fault}; omit graphs") from error
            raise
        if self._raised_at:
            self.spoil("an exception from here is caught, which is a branch on the numbers", self._raised_at)
        for key, (array, line) in self.constants.items():
            if _fingerprint(array) != key:
                self.spoil(CHANGED, line)

    def close(self) -> None:
        """Let go of all arrays now. The proxies' references to their capture would leave that to the collector."""
        self.operations, self.state, self.constants = [], {}, {}

    def spoil(self, reason: str, line: str = "") -> None:
        """Note that no replay would be right. The pass goes on."""
        self.fault = self.fault or f"{line or users_line()}: graphs: {reason}"

    def check_index(self, index: Any) -> None:
        """Spoil the capture if an index takes as many elements as a mask of this step says."""
        if any(isinstance(part, Proxy) and getattr(part, "dtype", None) == np.bool_ for part in flattened(index)[0]):
            self.spoil("the shape of x[mask] changes from step to step")

    def given(self, value: Any) -> Any:
        """Return the proxy of the next value that each replay is given."""
        proxy = self._proxy(value)
        self.inputs.append(proxy.symbol)
        return proxy

    def track(self, array: np.ndarray) -> Any:
        """Return the proxy of an array that outlives the pass."""
        if isinstance(array, Proxy):
            return array
        return self.state.setdefault(id(array), self._proxy(array))

    def empty(self, shape: tuple[int, ...], dtype: Any) -> Any:
        """Return the proxy of a new array."""
        return self._allocated(self._run(empty, (shape, dtype), {}))

    def elementwise(self, ufunc: np.ufunc, operands: tuple[Any, ...], out: Any = None) -> Any:
        """Call a ufunc. If possible, list it as a write, so that its result can get a fixed buffer."""
        options = {} if out is None else {"out": out}
        is_special = np.geterr() != self._errors or any(isinstance(x, list | tuple) for x in operands)
        if is_special or CAPTURE.get() is not self or not (out is None or isinstance(out, Proxy)):
            return self.compute(ufunc.__call__, operands, options, [out])
        y = self._run(ufunc, operands, options)
        if out is None and not (type(y) is np.ndarray and y.flags.c_contiguous and not y.dtype.hasobject):
            return self._listed(y, self._operation(ufunc.__call__, operands, {}), operands)
        out = self._allocated(y) if out is None else out
        operation = self._operation(ufunc, (*operands, out), {})
        overwritable = range(ufunc.nin if y.dtype.kind == "f" else 0)
        self.operations.append(operation._replace(kind="write", writes=(out.symbol.base,), overwritable=overwritable))
        return out

    def compute(
        self,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        options: Mapping[str, Any],
        writes: Sequence[Any] = (),
        checked: bool = False,
        overwritable: Sequence[int] = (),
    ) -> Any:
        """Call a function that keeps nothing, and changes only the arrays in `writes`, among which may be None.

        A `checked` one might return another shape for other numbers.
        """
        y, leaves = self._run(function, arguments, options), flattened((arguments, options))[0]
        if not any(isinstance(x, Proxy) for x in leaves):
            return y
        writes = [x for x in writes if x is not None]
        if CAPTURE.get() is not self:
            self.spoil("an array of this pass is used by another thread, or by a function that is not given it")
            return y
        if not all(isinstance(x, Proxy) for x in writes):
            self.spoil("numbers that change from step to step are written into a plain array")
            return y
        operation = self._operation(function, arguments, options)
        if not writes:
            return self._listed(
                y, operation._replace(line=users_line() if checked else "", expected=outline_of(y)), leaves
            )
        symbols = tuple(x.symbol.base for x in writes)  # the function may be given other views of them
        self.operations.append(operation._replace(kind="write", writes=symbols, overwritable=overwritable))
        return None if y is None else writes[0] if len(writes) == 1 else tuple(writes)

    def effect(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
        """Call a function that may do anything. Return its nested results as proxies."""
        arguments = mapped(self._constant, arguments)  # so that a write into one spoils the capture
        operation = self._operation(function, arguments, {})
        return self._listed_effect(self._run(function, arguments, {}), operation)

    def _kernel(self, name: str, *arguments: Any) -> None:
        kernel = getattr(native.kernel_path().kernels, name)
        writes = [arguments[at] for at in native.written_by(name)]
        self.compute(kernel, arguments, {}, writes, overwritable=IN_PLACE.get(name, ()))

    def _run(self, function: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any]) -> Any:
        """Call a function on the values of its arguments, outside the capture."""
        try:
            with set_to(CAPTURE, None):
                return function(*mapped(real, arguments), **mapped(real, options))
        except (ArithmeticError, LookupError, RuntimeError, ValueError):
            self._raised_at = users_line()
            raise

    def _proxy(self, value: Any, base: Symbol | None = None, is_private: bool = False) -> Proxy:
        kind = ArrayProxy if isinstance(value, NUMBERS) else FunctionProxy if callable(value) else Proxy
        return kind(value, Symbol(value, base, is_private), self)

    def _allocated(self, array: np.ndarray) -> Proxy:
        proxy = self._proxy(array, is_private=True)
        self.operations.append(Operation("empty", empty, (array.shape, array.dtype), result=proxy.symbol))
        return proxy

    def _operation(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any]
    ) -> Operation:
        """Return a call whose symbols are all among its direct arguments."""
        leaves = flattened((arguments, options))[0]
        proxies = [x for x in leaves if isinstance(x, Proxy)]
        if any(x.capture is not self for x in proxies):
            self.spoil("an array is left from an earlier pass")
        arguments, options = mapped(self._constant, (arguments, options))
        if (errors := np.geterr()) != self._errors:
            function = np.errstate(**errors)(function)
        if len(proxies) > sum(isinstance(x, Proxy) for x in arguments):
            function = partial(_call_nested, function, _builder(arguments), _builder(options))
            return Operation("new", function, tuple(x.symbol for x in proxies))
        return Operation("new", function, mapped(lambda x: x.symbol if isinstance(x, Proxy) else x, arguments), options)

    def _constant(self, x: Any) -> Any:
        """Return what the record keeps for an argument: of equal arrays the first, since loops build many such."""
        if not isinstance(x, np.ndarray) or isinstance(x, Proxy):
            return x
        kept = x.copy() if x.nbytes <= COPIED_BYTES and x.flags.c_contiguous else x
        if kept is not x:
            kept.flags.writeable = x.flags.writeable
        first, line = self.constants.setdefault(key := _fingerprint(kept), (kept, users_line()))
        if first is not kept and _fingerprint(first) != key:
            self.spoil(CHANGED, line)
        return first

    def _listed(self, y: Any, operation: Operation, leaves: Sequence[Any]) -> Any:
        """List an operation that has returned `y` for the arguments `leaves`. Return the proxy of `y`."""
        arrays = [x for x in leaves if isinstance(x, np.ndarray)] if isinstance(y, np.ndarray) else []
        owners: list[Any] = [x for x in arrays if real(x) is y or np.may_share_memory(real(x), y)]
        if not owners and isinstance(y, NUMBERS):
            proxy = self._proxy(y, is_private=True)
        elif len(owners) == len(operation.symbols) == 1 and isinstance(owners[0], Proxy):
            if y is owners[0].value:
                return owners[0]
            proxy = self._proxy(y, owners[0].symbol.base)
            operation = operation._replace(kind="view", line="")
        else:
            return self._listed_effect(y, operation)
        self.operations.append(operation._replace(result=proxy.symbol))
        return proxy

    def _listed_effect(self, y: Any, operation: Operation) -> Any:
        for symbol in operation.symbols:
            symbol.base.is_private = False
        return self._unpacked(y, operation._replace(kind="effect", line=users_line(), expected=outline_of(y)))

    def _unpacked(self, y: Any, operation: Operation) -> Any:
        """List an operation, and one for each part of its nested result `y`. Return the same with proxies."""
        proxy = self._proxy(y)
        self.operations.append(operation._replace(result=proxy.symbol))
        if not isinstance(y, tuple | list | dict):
            return None if y is None else proxy
        keys = list(y) if isinstance(y, dict) else range(len(y))
        parts = [self._unpacked(y[key], Operation("new", operator.getitem, (proxy.symbol, key))) for key in keys]
        return _maker(y)(parts)


def _fingerprint(array: np.ndarray) -> tuple[Any, ...]:
    has_bytes = array.flags.c_contiguous and array.size > 1 and not array.dtype.hasobject
    content = np.asarray(array).reshape(-1).view(np.uint8).data if has_bytes else array.tobytes()
    return type(array), form_of(array), blake2b(content, digest_size=16).digest()


def _maker(tree: Any) -> Callable[[list[Any]], Any]:
    """Return a function that makes a tuple, a list or a dict like `tree` from its parts."""
    if isinstance(tree, dict):
        keys = list(tree)
        return lambda parts: dict(zip(keys, parts, strict=True))
    return getattr(type(tree), "_make", type(tree))


def _builder(tree: Any) -> Callable[[Iterator[Any]], Any]:
    """Return a function that makes a nested `tree` again, with values from an iterator in the place of its proxies."""
    if isinstance(tree, Proxy):
        return next
    parts, make = list(tree.values() if isinstance(tree, dict) else tree), _maker(tree)
    varying = {at: _builder(part) for at, part in enumerate(parts) if _has_proxy(part)}
    constants = [None if at in varying else part for at, part in enumerate(parts)]

    def build(values: Iterator[Any]) -> Any:
        own = constants.copy()
        for at, build_part in varying.items():
            own[at] = build_part(values)
        return make(own)

    return build


def _has_proxy(tree: Any) -> bool:
    return any(isinstance(x, Proxy) for x in flattened(tree)[0])


def _call_nested(function: Callable[..., Any], arguments: Any, options: Any, *values: Any) -> Any:
    rest = iter(values)
    return function(*arguments(rest), **options(rest))
