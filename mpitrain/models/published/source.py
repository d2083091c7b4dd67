"""What the files of a published model say: its family, its settings, its tensors and its inputs."""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from mpitrain.base.files import read
from mpitrain.data.samples.preprocessing import PROCESSOR, WHOLE_PROCESSOR, Preprocessing, letters_of, preprocessing_of
from mpitrain.data.text.tokenizer import Tokenizer
from mpitrain.errors import UsageError
from mpitrain.models.published.adapter import PeftAdapter, Training, unmerged
from mpitrain.models.published.families import family_of
from mpitrain.models.published.family import Head
from mpitrain.models.published.files import (
    ADAPTER,
    ADAPTER_TRAINING,
    COMPANIONS,
    CONFIG,
    EDITION_FILE,
    GENERATION,
    MODULES,
    SENTENCE_FILES,
    TEMPLATE,
    TOKENIZER,
    TOKENIZER_CONFIG,
    TYPES,
    base_of,
    files_in,
    json_table,
    open_tensors,
    read_config,
    write_files,
)
from mpitrain.models.published.hub import folders_of, is_folder, may_lack, tokenizer_folder
from mpitrain.models.published.lora import LORA_LR
from mpitrain.models.published.names import look_up
from mpitrain.models.published.resnet import TIMM_RESNET
from mpitrain.models.published.sentence_vectors import SentenceSettings
from mpitrain.models.published.settings import EDITION, Settings
from mpitrain.models.published.tasks import ModelTask, task_with
from mpitrain.models.published.vocabulary import are_equal
from mpitrain.models.recipe import Recipe

SCRATCH_LR = 5e-4

TIED = "tie_word_embeddings"


