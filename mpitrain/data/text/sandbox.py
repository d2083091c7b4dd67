"""Runs a chat template, which is a stranger's program, with the settings and functions that transformers gives it.

Jinja's sandbox keeps a template from files and from Python, but not from time and memory. So its work is counted, in
steps: one for each node of a loop's or macro's body that is entered, and one for every 16 characters that an operation
reads or writes. The count depends on the template and the chat alone, so all ranks agree on a refusal.

    steps of one rendering      100,000 + 2,000 for each message + 50 for each character of the chat; 4 million at most
    the text, and any value     65,536 characters + 4 for each of the chat

An operation that can multiply a size is checked before it runs. MPITRAIN_MAX_MIB raises these limits with the others.
"""

import json
import re
from collections.abc import Callable, ItemsView, Iterator, KeysView, Sized, ValuesView
from datetime import datetime
from functools import partial, wraps
from typing import Any, NamedTuple, NoReturn

from mpitrain.base.files import parsing
from mpitrain.base.files.unpack_limit import MAX_MIB, ROOM, allowed_bytes
from mpitrain.data.loading.extras import library
from mpitrain.data.wording import counted
from mpitrain.errors import UsageError

STEPS, STEPS_PER_MESSAGE, STEPS_PER_CHARACTER, MOST_STEPS = 100_000, 2_000, 50, 4_000_000
LONGEST, TIMES = 1 << 16, 4
ITEM = 16  # characters that make a step, and that an item of a list counts as
LONGEST_TEMPLATE = 1 << 17  # characters; the longest of published models have 20,000
BITS = 1 << 12  # of a whole number
OF_DICT = frozenset(dir(dict))
LIST_ITERATOR = type(iter(list[Any]()))

FREE = {"length", "count", "first", "last", "default", "d"}
"""Filters that do not read all of a value."""

IN_C = {"trim", "lower", "upper", "string", "safe", "replace", "tojson"}
"""Filters that take no step in Python for each character."""

QUADRATIC = {"wordwrap", "urlize", "striptags", "pprint", "sum"}
"""Filters whose time can grow with the square of the size."""

NOT_GROWING = {
    *("trim", "strip", "lstrip", "rstrip", "split", "rsplit", "startswith", "endswith", "find", "rfind", "index"),
    *("count", "get", "range", "namespace", "dict", "select", "reject", "selectattr", "rejectattr", "map", "truncate"),
}
"""Filters and functions whose result does not grow with their arguments. All others might."""


class BadChat(Exception):
    """What is wrong with one chat. Whoever catches it knows the file and the line."""


def reason_of(fault: BadChat | RecursionError) -> str:
    """Return what is wrong with a chat whose reading has raised this error."""
    return str(fault) if isinstance(fault, BadChat) else "brackets are nested too deeply"


class Rendered(NamedTuple):
    """The text of a chat, and where each part begins and ends that the template marks as `generation`."""

    text: str
    marks: list[tuple[int, int]]


class _Marked(str):
    """The text of a `generation` block."""


class _Exhausted(BaseException):
    """A limit is reached. It is no `Exception`, since Jinja swallows those in places."""


class Template:
    """A compiled template, for one thread. `names` are the words in its code: variables, keys and short texts.

    Unless `marks`, a `generation` block is part of the code around it. Raise `UsageError` if the template is broken.
    """

    def __init__(self, source: str, marks: bool = True):
        self._meter = _Meter()
        if len(source) > LONGEST_TEMPLATE * self._meter.scale:
            raise UsageError(
                f"the model's chat template has {len(source):,} characters, expected at most {LONGEST_TEMPLATE:,}; if "
                f"it is the right one, raise {MAX_MIB}"
            )
        environment, nodes = _environment(self._meter, marks), _jinja("nodes")
        with parsing("the model's chat template is broken", "expected one in Jinja; fetch the model again", Exception):
            tree = environment.parse(source)
            self.names = {
                *(node.name for node in tree.find_all(nodes.Name)),
                *(node.attr for node in tree.find_all(nodes.Getattr)),
                *(node.value for node in tree.find_all(nodes.Const)),
            }
            _insert_counting(tree, nodes)
            self._compiled = environment.from_string(tree.set_environment(environment))
        self._compiled.globals = dict(self._compiled.globals)  # a ChainMap is slow to copy, for each rendering

    def render(self, variables: dict[str, Any]) -> Rendered:
        """Return the text for these `variables`. Raise `BadChat` if the template refuses them, or reaches a limit."""
        meter, parts, marks, length = self._meter, [], [], 0
        meter.begin(variables)
        try:
            for part in self._compiled.generate(variables):
                if type(part) is _Marked:
                    marks.append((length, length + len(part)))
                parts.append(part)
                length += len(part)
            meter.check(length)
        except _Exhausted as limit:
            messages = counted(len(variables["messages"]), "message")
            raise UsageError(
                f"the model's chat template {limit} for a chat of {messages}, expected less; if it is the right "
                f"template, raise {MAX_MIB}"
            ) from None
        except Exception as fault:  # a template can raise anything
            why = " ".join(str(fault)[:200].split()) or type(fault).__name__
            raise BadChat(f"the model's chat template refuses it ({why}), expected a chat that it takes") from None
        return Rendered("".join(parts), marks)


