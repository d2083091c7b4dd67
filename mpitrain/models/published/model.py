"""The network that starts from the weights of a published model."""

import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from typing import Any

import numpy as np

from mpitrain.base.messages.escaping import one_line
from mpitrain.base.messages.log import logger
from mpitrain.base.scalars import native_arguments
from mpitrain.data.samples.preprocessing import Preprocessing
from mpitrain.data.samples.schema import Schema
from mpitrain.data.wording import listed
from mpitrain.errors import UsageError
from mpitrain.models.published.adapter import unmerged
from mpitrain.models.published.family import Head
from mpitrain.models.published.files import (
    ADAPTER_WEIGHTS,
    CONFIG,
    TOKENIZER,
    TOKENIZER_CONFIG,
    TYPES,
)
from mpitrain.models.published.lora import add_adapters, from_peft, is_adapter
from mpitrain.models.published.names import ImportedArray, Stored, look_up
from mpitrain.models.published.reference import REFERENCE, AgainstReference, Likelihood, is_reference
from mpitrain.models.published.settings import Settings
from mpitrain.models.published.source import TIED, Published
from mpitrain.models.published.tasks import TASKS, ModelTask, task_with
from mpitrain.models.published.vocabulary import GrownTable
from mpitrain.models.task import Task
from mpitrain.nn.container import Sequential, leaves
from mpitrain.nn.layers.attention import Attention
from mpitrain.nn.layers.dropout import Dropout
from mpitrain.nn.stored_weights import ValuesOnDemand, start_from

Classes = int | Sequence[str] | None