class Published:
    """The model whose files are in `folder`. Making it checks the settings, and reads no weights.

    The files that describe its inputs are in the same folder, or in `inputs`, if another tokenizer is to be used.
    An adapter of PEFT lies beside the weights, or in the folder `adapter`, which may bring such files, too.

    Attributes:
        adapter_alone: `adapter`, if it was given; else None.
        other_tokenizer: `inputs`, if they were given; else None.
        config: Its settings. Where `settled` finds that the weights contradict config.json, the weights are right.
        edition: That of the rules by which its network is built: today's, unless the folder is a run's older copy.
        limit: The longest text for which the network is right, if a setting for longer ones is not implemented.
        rows: The number of tokens that the published weights have rows for; 0 for a model without tokens.
        vocabulary: The number of tokens of the network; more than `rows` if its table has grown.
    """

    def __init__(self, folder: Path, name: str = "", inputs: Path | None = None, adapter: Path | None = None):
        self.folder, self.name, self.adapter_alone = folder, name or str(folder), adapter
        self.inputs = inputs or self._folder_with(TOKENIZER, PROCESSOR, WHOLE_PROCESSOR)
        self.other_tokenizer = inputs
        self.config = self._stored_config = read_config(folder)
        self.where = f"{self.name}: {CONFIG}"
        self.family = family_of(self.config, self.where)
        self.edition = _edition(folder)
        settings = Settings(self.config, self.where, edition=self.edition)
        self.family.network(settings, next(iter(self.family.architectures)), 2)
        self.names, self._sizes = self.family.names(settings), settings.taken
        self.limit = settings.longest
        self.rows = self.vocabulary = int(self._sizes.get("vocab_size", 0))

    @classmethod
    def fetch(cls, name: str, weights: bool = True, download: bool = True, tokenizer: str | None = None) -> "Published":
        """Return the model of a folder or of a name on the hub, perhaps with another `tokenizer`. See `folder_of`."""
        folder, adapter = folders_of(name, weights, lambda folder: cls(folder, name), download)
        inputs = None if tokenizer is None else tokenizer_folder(tokenizer, download)
        return cls(folder, name, inputs, adapter).settled(weights)

    def _folder_with(self, *files: str) -> Path:
        """Return the adapter's own folder if it has one of these files, else the model's."""
        return self.adapter_alone if self.adapter_alone and files_in(self.adapter_alone, files) else self.folder

    def settled(self, weights: bool) -> "Published":
        """Return the model with rows for another tokenizer, and with what its `weights` say, if these are taken."""
        model = self.changed(self._said_by_weights()) if weights else self
        return model if self.other_tokenizer is None else model.grown(self.tokens)

    @cached_property
    def tokens(self) -> int:
        """The number of ids that the tokenizer has; 0 if there is none. It may be more than the table's rows."""
        with suppress(UsageError):  # a network needs no tokenizer; what is wrong with it is said when data are read
            return Tokenizer(self._preprocessing.tokenizer, self.name).vocabulary if self.family.by_token else 0
        return 0

    def changed(self, settings: Mapping[str, Any]) -> "Published":
        """Return the model with these `settings`, which must not change any size but that of the vocabulary."""
        model = copy(self)
        model.config = self.config | dict(settings)
        if "vocab_size" in settings:
            model.rows = model.vocabulary = settings["vocab_size"]
        return model

    def grown(self, vocabulary: int) -> "Published":
        """Return the model with a row for each of so many tokens, and at least those that were published."""
        model = copy(self)
        model.vocabulary = max(vocabulary, self.rows) if self.family.by_token else 0
        return model

    def _said_by_weights(self) -> dict[str, Any]:
        """Return the settings that the weights contradict, or that they add: a head of its own, and a classifier."""
        adapter = self.adapter
        found: dict[str, Any] = dict(adapter.config) if adapter else {}
        table = adapter.whole.get(self._tables[0]) if adapter and self._tables else None
        if table is not None and table.shape[:1] > (self.rows,):
            found["vocab_size"] = len(table)
        if self._sizes.get(TIED) and self._tables[1] in self.tensors:
            found[TIED] = False
        adapted = adapter and adapter.settings.content.get("task_type")
        task = task_with(Head.TAGS if adapted == task_with(Head.TAGS).peft else Head.CLASSES)
        if task.head in self.family.architectures and self.family is not TIMM_RESNET:
            head = self.tensors.get(look_up(self.names, f"{task.named_layer}.weight").names[0])
            if head is not None and head.shape and (adapted == task.peft or not self.config.get("architectures")):
                found["architectures"] = [self.family.architectures[task.head]]
                if len(self.changed(found).labels) != head.shape[0]:
                    found["id2label"] = {str(number): f"LABEL_{number}" for number in range(head.shape[0])}
        return found

    @property
    def settings(self) -> dict[str, Any]:
        """The settings of the network: the `config`, with its `vocabulary`."""
        return self.config | ({"vocab_size": self.vocabulary} if self.vocabulary > self.rows else {})

    @cached_property
    def adapter(self) -> PeftAdapter | None:
        """The adapter of PEFT that the model comes with, if any."""
        folder = self.adapter_alone or self.folder
        return PeftAdapter(folder, self.family, self._heads) if (folder / ADAPTER).exists() else None

    @cached_property
    def training(self) -> Training | None:
        """What LoRA must know of that adapter to go on training it. A run's copy has this, too."""
        if (self.folder / ADAPTER_TRAINING).exists() and (self.folder / TYPES).exists():
            return Training.read(self.folder / ADAPTER_TRAINING)
        return self.adapter.training(self._base) if self.adapter else None

    @property
    def base(self) -> str:
        """The name, or the whole path, of the model to which adapters are added."""
        return self.training.base if self.training else self._base

    @property
    def _base(self) -> str:
        name = self.name if self.adapter_alone is None else base_of(self.adapter_alone) or self.name
        return os.path.abspath(os.path.expanduser(name)) if is_folder(name) else name

    @property
    def _heads(self) -> tuple[str, ...]:
        """How the names of the tensors begin that lack the family's prefix."""
        modules = (name for stored in self.names.values() for name in stored.names)
        return tuple(f"{name.partition('.')[0]}." for name in modules if not name.startswith(self.family.prefix))

    @property
    def has_own_head(self) -> bool:
        """Whether the weights have a head of their own, although config.json ties it to the table of tokens."""
        return bool(self._sizes.get(TIED)) and self.config.get(TIED) is False

    @property
    def longest(self) -> int:
        """The number of positions that the model has; 0 if there is no limit."""
        positions = int(self._sizes.get(self.family.positions, 0))
        return min(positions, self.limit or positions)

    @property
    def image_size(self) -> tuple[int, ...]:
        """The height and the width of the only images that transformers takes; empty if it takes any."""
        size = self._sizes.get(self.family.image_size, ())
        return (size, size) if isinstance(size, int) else tuple(size)

    @property
    def preprocessing(self) -> Preprocessing:
        """What the model expects of its inputs."""
        labels = self.labels if self._task and self._task.extends_labels else ()
        cut = 0
        with suppress(UsageError):  # other tasks do not need these files; a network for vectors reports them
            cut = self.sentence_settings.longest if self.head is Head.VECTORS else 0
        refusals = (*self._preprocessing.refusals, *self._gaps_in_cache())
        return replace(self._preprocessing, vocabulary=self.vocabulary, labels=labels, cut=cut, refusals=refusals)

    def _gaps_in_cache(self) -> Iterator[tuple[str, str]]:
        """Yield a refusal for each use that needs a file which the hub may have, but the cache has not."""
        own = self._preprocessing
        if is_folder(self.name) and self.other_tokenizer is None:
            return
        needed = {task_with(Head.VECTORS).name: (self.sentence_folder, MODULES)}
        if own.assumed or own.tokenizer:
            needed["inputs"] = self.inputs, PROCESSOR if own.assumed else TOKENIZER_CONFIG
        if not own.template:
            needed["chats"] = self.inputs, TEMPLATE
        for use, (folder, file) in needed.items():
            if may_lack(folder, file):
                yield (
                    use,
                    f"{folder}: the cache has no {file}, and the hub does not say whether the model has one; run "
                    f"this once where there is a network, or, if it has none, give a copy of that folder",
                )

    @cached_property
    def _preprocessing(self) -> Preprocessing:
        base = self.other_tokenizer or self.folder
        return preprocessing_of(self.inputs, self.family.takes, longest=self.longest, vocabulary=self.rows, base=base)

    @property
    def _tables(self) -> list[str]:
        """Their names of the table of tokens, and of the head's weight."""
        return [look_up(self.names, name).names[0] for name in self.family.by_token[:2]]

    @cached_property
    def tensors(self) -> dict[str, Any]:
        """The published tensors, mapped from their files, with the adapter merged into them.

        A tied pair may be stored under either name, or under both. As in transformers 5, it is one tensor only if the
        two do not differ. Then it has the name of the table here.
        """
        family, tied = self.family, self._tables if self._sizes.get(TIED) else []
        tensors = family.unpacked(open_tensors(self.folder, family.prefix, self._heads))
        if present := [tensors[name] for name in tied if name in tensors]:
            tensors = dict.fromkeys(tied, present[0]) | tensors
        if self.adapter:
            tensors = self.adapter.applied(tensors)
        if present and are_equal(*(tensors[name] for name in tied)):
            del tensors[tied[1]]
        for name, twin in family.twins:
            if twin in tensors:
                tensors[name] = tensors.pop(twin)
        return tensors

    @cached_property
    def types(self) -> dict[str, str]:
        """The type of each published tensor that is not float32."""
        if (self.folder / TYPES).exists():
            return json_table(self.folder / TYPES, "the types of a model's tensors")
        return {
            name: tensor.dtype.name for name, tensor in unmerged(self.tensors).items() if tensor.dtype != np.float32
        }

    @property
    def labels(self) -> tuple[str, ...]:
        """The names of the classes that the published head tells apart; none if it is no classifier of our kind."""
        config = self.config
        if self.family is TIMM_RESNET:
            names, count = config.get("label_names"), config.get("num_classes", 0)
        elif self.head is Head.LETTERS:
            return letters_of(self._folder_with("vocab.json"))
        elif self.head in (Head.CLASSES, Head.TAGS):
            names, count = config.get("id2label"), config.get("num_labels", 2)
        else:
            return ()
        if isinstance(names, dict):
            names = [names.get(str(number), f"LABEL_{number}") for number in range(len(names))]
        if isinstance(names, list):
            return tuple(map(str, names))
        return tuple(f"LABEL_{number}" for number in range(count if type(count) is int and count < 1 << 24 else 0))

    @property
    def head(self) -> Head | None:
        """The published head, by the family's class or a custom one for the same; None if it is none of ours."""
        architectures, named = self.family.architectures, self.config.get("architectures")
        if self.family is TIMM_RESNET:
            return Head.CLASSES
        if Head.VECTORS in architectures and (self.sentence_folder / MODULES).exists():
            return Head.VECTORS
        endings = {head: name.partition("For")[2] for head, name in architectures.items()}
        names = list(map(str, named)) if isinstance(named, list) else []
        return next((head for head, end in endings.items() if end and any(one.endswith(end) for one in names)), None)

    @property
    def _task(self) -> ModelTask | None:
        return self.head and task_with(self.head)

    @property
    def task(self) -> str:
        """The name of the published head's task; "" if it is none of ours."""
        return self._task.name if self._task else ""

    @cached_property
    def sentence_settings(self) -> SentenceSettings:
        """What the files of sentence-transformers say, if the model has any."""
        return SentenceSettings.of(self.sentence_folder)

    @property
    def sentence_folder(self) -> Path:
        """The folder with the files of sentence-transformers, if the model has any."""
        return self._folder_with(MODULES)

    @property
    def generation_file(self) -> Path:
        """The file with the settings of generation. Older models have them in config.json."""
        file = self._folder_with(GENERATION) / GENERATION
        return file if file.exists() else self.folder / CONFIG

    @property
    def end_tokens(self) -> tuple[int, ...]:
        """The tokens at which generation stops."""
        file = self._folder_with(GENERATION) / GENERATION
        found = json_table(file, "the settings of generation").get("eos_token_id") if file.exists() else None
        found = self.config.get("eos_token_id") if found is None else found
        return tuple(token for token in (found if isinstance(found, list) else [found]) if type(token) is int)

    def recipe(self, lora: int | None, from_scratch: bool) -> Recipe:
        """Return the options that train it well."""
        recipe = self.family.recipe
        if from_scratch:
            return replace(recipe, lr=SCRATCH_LR, warmup_steps=100)
        return recipe if lora is None else replace(recipe, lr=LORA_LR)

    def companions(self) -> dict[str, bytes]:
        """Return the content of the files that describe the model's inputs, by name."""
        own = {GENERATION: self._folder_with(GENERATION)} | dict.fromkeys(SENTENCE_FILES, self.sentence_folder)
        paths = {name: self.inputs / name for name in files_in(self.inputs, COMPANIONS) if name not in own}
        paths |= {name: folder / name for name, folder in own.items() if (folder / name).is_file()}
        return {name: read(path, "a file of the model") for name, path in paths.items()}

    def copy_into(self, folder: Path, with_types: bool, with_lora: bool = False) -> None:
        """Write all of it but the weights into `folder`: enough to build the network again, and to export it.

        The copy has the settled `config`, with the published `rows`: a run's schema has its vocabulary.
        """
        config = read(self.folder / CONFIG, "the settings of a model")
        if self.config != self._stored_config:
            config = json.dumps(self.config, indent=2).encode()
        files = {TYPES: json.dumps(self.types if with_types else {}).encode()} | self.companions()
        if with_lora and self.training:
            files[ADAPTER_TRAINING] = json.dumps(self.training._asdict()).encode()
        files |= {EDITION_FILE: json.dumps({"edition": self.edition}).encode(), CONFIG: config}
        shutil.rmtree(folder, ignore_errors=True)  # of a start that did not come to a checkpoint
        write_files(folder, files)  # the first says that they are ours, the last that all are there


def _edition(folder: Path) -> int:
    """Return the edition of the network of the model in `folder`."""
    if not (folder / TYPES).exists():  # no run's copy
        return EDITION
    if not (file := folder / EDITION_FILE).exists():
        return 1
    return Settings(json_table(file, "the edition of a run's model"), str(file)).size("edition", 1, EDITION)