class _Meter:
    """Counts the work of one rendering. The chat's size is measured only if the limits for any chat do not suffice."""

    def __init__(self) -> None:
        self.scale = max(1, allowed_bytes() // ROOM)
        self._namespace, self._undefined = _jinja("utils").Namespace, _jinja("runtime").Undefined
        self.begin(None)

    def begin(self, variables: dict[str, Any] | None) -> None:
        self._unmeasured = variables
        self._steps = self._left = STEPS * self.scale
        self._longest = LONGEST * self.scale

    def _extend(self) -> None:
        variables, self._unmeasured = self._unmeasured, None
        if variables is not None:
            size = self._size_up_to(variables, 1 << 62)
            steps = STEPS + STEPS_PER_MESSAGE * len(variables["messages"]) + STEPS_PER_CHARACTER * size
            steps = max(min(steps, MOST_STEPS), size) * self.scale
            self._left += steps - self._steps
            self._steps, self._longest = steps, (LONGEST + TIMES * size) * self.scale

    def spend(self, steps: int) -> bool:
        """Count some steps. Return True, so that a loop's condition can hold the call."""
        self._left -= steps
        if self._left < 0:
            self._extend()
            if self._left < 0:
                raise _Exhausted(f"takes more than {self._steps:,} steps")
        return True

    def check(self, size: int) -> None:
        """Refuse a value of this size, if it is too large."""
        if size > self._longest:
            self._extend()
            if size > self._longest:
                raise _Exhausted(f"makes more than {self._longest:,} characters")

    def _check_bound(self, bound: int) -> None:
        """Refuse an operation whose result may fill the memory. A character can take four bytes."""
        if 8 * bound > ROOM * self.scale and bound > 16 * self._longest:
            raise _Exhausted(f"may take more than {ROOM * self.scale >> 20:,} MiB of memory")

    def _size_up_to(self, value: Any, most: int) -> int:
        """Return about the length of a value if it is written out, with what it holds twice counted twice."""
        size, depth, level = 0, 0, [value]
        while level:
            below: list[Any] = []
            for one in level:
                if isinstance(one, str | bytes):
                    size += len(one)
                elif isinstance(one, dict):
                    below += one.keys()
                    below += one.values()
                elif isinstance(one, list | tuple | range | set | KeysView | ValuesView | ItemsView):
                    below += one
                elif isinstance(one, int):
                    size += one.bit_length() // 3 if one.bit_length() <= BITS else most + 1
                elif isinstance(one, self._namespace):
                    below.append(one._Namespace__attrs)
                elif not (one is None or isinstance(one, float | self._undefined)):
                    size += self._longest // 4  # a loop, for example, whose attributes lead to other values
                if size + ITEM * len(below) > most:
                    return most + 1
            depth += 1
            size += (ITEM + depth) * len(below)
            level = below
        return size

    def size(self, value: Any) -> int:
        """Return about how many characters a value has when written out, and spend the steps for reading them.

        Raise `_Exhausted` if the value is too long, or if the template has no steps left.
        """
        if type(value) is str:
            size = len(value)
        elif type(value) is range:
            size = min(ITEM * len(value), self._longest)
        elif (size := self._size_up_to(value, self._longest)) > self._longest:
            self._extend()
            size = self._size_up_to(value, self._longest)
        self.check(size)
        self.spend(size // ITEM)
        return size

    def counted(self, value: Any) -> Any:
        """Count the reading of a value, and return it."""
        if type(value) is str and (size := len(value)) <= self._longest and size <= self._left:  # most are; it is quick
            self._left -= size // ITEM
        elif not (type(value) is range or (type(value) is int and value.bit_length() < 64)):
            self.size(value)
        return value

    def copied(self, value: Any) -> Any:
        """Count the making of a value whose items are not read, and return it."""
        self.spend(len(value) // (ITEM if isinstance(value, str) else 2) if isinstance(value, Sized) else 0)
        return value

    def searched(self, value: Any) -> Any:
        """Count a search in a value, and return it."""
        return value if type(value) is dict else self.copied(value) if type(value) is range else self.counted(value)

    def operate(self, operator: str, function: Callable[[Any, Any], Any], left: Any, right: Any) -> Any:
        """Return the result of an operator, such as "*"."""
        if operator == "%" and isinstance(left, str | bytes):
            self._check_format(left, right)
        elif operator == "**" and isinstance(left, int) and isinstance(right, int) and abs(left) > 1:
            self.check(min(right, 1 << 62) * left.bit_length())
        elif operator == "*":
            for some, times in ((left, right), (right, left)):
                if isinstance(some, str | bytes | list | tuple) and isinstance(times, int):
                    self.check(self.size(some) * times)
        return self.counted(function(left, right))

    def _check_format(self, form: str | bytes, values: Any) -> None:
        """Refuse a format whose fields may fill the memory. A width is in the format, or is one of the values."""
        size, text = self.size(values), str(form)
        self.size(form)
        shown = text + str(values) if re.search(r"\*|\{[^}]*\{", text) else text
        widest = max((int(number[:20]) for number in re.findall(r"[^\D0]\d*", shown)), default=0)
        self._check_bound((text.count("%") + text.count("{")) * (size + widest))

    def apply(self, name: str, function: Callable[..., Any], subject: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Return the result of a filter, test or function. `subject` is what it works on."""
        size = len(subject) if type(subject) is dict and name in ("get", "items") else self.size(subject)
        given = [*args, *kwargs.values()]
        others = sum(map(self.size, given))
        if name in ("format", "format_map") and isinstance(subject, str):
            self._check_format(subject, given)
        elif name == "round":
            self.check(sum(abs(one) for one in given if isinstance(one, int)))
        elif given and name not in NOT_GROWING:
            pieces = len(subject) if name == "join" and isinstance(subject, list) else size
            numbers = sum(abs(one) for one in given if isinstance(one, int))
            self._check_bound((pieces + ITEM) * (1 + others + numbers))
        searches = size * others // (256 * ITEM) if isinstance(subject, str) or name == "in" else 0
        self.spend(4 + searches + (size * size // 1024 if name in QUADRATIC else 0))
        result = function(*args, **kwargs)
        return iter(self.counted(list(result))) if isinstance(result, Iterator) else self.counted(result)


def _jinja(module: str) -> Any:
    return library(f"jinja2.{module}", "the model's chat template")


def _listed(value: Any) -> Any:
    """Return the items of an iterator as a list, which has a size; any other value as it is."""
    return list(value) if type(value) is LIST_ITERATOR else value


def _environment(meter: _Meter, marks: bool) -> Any:
    """Return Jinja's sandbox, in which all operators, filters, tests and calls go through the `meter`."""
    sandbox, extensions, nodes, runtime, utils = map(_jinja, ("sandbox", "ext", "nodes", "runtime", "utils"))

    class Generation(extensions.Extension):  # type: ignore[name-defined]
        """The tag with which some templates mark answers. It adds nothing to the text."""

        tags = frozenset(["generation"])

        def parse(self, parser: Any) -> Any:
            line = next(parser.stream).lineno
            body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
            return nodes.CallBlock(self.call_method("mark"), [], [], body, lineno=line) if marks else body

        def mark(self, caller: Callable[[], str]) -> str:
            return _Marked(caller())

    class Environment(sandbox.ImmutableSandboxedEnvironment):  # type: ignore[name-defined]
        intercepted_binops = frozenset(("+", "-", "*", "**", "%"))

        def getattr(self, value: Any, name: str) -> Any:
            if type(value) is dict and name in value and name not in OF_DICT:  # the same as Jinja's, but quicker
                return value[name]
            return super().getattr(value, name)

        def call_binop(self, context: Any, operator: str, left: Any, right: Any) -> Any:
            if operator == "+" and type(left) is str:
                return meter.counted(left + right)
            return meter.operate(operator, self.binop_table[operator], left, right)

        def call(self, context: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
            run = partial(super().call, context, function)
            own = {name: kwargs.pop(name) for name in ("_loop_vars", "_block_vars", "caller") if name in kwargs}
            if isinstance(function, runtime.Macro | runtime.LoopContext):  # whose bodies count for themselves
                meter.spend(8 + len(args) + len(kwargs))
                if getattr(function, "catch_varargs", False) or getattr(function, "catch_kwargs", False):
                    meter.size((args, kwargs))
                return run(*args, **kwargs, **own)
            subject = getattr(getattr(function, "__wrapped__", function), "__self__", None)
            subject = subject if isinstance(subject, str | bytes | list | tuple | dict | int | range) else None
            name = "range" if function is sandbox.safe_range else str(getattr(function, "__name__", "")).lower()
            return meter.apply(name, partial(run, **own), subject, [*map(_listed, args)], kwargs)

    def metered(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        first = int(hasattr(function, "jinja_pass_arg"))  # Jinja's own argument comes before the subject

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if name == "trim" and len(args) == 1 and not kwargs and type(args[0]) is str:  # the most common one
                return meter.counted(args[0]).strip()
            subject = _listed(args[first])
            if name not in IN_C and isinstance(subject, Sized):
                meter.spend(len(subject))
            return meter.apply(name, partial(function, *args[:first], subject), subject, args[first + 1 :], kwargs)

        return call

    environment = Environment(
        trim_blocks=True, lstrip_blocks=True, optimized=False, extensions=[Generation, extensions.loopcontrols]
    )
    filters = environment.filters | {"tojson": _to_json}
    environment.filters = {name: one if name in FREE else metered(name, one) for name, one in filters.items()}
    for name in ("spend", "counted", "copied", "searched"):  # with a context, so that they do not run while compiling
        environment.filters[f"meter {name}"] = utils.pass_context(partial(_without_context, getattr(meter, name)))
    free = {"defined", "undefined", "none", "string", "mapping", "iterable", "sequence", "number", "true", "false"}
    environment.tests = {name: one if name in free else metered(name, one) for name, one in environment.tests.items()}
    del environment.globals["lipsum"]
    environment.globals |= {"raise_exception": _refuse, "strftime_now": lambda form: datetime.now().strftime(form)}
    return environment


def _without_context(function: Callable[[Any], Any], context: Any, value: Any) -> Any:
    return function(value)


def _insert_counting(node: Any, nodes: Any) -> int:
    """Let a template's tree call the meter. Return the steps of `node`, without the bodies that count themselves."""

    def through(method: str, value: Any) -> Any:
        return nodes.Filter(value, f"meter {method}", [], [], None, None, lineno=node.lineno)

    def metered(value: Any, method: str = "counted") -> Any:
        if isinstance(value, nodes.Const | nodes.TemplateData | nodes.Slice | nodes.Add):  # a sum is counted already
            return value
        return through(method, value)

    def changed(child: Any) -> Any:
        if isinstance(child, nodes.Getitem) and isinstance(child.arg, nodes.Slice):
            return through("copied", child)
        is_literal = isinstance(child, nodes.List | nodes.Dict | nodes.Tuple) and getattr(child, "ctx", "") != "store"
        return metered(child) if is_literal and child.items else child

    steps = 1 + sum(_insert_counting(child, nodes) for child in node.iter_child_nodes())
    if isinstance(node, nodes.Const | nodes.TemplateData):
        steps += len(str(node.value if isinstance(node, nodes.Const) else node.data)) // ITEM
    for name, value in node.iter_fields():
        setattr(node, name, [*map(changed, value)] if isinstance(value, list) else changed(value))
    if isinstance(node, nodes.Output | nodes.Concat):
        node.nodes = [*map(metered, node.nodes)]
    elif isinstance(node, nodes.Getitem):
        node.arg = metered(node.arg)
    elif isinstance(node, nodes.Compare):
        if not (node.ops[0].op in ("eq", "ne") and isinstance(node.ops[0].expr, nodes.Const)):
            node.expr = metered(node.expr)
        for operand in node.ops:
            operand.expr = metered(operand.expr, "searched" if operand.op in ("in", "notin") else "counted")
    elif isinstance(node, nodes.For | nodes.Macro | nodes.CallBlock | nodes.Block):
        spend = partial(through, "spend", nodes.Const(steps))
        if getattr(node, "test", None) is not None:
            node.test = nodes.And(spend(), node.test)
        node.body.insert(0, nodes.ExprStmt(spend(), lineno=node.lineno))
        outside = [node.iter, *node.else_] if isinstance(node, nodes.For) else [getattr(node, "call", None)]
        return 1 + sum(1 + len([*one.find_all(nodes.Node)]) for one in outside if one is not None)
    return steps


def _to_json(
    value: Any, ensure_ascii: bool = False, indent: Any = None, separators: Any = None, sort_keys: bool = False
) -> str:
    """Return JSON for a template. Jinja's own filter is made for HTML, and would escape < and >."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _refuse(message: str) -> NoReturn:
    raise UsageError(message)