class Pretrained(Sequential):
    """A pretrained model. `pretrained` makes it; it is a `Sequential` like any other.

    Args:
        published: The model's files.
        classes: The names or the number of its outputs, if its task has classes.
        dropout: Replaces every probability of dropout, if given.
        lora: The rank of LoRA's adapters, if it is to have any.
        batch_norm: "sync" or "local".
        lora_alpha: The adapters' scale times their rank. Default: twice the rank.
        lora_modules: PEFT's names of the modules that get adapters. Default: the linear ones of the blocks.
        task: A name in `TASKS`. Default: "classes" if there are any, else the family's first.

    Attributes:
        task_name: That name.
        notes: What the user should know: which layers are new, and what of the model is left out.
    """

    _is_of_published_family = True
    _grown_table = GrownTable  # makes a stored table of tokens with more rows

    def __init__(
        self,
        published: Published,
        classes: Classes = None,
        dropout: float | None = None,
        lora: int | None = None,
        batch_norm: str = "sync",
        lora_alpha: float | None = None,
        lora_modules: Sequence[str] | None = None,
        task: str | None = None,
    ):
        family, count = published.family, classes if isinstance(classes, int | None) else len(classes)
        usual = task_with(Head.CLASSES if count is not None else next(iter(family.architectures)))
        self.task_name = task or usual.name
        _check_task(published, self.task_name, task is not None, count is not None)
        self._first = published
        self._arguments = classes, dropout, lora, batch_norm, lora_alpha, lora_modules, task
        if count is not None and count < 1:
            raise UsageError(f"{published.name}: {count} classes, expected 1 or more")
        settings = Settings(published.settings, published.where, dropout, batch_norm, published.edition)
        network = family.network(settings, self._task.head, count or 0)
        vectors = published.sentence_settings if self._task.head is Head.VECTORS else None
        super().__init__(network.ties, **network.layers, **(vectors.layers() if vectors else {}))
        self._has_adapters, self._data_task = lora is not None, self.task_name
        self.published, self._from_scratch = published, True
        self.notes = settings.notes + (vectors.notes() if vectors else [])
        labels = published.labels if published.head is self._task.head else ()
        self._classes, self._head_order = _named(classes, labels, may_grow=self._task.extends_labels)
        if dropout and not any(isinstance(layer, Dropout | Attention) for _, layer in leaves(self)):
            raise UsageError(f"--dropout {dropout}: expected none or 0, since a {family.title} has no dropout here")
        if settings.left_out:
            self.notes.append(f"training leaves out: {', '.join(settings.left_out)}")
        if unknown := settings.unknown(family.without_effect):
            self.notes.append(f"unknown settings in {CONFIG} have no effect: {one_line(', '.join(unknown))}")
        if lora is not None:
            head = [name for name in family.head if name in self.layers and self._classes]
            self._lora_alpha = add_adapters(self, lora, lora_alpha, lora_modules, (*head, *self._grown))
        self.notes += self._growth()

    @property
    def _task(self) -> ModelTask:
        return TASKS[self.task_name]

    def _growth(self) -> list[str]:
        """Return a note on the table of tokens if it has grown."""
        note = f"the table of tokens grows from {self.published.rows:,} to {self.published.vocabulary:,} rows, for the "
        note += "tokenizer" + f"; with LoRA, {' and '.join(self._grown)} will learn, too" * self._has_adapters
        return [note] if self._grown else []

    def _take_shapes(self, shapes: Mapping[str, tuple[int, ...]], complete: bool) -> bool:
        """Take the size of a stored table of tokens, if it is that of the model or of its tokenizer, and its tie."""
        first, (table, head, *_) = self._first, (*self._first.family.by_token, "", "")
        if table not in shapes or (rows := shapes[table][:1]) == ():
            return False
        is_tied = head in self.ties
        if complete and first.has_own_head and head in self.shapes() | self.ties:
            is_tied = head not in shapes
        is_known = rows[0] in (first.rows, first.vocabulary) or first.rows < rows[0] == first.tokens
        if not is_known or (rows[0], is_tied) == (self.published.vocabulary, head in self.ties):
            return False
        self._replace_tables((first.changed({TIED: True}) if is_tied else first).grown(rows[0]))
        return True

    def _replace_tables(self, published: Published) -> None:
        """Take the layers with a row for each token from the same network for another `published`, as it starts."""
        twin = type(self)(published, *self._arguments)
        if self._from_scratch:
            start_from(twin, {})
        else:
            twin.take_weights()
        names = {name.partition(".")[0] for name in published.family.by_token} | set(self.constant_layers)
        self.layers |= {name: layer for name, layer in twin.layers.items() if name in names}
        self.published, self.ties, self.notes = published, twin.ties, twin.notes
        if self._has_adapters:
            self.always_frozen = twin.always_frozen
        vars(self).pop("_own_units", None)

    def _shrink_tables(self) -> None:
        """Give up the rows for the model's own tokenizer, unless the network has been trained, loaded or changed."""
        is_as_built = all(type(layer.values) is ValuesOnDemand for _, layer in leaves(self) if layer.parameters())
        if is_as_built and self.published.vocabulary > self._first.vocabulary:
            self._replace_tables(self._first)

    @property
    def _grown(self) -> list[str]:
        """The parameters that have more rows than were published."""
        published = self.published
        names = published.family.by_token if published.vocabulary > published.rows else ()
        return [name for name in names if name in self.shapes()]

    @property
    def preprocessing(self) -> Preprocessing:
        """What the model expects of its inputs: give it to `mpitrain.data.load`."""
        labels = self._classes if self._task.extends_labels else ()
        own = replace(self.published.preprocessing, task=self._data_task, vocabulary=self._first.vocabulary)
        return replace(own, labels=labels) if labels else own

    @property
    def task(self) -> Task:
        """The loss and the metrics of what it learns: give it to a `Trainer`. For embeddings, that of pairs."""
        return self._task.objective(self._classes, 2)

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the outputs; none unless its task has classes, tags or letters."""
        return self._classes

    @property
    def has_published_classes(self) -> bool:
        """Whether the outputs are those of the pretrained classifier, in any order."""
        return bool(self._classes and self._head_order)

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of all parameters and buffers, by name."""
        return {one.name: one.shape for one in self.parameters()} | {one.name: one.shape for one in self.buffers()}

    def in_files(self) -> Iterator[tuple[str, tuple[int, ...], Stored]]:
        """Yield the name and the shape of each parameter and buffer that a pretrained file has, and how it has it."""
        for name, shape in self.shapes().items():
            if not (is_adapter(name) or is_reference(name)):
                yield name, shape, look_up(self.published.names, name)

    def take_weights(self, schema: Schema | None = None) -> None:
        """Let the model start from the pretrained weights. Raise `UsageError` if they do not fit its settings.

        If the data of the `schema` have scaled regression targets, a head that is kept is scaled alike.
        """
        start_from(self, self._published_arrays(schema))

    def _published_arrays(self, schema: Schema | None) -> dict[str, Any]:
        """Return the parameters and buffers that start from the published weights, and note what differs."""
        published, family, last = self.published, self.published.family, self._task.named_layer
        tensors, arrays, drawn, used = published.tensors, dict[str, Any](), dict[str, None](), set[str]()
        grown, continued = self._grown, published.adapter if self._has_adapters else None
        if continued:
            tensors, arrays = unmerged(tensors), from_peft(self, continued.factors)
        for name, shape, stored in self.in_files():
            layer = name.partition(".")[0]
            lacking = any(one not in tensors for one in stored.names)
            if layer in family.head and (lacking or (layer == last and self._head_order is None)):
                drawn[layer] = None
                continue
            found = (published.rows, *shape[1:]) if name in grown else shape
            found = (*shape[:-1], len(published.labels)) if layer == last else found
            for theirs, expected in zip(stored.names, stored.shapes(found), strict=True):
                _check_tensor(published, theirs, expected)
            array = ImportedArray(stored, [tensors[one] for one in stored.names], found)
            arrays[name] = GrownTable(array, shape[0]) if name in grown else array
            used.update(stored.names)
        self._note_unused(used, list(self.layers)[-1] in drawn)
        self._note_changes("head.weight" in arrays, schema)
        if drawn and self._has_adapters and not self._classes:
            raise UsageError(
                f"{published.name}: no head for tokens, expected one, since --lora freezes it; omit --lora"
            )
        if continued and (lacking_layers := [one for one in drawn if f"!{one}" not in " ".join(self.always_frozen)]):
            raise UsageError(
                f"{published.name}: no weights for {lacking_layers[0]}, expected them in the adapter or in its base "
                f"model; omit --lora"
            )
        for name in (f"{last}.weight", f"{last}.bias") if f"{last}.weight" in arrays else ():
            known = np.asarray(arrays[name])  # a new class starts as their mean, whose logit is never the highest
            mean = known.mean(axis=-1, keepdims=True, dtype=np.float32).astype(known.dtype)
            arrays[name] = np.concatenate([known, mean], axis=-1)[..., self._head_order]
        if new := self._classes[len(published.labels) :] if f"{last}.weight" in arrays else ():
            self.notes.append(f"the pretrained head is kept, and gets {len(new):,} more outputs: {listed(new)}")
        if schema is not None and schema.target_deviation and "head.weight" in arrays:
            arrays["head.weight"] = np.asarray(arrays["head.weight"], np.float64) / schema.target_deviation
            bias = np.asarray(arrays["head.bias"], np.float64)
            arrays["head.bias"] = (bias - schema.target_mean) / schema.target_deviation
        if drawn:
            self.notes.insert(0, f"new layers, with random weights: {', '.join(drawn)}")
        self._from_scratch = False
        return arrays

    def _note_changes(self, keeps_head: bool, schema: Schema | None) -> None:
        """Say where the network is not what config.json alone describes."""
        published = self.published
        if (adapter := published.adapter) and self._has_adapters:
            self.notes.append(f"the adapter in {ADAPTER_WEIGHTS} goes on learning, beside {published.base}")
            self.notes += [f"training leaves out: {name}" for name in adapter.settings.left_out]
        elif adapter:
            self.notes.append(
                f"the adapter in {ADAPTER_WEIGHTS} is added to the weights of {published.base}; with --lora and its "
                f"rank, it alone would learn"
            )
        if published.has_own_head and not self._classes:
            self.notes.append(f"the head is not tied, despite {TIED}: its weights differ from the table of tokens")
        kind = published.config.get("problem_type")
        if (
            keeps_head
            and schema is not None
            and schema.classes
            and kind in ("multi_label_classification", "regression")
        ):
            self.notes.append(
                f"the pretrained head has the problem_type {kind}; now it learns one class for each sample"
            )

    def _note_unused(self, used: set[str], new_head: bool) -> None:
        """Refuse tensors of the network's body that have no place in it, and name those of another head."""
        published, family = self.published, self.published.family
        unused = [name for name in published.tensors if name not in used and not re.fullmatch(family.spare, name)]
        heads = tuple(f"{name}." for name in published.names["head"].names)
        for name in unused:
            if name.startswith(family.prefix) and not name.startswith(heads):
                raise UsageError(
                    f"{published.name}: the tensor {name} has no place in the model of its {CONFIG}, expected the "
                    f"weights of a plain {family.title} of that size"
                )
        in_use = {module for name in used for module in _modules_of(name)}
        modules = dict.fromkeys(next((one for one in _modules_of(name) if one not in in_use), name) for name in unused)
        if modules:
            what = "the pretrained head is" if new_head else "pretrained layers for another task are"
            self.notes.append(f"{what} not used: {one_line(', '.join(modules))}")

    @property
    def published_types(self) -> Mapping[str, str]:
        """The type of each published tensor that is not float32; none if the model did not start from them."""
        return {} if self._from_scratch and not (self.published.folder / TYPES).exists() else self.published.types


class Preferring(AgainstReference, Pretrained):
    """The network for preferences: a published decoder, and its frozen reference. The arguments are `Pretrained`'s.

    Without a choice it has no dropout, as in TRL. With new adapters, the reference has no weights of its own.
    """

    constant_layers = (REFERENCE,)

    def __init__(self, published: Published, classes: Classes, dropout: float | None, *more: Any, **options: Any):
        Pretrained.__init__(self, published, classes, dropout or 0.0, *more, **options)
        plain = Pretrained(published, dropout=0.0)
        reference = self.layers[REFERENCE] = Likelihood(plain.ties, **plain.layers)
        for network in (self, reference):
            network.look_at_layers()
        if self._has_adapters and published.training is None:
            self.ties |= {f"{REFERENCE}.{name}": name for name in plain.shapes() if name not in self._grown}

    def _replace_tables(self, published: Published) -> None:
        super()._replace_tables(published)
        self.look_at_layers()

    def _published_arrays(self, schema: Schema | None) -> dict[str, Any]:
        plain = Pretrained(self.published, dropout=0.0)._published_arrays(schema)
        copies = {f"{REFERENCE}.{name}": array for name, array in plain.items()}
        return super()._published_arrays(schema) | {name: one for name, one in copies.items() if name not in self.ties}


def network_for(task: str | None) -> Callable[..., Pretrained]:
    """Return what builds the network of a task, from the other arguments of `Pretrained`."""
    return partial(Preferring if task in TASKS and TASKS[task].has_reference else Pretrained, task=task)


def _check_task(published: Published, task: str, is_chosen: bool, has_classes: bool) -> None:
    """Raise `UsageError` unless the model's family has the head for a task, and that has classes if any are given."""
    family = published.family
    possible = [name for name, one in TASKS.items() if one.head in family.architectures]
    if is_chosen and task not in possible:
        raise UsageError(
            f"{published.name}: task {task!r}, expected {' or '.join(map(repr, possible))} for a {family.title}"
        )
    if task not in possible or has_classes != bool(TASKS[task].named_layer):
        wanted = "no classes" if has_classes else "classes=, the number or the names of its outputs"
        what = f"the task {task}" if is_chosen else f"a model of the family {family.title}"
        raise UsageError(f"{published.name}: expected {wanted} for {what}")


def _modules_of(tensor: str) -> Iterator[str]:
    """Yield the paths of the modules that hold a tensor, the outermost first, and then its own name."""
    return accumulate(tensor.split("."), "{}.{}".format)


def _named(classes: Classes, published: tuple[str, ...], may_grow: bool) -> tuple[tuple[str, ...], list[int] | None]:
    """Return the names of the outputs, and the place of each in the published head; None if that has others.

    If the head `may_grow`, new outputs may follow the published ones. Their place is -1.
    """
    if classes is None:
        return (), []
    if isinstance(classes, int):
        names = published if classes == len(published) else tuple(f"LABEL_{number}" for number in range(classes))
    else:
        names = tuple(map(str, classes))
    if names == published:  # also if some have one name, as in ImageNet
        return names, list(range(len(names)))
    if may_grow and published and names[: len(published)] == published:
        return names, [*range(len(published)), *[-1] * (len(names) - len(published))]
    numbers, folded = list(map(str, range(len(published)))), [name.casefold() for name in names]
    for ours, theirs in ((names, published), (folded, [label.casefold() for label in published]), (names, numbers)):
        places = {label: place for place, label in enumerate(theirs)}
        if len(ours) == len(published) == len(places) and set(ours) == places.keys():
            return names, [places[name] for name in ours]
    return names, None


def _check_tensor(published: Published, name: str, shape: tuple[int, ...]) -> None:
    tensor, remedy = published.tensors.get(name), f"are the weights those of this {CONFIG}?"
    if tensor is None:
        raise UsageError(f"{published.name}: no tensor {name}, expected one of shape {shape}; {remedy}")
    if tensor.shape != shape:
        raise UsageError(f"{published.name}: {name} has shape {tensor.shape}, expected {shape}; {remedy}")
    if "float" not in tensor.dtype.name:
        raise UsageError(
            f"{published.name}: {name} is {tensor.dtype.name}, expected floats: use weights that are not quantised"
        )


@native_arguments
def pretrained(
    name: str | os.PathLike[str],
    *,
    task: str | None = None,
    classes: Classes = None,
    dropout: float | None = None,
    lora: int | None = None,
    lora_alpha: float | None = None,
    lora_modules: str | Sequence[str] | None = None,
    from_scratch: bool = False,
    batch_norm: str = "sync",
    tokenizer: str | os.PathLike[str] | None = None,
) -> Pretrained:
    """Build a pretrained model with its weights. docs/guides/fine-tune-a-pretrained-model.md has the families.

    A `Trainer` starts from these weights, and each rank reads only its share. `predict` reads them when it needs them.
    If several ranks call this for a name that is not in the cache, the cache's lock lets one of them download it.

    Args:
        name: A folder with config.json and safetensors, or a name on the Hugging Face hub, perhaps with `@revision`.
            An adapter of PEFT finds its base model. It goes on learning if `lora` is its rank; without, it is merged.
        task: What it is to learn: "classes", "next token", "masked words", "tags", "embeddings", "preferences" or
            "transcription". Default: "classes" if any are given, or if it is a pretrained classifier; for an adapter
            and for wav2vec 2.0, what they were published for; else to predict tokens.
        classes: The names or the number of the classes, tags or letters. The head is new unless the pretrained one has
            the same. Default: those of the pretrained head.
        dropout: The probability of every dropout; 0 switches all off. Default: the model's own.
        lora: Add LoRA adapters of this rank. Then a `Trainer` trains only those, and a classifier.
        lora_alpha: As in PEFT: the adapters are scaled by alpha / rank. Default: twice the rank.
        lora_modules: The modules that get adapters, as PEFT's `target_modules` names them: ["q_proj", "v_proj"], or
            "all-linear". Default: the linear ones of the blocks.
        from_scratch: Take the architecture alone, and start from random weights.
        batch_norm: For a ResNet: "sync" takes the statistics of the global batch, "local" those of each rank.
        tokenizer: The folder or the name of another tokenizer, which brings its chat template. If it has more tokens
            than the model, the table of tokens grows. If that is the model's own, a `Trainer` keeps the new rows only
            if a sample has such a token.

    Returns:
        The model. It takes (batch, length) ids, (batch, height, width, 3) images or (batch, samples, 1) sounds.

    Raises:
        UsageError: The model cannot be fetched, a file is damaged, or a setting is not supported.
    """
    if lora is not None and from_scratch:
        raise UsageError(f"lora={lora}: expected pretrained weights to adapt, found from_scratch")
    if task in TASKS and TASKS[task].has_reference and from_scratch:
        raise UsageError(f"task={task!r}: expected pretrained weights as the reference, found from_scratch")
    if lora is None and (lora_alpha, lora_modules) != (None, None):
        raise UsageError(f"lora_{'modules' if lora_alpha is None else 'alpha'}: expected lora=, a rank, with it")
    name = name if isinstance(name, str) else os.path.abspath(name)
    tokenizer = tokenizer if isinstance(tokenizer, str | None) else os.path.abspath(tokenizer)
    published = Published.fetch(name, not from_scratch, tokenizer=tokenizer)
    if tokenizer is not None and published.other_tokenizer is None:
        raise UsageError(
            f"tokenizer={tokenizer}: expected a folder with {TOKENIZER} and {TOKENIZER_CONFIG}, or a name on the hub"
        )
    own = published._task
    has_own_task = bool(published.labels or published.head is Head.VECTORS)
    is_guessed = task is None and classes is None and has_own_task
    if own is not None and is_guessed and not (own.is_kept or published.adapter):
        logger.info("%s: it predicts masked words; task=%r keeps what it was published for", name, own.name)
        is_guessed = False
    if own is not None and (is_guessed or task == own.name):
        task, classes = own.name, published.labels or None if classes is None else classes
    modules = [lora_modules] if isinstance(lora_modules, str) else lora_modules
    network = network_for(task)(published, classes, dropout, lora, batch_norm, lora_alpha, modules)
    if is_guessed:  # a program may only want its preprocessing, to read the classes of other data
        network._data_task = ""
    if from_scratch:
        start_from(network, {})
    else:
        network.take_weights()
    for note in network.notes:
        logger.info("%s: %s", published.name, note)
    if published.tokens > published.vocabulary:  # a trainer keeps these rows only if its samples need them
        network._replace_tables(published.grown(published.tokens))
    return network
